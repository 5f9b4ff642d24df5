//! Global services: one task on every node that may run it.
//!
//! A down node keeps its task unless the task is outdated: it cannot move, and may still be running
//! when the node returns.

use std::sync::Arc;

use super::draft::{Draft, SlotKey};
use super::{nodes, restart};
use crate::base::id::{NodeId, TaskId};
use crate::base::time::Span;
use crate::model::node::{Availability, Node, NodeState};
use crate::model::service::TaskSpec;
use crate::model::task::{Task, TaskState};

/// Ensures one task on each eligible node, and shuts down tasks on the others.
pub(super) fn spread(draft: &mut Draft<'_>) {
    remove_gone(draft);
    let slots = draft.slots();
    let nodes: Vec<_> = draft.nodes().ids().collect();
    let task = probe(draft);
    for node in nodes {
        let key = SlotKey::Node(node);
        let eligible = is_eligible(draft, node, &task.spec);
        let open = draft.nodes().is_active(node);
        let down = draft.state(node) == NodeState::Down;
        match (eligible, slots.held.get(&key)) {
            (true, None) if open => {
                draft.create(key, TaskState::Ready, Span::ZERO);
            }
            (false, Some(_)) if down && !is_drained(draft, node) => {}
            (false, Some(ids)) => {
                for id in ids {
                    draft.want(*id, TaskState::Shutdown);
                }
            }
            // The node was temporarily ineligible, and its task was shut down.
            (true, Some(ids)) if open && stopped(draft, ids) => {
                draft.create(key, TaskState::Ready, Span::ZERO);
            }
            (true, Some(_) | None) | (false, None) => {}
        }
    }
}

/// Removes tasks on nodes that no longer exist.
pub(super) fn remove_gone(draft: &mut Draft<'_>) {
    let slots = draft.slots();
    for (key, ids) in &slots.held {
        let gone = match key {
            SlotKey::Node(node) => draft.store.node(*node).is_none(),
            SlotKey::Slot(_) => true,
        };
        for id in ids.iter().filter(|_| gone) {
            draft.want(*id, TaskState::Remove);
        }
    }
}

fn is_drained(draft: &Draft<'_>, node: NodeId) -> bool {
    let drained = |node: &Node| node.spec.availability == Availability::Drain;
    draft.store.node(node).is_some_and(|node| drained(node))
}

/// Nodes on which the service may get a new task; a paused one only keeps what it has.
pub(super) fn open_nodes(draft: &mut Draft<'_>) -> Vec<NodeId> {
    let task = probe(draft);
    let mut nodes: Vec<NodeId> = draft.nodes().ids().collect();
    nodes.retain(|node| is_eligible(draft, *node, &task.spec) && draft.nodes().is_active(*node));
    nodes
}

/// Whether the service is to have a task on the node. An image that lacks the node's platform does not
/// remove a running task: it is a failed update, whose new task waits and says why.
fn is_eligible(draft: &mut Draft<'_>, node: NodeId, spec: &TaskSpec) -> bool {
    if draft.nodes().eligible(node, spec) {
        return true;
    }
    let runs = |task: &Arc<Task>| task.is_active() && task.status.state == TaskState::Running;
    if !draft.store.tasks_of_global(draft.service().id, node).any(runs) {
        return false;
    }
    let mut any_platform = spec.clone();
    any_platform.placement.platforms.clear();
    draft.nodes().eligible(node, &any_platform)
}

/// A throwaway task whose spec is used to check node eligibility.
fn probe(draft: &mut Draft<'_>) -> Task {
    draft.new_task(SlotKey::Slot(0), TaskState::Running, Span::ZERO)
}

/// Whether the slot needs a new task: none is desired, and the last one was shut down, or exited
/// during shutdown and the restart policy calls for a successor.
fn stopped(draft: &Draft<'_>, ids: &[TaskId]) -> bool {
    let tasks = || ids.iter().filter_map(|id| draft.task(*id));
    let asked = |task: &Task| match task.status.state {
        TaskState::Shutdown | TaskState::Orphaned => true,
        _ if nodes::was_unfit(task) => true,
        state => state.is_terminal() && restart::wanted(draft, task, ids),
    };
    tasks().all(|task| !task.is_wanted()) && tasks().next_back().is_some_and(asked)
}
