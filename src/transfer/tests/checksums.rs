//! Checks that the checksums of a copy find damage, and never condemn a good copy.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Instant;

use skep_base::rng::Rng;

use super::comparison::overwrite;
use super::mutate::random_bytes;
use super::rounds::Pair;
use crate::replica::Memory;
use crate::rounds::checksums::deferred::{self, Totals};
use crate::rounds::checksums::{ChecksumLog, Checksummed};
use crate::rounds::{self, Discard, Tree};

const DB_IS_DAMAGED: &str = "\"data/db\" does not match its checksums";

/// A pair whose copy has the files `db` and `photos/quiet`.
fn copied_pair(name: &str) -> Pair {
    let mut pair = Pair::new(name);
    pair.has_slices = true;
    let mut rng = Rng::from_entropy([1; 32]);
    fs::create_dir(pair.trees.source.join("photos")).unwrap();
    for name in ["db", "photos/quiet"] {
        fs::write(pair.trees.source.join(name), random_bytes(&mut rng, 1 << 20)).unwrap();
    }
    pair.round().unwrap();
    pair
}

fn log_path(pair: &Pair) -> PathBuf {
    pair.trees.target.join("checksums")
}

/// Verifies the copy as a promotion does. `None` if the copy has no checksums.
pub(super) fn damaged_files(pair: &Pair) -> Option<Vec<String>> {
    let replica = pair.replica();
    let tree = replica.tree(&replica.require_complete().unwrap().data);
    let mut verification = replica.verification()?;
    verification.run(&tree, None).unwrap();
    Some(verification.damaged_files())
}

/// Checks that the copy passes, and that it would not pass with damage in `db`.
#[track_caller]
fn assert_protected(pair: &Pair) {
    assert_eq!(damaged_files(pair), Some(Vec::new()));
    let (path, content) = (pair.copied("db"), fs::read(pair.copied("db")).unwrap());
    overwrite(&path, 500_000);
    assert_eq!(damaged_files(pair).unwrap(), [DB_IS_DAMAGED]);
    let file = File::options().write(true).open(path).unwrap();
    let modified = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(&content, 0).and_then(|()| file.set_modified(modified)).unwrap();
}

#[test]
fn changed_bytes_are_found_in_content_and_in_holes() {
    let mut pair = copied_pair("checksums-damage");
    let sparse = File::create(pair.trees.source.join("sparse")).unwrap();
    sparse.write_all_at(b"end", 1 << 32).unwrap();
    pair.round().unwrap();
    assert_protected(&pair);

    overwrite(&pair.copied("sparse"), 1 << 30);
    // Truncating and extending a file replaces its content with a hole.
    let db = File::options().write(true).open(pair.copied("db")).unwrap();
    db.set_len(0).and_then(|()| db.set_len(1 << 20)).unwrap();
    let expected = [DB_IS_DAMAGED, "\"data/sparse\" does not match its checksums"];
    assert_eq!(damaged_files(&pair).unwrap(), expected);
}

#[test]
fn a_round_appends_only_the_checksums_of_its_changes_and_the_log_stays_short() {
    let mut pair = copied_pair("checksums-cost");
    let length = |pair: &Pair| log_path(pair).metadata().unwrap().len();
    let first = length(&pair);
    overwrite(&pair.trees.source.join("db"), 70_000);
    pair.round().unwrap();
    assert!(length(&pair) - first < 100, "the log has grown by {}", length(&pair) - first);

    let mut rng = Rng::new(1);
    for _ in 0..30 {
        fs::write(pair.trees.source.join("db"), random_bytes(&mut rng, 1 << 20)).unwrap();
        pair.round().unwrap();
        assert!(length(&pair) < 8 << 10, "the log has {} bytes", length(&pair));
    }
    assert_protected(&pair);
}

/// The milliseconds of processor time that this thread needs for `work`.
fn processor_millis(work: impl FnOnce()) -> u64 {
    let read = || -> u64 {
        // The kernel updates the figure when the thread sleeps.
        std::thread::sleep(std::time::Duration::from_millis(1));
        let text = fs::read_to_string("/proc/thread-self/schedstat").unwrap();
        text.split(' ').next().unwrap().parse().unwrap()
    };
    let before = read();
    work();
    (read() - before) / 1_000_000
}

/// With `--nocapture`, this prints the figures of the page of benchmarks.
#[test]
fn the_checksums_are_a_small_part_of_a_copy() {
    for (files, file_bytes, log_bytes_max) in [(1, 32 << 20, 17 << 10), (2_000, 4_096, 120_000)] {
        let mut pair = Pair::new("checksums-figures");
        for number in 0..files {
            fs::write(pair.trees.source.join(format!("file-{number}")), vec![7; file_bytes])
                .unwrap();
        }
        pair.round().unwrap();
        let log_bytes = log_path(&pair).metadata().unwrap().len();
        assert!(log_bytes < log_bytes_max, "{log_bytes} bytes for {files} files");

        let replica = pair.replica();
        let tree = replica.tree(&["data".into()]);
        let mut log = ChecksumLog::create(pair.trees.base.join("log")).unwrap();
        let plain = processor_millis(|| rounds::copy(&tree, &mut Discard).unwrap());
        let checksummed = processor_millis(|| {
            rounds::copy(&tree, &mut Checksummed { sink: &mut Discard, log: &mut log }).unwrap();
        });
        let verification =
            processor_millis(|| replica.verification().unwrap().run(&tree, None).unwrap());
        println!(
            "{files} files of {file_bytes} bytes: log {log_bytes} bytes, pass {plain} ms, with \
             checksums {checksummed} ms, verification {verification} ms"
        );
    }
}

