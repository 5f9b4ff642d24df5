//! The responses of `/skep/warnings` and `/skep/check`, which Docker does not have.

use super::engine;
use crate::problem::Problem;

/// [`Warning::kind`]: the node cannot open a published port.
pub const KIND_PORT: &str = "port";
/// [`Warning::kind`]: a network or firewall problem that affects all tasks of the node.
pub const KIND_NETWORK: &str = "network";
/// [`Warning::kind`]: the data root is almost full.
pub const KIND_DISK: &str = "disk";
/// [`Warning::kind`]: the data root is read-only or on an overlay, so no task can start.
pub const KIND_DATA_ROOT: &str = "data-root";
/// [`Warning::kind`]: the data root is in memory, or a service's data is in memory or read-only.
pub const KIND_STORAGE: &str = "storage";
/// [`Warning::kind`]: the node cannot open a session with the leader.
pub const KIND_NO_MANAGER: &str = "no-manager";
/// [`Warning::kind`]: two machines use one node's identity. Only the leader has this warning.
pub const KIND_CLONE: &str = "clone";
/// [`Warning::kind`]: the node cannot use its site file, or waits for other machines of its site.
pub const KIND_SITE: &str = "site";
/// [`Warning::kind`]: the kernel ignores memory limits. It matters only to services that have one.
pub const KIND_MEMORY_LIMIT: &str = "memory-limit";
/// [`Warning::kind`]: a kill switch blocks the members of a service that has never had a tunnel.
pub const KIND_KILL_SWITCH: &str = "kill-switch";
/// [`Warning::kind`]: a container stays paused, or a pull hangs.
pub const KIND_STALLED: &str = "stalled";
/// [`Warning::kind`]: the node cannot rename a bind source that services have left.
pub const KIND_OUTDATED_COPY: &str = "outdated-copy";
/// [`Warning::kind`]: the node has found damaged files in a standby copy after its promotion.
pub const KIND_DAMAGED_DATA: &str = "damaged-data";
/// [`Warning::kind`]: advice that `init`, `join` and `restore` print once. The daemon sends only
/// these warnings if the query has `setup=1`, and never otherwise.
pub const KIND_SETUP: &str = "setup";
/// [`Warning::kind`]: any other problem.
pub const KIND_OTHER: &str = "other";

/// [`PortProbe::error`] for a TCP port that is closed, or that a firewall rejects.
pub const REFUSED: &str = "connection refused";
/// The error of a probe that timed out.
pub const NO_RESPONSE: &str = "no response";

engine! {
    /// `GET /skep/warnings`: the current problems of one node.
    NodeWarnings {
        always {
            warnings: Vec<Warning>,
            /// The ingress ports that the node has opened or failed to open, such as `80/tcp`.
            /// Empty while its proxy applies a change.
            applied_ports: Vec<String>,
        }
    }

    /// One problem of a node.
    Warning {
        always {
            kind: String,
            /// The cause and the remedy.
            text: Problem,
        }
        omit {
            /// The refused port, such as `80/tcp`.
            port: String,
            /// Why the port is refused.
            reason: Problem,
            /// The name of the service with the kill switch, or with the data.
            service: String,
        }
        problems { text, reason }
    }

    /// `GET /skep/check`: the cluster as one manager knows it. Needs no quorum.
    Membership {
        always { has_quorum: bool, feature_level: u32, members: Vec<Member> }
        omit {
            /// Why services are held or cannot use their data, with the remedies.
            service_warnings: Vec<Problem>,
            /// The name of the service that each of these is about.
            warned_services: Vec<String>,
            /// A new machine replaces a manager that is down.
            replaces_managers: bool,
            /// Why the cluster lacks a manager that it keeps, or still has a replaced one.
            manager_warnings: Vec<Problem>,
            standbys: Vec<super::standby::Standby>,
            projects: Vec<super::project::ProjectNotice>,
        }
        problems { service_warnings, manager_warnings }
    }

    /// A node of the cluster.
    Member {
        always {
            id: String = "ID",
            hostname: String,
            addr: String,
            /// Outdated without a quorum.
            is_down: bool,
            is_manager: bool,
            /// The manager that sent the response.
            is_local: bool,
            /// A worker that accepts no inbound connections.
            is_outbound_only: bool,
            version: String,
            /// The highest level that its release supports.
            feature_level: u32,
        }
        omit {
            /// An outbound-only worker that saves traffic, because the heartbeat period is long.
            is_metered: bool,
        }
    }

    /// `POST /skep/check`: the results of one node's probes.
    NodeProbes {
        always {
            /// The node's own RPC port; 0 if it has no address.
            rpc_port: u16 = "RPCPort",
            /// Whether its proxy should be listening for other nodes.
            needs_proxy: bool,
            ports: Vec<PortProbe>,
            name_servers: Vec<NameServerProbe>,
        }
        omit {
            /// The node's firewall, if it blocks inbound connections by default.
            firewall: String,
            /// The node has a default route only for IPv6.
            is_ipv6_only: bool = "IsIPv6Only",
        }
    }

    /// The result of a probe of another node's port.
    PortProbe {
        always {
            node: String,
            /// `rpc`, `gossip` or `tunnel`.
            purpose: String,
            port: u16,
        }
        omit {
            error: String,
            /// The target has refused the connection.
            refused: bool,
            /// A packet size that reaches the RPC port, if full-size packets are silently lost.
            path_mtu: u16 = "PathMTU",
        }
    }

    /// The result of a query to a name server.
    NameServerProbe {
        always { addr: String }
        omit { error: String }
    }
}

/// [`PortProbe::purpose`] of 2377/tcp.
pub const RPC: &str = "rpc";
/// [`PortProbe::purpose`] of 7946/udp.
pub const GOSSIP: &str = "gossip";
/// [`PortProbe::purpose`] of 7947/tcp.
pub const TUNNEL: &str = "tunnel";

impl Warning {
    #[must_use]
    pub fn new(kind: &str, problem: impl Into<Problem>) -> Self {
        Self { kind: kind.to_owned(), text: problem.into(), ..Self::default() }
    }
}
