//! Table tests of the coordinator of volume moves. Each row is an event and the outputs it causes.

use std::sync::Arc;

use skep_base::id::NodeId;
use skep_base::time::{Span, Time};
use skep_model::volume_move::{MoveCommand, Phase};

use self::Event::{Change, Copied, Done, Lost, Refused, Wait};
use super::volume_moves::Swarm;
use crate::command::Command;
use crate::command::CommandError;
use crate::command::Reply;
use crate::manager::io as manager;
use crate::volume_moves::Coordinator;
use crate::volume_moves::io::{Action, Failure, Input, Output, Ticket};

enum Event {
    /// This many seconds pass.
    Wait(u64),
    Change(fn(&mut Leader)),
    /// The oldest running operation has copied this many of 100 bytes.
    Copied(u64),
    /// The oldest running operation ends.
    Done,
    Lost,
    Refused,
}

struct Leader {
    swarm: Swarm,
    coordinator: Coordinator,
    now: Time,
    leads: bool,
    has_quorum: bool,
    /// Whether proposals get a response.
    commits: bool,
    running: Vec<u64>,
}

impl Leader {
    fn new(swarm: Swarm) -> Self {
        let (coordinator, running) = Default::default();
        Self {
            swarm,
            coordinator,
            now: Time(0),
            leads: true,
            has_quorum: true,
            commits: true,
            running,
        }
    }

    /// The volumes `a` and `b` of the service `db` move from pi1 to pi2.
    fn in_phase(phase: Phase) -> Self {
        let mut swarm = Swarm::new(&["a", "b"]);
        swarm.create("db", &["a", "b"], |_| {});
        swarm.start("a", 2).unwrap();
        swarm.advance_to(phase);
        Self::new(swarm)
    }

    fn check(&mut self, table: &[(Event, &str)]) {
        for (row, (event, expected)) in table.iter().enumerate() {
            let mut finished = |result| Input::Finished { id: self.running.remove(0), result };
            let input = match event {
                Done => finished(Ok(())),
                Lost => finished(Err(Failure::Disconnected(NodeId::new(2)))),
                Refused => {
                    finished(Err(Failure::Refused(NodeId::new(2), <_>::default(), "no\n".into())))
                }
                Copied(done) => Input::Progress { id: self.running[0], done: *done, total: 100 },
                Wait(seconds) => {
                    self.now = self.now + Span::from_secs(*seconds);
                    Input::Tick
                }
                Change(change) => {
                    change(self);
                    Input::Tick
                }
            };
            let mut log = Vec::new();
            self.step(input, &mut log);
            assert_eq!(log.join("; "), *expected, "row {row}");
        }
    }

    fn step(&mut self, input: Input, log: &mut Vec<String>) {
        let (leader, mut outputs) = (self.leads.then_some(&self.swarm.0.manager), Vec::new());
        self.coordinator.step(self.now, input, leader, &mut outputs);
        for output in outputs {
            match output {
                Output::Submit(Ticket::Read, _) => {
                    let view = Reply::View(Arc::new(self.swarm.0.manager.view()));
                    let result = self.has_quorum.then_some(view).ok_or(CommandError::Unavailable);
                    self.step(Input::Reply(Ticket::Read, result), log);
                }
                Output::Submit(ticket, command) => {
                    log.push(match &command {
                        Command::MoveVolume(MoveCommand::Abort { error, .. }) => error.to_string(),
                        _ => "advance".to_owned(),
                    });
                    if self.commits {
                        let result = self
                            .swarm
                            .execute(command)
                            .map_err(|text| CommandError::Conflict(text.into()));
                        self.step(Input::Reply(ticket, result.map(|()| Reply::Done)), log);
                    }
                }
                Output::Start(operation) => {
                    self.running.push(operation.id);
                    log.push(describe(operation.action));
                }
                Output::Cancel(_) => log.push("cancel".to_owned()),
            }
        }
    }

    fn shut_down_target(&mut self) {
        self.swarm.0.step(manager::Input::NodeShutDown { node: NodeId::new(2) });
    }
}

fn describe(action: Action) -> String {
    match action {
        Action::Prefetch { image } => format!("fetch {image}"),
        Action::Probe => "probe".to_owned(),
        Action::Copy { volume, is_final: false } => format!("copy {volume}"),
        Action::Copy { volume, is_final: true } => format!("final {volume}"),
        Action::Publish { volume } => format!("publish {volume}"),
        Action::RemoveSource { volume } => format!("remove {volume}"),
        Action::Abort { volume, node } => format!("abort {volume} on pi{}", node.0.0),
    }
}

const GAVE_UP: &str = "the connection to node pi2 was lost; abort a on pi1";

