//! A simulated Raft cluster in virtual time, with a global oracle for safety checks.

use std::collections::{BTreeMap, BTreeSet};

use super::display;
use super::member::{Member, id};
use crate::base::id::{NodeId, RequestId};
use crate::base::rng::Rng;
use crate::base::time::{Span, Time};
use crate::logic::raft::io::{
    Body, Entry, Input, MemberChange, Message, Output, Payload, Ticket, Timing,
};

pub(super) const NODES: u64 = 5;

#[derive(Clone, Debug)]
enum Event {
    Deliver {
        from: NodeId,
        to: NodeId,
        message: Message,
    },
    /// The disk completes its oldest write, unless the member has restarted since.
    Disk {
        at: NodeId,
        incarnation: u64,
    },
    Start {
        at: NodeId,
    },
}

/// The oracle: global history to check the members against.
#[derive(Debug, Default)]
pub(super) struct Oracle {
    pub(super) leaders: BTreeMap<u64, NodeId>,
    pub(super) committed: BTreeMap<u64, Entry>,
    /// The state hash after each index.
    states: BTreeMap<u64, u64>,
    /// Previous term and payload of every entry ever persisted or sent.
    entries: BTreeMap<(u64, u64), (u64, Payload)>,
    /// Each pending read's member, and the commit index when it started.
    reads: BTreeMap<RequestId, (NodeId, u64)>,
    pub(super) reads_ready: u64,
    pub(super) stuck: u64,
}

pub(super) struct Simulation {
    rng: Rng,
    pub(super) now: Time,
    pub(super) members: BTreeMap<NodeId, Member>,
    incarnations: BTreeMap<NodeId, u64>,
    events: BTreeMap<(Time, u64), Event>,
    pub(super) sequence: u64,
    pub(super) oracle: Oracle,
    partitioned: BTreeSet<NodeId>,
    pub(super) faults: bool,
    /// Write latency in microseconds; `None` means random.
    pub(super) disk_latency: Option<u64>,
    /// Prints a trace, for replaying a failed seed.
    verbose: bool,
}

impl Simulation {
    pub(super) fn new(seed: u64, voters: u64, verbose: bool) -> Self {
        let mut sim = Self {
            rng: Rng::new(seed),
            now: Time(1_000),
            members: (1..=NODES).map(|it| (id(it), Member::salted(it, seed))).collect(),
            incarnations: BTreeMap::new(),
            events: BTreeMap::new(),
            sequence: 0,
            oracle: Oracle::default(),
            partitioned: BTreeSet::new(),
            faults: true,
            disk_latency: None,
            verbose,
        };
        for number in 1..=voters {
            sim.start(id(number));
        }
        let mut out = Vec::new();
        let first = sim.members.get_mut(&id(1)).expect("a member");
        first.raft().bootstrap(sim.now, &mut out);
        first.handle_outputs(&out);
        sim.handle_outputs(id(1), out);
        sim
    }

    fn trace(&self, what: impl FnOnce() -> String) {
        if self.verbose {
            println!("{:>12} {}", self.now.0, what());
        }
    }

    fn schedule(&mut self, after: u64, event: Event) {
        self.sequence += 1;
        self.events.insert((self.now + Span(after), self.sequence), event);
    }

    fn start(&mut self, at: NodeId) {
        let member = self.members.get_mut(&at).expect("a member");
        if member.raft.is_some() {
            return;
        }
        member.start(self.now, Timing::default());
        *self.incarnations.entry(at).or_default() += 1;
        self.trace(|| format!("{} starts", at.0.0));
        self.step(at, Input::Tick);
    }

    fn crash(&mut self, at: NodeId) {
        let after = 1 + self.rng.below(600_000);
        let writes = self.rng.below(3);
        let member = self.members.get_mut(&at).expect("a member");
        if member.raft.take().is_none() {
            return;
        }
        // Some pending writes reach the disk.
        for _ in 0..writes {
            member.persist();
        }
        self.check_disk_log(at);
        self.oracle.reads.retain(|_, (reader, _)| *reader != at);
        self.trace(|| format!("{} crashes", at.0.0));
        self.schedule(after, Event::Start { at });
    }

