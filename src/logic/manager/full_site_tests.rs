//! Tests that three managers with full disks still elect a leader and accept removals.

use std::collections::VecDeque;

use super::begin_tests::{config, log_of_three};
use super::io::{Command, CommandError, Input, Output, Reply};
use super::{Config, Manager};
use crate::base::id::{NodeId, RequestId};
use crate::base::time::{Now, Span, Time, Wall};
use crate::logic::fixture;
use crate::logic::raft::io::{Entry, Recovered};
use crate::model::wire::HardState;

/// The managers and their queued inputs.
struct Site {
    managers: Vec<Manager>,
    now: Time,
    under_way: VecDeque<(usize, Input)>,
    /// Managers whose disk rejected a write that has not been reported to them yet.
    refused: [bool; 3],
    answers: Vec<Result<Reply, CommandError>>,
    requests: u128,
}

impl Site {
    /// Starts managers on full disks, each with the given log.
    fn new(logs: &[(u128, &[Entry])], hard: HardState) -> Self {
        let start = |(id, log): &(u128, &[Entry])| {
            let config = Config {
                node: NodeId::new(*id),
                seed: [u8::try_from(*id).unwrap(); 32],
                ..config()
            };
            let hard_state = HardState { vote: None, ..hard };
            let recovered = Recovered { hard_state, entries: log.to_vec(), ..Recovered::default() };
            Manager::new(config, recovered, Now { mono: Time(0), wall: Wall(1) }).unwrap()
        };
        Self {
            managers: logs.iter().map(start).collect(),
            now: Time(0),
            under_way: VecDeque::new(),
            refused: [false; 3],
            answers: Vec::new(),
            requests: 100,
        }
    }

    fn step(&mut self, at: usize, input: Input) {
        if matches!(input, Input::PersistRefused { .. }) {
            self.refused[at] = false;
        }
        let mut out = Vec::new();
        let now = Now { mono: self.now, wall: Wall(1 + self.now.0) };
        self.managers[at].step(now, input, &mut out);
        let from = self.managers[at].raft.id();
        for output in out {
            match output {
                Output::Persist { .. } if self.refused[at] => {}
                Output::Persist { ticket, urgent: true, .. } => {
                    self.under_way.push_back((at, Input::Persisted { ticket }));
                }
                Output::Persist { ticket, urgent: false, .. } => {
                    let reason = "no space left on device".to_owned();
                    self.refused[at] = true;
                    self.under_way.push_back((at, Input::PersistRefused { ticket, reason }));
                }
                Output::Send { to, message } => {
                    let to = self.managers.iter().position(|it| it.raft.id() == to);
                    self.under_way.extend(to.map(|to| (to, Input::Peer { from, message })));
                }
                Output::Reply { reply, .. } => self.answers.push(reply),
                _ => {}
            }
        }
    }

    fn go_on(&mut self, seconds: u64) {
        let end = self.now + Span::from_secs(seconds);
        loop {
            while let Some((at, input)) = self.under_way.pop_front() {
                self.step(at, input);
            }
            let due =
                self.managers.iter().enumerate().filter_map(|(at, it)| Some((it.deadline()?, at)));
            let Some((due, at)) = due.min().filter(|(due, _)| *due <= end) else { break };
            self.now = self.now.max(due);
            self.step(at, Input::Tick);
        }
        self.now = end;
    }

    /// Sends a command to the leader and returns the reply.
    fn ask(&mut self, command: Command) -> Result<Reply, CommandError> {
        let leads = |site: &Self| site.managers.iter().position(Manager::is_leader);
        while leads(self).is_none() {
            self.go_on(1);
            assert!(self.now < Time(0) + Span::from_secs(300), "no leader was elected");
        }
        self.requests += 1;
        self.answers.clear();
        let request = RequestId::new(self.requests);
        self.step(leads(self).unwrap(), Input::Command { request, command });
        self.go_on(10);
        self.answers.pop().expect("a reply")
    }
}

#[test]
fn full_disks_still_elect_a_leader_and_accept_removals() {
    let (log, hard) = log_of_three();
    let mut site = Site::new(&[(7, &log), (8, &log), (9, &log)], hard);
    site.go_on(60);
    // Each leader fails to write a task for the service and steps down.
    let elections = site.managers[0].raft.term() - hard.term;
    assert!(elections < 20, "{elections} elections in a minute");
    let spec = fixture::spec("more", "image", 1).validate().unwrap();
    let refused = site.ask(Command::CreateService { spec: Box::new(spec) });
    assert!(refused.is_err());
    let id = site.managers[0].store().services().next().unwrap().id;
    assert!(site.ask(Command::RemoveService { id }).is_ok());
    let mut stores = site.managers.iter().map(Manager::store);
    assert!(stores.all(|store| store.services().count() == 0));
}

#[test]
fn full_follower_accepts_entries_preceding_a_new_leaders_first() {
    let (log, hard) = log_of_three();
    let last = log.len();
    let mut site = Site::new(&[(7, &log), (8, &log[..last - 1])], hard);
    site.go_on(10);
    assert!(site.managers.iter().all(|it| it.raft.commit() > last as u64));
}
