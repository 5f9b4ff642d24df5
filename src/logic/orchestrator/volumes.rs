//! Volume claims: which node holds the data of a named volume, and which tasks must run there.
//!
//! A task that writes to a pinning volume claims it for its service, in the log entry that assigns
//! the task. From then on the service's tasks with that volume run only on that node. Claims are
//! keyed by service name and are independent of tasks, so they survive rollbacks, scaling to zero
//! and recreating the service.
//!
//! **Invariant:** only the user drops a claim under which data may have been written, unless the
//! service no longer refers to the volume and the node has deleted it.
//!
//! A claim is provisional until its task starts, so a node that rejects the task does not keep the
//! service. Claims are store resources, which the first release also reads, so they take effect
//! before an upgrade is finalized. Nodes also report their named volumes, which locates volumes
//! that have no claim.

use std::collections::BTreeSet;

use super::transaction::{SlotKey, Transaction, satisfies_constraints};
use super::{moves, nodes};
use crate::base::id::{NodeId, TaskId};
use crate::base::time::Span;
use crate::logic::volumes::{NamedMount, named_mounts};
use crate::model::name::Name;
use crate::model::node::{Availability, Node, NodeState};
use crate::model::service::{Mode, Service};
use crate::model::task::{Task, TaskState};
use crate::model::volume::{CLAIMS_MAX, Claim, NODE_VOLUMES_MAX};
use crate::model::volume_move::Phase;

/// The nodes that have a volume which a task needs. The task may run only on one of them.
#[derive(Debug)]
pub(super) struct Location {
    volume: String,
    /// Never empty.
    pub(super) nodes: Vec<NodeId>,
}

/// Brings the service's claims up to date, and replaces tasks that are not on their data's node.
pub(super) fn reconcile_claims(tx: &mut Transaction<'_>) {
    let slots = tx.slots();
    for (key, ids) in &slots.occupied {
        let tasks = ids.iter().filter_map(|id| tx.task(*id));
        let names: BTreeSet<String> = tasks.flat_map(|task| written_volumes(tx, task)).collect();
        for name in &names {
            resolve_provisional_claim(tx, name);
            sync_claim_with_tasks(tx, *key, ids, name);
        }
    }
}

/// Claims the volumes of a task that was just assigned.
pub(super) fn claim_for(tx: &mut Transaction<'_>, task: &Task) {
    for name in written_volumes(tx, task) {
        if service_claim(tx, &name, task).is_none() {
            put_claim(tx, &name, task);
        }
    }
}

/// Whether the task's service keeps its data on the task's node, so that no other node can
/// replace the task.
pub(super) fn is_on_claimed_node(tx: &Transaction<'_>, task: &Task) -> bool {
    let Some(service) = tx.service_of(task) else { return false };
    let mut pinning = named_mounts(&service.spec.task).filter(|it| it.pins(service.spec.mode));
    pinning.any(|mount| is_claimed_on_task_node(tx, &mount, task))
}

/// Whether the task has the data that its service would keep with a single replica.
pub(super) fn has_original_data(tx: &Transaction<'_>, task: &Task) -> bool {
    named_mounts(&task.spec).any(|mount| is_claimed_on_task_node(tx, &mount, task))
}

/// The node that has the data which the task's slot wrote on `node`. That is the claimed node if
/// the volume has moved since, unless another task of the service already uses it there.
pub(super) fn node_after_move(tx: &Transaction<'_>, task: &Task, node: NodeId) -> NodeId {
    let written = named_mounts(&task.spec).filter(NamedMount::is_writable);
    let mut moved = written.map(|it| it.name_for(task)).filter_map(|name| {
        service_claim(tx, &name, task).filter(|_| tx.volume(&name).released.contains(&node))
    });
    let is_unused = |claim: &Claim| {
        let mut tasks = tx.store.tasks_of_node(claim.node);
        !tasks.any(|it| it.service == task.service && it.slot != task.slot && it.is_active())
    };
    moved.find(is_unused).map_or(node, |claim| claim.node)
}

