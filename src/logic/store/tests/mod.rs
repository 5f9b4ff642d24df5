//! Unit tests of `Store::apply`.

mod golden;
mod property;

use skep_base::id::{ClusterId, NetworkId, RequestId, ServiceId, TaskId};
use skep_base::time::Wall;
use skep_model::entry::{Change, Entry, Precondition};
use skep_model::fixture as sample;
use skep_model::object::{Object, ObjectId};
use skep_model::task::{Address, Task};

use super::{ApplyResult, INTERNAL_REQUEST, Lease, RESULT_CACHE_MAX, Store};
use crate::fixture;

fn entry(request: u128, preconditions: Vec<Precondition>, changes: Vec<Change>) -> Entry {
    Entry { request: RequestId::new(request), time: Wall(5), preconditions, changes }
}

fn put_service(id: u128, name: &str) -> Change {
    Change::Put(Object::Service(Box::new(fixture::service(id, name))))
}

fn put_task(task: Task) -> Change {
    Change::Put(Object::Task(Box::new(task)))
}

#[test]
fn entry_is_applied_atomically() {
    let mut store = Store::default();
    let id = ObjectId::Service(ServiceId::new(1));
    let absent = vec![Precondition::Absent(id)];
    let created = store.apply(1, &entry(1, absent.clone(), vec![put_service(1, "web")]));
    assert_eq!(created.result, ApplyResult::Created(ObjectId::Service(ServiceId::new(1))));
    assert_eq!(store.version(id), Some(1));

    let stale = vec![Precondition::Version(id, 1), absent[0]];
    let rejected = store.apply(2, &entry(2, stale, vec![put_service(2, "db")]));
    assert_eq!(rejected.result, ApplyResult::Stale);
    assert!(rejected.effects.is_empty());
    assert_eq!((store.index(), store.services().count()), (2, 1));

    let current = vec![Precondition::Version(id, 1)];
    let done =
        store.apply(3, &entry(3, current, vec![put_service(1, "web"), put_service(2, "db")]));
    assert_eq!(done.result, ApplyResult::Done);
    assert_eq!(store.version(id), Some(3), "the index becomes the version");
}

#[test]
fn retried_request_returns_its_first_result_and_changes_nothing() {
    let mut store = Store::default();
    let create = entry(9, Vec::new(), vec![put_service(1, "web")]);
    store.apply(1, &create);
    store.apply(
        2,
        &entry(10, Vec::new(), vec![Change::Remove(ObjectId::Service(ServiceId::new(1)))]),
    );
    let repeated = store.apply(3, &create);
    assert_eq!(repeated.result, ApplyResult::Created(ObjectId::Service(ServiceId::new(1))));
    assert_eq!(store.services().count(), 0);
}

#[test]
fn oldest_results_are_evicted_and_own_requests_are_not_cached() {
    let mut store = Store::default();
    let capacity = u64::try_from(RESULT_CACHE_MAX).unwrap();
    for index in 1..=capacity + 1 {
        store.apply(index, &entry(u128::from(index), Vec::new(), Vec::new()));
    }
    assert_eq!(store.cached_result(RequestId::new(1)), None);
    assert_eq!(store.cached_result(RequestId::new(2)), Some(ApplyResult::Done));
    let internal = Entry { request: INTERNAL_REQUEST, ..entry(0, Vec::new(), Vec::new()) };
    store.apply(capacity + 2, &internal);
    assert_eq!(store.cached_result(INTERNAL_REQUEST), None);
    assert_eq!(store.cached_result(RequestId::new(2)), Some(ApplyResult::Done));
}

#[test]
fn truncated_snapshot_is_rejected() {
    let mut store = Store::default();
    store.apply(1, &entry(1, Vec::new(), vec![put_service(1, "web")]));
    let bytes = store.snapshot().unwrap();
    assert_eq!(Store::restore(&bytes).unwrap().hash(), store.hash());
    for length in 0..bytes.len() {
        assert!(Store::restore(&bytes[..length]).is_err(), "{length}");
    }
}

#[test]
fn request_deduplication_survives_a_restart() {
    let mut store = Store::default();
    let capacity = u64::try_from(RESULT_CACHE_MAX).unwrap();
    for index in 1..=capacity {
        store.apply(index, &entry(u128::from(index), Vec::new(), Vec::new()));
    }
    let stale = vec![Precondition::Version(ObjectId::Task(TaskId::new(1)), 1)];
    store.apply(capacity + 1, &entry(900_000, stale.clone(), vec![put_service(1, "web")]));
    let mut restored = Store::restore(&store.snapshot().unwrap()).unwrap();
    for store in [&mut store, &mut restored] {
        // A retry of a stale request stays stale, whatever the current state.
        store.apply(capacity + 2, &entry(900_001, Vec::new(), vec![put_task(fixture::task(1, 1))]));
        assert_eq!(store.cached_result(RequestId::new(900_000)), Some(ApplyResult::Stale));
        let repeated = store.apply(capacity + 3, &entry(900_000, stale.clone(), Vec::new()));
        assert_eq!(repeated.result, ApplyResult::Stale);
        // The oldest results were evicted in arrival order.
        let cached = [1, 2, 3, 4].map(|n| store.cached_result(RequestId::new(n)).is_some());
        assert_eq!(cached, [false, false, true, true]);
        // An evicted request is treated as new, and its result is cached again.
        let new = store.apply(capacity + 4, &entry(1, Vec::new(), vec![put_service(1, "web")]));
        assert_eq!(new.result, ApplyResult::Created(ObjectId::Service(ServiceId::new(1))));
        assert_eq!(store.cached_result(RequestId::new(3)), None);
    }
    assert_eq!(store.hash(), restored.hash());
}

