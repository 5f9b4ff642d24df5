//! Tests that a published port works on every node and that routes converge after each change.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::process::Child;
use std::time::{Duration, Instant};

use crate::budgets::time_budget;
use crate::cluster::{Cluster, address, task_nodes};
use crate::node::{Node, WAIT_TIMEOUT, pause};
use crate::services::lifecycle::{kill, task_pid};

/// Time budget for routes and DNS answers to converge on every node.
pub(crate) const CONVERGENCE_BUDGET: Duration = Duration::from_secs(2);

/// Requests per node in each probe, each on a new connection.
const REQUESTS: usize = 8;

const PORT: u16 = 8080;

/// The responses to a series of requests to a node's port. An empty string means no response.
fn probe_port(node: &Node) -> Vec<String> {
    let urls = ["127.0.0.1", "[::1]"].map(|host| format!("http://{host}:{PORT}/"));
    let mut curl = node.command("curl");
    curl.args(["-s", "-m", "3", "-H", "Connection: close"]);
    for url in urls.iter().cycle().take(REQUESTS) {
        curl.args(["-g", "-w", "|", url]);
    }
    let output = curl.output().expect("curl");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    text.split_terminator('|').map(|it| it.trim().replace("Hello from ", "")).collect()
}

/// The hostnames of the tasks whose actual and desired state is running.
fn serving_tasks(node: &Node) -> BTreeSet<String> {
    let tasks = node.tasks("web", "running").into_iter();
    let desired = tasks.filter(|task| task["DesiredState"] == "running");
    desired.map(|task| task["ID"].as_str().unwrap_or_default()[..12].to_owned()).collect()
}

/// Waits until `count` tasks run, then asserts that they soon serve every request to `nodes`.
fn assert_routes_converge(cluster: &Cluster, stage: &str, count: usize, nodes: &[usize]) {
    let first = &cluster.nodes[0];
    let tasks = first.wait(stage, || Some(serving_tasks(first)).filter(|it| it.len() == count));
    let start = Instant::now();
    for n in nodes {
        loop {
            let responses = probe_port(&cluster.nodes[*n]);
            let converged =
                responses.len() == REQUESTS && responses.iter().all(|it| tasks.contains(it));
            if converged {
                break;
            }
            let elapsed = start.elapsed();
            assert!(
                elapsed < WAIT_TIMEOUT,
                "{stage}: node {n} returned {responses:?}, expected {tasks:?}"
            );
            pause();
        }
    }
    eprintln!("{stage}: converged on {nodes:?} after {:?}", start.elapsed());
    time_budget(start.elapsed(), CONVERGENCE_BUDGET);
}

#[test]
fn published_port_works_on_every_node_across_task_changes() {
    let cluster = Cluster::swarm(&["worker", "worker"]);
    let first = &cluster.nodes[0];
    let publish = format!("{PORT}:80");
    let create = ["service", "create", "--detach", "--name", "web", "--publish", &publish];
    first.ok(&[&create[..], &["--restart-delay", "0s", "skep/hello"]].concat());
    let all = [0, 1, 2];
    assert_routes_converge(&cluster, "one replica", 1, &all);
    first.ok(&["service", "scale", "--detach", "web=5"]);
    assert_routes_converge(&cluster, "scaled to five", 5, &all);
    first.ok(&["service", "scale", "--detach", "web=1"]);
    assert_routes_converge(&cluster, "scaled to one", 1, &all);

    let before = serving_tasks(first);
    // Tasks removed by scaling may still be reported as running.
    let mut tasks = first.tasks("web", "running");
    tasks.retain(|task| task["DesiredState"] == "running");
    let pid = tasks[0]["Status"]["ContainerStatus"]["PID"].as_i64();
    let pid = nix::unistd::Pid::from_raw(i32::try_from(pid.expect("a process")).expect("pid"));
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL).expect("kill");
    first
        .wait("the task is replaced", || (serving_tasks(first).is_disjoint(&before)).then_some(()));
    assert_routes_converge(&cluster, "task killed", 1, &all);

    let placement = task_nodes(first, "web").remove(0);
    first.ok(&["node", "update", "--availability", "drain", &placement]);
    first.wait("the task is rescheduled", || {
        task_nodes(first, "web").first().is_some_and(|it| *it != placement).then_some(())
    });
    assert_routes_converge(&cluster, "node drained", 1, &all);
    first.ok(&["service", "rm", "web"]);
    first.wait("the port is closed", || {
        cluster.nodes.iter().all(|node| probe_port(node).iter().all(String::is_empty)).then_some(())
    });
}

