//! Protects the paths that an image declares as `VOLUME` in tasks that were not planned with them.

use skep_base::id::TaskId;
use skep_model::service::{Mount, MountKind};
use skep_model::task::Task;

use super::{ActionRunner, StepError};
use crate::storage::records::TaskRecord;

impl ActionRunner {
    /// Turns the task's anonymous volumes into the named ones. A task has anonymous ones if an
    /// earlier release started it, or if it was one of several replicas.
    pub(super) fn adopt_image_volumes(&self, task: &Task, image: &str) {
        for mount in self.image_mounts(task, image) {
            let result = self.runtime.adopt_volume(task.id, &mount);
            log_err_chain!(error, result, "task {} may lose {}", task.id, mount.target);
        }
    }

    /// Fails if another task of the service writes to an image volume that the leader does not
    /// know. A leader of an earlier release knows none, and so allows a start-first update.
    pub(super) fn refuse_second_writer(
        &self,
        TaskRecord { task, image, .. }: &TaskRecord,
    ) -> Result<(), StepError> {
        let is_predecessor = |other: TaskId| {
            let record = TaskRecord::read(&self.data, other).ok().flatten();
            other != task.id && record.is_some_and(|it| it.task.service == task.service)
        };
        for Mount { target, kind, .. } in self.image_mounts(task, &image.to_string()) {
            let MountKind::Volume { name, .. } = kind else { continue };
            for writer in self.runtime.running_writers(&[name.into()])? {
                if is_predecessor(writer) && self.runtime.is_running(writer)? {
                    return Err(StepError::host(format!(
                        "task {writer} still writes to {target}, which the image declares as \
                         VOLUME: update with the order stop-first, or upgrade the managers"
                    )));
                }
            }
        }
        Ok(())
    }

    /// The mounts that the node adds to the task for the paths that its image declares.
    fn image_mounts(&self, task: &Task, image: &str) -> Vec<Mount> {
        let image = task.keeps_image_volumes.then(|| self.images.resolve_for_task(image));
        let Some(Ok(image)) = image else { return Vec::new() };
        image.config.volumes.iter().filter_map(|path| task.image_mount(path)).collect()
    }
}
