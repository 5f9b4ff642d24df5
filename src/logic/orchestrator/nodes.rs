//! Handles tasks whose node is drained, no longer suitable, removed, down or back.
//!
//! * **Drained or unsuitable:** the task is shut down, and its successor waits for that.
//! * **Removed:** the task is orphaned and replaced immediately.
//! * **Paused or Unknown:** nothing changes; the containers still run.
//!
//! **Down:** the task is replaced immediately, but stays desired while it may be running and its
//! replacement is not. If the replacement starts first, the lost task stops when its node returns.
//! If the node returns first, the replacement is withdrawn. Special cases:
//!
//! * A lost task that is outdated or was never seen to start is shut down immediately.
//! * With `on_disconnect=stop`, the replacement is created immediately but starts only after the
//!   worker's lease plus a margin, when the lost task is dead.
//! * A task on the node that holds its volume stays desired, even if outdated. Its replacement
//!   waits for that node and shows why.
//! * A global service's task cannot move, so it stays.
//! * As in Swarm, a task with restart condition `none` is not replaced.
//!
//! **Invariant** (per slot, after each reconcile): at most one desired, unfinished, up-to-date task
//! is unassigned or on a `Ready` node, and at most one more is on a `Down` or `Unknown` node. An
//! outdated or moving task exists in addition only until its replacement runs.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::Memory;
use super::draft::{Draft, SlotKey, fulfils};
use super::{handover, restart, update, volumes};
use crate::base::id::{NodeId, ServiceId, TaskId};
use crate::base::time::{Span, Time};
use crate::logic::scheduler;
use crate::logic::store::Store;
use crate::model::node::{Availability, Node, NodeState};
use crate::model::service::{OnDisconnect, Service, UpdateState};
use crate::model::task::{LEASE, LEASE_MARGIN, Task, TaskState, TaskStatus};

/// The tasks of a node that has been down this long are orphaned ([`orphan_all`]; swarmkit
/// `dispatcher` defaultNodeDownPeriod).
pub const ORPHAN_AFTER: Span = Span::from_secs(24 * 3_600);

/// Status message of a task whose node no longer meets its requirements.
const MESSAGE_UNFIT: &str = "task rejected by constraint enforcer";

/// The matching status error.
const ERR_UNFIT: &str = "assigned node no longer meets constraints";

/// Whether a task may stay on its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Stays,
    /// The node is being drained.
    Drained,
    /// The node no longer meets the task's requirements.
    Unfit,
    /// The node was removed.
    Gone,
}

/// The reachability of a task's node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum At {
    /// Its node is `Ready`, or it is unassigned.
    Here,
    /// Its node is `Unknown`.
    Unsure,
    /// Its node is `Down`.
    Lost,
}

/// A desired, unfinished task of a slot.
#[derive(Clone, Copy, Debug)]
struct Held {
    id: TaskId,
    at: At,
    outdated: bool,
    adopted: bool,
    state: TaskState,
}

/// Evicts tasks from nodes that may no longer run them.
pub(super) fn leave(draft: &mut Draft<'_>) {
    let slots = draft.slots();
    for id in slots.leaving.values().flatten() {
        if draft.task(*id).is_some_and(|task| is_gone(draft, task)) {
            draft.orphan(*id);
        }
    }
    for (key, ids) in &slots.held {
        // One successor, also if both the old and the new task of an update leave.
        let mut successor_delay = None;
        for id in ids {
            let Some(task) = draft.task(*id) else { continue };
            match verdict(draft, task) {
                Verdict::Stays => {}
                Verdict::Gone => draft.orphan(*id),
                Verdict::Drained => {
                    draft.want(*id, TaskState::Shutdown);
                    successor_delay = Some(Span::ZERO);
                }
                Verdict::Unfit => {
                    let delay = draft.service().spec.task.restart.delay;
                    // It runs until its worker has stopped it.
                    if let Some(task) = draft.edit(*id) {
                        MESSAGE_UNFIT.clone_into(&mut task.status.message);
                        ERR_UNFIT.clone_into(&mut task.status.err);
                    }
                    draft.want(*id, TaskState::Shutdown);
                    successor_delay = Some(delay);
                }
            }
        }
        if let Some(delay) = successor_delay {
            succeed(draft, *key, ids, delay);
        }
    }
}

