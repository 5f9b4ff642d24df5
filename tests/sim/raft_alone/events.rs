//! Event handling for the Raft-only simulation: messages, faults, crashes and restarts.

use skep_base::id::NodeId;
use skep_base::time::{Span, Time};
use skep_raft::Raft;
use skep_raft::io::{Body, Entry, Input, Members, Message, Write};

use super::check::{
    invariant_messages_are_bounded, invariant_persist_before_responding, invariant_term_is_durable,
};
use super::{Event, NodeEvent, World};
use crate::disk::Job;
use crate::faults::{ArmedCrash, Fault, count};
use crate::random::Stream;
use crate::trace::{self, trace};

/// Applied entries after which a member saves a snapshot.
const SNAPSHOT_ENTRIES: u64 = 50;

/// Formats a write as one trace line.
pub(super) fn format_write(write: &Write) -> String {
    match write {
        Write::Log { hard_state, entries, .. } => {
            let entries: Vec<_> = entries.iter().map(|e| (e.index, e.term)).collect();
            format!("{hard_state:?} {entries:?}")
        }
        Write::Snapshot { snapshot, hard_state } => {
            format!("{hard_state:?} snapshot {} {}", snapshot.index, snapshot.term)
        }
    }
}

impl World {
    pub(super) fn handle_event(&mut self, event: Event) {
        match event {
            Event::Node(node, incarnation, node_event) => {
                if self.nodes[node].incarnation != incarnation {
                    return;
                }
                let frozen_until = self.nodes[node].frozen_until;
                if frozen_until > self.now {
                    return self
                        .queue
                        .push(frozen_until, Event::Node(node, incarnation, node_event));
                }
                self.handle_node_event(node, node_event);
            }
            Event::Deliver(node, id, node_event) => {
                let member = &self.nodes[node];
                if member.id != id || member.raft.is_none() {
                    return;
                }
                if member.frozen_until > self.now {
                    return self
                        .queue
                        .push(member.frozen_until, Event::Deliver(node, id, node_event));
                }
                self.handle_node_event(node, node_event);
            }
            Event::Restart(node) => {
                if self.nodes[node].raft.is_none() {
                    self.start_node(node);
                }
            }
            Event::Fault(fault) => self.inject_fault(fault),
            Event::Heal(number) => self.net.heal(number),
            Event::Flap(number, partition, period, times) => {
                if times % 2 == 0 {
                    self.net.add_partition(number, partition);
                } else {
                    self.net.heal(number);
                }
                if times > 0 && self.faults_enabled {
                    self.schedule(period, Event::Flap(number, partition, period, times - 1));
                } else {
                    self.net.heal(number);
                }
            }
            Event::RestoreNetwork => self.net.quality = self.normal_quality,
            Event::FreeDiskSpace(node) => self.nodes[node].disk.full = false,
            Event::RestoreDiskSpeed(node) => self.nodes[node].disk.fsync = self.fsync,
            Event::Client => self.client_step(),
            Event::Operator => self.operator_step(),
        }
    }

    fn handle_node_event(&mut self, node: usize, node_event: NodeEvent) {
        match node_event {
            NodeEvent::Message(from, message) => {
                if !trace::is_noise(&message.body) {
                    trace!(self.now, "{node} receives from {from:?} {}", format_message(&message));
                }
                self.step(node, Input::Message { from, message: *message });
            }
            NodeEvent::DiskDone => self.on_disk_done(node),
            NodeEvent::DiskRefused(ticket) => {
                self.nodes[node].disk.resume();
                self.step(node, Input::PersistFailed { ticket });
            }
        }
    }

    pub(super) fn start_node(&mut self, node: usize) {
        let now = self.now;
        let first = self.nodes[node].wipe_count == 0 && node == 0;
        let member = &mut self.nodes[node];
        member.start(self.random.generator(Stream::NodeSeed(node)), now);
        trace!(now, "{node} starts as {:?} at {}", member.id, member.applied.index);
        let empty = member.disk.last_index() == 0 && member.disk.vote().0 == 0;
        if first && empty && self.checker.committed_index() == 0 {
            let local = member.clock.mono(now);
            let mut out = Vec::new();
            if let Some(raft) = &mut member.raft {
                raft.bootstrap(local, &mut out);
            }
            self.execute_outputs(node, out);
        }
    }

