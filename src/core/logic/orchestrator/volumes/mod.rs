//! Claims: which node holds the data of a volume or bind source, and which tasks must run there.
//!
//! A task claims its local data for its service, in the log entry that assigns the task. From then
//! on the service's tasks with that data run only on that node. Claims are keyed by service name and
//! are independent of tasks, so they survive rollbacks, scaling to zero and recreating the service.
//!
//! **Invariant:** only the user drops a claim under which data may have been written, unless the
//! service no longer refers to the volume and the user has removed it, or the volume is not local.
//!
//! A claim is provisional until its task starts, so a node that rejects the task does not keep the
//! service. Claims are store resources, which the first release also reads, so they take effect
//! before an upgrade is finalized. Nodes also report their named volumes, which locates volumes
//! that have no claim.
//!
//! This file keeps the claims in step with the tasks. [`identity`] ties them to one copy, [`locate`]
//! finds a task's node, [`image_volumes`] adds the paths that images declare, [`removed`] groups the
//! claims of removed services, and [`commands`] changes claims at the user's request.

mod commands;
mod identity;
mod image_volumes;
mod locate;
mod removed;

use crate::base::collections::BTreeSet;

pub(crate) use self::commands::{execute, release};
pub(super) use self::identity::problem;
pub(crate) use self::identity::{stop_unsafe_tasks, update_records};
pub(super) use self::image_volumes::{
    has_image_volumes, keeps_image_volumes, prepare_task, slot_of_image_volumes,
};
pub(super) use self::locate::{group_members, group_nodes, locate};
pub(super) use self::removed::claimed_beside;
use super::transaction::{SlotKey, Transaction};
use super::{moves, nodes};
use crate::base::id::{NodeId, TaskId};
use crate::base::time::Span;
use crate::logic::data::VolumeRecord;
use crate::logic::data::{LocalData, NamedMount, named_mounts};
use crate::model::name::Name;
use crate::model::node::{Availability, NodeState};
use crate::model::service::Service;
use crate::model::task::{Task, TaskState};
use crate::model::volume::{CLAIMS_MAX, Claim, is_bind};

/// Brings the service's claims up to date, and replaces tasks that are not on their data's node.
pub(super) fn reconcile_claims(tx: &mut Transaction<'_>) {
    let slots = tx.slots();
    for (key, ids) in &slots.occupied {
        image_volumes::keep_after_scale_down(tx, ids);
        image_volumes::add_reported(tx, ids);
        let tasks = ids.iter().filter_map(|id| tx.task(*id));
        let names: BTreeSet<String> = tasks.flat_map(|task| claimable_data(tx, task)).collect();
        for name in &names {
            resolve_provisional_claim(tx, name);
            sync_claim_with_tasks(tx, *key, ids, name);
            identity::update_record(tx, name);
            identity::require_used_bind(tx, ids, name);
        }
        let stopped = identity::stop_unsafe(tx, ids) | locate::stop_separated(tx, ids);
        if stopped && !ids.iter().any(|id| tx.task(*id).is_some_and(Task::is_active)) {
            // The task has not failed, so the restart policy does not apply.
            tx.create(*key, TaskState::Ready, Span::ZERO);
        }
    }
}

/// Claims the local data of a task that was just assigned.
pub(super) fn claim_for(tx: &mut Transaction<'_>, task: &Task) {
    for name in claimable_data(tx, task) {
        if service_claim(tx, &name, task).is_none() {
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
        service_claim(tx, &name, task).filter(|_| tx.volume(&name).released.contains(&node))
    });
    let is_unused = |claim: &Claim| {
        let mut tasks = tx.store.tasks_of_node(claim.node);
        !tasks.any(|it| it.service == task.service && it.slot != task.slot && it.is_active())
    };
    moved.find(is_unused).map_or(node, |claim| claim.node)
}

/// The task's local data. Bind sources count only once every manager knows their claims.
fn local_data(tx: &Transaction<'_>, task: &Task) -> Vec<LocalData> {
    let Some(service) = tx.service_of(task) else { return Vec::new() };
    let mut data = crate::logic::data::local_data(&service.spec, task);
    data.retain(|it| !is_bind(&it.name) || tx.identifies_copies());
    data
}

/// The names of the local data that the task claims.
fn claimable_data(tx: &Transaction<'_>, task: &Task) -> Vec<String> {
    local_data(tx, task).into_iter().filter(|it| it.makes_claim).map(|it| it.name).collect()
}

