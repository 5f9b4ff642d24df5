//! Checks that hung shims and runc processes are dealt with and do not block other containers.
//!
//! A shim is the per-container process that calls runc. The fixture wraps runc in a script that
//! logs to `runc-calls` and hangs on request. Exit code 137 is SIGKILL, and 255 is reported when
//! the shim was lost.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_host::runtime::DiscoveredState;

use super::{RuntimeFixture, TIMEOUT, shim_pid, task, wait_until};
use crate::budgets::time_budget;

/// Suspends a task's shim with SIGSTOP.
fn freeze(fixture: &RuntimeFixture, n: u128) -> Pid {
    let shim = Pid::from_raw(shim_pid(fixture, task(n)));
    kill(shim, Signal::SIGSTOP).unwrap();
    shim
}

#[test]
fn unresponsive_shims_do_not_block_recovery() {
    let mut fixture = RuntimeFixture::new();
    fixture.launch(task(1), &fixture.shell("sleep 1000")).unwrap();
    fixture.launch(task(2), &fixture.shell("sleep 1000")).unwrap();
    let inputs = fixture.shell("echo ran; sleep 1000");
    fixture.runtime().prepare(task(3), &inputs).unwrap();
    fixture.runtime().create(task(3)).unwrap();
    let frozen = [freeze(&fixture, 1), freeze(&fixture, 3)];
    // Simulate a daemon that died while runc was creating a container.
    fixture.runtime().prepare(task(4), &inputs).unwrap();
    fixture.hang_runc("create", true);
    std::thread::scope(|scope| {
        let creating = scope.spawn(|| fixture.runtime().create(task(4)));
        wait_until("runc hangs", || !fixture.hung_runcs().is_empty());
        let start = Instant::now();
        let found = fixture.runtime().discover().unwrap();
        // All shims share a one-second timeout. Waiting for them individually would take ten
        // seconds each.
        time_budget(start.elapsed(), Duration::from_secs(8));
        assert_eq!(found.len(), 4);
        assert_eq!(found[0].state, DiscoveredState::Unresponsive);
        assert!(matches!(found[1].state, DiscoveredState::Running { .. }), "{found:?}");
        assert_eq!(found[2].state, DiscoveredState::Created);
        assert_eq!(found[3].state, DiscoveredState::Incomplete);
        for (pid, _) in fixture.hung_runcs() {
            kill(Pid::from_raw(pid), Signal::SIGKILL).unwrap();
        }
        creating.join().unwrap().unwrap();
    });
    fixture.hang_runc("create", false);
    fixture.reopen().discover().unwrap();
    for shim in frozen {
        kill(shim, Signal::SIGCONT).unwrap();
    }
    // The exit is reported even though the shim was unresponsive when it was found.
    fixture.runtime().kill(task(1)).unwrap();
    assert_eq!(fixture.wait(task(1)).code, 137);
    fixture.runtime().start(task(3)).unwrap();
    wait_until("the output", || fixture.log(task(3)) == "ran\n");
}

#[test]
fn shim_with_full_backlog_is_still_monitored() {
    let mut fixture = RuntimeFixture::new();
    fixture.launch(task(1), &fixture.shell("sleep 1000")).unwrap();
    let shim = freeze(&fixture, 1);
    // Connections that the shim never accepts fill its backlog.
    for _ in 0..6 {
        assert_eq!(fixture.reopen().discover().unwrap()[0].state, DiscoveredState::Unresponsive);
    }
    let path = fixture.config.exec_root.join(format!("tasks/{}/shim.sock", task(1)));
    let waiting = fill_backlog(&path);
    assert_eq!(fixture.reopen().discover().unwrap()[0].state, DiscoveredState::Unresponsive);
    drop(waiting);
    kill(shim, Signal::SIGKILL).unwrap();
    let exit = fixture.wait(task(1));
    assert_eq!((exit.code, exit.shim_lost), (255, true));
}

#[test]
fn shim_with_full_backlog_is_retried_while_others_are_active() {
    let mut fixture = RuntimeFixture::new();
    fixture.launch(task(1), &fixture.shell("sleep 1000")).unwrap();
    let shim = freeze(&fixture, 1);
    let path = fixture.config.exec_root.join(format!("tasks/{}/shim.sock", task(1)));
    let waiting = fill_backlog(&path);
    assert_eq!(fixture.reopen().discover().unwrap()[0].state, DiscoveredState::Unresponsive);
    let (stop, launched) = (AtomicBool::new(false), AtomicU32::new(0));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !stop.load(Ordering::SeqCst) {
                let n = launched.fetch_add(1, Ordering::SeqCst) + 2;
                fixture.launch(task(n.into()), &fixture.inputs(&["true"])).unwrap();
                fixture.runtime().remove(task(n.into())).unwrap();
            }
        });
        wait_until("other containers run", || launched.load(Ordering::SeqCst) > 1);
        kill(shim, Signal::SIGKILL).unwrap();
        // Stop the other thread even on a panic.
        let exit = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| fixture.wait(task(1))));
        stop.store(true, Ordering::SeqCst);
        let exit = exit.unwrap();
        assert_eq!((exit.code, exit.shim_lost), (255, true));
    });
    drop(waiting);
}

