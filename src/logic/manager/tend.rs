//! The leader's background maintenance: orphans the tasks of nodes that have been down for a day,
//! removes nodes that joined but never connected, raises the feature level, rebalances tasks if
//! enabled, and adopts tasks that disconnected workers restarted.

use super::io::Adopted;
use super::report::bounded;
use super::{Lead, Manager};
use crate::base::id::{NodeId, ServiceId, TaskId};
use crate::base::time::{Now, Span, Time};
use crate::logic::orchestrator::{self, Chain, Draft};
use crate::logic::scheduler::rebalance::{Moved, REBALANCE_EVERY, rebalance};
use crate::model::entry::Change;
use crate::model::object::ObjectId;

/// Delay before rechecking a node whose tasks were proposed as orphaned.
const ORPHAN_AGAIN: Span = Span::from_secs(60);

/// A node that joined but never connected is removed after this long. Its join was abandoned before
/// the response arrived, and a retry creates a new node.
pub(super) const LOST_JOIN_AFTER: Span = Span::from_secs(600);

impl Lead {
    /// The next maintenance deadline.
    pub(super) fn tend_due(&self) -> Option<Time> {
        let orphans = self.down.values().copied().min();
        let raise = self.raise.map(|raise| raise.at);
        [orphans, self.rebalance_at, raise].into_iter().flatten().min()
    }
}

impl Manager {
    /// Runs the maintenance that is due.
    pub(super) fn tend(&mut self, now: Now) {
        let due: Vec<NodeId> = self
            .lead
            .down
            .iter()
            .filter(|(_, give_up)| **give_up <= now.mono)
            .map(|(id, _)| *id)
            .collect();
        for node in due {
            let lead = &self.lead;
            let mut draft = Draft::new(&lead.planned, &lead.nodes, &mut self.rng, now);
            orchestrator::orphan_all(&mut draft, node);
            let mut changes = draft.into_changes();
            if self.never_came(node) {
                changes.extend(self.void_certificate(node));
                changes.push(Change::Remove(ObjectId::Node(node)));
            }
            let lead = &self.lead;
            let services: Vec<ServiceId> =
                lead.planned.tasks_of_node(node).map(|task| task.service).collect();
            if changes.is_empty() {
                self.lead.down.remove(&node);
                continue;
            }
            if !self.write_own(now, changes) {
                break;
            }
            // The disk write may still fail, so check again later.
            self.lead.down.insert(node, now.mono + ORPHAN_AGAIN);
            self.lead.dirty.extend(services);
        }
        self.raise_level(now);
        self.describe(now);
        for (node, told) in std::mem::take(&mut self.lead.unadopted) {
            self.adopt(now, node, told);
        }
        if self.lead.rebalance_at.is_some_and(|at| at <= now.mono) {
            self.move_one(now);
        }
    }

    /// Whether a node was admitted but never opened a session, because its join was abandoned. The
    /// first session sets the engine version.
    pub(super) fn never_came(&self, id: NodeId) -> bool {
        let node = self.lead.planned.node(id);
        node.is_some_and(|node| node.description.engine_version.is_empty())
            && !self.raft.takes_part(id)
    }

    /// Moves one task, if that improves the balance.
    fn move_one(&mut self, now: Now) {
        let lead = &mut self.lead;
        let found = rebalance(&lead.planned, &lead.nodes, now, lead.moved);
        lead.rebalance_at = found.again;
        let Some((service, task)) = found.task else { return };
        let Some(of) = lead.planned.service(service) else { return };
        let mut draft = Draft::new(&lead.planned, &lead.nodes, &mut self.rng, now);
        let memory = lead.memories.entry(service).or_default();
        let begun = orchestrator::move_task(&mut draft, of, memory, task);
        if begun {
            // Schedule it now: a task written without a node would be withdrawn.
            orchestrator::reconcile(&mut draft, of, memory);
        }
        let changes = draft.into_changes();
        // Back off even if the move did not start.
        lead.moved = Some(Moved { service, at: now.mono });
        lead.dirty.insert(service);
        if begun {
            self.write_own(now, changes);
        }
    }

    /// Schedules a rebalance check, if rebalancing is enabled.
    pub(super) fn look_at_spread(&mut self, now: Now) {
        if self.lead.planned.cluster().is_some_and(|cluster| cluster.rebalance) {
            let at = now.mono + REBALANCE_EVERY;
            self.lead.rebalance_at = Some(self.lead.rebalance_at.map_or(at, |old| old.min(at)));
        }
    }

    /// Adopts the successor tasks that a worker created on its own into the slot, in one entry.
    pub(super) fn adopt(&mut self, now: Now, node: NodeId, told: Adopted) {
        if self.is_blocked(now) {
            return self.keep_unadopted(node, told);
        }
        let again = told.clone();
        let Adopted { base, status, ended, task } = told;
        let last: TaskId = task.id;
        let known = self.lead.planned.task(base).filter(|it| it.node == Some(node));
        let Some(service) = known.map(|it| it.service) else {
            // The base task is not on this node: tell the worker to drop the chain.
            self.lead.dispatch.refuse(node, last);
            return;
        };
        let status = status.map(bounded);
        let ended = ended.into_iter().map(|(id, status)| (id, bounded(status))).collect();
        let chain = Chain { base, status, ended, last: (last, bounded(task.status.clone())) };
        let lead = &self.lead;
        let mut draft = Draft::new(&lead.planned, &lead.nodes, &mut self.rng, now);
        orchestrator::adopt(&mut draft, &chain);
        let changes = draft.into_changes();
        if !self.write_own(now, changes) {
            return self.keep_unadopted(node, again);
        }
        self.lead.dirty.insert(service);
        self.observe(now, node, last, task.status);
    }

    /// Queues a chain that could not be written, because the worker reports it only once.
    fn keep_unadopted(&mut self, node: NodeId, told: Adopted) {
        self.lead.unadopted.retain(|(_, other)| other.base != told.base);
        self.lead.unadopted.push((node, told));
    }
}
