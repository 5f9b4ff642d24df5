//! Adds [image volumes](crate::data::image_volumes) to tasks that already have a node.
//!
//! When a service scales down to one replica, that replica keeps what it has at these paths, unless
//! it has `on-disconnect=stop` or the same deploy replaces it. The user is warned of both.

use skep_base::id::TaskId;
use skep_model::data_name::DataName;
use skep_model::service::{Mount, MountKind};
use skep_model::task::Task;

use crate::data::image_volumes::{add_mount, keeps_image_volumes};
use crate::orchestrator::transaction::Transaction;

/// Whether a task of the service mounts more volumes than its spec names.
pub(in crate::orchestrator) fn has_image_volumes(tx: &Transaction<'_>) -> bool {
    let service = tx.service();
    let has_more = |task: &Task| {
        task.spec.container.mounts.iter().any(Mount::keeps_image_path) && task.is_active()
    };
    service.spec.may_keep_image_volumes()
        && tx.tasks_of(service.id).into_iter().filter_map(|id| tx.task(id)).any(has_more)
}

/// Records the path of an image volume that the task has claimed. Its successor then mounts the
/// volume even if the node fails before it reports a copy.
pub(super) fn record_path(tx: &mut Transaction<'_>, volume: &DataName, task: &Task) {
    let is_volume = |it: &&Mount| {
        it.keeps_image_path()
            && matches!(&it.kind, MountKind::Volume { name, .. } if name == volume.as_str())
    };
    if let Some(mount) = task.spec.container.mounts.iter().find(is_volume) {
        tx.data.edit(volume).observe_image_path(&mount.target);
    }
}

/// Tells the node of the replica that remains after a scale-down to adopt its image volumes.
pub(super) fn keep_after_scale_down(tx: &mut Transaction<'_>, ids: &[TaskId]) {
    if !keeps_image_volumes(&tx.service().spec) {
        return;
    }
    let tasks = ids.iter().filter_map(|id| tx.task(*id));
    // The successor of an outdated task creates the named volumes at the same time.
    let is_unmarked =
        |task: &&Task| task.is_active() && !task.keeps_image_volumes && !tx.is_outdated(task);
    for mut task in tasks.filter(is_unmarked).cloned().collect::<Vec<_>>() {
        task.keeps_image_volumes = true;
        tx.insert(task);
    }
}

/// Adds the image volumes that the nodes of these tasks have created or adopted for them.
pub(super) fn add_reported(tx: &mut Transaction<'_>, ids: &[TaskId]) {
    if !keeps_image_volumes(&tx.service().spec) {
        return;
    }
    let uses_them = |task: &&Task| task.is_active() && task.keeps_image_volumes;
    let tasks = || ids.iter().filter_map(|id| tx.task(*id)).filter(uses_them);
    let nodes = tasks().filter(|task| task.is_assigned()).filter_map(|task| task.node);
    let volumes: Vec<_> = nodes.flat_map(|node| tx.data.reports(node)).collect();
    for mut task in tasks().cloned().collect::<Vec<_>>() {
        volumes.iter().for_each(|volume| add_mount(&mut task, &volume.name, &volume.image_path));
        if tx.task(task.id) != Some(&task) {
            tx.insert(task);
        }
    }
}
