//! Handles tasks whose node is drained, no longer suitable, removed, down or back.
//!
//! * **Drained or unsuitable:** the task is shut down, and its successor waits for that unless the
//!   two may overlap. A drain leaves a task to the move of its volume, if there is one, and a
//!   start-first or single Compose replica to [`handover`].
//! * **Device missing:** the task moves only if another node can run it. Otherwise it waits on its
//!   node, which needs no manager to start it when the device returns.
//! * **Disk full:** a task that is still being prepared moves, if a node with space can run it.
//! * **Removed:** the task is orphaned and replaced immediately. With `on_disconnect=stop`, that
//!   happens only after the worker's lease, because the node may still be running it.
//! * **Paused or Unknown:** nothing changes; the containers still run.
//!
//! **Down:** the task is replaced immediately, but stays desired. If its node returns within
//! [`RETURN_TIMEOUT`] and it still runs, it keeps the slot and the replacement goes. A task without a
//! health check counts as running long before it works, so only the original is known to work.
//! Special cases:
//!
//! * A lost task that is outdated or was never seen to start is shut down immediately.
//! * A running replacement wins over a task that was not running yet, is unhealthy, or was
//!   interrupted, as by a reboot. If the replacement does not run yet, it is withdrawn.
//! * With `on_disconnect=stop`, the replacement is created immediately but starts only after the
//!   worker's lease plus a margin, when the lost task is dead.
//! * A task on the node that holds its volume stays desired, even if outdated. Its replacement
//!   waits for that node and shows why.
//! * A job's task is replaced only after [`JOB_RETURN_TIMEOUT`], because the replacement would repeat
//!   its work. If the replacement loses the slot, it stays in the history.
//! * A global service's task cannot move, so it stays. So does one that a user has stopped on its node.
//! * As in Swarm, a task with restart condition `none` is not replaced, unless its policy has
//!   `on_interruption` ([`final_exit`]).
//!
//! **Invariant** (per slot, after each reconcile): at most one desired, unfinished, up-to-date task
//! is unassigned or on a `Ready` node, and at most one more is on a `Down` or `Unknown` node. An
//! outdated or moving task exists in addition only until its replacement runs.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_base::id::{NodeId, ServiceId, TaskId};
use skep_base::time::{Span, Time};
use skep_model::node::{Availability, Node, NodeState};
use skep_model::service::{Service, UpdateState};
use skep_model::task::{Task, TaskState, TaskStatus};

use super::transaction::{SlotKey, Transaction};
use super::{ServiceState, WakeTime};
use super::{final_exit, handover, moves, placement, restart, update, volumes};
use crate::failover::RETURN_TIMEOUT;
use crate::scheduler;
use crate::scheduler::constraint::satisfies_constraints;
use crate::store::Store;

/// The tasks of a node that has been down this long are orphaned ([`orphan_all`]; swarmkit
/// `dispatcher` defaultNodeDownPeriod).
pub(crate) const ORPHAN_AFTER: Span = Span::from_secs(24 * 3_600);

/// How long a job's task may be on a silent node before the leader gives it up.
pub(super) const JOB_RETURN_TIMEOUT: Span = Span::from_secs(60);

/// Whether a task may stay on its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Eviction {
    Keep,
    /// The node is being drained.
    Drained,
    /// The node no longer meets the task's requirements.
    Unfit,
    /// The node lacks only a device of the task, and waits for it.
    DeviceMissing,
    /// The node was removed.
    NodeRemoved,
}

/// The reachability of a task's node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reachability {
    /// Its node is `Ready`, or it is unassigned.
    Reachable,
    /// Its node is `Unknown`.
    Unknown,
    /// Its node is `Down`.
    Lost,
}

/// A desired, unfinished task of a slot.
#[derive(Clone, Copy, Debug)]
struct ActiveTask {
    id: TaskId,
    reachability: Reachability,
    outdated: bool,
    adopted: bool,
    /// It is running and healthy, and has not been interrupted.
    is_working: bool,
    state: TaskState,
}

