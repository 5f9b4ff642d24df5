//! Golden tests for the on-disk formats. The bytes may change only with a new format version.
//!
//! A failure means that data from an older release is no longer readable. Add a new version, and
//! keep the old golden file and its reader.

use std::path::Path;

use expect_test::{ExpectFile, expect_file};
use skep_base::encoding::wire;
use skep_base::encoding::wire::{Entry, HardState, Kind, LogRecord, RECORD_BYTES_MAX};
use skep_base::hex;
use skep_base::id::NodeId;

use super::crypto::LogKey;
use super::segment::{self, Frames, Header, PreviousSegment};
use super::{snapshot, state_file};

const KEY: LogKey = LogKey::new([0x11; 32]);
const SALT: [u8; 32] = [0x22; 32];

fn records() -> Vec<LogRecord> {
    vec![
        LogRecord::HardState(HardState { term: 3, vote: Some(NodeId::new(7)), commit: 200 }),
        LogRecord::HardState(HardState::default()),
        LogRecord::Entry(Entry { term: 3, index: 300, data: b"data".to_vec() }),
        LogRecord::SnapshotMark { index: 400, term: 4 },
        LogRecord::Truncated { index: 400 },
        LogRecord::TruncationRepaired,
    ]
}

/// Lines of 32 bytes.
fn hex(bytes: &[u8]) -> String {
    let line = |line: &[u8]| hex::encode(line);
    bytes.chunks(32).map(line).collect::<Vec<_>>().join("\n") + "\n"
}

/// Asserts that `written` matches the golden file, and returns the golden bytes for a decoding
/// test.
fn check(file: &ExpectFile, written: &[u8]) -> Vec<u8> {
    file.assert_eq(&hex(written));
    let text: String = file.data().chars().filter(|c| !c.is_whitespace()).collect();
    hex::decode(&text).unwrap()
}

#[test]
fn log_record_format_is_stable() {
    let mut bytes = Vec::new();
    records().iter().for_each(|record| record.encode_into(&mut bytes).unwrap());
    let golden = check(&expect_file!["../../../tests/data/wire/log-records-1.hex"], &bytes);
    let mut rest = &golden[..];
    for record in records() {
        let (frame, after) = wire::split(rest, RECORD_BYTES_MAX).unwrap();
        assert_eq!(LogRecord::decode(&frame).unwrap(), record);
        rest = after;
    }
}

#[test]
fn segment_format_is_stable() {
    let previous = PreviousSegment { length: 4096, last_index: 299, last_term: 3, tag: [0x33; 16] };
    let header = Header { feature_level: 1, salt: SALT, sequence: 2, first_index: 300, previous };
    let key = header.key(&KEY);
    let (header_bytes, tag) = header.encode(&key);
    let mut bytes = header_bytes.to_vec();
    let mut chain = tag;
    for (counter, record) in [1, 2, 4, 5, 6, 9].into_iter().zip(records()) {
        let mut text = Vec::new();
        record.encode_into(&mut text).unwrap();
        chain = segment::seal_frame(&key, counter, &chain, text, &mut bytes);
    }
    let golden = check(&expect_file!["../../../tests/data/wire/log-segment-1.hex"], &bytes);
    let (found, key, tag) = Header::decode(&golden, &KEY).unwrap();
    assert_eq!(found, header);
    let mut frames = Frames::new(&golden, &key, tag);
    for record in records() {
        assert_eq!(frames.read_frame().unwrap(), [record]);
    }
    assert_eq!(frames.offset(), golden.len());
    assert_eq!(segment::file_name(2, 300), "wal-00000002-00000000000000000300.seg");
}

#[test]
fn snapshot_format_is_stable() {
    let bytes = snapshot::encode(&KEY, 1, SALT, (300, 3), b"the store");
    let golden = check(&expect_file!["../../../tests/data/wire/snapshot-1.hex"], &bytes);
    let found = snapshot::decode(&golden, &KEY).unwrap();
    assert_eq!((found.position(), &found.data[..]), ((300, 3), &b"the store"[..]));
    let name = "snapshot-00000000000000000300-00000000000000000003.snap";
    assert_eq!(snapshot::file_name((300, 3)), name);
}

#[test]
fn state_file_format_is_stable() {
    let path = Path::new("state");
    let bytes = state_file::encode(path, Kind::NODE, 1, &("name", 300u64)).unwrap();
    let golden = check(&expect_file!["../../../tests/data/wire/state-file-1.hex"], &bytes);
    let (version, payload) = state_file::parse(path, Kind::NODE, &golden).unwrap();
    assert_eq!((version, payload), (1, b"\x04name\xac\x02".to_vec()));
}
