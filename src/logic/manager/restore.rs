//! The leader's part of recovering from a store that is older than its nodes
//! ([`crate::restore`]).

use std::collections::BTreeSet;

use skep_base::id::{NodeId, ResourceId, ServiceId};
use skep_base::time::Now;
use skep_model::cluster::Fence;
use skep_model::entry::Change;
use skep_model::node::{NodeDescription, NodeState};
use skep_model::restore::RestoreRecord;

use super::io::Input;
use super::{Leadership, Manager};
use crate::restore::{self, FenceRecord, LocalState, ReturningNode, WORKER_TIMEOUT, exceeds};
use crate::restore_state::latest_restore;
use crate::store::Store;
use crate::worker::Worker;

/// Whether the orchestrator must skip a service: it is held, or it comes from the backup and the
/// leader still waits for workers.
pub(super) fn is_suspended(store: &Store, id: ServiceId) -> bool {
    let Some(service) = store.service(id) else { return false };
    service.hold().is_some()
        || latest_restore(store).is_some_and(|it| !it.settled && service.meta.version < it.index)
}

impl Manager {
    /// Whether the leader must merge a node's tasks before it accepts a session. `fence` is the
    /// highest that the node has accepted.
    #[must_use]
    pub(crate) fn needs_merge(&self, node: NodeId, fence: Fence) -> bool {
        restore::needs_merge(&self.committed, node) || self.is_ahead(&self.committed, node, fence)
    }

    /// The inputs with which a new leader admits its own worker, which has no session. That worker
    /// is ahead if the manager has lagged behind, or has lost the end of its log.
    #[must_use]
    pub(crate) fn admit_own_worker(
        &self,
        worker: &Worker,
        description: NodeDescription,
    ) -> Vec<Input> {
        let (node, fence) = (self.config.node, worker.fence());
        let returned = self.needs_merge(node, fence).then(|| ReturningNode {
            id: node,
            // The dispatcher maintains the leader's address.
            address: String::new(),
            description: description.clone(),
            state: Some(LocalState::new(worker, &[])),
            fence,
        });
        let feature_level = self.config.feature_level;
        let returned = returned.map(|it| Input::NodeReturned(Box::new(it)));
        returned
            .into_iter()
            .chain([Input::WorkerJoined { node, description, feature_level }])
            .collect()
    }

    /// Whether the node has followed entries that this log lacks. If it has followed a later epoch,
    /// this manager was left behind, and the node rejects it.
    fn is_ahead(&self, store: &Store, node: NodeId, fence: Fence) -> bool {
        let recorded = || FenceRecord::read(store).absent.get(&node).copied();
        !self.leader.joined.contains(&node)
            && LocalState::is_disclosed(fence, self.raft.epoch())
            && exceeds(fence, recorded().unwrap_or(self.leader.inherited_fence))
    }

    /// Notes the end of the log that a new leader has inherited.
    pub(super) fn inherit_fence(&mut self, term: u64, index: u64) {
        // A sole voter is elected again after a rejected write.
        if self.leader.joined.is_empty() {
            let epoch = self.committed.cluster().map_or(0, |cluster| cluster.epoch);
            let term = term.saturating_add(FenceRecord::read(&self.committed).term_offset);
            self.leader.inherited_fence = Fence { epoch, term, index };
        }
        self.leader.checks_absent_nodes = true;
    }

    /// Stores the inherited fence for the nodes that a later leader could not check otherwise, and
    /// drops it for those that are back.
    pub(super) fn record_absent_nodes(&mut self, now: Now) {
        let leader = &self.leader;
        let is_forced = (1..self.raft.epoch()).contains(&leader.inherited_fence.epoch);
        // With several managers, one disk image cannot take the log back.
        let is_sole = self.raft.is_sole_voter();
        let is_absent = |id| is_forced || (is_sole && leader.nodes.state(id) == NodeState::Down);
        let record = self.fence_record(is_absent);
        self.leader.checks_absent_nodes = !self.write_fence_record(now, &record);
    }

    /// The planned record without the nodes that are back, and with the others that `is_absent` accepts.
    fn fence_record(&self, is_absent: impl Fn(NodeId) -> bool) -> FenceRecord {
        let leader = &self.leader;
        let mut record = FenceRecord::read(&leader.planned);
        let nodes = leader.planned.nodes().map(|node| node.id);
        let away: BTreeSet<_> = nodes.filter(|id| !leader.joined.contains(id)).collect();
        record.absent.retain(|id, _| away.contains(id));
        for id in away.into_iter().filter(|id| is_absent(*id)) {
            record.absent.entry(id).or_insert(leader.inherited_fence);
        }
        record
    }

    /// Remembers a removed service, if a node that may be ahead of the store has yet to return.
    pub(super) fn record_removal(&self, service: ServiceId) -> Option<Change> {
        let (planned, joined) = (&self.leader.planned, &self.leader.joined);
        planned.nodes().find(|node| !joined.contains(&node.id))?;
        FenceRecord::with_removal(planned, service).map(Change::Put)
    }

