//! Rolling updates and rollbacks: replaces outdated slots a few at a time and monitors the new
//! tasks (swarmkit `orchestrator/update`).
//!
//! Outdated slots are derived from the store each time. Only the slots in progress and the new
//! tasks' start times are held in memory, so a new leader restarts the monitor period. [`handover`]
//! decides when a slot's old task stops.

use std::collections::{BTreeMap, BTreeSet};

use super::draft::{Draft, SlotKey};
use super::restart::{ended_by_itself, may_move};
use super::{Wake, global, handover};
use crate::base::id::TaskId;
use crate::base::time::{Span, Time};
use crate::logic::allocator;
use crate::logic::volumes::exclusive_volume;
use crate::model::service::{
    FailureAction, Mode, Service, UpdateConfig, UpdateOrder, UpdateState, UpdateStatus,
};
use crate::model::task::{Task, TaskState};

/// Added to the delay when that is at least as long as the monitor period.
const WATCH_AFTER_DELAY: Span = Span::from_secs(1);

/// An update in progress.
#[derive(Clone, Debug)]
pub(super) struct Update {
    spec_version: u64,
    /// Number of slots that were outdated at the start.
    total: u64,
    /// Slots being replaced.
    active: BTreeMap<SlotKey, Active>,
    /// Slots whose new task has no node, or got one and waits for its turn. They do not count toward
    /// the parallelism, so they block no other slot.
    parked: BTreeMap<SlotKey, TaskId>,
    /// Slots already started; each is updated only once.
    taken: BTreeSet<SlotKey>,
    /// The new tasks, and when each started running.
    made: BTreeMap<TaskId, Option<Time>>,
    failed: BTreeSet<TaskId>,
    /// When the last slot was done.
    last_done: Time,
}

/// A slot being replaced.
#[derive(Clone, Copy, Debug)]
struct Active {
    task: TaskId,
    done: Option<Time>,
}

/// Advances the service's update, if any.
pub(super) fn advance(draft: &mut Draft<'_>, update: &mut Option<Update>, wake: &mut Wake) {
    let state = draft.service().update_status.as_ref().map(|status| status.state);
    let back = match state {
        Some(UpdateState::Paused | UpdateState::RollbackPaused) => {
            *update = None;
            return;
        }
        Some(UpdateState::RollbackStarted) => true,
        Some(UpdateState::Updating | UpdateState::Completed | UpdateState::RollbackCompleted)
        | None => false,
    };
    let config = config(draft, back);
    update.take_if(|update| update.spec_version != draft.service().spec_version);
    let outdated = outdated(draft);
    let under_way = matches!(state, Some(UpdateState::Updating | UpdateState::RollbackStarted));
    if update.is_none() {
        if outdated.is_empty() {
            if under_way {
                complete(draft, back);
            }
            return;
        }
        if state.is_some() && !under_way {
            if draft.service().spec.mode.is_global() {
                catch_up(draft, outdated);
            }
            return;
        }
        *update = Some(Update::new(draft, outdated.len()));
        if !under_way {
            set_status(draft, UpdateState::Updating, "update in progress".to_owned());
        }
    } else if !under_way {
        // An unrelated write cleared the status, but the update continues.
        set_status(draft, UpdateState::Updating, "update in progress".to_owned());
    }
    let Some(current) = update else { return };
    if let Some(task) = current.watch(draft, config) {
        *update = None;
        let gone_back = fail(draft, config, back, task);
        if gone_back {
            advance(draft, update, wake);
        }
        return;
    }
    current.finish_slots(draft, config, wake);
    current.admit_parked(draft, config, wake);
    let blocked = current.parked.keys().any(|key| outdated.contains_key(key));
    current.replace_slots(draft, config, outdated);
    // A slot without an old task and without a node keeps the update open only if all are like that.
    let untested = !current.parked.is_empty() && current.parked.len() == draft.slots().held.len();
    if current.active.is_empty() && !blocked && !untested {
        let watch = if config.delay >= config.monitor {
            config.delay + WATCH_AFTER_DELAY
        } else {
            config.monitor
        };
        let end = current.last_done + watch;
        if draft.now.mono >= end {
            *update = None;
            complete(draft, back);
        } else {
            wake.at(end);
        }
    }
}

