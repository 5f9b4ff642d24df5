//! Replicated services: as many slots as replicas.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use skep_base::id::{NodeId, TaskId};
use skep_base::time::Span;
use skep_model::container::ContainerStanding;
use skep_model::task::{Task, TaskState};

use super::transaction::{SlotKey, Transaction};
use super::{restart, update, volumes};
use crate::data::image_volumes;
use crate::data::named_mounts;

/// Scales up into the lowest free slots. For scaling down, see `surplus_slots`.
pub(super) fn scale(tx: &mut Transaction<'_>, replicas: u64) {
    let slots = tx.slots();
    let slots = &slots.occupied;
    let current = u64::try_from(slots.len()).unwrap_or(u64::MAX);
    if current < replicas {
        let first = image_volumes::slot(&tx.data, &tx.service().spec).unwrap_or(1);
        let free = (first..).map(SlotKey::Slot).filter(|key| !slots.contains_key(key));
        for key in free.take(usize::try_from(replicas - current).unwrap_or(0)) {
            // It may have to wait for a previous task of the slot to stop.
            tx.create(key, TaskState::Ready, Span::ZERO);
        }
    } else if current > replicas {
        let surplus = usize::try_from(current - replicas).unwrap_or(usize::MAX);
        let per_slot = named_mounts(&tx.service().spec.task).any(|mount| mount.is_per_slot());
        let removed = if per_slot {
            // The remaining slots are those that a recreated service would have.
            slots.keys().rev().take(surplus).copied().collect()
        } else {
            let protected = slot_with_original_data(tx, slots).filter(|_| replicas > 0);
            surplus_slots(tx, slots, surplus, protected)
        };
        for key in removed {
            for id in slots.get(&key).into_iter().flatten() {
                tx.set_desired(*id, TaskState::Remove);
            }
        }
    }
}

/// Gives a task to each slot whose last one was stopped without a successor. That happens to a held
/// service, and to a task that had ended by the time an older store read its node's tasks. A
/// restart by the user also fills all slots without a task at once.
pub(super) fn refill(tx: &mut Transaction<'_>) {
    if update::is_paused(tx.service()) {
        return;
    }
    for (key, ids) in &tx.slots().occupied {
        let tasks = || ids.iter().filter_map(|id| tx.task(*id));
        // An update replaces an outdated task at its own pace.
        let was_stopped = |task: &Task| {
            let has_stopped =
                matches!(task.status.state, TaskState::Shutdown | TaskState::Orphaned)
                    || (tx.is_lost(task) && !task.status.state.is_terminal());
            let stays_down = task.standing == ContainerStanding::Stopped;
            (has_stopped
                && !stays_down
                && !tx.is_outdated(task)
                && restart::may_reschedule(tx.service()))
                || task.awaits_restart(tx.service())
        };
        if !tasks().any(Task::should_run) && tasks().next_back().is_some_and(was_stopped) {
            tx.create(*key, TaskState::Ready, Span::ZERO);
        }
    }
}

/// The slot that uses the volume which the service had as a single replica. Without one, the
/// remaining replica of a stack is the lowest that runs, because its slot names its image volumes.
fn slot_with_original_data(
    tx: &Transaction<'_>,
    slots: &BTreeMap<SlotKey, Vec<TaskId>>,
) -> Option<SlotKey> {
    let tasks = slots.iter().flat_map(|(key, ids)| ids.iter().map(move |id| (*key, *id)));
    let tasks = tasks.filter_map(|(key, id)| Some((key, tx.task(id)?)));
    let keeps_any = image_volumes::keeps_image_volumes(&tx.service().spec);
    let ranks = tasks.filter(|(_, task)| task.is_active()).filter_map(|(key, task)| {
        let has_data = volumes::has_original_data(tx, task);
        let rank = (Reverse(has_data), Reverse(task.status.state), key);
        (has_data || (keeps_any && !tx.is_lost(task))).then_some(rank)
    });
    ranks.min().map(|(.., key)| key)
}

/// Picks the slots to remove on scale-down: first those that are not running, so that the desired
/// number keep running, then from the most loaded node, then the highest slot. (Swarmkit ranks
/// nodes first, and may stop a running task in favor of one that never starts.) Each node offers
/// one candidate, and is re-ranked when it is taken. The slot `protected` is never picked.
fn surplus_slots(
    tx: &Transaction<'_>,
    slots: &BTreeMap<SlotKey, Vec<TaskId>>,
    surplus: usize,
    protected: Option<SlotKey>,
) -> Vec<SlotKey> {
    let mut on_node: BTreeMap<Option<NodeId>, Vec<(Reverse<bool>, SlotKey)>> = BTreeMap::new();
    for (key, ids) in slots {
        let tasks = || ids.iter().filter_map(|id| tx.task(*id));
        let is_running = tasks().any(|task| {
            let is_running = task.status.state == TaskState::Running;
            is_running && task.desired == TaskState::Running && !tx.is_lost(task)
        });
        let node = tasks().next_back().and_then(|task| task.node);
        on_node.entry(node).or_default().push((Reverse(is_running), *key));
    }
    let candidate = |node: Option<NodeId>, node_slots: &[(Reverse<bool>, SlotKey)]| {
        let (Reverse(is_running), key) = node_slots.last().copied()?;
        Some((is_running, Reverse(node_slots.len()), Reverse(key), node))
    };
    let mut candidates = BTreeSet::new();
    for (node, node_slots) in &mut on_node {
        node_slots.sort_unstable();
        candidates.extend(candidate(*node, node_slots));
    }
    let mut selected = Vec::with_capacity(surplus);
    while selected.len() < surplus {
        let Some((_, _, Reverse(key), node)) = candidates.pop_first() else { break };
        if Some(key) != protected {
            selected.push(key);
        }
        if let Some(node_slots) = on_node.get_mut(&node) {
            node_slots.pop();
            candidates.extend(candidate(node, node_slots));
        }
    }
    selected
}