#[test]
fn the_checksums_match_the_copy_wherever_a_power_cut_ends_the_log() {
    let mut pair = copied_pair("checksums-power-cut");
    let (state_path, committed) = (pair.trees.target.join("state"), log_path(&pair).metadata());
    let (old_state, committed) = (fs::read(&state_path).unwrap(), committed.unwrap().len());
    overwrite(&pair.trees.source.join("db"), 0);
    fs::remove_file(pair.trees.source.join("photos/quiet")).unwrap();
    pair.round().unwrap();
    // The state is the last thing that a round writes. Before it, any part of the log may be durable.
    fs::write(&state_path, old_state).unwrap();
    let log = fs::read(log_path(&pair)).unwrap();
    for length in usize::try_from(committed).unwrap()..=log.len() {
        for zeros in [0, log.len() - length] {
            fs::write(log_path(&pair), [&log[..length], &vec![0; zeros]].concat()).unwrap();
            assert_eq!(damaged_files(&pair), Some(Vec::new()), "{length} bytes, {zeros} zeros");
        }
    }
    assert_protected(&pair);
    // The next round has the number of the lost one, and other changes.
    pair.memory = Memory::default();
    overwrite(&pair.trees.source.join("db"), 3);
    pair.round().unwrap();
    assert_protected(&pair);
}

#[test]
fn missing_stale_or_damaged_checksums_condemn_nothing_and_the_next_round_replaces_them() {
    for case in ["missing", "stale", "damaged"] {
        let mut pair = copied_pair("checksums-stale");
        let stale = fs::read(log_path(&pair)).unwrap();
        overwrite(&pair.trees.source.join("db"), 0);
        pair.round().unwrap();
        match case {
            // An older release has made the copy.
            "missing" => fs::remove_file(log_path(&pair)).unwrap(),
            // An older release has run the last round.
            "stale" => fs::write(log_path(&pair), stale).unwrap(),
            _ => overwrite(&log_path(&pair), 300),
        }
        assert_eq!(damaged_files(&pair), None, "{case}");
        pair.memory = Memory::default();
        pair.round().unwrap();
        assert_protected(&pair);
    }
}

#[test]
fn the_round_that_repairs_a_file_ends_its_damage() {
    let mut pair = copied_pair("checksums-repair");
    // The copy gets its checksums from a disk that is already damaged.
    overwrite(&pair.copied("db"), 0);
    fs::remove_file(log_path(&pair)).unwrap();
    pair.round().unwrap();
    overwrite(&pair.copied("db"), 900_000);
    assert_eq!(damaged_files(&pair).unwrap(), [DB_IS_DAMAGED]);
    pair.compare_in_slices();
    let original = File::open(pair.trees.source.join("db")).unwrap();
    original.set_modified(std::time::SystemTime::now()).unwrap();
    pair.round().unwrap();
    assert_protected(&pair);
}

#[test]
fn a_restore_point_is_refused_only_if_it_needs_the_damaged_content() {
    let mut pair = copied_pair("checksums-restore");
    fs::write(pair.trees.source.join("db"), random_bytes(&mut Rng::new(2), 1 << 20)).unwrap();
    fs::write(pair.trees.source.join("new"), "a file that the first point lacks").unwrap();
    pair.round().unwrap();
    let replica = pair.replica();
    let verify = |number| {
        let result = replica.verify_for_restore(&"data".into(), replica.point(number).unwrap());
        result.map_err(|error| error.to_string())
    };
    overwrite(&pair.copied("db"), 0);
    overwrite(&pair.copied("new"), 0);
    assert_eq!(verify(1), Ok(()));
    assert!(verify(2).unwrap_err().contains(DB_IS_DAMAGED));
    overwrite(&pair.copied("photos/quiet"), 0);
    assert!(verify(1).unwrap_err().contains(": \"data/photos/quiet\" does not match"));
}

#[test]
fn a_deferred_verification_tells_damage_from_the_writes_of_services() {
    let mut pair = copied_pair("checksums-deferred");
    for name in ["replaced", "removed", "intact"] {
        fs::write(pair.trees.source.join(name), "some content").unwrap();
    }
    pair.round().unwrap();
    let (replica, name) = (pair.replica(), "data".into());
    let mut verification = replica.verification().unwrap();
    verification.run(&replica.tree(&["data".into()]), Some(Instant::now())).unwrap();
    assert!(verification.has_remaining_files_in(&name));

    // The source stands for the published copy, because its file system keeps the times of writes.
    let (root, pending) = (&pair.trees.source, pair.trees.base.join("pending"));
    let live = Tree::default().with(&name, root.clone());
    overwrite(&root.join("db"), 1_000_000);
    verification.defer(&name, &live, "boot", &pending, None).unwrap();
    overwrite(&root.join("photos/quiet"), 0);
    fs::remove_file(root.join("removed")).unwrap();
    fs::write(root.join("next"), "more content").unwrap();
    fs::rename(root.join("next"), root.join("replaced")).unwrap();
    let verify = |boot_id| {
        let mut damaged = Vec::new();
        let totals = deferred::verify(&pending, &live, boot_id, <_>::default(), &mut |sentence| {
            damaged.push(sentence);
            Ok(())
        });
        (totals.unwrap(), damaged)
    };
    let expected = (Totals { verified: 2, skipped: 3 }, vec![DB_IS_DAMAGED.to_owned()]);
    assert_eq!(verify("boot"), expected);
    // A power cut may have lost the ctime of a write to these recently modified files.
    assert_eq!(verify("next boot"), (Totals { verified: 0, skipped: 5 }, Vec::new()));
}
