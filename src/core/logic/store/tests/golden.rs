//! Golden tests for the encoding of entries and snapshots.
//!
//! A difference here means that logs written by an older release can no longer be read. Declare the
//! feature level of the new field in `model::encoding::schema`.

use expect_test::{ExpectFile, expect_file};

use crate::base::id::RequestId;
use crate::base::time::Wall;
use crate::logic::codec;
use crate::logic::store::{ApplyResult, Store};
use crate::model::entry::{Change, Entry};
use crate::model::fixture as sample;
use crate::model::object::Object;

/// Formats as hex, 32 bytes per line.
fn hex(bytes: &[u8]) -> String {
    let line = |line: &[u8]| line.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    bytes.chunks(32).map(line).collect::<Vec<_>>().join("\n") + "\n"
}

fn bytes_of(file: &ExpectFile) -> Vec<u8> {
    let text: String = file.data().chars().filter(|c| !c.is_whitespace()).collect();
    let pairs = text.as_bytes().chunks(2).map(|pair| std::str::from_utf8(pair).unwrap());
    pairs.map(|pair| u8::from_str_radix(pair, 16).unwrap()).collect()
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
    let current = expect_file!["../../../../../tests/data/wire/store-entry-3.hex"];
    let entry = sample::entry(sample::objects());
    current.assert_eq(&hex(&codec::encode_entry(&entry, 1).unwrap()));
    assert_eq!(codec::decode_entry(&bytes_of(&current)).unwrap(), entry);

    for (old, objects) in [
        (expect_file!["../../../../../tests/data/wire/store-entry-2.hex"], sample::objects_v2()),
        (expect_file!["../../../../../tests/data/wire/store-entry-1.hex"], sample::objects_v1()),
    ] {
        assert_eq!(codec::decode_entry(&bytes_of(&old)).unwrap(), sample::entry(objects));
    }
}

#[test]
fn snapshots() {
    let current = expect_file!["../../../../../tests/data/wire/store-snapshot-3.hex"];
    let all = store(sample::objects());
    current.assert_eq(&hex(&all.snapshot().unwrap()));
    assert_eq!(Store::restore(&bytes_of(&current)).unwrap().hash(), all.hash());

    let old = expect_file!["../../../../../tests/data/wire/store-snapshot-2.hex"];
    let all = store(sample::objects_v2());
    assert_eq!(Store::restore(&bytes_of(&old)).unwrap().hash(), all.hash());

    let old = expect_file!["../../../../../tests/data/wire/store-snapshot-1.hex"];
    let (restored, all) = (Store::restore(&bytes_of(&old)).unwrap(), store(sample::objects_v1()));
    assert_eq!(restored.index(), all.index());
    for object in sample::objects() {
        assert_eq!(restored.get(object.id()), all.get(object.id()));
    }
    // Version 1 returned the created id only for services.
    let results = [21, 22, 23, 24, 25, 26].map(|n| restored.cached_result(RequestId::new(n)));
    let (done, created) =
        (Some(ApplyResult::Done), ApplyResult::Created(sample::objects()[3].id()));
    assert_eq!(results, [done, done, done, Some(created), done, None]);
}
