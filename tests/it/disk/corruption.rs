//! Tests log recovery with a flipped bit, a truncated file or a missing file, at every position.
//!
//! The log must either recover a verified state and report what it dropped, or fail and name the
//! file. It must never recover a state that did not exist.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use skep_base::encoding::wire::{Entry, HardState, LogRecord};
use skep_os::disk::{Recovered, Wal};

use super::crash::{Model, Step, open, run, snapshot_data};
use super::mem_disk::MemDisk;

type Files = BTreeMap<PathBuf, Vec<u8>>;

fn entry(index: u64, term: u64) -> LogRecord {
    let data = format!("entry {index} of term {term}").into_bytes();
    LogRecord::Entry(Entry { term, index, data })
}

fn hard_state(term: u64, commit: u64) -> LogRecord {
    LogRecord::HardState(HardState { term, vote: None, commit })
}

/// Three segments, the newest with four frames, and two snapshots.
fn steps() -> Vec<Step> {
    vec![
        Step::Append(vec![entry(1, 1), entry(2, 1)]),
        Step::Append(vec![hard_state(1, 2), entry(3, 1)]),
        Step::Snapshot((2, 1)),
        Step::Reopen,
        Step::Append(vec![entry(4, 1), entry(5, 1)]),
        Step::Append(vec![entry(5, 2), hard_state(2, 4)]),
        Step::Snapshot((4, 1)),
        Step::Reopen,
        Step::Append(vec![entry(6, 2)]),
        Step::Append(vec![hard_state(3, 5)]),
        Step::Append(vec![entry(7, 3), entry(8, 3)]),
        Step::Append(vec![entry(9, 3)]),
    ]
}

/// The files at the end, and the states that the log went through, oldest first.
fn history() -> (Files, Vec<Model>) {
    let steps = steps();
    let disk = MemDisk::new(1);
    let states = (0..=steps.len()).flat_map(|n| run(&MemDisk::new(1), &steps[..n])).collect();
    run(&disk, &steps);
    let files = disk.files();
    assert_eq!(segments(&files).len(), 3);
    (files, states)
}

/// Oldest first.
fn segments(files: &Files) -> Vec<&Path> {
    let is_segment = |path: &&PathBuf| path.extension().is_some_and(|e| e == "seg");
    files.keys().filter(is_segment).map(PathBuf::as_path).collect()
}

fn is_newest_segment(files: &Files, path: &Path) -> bool {
    segments(files).last() == Some(&path)
}

/// The allowed results of opening damaged files: an error that names `path`, the complete state, or
/// (only if `path` is the newest segment) an earlier state with a warning.
struct RecoveryChecker<'a> {
    files: &'a Files,
    states: &'a [Model],
    /// The file was truncated. Truncation at a frame boundary is undetectable, and any number of
    /// frames may be missing.
    is_truncated: bool,
}

