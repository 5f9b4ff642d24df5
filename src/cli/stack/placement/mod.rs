//! Pins services to the node that has their files.
//!
//! A relative bind exists only on the node where the deploy runs. Services that share local volumes
//! must run on one node: the scheduler ensures that for a single volume, but a service whose two
//! volumes were claimed on different nodes could never start.

use std::collections::{BTreeMap, BTreeSet};

use super::cluster::Cluster;
use super::services::{ServicePlan, mounts};
use crate::compose::diagnostic::Diagnostics;
use crate::model::engine::container_spec::Mount;
use crate::model::engine::service::ServiceSpec;
use crate::model::volume::{LABEL_PINNED, is_node_local};

/// The service label that records the node to which a deploy pinned the service.
const LABEL_NODE: &str = "skep.stack.node";

/// Adds the constraints, and returns a sentence for each pinned service.
pub(super) fn pin(
    services: &mut [ServicePlan],
    cluster: &Cluster,
    diagnostics: &mut Diagnostics,
) -> Vec<String> {
    let mut pins: BTreeMap<usize, (String, String)> = BTreeMap::new();
    for (index, service) in services.iter().enumerate() {
        if let Some(path) = service.desired.local_paths.first()
            && let Some(node) = node_with_paths(service, cluster, diagnostics)
        {
            pins.insert(index, (node, format!("it mounts {}", path.display())));
        }
    }
    for group in volume_groups(services) {
        let pinned = group.members.iter().find_map(|index| pins.get(index)).map(|it| it.0.clone());
        if pinned.is_none() && group.has_common_volume {
            continue;
        }
        let members: Vec<&ServicePlan> =
            group.members.iter().map(|member_index| &services[*member_index]).collect();
        let Some(node) = node_for_group(&members, &group, pinned, cluster) else {
            let names: Vec<&str> = members.iter().map(|it| it.name()).collect();
            let message = format!(
                "{} share volumes, but no node suits them all; each node has its own copy of a volume",
                names.join(", ")
            );
            members[0].desired.origin.warning(diagnostics, message);
            continue;
        };
        for index in group.members {
            let reason = "it shares volumes with other services".to_owned();
            pins.entry(index).or_insert((node.clone(), reason));
        }
    }
    let mut notes = Vec::new();
    for (index, service) in services.iter_mut().enumerate() {
        let Some((node, reason)) = pins.remove(&index) else { continue };
        let name = cluster.node_name(&node);
        notes.push(format!("Pinning service {} to node {name}: {reason}", service.name()));
        if cluster.node(&node).is_some_and(|it| it.spec.availability != "active") {
            let message = format!("the service is pinned to {name}, which accepts no new tasks");
            service.desired.origin.warning(diagnostics, message);
        }
        (service.is_pinned, service.eligible_nodes) = (true, vec![node.clone()]);
        let spec = &mut service.desired.spec;
        let placement = spec.task_template.placement.get_or_insert_default();
        placement.constraints.push(format!("node.id=={node}"));
        spec.labels.insert(LABEL_NODE.to_owned(), node);
    }
    notes
}

fn driver_option<'a>(mount: &'a Mount, key: &str) -> Option<&'a String> {
    mount.volume_options.as_ref()?.driver_config.as_ref()?.options.get(key)
}

fn previous_pin(service: &ServicePlan) -> Option<&String> {
    service.current.as_ref()?.spec.labels.get(LABEL_NODE)
}

/// A deploy from another manager must not move a service away from its data.
fn node_with_paths(
    service: &ServicePlan,
    cluster: &Cluster,
    diagnostics: &mut Diagnostics,
) -> Option<String> {
    let (origin, paths) = (&service.desired.origin, &service.desired.local_paths);
    if let Some(node) = previous_pin(service).filter(|it| !service.eligible_nodes.contains(it)) {
        let problem = cluster.node(node).map_or("was removed", |_| "the constraints exclude");
        let message = format!(
            "the service has its files on node {}, which {problem}: to move it, copy the files and \
             run 'skep service rm {}' first",
            cluster.node_name(node),
            service.name()
        );
        origin.error(diagnostics, message);
        return None;
    }
    if let Some(node) = previous_pin(service).filter(|it| **it != cluster.local_node) {
        let current = service.current.iter().flat_map(|current| mounts(&current.spec));
        let sources: Vec<&String> =
            current.map(|mount| driver_option(mount, "device").unwrap_or(&mount.source)).collect();
        if let Some(path) = paths.iter().find(|path| !sources.iter().any(|it| **path == **it)) {
            let (name, node, path) = (service.name(), cluster.node_name(node), path.display());
            let message = format!(
                "the service has its files on {node}, but {path} is on this node: deploy on {node}, \
                 or copy the files here and run 'skep service rm {name}' first"
            );
            origin.error(diagnostics, message);
        }
        return Some(node.clone());
    }
    if service.eligible_nodes.contains(&cluster.local_node) {
        return Some(cluster.local_node.clone());
    }
    let message = format!(
        "the constraints exclude this node, so the service mounts {} of another node",
        paths.first()?.display()
    );
    origin.warning(diagnostics, message);
    None
}