    fn step(&mut self, at: NodeId, input: Input) {
        self.trace(|| format!("{} <- {}", at.0.0, display::input(&input)));
        let member = self.members.get_mut(&at).expect("a member");
        if member.raft.is_some() {
            let out = member.step(self.now, input);
            self.handle_outputs(at, out);
        }
    }

    /// Handles a member's outputs.
    fn handle_outputs(&mut self, at: NodeId, out: Vec<Output>) {
        for output in out {
            self.trace(|| format!("  {} -> {}", at.0.0, display::output(&output)));
            match output {
                Output::Persist { .. } => {
                    let max_delay = if self.rng.one_in(20) { 500_000 } else { 20_000 };
                    let after = self.disk_latency.unwrap_or_else(|| self.rng.below(max_delay));
                    let incarnation = self.incarnations[&at];
                    self.schedule(after, Event::Disk { at, incarnation });
                }
                Output::Send { to, message } => self.send(at, to, message),
                Output::Committed { entries } => {
                    for entry in entries {
                        let old = self.oracle.committed.entry(entry.index).or_insert(entry.clone());
                        assert_eq!(*old, entry, "what is committed never changes");
                    }
                }
                Output::SnapshotNeeded { peer } => {
                    let padding = if self.rng.one_in(8) { 300_000 } else { 10 };
                    let member = self.members.get_mut(&at).expect("a member");
                    if let Some(snapshot) = member.snapshot(padding) {
                        let mut out = Vec::new();
                        member.raft().send_snapshot(self.now, peer, snapshot, &mut out);
                        member.handle_outputs(&out);
                        self.handle_outputs(at, out);
                    }
                }
                Output::ReadReady { request, index } => {
                    let (_, min_index) = self.oracle.reads.remove(&request).expect("answered once");
                    assert!(
                        index >= min_index,
                        "a read sees {index}, {min_index} was committed before it"
                    );
                    self.oracle.reads_ready += 1;
                }
                Output::ReadFailed { request } => {
                    self.oracle.reads.remove(&request).expect("answered once");
                }
                Output::CaughtUp { peer } => self.change(at, MemberChange::Promote(peer)),
                Output::Restored { .. }
                | Output::BecameLeader { .. }
                | Output::BecameFollower { .. }
                | Output::Removed => {}
            }
        }
        self.check(at);
    }

    fn send(&mut self, from: NodeId, to: NodeId, message: Message) {
        if let Body::Append { previous_index: _, previous_term, entries, .. } = &message.body {
            self.check_log_matching(*previous_term, entries);
        }
        let is_partitioned = self.partitioned.contains(&from) != self.partitioned.contains(&to);
        if is_partitioned || (self.faults && self.rng.one_in(20)) {
            return;
        }
        let copies = if self.faults && self.rng.one_in(20) { 2 } else { 1 };
        for _ in 0..copies {
            let slow = self.faults && self.rng.one_in(30);
            let max_delay = if self.disk_latency.is_some() { 1_000 } else { 5_000 };
            let after = 200 + self.rng.below(if slow { 300_000 } else { max_delay });
            self.schedule(after, Event::Deliver { from, to, message: message.clone() });
        }
    }

    /// Log matching (paper 5.3): entries with the same index and term are identical, as are their
    /// predecessors.
    fn check_log_matching(&mut self, mut previous: u64, entries: &[Entry]) {
        for entry in entries {
            let new = (previous, entry.payload.clone());
            let old = self.oracle.entries.entry((entry.index, entry.term)).or_insert(new.clone());
            assert_eq!(*old, new, "log matching at {} of term {}", entry.index, entry.term);
            previous = entry.term;
        }
    }

    fn check_disk_log(&mut self, at: NodeId) {
        let disk = &self.members[&at].disk;
        let (entries, base) = (disk.entries.clone(), disk.base().1);
        self.check_log_matching(base, &entries);
    }

    fn check(&mut self, at: NodeId) {
        let member = &self.members[&at];
        let Some(raft) = &member.raft else { return };
        if raft.is_leader() {
            let leader = *self.oracle.leaders.entry(raft.term()).or_insert(at);
            assert_eq!(leader, at, "two leaders in term {}", raft.term());
        }
        let state = *self.oracle.states.entry(member.applied).or_insert(member.state);
        assert_eq!(state, member.state, "state diverged at {}", member.applied);
        assert!(raft.commit() <= raft.last_index());
    }

