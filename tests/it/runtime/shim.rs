//! Tests the shim's footprint, its protocol and recovery from its death.
//!
//! The shim is the per-container process that stores logs and writes the exit record. A directory
//! named `exit.new` blocks the record's temporary file, so the write fails. Scripts wait for the
//! test to create `/go`. `fixture.runtime = None` simulates a stopped daemon. Exit code 137 is
//! SIGKILL, and 255 is reported when the shim was lost. Valid shim packets start with `SK`.

use std::os::fd::AsRawFd;

use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockType, UnixAddr, connect, recv, send, socket,
};
use nix::unistd::Pid;
use skep_base::time::Span;
use skep_host::runtime::DiscoveredState;

use super::stuck::has_exited;
use super::{RuntimeFixture, shim_pid, task, wait_until};
use crate::budgets::{rounds, time_budget};

/// Returns the value of `key` in `/proc/PID/FILE`.
fn proc_value(pid: i32, file: &str, key: &str) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix(key)).unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}

/// The process's own memory: without the program's text, which all skep processes share.
fn anonymous_kib(pid: i32) -> u64 {
    proc_value(pid, "smaps_rollup", "Anonymous:")
}

#[test]
fn one_thread_and_the_same_memory_whatever_is_logged() {
    let fixture = RuntimeFixture::new();
    let megabytes = rounds(10, 100) as u64;
    let script = &format!(
        "head -c 1000 /dev/zero | tr '\\0' x; echo; read line < /dev/zero & \
        while [ ! -e /go ]; do sleep 0.05; done; \
        yes 'a line like many others that a program prints all day' | head -c {megabytes}000000; \
        touch /done; sleep 1000"
    );
    fixture.launch(task(1), &fixture.shell(script)).unwrap();
    wait_until("the first line", || fixture.log(task(1)).ends_with("x\n"));
    let shim = shim_pid(&fixture, task(1));
    assert_eq!(proc_value(shim, "status", "Threads:"), 1);
    let before = anonymous_kib(shim);
    let root = fixture.config.exec_root.join(format!("tasks/{}/rootfs", task(1)));
    std::fs::write(root.join("go"), "").unwrap();
    wait_until("the output", || root.join("done").exists());
    // `log_counts` returns `None` if the shim is slow to respond.
    wait_until("the log", || {
        fixture
            .runtime()
            .log_counts(task(1))
            .is_some_and(|(written, _)| written > 17_000 * megabytes)
    });
    let after = anonymous_kib(shim);
    assert!(after <= before + 64, "{before} KiB before and {after} KiB after {megabytes} MB");
    // Some hosts refuse a lower OOM score even to root. The shim then runs without it.
    let allowed = std::process::Command::new("sh")
        .args(["-c", "echo -999 2>/dev/null >/proc/self/oom_score_adj"])
        .stderr(std::process::Stdio::null())
        .status()
        .unwrap()
        .success();
    assert_eq!(
        std::fs::read_to_string(format!("/proc/{shim}/oom_score_adj")).unwrap().trim() == "-999",
        allowed
    );
    // Lock, socket, signals, two pipes, the log, /dev/null and the three standard ones.
    let open = std::fs::read_dir(format!("/proc/{shim}/fd")).unwrap().count();
    assert!(open <= 12, "{open} descriptors");
}

#[test]
fn a_container_without_its_shim_is_killed_after_the_grace_period() {
    let mut fixture = RuntimeFixture::new();
    let pid = fixture.launch(task(1), &fixture.shell("sleep 1000")).unwrap();
    // Until the exec, the process is runc's, which exits on the stop signal.
    wait_until("the program runs", || {
        !std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap().starts_with("runc")
    });
    let killed = std::time::Instant::now();
    kill(Pid::from_raw(shim_pid(&fixture, task(1))), Signal::SIGKILL).unwrap();
    let exit = fixture.wait(task(1));
    assert!(killed.elapsed() >= std::time::Duration::from_millis(100));
    assert_eq!((exit.code, exit.shim_lost), (255, true));
    assert!(has_exited(pid), "a replacement may start now");
    let found = fixture.reopen().discover().unwrap();
    assert!(matches!(found[0].state, DiscoveredState::Exited(exit) if exit.shim_lost), "{found:?}");
    fixture.runtime().clean(task(1)).unwrap();
    let found = fixture.reopen().discover().unwrap();
    assert!(matches!(found[0].state, DiscoveredState::Exited(exit) if exit.shim_lost), "{found:?}");
}