/// Evicts tasks from nodes that may no longer run them.
pub(super) fn evict(
    tx: &mut Transaction<'_>,
    service_state: &mut ServiceState,
    wake: &mut WakeTime,
) {
    let slots = tx.slots();
    let is_out_of_contact = |task: &Task| tx.is_lost(task) || is_node_removed(tx, task);
    service_state.down_since.retain(|id, _| tx.task(*id).is_some_and(is_out_of_contact));
    for id in slots.removing.values().flatten() {
        if tx.task(*id).is_some_and(|task| is_node_removed(tx, task)) {
            orphan_after_lease(tx, service_state, wake, *id);
        }
    }
    for (key, ids) in &slots.occupied {
        // One successor, also if both the old and the new task of an update leave.
        let mut successor_delay = None;
        for id in ids {
            let Some(task) = tx.task(*id) else { continue };
            match check_eviction(tx, task) {
                Eviction::Keep if placement::should_leave_full_disk(tx, &slots, *key, *id) => {
                    tx.set_desired(*id, TaskState::Remove);
                    successor_delay = Some(Span::ZERO);
                }
                Eviction::Keep => {}
                Eviction::NodeRemoved => orphan_after_lease(tx, service_state, wake, *id),
                Eviction::Drained => {
                    tx.set_desired(*id, TaskState::Shutdown);
                    successor_delay = Some(Span::ZERO);
                }
                Eviction::DeviceMissing if !placement::has_other_node(tx, &slots, *key, *id) => {}
                Eviction::Unfit | Eviction::DeviceMissing => {
                    let delay = tx.service().spec.task.restart.delay;
                    // It runs until its worker has stopped it.
                    if let Some(task) = tx.edit(*id) {
                        task.status.mark_unfit();
                    }
                    tx.set_desired(*id, TaskState::Shutdown);
                    successor_delay = Some(delay);
                }
            }
        }
        if let Some(delay) = successor_delay {
            create_successor(tx, *key, ids, delay);
        }
    }
}

/// Orphans a task of a removed node, once it no longer keeps a replacement from starting or a
/// standby from taking over.
pub(super) fn orphan_after_lease(
    tx: &mut Transaction<'_>,
    service_state: &mut ServiceState,
    wake: &mut WakeTime,
    id: TaskId,
) {
    // No other node takes the slot of a global task, or of a removed service.
    let is_awaited = tx.task(id).filter(|task| may_hold_lease(task)).is_some_and(|task| {
        task.has_extended_lease() || tx.service_of(task).is_some_and(|it| !it.spec.mode.is_global())
    });
    match is_awaited.then(|| lease_expiry(tx, service_state, id)).flatten() {
        Some(end) if tx.now.mono < end => wake.at(end),
        Some(_) | None => tx.orphan(id),
    }
}

fn may_hold_lease(task: &Task) -> bool {
    task.stops_on_disconnect() && !task.status.state.is_terminal()
}

pub(super) fn is_node_removed(tx: &Transaction<'_>, task: &Task) -> bool {
    let placed = task.status.state >= TaskState::Assigned;
    placed && task.node.is_some_and(|node| tx.store.node(node).is_none())
}

fn check_eviction(tx: &Transaction<'_>, task: &Task) -> Eviction {
    let placed = task.status.state >= TaskState::Assigned;
    let Some(id) = task.node.filter(|_| placed) else { return Eviction::Keep };
    let Some(node) = tx.store.node(id) else { return Eviction::NodeRemoved };
    // Tasks on a down node are replaced instead of evicted.
    if !task.is_active() || tx.node_state(id) == NodeState::Down {
        return Eviction::Keep;
    }
    match node.spec.availability {
        Availability::Drain if moves::delays_drain(tx, task) => Eviction::Keep,
        Availability::Drain if handover::is_leaving(tx, task) => Eviction::Keep,
        Availability::Drain => Eviction::Drained,
        Availability::Pause => Eviction::Keep,
        Availability::Active
            if !meets_constraints(tx, node, task) || !has_capacity(tx, node, task) =>
        {
            Eviction::Unfit
        }
        Availability::Active if scheduler::has_devices(node, &task.spec) => Eviction::Keep,
        Availability::Active if awaits_device(tx, task) => Eviction::DeviceMissing,
        Availability::Active => Eviction::Unfit,
    }
}

