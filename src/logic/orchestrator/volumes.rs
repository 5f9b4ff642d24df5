//! Volume claims: which node holds the data of a named volume, and which tasks must run there.
//!
//! A task that writes to a pinning volume claims it for its service, in the log entry that assigns
//! the task. From then on the service's tasks with that volume run only on that node. Claims are
//! keyed by service name and are independent of tasks, so they survive rollbacks, scaling to zero
//! and recreating the service.
//!
//! **Invariant:** only the user drops a claim under which data may have been written, unless the
//! service no longer refers to the volume and the node has deleted it.

use std::collections::BTreeSet;

use super::draft::{Draft, SlotKey, fulfils};
use super::nodes;
use crate::base::id::{NodeId, TaskId};
use crate::base::time::Span;
use crate::logic::volumes::{NamedMount, named_mounts};
use crate::model::name::Name;
use crate::model::node::{Availability, Node, NodeState};
use crate::model::service::{Mode, Service};
use crate::model::task::{Task, TaskState};
use crate::model::volume::{CLAIMS_MAX, Claim, NODE_VOLUMES_MAX};

/// The nodes that have a volume which a task needs. The task may run only on one of them.
#[derive(Debug)]
pub(super) struct Location {
    volume: String,
    /// Never empty.
    pub(super) nodes: Vec<NodeId>,
}

/// Brings the service's claims up to date, and replaces tasks that are not on their data's node.
pub(super) fn reconcile_claims(draft: &mut Draft<'_>) {
    let slots = draft.slots();
    for (key, ids) in &slots.held {
        let tasks = ids.iter().filter_map(|id| draft.task(*id));
        let names: BTreeSet<String> = tasks.flat_map(|task| written_volumes(draft, task)).collect();
        for name in &names {
            settle_provisional(draft, name);
            follow_tasks(draft, *key, ids, name);
        }
    }
}

/// Claims the volumes of a task that was just assigned.
pub(super) fn claim_for(draft: &mut Draft<'_>, task: &Task) {
    for name in written_volumes(draft, task) {
        if own_claim(draft, &name, task).is_none() {
            put_claim(draft, &name, task);
        }
    }
}

/// Whether the task's service keeps its data on the task's node, so that no other node can
/// replace the task.
pub(super) fn is_on_claimed_node(draft: &Draft<'_>, task: &Task) -> bool {
    let Some(service) = draft.service_of(task) else { return false };
    let mut pinning = named_mounts(&service.spec.task).filter(|it| it.pins(service.spec.mode));
    pinning.any(|mount| is_claimed_here(draft, &mount, task))
}

/// Whether the task has the data that its service would keep with a single replica.
pub(super) fn has_original_data(draft: &Draft<'_>, task: &Task) -> bool {
    named_mounts(&task.spec).any(|mount| is_claimed_here(draft, &mount, task))
}

/// Where the task's volumes are, or `None` if they leave it free to run anywhere.
///
/// # Errors
/// The text for the task's status, if no node has all of them.
pub(super) fn locate(draft: &Draft<'_>, task: &Task) -> Result<Option<Location>, String> {
    let mode = draft.service().spec.mode;
    let mut found: Option<Location> = None;
    for mount in named_mounts(&task.spec).filter(|mount| mount.pins(mode)) {
        let volume = mount.name_for(task);
        let next = Location { nodes: holders(draft, &mount, &volume, task)?, volume };
        match &mut found {
            _ if next.nodes.is_empty() => {}
            None => found = Some(next),
            Some(first) if first.nodes.iter().any(|node| next.nodes.contains(node)) => {
                first.nodes.retain(|node| next.nodes.contains(node));
            }
            Some(first) => {
                return Err(format!("{}, but {}", first.describe(draft), next.describe(draft)));
            }
        }
    }
    Ok(found)
}

