//! VMs behind 1:1 NAT and a load balancer: addresses, planned changes, and ports that answer.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::backups::cluster_file::{path_in, with_passphrase};
use crate::budgets::time_budget;
use crate::cluster::{Cluster, address, run_ip, task_nodes};
use crate::daemon::crash_recovery::power_cut;
use crate::net::in_netns;
use crate::node::{Node, run_checked};

const IMAGE: &str = "busybox:test";

/// Serves each line that a client sends after the seconds that it names. Exits at once on SIGTERM.
const SERVER: &str = "trap exit TERM; \
    busybox nc -ll -p 80 -e sh -c 'while read delay; do sleep $delay; echo done; done' & wait";

const HEALTH_CHECK: [&str; 4] =
    ["--health-cmd", "busybox netstat -ltn | grep -q :80", "--health-interval", "1s"];

fn public_address(n: usize) -> String {
    format!("203.0.113.{}", n + 1)
}

fn run_in(netns: &str, args: &[&str]) {
    run_checked(std::process::Command::new("ip").args(["netns", "exec", netns]).args(args));
}

/// Hosts that have a private address each, and reach each other only at their public ones.
fn behind_nat(count: usize) -> Cluster {
    let cluster = Cluster::new(count);
    let (mut dnat, mut snat) = (String::new(), String::new());
    for (n, node) in cluster.nodes.iter().enumerate() {
        let (router, private) = (format!("172.16.{n}.1"), format!("172.16.{n}.2"));
        run_ip(&cluster.bridge, &format!("link set p{n} nomaster\naddr add {router}/24 dev p{n}"));
        let own = format!("addr add {private}/24 dev eth0\nroute add default via {router}");
        run_ip(&node.netns, &format!("addr flush dev eth0\n{own}"));
        dnat += &format!("ip daddr {} dnat to {private};", public_address(n));
        snat += &format!("ip saddr {private} snat to {};", public_address(n));
    }
    let rules = format!(
        "table ip router {{
           chain dnat_in {{ type nat hook prerouting priority dstnat; {dnat} }};
           chain snat_out {{ type nat hook postrouting priority srcnat; {snat} }};
           chain forward {{ type filter hook forward priority 0; ct status & dnat == 0 drop; }};
         }}"
    );
    run_in(&cluster.bridge, &["nft", &rules]);
    run_in(&cluster.bridge, &["sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward"]);
    cluster
}

/// The address and the status of each manager, sorted.
fn managers(node: &Node) -> Option<Vec<(String, bool)>> {
    let nodes: serde_json::Value = serde_json::from_str(&node.api_get("/nodes").ok()?).ok()?;
    let manager = |node: &serde_json::Value| {
        let status = &node["ManagerStatus"];
        let is_reachable = status["Reachability"] == "reachable";
        is_reachable.then_some((status["Addr"].as_str()?.to_owned(), status["Leader"] == true))
    };
    let mut managers: Vec<_> = nodes.as_array()?.iter().filter_map(manager).collect();
    managers.sort();
    Some(managers)
}

#[test]
fn managers_behind_nat_keep_their_public_addresses_when_they_lead() {
    let cluster = behind_nat(3);
    let first = &cluster.nodes[0];
    first.ok(&["init", "--advertise-addr", &public_address(0)]);
    let token = first.ok(&["join-token", "-q", "manager"]);
    for node in &cluster.nodes[1..] {
        node.ok(&["join", "--token", &token, &public_address(0)]);
    }
    let expected: Vec<String> = (0..3).map(|n| format!("{}:2377", public_address(n))).collect();
    for round in 0..2 {
        let all = first.wait("three managers", || managers(first).filter(|it| it.len() == 3));
        let leader = all.iter().position(|(_, is_leader)| *is_leader).unwrap();
        cluster.set_link(leader, "down");
        let survivor = &cluster.nodes[(leader + 1) % 3];
        let label = format!("round={round}");
        survivor.wait("a new leader accepts a change", || {
            (survivor.skep(&["node", "update", "--label-add", &label, "self"]).code == 0)
                .then_some(())
        });
        cluster.set_link(leader, "up");
        let all = first.wait("the old leader", || managers(first).filter(|it| it.len() == 3));
        assert_eq!(Vec::from_iter(all.into_iter().map(|(address, _)| address)), expected);
    }
}

