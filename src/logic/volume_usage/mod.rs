//! Which services use which volumes on which nodes, for listings, warnings and pruning.

pub mod problems;
pub mod removal;
mod warnings;

use std::collections::{BTreeMap, BTreeSet};

use skep_base::id::NodeId;
use skep_model::data_name::DataName;
use skep_model::host_path::may_hold_data;
use skep_model::local_data::parse_volume_name;
use skep_model::migration;
use skep_model::node::Node;
use skep_model::service::{Mount, Service, ServiceSpec};
use skep_model::task::Task;

pub use self::warnings::{start_first_warning, unclaimed_bind_warning};
use super::data::locate::followed_claim;
use super::data::{Catalog, local_data, named_mounts, sample_task, slots_for};
use super::template::{self, Context};
use crate::view::View;

/// One node's copy of a named volume, or a claimed bind source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeCopy {
    /// The volume's name.
    pub name: DataName,
    /// The node, which may have been removed.
    pub node: NodeId,
    /// That node's host name.
    pub node_name: String,
    /// Whether a service has claimed this copy.
    pub claimed: bool,
    /// The services that claimed this copy, or that mount the name and have no claim on it.
    pub services: BTreeSet<String>,
}

/// Whether a present or future task with this spec mounts a volume on a node. `image_path` is the
/// path that the volume keeps, if any. A name that contains a task id matches nothing.
fn may_mount(
    service: &Service,
    spec: &ServiceSpec,
    node: &Node,
    name: &DataName,
    image_path: &str,
) -> bool {
    let is_expansion = |slot: u64| {
        let sample = sample_task(service, if spec.mode.is_global() { 0 } else { slot });
        let task = Task { node: Some(node.id), service_labels: spec.labels.clone(), ..sample };
        let context = Context { task: &task, node: node.id, description: &node.description };
        named_mounts(&spec.task).any(|mount| {
            template::expand(mount.name, Some(&context))
                .is_ok_and(|expanded| expanded == name.as_str())
        })
    };
    named_mounts(&spec.task).any(|mount| *name == mount.name)
        || parse_volume_name(name.as_str(), spec.name.as_str()).is_some_and(|it| it.0 == image_path)
        || slots_for(spec, name).into_iter().any(is_expansion)
}

/// The path that a volume keeps because an image declares it as `VOLUME`, or an empty string.
#[must_use]
pub fn image_path(view: &View, name: &DataName) -> String {
    let record = view.volumes.get(name);
    let reported = view.nodes.iter().filter_map(|(node, _)| node.volume(name));
    let recorded = record.map(|record| &record.image_path);
    let mut paths = recorded.into_iter().chain(reported.map(|volume| &volume.image_path));
    let is_in_a_spec = || {
        view.services.iter().flat_map(|it| named_mounts(&it.spec.task)).any(|it| *name == it.name)
    };
    let derived = || {
        let record = record?;
        record.claims.iter().find_map(|claim| {
            migration::image_path_of_early_claim(
                name,
                &claim.service,
                record.generation,
                is_in_a_spec,
            )
        })
    };
    paths.find(|path| !path.is_empty()).cloned().or_else(derived).unwrap_or_default()
}

/// Those of a node's volumes that the current or the previous spec of a service mounts, in any slot,
/// or that keep a path of a service's image.
#[must_use]
pub fn referenced(view: &View, node: NodeId, mut names: BTreeSet<DataName>) -> BTreeSet<DataName> {
    let Some((node, _)) = view.nodes.iter().find(|(it, _)| it.id == node) else { return names };
    names.retain(|name| {
        let path = image_path(view, name);
        view.services.iter().any(|service| {
            let mut specs = [&service.spec].into_iter().chain(service.previous_spec.as_deref());
            specs.any(|spec| may_mount(service, spec, node, name, &path))
        })
    });
    names
}

/// Every copy that a service has claimed or a node reports, sorted by name and node id.
#[must_use]
pub fn copies(view: &View) -> Vec<VolumeCopy> {
    let mut copies = BTreeMap::new();
    let unclaimed = |name: &DataName, node, node_name: &str| VolumeCopy {
        name: name.clone(),
        node,
        node_name: node_name.to_owned(),
        claimed: false,
        services: BTreeSet::new(),
    };
    for (node, _) in &view.nodes {
        for volume in node.description.volumes.iter().flatten() {
            let record = view.volumes.get(&volume.name);
            let users = view.services.iter().filter(|service| {
                may_mount(service, &service.spec, node, &volume.name, &volume.image_path)
                    && record
                        .is_none_or(|record| record.claim_of(service.spec.name.as_str()).is_none())
            });
            let mut copy = unclaimed(&volume.name, node.id, &node.description.hostname);
            copy.services.extend(users.map(|service| service.spec.name.to_string()));
            copies.insert((&volume.name, node.id), copy);
        }
    }
    for (name, record) in &view.volumes {
        for claim in &record.claims {
            let node = view.nodes.iter().find(|(node, _)| node.id == claim.node);
            let node_name = node.map_or(&claim.node_name, |(node, _)| &node.description.hostname);
            let copy = copies.entry((name, claim.node));
            let copy = copy.or_insert_with(|| unclaimed(name, claim.node, node_name));
            copy.claimed = true;
            if view.services.iter().any(|service| service.spec.name.as_str() == claim.service) {
                copy.services.insert(claim.service.clone());
            }
        }
    }
    copies.into_values().collect()
}

/// The services with a task that can run only on this node, each with a volume or bind source
/// that pins it and is not moving away.
#[must_use]
pub fn pinned_to(view: &View, node: NodeId) -> BTreeSet<(String, DataName)> {
    let of_task = |catalog: &Catalog<'_>, task: &Task| {
        let spec = &catalog.store.service(task.service).filter(|_| task.is_active())?.spec;
        let has_pin = spec.deployment.pinned_node == Some(node);
        let paths = task.spec.container.mounts.iter().filter_map(Mount::host_path);
        let claimed = local_data(spec, task).into_iter().map(|data| data.name).filter(|name| {
            followed_claim(catalog, name, task).is_some_and(|claim| claim.node == node)
                && catalog.move_of(name).is_none_or(|it| it.from != node)
        });
        let names = paths.filter(|path| has_pin && may_hold_data(path.as_str())).chain(claimed);
        Some(Vec::from_iter(names.map(|name| (spec.name.to_string(), name))))
    };
    Catalog::with_view(view, |catalog| {
        view.tasks.iter().filter_map(|task| of_task(catalog, task)).flatten().collect()
    })
}

#[cfg(test)]
mod tests;
