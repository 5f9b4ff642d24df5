//! Runs rounds with the write hint on a real ext4 file system. These tests need root.

mod disk;
mod writer;

use std::cell::RefCell;
use std::fs;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use rustix::fs::{FallocateFlags, fallocate};
use skep_base::sync::Mutex;
use skep_model::standby::Method;

use self::disk::Disk;
use self::writer::{PAGE, SIZE, Writer};
use super::comparison::{bytes_read_by_thread, overwrite};
use super::rounds::Pair;
use crate::rounds::checksums::deferred;
use crate::rounds::hint::{Hints, dirty_bytes, remove_unused_instances};
use crate::rounds::{Index, Tree};

const FILE: &str = "root/data/db";
const EVENT_SWITCH: &str = "events/block/block_rq_complete/enable";

/// A standby of the disk's data that has had its first round.
fn standby(name: &str, disk: &Disk) -> Pair {
    standby_with(name, disk, Hints::new(disk.path("marker")))
}

fn standby_with(name: &str, disk: &Disk, hints: Hints) -> Pair {
    let mut pair = Pair::new(name);
    fs::remove_dir(std::mem::replace(&mut pair.trees.source, disk.path("root/data"))).unwrap();
    pair.index.hints = hints;
    pair.round().unwrap();
    // The events of the first copy must not cover later writes.
    std::thread::sleep(Duration::from_millis(200));
    pair.round().unwrap();
    pair
}

fn is_copied(pair: &Pair, writer: &Writer) -> bool {
    fs::read(pair.copied("db")).unwrap() == writer.expected
}

#[track_caller]
fn assert_round(pair: &mut Pair, writer: &Writer, method: Method) {
    pair.round().unwrap();
    assert!(is_copied(pair, writer), "the copy differs");
    assert_eq!(pair.index.hints.method(), method);
}

/// Writes more blocks at once than the kernel's buffer has room for, as far as timing allows.
fn overflow(disk: &Disk, writer: &mut Writer) {
    disk.set_trace_file("buffer_size_kb", "1");
    writer.submit(1_000);
    writer.wait();
    // On a slow machine the reader keeps up with the disk, but not with this.
    let marker = fs::File::create(disk.instances()[0].join("trace_marker")).unwrap();
    let text = [b'x'; 500];
    (0..100).for_each(|_| std::io::Write::write_all(&mut &marker, &text).unwrap());
    disk.set_trace_file("buffer_size_kb", "512");
}

/// Runs a round beside a writing thread. Returns whether it ended, and was compared with its pause.
fn compare_round(pair: &mut Pair, writer: &Mutex<Writer>, context: &str) -> bool {
    let instants = RefCell::new(None);
    let result = std::thread::scope(|scope| {
        scope.spawn(|| {
            for _ in 0..12 {
                writer.lock().change();
                std::thread::sleep(Duration::from_millis(2));
            }
        });
        pair.round_with(&|work| {
            let mut writer = writer.lock();
            (0..3).for_each(|_| writer.change());
            let (before, in_flight) = (writer.expected.clone(), [0, 0, 16][writer.draw(3)]);
            writer.submit(in_flight);
            work();
            writer.wait();
            instants.replace(Some((before, writer.expected.clone())));
            Ok(())
        })
    });
    if let Err(error) = result {
        let causes = ["connection was lost", "pause reached", "pause would take"];
        assert!(causes.iter().any(|it| error.to_string().contains(it)), "{context}: {error}");
        return false;
    }
    let Some((before, after)) = instants.take() else { return false };
    let copy = fs::read(pair.copied("db")).unwrap();
    assert_eq!(copy.len(), before.len(), "{context}");
    let mut pages = copy.chunks(PAGE).zip(before.chunks(PAGE).zip(after.chunks(PAGE)));
    // Only a write that was in flight may be missing, also in part.
    let wrong = pages.position(|(copy, (before, after))| {
        copy != after && (0..copy.len()).any(|at| copy[at] != before[at] && copy[at] != after[at])
    });
    assert_eq!(wrong, None, "{context}: this page differs");
    true
}

