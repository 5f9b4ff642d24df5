//! Decides whether a group can move, and to which node. Errors are messages for the user.
//!
//! Moves from one node run one after another. A volume of which each node has its own copy, as with
//! a global service, cannot move. A standby's node is refused as the target.

use crate::base::collections::BTreeSet;
use crate::base::id::NodeId;
use crate::logic::data::{Catalog, Group, mounted_names, named_mounts, sample_task, uses_copy};
use crate::logic::orchestrator::standby;
use crate::model::local_data::{LABEL_PINNED_NODE, contains};
use crate::model::node::NodeState;
use crate::model::service::Service;
use crate::model::task::Task;
use crate::model::volume::{describe, is_bind};
use crate::model::volume_copy::BIND_LEVEL;
use crate::model::volume_move::LEVEL;

/// The node whose copy the services use or would use.
pub(super) fn find_source(
    data: &Catalog<'_>,
    name: &str,
    requested: Option<NodeId>,
) -> Result<NodeId, String> {
    let claimed: BTreeSet<NodeId> = data.record(name).claims.iter().map(|it| it.node).collect();
    let nodes = match claimed.is_empty() {
        true if is_bind(name) => {
            return Err("no service has claimed it: see 'skep volume ls --binds'".into());
        }
        true => data.copies(name),
        false => Vec::from_iter(claimed),
    };
    let names = data.node_names(&nodes);
    match (requested, &nodes[..]) {
        (_, []) => Err("no node has a current copy of it: see 'skep volume ls --cluster'".into()),
        (Some(node), _) if !nodes.contains(&node) => {
            Err(format!("its current data is on {names}, not on {}", data.node_name(node)))
        }
        (Some(node), _) | (None, &[node]) if data.is_remote(node, name) => Err(format!(
            "volume {name:?} has driver options, so skep does not store its data: attach its \
             device to the other node"
        )),
        (Some(node), _) | (None, &[node]) => Ok(node),
        (None, _) => Err(format!("it exists on {names}: choose one with --from")),
    }
}

/// Checks that the group's data is intact, and that all services which use it follow it.
pub(super) fn check_source(
    data: &Catalog<'_>,
    group: &Group<'_>,
    from: NodeId,
) -> Result<(), String> {
    group.check_copyable()?;
    // The move would give a copy that is not the claimed one a new generation.
    group.names.iter().find_map(|name| data.problem(name, from)).map_or(Ok(()), Err)?;
    data.store.services().try_for_each(|service| check_follows(data, group, service, from))
}

fn check_follows(
    data: &Catalog<'_>,
    group: &Group<'_>,
    service: &Service,
    from: NodeId,
) -> Result<(), String> {
    let (spec, task) = (&service.spec, Task { node: Some(from), ..sample_task(service, 1) });
    let is_member = group.services().any(|member| member.id == service.id);
    if is_member && spec.labels.get(LABEL_PINNED_NODE) == Some(&from.to_string()) {
        return Err(format!(
            "an earlier deploy has pinned service {} to its node: deploy its stack again",
            spec.name
        ));
    }
    let volumes = named_mounts(&spec.task).filter(|it| !it.pins(spec.mode));
    let binds = spec.task.container.mounts.iter().filter(|it| !it.read_only && !is_member);
    let mut names =
        volumes.map(|it| it.name_for(&task)).chain(binds.filter_map(|it| it.host_path()));
    let is_moved = |name: &String| group.names.iter().any(|moved| contains(moved, name));
    match names.find(|name| is_moved(name) && uses_copy(data, service, name, from)) {
        None => Ok(()),
        Some(name) => Err(format!(
            "service {} has a separate {} on each node that it runs on: copy the files with 'skep \
             volume export' and 'skep volume import'",
            spec.name,
            describe(&name)
        )),
    }
}

/// Checks that a node can take the group now.
pub(super) fn check_target(
    data: &Catalog<'_>,
    group: &Group<'_>,
    from: NodeId,
    to: NodeId,
) -> Result<(), String> {
    check_node(data, to)?;
    for name in &group.names {
        standby::check_move(data, name, to)?;
        if is_bind(name) && !data.has_level(BIND_LEVEL, &[from, to]) {
            return Err(format!(
                "moving {name:?} needs feature level {BIND_LEVEL} on both nodes: upgrade them, or {}",
                data.relocation(name, from, Some(to))
            ));
        }
        let mut live = data.store.tasks_of_node(to).filter(|it| !it.status.state.is_terminal());
        if let Some(task) = live.find(|task| mounted_names(task).any(|it| contains(name, &it))) {
            let (service, host) = (&task.service_name, data.node_name(to));
            return Err(format!("service {service} has its own {} on {host}", describe(name)));
        }
    }
    group.check_target(data, to)
}

/// The eligible node with the fewest tasks and incoming moves.
pub(super) fn choose_target(
    data: &Catalog<'_>,
    group: &Group<'_>,
    from: NodeId,
) -> Result<NodeId, String> {
    let mut nodes = Vec::from_iter(data.store.nodes().map(|it| it.id).filter(|it| *it != from));
    nodes.sort_by_cached_key(|node| {
        let incoming = data.moves().iter().filter(|it| it.to == *node && it.phase.locks_volumes());
        incoming.count() + data.store.tasks_of_node(*node).filter(|it| it.is_active()).count()
    });
    let mut reasons = vec!["no other node can take it".to_owned()];
    for node in nodes {
        let existing =
            group.names.iter().find(|it| !is_bind(it) && data.reported(node, it).is_some());
        let existing =
            existing.map(|name| format!("{} has a volume {name:?}", data.node_name(node)));
        match existing.or_else(|| check_target(data, group, from, node).err()) {
            Some(reason) => reasons.push(reason),
            None => return Ok(node),
        }
    }
    reasons.truncate(4);
    Err(reasons.join("; "))
}

/// Checks that a node can take part in a transfer now.
pub(super) fn check_node(data: &Catalog<'_>, id: NodeId) -> Result<(), String> {
    let node =
        data.store.node(id).ok_or_else(|| format!("node {id} was removed from the swarm"))?;
    let problem = match data.node_state(id) {
        NodeState::Ready if node.feature_level() >= LEVEL => return Ok(()),
        NodeState::Ready => "runs an older release: upgrade skep on that node",
        _ => "is not connected: try again when 'skep node ls' shows it Ready",
    };
    Err(format!("{} {problem}", node.display_name()))
}