#[test]
fn a_worker_behind_nat_that_takes_over_keeps_its_public_address() {
    let mut cluster = behind_nat(2);
    let (manager, worker) = (&cluster.nodes[0], &cluster.nodes[1]);
    manager.ok(&["init", "--advertise-addr", &public_address(0)]);
    let token = manager.ok(&["join-token", "-q", "worker"]);
    worker.ok(&["join", "--token", &token, &public_address(0)]);
    let file = path_in(manager, "backup");
    manager.ok(&with_passphrase(manager, &["backup", &file]).each_ref().map(String::as_str));
    power_cut(&mut cluster.nodes[0]);

    let worker = &cluster.nodes[1];
    let takeover = with_passphrase(worker, &["takeover", &file]);
    worker.ok(&[&takeover.each_ref().map(String::as_str)[..], &["--force"]].concat());
    let found = worker.wait("a leader", || managers(worker).filter(|it| !it.is_empty()));
    assert_eq!(found, [(format!("{}:2377", public_address(1)), true)]);
}

fn connect(from: &Node, to: &str) -> io::Result<TcpStream> {
    let stream = in_netns(&Path::new("/run/netns").join(&from.netns), || {
        TcpStream::connect_timeout(&to.parse().unwrap(), Duration::from_secs(10))
    })?;
    stream.set_read_timeout(Some(Duration::from_secs(60)))?;
    Ok(stream)
}

fn is_refused(from: &Node, to: &str) -> bool {
    connect(from, to).is_err_and(|err| err.kind() == ErrorKind::ConnectionRefused)
}

fn send(stream: &mut TcpStream, seconds: &str) -> io::Result<()> {
    stream.write_all(format!("{seconds}\n").as_bytes())
}

fn receive(stream: &mut TcpStream) -> io::Result<()> {
    stream.read_exact(&mut [0; "done\n".len()])
}

/// Opens a connection to the published port of `node`, and makes one request.
fn request(node: &Node, seconds: &str) -> io::Result<TcpStream> {
    let mut stream = connect(node, "127.0.0.1:8080")?;
    send(&mut stream, seconds)?;
    receive(&mut stream).map(|()| stream)
}

fn create_server(cluster: &Cluster, options: &[&str]) {
    cluster.nodes.iter().for_each(|node| node.load_busybox(IMAGE));
    let create = ["service", "create", "--detach", "--name", "web", "--publish", "8080:80"];
    cluster.nodes[0]
        .ok(&[&create[..], &HEALTH_CHECK, options, &[IMAGE, "sh", "-c", SERVER]].concat());
    for node in &cluster.nodes {
        node.wait("the port answers", || request(node, "0").ok());
    }
}

/// Runs `change` while clients of each node make requests, and returns their errors.
fn failures_during(cluster: &Cluster, change: impl FnOnce()) -> Vec<io::Error> {
    struct Finish<'a>(&'a AtomicBool);
    impl Drop for Finish<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let is_done = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        let finish = Finish(is_done);
        let nodes = cluster.nodes.iter().flat_map(|node| [node, node]);
        let clients = Vec::from_iter(nodes.map(|node| {
            scope.spawn(move || {
                let mut failures = Vec::new();
                while !is_done.load(Ordering::Relaxed) && failures.len() < 3 {
                    failures.extend(request(node, "0.3").err());
                }
                failures
            })
        }));
        change();
        drop(finish);
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
    })
}

