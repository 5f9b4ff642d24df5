//! The leader's background maintenance: orphans the tasks of nodes that have been down for a day,
//! removes nodes that joined but never connected, raises the feature level, rebalances tasks if
//! enabled, and adopts tasks that disconnected workers restarted.

use skep_base::id::{NodeId, ServiceId, TaskId};
use skep_base::time::{Now, Span, Time};

use super::{LeaderState, Manager};
use crate::orchestrator::{self, RestartChain, Transaction};
use crate::scheduler::rebalance::{LastMove, REBALANCE_INTERVAL, rebalance};
use crate::task_status::truncate_status;
use crate::txn::nodes::removal_of;
use crate::worker_protocol::Adopted;

/// Delay before rechecking a node whose tasks were proposed as orphaned.
const ORPHAN_RECHECK_INTERVAL: Span = Span::from_secs(60);

/// A node that joined but never connected is removed after this long. Its join was abandoned before
/// the response arrived, and a retry creates a new node.
pub(super) const ABANDONED_JOIN_TIMEOUT: Span = Span::from_secs(600);

impl LeaderState {
    /// The next maintenance deadline.
    pub(super) fn maintenance_deadline(&self) -> Option<Time> {
        let orphans = self.down.values().copied().min();
        let raise = self.raise.map(|raise| raise.at);
        let all =
            [orphans, self.rebalance_at, self.restore_deadline, raise, self.rollouts.deadline];
        all.into_iter().flatten().min()
    }
}

impl Manager {
    /// Runs the maintenance that is due.
    pub(super) fn run_maintenance(&mut self, now: Now) {
        let due: Vec<NodeId> = self
            .leader
            .down
            .iter()
            .filter(|(_, deadline)| **deadline <= now.mono)
            .map(|(id, _)| *id)
            .collect();
        for node in due {
            let leader = &self.leader;
            let mut tx = Transaction::new(&leader.planned, &leader.nodes, &mut self.rng, now);
            orchestrator::orphan_all(&mut tx, node);
            let mut changes = tx.into_changes();
            if self.has_never_connected(node) {
                changes.extend(removal_of(&self.leader.planned, node));
            }
            let leader = &self.leader;
            let services: Vec<ServiceId> =
                leader.planned.tasks_of_node(node).map(|task| task.service).collect();
            if changes.is_empty() {
                self.leader.down.remove(&node);
                continue;
            }
            if !self.write_internal(now, changes) {
                break;
            }
            // The disk write may still fail, so check again later.
            self.leader.down.insert(node, now.mono + ORPHAN_RECHECK_INTERVAL);
            self.leader.dirty.extend(services);
        }
        self.raise_level(now);
        self.write_descriptions(now);
        self.end_forming(now);
        self.retire_replaced_nodes(now);
        self.settle_restore(now);
        if self.leader.checks_absent_nodes {
            self.record_absent_nodes(now);
        }
        for (node, adopted) in std::mem::take(&mut self.leader.pending_adoptions) {
            self.adopt(now, node, adopted);
        }
        if self.leader.rebalance_at.is_some_and(|at| at <= now.mono) {
            self.rebalance_one_task(now);
        }
    }

    /// Whether a node was admitted but never opened a session, because its join was abandoned. The
    /// first session sets the engine version.
    pub(super) fn has_never_connected(&self, id: NodeId) -> bool {
        let node = self.leader.planned.node(id);
        node.is_some_and(|node| node.description.engine_version.is_empty())
            && !self.raft.is_participant(id)
    }

    /// Moves one task, if that improves the balance.
    fn rebalance_one_task(&mut self, now: Now) {
        let leader = &mut self.leader;
        let plan = rebalance(&leader.planned, &leader.nodes, now, leader.last_move);
        leader.rebalance_at = plan.next_check;
        let Some((service, task)) = plan.task else { return };
        let Some(stored_service) = leader.planned.service(service) else { return };
        let mut tx = Transaction::new(&leader.planned, &leader.nodes, &mut self.rng, now);
        let state = leader.service_states.entry(service).or_default();
        let started = !super::restore::is_suspended(&leader.planned, service)
            && orchestrator::move_task(&mut tx, stored_service, state, task);
        if started {
            // Schedule it now: a task written without a node would be withdrawn.
            orchestrator::reconcile(&mut tx, stored_service, state);
        }
        let changes = tx.into_changes();
        // Back off even if the move did not start.
        leader.last_move = Some(LastMove { service, at: now.mono });
        leader.dirty.insert(service);
        if started {
            self.write_internal(now, changes);
        }
    }

    /// Schedules a rebalance check, if rebalancing is enabled.
    pub(super) fn schedule_rebalance(&mut self, now: Now) {
        if self.leader.planned.cluster().is_some_and(|cluster| cluster.rebalance) {
            let at = now.mono + REBALANCE_INTERVAL;
            self.leader.rebalance_at = Some(self.leader.rebalance_at.map_or(at, |old| old.min(at)));
        }
    }

    /// Adopts the successor tasks that a worker created on its own into the slot, in one entry.
    pub(super) fn adopt(&mut self, now: Now, node: NodeId, adopted: Adopted) {
        if self.is_blocked(now) {
            return self.defer_adoption(node, adopted);
        }
        let retry = adopted.clone();
        let Adopted { base, status, ended, task } = adopted;
        let last: TaskId = task.id;
        let base_task = self.leader.planned.task(base).filter(|it| it.node == Some(node));
        let Some(service) = base_task.map(|it| it.service) else {
            // The base task is not on this node: tell the worker to drop the chain.
            self.leader.dispatch.reject_task(node, last);
            return;
        };
        let status = status.map(truncate_status);
        let ended = ended.into_iter().map(|(id, status)| (id, truncate_status(status))).collect();
        let chain = RestartChain {
            base,
            status,
            exited: ended,
            last: (last, truncate_status(task.status.clone())),
        };
        let leader = &self.leader;
        let mut tx = Transaction::new(&leader.planned, &leader.nodes, &mut self.rng, now);
        orchestrator::adopt(&mut tx, &chain);
        let changes = tx.into_changes();
        if !self.write_internal(now, changes) {
            return self.defer_adoption(node, retry);
        }
        self.leader.dirty.insert(service);
        self.record_status(now, node, last, task.status);
    }

    /// Queues a chain that could not be written, because the worker reports it only once.
    fn defer_adoption(&mut self, node: NodeId, adopted: Adopted) {
        self.leader.pending_adoptions.retain(|(_, other)| other.base != adopted.base);
        self.leader.pending_adoptions.push((node, adopted));
    }
}
