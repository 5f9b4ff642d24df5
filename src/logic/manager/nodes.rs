//! Tracks the sessions, descriptions and health of nodes.

use std::collections::BTreeSet;

use skep_base::encoding::schema;
use skep_base::id::{NodeId, TaskId};
use skep_base::time::{Now, Span, Time};
use skep_model::dispatcher::Dispatcher;
use skep_model::entry::Change;
use skep_model::load::{DiskState, NodeLoad};
use skep_model::node::{Availability, NodeDescription, NodeState};
use skep_model::object::Object;
use skep_model::task::{Task, TaskState};

use super::maintenance::ABANDONED_JOIN_TIMEOUT;

use super::{LeaderState, Leadership, Manager};
use crate::failure_detector::SESSION_TIMEOUT;
use crate::orchestrator::{self, ORPHAN_AFTER};
use crate::restore_state::latest_restore;
use crate::txn::nodes::NodeFacts;

impl Manager {
    /// What the commands for a node need to know about it.
    pub(super) fn node_facts(&self, now: Now, id: NodeId) -> NodeFacts {
        let members = self.raft.members();
        let joining = self.leader.planned.managers().find(|it| !members.voters.contains(&it.id));
        NodeFacts {
            state: self.node_state(id),
            is_schedulable: self.leader.nodes.state(id) == NodeState::Ready,
            is_raft_member: members.contains(id),
            has_quorum_without: self.has_quorum_without(now, id),
            joining_manager: joining.map(|node| node.display_name()),
            unsupported_level: self.is_too_old(id).then(|| self.log_level()),
        }
    }

    /// Orphans the tasks of a removed node. If this write is lost, reconciling the services repeats it.
    pub(super) fn orphan_tasks_of(&mut self, now: Now, id: NodeId) {
        let mut tx = self.leader.transaction(&mut self.rng, now);
        orchestrator::orphan_all(&mut tx, id);
        let changes = tx.into_changes();
        // On a full disk, a non-urgent write would get the removal rejected along with it.
        if !self.is_blocked(now) || changes.iter().all(Change::frees_space) {
            self.write_internal(now, changes);
        }
    }

    /// When this leader last heard from a node. The leases of the node's tasks count from then.
    pub(crate) fn last_contact(&self, node: NodeId) -> Option<Time> {
        self.leader.last_contact.get(&node).copied()
    }

    /// Handles a new worker session.
    pub(super) fn worker_joined(
        &mut self,
        now: Now,
        id: NodeId,
        description: NodeDescription,
        feature_level: u32,
    ) {
        if self.leadership == Leadership::Follower {
            return;
        }
        self.leader.last_contact.insert(id, now.mono);
        // The record must change before the node receives a fence of this leader.
        self.leader.joined.insert(id);
        self.record_absent_nodes(now);
        self.leader.dispatch.join(id, self.leader.planned.index(), feature_level);
        self.leader.mesh.join(id);
        self.leader.descriptions.insert(id, description);
        if self.leader.levels.insert(id, feature_level) != Some(feature_level) {
            // The node may have been waiting for an upgrade to become a Raft member.
            self.leader.reconcile_members_at = Some(now.mono);
        }
        let (state, planned) = (self.leader.nodes.state(id), &self.leader.planned);
        let has_rival = |task: &Task| {
            let mut slot = planned.tasks_of_slot(task.service, task.slot);
            task.slot > 0 && slot.any(|other| other.id != task.id && other.is_active())
        };
        let may_be_replaced = |task: &Task| match state {
            NodeState::Ready => false,
            NodeState::Unknown => has_rival(task),
            NodeState::Down => true,
        };
        if planned.tasks_of_node(id).any(|task| task.is_active() && may_be_replaced(task)) {
            self.leader.returning.insert(id);
        } else {
            self.set_state(now, id, NodeState::Ready);
        }
    }

