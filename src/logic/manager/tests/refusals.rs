//! Tests that a refusal does not reveal a write that is still in flight.

use skep_base::id::RequestId;
use skep_raft::io::Ticket;

use super::Harness;
use crate::command::{Command, CommandError};
use crate::fixture;
use crate::manager::io::{Input, Output};

/// A sole manager with the service `web`, whose log writes finish only in [`Self::sync`].
struct SlowDisk {
    harness: Harness,
    unsynced: Option<Ticket>,
    /// The request and the error of each reply.
    replies: Vec<(RequestId, Option<CommandError>)>,
}

const FIRST: RequestId = RequestId::new(101);
const SECOND: RequestId = RequestId::new(102);

impl SlowDisk {
    fn new() -> Self {
        let mut harness = Harness::new();
        harness.send_command(create("web"));
        Self { harness, unsynced: None, replies: Vec::new() }
    }

    fn step(&mut self, input: Input) {
        let mut out = Vec::new();
        self.harness.manager.step(self.harness.wall(), input, &mut out);
        self.record(out);
    }

    fn record(&mut self, out: Vec<Output>) {
        for output in out {
            match output {
                Output::Persist { ticket, .. } => self.unsynced = Some(ticket),
                Output::Reply { request, reply } => self.replies.push((request, reply.err())),
                _ => {}
            }
        }
    }

    fn send(&mut self, request: RequestId, command: Command) {
        self.step(Input::Command { request, command });
    }

    fn sync(&mut self) {
        while let Some(ticket) = self.unsynced.take() {
            self.step(Input::Persisted { ticket });
        }
    }

    /// An update of `web` at its committed version.
    fn update(&self) -> Command {
        let service = self.harness.manager.store().services().next().unwrap();
        let spec = Some(Box::new(fixture::spec("web", "other", 0).validate().unwrap()));
        Command::UpdateService { id: service.id, version: service.meta.version, spec }
    }

    fn remove(&self) -> Command {
        Command::RemoveService { id: self.harness.manager.store().services().next().unwrap().id }
    }

    /// Sends a command twice, and returns the error of the second request.
    fn refusal_after_commit(mut self, command: Command) -> CommandError {
        self.send(FIRST, command.clone());
        self.send(SECOND, command);
        assert_eq!(self.replies, [], "a read would still return the old state");
        self.sync();
        match self.replies.as_slice() {
            [(FIRST, None), (SECOND, Some(error))] => error.clone(),
            replies => panic!("unexpected replies: {replies:?}"),
        }
    }
}

fn create(name: &str) -> Command {
    Command::CreateService { spec: Box::new(fixture::spec(name, "image", 0).validate().unwrap()) }
}

#[test]
fn a_refusal_waits_for_the_commit_of_the_write_that_causes_it() {
    let disk = SlowDisk::new();
    let update = disk.update();
    assert_eq!(disk.refusal_after_commit(update), CommandError::OutOfSequence);

    let disk = SlowDisk::new();
    let remove = disk.remove();
    assert!(matches!(disk.refusal_after_commit(remove), CommandError::NotFound(_)));

    let error = SlowDisk::new().refusal_after_commit(create("db"));
    assert!(matches!(error, CommandError::Conflict(_)));
}

#[test]
fn a_deposed_leader_drops_a_refusal_whose_cause_may_never_commit() {
    let mut disk = SlowDisk::new();
    disk.send(FIRST, disk.update());
    disk.send(SECOND, disk.update());
    let mut out = Vec::new();
    disk.harness.manager.become_follower(2, None, &mut out);
    disk.record(out);
    let unavailable = |request| (request, Some(CommandError::Unavailable));
    assert_eq!(disk.replies, [unavailable(FIRST), unavailable(SECOND)]);
}

#[test]
fn a_retry_of_a_refused_request_is_not_executed_while_the_refusal_waits() {
    let mut disk = SlowDisk::new();
    disk.send(FIRST, disk.update());
    disk.send(SECOND, create("web"));
    disk.send(RequestId::new(103), disk.remove());
    disk.send(SECOND, create("web"));
    disk.sync();
    disk.replies.retain(|(request, _)| *request == SECOND);
    assert!(matches!(disk.replies[..], [(_, Some(CommandError::Conflict(_)))]));
    assert_eq!(disk.harness.manager.store().services().count(), 0);
}
