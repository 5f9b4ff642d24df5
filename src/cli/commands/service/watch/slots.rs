//! Finds the state of each slot of a service in one poll.

use std::collections::BTreeMap;

use skep_model::task::TaskState;
use skep_model::verdict::Verdict;

use super::ServiceSnapshot;
use crate::tasks::{ObservedTask, by_slot};

/// The current task of each slot, or of each node for a global service: of the tasks that should
/// run, the most advanced, then the newest. Ignores tasks on nodes that are down.
pub(super) fn current_tasks(snapshot: &ServiceSnapshot) -> BTreeMap<(u64, &str), &ObservedTask> {
    let wanted = snapshot.tasks.iter().filter(|it| it.should_run() && !it.is_node_down);
    let slots = by_slot(&snapshot.service, wanted).into_iter();
    slots
        .filter_map(|(slot, all)| Some((slot, all.into_iter().max_by_key(|it| state_rank(it))?)))
        .collect()
}

/// The failed task of each slot that does not run, and whose last task to end has failed.
pub(super) fn failed_slots(snapshot: &ServiceSnapshot) -> impl Iterator<Item = &ObservedTask> {
    let slots = by_slot(&snapshot.service, &snapshot.tasks).into_values();
    slots
        .filter(|tasks| !tasks.iter().any(|task| task.verdict.is_up()))
        .filter_map(|tasks| tasks.into_iter().rfind(|task| task.has_ended()))
        .filter(|task| task.verdict == Verdict::Failed)
}

/// The number of replicas that have only tasks which are shut down.
pub(super) fn exited_replicas(snapshot: &ServiceSnapshot) -> u64 {
    let mut slots = BTreeMap::new();
    for task in snapshot.tasks.iter().filter(|task| task.slot != 0) {
        *slots.entry(task.slot).or_insert(true) &= task.desired_state == TaskState::Shutdown;
    }
    slots.into_values().map(u64::from).sum()
}

pub(super) fn is_unplaced(task: &ObservedTask) -> bool {
    task.is_stalled() && !task.status.err.is_empty()
}

/// Whether some tasks cannot be placed and all others run. An update of such a service can
/// complete before the first poll.
pub(super) fn is_settled(snapshot: &ServiceSnapshot) -> bool {
    let slots = current_tasks(snapshot);
    slots.values().any(|task| is_unplaced(task))
        && slots.values().all(|task| is_unplaced(task) || task.verdict.is_up())
}

/// The position of an unfinished task among the steps of a progress bar.
pub(super) fn state_rank(task: &ObservedTask) -> Option<usize> {
    let state = task.display_state();
    (!task.has_ended()).then(|| state as usize + usize::from(state > TaskState::New))
}

/// The managers replace a lost task or wait for it, and `service ps` shows which.
pub(super) fn has_error(task: &ObservedTask) -> bool {
    !task.status.err.is_empty() && task.verdict != Verdict::Lost
}

/// The newest error in the task's slot. Empty if there is none.
pub(super) fn latest_error(task: &ObservedTask, snapshot: &ServiceSnapshot) -> String {
    let is_in_slot = |other: &&ObservedTask| {
        other.slot == task.slot && (task.slot != 0 || other.node_id == task.node_id)
    };
    let mut slot = snapshot.tasks.iter().filter(is_in_slot).chain([task]);
    slot.rfind(|it| has_error(it)).map_or_default(|it| it.status.err.to_string())
}
