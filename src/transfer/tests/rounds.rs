//! Runs rounds to a standby copy, and compares its restore points with what the source had.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::Shutdown;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use skep_base::id::NodeId;
use skep_base::rng::Rng;
use skep_base::time::{Span, Wall};
use skep_model::restore_point::Reason;
use skep_model::standby::Round;
use skep_os::tree::remove_tree;

use super::checksums::damaged_files;
use super::mutate::{mutate, random_bytes};
use super::snapshot::without_holes;
use super::{CANARY, Trees, Wire};
use crate::metadata::Metadata;
use crate::protocol::FileKind;
use crate::replica::{Members, Memory, Reception, Replica};
use crate::rounds::{
    self, Applier, Change, Index, Sink, Source, Tree, WhilePaused, comparison, exchange, links,
};
use crate::{Channel, Compressor, PassError, Space};

const NAME: &str = "data";

pub(super) struct Pair {
    pub(super) trees: Trees,
    /// The group's only member.
    name: &'static str,
    pub(super) index: Index,
    pub(super) memory: Memory,
    /// The leader runs slices.
    pub(super) has_slices: bool,
    pub(super) expects_copy: bool,
    seconds: u64,
    pub(super) cut_after: usize,
    reserve: u64,
    pub(super) pause_max: Duration,
    pub(super) sent: usize,
    pub(super) history_bytes: u64,
    may_commit: bool,
    pub(super) write_time: u64,
}

impl Pair {
    /// The source is on a disk, because files on a tmpfs get no stamps.
    pub(super) fn new(name: &str) -> Self {
        let mut trees = Trees::new(name);
        trees.source =
            std::env::current_exe().unwrap().with_file_name(trees.base.file_name().unwrap());
        fs::create_dir(&trees.source).unwrap();
        let (index, memory) = (Index::new().unwrap(), Memory::default());
        Self {
            trees,
            name: NAME,
            index,
            memory,
            has_slices: false,
            expects_copy: false,
            seconds: 0,
            cut_after: usize::MAX,
            reserve: 0,
            pause_max: Duration::from_secs(60),
            sent: 0,
            history_bytes: u64::MAX,
            may_commit: true,
            write_time: 0,
        }
    }

    pub(super) fn replica(&self) -> Replica {
        Replica::open(self.trees.target.clone()).unwrap()
    }

    pub(super) fn round_with(&mut self, while_paused: WhilePaused<'_>) -> Result<(), PassError> {
        self.seconds += 20;
        self.index.write_time = self.write_time;
        let round = Round {
            holder: NodeId::new(1),
            started: Wall(self.seconds * 1_000_000),
            reason: Reason::Interval,
            max_pause: Span::ZERO,
            history_bytes: self.history_bytes,
            has_slices: self.has_slices,
        };
        let reception = Reception { id: 1, round, expects_copy: self.expects_copy };
        let (tree, mut replica) =
            (Tree::default().with(&self.name.into(), self.trees.source.clone()), self.replica());
        let source = Source {
            tree: &tree,
            while_paused,
            pause_max: self.pause_max,
            spool_dir: &self.trees.base,
        };
        let (sending, receiving) = UnixStream::pair().unwrap();
        let (memory, reserve, name) = (&mut self.memory, self.reserve, self.name);
        std::thread::scope(|scope| {
            let receiver = scope.spawn(move || {
                let members = Members::from([(name.into(), <_>::default())]);
                replica.receive(
                    reception,
                    members,
                    memory,
                    reserve,
                    &mut Channel::new(&mut &receiving, &mut &receiving),
                )
            });
            let mut wire = Wire {
                socket: &sending,
                bytes: Vec::new(),
                cut_after: self.cut_after,
                on_write: &mut || {},
            };
            let mut input = &sending;
            let mut channel = Channel::new(&mut input, &mut wire);
            channel.compressor = Some(Compressor::new(1));
            let sent = exchange::send(source, &mut self.index, &mut channel, &|| {
                if self.may_commit { Ok(()) } else { Err(PassError::Busy("".into())) }
            });
            drop(channel);
            self.sent = wire.bytes.len();
            sending.shutdown(Shutdown::Both).unwrap();
            receiver.join().unwrap().and(sent.map(drop))
        })
    }

    /// Returns whether the round paused the writers.
    pub(super) fn round(&mut self) -> Result<bool, PassError> {
        settle();
        let has_paused = Cell::new(false);
        self.round_with(&|work| {
            has_paused.set(true);
            work();
            Ok(())
        })?;
        Ok(has_paused.get())
    }