/// Compares `HINT_ROUNDS` rounds to two standbys of one file. `SEED` selects the writes.
fn compare_rounds(name: &str, has_partition: bool, options: &str) {
    let setting = |name, default| std::env::var(name).map_or(default, |it| it.parse().unwrap());
    let (rounds, seed) = (setting("HINT_ROUNDS", 24usize), setting("SEED", 1).to_le_bytes()[0]);
    let disk = Disk::new(name, has_partition, options);
    let writer = Mutex::new(Writer::create(&disk.path(FILE), seed));
    // One of the standbys takes the disk for a slow one.
    let mut pairs = [("a", has_partition), ("b", !has_partition)].map(|(suffix, is_slow)| {
        let mut hints = Hints::new(disk.path("marker"));
        hints.slow_flush = if is_slow { Duration::ZERO } else { Duration::MAX };
        standby_with(&format!("{name}-{suffix}"), &disk, hints)
    });
    pairs[1].has_slices = true;
    let instances = disk.instances();
    assert_eq!(instances.len(), 1, "the standbys share a trace");
    let (mut methods, mut number) = (Vec::new(), 0);
    while methods.len() < rounds {
        number += 1;
        let draw = |limit| writer.lock().draw(limit);
        let pair = &mut pairs[draw(2)];
        (pair.cut_after, pair.pause_max) = (usize::MAX, Duration::from_secs(60));
        (pair.write_time, pair.history_bytes) = (2_000_000, 1 << 20);
        match number % 25 {
            4 => pair.cut_after = draw(3_000),
            8 | 9 => pair.pause_max = Duration::from_micros(draw(20_000) as u64),
            10 => pair.pause_max = Duration::ZERO,
            14 => overflow(&disk, &mut writer.lock()),
            22 => pair.index.require_comparison(),
            _ => {}
        }
        (0..draw(10)).for_each(|_| writer.lock().change());
        if compare_round(pair, &writer, &format!("SEED={seed}, round {number}")) {
            methods.push(pair.index.hints.method());
            if pair.has_slices {
                pair.index.start_comparison();
                for _ in 0..draw(6) {
                    writer.lock().change();
                    pair.slice();
                }
            }
        }
        assert!(!disk.path("marker").exists(), "SEED={seed}, round {number}: a miss was reported");
        assert_eq!(disk.instances(), instances, "SEED={seed}, round {number}: the trace stopped");
    }
    let [hinted, lost] = [Method::Hint, Method::LostEvents]
        .map(|method| methods.iter().filter(|it| **it == method).count());
    println!(
        "{name}: {rounds} equal rounds, {lost} after lost events; {} interrupted",
        number - rounds
    );
    assert!(hinted + lost == rounds && hinted > rounds * 3 / 4 && lost > 0, "{methods:?}");
}

#[test]
#[ignore = "needs root and loop devices: sudo tests/run.sh privileged"]
fn every_round_equals_its_pause_under_random_writes_on_a_disk() {
    compare_rounds("hint-disk", false, "data=writeback,nodelalloc");
}

#[test]
#[ignore = "needs root and loop devices: sudo tests/run.sh privileged"]
fn every_round_equals_its_pause_under_random_writes_on_a_partition() {
    compare_rounds("hint-partition", true, "discard");
}

#[test]
#[ignore = "needs root and loop devices: sudo tests/run.sh privileged"]
fn on_a_slow_disk_a_round_copies_dirty_pages_without_writing_them() {
    let disk = Disk::new("hint-slow", false, "data=ordered");
    let mut writer = Writer::create(&disk.path(FILE), 1);
    let mut hints = Hints::new(disk.path("marker"));
    hints.slow_flush = Duration::ZERO;
    let mut pair = standby_with("hint-slow", &disk, hints);
    let file = fs::File::options().write(true).open(disk.path(FILE)).unwrap();
    for byte in [1, 2] {
        file.write_all_at(&[byte], 0).unwrap();
        writer.expected[0] = byte;
        std::thread::sleep(Duration::from_millis(40));
        assert_round(&mut pair, &writer, Method::Hint);
        // Before Linux 6.5, a pass cannot list dirty pages.
        assert_ne!(dirty_bytes(&file, 0..1).ok(), Some(0));
    }
}

#[test]
#[ignore = "needs root and loop devices: sudo tests/run.sh privileged"]
fn a_round_reads_only_the_written_blocks_and_the_trace_ends_with_the_index() {
    let disk = Disk::new("hint-reads", true, "defaults");
    let mut pair = standby("hint-reads", &disk);
    assert_eq!((pair.index.hints.method(), disk.instances()), (Method::SmallFiles, vec![]));
    let mut writer = Writer::create(&disk.path(FILE), 1);
    for _ in 0..2 {
        assert_round(&mut pair, &writer, Method::Hint);
        std::thread::sleep(Duration::from_millis(200));
    }
    writer.submit(5);
    writer.wait();
    let before = bytes_read_by_thread();
    pair.round().unwrap();
    let read = bytes_read_by_thread() - before;
    assert!(read < SIZE / 10 && is_copied(&pair, &writer), "{read} bytes were read");

    let leftover = disk.path(&format!("tracing/instances/skep-crashed-{}", std::process::id()));
    fs::create_dir(&leftover).unwrap();
    remove_unused_instances();
    assert_eq!((leftover.exists(), disk.instances().len()), (false, 1));
    drop(pair);
    assert_eq!(disk.instances().len(), 0);
}

