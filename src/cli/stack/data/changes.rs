//! Reports changes that separate a service from data which it has claimed.

use super::locate::own_claim;
use super::sources::{
    host_path, image_volumes, is_single, local_volumes, mount_at, mounts_path, volume_name,
};
use crate::cli::stack::cluster::Cluster;
use crate::cli::stack::services::{ServicePlan, mounts};
use crate::compose::diagnostic::Diagnostics;
use crate::model::engine::container_spec::Mount;
use crate::model::engine::volume::ClusterVolume;
use crate::model::protocol::delivery::clean_path;
use crate::model::volume::{describe, is_bind};

/// The host paths and volumes whose content [`check`] needs.
pub(super) fn names_to_inspect(service: &ServicePlan, cluster: &Cluster) -> Vec<String> {
    let former = former_binds(service, cluster).map(|it| it.name.clone());
    dropped(service, cluster).map(|(name, _)| name).chain(former).collect()
}

/// Checks a service that keeps the host paths `binds` on one node.
pub(super) fn check(
    service: &ServicePlan,
    binds: &[String],
    cluster: &Cluster,
    diagnostics: &mut Diagnostics,
) {
    let origin = &service.desired.origin;
    if diagnostics.errors.iter().any(|error| error.key == origin.key) {
        return;
    }
    for (name, target) in dropped(service, cluster).filter(|it| cluster.may_have_content(&it.0)) {
        let old = describe(&name);
        let new = mount_at(&service.desired.spec, &target).and_then(source);
        if let Some(new) = new.filter(|new| is_missing(new, service, cluster)) {
            let message = format!(
                "{target} would start empty, because the new {} replaces {old}: correct the name, \
                 or run 'skep service rm {}' first to start empty",
                describe(&new),
                service.name()
            );
            origin.error(diagnostics, message);
        } else {
            let message = format!("the service no longer has {old} at {target}; that data is kept");
            origin.warning(diagnostics, message);
        }
    }
    for bind in former_binds(service, cluster).filter(|it| cluster.may_have_content(&it.name)) {
        let message = format!(
            "the service does not get the data that it had in {} on {} before it was removed",
            bind.name,
            bind.node_label()
        );
        origin.warning(diagnostics, message);
    }
    let spread = spread_volumes(service, cluster).into_iter().filter(|_| binds.is_empty());
    for message in spread.chain(moved_image_paths(service, cluster)) {
        origin.warning(diagnostics, message);
    }
}

fn source(mount: &Mount) -> Option<String> {
    host_path(mount).or_else(|| volume_name(mount))
}

/// The claimed volumes and binds that the service will no longer mount, each with its target.
fn dropped<'a>(
    service: &'a ServicePlan,
    cluster: &'a Cluster,
) -> impl Iterator<Item = (String, String)> {
    let spec = &service.desired.spec;
    let current = service.current.iter().flat_map(|it| mounts(&it.spec)).filter(|it| !it.read_only);
    current.filter_map(|it| Some((source(it)?, clean_path(&it.target)))).filter(move |(name, _)| {
        let is_mounted = mounts_path(spec, name)
            || mounts(spec).iter().any(|it| volume_name(it).as_ref() == Some(name))
            || image_volumes(spec, cluster).any(|it| it.name == *name);
        !is_mounted && own_claim(service, name, cluster).is_some()
    })
}

/// The binds that a new service does not mount, although a removed one of its name claimed them.
fn former_binds<'a>(
    service: &'a ServicePlan,
    cluster: &'a Cluster,
) -> impl Iterator<Item = &'a ClusterVolume> {
    cluster.binds.iter().filter(|bind| {
        service.current.is_none()
            && bind.claimed_by.iter().any(|it| it == service.name())
            && !mounts_path(&service.desired.spec, &bind.name)
    })
}

/// Whether a node would create this volume or bind source.
fn is_missing(name: &str, service: &ServicePlan, cluster: &Cluster) -> bool {
    if !is_bind(name) {
        return cluster.copies(name).next().is_none()
            && local_volumes(&service.desired.spec).contains(name);
    }
    let mut statuses = service.eligible_nodes.iter().filter_map(|node| cluster.status(name, node));
    statuses.clone().next().is_some() && statuses.all(|it| !it.exists)
}

/// Warnings for the claims that stop applying when a single replica becomes several.
fn spread_volumes(service: &ServicePlan, cluster: &Cluster) -> Vec<String> {
    let spec = &service.desired.spec;
    let was_single = service.current.as_ref().is_some_and(|it| is_single(&it.spec));
    if !was_single || is_single(spec) || service.eligible_nodes.len() < 2 {
        return Vec::new();
    }
    let warning = |name: String| {
        let node = cluster.node_name(own_claim(service, &name, cluster)?);
        Some(format!(
            "several replicas do not stay with volume {name} on {node}, and start empty on other \
             nodes: constrain the service to {node}, or use NFS"
        ))
    };
    local_volumes(spec).into_iter().filter_map(warning).collect()
}

/// Warnings for an image that declares a new path in place of one that has a volume.
fn moved_image_paths(service: &ServicePlan, cluster: &Cluster) -> Vec<String> {
    let existing: Vec<_> = image_volumes(&service.desired.spec, cluster).collect();
    let is_new = |path: &&String| existing.iter().all(|it| it.image_path != **path);
    let Some(new) = service.image_volumes.iter().find(is_new) else { return Vec::new() };
    let old = existing.iter().filter(|it| !service.image_volumes.contains(&it.image_path));
    old.map(|it| {
        format!(
            "the image now declares {new} instead of {}, and starts empty there: to go on using the \
             data, mount '{}:{new}' as an external volume",
            it.image_path, it.name
        )
    })
    .collect()
}
