//! Tests of the rebuilt store, and of merges in each order in which nodes can return.

mod data;
mod moved_copies;

use skep_base::id::{NetworkId, SecretId, ServiceId, TaskId};
use skep_model::status::Condition;
use skep_model::status::Hold;
use skep_model::task::{Address, TaskState};
use skep_model::volume::{self, NodeVolume};
use skep_model::volume_copy::{Mismatch, Stamp};
use skep_model::volume_move::{self, Phase, VolumeMove};

use super::*;
use crate::fixture;
use crate::restore_state::latest_restore;
use crate::volume_record::VolumeRecord;

const NOW: Wall = Wall(Span::from_secs(5_000).0);
const WEB: ServiceId = ServiceId::new(1);

fn resource(id: u128, kind: &str, name: &str, payload: Vec<u8>) -> Object {
    let (id, meta, labels) = (ResourceId::new(id), Meta::default(), Labels::new());
    let (kind, name) = (kind.to_owned(), name.to_owned());
    Object::Resource(Box::new(Resource { id, meta, kind, name, labels, payload }))
}

/// A running task of `web`, which writes to the volume `data` and has the address 10.0.0.5.
fn task(id: u128, node: u128) -> Task {
    let mut task = fixture::task(id, 1);
    (task.node, task.spec_version) = (Some(NodeId::new(node)), 7);
    task.status.state = TaskState::Running;
    task.spec.container.mounts.push(fixture::volume("data", &[]));
    task.addresses.push(Address { network: NetworkId::new(1), address: [10, 0, 0, 5].into() });
    task
}

/// Restores, on node 9, a backup in which node 1 is the manager and node 2 runs task 10.
fn restored(extra: Vec<Object>) -> Store {
    let mut service = Service { spec_version: 7, ..fixture::service(1, "web") };
    service.spec.task = task(10, 2).spec;
    let mut manager = fixture::node(1);
    (manager.spec.role, manager.manager) = (Role::Manager, Some("10.1.0.1:2377".to_owned()));
    let mut objects = vec![
        Object::Cluster(Box::new(fixture::cluster(5))),
        Object::Network(Box::new(fixture::network(1, "back", 24))),
        Object::Service(Box::new(service)),
        Object::Task(Box::new(task(10, 2))),
        claimed(1, "data", &[]),
    ];
    let nodes = [manager, fixture::node(2), fixture::node(3)];
    objects.extend(nodes.map(|it| Object::Node(Box::new(it))));
    let mut store = fixture::store(objects);
    apply(&mut store, extra, NOW);
    let mut restorer = fixture::node(9);
    restorer.spec.role = Role::Manager;
    rebuild(&mut store, &fixture::cluster(5), restorer, NOW).unwrap();
    store
}

/// Merges a node that runs `tasks`, and has the volume if it runs any.
fn reconnect(store: &mut Store, id: u128, tasks: Vec<Task>) {
    let volumes =
        tasks.first().map(|_| NodeVolume { name: "data".into(), local: true, ..<_>::default() });
    reconnect_with(store, id, tasks, volumes);
}

fn reconnect_with(store: &mut Store, id: u128, tasks: Vec<Task>, volume: Option<NodeVolume>) {
    let (binds, volumes) = volume.into_iter().partition(|it| it.name.is_bind());
    let node = ReturningNode {
        id: NodeId::new(id),
        address: format!("10.1.0.{id}:2377"),
        description: NodeDescription { binds, volumes: Some(volumes), ..<_>::default() },
        state: Some(LocalState { tasks, ..LocalState::default() }),
        fence: Fence::default(),
    };
    let objects = merge(store, &node, u64::MAX, FEATURE_LEVEL, NOW);
    apply(store, objects, NOW);
}

/// The resource of a volume that `web` claims on node 2.
fn claimed(id: u128, name: &str, released: &[u128]) -> Object {
    let mut record = VolumeRecord::default();
    record.claim("web", &fixture::node(2), None);
    released.iter().for_each(|id| record.release(NodeId::new(*id)));
    resource(id, volume::RESOURCE_KIND, name, record.encode().unwrap())
}

fn active(store: &Store) -> Vec<TaskId> {
    store.tasks().filter(|it| it.is_active()).map(|it| it.id).collect()
}

