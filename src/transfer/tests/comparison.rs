//! Checks what a round reads after a restart, and what the slices of a comparison find.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;

use skep_base::rng::Rng;
use skep_model::restore_point::Reason;
use skep_model::standby::FailureKind;

use super::mutate::random_bytes;
use super::rounds::Pair;
use super::snapshot::without_holes;
use crate::replica::{Memory, State};
use crate::rounds::Index;
use crate::{Channel, Message, PassError};

const FILE_BYTES: usize = 1 << 20;

/// A pair whose copy has the files `db` and `photos/quiet`.
fn copied_pair(name: &str) -> Pair {
    let mut pair = Pair::new(name);
    pair.has_slices = true;
    let mut rng = Rng::from_entropy([1; 32]);
    fs::create_dir(pair.trees.source.join("photos")).unwrap();
    for name in ["db", "photos/quiet"] {
        fs::write(pair.trees.source.join(name), random_bytes(&mut rng, FILE_BYTES as u64)).unwrap();
    }
    pair.round().unwrap();
    pair
}

fn restart_both(pair: &mut Pair) {
    pair.index = Index::new().unwrap();
    pair.memory = Memory::default();
}

/// Changes the content of a file, but neither its size nor its modification time.
pub(super) fn overwrite(path: &Path, offset: u64) {
    let file = File::options().write(true).open(path).unwrap();
    let modified = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(b"changed", offset).and_then(|()| file.set_modified(modified)).unwrap();
}

pub(super) fn bytes_read_by_thread() -> usize {
    let text = fs::read_to_string("/proc/thread-self/io").unwrap();
    text.lines().find_map(|line| line.strip_prefix("rchar: ")?.parse().ok()).unwrap()
}

fn assert_copied(pair: &Pair) {
    assert!(
        without_holes(&pair.copied("")) == without_holes(&pair.trees.source),
        "the copy differs"
    );
}

#[test]
fn the_first_round_after_a_restart_reads_only_changed_files_and_sends_only_changed_blocks() {
    let mut pair = copied_pair("slices-restart");
    overwrite(&pair.trees.source.join("db"), 700_000);
    restart_both(&mut pair);
    let before = bytes_read_by_thread();
    pair.round().unwrap();
    let read = bytes_read_by_thread() - before;
    assert!((FILE_BYTES..FILE_BYTES * 5 / 4).contains(&read), "{read} bytes were read");
    assert!(pair.sent < 20_000, "{} bytes were sent", pair.sent);
    assert_copied(&pair);
    assert!(pair.index.is_comparing(), "slices compare the file that was skipped");

    // That file changes before a slice has reached it.
    overwrite(&pair.trees.source.join("photos/quiet"), 300_000);
    pair.round().unwrap();
    assert!(pair.sent < 20_000, "{} bytes were sent", pair.sent);
    assert_copied(&pair);
}

#[test]
fn the_first_round_after_a_switchover_reads_no_unchanged_file() {
    let old = copied_pair("slices-switchover-old");
    let mut new = Pair::new("slices-switchover-new");
    new.has_slices = true;
    // The two nodes swap their files, as a publication and a reversal do.
    let mut published = old.replica();
    published.state.node = published.state.holder;
    let copy = Command::new("cp").arg("-aT").args([&old.copied(""), &new.trees.source]).status();
    assert!(copy.unwrap().success());
    std::thread::sleep(std::time::Duration::from_millis(40));
    published.keep_history().unwrap();
    let mut replica = new.replica();
    let empty = State { id: 1, node: published.state.holder, ..State::default() };
    let (sending, receiving) = UnixStream::pair().unwrap();
    new.memory = std::thread::scope(|scope| {
        scope.spawn(|| {
            let members = published.state.members.clone();
            published
                .send_history(members, &mut Channel::new(&mut &sending, &mut &sending))
                .unwrap();
        });
        let (mut input, mut output) = (&receiving, &receiving);
        let mut channel = Channel::new(&mut input, &mut output);
        let memory = replica.receive_history(empty, 0, &mut channel).unwrap();
        channel.send(&Message::Done).and_then(|()| channel.flush()).unwrap();
        memory
    });
    let copy = Command::new("cp").arg("-aT").args([&old.trees.source, &new.copied("")]).status();
    assert!(copy.unwrap().success());
    replica.commit_history(replica.received_history(1).unwrap().unwrap()).unwrap();

    let before = bytes_read_by_thread();
    new.round().unwrap();
    let read = bytes_read_by_thread() - before;
    assert!(read < FILE_BYTES / 4, "{read} bytes were read");
    assert_copied(&new);
}

