//! Fuzz test: arbitrary messages in any state must not cause a panic or fail the durability checks
//! of [`Member`](super::member::Member).

use std::sync::Arc;

use skep_base::id::RequestId;
use skep_base::rng::Rng;
use skep_base::time::{Span, Time};

use super::cluster::TestCluster;
use super::display;
use super::member::{Member, id};
use crate::io::{
    Body, Entry, Input, MemberChange, Members, Message, Output, Payload, Ticket, Timing,
};

struct Fuzzer {
    rng: Rng,
}

impl Fuzzer {
    /// Usually small, to be plausible; sometimes near the maximum.
    fn number(&mut self) -> u64 {
        match self.rng.below(12) {
            0 => u64::MAX - self.rng.below(2),
            1 => 0,
            _ => self.rng.below(8),
        }
    }

    fn random_bool(&mut self) -> bool {
        self.rng.one_in(2)
    }

    fn members(&mut self) -> Members {
        let mut random_ids = || {
            let count = self.rng.below(4);
            (0..count).map(|_| id(1 + self.rng.below(5))).collect()
        };
        Members { voters: random_ids(), learners: random_ids() }
    }

    fn entries(&mut self, after: u64) -> Vec<Entry> {
        let count = self.rng.below(4);
        let mut index = after;
        let mut term = self.number();
        let mut all = Vec::new();
        for _ in 0..count {
            index = if self.rng.one_in(10) { self.number() } else { index.wrapping_add(1) };
            term = if self.rng.one_in(4) { self.number() } else { term };
            let payload = match self.rng.below(6) {
                0 => Payload::Noop,
                1 => Payload::Members(self.members()),
                _ => Payload::Command(Arc::from([1, 2, 3])),
            };
            all.push(Entry { index, term, payload });
        }
        all
    }

    fn body(&mut self) -> Body {
        match self.rng.below(14) {
            0 => Body::Vote {
                pre: self.random_bool(),
                transfer: self.random_bool(),
                last_index: self.number(),
                last_term: self.number(),
            },
            1 => Body::VoteReply {
                pre: self.random_bool(),
                granted: true,
                maybe_truncated: self.random_bool(),
            },
            2..=4 => {
                let previous_index = self.number();
                let entries = self.entries(previous_index);
                let (previous_term, commit) = (self.number(), self.number());
                Body::Append { previous_index, previous_term, entries, commit }
            }
            5 => Body::AppendOk { index: self.number() },
            6 => Body::AppendRejected {
                rejected: self.number(),
                hint_index: self.number(),
                hint_term: self.number(),
            },
            7 => {
                Body::Heartbeat { commit: self.number(), last: self.number(), read: self.number() }
            }
            8 => Body::HeartbeatReply { read: self.number() },
            9 => {
                let data = 7u64.to_le_bytes();
                let from = usize::try_from(self.rng.below(9)).expect("small");
                let checksum = if self.random_bool() { crc32fast::hash(&data) } else { 0 };
                Body::Snapshot {
                    index: self.number(),
                    term: self.number(),
                    members: self.members(),
                    offset: if self.random_bool() { 0 } else { self.number() },
                    total: if self.random_bool() { 8 } else { self.number() },
                    checksum,
                    chunk: data[from.min(8) * usize::from(self.random_bool())..].to_vec(),
                }
            }
            10 => Body::SnapshotReply { index: self.number(), offset: self.number() },
            11 => Body::Read { id: self.number() },
            12 => Body::ReadReply { id: self.number(), index: self.number() },
            _ => {
                if self.random_bool() {
                    Body::TimeoutNow
                } else {
                    Body::StaleEpoch
                }
            }
        }
    }

    fn message(&mut self) -> Message {
        let epoch = if self.rng.one_in(60) { self.number() } else { 1 };
        let term = if self.rng.one_in(6) { self.number() } else { 1 + self.rng.below(4) };
        Message { epoch, term, body: self.body() }
    }

    fn change(&mut self) -> MemberChange {
        let target = id(1 + self.rng.below(5));
        match self.rng.below(4) {
            0 => MemberChange::Add(target),
            1 => MemberChange::Promote(target),
            2 => MemberChange::Demote(target),
            _ => MemberChange::Remove(target),
        }
    }
}