fn hold(store: &Store) -> Option<Hold> {
    store.service(WEB).unwrap().hold().cloned()
}

fn volume_move(phase: Phase) -> Object {
    let unfinished = VolumeMove {
        id: 4,
        volumes: vec!["data".into()],
        services: Vec::new(),
        from: NodeId::new(3),
        from_name: String::new(),
        to: NodeId::new(2),
        to_name: String::new(),
        phase,
        error: Problem::default(),
    };
    resource(2, volume_move::RESOURCE_KIND, "4", unfinished.encode().unwrap())
}

#[test]
fn a_restore_demotes_the_managers_and_fails_unfinished_moves() {
    let kind = volume_move::RESOURCE_KIND;
    let store = restored(vec![volume_move(Phase::Published)]);
    let stored = VolumeMove::decode(&store.resource_named(kind, "4").unwrap().payload).unwrap();
    assert_eq!(stored.phase, Phase::Failed);
    assert_eq!(store.cluster().unwrap().epoch, 5_001);
    assert_eq!(store.node(NodeId::new(1)).unwrap().spec.role, Role::Worker);
    assert_eq!(missing_managers(&store)[0].address, "10.1.0.1:2377");
    let needs = [1, 2, 8, 9].map(|id| needs_merge(&store, NodeId::new(id)));
    assert_eq!(needs, [true, true, true, false]);
}

#[test]
fn the_claim_follows_a_moved_volume_whichever_node_returns_first() {
    for order in [[2, 3], [3, 2]] {
        let mut store = restored(Vec::new());
        for node in order {
            reconnect(&mut store, node, if node == 3 { vec![task(11, 3)] } else { Vec::new() });
        }
        assert_eq!(active(&store), [TaskId::new(11)], "{order:?}");
        assert_eq!(store.volume(&"data".into()).claims[0].node, NodeId::new(3), "{order:?}");
        assert_eq!(hold(&store), None, "{order:?}");
    }
}

/// A task on node 3 of a service that the backup lacks, which writes to the volume `name`.
fn unknown_task(name: &str, waits: Option<Mismatch>) -> Task {
    let service_name = skep_model::name::Name::new("new").unwrap();
    let service = ServiceId::new(2);
    let mut task = Task { service, service_name, addresses: Vec::new(), ..task(12, 3) };
    task.spec.container.mounts = vec![fixture::volume(name, &[])];
    if let Some(mismatch) = waits {
        task.status.set_condition(Condition::AwaitsData { name: name.into(), mismatch });
        task.status.err = mismatch.explain(&name.into(), "three");
    }
    task
}

#[test]
fn a_node_keeps_checking_data_whose_claim_the_backup_lacks() {
    let stamp = Stamp { id: 7, generation: 2 };
    let volume = NodeVolume { name: "new".into(), local: true, stamp, ..<_>::default() };
    for (waits, volume) in [
        (Some(Mismatch::Missing), None),
        (Some(Mismatch::Outdated), Some(volume.clone())),
        (None, Some(volume)),
    ] {
        let (mut store, found) = (restored(Vec::new()), volume.as_ref().map(|it| it.stamp));
        reconnect_with(&mut store, 3, vec![unknown_task("new", waits)], volume);
        let record = store.volume(&"new".into());
        assert!(record.is_claimed_on(NodeId::new(3)), "{waits:?}");
        let claimed = record.copies[&NodeId::new(3)];
        assert_eq!(claimed.check(found, &[]).err(), waits);
        assert_eq!(claimed.check(None, &[]), Err(Mismatch::Missing));
    }
}

#[test]
fn a_waiting_task_is_stopped_if_another_node_has_the_claim() {
    let mut store = restored(Vec::new());
    reconnect_with(&mut store, 3, vec![unknown_task("data", Some(Mismatch::Missing))], None);
    assert_eq!(active(&store), [TaskId::new(10)]);
    assert!(!store.volume(&"data".into()).is_claimed_on(NodeId::new(3)));
}

#[test]
fn the_source_of_an_unpublished_move_keeps_its_copy() {
    for (phase, is_released) in [(Phase::Committed, false), (Phase::Published, true)] {
        let store = restored(vec![volume_move(phase), claimed(1, "data", &[3])]);
        assert_eq!(
            store.volume(&"data".into()).is_released(NodeId::new(3)),
            is_released,
            "{phase:?}"
        );
    }
}

