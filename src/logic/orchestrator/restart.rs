//! Applies the restart policy to tasks that have exited.
//!
//! The successor is created immediately with desired state `Ready`, so its image and container are
//! prepared during the delay. It is promoted to `Running` once the delay has passed and the
//! previous task has stopped (swarmkit `orchestrator/restart`).
//!
//! Swarm's delay is constant. Here a slot whose tasks repeatedly fail soon after starting backs
//! off: after [`PLAIN_FAILURES`] the delay doubles up to [`BACKOFF_MAX`], so that a crash loop does
//! not wear out an SD card.
//!
//! Attempts are counted in the slot's history, which is kept long enough for that, so they survive
//! a manager restart. The window uses the tasks' wall-clock exit times; a clock jump can only lower
//! the count.

use super::draft::{Draft, SlotKey};
use super::nodes::{self, Before};
use super::{Memory, Wake, handover, jobs, reaper, update};
use crate::base::id::TaskId;
use crate::base::time::{Span, Time, Wall};
use crate::logic::volumes::exclusive_volume;
use crate::model::service::{RestartCondition, Service};
use crate::model::task::{Task, TaskState};

/// How long a successor waits for its predecessor to stop. There is no limit if it needs that
/// task's volume, ports or reservations.
pub(super) const OLD_TASK_WAIT: Span = Span::from_secs(60);

/// A task that ran this long does not count as a startup failure.
const STABLE_AFTER: Span = Span::from_secs(10);

/// Consecutive failures before the backoff starts.
pub(super) const PLAIN_FAILURES: usize = 3;

/// Shortest delay that is doubled.
pub(super) const BACKOFF_MIN: Span = Span::from_secs(1);

/// Longest delay, unless the policy's own is longer.
pub const BACKOFF_MAX: Span = Span::from_secs(300);

/// Whether the policy allows replacing tasks that did not exit on their own. As in Swarm, condition
/// `none` also prevents rescheduling to another node. Jobs are always rescheduled, because they
/// must complete.
pub(super) fn may_move(service: &Service) -> bool {
    service.spec.mode.is_job()
        || match service.spec.task.restart.condition {
            RestartCondition::None => false,
            RestartCondition::OnFailure | RestartCondition::Any => true,
        }
}

/// Creates successors for exited tasks, as the policy allows.
pub(super) fn replace_ended(draft: &mut Draft<'_>, memory: &mut Memory, wake: &mut Wake) {
    let slots = draft.slots();
    for (key, ids) in &slots.held {
        // The old and the new task of an update may end together.
        let mut replaced = false;
        for id in ids {
            let ended = |task: &&Task| task.is_wanted() && task.status.state.is_terminal();
            let Some(task) = draft.task(*id).filter(ended) else { continue };
            if draft.service().spec.mode.is_job() && task.status.state == TaskState::Complete {
                continue;
            }
            let task = task.clone();
            // A task that fails during its own delay is replaced only after that delay.
            if task.desired < TaskState::Running {
                let due = due(draft, memory, &task);
                if draft.now.mono < due {
                    wake.at(due);
                    continue;
                }
            }
            draft.want(*id, TaskState::Shutdown);
            let other = |other: &Task| other.is_active() && !draft.is_lost(other);
            let other = ids.iter().any(|id| draft.task(*id).is_some_and(other));
            replaced = replaced || (!other && succeed(draft, *key, &task, ids));
        }
    }
}

/// Retries slots where an update's new task exited while the old task is still active.
pub(super) fn retry(draft: &mut Draft<'_>) {
    if update::is_paused(draft.service()) {
        return;
    }
    let slots = draft.slots();
    for (key, ids) in slots.held.iter().filter(|(_, ids)| ids.len() > 1) {
        let tasks = || ids.iter().filter_map(|id| draft.task(*id));
        let newest = tasks().next_back().filter(|task| {
            !task.is_wanted() && task.status.state.is_terminal() && !draft.is_outdated(task)
        });
        // Compare spec versions, because managers' clocks differ.
        let is_old = |newest: &&Task| {
            let mut active = tasks().filter(|task| task.is_active()).peekable();
            let older = |it: &Task| it.spec_version < newest.spec_version && draft.is_outdated(it);
            active.peek().is_some() && active.all(older)
        };
        if let Some(task) = newest.filter(is_old).cloned() {
            succeed(draft, *key, &task, ids);
        }
    }
}

/// Creates the successor of an exited task. Returns false if the policy forbids it.
fn succeed(draft: &mut Draft<'_>, key: SlotKey, task: &Task, ids: &[TaskId]) -> bool {
    // Its node was removed: that is no fault of the task.
    let delay = if task.status.state == TaskState::Orphaned {
        may_move(draft.service()).then_some(Span::ZERO)
    } else {
        wanted(draft, task, ids).then(|| delay(draft, task, ids))
    };
    delay.map(|delay| draft.create(key, TaskState::Ready, delay)).is_some()
}

/// Whether the policy lets the task have a successor.
pub(super) fn wanted(draft: &Draft<'_>, task: &Task, slot: &[TaskId]) -> bool {
    let service = draft.service();
    let policy = &service.spec.task.restart;
    let condition = match policy.condition {
        RestartCondition::Any => true,
        RestartCondition::OnFailure => task.status.state != TaskState::Complete,
        RestartCondition::None => false,
    };
    if !condition || policy.max_attempts == 0 {
        return condition;
    }
    let recent = |other: &Task| {
        let age = draft.now.wall.0.abs_diff(other.status.timestamp.0);
        policy.window == Span::ZERO || age <= policy.window.0
    };
    let ended = slot.iter().filter_map(|id| draft.task(*id)).filter(|other| {
        let mine = !other.is_outdated(service) && jobs::is_of_run(other, service);
        mine && ended_by_itself(other) && recent(other)
    });
    u64::try_from(ended.count()).unwrap_or(u64::MAX) <= policy.max_attempts
}