/// Services that are connected through shared volumes.
struct Group {
    members: Vec<usize>,
    volumes: BTreeSet<String>,
    /// All members mount one volume, so its claim already keeps them together.
    has_common_volume: bool,
}

/// The number of tasks of a service that is not global.
pub(super) fn task_count(spec: &ServiceSpec) -> Option<u64> {
    let replicas = spec.mode.replicated.as_ref().and_then(|mode| mode.replicas);
    replicas.or(spec.mode.replicated_job.as_ref().and_then(|job| job.total_completions))
}

/// The named volumes whose data a node keeps for the service.
pub(super) fn local_volumes(spec: &ServiceSpec) -> BTreeSet<String> {
    let pins = |mount: &&Mount| {
        let options = mount.volume_options.clone().unwrap_or_default();
        mount.r#type == "volume"
            && !mount.source.contains("{{")
            && options.labels.get(LABEL_PINNED).is_none_or(|it| it != "false")
            && is_node_local(&options.driver_config.unwrap_or_default().options)
    };
    mounts(spec).iter().filter(pins).map(|mount| mount.source.clone()).collect()
}

/// The groups with at least two services.
fn volume_groups(services: &[ServicePlan]) -> Vec<Group> {
    // Other services have a copy on each node that runs one of their tasks.
    let is_single_node = |it: &ServicePlan| {
        task_count(&it.desired.spec).is_some_and(|count| count <= 1)
            || !it.desired.local_paths.is_empty()
    };
    let service_volumes =
        |it| if is_single_node(it) { local_volumes(&it.desired.spec) } else { BTreeSet::new() };
    let volumes: Vec<_> = services.iter().map(service_volumes).collect();
    let mut groups: Vec<Group> = Vec::new();
    for (index, service_volumes) in
        volumes.iter().enumerate().filter(|(_, service_volumes)| !service_volumes.is_empty())
    {
        let mut group = Group {
            members: vec![index],
            volumes: service_volumes.clone(),
            has_common_volume: true,
        };
        for other in groups.extract_if(.., |other| !other.volumes.is_disjoint(service_volumes)) {
            group.members.extend(other.members);
            group.volumes.extend(other.volumes);
        }
        group.members.sort_unstable();
        let is_common =
            |name| group.members.iter().all(|member_index| volumes[*member_index].contains(name));
        group.has_common_volume = service_volumes.iter().any(is_common);
        groups.push(group);
    }
    groups.retain(|group| group.members.len() > 1);
    groups
}

/// The node that has the group's data, or any node for a new group. `None` if the data or the
/// constraints put the members on different nodes.
fn node_for_group(
    members: &[&ServicePlan],
    group: &Group,
    pinned: Option<String>,
    cluster: &Cluster,
) -> Option<String> {
    let copies = || cluster.volumes.iter().filter(|copy| group.volumes.contains(&copy.name));
    // For each volume, its claimed copies, or else all its copies.
    let is_claimed = |name: &str| copies().any(|copy| copy.name == name && copy.claimed);
    let has_data = |node: &str| {
        copies().all(|copy| {
            let mut on_node = copies().filter(|it| it.name == copy.name && it.node_id == node);
            on_node.any(|it| it.claimed || !is_claimed(&it.name))
        })
    };
    let is_suitable = |node: &String| {
        has_data(node) && members.iter().all(|member| member.eligible_nodes.contains(node))
    };
    if pinned.is_some() {
        return pinned.filter(is_suitable);
    }
    let previous = members.iter().filter_map(|member| previous_pin(member));
    let is_usable = |id: &&String| {
        cluster
            .node(id)
            .is_some_and(|it| it.spec.availability == "active" && it.status.state == "ready")
    };
    let all = || std::iter::once(&cluster.local_node).chain(cluster.nodes.iter().map(|it| &it.id));
    previous.chain(all().filter(is_usable)).chain(all()).find(|node| is_suitable(node)).cloned()
}

#[cfg(test)]
mod tests;
