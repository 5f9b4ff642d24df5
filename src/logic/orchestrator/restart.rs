//! Applies the restart policy to tasks that have exited.
//!
//! The successor is created immediately with desired state `Ready`, so its image and container are
//! prepared during the delay. It is promoted to `Running` once the delay has passed and the
//! previous task has stopped (swarmkit `orchestrator/restart`), unless the two may overlap
//! ([`handover::may_overlap`]).
//!
//! Swarm's delay is constant. Here a slot whose tasks repeatedly exit soon after starting backs
//! off: after [`FAILURES_BEFORE_BACKOFF`] the delay doubles up to [`BACKOFF_MAX`], so that a restart
//! loop does not wear out an SD card. [`is_early_exit`] says which exits count.
//!
//! Attempts are counted in the slot's history, which is kept long enough for that, so they survive
//! a manager restart. The window uses the tasks' wall-clock exit times; a clock jump can only lower
//! the count.

use skep_base::id::TaskId;
use skep_base::time::{Span, Time, Wall};
use skep_model::service::Service;
use skep_model::task::{Task, TaskState};

use super::nodes::{self, StartBlocker};
use super::transaction::{SlotKey, Transaction};
use super::{ServiceState, WakeTime, handover, jobs, reaper, update};
use crate::data::exclusive_volume;
use crate::restart_backoff::{BACKOFF_MAX, is_early_exit};

/// How long a successor waits for its predecessor to stop. There is no limit if it needs that
/// task's volume, ports or reservations.
pub(super) const PREDECESSOR_STOP_TIMEOUT: Span = Span::from_secs(60);

/// Consecutive early exits before the backoff starts.
pub(super) const FAILURES_BEFORE_BACKOFF: usize = 3;

/// Shortest delay that is doubled.
pub(super) const BACKOFF_MIN: Span = Span::from_secs(1);

/// Whether the policy allows replacing tasks that did not exit on their own. As in Swarm, condition
/// `none` also prevents rescheduling to another node, unless the policy has `on_interruption`. Jobs
/// are always rescheduled, because they must complete, except under Compose or with a schedule:
/// those must not run twice.
pub(super) fn may_reschedule(service: &Service) -> bool {
    (service.spec.mode.is_job()
        && !service.spec.kind().is_compose()
        && service.spec.schedule.is_none())
        || service.spec.task.restart.restarts_interrupted()
}

/// Creates successors for exited tasks, as the policy allows.
pub(super) fn replace_exited(
    tx: &mut Transaction<'_>,
    service_state: &mut ServiceState,
    wake: &mut WakeTime,
) {
    let slots = tx.slots();
    for (key, ids) in &slots.occupied {
        // The old and the new task of an update may end together.
        let mut replaced = false;
        for id in ids {
            let exited = |task: &&Task| task.should_run() && task.status.state.is_terminal();
            let Some(task) = tx.task(*id).filter(exited) else { continue };
            if tx.service().spec.mode.is_job() && task.status.state == TaskState::Complete {
                continue;
            }
            let task = task.clone();
            // A task that fails during its own delay is replaced only after that delay.
            if task.desired < TaskState::Running {
                let start_at = start_time(tx, service_state, &task);
                if tx.now.mono < start_at {
                    wake.at(start_at);
                    continue;
                }
            }
            tx.set_desired(*id, TaskState::Shutdown);
            let other = |other: &Task| other.is_active() && !tx.is_lost(other);
            let other = ids.iter().any(|id| tx.task(*id).is_some_and(other));
            replaced = replaced || (!other && create_successor(tx, *key, &task, ids));
        }
    }
}

/// Shortens the delay of waiting successors, if requested. Further failures double that delay, so a
/// service whose dependency is still starting tries again soon.
pub(super) fn end_backoff(tx: &mut Transaction<'_>, service_state: &mut ServiceState) {
    if !std::mem::take(&mut service_state.ends_backoff) {
        return;
    }
    let delay = tx.service().spec.task.restart.delay;
    let backs_off = |task: &Task| task.desired < TaskState::Running && original_delay(task) > delay;
    for id in tx.tasks_of(tx.service().id) {
        if tx.task(id).is_some_and(backs_off)
            && let Some(task) = tx.edit(id)
        {
            task.not_before = Some(Wall(task.meta.created.0.saturating_add(delay.0)));
            service_state.start_times.remove(&id);
        }
    }
}

