//! Mounts the volumes that keep the paths which an image declares as `VOLUME`.
//!
//! The leader does not read images. A node creates such a volume for the slot's first task and
//! reports it ([`crate::model::local_data`]). The leader then adds the mount to the slot's tasks,
//! but not to the service's spec, and from there on it is claimed like any named volume.
//!
//! When a service scales down to one replica, that replica keeps what it has at these paths, unless
//! it has `on-disconnect=stop` or the same deploy replaces it. The user is warned of both.

use super::has_started;
use crate::base::id::TaskId;
use crate::logic::data::VolumeRecord;
use crate::logic::data::{LocalData, named_mounts};
use crate::logic::orchestrator::transaction::Transaction;
use crate::model::local_data::{
    LABEL_KEEPS_IMAGE_VOLUMES, LABEL_NAMESPACE, parse_volume_name, path_volume_name,
};
use crate::model::service::{Mode, Mount, ServiceSpec};
use crate::model::task::Task;
use crate::model::volume;

/// Whether the service keeps the paths that its image declares: it is a single replica of a stack.
pub(in crate::logic::orchestrator) fn keeps_image_volumes(spec: &ServiceSpec) -> bool {
    spec.labels.contains_key(LABEL_NAMESPACE) && spec.mode == Mode::Replicated { replicas: 1 }
}

/// Whether a task of the service mounts more volumes than its spec names.
pub(in crate::logic::orchestrator) fn has_image_volumes(tx: &Transaction<'_>) -> bool {
    let service = tx.service();
    let has_more = |task: &Task| {
        task.spec.container.mounts.iter().any(Mount::keeps_image_path) && task.is_active()
    };
    service.spec.labels.contains_key(LABEL_NAMESPACE)
        && tx.tasks_of(service.id).into_iter().filter_map(|id| tx.task(id)).any(has_more)
}

/// Gives a new task the image volumes of its slot, and says whether its node keeps further ones.
pub(in crate::logic::orchestrator) fn prepare_task(tx: &Transaction<'_>, task: &mut Task) {
    let spec = &tx.service().spec;
    if !spec.labels.contains_key(LABEL_NAMESPACE) {
        return;
    }
    let keeps = keeps_image_volumes(spec);
    task.service_labels.insert(LABEL_KEEPS_IMAGE_VOLUMES.to_owned(), keeps.to_string());
    claimed(tx).for_each(|(name, path)| add_mount(task, name, &path));
    for node in tx.store.nodes().filter(|_| keeps) {
        for volume in tx.reported_volumes(node.id) {
            add_mount(task, &volume.name, &volume.image_path);
        }
    }
}

/// The slot in which a single replica last kept its image volumes. After a scale-down, that need
/// not be the first.
pub(in crate::logic::orchestrator) fn slot_of_image_volumes(tx: &Transaction<'_>) -> Option<u64> {
    let spec = Some(&tx.service().spec).filter(|spec| keeps_image_volumes(spec))?;
    claimed(tx).filter_map(|(name, _)| Some(parse_volume_name(name, spec.name.as_str())?.1)).min()
}

/// The name and path of each image volume that the service has claimed. A claim also counts if its
/// node was removed or has lost the volume.
fn claimed<'a>(tx: &'a Transaction<'_>) -> impl Iterator<Item = (&'a str, String)> {
    let service = tx.service().spec.name.as_str();
    let resources = tx.store.resources().filter(|it| it.kind == volume::RESOURCE_KIND);
    resources.filter(move |it| it.name.starts_with(service)).filter_map(move |resource| {
        let record = VolumeRecord::decode(&resource.payload).ok()?;
        let name = resource.name.as_str();
        let node = record.claims.iter().find(|claim| claim.service == service)?.node;
        if !record.image_path.is_empty() {
            return Some((name, record.image_path));
        }
        // A claim from below feature level 7 lacks the path, which only a connected node reports.
        let path = match tx.reported_volume(node, name).filter(|it| it.stamp.id != 0) {
            Some(volume) => volume.image_path.clone(),
            None if record.generation > 0 || is_in_a_spec(tx, name) => return None,
            None => parse_volume_name(name, service)?.0,
        };
        (!path.is_empty()).then_some((name, path))
    })
}

fn is_in_a_spec(tx: &Transaction<'_>, name: &str) -> bool {
    tx.store.services().flat_map(|it| named_mounts(&it.spec.task)).any(|it| it.name == name)
}

/// The volumes that may keep a path of the task's image although no node has said so: they have
/// such a name, but nothing has used them, as after an import. The slot's first task goes to them,
/// and its node reports those that the image declares.
pub(super) fn imported(tx: &Transaction<'_>, task: &Task) -> Vec<LocalData> {
    if !task.keeps_image_volumes() {
        return Vec::new();
    }
    let is_unused = |name: &&str| {
        tx.volume(name).claims.is_empty()
            && !is_in_a_spec(tx, name)
            && tx.store.tasks_of_service(task.service).all(|it| !has_started(it))
    };
    let volumes = tx.store.nodes().flat_map(|node| tx.reported_volumes(node.id));
    let names = volumes.map(|it| it.name.as_str());
    let names = names.filter(|name| {
        parse_volume_name(name, task.service_name.as_str()).is_some_and(|it| it.1 == task.slot)
    });
    let data = |name: &str| LocalData { name: name.to_owned(), makes_claim: true };
    names.filter(is_unused).map(data).collect()
}

/// Tells the node of the replica that remains after a scale-down to adopt its image volumes.
pub(super) fn keep_after_scale_down(tx: &mut Transaction<'_>, ids: &[TaskId]) {
    if !keeps_image_volumes(&tx.service().spec) {
        return;
    }
    let tasks = ids.iter().filter_map(|id| tx.task(*id));
    // The successor of an outdated task creates the named volumes at the same time.
    let is_unmarked =
        |task: &&Task| task.is_active() && !task.keeps_image_volumes() && !tx.is_outdated(task);
    for mut task in tasks.filter(is_unmarked).cloned().collect::<Vec<_>>() {
        task.service_labels.insert(LABEL_KEEPS_IMAGE_VOLUMES.to_owned(), true.to_string());
        tx.insert(task);
    }
}

/// Adds the image volumes that the nodes of these tasks have created or adopted for them.
pub(super) fn add_reported(tx: &mut Transaction<'_>, ids: &[TaskId]) {
    if !keeps_image_volumes(&tx.service().spec) {
        return;
    }
    let uses_them = |task: &&Task| task.is_active() && task.keeps_image_volumes();
    let tasks = || ids.iter().filter_map(|id| tx.task(*id)).filter(uses_them);
    let nodes = tasks().filter(|task| task.is_assigned()).filter_map(|task| task.node);
    let volumes: Vec<_> = nodes.flat_map(|node| tx.reported_volumes(node)).collect();
    for mut task in tasks().cloned().collect::<Vec<_>>() {
        volumes.iter().for_each(|volume| add_mount(&mut task, &volume.name, &volume.image_path));
        if tx.task(task.id) != Some(&task) {
            tx.insert(task);
        }
    }
}

/// Mounts the volume `name` if it keeps `path` for the task's slot.
fn add_mount(task: &mut Task, name: &str, path: &str) {
    if !path.is_empty() && name == path_volume_name(task.service_name.as_str(), path, task.slot) {
        let mount = task.image_mount(path);
        task.spec.container.mounts.extend(mount);
    }
}