/// Whether the task's node lacks one of its devices, and starts the task when the device returns.
pub(super) fn awaits_device(tx: &Transaction<'_>, task: &Task) -> bool {
    let node = task.node.filter(|_| task.is_active() && task.is_assigned());
    node.and_then(|id| tx.store.node(id))
        .is_some_and(|node| !scheduler::has_devices(node, &task.spec))
}

/// Whether a task of the service waits for a device, and so may move when another node changes.
pub(super) fn has_task_without_device(tx: &Transaction<'_>) -> bool {
    let service = tx.service();
    !service.spec.task.container.devices.is_empty()
        && tx.store.tasks_of_service(service.id).any(|task| awaits_device(tx, task))
}

/// Whether the node meets the current constraints, or the task's original ones while an update has
/// yet to replace it.
fn meets_constraints(tx: &Transaction<'_>, node: &Node, task: &Task) -> bool {
    let service = tx.service();
    let state = service.update_status.as_ref().map(|status| status.state);
    let update_finished =
        matches!(state, Some(UpdateState::Completed | UpdateState::RollbackCompleted));
    satisfies_constraints(node, &service.spec.task.placement.constraints)
        || (!update_finished && satisfies_constraints(node, &task.spec.placement.constraints))
}

/// Whether the node can still honor the task's reservations, granted in task id order (swarmkit
/// `constraintenforcer`). Other tasks are scanned only if this one reserves something.
fn has_capacity(tx: &Transaction<'_>, node: &Arc<Node>, task: &Task) -> bool {
    let resources = &task.spec.resources;
    let cpu_and_memory = (resources.reserve_nano_cpus, resources.reserve_memory_bytes);
    let holds_reservation =
        |task: &&Arc<Task>| task.is_active() && !handover::is_standby(tx.store, task);
    let others = || tx.store.tasks_of_node(node.id).filter(holds_reservation);
    let reserves_nothing = cpu_and_memory == (0, 0) && resources.reserve_generic.is_empty();
    reserves_nothing || scheduler::reservations_still_fit(node, others(), task.id)
}

/// Maps the final status that a worker reported to the stored one: a task evicted from an
/// unsuitable node becomes `Rejected`.
#[must_use]
pub(crate) fn final_status(task: &Task, mut reported: TaskStatus) -> TaskStatus {
    if reported.state == TaskState::Shutdown && task.status.is_unfit() {
        reported.state = TaskState::Rejected;
        reported.mark_unfit();
    }
    reported
}

/// Whether the task was evicted from an unsuitable node. Like a drain, this is not a failure of the
/// task.
pub(super) fn was_unfit(task: &Task) -> bool {
    task.status.state == TaskState::Rejected && task.status.is_unfit()
}

/// Creates a successor for an evicted task, unless its slot already has one.
pub(super) fn create_successor(
    tx: &mut Transaction<'_>,
    key: SlotKey,
    ids: &[TaskId],
    delay: Span,
) {
    let service = tx.service();
    let other = |task: &Task| task.is_active() && !tx.is_outdated(task) && !tx.is_lost(task);
    let other = ids.iter().any(|id| tx.task(*id).is_some_and(other));
    if !other && !service.spec.mode.is_global() && restart::may_reschedule(service) {
        tx.create(key, TaskState::Ready, delay);
    }
}

