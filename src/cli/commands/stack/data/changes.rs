//! Reports changes that separate a service from data which it has claimed.

use super::locate::own_claim;
use super::sources::{
    SLOT, has_one_copy, image_volumes, is_missing, is_single, local_volumes, mount_at, mounts_path,
    source, subpath, volume_name,
};
use crate::cli::commands::stack::cluster::Cluster;
use crate::cli::commands::stack::services::{ServicePlan, mounts};
use crate::compose::diagnostic::Diagnostics;
use crate::model::compose_labels::is_compose;
use crate::model::engine::container_spec::Mount;
use crate::model::engine::volume::{BindClaim, ClusterVolume};
use crate::model::local_data::path_volume_name;
use crate::model::protocol::delivery::clean_path;
use crate::model::volume::describe;

/// The host paths and volumes whose content [`check`] needs.
pub(super) fn names_to_inspect(service: &ServicePlan, cluster: &Cluster) -> Vec<String> {
    let former = unmounted_binds(service, cluster).chain(former_data(service, cluster));
    let former =
        former.chain(left_by_job(service, cluster).map(|it| it.0)).map(|it| it.name.clone());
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
        if let Some(message) = empty_start(service, &name, &target, cluster) {
            let remove = format!("run 'skep service rm {}' first to start empty", service.name());
            origin.error(diagnostics, format!("{message}, or {remove}"));
        } else {
            let old = describe(&name);
            let message = format!("the service no longer has {old} at {target}; that data is kept");
            origin.warning(diagnostics, message);
        }
    }
    for (copy, path) in
        left_by_job(service, cluster).filter(|it| cluster.may_have_content(&it.0.name))
    {
        let (name, node) = (&copy.name, copy.node_label());
        let message = format!(
            "the job would start with an empty {path}: mount '{name}:{path}' as an external volume, or \
             remove the service and run 'skep volume rm --node {node} {name}'"
        );
        origin.error(diagnostics, message);
    }
    for copy in former_data(service, cluster).filter(|it| cluster.may_have_content(&it.name)) {
        let message = format!(
            "the service does not get the data that it had in {} on {} before it was removed",
            copy.name,
            copy.node_label()
        );
        origin.warning(diagnostics, message);
    }
    let spread = spread_volumes(service, cluster).into_iter().filter(|_| binds.is_empty());
    for message in spread.chain(moved_image_paths(service, cluster)) {
        origin.warning(diagnostics, message);
    }
}

/// The volumes, with their paths, that a job of `compose up` does not get: the image volumes that it
/// had as a service, and the unnamed ones of `stack deploy`, which have a node's ID as their slot.
fn left_by_job<'a>(
    service: &'a ServicePlan,
    cluster: &'a Cluster,
) -> impl Iterator<Item = (&'a ClusterVolume, &'a String)> {
    let spec = &service.desired.spec;
    let unnamed =
        mounts(spec).iter().filter(|it| it.source == path_volume_name(&spec.name, &it.target, 1));
    let of_nodes = unnamed.flat_map(move |Mount { target, .. }| {
        let is_former =
            move |it: &&ClusterVolume| it.name == path_volume_name(&spec.name, target, &it.node_id);
        cluster.volumes.iter().filter(is_former).map(move |copy| (copy, target))
    });
    let is_job = spec.mode.replicated_job.is_some() && is_compose(&spec.labels);
    image_volumes(spec, cluster)
        .map(|it| (it, &it.image_path))
        .chain(of_nodes)
        .filter(move |_| is_job)
}

/// Why the service would find nothing at `target`, where it had the data `name`, and the remedy.
fn empty_start(
    service: &ServicePlan,
    name: &str,
    target: &str,
    cluster: &Cluster,
) -> Option<String> {
    let (spec, old) = (&service.desired.spec, describe(name));
    let Some(mount) = mount_at(spec, target) else {
        return service.image_volumes.iter().any(|path| path == target).then(|| {
            format!(
                "the image keeps its data in {target}, which would no longer be {old}: mount that \
                 at {target} again"
            )
        });
    };
    let new = source(mount).filter(|_| is_missing(mount, service, cluster))?;
    Some(format!(
        "{target} would start empty, because the new {} replaces {old}: correct the name",
        describe(&new)
    ))
}

