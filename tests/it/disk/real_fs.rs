//! Tests durability on real file systems, with a full disk and killed processes.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use skep_base::encoding::wire::{Entry, HardState, Kind, LogRecord};
use skep_os::disk::layout::{DataRoot, ExecRoot};
use skep_os::disk::lock::RootLock;
use skep_os::disk::wal::RESERVE_BYTES;
use skep_os::disk::{LogKey, Wal, load_or_create_key, state_file};
use skep_os::failpoint;
use skep_os::failpoint::Point;

use super::TempDir;

fn entry(index: u64, size: usize) -> LogRecord {
    LogRecord::Entry(Entry { term: 1, index, data: vec![0x5a; size] })
}

/// Runs `body` in a mount namespace of its own, with a small tmpfs over `dir`.
fn on_small_tmpfs(dir: &Path, options: &str, body: impl FnOnce() + Send) {
    std::thread::scope(|scope| {
        let run = || {
            unshare(CloneFlags::CLONE_NEWNS).expect("root is needed for a mount namespace");
            let private = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
            mount(None::<&str>, "/", None::<&str>, private, None::<&str>).unwrap();
            mount(Some("tmpfs"), dir, Some("tmpfs"), MsFlags::empty(), Some(options)).unwrap();
            body();
            umount2(dir, MntFlags::MNT_DETACH).unwrap();
        };
        let thread = scope.spawn(run);
        if let Err(panic) = thread.join() {
            std::panic::resume_unwind(panic);
        }
    });
}

#[test]
fn full_tmpfs_rejects_writes_and_recovers() {
    let dir = TempDir::new();
    on_small_tmpfs(&dir.0, "size=5m,mode=0700", || {
        let key = load_or_create_key(&dir.0).unwrap();
        let (mut wal, _) = Wal::open(&dir.0, &key).unwrap();
        let (filler, ballast) = (dir.0.join("hog"), dir.0.join("ballast"));
        std::fs::write(&ballast, vec![1; 2 << 20]).unwrap();
        let mut last = 0;
        let error = loop {
            match wal.append(&[entry(last + 1, 100_000)]) {
                Ok(()) => last += 1,
                Err(error) => break error,
            }
            assert!(last < 40, "the disk never filled up");
        };
        assert!(last >= 10, "{last} entries fit");
        assert!(error.is_full() && error.to_string().contains("no space left for the log"));
        assert!(error.to_string().contains("'skep system prune'"), "{error}");
        // The reserve is only for operations that free space.
        assert_eq!(wal.reserve(), RESERVE_BYTES);
        let before = last;
        while wal.append_urgent(&[entry(last + 1, 100_000)]).is_ok() {
            last += 1;
            assert!(wal.append(&[entry(last + 1, 10)]).unwrap_err().is_full());
        }
        assert!((8..12).contains(&(last - before)), "{} urgent ones", last - before);
        assert_eq!(wal.reserve(), 0, "the reserve must be released");
        std::fs::write(&filler, vec![1; 3 << 20]).unwrap_err();
        let old: Option<Vec<u8>> = state_file::read(&dir.0.join("state"), Kind::NODE, 1).unwrap();
        assert_eq!(old, None);
        let refused = state_file::write(&dir.0.join("state"), Kind::NODE, 1, &vec![1u8; 1 << 20]);
        assert!(refused.unwrap_err().is_full());
        assert!(!dir.0.join("state.tmp").exists(), "a failed write must leave no file");
        let full = wal.append(&[entry(last + 1, 200_000)]).unwrap_err();
        assert!(full.is_full(), "{full}");
        // A restart on the full disk serves everything.
        drop(wal);
        let (mut wal, recovered) = Wal::open(&dir.0, &key).unwrap();
        assert_eq!(u64::try_from(recovered.entries.len()).unwrap(), last);
        assert_eq!(recovered.torn_tail, None);
        std::fs::remove_file(&filler).unwrap();
        std::fs::remove_file(&ballast).unwrap();
        wal.append(&[entry(last + 1, 10_000)]).unwrap();
        wal.append(&[entry(last + 2, 10_000)]).unwrap();
        wal.save_snapshot(last, 1, b"").unwrap();
        wal.save_snapshot(last + 1, 1, b"").unwrap();
        assert_eq!(wal.compact(last + 1).unwrap(), 1);
        wal.append(&[entry(last + 3, 10)]).unwrap();
        assert_eq!(wal.reserve(), RESERVE_BYTES, "the reserve must be restored");
        drop(wal);
        let (_, recovered) = Wal::open(&dir.0, &key).unwrap();
        assert_eq!(recovered.entries.len(), 2);
    });
}

