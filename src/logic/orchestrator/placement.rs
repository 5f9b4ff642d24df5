//! Gives addresses and a node to each task of a service that has none.
//!
//! Volumes come first: a task runs where its data is ([`volumes`]). A task that waits for another
//! one of its slot to stop may be assigned in that task's place, counting on its host ports and
//! reservations, so that it can be prepared in the meantime ([`handover`]).

use skep_base::id::{NodeId, TaskId};
use skep_model::node::{Availability, NodeState};
use skep_model::problem::Problem;
use skep_model::service::Mode;
use skep_model::task::{Task, TaskState};

use super::transaction::{SlotKey, Slots, Transaction, creation_order};
use super::{containers, handover, moves, restart, standby, update, volumes};
use crate::data::image_volumes::keeps_image_volumes;
use crate::data::locate::{group_nodes, locate};
use crate::data::{named_mounts, replica_volumes};
use crate::scheduler::MemoryPolicy;
use crate::task_status::status;
use crate::{allocator, scheduler};

/// Placement hints that a new task inherits from its slot.
#[derive(Default)]
struct SlotHints {
    /// In order: the node of the slot's previous task, if that left data in a volume there, and the
    /// node that a deploy has chosen. A new choice comes first.
    nodes: [Option<NodeId>; 2],
    /// The node of the slot's container. A crashing program is no reason to leave its files behind.
    container_node: Option<NodeId>,
    /// Tasks whose place the new one may take, because it starts only after they have stopped.
    replaced: Vec<TaskId>,
    memory_policy: MemoryPolicy,
}

/// Places the tasks that wait, oldest first. True if one still waits.
pub(super) fn place_tasks(tx: &mut Transaction<'_>) -> bool {
    let slots = tx.slots();
    let all = slots.occupied.iter().flat_map(|(key, ids)| ids.iter().map(|id| (*key, *id)));
    let is_waiting = |task: &Task| !task.is_assigned() && task.should_run();
    let mut waiting: Vec<_> = all.filter(|(_, id)| tx.task(*id).is_some_and(is_waiting)).collect();
    waiting.sort_by_key(|(_, id)| tx.task(*id).map(creation_order));
    tx.picker.reserved = allocator::fixed::reserved(&tx.service().spec);
    if let Err(err) = allocate_vips(tx) {
        for (_, id) in waiting {
            mark_waiting(tx, id, TaskState::New, "created", err.clone());
        }
        return true;
    }
    if waiting.is_empty() {
        return false;
    }
    tx.recount_nodes();
    discount_predecessors(tx, &slots);
    // Start-first gives up a running task only if no other slot is about to free a place.
    let shares_nodes = update::starts_first(tx) && !tx.service().spec.mode.is_global();
    let mut changing: Vec<SlotKey> = slots.occupied.keys().copied().collect();
    changing.retain(|key| shares_nodes && is_changing(tx, &slots.occupied[key]));
    let mut has_pending = false;
    for (key, id) in waiting {
        let keep_running = changing.iter().any(|other| *other != key);
        let slot = SlotHints::new(tx, &slots, key, id, keep_running);
        has_pending |= !place(tx, id, &slots.occupied[&key], &slot);
        if shares_nodes && is_changing(tx, &slots.occupied[&key]) {
            changing.push(key);
        }
    }
    has_pending
}