    pub(super) fn send(&mut self, node: usize, to: NodeId, message: Message) {
        let from = self.nodes[node].id;
        invariant_persist_before_responding(to, &message, &self.nodes[node].disk);
        invariant_term_is_durable(&message, &self.nodes[node].disk);
        invariant_messages_are_bounded(&message);
        if let Body::Append { previous_term, entries, .. } = &message.body {
            self.checker.invariant_one_leader_per_term(message.term, from);
            self.checker.invariant_log_matching(*previous_term, entries);
        }
        let Some(target) = self.nodes.iter().position(|other| other.id == to) else { return };
        assert_ne!(target, node, "a member sent a message to itself: {message:?}");
        let rng = self.random.generator(Stream::RaftLink { from: node, to: target });
        for span in self.net.deliver(rng, node, target).into_iter().flatten() {
            let node_event = NodeEvent::Message(from, Box::new(message.clone()));
            self.schedule(span, Event::Deliver(target, to, node_event));
        }
    }

    pub(super) fn on_committed(&mut self, node: usize, entries: &[Entry]) {
        let member = &self.nodes[node];
        if member.is_leader
            && let Some(raft) = &member.raft
        {
            let disks = |id| self.disk_of(id);
            self.checker.invariant_committed_on_quorum(entries, raft.members(), disks);
            // A sole voter cannot conflict with another member.
            if raft.members().voters.len() > 1 {
                self.checker.invariant_commit_only_current_term(entries, raft.term());
            }
        }
        let member = &mut self.nodes[node];
        self.checker.invariant_committed_entries_never_change(&mut member.applied, entries);
        for entry in entries {
            if member.pending.remove(&entry.index) == Some(entry.term) && member.is_leader {
                self.checker.acknowledge(entry.index);
                count(&mut self.counts, "acknowledged", 1);
            }
        }
        if member.applied.since_snapshot >= SNAPSHOT_ENTRIES && !member.saving {
            self.save_snapshot(node);
        }
    }

    pub(super) fn save_snapshot(&mut self, node: usize) {
        let padding = if self.random.one_in(Stream::Snapshots(node), 8) { 700_000 } else { 100 };
        let member = &mut self.nodes[node];
        // Like the manager, a member saves only a snapshot whose last entry is on its disk.
        if member.raft.is_none() || !member.disk.contains(member.applied.index, member.applied.term)
        {
            return;
        }
        member.saving = true;
        if member.disk.push(Job::Save(member.applied.snapshot(padding))) {
            self.start_disk(node);
        }
    }

    pub(super) fn check_durable_log(&mut self, node: usize) {
        let durable = self.nodes[node].disk.recover();
        let snapshot_term = durable.snapshot.map_or(0, |snapshot| snapshot.term);
        self.checker.invariant_log_matching(snapshot_term, &durable.entries);
    }

    pub(super) fn send_snapshot(&mut self, node: usize, peer: NodeId) {
        let padding = if self.random.one_in(Stream::Snapshots(node), 4) { 700_000 } else { 100 };
        let member = &mut self.nodes[node];
        let local = member.clock.mono(self.now);
        let mut app = member.applied.clone();
        let snapshot = app.snapshot(padding);
        trace!(self.now, "{node} sends {peer:?} a snapshot at {}", snapshot.index);
        let mut out = Vec::new();
        if let Some(raft) = &mut member.raft {
            raft.send_snapshot(local, peer, snapshot, &mut out);
        }
        count(&mut self.counts, "snapshots sent", 1);
        self.execute_outputs(node, out);
    }

    /// Crashes the member if this fail point is armed and due. Returns true if it is down.
    pub(super) fn crash_at_fail_point(
        &mut self,
        node: usize,
        point: &'static str,
        after: bool,
    ) -> bool {
        let Some(armed) = &mut self.nodes[node].armed_crash else {
            return self.nodes[node].raft.is_none();
        };
        if !self.faults_enabled || (armed.point.name, armed.point.after) != (point, after) {
            return false;
        }
        armed.times -= 1;
        if armed.times > 0 {
            return false;
        }
        let (power_loss, downtime) = (armed.power_loss, armed.downtime);
        trace!(self.now, "{node} crashes at a fail point: {point} after={after}");
        count(&mut self.counts, "fail point crashes", 1);
        self.crash(node, power_loss, downtime);
        true
    }

