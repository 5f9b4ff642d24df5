//! The errors with which a daemon refuses to start on a damaged data root.
//!
//! A node rebuilds every file that is only a hint or a copy. It cannot rebuild its identity, a
//! worker's certificate, or the Raft log and its keys. The error then ends with a shell command,
//! because the daemon that would serve `skep leave` does not run.
//!
//! **Invariant:** no remedy removes a volume or an image.

use std::error::Error;
use std::fmt::Display;
use std::path::Path;

use skep_base::error_chain;
use skep_base::id::NodeId;
use skep_host::pki::CredentialsError;
use skep_host::secrets::vault::VaultError;
use skep_os::disk::KeyError;
use skep_os::disk::layout::DataRoot;
use skep_os::disk::state_file::StateFileError;
use skep_os::disk::wal::WalError;

use super::node_files;
use crate::error::Fatal;

/// What the user must do before the daemon can start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Remedy {
    /// Delete the Raft log. The node keeps its ID, and the leader sends it the cluster's state.
    ReplicateLog,
    /// Delete the node's swarm state, and enter a swarm as a new node.
    ResetNode,
}

impl Remedy {
    /// The remedy for a damaged Raft log of `node`.
    pub(crate) fn for_log(data: &DataRoot, node: NodeId) -> Self {
        let managers = node_files::read_managers(data).unwrap_or_default();
        if managers.iter().any(|it| it.node != node) { Self::ReplicateLog } else { Self::ResetNode }
    }

    /// The error for a `problem` that names the damaged file.
    pub(crate) fn refuse(self, data: &DataRoot, problem: impl Display) -> Fatal {
        let (node, raft) = (shell_word(&data.node()), shell_word(&data.raft()));
        Fatal::message(match self {
            Self::ReplicateLog => format!(
                "{problem}. The other managers have a copy of the log. To fetch it, run `sudo rm \
                 -r {raft}` and start the daemon again. That keeps this node's volumes"
            ),
            Self::ResetNode => format!(
                "{problem}. To take this node out of its swarm and keep its volumes, run `sudo rm \
                 -r {node} {raft}` and start the daemon again. Then use 'skep join' if another \
                 manager is left, or else 'skep restore' with a backup, or 'skep init' without one \
                 (see 'skep help troubleshooting')"
            ),
        })
    }

    /// Wraps the error of a failed `operation`, and adds the remedy if the cause is damage.
    pub(crate) fn wrap(self, data: &DataRoot, operation: &str, err: impl ReadError) -> Fatal {
        let is_damage = err.is_damage();
        let fatal = Fatal::new(operation, err);
        if is_damage { self.refuse(data, error_chain::format(&fatal)) } else { fatal }
    }
}

/// An error from reading the data root.
pub(crate) trait ReadError: Error + Send + Sync + 'static {
    /// Whether data is lost. After an I/O error, or with a file of a newer release, it may be
    /// intact, and the user must not delete it.
    fn is_damage(&self) -> bool;
}

impl ReadError for StateFileError {
    fn is_damage(&self) -> bool {
        Self::is_damage(self)
    }
}

impl ReadError for CredentialsError {
    fn is_damage(&self) -> bool {
        match self {
            Self::StateFile(err) => err.is_damage(),
            Self::Unusable { .. } | Self::Sealed { .. } => true,
        }
    }
}

impl ReadError for VaultError {
    fn is_damage(&self) -> bool {
        match self {
            Self::StateFile(err) | Self::Key(KeyError::StateFile(err)) => err.is_damage(),
            Self::Key(KeyError::Missing { .. } | KeyError::Sealed { .. }) => true,
            Self::Key(KeyError::Io(_)) => false,
            Self::Credentials(err) => err.is_damage(),
        }
    }
}

impl ReadError for WalError {
    fn is_damage(&self) -> bool {
        matches!(
            self,
            Self::Damaged { .. }
                | Self::Missing { .. }
                | Self::SnapshotGap { .. }
                | Self::MissingCommitted { .. }
        )
    }
}

/// Quotes a path if a shell would not read it as one word.
pub(crate) fn shell_word(path: &Path) -> String {
    let text = path.display().to_string();
    if text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c)) {
        text
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use skep_os::disk::FileError;

    use super::*;

    #[test]
    fn only_damage_gets_a_remedy_and_its_paths_are_quoted() {
        let dir = std::env::temp_dir().join(format!("skep's damage {}", std::process::id()));
        let data = DataRoot::prepare(&dir).unwrap();
        let message = |err: StateFileError| Remedy::ResetNode.wrap(&data, "read", err).to_string();
        let damaged = message(StateFileError::Damaged { path: dir.clone(), reason: "empty" });
        assert!(damaged.contains(&format!(r"/skep'\''s damage {}/raft'`", std::process::id())));
        let denied = FileError::new("open", &dir, std::io::ErrorKind::PermissionDenied.into());
        assert_eq!(message(denied.into()), "read");
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
