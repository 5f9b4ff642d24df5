//! Decides whether a volume or bind source can move, and to which node.
//!
//! The data moves with its [`Group`]: the services that share it, and all their other data. A move
//! is planned in three steps:
//!
//! 1. [`find_source`] finds the node with the current copy.
//! 2. [`check_source`] checks that the group can leave that node.
//! 3. [`check_target`] checks the node that the user named, or that [`choose_target`] picked.
//!
//! The leader repeats the checks during the move, because services and nodes may change. Errors are
//! messages for the user, in which "it" is the data that the user asked to move.

use std::collections::BTreeSet;

use skep_base::id::NodeId;
use skep_model::data_name::DataName;
use skep_model::node::NodeState;
use skep_model::problem::Problem;
use skep_model::service::{Mount, Service};
use skep_model::task::Task;

use crate::data::{
    Catalog, Group, is_finished_run, mounted_names, named_mounts, sample_task, uses_copy,
};
use crate::orchestrator::standby;

/// Maximum number of nodes whose rejection [`choose_target`] explains. Further ones are left out.
const REJECTIONS_MAX: usize = 3;

/// The node whose copy of `name` the services use or would use. `requested` is the node of
/// `--from`, which the user needs if several nodes have a current copy.
pub(super) fn find_source(
    catalog: &Catalog<'_>,
    name: &DataName,
    requested: Option<NodeId>,
) -> Result<NodeId, Problem> {
    let holders = current_holders(catalog, name)?;
    let hosts = catalog.node_names(&holders);
    let source = match (requested, &holders[..]) {
        (Some(node), _) if !holders.contains(&node) => {
            return Err(format!(
                "its current data is on {hosts}, not on {}",
                catalog.node_name(node)
            )
            .into());
        }
        (Some(node), _) | (None, &[node]) => node,
        (None, _) => return Err(format!("it exists on {hosts}: choose one with --from").into()),
    };
    if catalog.is_remote(source, name) {
        return Err(Problem::new(format!(
            "volume {name:?} has driver options, so skep does not store its data: attach its \
             device to the other node"
        ))
        .about(name));
    }
    Ok(source)
}

/// The nodes on which `name` is claimed, or else those with a copy of the volume. Never empty.
fn current_holders(catalog: &Catalog<'_>, name: &DataName) -> Result<Vec<NodeId>, Problem> {
    let claimed: BTreeSet<NodeId> =
        catalog.record(name).claims.iter().map(|claim| claim.node).collect();
    if !claimed.is_empty() {
        return Ok(Vec::from_iter(claimed));
    }
    if name.is_bind() {
        return Err(
            Problem::new("no service stores data in it").run("see", "skep volume ls --binds")
        );
    }
    let copies = catalog.copies(name);
    if copies.is_empty() {
        return Err(
            Problem::new("no node has a current copy of it").run("see", "skep volume ls --cluster")
        );
    }
    Ok(copies)
}

/// Checks that the group's data is intact, and that all services which use it follow it.
pub(super) fn check_source(
    catalog: &Catalog<'_>,
    group: &Group<'_>,
    from: NodeId,
) -> Result<(), Problem> {
    group.check_copyable()?;
    // A move raises the copy's generation, so an outdated copy would then count as the newest.
    if let Some(problem) = group.names.iter().find_map(|name| catalog.problem(name, from)) {
        return Err(problem);
    }
    let mut services = catalog.store.services().filter(|it| !is_finished_run(catalog, it));
    services.try_for_each(|service| check_follows(catalog, group, service, from))
}

/// Fails if the service would stay on `from` and lose data that moves away. A global service is an
/// example: each of its tasks uses the copy of its own node.
fn check_follows(
    catalog: &Catalog<'_>,
    group: &Group<'_>,
    service: &Service,
    from: NodeId,
) -> Result<(), Problem> {
    let spec = &service.spec;
    let is_member = group.services().any(|member| member.id == service.id);
    if is_member && spec.deployment.pinned_node == Some(from) {
        return Err(Problem::new(format!(
            "an earlier deploy has pinned service {} to its node: deploy its stack again",
            spec.name
        ))
        .about(&spec.name));
    }
    // The service does not follow these mounts to another node.
    let task = Task { node: Some(from), ..sample_task(service, 1) };
    let unpinned_volumes = named_mounts(&spec.task)
        .filter(|mount| !mount.pins(spec.mode))
        .map(|mount| mount.name_for(&task));
    let mounts = spec.task.container.mounts.iter();
    let binds_of_non_member =
        mounts.filter(|mount| !is_member && !mount.read_only).filter_map(Mount::host_path);
    let mut names = unpinned_volumes.chain(binds_of_non_member);
    let is_moved = |name: &DataName| group.names.iter().any(|moved| moved.contains(name));
    match names.find(|name| is_moved(name) && uses_copy(catalog, service, name, from)) {
        None => Ok(()),
        Some(name) => Err(Problem::new(format!(
            "service {} has a separate {} on each node that it runs on",
            spec.name,
            name.describe()
        ))
        .about(&spec.name)
        .about(&name)
        .mention("copy the files with", "skep volume export")
        .mention(" and", "skep volume import")),
    }
}

