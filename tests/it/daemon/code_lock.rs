//! Tests that memory pressure cannot evict the code of skep's processes.

use crate::node::{Node, SKEP, process_with, run_checked};

/// An entry of `/proc/PID/smaps`.
#[derive(Debug)]
struct Mapping {
    is_code: bool,
    is_from_file: bool,
    is_locked: bool,
    size_kib: u64,
    resident_kib: u64,
}

fn mappings(pid: i32) -> Vec<Mapping> {
    let smaps = std::fs::read_to_string(format!("/proc/{pid}/smaps")).unwrap();
    let mut mappings = Vec::new();
    for line in smaps.lines() {
        let words: Vec<&str> = line.split_whitespace().collect();
        match (words[0], mappings.last_mut()) {
            ("Size:", Some(Mapping { size_kib, .. })) => *size_kib = words[1].parse().unwrap(),
            ("Rss:", Some(last)) => last.resident_kib = words[1].parse().unwrap(),
            ("VmFlags:", Some(last)) => last.is_locked = words.contains(&"lo"),
            (key, _) if key.ends_with(':') => {}
            _ => mappings.push(Mapping {
                is_code: words[1].contains('x'),
                is_from_file: words[4] != "0",
                is_locked: false,
                size_kib: 0,
                resident_kib: 0,
            }),
        }
    }
    mappings
}

#[test]
fn daemon_proxy_and_shim_lock_only_the_code_that_they_use() {
    let node = Node::swarm();
    node.ok(&["service", "create", "-d", "--name", "web", "--publish", "8080:80", "skep/hello"]);
    let task = node.wait_running("web", 1).remove(0);
    let shim = process_with(&["shim", task["ID"].as_str().unwrap()]).expect("a shim");
    for pid in [node.daemon_pid(), node.proxy_pid(), shim] {
        let mappings = mappings(pid);
        let code = mappings.iter().find(|it| it.is_code && it.is_from_file).expect("code");
        assert!(code.is_locked && code.resident_kib < code.size_kib, "process {pid}: {code:?}");
        assert!(mappings.iter().all(|it| it.is_from_file || !it.is_locked), "{mappings:?}");
    }
}

#[test]
fn proxy_runs_quietly_without_permission_to_lock() {
    let node = Node::start();
    let control = node.exec_root().join("unlocked");
    std::fs::create_dir(&control).unwrap();
    let (socket, log) = (control.join("proxy.sock"), control.join("proxy.log"));
    let mut command = node.command("prlimit");
    command.args(["--memlock=0", "setpriv", "--bounding-set=-ipc_lock", SKEP]);
    run_checked(
        command.args(["proxy", "--detach", "--control"]).arg(&socket).arg("--log").arg(&log),
    );
    let pid = process_with(&["proxy", socket.to_str().unwrap()]).expect("a proxy");
    let is_locked = mappings(pid).iter().any(|it| it.is_locked);
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::SIGKILL).unwrap();
    assert!(!is_locked);
    assert_eq!(std::fs::read_to_string(log).unwrap(), "");
}