    /// Runs the shortest slice of a comparison, which is one query.
    pub(super) fn slice(&mut self) {
        let tree = Tree::default().with(&self.name.into(), self.trees.source.clone());
        let (replica, memory) = (self.replica(), &self.memory);
        let (sending, receiving) = UnixStream::pair().unwrap();
        std::thread::scope(|scope| {
            scope.spawn(move || {
                replica
                    .receive_slice(memory, &mut Channel::new(&mut &receiving, &mut &receiving))
                    .unwrap();
            });
            let (mut input, mut output) = (&sending, &sending);
            let mut channel = Channel::new(&mut input, &mut output);
            comparison::send(&tree, &mut self.index, Instant::now(), &mut channel).unwrap();
            channel.flush().unwrap();
        });
    }

    /// Compares all files, and returns the number of slices.
    pub(super) fn compare_in_slices(&mut self) -> usize {
        self.index.start_comparison();
        let mut slices = 0;
        while self.index.is_comparing() {
            self.slice();
            slices += 1;
        }
        slices
    }

    /// Runs a round that sends all changes, and does not end.
    fn suspend(&mut self) {
        self.may_commit = false;
        self.round().unwrap_err();
        self.may_commit = true;
    }

    /// Applies the history twice, as after a crash.
    pub(super) fn restored(&self, number: u64) -> Vec<(PathBuf, String)> {
        let (replica, path) = (self.replica(), self.trees.base.join("restored"));
        let tree = Tree::default().with(&NAME.into(), path.clone());
        remove_tree(&path).unwrap();
        rounds::copy(&replica.tree(&[NAME.into()]), &mut Applier::for_replay(&tree)).unwrap();
        for _ in 0..1 + number % 2 {
            replica
                .rewind(replica.point(number).unwrap(), &mut Applier::for_replay(&tree))
                .unwrap();
        }
        links::join(&tree).unwrap();
        without_holes(&path)
    }

    pub(super) fn copied(&self, name: &str) -> PathBuf {
        self.replica().member_dir(&NAME.into()).join("_data").join(name)
    }
}

impl Drop for Pair {
    fn drop(&mut self) {
        remove_tree(&self.trees.source).unwrap();
    }
}

/// Waits until the files are old enough for stamps.
fn settle() {
    std::thread::sleep(Duration::from_millis(40));
}

#[test]
fn a_kept_history_is_complete_or_absent_and_counts_only_after_the_promotion() {
    let mut pair = Pair::new("kept");
    for content in ["old", "new"] {
        fs::write(pair.trees.source.join("row"), content).unwrap();
        pair.round().unwrap();
    }
    let (directory, patience) = (pair.trees.target.join("kept"), Span::from_secs(600));
    let refusals = [(u64::MAX, patience, "of space"), (0, Span::ZERO, "would take more than")];
    for (reserve, delay_max, cause) in refusals {
        let error = pair.replica().copy_history(reserve, delay_max).unwrap_err();
        assert!(error.to_string().contains(cause) && !directory.exists(), "{error}");
    }

    // The promotion aborts, and the next round deletes what it has left.
    pair.replica().copy_history(0, patience).unwrap();
    assert!(pair.replica().kept_history().unwrap().is_none());
    pair.round().unwrap();
    assert!(!directory.exists());

    // A power cut has left a part of the files, and the next attempt starts again.
    pair.replica().copy_history(0, patience).unwrap();
    fs::remove_file(directory.join("state")).unwrap();
    remove_tree(&directory.join("undo")).unwrap();
    let (mut replica, expected) = (pair.replica(), [pair.restored(1), pair.restored(2)]);
    replica.copy_history(0, patience).unwrap();

    replica.state.promotion = Some(2);
    replica.clear().unwrap();
    pair.trees.target = replica.into_history().unwrap().directory;
    assert_eq!([pair.restored(1), pair.restored(2)], expected);
}

