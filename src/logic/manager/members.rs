//! Reconciles Raft membership with node roles, one change at a time. A new manager joins as a
//! learner and is then promoted. swarmkit's `manager/role_manager.go` polls every 5 s, whereas this
//! runs when a node, the membership or a learner's progress changes.
//!
//! Certificates are handled elsewhere. A node becomes a member only after reporting its manager
//! address.

use std::collections::BTreeSet;

use super::Manager;
use crate::base::id::NodeId;
use crate::base::time::{Now, Span};
use crate::logic::raft::io::{MEMBERS_MAX, MemberChange, ProposeError};
use crate::model::node::Role;

/// Retry delay for a change that is temporarily impossible.
const ROLES_EVERY: Span = Span::from_secs(1);

impl Manager {
    /// Proposes the next membership change, if one is needed and none is in progress.
    pub(super) fn arrange_members(&mut self, now: Now) {
        let due = self.lead.roles_at.is_some_and(|at| at <= now.mono);
        if !due {
            return;
        }
        self.lead.roles_at = None;
        if self.committed.cluster().is_none() {
            return;
        }
        let nodes = self.lead.planned.nodes();
        let wanted: BTreeSet<NodeId> = nodes
            .filter(|node| node.spec.role == Role::Manager && node.manager.is_some())
            .map(|node| node.id)
            .collect();
        let members = self.raft.members();
        let all: BTreeSet<NodeId> = members.voters.union(&members.learners).copied().collect();
        let caught_up = &self.lead.caught_up;
        let promote = members.learners.intersection(&wanted).find(|id| caught_up.contains(id));
        // At the member limit, a removal must come first.
        let mut new = wanted.difference(&all).filter(|id| !self.is_too_old(**id));
        let add = new.next().filter(|_| all.len() < MEMBERS_MAX);
        // Remove this manager last, so that the others keep a leader until then.
        let me = self.config.node;
        let gone = || all.difference(&wanted);
        let remove = gone().find(|id| **id != me).or_else(|| gone().next());
        let change = promote
            .map(|id| MemberChange::Promote(*id))
            .or_else(|| add.map(|id| MemberChange::Add(*id)))
            .or_else(|| remove.map(|id| MemberChange::Remove(*id)));
        let Some(change) = change else { return };
        match self.raft.change_members(now.mono, change) {
            Ok(index) => {
                self.lead.planned.skip(index);
                self.lead.flight.push(index, 0, None);
            }
            // The pending change's commit triggers another attempt, and `caught_up` is preserved
            // for it.
            Err(ProposeError::ChangeUnderWay | ProposeError::NotLeader) => {}
            // Raft reports again when the learner has caught up.
            Err(ProposeError::BadChange) => {
                self.lead.caught_up.retain(|id| MemberChange::Promote(*id) != change);
            }
            // These conditions are transient.
            Err(
                ProposeError::QuorumLost
                | ProposeError::Transferring
                | ProposeError::Full
                | ProposeError::TooLarge(_),
            ) => self.lead.roles_at = Some(now.mono + ROLES_EVERY),
        }
    }

    /// Whether a quorum of the remaining voters is reachable without this one.
    pub(super) fn can_lose(&self, now: Now, id: NodeId) -> bool {
        let members = self.raft.members();
        if !members.voters.contains(&id) {
            return true;
        }
        let left = || members.voters.iter().filter(|voter| **voter != id);
        let reachable = left().filter(|voter| self.raft.has_answered(now.mono, **voter));
        reachable.count() > left().count() / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::{ClusterId, RequestId};
    use crate::base::time::{Span, Time, Wall};
    use crate::logic::manager::io::{Command, Config, Input, Output};
    use crate::logic::raft::io::{Body, Message, Recovered, Timing};
    use crate::model::node::{NodeDescription, NodeSpec};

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

    fn said(manager: &Manager, from: u128, body: Body) -> Input {
        let message = Message { epoch: 1, term: manager.raft.term(), body };
        Input::Peer { from: NodeId::new(from), message }
    }

    /// A cluster of one.
    fn alone() -> Manager {
        let config = Config {
            node: NodeId::new(7),
            cluster: ClusterId::new(1),
            seed: [1; 32],
            report_batch: Span::from_millis(100),
            snapshot_after_bytes: 1 << 20,
            advertise: "10.0.0.1:2377".to_owned(),
            feature_level: 1,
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
        let mut manager = alone();
        for id in 100..100 + MEMBERS_MAX as u128 {
            let asked = add(&mut manager, id);
            settle(&mut manager, asked);
        }
        let learner = |id: u128| NodeId::new(id);
        let members = manager.raft.members();
        assert_eq!(members.learners.len() + members.voters.len(), MEMBERS_MAX);
        assert!(!members.contains(learner(114)), "node 114 is over the limit");
        let node = manager.store().node(learner(100)).unwrap();
        let (version, spec) = (node.meta.version, NodeSpec::default());
        let command = Command::UpdateNode { id: learner(100), version, spec };
        let asked = step(&mut manager, Input::Command { request: RequestId::new(1), command });
        settle(&mut manager, asked);
        let members = manager.raft.members();
        assert!(!members.contains(learner(100)) && members.contains(learner(114)), "{members:?}");
    }

    #[test]
    fn learner_is_promoted_after_a_concurrent_add() {
        let mut manager = alone();
        let asked = add(&mut manager, 8);
        settle(&mut manager, asked);
        let index = manager.raft.commit();
        let lives = said(&manager, 8, Body::HeartbeatReply { read: 0 });
        step(&mut manager, lives);

        // Node 8 catches up while the addition of node 9 is being persisted.
        let mut asked = add(&mut manager, 9);
        let has_it_all = said(&manager, 8, Body::AppendOk { index });
        asked.extend(step(&mut manager, has_it_all));
        settle(&mut manager, asked);
        let voters: Vec<NodeId> = manager.raft.members().voters.iter().copied().collect();
        assert_eq!(voters, [NodeId::new(7), NodeId::new(8)]);
    }
}