#[test]
fn a_volume_that_is_gone_is_marked_and_reported_whatever_else_holds_the_service() {
    for order in [[2, 3], [3, 2]] {
        let mut store = restored(Vec::new());
        let mut updated = Task { slot: 2, addresses: Vec::new(), ..task(11, 3) };
        updated.spec.container.mounts.clear();
        for node in order {
            reconnect(&mut store, node, if node == 3 { vec![updated.clone()] } else { Vec::new() });
        }
        let record = store.volume(&"data".into());
        assert!(record.is_missing(&record.claims[0]), "{order:?}");
        let reason = status(&store).unwrap().held.remove(0).reason;
        assert!(reason.to_string().starts_with(&Hold::Changed.to_string()), "{reason}");
        assert!(reason.to_string().contains("; volume \"data\" is no longer on"), "{reason}");
    }
}

#[test]
fn a_late_node_is_held_whichever_replacement_has_taken_its_address() {
    let mut updated = task(11, 2);
    updated.spec.container.env.push("V=2".to_owned());
    updated.addresses[0].address = [10, 0, 0, 6].into();
    for (node, is_kept) in [(None, true), (Some(NodeId::new(9)), false)] {
        let mut store = restored(Vec::new());
        let mut other = Task { node, addresses: updated.addresses.clone(), ..task(12, 9) };
        other.status.state = if is_kept { TaskState::Pending } else { TaskState::Running };
        apply(&mut store, vec![Object::Task(Box::new(other))], NOW);
        reconnect(&mut store, 2, vec![updated.clone()]);
        assert_eq!(active(&store).contains(&updated.id), is_kept);
        assert!(hold(&store).is_some(), "{node:?}");
    }
}

#[test]
fn a_task_of_another_slot_is_not_a_writer_of_the_volume() {
    let slot = |id, node, slot| {
        let mut task = Task { slot, addresses: Vec::new(), ..task(id, node) };
        task.spec.container.mounts = vec![fixture::volume("db{{.Task.Slot}}", &[])];
        task
    };
    let mut service = Service { spec_version: 7, ..fixture::service(1, "web") };
    service.spec.task = slot(10, 2, 2).spec;
    service.spec.mode = skep_model::service::Mode::Replicated { replicas: 2 };
    let other_slot = Object::Task(Box::new(slot(10, 2, 2)));
    let mut store =
        restored(vec![Object::Service(Box::new(service)), other_slot, claimed(3, "db1", &[])]);
    reconnect(&mut store, 2, vec![slot(10, 2, 2)]);
    reconnect(&mut store, 3, vec![slot(11, 3, 1)]);
    assert_eq!((store.volume(&"db1".into()).claims[0].node, hold(&store)), (NodeId::new(3), None));
}

#[test]
fn a_task_that_was_unassigned_in_the_backup_keeps_running() {
    let mut pending = Task { node: None, ..task(10, 2) };
    pending.status.state = TaskState::Pending;
    let mut store = restored(vec![Object::Task(Box::new(pending))]);
    reconnect(&mut store, 2, vec![task(10, 2)]);
    let stored = store.task(TaskId::new(10)).unwrap();
    assert_eq!((stored.node, stored.status.state), (Some(NodeId::new(2)), TaskState::Running));
    assert_eq!((hold(&store), status(&store).unwrap().stopped), (None, Vec::new()));
    reconnect(&mut store, 3, vec![task(10, 3)]);
    assert!(status(&store).unwrap().stopped[0].contains("assigned to another node"));
}

#[test]
fn a_service_with_a_new_task_on_a_drained_node_is_held() {
    let mut drained = fixture::node(3);
    drained.spec.availability = Availability::Drain;
    let mut store = restored(vec![Object::Node(Box::new(drained))]);
    reconnect(&mut store, 3, vec![task(11, 3)]);
    assert_eq!(active(&store), [TaskId::new(11)]);
    let reason = status(&store).unwrap().held.remove(0).reason;
    assert!(reason.to_string().ends_with("which is drained: activate that node first"), "{reason}");
}

