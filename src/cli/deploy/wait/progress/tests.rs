//! When a service counts as converged or failed.

use skep_model::engine::service::{ReplicatedService, UpdateStatus};
use skep_model::engine::standby::Standby;
use skep_model::engine::task::RestartPolicy;
use skep_model::engine::task::Task;
use skep_model::node::NodeState;

use super::*;
use crate::tasks::observe;

/// Feeds a written service with one replica the snapshots `SECOND: TASK…`, where a task is
/// `ID=STATE[=ERROR]` and `update=STATE` sets the update status. Returns the outcome after each.
fn outcomes(restart: &str, snapshots: &[&str]) -> Vec<String> {
    let mut service = Service::default();
    service.spec.name = "web".to_owned();
    service.spec.mode.replicated = Some(ReplicatedService { replicas: Some(1) });
    let policy = RestartPolicy { condition: restart.to_owned(), ..RestartPolicy::default() };
    service.spec.task_template.restart_policy = Some(policy);
    let mut progress = Progress::new(Goal::Stable, true, None, &Snapshot::default());
    let mut step = |text: &&str| {
        let (second, tokens) = text.split_once(": ").unwrap();
        let mut snapshot = Snapshot::default();
        for token in tokens.split(' ') {
            let mut parts = token.split('=').map(str::to_owned);
            let (id, state) = (parts.next().unwrap(), parts.next().unwrap());
            let detail = parts.next().unwrap_or_default();
            if id == "update" {
                let state = UpdateState::from_name(&state).unwrap();
                let status = UpdateStatus { state, message: detail, ..UpdateStatus::default() };
                service.update_status = Some(status);
                continue;
            }
            let mut task = Task { id, slot: 1, ..Task::default() };
            (task.status.state, task.status.err) =
                (TaskState::from_name(&state).unwrap(), detail.into());
            snapshot.tasks.push(ObservedTask::new(task, None));
        }
        progress.step(second.parse::<u64>().unwrap() * 1_000, &service, &snapshot);
        match (&progress.failure, progress.converged) {
            (Some(failure), _) => failure.to_string(),
            (None, true) => "converged".to_owned(),
            (None, false) if progress.satisfies(Condition::Healthy) => "healthy".to_owned(),
            (None, false) if progress.satisfies(Condition::Started) => "started".to_owned(),
            (None, false) => "waiting".to_owned(),
        }
    };
    snapshots.iter().map(&mut step).collect()
}

#[test]
fn a_service_converges_or_fails_with_the_cause() {
    let cases: [(&str, &[&str], &[&str]); 10] = [
        (
            "any",
            &["0: update=completed", "15: update=completed"],
            &["waiting", "no node can run the service"],
        ),
        (
            "any",
            &[
                "0: a=preparing",
                "60: a=starting",
                "61: a=running",
                "65: a=running",
                "66: a=running",
            ],
            &["waiting", "started", "healthy", "healthy", "converged"],
        ),
        // A replaced task starts the stable period again.
        (
            "any",
            &["0: a=running", "4: a=failed=boom b=running", "6: b=running", "9: b=running"],
            &["healthy", "healthy", "healthy", "converged"],
        ),
        (
            "any",
            &["0: a=ready", "5: a=failed=boom b=ready", "10: c=ready", "15: c=failed=bang d=ready"],
            &["waiting", "waiting", "waiting", "task web.1 failed: bang (3 attempts)"],
        ),
        (
            "any",
            &["0: a=pending=full", "14: a=pending=full", "15: a=pending=full"],
            &["waiting", "waiting", "task web.1 is pending: full"],
        ),
        (
            "none",
            &["0: a=failed=boom", "1: a=failed=boom"],
            &["waiting", "task web.1 failed: boom"],
        ),
        ("on-failure", &["0: a=complete"], &["converged"]),
        ("any", &["0: a=complete b=ready"], &["waiting"]),
        (
            "any",
            &["0: a=running update=updating", "9: a=running", "10: a=running update=completed"],
            &["healthy", "healthy", "converged"],
        ),
        ("any", &["0: a=running update=rollback_completed=undone"], &["undone"]),
    ];
    for (restart, snapshots, expected) in cases {
        assert_eq!(outcomes(restart, snapshots), expected, "{snapshots:?}");
    }
}

#[test]
fn a_task_on_a_down_node_gets_a_remedy_until_it_has_a_replacement() {
    let mut node = skep_model::engine::node::Node { id: "2".into(), ..<_>::default() };
    (node.status.state, node.description.hostname) = (NodeState::Down, "pi2".into());
    let task = |node: &str| Task {
        slot: 1,
        node_id: node.into(),
        desired_state: TaskState::Running,
        ..Task::default()
    };
    for (tasks, end) in [(vec![task("2")], "drain pi2'"), (vec![task("2"), task("")], "is down")] {
        let tasks = observe(tasks, std::slice::from_ref(&node));
        assert!(tasks[0].status.err.to_string().ends_with(end), "{}", tasks[0].status.err);
    }
}

#[test]
fn an_update_without_new_tasks_fails_with_the_error_of_an_old_one() {
    for (error, failure) in [("", None), ("full", Some("task .1 is running: full"))] {
        let mut task = Task { slot: 1, ..Task::default() };
        (task.status.state, task.status.err) = (TaskState::Running, error.into());
        let snapshot = Snapshot { outdated: vec![task], ..Snapshot::default() };
        let mut progress = Progress::new(Goal::Started, true, None, &snapshot);
        for now in [0, PENDING_TIMEOUT_MILLIS] {
            assert_eq!(progress.failure, None);
            progress.step(now, &Service::default(), &snapshot);
        }
        assert_eq!(progress.failure.map(|problem| problem.to_string()).as_deref(), failure);
    }
}

#[test]
fn a_blocked_task_waits_for_the_failover_of_its_own_data() {
    let mut service = Service::default();
    service.spec.mode.replicated = Some(ReplicatedService { replicas: Some(1) });
    let container = service.spec.task_template.container_spec.insert(Default::default());
    container.mounts.push(Default::default());
    container.mounts[0].source = "data".to_owned();
    let mut task = Task { slot: 1, ..Task::default() };
    (task.status.state, task.status.err) = (TaskState::Pending, "its node is down".into());
    for (volume, fails_at_second) in [("other", 15), ("data", 314)] {
        let failovers = vec![Standby { data: vec![volume.into()], ..Standby::default() }];
        let tasks = vec![ObservedTask::new(task.clone(), None)];
        let snapshot = Snapshot { tasks, failovers, ..Snapshot::default() };
        let mut progress = Progress::new(Goal::Started, true, None, &snapshot);
        let failed = (0..400).find(|second| {
            progress.step(second * 1_000, &service, &snapshot);
            progress.failure.is_some()
        });
        assert_eq!(failed, Some(fails_at_second), "{volume}");
    }
}
