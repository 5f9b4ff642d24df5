//! Reports that a connection limit has been reached: in the log, and in a file of the exec root from
//! which the daemon takes a warning for `skep info` and the cluster check.

use std::cell::Cell;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use skep_base::id::NodeId;
use skep_host::net::connection_limits;

/// The default limit on TCP connections. A low descriptor limit reduces it.
pub(crate) const FLOWS_MAX: usize = 65_536;

/// The shortest time between two reports.
const REPORT_INTERVAL_US: u64 = 60_000_000;

/// A limit that keeps a client from being served.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Limit {
    /// All connections of this proxy.
    Node,
    /// The connections that a local task has opened.
    Task { address: Ipv4Addr, count: usize },
    /// The streams to another node. With a `client`, only that one has to wait.
    Streams { node: NodeId, count: usize, client: Option<IpAddr> },
    /// The source ports for connections to a local task.
    SourcePorts(SocketAddr),
}

#[derive(Debug, Default)]
pub(crate) struct LimitWarning {
    exec_root: Option<PathBuf>,
    reported_at: Cell<Option<u64>>,
}

impl LimitWarning {
    pub(crate) fn set_exec_root(&mut self, exec_root: Option<&Path>) {
        self.exec_root = exec_root.map(Path::to_owned);
    }

    /// `flows_max` is this proxy's limit on all connections.
    pub(crate) fn report(&self, limit: Limit, flows_max: usize, now: u64) {
        if self.reported_at.get().is_some_and(|at| now < at + REPORT_INTERVAL_US) {
            return;
        }
        self.reported_at.set(Some(now));
        let text = format!("a connection limit was reached: {}", describe(limit, flows_max));
        log::warn!("{text}");
        if let Some(exec_root) = &self.exec_root {
            let written = connection_limits::write_warning(exec_root, &text);
            log_err!(warn, written, "cannot report the limit to the daemon");
        }
    }
}

fn describe(limit: Limit, flows_max: usize) -> String {
    let raise = if flows_max < FLOWS_MAX {
        ", or raise the daemon's hard limit on open files (LimitNOFILE) and reboot"
    } else {
        ""
    };
    match limit {
        Limit::Node => format!(
            "this node's proxy carries {flows_max} connections, and accepts no more; spread the \
             clients over more nodes{raise}"
        ),
        Limit::Task { address, count } => format!(
            "the task at {address} has opened {count} connections, and gets no more; close its idle \
             connections, or run more replicas{raise}"
        ),
        Limit::Streams { node, count, client } => {
            let from = client.map(|client| format!(" from {client}")).unwrap_or_default();
            format!(
                "this node forwards {count} connections to node {node}, and new ones{from} wait; \
                 run the service's replicas on more nodes, or spread the clients over more nodes"
            )
        }
        Limit::SourcePorts(task) => format!(
            "this node has no source port left for connections to the task at {task}; run more \
             replicas, or widen net.ipv4.ip_local_port_range"
        ),
    }
}
