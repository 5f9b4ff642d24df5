//! Tests load balancing of many clients on one published port, and the impact of losing a node.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};

use nix::sched::{CloneFlags, setns};

use crate::cluster::Cluster;
use crate::node::{Node, WAIT_TIMEOUT};

const PORT: u16 = 8080;

const CREATE: [&str; 7] = ["service", "create", "-q", "-d", "--name", "web", "--publish"];

/// Runs `count` clients on a host, one thread each.
fn run_clients<T: Send>(node: &Node, count: usize, client: impl Fn() -> T + Sync) -> Vec<T> {
    let netns = File::open(format!("/run/netns/{}", node.netns)).expect("netns");
    std::thread::scope(|scope| {
        let run = || {
            scope.spawn(|| {
                setns(&netns, CloneFlags::CLONE_NEWNET).expect("setns");
                client()
            })
        };
        let all: Vec<_> = (0..count).map(|_| run()).collect();
        all.into_iter().map(|client| client.join().expect("a client")).collect()
    })
}

fn connect() -> io::Result<TcpStream> {
    let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, PORT))?;
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    Ok(stream)
}

/// Sends a final request on this connection and returns the task that served it.
fn request_task_name(mut stream: &TcpStream) -> io::Result<String> {
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let name = response.rsplit_once("Hello from ").map(|(_, name)| name.trim().to_owned());
    name.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

/// Maps each running task's self-reported name to its node.
fn tasks(node: &Node, count: usize) -> BTreeMap<String, String> {
    let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
    let tasks = node.wait_running("web", count);
    tasks.iter().map(|task| (text(&task["ID"])[..12].to_owned(), text(&task["NodeID"]))).collect()
}

/// The number of streams to another node's tasks that the other node accepted, from `/metrics`.
fn accepted_streams(node: &Node, other: &str) -> u64 {
    let mut curl = node.command("curl");
    curl.args(["-sf", "--unix-socket"]).arg(node.socket()).arg("http://localhost/metrics");
    let metrics = String::from_utf8(curl.output().expect("curl").stdout).expect("text");
    let name = format!("skep_proxy_node_streams_accepted_total{{node=\"{other}\"}} ");
    let value = metrics.lines().find_map(|line| line.strip_prefix(&name));
    value.map_or(0, |value| value.parse().expect("a number"))
}

/// The documented policy is least connections, then local tasks, then round robin. Concurrent
/// clients are spread evenly, and a single client stays on the local node.
#[test]
fn each_of_five_tasks_on_three_nodes_has_its_share_of_3000_requests() {
    const ROUNDS: usize = 20;
    const CONNECTIONS: usize = 150;
    let cluster = Cluster::swarm(&["worker", "worker"]);
    let first = &cluster.nodes[0];
    let publish = format!("{PORT}:80");
    first.ok(&[&CREATE[..], &[&publish, "--replicas", "5", "skep/hello"]].concat());
    let tasks = tasks(first, 5);
    let all: BTreeSet<&String> = tasks.keys().collect();
    for (n, node) in cluster.nodes.iter().enumerate() {
        node.wait("every task responds through this node", || {
            let batch =
                run_clients(node, 1, || (0..5).map(|_| connect()).collect::<Vec<_>>()).remove(0);
            let responders: BTreeSet<_> =
                batch.into_iter().flatten().flat_map(|it| request_task_name(&it)).collect();
            (responders.iter().collect::<BTreeSet<_>>() == all).then_some(())
        });
        let node_id = cluster.id(n);
        let local_tasks: Vec<&String> =
            tasks.iter().filter(|it| *it.1 == node_id).map(|it| it.0).collect();
        let mut counts = BTreeMap::<String, usize>::new();
        let sequential = || {
            (0..200).map(|_| request_task_name(&connect().expect("connected")).expect("a response"))
        };
        for name in run_clients(node, 1, || sequential().collect::<Vec<_>>()).remove(0) {
            *counts.entry(name).or_default() += 1;
        }
        for name in &local_tasks {
            let (actual, share) =
                (counts.get(*name).copied().unwrap_or(0), 200 / local_tasks.len());
            assert!(
                actual.abs_diff(share) <= share / 5,
                "single client on node {n}: {counts:?}, local tasks: {local_tasks:?}"
            );
        }
    }
    let mut counts = BTreeMap::<String, usize>::new();
    let batch = || {
        // Open all connections before closing any.
        let batch: Vec<TcpStream> =
            (0..CONNECTIONS).map(|_| connect().expect("connected")).collect();
        batch.iter().map(|it| request_task_name(it).expect("a response")).collect::<Vec<_>>()
    };
    for _ in 0..ROUNDS {
        for name in run_clients(first, 1, batch).remove(0) {
            *counts.entry(name).or_default() += 1;
        }
    }
    eprintln!("{counts:?}");
    let share = ROUNDS * CONNECTIONS / 5;
    assert_eq!(counts.len(), 5, "{counts:?}");
    assert!(counts.values().all(|count| count.abs_diff(share) <= share / 5), "{counts:?}");
}

#[test]
fn link_failure_fails_only_requests_the_node_had_accepted() {
    let cluster = Cluster::swarm(&["worker", "worker"]);
    let first = &cluster.nodes[0];
    let publish = format!("{PORT}:80");
    let workers = ["--constraint", "node.role==worker", "--replicas", "4", "skep/hello"];
    first.ok(&[&CREATE[..], &[&publish], &workers[..]].concat());
    let tasks = tasks(first, 4);
    let lost = cluster.id(1);
    first.wait("the service responds", || first.get(&format!("127.0.0.1:{PORT}")));
    let [is_down, is_finished] = [AtomicBool::new(false), AtomicBool::new(false)];
    // Counts responses from the lost node, failed requests, and failures that started after it was
    // Down.
    let client = || {
        let (mut served_by_lost, mut failed, mut late) = (0, 0, 0);
        while !is_finished.load(Ordering::Acquire) {
            let was_down = is_down.load(Ordering::Acquire);
            match connect().and_then(|stream| request_task_name(&stream)) {
                Ok(name) => served_by_lost += u64::from(tasks.get(&name) == Some(&lost)),
                Err(_) => (failed, late) = (failed + 1, late + u64::from(was_down)),
            }
        }
        (served_by_lost, failed, late)
    };
    let counts = std::thread::scope(|scope| {
        let clients = scope.spawn(|| run_clients(first, 12, client));
        first.wait("the node accepts streams", || {
            (accepted_streams(first, &lost) > 50).then_some(())
        });
        cluster.set_link(1, "down");
        let elapsed = cluster.wait_state(0, 1, "down");
        is_down.store(true, Ordering::Release);
        eprintln!("down after {elapsed:?}");
        // Continue until requests stuck on the lost node have ended, plus a few more.
        let served = |node: usize| accepted_streams(first, &cluster.id(node));
        let served_before = served(2);
        first.wait("the other worker responds", || (served(2) > served_before + 100).then_some(()));
        is_finished.store(true, Ordering::Release);
        clients.join().expect("the clients")
    });
    let sum = |of: fn(&(u64, u64, u64)) -> u64| counts.iter().map(of).sum::<u64>();
    let (served_by_lost, failed, late) = (sum(|it| it.0), sum(|it| it.1), sum(|it| it.2));
    let accepted_count = accepted_streams(first, &lost);
    eprintln!(
        "{failed} failed; {accepted_count} were accepted there, {served_by_lost} of them answered"
    );
    assert!(
        served_by_lost > 0 && failed <= accepted_count - served_by_lost,
        "{failed} failed, {accepted_count} accepted, {served_by_lost} answered"
    );
    assert_eq!(late, 0, "requests failed when the node was known to be down");
}