/// Parks the slots whose new task found no node, and admits parked ones that found one. To be called
/// after tasks were placed.
pub(super) fn park_unplaced(draft: &mut Draft<'_>, update: Option<&mut Update>, wake: &mut Wake) {
    let Some(update) = update else { return };
    let Update { active, parked, .. } = update;
    active.retain(|key, active| {
        let unplaced = |task: &Task| task.is_wanted() && !task.is_assigned();
        if !draft.task(active.task).is_some_and(unplaced) {
            return true;
        }
        parked.insert(*key, active.task);
        // Another slot can take its turn.
        wake.at(draft.now.mono);
        false
    });
    update.admit_parked(draft, current_config(draft), wake);
}

/// Whether a new task may run beside the one that it replaces. It must not if both would write to
/// a volume that allows one writer.
pub(super) fn starts_first(draft: &Draft<'_>) -> bool {
    let spec = &draft.service().spec;
    current_config(draft).order == UpdateOrder::StartFirst
        && exclusive_volume(&spec.task, spec.mode).is_none()
}

impl Update {
    /// Starts an update, or resumes a previous leader's. When resuming, slots whose new task is not
    /// running yet count as in progress.
    fn new(draft: &mut Draft<'_>, outdated: usize) -> Self {
        let mut update = Self {
            spec_version: draft.service().spec_version,
            total: 0,
            active: BTreeMap::new(),
            parked: BTreeMap::new(),
            taken: BTreeSet::new(),
            made: BTreeMap::new(),
            failed: BTreeSet::new(),
            last_done: draft.now.mono,
        };
        let slots = draft.slots();
        let begun = |task: &&Task| {
            task.is_wanted() && task.status.state < TaskState::Running && !draft.is_outdated(task)
        };
        let mut total = outdated.max(1);
        let taken_over = is_under_way(draft);
        for (key, ids) in slots.held.iter().filter(|(_, ids)| taken_over && ids.len() > 1) {
            let tasks = || ids.iter().filter_map(|id| draft.task(*id));
            if let Some(task) = tasks().find(begun) {
                update.made.insert(task.id, None);
                if task.desired < TaskState::Running {
                    update.parked.insert(*key, task.id);
                } else {
                    update.active.insert(*key, Active { task: task.id, done: None });
                }
                update.taken.insert(*key);
                total += 1;
            } else if tasks().any(|task| draft.is_outdated(task))
                && tasks().next_back().is_some_and(|task| !draft.is_outdated(task))
            {
                // Replaced before.
                total += 1;
            }
        }
        update.total = u64::try_from(total).unwrap_or(u64::MAX);
        update
    }

    /// Monitors the new tasks. Returns a failed one if the failure ratio is exceeded.
    fn watch(&mut self, draft: &Draft<'_>, config: UpdateConfig) -> Option<TaskId> {
        let now = draft.now.mono;
        let mut newest = None;
        self.made.retain(|id, since| {
            let Some(task) = draft.task(*id) else { return false };
            if task.status.state == TaskState::Running {
                since.get_or_insert(now);
            }
            let early = since.is_none_or(|since| now.since(since) <= config.monitor);
            if ended_by_itself(task) && early && self.failed.insert(*id) {
                newest = Some(*id);
            }
            true
        });
        let failed = u64::try_from(self.failed.len()).unwrap_or(u64::MAX);
        let limit = self.total.saturating_mul(u64::from(config.max_failure_ppm));
        match config.on_failure {
            FailureAction::Continue => None,
            FailureAction::Pause | FailureAction::Rollback => {
                newest.filter(|_| failed.saturating_mul(1_000_000) > limit)
            }
        }
    }

    /// Releases slots whose new task is running or has exited, after the delay.
    fn finish_slots(&mut self, draft: &mut Draft<'_>, config: UpdateConfig, wake: &mut Wake) {
        let now = draft.now.mono;
        let slots = draft.slots();
        for (key, active) in &mut self.active {
            if let Some(task) = moved(draft, active.task, slots.held.get(key)) {
                active.task = task;
                self.made.insert(task, None);
            }
            // A task that cannot be rescheduled waits for its down node.
            let stays = draft.service().spec.mode.is_global() || !may_move(draft.service());
            let done = draft.task(active.task).is_none_or(|task| {
                let over = task.status.state >= TaskState::Running || !task.is_wanted();
                over || (stays && draft.is_lost(task))
            });
            if !done || active.done.is_some() {
                continue;
            }
            active.done = Some(now);
            self.last_done = now;
            let task = draft.task(active.task);
            if !task.is_some_and(|task| task.is_active() || ended_by_itself(task)) {
                // It was stopped, or is gone, before it could take the old one's place.
                self.taken.remove(key);
            } else if task.is_some_and(|task| task.status.state == TaskState::Running) {
                for id in slots.held.get(key).into_iter().flatten().filter(|id| **id != active.task)
                {
                    draft.want(*id, TaskState::Shutdown);
                }
            }
        }
        self.active.retain(|_, active| match active.done {
            Some(done) if now >= done + config.delay => false,
            Some(done) => {
                wake.at(done + config.delay);
                true
            }
            None => true,
        });
    }

