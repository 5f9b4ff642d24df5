//! Messages for `skep exec`, which runs a process in a task's container. They are used both between
//! threads of one node and between nodes.
//!
//! Flow control counts chunks ([`EXEC_UNACKED_CHUNKS_MAX`]), so a client that stops reading blocks
//! the process but not the connection. The process gets a hangup if the client disappears, unless
//! the client used the detach keys or started it detached.

use serde::{Deserialize, Serialize};
use skep_base::id::TaskId;

/// Maximum size of one stream chunk.
pub const EXEC_BYTES_MAX: usize = 32 << 10;

/// Maximum number of unacknowledged chunks. A user who stops reading thus blocks the process, not
/// the connection.
pub const EXEC_UNACKED_CHUNKS_MAX: usize = 8;

/// A request to run a process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecRequest {
    /// The task in whose container it runs.
    pub task: TaskId,
    /// The program and its arguments.
    pub argv: Vec<String>,
    /// `NAME=value` pairs, added to the container's environment.
    pub env: Vec<String>,
    /// `user[:group]`; empty means the container's user.
    pub user: String,
    /// The working directory; empty means the container's.
    pub workdir: String,
    /// Grant every capability that the node has.
    pub privileged: bool,
    /// Allocate a terminal.
    pub tty: bool,
    /// The initial terminal size; `None` leaves it to the kernel.
    pub window: Option<WindowSize>,
    /// Attach standard input.
    pub stdin: bool,
    /// Run in the background with no client attached.
    pub detached: bool,
}

/// The size of a terminal in characters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WindowSize {
    pub rows: u16,
    pub cols: u16,
}

/// A message of a running exec session, from either side.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExecMessage {
    /// The process started.
    Started,
    /// A chunk of standard input or standard output; at most [`EXEC_BYTES_MAX`].
    Data(#[serde(with = "bytes")] Vec<u8>),
    /// A chunk of standard error.
    Stderr(#[serde(with = "bytes")] Vec<u8>),
    /// Acknowledges one chunk.
    Ack,
    /// Standard input was closed.
    StdinClosed,
    /// The terminal was resized.
    Resize(WindowSize),
    /// The user detaches, and the process keeps running.
    Detach,
    /// The process exited with this status, or 128 + the signal. Final message.
    Exited(i32),
    /// The process could not be run. Final message.
    Failed(ExecFailure),
    /// A keepalive.
    Keepalive,
}

/// Copies a chunk as a whole instead of byte by byte. The encoding is the same.
mod bytes {
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bytes(bytes)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
        <&[u8]>::deserialize(from).map(<[u8]>::to_vec)
    }
}

/// Why a process could not be run. `Display` is for the user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ExecFailure {
    /// The container has exited or has not started yet. The message matches Docker's.
    #[error("container {0} is not running")]
    NotRunning(TaskId),
    /// The request is invalid, such as an unknown user or directory.
    #[error("{0}")]
    Invalid(String),
    /// An error from runc, usually that the program does not exist.
    #[error("OCI runtime exec failed: {0}")]
    Runtime(String),
    /// The node failed or is unreachable.
    #[error("{0}")]
    Node(String),
}

impl ExecFailure {
    /// The exit status that Docker gives such a process, as a shell would.
    #[must_use]
    pub fn exit_code(&self) -> i32 {
        let Self::Runtime(text) = self else { return 126 };
        let has = |patterns: &[&str]| patterns.iter().any(|pattern| text.contains(pattern));
        if has(&["executable file not found", "no such file or directory"]) { 127 } else { 126 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_follow_shell_conventions() {
        let code = |text: &str| ExecFailure::Runtime(text.to_owned()).exit_code();
        assert_eq!(code("exec: \"nope\": executable file not found in $PATH"), 127);
        assert_eq!(code("exec /x: no such file or directory"), 127);
        assert_eq!(code("exec /x: permission denied"), 126);
        assert_eq!(ExecFailure::NotRunning(TaskId::new(1)).exit_code(), 126);
    }
}
