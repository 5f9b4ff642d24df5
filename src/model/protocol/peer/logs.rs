//! Messages with which a manager reads the logs of a node's tasks.
//!
//! Logs stay on the node that wrote them. The manager calls each node that has tasks of the service.
//! Each node merges its logs by time and sends batches at the client's pace, and the manager merges
//! those streams. It reports unreachable nodes, and retries them while the client follows the log.

use serde::{Deserialize, Serialize};
use skep_base::id::TaskId;

/// Maximum number of tasks per request; a node rejects more.
pub const LOG_TASKS_MAX: usize = 256;

/// A request for logs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogsRequest {
    /// At most [`LOG_TASKS_MAX`].
    pub tasks: Vec<TaskId>,
    /// Keep streaming new lines until all the containers have exited.
    pub follow: bool,
    /// Only this many of the last lines of each task.
    pub tail: Option<u64>,
    /// Only lines at or after this: nanoseconds since 1970.
    pub since_ns: Option<i128>,
    /// Only lines before this: nanoseconds since 1970.
    pub until_ns: Option<i128>,
}

/// One line of a log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskLine {
    pub task: TaskId,
    /// The line came from standard error.
    pub is_stderr: bool,
    /// Nanoseconds since 1970.
    pub time_ns: i128,
    /// The text, including its line terminator if it had one.
    pub text: String,
}