#[test]
fn updates_a_scale_down_and_a_drain_lose_no_request() {
    let cluster = Cluster::swarm(&["worker"]);
    let manager = &cluster.nodes[0];
    create_server(&cluster, &["--replicas", "2", "--update-monitor", "1ms"]);
    manager.wait_running("web", 2);
    let failures = failures_during(&cluster, || {
        for order in ["stop-first", "start-first"] {
            let before = manager.wait_running("web", 2);
            manager.ok(&[
                "service",
                "update",
                "--detach",
                "--force",
                "--update-order",
                order,
                "web",
            ]);
            manager.wait("both tasks are replaced", || {
                let now = manager.tasks("web", "running");
                let is_new =
                    |task: &serde_json::Value| before.iter().all(|it| it["ID"] != task["ID"]);
                (now.len() == 2 && now.iter().all(is_new)).then_some(())
            });
            let nodes = task_nodes(manager, "web");
            assert_ne!(nodes[0], nodes[1], "{order} keeps the spread");
        }
        manager.ok(&["service", "scale", "--detach", "web=1"]);
        manager.wait_running("web", 1);
        let drained = task_nodes(manager, "web").remove(0);
        manager.ok(&["node", "update", "--availability", "drain", &drained]);
        manager.wait("the task has moved", || {
            let running = manager.tasks("web", "running");
            (running.len() == 1 && running[0]["NodeID"] != drained.as_str()).then_some(())
        });
    });
    assert!(failures.is_empty(), "{failures:?}");
}

#[test]
fn a_node_that_shuts_down_finishes_what_it_forwards_and_closes_the_rest() {
    let cluster = Cluster::swarm(&["worker"]);
    create_server(&cluster, &["--constraint", "node.role==manager"]);
    let worker = &cluster.nodes[1];
    let (mut busy, mut idle) = (request(worker, "0").unwrap(), request(worker, "0").unwrap());
    send(&mut busy, "3").unwrap();
    worker.ok(&["system", "shutdown"]);
    // The host is now off.
    cluster.set_link(1, "down");
    receive(&mut busy).unwrap();
    let closed = receive(&mut idle).unwrap_err();
    assert_ne!(closed.kind(), ErrorKind::WouldBlock, "the idle connection is still open");
}

#[test]
fn a_task_on_a_node_that_shuts_down_still_reaches_its_database() {
    let cluster = Cluster::swarm(&["worker"]);
    let [manager, worker] = &cluster.nodes[..] else { panic!("two nodes") };
    cluster.nodes.iter().for_each(|node| node.load_busybox(IMAGE));
    manager.ok(&["network", "create", "back"]);
    let app = "trap exit TERM; busybox nc -ll -p 80 -e sh -c \
        'read delay; sleep $delay; busybox nc db 80 </dev/null' & wait";
    for (name, role, script, options) in [
        ("db", "manager", "busybox nc -ll -p 80 -e echo done", &[][..]),
        ("app", "worker", app, &["--publish", "8080:80"]),
    ] {
        let constraint = format!("node.role=={role}");
        let create = ["service", "create", "--detach", "--name", name, "--network", "back"];
        let rest = ["--constraint", &constraint, IMAGE, "sh", "-c", script];
        manager.ok(&[&create[..], options, &rest].concat());
    }
    manager.wait("the application answers", || request(manager, "0").ok());

    let mut client = connect(manager, "127.0.0.1:8080").unwrap();
    send(&mut client, "0.8").unwrap();
    // The proxies have connected the first client once the second has its response.
    request(manager, "0").unwrap();
    worker.ok(&["system", "shutdown"]);
    receive(&mut client).unwrap();
}