#[test]
fn a_skipped_file_that_changes_just_before_the_pause_is_copied() {
    let mut pair = copied_pair("slices-pause");
    restart_both(&mut pair);
    pair.round().unwrap();
    overwrite(&pair.trees.source.join("db"), 0);
    pair.write_time = 50_000_000;
    let quiet = pair.trees.source.join("photos/quiet");
    pair.round_with(&|work| {
        overwrite(&quiet, 0);
        work();
        Ok(())
    })
    .unwrap();
    assert_copied(&pair);
}

#[test]
fn rounds_run_between_the_slices_and_a_write_is_not_taken_for_damage() {
    let mut pair = copied_pair("slices-between");
    pair.index.start_comparison();
    let mut slices = 0;
    while pair.index.is_comparing() {
        overwrite(&pair.trees.source.join("db"), slices * 50_000);
        pair.slice();
        slices += 1;
        if slices % 4 == 0 {
            pair.round().unwrap();
            assert_copied(&pair);
        }
    }
    assert_eq!(slices, 2 + 2 * 8, "one for each directory, and eight for each file");
}

#[test]
fn a_comparison_of_equal_files_writes_nothing() {
    let mut pair = copied_pair("slices-idle");
    let before = without_holes(&pair.trees.target);
    restart_both(&mut pair);
    pair.round().unwrap();
    pair.compare_in_slices();
    assert!(!pair.round().unwrap());
    assert_eq!(without_holes(&pair.trees.target), before);
}

#[test]
fn slices_find_a_difference_in_an_unmodified_file_and_nothing_is_overwritten() {
    for has_restarted in [false, true] {
        let mut pair = copied_pair("slices-corrupt");
        overwrite(&pair.copied("photos/quiet"), 900_000);
        let damaged = fs::read(pair.copied("photos/quiet")).unwrap();
        if has_restarted {
            restart_both(&mut pair);
        }
        pair.round().unwrap();
        pair.compare_in_slices();
        for _ in 0..2 {
            let error = pair.round().unwrap_err().to_string();
            assert!(error.starts_with("\"data/photos/quiet\" differs from its copy"), "{error}");
            assert!(fs::read(pair.copied("photos/quiet")).unwrap() == damaged);
        }
        let original = File::open(pair.trees.source.join("photos/quiet")).unwrap();
        original.set_modified(std::time::SystemTime::now()).unwrap();
        pair.round().unwrap();
        assert_copied(&pair);
    }
}

#[test]
fn slices_find_changed_metadata_in_the_copy() {
    let mut pair = copied_pair("slices-metadata");
    File::open(pair.copied("db")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    pair.compare_in_slices();
    pair.round().unwrap();
    assert_copied(&pair);
}

#[test]
fn the_next_round_reports_a_copy_that_has_lost_idle_files_and_the_one_after_repairs_it() {
    let accidents: [fn(&Pair); 3] = [
        |pair| fs::remove_file(pair.copied("photos/quiet")).unwrap(),
        |pair| File::options().write(true).open(pair.copied("db")).unwrap().set_len(5).unwrap(),
        |pair| fs::remove_dir_all(&pair.trees.target).unwrap(),
    ];
    for (number, accident) in accidents.iter().enumerate() {
        let mut pair = copied_pair("slices-lost");
        accident(&pair);
        pair.expects_copy = true;
        let error = pair.round().unwrap_err();
        assert!(
            matches!(error, PassError::FailedWith(FailureKind::LostCopy, _)),
            "{number}: {error}"
        );
        pair.expects_copy = false;
        pair.round().unwrap();
        assert_copied(&pair);
        let reason = pair.replica().require_complete().unwrap().reason;
        assert_eq!(reason == Reason::Repair, number < 2);
    }
}