    fn leaders(&self) -> Vec<NodeId> {
        let is_leader = |it: &&Member| it.raft.as_ref().is_some_and(|raft| raft.is_leader());
        self.members.values().filter(is_leader).map(|it| it.id).collect()
    }

    fn any_member(&mut self) -> NodeId {
        id(1 + self.rng.below(NODES))
    }

    fn flush(&mut self, at: NodeId) {
        let now = self.now;
        let mut out = Vec::new();
        let member = self.members.get_mut(&at).expect("a member");
        member.raft().flush(now, &mut out);
        member.handle_outputs(&out);
        self.handle_outputs(at, out);
    }

    pub(super) fn change(&mut self, at: NodeId, change: MemberChange) {
        let now = self.now;
        let raft = self.members.get_mut(&at).expect("a member").raft();
        let done = raft.change_members(now, change);
        self.trace(|| format!("{} {change:?}: {done:?}", at.0.0));
        self.flush(at);
    }

    fn propose(&mut self) {
        let count = 1 + self.rng.below(4);
        for at in self.leaders() {
            for _ in 0..count {
                self.sequence += 1;
                let size = if self.rng.one_in(10) { 60_000 } else { 8 };
                let mut data = self.sequence.to_le_bytes().to_vec();
                data.resize(size, 1);
                let now = self.now;
                let raft = self.members.get_mut(&at).expect("a member").raft();
                let _full = raft.propose(now, data.into());
            }
            self.flush(at);
        }
    }

    fn read(&mut self) {
        let at = self.any_member();
        self.sequence += 1;
        let request = RequestId::new(u128::from(self.sequence));
        let commits = self.members.values().filter_map(|it| it.raft.as_ref().map(|r| r.commit()));
        let min_index = commits.max().unwrap_or(0);
        let now = self.now;
        let member = self.members.get_mut(&at).expect("a member");
        if let Some(raft) = &mut member.raft {
            self.oracle.reads.insert(request, (at, min_index));
            let mut out = Vec::new();
            raft.read(now, request, &mut out);
            raft.flush(now, &mut out);
            member.handle_outputs(&out);
            self.handle_outputs(at, out);
        }
    }

    fn save(&mut self) {
        let at = self.any_member();
        let member = self.members.get_mut(&at).expect("a member");
        if member.raft.is_some()
            && let Some(snapshot) = member.snapshot(8)
            && snapshot.index <= member.raft().durable_index()
            && snapshot.index > member.disk.base().0
        {
            let index = snapshot.index;
            member.disk.save(snapshot);
            member.raft().compact(index);
        }
    }

    fn fail_writes(&mut self) {
        let at = self.any_member();
        let from = self.rng.below(3);
        let member = self.members.get_mut(&at).expect("a member");
        let Some((ticket, _)) =
            member.pending_writes.get(usize::try_from(from).expect("small")).cloned()
        else {
            return;
        };
        if member.raft.is_some() {
            member.pending_writes.retain(|(pending, _)| *pending < ticket);
            self.step(at, Input::PersistFailed { ticket });
        }
    }

    fn inject_fault(&mut self) {
        match self.rng.below(14) {
            0 => {
                let at = self.any_member();
                self.crash(at);
            }
            1 => self.fail_writes(),
            2 => {
                let at = self.any_member();
                if !self.partitioned.remove(&at) && self.partitioned.len() < 2 {
                    self.partitioned.insert(at);
                }
            }
            3 => self.partitioned.clear(),
            4 | 5 => self.save(),
            6 => {
                let to = self.any_member();
                for at in self.leaders() {
                    let mut out = Vec::new();
                    let member = self.members.get_mut(&at).expect("a member");
                    let _result = member.raft().transfer(self.now, Some(to), &mut out);
                    member.handle_outputs(&out);
                    self.handle_outputs(at, out);
                }
            }
            7 => {
                let to = self.any_member();
                let change = match self.rng.below(4) {
                    0 => MemberChange::Demote(to),
                    1 => MemberChange::Remove(to),
                    2 => MemberChange::Promote(to),
                    _ => MemberChange::Add(to),
                };
                for at in self.leaders() {
                    self.change(at, change);
                }
            }
            8..=10 => self.read(),
            11 => {
                let (at, peer) = (self.any_member(), self.any_member());
                self.step(at, Input::Reachable { peer });
            }
            _ => self.propose(),
        }
    }

