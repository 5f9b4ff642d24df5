//! Remembers that a task's gate is closed, for the clients that come through `exec` and not through
//! its network. The marker file outlasts the daemon, as the gate does.

use std::fs;
use std::path::PathBuf;

use skep_base::id::TaskId;

use super::Runtime;
use super::error::{IoContext, RuntimeError, ignore_not_found};

impl Runtime {
    pub fn set_closed(&self, task: TaskId, is_closed: bool) -> Result<(), RuntimeError> {
        let path = self.closure_marker(task);
        if is_closed {
            fs::write(&path, "").context("write", path)
        } else {
            ignore_not_found(fs::remove_file(&path)).context("remove", path)
        }
    }

    #[must_use]
    pub fn is_closed(&self, task: TaskId) -> bool {
        self.closure_marker(task).exists()
    }

    fn closure_marker(&self, task: TaskId) -> PathBuf {
        self.paths(task).exec.join("closed")
    }
}