#[test]
fn a_stateful_service_whose_address_was_reused_is_held_whichever_node_returns_first() {
    let service_name = skep_model::name::Name::new("other").unwrap();
    let other = Task { service: ServiceId::new(2), service_name, ..task(12, 3) };
    let mut stopped = Task { desired: TaskState::Shutdown, ..task(10, 2) };
    stopped.status.state = TaskState::Shutdown;
    for order in [[2, 3], [3, 2]] {
        let mut store = restored(Vec::new());
        for node in order {
            reconnect(&mut store, node, vec![if node == 3 { &other } else { &stopped }.clone()]);
        }
        assert_eq!(active(&store), [TaskId::new(12)], "{order:?}");
        assert!(hold(&store).is_some(), "{order:?}");
    }
}

#[test]
fn a_stateful_service_is_held_if_its_task_was_stopped_but_not_if_it_was_replaced() {
    let stopped = Task { desired: TaskState::Shutdown, ..task(10, 2) };
    for (successor, is_held) in [(None, true), (Some(task(11, 2)), false)] {
        let mut store = restored(Vec::new());
        reconnect(&mut store, 2, [stopped.clone()].into_iter().chain(successor).collect());
        assert_eq!((hold(&store).is_some(), active(&store).is_empty()), (is_held, is_held));
    }
}

#[test]
fn a_task_keeps_its_address_while_it_is_stopping() {
    for (state, addresses) in [(TaskState::Running, 1), (TaskState::Shutdown, 0)] {
        let mut reported = Task { desired: TaskState::Shutdown, ..task(10, 2) };
        reported.status.state = state;
        let mut store = restored(Vec::new());
        reconnect(&mut store, 2, vec![reported]);
        let stored = store.task(TaskId::new(10)).unwrap();
        assert_eq!((stored.desired, stored.status.state), (TaskState::Shutdown, state));
        assert_eq!(stored.addresses.len(), addresses);
    }
}

#[test]
fn a_task_that_must_not_run_twice_is_not_kept_beside_a_confirmed_one() {
    use skep_model::service::OnDisconnect::{Keep, Stop};
    for (on_disconnect, is_confirmed, is_kept) in
        [(Stop, false, true), (Stop, true, false), (Keep, true, true)]
    {
        // The definition is older than the restore, so it does not supersede the task by itself.
        let mut service = Service { spec_version: 1, ..fixture::service(1, "web") };
        service.spec.task = task(10, 2).spec;
        let mut store = restored(vec![Object::Service(Box::new(service))]);
        if is_confirmed {
            reconnect(&mut store, 2, vec![task(10, 2)]);
        }
        let mut late = Task { addresses: Vec::new(), ..task(11, 3) };
        late.spec.container.mounts.clear();
        late.spec.on_disconnect = on_disconnect;
        reconnect(&mut store, 3, vec![late]);
        assert_eq!(active(&store).contains(&TaskId::new(11)), is_kept, "{on_disconnect:?}");
    }
}

#[test]
fn a_late_stateless_task_does_not_hold_a_service_that_was_deployed_again() {
    let mut store = restored(Vec::new());
    reconnect(&mut store, 2, vec![task(10, 2)]);
    let mut deployed = Service::clone(store.service(WEB).unwrap());
    deployed.spec_version = store.index() + 1;
    apply(&mut store, vec![Object::Service(Box::new(deployed))], NOW);
    let mut late = Task { addresses: Vec::new(), ..task(11, 3) };
    late.spec.container.mounts.clear();
    reconnect(&mut store, 3, vec![late]);
    assert_eq!((active(&store), hold(&store)), (vec![TaskId::new(10)], None));
}

#[test]
fn a_reported_task_supersedes_one_that_waits_for_its_node() {
    let mut waiting = Task { slot: 0, addresses: Vec::new(), ..task(20, 3) };
    waiting.status.state = TaskState::Pending;
    let mut store = restored(vec![Object::Task(Box::new(waiting))]);
    reconnect(&mut store, 3, vec![Task { slot: 0, addresses: Vec::new(), ..task(21, 3) }]);
    let active = active(&store);
    assert!(active.contains(&TaskId::new(21)) && !active.contains(&TaskId::new(20)), "{active:?}");
}

