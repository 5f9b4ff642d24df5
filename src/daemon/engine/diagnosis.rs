//! This node's part of `skep check --cluster`: probes the other nodes and its name servers.
//!
//! **Invariant:** a request names no address. The node probes only the cluster ports of the nodes
//! that the leader has announced, and the name servers in its own `resolv.conf`.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;

use skep_base::sync::Mutex;
use skep_host::gossip;
use skep_host::net::{active_firewall, reachability};
use skep_model::engine::diagnosis::{
    GOSSIP, NO_RESPONSE, NameServerProbe, NodeProbes, NodeWarnings, PortProbe, REFUSED, RPC, TUNNEL,
};
use skep_model::protocol::tunnel;

use super::membership::Membership;
use super::node::LocalNode;
use crate::error::RequestError;
use crate::handle::{Handle, SwarmState};
use crate::requests::Request;
use crate::status::{ProbeTargets, ProxyStatus};

/// Maximum number of nodes to probe. The others are reported as not checked.
const PEERS_MAX: usize = 255;

/// Maximum number of concurrent probes, each with a socket. The others wait.
const PROBES_MAX: usize = 200;

/// Timeout for the event loop's response.
const TIMEOUT_SECS: u64 = 2;

/// Held during the probes, so that concurrent checks do not exceed [`PROBES_MAX`].
static PROBING: Mutex<()> = Mutex::new(());

type Probe<'a> = Pin<Box<dyn Future<Output = io::Result<()>> + 'a>>;

/// Diagnoses this node for the API.
#[derive(Clone, Copy, Debug)]
pub struct Diagnosis<'a>(pub(crate) &'a Handle);

impl Diagnosis<'_> {
    /// This node's warnings.
    pub fn warnings(self) -> NodeWarnings {
        // Read first: if a port is applied, the warnings that follow include its refusal.
        let applied_ports = self.proxy_status().unwrap_or_default().applied_ports;
        NodeWarnings { warnings: self.0.warnings(), applied_ports }
    }

    /// Runs all probes.
    ///
    /// # Errors
    /// If this node is in no swarm, or the event loop does not respond.
    pub fn probe(self) -> Result<NodeProbes, RequestError> {
        let request = |reply_tx| Request::ProbeTargets { reply_tx };
        let ProbeTargets { rpc_port, peers, gossip_keys } =
            self.0.send_request_with_timeout(TIMEOUT_SECS, request)?;
        let SwarmState::Active { cluster, .. } = self.0.swarm() else {
            return Err(RequestError::NoSwarm);
        };
        let (cluster, needs_proxy) = (cluster.to_string(), self.proxy_status()?.is_needed);
        let firewall = active_firewall().map(|it| it.to_string()).unwrap_or_default();
        let mut result = NodeProbes { rpc_port, needs_proxy, firewall, ..NodeProbes::default() };
        let mut probes: Vec<Probe<'_>> = Vec::new();
        for server in reachability::name_servers() {
            let addr = server.to_string();
            result.name_servers.push(NameServerProbe { addr, error: String::new() });
            probes.push(Box::pin(reachability::query((server, 53).into())));
        }
        for (node, rpc) in peers.into_iter().take(PEERS_MAX) {
            let mut target = |purpose: &str, port| {
                let (node, purpose) = (node.to_string(), purpose.to_owned());
                result.ports.push(PortProbe { node, purpose, port, error: String::new() });
                SocketAddr::new(rpc.ip(), port)
            };
            probes.push(Box::pin(reachability::connect(target(RPC, rpc.port()))));
            probes.push(Box::pin(reachability::connect(target(TUNNEL, tunnel::PORT))));
            if let Some(keys) = gossip_keys.clone() {
                probes.push(Box::pin(gossip::ping(&cluster, keys, target(GOSSIP, gossip::PORT))));
            }
        }
        let servers = result.name_servers.iter_mut().map(|it| &mut it.error);
        let errors = servers.chain(result.ports.iter_mut().map(|it| &mut it.error));
        errors.zip(run(probes)).for_each(|(slot, error)| *slot = error);
        Ok(result)
    }

    fn proxy_status(self) -> Result<ProxyStatus, RequestError> {
        self.0.send_request_with_timeout(TIMEOUT_SECS, |reply_tx| Request::ProxyStatus { reply_tx })
    }
}

/// Returns the error of each probe, in order; empty for a probe that succeeded.
fn run(probes: Vec<Probe<'_>>) -> Vec<String> {
    let _guard = PROBING.lock();
    let executor = smol::LocalExecutor::new();
    let (mut probes, mut errors) = (probes.into_iter().peekable(), Vec::new());
    while probes.peek().is_some() {
        let batch: Vec<_> = probes.by_ref().take(PROBES_MAX).map(|it| executor.spawn(it)).collect();
        for task in batch {
            let result = smol::block_on(executor.run(task));
            errors.push(result.err().map(|error| describe(&error)).unwrap_or_default());
        }
    }
    errors
}

fn describe(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::TimedOut => NO_RESPONSE.to_owned(),
        io::ErrorKind::ConnectionRefused => REFUSED.to_owned(),
        io::ErrorKind::PermissionDenied => "the sender's firewall drops the packets".to_owned(),
        io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable => {
            "no route, or rejected by a firewall".to_owned()
        }
        _ => error.to_string(),
    }
}