#[test]
#[ignore = "needs root and loop devices: sudo tests/run.sh privileged"]
fn neither_a_restart_nor_a_comparison_makes_a_round_read_a_file_whole() {
    let disk = Disk::new("hint-restart", false, "defaults");
    let mut writer = Writer::create(&disk.path(FILE), 1);
    let mut pair = standby("hint-restart", &disk);
    pair.has_slices = true;
    pair.index = Index::new().unwrap();
    pair.index.hints = Hints::new(disk.path("marker"));
    for step in ["restart", "first write", "comparison"] {
        if step != "restart" {
            writer.submit(5);
            writer.wait();
        }
        if step == "comparison" {
            pair.compare_in_slices();
        }
        let before = bytes_read_by_thread();
        pair.round().unwrap();
        let read = bytes_read_by_thread() - before;
        assert!(read < SIZE / 10 && is_copied(&pair, &writer), "{step}: {read} bytes were read");
    }
}

#[test]
#[ignore = "needs root and loop devices: sudo tests/run.sh privileged"]
fn a_large_file_that_differs_is_not_overwritten_after_lost_events() {
    let disk = Disk::new("hint-corrupt", false, "defaults");
    let _writer = Writer::create(&disk.path(FILE), 1);
    for has_slices in [false, true] {
        let mut pair = standby("hint-corrupt", &disk);
        overwrite(&pair.copied("db"), 100_000);
        let damaged = fs::read(pair.copied("db")).unwrap();
        pair.has_slices = has_slices;
        pair.index = Index::new().unwrap();
        pair.index.hints = Hints::new(disk.path("marker"));
        if has_slices {
            pair.round().unwrap();
            disk.set_trace_file("trace", "");
            pair.compare_in_slices();
        }
        for _ in 0..2 {
            let error = pair.round().unwrap_err().to_string();
            assert!(error.contains("differs from its copy"), "{error}");
            assert!(fs::read(pair.copied("db")).unwrap() == damaged);
        }
        // The end of the pair would delete its source.
        pair.trees.source = disk.path("none");
    }
}

#[test]
#[ignore = "needs root and loop devices: sudo tests/run.sh privileged"]
fn a_dirty_page_that_is_copied_and_then_dropped_leaves_the_copy() {
    let disk = Disk::new("hint-dropped", false, "defaults");
    let writer = RefCell::new(Writer::create(&disk.path(FILE), 1));
    writer.borrow_mut().clear(0..SIZE / 2, FallocateFlags::PUNCH_HOLE);
    let mut pair = standby("hint-dropped", &disk);
    writer.borrow_mut().write(SIZE - 1..SIZE, 2);
    pair.write_time = 50_000_000;
    pair.round_with(&|work| {
        writer.borrow_mut().write(0..PAGE, 2);
        work();
        Ok(())
    })
    .unwrap();
    assert!(is_copied(&pair, &writer.borrow()));
    writer.borrow_mut().clear(0..SIZE / 2, FallocateFlags::PUNCH_HOLE);
    assert_round(&mut pair, &writer.borrow(), Method::Hint);
}

#[test]
#[ignore = "needs root and loop devices: sudo tests/run.sh privileged"]
fn the_next_round_reads_the_blocks_of_an_abandoned_pause() {
    let disk = Disk::new("hint-abandoned", false, "defaults");
    let writer = RefCell::new(Writer::create(&disk.path(FILE), 1));
    let mut pair = standby("hint-abandoned", &disk);
    pair.write_time = 50_000_000;
    // The limit has to let the pause begin, and end it in the middle of the file.
    let is_abandoned = (2..200).any(|value| {
        writer.borrow_mut().write(SIZE - 1..SIZE, value);
        pair.pause_max = Duration::from_millis(1 << (value % 8));
        let result = pair.round_with(&|work| {
            writer.borrow_mut().write(0..SIZE, value);
            writer.borrow().file.sync_all().unwrap();
            std::thread::sleep(Duration::from_millis(200));
            work();
            Ok(())
        });
        result.is_err() && fs::read(pair.copied("db")).unwrap()[0] == value
    });
    assert!(is_abandoned);
    pair.pause_max = Duration::from_secs(60);
    assert_round(&mut pair, &writer.borrow(), Method::Hint);
}

