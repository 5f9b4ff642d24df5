//! The volumes and host paths that a service mounts.

use std::path::Path;

use crate::base::collections::BTreeSet;
use crate::cli::commands::stack::cluster::Cluster;
use crate::cli::commands::stack::services::{ServicePlan, mounts};
use crate::model::compose_labels::is_compose;
use crate::model::engine::Labels;
use crate::model::engine::container_spec::Mount;
use crate::model::engine::service::ServiceSpec;
use crate::model::engine::volume::ClusterVolume;
use crate::model::local_data::{parse_volume_name, path_volume_name};
use crate::model::protocol::delivery::clean_path;
use crate::model::service::sharing::{SERVICE_PREFIX, SHAREABLE};
use crate::model::volume::{LABEL_PINNED, is_node_local};

/// The placeholder for the slot in the name of a volume.
pub(super) const SLOT: &str = "{{.Task.Slot}}";

/// The number of tasks of a service that is not global.
pub(super) fn task_count(spec: &ServiceSpec) -> Option<u64> {
    let replicas = spec.mode.replicated.as_ref().and_then(|mode| mode.replicas);
    replicas.or(spec.mode.replicated_job.as_ref().and_then(|job| job.total_completions))
}

/// Whether the service is a job that runs again, also after its tasks have ended.
pub(super) fn is_scheduled(spec: &ServiceSpec) -> bool {
    !spec.schedule.is_empty() && !spec.stopped
}

pub(super) fn is_single(spec: &ServiceSpec) -> bool {
    task_count(spec).is_some_and(|count| count <= 1)
}

/// Whether all tasks use one copy of each volume. Under `compose up`, replicas do.
pub(super) fn has_one_copy(spec: &ServiceSpec) -> bool {
    is_single(spec) || (task_count(spec).is_some() && is_compose(&spec.labels))
}

pub(super) fn constraints(spec: &ServiceSpec) -> &[String] {
    spec.task_template.placement.as_ref().map_or(&[], |placement| &placement.constraints)
}

fn driver_options(mount: &Mount) -> Labels {
    let driver = mount.volume_options.as_ref().and_then(|it| it.driver_config.as_ref());
    driver.map(|it| it.options.clone()).unwrap_or_default()
}

pub(super) fn subpath(mount: &Mount) -> &str {
    mount.volume_options.as_ref().map_or("", |it| &it.subpath)
}

pub(super) fn has_label(mount: &Mount, key: &str, value: &str) -> bool {
    mount.volume_options.as_ref().and_then(|it| it.labels.get(key)).is_some_and(|it| it == value)
}

/// The source of a bind, or the device of a volume with `o=bind`, unless it is a template.
pub(super) fn host_path(mount: &Mount) -> Option<String> {
    let options = driver_options(mount);
    let is_bind = |list: &String| list.split(',').any(|it| matches!(it, "bind" | "rbind"));
    let device = options.get("device").filter(|_| options.get("o").is_some_and(is_bind));
    let path = if mount.r#type == "bind" { &mount.source } else { device? };
    (path.starts_with('/') && !path.contains("{{")).then(|| clean_path(path))
}

pub(super) fn mounts_path(spec: &ServiceSpec, path: &str) -> bool {
    mounts(spec).iter().any(|mount| host_path(mount).as_deref() == Some(path))
}

pub(super) fn mount_at<'a>(spec: &'a ServiceSpec, target: &str) -> Option<&'a Mount> {
    mounts(spec).iter().find(|mount| clean_path(&mount.target) == target)
}

/// Whether the file names this host path relative to the project or the home directory.
pub(super) fn is_relative(service: &ServicePlan, path: &str) -> bool {
    service.desired.local_paths.iter().any(|it| it == Path::new(path))
}

