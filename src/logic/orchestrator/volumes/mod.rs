//! Keeps the claims in step with the tasks. [`crate::data`] has the rules.
//!
//! A task claims its local data for its service, in the log entry that assigns the task. From then
//! on the service's tasks with that data run only on that node. Claims are keyed by service name and
//! are independent of tasks, so they survive rollbacks, scaling to zero and recreating the service.
//!
//! **Invariant:** only the user drops a claim under which data may have been written, unless the
//! service no longer refers to the volume and the user has removed it, or the volume is not local.
//!
//! A claim is provisional until its task starts, so a node that rejects the task does not keep the
//! service. Claims are store resources. Nodes also report their named volumes, which locates volumes
//! that have no claim.
//!
//! [`identity`] ties claims to one copy, [`image_volumes`] adds the paths that images declare, and
//! [`commands`] changes claims at the user's request.

mod commands;
mod identity;
mod image_volumes;

use std::collections::BTreeSet;

use skep_base::id::{NodeId, TaskId};
use skep_base::time::Span;
use skep_model::data_name::DataName;
use skep_model::node::NodeState;
use skep_model::task::{Task, TaskState};
use skep_model::volume::{CLAIMS_MAX, Claim};

pub(crate) use self::commands::{execute, release};
pub(crate) use self::identity::{stop_unsafe_tasks, update_records};
pub(super) use self::image_volumes::has_image_volumes;
use super::transaction::{SlotKey, Transaction};
use super::{handover, nodes};
use crate::data::locate::{locate, own_claim};
use crate::data::{LocalData, NamedMount, follows_group, has_started, named_mounts};

/// Brings the service's claims up to date, and replaces tasks that are not on their data's node.
pub(super) fn reconcile_claims(tx: &mut Transaction<'_>) {
    let slots = tx.slots();
    for (key, ids) in &slots.occupied {
        image_volumes::keep_after_scale_down(tx, ids);
        image_volumes::add_reported(tx, ids);
        let tasks = ids.iter().filter_map(|id| tx.task(*id));
        let names: BTreeSet<DataName> = tasks.flat_map(|task| claimable_data(tx, task)).collect();
        for name in &names {
            resolve_provisional_claim(tx, name);
            sync_claim_with_tasks(tx, *key, ids, name);
            identity::require_used_bind(tx, ids, name);
            identity::update_record(tx, name);
        }
        let stopped = identity::stop_unsafe(tx, ids) | stop_separated(tx, ids);
        if stopped && !ids.iter().any(|id| tx.task(*id).is_some_and(Task::is_active)) {
            // The task has not failed, so the restart policy does not apply.
            tx.create(*key, TaskState::Ready, Span::ZERO);
        }
    }
}

/// Claims the local data of a task that was just assigned.
pub(super) fn claim_for(tx: &mut Transaction<'_>, task: &Task) {
    for name in claimable_data(tx, task) {
        if own_claim(&tx.data, &name, task).is_none() {
            put_claim(tx, &name, task);
        }
    }
}

/// Whether the task's service keeps its data on the task's node, so that no other node can
/// replace the task.
pub(super) fn is_on_claimed_node(tx: &Transaction<'_>, task: &Task) -> bool {
    local_data(tx, task).iter().any(|data| is_claimed_on_task_node(tx, &data.name, task))
}

/// Whether the task has the data that its service would keep with a single replica.
pub(super) fn has_original_data(tx: &Transaction<'_>, task: &Task) -> bool {
    named_mounts(&task.spec).any(|mount| is_claimed_on_task_node(tx, &mount.name_for(task), task))
}

/// The node that has the data which the task's slot wrote on `node`. That is the claimed node if
/// the volume has moved since, unless another task of the service already uses it there.
pub(super) fn node_after_move(tx: &Transaction<'_>, task: &Task, node: NodeId) -> NodeId {
    let written = named_mounts(&task.spec).filter(NamedMount::is_writable);
    let mut moved = written.map(|it| it.name_for(task)).filter_map(|name| {
        own_claim(&tx.data, &name, task).filter(|_| tx.data.record(&name).released.contains(&node))
    });
    let is_unused = |claim: &Claim| {
        let mut tasks = tx.store.tasks_of_node(claim.node);
        !tasks.any(|it| it.service == task.service && it.slot != task.slot && it.is_active())
    };
    moved.find(is_unused).map_or(node, |claim| claim.node)
}

fn local_data(tx: &Transaction<'_>, task: &Task) -> Vec<LocalData> {
    tx.service_of(task)
        .map(|service| crate::data::local_data(&service.spec, task))
        .unwrap_or_default()
}

/// The names of the local data that the task claims.
fn claimable_data(tx: &Transaction<'_>, task: &Task) -> Vec<DataName> {
    local_data(tx, task).into_iter().filter(|it| it.makes_claim).map(|it| it.name).collect()
}

fn is_claimed_on_task_node(tx: &Transaction<'_>, name: &DataName, task: &Task) -> bool {
    own_claim(&tx.data, name, task).is_some_and(|it| Some(it.node) == task.node)
}

/// Sets the service's claim to the task's node.
fn put_claim(tx: &mut Transaction<'_>, name: &DataName, task: &Task) {
    let Some(node) = task.node.filter(|node| !tx.data.is_remote(*node, name)) else { return };
    let provisional = (!has_started(task)).then_some(task.id);
    add_claim(tx, name, task.service_name.as_str(), node, provisional);
    image_volumes::record_path(tx, name, task);
}

