//! A small Raft cluster driven by script commands, one per line.
//!
//! ```text
//! members 1 2 3 [learners 4]  starts these members, listed in a committed entry 1 of term 1
//! fresh 4                     starts a member with an empty log | bootstrap N | force N EPOCH
//! entries N 2/1 3/2 …         appends entries to N's disk; N must be stopped
//! tick N                      advances time to N's deadline | advance MS
//! deliver [A>B]               delivers each in-flight message (from A to B) once
//! lose [A>B] | repeat A>B     drops or duplicates the in-flight messages
//! persist [N] | refuse N      completes or rejects all pending writes
//! settle                      deliver and persist until nothing is left
//! stop N | start N | cut N    crashes, starts, or starts after losing the last entry
//! forget N TERM               starts after losing the entries and votes of later terms
//! propose N TEXT | bytes N COUNT | read N NUMBER | transfer N [TO] | reach N PEER
//! add|promote|demote|remove N WHOM
//! save N                      saves a snapshot of the applied state and compacts the log
//! give N PEER BYTES           supplies the leader's snapshot, padded by BYTES
//! say N FROM TERM BODY…       injects a message: heartbeat COMMIT [LAST], timeout, append …
//! quiet COMMAND…              runs a command without output
//! show                        each member's state
//! ```

use std::collections::BTreeMap;
use std::collections::VecDeque;
use std::fmt::Write as _;

use skep_base::encoding::wire::HardState;
use skep_base::id::{NodeId, RequestId};
use skep_base::time::{Span, Time};

use super::display;
use super::member::{Member, id};
use crate::Raft;
use crate::io::{
    Body, Entry, Input, MemberChange, Members, Message, Output, Payload, ProposeError, Timing,
};

#[derive(Debug, Default)]
pub(super) struct TestCluster {
    pub(super) now: Time,
    pub(super) members: BTreeMap<NodeId, Member>,
    pub(super) in_flight: VecDeque<(NodeId, NodeId, Message)>,
    pub(super) text: String,
}

fn number(text: &str) -> u64 {
    text.parse().unwrap_or_else(|_| panic!("a number, not {text}"))
}

fn ids(args: &[&str]) -> impl Iterator<Item = NodeId> {
    args.iter().map(|arg| id(number(arg)))
}

fn pair(text: &str) -> (u64, u64) {
    let (a, b) = text.split_once(['/', '>']).expect("two numbers");
    (number(a), number(b))
}

impl TestCluster {
    /// A cluster that has run these commands.
    pub(super) fn from_commands(commands: &[&str]) -> Self {
        let mut cluster = Self { now: Time(1_000_000), ..Self::default() };
        for command in commands {
            cluster.run(command);
        }
        cluster
    }

    pub(super) fn member(&mut self, number: u64) -> &mut Member {
        self.members.entry(id(number)).or_insert_with(|| Member::new(number))
    }

    pub(super) fn raft(&mut self, number: u64) -> &mut Raft {
        self.member(number).raft()
    }

    /// The members that lead.
    pub(super) fn leaders(&self) -> Vec<u64> {
        let is_leader = |it: &&Member| it.raft.as_ref().is_some_and(Raft::is_leader);
        let number = |it: &Member| u64::try_from(it.id.0.0).expect("small");
        self.members.values().filter(is_leader).map(number).collect()
    }

    /// The log of a member as `index/term` of each entry.
    pub(super) fn log(&mut self, number: u64) -> String {
        let raft = self.raft(number);
        let all = raft.first_index()..=raft.last_index();
        let formatted = all.map(|index| format!("{index}/{}", raft.term_at(index).unwrap_or(0)));
        formatted.collect::<Vec<_>>().join(" ")
    }

    fn log_line(&mut self, line: std::fmt::Arguments<'_>) {
        writeln!(self.text, "{line}").expect("a string");
    }

    fn handle_outputs(&mut self, at: NodeId, out: Vec<Output>) {
        for output in out {
            self.log_line(format_args!("  {} {}", display::name(at), display::output(&output)));
            if let Output::Send { to, message } = output {
                self.in_flight.push_back((at, to, message));
            }
        }
    }

    fn step(&mut self, at: NodeId, input: Input) {
        let now = self.now;
        let Some(member) = self.members.get_mut(&at).filter(|it| it.raft.is_some()) else {
            return;
        };
        let out = member.step(now, input);
        self.handle_outputs(at, out);
    }

    /// Calls the state machine and flushes it.
    fn call<T>(&mut self, at: u64, call: impl FnOnce(&mut Raft, Time, &mut Vec<Output>) -> T) -> T {
        let (now, mut out) = (self.now, Vec::new());
        let member = self.member(at);
        let result = call(member.raft(), now, &mut out);
        member.raft().flush(now, &mut out);
        member.handle_outputs(&out);
        self.handle_outputs(id(at), out);
        result
    }