/// Where the task's volumes are, or `None` if they leave it free to run anywhere.
///
/// # Errors
/// The text for the task's status, if no node has all of them.
pub(super) fn locate(tx: &Transaction<'_>, task: &Task) -> Result<Option<Location>, String> {
    let mode = tx.service().spec.mode;
    let mut location: Option<Location> = None;
    for mount in named_mounts(&task.spec).filter(|mount| mount.pins(mode)) {
        let volume = mount.name_for(task);
        let next = Location { nodes: nodes_with_data(tx, &mount, &volume, task)?, volume };
        match &mut location {
            _ if next.nodes.is_empty() => {}
            None => location = Some(next),
            Some(first) if first.nodes.iter().any(|node| next.nodes.contains(node)) => {
                first.nodes.retain(|node| next.nodes.contains(node));
            }
            Some(first) => {
                return Err(format!("{}, but {}", first.describe(tx), next.describe(tx)));
            }
        }
    }
    Ok(location)
}

impl Location {
    /// Why the task waits. `scheduler_error` is the scheduler's explanation.
    pub(super) fn explain(
        &self,
        tx: &Transaction<'_>,
        task: &Task,
        scheduler_error: &str,
    ) -> String {
        let description = self.describe(tx);
        let Some(node) = tx.store.node(self.nodes[0]) else {
            return format!("{description}, which was removed");
        };
        let reason = match (tx.node_state(node.id), node.spec.availability) {
            (NodeState::Down, _) => "is down",
            (_, Availability::Drain) => "is drained",
            (_, Availability::Pause) => "is paused",
            (NodeState::Unknown, _) => "is not connected",
            _ if !satisfies_constraints(node, &task.spec.placement.constraints) => {
                "does not satisfy the constraints"
            }
            _ => &format!(
                "cannot run the task{}",
                scheduler_error.trim_start_matches("no suitable node")
            ),
        };
        format!("{description}, which {reason}")
    }

    fn describe(&self, tx: &Transaction<'_>) -> String {
        let name = node_name(tx, self.nodes[0], &self.volume);
        format!("volume {:?} is on {name}", self.volume)
    }
}

/// Gives up copies of a volume at the user's request: the claimed ones on unavailable nodes if there
/// are any, and otherwise those that no task uses. Unclaimed copies on unavailable nodes go with
/// them. `is_down` also covers nodes whose tasks are not being replaced yet.
///
/// # Errors
/// The text for the user, if there is nothing to give up.
pub(crate) fn release(
    tx: &mut Transaction<'_>,
    name: &str,
    is_down: impl Fn(NodeId) -> bool,
) -> Result<(), String> {
    if let Some(current) = tx.move_of(name).filter(|it| it.phase < Phase::Published) {
        let description = current.describe(name);
        return Err(format!("{description}: first run 'skep volume move --cancel {name}'"));
    }
    let mut record = tx.volume(name);
    let unavailable = |node: &NodeId| is_down(*node) || !is_available(tx, *node);
    let claimed = || record.claims.iter().map(|claim| claim.node);
    let mut nodes: BTreeSet<NodeId> = claimed().filter(unavailable).collect();
    if nodes.is_empty() {
        let in_use = |claim: &&Claim| tasks_using(tx, name, claim).any(Task::should_run);
        let used: Vec<&Claim> = record.claims.iter().filter(in_use).collect();
        nodes.extend(claimed().filter(|node| used.iter().all(|claim| claim.node != *node)));
        if let (true, Some(Claim { service, node_name, .. })) = (nodes.is_empty(), used.first()) {
            return Err(format!(
                "volume {name:?} is in use by service {service} on {node_name}: drain that node \
                 or scale the service to zero first"
            ));
        }
    }
    nodes.extend(copies(tx, name).filter(unavailable));
    if nodes.is_empty() {
        return Err(format!(
            "volume {name:?} has no claim, and no copy on an unavailable node: see 'skep volume \
             ls --cluster'"
        ));
    }
    record.claims.retain(|claim| !nodes.contains(&claim.node));
    let aborted = tx.move_of(name).filter(|it| nodes.contains(&it.to)).cloned();
    record.released.extend(nodes);
    record.released.retain(|node| tx.store.node(*node).is_some());
    tx.set_volume(name, record);
    if let Some(current) = aborted {
        moves::abort_released(tx, current);
    }
    Ok(())
}

