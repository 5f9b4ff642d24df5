//! Types of `/skep/backup` and `/skep/restore`, which Docker does not have.

use super::engine;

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
            waiting: Vec<String>,
        }
    }

    /// A node that has not reconnected since the restore.
    MissingNode {
        always {
            id: String = "ID",
            hostname: String,
            address: String,
            was_manager: bool,
            /// The volumes on it that services have claimed.
            volumes: Vec<String>,
        }
    }

    /// A service whose tasks are not replaced until the user updates it.
    HeldService {
        always { name: String, reason: String }
    }
}