impl SlotHints {
    fn new(
        tx: &Transaction<'_>,
        slots: &Slots,
        key: SlotKey,
        id: TaskId,
        keep_running: bool,
    ) -> Self {
        let slot_tasks = &slots.occupied[&key];
        let Some(task) = tx.task(id) else {
            return Self::default();
        };
        let previous =
            slot_tasks.iter().rev().filter_map(|id| tx.task(*id)).find(|it| it.node.is_some());
        // The previous task's node may not have reported its image volumes yet.
        let writes = named_mounts(&task.spec).any(|mount| mount.is_writable())
            || (keeps_image_volumes(&tx.service().spec)
                && !previous.is_some_and(|it| should_leave_node(tx, it)));
        let volume_node = previous.filter(|_| writes).and_then(|it| it.node);
        let volume_node = volume_node.map(|node| volumes::node_after_move(tx, task, node));
        let choice = |task: &Task| task.deployment.data.preferred_node;
        let is_left =
            |node| previous.is_some_and(|it| it.node == Some(node) && should_leave_node(tx, it));
        let moves = |task: &Task| task.deployment.data.moves;
        let is_moved = previous.is_some_and(|it| moves(task).unwrap_or(0) > moves(it).unwrap_or(0));
        // Further replicas spread, and only the user's move overrules a lack of memory.
        let may_follow = |node| {
            moves(task).is_none()
                || (task.slot == 1 && (is_moved || !tx.lacks_memory(node, task.service)))
        };
        let chosen = choice(task).filter(|node| !tx.is_disk_full(*node) && !is_left(*node));
        let is_new = is_moved || previous.and_then(choice) != chosen;
        let chosen = chosen.filter(|node| may_follow(*node));
        let nodes = if is_new { [chosen, volume_node] } else { [volume_node, chosen] };
        let mut replaced = Vec::new();
        if task.desired < TaskState::Running {
            let others = slot_tasks.iter().chain(slots.removing.get(&key).into_iter().flatten());
            replaced.extend(others.filter(|id| tx.task(**id).is_some_and(|it| !it.should_run())));
            if !keep_running {
                replaced.extend(handover::predecessors(tx, slot_tasks, task));
            }
        }
        // Only rebalancing creates a task that may start at once.
        let may_stay = task.desired < TaskState::Running
            && previous.is_none_or(|it| it.status.state != TaskState::Rejected);
        let container_node = containers::holder(tx, slot_tasks)
            .filter(|it| may_stay && it.has_used_container() && !should_leave_node(tx, it))
            .and_then(|it| Some(volumes::node_after_move(tx, task, it.node?)))
            .filter(|_| !(is_new && chosen.is_some()));
        Self { nodes, container_node, replaced, memory_policy: memory_policy(tx, slot_tasks, id) }
    }
}

/// Whether the successor of a task is better off elsewhere, because the task's node has a full disk,
/// or the task has failed where its memory does not fit. That node must report its volumes, so that
/// any data of the task pins the successor anyway.
fn should_leave_node(tx: &Transaction<'_>, task: &Task) -> bool {
    let Some(node) = task.node.and_then(|id| tx.store.node(id)) else { return false };
    let has_failed = task.status.state == TaskState::Failed;
    node.reports_all_volumes()
        && (tx.is_disk_full(node.id) || (has_failed && tx.lacks_memory(node.id, task.service)))
}

/// A task needs free memory if it only moves, because the node of its slot is gone or drained. An
/// update of the service lifts that requirement.
fn memory_policy(tx: &Transaction<'_>, slot: &[TaskId], id: TaskId) -> MemoryPolicy {
    let mut others = slot.iter().filter(|it| **it != id).filter_map(|it| tx.task(*it));
    let previous = others.rfind(|it| it.is_assigned()).filter(|it| !tx.is_outdated(it));
    let is_usable = |id| {
        tx.node_state(id) == NodeState::Ready
            && tx.store.node(id).is_some_and(|it| it.spec.availability != Availability::Drain)
    };
    match previous.and_then(|it| it.node) {
        Some(node) if !is_usable(node) => MemoryPolicy::Require,
        Some(_) | None => MemoryPolicy::Prefer,
    }
}

/// Whether a task is being prepared on a full disk, and its successor would get a node with space.
pub(super) fn should_leave_full_disk(
    tx: &mut Transaction<'_>,
    slots: &Slots,
    key: SlotKey,
    id: TaskId,
) -> bool {
    let is_stuck = |task: &&Task| {
        let is_preparing = task.is_assigned() && task.status.state < TaskState::Ready;
        let has_space = task.node.is_none_or(|node| !tx.is_disk_full(node));
        is_preparing && !has_space && task.should_run() && !tx.is_lost(task)
    };
    // Only these get a successor. A job's task may have run, whatever its state says.
    let service = tx.service();
    let is_movable =
        matches!(service.spec.mode, Mode::Replicated { .. }) && restart::may_reschedule(service);
    let Some(task) = tx.task(id).filter(is_stuck).filter(|_| is_movable) else { return false };
    let node = node_of_successor(tx, slots, key, task.clone());
    node.is_some_and(|node| !tx.is_disk_full(node))
}

