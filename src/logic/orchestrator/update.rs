//! Rolling updates and rollbacks: replaces outdated slots a few at a time and monitors the new
//! tasks (swarmkit `orchestrator/update`).
//!
//! Outdated slots are derived from the store each time. Only the slots in progress and the new
//! tasks' start times are held in memory, so a new leader restarts the monitor period. [`handover`]
//! decides when a slot's old task stops.
//!
//! A slot whose new task finds no node is parked, and does not count toward the parallelism.

use std::collections::{BTreeMap, BTreeSet};

use skep_base::id::TaskId;
use skep_base::time::{Span, Time};
use skep_model::problem::Problem;
use skep_model::service::{
    FailureAction, Mode, OnDisconnect, Service, UpdateConfig, UpdateOrder, UpdateState,
    UpdateStatus,
};
use skep_model::task::{Task, TaskState};

use super::restart::{exited_on_its_own, may_reschedule};
use super::transaction::{SlotKey, Transaction};
use super::{WakeTime, global, handover, rollout};
use crate::allocator;
use crate::data::exclusive_volume;

/// Added to the delay when that is at least as long as the monitor period.
const MONITOR_MARGIN: Span = Span::from_secs(1);

/// An update in progress.
#[derive(Clone, Debug)]
pub(super) struct RollingUpdate {
    spec_version: u64,
    /// Number of slots that were outdated at the start.
    total: u64,
    /// Slots being replaced.
    active: BTreeMap<SlotKey, ActiveSlot>,
    /// Slots whose new task has no node, or got one and waits for its turn. They do not count toward
    /// the parallelism, so they block no other slot.
    parked: BTreeMap<SlotKey, TaskId>,
    /// Slots already started; each is updated only once.
    started_slots: BTreeSet<SlotKey>,
    /// The new tasks, and when each started running.
    new_tasks: BTreeMap<TaskId, Option<Time>>,
    failed: BTreeSet<TaskId>,
    /// When the last slot was done.
    last_done: Time,
    /// The old tasks' `force_update`, if the update only restarts them. The previous spec is then an
    /// older definition, to which a failure must not roll back.
    restarted_from: Option<u64>,
}

/// A slot being replaced.
#[derive(Clone, Copy, Debug)]
struct ActiveSlot {
    task: TaskId,
    done_at: Option<Time>,
}

/// The result of [`advance`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    /// The service's spec is unchanged.
    SameSpec,
    /// The update failed and the previous spec was restored. The next call starts the rollback.
    RolledBack,
}

/// Advances the service's update, if any.
pub(super) fn advance(
    tx: &mut Transaction<'_>,
    update: &mut Option<RollingUpdate>,
    wake: &mut WakeTime,
) -> Progress {
    let state = tx.service().update_status.as_ref().map(|status| status.state);
    let is_rollback = match state {
        Some(UpdateState::Paused | UpdateState::RollbackPaused) => {
            *update = None;
            return Progress::SameSpec;
        }
        Some(UpdateState::RollbackStarted) => true,
        Some(UpdateState::Updating | UpdateState::Completed | UpdateState::RollbackCompleted)
        | None => false,
    };
    let config = config(tx, is_rollback);
    update.take_if(|update| update.spec_version != tx.service().spec_version);
    let outdated_ids = outdated_slots(tx);
    let in_progress = matches!(state, Some(UpdateState::Updating | UpdateState::RollbackStarted));
    if update.is_none() {
        if outdated_ids.is_empty() {
            if in_progress {
                complete(tx, is_rollback);
            }
            return Progress::SameSpec;
        }
        if state.is_some() && !in_progress {
            if tx.service().spec.mode.is_global() {
                catch_up(tx, outdated_ids);
            }
            return Progress::SameSpec;
        }
        *update = Some(RollingUpdate::new(tx, &outdated_ids));
        if !in_progress {
            set_status(tx, UpdateState::Updating, "update in progress".to_owned());
        }
    } else if !in_progress {
        // An unrelated write cleared the status, but the update continues.
        set_status(tx, UpdateState::Updating, "update in progress".to_owned());
    }
    let Some(current) = update else { return Progress::SameSpec };
    if let Some(task) = current.monitor(tx, config) {
        let restarted_from = current.restarted_from;
        *update = None;
        return handle_failure(tx, config, is_rollback, task, restarted_from);
    }
    current.finish_slots(tx, config, wake);
    current.admit_parked(tx, config, wake);
    let blocked = current.parked.keys().any(|key| outdated_ids.contains_key(key));
    current.replace_slots(tx, config, outdated_ids);
    // A slot without an old task and without a node keeps the update open only if all are like that.
    let untested = !current.parked.is_empty() && current.parked.len() == tx.slots().occupied.len();
    if current.active.is_empty() && !blocked && !untested {
        let monitor_period = if config.delay >= config.monitor {
            config.delay + MONITOR_MARGIN
        } else {
            config.monitor
        };
        let end = current.last_done + monitor_period;
        if tx.now.mono >= end {
            *update = None;
            complete(tx, is_rollback);
        } else {
            wake.at(end);
        }
    }
    Progress::SameSpec
}