/// Retries slots where an update's new task exited while the old task is still active.
pub(super) fn retry(tx: &mut Transaction<'_>) {
    if update::is_paused(tx.service()) {
        return;
    }
    let slots = tx.slots();
    for (key, ids) in slots.occupied.iter().filter(|(_, ids)| ids.len() > 1) {
        let tasks = || ids.iter().filter_map(|id| tx.task(*id));
        let newest = tasks().next_back().filter(|task| {
            !task.should_run() && task.status.state.is_terminal() && !tx.is_outdated(task)
        });
        // Compare spec versions, because managers' clocks differ.
        let is_old = |newest: &&Task| {
            let mut active = tasks().filter(|task| task.is_active()).peekable();
            let older = |it: &Task| it.spec_version < newest.spec_version && tx.is_outdated(it);
            active.peek().is_some() && active.all(older)
        };
        if let Some(task) = newest.filter(is_old).cloned() {
            create_successor(tx, *key, &task, ids);
        }
    }
}

/// Creates the successor of an exited task. Returns false if the policy forbids it.
fn create_successor(tx: &mut Transaction<'_>, key: SlotKey, task: &Task, ids: &[TaskId]) -> bool {
    // Its node was removed: that is no fault of the task.
    let delay = if task.status.state == TaskState::Orphaned {
        may_reschedule(tx.service()).then_some(Span::ZERO)
    } else {
        should_restart(tx, task, ids).then(|| delay(tx, task, ids))
    };
    delay.map(|delay| tx.create(key, TaskState::Ready, delay)).is_some()
}

/// Whether the policy lets the task have a successor.
pub(super) fn should_restart(tx: &Transaction<'_>, task: &Task, slot: &[TaskId]) -> bool {
    let service = tx.service();
    let policy = &service.spec.task.restart;
    let condition = policy.restarts_after(&task.status);
    if !condition || policy.max_attempts == 0 {
        return condition;
    }
    let recent = |other: &Task| {
        let age = tx.now.wall.0.abs_diff(other.status.timestamp.0);
        policy.window == Span::ZERO || age <= policy.window.0
    };
    let exited = slot.iter().filter_map(|id| tx.task(*id)).filter(|other| {
        let is_current = !other.is_outdated(service) && jobs::is_in_current_run(other, service);
        is_current && exited_on_its_own(other) && recent(other)
    });
    u64::try_from(exited.count()).unwrap_or(u64::MAX) <= policy.max_attempts
}

/// Whether the task exited without being told to stop.
pub(super) fn exited_on_its_own(task: &Task) -> bool {
    match task.status.state {
        TaskState::Complete | TaskState::Failed => true,
        TaskState::Rejected => !nodes::was_unfit(task),
        _ => false,
    }
}

/// How long a successor waits.
pub(super) fn delay(tx: &Transaction<'_>, task: &Task, slot: &[TaskId]) -> Span {
    let service = tx.service();
    let base_delay = service.spec.task.restart.delay;
    let tasks = slot.iter().rev().filter_map(|id| tx.task(*id));
    // Worker clocks may differ, so take the successor's creation time as the exit time.
    let mut exited = tx.now.wall;
    let failures = tasks
        .filter(|task| task.status.state.is_terminal())
        .take_while(|task| {
            let exit_time = std::mem::replace(&mut exited, task.meta.created);
            exited_early(task, service, exit_time)
        })
        .count();
    let cluster_limit = tx.store.cluster().map_or(0, |cluster| cluster.task_history_limit);
    let history_limit = reaper::limit(&service.spec, cluster_limit);
    if failures <= FAILURES_BEFORE_BACKOFF.min(history_limit) {
        return base_delay;
    }
    let last = original_delay(task).max(base_delay).max(BACKOFF_MIN);
    Span(last.0.saturating_mul(2)).min(BACKOFF_MAX.max(base_delay))
}

