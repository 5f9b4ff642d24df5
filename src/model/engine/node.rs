//! Nodes as the Engine API shows them.

use super::state::Reachability;
use super::swarm::TlsInfo;
use super::task::{Platform, Resources};
use super::{Labels, Version, engine};
use crate::node::NodeState;

engine! {
    /// A node of the cluster.
    Node {
        always {
            id: String = "ID",
            version: Version,
            created_at: String as time,
            updated_at: String as time,
            spec: NodeSpec,
            description: NodeDescription,
            status: NodeStatus,
        }
        omit {
            /// Only on managers.
            manager_status: Option<ManagerStatus>,
            /// skep's extension. `skep node inspect` adds it from the node's `/skep/warnings`.
            warnings: Vec<String>,
        }
    }

    /// The user-defined settings of a node.
    NodeSpec {
        omit { name: String }
        always { labels: Labels }
        omit { role: String, availability: String }
    }

    /// The properties that a node reports about itself.
    NodeDescription {
        omit {
            hostname: String,
            platform: Platform,
            resources: Resources,
            engine: EngineDescription,
        }
        always { tls_info: TlsInfo = "TLSInfo" }
    }

    /// The program that runs a node's containers.
    EngineDescription {
        omit { engine_version: String, labels: Labels, plugins: Vec<PluginDescription> }
    }

    /// An engine plugin.
    PluginDescription {
        omit { r#type: String, name: String }
    }

    /// A node's state and address.
    NodeStatus {
        always { state: NodeState }
        omit {
            message: String,
            addr: String,
            /// The managers cannot connect to the node. Docker does not have this field.
            outbound_only: bool,
        }
    }

    /// A manager's Raft status.
    ManagerStatus {
        omit { leader: bool }
        always { reachability: Reachability }
        omit { addr: String }
    }
}