/// Connects until the backlog is full.
fn fill_backlog(path: &std::path::Path) -> Vec<std::os::fd::OwnedFd> {
    use nix::sys::socket::{AddressFamily, SockFlag, SockType, UnixAddr, connect, socket};
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let mut all = Vec::new();
    loop {
        let fd = socket(AddressFamily::Unix, SockType::SeqPacket, flags, None).unwrap();
        let address = UnixAddr::new(path).unwrap();
        match connect(std::os::fd::AsRawFd::as_raw_fd(&fd), &address) {
            Ok(()) => all.push(fd),
            Err(err) => {
                assert_eq!(err, nix::errno::Errno::EAGAIN);
                return all;
            }
        }
    }
}

/// Sets the timeout that a prepared task's shim applies to `runc SUBCOMMAND`, by replacing the
/// default in `shim.args`, which holds the shim's NUL-separated arguments.
fn limit_runc(fixture: &RuntimeFixture, n: u128, subcommand: &str, seconds: u32) {
    let path = fixture.config.exec_root.join(format!("tasks/{}/shim.args", task(n)));
    let text = std::fs::read_to_string(&path).unwrap();
    let long = if subcommand == "create" { 120 } else { 60 };
    let (old, new) =
        (format!("{subcommand}-seconds\0{long}\0"), format!("{subcommand}-seconds\0{seconds}\0"));
    assert!(text.contains(&old), "{text:?}");
    std::fs::write(path, text.replace(&old, &new)).unwrap();
}

#[test]
fn a_runc_that_takes_too_long_is_killed() {
    let fixture = RuntimeFixture::new();
    let inputs = fixture.shell("sleep 1000");
    // The retried start really runs, under the same timeout.
    for (subcommand, seconds) in [("create", 1), ("start", 5)] {
        fixture.hang_runc(subcommand, true);
        fixture.runtime().prepare(task(1), &inputs).unwrap();
        limit_runc(&fixture, 1, subcommand, seconds);
        let start = Instant::now();
        let result =
            fixture.runtime().create(task(1)).and_then(|()| fixture.runtime().start(task(1)));
        let text = result.unwrap_err().full_text();
        assert_eq!(
            text,
            format!("runc {subcommand} did not exit within {seconds} s and was killed")
        );
        time_budget(start.elapsed(), Duration::from_secs(20));
        wait_until("the exit", || fixture.hung_runcs().is_empty());
        fixture.hang_runc(subcommand, false);
        if subcommand == "start" {
            assert!(fixture.runtime().start(task(1)).unwrap() > 0, "a retry must succeed");
        }
        fixture.runtime().remove(task(1)).unwrap();
    }
}

#[test]
fn removal_does_not_wait_for_a_hung_runc() {
    let fixture = RuntimeFixture::new();
    let inputs = fixture.shell("sleep 1000");
    for subcommand in ["create", "start"] {
        fixture.runtime().prepare(task(1), &inputs).unwrap();
        fixture.hang_runc(subcommand, true);
        std::thread::scope(|scope| {
            // Simulate a call started by an earlier daemon.
            let result = scope.spawn(|| {
                fixture.runtime().create(task(1)).and_then(|()| fixture.runtime().start(task(1)))
            });
            wait_until("runc hangs", || !fixture.hung_runcs().is_empty());
            let start = Instant::now();
            fixture.runtime().clean(task(1)).unwrap();
            time_budget(start.elapsed(), Duration::from_secs(5));
            wait_until("the exit", || fixture.hung_runcs().is_empty());
            let error = result.join().unwrap().unwrap_err().full_text();
            assert!(!error.contains("did not exit within"), "the removal waited: {error}");
        });
        fixture.hang_runc(subcommand, false);
        fixture.runtime().remove(task(1)).unwrap();
        let calls = std::fs::read_to_string(fixture.base.join("runc-calls")).unwrap();
        assert!(calls.contains(subcommand), "{calls}");
        assert_eq!(fixture.runtime().discover().unwrap(), []);
    }
}

/// Whether the process has exited. It may still be a zombie.
pub(super) fn has_exited(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.is_empty() || stat.contains(") Z ")
}