/// Parks the slots whose new task found no node, and admits parked ones that found one. To be called
/// after tasks were placed.
pub(super) fn park_unplaced(
    tx: &mut Transaction<'_>,
    update: Option<&mut RollingUpdate>,
    wake: &mut WakeTime,
) {
    let Some(update) = update else { return };
    let RollingUpdate { active, parked, .. } = update;
    active.retain(|key, active| {
        let unplaced = |task: &Task| task.should_run() && !task.is_assigned();
        if !tx.task(active.task).is_some_and(unplaced) {
            return true;
        }
        parked.insert(*key, active.task);
        // Another slot can take its turn.
        wake.at(tx.now.mono);
        false
    });
    update.admit_parked(tx, current_config(tx), wake);
}

/// Whether a new task may run beside the one that it replaces. It must not if it is exclusive, or
/// if both would write to a volume that allows one writer.
pub(super) fn starts_first(tx: &Transaction<'_>) -> bool {
    let spec = &tx.service().spec;
    current_config(tx).order == UpdateOrder::StartFirst
        && spec.task.on_disconnect != OnDisconnect::Stop
        && exclusive_volume(&spec.task, spec.mode).is_none()
        && !spec.task.excludes_overlap()
        && !super::volumes::has_image_volumes(tx)
}

impl RollingUpdate {
    /// Starts an update, or resumes a previous leader's. When resuming, slots whose new task is not
    /// running yet count as in progress.
    fn new(tx: &mut Transaction<'_>, outdated: &BTreeMap<SlotKey, Vec<TaskId>>) -> Self {
        let mut update = Self {
            spec_version: tx.service().spec_version,
            total: 0,
            active: BTreeMap::new(),
            parked: BTreeMap::new(),
            started_slots: BTreeSet::new(),
            new_tasks: BTreeMap::new(),
            failed: BTreeSet::new(),
            last_done: tx.now.mono,
            restarted_from: restarted_from(tx, outdated),
        };
        let slots = tx.slots();
        let is_starting = |task: &&Task| {
            task.should_run() && task.status.state < TaskState::Running && !tx.is_outdated(task)
        };
        let mut total = outdated.len().max(1);
        let is_resumed = is_in_progress(tx);
        for (key, ids) in slots.occupied.iter().filter(|(_, ids)| is_resumed && ids.len() > 1) {
            let tasks = || ids.iter().filter_map(|id| tx.task(*id));
            if let Some(task) = tasks().find(is_starting) {
                update.new_tasks.insert(task.id, None);
                if task.desired < TaskState::Running {
                    update.parked.insert(*key, task.id);
                } else {
                    update.active.insert(*key, ActiveSlot { task: task.id, done_at: None });
                }
                update.started_slots.insert(*key);
                total += 1;
            } else if tasks().any(|task| tx.is_outdated(task))
                && tasks().next_back().is_some_and(|task| !tx.is_outdated(task))
            {
                // Replaced before.
                total += 1;
            }
        }
        update.total = u64::try_from(total).unwrap_or(u64::MAX);
        update
    }

