//! Tests of the rate limit on rebuilds of the route table.

use skep_base::id::ServiceId;
use skep_model::protocol::route::OverlayRoute;

use super::*;
use crate::worker::routes::REBUILD_INTERVAL_MAX;

const OVERLAY: NetworkId = NetworkId::new(2);

/// Adds a service record, and returns whether the worker sent a table.
fn add_service(harness: &mut Harness, n: u16) -> bool {
    let [high, low] = n.to_be_bytes();
    let record = MeshRecord::Service {
        network: OVERLAY,
        service: ServiceId::new(1_000 + u128::from(n)),
        name: format!("service{n}"),
        aliases: Vec::new(),
        vip: Some(Ipv4Addr::new(10, 1, high, low)),
        ports: Vec::new(),
        holds_clients: false,
    };
    sends_table(harness, Input::Mesh(Update { put: vec![record], ..Update::default() }))
}

fn add_task_record(harness: &mut Harness, node: u8) -> bool {
    let record = MeshRecord::Task {
        network: OVERLAY,
        task: TaskId::new(1_000 + u128::from(node)),
        service: ServiceId::new(1_000),
        slot: 1,
        node: NodeId::new(node.into()),
        address: Ipv4Addr::new(10, 2, 0, node),
        serving: true,
        ports: Vec::new(),
        hostname: String::new(),
        fallback: false,
    };
    sends_table(harness, Input::Mesh(Update { put: vec![record], ..Update::default() }))
}

fn sends_table(harness: &mut Harness, input: Input) -> bool {
    let before = harness.generation;
    harness.step(input);
    harness.generation > before
}

fn services_in_table(harness: &Harness) -> usize {
    harness.table.overlays().filter(|it| matches!(it, OverlayRoute::Service { .. })).count()
}

/// A worker that has received 300 services at once, and delays the last of them.
fn after_burst() -> Harness {
    let mut harness = Harness::new();
    (0..300).for_each(|n| _ = add_service(&mut harness, n));
    assert!(services_in_table(&harness) < 300);
    harness
}

fn run_timer(harness: &mut Harness) {
    let deadline = harness.worker.deadline().expect("a delayed rebuild");
    assert!(harness.now < deadline && deadline <= harness.now + REBUILD_INTERVAL_MAX);
    harness.now = deadline;
    harness.step(Input::Tick);
}

#[test]
fn routes_built_for_a_stream_of_services_grow_linearly() {
    let routes_built = |services| {
        let (mut harness, mut routes) = (Harness::new(), 0);
        for n in 0..services {
            harness.now = harness.now + Span::from_millis(5);
            routes += if add_service(&mut harness, n) { harness.table.route_count() } else { 0 };
        }
        routes
    };
    let (small, large) = (routes_built(100), routes_built(400));
    assert!(large <= 4 * small, "{small} routes for 100 services, {large} for 400");
}

#[test]
fn delayed_changes_are_sent_on_a_timer_and_a_later_single_change_at_once() {
    let mut harness = after_burst();
    run_timer(&mut harness);
    assert_eq!((services_in_table(&harness), harness.worker.deadline()), (300, None));
    harness.now = harness.now + Span::from_secs(2);
    assert!(add_service(&mut harness, 300) && add_service(&mut harness, 301));
}

#[test]
fn task_of_another_node_is_routed_at_once() {
    let mut harness = after_burst();
    assert!(!add_task_record(&mut harness, 7), "the record of a local task changes nothing");
    assert!(add_task_record(&mut harness, 8));
    assert_eq!(services_in_table(&harness), 300);
}

#[test]
fn task_waits_for_its_delayed_port_and_enters_the_rotation_at_once() {
    let mut harness = after_burst();
    let mut web = task(1);
    apply_options(&mut web, "port=80");
    let (task, before) = (web.id, harness.generation);
    harness.tasks.insert(task, web);
    harness.assign(false, &[task], Vec::new());
    let finish = |harness: &mut Harness, outcome| {
        assert!(harness.actions_in_progress.remove(&task), "{}", harness.output);
        sends_table(harness, Input::ActionFinished { task, outcome })
    };
    let acknowledge = |harness: &mut Harness| {
        harness.step(Input::RoutesApplied { generation: harness.generation, refused: Vec::new() });
    };
    finish(&mut harness, Outcome::Prepared { check: None });
    acknowledge(&mut harness);
    assert_eq!(harness.generation, before);
    assert!(harness.actions_in_progress.is_empty(), "started before its port was bound");
    run_timer(&mut harness);
    acknowledge(&mut harness);
    assert!(finish(&mut harness, Outcome::Started { pid: 1 }));
    assert_eq!(harness.table.listeners().map(|it| it.backends.len()).collect::<Vec<_>>(), [1]);
}