impl Location {
    /// Why the task waits. `refusal` is the scheduler's explanation.
    pub(super) fn explain(&self, draft: &Draft<'_>, task: &Task, refusal: &str) -> String {
        let place = self.describe(draft);
        let Some(node) = draft.store.node(self.nodes[0]) else {
            return format!("{place}, which was removed");
        };
        let reason = match (draft.state(node.id), node.spec.availability) {
            (NodeState::Down, _) => "is down",
            (_, Availability::Drain) => "is drained",
            (_, Availability::Pause) => "is paused",
            (NodeState::Unknown, _) => "is not connected",
            _ if !fulfils(node, &task.spec.placement.constraints) => {
                "does not satisfy the constraints"
            }
            _ => &format!("cannot run the task{}", refusal.trim_start_matches("no suitable node")),
        };
        format!("{place}, which {reason}")
    }

    fn describe(&self, draft: &Draft<'_>) -> String {
        let name = node_name(draft, self.nodes[0], &self.volume);
        format!("volume {:?} is on {name}", self.volume)
    }
}

/// Gives up copies of a volume at the user's request: the claimed ones on unavailable nodes if there
/// are any, and otherwise those that no task uses. Unclaimed copies on unavailable nodes go with
/// them. `is_down` also covers nodes whose tasks are not being replaced yet.
///
/// # Errors
/// The text for the user, if there is nothing to give up.
pub fn release(
    draft: &mut Draft<'_>,
    name: &str,
    is_down: impl Fn(NodeId) -> bool,
) -> Result<(), String> {
    let mut record = draft.volume(name);
    let unavailable = |node: &NodeId| is_down(*node) || !is_available(draft, *node);
    let claimed = || record.claims.iter().map(|claim| claim.node);
    let mut nodes: BTreeSet<NodeId> = claimed().filter(unavailable).collect();
    if nodes.is_empty() {
        let in_use = |claim: &&Claim| users(draft, name, claim).any(Task::is_wanted);
        let used: Vec<&Claim> = record.claims.iter().filter(in_use).collect();
        nodes.extend(claimed().filter(|node| used.iter().all(|claim| claim.node != *node)));
        if let (true, Some(Claim { service, node_name, .. })) = (nodes.is_empty(), used.first()) {
            return Err(format!(
                "volume {name:?} is in use by service {service} on {node_name}: drain that node \
                 or scale the service to zero first"
            ));
        }
    }
    nodes.extend(copies(draft, name).filter(unavailable));
    if nodes.is_empty() {
        return Err(format!(
            "volume {name:?} has no claim, and no copy on an unavailable node: see 'skep volume \
             ls --cluster'"
        ));
    }
    record.claims.retain(|claim| !nodes.contains(&claim.node));
    record.released.extend(nodes);
    record.released.retain(|node| draft.store.node(*node).is_some());
    draft.set_volume(name, record);
    Ok(())
}

/// Drops the claims on volumes that the node has deleted and that their service no longer mounts.
pub fn drop_obsolete_claims(draft: &mut Draft<'_>, node: &Node) {
    for (name, _) in draft.store.volumes() {
        let mut record = draft.volume(&name);
        let may_mount = |service: &Service| {
            let specs = [&service.spec].into_iter().chain(service.previous_spec.as_deref());
            let mut mounts = specs.flat_map(|spec| named_mounts(&spec.task));
            mounts.any(|mount| mount.name == name || mount.name.contains("{{"))
        };
        let before = record.clone();
        record.released.retain(|id| *id != node.id || !lacks(node, &name));
        record.claims.retain(|claim| {
            claim.node != node.id
                || !lacks(node, &name)
                || claimant(draft, claim).is_some_and(may_mount)
                || users(draft, &name, claim).next().is_some()
        });
        if record != before {
            draft.set_volume(&name, record);
        }
    }
}

/// The names of the pinning volumes that the task writes to.
fn written_volumes(draft: &Draft<'_>, task: &Task) -> Vec<String> {
    let mode = draft.service().spec.mode;
    let mounts = named_mounts(&task.spec).filter(|mount| mount.is_writable() && mount.pins(mode));
    mounts.map(|mount| mount.name_for(task)).collect()
}

fn own_claim(draft: &Draft<'_>, name: &str, task: &Task) -> Option<Claim> {
    let mut claims = draft.volume(name).claims.into_iter();
    claims.find(|it| it.service == task.service_name.as_str() && !is_remote(draft, it.node, name))
}

fn is_claimed_here(draft: &Draft<'_>, mount: &NamedMount<'_>, task: &Task) -> bool {
    own_claim(draft, &mount.name_for(task), task).is_some_and(|it| Some(it.node) == task.node)
}