impl RecoveryChecker<'_> {
    fn check(&self, changed: &Files, path: &Path) -> Result<&'static str, String> {
        let disk = MemDisk::with_files(changed, 1);
        let (wal, recovered) = match open(&disk) {
            Ok(opened) => opened,
            Err(error) if error.contains(path.to_str().unwrap()) => {
                let has_offset = error.contains("at byte");
                return if has_offset { Ok("refused") } else { Err(error) };
            }
            Err(error) => return Err(format!("another file is named: {error}")),
        };
        let latest = self.states.last().unwrap();
        let kind = match latest.difference(&recovered) {
            None => "intact",
            Some(_) if !recovered.damaged_snapshots.is_empty() => {
                let named = recovered.damaged_snapshots.join(" ");
                let position = recovered.snapshot.as_ref().map_or((0, 0), |s| (s.index, s.term));
                if let Some(error) = latest.difference_after(position, &recovered) {
                    return Err(format!("after the older snapshot: {error}"));
                }
                if !named.contains(path.to_str().unwrap()) {
                    return Err(format!("the wrong snapshot is named: {named}"));
                }
                "previous snapshot"
            }
            Some(_) => self.check_earlier_state(&recovered, path)?,
        };
        self.check_reopen(&disk, wal, &recovered)?;
        Ok(kind)
    }

    fn check_earlier_state(
        &self,
        recovered: &Recovered,
        path: &Path,
    ) -> Result<&'static str, String> {
        if !is_newest_segment(self.files, path) {
            return Err("entries are missing from the middle of the log".to_owned());
        }
        let existed = self.states.iter().any(|state| state.difference(recovered).is_none());
        let bytes = &self.files[path];
        let last = bytes.windows(4).rposition(|window| window == b"SkeF").unwrap();
        match &recovered.torn_tail {
            _ if !existed => Err(format!("recovered a state that never existed: {recovered:?}")),
            Some(cut) if !self.is_truncated && cut.offset != u64::try_from(last).unwrap() => {
                Err(format!("valid frames were dropped: {cut}"))
            }
            Some(cut) if cut.path == path && recovered.truncated_after == Some(cut.index) => {
                Ok("truncated")
            }
            None if self.is_truncated => Ok("a prefix"),
            other => Err(format!("the truncation is not reported: {other:?}")),
        }
    }

    /// Checks that the next open finds the recovered state plus new appends, and still reports the
    /// truncation.
    fn check_reopen(
        &self,
        disk: &MemDisk,
        mut wal: Wal<MemDisk>,
        recovered: &Recovered,
    ) -> Result<(), String> {
        let last = recovered.entries.last().map_or(0, |entry| entry.index);
        let last = last.max(recovered.snapshot.as_ref().map_or(0, |s| s.index));
        let record = entry(last + 1, 9);
        wal.append(std::slice::from_ref(&record)).map_err(|error| error.to_string())?;
        let (mut wal, reopened) = open(disk)?;
        let LogRecord::Entry(added) = record else { unreachable!() };
        let mut want = recovered.entries.clone();
        want.push(added);
        if reopened.entries != want || reopened.hard_state != recovered.hard_state {
            return Err("reopening recovers a different state".to_owned());
        }
        if reopened.truncated_after != recovered.truncated_after {
            return Err(format!(
                "truncation mark {:?} became {:?}",
                recovered.truncated_after, reopened.truncated_after
            ));
        }
        wal.append(&[LogRecord::TruncationRepaired]).map_err(|error| error.to_string())?;
        let (_, healed) = open(disk)?;
        if healed.truncated_after.is_some() {
            Err("the mark is not cleared".to_owned())
        } else {
            Ok(())
        }
    }
}

#[test]
fn flipped_bit_is_detected_at_every_offset() {
    let (files, states) = history();
    let checker = RecoveryChecker { files: &files, states: &states, is_truncated: false };
    let mut counts = BTreeMap::<&str, u32>::new();
    for (path, bytes) in &files {
        for at in 0..bytes.len() {
            for bit in [0, 3, 7] {
                let mut changed = files.clone();
                changed.get_mut(path).unwrap()[at] ^= 1 << bit;
                match checker.check(&changed, path) {
                    Ok(kind) => *counts.entry(kind).or_default() += 1,
                    Err(error) => panic!("{} byte {at} bit {bit}: {error}", path.display()),
                }
            }
        }
    }
    assert!(counts["refused"] > 1_000 && counts["truncated"] > 50, "{counts:?}");
    assert!(counts["previous snapshot"] > 500, "{counts:?}");
}

#[test]
fn truncation_is_detected_at_every_offset() {
    let (files, states) = history();
    let checker = RecoveryChecker { files: &files, states: &states, is_truncated: true };
    let mut counts = BTreeMap::<&str, u32>::new();
    for (path, bytes) in &files {
        for length in 0..bytes.len() {
            let mut changed = files.clone();
            changed.get_mut(path).unwrap().truncate(length);
            match checker.check(&changed, path) {
                Ok(kind) => *counts.entry(kind).or_default() += 1,
                Err(error) => panic!("{} cut to {length} bytes: {error}", path.display()),
            }
        }
    }
    assert!(counts["a prefix"] >= 4 && counts["truncated"] > 300, "{counts:?}");
}

