//! Tests of convergence detection and progress lines.

use skep_model::engine::Empty;
use skep_model::engine::node::Node;
use skep_model::engine::service::{ReplicatedJob, ReplicatedService, ServiceMode, UpdateStatus};
use skep_model::node::NodeState;
use skep_model::task::TaskState;

use super::*;
use crate::tasks::observe;

/// What the daemon returns in one poll.
#[derive(Clone, Default)]
struct Responses {
    service: Service,
    tasks: Vec<Task>,
    nodes: Vec<Node>,
    failed: Option<Task>,
}

impl Watch {
    fn poll(&mut self, now: u64, responses: &Responses) -> Option<WaitOutcome> {
        let Responses { service, tasks, nodes, failed } = responses.clone();
        self.step(now, &ServiceSnapshot { service, tasks: observe(tasks, &nodes), failed })
    }
}

fn replicated(replicas: u64, states: &[&str]) -> Responses {
    let mut snapshot = Responses::default();
    snapshot.service.spec.mode.replicated = Some(ReplicatedService { replicas: Some(replicas) });
    for (index, state) in states.iter().enumerate() {
        let mut task = Task { slot: index as u64 + 1, ..Task::default() };
        task.desired_state = TaskState::Running;
        match state.strip_prefix("error ") {
            Some(error) => {
                task.status.err = error.into();
                task.status.state = TaskState::Rejected;
            }
            None => task.status.state = TaskState::from_name(state).unwrap(),
        }
        snapshot.tasks.push(task);
    }
    snapshot
}

fn piped_output(watch: &Watch) -> String {
    watch.lines(false, 80).join("|")
}

#[test]
fn a_service_converges_after_five_stable_seconds() {
    let mut watch = Watch::new("svc");
    assert_eq!(watch.poll(0, &replicated(2, &[])), None);
    assert_eq!(piped_output(&watch), "overall progress: 0 out of 2 tasks|1/2:  |2/2:  ");
    assert_eq!(watch.poll(200, &replicated(2, &["running", "starting"])), None);
    assert_eq!(piped_output(&watch), "overall progress: 1 out of 2 tasks");
    let both = replicated(2, &["running", "running"]);
    assert_eq!(watch.poll(400, &both), None);
    let waiting = "overall progress: 2 out of 2 tasks|verify: Waiting 5 seconds to verify that \
                   tasks are stable...";
    assert_eq!(piped_output(&watch), waiting);
    assert_eq!(watch.poll(4_500, &both), None);
    assert!(piped_output(&watch).contains("Waiting 1 seconds"));
    assert_eq!(watch.poll(5_400, &both), Some(WaitOutcome::Converged));
    assert_eq!(
        piped_output(&watch),
        "overall progress: 2 out of 2 tasks|verify: Service svc converged"
    );
}

#[test]
fn a_job_converges_when_all_tasks_complete() {
    let mut watch = Watch::new("svc");
    let mut job = replicated(3, &["complete", "running", "error exit"]);
    job.service.spec.mode = ServiceMode {
        replicated_job: Some(ReplicatedJob { max_concurrent: Some(2), total_completions: Some(3) }),
        ..ServiceMode::default()
    };
    assert_eq!(watch.poll(0, &job), None);
    let expected = "job progress: 1 out of 3 complete|active tasks: 1 out of 2 tasks|3/3: exit";
    assert_eq!(piped_output(&watch), expected);
    // The failed task is replaced in its slot.
    let next = Task { created_at: "2026-01-01T00:00:00Z".to_owned(), ..job.tasks[2].clone() };
    job.tasks.push(next);
    for task in &mut job.tasks[1..] {
        task.status.state = TaskState::Complete;
    }
    job.tasks[2].status.state = TaskState::Failed;
    assert_eq!(watch.poll(200, &job), Some(WaitOutcome::Converged));
    let expected = "job progress: 3 out of 3 complete|active tasks: 0 out of 0 tasks|job complete";
    assert_eq!(piped_output(&watch), expected);

    let mut watch = Watch::new("svc");
    job.service.spec.mode =
        ServiceMode { global_job: Some(Empty::default()), ..ServiceMode::default() };
    assert_eq!(watch.poll(0, &Responses { tasks: Vec::new(), ..job.clone() }), None);
    assert_eq!(piped_output(&watch), "job progress: waiting for tasks");
    job.tasks.truncate(2);
    "n1".clone_into(&mut job.tasks[0].node_id);
    assert_eq!(watch.poll(200, &job), Some(WaitOutcome::Converged));
}