/// Sets the service's claim to the task's node.
fn put_claim(draft: &mut Draft<'_>, name: &str, task: &Task) {
    let Some(node) = task.node.and_then(|node| draft.store.node(node)) else { return };
    if is_remote(draft, node.id, name) {
        return;
    }
    let mut record = draft.volume(name);
    let service = task.service_name.to_string();
    record.claims.retain(|claim| claim.service != service);
    if record.claims.len() >= CLAIMS_MAX {
        let unused = record.claims.iter().position(|claim| claimant(draft, claim).is_none());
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
    draft.set_volume(name, record);
}

/// Confirms the service's provisional claim once its task may have written, or drops it if the
/// task ended without starting. Otherwise a node that cannot run the image would keep the service.
fn settle_provisional(draft: &mut Draft<'_>, name: &str) {
    let mut record = draft.volume(name);
    let service = draft.service().spec.name.as_str();
    let Some(at) = record.claims.iter().position(|claim| claim.service == service) else { return };
    let Claim { provisional: Some(task), node, .. } = record.claims[at] else { return };
    let unused = match draft.task(task) {
        Some(task) if task.status.state < TaskState::Starting => return,
        Some(task) if task.status.state == TaskState::Rejected && !nodes::was_unfit(task) => true,
        Some(task) if task.status.state != TaskState::Shutdown => false,
        // The task was stopped, perhaps before it could create the volume.
        Some(_) | None => {
            let connected = draft.state(node) == NodeState::Ready;
            connected && draft.store.node(node).is_some_and(|node| lacks(node, name))
        }
    };
    if unused {
        record.claims.remove(at);
    } else {
        record.claims[at].provisional = None;
    }
    draft.set_volume(name, record);
}

/// Derives a missing claim from the slot's task, and replaces tasks on other nodes. Both occur when
/// a service is scaled to one replica, and after an upgrade.
fn follow_tasks(draft: &mut Draft<'_>, key: SlotKey, ids: &[TaskId], name: &str) {
    let writes = |task: &&Task| {
        let placed = task.is_active() && task.is_assigned();
        placed && written_volumes(draft, task).iter().any(|written| written == name)
    };
    let writers: Vec<Task> =
        ids.iter().filter_map(|id| draft.task(*id)).filter(writes).cloned().collect();
    let released = draft.volume(name).released;
    let given_up = |node: NodeId| draft.state(node) != NodeState::Ready && released.contains(&node);
    let reachable =
        writers.iter().filter(|it| !draft.is_lost(it) && !it.node.is_some_and(given_up));
    let Some(first) = reachable.max_by_key(|task| task.status.state) else { return };
    // During the rollback window the older release may have moved the task, with its data since.
    let may_be_stale = draft.is_in_rollback_window();
    let is_current =
        |claim: &Claim| !may_be_stale || writers.iter().any(|task| task.node == Some(claim.node));
    if !own_claim(draft, name, first).is_some_and(|claim| is_current(&claim)) {
        put_claim(draft, name, first);
    }
    let Some(claim) = own_claim(draft, name, first) else { return };
    let away: Vec<_> = writers.iter().filter(|task| task.node != Some(claim.node)).collect();
    if !away.is_empty() {
        away.iter().for_each(|task| draft.want(task.id, TaskState::Shutdown));
        nodes::succeed(draft, key, ids, Span::ZERO);
    }
}

/// The nodes on which the task finds the volume's data. Empty if it may start with a new volume.
fn holders(
    draft: &Draft<'_>,
    mount: &NamedMount<'_>,
    name: &str,
    task: &Task,
) -> Result<Vec<NodeId>, String> {
    if let Some(claim) = own_claim(draft, name, task) {
        return Ok(vec![claim.node]);
    }
    // Constraints can separate services that use the same volume name.
    let constraints = &task.spec.placement.constraints;
    let allowed = |id: &NodeId| {
        draft.store.node(*id).map_or(constraints.is_empty(), |node| fulfils(node, constraints))
    };
    let record = draft.volume(name);
    let claimed = record.claims.iter().map(|claim| claim.node);
    if let Some(node) = claimed.filter(allowed).find(|node| !is_remote(draft, *node, name)) {
        return Ok(vec![node]);
    }
    // A remote volume has to be defined on the task's node, or the task gets an empty local one.
    let (remote, mut local): (Vec<_>, Vec<_>) =
        copies(draft, name).filter(allowed).partition(|node| is_remote(draft, *node, name));
    match (remote.first(), local.first()) {
        (Some(remote), Some(local)) => {
            let [remote, local] = [remote, local].map(|node| node_name(draft, *node, name));
            return Err(format!(
                "volume {name:?} is local on {local}, but remote or a tmpfs on {remote}: remove \
                 one of them, or add a constraint"
            ));
        }
        (Some(_), None) => return Ok(remote),
        (None, _) => {}
    }
    // A reader fails over. A writer waits rather than start without data that exists.
    local.retain(|node| mount.is_writable() || is_available(draft, *node));
    let readers = reader_nodes(draft, name, task).into_iter().filter(allowed);
    local.extend(readers.filter(|node| !record.released.contains(node)));
    Ok(local)
}

/// The nodes that report a copy of the volume which the user has not given up.
fn copies<'a>(draft: &'a Draft<'_>, name: &'a str) -> impl Iterator<Item = NodeId> {
    let released = draft.volume(name).released;
    let nodes = draft.store.nodes().map(|node| node.id);
    nodes.filter(move |id| draft.reported_volume(*id, name).is_some() && !released.contains(id))
}