    /// Monitors the new tasks. Returns a failed one if the failure ratio is exceeded.
    fn monitor(&mut self, tx: &mut Transaction<'_>, config: UpdateConfig) -> Option<TaskId> {
        let now = tx.now.mono;
        // Pausing the update of an only replica would protect nothing.
        let requires_health = config.on_failure == FailureAction::Rollback
            || tx.slots().occupied.len() > 1
            || rollout::is_supervised(tx);
        let mut newest = None;
        self.new_tasks.retain(|id, since| {
            let Some(task) = tx.task(*id) else { return false };
            if task.status.state == TaskState::Running {
                since.get_or_insert(now);
            }
            let in_monitor_period = since.is_none_or(|since| now.since(since) <= config.monitor);
            let has_failed =
                exited_on_its_own(task) || (requires_health && task.status.is_unhealthy());
            if has_failed && in_monitor_period && self.failed.insert(*id) {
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
    fn finish_slots(
        &mut self,
        tx: &mut Transaction<'_>,
        config: UpdateConfig,
        wake: &mut WakeTime,
    ) {
        let now = tx.now.mono;
        let slots = tx.slots();
        for (key, active) in &mut self.active {
            if let Some(task) = rescheduled_task(tx, active.task, slots.occupied.get(key)) {
                active.task = task;
                self.new_tasks.insert(task, None);
            }
            // A task that cannot be rescheduled waits for its down node.
            let stays_on_node = tx.service().spec.mode.is_global() || !may_reschedule(tx.service());
            let done = tx.task(active.task).is_none_or(|task| {
                let finished = task.status.state >= TaskState::Running || !task.should_run();
                finished || (stays_on_node && tx.is_lost(task))
            });
            if !done || active.done_at.is_some() {
                continue;
            }
            active.done_at = Some(now);
            self.last_done = now;
            let task = tx.task(active.task);
            if !task.is_some_and(|task| task.is_active() || exited_on_its_own(task)) {
                // It was stopped, or is gone, before it could take the old one's place.
                self.started_slots.remove(key);
            } else if task.is_some_and(|task| task.status.state == TaskState::Running) {
                for id in
                    slots.occupied.get(key).into_iter().flatten().filter(|id| **id != active.task)
                {
                    tx.set_desired(*id, TaskState::Shutdown);
                }
            }
        }
        self.active.retain(|_, active| match active.done_at {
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
    fn admit_parked(&mut self, tx: &Transaction<'_>, config: UpdateConfig, wake: &mut WakeTime) {
        for (key, id) in self.parked.clone() {
            let task = tx.task(id).filter(|task| task.is_active());
            if task.is_none_or(|task| task.is_assigned() && self.has_capacity(config)) {
                self.parked.remove(&key);
                self.active.insert(key, ActiveSlot { task: id, done_at: None });
                // The task may be running or gone already, and then no event follows.
                wake.at(tx.now.mono);
            }
        }
    }

    /// Starts as many slots as the parallelism allows, plus all that have no assigned task.
    fn replace_slots(
        &mut self,
        tx: &mut Transaction<'_>,
        config: UpdateConfig,
        outdated_ids: BTreeMap<SlotKey, Vec<TaskId>>,
    ) {
        for (key, ids) in outdated_ids {
            let desired = || ids.iter().filter_map(|id| tx.task(*id)).filter(|it| it.should_run());
            let unplaced = desired().next().is_some() && !desired().any(Task::is_assigned);
            if self.started_slots.contains(&key) || !(unplaced || self.has_capacity(config)) {
                continue;
            }
            self.started_slots.insert(key);
            // The restart policy or a lost node may have given the slot a current task already.
            let current = |task: &&Task| !tx.is_outdated(task) && !tx.is_lost(task);
            let existing = desired().rfind(current).map(|task| task.id);
            stop_unless_serving(tx, &ids);
            let task = existing.unwrap_or_else(|| tx.create(key, TaskState::Ready, Span::ZERO));
            self.new_tasks.insert(task, None);
            if unplaced {
                self.parked.insert(key, task);
            } else {
                self.active.insert(key, ActiveSlot { task, done_at: None });
            }
        }
    }
}

/// See [`RollingUpdate::restarted_from`].
fn restarted_from(tx: &Transaction<'_>, outdated: &BTreeMap<SlotKey, Vec<TaskId>>) -> Option<u64> {
    let mut force_update = None;
    for ids in outdated.values() {
        let old = ids.iter().filter_map(|id| tx.task(*id)).filter(|task| tx.is_outdated(task));
        let task = old.max_by_key(|task| task.should_run())?;
        force_update = Some(task.awaits_restart(tx.service()).then_some(task.spec.force_update)?);
    }
    force_update
}

/// Stops the outdated tasks of a slot that are not worth keeping until their successor is prepared.
fn stop_unless_serving(tx: &mut Transaction<'_>, slot: &[TaskId]) {
    for id in slot {
        let should_stop = |task: &Task| tx.is_outdated(task) && !handover::is_serving(tx, task);
        if tx.task(*id).is_some_and(should_stop) {
            tx.set_desired(*id, TaskState::Shutdown);
        }
    }
}

/// Replaces tasks on nodes that were paused or down during the update. This is not monitored and
/// sets no update status (swarmkit `global.reconcileServicesOneNode`).
fn catch_up(tx: &mut Transaction<'_>, outdated_ids: BTreeMap<SlotKey, Vec<TaskId>>) {
    for (key, ids) in outdated_ids {
        let task = ids.last().and_then(|id| tx.task(*id));
        // Keep an old task whose replacement was already tried and failed.
        if task.is_some_and(|task| tx.is_outdated(task)) {
            stop_unless_serving(tx, &ids);
            tx.create(key, TaskState::Ready, Span::ZERO);
        }
    }
}

/// The replacement of a task that was lost or evicted from its node.
fn rescheduled_task(
    tx: &Transaction<'_>,
    task: TaskId,
    slot: Option<&Vec<TaskId>>,
) -> Option<TaskId> {
    let stays_on_node =
        |task: &Task| exited_on_its_own(task) || (task.is_active() && !tx.is_lost(task));
    if tx.task(task).is_some_and(stays_on_node) {
        return None;
    }
    let other = |other: &Task| {
        other.id != task && other.is_active() && !tx.is_lost(other) && !tx.is_outdated(other)
    };
    slot?.iter().copied().rfind(|id| tx.task(*id).is_some_and(other))
}

/// Slots with a desired outdated task, or whose last task is outdated and was not replaced. For
/// global services, only on nodes that accept a new task.
fn outdated_slots(tx: &mut Transaction<'_>) -> BTreeMap<SlotKey, Vec<TaskId>> {
    let slots = tx.slots();
    let is_outdated = |ids: &[TaskId]| {
        let tasks = || ids.iter().filter_map(|id| tx.task(*id));
        let desired = || tasks().filter(|task| task.should_run());
        if desired().next().is_some() {
            desired().any(|task| tx.is_outdated(task))
        } else {
            tasks().next_back().is_some_and(|task| tx.is_outdated(task))
        }
    };
    let outdated_ids = slots.occupied.iter().filter(|(_, ids)| is_outdated(ids));
    let mut outdated_ids: BTreeMap<_, _> =
        outdated_ids.map(|(key, ids)| (*key, ids.clone())).collect();
    if !outdated_ids.is_empty() && tx.service().spec.mode == Mode::Global {
        let schedulable: BTreeSet<_> =
            global::schedulable_nodes(tx).into_iter().map(SlotKey::Node).collect();
        outdated_ids.retain(|key, _| schedulable.contains(key));
    }
    outdated_ids
}

/// Whether the update or rollback is paused.
pub(super) fn is_paused(service: &Service) -> bool {
    let status = service.update_status.as_ref();
    status.is_some_and(|it| matches!(it.state, UpdateState::Paused | UpdateState::RollbackPaused))
}

pub(super) fn is_in_progress(tx: &Transaction<'_>) -> bool {
    let status = tx.service().update_status.as_ref();
    status
        .is_some_and(|it| matches!(it.state, UpdateState::Updating | UpdateState::RollbackStarted))
}

/// The settings of the update or rollback that was started last.
fn current_config(tx: &Transaction<'_>) -> UpdateConfig {
    use UpdateState::{RollbackCompleted, RollbackPaused, RollbackStarted};
    let state = tx.service().update_status.as_ref().map(|status| status.state);
    config(tx, matches!(state, Some(RollbackStarted | RollbackPaused | RollbackCompleted)))
}

fn config(tx: &Transaction<'_>, is_rollback: bool) -> UpdateConfig {
    let spec = &tx.service().spec;
    if is_rollback { spec.rollback } else { spec.update }.unwrap_or_default()
}

/// Pauses or rolls back.
fn handle_failure(
    tx: &mut Transaction<'_>,
    config: UpdateConfig,
    is_rollback: bool,
    task: TaskId,
    restarted_from: Option<u64>,
) -> Progress {
    let cause = format!("due to failure or early termination of task {task}");
    let mut rollback_error = String::new();
    if !is_rollback && !rollout::is_supervised(tx) && config.on_failure == FailureAction::Rollback {
        match restore_previous_spec(tx, restarted_from) {
            Ok(()) => {
                let message = format!("update rolled back {cause}");
                set_failure(tx, UpdateState::RollbackStarted, message, task);
                return Progress::RolledBack;
            }
            Err(error) => rollback_error = format!("; no rollback: {error}"),
        }
    }
    if is_rollback {
        set_failure(tx, UpdateState::RollbackPaused, format!("rollback paused {cause}"), task);
    } else {
        set_failure(
            tx,
            UpdateState::Paused,
            format!("update paused {cause}{rollback_error}"),
            task,
        );
    }
    Progress::SameSpec
}

/// Restores the previous spec. Fails if there is none, or if something that it needs is no longer
/// available.
fn restore_previous_spec(
    tx: &mut Transaction<'_>,
    restarted_from: Option<u64>,
) -> Result<(), Problem> {
    let index = tx.index;
    if let Some(force_update) = restarted_from {
        let service = tx.service_mut();
        (service.spec.task.force_update, service.spec_version) = (force_update, index);
        return Ok(());
    }
    let service = tx.service();
    let spec = service.rollback_target().ok_or("there is no previous spec")?;
    allocator::check_networks(tx.store, &spec).map_err(|error| error.to_string())?;
    let store = tx.store;
    allocator::fixed::check(
        &spec,
        &mut store.networks(),
        &mut store.services(),
        &mut store.tasks(),
    )?;
    tx.store.check_files(&spec.task.container)?;
    let ports = allocator::ports(tx.store, &spec, service.id, &service.ports);
    let ports = ports.map_err(|error| error.to_string())?;
    if let Some(other) = allocator::displaced(tx.store, service.id, &ports).next() {
        return Err(Problem::new(format!(
            "service {} publishes one of its ports",
            other.spec.name
        )));
    }
    let service = tx.service_mut();
    service.vips = allocator::fixed::vips_after_update(service, &spec);
    service.spec = spec;
    service.previous_spec = None;
    service.ports = ports;
    service.spec_version = index;
    Ok(())
}

fn complete(tx: &mut Transaction<'_>, is_rollback: bool) {
    let (state, message) = if is_rollback {
        (UpdateState::RollbackCompleted, "rollback completed")
    } else {
        (UpdateState::Completed, "update completed")
    };
    set_status(tx, state, message.to_owned());
}

fn set_status(tx: &mut Transaction<'_>, state: UpdateState, message: String) {
    let wall = tx.now.wall;
    let service = tx.service_mut();
    let is_start = matches!(state, UpdateState::Updating | UpdateState::RollbackStarted);
    let is_finish = matches!(state, UpdateState::Completed | UpdateState::RollbackCompleted);
    let old = service.update_status.as_ref().and_then(|status| status.started);
    let started = if is_start { Some(wall) } else { old };
    let completed = is_finish.then_some(wall);
    service.update_status =
        Some(UpdateStatus { state, started, completed, message, ..UpdateStatus::default() });
}

fn set_failure(tx: &mut Transaction<'_>, state: UpdateState, message: String, task: TaskId) {
    set_status(tx, state, message);
    if let Some(status) = &mut tx.service_mut().update_status {
        status.failed_task = Some(task);
    }
}