/// The name of the volume that the first replica mounts, unless it depends on the task or node.
pub(super) fn volume_name(mount: &Mount) -> Option<String> {
    let name = mount.source.replace(SLOT, "1");
    (mount.r#type == "volume" && !name.is_empty() && !name.contains("{{")).then_some(name)
}

/// The host path or volume that the first replica mounts.
pub(super) fn source(mount: &Mount) -> Option<String> {
    host_path(mount).or_else(|| volume_name(mount))
}

/// Whether a node would create the source of this mount, empty.
pub(super) fn is_missing(mount: &Mount, service: &ServicePlan, cluster: &Cluster) -> bool {
    let Some(path) = host_path(mount) else {
        return volume_name(mount).is_some_and(|name| cluster.copies(&name).next().is_none())
            && is_node_local(&driver_options(mount))
            && !has_label(mount, LABEL_PINNED, "false");
    };
    let mut statuses = service.eligible_nodes.iter().filter_map(|node| cluster.status(&path, node));
    statuses.clone().next().is_some() && statuses.all(|it| !it.exists)
}

fn volumes(spec: &ServiceSpec, selects: impl Fn(&Mount) -> bool) -> BTreeSet<String> {
    let pinned = mounts(spec).iter().filter(|it| !has_label(it, LABEL_PINNED, "false"));
    let has_one_name = |mount: &&Mount| is_single(spec) || !mount.source.contains(SLOT);
    pinned.filter(has_one_name).filter(|it| selects(it)).filter_map(volume_name).collect()
}

/// The named volumes whose data is on a node's disk.
pub(super) fn local_volumes(spec: &ServiceSpec) -> BTreeSet<String> {
    volumes(spec, |mount| is_node_local(&driver_options(mount)))
}

/// The local volumes of which each of several replicas has its own.
pub(super) fn slot_volumes(spec: &ServiceSpec) -> impl Iterator<Item = String> {
    let slots = 1..=task_count(spec).filter(|_| !is_single(spec)).unwrap_or(0);
    let per_slot = mounts(spec).iter().filter(|mount| {
        mount.source.contains(SLOT)
            && volume_name(mount).is_some()
            && is_node_local(&driver_options(mount))
            && !has_label(mount, LABEL_PINNED, "false")
    });
    per_slot
        .flat_map(move |it| slots.clone().map(|slot| it.source.replace(SLOT, &slot.to_string())))
}

/// Other services have a copy of each volume on every node that runs one of their tasks.
pub(super) fn runs_on_one_node(service: &ServicePlan, binds: &[String]) -> bool {
    let spec = &service.desired.spec;
    is_single(spec) || !binds.is_empty() || (has_one_copy(spec) && !local_volumes(spec).is_empty())
}

/// The volumes that decide the node of a service which claims these binds.
pub(super) fn pinning_volumes(service: &ServicePlan, binds: &[String]) -> BTreeSet<String> {
    let mut names = local_volumes(&service.desired.spec);
    names.retain(|_| runs_on_one_node(service, binds));
    names
}

/// The volumes and binds that other services can share only on the service's node.
pub(super) fn shared(service: &ServicePlan, binds: &[String]) -> BTreeSet<String> {
    let is_in_memory = |mount: &Mount| {
        let kind = driver_options(mount).remove("type").unwrap_or_default();
        matches!(kind.as_str(), "tmpfs" | "ramfs") && runs_on_one_node(service, binds)
    };
    let mut names = volumes(&service.desired.spec, is_in_memory);
    names.extend(pinning_volumes(service, binds));
    names.extend(binds.iter().cloned());
    names.extend(namespaces(&service.desired.spec));
    names
}

/// `service:OWNER` for each namespace that the service shares.
pub(super) fn namespaces(spec: &ServiceSpec) -> impl Iterator<Item = String> {
    let container = spec.task_template.container_spec.iter();
    container.flat_map(|it| [&it.network_mode, &it.pid_mode, &it.ipc_mode]).filter_map(|mode| {
        match mode.as_str() {
            SHAREABLE => Some(format!("{SERVICE_PREFIX}{}", spec.name)),
            _ => mode.starts_with(SERVICE_PREFIX).then(|| mode.clone()),
        }
    })
}

/// The copies of the volumes that have kept a path of the service's image.
pub(super) fn all_image_volumes<'a>(
    spec: &'a ServiceSpec,
    cluster: &'a Cluster,
) -> impl Iterator<Item = &'a ClusterVolume> {
    let copies = cluster.volumes.iter().filter(|it| !it.image_path.is_empty() && !it.released);
    // The replica that remains after a scale-down need not be in the first slot.
    let claimed = copies.clone().filter(|it| it.claimed_by.contains(&spec.name));
    let slots = claimed.filter_map(|it| Some(parse_volume_name(&it.name, &spec.name)?.1));
    let slot = slots.min().unwrap_or(1);
    copies.filter(move |it| it.name == path_volume_name(&spec.name, &it.image_path, slot))
}

/// Those of [`all_image_volumes`] that a task with this spec mounts.
pub(super) fn image_volumes<'a>(
    spec: &'a ServiceSpec,
    cluster: &'a Cluster,
) -> impl Iterator<Item = &'a ClusterVolume> {
    all_image_volumes(spec, cluster)
        .filter(|it| is_single(spec) && mount_at(spec, &it.image_path).is_none())
}