/// Starts a container that saves on SIGUSR1, after more output than a pipe holds. Returns the file.
fn launch_saver(fixture: &RuntimeFixture) -> std::path::PathBuf {
    let script = "trap 'head -c 300000 /dev/zero && echo saved >>/saved; exit' USR1; echo ready; \
                  while echo busy >&2; do sleep 0.02; done";
    let mut inputs = fixture.shell(script);
    inputs.container.stop_signal = "SIGUSR1".to_owned();
    inputs.container.stop_grace = Some(Span::from_secs(30));
    fixture.launch(task(1), &inputs).unwrap();
    wait_until("the trap", || fixture.log(task(1)).contains("ready"));
    fixture.runtime().task_dir(task(1)).join("upper/saved")
}

#[test]
fn a_container_without_its_shim_shuts_down_on_its_stop_signal() {
    let fixture = RuntimeFixture::new();
    let saved = launch_saver(&fixture);
    kill(Pid::from_raw(shim_pid(&fixture, task(1))), Signal::SIGKILL).unwrap();
    assert!(fixture.wait(task(1)).shim_lost);
    assert_eq!(std::fs::read_to_string(saved).unwrap(), "saved\n");
}

#[test]
fn a_container_that_lost_its_shim_without_a_daemon_shuts_down_too() {
    let mut fixture = RuntimeFixture::new();
    let saved = launch_saver(&fixture);
    fixture.runtime = None;
    let shim = shim_pid(&fixture, task(1));
    kill(Pid::from_raw(shim), Signal::SIGKILL).unwrap();
    wait_until("the shim's exit", || has_exited(shim.cast_unsigned()));
    let found = fixture.reopen().discover().unwrap();
    assert!(matches!(found[0].state, DiscoveredState::Running { .. }), "{found:?}");
    assert!(fixture.wait(task(1)).shim_lost);
    assert_eq!(std::fs::read_to_string(saved).unwrap(), "saved\n");
}

#[test]
fn the_output_streams_can_be_opened_after_dropping_root() {
    let fixture = RuntimeFixture::new();
    for (n, tty) in [(1, false), (2, true)] {
        let mut inputs =
            fixture.shell("su web -c 'echo out >/dev/stdout && echo err >/dev/stderr'");
        inputs.container.tty = tty;
        let text = fixture.output(task(n), &inputs);
        let mut lines: Vec<_> = text.lines().collect();
        lines.sort_unstable();
        assert_eq!(lines, ["err", "out"], "tty: {tty}");
    }
}

#[test]
fn shim_ignores_termination_signals() {
    let fixture = RuntimeFixture::new();
    fixture.launch(task(1), &fixture.shell("sleep 1000")).unwrap();
    let shim = Pid::from_raw(shim_pid(&fixture, task(1)));
    for signal in
        [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP, Signal::SIGPIPE, Signal::SIGUSR1]
    {
        kill(shim, signal).unwrap();
    }
    assert!(fixture.runtime().kill(task(1)).unwrap());
    assert_eq!(fixture.wait(task(1)).code, 137);
}