    /// Truncates a stopped member's log. Only one member at a time, since an entry acknowledged by
    /// two of three is gone if both lose it. Membership entries are spared, since a member that
    /// sees itself as the sole voter ignores truncation.
    fn lose_tail(&mut self, at: NodeId) {
        let no_truncation = self.members.values().all(|it| it.disk.truncated_after.is_none());
        let count = self.rng.below(4);
        let disk = &mut self.members.get_mut(&at).expect("a member").disk;
        for _ in 0..count {
            let last = disk.entries.last().map(|it| &it.payload);
            let is_plain = matches!(last, Some(Payload::Command(_) | Payload::Noop));
            let has_peers = disk.members().is_some_and(|it| it.voters.len() > 2);
            if no_truncation && is_plain && has_peers {
                disk.entries.pop();
                disk.truncated_after = Some(disk.last().0);
            }
        }
    }

    /// Runs the next event. Returns false if there is none before `until`.
    pub(super) fn run_next_event(&mut self, until: Time) -> bool {
        let due = |it: &Member| it.raft.as_ref().and_then(|raft| raft.deadline());
        let tick = self.members.values().filter_map(|it| Some((due(it)?, it.id))).min();
        let event = self.events.first_key_value().map(|((at, _), _)| *at);
        let at = tick.map(|(at, _)| at).into_iter().chain(event).min();
        let Some(at) = at.filter(|at| *at <= until) else { return false };
        self.now = self.now.max(at);
        if event.is_some_and(|event| event <= at) {
            let (_, event) = self.events.pop_first().expect("an event");
            self.handle_event(event);
        } else if let Some((_, id)) = tick {
            self.step(id, Input::Tick);
        }
        true
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Deliver { from, to, message } => {
                self.step(to, Input::Message { from, message });
            }
            Event::Disk { at, incarnation } => {
                let member = self.members.get_mut(&at).expect("a member");
                if incarnation == self.incarnations[&at]
                    && member.raft.is_some()
                    && let Some(ticket) = member.persist()
                {
                    self.persisted(at, ticket);
                }
            }
            Event::Start { at } => {
                if self.faults && self.rng.one_in(3) {
                    self.lose_tail(at);
                }
                self.start(at);
            }
        }
    }

    fn persisted(&mut self, at: NodeId, ticket: Ticket) {
        self.check_disk_log(at);
        self.step(at, Input::Persisted { ticket });
    }

    pub(super) fn run(&mut self, span: Span) {
        let until = self.now + span;
        while self.run_next_event(until) {
            if self.faults && self.rng.one_in(10) {
                self.inject_fault();
            }
        }
        self.now = self.now.max(until);
    }

    /// Stops all faults, then checks that a leader is elected and all members catch up.
    pub(super) fn heal(&mut self) {
        self.faults = false;
        self.partitioned.clear();
        for number in 1..=NODES {
            self.start(id(number));
        }
        self.run(Span::from_secs(8));
        self.propose();
        self.run(Span::from_secs(4));
        let leaders = self.leaders();
        if leaders.is_empty() && self.members.values().any(|it| it.disk.truncated_after.is_some()) {
            // The truncated member's vote is needed but cannot count, so an operator must
            // intervene.
            self.oracle.stuck += 1;
            return;
        }
        let newest = leaders.iter().max_by_key(|it| self.members[it].raft.as_ref().unwrap().term());
        let leader = newest.expect("a leader is found");
        let raft = self.members[leader].raft.as_ref().unwrap();
        let (members, commit) = (raft.members().clone(), raft.commit());
        assert_eq!(commit, raft.last_index(), "all is committed");
        for member in self.members.values().filter(|it| members.contains(it.id)) {
            assert_eq!(member.applied, commit, "{} has caught up", member.id.0.0);
        }
        assert!(self.oracle.reads.is_empty(), "every read is answered: {:?}", self.oracle.reads);
    }
}
