//! Reconciles Raft membership with node roles, one change at a time. A new manager joins as a
//! learner and is then promoted. swarmkit's `manager/role_manager.go` polls every 5 s, whereas this
//! runs when a node, the membership or a learner's progress changes.
//!
//! Certificates are handled elsewhere. A node becomes a member only after reporting its manager
//! address.

use std::collections::BTreeSet;

use skep_base::id::NodeId;
use skep_base::time::{Now, Span};
use skep_model::node::{Node, Role};
use skep_raft::io::{MEMBERS_MAX, MemberChange, ProposeError};

use super::Manager;

/// Retry delay for a change that is temporarily impossible.
const MEMBERSHIP_RETRY_INTERVAL: Span = Span::from_secs(1);

fn should_be_member(node: &Node) -> bool {
    node.spec.role == Role::Manager && node.manager.is_some()
}

impl Manager {
    /// Proposes the next membership change, if one is needed and none is in progress.
    pub(super) fn reconcile_members(&mut self, now: Now) {
        let due = self.leader.reconcile_members_at.is_some_and(|at| at <= now.mono);
        if !due {
            return;
        }
        self.leader.reconcile_members_at = None;
        if self.committed.cluster().is_none() {
            return;
        }
        let nodes = self.leader.planned.nodes();
        let desired: BTreeSet<NodeId> =
            nodes.filter(|node| should_be_member(node)).map(|node| node.id).collect();
        let members = self.raft.members();
        let all: BTreeSet<NodeId> = members.voters.union(&members.learners).copied().collect();
        let caught_up = &self.leader.caught_up;
        let promote = members.learners.intersection(&desired).find(|id| caught_up.contains(id));
        // At the member limit, a removal must come first.
        let mut new = desired.difference(&all).filter(|id| !self.is_too_old(**id));
        let add = new.next().filter(|_| all.len() < MEMBERS_MAX);
        // Remove this manager last, so that the others keep a leader until then. Its demotion must
        // commit first, or a sole remaining voter takes over before the command gets its reply.
        let me = self.config.node;
        let surplus = || all.difference(&desired);
        let own_removal = || surplus().next().filter(|_| self.is_demotion_committed());
        let remove = surplus().find(|id| **id != me).or_else(own_removal);
        // A replaced manager gives up its vote before its successor gets one.
        let is_replaced = |id: &&NodeId| {
            **id != me && self.leader.planned.node(**id).is_some_and(|it| it.successor.is_some())
        };
        let change = (surplus().find(is_replaced).map(|id| MemberChange::Remove(*id)))
            .or_else(|| promote.map(|id| MemberChange::Promote(*id)))
            .or_else(|| add.map(|id| MemberChange::Add(*id)))
            .or_else(|| remove.map(|id| MemberChange::Remove(*id)));
        let Some(change) = change else { return };
        match self.raft.change_members(now.mono, change) {
            Ok(index) => {
                self.leader.planned.skip(index);
                self.leader.in_flight.push(index, 0, None);
            }
            // The pending change's commit triggers another attempt, and `caught_up` is preserved
            // for it.
            Err(ProposeError::ChangeInProgress | ProposeError::NotLeader) => {}
            // Raft reports again when the learner has caught up.
            Err(ProposeError::InvalidChange) => {
                self.leader.caught_up.retain(|id| MemberChange::Promote(*id) != change);
            }
            // These conditions are transient.
            Err(
                ProposeError::QuorumLost
                | ProposeError::Transferring
                | ProposeError::Full
                | ProposeError::TooLarge(_),
            ) => self.leader.reconcile_members_at = Some(now.mono + MEMBERSHIP_RETRY_INTERVAL),
        }
    }

    /// Whether the committed store no longer wants this manager as a member.
    pub(super) fn is_demotion_committed(&self) -> bool {
        self.committed.node(self.config.node).is_none_or(|node| !should_be_member(node))
    }

    /// Whether a quorum of the remaining voters is reachable without this one.
    pub(super) fn has_quorum_without(&self, now: Now, id: NodeId) -> bool {
        let members = self.raft.members();
        if !members.voters.contains(&id) {
            return true;
        }
        let remaining = || members.voters.iter().filter(|voter| **voter != id);
        let reachable = remaining().filter(|voter| self.raft.has_responded(now.mono, **voter));
        reachable.count() > remaining().count() / 2
    }
}

#[cfg(test)]
mod tests {
    use skep_base::id::{ClusterId, RequestId};
    use skep_base::time::{Span, Time, Wall};
    use skep_model::node::{NodeDescription, NodeSpec};
    use skep_raft::io::{Body, Message, Recovered, Timing};

    use super::*;
    use crate::command::Command;
    use crate::manager::io::{Config, Input, Output};

    const NOW: Now = Now { mono: Time(1), wall: Wall(1) };

    fn step(manager: &mut Manager, input: Input) -> Vec<Input> {
        let mut out = Vec::new();
        manager.step(NOW, input, &mut out);
        persisted(out)
    }