#[test]
fn a_reported_task_does_not_wait_for_the_clock_of_an_earlier_leader() {
    let mut store = restored(Vec::new());
    let not_before = Some(Wall(NOW.0 + 86_400_000_000));
    reconnect(&mut store, 2, vec![Task { desired: TaskState::Ready, not_before, ..task(11, 2) }]);
    assert_eq!(store.task(TaskId::new(11)).unwrap().not_before, None);
}

#[test]
fn a_task_with_the_address_of_a_confirmed_task_is_not_kept() {
    let mut store = restored(Vec::new());
    reconnect(&mut store, 2, vec![task(10, 2)]);
    reconnect(&mut store, 3, vec![task(11, 3)]);
    assert_eq!(active(&store), [TaskId::new(10)]);
    assert!(status(&store).unwrap().stopped[0].ends_with("its address 10.0.0.5 is in use"));
    // A node reports its tasks only once.
    reconnect(&mut store, 3, vec![Task { addresses: Vec::new(), ..task(12, 3) }]);
    assert_eq!(active(&store), [TaskId::new(10)]);
}

#[test]
fn a_reported_spec_gives_access_to_no_secret() {
    let mut store = restored(Vec::new());
    let mut updated = task(11, 2);
    updated.spec.container.secrets.push(fixture::secret_ref(1));
    let created = Task {
        id: TaskId::new(12),
        service: ServiceId::new(2),
        service_name: skep_model::name::Name::new("other").unwrap(),
        addresses: Vec::new(),
        ..updated.clone()
    };
    reconnect(&mut store, 2, vec![updated, created]);
    assert_eq!(active(&store), [11, 12].map(TaskId::new));
    assert_eq!(hold(&store), Some(Hold::Changed));
    assert!(store.service(WEB).unwrap().spec.task.container.secrets.is_empty());
    for task in store.tasks().filter(|it| it.is_active()) {
        assert_eq!(task.spec.container.secrets[0].id, SecretId::new(1));
        assert!(authorized_spec(&store, task).is_none_or(|spec| spec.secrets.is_empty()));
    }
}

fn copy(name: &str, id: u64, generation: u64) -> NodeVolume {
    let stamp = Stamp { id, generation };
    NodeVolume { name: name.into(), local: true, stamp, ..<_>::default() }
}

/// Restores a backup in which copy 7 of `data`, on node 2, has generation 2.
fn restored_with_copy(service: &str, provisional: Option<TaskId>) -> Store {
    let mut record = VolumeRecord::default();
    record.claim(service, &fixture::node(2), provisional);
    record.issue_generation(NodeId::new(2), Stamp { id: 7, generation: 1 });
    restored(vec![resource(1, volume::RESOURCE_KIND, "data", record.encode().unwrap())])
}

#[test]
fn a_moved_claim_records_the_new_copy() {
    let mut store = restored(Vec::new());
    reconnect_with(&mut store, 3, vec![task(11, 3)], Some(copy("data", 8, 0)));
    assert_eq!(
        store.volume(&"data".into()).copies.get(&NodeId::new(3)).map(|it| it.stamp.id),
        Some(8)
    );
}

#[test]
fn a_copy_without_a_generation_does_not_release_the_claimed_one() {
    for (generation, is_released) in [(0, false), (3, true)] {
        let mut store = restored_with_copy("web", None);
        reconnect_with(&mut store, 3, vec![task(11, 3)], Some(copy("data", 8, generation)));
        assert_eq!(store.volume(&"data".into()).released.contains(&NodeId::new(2)), is_released);
        reconnect_with(&mut store, 2, Vec::new(), Some(copy("data", 7, 1)));
        let (record, node) = (store.volume(&"data".into()), store.node(NodeId::new(3)).unwrap());
        let problem =
            copy_problem(&"data".into(), &record, node, store.nodes().map(AsRef::as_ref), false);
        assert_eq!(problem.is_none(), is_released, "{problem:?}");
    }
}

#[test]
fn a_merge_does_not_claim_a_remote_volume() {
    let (mut store, nfs) = (restored(Vec::new()), NodeVolume { local: false, ..copy("new", 0, 0) });
    reconnect_with(&mut store, 3, vec![unknown_task("new", None)], Some(nfs));
    assert!(store.volume(&"new".into()).claims.is_empty());
}