    pub(super) fn crash(&mut self, node: usize, power_loss: bool, downtime: Span) {
        if self.nodes[node].raft.is_none() {
            return;
        }
        // Allow one torn tail at a time, and only if the others form a quorum: a member with a
        // possibly truncated log does not vote.
        let may_tear = !self.checker.writes_lost
            && self.nodes.iter().all(|other| {
                let voters = other.raft.as_ref().map(|raft| raft.members().voters.len());
                !other.disk.is_truncated() && voters.is_none_or(|voters| voters > 2)
            });
        let now = self.now;
        let member = &mut self.nodes[node];
        let torn = member.disk.crash(self.random.generator(Stream::Crash(node)), may_tear);
        member.stop();
        if power_loss {
            member.clock.reboot(self.random.generator(Stream::Clock(node)), now);
        }
        self.check_durable_log(node);
        trace!(now, "{node} is down, power {power_loss}, torn {torn}");
        count(&mut self.counts, "torn tails", u64::from(torn));
        self.schedule(downtime, Event::Restart(node));
    }

    fn inject_fault(&mut self, number: usize) {
        if !self.options.includes_fault(number) || !self.faults_enabled {
            return;
        }
        let fault = self.plan[number].1.clone();
        trace!(self.now, "fault {number}: {fault:?}");
        count(&mut self.counts, fault.name(), 1);
        let now = self.now;
        match fault {
            Fault::Crash { node, power_loss, downtime } => self.crash(node, power_loss, downtime),
            Fault::CrashAt { node, point, times, power_loss, downtime } => {
                self.nodes[node].armed_crash =
                    Some(ArmedCrash { point, times, power_loss, downtime });
            }
            Fault::Partition { partition, span } => {
                self.last_partition_id += 1;
                self.net.add_partition(self.last_partition_id, partition);
                self.schedule(span, Event::Heal(self.last_partition_id));
            }
            Fault::Flap { partition, period, times } => {
                self.last_partition_id += 1;
                self.schedule(
                    Span(0),
                    Event::Flap(self.last_partition_id, partition, period, 2 * times),
                );
            }
            Fault::DegradedNetwork { quality, span } => {
                self.net.quality = quality;
                self.schedule(span, Event::RestoreNetwork);
            }
            Fault::DiskFull { node, span } => {
                self.nodes[node].disk.full = true;
                self.schedule(span, Event::FreeDiskSpace(node));
            }
            Fault::SlowDisk { node, fsync, span } => {
                self.nodes[node].disk.fsync = fsync;
                self.schedule(span, Event::RestoreDiskSpeed(node));
            }
            Fault::DiskStall { node, span } => self.nodes[node].disk.stalled_until = now + span,
            Fault::LoseTail { node, entries, vote, downtime } => {
                self.lose_writes(node, downtime, Some((entries, vote)));
            }
            Fault::LoseDisk { node, downtime } => self.lose_writes(node, downtime, None),
            Fault::WallJump { node, wall } => self.nodes[node].clock.set_wall(now, wall),
            Fault::Drift { node, ppm } => {
                self.nodes[node].clock.drift(now, ppm);
                self.nodes[node].update_deadline(now);
            }
            Fault::Freeze { node, span } => {
                self.nodes[node].frozen_until = now + span;
                self.nodes[node].update_deadline(now);
            }
        }
    }

    /// Loses acknowledged writes, on one disk at a time and only if the others keep a quorum.
    fn lose_writes(&mut self, node: usize, downtime: Span, tail: Option<(u64, bool)>) {
        if !self.can_lose_disk() {
            return;
        }
        self.checker.writes_lost = true;
        count(&mut self.counts, "disks that lost writes", 1);
        self.crash(node, true, downtime);
        match tail {
            Some((entries, vote)) => self.nodes[node].disk.lose_tail(entries, vote),
            None => self.nodes[node].wipe(node, self.fsync),
        }
    }

