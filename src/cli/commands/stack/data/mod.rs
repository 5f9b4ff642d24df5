//! Plans what a deploy does about the data that services keep on a node. Planning performs no I/O.
//!
//! The scheduler places the tasks. The deploy declares each service's binds and group in labels
//! ([`DataLabels`]), claims the binds whose node is known, and refuses changes that would
//! separate a service from its data.
//!
//! [`sources`] reads the mounts, [`labels`] derives the labels, [`locate`] finds each volume and
//! bind, and [`group`] finds the node that they have in common. [`changes`], [`first_use`],
//! [`orphans`], [`other_stacks`] and [`warnings`] check the result, and [`pins`] stands in for claims
//! until the cluster supports them.

mod changes;
mod first_use;
mod group;
mod labels;
mod locate;
mod orphans;
mod other_stacks;
mod pins;
mod sources;
#[cfg(test)]
mod tests;
mod warnings;

use self::group::Group;
use super::cluster::Cluster;
use super::services::ServicePlan;
use crate::base::collections::BTreeSet;
use crate::base::escape;
use crate::compose::diagnostic::Diagnostics;
use crate::model::compose_labels::is_one_off;
use crate::model::engine::service::Service;
use crate::model::engine::volume::BindClaim;
use crate::model::local_data::{DataLabels, path_volume_name};
use crate::model::volume_copy::LEVEL;

/// What the plan is made from.
#[derive(Clone, Copy)]
pub(super) struct Input<'a> {
    pub cluster: &'a Cluster,
    /// The stack's services that are not in the file.
    pub orphans: &'a [Service],
    /// Whether the deploy removes the orphans.
    pub prune: bool,
    /// The names of the external volumes.
    pub external: &'a BTreeSet<String>,
}

#[derive(Default)]
pub(super) struct DataPlan {
    /// The requests to send before any service is written, in order.
    pub claims: Vec<BindClaim>,
    /// One line for each service with local data.
    pub notes: Vec<String>,
}

/// Marks the volumes that will keep a path of a service's image, but have not yet: imported ones.
pub(super) fn mark_image_volumes(services: &[ServicePlan], cluster: &mut Cluster) {
    for service in services {
        for path in &service.image_volumes {
            let name = path_volume_name(service.name(), path, 1);
            let copies = cluster.volumes.iter_mut().filter(|it| it.name == name);
            copies.for_each(|it| it.image_path.clone_from(path));
        }
    }
}

/// The host paths and volumes for which [`plan`] needs [`Cluster::statuses`].
pub(super) fn names_to_inspect(
    services: &[ServicePlan],
    orphans: &[Service],
    cluster: &Cluster,
) -> Vec<String> {
    let mut names = BTreeSet::from_iter(orphans::names_to_inspect(services, orphans, cluster));
    for (service, mut paths) in services.iter().zip(labels::claimed_binds(services, cluster)) {
        // The claims of a held service may be older than its data.
        let is_held = service.current.as_ref().is_some_and(|it| !it.warnings.is_empty());
        paths.retain(|path| is_held || locate::kept_claim(service, path, cluster).is_none());
        names.extend(paths);
        names.extend(changes::names_to_inspect(service, cluster));
        names.extend(first_use::names_to_inspect(service, cluster));
        names.extend(other_stacks::names_to_inspect(service, cluster));
        names.extend(warnings::names_to_inspect(service, cluster));
    }
    names.into_iter().collect()
}

/// For each service, the nodes that its existing data and the constraints of its group allow.
pub(super) fn allowed_nodes(services: &[ServicePlan], input: Input<'_>) -> Vec<Vec<String>> {
    let (labels, groups) = labels::derive(services, input.cluster);
    let mut allowed = vec![Vec::new(); services.len()];
    for members in &groups {
        for group in Group::resolve(members, services, &labels, input, &mut Diagnostics::default())
        {
            let has_data = |node: &str| group.nodes.is_empty() || group.nodes.contains(&node);
            for (index, service) in &group.members {
                allowed[*index].clone_from(&service.eligible_nodes);
                allowed[*index].retain(|node| group.admits(node) && has_data(node));
            }
        }
    }
    allowed
}