/// Replaces tasks on down nodes, and reduces each slot to one task when the nodes return.
pub(super) fn reconcile_lost(
    tx: &mut Transaction<'_>,
    service_state: &mut ServiceState,
    wake: &mut WakeTime,
) {
    let slots = tx.slots();
    service_state.replaced.retain(|id| tx.task(*id).is_some_and(|task| tx.is_lost(task)));
    for (key, ids) in &slots.occupied {
        if let [id] = ids.as_slice()
            && !tx.task(*id).is_some_and(|task| tx.is_lost(task))
        {
            continue;
        }
        let mut active: Vec<ActiveTask> =
            ids.iter().filter_map(|id| active_task(tx, service_state, *id)).collect();
        if active.len() > 1 {
            stop_redundant(tx, service_state, wake, &active);
            active.retain(|it| tx.task(it.id).is_some_and(Task::is_active));
        }
        let mut lost = active.iter().filter(|it| it.reachability == Reachability::Lost);
        // The replacement of a task with a lease is created at once, and waits for the lease.
        let is_replaceable = |it: &ActiveTask| {
            tx.task(it.id).is_some_and(Task::stops_on_disconnect)
                || !is_awaited_job(tx, service_state, wake, it.id)
        };
        if lost.any(is_replaceable) && !final_exit::ends_slot(tx, ids) {
            replace_lost(tx, service_state, *key, &active);
        }
    }
    let is_away = |id: &TaskId| {
        let node = tx.task(*id).filter(|task| task.is_active()).and_then(|task| task.node);
        node.is_some_and(|node| tx.node_state(node) != NodeState::Ready)
    };
    service_state.return_deadlines.retain(|id, _| is_away(id));
    service_state.interrupted.retain(is_away);
}

/// Whether a job's task on a down node may still be running, and the leader waits for its return.
pub(super) fn is_awaited_job(
    tx: &Transaction<'_>,
    service_state: &mut ServiceState,
    wake: &mut WakeTime,
    id: TaskId,
) -> bool {
    let Some(task) = tx.task(id).filter(|task| may_have_run_job(task)) else { return false };
    let node = task.node.and_then(|node| tx.store.node(node));
    if service_state.interrupted.contains(&id)
        || node.is_none_or(|node| node.spec.availability == Availability::Drain)
    {
        return false;
    }
    let now = tx.now.mono;
    let end = lease_expiry(tx, service_state, id)
        .unwrap_or_else(|| *service_state.down_since.entry(id).or_insert(now) + JOB_RETURN_TIMEOUT);
    if now < end {
        wake.at(end);
    }
    now < end
}

/// Whether this is a job's task that its node was told to start. The report may still be missing.
fn may_have_run_job(task: &Task) -> bool {
    task.is_assigned() && task.desired == TaskState::Complete
}

/// Stops a task that has lost its slot. An unused one leaves no history, unless it is an attempt
/// of a job.
fn withdraw(tx: &mut Transaction<'_>, id: TaskId, is_unused: bool) {
    let is_removed = is_unused && !tx.task(id).is_some_and(may_have_run_job);
    tx.set_desired(id, if is_removed { TaskState::Remove } else { TaskState::Shutdown });
}

fn active_task(
    tx: &Transaction<'_>,
    service_state: &ServiceState,
    id: TaskId,
) -> Option<ActiveTask> {
    let task = tx.task(id).filter(|task| task.is_active())?;
    let placed = task.node.filter(|_| task.status.state >= TaskState::Assigned);
    let reachability = match placed.map(|node| tx.node_state(node)) {
        None | Some(NodeState::Ready) => Reachability::Reachable,
        Some(NodeState::Unknown) => Reachability::Unknown,
        Some(NodeState::Down) => Reachability::Lost,
    };
    // A moving task stops once its replacement runs, as in a start-first update.
    let moves =
        service_state.moving.values().any(|old| *old == id) || handover::is_leaving(tx, task);
    let (outdated, adopted) = (moves || tx.is_outdated(task), task.adopted_from.is_some());
    let state = task.status.state;
    let is_working = state == TaskState::Running
        && !task.status.is_unhealthy()
        && !service_state.interrupted.contains(&id);
    Some(ActiveTask { id, reachability, outdated, adopted, is_working, state })
}