/// Drops the claims on volumes that the node has deleted and that their service no longer mounts.
pub(crate) fn drop_obsolete_claims(tx: &mut Transaction<'_>, node: &Node) {
    for (name, _) in tx.store.volumes() {
        // The target of a move holds claims before it has the volume.
        if tx.move_of(&name).is_some_and(|it| it.to == node.id) {
            continue;
        }
        let mut record = tx.volume(&name);
        let may_mount = |service: &Service| {
            let specs = [&service.spec].into_iter().chain(service.previous_spec.as_deref());
            let mut mounts = specs.flat_map(|spec| named_mounts(&spec.task));
            mounts.any(|mount| mount.name == name || mount.name.contains("{{"))
        };
        let before = record.clone();
        // The release of a claimed copy marks it as missing, until the node reports it again.
        let is_obsolete = if record.claims.iter().any(|claim| claim.node == node.id) {
            node.description.volumes.iter().flatten().any(|volume| volume.name == name)
        } else {
            lacks_volume(node, &name)
        };
        record.released.retain(|id| *id != node.id || !is_obsolete);
        record.claims.retain(|claim| {
            claim.node != node.id
                || !lacks_volume(node, &name)
                || claiming_service(tx, claim).is_some_and(may_mount)
                || tasks_using(tx, &name, claim).next().is_some()
        });
        if record != before {
            tx.set_volume(&name, record);
        }
    }
}

/// The names of the pinning volumes that the task writes to.
fn written_volumes(tx: &Transaction<'_>, task: &Task) -> Vec<String> {
    let mode = tx.service().spec.mode;
    let mounts = named_mounts(&task.spec).filter(|mount| mount.is_writable() && mount.pins(mode));
    mounts.map(|mount| mount.name_for(task)).collect()
}

fn service_claim(tx: &Transaction<'_>, name: &str, task: &Task) -> Option<Claim> {
    let mut claims = tx.volume(name).claims.into_iter();
    claims.find(|it| it.service == task.service_name.as_str() && !is_remote(tx, it.node, name))
}

fn is_claimed_on_task_node(tx: &Transaction<'_>, mount: &NamedMount<'_>, task: &Task) -> bool {
    service_claim(tx, &mount.name_for(task), task).is_some_and(|it| Some(it.node) == task.node)
}

/// Sets the service's claim to the task's node.
fn put_claim(tx: &mut Transaction<'_>, name: &str, task: &Task) {
    let Some(node) = task.node.and_then(|node| tx.store.node(node)) else { return };
    if is_remote(tx, node.id, name) {
        return;
    }
    let mut record = tx.volume(name);
    let service = task.service_name.to_string();
    record.claims.retain(|claim| claim.service != service);
    if record.claims.len() >= CLAIMS_MAX {
        let unused = record.claims.iter().position(|claim| claiming_service(tx, claim).is_none());
        // If the record is full, the service follows the other claims.
        let Some(unused) = unused else { return };
        record.claims.remove(unused);
    }
    record.released.remove(&node.id);
    let provisional = (task.status.state < TaskState::Starting).then_some(task.id);
    record.claims.push(Claim {
        service,
        node: node.id,
        node_name: node.display_name(),
        provisional,
    });
    tx.set_volume(name, record);
}

