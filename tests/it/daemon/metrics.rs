//! Tests the metrics and their TCP listener in each state of a node.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{SystemTime, UNIX_EPOCH};

use nix::sched::{CloneFlags, setns};

use crate::cluster::{Cluster, address};
use crate::node::{Node, WAIT_TIMEOUT};

const ADDRESS: &str = "127.0.0.1:9323";

/// Opens a socket for the metrics port in the node's network namespace.
fn in_netns<T: Send>(node: &Node, open: fn(&'static str) -> io::Result<T>) -> io::Result<T> {
    let netns = std::fs::File::open(format!("/run/netns/{}", node.netns))?;
    let work = || {
        setns(netns, CloneFlags::CLONE_NEWNET)?;
        open(ADDRESS)
    };
    std::thread::scope(|scope| scope.spawn(work).join().expect("thread"))
}

fn connect(node: &Node) -> io::Result<TcpStream> {
    let stream = in_netns(node, TcpStream::connect)?;
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    Ok(stream)
}

fn get(node: &Node, path: &str) -> String {
    let mut stream = connect(node).expect("the metrics port");
    stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: a\r\n\r\n").as_bytes()).expect("send");
    io::read_to_string(stream).expect("a response")
}

/// The samples by name and labels, without the prefix `skep_`.
fn scrape(node: &Node) -> BTreeMap<String, f64> {
    let response = get(node, "/metrics");
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
    let samples = response.lines().filter_map(|line| line.strip_prefix("skep_")?.rsplit_once(' '));
    samples.map(|(name, value)| (name.to_owned(), value.parse().expect("a number"))).collect()
}

/// Waits until the samples have these values, where `None` means absent.
fn wait_for(node: &Node, expected: &[(&str, Option<f64>)]) -> BTreeMap<String, f64> {
    node.wait(&format!("the metrics are {expected:?}"), || {
        let samples = scrape(node);
        let matches = expected.iter().all(|(name, value)| samples.get(*name) == value.as_ref());
        matches.then_some(samples)
    })
}

fn run(node: &Node, command: &str) -> String {
    node.ok(&command.split(' ').collect::<Vec<_>>())
}

#[test]
fn the_listener_is_opt_in_bounded_and_serves_only_metrics() {
    let mut node = Node::start();
    assert!(connect(&node).is_err(), "a port is open without the option");
    node.stop_daemon();

    let occupant = in_netns(&node, TcpListener::bind).expect("bind");
    let (data, exec) = (node.data_root(), node.exec_root());
    let roots = format!("--data-root={} --exec-root={}", data.display(), exec.display());
    let command = format!("daemon {roots} --metrics-addr {ADDRESS}");
    let error = node.fails(&command.split(' ').collect::<Vec<_>>()).err;
    assert!(error.contains(&format!("cannot listen for metrics on {ADDRESS}")), "{error}");
    drop(occupant);
    node.spawn_daemon(&[("SKEP_METRICS_ADDR", ADDRESS)]);
    node.wait_ready();

    // More stalled clients than the listener keeps.
    let mut stalled: Vec<TcpStream> = (0..40).map(|_| connect(&node).expect("connect")).collect();
    stalled[39].write_all(b"GET /metrics HTTP/1.1\r\n").expect("send");
    let samples = scrape(&node);
    assert!(samples["node_disk_available_bytes"] > 0.0, "{samples:?}");
    assert!(samples.keys().any(|name| name.contains("role=\"none\"")), "{samples:?}");
    stalled[0].set_nonblocking(true).expect("nonblocking");
    assert_eq!(stalled[0].read(&mut [0]).ok(), Some(0), "the oldest connection is closed");
    stalled[39].write_all(b"\r\n").expect("send");
    assert!(io::read_to_string(&stalled[39]).expect("read").starts_with("HTTP/1.1 200 "));
    assert!(get(&node, "/info").starts_with("HTTP/1.1 404 "));
    assert!(get(&node, &format!("/metrics?{}", "x".repeat(9000))).starts_with("HTTP/1.1 431 "));
}

#[test]
fn managers_and_workers_report_with_and_without_a_quorum() {
    let start = |_| Node::start_with(&["--metrics-addr", ADDRESS]);
    let mut cluster = Cluster::from_nodes((0..2).map(start).collect());
    let [first, second] = &cluster.nodes[..] else { panic!("two nodes") };
    run(first, &format!("init --autolock --advertise-addr {}", address(0)));
    let token = run(first, "join-token -q worker");
    run(second, &format!("join --token {token} {}", address(0)));
    let create = "service create -d --restart-delay 0s --constraint node.role==worker";
    run(first, &format!("{create} --name web --replicas 2 skep/hello"));
    let workers = "nodes{state=\"ready\",role=\"worker\",availability=\"active\"}";
    let (running, restarts) =
        ("service_replicas_running{service=\"web\"}", "task_restarts_total{service=\"web\"}");
    let leader = wait_for(first, &[(workers, Some(1.0)), (running, Some(2.0))]);
    assert_eq!(leader["service_replicas_desired{service=\"web\"}"], 2.0);
    assert_eq!((leader["raft_is_leader"], leader["raft_voters"]), (1.0, 1.0));
    assert!(leader["raft_term"] > 0.0 && leader["raft_applied_index"] > 2.0, "{leader:?}");

    let task = first.wait_running("web", 2).into_iter().find(|it| it["Slot"] == 1).expect("slot 1");
    let worker = wait_for(second, &[(restarts, Some(0.0)), ("raft_term", None), (workers, None)]);
    let labels = format!("{{service=\"web\",slot=\"1\",task_id={}}}", task["ID"]);
    assert!(worker[&format!("task_cpu_seconds_total{labels}")] > 0.0);
    assert!(worker[&format!("task_memory_bytes{labels}")] > 0.0);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("time").as_secs_f64();
    let days = (worker["certificate_expiry_timestamp_seconds"] - now) / 86_400.0;
    assert!((89.0..91.0).contains(&days), "{days}");
    // A crash is a restart, and scaling down is not.
    run(first, "kill web.1");
    wait_for(second, &[(restarts, Some(1.0))]);
    run(first, "service scale -d web=0");
    second.wait("the tasks have stopped", || {
        (!scrape(second).keys().any(|name| name.starts_with("task_memory_bytes"))).then_some(())
    });
    assert_eq!(scrape(second)[restarts], 1.0);

    run(first, &format!("node promote {}", cluster.id(1)));
    let managers = workers.replace("worker", "manager");
    let follower =
        [("raft_voters", Some(2.0)), ("raft_is_leader", Some(0.0)), (&managers, Some(2.0))];
    wait_for(second, &follower);
    cluster.nodes[0].kill_daemon();
    cluster.nodes[0].start_daemon();
    let healthy = ("collector_success{collector=\"swarm\"}", Some(1.0));
    let locked = wait_for(&cluster.nodes[0], &[("node_locked", Some(1.0)), healthy]);
    assert!(locked["certificate_expiry_timestamp_seconds"] > now, "{locked:?}");
    wait_for(&cluster.nodes[1], &[("raft_has_leader", Some(0.0)), (running, None), healthy]);
}
