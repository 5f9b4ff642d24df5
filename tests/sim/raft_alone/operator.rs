//! The simulated client, which proposes and reads, and the operator, which changes the membership.

use std::sync::Arc;

use skep_base::id::RequestId;
use skep_base::time::Span;
use skep_raft::Raft;
use skep_raft::io::{MemberChange, Members};

use super::{Event, World};
use crate::faults::count;
use crate::random::Stream;
use crate::trace::trace;

impl World {
    /// The membership according to the latest leader.
    pub(super) fn members(&self) -> Option<&Members> {
        self.leader().and_then(|node| self.nodes[node].raft.as_ref()).map(Raft::members)
    }

    /// The leader with the highest term.
    pub(super) fn leader(&self) -> Option<usize> {
        let leaders = self.nodes.iter().enumerate().filter(|(_, node)| node.is_leader);
        leaders
            .max_by_key(|(_, node)| node.raft.as_ref().map_or(0, |raft| raft.term()))
            .map(|(n, _)| n)
    }

    pub(super) fn random_node(&mut self, stream: Stream) -> usize {
        self.random.index(stream, self.nodes.len())
    }

    pub(super) fn client_step(&mut self) {
        if self.client_stopped {
            return;
        }
        let node = self.random_node(Stream::Client(0));
        if self.nodes[node].frozen_until <= self.now {
            if self.random.one_in(Stream::Client(0), 3) {
                self.read(node);
            } else {
                self.propose(node);
            }
        }
        let wait = Span::from_millis(
            1 + self.random.below(Stream::Client(0), if self.faults_enabled { 100 } else { 400 }),
        );
        self.schedule(wait, Event::Client);
    }

    pub(super) fn read(&mut self, node: usize) {
        self.requests += 1;
        let request = RequestId::new(self.requests);
        let min_index = self.checker.committed_index();
        let member = &mut self.nodes[node];
        let local = member.clock.mono(self.now);
        let mut out = Vec::new();
        if let Some(raft) = &mut member.raft {
            member.reads.insert(request, min_index);
            raft.read(local, request, &mut out);
        }
        self.execute_outputs(node, out);
    }

    pub(super) fn propose(&mut self, node: usize) {
        let times = if self.random.one_in(Stream::Workload, 10) { 20 } else { 1 };
        let large = self.random.one_in(Stream::Workload, 60);
        let member = &mut self.nodes[node];
        let local = member.clock.mono(self.now);
        let Some(raft) = &mut member.raft else { return };
        let mut accepted = 0;
        for _ in 0..times {
            let mut data = self.proposals.to_le_bytes().to_vec();
            if large {
                data.resize(200_000, 1);
            }
            let data: Arc<[u8]> = data.into();
            match raft.propose(local, data) {
                Ok(index) => {
                    member.pending.insert(index, raft.term());
                    accepted += 1;
                }
                Err(_) => break,
            }
            self.proposals += 1;
        }
        if accepted == 0 {
            return;
        }
        count(&mut self.counts, "proposed", accepted);
        if self.crash_at_fail_point(node, "propose", false) {
            return;
        }
        let mut out = Vec::new();
        if let Some(raft) = &mut self.nodes[node].raft {
            raft.flush(local, &mut out);
        }
        self.execute_outputs(node, out);
    }

    /// Reconciles the membership with the existing hosts, and occasionally makes a random change.
    pub(super) fn operator_step(&mut self) {
        let wait = Span::from_millis(100 + self.random.below(Stream::Operator, 500));
        self.schedule(wait, Event::Operator);
        let Some(leader) = self.leader() else { return };
        let Some(members) = self.members().cloned() else { return };
        self.recycle_removed(&members);
        if self.nodes[leader].frozen_until > self.now {
            return;
        }
        let ids: Vec<_> = self.nodes.iter().map(|node| node.id).collect();
        let all = members.voters.iter().chain(&members.learners);
        let stale_member = all.copied().find(|id| !ids.contains(id));
        let missing = self.nodes.iter().find(|node| {
            let id = &node.id;
            !node.leaving && !members.voters.contains(id) && !members.learners.contains(id)
        });
        let change = if let Some(id) = stale_member {
            MemberChange::Remove(id)
        } else if let Some(node) = missing {
            MemberChange::Add(node.id)
        } else if let Some(id) = members.learners.first() {
            MemberChange::Promote(*id)
        } else if self.faults_enabled
            && self.is_fully_healthy(&members)
            && self.random.one_in(Stream::Operator, 12)
        {
            let node = self.random_node(Stream::Operator);
            let id = self.nodes[node].id;
            match self.random.below(Stream::Operator, 4) {
                0 if !self.checker.writes_lost => {
                    self.nodes[node].leaving = true;
                    MemberChange::Remove(id)
                }
                0 | 1 => MemberChange::Demote(id),
                _ => return self.transfer(leader),
            }
        } else {
            return;
        };
        self.change(leader, change);
    }

    /// Whether every member is a voter with an undamaged log, so that one can be removed.
    fn is_fully_healthy(&self, members: &Members) -> bool {
        self.nodes.len() > 2
            && members.voters.len() == self.nodes.len()
            && self.nodes.iter().all(|node| !node.disk.is_truncated())
    }

    /// Wipes removed members and restarts them with new ids.
    fn recycle_removed(&mut self, members: &Members) {
        for n in 0..self.nodes.len() {
            let node = &self.nodes[n];
            let id = node.id;
            if !node.leaving || node.frozen_until > self.now {
                continue;
            }
            if members.voters.contains(&id) || members.learners.contains(&id) {
                // The change was refused or lost.
                self.nodes[n].leaving = false;
                continue;
            }
            let committed = self.nodes.iter().any(|other| {
                let members = &other.applied.members;
                other.is_leader && !members.voters.contains(&id) && !members.learners.contains(&id)
            });
            if committed {
                trace!(self.now, "{n} is wiped after its removal");
                self.nodes[n].stop();
                self.nodes[n].wipe(n, self.fsync);
                self.schedule(Span::from_millis(100), Event::Restart(n));
            }
        }
    }

    pub(super) fn change(&mut self, leader: usize, change: MemberChange) {
        let member = &mut self.nodes[leader];
        let local = member.clock.mono(self.now);
        let Some(raft) = &mut member.raft else { return };
        let result = raft.change_members(local, change);
        trace!(self.now, "{leader} proposes {change:?}: {result:?}");
        if result.is_err() {
            if let MemberChange::Remove(id) = change {
                let node = self.nodes.iter_mut().find(|node| node.id == id);
                if let Some(node) = node {
                    node.leaving = false;
                }
            }
            return;
        }
        count(&mut self.counts, "member changes", 1);
        let mut out = Vec::new();
        if let Some(raft) = &mut self.nodes[leader].raft {
            raft.flush(local, &mut out);
        }
        self.execute_outputs(leader, out);
        if self.nodes[leader].armed_crash.is_some() {
            self.crash_at_fail_point(leader, "change members", true);
        }
    }

    pub(super) fn transfer(&mut self, leader: usize) {
        let to = self.random_node(Stream::Operator);
        let to =
            (to != leader && self.random.one_in(Stream::Operator, 2)).then(|| self.nodes[to].id);
        let member = &mut self.nodes[leader];
        let local = member.clock.mono(self.now);
        let mut out = Vec::new();
        if let Some(raft) = &mut member.raft
            && raft.transfer(local, to, &mut out).is_ok()
        {
            trace!(self.now, "{leader} transfers leadership to {to:?}");
            count(&mut self.counts, "transfers", 1);
        }
        self.execute_outputs(leader, out);
    }
}