#[test]
fn a_failure_restarts_the_monitor_period() {
    let mut watch = Watch::new("svc");
    watch.poll(0, &replicated(1, &["running"]));
    assert_eq!(watch.poll(4_000, &replicated(1, &["ready"])), None);
    assert!(piped_output(&watch).contains("verify: Detected task failure"));
    watch.poll(5_000, &replicated(1, &["running"]));
    assert_eq!(watch.poll(9_900, &replicated(1, &["running"])), None);
    assert_eq!(watch.poll(10_000, &replicated(1, &["running"])), Some(WaitOutcome::Converged));
}

#[test]
fn errors_are_shown_and_truncated() {
    let mut watch = Watch::new("svc");
    let long = format!("error {}", "x".repeat(100));
    watch.poll(0, &replicated(2, &["error No such image: a:1", &long]));
    let truncated = format!("1/2: No such image: a:1|2/2: {}...", "x".repeat(72));
    assert_eq!(piped_output(&watch), format!("overall progress: 0 out of 2 tasks|{truncated}"));
}

#[test]
fn a_replacement_task_shows_the_previous_error() {
    let mut snapshot = replicated(1, &["ready"]);
    let mut before = Task { slot: 1, ..Task::default() };
    before.desired_state = TaskState::Shutdown;
    before.status.state = TaskState::Failed;
    before.status.err = "task: non-zero exit (3)".into();
    snapshot.tasks.push(before);
    let mut watch = Watch::new("svc");
    watch.poll(0, &snapshot);
    assert_eq!(
        piped_output(&watch),
        "overall progress: 0 out of 1 tasks|1/1: task: non-zero exit (3)"
    );
    snapshot.tasks[0].status.state = TaskState::Running;
    watch.poll(0, &snapshot);
    assert!(piped_output(&watch).starts_with("overall progress: 1 out of 1 tasks|verify"));
}

#[test]
fn progress_bars_match_docker() {
    let mut watch = Watch::new("svc");
    watch.poll(0, &replicated(3, &["running", "ready", "starting"]));
    let lines = watch.lines(true, 80);
    assert_eq!(lines[1], "1/3: running   [==================================================>]");
    assert_eq!(lines[2], "2/3: ready     [======================================>            ]");
    assert_eq!(lines[3], "3/3: starting  [============================================>      ]");
    assert_eq!(watch.lines(true, 40)[1], "1/3: running");
}

#[test]
fn zero_replicas_and_many_replicas() {
    let mut watch = Watch::new("svc");
    watch.poll(0, &replicated(0, &[]));
    assert!(
        piped_output(&watch).starts_with("overall progress: 0 out of 0 tasks|verify: Waiting 5")
    );
    watch.poll(0, &replicated(21, &[]));
    assert_eq!(watch.lines.tasks.len(), 0);
}

#[test]
fn a_global_service_waits_for_its_nodes() {
    let mut snapshot = Responses::default();
    snapshot.service.spec.mode = ServiceMode { global: Some(Empty {}), ..ServiceMode::default() };
    let mut watch = Watch::new("svc");
    assert_eq!(watch.poll(0, &snapshot), None);
    assert_eq!(piped_output(&watch), "overall progress: waiting for new tasks");
    for node in ["aaaaaaaaaaaaaaaa", "bbbbbbbbbbbbbbbb"] {
        let mut task = Task { node_id: node.to_owned(), ..Task::default() };
        task.desired_state = TaskState::Running;
        task.status.state = TaskState::Running;
        snapshot.tasks.push(task);
    }
    let mut down = Node { id: "bbbbbbbbbbbbbbbb".to_owned(), ..Node::default() };
    down.status.state = NodeState::Down;
    snapshot.nodes.push(down);
    watch.poll(0, &snapshot);
    assert!(watch.lines(true, 80)[0].ends_with("1 out of 1 tasks"));
    assert!(watch.lines(true, 80)[1].starts_with("aaaaaaaaaaaa: running "));
}