/// Whether the task may have used its data. After a reboot, even a `Running` one may wait for it.
fn has_started(task: &Task) -> bool {
    task.status.state >= TaskState::Starting && !task.status.awaits_data()
}

fn service_claim(tx: &Transaction<'_>, name: &str, task: &Task) -> Option<Claim> {
    let mut claims = tx.volume(name).claims.into_iter();
    claims.find(|it| it.service == task.service_name.as_str() && !is_remote(tx, it.node, name))
}

fn is_claimed_on_task_node(tx: &Transaction<'_>, name: &str, task: &Task) -> bool {
    service_claim(tx, name, task).is_some_and(|it| Some(it.node) == task.node)
}

/// Sets the service's claim to the task's node.
fn put_claim(tx: &mut Transaction<'_>, name: &str, task: &Task) {
    let Some(node) = task.node.filter(|node| !is_remote(tx, *node, name)) else { return };
    let provisional = (!has_started(task)).then_some(task.id);
    let mut record = tx.volume(name);
    if record.claims.is_empty() {
        // The task has chosen among the copies that exist now.
        let others = copies(tx, name).filter(|it| generation_on(tx, *it, name) > 0);
        record.released.extend(others.collect::<Vec<_>>());
        record.generation = highest_generation(tx, name);
    }
    add_claim(tx, &mut record, task.service_name.as_str(), node, provisional);
    tx.set_volume(name, record);
}

/// Replaces a service's claim in `record`. If the record is full, the service follows the others.
fn add_claim(
    tx: &Transaction<'_>,
    record: &mut VolumeRecord,
    service: &str,
    node: NodeId,
    provisional: Option<TaskId>,
) {
    let Some(node_name) = tx.store.node(node).map(|node| node.display_name()) else { return };
    record.claims.retain(|claim| claim.service != service);
    if record.claims.len() >= CLAIMS_MAX {
        let unused = record.claims.iter().position(|claim| claiming_service(tx, claim).is_none());
        let Some(unused) = unused else { return };
        record.claims.remove(unused);
    }
    record.released.remove(&node);
    record.claims.push(Claim { service: service.to_owned(), node, node_name, provisional });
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
        Some(task) if !has_started(task) && !task.status.state.is_terminal() => return,
        Some(task) if task.status.state == TaskState::Rejected && !nodes::was_unfit(task) => true,
        Some(task) if task.status.state != TaskState::Shutdown => false,
        // The task was stopped, perhaps before it could create the volume.
        Some(_) | None => {
            let connected = tx.node_state(node) == NodeState::Ready;
            connected && tx.store.node(node).is_some_and(|node| node.lacks_volume(name))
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
        placed && claimable_data(tx, task).iter().any(|written| written == name)
    };
    let writers: Vec<Task> =
        ids.iter().filter_map(|id| tx.task(*id)).filter(writes).cloned().collect();
    let released = tx.volume(name).released;
    let is_released =
        |node: NodeId| tx.node_state(node) != NodeState::Ready && released.contains(&node);
    let reachable =
        writers.iter().filter(|it| !tx.is_lost(it) && !it.node.is_some_and(is_released));
    let first = reachable.max_by_key(|task| task.status.state);
    // During the rollback window the older release may have moved the task, with its data since.
    let may_be_stale = tx.is_in_rollback_window();
    let is_current =
        |claim: &Claim| !may_be_stale || writers.iter().any(|task| task.node == Some(claim.node));
    if let Some(first) = first
        && !service_claim(tx, name, first).is_some_and(|claim| is_current(&claim))
    {
        put_claim(tx, name, first);
    }
    let Some(claim) = writers.first().and_then(|task| service_claim(tx, name, task)) else {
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

/// The generation of a node's copy; 0 if it has none, or if no service has used it.
fn generation_on(tx: &Transaction<'_>, node: NodeId, name: &str) -> u64 {
    let volume = tx.store.node(node).and_then(|node| node.volume(name));
    volume.map_or(0, |it| it.stamp.generation)
}

/// The highest generation that the store has issued or that a node reports.
fn highest_generation(tx: &Transaction<'_>, name: &str) -> u64 {
    let reported = tx.store.nodes().map(|node| generation_on(tx, node.id, name));
    reported.fold(tx.volume(name).generation, u64::max)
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
            && (named_mounts(&task.spec).any(|mount| mount.name_for(task) == name)
                || task
                    .spec
                    .container
                    .mounts
                    .iter()
                    .any(|it| it.host_path().as_deref() == Some(name)))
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
