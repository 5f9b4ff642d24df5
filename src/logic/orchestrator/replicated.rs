//! Replicated services: as many slots as replicas.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::draft::{Draft, SlotKey};
use super::volumes;
use crate::base::id::{NodeId, TaskId};
use crate::base::time::Span;
use crate::logic::volumes::named_mounts;
use crate::model::task::TaskState;

/// Scales up into the lowest free slots. For scaling down, see `surplus_slots`.
pub(super) fn scale(draft: &mut Draft<'_>, replicas: u64) {
    let slots = draft.slots();
    let slots = &slots.held;
    let have = u64::try_from(slots.len()).unwrap_or(u64::MAX);
    if have < replicas {
        let free = (1..).map(SlotKey::Slot).filter(|key| !slots.contains_key(key));
        for key in free.take(usize::try_from(replicas - have).unwrap_or(0)) {
            // It waits for any previous task of the slot to stop.
            draft.create(key, TaskState::Ready, Span::ZERO);
        }
    } else if have > replicas {
        let surplus = usize::try_from(have - replicas).unwrap_or(usize::MAX);
        let per_slot = named_mounts(&draft.service().spec.task).any(|mount| mount.is_per_slot());
        let removed = if per_slot {
            // The remaining slots are those that a recreated service would have.
            slots.keys().rev().take(surplus).copied().collect()
        } else {
            let kept = slot_with_original_data(draft, slots).filter(|_| replicas > 0);
            surplus_slots(draft, slots, surplus, kept)
        };
        for key in removed {
            for id in slots.get(&key).into_iter().flatten() {
                draft.want(*id, TaskState::Remove);
            }
        }
    }
}

/// The slot that uses the volume which the service had as a single replica.
fn slot_with_original_data(
    draft: &Draft<'_>,
    slots: &BTreeMap<SlotKey, Vec<TaskId>>,
) -> Option<SlotKey> {
    let tasks = slots.iter().flat_map(|(key, ids)| ids.iter().map(move |id| (*key, *id)));
    let tasks = tasks.filter_map(|(key, id)| Some((key, draft.task(id)?)));
    let holders = tasks.filter(|(_, it)| it.is_active() && volumes::has_original_data(draft, it));
    holders.min_by_key(|(key, task)| (Reverse(task.status.state), *key)).map(|(key, _)| key)
}

/// Picks the slots to remove on scale-down: first those that are not running, so that the desired
/// number keep running, then from the most loaded node, then the highest slot. (Swarmkit ranks
/// nodes first, and may stop a running task in favor of one that never starts.) Each node offers
/// one candidate, and is re-ranked when it is taken. The slot `kept` is never picked.
fn surplus_slots(
    draft: &Draft<'_>,
    slots: &BTreeMap<SlotKey, Vec<TaskId>>,
    surplus: usize,
    kept: Option<SlotKey>,
) -> Vec<SlotKey> {
    let mut on_node: BTreeMap<Option<NodeId>, Vec<(Reverse<bool>, SlotKey)>> = BTreeMap::new();
    for (key, ids) in slots {
        let tasks = || ids.iter().filter_map(|id| draft.task(*id));
        let runs = tasks().any(|task| {
            let runs = task.status.state == TaskState::Running;
            runs && task.desired == TaskState::Running && !draft.is_lost(task)
        });
        let node = tasks().next_back().and_then(|task| task.node);
        on_node.entry(node).or_default().push((Reverse(runs), *key));
    }
    let offer = |node: Option<NodeId>, held: &[(Reverse<bool>, SlotKey)]| {
        let (Reverse(runs), key) = held.last().copied()?;
        Some((runs, Reverse(held.len()), Reverse(key), node))
    };
    let mut offers = BTreeSet::new();
    for (node, held) in &mut on_node {
        held.sort_unstable();
        offers.extend(offer(*node, held));
    }
    let mut taken = Vec::with_capacity(surplus);
    while taken.len() < surplus {
        let Some((_, _, Reverse(key), node)) = offers.pop_first() else { break };
        if Some(key) != kept {
            taken.push(key);
        }
        if let Some(held) = on_node.get_mut(&node) {
            held.pop();
            offers.extend(offer(node, held));
        }
    }
    taken
}