/// Replaces a service's claim. The first claim chooses among the copies that exist now.
fn add_claim(
    tx: &mut Transaction<'_>,
    name: &DataName,
    service: &str,
    node: NodeId,
    task: Option<TaskId>,
) {
    let (data, Some(node)) = (&mut tx.data, tx.store.node(node)) else { return };
    let record = data.record(name);
    if record.claims.is_empty() {
        let mut others = data.copies(name);
        others.retain(|other| *other != node.id && data.generation_on(*other, name) > 0);
        others.into_iter().for_each(|other| data.edit(name).release(other));
        data.outrank_copies(name);
    } else if record.claims.len() >= CLAIMS_MAX {
        let unused = record.claims.iter().find(|claim| data.service(&claim.service).is_none());
        data.edit(name).drop_claims(|claim| Some(claim) == unused);
    }
    data.edit(name).claim(service, node, task);
}

/// Confirms the service's provisional claim once its task may have written, or drops it if the
/// task ended without starting. Otherwise a node that cannot run the image would keep the service.
fn resolve_provisional_claim(tx: &mut Transaction<'_>, name: &DataName) {
    let record = tx.data.record(name);
    let Some(claim) = record.claim_of(tx.service().spec.name.as_str()) else { return };
    let Claim { provisional: Some(task), node, .. } = *claim else { return };
    let unused = match tx.task(task) {
        Some(task) if !has_started(task) && !task.status.state.is_terminal() => return,
        Some(task) if task.status.state == TaskState::Rejected && !nodes::was_unfit(task) => true,
        Some(task) if task.status.state != TaskState::Shutdown => false,
        // The task was stopped, perhaps before it could create the volume.
        Some(_) | None => {
            let connected = tx.node_state(node) == NodeState::Ready;
            connected && tx.store.node(node).is_some_and(|node| node.lacks_volume(name))
        }
    };
    tx.data.edit(name).drop_claims(|other| unused && other == claim);
    tx.data.edit(name).confirm(|other| other == claim);
}

/// Derives a missing claim from the slot's task, and replaces tasks on other nodes. Both occur when
/// a service is scaled to one replica, and after an upgrade.
fn sync_claim_with_tasks(tx: &mut Transaction<'_>, key: SlotKey, ids: &[TaskId], name: &DataName) {
    let writes = |task: &&Task| {
        let placed = task.is_active() && task.is_assigned();
        placed && claimable_data(tx, task).iter().any(|written| written == name)
    };
    let writers: Vec<Task> =
        ids.iter().filter_map(|id| tx.task(*id)).filter(writes).cloned().collect();
    let released = tx.data.record(name).released.clone();
    let is_released =
        |node: NodeId| tx.node_state(node) != NodeState::Ready && released.contains(&node);
    let reachable =
        writers.iter().filter(|it| !tx.is_lost(it) && !it.node.is_some_and(is_released));
    let first = reachable.max_by_key(|task| task.status.state);
    if let Some(first) = first
        && own_claim(&tx.data, name, first).is_none()
    {
        put_claim(tx, name, first);
    }
    let Some(claim) = writers.first().and_then(|task| own_claim(&tx.data, name, task)) else {
        return;
    };
    // A released node must not find its task still desired when it returns.
    let is_decided =
        |task: &&Task| first.is_some() || task.node.is_some_and(|it| released.contains(&it));
    let misplaced = writers.iter().filter(|task| task.node != Some(claim.node));
    let misplaced: Vec<_> = misplaced.filter(is_decided).collect();
    if !misplaced.is_empty() {
        misplaced.iter().for_each(|task| tx.set_desired(task.id, TaskState::Shutdown));
        nodes::create_successor(tx, key, ids, Span::ZERO);
    }
}

/// Stops the tasks that share only a tmpfs or namespaces with a group that now runs on another
/// node. Returns whether there were any.
fn stop_separated(tx: &mut Transaction<'_>, ids: &[TaskId]) -> bool {
    let mode = tx.service().spec.mode;
    let awaits_owner = |task: &Task| {
        task.spec.sharing().joined().next().is_some() && task.status.state < TaskState::Starting
    };
    let belongs_elsewhere = |task: &Task| {
        let is_other = |node: &NodeId| Some(*node) != task.node && tx.data.accepts_tasks(*node);
        let location = locate(&tx.data, tx.service(), task).ok().flatten();
        location.is_some_and(|it| !it.is_preference && it.nodes.iter().all(is_other))
    };
    let is_separated = |task: &Task| {
        task.is_active()
            && task.is_assigned()
            && !tx.is_lost(task)
            && !tx.is_outdated(task)
            && !handover::is_leaving(tx, task)
            && (follows_group(&task.spec, mode) || awaits_owner(task))
            && !is_on_claimed_node(tx, task)
            && belongs_elsewhere(task)
    };
    let stopped: Vec<_> = ids.iter().filter(|id| tx.task(**id).is_some_and(is_separated)).collect();
    stopped.iter().for_each(|id| tx.set_desired(**id, TaskState::Shutdown));
    !stopped.is_empty()
}
