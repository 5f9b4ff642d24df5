//! Tests the write-ahead log and state files on the host's file system.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};

mod corruption;
mod crash;
#[path = "../../sim/mem_disk.rs"]
mod mem_disk;
mod real_fs;

use skep_base::encoding::FEATURE_LEVEL;
use skep_base::encoding::wire::{Entry, HardState, Kind, LogRecord};
use skep_os::disk::{LogKey, Wal, state_file};

/// A temporary directory, removed on drop.
struct TempDir(PathBuf);

impl TempDir {
    fn new() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let name = format!("skep-disk-{}-{number}", std::process::id());
        let path = std::env::temp_dir().join(name);
        std::fs::create_dir_all(&path).unwrap();
        Self(path)
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        std::fs::remove_dir_all(&self.0).unwrap();
    }
}

fn raw_entry(index: u64, term: u64) -> Entry {
    let data = format!("entry {index} of term {term}").into_bytes();
    Entry { term, index, data }
}

fn entry(index: u64, term: u64) -> LogRecord {
    LogRecord::Entry(raw_entry(index, term))
}

#[test]
fn log_survives_restarts_snapshots_and_compaction() {
    let dir = TempDir::new();
    let key = LogKey::new([3; 32]);
    let mut entries = Vec::new();
    for round in 1..=4u64 {
        let (mut wal, recovered) = Wal::open(&dir.0, &key).unwrap();
        assert_eq!(recovered.torn_tail, None);
        let snapshot = recovered.snapshot.as_ref().map_or(0, |s| s.index);
        let expected: Vec<_> = entries.iter().filter(|e: &&Entry| e.index > snapshot).collect();
        assert_eq!(recovered.entries.iter().collect::<Vec<_>>(), expected);
        assert_eq!(recovered.hard_state.term, round - 1);
        for index in round * 10 - 9..=round * 10 {
            wal.append(&[entry(index, round)]).unwrap();
            let LogRecord::Entry(entry) = entry(index, round) else { unreachable!() };
            entries.push(entry);
        }
        wal.append(&[LogRecord::HardState(HardState { term: round, vote: None, commit: 0 })])
            .unwrap();
        let through = round * 10 - 5;
        wal.save_snapshot(through, round, format!("store {through}").as_bytes()).unwrap();
        wal.compact(through).unwrap();
        assert!(wal.segments() <= 3, "{}", wal.segments());
    }
    let (_, recovered) = Wal::open(&dir.0, &key).unwrap();
    assert_eq!(recovered.snapshot.unwrap().data, b"store 35");
    assert_eq!(recovered.entries.len(), 5);
}

#[test]
fn downgrade_works_until_the_feature_level_is_raised() {
    let dir = TempDir::new();
    let key = LogKey::new([3; 32]);
    let newer = FEATURE_LEVEL + 1;
    let (mut wal, _) = Wal::open(&dir.0, &key).unwrap();
    wal.append(&[entry(1, 1), entry(2, 1)]).unwrap();
    wal.save_snapshot(1, 1, b"store").unwrap();
    let (mut wal, recovered) = Wal::open(&dir.0, &key).unwrap();
    assert_eq!(recovered.entries, [raw_entry(2, 1)]);
    // A snapshot alone is enough, because falling back to the previous one would give a different
    // state.
    wal.set_feature_level(newer);
    wal.save_snapshot(2, 1, b"newer store").unwrap();
    assert_open_fails(&dir, &key, "snapshot-");
    wal.append(&[entry(3, 1)]).unwrap();
    assert_open_fails(&dir, &key, "wal-00000002-");
}

fn assert_open_fails(dir: &TempDir, key: &LogKey, file: &str) {
    let error = Wal::open(&dir.0, key).unwrap_err();
    let text = error.to_string();
    let file = format!("{}/{file}", dir.0.display());
    assert!(text.starts_with(&file) && text.contains("reinstall that release"), "{text}");
    let source = std::error::Error::source(&error).unwrap().to_string();
    assert_eq!(
        source,
        format!("feature level {} is not supported by this release", FEATURE_LEVEL + 1)
    );
}

#[test]
fn corrupt_or_truncated_state_file_is_rejected() {
    let dir = TempDir::new();
    let path = dir.0.join("state");
    state_file::write_with_backup(&path, Kind::NODE, 1, "old").unwrap();
    state_file::write_with_backup(&path, Kind::NODE, 1, "new").unwrap();
    let read = || state_file::read::<String>(&path, Kind::NODE, 1);
    assert_eq!(read().unwrap().as_deref(), Some("new"));
    let good = std::fs::read(&path).unwrap();
    for at in 0..good.len() {
        for bit in 0..8 {
            let mut bad = good.clone();
            bad[at] ^= 1 << bit;
            std::fs::write(&path, &bad).unwrap();
            let error = read().unwrap_err().to_string();
            assert!(error.contains(path.to_str().unwrap()), "{error}");
        }
        std::fs::write(&path, &good[..at]).unwrap();
        assert!(read().is_err(), "{at} bytes");
        let recovered =
            state_file::read_with_backup::<String>(&path, Kind::NODE, 1).unwrap().unwrap();
        assert_eq!(recovered.value, "old");
        assert!(recovered.primary_error.unwrap().contains("damaged"));
    }
    for case in ["newer version", "directory"] {
        if case == "directory" {
            std::fs::remove_file(&path).unwrap();
            std::fs::create_dir(&path).unwrap();
        } else {
            state_file::write(&path, Kind::NODE, 2, "newer").unwrap();
        }
        let recovered =
            state_file::read_with_backup::<String>(&path, Kind::NODE, 1).unwrap().unwrap();
        assert_eq!(recovered.value, "old", "{case}");
    }
    std::fs::remove_dir(&path).unwrap();
    let longer = [&good[..], b"x"].concat();
    std::fs::write(&path, longer).unwrap();
    assert!(read().is_err());
    state_file::write_with_backup(&path, Kind::NODE, 1, "newer").unwrap();
    std::fs::remove_file(&path).unwrap();
    assert_eq!(read().unwrap(), None);
}