/// The child process that gets killed. It loops over appends, restarts, snapshots and state file
/// writes, and prints each step only after it is acknowledged.
#[test]
#[ignore = "the process that the test below starts and kills"]
fn killed_child() {
    let dir = std::env::var("SKEP_TEST_DIR").unwrap();
    let dir = Path::new(&dir);
    let armed = std::env::var("SKEP_FAILPOINT").unwrap();
    failpoint::arm(armed.parse().unwrap());
    let key = load_or_create_key(dir).unwrap();
    let state = dir.join("state");
    loop {
        let (mut wal, recovered) = Wal::open(dir, &key).unwrap();
        let snapshot = recovered.snapshot.as_ref().map_or(0, |s| s.index);
        let mut last = recovered.entries.last().map_or(snapshot, |entry| entry.index);
        for _ in 0..10 {
            wal.append(&[entry(last + 1, 100)]).unwrap();
            last += 1;
            println!("\nentry {last}");
            state_file::write_with_backup(&state, Kind::NODE, 1, &last).unwrap();
            println!("\nstate {last}");
        }
        wal.append(&[LogRecord::HardState(HardState { term: last, vote: None, commit: last })])
            .unwrap();
        println!("\nterm {last}");
        wal.save_snapshot(last - 5, 1, &vec![7; 5_000]).unwrap();
        println!("\nsnapshot {}", last - 5);
        wal.compact(last - 5).unwrap();
    }
}

#[test]
fn acknowledged_writes_survive_a_kill_at_every_failpoint() {
    let prefixes = ["wal.", "snapshot.", "ledger."];
    let points =
        Point::ALL.iter().filter(|p| prefixes.iter().any(|name| p.name().starts_with(name)));
    let mut kills = 0;
    for point in points {
        for pass in [1, 3, 11] {
            let dir = TempDir::new();
            let child = Command::new(std::env::current_exe().unwrap())
                .args(["--exact", "disk::real_fs::killed_child", "--ignored", "--nocapture"])
                .env("SKEP_TEST_DIR", &dir.0)
                .env("SKEP_FAILPOINT", format!("{}:{pass}", point.name()))
                .output()
                .unwrap();
            let name = format!("{}:{pass}", point.name());
            let signal = std::os::unix::process::ExitStatusExt::signal(&child.status);
            assert_eq!(signal, Some(9), "{name}: {child:?}");
            let stdout = String::from_utf8(child.stdout).unwrap();
            check_after_kill(&dir.0, &stdout, &name);
            kills += 1;
        }
    }
    assert!(kills >= 36, "only {kills} kills");
}

