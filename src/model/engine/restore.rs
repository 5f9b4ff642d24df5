//! Types of `/skep/backup` and `/skep/restore`, which Docker does not have.

use super::engine;
use crate::data_name::DataName;
use crate::problem::Problem;

/// A response header of `GET /skep/backup`. It is present if no quorum confirmed the state.
pub const UNCONFIRMED_HEADER: &str = "X-Skep-Unconfirmed";

/// The environment variable from which the CLI reads the passphrase of a backup.
pub const PASSPHRASE_VARIABLE: &str = "SKEP_PASSPHRASE";

engine! {
    /// `GET /skep/restore`: what is left to do after a restore.
    RestoreStatus {
        always {
            /// The leader no longer waits for workers.
            settled: bool,
            /// The nodes that have not reconnected.
            missing: Vec<MissingNode>,
            held: Vec<HeldService>,
            /// The running tasks that could not be kept, with the reasons.
            stopped: Vec<String>,
        }
        omit {
            /// The services that are not held but wait for their data, with the remedies.
            waiting: Vec<Problem>,
        }
        problems { waiting }
    }

    /// A node that has not reconnected since the restore.
    MissingNode {
        always {
            id: String = "ID",
            hostname: String,
            address: String,
            was_manager: bool,
            /// The volumes on it that services have claimed.
            volumes: Vec<DataName>,
        }
    }

    /// A service whose tasks are not replaced until the user updates it.
    HeldService {
        always { name: String, reason: Problem }
        problems { reason }
    }
}

engine! {
    /// `POST /skep/takeover-plan`: what a takeover on this node would do.
    TakeoverPlan {
        always {
            /// This manager has to force a new cluster.
            needs_quorum: bool,
            /// This node has to restore the backup.
            needs_restore: bool,
            lost: Vec<LostNode>,
            promotions: Vec<Promotion>,
            /// The data on lost nodes that no standby can replace.
            stranded: Vec<StrandedData>,
            resumed: Vec<ResumedData>,
        }
    }

    /// Data that continues from this node's files, although its standby is on a lost node.
    ResumedData {
        always {
            data: Vec<DataName>,
            standby_node_name: String,
        }
    }

    /// A node that does not respond.
    LostNode {
        always {
            id: String = "ID",
            name: String,
            is_manager: bool,
            /// Only its daemon is stopped or locked, so its containers may still run.
            host_responds: bool,
        }
    }

    /// A standby that replaces data on a lost node.
    Promotion {
        always { id: String = "ID", data: Vec<DataName>, node_id: String = "NodeID", node_name: String }
        omit {
            excluded: Vec<DataName>,
            /// The cluster's feature level lets the promotion keep the restore points.
            can_keep_history: bool,
            /// Of the newest restore point, if the copy is on this node.
            time: String,
            /// When the holder shut down, if that copy has all its writes up to then.
            shutdown_time: String,
            /// The lost node, and the architectures of the images that both nodes run.
            holder_name: String,
            holder_architecture: String,
            node_architecture: String,
        }
    }

    StrandedData {
        always { name: DataName, services: Vec<String> }
    }
}