/// Whether a task that its node cannot run would get a successor on another node.
pub(super) fn has_other_node(
    tx: &mut Transaction<'_>,
    slots: &Slots,
    key: SlotKey,
    id: TaskId,
) -> bool {
    let service = tx.service();
    let is_movable = !service.spec.mode.is_global() && restart::may_reschedule(service);
    let task = tx.task(id).filter(|_| is_movable).cloned();
    task.and_then(|task| node_of_successor(tx, slots, key, task)).is_some()
}

/// The node that a successor of `task` would get. Places nothing.
fn node_of_successor(
    tx: &mut Transaction<'_>,
    slots: &Slots,
    key: SlotKey,
    task: Task,
) -> Option<NodeId> {
    let hints = SlotHints::new(tx, slots, key, task.id, false);
    let node = choose_node(tx, &mut Task { node: None, ..task }, &hints);
    tx.recount_nodes();
    node.ok()
}

/// A task of the slot is stopping, or the first successor of a running one has a node.
fn is_changing(tx: &Transaction<'_>, slot: &[TaskId]) -> bool {
    slot.iter().filter_map(|id| tx.task(*id)).any(|task| {
        let live = task.is_assigned() && !task.status.state.is_terminal() && !tx.is_lost(task);
        let succeeds = || !handover::predecessors(tx, slot, task).is_empty();
        live && (!task.should_run() || (task.not_before.is_none() && succeeds()))
    })
}

/// Leaves tasks that are about to be replaced out of the spread, so that an update keeps it even. They
/// still count toward a limit of replicas per node, because they stay if their successors fail.
fn discount_predecessors(tx: &mut Transaction<'_>, slots: &Slots) {
    for ids in slots.occupied.values().filter(|ids| ids.len() > 1) {
        let tasks = ids.iter().filter_map(|id| tx.task(*id));
        let successors = tasks.filter(|task| task.is_active() && !tx.is_outdated(task));
        let old: Vec<TaskId> =
            successors.flat_map(|task| handover::predecessors(tx, ids, task)).collect();
        for id in old {
            if let Some(task) = tx.task(id).cloned() {
                tx.nodes().discount(&task);
            }
        }
    }
}

/// The service's virtual addresses, one for each network that it is on.
fn allocate_vips(tx: &mut Transaction<'_>) -> Result<(), Problem> {
    let mut picker = tx.picker.clone();
    let vips = allocator::vips(tx.store, &mut picker, tx.service());
    let vips = vips.map_err(|error| error.problem())?;
    tx.picker = picker;
    if tx.service().vips != vips {
        tx.service_mut().vips = vips;
    }
    Ok(())
}