    fn persisted(out: Vec<Output>) -> Vec<Input> {
        let tickets = out.into_iter().filter_map(|output| match output {
            Output::Persist { ticket, .. } => Some(Input::Persisted { ticket }),
            _ => None,
        });
        tickets.collect()
    }

    /// Feeds inputs and acknowledges writes until nothing is pending.
    fn settle(manager: &mut Manager, mut inputs: Vec<Input>) {
        while let Some(input) = inputs.pop() {
            inputs.extend(step(manager, input));
        }
    }

    fn add(manager: &mut Manager, id: u128) -> Vec<Input> {
        let command = Command::AddNode {
            id: NodeId::new(id),
            description: Box::new(NodeDescription::default()),
            role: Role::Manager,
            address: "10.0.0.1".to_owned(),
            manager: Some("10.0.0.1:2377".to_owned()),
        };
        step(manager, Input::Command { request: RequestId::new(id), command })
    }

    fn peer_message(manager: &Manager, from: u128, body: Body) -> Input {
        let message = Message { epoch: 1, term: manager.raft.term(), body };
        Input::Peer { from: NodeId::new(from), message }
    }

    /// A cluster of one.
    fn single_manager() -> Manager {
        let config = Config {
            node: NodeId::new(7),
            cluster: ClusterId::new(1),
            seed: [1; 32],
            report_batch: Span::from_millis(100),
            snapshot_after_bytes: 1 << 20,
            advertise: "10.0.0.1:2377".to_owned(),
            feature_level: skep_base::encoding::OLDEST_LEVEL,
            timing: Timing::default(),
        };
        let mut manager = Manager::new(config, Recovered::default(), NOW).unwrap();
        let mut out = Vec::new();
        manager.bootstrap(NOW, NodeDescription::default(), &mut out);
        settle(&mut manager, persisted(out));
        manager
    }

    #[test]
    fn demotion_at_the_member_limit_admits_a_waiting_manager() {
        let mut manager = single_manager();
        for id in 100..100 + MEMBERS_MAX as u128 {
            let inputs = add(&mut manager, id);
            settle(&mut manager, inputs);
        }
        let learner = |id: u128| NodeId::new(id);
        let members = manager.raft.members();
        assert_eq!(members.learners.len() + members.voters.len(), MEMBERS_MAX);
        assert!(!members.contains(learner(114)), "node 114 is over the limit");
        let node = manager.store().node(learner(100)).unwrap();
        let (version, spec) = (node.meta.version, NodeSpec::default());
        let command = Command::UpdateNode { id: learner(100), version, spec };
        let inputs = step(&mut manager, Input::Command { request: RequestId::new(1), command });
        settle(&mut manager, inputs);
        let members = manager.raft.members();
        assert!(!members.contains(learner(100)) && members.contains(learner(114)), "{members:?}");
    }

    #[test]
    fn a_leader_removes_itself_only_after_its_demotion_is_committed() {
        let (mut manager, me) = (single_manager(), NodeId::new(7));
        let acknowledge = |manager: &mut Manager| {
            let append_ok = Body::AppendOk { index: manager.raft.last_index() };
            let inputs = vec![peer_message(manager, 8, append_ok)];
            settle(manager, inputs);
        };
        let inputs = add(&mut manager, 8);
        settle(&mut manager, inputs);
        let heartbeat_reply = peer_message(&manager, 8, Body::HeartbeatReply { read: 0 });
        step(&mut manager, heartbeat_reply);
        acknowledge(&mut manager);
        acknowledge(&mut manager);
        assert_eq!(manager.raft.members().voters.len(), 2);

        let version = manager.store().node(me).unwrap().meta.version;
        let command = Command::UpdateNode { id: me, version, spec: NodeSpec::default() };
        let inputs = step(&mut manager, Input::Command { request: RequestId::new(1), command });
        settle(&mut manager, inputs);
        assert!(manager.raft.members().contains(me), "the demotion is not committed");
        acknowledge(&mut manager);
        assert!(!manager.raft.members().contains(me));
    }

    #[test]
    fn learner_is_promoted_after_a_concurrent_add() {
        let mut manager = single_manager();
        let inputs = add(&mut manager, 8);
        settle(&mut manager, inputs);
        let heartbeat_reply = peer_message(&manager, 8, Body::HeartbeatReply { read: 0 });
        step(&mut manager, heartbeat_reply);

        // Node 8 catches up while the addition of node 9 is being persisted.
        let mut inputs = add(&mut manager, 9);
        let index = manager.raft.last_index();
        assert!(manager.raft.members().contains(NodeId::new(9)) && manager.raft.commit() < index);
        let append_ok = peer_message(&manager, 8, Body::AppendOk { index });
        inputs.extend(step(&mut manager, append_ok));
        settle(&mut manager, inputs);
        let voters: Vec<NodeId> = manager.raft.members().voters.iter().copied().collect();
        assert_eq!(voters, [NodeId::new(7), NodeId::new(8)]);
    }
}