#[test]
#[ignore = "needs root to copy hard links: sudo tests/run.sh privileged"]
fn every_restore_point_equals_its_instant_whatever_interrupts_the_rounds() {
    let (mut failed, mut merged) = (0, 0);
    for seed in 0..std::env::var("SEEDS").map_or(6, |it| it.parse().unwrap()) {
        let (mut pair, rng) = (Pair::new("rounds"), RefCell::new(Rng::from_entropy([seed; 32])));
        let (source, outside) = (pair.trees.source.clone(), pair.trees.outside.clone());
        let change = |count| mutate(&source, &outside, &mut rng.borrow_mut(), count);
        let (draw, mut expected) = (|limit| rng.borrow_mut().below(limit), BTreeMap::new());
        pair.has_slices = seed % 3 > 0;
        change(30);
        for _ in 0..20 {
            change(8);
            (pair.cut_after, pair.reserve, pair.pause_max) =
                (usize::MAX, 0, Duration::from_secs(60));
            match draw(10) {
                0 | 1 => pair.cut_after = usize::try_from(draw(20_000)).unwrap(),
                2 => pair.reserve = u64::MAX,
                3 => pair.pause_max = Duration::from_micros(draw(5_000)),
                4 | 5 => settle(),
                6 => pair.index = Index::new().unwrap(),
                _ => {}
            }
            let instant = RefCell::new(without_holes(&source));
            let has_paused = Cell::new(false);
            let result = pair.round_with(&|work| {
                has_paused.set(true);
                change(4);
                instant.replace(without_holes(&source));
                work();
                change(2);
                Ok(())
            });
            // Timing decides whether a round pauses, but must not change the seed's later draws.
            if !has_paused.get() {
                [4, 2].into_iter().for_each(change);
            }
            if let Err(error) = result {
                let causes =
                    ["connection was lost", "disk space", "pause reached", "pause would take"];
                assert!(
                    causes.iter().any(|it| error.to_string().contains(it)),
                    "seed {seed}: {error}"
                );
                failed += 1;
            } else {
                expected.insert(pair.replica().state.points.last().unwrap().number, instant.take());
                assert_eq!(damaged_files(&pair), Some(Vec::new()), "seed {seed}");
                if pair.has_slices {
                    pair.index.start_comparison();
                    (0..draw(40)).for_each(|_| pair.slice());
                }
            }
        }
        let replica = pair.replica();
        assert_eq!(damaged_files(&pair), Some(Vec::new()), "seed {seed}");
        for number in replica.state.points.iter().map(|it| it.number) {
            let (found, expected) = (pair.restored(number), &expected[&number]);
            let difference = found.iter().zip(expected).find(|(a, b)| a != b);
            assert!(found == *expected, "seed {seed}, point {number}: {difference:?}");
        }
        merged += expected.len() - replica.state.points.len();
        assert_eq!(fs::read(outside.join("a")).unwrap(), CANARY);
    }
    assert!(failed > 0 && merged > 0, "{failed} rounds failed, and {merged} points were merged");
}

#[test]
fn only_changed_blocks_are_sent_and_an_idle_round_neither_pauses_nor_writes() {
    let mut pair = Pair::new("rounds-idle");
    let path = pair.trees.source.join("db");
    fs::write(&path, random_bytes(&mut Rng::from_entropy([1; 32]), 1 << 20)).unwrap();
    pair.cut_after = 500_000;
    pair.round().unwrap_err();
    assert!(pair.replica().require_complete().is_err(), "the first copy is unfinished");
    pair.cut_after = usize::MAX;
    pair.round().unwrap();
    assert!(pair.sent < 600_000, "the first copy resumes: {}", pair.sent);
    File::options().write(true).open(path).unwrap().write_all_at(b"new", 70_000).unwrap();
    pair.round().unwrap();
    assert!((16_384..17_000).contains(&pair.sent), "{}", pair.sent);
    let before = without_holes(&pair.trees.target);
    assert!(!pair.round().unwrap());
    assert_eq!(without_holes(&pair.trees.target), before);
}

#[test]
fn every_store_through_a_shared_mapping_is_copied() {
    use nix::libc::{MAP_FAILED, MAP_SHARED, PROT_WRITE, mmap};
    let mut pair = Pair::new("rounds-mapping");
    let file = File::create_new(pair.trees.source.join("db")).unwrap();
    file.set_len(1).unwrap();
    // SAFETY: the kernel chooses an unused address.
    let page =
        unsafe { mmap(std::ptr::null_mut(), 1, PROT_WRITE, MAP_SHARED, file.as_raw_fd(), 0) };
    assert_ne!(page, MAP_FAILED);
    for value in 1..4 {
        // SAFETY: the mapping is writable, and has one byte.
        unsafe { page.cast::<u8>().write_volatile(value) };
        pair.round().unwrap();
        assert_eq!(fs::read(pair.copied("db")).unwrap(), [value]);
    }
}

