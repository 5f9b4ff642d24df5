//! How the worker keeps a stopped writer from restarting after a power cut.

use skep_base::encoding::schema;
use std::sync::Arc;

use skep_base::time::{Now, Span, Time, Wall};
use skep_model::problem::Problem;
use skep_model::service::STOP_GRACE;
use skep_model::service::{Mount, MountKind};
use skep_model::task::{Task, TaskState};
use skep_model::volume_copy::{ClaimedCopy, Claims, Mismatch};

use super::{config, fence};
use crate::fixture;
use crate::worker::Worker;
use crate::worker::io::{Action, Exit, Input, Outcome, Output, RecoveredContainer, RecoveredTask};
use crate::worker_protocol::Assignments;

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

/// The host compares each record with the one on its disk, and writes it again if they differ.
#[test]
fn the_status_of_a_task_record_reads_back_unchanged() {
    let mut task = fixture::task(1, 1);
    (task.desired, task.status.state) = (TaskState::Running, TaskState::Preparing);
    task.status.err = Mismatch::Missing.explain(&"data".into(), "pi1");
    let recovered = RecoveredTask {
        task: task.clone(),
        networks: Vec::new(),
        chain_index: None,
        container: RecoveredContainer::None,
        rebooted: true,
        check: None,
    };
    let mut worker = Worker::new(config(vec![recovered], fence(0)), NOW);
    let mut out = Vec::new();
    worker.step(NOW, assignments(&task, Claims::new()), &mut out);
    let err = Problem::new("volume \"data\" is full").about("data");
    let outcome = Outcome::Failed { err, temporary: false, starting: false };
    worker.step(NOW, Input::ActionFinished { task: task.id, outcome }, &mut out);

    let recorded = out.into_iter().filter_map(|output| match output {
        Output::RunAction { action: Action::Prepare(prepare), .. } => Some(prepare.task),
        Output::RunAction { record, .. } => Some(record?.task),
        _ => None,
    });
    let statuses = Vec::from_iter(recorded.map(|task| task.status));
    assert_eq!(statuses.len(), 2);
    for status in statuses {
        let stored = schema::encode(&status, schema::BASE_LEVEL).unwrap();
        assert!(status.err.has_fields());
        assert_eq!(schema::decode(&stored.bytes, stored.level), Some(status));
    }
}

#[test]
fn a_status_that_a_store_at_level_13_has_is_not_reported_again() {
    let mut task = fixture::task(1, 1);
    (task.desired, task.status.state) = (TaskState::Running, TaskState::Assigned);
    let mut worker = Worker::new(config(Vec::new(), fence(0)), NOW);
    step(&mut worker, assignments(&task, Claims::new()));
    let mut report = |input| {
        let mut out = Vec::new();
        worker.step(NOW, input, &mut out);
        out.into_iter().find_map(|output| match output {
            Output::Report(mut report) => report.statuses.pop(),
            _ => None,
        })
    };
    let outcome = Outcome::AwaitsData { name: "data".into(), mismatch: Mismatch::Missing };
    let (_, status) = report(Input::ActionFinished { task: task.id, outcome }).unwrap();
    assert_eq!(status.err.names, ["data"]);
    let stored = schema::encode(&status, 13).unwrap();
    task.status = schema::decode(&stored.bytes, stored.level).unwrap();
    assert_eq!(report(assignments(&task, Claims::new())), None);
}

