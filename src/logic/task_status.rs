//! Creates task statuses, and limits the size of those that workers report.

use skep_base::time::Wall;
use skep_model::task::{TaskState, TaskStatus};

/// Size limit in bytes for a status's message and for its error.
const STATUS_TEXT_MAX: usize = 4 << 10;

/// Maximum number of ports in a status.
const STATUS_PORTS_MAX: usize = 1_024;

/// A status with no error, pid, exit code or ports.
pub(crate) fn status(state: TaskState, timestamp: Wall, message: &str) -> TaskStatus {
    TaskStatus {
        state,
        timestamp,
        message: message.to_owned(),
        err: String::new(),
        pid: 0,
        exit_code: None,
        ports: Vec::new(),
    }
}

/// Truncates a status for the store, because a worker may send any size.
pub(crate) fn truncate_status(mut status: TaskStatus) -> TaskStatus {
    for text in [&mut status.message, &mut status.err] {
        text.truncate(text.floor_char_boundary(STATUS_TEXT_MAX));
    }
    status.ports.truncate(STATUS_PORTS_MAX);
    status
}
