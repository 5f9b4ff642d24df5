//! A short run with dozens of brief faults per second, and membership changes without precautions.
//!
//! Unlike the operator, this scenario also sends requests to deposed leaders, changes the
//! membership of an unhealthy cluster, and adds removed members again with their old logs.

use skep_base::time::{Span, Time};
use skep_raft::io::{Input, MemberChange};

use super::{Event, World};
use crate::faults::count;
use crate::net::{LAN, LinkQuality, Partition};
use crate::random::{Random, Stream};
use crate::runner::{RunOptions, RunStats};

const FAULT_PHASE: Span = Span::from_secs(10);

const LOSSY: LinkQuality =
    LinkQuality { delay_min: Span(200), jitter: Span(5_000), loss: 50, duplication: 50, late: 30 };

/// The seeds together must cause each of these events.
pub(crate) const REQUIRED_EVENTS: &[&str] = &[
    "converged",
    "lost tail",
    "member changes",
    "reads",
    "refused writes",
    "snapshots sent",
    "transfers",
];

/// Runs one seed.
pub(crate) fn run(options: &RunOptions) -> RunStats {
    let random = Random::new(options.seed);
    let fsync = Span::from_millis(10);
    let members = if options.seed.is_multiple_of(2) { 3 } else { 5 };
    let mut world = World::with_plan(options.clone(), random, members, LAN, fsync, Vec::new());
    world.operator_enabled = false;
    world.start(true);
    world.run_until(Time(0) + Span::from_secs(1));
    world.net.quality = LOSSY;
    let end = world.now + FAULT_PHASE;
    while world.now < end {
        // Faults are densest while a leader has work that they can disturb.
        let has_leader = (0..members).any(|node| world.leads(node));
        let pause =
            Span(world.random.below(Stream::Churn, if has_leader { 30_000 } else { 300_000 }));
        world.run_until(world.now + pause);
        world.churn();
    }
    world.stop_faults();
    world.run_until(world.now + Span::from_secs(8));
    world.client_stopped = true;
    // A restarted member learns how much of its log is valid from the next append.
    if let Some(leader) = world.leader() {
        world.propose(leader);
    }
    world.run_until(world.now + Span::from_secs(4));
    world.check_members_caught_up();
    RunStats { span: Span(world.now.0), counts: world.counts }
}

impl World {
    fn leads(&self, node: usize) -> bool {
        self.nodes[node].raft.is_some() && self.nodes[node].is_leader
    }

    fn churn(&mut self) {
        let node = self.random_node(Stream::Churn);
        let other = self.random_node(Stream::Churn);
        let peer = self.nodes[other].id;
        let span = self.random.delay(Stream::Churn, 600);
        let leaders: Vec<_> = (0..self.nodes.len()).filter(|node| self.leads(*node)).collect();
        match self.random.below(Stream::Churn, 16) {
            0 => self.crash_and_maybe_lose_tail(node, span),
            1 => {
                self.nodes[node].disk.full = true;
                self.schedule(Span(span.0 / 20), Event::FreeDiskSpace(node));
            }
            2 => self.nodes[node].disk.stalled_until = self.now + span,
            3 => {
                self.last_partition_id += 1;
                let partition = Partition::Halves { side: 1 << node | 1 << other };
                self.net.add_partition(self.last_partition_id, partition);
                self.schedule(span, Event::Heal(self.last_partition_id));
            }
            4 | 5 => self.save_snapshot(node),
            6 => leaders.into_iter().for_each(|leader| self.transfer(leader)),
            7..=9 => {
                let change = match self.random.below(Stream::Churn, 8) {
                    0 => MemberChange::Demote(peer),
                    1 => MemberChange::Remove(peer),
                    2..=4 => MemberChange::Add(peer),
                    _ => MemberChange::Promote(peer),
                };
                leaders.into_iter().for_each(|leader| self.change(leader, change));
            }
            10 => self.step(node, Input::Reachable { peer }),
            11 | 12 => self.read(node),
            _ => leaders.into_iter().for_each(|leader| self.propose(leader)),
        }
    }

    /// Truncates one log at a time, because an entry that two of three members acknowledged is gone
    /// if both lose it.
    fn crash_and_maybe_lose_tail(&mut self, node: usize, downtime: Span) {
        let raft = self.nodes[node].raft.as_ref();
        let has_peers = raft.is_some_and(|raft| raft.members().voters.len() > 2);
        self.crash(node, true, downtime);
        if has_peers
            && self.nodes.iter().all(|it| !it.disk.is_truncated())
            && self.random.one_in(Stream::Churn, 3)
        {
            self.checker.writes_lost = true;
            self.nodes[node].disk.lose_tail(self.random.below(Stream::Churn, 4), false);
            count(&mut self.counts, "lost tail", 1);
        }
    }

    fn check_members_caught_up(&mut self) {
        self.invariant_reads_are_answered();
        let Some(raft) = self.leader().and_then(|node| self.nodes[node].raft.as_ref()) else {
            // An election may need the vote of a member whose truncated log forbids it to vote.
            let is_blocked = self.nodes.iter().any(|node| node.disk.is_truncated());
            assert!(is_blocked, "liveness: no leader: {}", self.describe());
            return count(&mut self.counts, "elections blocked by a truncated log", 1);
        };
        let members = raft.members();
        for node in &self.nodes {
            let is_member =
                members.voters.contains(&node.id) || members.learners.contains(&node.id);
            let lags = is_member && node.applied.index != raft.last_index();
            assert!(!lags, "liveness: {:?} has not caught up: {}", node.id, self.describe());
        }
        count(&mut self.counts, "converged", 1);
    }
}