fn exited_early(task: &Task, service: &Service, exited: Wall) -> bool {
    let is_job_result = service.spec.mode.is_job() && task.status.state == TaskState::Complete;
    if is_job_result || task.is_outdated(service) || nodes::was_unfit(task) {
        return false;
    }
    let started_at = task.not_before.unwrap_or_default().max(task.meta.created);
    let ran = exited.0.saturating_sub(started_at.0);
    is_early_exit(task, task.status.state, Some(Span(ran)))
}

/// The delay that the task was created with.
fn original_delay(task: &Task) -> Span {
    let until = task.not_before.unwrap_or_default();
    Span(until.0.saturating_sub(task.meta.created.0))
}

/// When a task with desired state `Ready` may start. A new leader recomputes the remaining delay; a
/// wall-clock jump cannot extend it beyond the original.
fn start_time(tx: &Transaction<'_>, service_state: &mut ServiceState, task: &Task) -> Time {
    let remaining = || {
        let until = task.not_before.unwrap_or_default();
        Span(until.0.saturating_sub(tx.now.wall.0)).min(original_delay(task))
    };
    *service_state.start_times.entry(task.id).or_insert_with(|| tx.now.mono + remaining())
}

/// Whether the task must never run beside another one of its slot.
fn conflicts_with_slot(tx: &mut Transaction<'_>, task: &Task) -> bool {
    exclusive_volume(&task.spec, tx.service().spec.mode).is_some()
        || task.excludes_overlap()
        || (task.is_assigned() && !tx.nodes().fits_without_replacing(task))
}

/// Promotes successors whose delay has passed.
pub(super) fn promote(
    tx: &mut Transaction<'_>,
    service_state: &mut ServiceState,
    wake: &mut WakeTime,
) {
    let slots = tx.slots();
    for (key, ids) in &slots.occupied {
        for id in ids {
            let is_waiting = |task: &&Task| {
                let exited = task.status.state.is_terminal();
                task.desired < TaskState::Running && !exited && !tx.is_lost(task)
            };
            let Some(task) = tx.task(*id).filter(is_waiting).cloned() else { continue };
            let mut start_at = start_time(tx, service_state, &task);
            let now = tx.now.mono;
            if now < start_at {
                wake.at(start_at);
                continue;
            }
            let old = handover::predecessors(tx, ids, &task);
            if !old.is_empty() {
                // The wait for the old task begins when it is asked to stop.
                start_at = now;
                service_state.start_times.insert(*id, now);
                let parked =
                    service_state.update.as_ref().is_some_and(|update| update.is_parked(*key));
                if parked || !handover::take_over(tx, &task, &old) {
                    continue;
                }
            }
            let removing = slots.removing.get(key).into_iter().flatten();
            let mut others: Vec<TaskId> =
                removing.chain(ids).copied().filter(|it| it != id).collect();
            let conflicts = !others.is_empty() && conflicts_with_slot(tx, &task);
            let may_overlap = |other: &Task| !conflicts && handover::may_overlap(tx, &task, other);
            others.retain(|it| !tx.task(*it).is_some_and(may_overlap));
            match nodes::start_blocker(tx, service_state, &others) {
                StartBlocker::Stopping { exclusive: true } => {}
                StartBlocker::Stopping { exclusive: false } if conflicts => {}
                StartBlocker::Stopping { exclusive: false }
                    if now < start_at + PREDECESSOR_STOP_TIMEOUT =>
                {
                    wake.at(start_at + PREDECESSOR_STOP_TIMEOUT);
                }
                StartBlocker::Lease(end) => wake.at(end),
                StartBlocker::Nothing | StartBlocker::Stopping { exclusive: false } => {
                    nodes::shut_down_expired(tx, &others);
                    tx.set_desired(*id, tx.started_state());
                    service_state.start_times.remove(id);
                }
            }
        }
    }
}
