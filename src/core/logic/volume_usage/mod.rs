//! Which services use which volumes on which nodes, for listings, warnings and pruning.

pub mod problems;
pub mod removal;
mod warnings;

use crate::base::collections::{BTreeMap, BTreeSet};

pub use self::warnings::{copy_choice_warning, start_first_warning, unclaimed_bind_warning};
use super::data::{local_data, named_mounts, sample_task};
use super::manager::io::View;
use super::template::{self, Context};
use crate::base::id::NodeId;
use crate::model::host_path::may_hold_data;
use crate::model::local_data::{LABEL_PINNED_NODE, parse_volume_name, path_volume_name};
use crate::model::node::NodeDescription;
use crate::model::service::{Mount, Service, ServiceSpec};
use crate::model::task::Task;

/// Stands for any slot in an expanded name. No real slot has this number.
const ANY_SLOT: u64 = u64::MAX;

/// One node's copy of a named volume, or a claimed bind source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeCopy {
    /// The volume's name.
    pub name: String,
    /// The node, which may have been removed.
    pub node: NodeId,
    /// That node's host name.
    pub node_name: String,
    /// Whether a service has claimed this copy.
    pub claimed: bool,
    /// The services that claimed this copy, or that mount the name and have no claim on it.
    pub services: BTreeSet<String>,
}

/// The volume names that one mount can have on one node: the text around each slot number.
struct NamePattern(Vec<String>);

impl NamePattern {
    fn matches(&self, name: &str) -> bool {
        let [first, rest @ ..] = self.0.as_slice() else { return false };
        if rest.is_empty() {
            return first == name;
        }
        let literal_bytes: usize = self.0.iter().map(String::len).sum();
        let slot_bytes = name.len().saturating_sub(literal_bytes) / rest.len();
        let slot = name.get(first.len()..first.len() + slot_bytes);
        slot.is_some_and(|slot| slot.parse::<u64>().is_ok() && self.0.join(slot) == name)
    }
}

/// The names that any present or future task with this spec mounts on a node. A name that contains
/// a task id matches nothing, because no later task mounts it.
fn patterns(view: &View, service: &Service, spec: &ServiceSpec, node: NodeId) -> Vec<NamePattern> {
    if named_mounts(&spec.task).next().is_none() {
        return Vec::new();
    }
    let sample = sample_task(service, if spec.mode.is_global() { 0 } else { ANY_SLOT });
    let task = Task { node: Some(node), service_labels: spec.labels.clone(), ..sample };
    let unknown = NodeDescription::default();
    let found = view.nodes.iter().find(|(other, _)| other.id == node);
    let description = found.map_or(&unknown, |(node, _)| &node.description);
    let context = Context { task: &task, node, description };
    let any_slot = ANY_SLOT.to_string();
    named_mounts(&spec.task)
        .filter_map(|mount| template::expand(mount.name, Some(&context)).ok())
        .map(|name| NamePattern(name.split(&any_slot).map(str::to_owned).collect()))
        .collect()
}

/// The path that a volume keeps because an image declares it as `VOLUME`, or an empty string.
#[must_use]
pub fn image_path(view: &View, name: &str) -> String {
    let record = view.volumes.get(name);
    let reported = view.nodes.iter().filter_map(|(node, _)| node.volume(name));
    let recorded = record.map(|record| &record.image_path);
    let mut paths = recorded.into_iter().chain(reported.map(|volume| &volume.image_path));
    // Below feature level 7 the store lacks the path, so derive it from the claimed volume's name.
    let derived = || {
        view.cluster.as_ref().filter(|it| it.feature_level < crate::model::volume_copy::LEVEL)?;
        let claims = &record?.claims;
        let (path, _) = claims.iter().find_map(|it| parse_volume_name(name, &it.service))?;
        let mut mounts = view.services.iter().flat_map(|it| named_mounts(&it.spec.task));
        mounts.all(|it| it.name != name).then_some(path)
    };
    paths.find(|path| !path.is_empty()).cloned().or_else(derived).unwrap_or_default()
}

