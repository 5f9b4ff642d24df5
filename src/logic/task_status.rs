//! Creates task statuses, and limits the size of those that workers report.

use skep_base::time::Wall;
use skep_model::data_name::DataName;
use skep_model::problem::Problem;
use skep_model::rollout::{HookState, TaskProgress};
use skep_model::status::Condition;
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
        err: Problem::default(),
        pid: 0,
        exit_code: None,
        ports: Vec::new(),
        condition: None,
        is_final_exit: false,
        progress: TaskProgress::default(),
    }
}

/// The status as the store keeps it. A worker may send any size.
pub(crate) fn truncate_status(mut status: TaskStatus) -> TaskStatus {
    status.message.truncate(status.message.floor_char_boundary(STATUS_TEXT_MAX));
    status.err = status.err.truncated(STATUS_TEXT_MAX);
    status.ports.truncate(STATUS_PORTS_MAX);
    if let Some(run) = &mut status.progress.hooks
        && let HookState::Failed(problem) = &mut run.state
    {
        *problem = std::mem::take(problem).truncated(STATUS_TEXT_MAX);
    }
    if let Some(Condition::AwaitsData { name, .. }) = &mut status.condition
        && name.as_str().len() > STATUS_TEXT_MAX
    {
        *name = DataName::default();
    }
    status
}