#[test]
fn update_status_determines_the_outcome() {
    let status = |state: &str, message: &str| {
        let mut snapshot = replicated(1, &["running"]);
        snapshot.service.update_status = Some(UpdateStatus {
            state: UpdateState::from_name(state).unwrap(),
            message: message.to_owned(),
            ..UpdateStatus::default()
        });
        snapshot
    };
    let mut watch = Watch::new("svc");
    assert_eq!(watch.poll(0, &status("completed", "")), None, "status of an earlier update");
    assert_eq!(watch.poll(0, &status("updating", "")), None);
    assert_eq!(watch.poll(0, &status("completed", "")), Some(WaitOutcome::Converged));
    let mut watch = Watch::new("svc");
    let reason = "service update paused: task x failed".into();
    assert_eq!(
        watch.poll(0, &status("paused", "task x failed")),
        Some(WaitOutcome::Failed(reason))
    );
    let mut watch = Watch::new("svc");
    watch.poll(0, &status("rollback_started", "manually requested rollback"));
    let text = piped_output(&watch);
    assert!(
        text.starts_with("rollback: manually requested rollback|overall progress: rolling back")
    );
}

#[test]
fn only_a_requested_rollback_is_a_success() {
    let mut snapshot = replicated(1, &["running"]);
    snapshot.service.update_status =
        Some(UpdateStatus { state: UpdateState::RollbackCompleted, ..UpdateStatus::default() });
    for (mut watch, succeeds) in [(Watch::new("svc"), false), (Watch::for_rollback("svc"), true)] {
        let outcome = [0, 5_000].into_iter().find_map(|now| watch.poll(now, &snapshot)).unwrap();
        assert_eq!(outcome == WaitOutcome::Converged, succeeds, "{outcome:?}");
    }
}

#[test]
fn creation_times_are_compared_numerically() {
    let mut snapshot = replicated(1, &["pending", "pending"]);
    for (task, (created, error)) in
        snapshot.tasks.iter_mut().zip([("00.51Z", "newer"), ("00.5Z", "older")])
    {
        task.slot = 1;
        task.created_at = format!("2026-11-22T10:00:{created}");
        task.status.err = error.into();
    }
    let mut watch = Watch::new("svc");
    watch.poll(0, &snapshot);
    assert!(piped_output(&watch).contains("1/1: newer"), "{}", piped_output(&watch));
}

#[test]
fn a_quiet_wait_reports_each_new_error_once() {
    let mut snapshot = replicated(3, &["error old", "preparing", "pending"]);
    "db".clone_into(&mut snapshot.service.spec.name);
    for task in &mut snapshot.tasks {
        task.id = task.slot.to_string();
    }
    snapshot.tasks[0].desired_state = TaskState::Shutdown;
    snapshot.tasks[2].status.err = "no suitable node".into();
    let (mut quiet, mut verbose) = (Watch::new("db"), Watch::new("db"));
    let mut messages = |now, snapshot: &Responses| {
        assert_eq!((quiet.poll(now, snapshot), verbose.poll(now, snapshot)), (None, None));
        assert_eq!(verbose.take_messages(false), [""; 0], "the progress lines show them");
        quiet.take_messages(true)
    };
    assert_eq!(messages(0, &snapshot), [""; 0]);
    snapshot.tasks[1].status.state = TaskState::Rejected;
    snapshot.tasks[1].status.err = "disk is full".into();
    assert_eq!(messages(200, &snapshot), ["task db.2 was rejected: disk is full"]);
    assert_eq!(messages(2_000, &snapshot), ["task db.3 is pending: no suitable node"]);
    assert_eq!(messages(9_000, &snapshot), [""; 0]);
}

#[test]
fn a_rollback_reports_the_failure_that_caused_it() {
    let mut snapshot = replicated(1, &["running"]);
    "db".clone_into(&mut snapshot.service.spec.name);
    snapshot.failed = replicated(1, &["error bad\x1b"]).tasks.pop();
    snapshot.service.update_status = Some(UpdateStatus {
        state: UpdateState::RollbackStarted,
        message: "update rolled back".to_owned(),
        ..UpdateStatus::default()
    });
    let mut watch = Watch::new("db");
    for expected in [&[r"task db.1 was rejected: bad\u001b"][..], &[]] {
        watch.poll(0, &snapshot);
        assert_eq!(watch.take_messages(false), expected);
    }
}

#[test]
fn a_task_without_a_process_does_not_count_as_running() {
    let mut rebooted = replicated(1, &["running"]);
    rebooted.tasks[0].status.container_status = Some(<_>::default());
    let mut watch = Watch::new("svc");
    assert_eq!([0, 9_000].map(|now| watch.poll(now, &rebooted)), [None, None]);
    assert_eq!(piped_output(&watch), "overall progress: 0 out of 1 tasks");
}