#[test]
fn corrupt_frame_before_a_valid_one_is_not_a_torn_tail() {
    let (files, _) = history();
    let path = *segments(&files).last().unwrap();
    let mut changed = files.clone();
    let bytes = changed.get_mut(path).unwrap();
    // Zero the middle, to simulate a disk that reordered the writes.
    let (from, to) = (bytes.len() - 120, bytes.len() - 100);
    bytes[from..to].fill(0);
    let error = open(&MemDisk::with_files(&changed, 1)).unwrap_err();
    assert!(error.contains(path.to_str().unwrap()) && error.contains("at byte"), "{error}");
}

#[test]
fn a_zeroed_tail_is_damage_only_if_it_exceeds_one_write() {
    let (files, _) = history();
    let path = *segments(&files).last().unwrap();
    let bytes = &files[path];
    let starts: Vec<_> = (0..bytes.len()).filter(|at| bytes[*at..].starts_with(b"SkeF")).collect();
    let exceeds_one_write = |zeroed: std::ops::Range<usize>| {
        let mut changed = files.clone();
        changed.get_mut(path).unwrap()[zeroed].fill(0);
        let (_, recovered) = open(&MemDisk::with_files(&changed, 1)).unwrap();
        recovered.torn_tail.is_some_and(|torn| torn.exceeds_one_write)
    };
    // A crash can lose the first or the last sectors of the last write.
    for at in starts[3]..bytes.len() {
        assert!(!exceeds_one_write(at..bytes.len()) && !exceeds_one_write(starts[3]..at), "{at}");
    }
    // The 20 bytes of a frame's header must survive, because they hold its length.
    for at in starts[2] + 20..starts[3] - 8 {
        assert!(exceeds_one_write(at..bytes.len()), "{at}");
    }
}

#[test]
fn a_missing_segment_is_named_and_a_missing_first_one_is_noticed() {
    let (files, _) = history();
    let segments = segments(&files);
    let without = |path: &Path| {
        let mut changed = files.clone();
        changed.remove(path);
        open(&MemDisk::with_files(&changed, 1)).map(|(_, recovered)| recovered)
    };
    let error = without(segments[1]).unwrap_err();
    assert!(error.contains("/raft is missing a part of the log: segment 2"), "{error}");
    // The snapshot covers what the first one held.
    assert_eq!(without(segments[0]).unwrap().snapshot.unwrap().index, 4);
    let mut changed = files.clone();
    changed.retain(|path, _| path != segments[0] && path.extension().is_some_and(|e| e == "seg"));
    let error = open(&MemDisk::with_files(&changed, 1)).unwrap_err();
    assert!(error.contains("no intact snapshot covers the gap"), "{error}");
}

#[test]
fn frames_cannot_be_swapped_repeated_or_carried_to_another_segment() {
    let disk = MemDisk::new(1);
    // Equal-length frames that are valid in any order, so only the chain can detect tampering.
    let steps: Vec<_> = (1..=4).map(|term| Step::Append(vec![hard_state(term, 0)])).collect();
    run(&disk, &steps);
    let files = disk.files();
    let (path, bytes) =
        files.iter().find(|(p, _)| p.extension().is_some_and(|e| e == "seg")).unwrap();
    let marker = b"SkeF";
    let starts: Vec<usize> =
        (0..bytes.len()).filter(|at| bytes[*at..].starts_with(marker)).collect();
    assert_eq!(starts.len(), 4);
    let (second, third, fourth) =
        (&bytes[starts[1]..starts[2]], &bytes[starts[2]..starts[3]], &bytes[starts[3]..]);
    let head = &bytes[..starts[1]];
    // The same writes on another disk: frames with the same numbers, under another salt.
    let other = MemDisk::new(1);
    run(&other, &steps);
    let mut changed = files.clone();
    changed.insert(path.clone(), [head, &other.files()[path][starts[1]..]].concat());
    assert!(open(&MemDisk::with_files(&changed, 1)).is_err());
    for forged in [
        [head, third, second, fourth].concat(),
        [head, second, second, third, fourth].concat(),
        [head, second, fourth].concat(),
        [head, third, fourth].concat(),
    ] {
        let mut changed = files.clone();
        changed.insert(path.clone(), forged);
        let error = open(&MemDisk::with_files(&changed, 1)).unwrap_err();
        assert!(error.contains(path.to_str().unwrap()), "{error}");
    }
}