#[test]
fn a_task_on_an_older_copy_is_stopped_and_does_not_take_the_claim() {
    let mut store = restored_with_copy("web", None);
    let stale = Task { addresses: Vec::new(), ..task(11, 3) };
    reconnect_with(&mut store, 3, vec![stale], Some(copy("data", 8, 1)));
    assert!(store.volume(&"data".into()).is_claimed_on(NodeId::new(2)));
    assert_eq!(active(&store), [TaskId::new(10)]);
}

#[test]
fn a_copy_from_the_lost_history_is_not_outranked_by_later_generations() {
    let has_problem = |returning: &[(u128, u64)]| {
        // Since the restore, the store has raised the generation on node 2 from 2 to 9.
        let mut record = restored_with_copy("web", None).volume(&"data".into());
        record.observe_generation(8);
        record.release(NodeId::new(3));
        record.issue_generation(NodeId::new(2), Stamp { id: 7, generation: 2 });
        let payload = record.encode().unwrap();
        let mut store = restored(vec![resource(1, volume::RESOURCE_KIND, "data", payload)]);
        for (node, generation) in returning {
            reconnect_with(&mut store, *node, Vec::new(), Some(copy("data", 7, *generation)));
        }
        let mut node = Node::clone(store.node(NodeId::new(2)).unwrap());
        node.description.feature_level = Some(FEATURE_LEVEL);
        let nodes = store.nodes().map(AsRef::as_ref);
        copy_problem(&"data".into(), &store.volume(&"data".into()), &node, nodes, false).is_some()
    };
    assert!(has_problem(&[(2, 9), (3, 5)]));
    assert!(!has_problem(&[(2, 10), (3, 5)]), "the lost history had moved on to node 2");
    assert!(!has_problem(&[(3, 5), (2, 10)]), "the order of the nodes does not matter");
}

#[test]
fn a_removed_service_keeps_its_claim_on_a_lost_copy() {
    let mut store = restored_with_copy("removed", None);
    reconnect(&mut store, 2, Vec::new());
    let record = store.volume(&"data".into());
    assert!(record.claims.first().is_some_and(|claim| record.is_missing(claim)));
}

#[test]
fn a_volume_that_its_task_has_yet_to_create_is_not_missing() {
    let mut store = restored_with_copy("web", Some(TaskId::new(10)));
    let mut preparing = task(10, 2);
    preparing.status.state = TaskState::Preparing;
    reconnect_with(&mut store, 2, vec![preparing], None);
    assert!(store.volume(&"data".into()).released.is_empty());
}

#[test]
fn a_merge_neither_starts_a_prepared_task_nor_revives_a_stopped_one() {
    use TaskState::{Pending, Ready, Running, Shutdown};
    for (stored, reported, expected) in [(Running, Ready, Ready), (Shutdown, Running, Shutdown)] {
        let mut pending = Task { node: None, desired: stored, ..task(10, 2) };
        pending.status.state = Pending;
        let mut store = restored(vec![Object::Task(Box::new(pending))]);
        reconnect(&mut store, 2, vec![Task { desired: reported, ..task(10, 2) }]);
        assert_eq!(store.task(TaskId::new(10)).unwrap().desired, expected);
    }
}

#[test]
fn a_waiting_service_is_held_if_an_unclaimed_copy_may_be_newest() {
    for is_move_source in [true, false] {
        let mut record = restored_with_copy("web", None).volume(&"data".into());
        if is_move_source {
            record.issue_generation(NodeId::new(3), Stamp { id: 8, generation: 1 });
        }
        let payload = record.encode().unwrap();
        let mut store = restored(vec![resource(1, volume::RESOURCE_KIND, "data", payload)]);
        let mut service = Service::clone(store.service(WEB).unwrap());
        service.spec_version = 2;
        apply(&mut store, vec![Object::Service(Box::new(service))], NOW);
        reconnect_with(&mut store, 3, Vec::new(), Some(copy("data", 8, 2)));
        assert!(hold(&store).is_some(), "{is_move_source}");
    }
}