/// The claimed volumes and binds that the service will no longer have at their target, each with that
/// target. One that makes way for another mount and stays mounted, as in a migration, is left out.
fn dropped<'a>(
    service: &'a ServicePlan,
    cluster: &'a Cluster,
) -> impl Iterator<Item = (String, String)> {
    let spec = &service.desired.spec;
    let current = service.current.iter().flat_map(|it| mounts(&it.spec)).filter(|it| !it.read_only);
    current.filter_map(move |old| {
        let (name, target) = (source(old)?, clean_path(&old.target));
        let is_same = |mount: &Mount| source(mount).as_ref() == Some(&name);
        let is_kept = match mount_at(spec, &target) {
            Some(new) if is_same(new) => subpath(new) == subpath(old),
            Some(_) => mounts(spec).iter().any(is_same),
            None => image_volumes(spec, cluster).any(|it| it.name == name),
        };
        (!is_kept && own_claim(service, &name, cluster).is_some()).then_some((name, target))
    })
}

/// The data that a new service does not mount, although a removed one of its name claimed it.
fn former_data<'a>(
    service: &'a ServicePlan,
    cluster: &'a Cluster,
) -> impl Iterator<Item = &'a ClusterVolume> {
    let volumes = cluster.volumes.iter().filter(|copy| {
        let may_be =
            |it: &Mount| it.source.contains(SLOT) || volume_name(it).as_ref() == Some(&copy.name);
        copy.image_path.is_empty()
            && copy.claimed_by.iter().any(|it| it == service.name())
            && !mounts(&service.desired.spec).iter().any(may_be)
    });
    unmounted_binds(service, cluster).chain(volumes).filter(|_| service.current.is_none())
}

/// Warnings for the claims that stop applying when a single replica becomes several.
fn spread_volumes(service: &ServicePlan, cluster: &Cluster) -> Vec<String> {
    let spec = &service.desired.spec;
    let had_one_copy = service.current.as_ref().is_some_and(|it| has_one_copy(&it.spec));
    if !had_one_copy || is_single(spec) || service.eligible_nodes.len() < 2 {
        return Vec::new();
    }
    let warning = |name: String| {
        let node = cluster.node_name(own_claim(service, &name, cluster)?);
        Some(format!(
            "several replicas do not stay with volume {name} on {node}, and start empty on other \
             nodes: constrain the service to {node}, or use NFS"
        ))
    };
    let declared = service.current.iter().flat_map(|it| image_volumes(&it.spec, cluster));
    let named = local_volumes(spec).into_iter().filter(|_| !has_one_copy(spec));
    declared.map(|it| it.name.clone()).chain(named).filter_map(warning).collect()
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

/// The requests that drop the service's claims on paths which it has stopped mounting and which have
/// no content. Otherwise each deploy from a new directory would leave a claim behind.
pub(super) fn obsolete_claims(service: &ServicePlan, cluster: &Cluster) -> Vec<BindClaim> {
    let is_empty = |it: &&ClusterVolume| {
        cluster.status(&it.name, &it.node_id).is_some_and(|status| !status.has_content)
    };
    let drop = |it: &ClusterVolume| BindClaim {
        path: it.name.clone(),
        service: service.name().to_owned(),
        node_id: String::new(),
    };
    unmounted_binds(service, cluster).filter(is_empty).map(drop).collect()
}

/// The binds that the service has claimed, but that none of its specs mounts.
fn unmounted_binds<'a>(
    service: &'a ServicePlan,
    cluster: &'a Cluster,
) -> impl Iterator<Item = &'a ClusterVolume> {
    let current =
        service.current.iter().flat_map(|it| [&it.spec].into_iter().chain(&it.previous_spec));
    let specs: Vec<_> = current.chain([&service.desired.spec]).collect();
    cluster.binds.iter().filter(move |bind| {
        bind.claimed_by.iter().any(|it| it == service.name())
            && specs.iter().all(|spec| !mounts_path(spec, &bind.name))
    })
}
