//! Tests that a crash of a skep process, or by default of a container, writes no core dump.
//!
//! The kernel reports a dump in the exit status, whether `core_pattern` names a file or a pipe.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

use nix::libc;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid, waitpid};
use nix::unistd::Pid;

use crate::compose::projects::Project;
use crate::node::{Node, SKEP, process_with, quoted_skep, run_checked};

/// Allows a dump, but keeps it small if a test fails.
const CORE_LIMIT_BYTES: u64 = 65_536;

const PTRACE_CONT: libc::c_long = 7;
const PTRACE_SEIZE: libc::c_long = 0x4206;

#[expect(unsafe_code, reason = "nix is built without its ptrace functions")]
fn ptrace(request: libc::c_long, pid: Pid, data: usize) {
    let pid = libc::c_long::from(pid.as_raw());
    // SAFETY: both requests take plain integers, and touch no memory of this process.
    let result = unsafe { libc::syscall(libc::SYS_ptrace, request, pid, 0usize, data) };
    assert_eq!(result, 0, "ptrace of {pid}: {}", std::io::Error::last_os_error());
}

fn set_core_limit(pid: Pid) {
    let options = [format!("--core={CORE_LIMIT_BYTES}"), format!("--pid={pid}")];
    run_checked(Command::new("prlimit").args(options));
}

/// Aborts a child of this process without reaping it, and returns its exit status.
fn abort_child(pid: i32) -> WaitStatus {
    let pid = Pid::from_raw(pid);
    set_core_limit(pid);
    kill(pid, Signal::SIGABRT).unwrap();
    waitid(Id::Pid(pid), WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT).unwrap()
}

/// Aborts any other process. Only its parent and its tracer get its exit status.
fn abort_traced(pid: i32) -> WaitStatus {
    let pid = Pid::from_raw(pid);
    set_core_limit(pid);
    ptrace(PTRACE_SEIZE, pid, 0);
    kill(pid, Signal::SIGABRT).unwrap();
    loop {
        match waitpid(pid, Some(WaitPidFlag::__WALL)).unwrap() {
            WaitStatus::Stopped(_, signal) => ptrace(PTRACE_CONT, pid, signal as usize),
            status => return status,
        }
    }
}

fn create_sleeper(node: &Node, options: &[&str]) -> String {
    node.load_busybox("busybox:latest");
    let create = ["service", "create", "-d", "--no-resolve-image", "--name", "app"];
    let program = ["--stop-signal", "KILL", "busybox", "sleep", "1000"];
    node.ok(&[&create, options, &program].concat());
    node.wait_running("app", 1)[0]["ID"].as_str().unwrap().to_owned()
}

#[test]
fn no_skep_process_dumps_core_when_it_aborts() {
    let mut node = Node::swarm();
    assert_eq!(node.skep_with_input(&["secret", "create", "key", "-"], b"hunter2").code, 0);
    let task = create_sleeper(&node, &["--secret", "key", "--publish", "8080:80"]);
    let shim = process_with(&["shim", &task]).expect("a shim");

    let mut cli = node.command(SKEP);
    cli.args(["secret", "create", "large", "-"]).current_dir(&node.dir);
    let mut cli = cli.stdin(Stdio::piped()).spawn().unwrap();
    // This exceeds the pipe's buffer, so the CLI has read a part of the secret afterwards.
    cli.stdin.as_mut().unwrap().write_all(&vec![b's'; 100_000]).unwrap();

    let statuses = [
        ("CLI", abort_child(i32::try_from(cli.id()).unwrap())),
        ("proxy", abort_traced(node.proxy_pid())),
        ("daemon", abort_child(node.daemon_pid())),
        ("shim", abort_traced(shim)),
    ];
    cli.wait().unwrap();
    node.kill_daemon();
    node.start_daemon();
    let has_no_dump = |status| matches!(status, WaitStatus::Signaled(_, Signal::SIGABRT, false));
    assert!(statuses.iter().all(|(_, status)| has_no_dump(*status)), "{statuses:?}");
}

#[test]
fn a_container_has_a_core_limit_of_zero_unless_it_sets_one() {
    let mut node = Node::swarm();
    node.stop_daemon();
    // The daemon starts with a limit that allows dumps, as it does under systemd.
    node.program = node.dir.join("with-core-limit");
    let script =
        format!("#!/bin/sh\nexec prlimit --core={CORE_LIMIT_BYTES} {} \"$@\"\n", quoted_skep());
    fs::write(&node.program, script).unwrap();
    fs::set_permissions(&node.program, fs::Permissions::from_mode(0o755)).unwrap();
    node.start_daemon();

    let check =
        "healthcheck: {test: 'cat /proc/self/limits >/tmp/probe', interval: 100ms, retries: 99}";
    let project = Project::new(
        &node,
        &format!(
            "
  plain: {{<<: *box, {check}}}
  debugged: {{<<: *box, {check}, init: true, ulimits: {{core: 4096}}}}"
        ),
    );
    project.ok("up -d --wait");
    for (service, expected) in [("plain", "0"), ("debugged", "4096")] {
        for file in ["/proc/1/limits", "/proc/self/limits", "/tmp/probe"] {
            // A probe may be rewriting its file.
            let soft_limit = node.wait(file, || {
                let limits = project.ok(&format!("exec -T {service} cat {file}"));
                let (_, limit) = limits.split_once("Max core file size")?;
                limit.split_whitespace().next().map(str::to_owned)
            });
            assert_eq!(soft_limit, expected, "{file} in {service}");
        }
    }
}