#[test]
fn a_task_on_an_outranked_copy_does_not_end_the_hold() {
    let mut store = restored_with_copy("web", None);
    reconnect_with(&mut store, 3, Vec::new(), Some(copy("data", 8, 5)));
    reconnect_with(&mut store, 2, vec![task(11, 2)], Some(copy("data", 7, 2)));
    assert!(hold(&store).is_some());
}

fn report_copy(store: &mut Store, node: u128, id: u64, holder: u128, promotion: Option<u64>) {
    let (name, holder) = (DataName::new("/srv"), NodeId::new(holder));
    let data = [(name.clone(), Stamp::default()), ("data".into(), Stamp { id: 5, generation: 2 })];
    let copy =
        ReportedCopy { id, data: data.into(), name, holder, promotion, has_kept_history: false };
    let node = ReturningNode {
        id: NodeId::new(node),
        address: String::new(),
        description: NodeDescription::default(),
        state: Some(LocalState { standby_copies: vec![copy], ..LocalState::default() }),
        fence: Fence::default(),
    };
    let objects = merge(store, &node, u64::MAX, FEATURE_LEVEL, NOW);
    apply(store, objects, NOW);
}

#[test]
fn the_claims_follow_a_standby_that_has_taken_over_since_the_backup() {
    for (case, node, holder, promotion, claimed_on, standby) in [
        ("a standby was added", 3, 2, None, [2, 2], Some(3)),
        ("it was promoted, and has lost the volume", 3, 2, Some(901), [3, 2], Some(2)),
        ("the old holder became the standby", 2, 3, None, [3, 3], Some(2)),
        ("the same, and the new one was removed", 2, 7, None, [7, 7], Some(2)),
        ("the old holder was promoted again", 2, 3, Some(901), [2, 2], Some(3)),
        ("the backup is newer than the promotion", 3, 2, Some(1), [2, 2], None),
    ] {
        let mut store = restored(vec![claimed(2, "/srv/db", &[])]);
        report_copy(&mut store, node, 900, holder, promotion);
        let claims = ["/srv/db", "data"].map(|it| store.volume(&it.into()).claims[0].node.0.0);
        let found = store.standbys().iter().find(|it| it.is_unconfirmed).map(|it| it.node.0.0);
        assert_eq!((claims, found), (claimed_on, standby), "{case}");
        assert!(claims == [2, 2] || hold(&store).is_some(), "{case}");
    }
}

#[test]
fn a_standby_fails_over_only_from_a_holder_that_has_reconnected() {
    let mut store = restored(vec![claimed(2, "/srv/db", &[])]);
    report_copy(&mut store, 3, 900, 2, None);
    let mut record = store.standbys().remove(0);
    record.copied.freshness = skep_model::standby::Freshness::Current;
    let is_refused = |store: &Store| {
        let problem = crate::data::standby::plan::Plan::of(&Catalog::new(store, None), &record)
            .failover_problem(&record);
        problem
            .is_some_and(|it| it.cause.contains("has not reconnected since the swarm was restored"))
    };
    assert!(is_refused(&store));
    reconnect(&mut store, 2, Vec::new());
    assert!(!is_refused(&store));
}

#[test]
fn a_reported_copy_replaces_only_an_earlier_standby_of_its_node() {
    let mut first = restored(Vec::new());
    report_copy(&mut first, 3, 900, 2, None);
    let mut known = first.standbys().remove(0);
    known.is_unconfirmed = false;
    let known = resource(7, skep_model::standby::RESOURCE_KIND, "900", known.encode().unwrap());
    for (node, id, promotion, expected) in [
        (3, 900, None, &[(900, "behind", false)][..]),
        (3, 800, None, &[(900, "behind", false)]),
        (2, 900, None, &[(900, "behind", false)]),
        (3, 950, None, &[(900, "removing", false), (950, "behind", true)]),
        (3, 900, Some(901), &[(900, "removing", false), (901, "incomplete", true)]),
    ] {
        let mut store = restored(vec![known.clone()]);
        report_copy(&mut store, node, id, 2, promotion);
        let found =
            store.standbys().into_iter().map(|it| (it.id, it.state().as_str(), it.is_unconfirmed));
        assert_eq!(Vec::from_iter(found), expected, "node {node} with copy {id}");
    }
}