#[test]
#[ignore = "needs root and loop devices: sudo tests/run.sh privileged"]
fn any_doubt_makes_a_round_read_the_whole_file() {
    let disk = Disk::new("hint-doubt", false, "defaults");
    let mut writer = Writer::create(&disk.path(FILE), 1);
    let mut pair = standby("hint-doubt", &disk);
    let write = |writer: &mut Writer| {
        writer.submit(5);
        writer.wait();
    };
    // Clearing the buffer drops events without a trace in the stream.
    write(&mut writer);
    disk.set_trace_file("trace", "");
    assert_round(&mut pair, &writer, Method::LostEvents);
    for switch in ["tracing_on", EVENT_SWITCH] {
        disk.set_trace_file(switch, "0");
        for method in [Method::LostEvents, Method::Hint] {
            write(&mut writer);
            assert_round(&mut pair, &writer, method);
        }
    }
    fallocate(&writer.file, FallocateFlags::COLLAPSE_RANGE, 0, PAGE as u64).unwrap();
    writer.expected.drain(..PAGE);
    assert_round(&mut pair, &writer, Method::LostEvents);
    drop(writer);
    for (script, method) in [
        ("umount root; mount dev/disk root", Method::LostEvents),
        ("umount root; mount -o data=journal dev/disk root", Method::UnknownFileSystem),
        ("umount root; mkfs.ext3 -qF dev/disk; mount -t ext4 dev/disk root", Method::NoTracing),
        ("umount root; mount -t tmpfs none root", Method::UnknownFileSystem),
    ] {
        // A child process of another test may still have the file open.
        disk.run(&script.replace("umount root", "until umount root; do sleep 0.1; done"));
        disk.run(
            "mkdir -p root/data; dd if=/dev/urandom of=root/data/db bs=1M count=1 conv=notrunc",
        );
        pair.round().unwrap();
        assert!(
            fs::read(pair.copied("db")).unwrap() == fs::read(disk.path(FILE)).unwrap(),
            "{script}"
        );
        assert_eq!(pair.index.hints.method(), method, "{script}");
    }
}

#[test]
#[ignore = "needs root and loop devices: sudo tests/run.sh privileged"]
fn the_comparison_reports_a_miss_repairs_all_copies_and_switches_the_hint_off() {
    check_miss(|pair| pair.index.require_comparison());
    check_miss(|pair| _ = pair.compare_in_slices());
}

fn check_miss(compare: fn(&mut Pair)) {
    let disk = Disk::new("hint-miss", false, "defaults");
    let mut writer = Writer::create(&disk.path(FILE), 1);
    let mut pairs = ["hint-miss-a", "hint-miss-b"].map(|it| standby(it, &disk));
    disk.set_trace_file("tracing_on", "0");
    writer.submit(5);
    writer.wait();
    disk.set_trace_file("tracing_on", "1");
    for pair in &mut pairs {
        pair.round().unwrap();
        assert!(!is_copied(pair, &writer), "the hint misses the writes");
    }
    compare(&mut pairs[0]);
    for at in [0, 1, 0] {
        assert_round(&mut pairs[at], &writer, Method::SwitchedOff);
    }
    let report = fs::read_to_string(disk.path("marker")).unwrap();
    assert!(report.starts_with("\"data/db\" has changed without a write event"), "{report}");
    assert_eq!(disk.instances().len(), 0);
    fs::remove_file(disk.path("marker")).unwrap();
    writer.write(0..1, 2);
    assert_round(&mut pairs[0], &writer, Method::Hint);
}

#[test]
#[ignore = "needs root and loop devices: sudo tests/run.sh privileged"]
fn a_deferred_verification_finds_damage_only_where_no_service_has_written() {
    let disk = Disk::new("hint-deferred", false, "rw");
    let mut writer = Writer::create(&disk.path(FILE), 1);
    let mut pair = standby_with("hint-deferred-copy", &disk, Hints::default());
    let (name, pending) = ("data".into(), pair.trees.base.join("pending"));
    // The source stands for the published copy, and `work` for its service.
    let live = Tree::default().with(&name, disk.path("root/data"));
    let verify = |pair: &Pair, work: &mut dyn FnMut()| {
        let hints = (Hints::new(disk.path("marker")), fs::File::open(disk.path("root")).unwrap());
        let verification = pair.replica().verification().unwrap();
        let watches = verification.defer(&name, &live, "boot", &pending, Some(hints)).unwrap();
        work();
        let mut damaged = Vec::new();
        let totals = deferred::verify(&pending, &live, "boot", watches, &mut |sentence| {
            damaged.push(sentence);
            Ok(())
        });
        (totals.unwrap().skipped, damaged)
    };
    // The writer also truncates, punches holes, and stores through a mapping.
    for _ in 0..8 {
        assert_eq!(verify(&pair, &mut || (0..12).for_each(|_| writer.change())), (0, Vec::new()));
        disk.run("sync -f root");
        pair.round().unwrap();
    }

    fs::write(disk.path(FILE), vec![1; 1 << 20]).unwrap();
    pair.round().unwrap();
    overwrite(&disk.path(FILE), 500_000);
    disk.run("sync -f root");
    let expected = vec!["\"data/db\" does not match its checksums".to_owned()];
    assert_eq!(verify(&pair, &mut || overwrite(&disk.path(FILE), 0)), (0, expected));
}
