//! `/skep/upgrade`: one node's part of `skep upgrade --cluster`.
//!
//! ```text
//! GET                                   the node's state
//! PUT ?file=NAME&digest=D&binary=D      stages the release file in the body, and checks it
//! POST ?binary=D                        starts to install the staged release
//! DELETE                                removes the staged release
//! ```
//!
//! `digest` is that of the file, and `binary` that of the binary in it. The old release polls the
//! new one during an upgrade, so these fields must keep their meaning.

use super::engine;

pub const PATH: &str = "/skep/upgrade";

/// A larger release file is refused. A debug build fits.
pub const FILE_BYTES_MAX: u64 = 256 << 20;

/// The suffixes of release files. The plain binary has none.
pub const PACKAGE_SUFFIX: &str = ".deb";
pub const ARCHIVE_SUFFIX: &str = ".tar.gz";

engine! {
    /// `GET /skep/upgrade`.
    NodeUpgrade {
        always {
            /// A release is being staged or installed. The optional fields are then absent.
            is_busy: bool,
            /// The node has a session with the leader, and a manager has caught up with the log.
            is_connected: bool,
        }
        omit {
            /// The architecture in the names of release files, such as `armv7`.
            target: String,
            /// The digest of the running binary.
            binary: String,
            /// The version of the Debian package that contains the binary.
            package_version: String,
            /// Why a manager cannot upgrade this node.
            refusal: String,
            /// Why the last installation failed.
            error: String,
            /// The services whose tasks on this node stop after a few seconds without a leader.
            short_leases: Vec<String>,
        }
    }
}