/// Adds the labels to the services' specs, or the pins below the feature level of claims.
pub(super) fn plan(
    services: &mut [ServicePlan],
    input: Input<'_>,
    diagnostics: &mut Diagnostics,
) -> DataPlan {
    let cluster = input.cluster;
    let has_claims = cluster.feature_level >= LEVEL;
    let (labels, groups) = labels::derive(services, cluster);
    let (mut plan, mut pins) = (DataPlan::default(), vec![None; services.len()]);
    for members in &groups {
        for group in Group::resolve(members, services, &labels, input, diagnostics) {
            first_use::check(&group, cluster, diagnostics);
            // The binds of a skipped member also decide where the group's volumes are created.
            if has_claims && group.members.iter().any(|(_, it)| !it.is_skipped) {
                plan.claims.extend(group.claims(cluster));
            }
            let pin = if has_claims { None } else { pins::for_group(&group, cluster) };
            let nodes = pin.map_or_else(|| group.nodes.clone(), |node| vec![node]);
            for (index, service) in &group.members {
                pins[*index] = pin.map(str::to_owned);
                // A skipped service is checked too: another one could create its misspelt volume.
                if is_one_off(&service.desired.spec.labels) {
                    continue;
                }
                let is_kept = has_claims || pin.is_some();
                let binds = if is_kept { &labels[*index].binds[..] } else { &[] };
                plan.notes
                    .extend(note(service, binds, &nodes, cluster).filter(|_| !service.is_skipped));
                changes::check(service, binds, cluster, diagnostics);
                warnings::check(service, binds, services, input, diagnostics);
            }
        }
    }
    let written = services.iter().filter(|it| !it.is_skipped);
    plan.claims.extend(written.flat_map(|it| changes::obsolete_claims(it, cluster)));
    // A claim replaces a stale one of the same service, which must not be dropped afterwards.
    plan.claims.sort_by_key(|claim| !claim.node_id.is_empty());
    for ((service, labels), pin) in services.iter_mut().zip(labels).zip(pins) {
        let pin = pin.or_else(|| pins::for_global(service, cluster, diagnostics));
        pin.inspect(|node| pins::apply(&mut service.desired.spec, node));
        if has_claims {
            write_labels(service, &labels);
        }
    }
    orphans::check(services, input, diagnostics);
    other_stacks::check(services, input, diagnostics);
    plan
}

/// Any update runs a job again, so a job keeps its labels while only the rest of its group changes.
fn write_labels(service: &mut ServicePlan, labels: &DataLabels) {
    let spec = &mut service.desired.spec;
    if let Some(current) = service.current.as_ref().filter(|_| spec.mode.replicated_job.is_some()) {
        let (previous, mut unchanged) = (DataLabels::read(&current.spec.labels), spec.clone());
        let is_data = |key: &String| key.starts_with("skep.data.");
        unchanged
            .labels
            .extend(current.spec.labels.clone().into_iter().filter(|it| is_data(&it.0)));
        let has_same_binds =
            BTreeSet::from_iter(&previous.binds) == BTreeSet::from_iter(&labels.binds);
        if has_same_binds && unchanged == current.spec {
            *spec = unchanged;
            return;
        }
    }
    labels.write(&mut spec.labels);
}

/// Says which data a service keeps, and where.
fn note(
    service: &ServicePlan,
    binds: &[String],
    nodes: &[&str],
    cluster: &Cluster,
) -> Option<String> {
    let mut items = Vec::from_iter(sources::pinning_volumes(service, binds));
    let existing = sources::image_volumes(&service.desired.spec, cluster).map(|it| &it.image_path);
    let paths: BTreeSet<_> = existing.chain(&service.image_volumes).collect();
    items.extend(paths.iter().map(|path| format!("the image's {path}")));
    items.extend_from_slice(binds);
    let place = match nodes {
        [] => "the node where it first starts".to_owned(),
        nodes => cluster.node_names(nodes, " or "),
    };
    let line = format!("Service {} keeps {} on {place}", service.name(), items.join(", "));
    (!items.is_empty()).then(|| escape::single_line(&line).into_owned())
}