    fn log_error(&mut self, result: Result<u64, ProposeError>) {
        if let Err(error) = result {
            self.log_line(format_args!("  {error}"));
        }
    }

    fn start_with(&mut self, args: &[&str]) {
        let split = args.iter().position(|arg| *arg == "learners").unwrap_or(args.len());
        let learners = args.get(split + 1..).unwrap_or_default();
        let members =
            Members { voters: ids(&args[..split]).collect(), learners: ids(learners).collect() };
        for arg in args.iter().filter(|arg| **arg != "learners") {
            let payload = Payload::Members(members.clone());
            let member = self.member(number(arg));
            member.disk.entries = vec![Entry { index: 1, term: 1, payload }];
            (member.disk.hard_state.term, member.disk.hard_state.commit) = (1, 1);
            self.start(number(arg));
        }
    }

    fn start(&mut self, number: u64) {
        let now = self.now;
        self.member(number).start(now, Timing::default());
        self.step(id(number), Input::Tick);
    }

    /// Appends entries directly to a member's disk.
    fn entries(&mut self, at: u64, args: &[&str]) {
        for arg in args {
            let (index, term) = pair(arg);
            let payload = Payload::Command(format!("e{index}t{term}").as_bytes().into());
            let disk = &mut self.member(at).disk;
            disk.entries.push(Entry { index, term, payload });
            disk.hard_state.term = disk.hard_state.term.max(term);
        }
    }

    fn deliver(&mut self, only: Option<&str>) {
        let only = only.map(pair).map(|(from, to)| (id(from), id(to)));
        let count = self.in_flight.len();
        for _ in 0..count {
            let (from, to, message) = self.in_flight.pop_front().expect("counted");
            if only.is_some_and(|only| only != (from, to)) {
                self.in_flight.push_back((from, to, message));
                continue;
            }
            let (a, b) = (display::name(from), display::name(to));
            self.log_line(format_args!("{a}>{b} {}", display::message(&message)));
            self.step(to, Input::Message { from, message });
        }
    }

    fn persist(&mut self, only: Option<&str>) {
        let all: Vec<NodeId> = self.members.keys().copied().collect();
        for at in all {
            if only.is_some_and(|only| id(number(only)) != at) {
                continue;
            }
            let member = self.members.get_mut(&at).expect("listed");
            let mut last = None;
            while member.raft.is_some()
                && let Some(ticket) = member.persist()
            {
                last = Some(ticket);
            }
            if let Some(ticket) = last {
                self.log_line(format_args!("{} persisted #{}", display::name(at), ticket.0));
                self.step(at, Input::Persisted { ticket });
            }
        }
    }

    fn settle(&mut self) {
        for _ in 0..200 {
            let writes = self.members.values().any(|it| !it.pending_writes.is_empty());
            if self.in_flight.is_empty() && !writes {
                return;
            }
            self.deliver(None);
            self.persist(None);
        }
        panic!("the cluster did not settle: {}", self.text);
    }

    fn run_disk_command(&mut self, command: &str, at: u64, rest: &[&str]) {
        let now = self.now;
        let member = self.member(at);
        match command {
            "refuse" => {
                let refused = member.pending_writes.front().map(|(ticket, _)| *ticket);
                let ticket = refused.expect("a write under way");
                member.pending_writes.clear();
                self.step(id(at), Input::PersistFailed { ticket });
            }
            "stop" => {
                member.raft = None;
                member.pending_writes.clear();
            }
            "cut" => {
                member.disk.entries.pop();
                member.disk.truncated_after = Some(member.disk.last().0);
                self.start(at);
            }
            "forget" => {
                let (term, disk) = (number(rest[0]), &mut member.disk);
                disk.entries.retain(|entry| entry.term <= term);
                let last = disk.last().0;
                disk.hard_state =
                    HardState { term, vote: None, commit: disk.hard_state.commit.min(last) };
                disk.truncated_after = Some(last);
                self.start(at);
            }
            "save" => {
                let snapshot = member.snapshot(0).expect("something is applied");
                let index = snapshot.index;
                member.disk.save(snapshot);
                member.raft().compact(index);
                let first = member.raft().first_index();
                self.log_line(format_args!("  {at} begins at {first}"));
            }
            "give" => {
                let padding = usize::try_from(number(rest[1])).expect("small");
                let snapshot = member.snapshot(padding).expect("something is applied");
                let mut out = Vec::new();
                member.raft().send_snapshot(now, id(number(rest[0])), snapshot, &mut out);
                self.handle_outputs(id(at), out);
            }
            _ => panic!("unknown command {command}"),
        }
    }