/// The unreachable task among `older` that may still take its slot back from a running replacement.
fn awaited_task(
    tx: &Transaction<'_>,
    service_state: &mut ServiceState,
    wake: &mut WakeTime,
    older: &[ActiveTask],
) -> Option<TaskId> {
    let is_candidate = |it: &&ActiveTask| {
        it.reachability != Reachability::Reachable && it.is_working && !it.outdated
    };
    let task = tx.task(older.iter().rfind(is_candidate)?.id)?;
    let now = tx.now.mono;
    let deadline = *service_state.return_deadlines.entry(task.id).or_insert(now + RETURN_TIMEOUT);
    if task.stops_on_disconnect() || deadline <= now {
        return None;
    }
    wake.at(deadline);
    Some(task.id)
}

/// Stops the redundant tasks of a slot with several desired ones.
fn stop_redundant(
    tx: &mut Transaction<'_>,
    service_state: &mut ServiceState,
    wake: &mut WakeTime,
    active: &[ActiveTask],
) {
    let is_reachable = |it: &&ActiveTask| it.reachability == Reachability::Reachable;
    let is_running = |it: &&ActiveTask| it.state == TaskState::Running;
    let serves = |it: &ActiveTask| is_reachable(&it) && is_running(&it) && !it.outdated;
    // The oldest working task keeps the slot, so a returning task beats its replacement.
    let oldest_working = active.iter().position(|it| serves(it) && it.is_working);
    // The update decides whether an unhealthy task may replace a working one.
    let is_replaced_by_update = |it: &ActiveTask| {
        is_reachable(&it) && it.is_working && tx.task(it.id).is_some_and(|it| tx.is_outdated(it))
    };
    let awaits_update = update::is_in_progress(tx) && active.iter().any(is_replaced_by_update);
    let newest_running = active.iter().rposition(serves).filter(|_| !awaits_update);
    if let Some(index) = oldest_working.or(newest_running) {
        let awaited = awaited_task(tx, service_state, wake, &active[..index]);
        for (position, it) in active.iter().enumerate() {
            if position == index || Some(it.id) == awaited {
                continue;
            }
            // A replacement that was not needed leaves no history. A slot's newest task would
            // otherwise name the wrong node for its data.
            let is_unstarted =
                it.state < TaskState::Starting && it.reachability == Reachability::Reachable;
            let unused = !it.outdated && (is_unstarted || position > index);
            withdraw(tx, it.id, unused);
        }
        return;
    }
    for outdated in [false, true] {
        // Do not wait for an outdated task's node to return.
        let group = || {
            let counts = move |it: &&ActiveTask| {
                it.reachability == Reachability::Reachable
                    || (outdated && it.reachability == Reachability::Unknown)
            };
            active.iter().filter(counts).filter(move |it| it.outdated == outdated)
        };
        // Prefer the returning task to its newer replacement.
        let survivor = group().rfind(|it| is_running(it)).or_else(|| group().find(|it| it.adopted));
        let Some(survivor) = survivor.or_else(|| group().next()) else { continue };
        for it in group().filter(|it| it.id != survivor.id) {
            withdraw(tx, it.id, it.state < TaskState::Starting);
        }
    }
}

