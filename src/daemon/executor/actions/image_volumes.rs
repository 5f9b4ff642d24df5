//! Protects the paths that an image declares as `VOLUME` in tasks that were not planned with them.

use skep_model::service::Mount;
use skep_model::task::Task;

use super::ActionRunner;

impl ActionRunner {
    /// Turns the task's anonymous volumes into the named ones. A task has anonymous ones if an
    /// earlier release started it, or if it was one of several replicas.
    pub(super) fn adopt_image_volumes(&self, task: &Task, image: &str) {
        for mount in self.image_mounts(task, image) {
            let result = self.runtime.adopt_volume(task.id, &mount);
            log_err_chain!(error, result, "task {} may lose {}", task.id, mount.target);
        }
    }

    /// The mounts that the node adds to the task for the paths that its image declares.
    fn image_mounts(&self, task: &Task, image: &str) -> Vec<Mount> {
        let image = task.keeps_image_volumes.then(|| self.images.resolve_for_task(image));
        let Some(Ok(image)) = image else { return Vec::new() };
        image.config.volumes.iter().filter_map(|path| task.image_mount(path)).collect()
    }
}