/// Whether a volume keeps the image's `path` for a slot of the service.
fn is_image_volume_of(service: &str, name: &str, path: &str) -> bool {
    let slot = || name.strip_prefix(&path_volume_name(service, path, ""));
    !path.is_empty() && slot().is_some_and(|slot| slot.parse::<u64>().is_ok())
}

/// Those of a node's volumes that the current or the previous spec of a service mounts, in any slot,
/// or that keep a path of a service's image.
#[must_use]
pub fn referenced(view: &View, node: NodeId, mut names: BTreeSet<String>) -> BTreeSet<String> {
    let mut all = Vec::new();
    for service in &view.services {
        for spec in [&service.spec].into_iter().chain(service.previous_spec.as_deref()) {
            all.extend(patterns(view, service, spec, node));
        }
    }
    names.retain(|name| {
        let path = image_path(view, name);
        all.iter().any(|pattern| pattern.matches(name))
            || view.services.iter().any(|it| is_image_volume_of(it.spec.name.as_str(), name, &path))
    });
    names
}

/// Every copy that a service has claimed or a node reports, sorted by name and node id.
#[must_use]
pub fn copies(view: &View) -> Vec<VolumeCopy> {
    let mut copies = BTreeMap::new();
    let unclaimed = |name: &str, node, node_name: &str| VolumeCopy {
        name: name.to_owned(),
        node,
        node_name: node_name.to_owned(),
        claimed: false,
        services: BTreeSet::new(),
    };
    for (node, _) in &view.nodes {
        let mounts = |service: &Service| patterns(view, service, &service.spec, node.id);
        let services: Vec<_> = view
            .services
            .iter()
            .map(|service| (service.spec.name.as_str(), mounts(service)))
            .collect();
        for volume in node.description.volumes.iter().flatten() {
            let claims = view.volumes.get(&volume.name).map_or(&[][..], |record| &record.claims);
            let users = services.iter().filter(|(service, patterns)| {
                (patterns.iter().any(|pattern| pattern.matches(&volume.name))
                    || is_image_volume_of(service, &volume.name, &volume.image_path))
                    && claims.iter().all(|claim| claim.service != *service)
            });
            let mut copy = unclaimed(&volume.name, node.id, &node.description.hostname);
            copy.services.extend(users.map(|(service, _)| (*service).to_owned()));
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
pub fn pinned_to(view: &View, node: NodeId) -> BTreeSet<(String, String)> {
    let mut pinned = BTreeSet::new();
    for task in view.tasks.iter().filter(|task| task.should_run()) {
        let Some(service) = view.services.iter().find(|service| service.id == task.service) else {
            continue;
        };
        let service_name = service.spec.name.as_str();
        if service.spec.labels.get(LABEL_PINNED_NODE) == Some(&node.to_string()) {
            let paths = task.spec.container.mounts.iter().filter_map(Mount::host_path);
            let paths = paths.filter(|path| task.is_active() && may_hold_data(path));
            pinned.extend(paths.map(|path| (service_name.to_owned(), path)));
        }
        for name in local_data(&service.spec, task).into_iter().map(|data| data.name) {
            let is_moving = view.volume_moves.iter().any(|it| it.from == node && it.locks(&name));
            let Some(record) = view.volumes.get(&name).filter(|_| !is_moving) else { continue };
            let is_pinned = match record.claims.iter().find(|claim| claim.service == service_name) {
                Some(existing) => existing.node == node,
                // The service follows the claim of another one, unless its constraints forbid that.
                None => {
                    task.node.is_none_or(|existing| existing == node)
                        && record.claims.iter().any(|claim| claim.node == node)
                }
            };
            if is_pinned && !task.status.state.is_terminal() {
                pinned.insert((service_name.to_owned(), name));
            }
        }
    }
    pinned
}

#[cfg(test)]
mod tests;