pub(super) fn is_gone(draft: &Draft<'_>, task: &Task) -> bool {
    let placed = task.status.state >= TaskState::Assigned;
    placed && task.node.is_some_and(|node| draft.store.node(node).is_none())
}

fn verdict(draft: &Draft<'_>, task: &Task) -> Verdict {
    let placed = task.status.state >= TaskState::Assigned;
    let Some(id) = task.node.filter(|_| placed) else { return Verdict::Stays };
    let Some(node) = draft.store.node(id) else { return Verdict::Gone };
    // Tasks on a down node are replaced instead of evicted.
    if !task.is_active() || draft.state(id) == NodeState::Down {
        return Verdict::Stays;
    }
    match node.spec.availability {
        Availability::Drain => Verdict::Drained,
        Availability::Pause => Verdict::Stays,
        Availability::Active
            if constraints_hold(draft, node, task)
                && scheduler::devices_there(node, &task.spec)
                && has_room(draft, node, task) =>
        {
            Verdict::Stays
        }
        Availability::Active => Verdict::Unfit,
    }
}

/// Whether the node meets the current constraints, or the task's original ones while an update has
/// yet to replace it.
fn constraints_hold(draft: &Draft<'_>, node: &Node, task: &Task) -> bool {
    let service = draft.service();
    let state = service.update_status.as_ref().map(|status| status.state);
    let over = matches!(state, Some(UpdateState::Completed | UpdateState::RollbackCompleted));
    fulfils(node, &service.spec.task.placement.constraints)
        || (!over && fulfils(node, &task.spec.placement.constraints))
}

/// Whether the node can still honor the task's reservations, granted in task id order (swarmkit
/// `constraintenforcer`). Other tasks are scanned only if this one reserves something.
fn has_room(draft: &Draft<'_>, node: &Arc<Node>, task: &Task) -> bool {
    let resources = &task.spec.resources;
    let power = (resources.reserve_nano_cpus, resources.reserve_memory_bytes);
    let holds = |task: &&Arc<Task>| task.is_active() && !handover::is_standby(draft.store, task);
    let others = || draft.store.tasks_of_node(node.id).filter(holds);
    let nothing = power == (0, 0) && resources.reserve_generic.is_empty();
    nothing || scheduler::still_has(node, others(), task.id)
}

/// Maps the final status that a worker reported to the stored one: a task evicted from an
/// unsuitable node becomes `Rejected`.
#[must_use]
pub fn ended(task: &Task, told: TaskStatus) -> TaskStatus {
    if told.state != TaskState::Shutdown || task.status.err != ERR_UNFIT {
        return told;
    }
    let (message, err) = (MESSAGE_UNFIT.to_owned(), ERR_UNFIT.to_owned());
    TaskStatus { state: TaskState::Rejected, message, err, ..told }
}

/// Whether the task was evicted from an unsuitable node. Like a drain, this is not a failure of the
/// task.
pub(super) fn was_unfit(task: &Task) -> bool {
    task.status.state == TaskState::Rejected && task.status.err == ERR_UNFIT
}

/// Creates a successor for an evicted task, unless its slot already has one.
pub(super) fn succeed(draft: &mut Draft<'_>, key: SlotKey, ids: &[TaskId], delay: Span) {
    let service = draft.service();
    let other = |task: &Task| task.is_active() && !draft.is_outdated(task) && !draft.is_lost(task);
    let other = ids.iter().any(|id| draft.task(*id).is_some_and(other));
    if !other && !service.spec.mode.is_global() && restart::may_move(service) {
        draft.create(key, TaskState::Ready, delay);
    }
}