    /// Writes changed node descriptions to the log, retaining each until it is committed.
    pub(super) fn write_descriptions(&mut self, now: Now) {
        let (mut changes, mut described) = (Vec::new(), Vec::new());
        let (level, committed) = (self.log_level(), &self.committed);
        let LeaderState { descriptions, deferred_descriptions, planned, dirty, .. } =
            &mut self.leader;
        descriptions.retain(|id, reported| {
            let was_deferred = deferred_descriptions.remove(id);
            let Some(node) = planned.node(*id) else { return false };
            let downgraded = schema::downgraded(reported, level);
            if downgraded.is_some() {
                deferred_descriptions.insert(*id, reported.clone());
            }
            let description = downgraded.as_ref().unwrap_or(reported);
            if node.description != *description {
                let mut node = node.as_ref().clone();
                node.description = description.clone();
                changes.push(Change::Put(Object::Node(Box::new(node))));
                described.push(*id);
            } else if downgraded.is_some() && was_deferred.as_ref() != Some(reported) {
                dirty.extend(planned.tasks_of_node(*id).map(|task| task.service));
            }
            committed.node(*id).is_none_or(|node| node.description != *description)
        });
        if self.write_internal(now, changes) && !described.is_empty() {
            self.update_volume_records(now, &described);
        }
    }

    /// Updates the volume records after the descriptions of these nodes were written.
    pub(super) fn update_volume_records(&mut self, now: Now, described: &[NodeId]) {
        let mut tx = self.leader.transaction(&mut self.rng, now);
        let affected = orchestrator::update_records(&mut tx, described);
        let changes = tx.into_changes();
        self.leader.dirty.extend(affected);
        self.write_internal(now, changes);
    }

    /// Handles a change in a node's health.
    pub(super) fn on_health_changed(&mut self, now: Now, id: NodeId, state: NodeState) {
        if self.leadership == Leadership::Follower {
            return;
        }
        if state == NodeState::Ready {
            self.leader.last_contact.insert(id, now.mono);
            if self.leader.returning.contains(&id) {
                return;
            }
        }
        self.leader.returning.remove(&id);
        self.set_state(now, id, state);
    }

    /// A node announced that it shuts down or leaves.
    pub(super) fn node_shut_down(&mut self, now: Now, id: NodeId) {
        if self.leadership != Leadership::Follower {
            self.leader.failover.shut_down(now.mono, id);
            self.leader.mesh.state_changed(&self.committed, id);
            self.leader.mark_interrupted(id, |_| true);
            self.on_health_changed(now, id, NodeState::Down);
        }
    }

    /// Keeps the tasks of a late node from being replaced before `until`. A node that has none to
    /// lose is not awaited, because global services and updates would wait for it too. Neither is
    /// a manager that a restore has replaced.
    pub(super) fn await_node(&mut self, id: NodeId, until: Time) {
        let store = &self.leader.planned;
        let is_replaced = latest_restore(store)
            .is_some_and(|it| it.former_managers.contains_key(&id) && it.pending.contains(&id));
        if !is_replaced && store.tasks_of_node(id).any(|task| task.is_active() && task.slot > 0) {
            self.leader.failover.wait_for(id, until);
        }
    }

    /// Records a node's load. Waiting tasks may fit now, and tasks may have to leave a full disk.
    pub(super) fn set_load(&mut self, id: NodeId, load: NodeLoad) {
        let LeaderState { nodes, planned, dirty, waiting, .. } = &mut self.leader;
        let is_disk_full = load.disk != DiskState::Usable;
        if self.leadership == Leadership::Follower || !nodes.set_load(id, load) {
            return;
        }
        dirty.extend(&*waiting);
        let unprepared = planned.tasks_of_node(id).filter(|it| it.status.state < TaskState::Ready);
        dirty.extend(unprepared.filter(|_| is_disk_full).map(|task| task.service));
    }

    /// A node's state as users and the mesh see it.
    #[must_use]
    pub fn node_state(&self, id: NodeId) -> NodeState {
        if self.leader.failover.is_down(id) { NodeState::Down } else { self.leader.nodes.state(id) }
    }

