//! Global services: one task on every node that may run it.
//!
//! A down node keeps its task unless the task is outdated: it cannot move, and may still be running
//! when the node returns.

use std::sync::Arc;

use skep_base::id::{NodeId, TaskId};
use skep_base::time::Span;
use skep_model::container::ContainerStanding;
use skep_model::node::{Availability, Node, NodeState};
use skep_model::service::TaskSpec;
use skep_model::task::{Task, TaskState};

use super::transaction::{SlotKey, Transaction};
use super::{nodes, restart};

/// Ensures one task on each eligible node, and shuts down tasks on the others.
pub(super) fn reconcile_global(tx: &mut Transaction<'_>) {
    remove_from_deleted_nodes(tx);
    let slots = tx.slots();
    let nodes: Vec<_> = tx.nodes().ids().collect();
    let task = template_task(tx);
    for node in nodes {
        let key = SlotKey::Node(node);
        let eligible = is_eligible(tx, node, &task.spec);
        let is_active = tx.nodes().is_active(node);
        let down = tx.node_state(node) == NodeState::Down;
        match (eligible, slots.occupied.get(&key)) {
            (true, None) if is_active => {
                tx.create(key, TaskState::Ready, Span::ZERO);
            }
            (false, Some(_)) if down && !is_drained(tx, node) => {}
            (false, Some(ids)) => {
                for id in ids {
                    tx.set_desired(*id, TaskState::Shutdown);
                }
            }
            // The node was temporarily ineligible, and its task was shut down.
            (true, Some(ids)) if is_active && needs_new_task(tx, ids) => {
                tx.create(key, TaskState::Ready, Span::ZERO);
            }
            (true, Some(_) | None) | (false, None) => {}
        }
    }
}

/// Removes tasks on nodes that no longer exist.
pub(super) fn remove_from_deleted_nodes(tx: &mut Transaction<'_>) {
    let slots = tx.slots();
    for (key, ids) in &slots.occupied {
        let node_deleted = match key {
            SlotKey::Node(node) => tx.store.node(*node).is_none(),
            SlotKey::Slot(_) => true,
        };
        for id in ids.iter().filter(|_| node_deleted) {
            tx.set_desired(*id, TaskState::Remove);
        }
    }
}

fn is_drained(tx: &Transaction<'_>, node: NodeId) -> bool {
    let drained = |node: &Node| node.spec.availability == Availability::Drain;
    tx.store.node(node).is_some_and(|node| drained(node))
}

/// Nodes on which the service may get a new task; a paused one only keeps what it has.
pub(super) fn schedulable_nodes(tx: &mut Transaction<'_>) -> Vec<NodeId> {
    let task = template_task(tx);
    let mut nodes: Vec<NodeId> = tx.nodes().ids().collect();
    nodes.retain(|node| is_eligible(tx, *node, &task.spec) && tx.nodes().is_active(*node));
    nodes
}

/// Whether the service is to have a task on the node. An image that lacks the node's platform does not
/// remove a running task: it is a failed update, whose new task waits and says why. A missing device
/// does not remove an up-to-date task, which waits for it.
fn is_eligible(tx: &mut Transaction<'_>, node: NodeId, spec: &TaskSpec) -> bool {
    if tx.nodes().is_eligible(node, spec) {
        return true;
    }
    let is_running = |task: &Arc<Task>| task.is_active() && task.status.state == TaskState::Running;
    let awaits_device = |task: &Arc<Task>| nodes::awaits_device(tx, task) && !tx.is_outdated(task);
    let tasks = || tx.store.tasks_of_global(tx.service().id, node);
    let (has_running, has_waiting) = (tasks().any(is_running), tasks().any(awaits_device));
    if !has_running && !has_waiting {
        return false;
    }
    let mut relaxed = spec.clone();
    relaxed.placement.platforms.clear();
    if has_waiting {
        relaxed.container.devices.clear();
    }
    tx.nodes().is_eligible(node, &relaxed)
}

/// A throwaway task whose spec is used to check node eligibility.
fn template_task(tx: &mut Transaction<'_>) -> Task {
    tx.new_task(SlotKey::Slot(0), TaskState::Running, Span::ZERO)
}

/// Whether the slot needs a new task: none is desired, and the last one was shut down, or exited
/// during shutdown and the restart policy calls for a successor.
fn needs_new_task(tx: &Transaction<'_>, ids: &[TaskId]) -> bool {
    let tasks = || ids.iter().filter_map(|id| tx.task(*id));
    let needs_successor = |task: &Task| match task.status.state {
        _ if task.standing == ContainerStanding::Stopped => false,
        TaskState::Shutdown | TaskState::Orphaned => true,
        _ if nodes::was_unfit(task) => true,
        state => state.is_terminal() && restart::should_restart(tx, task, ids),
    };
    tasks().all(|task| !task.should_run()) && tasks().next_back().is_some_and(needs_successor)
}
