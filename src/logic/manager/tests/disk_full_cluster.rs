//! Tests that three managers with full disks still elect a leader and accept removals.

use std::collections::VecDeque;

use skep_base::encoding::wire::HardState;
use skep_base::id::{NodeId, RequestId};
use skep_base::time::{Now, Span, Time, Wall};
use skep_raft::io::{Entry, Recovered};

use super::bootstrap::{config, three_manager_log};
use crate::command::Command;
use crate::command::CommandError;
use crate::command::Reply;
use crate::fixture;
use crate::manager::io::{Input, Output};
use crate::manager::{Config, Manager};

/// The managers and their queued inputs.
struct TestCluster {
    managers: Vec<Manager>,
    now: Time,
    queue: VecDeque<(usize, Input)>,
    /// Managers whose disk rejected a write that has not been reported to them yet.
    refused: [bool; 3],
    replies: Vec<Result<Reply, CommandError>>,
    requests: u128,
}

impl TestCluster {
    /// Starts managers on full disks, each with the given log.
    fn new(logs: &[(u128, &[Entry])], stored_state: HardState) -> Self {
        let start = |(id, log): &(u128, &[Entry])| {
            let config = Config {
                node: NodeId::new(*id),
                seed: [u8::try_from(*id).unwrap(); 32],
                ..config()
            };
            let hard_state = HardState { vote: None, ..stored_state };
            let recovered = Recovered { hard_state, entries: log.to_vec(), ..Recovered::default() };
            Manager::new(config, recovered, Now { mono: Time(0), wall: Wall(1) }).unwrap()
        };
        Self {
            managers: logs.iter().map(start).collect(),
            now: Time(0),
            queue: VecDeque::new(),
            refused: [false; 3],
            replies: Vec::new(),
            requests: 100,
        }
    }

    fn step(&mut self, index: usize, input: Input) {
        if matches!(input, Input::PersistFailed { .. }) {
            self.refused[index] = false;
        }
        let mut out = Vec::new();
        let now = Now { mono: self.now, wall: Wall(1 + self.now.0) };
        self.managers[index].step(now, input, &mut out);
        let from = self.managers[index].raft.id();
        for output in out {
            match output {
                Output::Persist { .. } if self.refused[index] => {}
                Output::Persist { ticket, urgent: true, .. } => {
                    self.queue.push_back((index, Input::Persisted { ticket }));
                }
                Output::Persist { ticket, urgent: false, .. } => {
                    let reason = "no space left on device".to_owned();
                    self.refused[index] = true;
                    self.queue.push_back((index, Input::PersistFailed { ticket, reason }));
                }
                Output::Send { to, message } => {
                    let to = self.managers.iter().position(|it| it.raft.id() == to);
                    self.queue.extend(to.map(|to| (to, Input::Peer { from, message })));
                }
                Output::Reply { reply, .. } => self.replies.push(reply),
                _ => {}
            }
        }
    }

    fn run_for(&mut self, seconds: u64) {
        let end = self.now + Span::from_secs(seconds);
        loop {
            while let Some((at, input)) = self.queue.pop_front() {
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
    fn request_leader(&mut self, command: Command) -> Result<Reply, CommandError> {
        let leader_index = |cluster: &Self| cluster.managers.iter().position(Manager::is_leader);
        while leader_index(self).is_none() {
            self.run_for(1);
            assert!(self.now < Time(0) + Span::from_secs(300), "no leader was elected");
        }
        self.requests += 1;
        self.replies.clear();
        let request = RequestId::new(self.requests);
        self.step(leader_index(self).unwrap(), Input::Command { request, command });
        self.run_for(10);
        self.replies.pop().expect("a reply")
    }
}

#[test]
fn full_disks_still_elect_a_leader_and_accept_removals() {
    let (log, stored_state) = three_manager_log();
    let mut cluster = TestCluster::new(&[(7, &log), (8, &log), (9, &log)], stored_state);
    cluster.run_for(60);
    // Each leader fails to write a task for the service and steps down.
    let elections = cluster.managers[0].raft.term() - stored_state.term;
    assert!(elections < 20, "{elections} elections in a minute");
    let spec = fixture::spec("more", "image", 1).validate().unwrap();
    let refused = cluster.request_leader(Command::CreateService { spec: Box::new(spec) });
    assert!(refused.is_err());
    let id = cluster.managers[0].store().services().next().unwrap().id;
    assert!(cluster.request_leader(Command::RemoveService { id }).is_ok());
    let mut stores = cluster.managers.iter().map(Manager::store);
    assert!(stores.all(|store| store.services().count() == 0));
}

#[test]
fn full_follower_accepts_entries_preceding_a_new_leaders_first() {
    let (log, stored_state) = three_manager_log();
    let last = log.len();
    let mut cluster = TestCluster::new(&[(7, &log), (8, &log[..last - 1])], stored_state);
    cluster.run_for(10);
    assert!(cluster.managers.iter().all(|it| it.raft.commit() > last as u64));
}