#[test]
fn a_port_refuses_clients_while_no_task_can_answer() {
    const PORT: &str = "127.0.0.1:8080";
    let cluster = Cluster::swarm(&["worker"]);
    create_server(&cluster, &["--constraint", "node.role==manager"]);
    let [manager, worker] = &cluster.nodes[..] else { panic!("two nodes") };
    let mut established = request(worker, "0").unwrap();

    let block = "table ip block { chain out { type filter hook output priority 0; tcp dport 7947 drop; }; }";
    run_in(&worker.netns, &["nft", block]);
    let started = Instant::now();
    worker.wait("the port refuses", || is_refused(worker, PORT).then_some(()));
    time_budget(started.elapsed(), Duration::from_secs(4));
    let netns = Path::new("/run/netns").join(&worker.netns);
    let taken = in_netns(&netns, || std::net::TcpListener::bind("0.0.0.0:8080").map(drop));
    assert_eq!(taken.unwrap_err().kind(), ErrorKind::AddrInUse, "the port stays reserved");

    run_in(&worker.netns, &["nft", "delete table ip block"]);
    let started = Instant::now();
    worker.wait("the port answers", || request(worker, "0").ok());
    time_budget(started.elapsed(), Duration::from_secs(2));
    send(&mut established, "0").and_then(|()| receive(&mut established)).unwrap();

    // A task that runs, but does not listen.
    manager.ok(&[
        "service",
        "update",
        "--detach",
        "--no-healthcheck",
        "--args",
        "sleep 999",
        "web",
    ]);
    manager.wait("the new task", || {
        let running = manager.tasks("web", "running");
        running.iter().any(|it| it["Spec"]["ContainerSpec"]["Args"][0] == "sleep").then_some(())
    });
    for node in &cluster.nodes {
        node.wait("the port refuses", || is_refused(node, PORT).then_some(()));
    }
    manager.ok(&["service", "rollback", "--detach", "web"]);
    worker.wait("the port answers again", || request(worker, "0").ok());
}

#[test]
fn the_listen_address_covers_every_cluster_port() {
    let cluster = Cluster::new(2);
    let [manager, worker] = &cluster.nodes[..] else { panic!("two nodes") };
    run_ip(&manager.netns, "addr add 10.9.0.100/24 dev eth0");
    manager.ok(&["init", "--listen-addr", &address(0)]);
    worker.ok(&["join", "--token", &manager.ok(&["join-token", "-q", "worker"]), &address(0)]);
    create_server(&cluster, &["--constraint", "node.role==manager"]);
    for port in [2377, 7947] {
        connect(worker, &format!("{}:{port}", address(0))).unwrap();
        assert!(is_refused(worker, &format!("10.9.0.100:{port}")), "{port}");
    }
}

#[test]
fn the_cluster_ports_follow_the_address_of_the_listen_interface() {
    let mut cluster = Cluster::new(2);
    let [manager, worker] = &cluster.nodes[..] else { panic!("two nodes") };
    manager.ok(&["init"]);
    let token = manager.ok(&["join-token", "-q", "worker"]);
    worker.ok(&["join", "--listen-addr", "eth0", "--token", &token, &address(0)]);
    create_server(&cluster, &["--constraint", "node.role==worker"]);
    let [manager, worker] = &mut cluster.nodes[..] else { panic!("two nodes") };
    let expect_ports = |ip: &str| {
        for port in [2377, 7947] {
            manager.wait("the port opens", || connect(manager, &format!("{ip}:{port}")).ok());
        }
        manager.wait("the task answers", || request(manager, "0").ok());
    };

    // The daemon starts before the interface has its address, which then differs.
    worker.stop_daemon();
    run_ip(&worker.netns, "addr flush dev eth0");
    worker.start_daemon();
    assert!(worker.skep(&["info"]).err.contains("this host does not have that address"));
    run_ip(&worker.netns, "addr add 10.9.0.101/24 dev eth0");
    assert!(worker.skep(&["info"]).err.contains("to listen on 10.9.0.101, run"));
    worker.stop_daemon();
    // A service manager is watching.
    worker.spawn_daemon(&[("WATCHDOG_USEC", "60000000")]);
    worker.wait_ready();
    expect_ports("10.9.0.101");

    run_ip(&worker.netns, "addr flush dev eth0\naddr add 10.9.0.102/24 dev eth0");
    worker.wait("the daemon exits", || worker.daemon_has_exited().then_some(()));
    worker.kill_daemon();
    worker.start_daemon();
    expect_ports("10.9.0.102");
    assert!(!worker.skep(&["info"]).err.contains("does not have that address"));
}
