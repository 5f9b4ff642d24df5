//! Pins services to a node with a constraint, while the cluster's managers may not know the claims
//! on binds. The first deploy at their feature level removes the pins, except from global services.

use super::group::{Group, other_directory};
use super::sources::{host_path, local_volumes, task_count};
use crate::cli::commands::stack::cluster::Cluster;
use crate::cli::commands::stack::services::{ServicePlan, mounts};
use crate::compose::diagnostic::Diagnostics;
use crate::model::engine::service::{Service, ServiceSpec};
use crate::model::local_data::LABEL_PINNED_NODE;
use crate::model::volume::is_bind;

/// The node to which an earlier deploy pinned the service.
pub(super) fn previous(service: &Service) -> Option<&str> {
    service.spec.labels.get(LABEL_PINNED_NODE).map(String::as_str)
}

pub(super) fn apply(spec: &mut ServiceSpec, node: &str) {
    let placement = spec.task_template.placement.get_or_insert_default();
    placement.constraints.push(format!("node.id=={node}"));
    spec.labels.insert(LABEL_PINNED_NODE.to_owned(), node.to_owned());
}

/// The node for a group that the claim on one volume does not keep together or with its binds.
pub(super) fn for_group<'a>(group: &Group<'a>, cluster: &'a Cluster) -> Option<&'a str> {
    let services = || group.members.iter().map(|(_, service)| *service);
    let previous = services().find_map(|it| previous(it.current.as_ref()?));
    let previous = previous.filter(|node| !group.locations.is_empty() && group.admits(node));
    let is_common =
        |name: &String| services().all(|it| local_volumes(&it.desired.spec).contains(name));
    let drifts = group.members.len() > 1 && !group.locations.iter().any(|it| is_common(&it.name));
    let has_files = group.locations.iter().any(|it| is_bind(&it.name) && !it.nodes.is_empty());
    let usable = cluster.nodes.iter().filter(|it| drifts && group.admits(&it.id));
    let any = usable.max_by_key(|it| {
        (
            it.spec.availability == "active" && it.status.state == "ready",
            it.id == cluster.local_node,
        )
    });
    let located =
        group.nodes.first().copied().filter(|_| has_files || drifts || previous.is_some());
    located.or(previous).or(any.map(|node| node.id.as_str()))
}

/// Keeps the pin of a global service with a relative bind, and warns if it has none.
pub(super) fn for_global(
    service: &ServicePlan,
    cluster: &Cluster,
    diagnostics: &mut Diagnostics,
) -> Option<String> {
    let desired = &service.desired;
    let path = desired.local_paths.first().filter(|_| task_count(&desired.spec).is_none())?;
    let Some(node) = service.current.as_ref().and_then(previous) else {
        let message = format!(
            "a global service mounts {} of each node, not this node's files: use a config, or copy \
             the files to every node and set x-skep.shared_binds",
            path.display()
        );
        desired.origin.warning(diagnostics, message);
        return None;
    };
    let mut paths = mounts(&desired.spec).iter().filter_map(host_path);
    let refusal = match service.admits(node) {
        true => {
            paths.find_map(|path| other_directory(service, &path, &cluster.local_node, cluster))
        }
        false => Some(format!(
            "the service is pinned to its files on {}, where it can no longer run: copy the files \
             and run 'skep service rm {}' first",
            cluster.node_name(node),
            service.name()
        )),
    };
    refusal.into_iter().for_each(|message| desired.origin.error(diagnostics, message));
    Some(node.to_owned())
}