/// Frame numbers restart in each file, so a shared salt would reuse a key and nonce.
#[test]
fn each_file_has_a_unique_salt() {
    let disk = MemDisk::new(1);
    let steps = [
        Step::Append(vec![entry(1, 1)]),
        Step::Snapshot((1, 1)),
        Step::Reopen,
        Step::Append(vec![entry(2, 1)]),
        Step::Snapshot((2, 1)),
        Step::Reopen,
        Step::Append(vec![entry(3, 1)]),
    ];
    run(&disk, &steps);
    let files = disk.files();
    let sealed = |path: &Path| path.extension().is_some_and(|it| it == "seg" || it == "snap");
    let salts: Vec<&[u8]> =
        files.iter().filter(|(path, _)| sealed(path)).map(|(_, bytes)| &bytes[16..48]).collect();
    let different: std::collections::BTreeSet<_> = salts.iter().collect();
    assert_eq!((salts.len(), different.len()), (5, 5));
}

#[test]
fn compaction_retains_hard_state_and_entries_after_the_previous_snapshot() {
    let disk = MemDisk::new(1);
    let steps = [
        Step::Append(vec![entry(1, 1), hard_state(7, 0)]),
        Step::Reopen,
        Step::Append(vec![entry(2, 1)]),
        Step::Snapshot((1, 1)),
        Step::Reopen,
        Step::Append(vec![entry(3, 1)]),
        Step::Snapshot((3, 1)),
        Step::Compact,
    ];
    let model = run(&disk, &steps).pop().unwrap();
    let files = disk.files();
    assert_eq!(segments(&files).len(), 2, "only the first one, which the older snapshot covers");
    let (_, recovered) = open(&disk).unwrap();
    assert_eq!(model.difference(&recovered), None);
    assert_eq!(recovered.hard_state.term, 7, "the hard state must survive compaction");
    let newest = files.keys().rfind(|p| p.extension().is_some_and(|e| e == "snap")).unwrap();
    let mut changed = files.clone();
    changed.get_mut(newest).unwrap()[90] ^= 1;
    let (_, recovered) = open(&MemDisk::with_files(&changed, 1)).unwrap();
    assert_eq!(recovered.snapshot.as_ref().map(|s| s.index), Some(1));
    assert_eq!(model.difference_after((1, 1), &recovered), None);
    assert!(recovered.damaged_snapshots[0].contains(newest.to_str().unwrap()));
}

#[test]
fn corrupt_snapshot_without_fallback_is_an_error() {
    let disk = MemDisk::new(1);
    let steps = [
        Step::Append(vec![entry(1, 1)]),
        // A snapshot from the leader. The log continues after it and has no older entries that
        // reach it.
        Step::Snapshot((7, 2)),
        Step::Append(vec![entry(8, 2)]),
    ];
    run(&disk, &steps);
    let files = disk.files();
    let snapshot = files.keys().find(|p| p.extension().is_some_and(|e| e == "snap")).unwrap();
    let mut changed = files.clone();
    let at = changed[snapshot].len() - snapshot_data((7, 2)).len() / 2;
    changed.get_mut(snapshot).unwrap()[at] ^= 1;
    let error = open(&MemDisk::with_files(&changed, 1)).unwrap_err();
    assert!(error.contains("starts after index 7"), "{error}");
    assert!(error.contains(snapshot.to_str().unwrap()), "{error}");
    let mut changed = files.clone();
    changed.remove(snapshot);
    let error = open(&MemDisk::with_files(&changed, 1)).unwrap_err();
    assert!(error.contains("no intact snapshot"), "{error}");
}