/// Checks that a node can take the group now. The node of the data's standby cannot, because the
/// data goes there by a promotion.
pub(super) fn check_target(
    catalog: &Catalog<'_>,
    group: &Group<'_>,
    to: NodeId,
) -> Result<(), Problem> {
    check_node(catalog, to)?;
    for name in &group.names {
        standby::check_move(catalog, name, to)?;
        if let Some(task) = task_mounting(catalog, to, name) {
            let (service, host) = (&task.service_name, catalog.node_name(to));
            return Err(Problem::new(format!(
                "service {service} has its own {} on {host}",
                name.describe()
            ))
            .about(service)
            .about(name));
        }
    }
    group.check_target(catalog, to)
}

/// An unfinished task on the node that mounts `name`, or a path inside it.
fn task_mounting<'a>(catalog: &Catalog<'a>, node: NodeId, name: &DataName) -> Option<&'a Task> {
    let mut unfinished =
        catalog.store.tasks_of_node(node).filter(|task| !task.status.state.is_terminal());
    unfinished
        .find(|task| mounted_names(task).any(|mounted| name.contains(&mounted)))
        .map(AsRef::as_ref)
}

/// The eligible node with the fewest tasks and incoming moves.
pub(super) fn choose_target(
    catalog: &Catalog<'_>,
    group: &Group<'_>,
    from: NodeId,
) -> Result<NodeId, Problem> {
    let others = catalog.store.nodes().map(|node| node.id).filter(|id| *id != from);
    let mut candidates = Vec::from_iter(others);
    candidates.sort_by_cached_key(|node| count_tasks_and_moves(catalog, *node));
    let mut rejections = Vec::new();
    for node in candidates {
        match check_no_copy(catalog, group, node).and_then(|()| check_target(catalog, group, node))
        {
            Ok(()) => return Ok(node),
            Err(reason) => rejections.push(reason),
        }
    }
    rejections.truncate(REJECTIONS_MAX);
    rejections.insert(0, "no other node can take it".into());
    Err(Problem::join(rejections, "; "))
}

/// The number of a node's active tasks, plus the moves that will bring it more.
fn count_tasks_and_moves(catalog: &Catalog<'_>, node: NodeId) -> usize {
    let tasks = catalog.store.tasks_of_node(node).filter(|task| task.is_active());
    let moves =
        catalog.moves().iter().filter(|other| other.to == node && other.phase.locks_volumes());
    tasks.count() + moves.count()
}

/// Fails if the node already has a volume with one of the group's names. Only the user may choose
/// such a node, because the move fails unless that volume is empty.
fn check_no_copy(catalog: &Catalog<'_>, group: &Group<'_>, node: NodeId) -> Result<(), Problem> {
    match group.names.iter().find(|name| !name.is_bind() && catalog.reported(node, name).is_some())
    {
        Some(name) => {
            Err(Problem::new(format!("{} has a volume {name:?}", catalog.node_name(node)))
                .about(name))
        }
        None => Ok(()),
    }
}

/// Checks that a node can take part in a transfer now.
pub(super) fn check_node(catalog: &Catalog<'_>, id: NodeId) -> Result<(), Problem> {
    let node =
        catalog.store.node(id).ok_or_else(|| format!("node {id} was removed from the swarm"))?;
    let host = node.display_name();
    match catalog.node_state(id) {
        NodeState::Ready => Ok(()),
        _ => Err(Problem::new(format!("{host} is not connected"))
            .mention("try again when", "skep node ls")
            .advise(" shows it Ready")),
    }
}