/// Whether the task exited without being told to stop.
pub(super) fn ended_by_itself(task: &Task) -> bool {
    match task.status.state {
        TaskState::Complete | TaskState::Failed => true,
        TaskState::Rejected => !nodes::was_unfit(task),
        TaskState::New
        | TaskState::Pending
        | TaskState::Assigned
        | TaskState::Accepted
        | TaskState::Preparing
        | TaskState::Ready
        | TaskState::Starting
        | TaskState::Running
        | TaskState::Shutdown
        | TaskState::Remove
        | TaskState::Orphaned => false,
    }
}

/// How long a successor waits.
fn delay(draft: &Draft<'_>, task: &Task, slot: &[TaskId]) -> Span {
    let service = draft.service();
    let plain = service.spec.task.restart.delay;
    let tasks = slot.iter().rev().filter_map(|id| draft.task(*id));
    // Worker clocks may differ, so take the successor's creation time as the exit time.
    let mut ended = draft.now.wall;
    let failures = tasks
        .filter(|task| task.status.state.is_terminal())
        .take_while(|task| {
            let by = std::mem::replace(&mut ended, task.meta.created);
            failed_early(task, service, by)
        })
        .count();
    let cluster_limit = draft.store.cluster().map_or(0, |cluster| cluster.task_history_limit);
    let kept = reaper::limit(&service.spec, cluster_limit);
    if failures <= PLAIN_FAILURES.min(kept) {
        return plain;
    }
    let last = waited(task).max(plain).max(BACKOFF_MIN);
    Span(last.0.saturating_mul(2)).min(BACKOFF_MAX.max(plain))
}

fn failed_early(task: &Task, service: &Service, ended: Wall) -> bool {
    if task.is_outdated(service) || nodes::was_unfit(task) {
        return false;
    }
    let wanted_from = task.not_before.unwrap_or_default().max(task.meta.created);
    let ran = ended.0.saturating_sub(wanted_from.0);
    is_early_end(task.status.state, Some(Span(ran)))
}

/// Whether exiting in `state` after running for `ran` (`None`: never started) counts toward the
/// backoff.
pub fn is_early_end(state: TaskState, ran: Option<Span>) -> bool {
    match state {
        TaskState::Rejected => true,
        TaskState::Failed => ran.is_none_or(|ran| ran < STABLE_AFTER),
        TaskState::New
        | TaskState::Pending
        | TaskState::Assigned
        | TaskState::Accepted
        | TaskState::Preparing
        | TaskState::Ready
        | TaskState::Starting
        | TaskState::Running
        | TaskState::Complete
        | TaskState::Shutdown
        | TaskState::Remove
        | TaskState::Orphaned => false,
    }
}

/// The delay that the task was created with.
fn waited(task: &Task) -> Span {
    let until = task.not_before.unwrap_or_default();
    Span(until.0.saturating_sub(task.meta.created.0))
}

/// When a task with desired state `Ready` may start. A new leader recomputes the remaining delay; a
/// wall-clock jump cannot extend it beyond the original.
fn due(draft: &Draft<'_>, memory: &mut Memory, task: &Task) -> Time {
    let left = || {
        let until = task.not_before.unwrap_or_default();
        Span(until.0.saturating_sub(draft.now.wall.0)).min(waited(task))
    };
    *memory.starts.entry(task.id).or_insert_with(|| draft.now.mono + left())
}

/// Whether the task must never run beside another one of its slot.
fn conflicts_with_slot(draft: &mut Draft<'_>, task: &Task) -> bool {
    exclusive_volume(&task.spec, draft.service().spec.mode).is_some()
        || (task.is_assigned() && !draft.nodes().has_own_room(task))
}

/// Promotes successors whose delay has passed.
pub(super) fn promote(draft: &mut Draft<'_>, memory: &mut Memory, wake: &mut Wake) {
    let slots = draft.slots();
    for (key, ids) in &slots.held {
        for id in ids {
            let waits = |task: &&Task| {
                let ended = task.status.state.is_terminal();
                task.desired < TaskState::Running && !ended && !draft.is_lost(task)
            };
            let Some(task) = draft.task(*id).filter(waits).cloned() else { continue };
            let mut due = due(draft, memory, &task);
            let now = draft.now.mono;
            if now < due {
                wake.at(due);
                continue;
            }
            let old = handover::predecessors(draft, ids, &task);
            if !old.is_empty() {
                // The wait for the old task begins when it is asked to stop.
                due = now;
                memory.starts.insert(*id, now);
                let parked = memory.update.as_ref().is_some_and(|update| update.is_parked(*key));
                if parked || !handover::take_over(draft, &task, &old) {
                    continue;
                }
            }
            let leaving = slots.leaving.get(key).into_iter().flatten();
            let others: Vec<TaskId> = leaving.chain(ids).copied().filter(|it| it != id).collect();
            match nodes::before(draft, memory, &others) {
                Before::Stops { alone: true } => {}
                Before::Stops { alone: false } if conflicts_with_slot(draft, &task) => {}
                Before::Stops { alone: false } if now < due + OLD_TASK_WAIT => {
                    wake.at(due + OLD_TASK_WAIT);
                }
                Before::Lease(end) => wake.at(end),
                Before::Nothing | Before::Stops { alone: false } => {
                    nodes::give_up_dead(draft, &others);
                    draft.want(*id, draft.furthest());
                    memory.starts.remove(id);
                }
            }
        }
    }
}
