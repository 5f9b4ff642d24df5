//! Finds the volumes that keep the paths which an image declares as `VOLUME`.
//!
//! The leader does not read images. A node creates such a volume for the slot's first task and
//! reports it ([`skep_model::local_data`]). The leader then adds the mount to the slot's tasks,
//! but not to the service's spec, and from there on it is claimed like any named volume.

use skep_model::data_name::DataName;
use skep_model::local_data::{parse_volume_name, path_volume_name};
use skep_model::migration;
use skep_model::service::{Mode, Service, ServiceSpec};
use skep_model::task::Task;

use super::{Catalog, LocalData, has_started, named_mounts, sample_task};

/// Whether the service keeps the paths that its image declares: it is a single replica.
pub(crate) fn keeps_image_volumes(spec: &ServiceSpec) -> bool {
    spec.may_keep_image_volumes() && spec.mode == Mode::Replicated { replicas: 1 }
}

/// A new task with the image volumes of its slot. It records whether its node keeps further ones.
pub(crate) fn next_task(catalog: &Catalog<'_>, service: &Service, slot: u64) -> Task {
    let (spec, mut task) = (&service.spec, sample_task(service, slot));
    if spec.may_keep_image_volumes() {
        task.keeps_image_volumes = keeps_image_volumes(spec);
        claimed(catalog, spec).for_each(|(name, path)| add_mount(&mut task, &name, &path));
        // A service that is scaled to zero gets these volumes back when it starts.
        let is_single = matches!(spec.mode, Mode::Replicated { replicas: ..=1 });
        for node in catalog.store.nodes().filter(|_| is_single) {
            catalog.reports(node.id).for_each(|it| add_mount(&mut task, &it.name, &it.image_path));
        }
    }
    task
}

/// The slot in which a single replica last kept its image volumes. After a scale-down, that need
/// not be the first.
pub(crate) fn slot(catalog: &Catalog<'_>, spec: &ServiceSpec) -> Option<u64> {
    let is_single = matches!(spec.mode, Mode::Replicated { replicas: ..=1 });
    if !is_single || !spec.may_keep_image_volumes() {
        return None;
    }
    let names = claimed(catalog, spec).map(|(name, _)| name);
    names.filter_map(|name| Some(parse_volume_name(name.as_str(), spec.name.as_str())?.1)).min()
}

/// The name and path of each image volume that the service has claimed. A claim also counts if its
/// node was removed or has lost the volume.
fn claimed(catalog: &Catalog<'_>, spec: &ServiceSpec) -> impl Iterator<Item = (DataName, String)> {
    let service = spec.name.as_str();
    catalog.records(service).into_iter().filter_map(move |(name, record)| {
        let node = record.claim_of(service)?.node;

        let path = match catalog.reported(node, &name).filter(|it| it.stamp.id != 0) {
            _ if !record.image_path.is_empty() => record.image_path.clone(),
            Some(volume) => volume.image_path.clone(),
            None => {
                migration::image_path_of_early_claim(&name, service, record.generation, || {
                    is_in_a_spec(catalog, &name)
                })?
            }
        };
        (!path.is_empty()).then_some((name, path))
    })
}

fn is_in_a_spec(catalog: &Catalog<'_>, name: &DataName) -> bool {
    catalog.store.services().flat_map(|it| named_mounts(&it.spec.task)).any(|it| *name == it.name)
}

/// The volumes that may keep a path of the task's image although no node has said so: they have
/// such a name, but nothing has used them, as after an import. The slot's first task goes to them,
/// and its node reports those that the image declares.
pub(super) fn imported(catalog: &Catalog<'_>, task: &Task) -> Vec<LocalData> {
    let is_unused = |name: &&DataName| {
        parse_volume_name(name.as_str(), task.service_name.as_str())
            .is_some_and(|it| it.1 == task.slot)
            && catalog.record(name).claims.is_empty()
            && !is_in_a_spec(catalog, name)
            && catalog.store.tasks_of_service(task.service).all(|it| !has_started(it))
    };
    let nodes = catalog.store.nodes().take_while(|_| task.keeps_image_volumes);
    let names = nodes.flat_map(|node| catalog.reports(node.id)).map(|it| &it.name);
    names.filter(is_unused).map(|it| LocalData { name: it.clone(), makes_claim: true }).collect()
}

/// Mounts the volume `name` if it keeps `path` for the task's slot.
pub(crate) fn add_mount(task: &mut Task, name: &DataName, path: &str) {
    if !path.is_empty()
        && name.as_str() == path_volume_name(task.service_name.as_str(), path, task.slot)
    {
        let mount = task.image_mount(path);
        task.spec.container.mounts.extend(mount);
    }
}