#[test]
fn a_move_runs_its_operations_in_order_and_leaves_no_timer() {
    let mut leader = Leader::in_phase(Phase::Copying);
    leader.check(&[(Wait(0), "fetch image"), (Wait(5), ""), (Done, "copy a")]);
    leader.check(&[(Copied(100), ""), (Done, "copy b"), (Copied(30), "")]);
    let (_, _, progress) = leader.coordinator.progress().remove(0);
    assert_eq!((progress.done, progress.total), (130, 200));
    leader.check(&[
        (Done, "advance"),
        (Change(|it| it.swarm.run_workers()), "final a"),
        (Done, "final b"),
        (Done, "advance; publish a"),
        (Done, "publish b"),
        (Done, "advance"),
        (Change(|it| it.swarm.report_published_copies()), "remove a"),
        (Refused, "remove b"),
        (Done, "node pi2: no"),
    ]);
    assert_eq!(leader.swarm.current().phase, Phase::Completed);
    assert_eq!(leader.coordinator.deadline(), None);
}

#[test]
fn a_failed_fetch_is_repeated_only_if_a_node_does_not_respond() {
    Leader::in_phase(Phase::Copying).check(&[
        (Wait(0), "fetch image"),
        (Refused, "probe"),
        (Lost, ""),
        (Wait(1), "fetch image"),
        (Refused, "probe"),
        (Done, "pi2 cannot fetch image image: no\n; abort a on pi1"),
    ]);
}

#[test]
fn only_new_progress_of_the_first_copy_extends_the_retry_limit() {
    for (bytes, expected) in [(50, GAVE_UP), (51, "")] {
        let mut leader = Leader::in_phase(Phase::Copying);
        for (bytes, end) in [(50, ""), (bytes, expected)] {
            leader.check(&[(Wait(300), "fetch image"), (Done, "copy a")]);
            leader.check(&[(Copied(bytes), ""), (Lost, end)]);
        }
    }
    let mut leader = Leader::in_phase(Phase::Stopping);
    for (seconds, bytes, end) in [(0, 1, ""), (29, 2, ""), (1, 3, GAVE_UP)] {
        leader.check(&[(Wait(seconds), "final a"), (Copied(bytes), ""), (Lost, end)]);
    }
}

#[test]
fn a_task_that_does_not_stop_aborts_the_move() {
    Leader::in_phase(Phase::Copying).check(&[
        (Wait(0), "fetch image"),
        (Done, "copy a"),
        (Done, "copy b"),
        (Done, "advance"),
        (Wait(59), ""),
        (Wait(11), "timed out after 70 s while service db is stopping; abort a on pi1"),
    ]);
}

#[test]
fn an_abort_waits_for_the_cancelled_copy_and_reaches_the_source_without_the_target() {
    let mut leader = Leader::in_phase(Phase::Stopping);
    leader.check(&[(Wait(0), "final a"), (Change(Leader::shut_down_target), ""), (Wait(1), "")]);
    leader.check(&[(Wait(30), "pi2 is not connected; cancel"), (Done, "abort a on pi1")]);
    for (first, retry) in [(Lost, "abort a on pi1"), (Done, "")] {
        leader.check(&[
            (first, "abort b on pi1"),
            (Done, "abort a on pi2"),
            (Lost, "abort b on pi2"),
            (Lost, ""),
            (Wait(1), retry),
        ]);
    }
}

#[test]
fn only_a_leader_with_a_quorum_starts_a_job() {
    Leader::in_phase(Phase::Committed).check(&[
        (Change(|it| it.has_quorum = false), ""),
        (Change(|it| it.has_quorum = true), ""),
        (Wait(1), "publish a"),
        (Change(|it| it.leads = false), "cancel"),
        (Change(|it| it.leads = true), ""),
        (Done, "publish a"),
    ]);
}

#[test]
fn a_job_is_not_repeated_while_its_result_waits_for_the_commit() {
    Leader::in_phase(Phase::Stopping).check(&[
        (Change(|it| it.commits = false), "final a"),
        (Done, "final b"),
        (Done, "advance"),
        (Wait(5), ""),
    ]);
}

#[test]
fn the_job_limit_does_not_delay_a_stopped_service() {
    let mut swarm = Swarm::new(&["a", "b", "c", "d", "e", "f"]);
    for volume in ["a", "b", "c", "d", "e"] {
        swarm.start(volume, 2).unwrap();
        swarm.advance_to(Phase::Published);
    }
    swarm.connect(2, &["a", "b", "c", "d", "e"]);
    swarm.start("f", 2).unwrap();
    swarm.advance_to(Phase::Stopping);
    Leader::new(swarm).check(&[
        (Wait(0), "remove a; remove b; remove c; remove d; final f"),
        (Done, "advance"),
        (Done, "advance; remove e"),
    ]);
}

#[test]
fn a_full_disk_of_the_only_manager_does_not_restart_a_job() {
    let mut leader = Leader::in_phase(Phase::Committed);
    let fail_a_write = |leader: &mut Leader| {
        ["full", "create web replicas=1"].into_iter().for_each(|line| leader.swarm.0.run(line));
    };
    leader.check(&[(Wait(0), "publish a"), (Change(fail_a_write), ""), (Done, "publish b")]);
}