#[test]
fn address_bound_port_routes_to_remote_task_without_a_manager() {
    let mut cluster = Cluster::swarm(&["worker", "worker"]);
    let first = &cluster.nodes[0];
    let placement = format!("node.id=={}", cluster.id(2));
    let publish = format!("target=80,published={PORT},host_ip={}", address(1));
    let create = ["service", "create", "--detach", "--name", "web", "--constraint", &placement];
    first.ok(&[&create[..], &["--publish", &publish, "skep/hello"]].concat());
    let url = format!("{}:{PORT}", address(1));
    let before = first.wait("a response", || first.get(&url));
    let pid = task_pid(&first.wait_running("web", 1)[0]);
    cluster.nodes[0].kill_daemon();
    kill(pid);
    // The node restarts the task locally; the other nodes know only the original task.
    let second = &cluster.nodes[1];
    let successor =
        second.wait("the replacement responds", || second.get(&url).filter(|now| *now != before));
    // The restarted manager adopts the task unchanged.
    cluster.nodes[0].start_daemon();
    cluster.wait_state(0, 2, "ready");
    let first = &cluster.nodes[0];
    first.wait("the manager adopts the replacement", || {
        let running = task_pid(&first.wait_running("web", 1)[0]);
        (running > 0 && running != pid).then_some(())
    });
    assert_eq!(cluster.nodes[1].get(&url), Some(successor));
}

#[test]
fn routes_survive_a_daemon_crash_without_a_manager() {
    let mut cluster = Cluster::swarm(&["worker", "worker"]);
    let first = &cluster.nodes[0];
    let placement = format!("node.id=={}", cluster.id(2));
    let publish = format!("{PORT}:80");
    let create = ["service", "create", "--detach", "--name", "web", "--constraint", &placement];
    first.ok(&[&create[..], &["--publish", &publish, "skep/hello"]].concat());
    let fetch = |node: &Node| node.get(&format!("127.0.0.1:{PORT}"));
    let second = &cluster.nodes[1];
    let before = second.wait("a response", || fetch(second));
    // The node persists its mesh state soon after a change, including the task's address.
    let task = first.wait_running("web", 1).remove(0);
    let task_ip = task["NetworksAttachments"][0]["Addresses"][0].as_str().expect("an address");
    let task_ip: Ipv4Addr =
        task_ip.split('/').next().expect("an address").parse().expect("an address");
    second.wait("the mesh state is persisted", || {
        let stored = std::fs::read(second.exec_root().join("services")).ok()?;
        stored.windows(4).any(|it| it == task_ip.octets()).then_some(())
    });
    cluster.nodes[0].kill_daemon();
    cluster.nodes[1].kill_daemon();
    cluster.nodes[1].start_daemon();
    // After a second without a manager, the daemon rebuilds the route table from its stored state.
    let start = Instant::now();
    while start.elapsed() < Duration::from_secs(3) {
        assert_eq!(fetch(&cluster.nodes[1]).as_ref(), Some(&before));
        pause();
    }
}

/// A program that holds a port until it is dropped.
struct PortHolder(Child);

impl Drop for PortHolder {
    fn drop(&mut self) {
        self.0.kill().expect("kill");
        self.0.wait().expect("wait");
    }
}

#[test]
fn port_conflict_is_reported_on_a_node_without_tasks() {
    let cluster = Cluster::swarm(&["worker"]);
    let [first, second] = &cluster.nodes[..] else { panic!("two nodes") };
    let port = PORT.to_string();
    let mut nc = second.command("busybox");
    let nc = nc.args(["nc", "-ll", "-p", &port, "-e", "cat"]).spawn().map(PortHolder).expect("nc");
    second.wait("the port is taken", || {
        let listening = second.command("ss").args(["-ltn"]).output().expect("ss").stdout;
        String::from_utf8_lossy(&listening).contains(&format!(":{PORT}")).then_some(())
    });
    let placement = format!("node.id=={}", cluster.id(0));
    let create = ["service", "create", "--detach", "--name", "web", "--constraint", &placement];
    first.ok(&[&create[..], &["--publish", &format!("{PORT}:80"), "skep/hello"]].concat());
    let warning = format!("WARNING: port {PORT}/tcp is not published on this node: ");
    second.wait("the warning appears", || {
        second.skep(&["info"]).err.contains(&warning).then_some(())
    });
    assert_eq!(first.skep(&["info"]).err, "");
    drop(nc);
    second.wait("the port responds", || second.get(&format!("127.0.0.1:{PORT}")));
    second.wait("the warning clears", || second.skep(&["info"]).err.is_empty().then_some(()));
}

/// moby#53141: after a brief node outage, names and ports pointed to tasks that no longer existed.
#[test]
fn routes_converge_after_a_partition() {
    let cluster = Cluster::swarm(&["worker", "worker"]);
    let first = &cluster.nodes[0];
    let publish = format!("{PORT}:80");
    let create = ["service", "create", "--detach", "--name", "web", "--publish", &publish];
    first.ok(&[&create[..], &["--replicas", "3", "skep/hello"]].concat());
    assert_routes_converge(&cluster, "three replicas", 3, &[0, 1, 2]);
    let lost_node = cluster.id(2);
    for _flap in 0..2 {
        cluster.set_link(2, "down");
        cluster.wait_state(0, 2, "down");
        first.wait("the tasks are rescheduled", || {
            let node_ids = task_nodes(first, "web");
            (node_ids.len() == 3 && !node_ids.contains(&lost_node)).then_some(())
        });
        assert_routes_converge(&cluster, "node partitioned", 3, &[0, 1]);
        cluster.set_link(2, "up");
        cluster.wait_state(0, 2, "ready");
        assert_routes_converge(&cluster, "node reconnected", 3, &[2, 0, 1]);
    }
}