/// Confirms the service's provisional claim once its task may have written, or drops it if the
/// task ended without starting. Otherwise a node that cannot run the image would keep the service.
fn resolve_provisional_claim(tx: &mut Transaction<'_>, name: &str) {
    let mut record = tx.volume(name);
    let service = tx.service().spec.name.as_str();
    let Some(index) = record.claims.iter().position(|claim| claim.service == service) else {
        return;
    };
    let Claim { provisional: Some(task), node, .. } = record.claims[index] else { return };
    let unused = match tx.task(task) {
        Some(task) if task.status.state < TaskState::Starting => return,
        Some(task) if task.status.state == TaskState::Rejected && !nodes::was_unfit(task) => true,
        Some(task) if task.status.state != TaskState::Shutdown => false,
        // The task was stopped, perhaps before it could create the volume.
        Some(_) | None => {
            let connected = tx.node_state(node) == NodeState::Ready;
            connected && tx.store.node(node).is_some_and(|node| lacks_volume(node, name))
        }
    };
    if unused {
        record.claims.remove(index);
    } else {
        record.claims[index].provisional = None;
    }
    tx.set_volume(name, record);
}

/// Derives a missing claim from the slot's task, and replaces tasks on other nodes. Both occur when
/// a service is scaled to one replica, and after an upgrade.
fn sync_claim_with_tasks(tx: &mut Transaction<'_>, key: SlotKey, ids: &[TaskId], name: &str) {
    let writes = |task: &&Task| {
        let placed = task.is_active() && task.is_assigned();
        placed && written_volumes(tx, task).iter().any(|written| written == name)
    };
    let writers: Vec<Task> =
        ids.iter().filter_map(|id| tx.task(*id)).filter(writes).cloned().collect();
    let released = tx.volume(name).released;
    let is_released =
        |node: NodeId| tx.node_state(node) != NodeState::Ready && released.contains(&node);
    let reachable =
        writers.iter().filter(|it| !tx.is_lost(it) && !it.node.is_some_and(is_released));
    let Some(first) = reachable.max_by_key(|task| task.status.state) else { return };
    // During the rollback window the older release may have moved the task, with its data since.
    let may_be_stale = tx.is_in_rollback_window();
    let is_current =
        |claim: &Claim| !may_be_stale || writers.iter().any(|task| task.node == Some(claim.node));
    if !service_claim(tx, name, first).is_some_and(|claim| is_current(&claim)) {
        put_claim(tx, name, first);
    }
    let Some(claim) = service_claim(tx, name, first) else { return };
    let misplaced: Vec<_> = writers.iter().filter(|task| task.node != Some(claim.node)).collect();
    if !misplaced.is_empty() {
        misplaced.iter().for_each(|task| tx.set_desired(task.id, TaskState::Shutdown));
        nodes::create_successor(tx, key, ids, Span::ZERO);
    }
}

/// The nodes on which the task finds the volume's data. Empty if it may start with a new volume.
fn nodes_with_data(
    tx: &Transaction<'_>,
    mount: &NamedMount<'_>,
    name: &str,
    task: &Task,
) -> Result<Vec<NodeId>, String> {
    if let Some(claim) = service_claim(tx, name, task) {
        return claimed_node(tx, name, &claim);
    }
    // Constraints can separate services that use the same volume name.
    let constraints = &task.spec.placement.constraints;
    let allowed = |id: &NodeId| {
        tx.store
            .node(*id)
            .map_or(constraints.is_empty(), |node| satisfies_constraints(node, constraints))
    };
    let record = tx.volume(name);
    let mut claims = record.claims.iter();
    if let Some(claim) = claims.find(|it| allowed(&it.node) && !is_remote(tx, it.node, name)) {
        return claimed_node(tx, name, claim);
    }
    // A remote volume has to be defined on the task's node, or the task gets an empty local one.
    let (remote, mut local): (Vec<_>, Vec<_>) =
        copies(tx, name).filter(allowed).partition(|node| is_remote(tx, *node, name));
    match (remote.first(), local.first()) {
        (Some(remote), Some(local)) => {
            let [remote, local] = [remote, local].map(|node| node_name(tx, *node, name));
            return Err(format!(
                "volume {name:?} is local on {local}, but remote or a tmpfs on {remote}: remove \
                 one of them, or add a constraint"
            ));
        }
        (Some(_), None) => return Ok(remote),
        (None, _) => {}
    }
    // A reader fails over. A writer waits rather than start without data that exists.
    local.retain(|node| mount.is_writable() || is_available(tx, *node));
    let readers = reader_nodes(tx, name, task).into_iter().filter(allowed);
    local.extend(readers.filter(|node| !record.released.contains(node)));
    Ok(local)
}