    /// Whether the slot's new task must not replace the old one yet.
    pub(super) fn is_parked(&self, key: SlotKey) -> bool {
        self.parked.contains_key(&key)
    }

    fn has_capacity(&self, config: UpdateConfig) -> bool {
        config.parallelism == 0 || (self.active.len() as u64) < config.parallelism
    }

    /// Resumes parked slots whose new task has a node or is gone, as far as the parallelism allows.
    fn admit_parked(&mut self, draft: &Draft<'_>, config: UpdateConfig, wake: &mut Wake) {
        for (key, id) in self.parked.clone() {
            let task = draft.task(id).filter(|task| task.is_active());
            if task.is_none_or(|task| task.is_assigned() && self.has_capacity(config)) {
                self.parked.remove(&key);
                self.active.insert(key, Active { task: id, done: None });
                // The task may be running or gone already, and then no event follows.
                wake.at(draft.now.mono);
            }
        }
    }

    /// Starts as many slots as the parallelism allows, plus all that have no assigned task.
    fn replace_slots(
        &mut self,
        draft: &mut Draft<'_>,
        config: UpdateConfig,
        outdated: BTreeMap<SlotKey, Vec<TaskId>>,
    ) {
        for (key, ids) in outdated {
            let wanted = || ids.iter().filter_map(|id| draft.task(*id)).filter(|it| it.is_wanted());
            let unplaced = wanted().next().is_some() && !wanted().any(Task::is_assigned);
            if self.taken.contains(&key) || !(unplaced || self.has_capacity(config)) {
                continue;
            }
            self.taken.insert(key);
            // The restart policy or a lost node may have given the slot a current task already.
            let current = |task: &&Task| !draft.is_outdated(task) && !draft.is_lost(task);
            let existing = wanted().rfind(current).map(|task| task.id);
            stop_unless_serving(draft, &ids);
            let task = existing.unwrap_or_else(|| draft.create(key, TaskState::Ready, Span::ZERO));
            self.made.insert(task, None);
            if unplaced {
                self.parked.insert(key, task);
            } else {
                self.active.insert(key, Active { task, done: None });
            }
        }
    }
}

/// Stops the outdated tasks of a slot that are not worth keeping until their successor is prepared.
fn stop_unless_serving(draft: &mut Draft<'_>, slot: &[TaskId]) {
    for id in slot {
        let useless = |task: &Task| draft.is_outdated(task) && !handover::is_serving(draft, task);
        if draft.task(*id).is_some_and(useless) {
            draft.want(*id, TaskState::Shutdown);
        }
    }
}

/// Replaces tasks on nodes that were paused or down during the update. This is not monitored and
/// sets no update status (swarmkit `global.reconcileServicesOneNode`).
fn catch_up(draft: &mut Draft<'_>, outdated: BTreeMap<SlotKey, Vec<TaskId>>) {
    for (key, ids) in outdated {
        let task = ids.last().and_then(|id| draft.task(*id));
        // Keep an old task whose replacement was already tried and failed.
        if task.is_some_and(|task| draft.is_outdated(task)) {
            stop_unless_serving(draft, &ids);
            draft.create(key, TaskState::Ready, Span::ZERO);
        }
    }
}

/// The replacement of a task that was lost or evicted from its node.
fn moved(draft: &Draft<'_>, task: TaskId, slot: Option<&Vec<TaskId>>) -> Option<TaskId> {
    let stays = |task: &Task| ended_by_itself(task) || (task.is_active() && !draft.is_lost(task));
    if draft.task(task).is_some_and(stays) {
        return None;
    }
    let other = |other: &Task| {
        other.id != task && other.is_active() && !draft.is_lost(other) && !draft.is_outdated(other)
    };
    slot?.iter().copied().rfind(|id| draft.task(*id).is_some_and(other))
}

