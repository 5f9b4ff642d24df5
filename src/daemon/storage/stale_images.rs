//! Detects tasks whose image tag has been loaded or pulled again since they were created.
//!
//! Each node compares against its own image store. Nodes that load images themselves can have
//! different images under one tag, and a manager may not have the image at all.

use std::sync::Arc;

use skep_base::error_chain;
use skep_base::id::TaskId;
use skep_host::images::ImageStore;
use skep_os::disk::layout::DataRoot;

use crate::storage::records::TaskRecord;

/// Compares this node's tasks with its image store.
#[derive(Clone, Debug)]
pub(crate) struct StaleImages {
    pub(crate) data: DataRoot,
    pub(crate) images: Arc<ImageStore>,
}

impl StaleImages {
    /// Whether a restart would give one of `tasks` a different image.
    pub(crate) fn any(&self, tasks: &[TaskId]) -> Result<bool, String> {
        for task in tasks {
            let record =
                TaskRecord::read(&self.data, *task).map_err(|err| error_chain::format(&err))?;
            // A task without a record has not chosen its image yet.
            let Some(record) = record else { continue };
            let current = self.images.resolve_for_task(&record.task.spec.container.image);
            if current.is_ok_and(|image| image.id != record.image) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