fn check_after_kill(dir: &Path, stdout: &str, name: &str) {
    let acknowledged = |prefix: &str| -> u64 {
        let lines =
            stdout.lines().filter_map(|line| line.strip_prefix(prefix)?.trim().parse().ok());
        lines.max().unwrap_or(0)
    };
    let key = load_or_create_key(dir).unwrap();
    let (mut wal, recovered) = Wal::open(dir, &key).unwrap_or_else(|e| panic!("{name}: {e}"));
    let snapshot = recovered.snapshot.as_ref().map_or(0, |s| s.index);
    let last = recovered.entries.last().map_or(snapshot, |entry| entry.index);
    assert!(last >= acknowledged("entry"), "{name}: the log ends at {last}: {stdout}");
    assert!(snapshot >= acknowledged("snapshot"), "{name}: {snapshot}: {stdout}");
    assert!(recovered.hard_state.term >= acknowledged("term"), "{name}: {recovered:?}");
    assert_eq!(u64::try_from(recovered.entries.len()).unwrap(), last - snapshot, "{name}");
    let state = state_file::read::<u64>(&dir.join("state"), Kind::NODE, 1).unwrap().unwrap_or(0);
    assert!(state >= acknowledged("state") && state <= last, "{name}: {state}: {stdout}");
    wal.append(&[entry(last + 1, 10)]).unwrap();
}

#[test]
fn one_daemon_per_data_root() {
    let dir = TempDir::new();
    let lock = RootLock::acquire("data", &dir.0).unwrap();
    let refused = RootLock::acquire("data", &dir.0).unwrap_err().to_string();
    let expected =
        format!("another skep daemon (pid {}) uses {}", std::process::id(), dir.0.display());
    assert!(refused.starts_with(&expected), "{refused}");
    drop(lock);
    drop(RootLock::acquire("data", &dir.0).unwrap());
}

#[test]
fn roots_are_private_and_invalid_paths_are_rejected() {
    let dir = TempDir::new();
    let root = DataRoot::prepare(&dir.0.join("lib/skep")).unwrap();
    let exec = ExecRoot::prepare(&dir.0.join("run/skep")).unwrap();
    for path in [root.path().to_owned(), root.raft(), root.images(), exec.tasks(), exec.netns()] {
        let mode = std::fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o700, "{}", path.display());
    }
    DataRoot::prepare(root.path()).unwrap();

    let file = dir.0.join("file");
    std::fs::write(&file, "").unwrap();
    DataRoot::prepare(&file).unwrap_err();
    let open = dir.0.join("open");
    std::fs::create_dir(&open).unwrap();
    std::fs::set_permissions(&open, PermissionsExt::from_mode(0o777)).unwrap();
    let refused = DataRoot::prepare(&open).unwrap_err().to_string();
    assert!(refused.contains("others may write to it"), "{refused}");
    let small = dir.0.join("small");
    std::fs::create_dir(&small).unwrap();
    on_small_tmpfs(&small, "size=1m,mode=0700,ro", || {
        let refused = DataRoot::prepare(&small).unwrap_err().to_string();
        assert!(refused.contains("read-only"), "{refused}");
    });
}

#[test]
fn key_is_private_and_not_regenerated_if_a_log_exists() {
    let dir = TempDir::new();
    let key = load_or_create_key(&dir.0).unwrap();
    let file = dir.0.join("log.key");
    assert_eq!(std::fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    let (mut wal, _) = Wal::open(&dir.0, &key).unwrap();
    wal.append(&[entry(1, 10)]).unwrap();
    drop(wal);
    let text = std::fs::read_dir(&dir.0)
        .unwrap()
        .map(|entry| std::fs::read(entry.unwrap().path()).unwrap());
    let needle = [0x5a; 10];
    assert!(text.into_iter().all(|bytes| !bytes.windows(10).any(|w| w == needle)), "plaintext");

    let (_, recovered) = Wal::open(&dir.0, &load_or_create_key(&dir.0).unwrap()).unwrap();
    assert_eq!(recovered.entries.len(), 1);
    let other = Wal::open(&dir.0, &LogKey::new([1; 32])).unwrap_err();
    let source = std::error::Error::source(&other).unwrap().to_string();
    assert!(source.contains("authentication failed: the key is wrong"), "{source}");
    std::fs::remove_file(&file).unwrap();
    let missing = load_or_create_key(&dir.0).unwrap_err().to_string();
    assert!(missing.contains("log.key is missing"), "{missing}");
}
