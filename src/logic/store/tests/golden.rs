//! Golden tests for the encoding of entries and snapshots.
//!
//! A difference here means that logs written by an older release can no longer be read. Declare the
//! feature level of the new field in `model::encoding::schema`.

use expect_test::{ExpectFile, expect_file};
use skep_base::encoding::{FEATURE_LEVEL, OLDEST_LEVEL, wire};
use skep_base::error_chain;
use skep_base::hex;
use skep_base::id::RequestId;
use skep_base::time::Wall;
use skep_model::cluster::Cluster;
use skep_model::entry::{Change, Entry};
use skep_model::fixture as sample;
use skep_model::object::Object;

use crate::codec;
use crate::store::Store;

/// Formats as hex, 32 bytes per line.
fn hex(bytes: &[u8]) -> String {
    let line = |line: &[u8]| hex::encode(line);
    bytes.chunks(32).map(line).collect::<Vec<_>>().join("\n") + "\n"
}

fn bytes_of(file: &ExpectFile) -> Vec<u8> {
    let text: String = file.data().chars().filter(|c| !c.is_whitespace()).collect();
    hex::decode(&text).unwrap()
}

fn store(objects: Vec<Object>) -> Store {
    let mut store = Store::default();
    for (index, object) in (1..).zip(objects) {
        let request = RequestId::new(u128::from(index) + 20);
        let changes = vec![Change::Put(object)];
        store.apply(index, &Entry { request, time: Wall(50), preconditions: Vec::new(), changes });
    }
    store
}

#[test]
fn entries() {
    let current = expect_file!["../../../../tests/data/wire/store-entry-3.hex"];
    let entry = sample::entry(sample::objects());
    current.assert_eq(&hex(&codec::encode_entry(&entry, 1).unwrap()));
    assert_eq!(codec::decode_entry(&bytes_of(&current)).unwrap(), entry);
}

#[test]
fn snapshots() {
    let current = expect_file!["../../../../tests/data/wire/store-snapshot-3.hex"];
    let all = store(sample::objects());
    current.assert_eq(&hex(&all.snapshot().unwrap()));
    assert_eq!(Store::restore(&bytes_of(&current)).unwrap().hash(), all.hash());
}

#[test]
fn the_previous_release_reads_the_snapshots_of_its_level() {
    let mut service = sample::service();
    sample::mark_compose_service(&mut service.spec, "shop", "db", false);
    service.spec.deployment = sample::deployment();
    for level in [OLDEST_LEVEL, FEATURE_LEVEL] {
        let cluster = Cluster { feature_level: level, ..sample::cluster() };
        let objects =
            vec![Object::Cluster(Box::new(cluster)), Object::Service(Box::new(service.clone()))];
        let bytes = store(objects).snapshot().unwrap();
        let (frame, _rest) = wire::split(&bytes, usize::MAX).unwrap();
        assert!(frame.level() <= level, "level {} in a cluster of level {level}", frame.level());
        assert_eq!(Store::restore(&bytes).unwrap().services().next().unwrap().spec, service.spec);
    }
}

#[test]
fn pre_release_formats_are_refused_with_a_remedy() {
    let entry = bytes_of(&expect_file!["../../../../tests/data/wire/store-entry-2.hex"]);
    let snapshot = bytes_of(&expect_file!["../../../../tests/data/wire/store-snapshot-2.hex"]);
    for error in [
        error_chain::format(&codec::decode_entry(&entry).unwrap_err()),
        error_chain::format(&Store::restore(&snapshot).unwrap_err()),
    ] {
        assert!(error.contains("unknown record kind"), "{error}");
    }
}