    /// Whether every member is up, undamaged and sees all members as voters. Then a quorum survives
    /// the loss of one disk, regardless of uncommitted changes.
    fn can_lose_disk(&self) -> bool {
        let sees_all_voters = |members: &Members| {
            members.learners.is_empty()
                && members.voters.len() == self.nodes.len()
                && self.nodes.iter().all(|node| members.voters.contains(&node.id))
        };
        self.nodes.len() > 2
            && self.nodes.iter().all(|node| {
                let members = node.raft.as_ref().map(Raft::members);
                members.is_some_and(sees_all_voters) && !node.disk.is_truncated() && !node.leaving
            })
    }

    pub(super) fn stop_faults(&mut self) {
        trace!(self.now, "faults stop");
        self.faults_enabled = false;
        self.net.heal_all();
        self.net.quality = self.normal_quality;
        let now = self.now;
        for n in 0..self.nodes.len() {
            let node = &mut self.nodes[n];
            (node.disk.full, node.disk.fsync) = (false, self.fsync);
            node.disk.stalled_until = Time(0);
            (node.frozen_until, node.armed_crash) = (Time(0), None);
            node.clock.drift(now, 0);
            node.update_deadline(now);
            if node.raft.is_none() {
                self.schedule(Span(1), Event::Restart(n));
            }
        }
        let (lost, duplicated, late) = (self.net.lost, self.net.duplicated, self.net.late);
        count(&mut self.counts, "lost messages", lost);
        count(&mut self.counts, "duplicated messages", duplicated);
        count(&mut self.counts, "late messages", late);
    }

    /// Whether there is one leader, every member has applied its whole log, and all are voters.
    pub(super) fn is_converged(&self) -> bool {
        let mut leaders = self.nodes.iter().filter(|node| node.is_leader);
        let (Some(leader), None) = (leaders.next(), leaders.next()) else { return false };
        let Some(members) = self.members() else { return false };
        let index = leader.applied.index;
        index > 0
            && index == self.checker.committed_index()
            && leader.raft.as_ref().is_some_and(|raft| raft.last_index() == index)
            && members.learners.is_empty()
            && members.voters.len() == self.nodes.len()
            && self.nodes.iter().all(|node| {
                node.applied.index == index
                    && node.disk.is_idle()
                    && node.raft.is_some()
                    && members.voters.contains(&node.id)
            })
    }

    /// An idle cluster writes nothing and holds no election, and a sole member sets no timer.
    pub(super) fn invariant_no_writes_when_idle(&mut self) {
        self.run_until(self.now + Span::from_secs(2));
        let writes = |world: &Self| world.nodes.iter().map(|node| node.disk.writes).sum::<u64>();
        let before = (writes(self), self.checker.committed_index());
        self.run_until(self.now + Span::from_secs(30));
        let after = (writes(self), self.checker.committed_index());
        assert_eq!(after, before, "invariant_no_writes_when_idle: writes, committed");
        if let [only] = &self.nodes[..] {
            let deadline = only.raft.as_ref().and_then(Raft::deadline);
            assert_eq!(
                deadline, None,
                "invariant_no_writes_when_idle: a sole member must set no timer"
            );
        }
    }

    pub(super) fn describe(&self) -> String {
        let mut text = format!("committed {}", self.checker.committed_index());
        for (n, node) in self.nodes.iter().enumerate() {
            let raft = node.raft.as_ref();
            text += &format!(
                "\n  {n} {:?} up {} leads {} term {:?} leader {:?} last {:?} applied {} disk {:?} cut {} members {:?}",
                node.id,
                raft.is_some(),
                node.is_leader,
                raft.map(Raft::term),
                raft.and_then(Raft::leader),
                raft.map(Raft::last_index),
                node.applied.index,
                node.disk.vote(),
                node.disk.is_truncated(),
                raft.map(Raft::members),
            );
        }
        text
    }
}

/// Formats a message as one trace line.
fn format_message(message: &Message) -> String {
    let term = message.term;
    match &message.body {
        Body::Append { previous_index, previous_term, entries, commit } => {
            let last = entries.last().map(|entry| (entry.index, entry.term));
            format!(
                "t{term} append after {previous_index}.{previous_term} {} ..={last:?} commit {commit}",
                entries.len()
            )
        }
        Body::Snapshot { index, offset, total, .. } => {
            format!("t{term} snapshot {index} {offset} of {total}")
        }
        other => format!("t{term} {other:?}"),
    }
}
