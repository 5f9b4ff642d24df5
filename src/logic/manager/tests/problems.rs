//! The store keeps the remedy and the names of an error.

use skep_base::id::NodeId;
use skep_model::problem::Problem;
use skep_model::standby::{FailureKind, Freshness, Goal, StandbyCommand};
use skep_model::task::TaskState;
use skep_model::volume_move::{MoveCommand, Phase};

use super::local_data::copy;
use super::volume_moves::Swarm;
use crate::command::Command;
use crate::manager::io::Input;
use crate::task_status::{status, truncate_status};
use crate::worker_protocol::Report;

fn full_disk() -> Problem {
    Problem::new("volume data is full").about("data").run("see", "skep system df")
}

/// `db` runs on pi1 with the volume `data`.
fn with_database() -> Swarm {
    let mut swarm = Swarm::new(&[]);
    swarm.describe(1, vec![copy("data", 11, 0)], &[]);
    swarm.create("db", &["data"], |_| {});
    swarm.describe(1, vec![copy("data", 11, 1)], &[]);
    swarm
}

#[test]
fn a_repeated_report_is_written_once() {
    let mut swarm = with_database();
    let task = swarm.0.task("db.1");
    let mut status = task.status.clone();
    status.err = full_disk();
    let first_index = swarm.0.manager.store().index();
    for _ in 0..3 {
        // A cleanup makes the leader compare a pending status with the store again.
        let statuses = vec![(task.id, status.clone())];
        let report = Report { statuses, cleaned: vec![task.id], ..Report::default() };
        swarm.0.step(Input::Report { node: NodeId::new(1), report });
        swarm.0.advance(2);
    }
    let store = swarm.0.manager.store();
    assert_eq!(store.index() - first_index, 1);
    assert_eq!(store.task(task.id).unwrap().status.err, full_disk());
}

#[test]
fn a_reported_problem_keeps_only_its_text_if_its_names_are_too_large() {
    let mut reported = status(TaskState::Failed, <_>::default(), "started");
    reported.err = full_disk().about("n".repeat(1 << 20));
    assert!(truncate_status(reported).err == Problem::new(full_disk().to_string()));
}

#[test]
fn the_record_of_an_aborted_move_keeps_the_fields_of_its_error() {
    let mut swarm = with_database();
    swarm.start("data", 2).unwrap();
    let id = swarm.current().id;
    let abort = MoveCommand::Abort { id, phase: Phase::Copying, error: full_disk() };
    swarm.execute(Command::MoveVolume(abort)).unwrap();
    assert_eq!(swarm.current().error, full_disk());
}

#[test]
fn the_record_of_an_aborted_switchover_keeps_the_fields_of_its_error() {
    let mut swarm = with_database();
    swarm.add_standby("data", 2, None).unwrap();
    swarm.set_freshness(Freshness::Current);
    swarm.begin(Goal::Switchover).unwrap();
    let step = swarm.standby().step;
    let abort = StandbyCommand::Abort { step, error: full_disk(), kind: FailureKind::Other };
    swarm.execute(Command::Standby(abort)).unwrap();
    assert_eq!(swarm.standby().error, full_disk());
}

#[test]
fn a_standby_of_lost_data_suggests_its_promotion_once() {
    let mut swarm = with_database();
    swarm.add_standby("data", 2, None).unwrap();
    swarm.set_freshness(Freshness::Current);
    swarm.describe(1, Vec::new(), &[]);
    let problem = swarm.standby_plan().round_problem.unwrap();
    assert_eq!(problem.cause, "volume \"data\" is no longer on pi1");
    let expected = ["skep volume restore --into rescued data", "skep volume promote data"];
    assert_eq!(Vec::from_iter(problem.commands()), expected);
    assert_eq!(swarm.0.task("db.1").status.err, problem);
}