#[test]
fn a_copy_whose_standby_was_removed_before_the_backup_changes_nothing() {
    let mut store = restored(vec![claimed(2, "/srv/db", &[])]);
    report_copy(&mut store, 3, 1, 1, None);
    assert!(
        store.standbys().is_empty()
            && store.volume(&"/srv/db".into()).is_claimed_on(NodeId::new(2))
    );
}

#[test]
fn a_returning_task_does_not_take_back_a_bind_source_that_was_promoted_after_the_restore() {
    use skep_model::service::{Mount, MountKind};
    for (is_after_restore, holder) in [(false, 3), (true, 2)] {
        let (mut store, mut other) =
            (restored(vec![claimed(2, "/srv", &[])]), restored(Vec::new()));
        let epoch = if is_after_restore { store.cluster().unwrap().epoch } else { 1 };
        let id = (epoch << volume_move::EPOCH_SHIFT) + 900;
        report_copy(&mut other, 3, id, 2, None);
        let payload = other.standbys()[0].encode().unwrap();
        let standby = resource(7, skep_model::standby::RESOURCE_KIND, &id.to_string(), payload);
        let (source, propagation) = ("/srv".to_owned(), <_>::default());
        let kind = MountKind::Bind { source, propagation, non_recursive: false };
        let (mut service, mut old) = (Service::clone(store.service(WEB).unwrap()), task(11, 3));
        old.spec.container.mounts = vec![Mount::new("/d".to_owned(), false, kind)];
        service.spec.deployment.data.binds = vec!["/srv".into()];
        apply(&mut store, vec![standby, Object::Service(Box::new(service))], NOW);
        reconnect(&mut store, 3, vec![old]);
        assert!(store.volume(&"/srv".into()).is_claimed_on(NodeId::new(holder)));
        assert_eq!(active(&store).contains(&TaskId::new(11)), !is_after_restore);
    }
}

#[test]
fn no_scheduled_run_is_made_up() {
    let mut job = Service { job: Some(<_>::default()), ..fixture::service(2, "job") };
    job.spec.schedule = fixture::schedule("@hourly");
    let store = restored(vec![Object::Service(Box::new(job))]);
    let next = store.service(ServiceId::new(2)).unwrap().next_run();
    assert_eq!(next, Some(Wall(Span::from_secs(7_200).0)));
}

/// The last run of a job on node 2, which has ended.
fn last_run(service: u128, image: &str) -> Task {
    let mut run = Task { service: ServiceId::new(service), job_iteration: 3, ..task(11, 2) };
    (run.desired, run.status.state) = (TaskState::Complete, TaskState::Complete);
    image.clone_into(&mut run.spec.container.image);
    run
}

#[test]
fn a_scheduled_job_with_data_is_held_unless_its_last_run_had_the_same_definition() {
    for (runs, is_held) in
        [(vec![last_run(1, "old")], false), (vec![last_run(1, "new")], true), (vec![], true)]
    {
        let mut job = Service { job: Some(<_>::default()), ..fixture::service(1, "web") };
        job.spec.mode = skep_model::service::Mode::ReplicatedJob { max_concurrent: 1, total: 1 };
        (job.spec.schedule, job.spec.task) =
            (fixture::schedule("@hourly"), last_run(1, "old").spec);
        let ended =
            Task { id: TaskId::new(10), desired: TaskState::Shutdown, ..last_run(1, "old") };
        let mut store =
            restored(vec![Object::Service(Box::new(job)), Object::Task(Box::new(ended))]);
        reconnect(&mut store, 3, Vec::new());
        assert_eq!(hold(&store), None, "node 3 has no data");
        let volume = NodeVolume { name: "data".into(), local: true, ..<_>::default() };
        reconnect_with(&mut store, 2, runs, Some(volume));
        assert_eq!(hold(&store).is_some(), is_held);
    }
}

#[test]
fn an_idle_job_that_the_backup_lacks_is_reported() {
    let mut store = restored(Vec::new());
    let run =
        Task { service_name: skep_model::name::Name::new("new").unwrap(), ..last_run(2, "new") };
    reconnect(&mut store, 2, vec![run.clone(), Task { id: TaskId::new(12), ..run }]);
    let stopped = latest_restore(&store).unwrap().stopped;
    assert!(matches!(&stopped[..], [text] if text.contains("deploy it again")), "{stopped:?}");
}