/// Slots with a desired outdated task, or whose last task is outdated and was not replaced. For
/// global services, only on nodes that accept a new task.
fn outdated(draft: &mut Draft<'_>) -> BTreeMap<SlotKey, Vec<TaskId>> {
    let slots = draft.slots();
    let is_outdated = |ids: &[TaskId]| {
        let tasks = || ids.iter().filter_map(|id| draft.task(*id));
        let wanted = || tasks().filter(|task| task.is_wanted());
        if wanted().next().is_some() {
            wanted().any(|task| draft.is_outdated(task))
        } else {
            tasks().next_back().is_some_and(|task| draft.is_outdated(task))
        }
    };
    let outdated = slots.held.iter().filter(|(_, ids)| is_outdated(ids));
    let mut outdated: BTreeMap<_, _> = outdated.map(|(key, ids)| (*key, ids.clone())).collect();
    if !outdated.is_empty() && draft.service().spec.mode == Mode::Global {
        let open: BTreeSet<_> = global::open_nodes(draft).into_iter().map(SlotKey::Node).collect();
        outdated.retain(|key, _| open.contains(key));
    }
    outdated
}

/// Whether the update or rollback is paused.
pub(super) fn is_paused(service: &Service) -> bool {
    let status = service.update_status.as_ref();
    status.is_some_and(|status| match status.state {
        UpdateState::Paused | UpdateState::RollbackPaused => true,
        UpdateState::Updating
        | UpdateState::Completed
        | UpdateState::RollbackStarted
        | UpdateState::RollbackCompleted => false,
    })
}

fn is_under_way(draft: &Draft<'_>) -> bool {
    let status = draft.service().update_status.as_ref();
    status.is_some_and(|status| match status.state {
        UpdateState::Updating | UpdateState::RollbackStarted => true,
        UpdateState::Paused
        | UpdateState::Completed
        | UpdateState::RollbackPaused
        | UpdateState::RollbackCompleted => false,
    })
}

/// The settings of the update or rollback that was started last.
fn current_config(draft: &Draft<'_>) -> UpdateConfig {
    use UpdateState::{RollbackCompleted, RollbackPaused, RollbackStarted};
    let state = draft.service().update_status.as_ref().map(|status| status.state);
    config(draft, matches!(state, Some(RollbackStarted | RollbackPaused | RollbackCompleted)))
}

fn config(draft: &Draft<'_>, back: bool) -> UpdateConfig {
    let spec = &draft.service().spec;
    if back { spec.rollback } else { spec.update }.unwrap_or_default()
}

/// Pauses or rolls back. Returns true if the previous spec was restored.
fn fail(draft: &mut Draft<'_>, config: UpdateConfig, back: bool, task: TaskId) -> bool {
    let because = format!("due to failure or early termination of task {task}");
    let mut hindered = String::new();
    if !back && config.on_failure == FailureAction::Rollback {
        match go_back(draft) {
            Ok(()) => {
                let message = format!("update rolled back {because}");
                set_status(draft, UpdateState::RollbackStarted, message);
                return true;
            }
            Err(error) => hindered = format!("; no rollback: {error}"),
        }
    }
    if back {
        set_status(draft, UpdateState::RollbackPaused, format!("rollback paused {because}"));
    } else {
        set_status(draft, UpdateState::Paused, format!("update paused {because}{hindered}"));
    }
    false
}

/// Restores the previous spec. Fails if there is none, or if something that it needs is no longer
/// available.
fn go_back(draft: &mut Draft<'_>) -> Result<(), String> {
    let service = draft.service();
    let spec = service.previous_spec.clone().ok_or("there is no previous spec")?;
    allocator::check_networks(draft.store, &spec).map_err(|error| error.to_string())?;
    draft.store.check_files(&spec.task.container)?;
    let ports = allocator::ports(draft.store, &spec, service.id, &service.ports);
    let ports = ports.map_err(|error| error.to_string())?;
    let index = draft.index;
    let service = draft.service_mut();
    service.spec = *spec;
    service.previous_spec = None;
    service.ports = ports;
    service.spec_version = index;
    Ok(())
}

fn complete(draft: &mut Draft<'_>, back: bool) {
    let (state, message) = if back {
        (UpdateState::RollbackCompleted, "rollback completed")
    } else {
        (UpdateState::Completed, "update completed")
    };
    set_status(draft, state, message.to_owned());
}

fn set_status(draft: &mut Draft<'_>, state: UpdateState, message: String) {
    let wall = draft.now.wall;
    let service = draft.service_mut();
    let begins = matches!(state, UpdateState::Updating | UpdateState::RollbackStarted);
    let ends = matches!(state, UpdateState::Completed | UpdateState::RollbackCompleted);
    let old = service.update_status.as_ref().and_then(|status| status.started);
    let started = if begins { Some(wall) } else { old };
    let completed = ends.then_some(wall);
    service.update_status = Some(UpdateStatus { state, started, completed, message });
}