#[test]
fn a_difference_in_an_unmodified_file_overwrites_nothing_until_the_file_is_touched() {
    let mut pair = Pair::new("rounds-corrupt");
    fs::write(pair.trees.source.join("db"), "one").unwrap();
    pair.round().unwrap();
    // No program can change a file without its ctime, so the test changes the copy.
    let copy = File::options().write(true).open(pair.copied("db")).unwrap();
    let modified = copy.metadata().unwrap().modified().unwrap();
    copy.write_all_at(b"two", 0).and_then(|()| copy.set_modified(modified)).unwrap();
    (pair.index, pair.memory) = (Index::new().unwrap(), Memory::default());
    for _ in 0..2 {
        let error = pair.round().unwrap_err().to_string();
        assert!(error.starts_with("\"data/db\" differs from its copy"), "{error}");
        assert_eq!(fs::read(pair.copied("db")).unwrap(), b"two");
    }
    File::open(pair.trees.source.join("db")).unwrap().set_modified(modified).unwrap();
    pair.round().unwrap();
    assert_eq!(fs::read(pair.copied("db")).unwrap(), b"one");
}

#[test]
fn a_damaged_log_or_copy_is_refused_and_the_next_comparison_repairs_the_copy() {
    let mut pair = Pair::new("rounds-damage");
    for text in ["one", "two"] {
        fs::write(pair.trees.source.join("db"), text).unwrap();
        pair.round().unwrap();
    }
    let (replica, log) = (pair.replica(), pair.trees.target.join("undo/1/0"));
    // The log may be compressed, so the test cannot search it for the old content.
    let mut bytes = fs::read(&log).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(log, bytes).unwrap();
    let rewound =
        replica.rewind(replica.point(1).unwrap(), &mut Applier::for_replay(&Tree::default()));
    assert!(rewound.unwrap_err().to_string().contains("is missing or damaged"));
    // The copy loses the file after the round has counted its files.
    fs::write(pair.trees.source.join("hot"), "new").unwrap();
    pair.write_time = 50_000_000;
    let (copy, original) = (pair.copied("db"), File::open(pair.trees.source.join("db")).unwrap());
    let lost = pair.round_with(&|work| {
        fs::remove_file(&copy).and_then(|()| original.set_modified(std::time::UNIX_EPOCH)).unwrap();
        work();
        Ok(())
    });
    assert!(lost.unwrap_err().to_string().contains("has lost files"));
    assert!(replica.require_complete().unwrap_err().to_string().contains("is damaged"));
    pair.round().unwrap();
    let first = pair.replica().require_complete().unwrap().clone();
    assert_eq!((first.number, first.reason), (1, Reason::Repair), "the history is dropped");
}

#[test]
fn a_sender_cannot_write_outside_the_copy() {
    let trees = Trees::new("rounds-escape");
    std::os::unix::fs::symlink(&trees.outside, trees.target.join("link")).unwrap();
    let (tree, disk) = (
        Tree::default().with(&NAME.into(), trees.target.clone()),
        File::open(&trees.base).unwrap(),
    );
    let link = || FileKind::Symlink { target: b"/".to_vec() };
    for rest in ["/../outside/a", "/link/a", "//a", "x", ""] {
        let change = Change::Put {
            path: (Tree::key(&NAME.into()) + rest).into(),
            kind: link(),
            metadata: Metadata::default(),
        };
        assert!(
            Applier::new(&tree, Space::unsized_copy(&disk, 0)).write(change, &[]).is_err(),
            "{rest}"
        );
    }
    assert_eq!(fs::read(trees.outside.join("a")).unwrap(), CANARY);
}

#[test]
fn a_deletion_beyond_the_size_of_the_history_can_be_undone() {
    let mut pair = Pair::new("rounds-deletion");
    pair.history_bytes = 10_000;
    fs::write(pair.trees.source.join("db"), [1; 50_000]).unwrap();
    let before = without_holes(&pair.trees.source);
    pair.round().unwrap();
    fs::remove_file(pair.trees.source.join("db")).unwrap();
    pair.round().unwrap();
    assert_eq!(pair.restored(1), before);
}