#[test]
fn preconditions_work_for_every_object_kind() {
    let objects = sample::objects();
    for object in &objects {
        let id = object.id();
        let mut store = fixture::store(objects.clone());
        assert_eq!(store.version(id), Some(1));
        for (precondition, holds) in [
            (Precondition::Version(id, 1), true),
            (Precondition::Version(id, 0), false),
            (Precondition::Version(id, 2), false),
            (Precondition::Absent(id), false),
        ] {
            let request = u128::from(store.index()) + 10;
            let entry = entry(request, vec![precondition], Vec::new());
            let applied = store.apply(store.index() + 1, &entry);
            assert_eq!(applied.result == ApplyResult::Done, holds, "{precondition:?}");
        }
        // Rewriting the object changes its version but not its creation time.
        let index = store.index() + 1;
        let repeated =
            Entry { time: Wall(9), ..entry(50, Vec::new(), vec![Change::Put(object.clone())]) };
        store.apply(index, &repeated);
        assert_eq!(store.version(id), Some(index));
        store.apply(index + 1, &entry(51, Vec::new(), vec![Change::Remove(id)]));
        assert_eq!(store.version(id), None);
        let absent = entry(52, vec![Precondition::Absent(id)], vec![Change::Put(object.clone())]);
        let created = store.apply(index + 2, &absent).result;
        assert_eq!(created, ApplyResult::Created(id));
        assert_eq!(store.version(id), Some(index + 2));
    }
    let other = ObjectId::Cluster(ClusterId::new(2));
    assert_eq!(fixture::store(objects).version(other), None);
}

#[test]
fn timestamps_come_from_the_first_and_last_write() {
    let mut store = Store::default();
    for (index, time) in [(1, 5), (2, 9)] {
        let put = vec![put_service(1, "web")];
        let entry = Entry { time: Wall(time), ..entry(u128::from(index), Vec::new(), put) };
        store.apply(index, &entry);
    }
    let meta = store.service(ServiceId::new(1)).unwrap().meta;
    assert_eq!((meta.version, meta.created, meta.updated), (2, Wall(5), Wall(9)));
}

#[test]
fn apply_returns_the_previous_value_of_each_write() {
    let mut store = Store::default();
    let id = ObjectId::Service(ServiceId::new(1));
    let changes = vec![Change::Remove(id), put_service(1, "web"), put_service(1, "db")];
    let created = store.apply(1, &entry(1, Vec::new(), changes));
    let first = created.effects[1].stored();
    assert_eq!(created.before, [None, None, first]);
    let last = store.get(id);
    let removed = store.apply(2, &entry(2, Vec::new(), vec![Change::Remove(id)]));
    assert_eq!((removed.before, store.get(id)), (vec![last], None));
}

#[test]
fn the_cluster_is_removed_by_its_own_id_only() {
    let mut store = fixture::store(vec![Object::Cluster(Box::new(fixture::cluster(5)))]);
    for (index, id, left) in [(2, 2, true), (3, 1, false)] {
        let remove = vec![Change::Remove(ObjectId::Cluster(ClusterId::new(id)))];
        store.apply(index, &entry(u128::from(index), Vec::new(), remove));
        assert_eq!(store.cluster().is_some(), left, "{id}");
    }
}

#[test]
fn address_transferred_within_one_entry_belongs_to_the_new_holder() {
    let (network, address) = (NetworkId::new(1), [10, 0, 0, 2].into());
    let addresses = vec![Address { network, address }];
    let old = Task { addresses: addresses.clone(), ..fixture::task(1, 1) };
    let mut new = fixture::service(2, "db");
    new.vips = addresses;
    let mut store = fixture::store(vec![Object::Task(Box::new(old))]);
    assert_eq!(store.lease(network, address), Some(Lease::Task(fixture::task(1, 1).id)));
    // The new holder takes the address before the old one releases it.
    let changes = vec![Change::Put(Object::Service(Box::new(new))), put_task(fixture::task(1, 1))];
    store.apply(2, &entry(1, Vec::new(), changes));
    assert_eq!(store.lease(network, address), Some(Lease::Service(ServiceId::new(2))));
    let removed = vec![Change::Remove(ObjectId::Service(ServiceId::new(2)))];
    store.apply(3, &entry(2, Vec::new(), removed));
    assert_eq!(store.lease(network, address), None);
}