/// Calls a random API method.
fn call(fuzzer: &mut Fuzzer, member: &mut Member, now: Time) -> Vec<Output> {
    let mut out = Vec::new();
    let snapshot = member.snapshot(8);
    let raft = member.raft();
    match fuzzer.rng.below(9) {
        0 => raft.bootstrap(now, &mut out),
        1 => drop(raft.transfer(now, None, &mut out).is_ok()),
        2 => raft.read(now, RequestId::new(1), &mut out),
        3 => drop(raft.change_members(now, fuzzer.change()).is_ok()),
        4 => raft.compact(fuzzer.number()),
        5 => {
            if let Some(snapshot) = snapshot {
                raft.send_snapshot(now, id(1 + fuzzer.rng.below(5)), snapshot, &mut out);
            }
        }
        6 if fuzzer.rng.one_in(20) => raft.force_new_cluster(now, 1, &mut out),
        _ => drop(raft.propose(now, Arc::from([9])).is_ok()),
    }
    raft.flush(now, &mut out);
    out
}

fn run(seed: u64, verbose: bool) {
    let mut fuzzer = Fuzzer { rng: Rng::new(seed) };
    let mut member = Member::new(1);
    let mut now = Time(1_000_000);
    if fuzzer.random_bool() {
        let voters = (1..=1 + fuzzer.rng.below(3)).map(id).collect();
        let payload = Payload::Members(Members { voters, learners: [].into() });
        member.disk.entries.push(Entry { index: 1, term: 1, payload });
        member.disk.hard_state.term = 1;
    }
    member.start(now, Timing::default());
    for _ in 0..120 {
        now = now + Span(fuzzer.rng.below(200_000));
        let input = match fuzzer.rng.below(10) {
            0 => Input::Tick,
            1 => match member.persist() {
                Some(ticket) => Input::Persisted { ticket },
                None => Input::Persisted { ticket: Ticket(0) },
            },
            2 if fuzzer.rng.one_in(3) => {
                let ticket =
                    member.pending_writes.pop_front().map_or(Ticket(9), |(ticket, _)| ticket);
                member.pending_writes.clear();
                Input::PersistFailed { ticket }
            }
            3 => Input::Reachable { peer: id(1 + fuzzer.rng.below(5)) },
            4 => {
                let out = call(&mut fuzzer, &mut member, now);
                member.handle_outputs(&out);
                continue;
            }
            5 if fuzzer.rng.one_in(8) => {
                member.start(now, Timing::default());
                Input::Tick
            }
            _ => {
                let from = id(1 + fuzzer.rng.below(5));
                Input::Message { from, message: fuzzer.message() }
            }
        };
        if verbose {
            println!("{} {}", now.0, display::input(&input));
        }
        let out = member.step(now, input);
        if verbose {
            out.iter().for_each(|output| println!("    {}", display::output(output)));
        }
    }
}

#[test]
fn no_message_breaks_a_member() {
    for seed in 0..4_000 {
        if std::panic::catch_unwind(|| run(seed, false)).is_err() {
            println!("seed {seed}, replaying:");
            run(seed, true);
        }
    }
}

#[test]
fn obsolete_partial_snapshot_is_dropped() {
    let mut cluster = TestCluster::from_commands(&[
        "members 1 2 3",
        "tick 1",
        "settle",
        "stop 3",
        "bytes 1 200000",
        "bytes 1 200000",
        "bytes 1 200000",
        "lose 1>3",
        "settle",
        "save 1",
        "start 3",
        "advance 200",
        "tick 1",
    ]);
    while !cluster.text.contains("wants a snapshot") {
        cluster.run("deliver");
    }
    cluster.run("give 1 3 600000");
    cluster.run("deliver");
    let has_partial_snapshot = |cluster: &TestCluster| {
        cluster.members[&id(3)].raft.as_ref().unwrap().follower.restoring.is_some()
    };
    assert!(has_partial_snapshot(&cluster), "the first chunk arrived");
    for command in ["stop 1", "lose", "advance 1000", "tick 2", "settle", "tick 2", "settle"] {
        cluster.run(command);
    }
    let raft = cluster.members[&id(3)].raft.as_ref().unwrap();
    assert_eq!((raft.leader(), raft.commit()), (Some(id(2)), 6), "the next leader has the log");
    assert!(!has_partial_snapshot(&cluster));
}