#[test]
fn an_exit_record_that_cannot_be_written_is_kept_and_tried_again() {
    let mut fixture = RuntimeFixture::new();
    let script = "while [ ! -e /go ]; do sleep 0.05; done; exit 6";
    fixture.launch(task(1), &fixture.shell(script)).unwrap();
    let task_dir = fixture.runtime().task_dir(task(1));
    std::fs::create_dir(task_dir.join("exit.new")).unwrap();
    let root = fixture.config.exec_root.join(format!("tasks/{}/rootfs", task(1)));
    std::fs::write(root.join("go"), "").unwrap();
    assert_eq!(fixture.wait(task(1)).code, 6);
    assert_eq!(fixture.runtime().exit_record(task(1)).unwrap(), None);
    let found = fixture.recover_containers();
    assert!(matches!(found[0].state, DiscoveredState::Exited(exit) if exit.code == 6), "{found:?}");
    std::fs::remove_dir(task_dir.join("exit.new")).unwrap();
    wait_until("the record", || fixture.runtime().exit_record(task(1)).unwrap().is_some());
    assert_eq!(fixture.runtime().exit_record(task(1)).unwrap().unwrap().code, 6);
}

#[test]
fn a_container_whose_record_cannot_be_written_is_removed_at_once() {
    let fixture = RuntimeFixture::new();
    fixture.launch(task(1), &fixture.shell("sleep 1000")).unwrap();
    std::fs::create_dir(fixture.runtime().task_dir(task(1)).join("exit.new")).unwrap();
    let start = std::time::Instant::now();
    fixture.runtime().remove(task(1)).unwrap();
    // The timeout for a shim that does not exit is ten seconds.
    time_budget(start.elapsed(), std::time::Duration::from_secs(8));
}

#[test]
fn a_damaged_exit_record_is_not_used() {
    let mut fixture = RuntimeFixture::new();
    fixture.run(task(1), &fixture.shell("exit 6"));
    let path = fixture.runtime().task_dir(task(1)).join("exit");
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[12] ^= 1;
    std::fs::write(&path, &bytes).unwrap();
    let found = fixture.recover_containers();
    assert!(matches!(found[0].state, DiscoveredState::Exited(exit) if exit.shim_lost), "{found:?}");
}

#[test]
fn malformed_packet_closes_only_its_connection() {
    let fixture = RuntimeFixture::new();
    fixture.launch(task(1), &fixture.shell("sleep 1000")).unwrap();
    let path = fixture.config.exec_root.join(format!("tasks/{}/shim.sock", task(1)));
    let open = || {
        let flags = SockFlag::SOCK_CLOEXEC;
        let fd = socket(AddressFamily::Unix, SockType::SeqPacket, flags, None).unwrap();
        connect(fd.as_raw_fd(), &UnixAddr::new(&path).unwrap()).unwrap();
        fd
    };
    for packet in
        [&b"x"[..], b"SK\x01\x02", &[0xff; 600], b"SK\x09\x01\x04\x00\x00\x00\x01\x00\x00\x00"]
    {
        let fd = open();
        send(fd.as_raw_fd(), packet, MsgFlags::empty()).unwrap();
        let mut buf = [0; 16];
        assert!(matches!(recv(fd.as_raw_fd(), &mut buf, MsgFlags::empty()), Ok(0) | Err(_)));
    }
    // Idle clients use up all connection slots, but the daemon's connection stays open.
    let idle: Vec<_> = (0..20).map(|_| open()).collect();
    drop(idle);
    assert!(fixture.runtime().kill(task(1)).unwrap());
    assert_eq!(fixture.wait(task(1)).code, 137);
}

#[test]
fn only_the_exit_record_is_synced() {
    let fixture = RuntimeFixture::new();
    let trace = fixture.base.join("trace");
    let status = super::crash::helper(&fixture, "run-once")
        .wrap(
            "strace",
            &["-f", "-qq", "-e", "trace=fsync,fdatasync,sync_file_range,syncfs,sync", "-o"],
        )
        .wrap_arg(trace.to_str().unwrap())
        .run();
    assert!(status.success());
    let text = std::fs::read_to_string(&trace).unwrap();
    let syncs: Vec<&str> =
        text.lines().filter(|line| line.contains("sync") && line.contains('(')).collect();
    // One sync for the exit record and one for its directory.
    assert_eq!(syncs.len(), 2, "{syncs:?}");
}