/// Replaces tasks on down nodes, and reduces each slot to one task when the nodes return.
pub(super) fn settle(draft: &mut Draft<'_>, memory: &mut Memory) {
    let slots = draft.slots();
    memory.down.retain(|id, _| draft.task(*id).is_some_and(|task| draft.is_lost(task)));
    memory.replaced.retain(|id| draft.task(*id).is_some_and(|task| draft.is_lost(task)));
    for (key, ids) in &slots.held {
        if let [id] = ids.as_slice()
            && !draft.task(*id).is_some_and(|task| draft.is_lost(task))
        {
            continue;
        }
        let mut held: Vec<Held> = ids.iter().filter_map(|id| held(draft, memory, *id)).collect();
        if held.len() > 1 {
            leave_one(draft, &held);
            held.retain(|it| draft.task(it.id).is_some_and(Task::is_active));
        }
        if held.iter().any(|it| it.at == At::Lost) {
            replace_lost(draft, memory, *key, &held);
        }
    }
}

fn held(draft: &Draft<'_>, memory: &Memory, id: TaskId) -> Option<Held> {
    let task = draft.task(id).filter(|task| task.is_active())?;
    let placed = task.node.filter(|_| task.status.state >= TaskState::Assigned);
    let at = match placed.map(|node| draft.state(node)) {
        None | Some(NodeState::Ready) => At::Here,
        Some(NodeState::Unknown) => At::Unsure,
        Some(NodeState::Down) => At::Lost,
    };
    // A moving task stops once its replacement runs, as in a start-first update.
    let moves = memory.moving.values().any(|old| *old == id);
    let (outdated, adopted) = (moves || draft.is_outdated(task), task.adopted_from.is_some());
    Some(Held { id, at, outdated, adopted, state: task.status.state })
}

/// Stops the redundant tasks of a slot with several desired ones.
fn leave_one(draft: &mut Draft<'_>, held: &[Held]) {
    let here = |it: &&Held| it.at == At::Here;
    let runs = |it: &&Held| it.state == TaskState::Running;
    // The newest running task keeps the slot, so a replacement beats a returning task.
    let newest = held.iter().filter(here).filter(runs).rfind(|it| !it.outdated);
    if let Some(keeper) = newest {
        for it in held.iter().filter(|it| it.id != keeper.id) {
            // A replacement that was not needed leaves no history.
            let unused = it.state < TaskState::Starting && it.at == At::Here && !it.outdated;
            draft.want(it.id, if unused { TaskState::Remove } else { TaskState::Shutdown });
        }
        return;
    }
    for outdated in [false, true] {
        // Do not wait for an outdated task's node to return.
        let group = || {
            let counts = move |it: &&Held| it.at == At::Here || (outdated && it.at == At::Unsure);
            held.iter().filter(counts).filter(move |it| it.outdated == outdated)
        };
        // Prefer the returning task to its newer replacement.
        let keeper = group().rfind(|it| runs(it)).or_else(|| group().find(|it| it.adopted));
        let Some(keeper) = keeper.or_else(|| group().next()) else { continue };
        for it in group().filter(|it| it.id != keeper.id) {
            let started = it.state >= TaskState::Starting;
            draft.want(it.id, if started { TaskState::Shutdown } else { TaskState::Remove });
        }
    }
}

