//! Property tests: after any sequence of events, a service converges to its spec.

use proptest::prelude::*;

use super::tests::Lab;
use super::{jobs, restart};
use crate::model::service::OnDisconnect;
use crate::model::task::{Task, TaskState};

/// A random event. `task` is an index into the eligible tasks.
#[derive(Clone, Debug)]
enum Event {
    Command(String),
    Is { task: usize, state: &'static str },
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
    let becomes = vec!["drain", "active", "pause", "down", "down", "ready", "unknown", "orphan"];
    prop_oneof![
        2 => service.prop_map(Event::Command),
        4 => command("run"),
        3 => command("stop"),
        3 => command("prepare"),
        3 => (0..12u8).prop_map(|seconds| Event::Command(format!("advance {seconds}"))),
        3 => (0..8usize, states).prop_map(|(task, state)| Event::Is { task, state }),
        1 => (0..8usize, 1..3usize).prop_map(|(task, n)| Event::Adopt { task, n }),
        1 => command("forget"),
        1 => (-90..90i8).prop_map(|seconds| Event::Command(format!("clock {seconds}"))),
        4 => (node, proptest::sample::select(becomes))
            .prop_map(|(node, state)| Event::Command(format!("node {node} {state}"))),
    ]
}

/// A replicated service.
fn slots(more: &'static str) -> BoxedStrategy<String> {
    let text =
        move |(replicas, image)| format!("service replicas={replicas} image=i{image} {more}");
    (0..4u8, 0..3u8).prop_map(text).boxed()
}

/// A job; each command starts a new run.
fn job() -> BoxedStrategy<String> {
    let text = |(at_once, total)| format!("service job={at_once}/{total}");
    (0..3u8, 0..4u8).prop_map(text).boxed()
}

fn happen(lab: &mut Lab, event: Event) {
    match event {
        Event::Command(text) => lab.run(&text),
        Event::Is { task, state } => {
            let live = |task: &Task| {
                let placed = task.status.state >= TaskState::Assigned;
                placed && !task.status.state.is_terminal() && lab.hears(task)
            };
            let live = lab.store.tasks().filter(|task| live(task)).nth(task);
            if let Some(number) = live.map(|task| lab.numbers[&task.id]) {
                lab.run(&format!("is {number} {state}"));
            }
        }
        // Only a task that ran can have been restarted, and its worker must be connected.
        Event::Adopt { task, n } => {
            let ran = |task: &Task| {
                let state = task.status.state;
                let stops = task.spec.on_disconnect == OnDisconnect::Stop;
                let runs = state == TaskState::Running || restart::ended_by_itself(task);
                let held = runs && !task.addresses.is_empty();
                !stops && held && lab.hears(task)
            };
            let ran = lab.store.tasks().filter(|task| ran(task)).nth(task);
            if let Some(number) = ran.map(|task| lab.numbers[&task.id]) {
                lab.run(&format!("adopt {number}{} running", " failed".repeat(n)));
            }
        }
    }
}

/// Heals all faults and checks that the service settles.
fn end(lab: &mut Lab, service: &str) {
    for node in NODES {
        lab.run(&format!("node {node} active"));
        lab.run(&format!("node {node} ready"));
    }
    lab.run(service);
    for _ in 0..20 {
        lab.run("prepare");
        lab.run("stop");
        lab.run("run");
        lab.run("advance 400");
    }
    lab.text.clear();
    lab.run("advance 10000");
    assert_eq!(lab.text, "", "the service has not converged");
    let left = lab.store.tasks().filter(|task| task.desired == TaskState::Remove).count();
    assert_eq!(left, 0, "tasks marked for removal remain");
}

/// Exactly `count` tasks run the newest spec.
fn invariant_the_newest_spec_runs(lab: &Lab, count: usize) {
    let wanted = lab.store.tasks().filter(|task| task.is_wanted());
    let wanted: Vec<_> = wanted
        .map(|task| (task.slot, task.status.state, task.spec.container.image.clone()))
        .collect();
    let runs = |(_, state, image): &(u64, TaskState, String)| {
        *state == TaskState::Running && image == "last"
    };
    assert!(wanted.iter().all(runs) && wanted.len() == count, "{wanted:#?}");
}

/// Task history stays within the limit.
fn invariant_history_is_bounded(lab: &Lab) {
    let mut slots = std::collections::BTreeMap::new();
    for task in lab.store.tasks().filter(|task| !task.is_wanted()) {
        let node = task.node.filter(|_| lab.is_global());
        *slots.entry((task.slot, node)).or_insert(0) += 1;
    }
    assert!(slots.values().all(|ended| *ended <= 2), "history exceeds the limit: {slots:?}");
}

fn lab(service: &str, events: Vec<Event>) -> Lab {
    let mut lab = Lab::new();
    lab.run("level 2");
    lab.run("nodes a b c");
    lab.run(service);
    for event in events {
        happen(&mut lab, event);
    }
    lab
}

fn walk(events: Vec<Event>, replicas: usize, order: &str) {
    let mut lab = lab(&format!("service action=continue delay=3 {order}"), events);
    end(&mut lab, &format!("service replicas={replicas} image=last"));
    invariant_the_newest_spec_runs(&lab, replicas);
    invariant_history_is_bounded(&lab);
}

fn events(service: BoxedStrategy<String>) -> impl Strategy<Value = Vec<Event>> {
    proptest::collection::vec(event(service), 0..50)
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 64,
        failure_persistence: None,
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn stop_first_service_converges(
        events in events(slots("")),
        replicas in 0..4usize,
    ) {
        walk(events, replicas, "");
    }

    #[test]
    fn start_first_service_converges(
        events in events(slots("order=start-first")),
        replicas in 0..4usize,
    ) {
        walk(events, replicas, "order=start-first");
    }

    #[test]
    fn stop_on_disconnect_tasks_never_overlap(
        events in events(slots("disconnect=stop")),
        replicas in 0..4usize,
    ) {
        walk(events, replicas, "disconnect=stop");
    }

    #[test]
    fn a_volume_keeps_one_writer_on_its_node(
        (more, events) in proptest::sample::select(vec![
            "volume=data",
            "volume=data-{{.Task.Slot}} order=start-first",
            "volume=data-{{.Task.Slot}} port=80",
        ]).prop_flat_map(|more| (Just(more), events(slots(more)))),
    ) {
        walk(events, 1, more);
    }

    #[test]
    fn global_service_converges(
        events in events((0..3u8).prop_map(|image| format!("service image=i{image}")).boxed()),
    ) {
        let mut lab = lab("service mode=global action=continue delay=3", events);
        end(&mut lab, "service image=last");
        invariant_the_newest_spec_runs(&lab, NODES.len());
        invariant_history_is_bounded(&lab);
    }

    #[test]
    fn job_runs_to_completion(events in events(job())) {
        let mut lab = lab("service job=2/3 delay=3", events);
        lab.complete = true;
        end(&mut lab, "service job=2/3");
        let service = lab.store.services().next().expect("the service");
        let complete = |task: &&std::sync::Arc<Task>| {
            jobs::is_of_run(task, service) && task.status.state == TaskState::Complete
        };
        let complete: Vec<u64> = lab.store.tasks().filter(complete).map(|task| task.slot).collect();
        assert!(complete.len() >= 3 && (0..3).all(|slot| complete.contains(&slot)));
    }
}
