//! Refuses a deploy that would have to guess which data a service gets when it first mounts it: a
//! removed service's bind has disappeared, a volume has several copies, or a node that is away since
//! a restore may have the data.

use super::group::Group;
use super::locate::{Basis, Location};
use super::sources::{has_one_copy, image_volumes, local_volumes, slot_volumes, volume_name};
use crate::cli::commands::stack::cluster::Cluster;
use crate::cli::commands::stack::services::{ServicePlan, mounts};
use crate::compose::diagnostic::Diagnostics;
use crate::model::compose_labels::is_compose;
use crate::model::volume::{describe, is_bind};
use crate::model::volume_copy::LEVEL;

/// The volumes whose content [`check`] needs.
pub(super) fn names_to_inspect(service: &ServicePlan, cluster: &Cluster) -> Vec<String> {
    let spec = &service.desired.spec;
    let names = image_volumes(spec, cluster).map(|it| it.name.clone()).chain(local_volumes(spec));
    let is_undecided = |name: &String| {
        cluster.copies(name).count() > 1 && cluster.copies(name).all(|it| !it.claimed)
    };
    names.filter(is_undecided).collect()
}

pub(super) fn check(group: &Group<'_>, cluster: &Cluster, diagnostics: &mut Diagnostics) {
    for location in group.locations.iter().filter(|it| it.basis == Basis::Content) {
        let Location { service, name, .. } = location;
        let (exists, doubt) = match is_bind(name) {
            true => (!cluster.nodes_with_content(name).is_empty(), lost_bind(location, cluster)),
            false => (!location.nodes.is_empty(), several_copies(location, group, cluster)),
        };
        let absent = || absent_node(&describe(name), group, cluster).filter(|_| !exists);
        if let Some(message) = doubt.or_else(absent) {
            service.desired.origin.error(diagnostics, message);
        }
    }
    for (_, service) in &group.members {
        let spec = &service.desired.spec;
        for name in local_volumes(spec) {
            if let Some(message) = copies_of_replicas(service, &name, cluster) {
                service.desired.origin.error(diagnostics, message);
            }
        }
        let is_new = image_volumes(spec, cluster).next().is_none();
        let path = service.image_volumes.first().filter(|_| is_new);
        let volume = slot_volumes(spec).find(|name| cluster.copies(name).next().is_none());
        if let Some(data) =
            path.map(|it| format!("the image's {it}")).or(volume.as_deref().map(describe))
            && let Some(message) = absent_node(&data, group, cluster)
        {
            service.desired.origin.error(diagnostics, message);
        }
    }
}

/// A renamed directory or a missing disk looks the same as one that the user has deleted.
fn lost_bind(Location { service, name, .. }: &Location<'_>, cluster: &Cluster) -> Option<String> {
    let mut used = cluster.copies(name).filter(|it| it.used && service.admits(&it.node_id));
    let lost =
        used.find(|copy| cluster.status(name, &copy.node_id).is_some_and(|it| !it.exists))?;
    let to = cluster.nodes_with_content(name).first().map(|node| cluster.node_name(node));
    let to = to.map(|node| format!("--to {node} ")).unwrap_or_default();
    Some(format!(
        "{} is no longer on {}: bring it back, create it to start empty, or run 'skep volume \
         release {to}{name}'",
        describe(name),
        lost.node_label()
    ))
}

/// Generations do not order copies from another cluster, imported ones, or those of replicas.
fn several_copies(location: &Location<'_>, group: &Group<'_>, cluster: &Cluster) -> Option<String> {
    let Location { service, name, nodes, .. } = location;
    let mount_in = |spec| mounts(spec).iter().find(|it| volume_name(it).as_ref() == Some(name));
    let is_new_writer = mount_in(&service.desired.spec).is_none_or(|it| !it.read_only)
        && service.current.iter().all(|it| mount_in(&it.spec).is_none());
    let nodes: Vec<_> = nodes.iter().copied().filter(|node| group.admits(node)).collect();
    let is_undecided = nodes.len() > 1 && cluster.may_have_content(name);
    (is_new_writer && is_undecided && cluster.feature_level >= LEVEL)
        .then(|| choose_a_copy(name, &nodes, cluster))
}

/// After a switch to `compose up`, replicas that had a copy on each node have to share one.
fn copies_of_replicas(service: &ServicePlan, name: &str, cluster: &Cluster) -> Option<String> {
    let (old, new) = (&service.current.as_ref()?.spec, &service.desired.spec);
    let is_switched = !has_one_copy(old)
        && local_volumes(old).contains(name)
        && has_one_copy(new)
        && is_compose(&new.labels)
        && !service.is_skipped;
    let copies = cluster.copies(name).filter(|it| !it.released && !it.remote);
    let nodes: Vec<_> = copies.map(|it| it.node_id.as_str()).collect();
    let is_undecided = nodes.len() > 1 && cluster.copies(name).all(|it| it.claimed_by.is_empty());
    (is_switched && is_undecided && cluster.may_have_content(name))
        .then(|| choose_a_copy(name, &nodes, cluster))
}

fn choose_a_copy(name: &str, nodes: &[&str], cluster: &Cluster) -> String {
    format!(
        "volume {name:?} has copies on {}, and skep does not know which is current: choose one with \
         'skep volume release --to NODE {name}', which lists them first",
        cluster.node_names(nodes, ", ")
    )
}

fn absent_node(data: &str, group: &Group<'_>, cluster: &Cluster) -> Option<String> {
    let id = cluster.unmerged_nodes.iter().find(|node| group.admits(node))?;
    Some(format!(
        "{data} would start empty, but may be on {}, which has not reconnected since the cluster \
         was recovered: start that node, exclude it with a constraint, or run 'skep node rm {id}' if \
         it is gone or was replaced",
        cluster.node_name(id)
    ))
}