/// Creates a replacement for a slot whose task is on a down node.
fn replace_lost(draft: &mut Draft<'_>, memory: &mut Memory, key: SlotKey, held: &[Held]) {
    let lost = || held.iter().filter(|it| it.at == At::Lost);
    let global = draft.service().spec.mode.is_global();
    if !global && !restart::may_move(draft.service()) {
        return;
    }
    // Keep a running task whose data is on the lost node.
    let pinned = |it: &Held| draft.task(it.id).is_some_and(|it| handover::is_serving(draft, it));
    let pinned = lost().rfind(|it| pinned(it)).map(|it| it.id);
    // Also keep the last working task while the new spec is known to fail.
    let paused = update::is_paused(draft.service());
    let kept =
        pinned.or(lost().rfind(|it| paused && it.state == TaskState::Running).map(|it| it.id));
    for it in lost().filter(|it| it.outdated && Some(it.id) != kept) {
        // It would need replacing on return anyway.
        draft.want(it.id, TaskState::Shutdown);
    }
    let fresh = lost().any(|it| !it.outdated);
    let served = held.iter().any(|it| it.at != At::Lost && !(it.outdated && fresh));
    // Once a replacement was created, the restart policy governs it. A pinned task's replacement
    // has never run, so it is exempt.
    let replaced = pinned.is_none() && lost().all(|it| memory.replaced.contains(&it.id));
    if global || served || replaced {
        return;
    }
    // Keep the newest started task in case its node returns soon.
    let stay = lost().rfind(|it| it.state >= TaskState::Starting && !it.outdated);
    let stay = kept.or(stay.map(|it| it.id));
    for it in lost().filter(|it| Some(it.id) != stay) {
        draft.want(it.id, TaskState::Shutdown);
    }
    memory.replaced.extend(lost().map(|it| it.id));
    draft.create(key, TaskState::Ready, Span::ZERO);
}

/// Whether the worker stops the task when it is disconnected.
fn stops_alone(task: &Task) -> bool {
    match task.spec.on_disconnect {
        OnDisconnect::Keep => false,
        OnDisconnect::Stop => true,
    }
}

/// When the worker has certainly stopped a lost task; `None` if it keeps the task running.
fn lease_end(draft: &Draft<'_>, memory: &mut Memory, id: TaskId) -> Option<Time> {
    let task = draft.task(id).filter(|task| stops_alone(task))?;
    let first = *memory.down.entry(id).or_insert(draft.now.mono);
    let heard = task.node.and_then(|node| draft.last_heard(node)).unwrap_or(first);
    Some(heard + LEASE + LEASE_MARGIN)
}

/// What a successor must wait for before it starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Before {
    /// Nothing runs in the slot.
    Nothing,
    /// A previous task is stopping.
    Stops {
        /// Wait without a timeout: it must never overlap with its successor.
        alone: bool,
    },
    /// The lost worker's lease ends at this time.
    Lease(Time),
}

/// Checks whether a previous task may still be running in the slot.
pub(super) fn before(draft: &Draft<'_>, memory: &mut Memory, ids: &[TaskId]) -> Before {
    let mut found = Before::Nothing;
    for id in ids {
        let Some(task) = draft.task(*id) else { continue };
        let live = task.status.state >= TaskState::Assigned && !task.status.state.is_terminal();
        let alone = stops_alone(task);
        let lost = draft.is_lost(task);
        let silent = task.node.is_some_and(|node| draft.state(node) != NodeState::Ready);
        if live && silent && volumes::is_on_claimed_node(draft, task) {
            // The successor needs the same node, where this task may still be writing.
            return Before::Stops { alone: true };
        }
        // A desired but unreachable task is replaced only once it is certainly dead.
        let unsure = task.node.is_some_and(|node| draft.state(node) == NodeState::Unknown);
        let unheard = lost || (unsure && !draft.is_outdated(task));
        if !live || (task.is_wanted() && !(alone && unheard)) {
            continue;
        }
        if !lost {
            let other = matches!(found, Before::Stops { alone: true });
            found = Before::Stops { alone: alone || other };
        } else if let Some(end) = lease_end(draft, memory, *id)
            && draft.now.mono < end
        {
            match found {
                Before::Stops { .. } => {}
                Before::Nothing => found = Before::Lease(end),
                Before::Lease(other) => found = Before::Lease(end.max(other)),
            }
        }
    }
    found
}