#[test]
fn container_with_hung_shim_can_be_stopped_and_killed() {
    let fixture = RuntimeFixture::new();
    let pid = fixture.launch(task(1), &fixture.shell("sleep 1000 & sleep 1000")).unwrap();
    fixture
        .launch(task(2), &fixture.shell("trap 'exit 3' TERM; echo ready; sleep 1000 & wait"))
        .unwrap();
    wait_until("the trap", || fixture.log(task(2)) == "ready\n");
    freeze(&fixture, 1);
    let second = freeze(&fixture, 2);
    // Both calls wait for the same timeout.
    std::thread::scope(|scope| {
        scope.spawn(|| assert!(fixture.runtime().stop(task(2)).unwrap(), "signalled directly"));
        assert!(fixture.runtime().kill(task(1)).unwrap());
    });
    wait_until("the exit", || has_exited(pid));
    let exit = fixture.wait(task(1));
    assert_eq!((exit.code, exit.shim_lost), (255, true));
    fixture.runtime().clean(task(1)).unwrap();
    assert!(fixture.runtime().exit_record(task(1)).unwrap().unwrap().shim_lost);
    kill(second, Signal::SIGCONT).unwrap();
    assert_eq!(fixture.wait(task(2)).code, 3);
}

#[test]
fn container_with_hung_shim_can_be_removed() {
    let fixture = RuntimeFixture::new();
    let pid = fixture.launch(task(1), &fixture.shell("sleep 1000")).unwrap();
    let path = fixture.config.exec_root.join(format!("tasks/{}/shim.sock", task(1)));
    freeze(&fixture, 1);
    let waiting = fill_backlog(&path);
    fixture.runtime().remove(task(1)).unwrap();
    assert!(has_exited(pid));
    drop(waiting);

    // A container that is still being created can be removed too, and no runc keeps running.
    fixture.runtime().prepare(task(2), &fixture.shell("sleep 1000")).unwrap();
    fixture.hang_runc("create", true);
    std::thread::scope(|scope| {
        let result = scope.spawn(|| fixture.runtime().create(task(2)));
        wait_until("runc hangs", || !fixture.hung_runcs().is_empty());
        freeze(&fixture, 2);
        fixture.runtime().remove(task(2)).unwrap();
        wait_until("the exit", || fixture.hung_runcs().is_empty());
        assert!(result.join().unwrap().is_err());
    });
    assert_eq!(fixture.runtime().discover().unwrap(), []);
}

#[test]
fn container_with_hung_shim_fails_to_start_and_exits() {
    let fixture = RuntimeFixture::new();
    fixture.runtime().prepare(task(1), &fixture.shell("sleep 1000")).unwrap();
    fixture.runtime().create(task(1)).unwrap();
    freeze(&fixture, 1);
    assert!(fixture.runtime().start(task(1)).unwrap_err().is_temporary());
    let err = fixture.runtime().start(task(1)).unwrap_err();
    assert!(!err.is_temporary(), "must not be retried: {}", err.full_text());
    assert!(fixture.wait(task(1)).shim_lost);
}

#[test]
fn the_runc_that_was_checked_is_the_one_that_runs() {
    let mut fixture = RuntimeFixture::new();
    fixture.runtime = None;
    let calls = fixture.base.join("runc-calls");
    std::fs::remove_file(&calls).unwrap();
    let path = format!("{}:/usr/sbin:/usr/bin:/bin", fixture.base.join("bin").display());
    assert!(super::crash::helper(&fixture, "run-once").run_with_path(&path).success());
    let calls = std::fs::read_to_string(calls).unwrap();
    for subcommand in ["--version", " create ", " start "] {
        assert!(calls.contains(subcommand), "{calls}");
    }
    fixture.reopen();
}

#[test]
fn purge_waits_for_the_scratch_container_of_a_probe() {
    let fixture = RuntimeFixture::new();
    fixture.launch(task(1), &fixture.shell("sleep 1000")).unwrap();
    fixture.hang_runc("create", true);
    std::thread::scope(|scope| {
        scope.spawn(|| fixture.runtime().run_health_check(task(1), &["true".into()], TIMEOUT));
        wait_until("runc hangs", || !fixture.hung_runcs().is_empty());
        let purging = scope.spawn(|| {
            fixture.runtime().purge();
            fixture.config.exec_root.join("seccomp").exists()
        });
        for (pid, _) in fixture.hung_runcs() {
            kill(Pid::from_raw(pid), Signal::SIGKILL).unwrap();
        }
        assert!(!purging.join().unwrap(), "the scratch container outlasted the purge");
    });
}