#[test]
fn an_unfinished_round_keeps_the_history_of_a_volume_that_returns_to_its_group() {
    let mut pair = Pair::new("rounds-return");
    fs::write(pair.trees.source.join("db"), "one").unwrap();
    let before = without_holes(&pair.trees.source);
    pair.round().unwrap();
    pair.name = "other";
    pair.round().unwrap();
    pair.name = NAME;
    fs::remove_file(pair.trees.source.join("db")).unwrap();
    pair.suspend();
    pair.replica().require_complete().unwrap();
    assert_eq!(pair.restored(1), before);
}

#[test]
fn a_rollback_deletes_the_new_files_before_it_writes_the_old_ones() {
    use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
    let mut pair = Pair::new("rounds-rollback");
    let [old, new] = ["a", "b"].map(|it| pair.trees.source.join(it));
    fs::write(&old, "one").unwrap();
    pair.round().unwrap();
    fs::rename(old, new).unwrap();
    pair.suspend();
    let watch = inotify::init(CreateFlags::NONBLOCK).unwrap();
    inotify::add_watch(&watch, pair.copied(""), WatchFlags::CREATE | WatchFlags::DELETE).unwrap();
    pair.replica().require_complete().unwrap();
    let mut buffer = [std::mem::MaybeUninit::uninit(); 512];
    assert_eq!(inotify::Reader::new(&watch, &mut buffer).next().unwrap().file_name(), Some(c"b"));
}

#[test]
fn a_read_error_does_not_discard_the_history() {
    let mut pair = Pair::new("rounds-read-error");
    pair.round().unwrap();
    fs::create_dir(pair.trees.target.join("undo/1/0")).unwrap();
    pair.memory = Memory::default();
    pair.round().unwrap_err();
    assert_eq!(pair.replica().state.points[0].reason, Reason::Interval);
}

#[test]
fn a_lower_limit_frees_the_history_of_a_full_disk() {
    let mut pair = Pair::new("rounds-full");
    for (text, reserve) in [("one", 0), ("two", 0), ("three", u64::MAX)] {
        fs::write(pair.trees.source.join("db"), text).unwrap();
        pair.reserve = reserve;
        assert_eq!(pair.round().is_ok(), reserve == 0);
    }
    pair.history_bytes = 0;
    pair.round().unwrap_err();
    assert!(!pair.trees.target.join("undo/1").exists());
}

#[test]
fn a_restore_does_not_change_a_hard_link_outside_the_data() {
    let mut pair = Pair::new("rounds-outside-link");
    let path = pair.trees.source.join("db");
    for first in [1, 2] {
        fs::write(&path, [[first; 16_384], [7; 16_384]].concat()).unwrap();
        pair.round().unwrap();
    }
    let (replica, outside) = (pair.replica(), pair.trees.base.join("link"));
    fs::hard_link(pair.copied("db"), &outside).unwrap();
    let tree = replica.tree(&[NAME.into()]);
    replica.rewind(replica.point(1).unwrap(), &mut Applier::for_replay(&tree)).unwrap();
    let [inside, outside] = [pair.copied("db"), outside].map(|it| fs::read(it).unwrap());
    assert_eq!((inside[0], inside[20_000], outside[0]), (1, 7, 2));
}

#[test]
fn a_former_member_leaves_the_copy_when_it_is_old_or_a_large_bind_source() {
    for (name, history_bytes, is_committed, stays) in [
        ("volume", 50_000, true, true),
        ("/small", u64::MAX, true, true),
        ("/large", 50_000, true, false),
        ("/incomplete", u64::MAX, false, false),
    ] {
        let mut pair = Pair::new("rounds-former-member");
        fs::write(pair.trees.source.join("db"), [1; 60_000]).unwrap();
        (pair.name, pair.history_bytes, pair.may_commit) = (name, history_bytes, is_committed);
        assert_eq!(pair.round().is_ok(), is_committed);
        (pair.name, pair.may_commit) = (NAME, is_committed);
        assert_eq!(pair.round().is_ok(), is_committed);
        let files = pair.replica().member_dir(&name.into());
        assert_eq!(files.exists(), stays, "{name}");
        (pair.seconds, pair.may_commit) = (8 * 24 * 3_600, true);
        pair.round().unwrap();
        assert!(!files.exists(), "{name}");
        pair.name = name;
        pair.round().unwrap();
        assert_eq!(pair.replica().require_complete().unwrap().data, [name]);
        assert_eq!(damaged_files(&pair), Some(Vec::new()), "{name}");
    }
}
