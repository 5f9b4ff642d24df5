//! The store keeps the remedy and the names of an error at each feature level.

use skep_base::encoding::FEATURE_LEVEL;
use skep_base::encoding::wire::parse_frame;
use skep_base::id::NodeId;
use skep_model::problem::Problem;
use skep_model::standby::{FailureKind, Freshness, Goal, StandbyCommand};
use skep_model::task::{TaskState, TaskStatus};
use skep_model::volume_move::{MoveCommand, Phase};

use super::local_data::copy;
use super::volume_moves::Swarm;
use crate::command::Command;
use crate::manager::io::Input;
use crate::task_status::{status, truncate_status};
use crate::worker_protocol::Report;

const LEVELS: [u32; 2] = [13, FEATURE_LEVEL];

fn full_disk() -> Problem {
    Problem::new("volume data is full").about("data").run("see", "skep system df")
}

/// `db` runs on pi1 with the volume `data`.
fn with_database(level: u32) -> Swarm {
    let mut swarm = Swarm::at_level(level, &[]);
    swarm.describe(1, vec![copy("data", 11, 0)], &[]);
    swarm.create("db", &["data"], |_| {});
    swarm.describe(1, vec![copy("data", 11, 1)], &[]);
    swarm
}

fn is_readable_at(payload: &[u8], level: u32) -> bool {
    parse_frame(payload, usize::MAX).unwrap().level() <= level
}

#[test]
fn a_repeated_report_is_written_once_at_each_level() {
    for level in LEVELS {
        let mut swarm = with_database(level);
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
        assert_eq!(store.index() - first_index, 1, "level {level}");
        assert_eq!(store.task(task.id).unwrap().status.err, full_disk());
    }
}

#[test]
fn a_reported_problem_keeps_only_its_text_if_its_names_are_too_large() {
    let mut reported = status(TaskState::Failed, <_>::default(), "started");
    reported.err = full_disk().about("n".repeat(1 << 20));
    assert!(truncate_status(reported).err == Problem::new(full_disk().to_string()));
}

#[test]
fn the_record_of_an_aborted_move_stays_at_the_level_of_the_cluster() {
    for level in LEVELS {
        let mut swarm = with_database(level);
        swarm.start("data", 2).unwrap();
        let id = swarm.current().id;
        let abort = MoveCommand::Abort { id, phase: Phase::Copying, error: full_disk() };
        swarm.execute(Command::MoveVolume(abort)).unwrap();
        assert_eq!(swarm.current().error, full_disk());
        assert!(is_readable_at(&swarm.current().encode().unwrap(), level));
    }
}

#[test]
fn the_record_of_an_aborted_switchover_stays_at_the_level_of_the_cluster() {
    for level in LEVELS {
        let mut swarm = with_database(level);
        swarm.add_standby("data", 2, None).unwrap();
        swarm.set_freshness(Freshness::Current);
        swarm.begin(Goal::Switchover).unwrap();
        let step = swarm.standby().step;
        let abort = StandbyCommand::Abort { step, error: full_disk(), kind: FailureKind::Other };
        swarm.execute(Command::Standby(abort)).unwrap();
        assert_eq!(swarm.standby().error, full_disk());
        assert!(is_readable_at(&swarm.standby().encode().unwrap(), level));
    }
}

#[test]
fn a_standby_of_lost_data_suggests_its_promotion_once() {
    let mut swarm = with_database(FEATURE_LEVEL);
    swarm.add_standby("data", 2, None).unwrap();
    swarm.set_freshness(Freshness::Current);
    swarm.describe(1, Vec::new(), &[]);
    let problem = swarm.standby_plan().round_problem.unwrap();
    assert_eq!(problem.cause, "volume \"data\" is no longer on pi1");
    let expected = ["skep volume restore --into rescued data", "skep volume promote data"];
    assert_eq!(Vec::from_iter(problem.commands()), expected);
    assert_eq!(swarm.0.task("db.1").status.err, problem);
}