/// Shuts down lost tasks that their workers must have stopped by now, so that a successor may run.
pub(super) fn give_up_dead(draft: &mut Draft<'_>, ids: &[TaskId]) {
    let is_dead = |task: &Task| draft.is_lost(task) && stops_alone(task) && task.is_wanted();
    let dead: Vec<TaskId> =
        ids.iter().copied().filter(|id| draft.task(*id).is_some_and(is_dead)).collect();
    for id in dead {
        draft.want(id, TaskState::Shutdown);
    }
}

/// Starts moving a task to a better node: creates a second task, and stops the first when it runs.
/// The move is cancelled if the new task fails, is lost or finds no other node. Moves are held in
/// memory only, so a new leader cancels them.
///
/// Returns false and does nothing during an update, or if the task is not running or must not run
/// twice.
pub fn move_task(
    draft: &mut Draft<'_>,
    service: &Service,
    memory: &mut Memory,
    id: TaskId,
) -> bool {
    draft.set_service(service.clone());
    let slots = draft.slots();
    let slot = slots.held.iter().find(|(_, ids)| ids.contains(&id));
    let Some((key, ids)) = slot.filter(|_| memory.update.is_none()) else { return false };
    let mode = service.spec.mode;
    let fits = |task: &Task| {
        let runs = task.is_active() && task.status.state == TaskState::Running;
        runs && !stops_alone(task) && !draft.is_outdated(task)
    };
    let active = ids.iter().filter(|id| draft.task(**id).is_some_and(Task::is_active)).count();
    if mode.is_global() || mode.is_job() || active > 1 || !draft.task(id).is_some_and(fits) {
        return false;
    }
    let new = draft.create(*key, TaskState::Running, Span::ZERO);
    memory.moving.insert(new, id);
    true
}

/// Cancels moves that failed.
pub(super) fn end_moves(draft: &mut Draft<'_>, memory: &mut Memory) {
    memory.moving.retain(|new, old| {
        let Some(task) = draft.task(*new).filter(|task| task.is_active()) else { return false };
        let Some(left) = draft.task(*old).filter(|task| task.is_active()) else { return false };
        let new_here = draft.store.task(*new).is_none();
        // A task created in this transaction is not scheduled yet.
        let unplaced = new_here && task.status.state == TaskState::New;
        let nowhere = task.status.state < TaskState::Assigned && !unplaced;
        if nowhere || (task.node.is_some() && task.node == left.node) || draft.is_lost(task) {
            if new_here {
                draft.remove(*new);
            } else {
                draft.want(*new, TaskState::Remove);
            }
            return false;
        }
        true
    });
}

/// Orphans the tasks of a removed or long-down node and releases their addresses. Global tasks that
/// only wait for the node hold nothing there. A task whose data is on a node that may still return
/// is kept, because nothing can replace it.
pub fn orphan_all(draft: &mut Draft<'_>, node: NodeId) {
    let placed = |task: &&Arc<Task>| task.status.state >= TaskState::Assigned;
    let member = draft.store.node(node).is_some();
    let kept = |task: &Task| member && task.is_active() && volumes::is_on_claimed_node(draft, task);
    let there = draft.store.tasks_of_node(node).filter(placed).filter(|task| !kept(task));
    let ids: Vec<TaskId> = there.map(|task| task.id).collect();
    for id in ids {
        draft.orphan(id);
    }
}

/// The services affected by a node change: those with a task on it, and global ones. The caller
/// adds services with waiting tasks.
#[must_use]
pub fn concerned(store: &Store, node: NodeId) -> BTreeSet<ServiceId> {
    let everywhere = store.services().filter(|service| service.spec.mode.is_global());
    let there = store.tasks_of_node(node).map(|task| task.service);
    there.chain(everywhere.map(|service| service.id)).collect()
}