/// One message stops the task and drops the claim, as after a standby has taken over.
#[test]
fn a_claim_outlives_the_record_from_which_its_writer_would_restart() {
    let claims = Claims::from([("data".into(), ClaimedCopy::default())]);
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

/// A worker that prepares its only task, and whose host has one claim.
fn preparing(task: &Task, claim: &str) -> Worker {
    let mut worker = Worker::new(config(Vec::new(), fence(0)), NOW);
    let claims = Claims::from([(claim.into(), ClaimedCopy::default())]);
    assert_eq!(step(&mut worker, assignments(task, claims)), [1]);
    worker
}

#[test]
fn a_stale_record_retains_only_the_claims_on_its_own_data() {
    let bind = |source: &str| {
        let (source, propagation) = (source.to_owned(), <_>::default());
        let kind = MountKind::Bind { source, propagation, non_recursive: false };
        Some(Mount::new("/data".to_owned(), false, kind))
    };
    let volume = |name| Some(fixture::volume(name, &[]));
    for (mount, claim, retained) in [
        (volume("data"), "data", 1),
        (volume("data"), "other", 0),
        (volume("data-{{.Task.Slot}}"), "data-1", 1),
        (volume("data-{{.Task.Slot}}"), "data-2", 0),
        (bind("/srv/db/"), "/srv/db", 1),
        (bind("/srv/db/wal"), "/srv/db", 1),
        (bind("/srv/db2"), "/srv/db", 0),
        (None, "web_var-lib_1", 1),
        (None, "web_var-lib_2", 0),
    ] {
        let mut task = fixture::task(1, 1);
        task.status.state = TaskState::Assigned;
        task.keeps_image_volumes = true;
        task.spec.container.mounts.extend(mount);
        let mut worker = preparing(&task, claim);
        step(&mut worker, prepared(&task));
        task.desired = TaskState::Shutdown;
        let sent = step(&mut worker, assignments(&task, Claims::new()));
        assert_eq!(sent, [retained], "{claim} with {:?}", task.spec.container.mounts);
    }
}

fn prepared(task: &Task) -> Input {
    Input::ActionFinished { task: task.id, outcome: Outcome::Prepared { check: None } }
}

/// After a move, the host would refuse the second task because the claimed copy is gone.
#[test]
fn another_service_is_not_prepared_against_a_retained_claim() {
    let [mut old, new] = [1, 2].map(|id| {
        let mut task = fixture::task(id, id);
        task.status.state = TaskState::Assigned;
        task.spec.container.mounts.push(fixture::volume("data", &[]));
        task
    });
    let mut worker = preparing(&old, "data");
    step(&mut worker, prepared(&old));
    old.desired = TaskState::Shutdown;
    let Input::Assignments(mut both) = assignments(&old, Claims::new()) else { unreachable!() };
    both.tasks.push(Arc::new(new.clone()));
    let mut prepares_new = |input| {
        let mut out = Vec::new();
        worker.step(NOW, input, &mut out);
        out.iter().any(|it| matches!(it, Output::RunAction { task, .. } if *task == new.id))
    };
    let finished = |outcome| Input::ActionFinished { task: old.id, outcome };
    assert!(!prepares_new(Input::Assignments(both)));
    let failure = Outcome::Failed { err: "exec".into(), temporary: false, starting: true };
    assert!(!prepares_new(finished(failure)));
    assert!(prepares_new(finished(Outcome::Removed)));
}

/// The action that the input causes, with the desired and current state in its record.
fn action(worker: &mut Worker, now: Now, input: Input) -> Option<(Action, Option<[TaskState; 2]>)> {
    let mut out = Vec::new();
    worker.step(now, input, &mut out);
    out.into_iter().find_map(|output| match output {
        Output::RunAction { action, record, .. } => {
            Some((action, record.map(|it| [it.task.desired, it.task.status.state])))
        }
        _ => None,
    })
}

#[test]
fn a_writer_is_recorded_as_stopped_during_its_grace_period() {
    use TaskState::{Running, Shutdown};
    let mut task = fixture::task(1, 1);
    (task.desired, task.status.state) = (Running, Running);
    task.spec.container.mounts.push(fixture::volume("data", &[]));
    let finished = |outcome| Input::ActionFinished { task: task.id, outcome };
    let failure = Outcome::Failed { err: "disk full".into(), temporary: true, starting: false };
    for written in [Outcome::Persisted, failure] {
        let recovered = RecoveredTask {
            task: task.clone(),
            networks: Vec::new(),
            chain_index: None,
            container: RecoveredContainer::Running { pid: 7 },
            rebooted: false,
            check: None,
        };
        let worker = &mut Worker::new(config(vec![recovered], fence(0)), NOW);
        let stop = assignments(&Task { desired: Shutdown, ..task.clone() }, Claims::new());
        assert!(matches!(action(worker, NOW, stop), Some((Action::Stop, None))));
        let record = action(worker, NOW, finished(Outcome::Signalled));
        assert!(matches!(record, Some((Action::Persist, Some([Shutdown, Running])))), "{record:?}");
        // A write that fails at the last moment does not delay SIGKILL.
        let after = |span| Now { mono: NOW.mono + span, ..NOW };
        assert!(action(worker, after(Span(STOP_GRACE.0 - 1)), finished(written)).is_none());
        let now = after(STOP_GRACE);
        assert!(matches!(action(worker, now, Input::Tick), Some((Action::Kill, None))));
        assert!(action(worker, now, finished(Outcome::Signalled)).is_none());
        let exit = Exit {
            code: 137,
            oom: false,
            shim_lost: false,
            lease_expired: false,
            was_stopped: false,
            at: Wall(2),
        };
        let record = action(worker, now, Input::Exited { task: task.id, exit });
        assert!(matches!(record, Some((Action::Clean, Some([Shutdown, Shutdown])))), "{record:?}");
    }
}
