//! Gives addresses and a node to each task of a service that has none.
//!
//! Volumes come first: a task runs where its data is ([`volumes`]). A task that waits for another
//! one of its slot to stop may be assigned in that task's place, counting on its host ports and
//! reservations, so that it can be prepared in the meantime ([`handover`]).

use super::draft::{Draft, SlotKey, Slots, age, status};
use super::{handover, update, volumes};
use crate::base::id::{NodeId, TaskId};
use crate::logic::volumes::named_mounts;
use crate::logic::{allocator, scheduler};
use crate::model::task::{Task, TaskState};

/// Placement hints that a new task inherits from its slot.
struct Slot {
    /// The node of the slot's previous task, if that left data in a volume there.
    home: Option<NodeId>,
    /// Tasks whose place the new one may take, because it starts only after they have stopped.
    replaced: Vec<TaskId>,
}

/// Places the tasks that wait, oldest first. True if one still waits.
pub(super) fn place_tasks(draft: &mut Draft<'_>) -> bool {
    let slots = draft.slots();
    let all = slots.held.iter().flat_map(|(key, ids)| ids.iter().map(|id| (*key, *id)));
    let is_waiting = |task: &Task| !task.is_assigned() && task.is_wanted();
    let mut waiting: Vec<_> =
        all.filter(|(_, id)| draft.task(*id).is_some_and(is_waiting)).collect();
    waiting.sort_by_key(|(_, id)| draft.task(*id).map(age));
    if let Err(err) = lease_vips(draft) {
        for (_, id) in waiting {
            wait(draft, id, TaskState::New, "created", err.clone());
        }
        return true;
    }
    if waiting.is_empty() {
        return false;
    }
    draft.recount_nodes();
    let starts_first = update::starts_first(draft);
    if !starts_first {
        discount_predecessors(draft, &slots);
    }
    // Start-first gives up a running task only if no other slot is about to free a place.
    let shares_nodes = starts_first && !draft.service().spec.mode.is_global();
    let mut changing: Vec<SlotKey> = slots.held.keys().copied().collect();
    changing.retain(|key| shares_nodes && is_changing(draft, &slots.held[key]));
    let mut waits = false;
    for (key, id) in waiting {
        let keep_running = changing.iter().any(|other| *other != key);
        let slot = Slot::of(draft, &slots, key, id, keep_running);
        waits |= !place(draft, id, &slot);
        if shares_nodes && is_changing(draft, &slots.held[&key]) {
            changing.push(key);
        }
    }
    waits
}

impl Slot {
    fn of(draft: &Draft<'_>, slots: &Slots, key: SlotKey, id: TaskId, keep_running: bool) -> Self {
        let held = &slots.held[&key];
        let Some(task) = draft.task(id) else { return Self { home: None, replaced: Vec::new() } };
        let writes = named_mounts(&task.spec).any(|mount| mount.is_writable());
        let home = held.iter().rev().filter(|_| writes).find_map(|id| draft.task(*id)?.node);
        let mut replaced = Vec::new();
        if task.desired < TaskState::Running {
            let others = held.iter().chain(slots.leaving.get(&key).into_iter().flatten());
            replaced.extend(others.filter(|id| draft.task(**id).is_some_and(|it| !it.is_wanted())));
            if !keep_running {
                replaced.extend(handover::predecessors(draft, held, task));
            }
        }
        Self { home, replaced }
    }
}

/// A task of the slot is stopping, or the first successor of a running one has a node.
fn is_changing(draft: &Draft<'_>, slot: &[TaskId]) -> bool {
    slot.iter().filter_map(|id| draft.task(*id)).any(|task| {
        let live = task.is_assigned() && !task.status.state.is_terminal() && !draft.is_lost(task);
        let succeeds = || !handover::predecessors(draft, slot, task).is_empty();
        live && (!task.is_wanted() || (task.not_before.is_none() && succeeds()))
    })
}

/// Leaves tasks that are about to be replaced out of the spread, so that an update evens it out. They
/// still count toward a limit of replicas per node, because they stay if their successors fail.
fn discount_predecessors(draft: &mut Draft<'_>, slots: &Slots) {
    if draft.service().spec.task.placement.max_replicas > 0 {
        return;
    }
    for ids in slots.held.values().filter(|ids| ids.len() > 1) {
        let tasks = ids.iter().filter_map(|id| draft.task(*id));
        let successors = tasks.filter(|task| task.is_active() && task.desired < TaskState::Running);
        let old = successors.flat_map(|task| handover::predecessors(draft, ids, task));
        let old: Vec<Task> = old.filter_map(|id| draft.task(id)).cloned().collect();
        for task in old {
            draft.nodes().put(&Task { desired: TaskState::Shutdown, ..task });
        }
    }
}

/// The service's virtual addresses, one for each network that it is on.
fn lease_vips(draft: &mut Draft<'_>) -> Result<(), String> {
    let mut picker = draft.picker.clone();
    let vips = allocator::vips(draft.store, &mut picker, draft.service());
    let vips = vips.map_err(|error| error.to_string())?;
    draft.picker = picker;
    if draft.service().vips != vips {
        draft.service_mut().vips = vips;
    }
    Ok(())
}

/// False if the task has to wait.
fn place(draft: &mut Draft<'_>, id: TaskId, slot: &Slot) -> bool {
    let Some(mut task) = draft.task(id).cloned() else { return true };
    if let Err(error) = allocator::addresses(draft.store, &mut draft.picker, &mut task) {
        wait(draft, id, TaskState::New, "created", error.to_string());
        return false;
    }
    let placed = match task.node {
        Some(node) => {
            let placed = draft.nodes().place_among(&[node], &mut task, &slot.replaced);
            placed.map(|_| scheduler::MESSAGE_CONFIRMED)
        }
        None => choose_node(draft, &mut task, slot).map(|_| scheduler::MESSAGE_ASSIGNED),
    };
    match placed {
        Ok(message) => {
            task.status = status(TaskState::Assigned, draft.now.wall, message);
            volumes::claim_for(draft, &task);
            draft.insert(task);
            true
        }
        Err(err) => {
            draft.insert(task);
            wait(draft, id, TaskState::Pending, scheduler::MESSAGE_PENDING, err);
            false
        }
    }
}

fn choose_node(draft: &mut Draft<'_>, task: &mut Task, slot: &Slot) -> Result<NodeId, String> {
    let location = volumes::locate(draft, task)?;
    let allowed = |node: &NodeId| location.as_ref().is_none_or(|it| it.nodes.contains(node));
    if let Some(home) = slot.home.filter(allowed)
        && !draft.nodes().keeps_failing(home, task)
        && let Ok(node) = draft.nodes().place_among(&[home], task, &slot.replaced)
    {
        return Ok(node);
    }
    if let Some(location) = location {
        let placed = draft.nodes().place_among(&location.nodes, task, &slot.replaced);
        return placed.map_err(|refusal| location.explain(draft, task, &refusal));
    }
    draft.nodes().place(task).or_else(|refusal| {
        let nodes: Vec<_> = slot.replaced.iter().filter_map(|id| draft.task(*id)?.node).collect();
        draft.nodes().place_among(&nodes, task, &slot.replaced).or(Err(refusal))
    })
}

/// Records why a task waits, unless its status says so already.
fn wait(draft: &mut Draft<'_>, id: TaskId, state: TaskState, message: &str, err: String) {
    let wall = draft.now.wall;
    if let Some(task) = draft.edit(id)
        && (task.status.state != state || task.status.err != err)
    {
        task.status = status(state, wall, message);
        task.status.err = err;
    }
}