    /// Whether a node is missing, but its tasks are not to be replaced yet. A drain ends that wait.
    #[must_use]
    pub(crate) fn is_awaited(&self, id: NodeId) -> bool {
        let node = self.committed.node(id);
        node.is_some_and(|node| node.spec.availability != Availability::Drain)
            && self.leader.nodes.state(id) == NodeState::Unknown
    }

    /// When the tasks of a node that is down will be replaced. `None` if they are not waiting.
    #[must_use]
    pub(crate) fn eviction_time(&self, id: NodeId) -> Option<Time> {
        self.leader.failover.eviction_time(id)
    }

    /// The cluster's heartbeat setting.
    pub(super) fn dispatcher(&self) -> Dispatcher {
        self.committed.dispatcher()
    }

    /// Lets the orchestrator replace the tasks of nodes whose failover delay is over.
    pub(super) fn evict_nodes(&mut self, now: Now) {
        if self.leader.failover.deadline().is_none() {
            return;
        }
        // A node has already been silent for `SESSION_TIMEOUT` when it is marked down.
        let delay = self.dispatcher().replace_after().0.saturating_sub(SESSION_TIMEOUT.0);
        self.leader.failover.set_delay(Span(delay));
        for id in self.leader.failover.evict_due(now.mono) {
            self.set_scheduling_state(now, id, NodeState::Down);
        }
    }

    fn set_state(&mut self, now: Now, id: NodeId, state: NodeState) {
        self.leader.end_backoffs_if_node_returns(now.mono, id, state);
        let LeaderState { failover, mesh, .. } = &mut self.leader;
        let was_down = failover.is_down(id);
        match state {
            NodeState::Ready => failover.ready(now.mono, id),
            NodeState::Unknown => failover.unknown(id),
            NodeState::Down => {
                failover.retain(|other| other == id || self.committed.node(other).is_some());
                failover.down(now.mono, id);
            }
        }
        if was_down != failover.is_down(id) {
            mesh.state_changed(&self.committed, id);
        }
        // The orchestrator leaves the tasks of an unknown node alone, until `evict_nodes` runs.
        let awaits_eviction = state == NodeState::Down && !failover.is_evicted(id);
        self.set_scheduling_state(
            now,
            id,
            if awaits_eviction { NodeState::Unknown } else { state },
        );
    }

    /// Sets the state that the orchestrator and the scheduler see.
    fn set_scheduling_state(&mut self, now: Now, id: NodeId, state: NodeState) {
        let timeout =
            if self.has_never_connected(id) { ABANDONED_JOIN_TIMEOUT } else { ORPHAN_AFTER };
        let leader = &mut self.leader;
        if state == NodeState::Down {
            leader.down.entry(id).or_insert(now.mono + timeout);
            leader.checks_absent_nodes = true;
        } else {
            leader.down.remove(&id);
        }
        let is_awaited = state == NodeState::Unknown && leader.failover.is_down(id);
        if leader.nodes.set_awaited(id, is_awaited) || leader.nodes.state(id) != state {
            leader.nodes.set_state(id, state);
            self.node_changed(id);
            self.schedule_rebalance(now);
        }
    }

    /// Marks a reconnected node ready once it has reported its tasks. Doing so earlier could
    /// withdraw the replacement of a task that turns out to be dead. The containers of the tasks
    /// `changed` have exited or restarted.
    pub(super) fn on_node_returned(&mut self, now: Now, id: NodeId, changed: &BTreeSet<TaskId>) {
        if self.leader.returning.remove(&id) {
            self.leader.mark_interrupted(id, |task| changed.contains(&task));
            self.set_state(now, id, NodeState::Ready);
        }
    }
}

impl LeaderState {
    /// Records that the selected tasks of a node have not kept running.
    fn mark_interrupted(&mut self, node: NodeId, is_selected: impl Fn(TaskId) -> bool) {
        let tasks = self.planned.tasks_of_node(node);
        for task in tasks.filter(|task| task.is_active() && is_selected(task.id)) {
            self.service_states.entry(task.service).or_default().mark_interrupted(task.id);
        }
    }
}
