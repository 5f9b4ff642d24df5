//! Creates task statuses, and limits the size of those that workers report.

use skep_base::time::Wall;
use skep_model::problem::{self, Problem};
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
        problem: None,
        is_final_exit: false,
    }
}

/// The status as a store at feature level `level` keeps it. A worker may send any size, and may
/// run a newer release than the store's level.
pub(crate) fn truncate_status(mut status: TaskStatus, level: u32) -> TaskStatus {
    status.message.truncate(status.message.floor_char_boundary(STATUS_TEXT_MAX));
    status.set_error(stored_problem(status.error(), STATUS_TEXT_MAX, level));
    status.ports.truncate(STATUS_PORTS_MAX);
    status
}

/// The problem as a store at feature level `level` keeps it, with a text of at most `bytes_max`.
pub(crate) fn stored_problem(problem: Problem, bytes_max: usize, level: u32) -> Problem {
    let problem = problem.truncated(bytes_max);
    if level >= problem::LEVEL { problem } else { Problem::new(problem.to_string()) }
}
