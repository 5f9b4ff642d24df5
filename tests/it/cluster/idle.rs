//! Counts the wake-ups of idle nodes.

use std::fs;

use super::Cluster;
use crate::node::Node;

/// How often the daemon's thread with this name has gone to sleep.
fn sleeps(node: &Node, thread: &str) -> u64 {
    let threads = fs::read_dir(format!("/proc/{}/task", node.daemon_pid())).expect("threads");
    let statuses = threads.filter_map(|it| fs::read_to_string(it.ok()?.path().join("status")).ok());
    let statuses = statuses.filter(|status| status.starts_with(&format!("Name:\t{thread}\n")));
    let count = |status: String| -> u64 {
        let value = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        value.expect("a count").trim().parse().expect("a number")
    };
    statuses.map(count).max().expect("the thread exists")
}

/// Waits for a period of 40 wake-ups of the `rpc` thread in which `thread` has at most `limit`.
/// Earlier periods may include the work that follows a join.
fn wait_until_quiet(node: &Node, thread: &str, limit: u64) {
    let counts = || (sleeps(node, "rpc"), sleeps(node, thread));
    let mut start = counts();
    node.wait(&format!("heartbeats rarely wake the thread {thread}"), || {
        let now = counts();
        let (rpc, other) = (now.0 - start.0, now.1 - start.1);
        (rpc >= 40).then(|| start = now).filter(|()| other <= limit)
    });
}

#[test]
fn heartbeats_do_not_wake_the_async_io_thread() {
    let cluster = Cluster::swarm(&["manager", "manager"]);
    for node in &cluster.nodes {
        wait_until_quiet(node, "async-io", 10);
    }
}

#[test]
fn pings_of_several_workers_share_a_wake_up_of_the_event_loop() {
    let cluster = Cluster::swarm(&["worker"; 6]);
    wait_until_quiet(&cluster.nodes[0], "skep", 20);
}