/// The node's name, also after the node was removed if it has a claim on the volume.
fn node_name(draft: &Draft<'_>, id: NodeId, volume: &str) -> String {
    let recorded = || {
        let mut claims = draft.volume(volume).claims.into_iter();
        claims.find(|claim| claim.node == id).map(|claim| claim.node_name)
    };
    draft.store.node(id).map(|node| node.display_name()).or_else(recorded).unwrap_or_default()
}

/// Nodes on which other services read the volume. Readers make no claims.
fn reader_nodes(draft: &Draft<'_>, name: &str, task: &Task) -> Vec<NodeId> {
    let reads = |mount: &NamedMount<'_>, mode: Mode| {
        mount.name == name && !mount.is_writable() && mount.pins(mode)
    };
    let readers = draft.store.services().filter(|service| {
        let mut mounts = named_mounts(&service.spec.task);
        service.id != task.service && mounts.any(|mount| reads(&mount, service.spec.mode))
    });
    let tasks = readers.flat_map(|service| draft.store.tasks_of_service(service.id));
    let nodes = tasks.filter(|task| task.is_active()).filter_map(|task| task.node);
    nodes.filter(|node| is_available(draft, *node)).collect()
}

/// The unfinished tasks that mount the volume under this claim.
fn users<'a>(
    draft: &'a Draft<'_>,
    name: &'a str,
    claim: &'a Claim,
) -> impl Iterator<Item = &'a Task> {
    draft.store.tasks_of_node(claim.node).map(AsRef::as_ref).filter(move |task| {
        task.service_name.as_str() == claim.service
            && !task.status.state.is_terminal()
            && named_mounts(&task.spec).any(|mount| mount.name_for(task) == name)
    })
}

fn claimant<'a>(draft: &Draft<'a>, claim: &Claim) -> Option<&'a Service> {
    draft.store.service_named(&Name::new(&claim.service).ok()?).map(AsRef::as_ref)
}

/// The node is a member, and is neither down nor drained.
fn is_available(draft: &Draft<'_>, id: NodeId) -> bool {
    draft.state(id) != NodeState::Down
        && draft.store.node(id).is_some_and(|node| node.spec.availability != Availability::Drain)
}

/// The node reports that the volume's data is not on its disk.
fn is_remote(draft: &Draft<'_>, id: NodeId, name: &str) -> bool {
    draft.reported_volume(id, name).is_some_and(|volume| !volume.local)
}

/// The node's complete report does not list the volume.
fn lacks(node: &Node, name: &str) -> bool {
    let complete = node.description.volumes.as_ref().filter(|all| all.len() < NODE_VOLUMES_MAX);
    complete.is_some_and(|all| all.iter().all(|volume| volume.name != name))
}