/// Creates a replacement for a slot whose task is on a down node.
fn replace_lost(
    tx: &mut Transaction<'_>,
    service_state: &mut ServiceState,
    key: SlotKey,
    active: &[ActiveTask],
) {
    let lost = || active.iter().filter(|it| it.reachability == Reachability::Lost);
    let global = tx.service().spec.mode.is_global();
    let is_stopped = |it: &ActiveTask| {
        !it.outdated && tx.task(it.id).is_some_and(|task| task.status.is_stopped_locally())
    };
    if (!global && !restart::may_reschedule(tx.service())) || lost().any(is_stopped) {
        return;
    }
    // Keep a running task whose data is on the lost node.
    let pinned =
        |active: &ActiveTask| tx.task(active.id).is_some_and(|task| handover::is_serving(tx, task));
    let pinned = lost().rfind(|it| pinned(it)).map(|it| it.id);
    // Also keep the last working task while the new spec is known to fail.
    let paused = update::is_paused(tx.service());
    let retained =
        pinned.or(lost().rfind(|it| paused && it.state == TaskState::Running).map(|it| it.id));
    for it in lost().filter(|it| it.outdated && Some(it.id) != retained) {
        // It would need replacing on return anyway.
        tx.set_desired(it.id, TaskState::Shutdown);
    }
    // A pinned task's replacement can wait through further updates. It must not start on the data
    // with a spec that was superseded or rolled back meanwhile.
    let is_superseded = |it: &&ActiveTask| {
        !global && pinned.is_some() && it.outdated && it.state < TaskState::Assigned
    };
    for it in active.iter().filter(is_superseded) {
        tx.set_desired(it.id, TaskState::Remove);
    }
    let has_up_to_date = lost().any(|it| !it.outdated);
    let served = active
        .iter()
        .filter(|it| !is_superseded(it))
        .any(|it| it.reachability != Reachability::Lost && !(it.outdated && has_up_to_date));
    // Once a replacement was created, the restart policy governs it. A pinned task's replacement
    // has never run, so it is exempt.
    let replaced = pinned.is_none() && lost().all(|it| service_state.replaced.contains(&it.id));
    if global || served || replaced {
        return;
    }
    // Keep the newest started task in case its node returns soon.
    let survivor = lost().rfind(|it| it.state >= TaskState::Starting && !it.outdated);
    let survivor = retained.or(survivor.map(|it| it.id));
    for it in lost().filter(|it| Some(it.id) != survivor) {
        tx.set_desired(it.id, TaskState::Shutdown);
    }
    service_state.replaced.extend(lost().map(|it| it.id));
    tx.create(key, TaskState::Ready, Span::ZERO);
}

/// When the worker has certainly stopped a lost task; `None` if it keeps the task running.
fn lease_expiry(
    tx: &Transaction<'_>,
    service_state: &mut ServiceState,
    id: TaskId,
) -> Option<Time> {
    let task = tx.task(id)?;
    let lease = task.lease()?;
    let first = *service_state.down_since.entry(id).or_insert(tx.now.mono);
    let last_contact = task.node.and_then(|node| tx.last_contact(node)).unwrap_or(first);
    Some(last_contact + lease.dead_after())
}

/// What a successor must wait for before it starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StartBlocker {
    /// Nothing runs in the slot.
    Nothing,
    /// A previous task is stopping.
    Stopping {
        /// Wait without a timeout: it must never overlap with its successor.
        exclusive: bool,
    },
    /// The lost worker's lease ends at this time.
    Lease(Time),
}

/// Checks whether a previous task may still be running in the slot.
pub(super) fn start_blocker(
    tx: &Transaction<'_>,
    service_state: &mut ServiceState,
    ids: &[TaskId],
) -> StartBlocker {
    let mut blocker = StartBlocker::Nothing;
    for id in ids {
        let Some(task) = tx.task(*id) else { continue };
        let live = task.status.state >= TaskState::Assigned && !task.status.state.is_terminal();
        let exclusive = task.stops_on_disconnect();
        let lost = tx.is_lost(task);
        let not_ready = task.node.is_some_and(|node| tx.node_state(node) != NodeState::Ready);
        if live && not_ready && volumes::is_on_claimed_node(tx, task) {
            // The successor needs the same node, where this task may still be writing.
            return StartBlocker::Stopping { exclusive: true };
        }
        // A desired exclusive task is replaced only once it is certainly dead. That includes a task
        // on a `Ready` node, whose replacement is not withdrawn while its own node is `Unknown`.
        let keeps_slot = exclusive && (lost || !tx.is_outdated(task));
        if !live || (task.should_run() && !keeps_slot) {
            continue;
        }
        if !lost {
            let other = matches!(blocker, StartBlocker::Stopping { exclusive: true });
            blocker = StartBlocker::Stopping { exclusive: exclusive || other };
        } else if let Some(end) = lease_expiry(tx, service_state, *id)
            && tx.now.mono < end
        {
            match blocker {
                StartBlocker::Stopping { .. } => {}
                StartBlocker::Nothing => blocker = StartBlocker::Lease(end),
                StartBlocker::Lease(other) => blocker = StartBlocker::Lease(end.max(other)),
            }
        }
    }
    blocker
}

