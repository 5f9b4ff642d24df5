//! Measures the writable layers of containers, and frees those of containers that have exited.

use std::path::Path;

use skep_base::id::TaskId;
use skep_os::tree::remove_tree;

use super::error::{IoContext, RuntimeError};
use super::{Runtime, standard_files};
use crate::fs::size::total_bytes;

impl Runtime {
    /// The size of the files that the container has created or changed.
    pub fn writable_layer_bytes(&self, task: TaskId) -> u64 {
        layer_bytes(&self.paths(task).upper())
    }

    /// Deletes the writable layer of a task that has terminated, and returns its size. Does nothing
    /// until the task has been cleaned, because the layer may be mounted until then.
    pub fn remove_writable_layer(&self, task: TaskId) -> Result<u64, RuntimeError> {
        let paths = self.paths(task);
        if paths.exec.try_exists().context("stat", &paths.exec)? {
            return Ok(0);
        }
        let Ok(upper) = paths.upper().canonicalize() else { return Ok(0) };
        let bytes = layer_bytes(&upper);
        remove_tree(&upper).context("remove", &upper).map(|()| bytes)
    }
}

fn layer_bytes(upper: &Path) -> u64 {
    total_bytes(upper).saturating_sub(standard_files::bytes_in(upper))
}