    fn run_api_command(&mut self, command: &str, at: u64, rest: &[&str]) {
        let target = || id(number(rest[0]));
        match command {
            "propose" => {
                let data = rest.join(" ");
                let result =
                    self.call(at, |raft, now, _| raft.propose(now, data.as_bytes().into()));
                self.log_error(result);
            }
            "bytes" => {
                let data = vec![7; usize::try_from(number(rest[0])).expect("small")];
                let result = self.call(at, |raft, now, _| raft.propose(now, data.into()));
                self.log_error(result);
            }
            "read" => {
                let request = RequestId::new(u128::from(number(rest[0])));
                self.call(at, |raft, now, out| raft.read(now, request, out));
            }
            "transfer" => {
                let to = rest.first().map(|to| id(number(to)));
                let result = self.call(at, |raft, now, out| raft.transfer(now, to, out));
                self.log_error(result.map(|()| 0));
            }
            "bootstrap" => self.call(at, |raft, now, out| raft.bootstrap(now, out)),
            "force" => {
                let epoch = number(rest[0]);
                self.call(at, |raft, now, out| raft.force_new_cluster(now, epoch, out));
            }
            "add" | "promote" | "demote" | "remove" => {
                let change = match command {
                    "add" => MemberChange::Add(target()),
                    "promote" => MemberChange::Promote(target()),
                    "demote" => MemberChange::Demote(target()),
                    _ => MemberChange::Remove(target()),
                };
                let result = self.call(at, |raft, now, _| raft.change_members(now, change));
                self.log_error(result);
            }
            _ => self.run_disk_command(command, at, rest),
        }
    }

    fn inject_message(&mut self, at: u64, rest: &[&str]) {
        let (from, term) = (id(number(rest[0])), number(rest[1]));
        let body = match rest[2] {
            "heartbeat" => {
                let last = rest.get(4).map_or(0, |last| number(last));
                Body::Heartbeat { commit: number(rest[3]), last, read: 0 }
            }
            "timeout" => Body::TimeoutNow,
            "ok" => Body::AppendOk { index: number(rest[3]) },
            "vote" => {
                let (last_index, last_term) = pair(rest[3]);
                Body::Vote { pre: false, transfer: false, last_index, last_term }
            }
            "append" => {
                let (previous_index, previous_term) = pair(rest[3]);
                let entries = rest[4..].iter().map(|arg| {
                    let (index, term) = pair(arg);
                    let payload = Payload::Command(format!("e{index}t{term}").as_bytes().into());
                    Entry { index, term, payload }
                });
                let entries = entries.collect();
                Body::Append { previous_index, previous_term, entries, commit: 0 }
            }
            other => panic!("unknown message {other}"),
        };
        self.step(id(at), Input::Message { from, message: Message { epoch: 1, term, body } });
    }

    fn print_state(&mut self) {
        let mut lines = Vec::new();
        for member in self.members.values() {
            let name = display::name(member.id);
            let Some(raft) = &member.raft else {
                lines.push(format!("{name} is down"));
                continue;
            };
            let leader = raft.leader().map_or("nobody".to_owned(), display::name);
            let role =
                if raft.is_leader() { "leads".to_owned() } else { format!("follows {leader}") };
            lines.push(format!(
                "{name} {role} t{} commit {} last {}/{} {}",
                raft.term(),
                raft.commit(),
                raft.last_index(),
                raft.term_at(raft.last_index()).unwrap_or(0),
                display::members(raft.members()),
            ));
        }
        for line in lines {
            self.log_line(format_args!("{line}"));
        }
    }

    pub(super) fn run(&mut self, command: &str) {
        let args: Vec<&str> = command.split_whitespace().collect();
        let first = args.get(1).copied();
        match args[0] {
            "members" => self.start_with(&args[1..]),
            "fresh" | "start" => self.start(number(args[1])),
            "entries" => self.entries(number(args[1]), &args[2..]),
            "tick" => {
                let due = self.raft(number(args[1])).deadline().expect("a deadline");
                self.now = self.now.max(due);
                self.step(id(number(args[1])), Input::Tick);
            }
            "advance" => self.now = self.now + Span::from_millis(number(args[1])),
            "deliver" => self.deliver(first),
            "lose" => {
                let only = first.map(pair).map(|(from, to)| (id(from), id(to)));
                self.in_flight.retain(|(from, to, _)| only.is_some_and(|it| it != (*from, *to)));
            }
            "repeat" => {
                let only = first.map(pair).map(|(from, to)| (id(from), id(to)));
                let same = self.in_flight.iter().filter(|(a, b, _)| only == Some((*a, *b)));
                let copies: Vec<_> = same.cloned().collect();
                self.in_flight.extend(copies);
            }
            "persist" => self.persist(first),
            "settle" => self.settle(),
            "show" => self.print_state(),
            "say" => self.inject_message(number(args[1]), &args[2..]),
            "reach" => {
                let peer = id(number(args[2]));
                self.step(id(number(args[1])), Input::Reachable { peer });
            }
            "quiet" => {
                let text = std::mem::take(&mut self.text);
                self.run(&args[1..].join(" "));
                self.text = text;
            }
            command => self.run_api_command(command, number(args[1]), &args[2..]),
        }
    }
}