    /// Returns false if the record has to be written later.
    fn write_fence_record(&mut self, now: Now, record: &FenceRecord) -> bool {
        let planned = &self.leader.planned;
        if *record == FenceRecord::read(planned) {
            return true;
        }
        if self.leadership != Leadership::Active || (self.is_blocked(now) && !self.has_reserve()) {
            return false;
        }
        let object = record.to_object(planned, ResourceId::new(self.rng.next_u128()));
        self.write_internal(now, object.into_iter().map(Change::Put).collect())
    }

    /// Writes the tasks of a returning node to the log. If that fails, the node's next request for
    /// a session repeats the merge.
    pub(super) fn merge_node(&mut self, now: Now, mut node: ReturningNode) {
        if self.leadership != Leadership::Active || self.is_blocked(now) {
            return;
        }
        let is_ahead = self.is_ahead(&self.leader.planned, node.id, node.fence);
        if is_ahead && !self.expect_newer_nodes(now, &node) {
            return;
        }
        let limit = FenceRecord::read(&self.leader.planned).absent.get(&node.id).copied();
        if !is_ahead && limit.is_some_and(|limit| limit.epoch == node.fence.epoch) {
            // The store is newer than this node, which may still run tasks that were removed.
            node.state = None;
        }
        let inherited = self.leader.inherited_fence.index;
        let objects =
            restore::merge(&self.leader.planned, &node, inherited, self.log_level(), now.wall);
        if !self.write_internal(now, objects.into_iter().map(Change::Put).collect()) {
            return;
        }
        self.leader.dirty.extend(self.leader.planned.services().map(|it| it.id));
        if is_ahead {
            let mut record = self.fence_record(|_| true);
            let known = limit.unwrap_or(self.leader.inherited_fence);
            // Either fence may have the higher index, whichever has the higher term.
            let index = known.index.max(node.fence.index);
            let is_same_epoch = known.epoch == node.fence.epoch;
            let highest = known.max(node.fence);
            let covering = if is_same_epoch { Fence { index, ..highest } } else { highest };
            record.absent.insert(node.id, covering);
            self.write_fence_record(now, &record);
        }
    }

    /// Handles the proof that the store is older than a node: the other nodes may be ahead too, and
    /// this leader's fences must exceed the node's. Returns false if that cannot be written now.
    fn expect_newer_nodes(&mut self, now: Now, node: &ReturningNode) -> bool {
        let mut fences = self.fence_record(|_| true);
        if node.fence.epoch == self.raft.epoch() {
            let lead = node.fence.term.saturating_add(1).saturating_sub(self.raft.durable_term());
            fences.term_offset = fences.term_offset.max(lead);
        }
        if !self.write_fence_record(now, &fences) {
            return false;
        }
        let (planned, joined) = (&self.leader.planned, &self.leader.joined);
        let settled = RestoreRecord { settled: true, ..RestoreRecord::default() };
        let mut record = latest_restore(planned).unwrap_or(settled);
        if record.pending.contains(&node.id) {
            return true;
        }
        log::warn!(
            "the cluster state is older than node {}: keeping the tasks that nodes report, and \
             holding the services that differ",
            node.id
        );
        let away = planned.nodes().map(|it| it.id);
        let others = away.filter(|id| !joined.contains(id) && *id != self.config.node);
        record.pending.extend(others.chain([node.id]));
        record.index = if record.settled { planned.index() + 1 } else { record.index };
        let object = restore::to_object(planned, &record, ResourceId::new(self.rng.next_u128()));
        self.write_internal(now, object.into_iter().map(Change::Put).collect())
    }

    /// Lets the orchestrator resume once all workers are back, or at the timeout.
    pub(super) fn settle_restore(&mut self, now: Now) {
        let leader = &mut self.leader;
        let Some(mut record) = latest_restore(&leader.planned).filter(|it| !it.settled) else {
            return;
        };
        let deadline = *leader.restore_deadline.get_or_insert(now.mono + WORKER_TIMEOUT);
        let is_lost = |id| record.former_managers.contains_key(&id) && record.pending.contains(&id);
        let is_done = |id| is_lost(id) || leader.nodes.state(id) == NodeState::Ready;
        let all_back = leader.planned.nodes().all(|node| is_done(node.id));
        if !all_back && now.mono < deadline {
            return;
        }
        record.settled = true;
        leader.restore_deadline = None;
        let id = ResourceId(self.config.node.0);
        let object = restore::to_object(&leader.planned, &record, id);
        if self.write_internal(now, object.into_iter().map(Change::Put).collect()) {
            self.leader.dirty.extend(self.leader.planned.services().map(|it| it.id));
        }
    }
}