/// False if the task has to wait.
fn place(tx: &mut Transaction<'_>, id: TaskId, slot_tasks: &[TaskId], slot: &SlotHints) -> bool {
    let Some(mut task) = tx.task(id).cloned() else { return true };
    if task.addresses.is_empty() {
        task.is_sole_replica = containers::is_sole_replica(tx, &task);
    }
    allocator::fixed::lend(tx.service(), &mut task);
    if let Err(error) = allocator::addresses(tx.store, &mut tx.picker, &mut task) {
        mark_waiting(tx, id, TaskState::New, "created", error.problem());
        return false;
    }
    let placed = match (moves::blocker(tx, &task).or_else(|| address_blocker(tx, &task)), task.node)
    {
        (Some(reason), _) => Err(reason),
        (None, Some(node)) => {
            tx.nodes().set_memory_policy(MemoryPolicy::Prefer);
            let placed = tx.nodes().place_among(&[node], &mut task, &slot.replaced);
            placed.map(|_| scheduler::MESSAGE_CONFIRMED).map_err(Problem::from)
        }
        (None, None) => choose_node(tx, &mut task, slot).and_then(|_| {
            let Some(reason) = moves::blocker(tx, &task) else {
                return Ok(scheduler::MESSAGE_ASSIGNED);
            };
            tx.nodes().release_task(id);
            (task.node, task.generic) = (None, Vec::new());
            Err(reason)
        }),
    };
    match placed {
        Ok(message) => {
            task.status = status(TaskState::Assigned, tx.now.wall, message);
            standby::prepare_task(tx, &mut task);
            standby::create_excluded(tx, &mut task);
            task.container = containers::choose(tx, slot_tasks, &task);
            volumes::claim_for(tx, &task);
            tx.insert(task);
            true
        }
        Err(err) => {
            tx.insert(task);
            mark_waiting(tx, id, TaskState::Pending, scheduler::MESSAGE_PENDING, err);
            false
        }
    }
}

/// Why the task waits, if a stopping task of another service still has its fixed address.
fn address_blocker(tx: &Transaction<'_>, task: &Task) -> Option<Problem> {
    task.spec.fixed_addresses().find_map(|fixed| {
        let mut holders = tx
            .store
            .tasks()
            .filter(|it| it.service != task.service && it.addresses.contains(&fixed));
        let holder = holders
            .find(|it| it.is_assigned() && !it.status.state.is_terminal() && !tx.is_lost(it))?;
        Some(
            Problem::new(format!(
                "a task of service {} still has the address {}",
                holder.service_name, fixed.address
            ))
            .about(&holder.service_name),
        )
    })
}

fn choose_node(
    tx: &mut Transaction<'_>,
    task: &mut Task,
    slot: &SlotHints,
) -> Result<NodeId, Problem> {
    let location = locate(&tx.data, tx.service(), task)?;
    let copies = location.is_none().then(|| replica_volumes::locate(&tx.data, tx.service(), task));
    let copies = copies.flatten();
    tx.nodes().set_memory_policy(slot.memory_policy);
    let allowed = |node: &NodeId| {
        location.as_ref().is_none_or(|it| it.nodes.contains(node))
            && copies.as_ref().is_none_or(|it| it.nodes.contains(node))
    };
    for node in [slot.container_node].into_iter().chain(slot.nodes).flatten().filter(allowed) {
        if (Some(node) == slot.container_node || !tx.nodes().has_repeated_failures(node, task))
            && tx.nodes().place_among(&[node], task, &slot.replaced).is_ok()
        {
            return Ok(node);
        }
    }
    if let Some(location) = location {
        let placed = tx.nodes().place_among(&location.nodes, task, &slot.replaced);
        if placed.is_ok() || !location.is_preference {
            return placed.map_err(|reason| location.explain(&tx.data, task, &reason));
        }
    }
    if let Some(copies) = copies {
        let placed = tx.nodes().place_among(&copies.nodes, task, &slot.replaced);
        return placed.map_err(|_reason| copies.explain(&tx.data));
    }
    let preferred = group_nodes(&tx.data, tx.service());
    if !preferred.is_empty()
        && let Ok(node) = tx.nodes().place_among(&preferred, task, &slot.replaced)
    {
        return Ok(node);
    }
    tx.nodes().place(task).or_else(|reason| {
        let nodes: Vec<_> = slot.replaced.iter().filter_map(|id| tx.task(*id)?.node).collect();
        tx.nodes().place_among(&nodes, task, &slot.replaced).or(Err(reason.into()))
    })
}

/// Records why a task waits, unless its status says so already.
fn mark_waiting(
    tx: &mut Transaction<'_>,
    id: TaskId,
    state: TaskState,
    message: &str,
    err: Problem,
) {
    let wall = tx.now.wall;
    if let Some(task) = tx.edit(id)
        && (task.status.state != state || task.status.err != err)
    {
        task.status = status(state, wall, message);
        task.status.err = err;
    }
}