/// The claim's node, or the text for the task's status if a restore found the volume missing there.
fn claimed_node(tx: &Transaction<'_>, name: &str, claim: &Claim) -> Result<Vec<NodeId>, String> {
    if tx.volume(name).is_missing(claim) && tx.reported_volume(claim.node, name).is_none() {
        return Err(format!(
            "volume {name:?} is no longer on {}: find it with 'skep volume ls --cluster', then run \
             'skep volume release {name}'",
            claim.node_name
        ));
    }
    Ok(vec![claim.node])
}

/// The nodes that report a copy of the volume which the user has not given up.
pub(super) fn copies<'a>(tx: &'a Transaction<'_>, name: &'a str) -> impl Iterator<Item = NodeId> {
    let released = tx.volume(name).released;
    let nodes = tx.store.nodes().map(|node| node.id);
    let published = moves::published_on(tx, name);
    let has_copy =
        move |id: NodeId| published == Some(id) || tx.reported_volume(id, name).is_some();
    nodes.filter(move |id| has_copy(*id) && !released.contains(id))
}

/// The node's name, also after the node was removed if it has a claim on the volume.
fn node_name(tx: &Transaction<'_>, id: NodeId, volume: &str) -> String {
    let recorded = || {
        let mut claims = tx.volume(volume).claims.into_iter();
        claims.find(|claim| claim.node == id).map(|claim| claim.node_name)
    };
    tx.store.node(id).map(|node| node.display_name()).or_else(recorded).unwrap_or_default()
}

/// Nodes on which other services read the volume. Readers make no claims.
fn reader_nodes(tx: &Transaction<'_>, name: &str, task: &Task) -> Vec<NodeId> {
    let reads = |mount: &NamedMount<'_>, mode: Mode| {
        mount.name == name && !mount.is_writable() && mount.pins(mode)
    };
    let readers = tx.store.services().filter(|service| {
        let mut mounts = named_mounts(&service.spec.task);
        service.id != task.service && mounts.any(|mount| reads(&mount, service.spec.mode))
    });
    let tasks = readers.flat_map(|service| tx.store.tasks_of_service(service.id));
    let nodes = tasks.filter(|task| task.is_active()).filter_map(|task| task.node);
    nodes.filter(|node| is_available(tx, *node)).collect()
}

/// The unfinished tasks that mount the volume under this claim.
fn tasks_using<'a>(
    tx: &'a Transaction<'_>,
    name: &'a str,
    claim: &'a Claim,
) -> impl Iterator<Item = &'a Task> {
    tx.store.tasks_of_node(claim.node).map(AsRef::as_ref).filter(move |task| {
        task.service_name.as_str() == claim.service
            && !task.status.state.is_terminal()
            && named_mounts(&task.spec).any(|mount| mount.name_for(task) == name)
    })
}

fn claiming_service<'a>(tx: &Transaction<'a>, claim: &Claim) -> Option<&'a Service> {
    tx.store.service_named(&Name::new(&claim.service).ok()?).map(AsRef::as_ref)
}

/// The node is a member, and is neither down nor drained.
fn is_available(tx: &Transaction<'_>, id: NodeId) -> bool {
    tx.node_state(id) != NodeState::Down
        && tx.store.node(id).is_some_and(|node| node.spec.availability != Availability::Drain)
}

/// The node reports that the volume's data is not on its disk.
pub(super) fn is_remote(tx: &Transaction<'_>, id: NodeId, name: &str) -> bool {
    tx.reported_volume(id, name).is_some_and(|volume| !volume.local)
}

/// The node's complete report does not list the volume.
pub(crate) fn lacks_volume(node: &Node, name: &str) -> bool {
    let complete = node.description.volumes.as_ref().filter(|all| all.len() < NODE_VOLUMES_MAX);
    complete.is_some_and(|all| all.iter().all(|volume| volume.name != name))
}
