//! Passes a container from one task of its slot to the next ([`skep_model::container`]), and stops
//! and starts single replicas.
//!
//! A container is no claimed data: its slot prefers its node, and gets a new one anywhere else.

use skep_base::id::TaskId;
use skep_base::time::Span;
use skep_model::container::{ContainerStanding, ReplicaCommand};
use skep_model::service::Service;
use skep_model::task::{Task, TaskState};

use super::transaction::Transaction;
use super::{ServiceState, WakeTime};

/// How long a client has to read the ID and the status of a container with `--rm`.
const REMOVAL_DELAY: Span = Span::from_secs(3);

/// The same without an exit status: after a power cut, or if the program could not start.
const REMOVAL_DELAY_AFTER_ERROR: Span = Span::from_secs(15);

/// The task whose container a successor on the same node would start again. The node deletes a
/// container with its last task that ran, so the history keeps this one.
pub(super) fn holder<'a>(tx: &'a Transaction<'_>, slot: &[TaskId]) -> Option<&'a Task> {
    let service = tx.service();
    if !service.spec.keeps_containers() {
        return None;
    }
    let tasks = || slot.iter().filter_map(|id| tx.task(*id)).filter(|it| !is_superseded(it));
    let fits = |it: &&Task| !it.is_outdated(service) || it.has_container_of(service);
    let used = tasks().rfind(|it| it.has_used_container()).filter(fits);
    // After a power cut or a lost shim, a task that ran has no exit code.
    let last = tasks().rfind(|it| it.has_run()).filter(fits);
    used.filter(|used| last.is_none_or(|it| it.container_id() == used.container_id())).or(last)
}

/// The container of a task that has just got its node.
pub(super) fn choose(tx: &Transaction<'_>, slot: &[TaskId], task: &Task) -> Option<TaskId> {
    let service = tx.service();
    if !service.spec.keeps_containers() || tx.store.node(task.node?).is_none() {
        return None;
    }
    let is_first_start = slot.len() == 1 && task.spec.force_update == 1;
    Some(match holder(tx, slot) {
        Some(held) if held.node == task.node && !task.is_outdated(service) => held.container_id(),
        None if is_first_start && service.spec.has_one_slot() => service.created_container(),
        Some(_) | None => task.id,
    })
}

/// The value of [`Task::is_sole_replica`] for a task that is about to get its addresses.
pub(super) fn is_sole_replica(tx: &Transaction<'_>, task: &Task) -> bool {
    let service = tx.service();
    let has_vip = |network| service.vips.iter().any(|it| it.network == network);
    task.kind().is_compose()
        && service.spec.has_one_slot()
        && service.spec.schedule.is_none()
        && !service.vips.is_empty()
        && task.spec.attached_networks().all(has_vip)
        && !super::update::starts_first(tx)
}

fn is_superseded(task: &Task) -> bool {
    task.standing == ContainerStanding::Superseded
}

/// Marks the containers that their slots no longer use. Their nodes cannot know that themselves.
pub(super) fn mark_superseded(tx: &mut Transaction<'_>) {
    if !tx.service().spec.kind().is_compose() {
        return;
    }
    for slot in tx.slots().occupied.values() {
        for find in [rolled_back, left_on_other_nodes] {
            let tasks = slot.iter().filter_map(|id| tx.task(*id));
            let tasks = Vec::from_iter(tasks.filter(|it| !is_superseded(it)));
            for id in find(tx, &tasks) {
                if let Some(task) = tx.edit(id) {
                    task.standing = ContainerStanding::Superseded;
                }
            }
        }
    }
}

/// The tasks of a failed start-first update, which the slot's older task has survived.
fn rolled_back(tx: &Transaction<'_>, slot: &[&Task]) -> Vec<TaskId> {
    let is_survivor =
        |it: &&Task| it.is_active() && it.has_running_container() && !tx.is_outdated(it);
    let Some(position) = slot.iter().position(is_survivor) else { return Vec::new() };
    let survivor = slot[position].container_id();
    let is_abandoned =
        |it: &&&Task| !it.should_run() && tx.is_outdated(it) && it.container_id() != survivor;
    slot[position..].iter().filter(is_abandoned).map(|it| it.id).collect()
}

/// The earlier tasks on other nodes than the one on which the slot has last run.
fn left_on_other_nodes(_: &Transaction<'_>, slot: &[&Task]) -> Vec<TaskId> {
    let Some(last) = slot.iter().rposition(|it| it.has_run()) else { return Vec::new() };
    let is_left = |it: &&&Task| it.node != slot[last].node && !it.should_run();
    slot[..last].iter().filter(is_left).map(|it| it.id).collect()
}

/// Stops the service again once the task that only creates its container has ended.
pub(super) fn finish_creation(tx: &mut Transaction<'_>) {
    let service = tx.service();
    let has_ended =
        |it: &Task| it.only_creates() && it.status.state.is_terminal() && !it.is_outdated(service);
    if !service.spec.stopped
        && service.spec.deployment.create_only.is_some()
        && tx.tasks_of(service.id).into_iter().filter_map(|id| tx.task(id)).any(has_ended)
    {
        tx.service_mut().spec.stopped = true;
    }
}

/// Whether the service was started with `--rm`, and its task has ended.
pub(super) fn is_due_for_removal(
    tx: &Transaction<'_>,
    state: &mut ServiceState,
    wake: &mut WakeTime,
) -> bool {
    let service = tx.service();
    let tasks = || tx.store.tasks_of_service(service.id);
    let has_ended = service.spec.deployment.auto_remove
        && tasks().next().is_some()
        && tasks().all(|it| it.status.state.is_terminal());
    let has_status = has_ended && tasks().any(|it| it.has_used_container());
    let delay = if has_status { REMOVAL_DELAY } else { REMOVAL_DELAY_AFTER_ERROR };
    state.removal = has_ended.then(|| state.removal.unwrap_or(tx.now.mono + delay));
    state.removal.filter(|it| tx.now.mono < *it).inspect(|it| wake.at(*it));
    state.removal.is_some_and(|it| it <= tx.now.mono)
}

/// Stops or starts a replica. A start ends a restart delay.
pub(crate) fn execute(tx: &mut Transaction<'_>, service: &Service, command: ReplicaCommand) {
    tx.set_service(service.clone());
    let slots = tx.slots();
    let Some((key, slot)) = slots.occupied.iter().find(|it| it.1.contains(&command.task)) else {
        return;
    };
    let is_started =
        |it: &Task| it.is_active() && (it.desired >= TaskState::Running || it.not_before.is_none());
    if command.should_run && slot.iter().any(|id| tx.task(*id).is_some_and(is_started)) {
        return;
    }
    let standing =
        if command.should_run { ContainerStanding::Normal } else { ContainerStanding::Stopped };
    for id in slot {
        tx.set_desired(*id, TaskState::Shutdown);
        if let Some(task) = tx.edit(*id).filter(|it| !is_superseded(it)) {
            task.standing = standing;
        }
    }
    if command.should_run {
        tx.create(*key, TaskState::Ready, Span::ZERO);
    }
}