/// Shuts down lost tasks that their workers must have stopped by now, so that a successor may run.
pub(super) fn shut_down_expired(tx: &mut Transaction<'_>, ids: &[TaskId]) {
    let is_dead = |task: &Task| tx.is_lost(task) && task.stops_on_disconnect() && task.should_run();
    let dead: Vec<TaskId> =
        ids.iter().copied().filter(|id| tx.task(*id).is_some_and(is_dead)).collect();
    for id in dead {
        tx.set_desired(id, TaskState::Shutdown);
    }
}

/// Starts moving a task to a better node: creates a second task, and stops the first when it runs.
/// The move is cancelled if the new task fails, is lost or finds no other node. Moves are held in
/// memory only, so a new leader cancels them.
///
/// Returns false and does nothing during an update, or if the task is not running or must not run
/// twice.
pub(crate) fn move_task(
    tx: &mut Transaction<'_>,
    service: &Service,
    service_state: &mut ServiceState,
    id: TaskId,
) -> bool {
    tx.set_service(service.clone());
    let slots = tx.slots();
    let slot = slots.occupied.iter().find(|(_, ids)| ids.contains(&id));
    let Some((key, ids)) = slot.filter(|_| service_state.update.is_none()) else { return false };
    let mode = service.spec.mode;
    let is_movable = |task: &Task| {
        let is_running = task.is_active() && task.status.state == TaskState::Running;
        is_running && !task.stops_on_disconnect() && !tx.is_outdated(task)
    };
    let active = ids.iter().filter(|id| tx.task(**id).is_some_and(Task::is_active)).count();
    if mode.is_global() || mode.is_job() || active > 1 || !tx.task(id).is_some_and(is_movable) {
        return false;
    }
    let new = tx.create(*key, TaskState::Running, Span::ZERO);
    service_state.moving.insert(new, id);
    true
}

/// Cancels moves that failed.
pub(super) fn cancel_failed_moves(tx: &mut Transaction<'_>, service_state: &mut ServiceState) {
    service_state.moving.retain(|new, old| {
        let Some(task) = tx.task(*new).filter(|task| task.is_active()) else { return false };
        let Some(old_task) = tx.task(*old).filter(|task| task.is_active()) else { return false };
        let is_uncommitted = tx.store.task(*new).is_none();
        // A task created in this transaction is not scheduled yet.
        let unplaced = is_uncommitted && task.status.state == TaskState::New;
        let unschedulable = task.status.state < TaskState::Assigned && !unplaced;
        if unschedulable || (task.node.is_some() && task.node == old_task.node) || tx.is_lost(task)
        {
            if is_uncommitted {
                tx.remove(*new);
            } else {
                tx.set_desired(*new, TaskState::Remove);
            }
            return false;
        }
        true
    });
}

/// Orphans the tasks of a removed or long-down node and releases their addresses. Global tasks that
/// only wait for the node hold nothing there. A task whose data is on a node that may still return
/// is kept, because nothing can replace it. A removed node's leased tasks are left to [`evict`].
pub(crate) fn orphan_all(tx: &mut Transaction<'_>, node: NodeId) {
    let placed = |task: &&Arc<Task>| task.status.state >= TaskState::Assigned;
    let member = tx.store.node(node).is_some();
    let retained = |task: &Task| {
        if member {
            task.is_active() && volumes::is_on_claimed_node(tx, task)
        } else {
            may_hold_lease(task)
        }
    };
    let on_node = tx.store.tasks_of_node(node).filter(placed).filter(|task| !retained(task));
    let ids: Vec<TaskId> = on_node.map(|task| task.id).collect();
    for id in ids {
        tx.orphan(id);
    }
}

/// The services affected by a node change: those with a task on it, and global ones. The caller
/// adds services with waiting tasks.
#[must_use]
pub(crate) fn affected_services(store: &Store, node: NodeId) -> BTreeSet<ServiceId> {
    let global = store.services().filter(|service| service.spec.mode.is_global());
    let on_node = store.tasks_of_node(node).map(|task| task.service);
    on_node.chain(global.map(|service| service.id)).collect()
}
