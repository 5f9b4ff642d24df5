//! Tests that brief daemon pauses and packet loss do not reschedule tasks.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::Cluster;
use super::history::scan_live_tasks;
use crate::node::{Node, run_checked};

#[test]
fn paused_daemon_and_lossy_link_move_no_task() {
    let cluster = Cluster::swarm(&["worker", "worker"]);
    let [first, second, _third] = &cluster.nodes[..] else { panic!("three nodes") };
    first.ok(&["service", "create", "-d", "--name", "web", "--replicas", "6", "skep/hello"]);
    let ids = |tasks: Vec<serde_json::Value>| {
        tasks.iter().map(|task| task["ID"].to_string()).collect::<BTreeSet<_>>()
    };
    let before = ids(first.wait_running("web", 6));
    let exec_roots: Vec<PathBuf> = cluster.nodes.iter().map(Node::exec_root).collect();
    let containers = scan_live_tasks(&exec_roots);
    assert_eq!(containers.len(), 6);
    let bridge = format!("--net=/run/netns/{}", cluster.bridge);
    let nft =
        |rules: &str| run_checked(Command::new("nsenter").args([&bridge, "--", "nft", rules]));
    nft("table bridge lossy { chain c { type filter hook forward priority 0; \
         iifname \"p2\" numgen random mod 100 < 10 drop; \
         oifname \"p2\" numgen random mod 100 < 10 drop; }; }");
    let pid = Pid::from_raw(second.daemon_pid());
    kill(pid, Signal::SIGSTOP).expect("stop");
    let start = Instant::now();
    cluster.wait_state(0, 1, "unknown");
    // Nothing may be rescheduled during this pause.
    thread::sleep(Duration::from_secs(5).saturating_sub(start.elapsed()));
    kill(pid, Signal::SIGCONT).expect("resume");
    cluster.wait_state(0, 1, "ready");
    cluster.wait_state(0, 2, "ready");
    nft("delete table bridge lossy");
    assert_eq!(ids(first.wait_running("web", 6)), before, "tasks were replaced");
    assert_eq!(scan_live_tasks(&exec_roots), containers, "containers were restarted");
    assert!(!first.daemon_log().contains("is Down"), "{}", first.daemon_log());
}

#[test]
fn short_daemon_outage_and_slow_host_move_no_task() {
    let mut cluster = Cluster::swarm(&["worker", "worker"]);
    let first = &cluster.nodes[0];
    first.ok(&["service", "create", "-d", "--name", "web", "--replicas", "6", "skep/hello"]);
    let ids = |tasks: Vec<serde_json::Value>| {
        tasks.iter().map(|task| task["ID"].to_string()).collect::<BTreeSet<_>>()
    };
    let before = ids(first.wait_running("web", 6));
    // Its daemon runs for a tenth of the time.
    let slow = Pid::from_raw(cluster.nodes[2].daemon_pid());
    cluster.nodes[1].kill_daemon();
    let start = Instant::now();
    // The daemon has the rest of the ten seconds to start and send a heartbeat.
    while start.elapsed() < Duration::from_secs(3) {
        kill(slow, Signal::SIGSTOP).expect("stop");
        thread::sleep(Duration::from_millis(270));
        kill(slow, Signal::SIGCONT).expect("resume");
        thread::sleep(Duration::from_millis(30));
    }
    cluster.nodes[1].start_daemon();
    cluster.wait_state(0, 1, "ready");
    cluster.wait_state(0, 2, "ready");
    let first = &cluster.nodes[0];
    assert_eq!(ids(first.wait_running("web", 6)), before, "tasks were replaced");
    assert!(!first.daemon_log().contains("is Down"), "{}", first.daemon_log());
}

#[test]
fn paused_leader_marks_no_node_down() {
    let cluster = Cluster::swarm(&["worker", "worker"]);
    let first = &cluster.nodes[0];
    first.ok(&["service", "create", "-d", "--name", "web", "--replicas", "6", "skep/hello"]);
    let ids = |tasks: Vec<serde_json::Value>| {
        tasks.iter().map(|task| task["ID"].to_string()).collect::<BTreeSet<_>>()
    };
    let before = ids(first.wait_running("web", 6));
    let pid = Pid::from_raw(first.daemon_pid());
    kill(pid, Signal::SIGSTOP).expect("stop");
    // The leader cannot be queried during the pause.
    thread::sleep(Duration::from_secs(5));
    kill(pid, Signal::SIGCONT).expect("resume");
    // A new task running on every node shows that all sessions work again.
    first.ok(&["service", "create", "-d", "--name", "all", "--mode", "global", "skep/hello"]);
    first.wait_running("all", 3);
    assert_eq!(ids(first.wait_running("web", 6)), before, "tasks were replaced");
    assert!(!first.daemon_log().contains("is Down"), "{}", first.daemon_log());
}
