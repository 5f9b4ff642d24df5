//! When the worker lets the host drop a claim.

use std::sync::Arc;

use super::{config, fence};
use crate::base::time::{Now, Time, Wall};
use crate::logic::fixture;
use crate::logic::manager::io::Assignments;
use crate::logic::worker::Worker;
use crate::logic::worker::io::{Input, Outcome, Output, RecoveredContainer, RecoveredTask};
use crate::model::task::{Task, TaskState};
use crate::model::volume_copy::{ClaimedCopy, Claims};

const NOW: Now = Now { mono: Time(1), wall: Wall(1) };

/// The number of claims in each [`Output::Claims`].
fn step(worker: &mut Worker, input: Input) -> Vec<usize> {
    let mut out = Vec::new();
    worker.step(NOW, input, &mut out);
    let count =
        |output| if let Output::Claims(claims) = output { Some(claims.len()) } else { None };
    out.into_iter().filter_map(count).collect()
}

fn assignments(task: &Task, claims: Claims) -> Input {
    Input::Assignments(Assignments {
        fence: fence(1),
        complete: true,
        tasks: vec![Arc::new(task.clone())],
        removed: Vec::new(),
        networks: Vec::new(),
        delivery: Default::default(),
        claims: Some(claims),
    })
}

/// One message stops the task and drops the claim, as after a standby has taken over.
#[test]
fn a_claim_outlives_the_record_from_which_its_writer_would_restart() {
    let claims = Claims::from([("data".to_owned(), ClaimedCopy::default())]);
    let mut task = fixture::task(1, 1);
    (task.desired, task.status.state) = (TaskState::Running, TaskState::Running);
    task.spec.container.mounts.push(fixture::volume("data", &[]));
    let stopped = Task { desired: TaskState::Shutdown, ..task.clone() };
    for is_first_session in [false, true] {
        let recovered = RecoveredTask {
            task: task.clone(),
            networks: Vec::new(),
            chain_index: None,
            container: RecoveredContainer::None,
            rebooted: true,
            check: None,
        };
        let mut config = config(vec![recovered], fence(0));
        config.claims = claims.clone();
        let mut worker = Worker::new(config, NOW);
        if !is_first_session {
            assert_eq!(step(&mut worker, assignments(&task, claims.clone())), [1]);
        }
        assert_eq!(step(&mut worker, assignments(&stopped, Claims::new())), [1]);
        let finished = |outcome| Input::ActionFinished { task: task.id, outcome };
        if !is_first_session {
            assert_eq!(step(&mut worker, finished(Outcome::Prepared { check: None })), [0; 0]);
        }
        assert_eq!(step(&mut worker, finished(Outcome::Cleaned)), [0]);
    }
}
