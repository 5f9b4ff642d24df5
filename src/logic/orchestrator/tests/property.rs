//! Property tests: after any sequence of events, a service converges to its spec.

use proptest::prelude::*;
use skep_model::service::OnDisconnect;
use skep_model::task::{Task, TaskState};

use super::Harness;
use crate::orchestrator::{jobs, restart};

/// A random event. `task` is an index into the eligible tasks.
#[derive(Clone, Debug)]
enum Event {
    Command(String),
    SetState { task: usize, state: &'static str },
    Adopt { task: usize, n: usize },
}

const NODES: [&str; 3] = ["a", "b", "c"];

fn command(text: &str) -> impl Strategy<Value = Event> + use<> {
    let text = text.to_owned();
    Just(Event::Command(text))
}

fn event(service: BoxedStrategy<String>) -> impl Strategy<Value = Event> {
    let states = proptest::sample::select(vec!["complete", "failed", "rejected"]);
    let node = proptest::sample::select(NODES.to_vec());
    let node_changes =
        vec!["drain", "active", "pause", "down", "down", "ready", "unknown", "orphan"];
    prop_oneof![
        2 => service.prop_map(Event::Command),
        4 => command("run"),
        3 => command("stop"),
        3 => command("prepare"),
        3 => (0..12u8).prop_map(|seconds| Event::Command(format!("advance {seconds}"))),
        3 => (0..8usize, states).prop_map(|(task, state)| Event::SetState { task, state }),
        1 => (0..8usize, 1..3usize).prop_map(|(task, n)| Event::Adopt { task, n }),
        1 => command("forget"),
        1 => (-90..90i8).prop_map(|seconds| Event::Command(format!("clock {seconds}"))),
        4 => (node, proptest::sample::select(node_changes))
            .prop_map(|(node, state)| Event::Command(format!("node {node} {state}"))),
    ]
}

/// A replicated service.
fn replicated(options: &'static str) -> BoxedStrategy<String> {
    let text =
        move |(replicas, image)| format!("service replicas={replicas} image=i{image} {options}");
    (0..4u8, 0..3u8).prop_map(text).boxed()
}

/// A job; each command starts a new run.
fn job() -> BoxedStrategy<String> {
    let text = |(concurrent, total)| format!("service job={concurrent}/{total}");
    (0..3u8, 0..4u8).prop_map(text).boxed()
}

fn apply_event(harness: &mut Harness, event: Event) {
    match event {
        Event::Command(text) => harness.run(&text),
        Event::SetState { task, state } => {
            let live = |task: &Task| {
                let placed = task.status.state >= TaskState::Assigned;
                placed && !task.status.state.is_terminal() && harness.is_worker_connected(task)
            };
            let live = harness.store.tasks().filter(|task| live(task)).nth(task);
            if let Some(number) = live.map(|task| harness.numbers[&task.id]) {
                harness.run(&format!("is {number} {state}"));
            }
        }
        // Only a task that ran can have been restarted, and its worker must be connected.
        Event::Adopt { task, n } => {
            let ran = |task: &Task| {
                let state = task.status.state;
                let stops = task.spec.on_disconnect == OnDisconnect::Stop;
                let runs = state == TaskState::Running || restart::exited_on_its_own(task);
                let holds_addresses = runs && !task.addresses.is_empty();
                !stops && holds_addresses && harness.is_worker_connected(task)
            };
            let ran = harness.store.tasks().filter(|task| ran(task)).nth(task);
            if let Some(number) = ran.map(|task| harness.numbers[&task.id]) {
                harness.run(&format!("adopt {number}{} running", " failed".repeat(n)));
            }
        }
    }
}

/// Heals all faults and checks that the service settles.
fn heal_and_converge(harness: &mut Harness, service: &str) {
    for node in NODES {
        harness.run(&format!("node {node} active"));
        harness.run(&format!("node {node} ready"));
    }
    harness.run(service);
    for _ in 0..20 {
        harness.run("prepare");
        harness.run("stop");
        harness.run("run");
        harness.run("advance 400");
    }
    harness.output.clear();
    harness.run("advance 10000");
    assert_eq!(harness.output, "", "the service has not converged");
    let remaining = harness.store.tasks().filter(|task| task.desired == TaskState::Remove).count();
    assert_eq!(remaining, 0, "tasks marked for removal remain");
}

/// Exactly `count` tasks run the newest spec.
fn invariant_the_newest_spec_runs(harness: &Harness, count: usize) {
    let desired = harness.store.tasks().filter(|task| task.should_run());
    let desired: Vec<_> = desired
        .map(|task| (task.slot, task.status.state, task.spec.container.image.clone()))
        .collect();
    let runs = |(_, state, image): &(u64, TaskState, String)| {
        *state == TaskState::Running && image == "last"
    };
    assert!(desired.iter().all(runs) && desired.len() == count, "{desired:#?}");
}

/// Task history stays within the limit.
fn invariant_history_is_bounded(harness: &Harness) {
    let mut history = std::collections::BTreeMap::new();
    for task in harness.store.tasks().filter(|task| !task.should_run()) {
        let node = task.node.filter(|_| harness.is_global());
        *history.entry((task.slot, node)).or_insert(0) += 1;
    }
    assert!(history.values().all(|count| *count <= 2), "history exceeds the limit: {history:?}");
}

fn run_events(service: &str, events: Vec<Event>) -> Harness {
    let mut harness = Harness::new();
    harness.run("nodes a b c");
    harness.run(service);
    for event in events {
        apply_event(&mut harness, event);
    }
    harness
}

fn check_convergence(events: Vec<Event>, replicas: usize, order: &str) {
    let mut harness = run_events(&format!("service action=continue delay=3 {order}"), events);
    heal_and_converge(&mut harness, &format!("service replicas={replicas} image=last"));
    invariant_the_newest_spec_runs(&harness, replicas);
    invariant_history_is_bounded(&harness);
}

fn events(service: BoxedStrategy<String>) -> impl Strategy<Value = Vec<Event>> {
    proptest::collection::vec(event(service), 0..50)
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 64,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn stop_first_service_converges(
        events in events(replicated("")),
        replicas in 0..4usize,
    ) {
        check_convergence(events, replicas, "");
    }

    #[test]
    fn start_first_service_converges(
        events in events(replicated("order=start-first")),
        replicas in 0..4usize,
    ) {
        check_convergence(events, replicas, "order=start-first");
    }

    #[test]
    fn a_single_compose_replica_converges(
        (options, events) in proptest::sample::select(vec![
            "compose=app replicas=1",
            "compose=app replicas=1 order=start-first",
            "compose=app replicas=1 disconnect=stop",
            "compose=app replicas=1 action=pause",
            "compose=app replicas=1 volume=data",
        ]).prop_flat_map(|options| (Just(options), events(replicated(options)))),
    ) {
        check_convergence(events, 1, options);
    }

    #[test]
    fn stop_on_disconnect_tasks_never_overlap(
        events in events(replicated("disconnect=stop")),
        replicas in 0..4usize,
    ) {
        check_convergence(events, replicas, "disconnect=stop");
    }

    #[test]
    fn a_volume_keeps_one_writer_on_its_node(
        (options, events) in proptest::sample::select(vec![
            "volume=data",
            "volume=data-{{.Task.Slot}} order=start-first",
            "volume=data-{{.Task.Slot}} port=80",
        ]).prop_flat_map(|options| (Just(options), events(replicated(options)))),
    ) {
        check_convergence(events, 1, options);
    }

    #[test]
    fn global_service_converges(
        events in events((0..3u8).prop_map(|image| format!("service image=i{image}")).boxed()),
    ) {
        let mut harness = run_events("service mode=global action=continue delay=3", events);
        heal_and_converge(&mut harness, "service image=last");
        invariant_the_newest_spec_runs(&harness, NODES.len());
        invariant_history_is_bounded(&harness);
    }

    #[test]
    fn job_runs_to_completion(events in events(job())) {
        let mut harness = run_events("service job=2/3 delay=3", events);
        harness.auto_complete = true;
        heal_and_converge(&mut harness, "service job=2/3");
        let service = harness.store.services().next().expect("the service");
        let complete = |task: &&std::sync::Arc<Task>| {
            jobs::is_in_current_run(task, service) && task.status.state == TaskState::Complete
        };
        let complete: Vec<u64> = harness.store.tasks().filter(complete).map(|task| task.slot).collect();
        assert!(complete.len() >= 3 && (0..3).all(|slot| complete.contains(&slot)));
    }
}
