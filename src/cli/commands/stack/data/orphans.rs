//! Refuses changes that endanger the data of a service that is no longer in the file: a second
//! writer beside it, and a rename that leaves its data behind.
//!
//! After `stack rm`, a service with a new name is a new service. One with its old name gets the
//! data of its mounts, even if it last ran without them.

use super::Input;
use super::sources::{
    SLOT, has_label, host_path, image_volumes, is_missing, is_scheduled, mount_at, source,
    task_count, volume_name,
};
use crate::base::collections::BTreeMap;
use crate::cli::commands::stack::cluster::Cluster;
use crate::cli::commands::stack::services::{ServicePlan, image_of, mounts};
use crate::compose::diagnostic::Diagnostics;
use crate::model::compose_labels::is_one_off;
use crate::model::engine::container_spec::Mount;
use crate::model::engine::service::{Service, ServiceSpec};
use crate::model::host_path::may_hold_data;
use crate::model::image::reference::Reference;
use crate::model::local_data::{overlaps, path_volume_name};
use crate::model::protocol::delivery::clean_path;
use crate::model::volume::{LABEL_SHAREABLE, describe, is_bind};

/// The volumes whose content decides whether a rename is refused.
pub(super) fn names_to_inspect(
    services: &[ServicePlan],
    orphans: &[Service],
    cluster: &Cluster,
) -> Vec<String> {
    let orphans = orphans.iter().filter(|_| services.iter().any(|it| it.current.is_none()));
    let volumes =
        |spec| own_volumes(spec, cluster).into_keys().chain(written_mounts(spec).into_keys());
    orphans.flat_map(|it| volumes(&it.spec)).collect()
}

pub(super) fn check(services: &[ServicePlan], input: Input<'_>, diagnostics: &mut Diagnostics) {
    for orphan in input.orphans {
        for service in services.iter().filter(|it| !is_one_off(&it.desired.spec.labels)) {
            let writer = || second_writer(service, orphan, input.cluster).filter(|_| !input.prune);
            if let Some(message) = left_behind(service, orphan, services, input).or_else(writer) {
                service.desired.origin.error(diagnostics, message);
            }
        }
    }
}

pub(super) fn repository(spec: &ServiceSpec) -> Option<String> {
    Reference::parse(image_of(spec)).ok().map(|it| it.name())
}

fn second_writer(service: &ServicePlan, orphan: &Service, cluster: &Cluster) -> Option<String> {
    let spec = &service.desired.spec;
    let current = service.current.as_ref().map(|it| &it.spec);
    let is_unchanged = current.is_some_and(|it| {
        it.task_template.container_spec == spec.task_template.container_spec
            && task_count(it) == task_count(spec)
    });
    let is_job = orphan.spec.mode.replicated_job.is_some() || orphan.spec.mode.global_job.is_some();
    let mut tasks = cluster.tasks.iter().filter(|task| task.service_id == orphan.id);
    let has_completed = is_job
        && !is_scheduled(&orphan.spec)
        && tasks.all(|it| it.status.state == "complete" || it.desired_state == "shutdown");
    if is_unchanged || has_completed || [spec, &orphan.spec].map(task_count).contains(&Some(0)) {
        return None;
    }
    let taken = written(&orphan.spec, cluster);
    let is_taken = |name: &String| taken.iter().any(|other| overlaps(name, other));
    let name = written(spec, cluster).into_iter().find(is_taken)?;
    Some(format!(
        "service {} is not in the file, but still writes to {}: deploy with --prune to replace it, or \
         keep it in the file if both may write",
        orphan.spec.name,
        describe(&name)
    ))
}

/// The volumes and host paths that a service writes to, unless they are shareable.
pub(super) fn written(spec: &ServiceSpec, cluster: &Cluster) -> Vec<String> {
    let is_exclusive = |it: &&Mount| !it.read_only && !has_label(it, LABEL_SHAREABLE, "true");
    let names =
        |it| volume_name(it).into_iter().chain(host_path(it).filter(|it| may_hold_data(it)));
    let names = mounts(spec).iter().filter(is_exclusive).flat_map(names);
    names.chain(image_volumes(spec, cluster).map(|it| it.name.clone())).collect()
}

/// The existing volumes that are named after the service, each with its path in the container.
pub(super) fn own_volumes(spec: &ServiceSpec, cluster: &Cluster) -> BTreeMap<String, String> {
    let is_own = |it: &&Mount| it.source == path_volume_name(&spec.name, &it.target, SLOT);
    let listed = mounts(spec).iter().filter(is_own);
    let listed = listed.filter_map(|it| Some((volume_name(it)?, clean_path(&it.target))));
    let declared = image_volumes(spec, cluster).map(|it| (it.name.clone(), it.image_path.clone()));
    listed.chain(declared).filter(|(name, _)| cluster.copies(name).next().is_some()).collect()
}

/// The volumes and binds that the service writes to, each with its path in the container.
pub(super) fn written_mounts(spec: &ServiceSpec) -> BTreeMap<String, String> {
    let written = mounts(spec).iter().filter(|it| !it.read_only);
    written.filter_map(|it| Some((source(it)?, clean_path(&it.target)))).collect()
}

/// Takes a new service for a renamed orphan if it has the same image repository or path. If the
/// volume has a name of its own, both must match, and the service must get a new volume instead.
fn left_behind(
    service: &ServicePlan,
    orphan: &Service,
    all: &[ServicePlan],
    Input { cluster, prune, .. }: Input<'_>,
) -> Option<String> {
    let spec = Some(&service.desired.spec).filter(|_| service.current.is_none())?;
    let has_same_image = repository(spec) == repository(&orphan.spec);
    let has_path =
        |path: &String| mount_at(spec, path).is_some() || service.image_volumes.contains(path);
    let starts_empty = |path: &String| match mount_at(spec, path) {
        Some(mount) => {
            is_missing(mount, service, cluster)
                || (host_path(mount).is_none()
                    && volume_name(mount).is_some_and(|new| cluster.copies(&new).next().is_none()))
        }
        None => has_path(path),
    };
    let own = own_volumes(&orphan.spec, cluster).into_iter();
    let own = own.filter(|(_, path)| has_same_image || has_path(path));
    // Without --prune, the old service keeps running with a volume that has a name of its own.
    let named = written_mounts(&orphan.spec).into_iter().filter(|(name, path)| {
        let is_claimed = cluster.copies(name).any(|it| it.claimed_by.contains(&orphan.spec.name));
        prune && is_claimed && has_same_image && starts_empty(path)
    });
    let (name, path) = own.chain(named).find(|(name, _)| {
        let mut mounted = all.iter().flat_map(|it| mounts(&it.desired.spec)).filter_map(source);
        cluster.may_have_content(name) && mounted.all(|other| other != *name)
    })?;
    let (old, kind) =
        (&orphan.spec.name, if is_bind(&name) { "" } else { " as an external volume" });
    Some(format!(
        "the service seems to replace {old}, but would not get its data in {path}: mount \
         '{name}:{path}'{kind} and deploy with --prune, or run 'skep service rm {old}' first to \
         start empty"
    ))
}
