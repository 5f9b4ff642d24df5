//! Tests that cover volumes and bind sources alike, and what the user does before a node returns.

use skep_model::object::ObjectId;
use skep_model::service::{Mount, MountKind};

use super::*;

pub(super) const NAMES: [&str; 2] = ["db", "/srv/db"];

/// A running task of `web` that writes to this volume or bind source.
fn writer(id: u128, node: u128, name: &str) -> Task {
    let kind = MountKind::Bind {
        source: name.to_owned(),
        propagation: <_>::default(),
        non_recursive: false,
    };
    let bind = DataName::new(name).is_bind().then(|| Mount::new("/d".to_owned(), false, kind));
    let mut task = Task { addresses: Vec::new(), ..task(id, node) };
    task.spec.container.mounts = vec![bind.unwrap_or_else(|| fixture::volume(name, &[]))];
    task
}

/// Restores a backup in which task 10 writes to generation 2 of the data, on node 2.
pub(super) fn restored_with(name: &str) -> Store {
    let mut service = Service { spec_version: 7, ..fixture::service(1, "web") };
    service.spec.task = writer(10, 2, name).spec;
    service.spec.deployment.data.binds = vec![NAMES[1].into()];
    let mut record = VolumeRecord::default();
    record.claim("web", &fixture::node(2), None);
    record.require_copy(NodeId::new(2), Stamp { id: 7, generation: 2 }, 2);
    record.set_written(DataName::new(name).is_bind());
    restored(vec![
        Object::Service(Box::new(service)),
        Object::Task(Box::new(writer(10, 2, name))),
        resource(2, volume::RESOURCE_KIND, name, record.encode().unwrap()),
    ])
}

#[test]
fn only_a_bind_source_that_is_known_to_be_older_is_set_aside() {
    for (generation, holder, is_set_aside) in [(1, 2, false), (2, 3, false), (3, 3, true)] {
        let (name, mut store) = (NAMES[1], restored_with(NAMES[1]));
        reconnect_with(&mut store, 3, vec![writer(11, 3, name)], Some(copy(name, 8, generation)));
        let record = store.volume(&name.into());
        assert!(record.is_claimed_on(NodeId::new(holder)), "{generation}");
        assert_eq!(record.superseded.contains(&NodeId::new(2)), is_set_aside, "{generation}");
    }
}

#[test]
fn the_status_lists_a_service_whose_data_was_on_a_removed_node() {
    for name in NAMES {
        let mut store = restored_with(name);
        assert!(status(&store).unwrap().waiting.is_empty());
        let changes = vec![Change::Remove(ObjectId::Node(NodeId::new(2)))];
        let entry =
            Entry { request: INTERNAL_REQUEST, time: NOW, preconditions: Vec::new(), changes };
        store.apply(store.index() + 1, &entry);
        let (waiting, remedy) = (status(&store).unwrap().waiting, format!("{name}'"));
        assert!(
            matches!(&waiting[..], [it] if it.to_string().starts_with("web: ") && it.to_string().contains("volume release --to") && it.to_string().ends_with(&remedy)),
            "{waiting:?}"
        );
    }
}

/// Records that the leader has only now noticed that the store went back to `index`.
fn detect_older_store(store: &mut Store, index: u64) {
    let record =
        RestoreRecord { index: store.index() + 1, settled: true, ..latest_restore(store).unwrap() };
    let absent = [(NodeId::new(3), Fence { index, ..<_>::default() })].into();
    let fences = FenceRecord { absent, ..<_>::default() }.to_object(store, ResourceId::new(50));
    let record = to_object(store, &record, ResourceId::new(51));
    apply(store, vec![fences.unwrap(), record.unwrap()], NOW);
}

#[test]
fn a_service_stays_stopped_if_the_user_stopped_it_after_the_store_went_back() {
    for is_later in [false, true] {
        let mut store = restored_with("db");
        let mut service = Service::clone(store.service(WEB).unwrap());
        service.spec.stopped = true;
        apply(&mut store, vec![Object::Service(Box::new(service))], NOW);
        let index = store.index() - u64::from(is_later);
        detect_older_store(&mut store, index);
        reconnect(&mut store, 3, vec![writer(11, 3, "db")]);
        assert_eq!(store.service(WEB).unwrap().spec.stopped, is_later);
    }
}

#[test]
fn a_newer_copy_does_not_take_the_claim_from_one_that_the_user_has_chosen_since() {
    for name in NAMES {
        for (case, holder, must_choose) in
            [("earlier", 3, false), ("later", 2, false), ("unknown", 2, true)]
        {
            let mut store = restored_with(name);
            reconnect_with(&mut store, 2, vec![writer(10, 2, name)], Some(copy(name, 7, 2)));
            let (mut record, index) = (store.volume(&name.into()), store.index());
            record.set_chosen_at(if case == "earlier" { 1 } else { index + 1 });
            let chosen = volume_object(&store, &name.into(), &record, None);
            apply(&mut store, Vec::from_iter(chosen), NOW);
            if case == "unknown" {
                detect_older_store(&mut store, index);
            }
            reconnect_with(&mut store, 3, vec![writer(11, 3, name)], Some(copy(name, 8, 5)));
            let mut tasks = store.tasks().filter(|it| it.is_active()).map(|it| it.node);
            let holder = NodeId::new(holder);
            assert_eq!((tasks.next(), tasks.next()), (Some(Some(holder)), None), "{name} {case}");
            assert!(store.volume(&name.into()).is_claimed_on(holder), "{name} {case}");
            assert!(matches!(hold(&store), Some(Hold::TwoCopies(_))), "{name} {case}");
            let problem = Catalog::new(&store, None).problem(&name.into(), holder);
            assert_eq!(problem.is_some(), must_choose, "{name} {case}: {problem:?}");
        }
    }
}
