//! Multi-node tests, with daemons in separate network namespaces on one bridge.

mod clones;
pub(crate) mod failover;
mod faults;
mod first_boot;
mod history;
mod idle;
mod isolated_worker;
mod joins;
mod lan_discovery;
mod local_names;
mod node_addresses;
mod outages;
mod quorum;
mod recovery;
mod setup_warnings;
mod shutdown;
mod site;
mod starvation;
mod transient_faults;

use std::io::Write as _;
use std::process::Command;
use std::time::{Duration, Instant};

use super::node::{Node, run_checked};
use crate::budgets::time_budget;

/// Hosts connected by a bridge, which is removed with them.
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    pub(crate) bridge: String,
}

impl Cluster {
    /// Creates hosts with the addresses 10.9.0.1, 10.9.0.2, …; none is in a swarm.
    pub(crate) fn new(count: usize) -> Self {
        Self::from_nodes((0..count).map(|_| Node::start()).collect())
    }

    /// Connects existing hosts.
    pub(crate) fn from_nodes(nodes: Vec<Node>) -> Self {
        let bridge = format!("{}b", nodes[0].netns);
        run_checked(Command::new("ip").args(["netns", "add", &bridge]));
        run_ip(&bridge, "link add br0 up type bridge");
        let cluster = Self { nodes, bridge };
        (0..cluster.nodes.len()).for_each(|n| cluster.attach_interface(n));
        cluster
    }

    /// Creates a host's interface. A power cut removes it.
    pub(crate) fn attach_interface(&self, n: usize) {
        let (netns, address) = (&self.nodes[n].netns, address(n));
        let link = format!("link add p{n} up master br0 type veth peer name eth0 netns {netns}");
        run_ip(&self.bridge, &link);
        let route = "route add default via 10.9.0.254";
        run_ip(netns, &format!("addr add {address}/24 dev eth0\nlink set eth0 up\n{route}"));
    }

    /// Gives a host a new interface after a power cut, once the kernel has removed the old one.
    pub(crate) fn reattach_interface(&self, n: usize) {
        let show = ["-n", &self.bridge, "link", "show", &format!("p{n}")];
        self.nodes[n].wait("the old link is gone", || {
            (!Command::new("ip").args(show).output().expect("ip").status.success()).then_some(())
        });
        self.attach_interface(n);
    }

    /// Initializes a swarm on the first host and joins the others with the given `roles`.
    pub(crate) fn swarm(roles: &[&str]) -> Self {
        Self::new(roles.len() + 1).into_swarm(roles)
    }

    /// As [`Self::swarm`], on these hosts.
    pub(crate) fn into_swarm(self, roles: &[&str]) -> Self {
        let cluster = self;
        let first = &cluster.nodes[0];
        let output = first.ok(&["init", "--advertise-addr", &address(0)]);
        assert!(output.contains("skep join --token SWMTKN-1-"), "{output}");
        for (n, role) in roles.iter().enumerate() {
            let token = first.ok(&["join-token", "-q", role]);
            let output = cluster.nodes[n + 1].ok(&["join", "--token", &token, &address(0)]);
            assert_eq!(output, format!("This node joined a swarm as a {role}."));
        }
        first.wait("all are ready", || {
            (cluster.states(0).iter().filter(|(_, state)| state == "ready").count()
                == roles.len() + 1)
                .then_some(())
        });
        cluster
    }

    /// Sets a host's interface down or up.
    pub(crate) fn set_link(&self, n: usize, state: &str) {
        let port = format!("p{n}");
        run_checked(Command::new("ip").args(["-n", &self.bridge, "link", "set", &port, state]));
    }

    /// Address and state of each node, as reported by node `n`.
    pub(crate) fn states(&self, n: usize) -> Vec<(String, String)> {
        let nodes = self.nodes[n].api("/nodes");
        let nodes = nodes.as_array().cloned().unwrap_or_default();
        let text = |node: &serde_json::Value, key: &str| {
            node["Status"][key].as_str().unwrap_or_default().to_owned()
        };
        nodes.iter().map(|node| (text(node, "Addr"), text(node, "State"))).collect()
    }

    pub(crate) fn id(&self, n: usize) -> String {
        self.nodes[n].info()["Swarm"]["NodeID"].as_str().unwrap_or_default().to_owned()
    }

    /// Waits until one node reports another in `state`. Returns the elapsed time.
    pub(crate) fn wait_state(&self, observer: usize, target: usize, state: &str) -> Duration {
        let start = Instant::now();
        let expected = (address(target), state.to_owned());
        self.nodes[observer].wait(&format!("{expected:?}"), || {
            self.states(observer).contains(&expected).then_some(())
        });
        start.elapsed()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.nodes.clear();
        let removed = Command::new("ip").args(["netns", "del", &self.bridge]).status();
        if !removed.is_ok_and(|status| status.success()) {
            eprintln!("cannot remove the bridge {}", self.bridge);
        }
    }
}

impl Cluster {
    /// Gives a host another address, as DHCP does.
    pub(crate) fn change_address(&self, n: usize, from: &str, to: &str) {
        let ns = self.nodes[n].netns.as_str();
        let ip = |args: &[&str]| run_checked(Command::new("ip").args(["-n", ns]).args(args));
        ip(&["addr", "del", &format!("{from}/24"), "dev", "eth0"]);
        ip(&["addr", "add", &format!("{to}/24"), "dev", "eth0"]);
        ip(&["route", "replace", "default", "via", "10.9.0.254"]);
    }

    /// Waits until one node reports a node at an address as ready.
    pub(crate) fn wait_ready_at(&self, observer: usize, at: &str) {
        let expected = (at.to_owned(), "ready".to_owned());
        self.nodes[observer].wait(&format!("{expected:?}"), || {
            self.states(observer).contains(&expected).then_some(())
        });
    }
}

/// Runs one `ip` command for each line, in a single process.
pub(crate) fn run_ip(netns: &str, lines: &str) {
    let (reader, mut writer) = std::io::pipe().expect("pipe");
    writeln!(writer, "{lines}").expect("pipe");
    drop(writer);
    run_checked(Command::new("ip").args(["-n", netns, "-batch", "-"]).stdin(reader));
}

pub(crate) fn address(n: usize) -> String {
    format!("10.9.0.{}", n + 1)
}

/// The nodes that run the service's tasks, excluding tasks that are being stopped.
pub(crate) fn task_nodes(node: &Node, service: &str) -> Vec<String> {
    let tasks = node.tasks(service, "running").into_iter();
    let desired = tasks.filter(|task| task["DesiredState"] == "running");
    desired.map(|task| task["NodeID"].as_str().unwrap_or_default().to_owned()).collect()
}

#[test]
fn a_service_spreads_over_three_nodes_and_leaves_one_that_is_cut_off() {
    let cluster = Cluster::swarm(&["worker", "worker"]);
    let first = &cluster.nodes[0];
    first.ok(&["service", "create", "--detach", "--name", "web", "--replicas", "6", "skep/hello"]);
    first.wait_running("web", 6);
    let mut placement = task_nodes(first, "web");
    placement.sort();
    let mut ids: Vec<String> = (0..3).flat_map(|n| [cluster.id(n), cluster.id(n)]).collect();
    ids.sort();
    assert_eq!(placement, ids, "two on each");
    let refused = cluster.nodes[1].fails(&["node", "ls"]);
    assert!(refused.err.contains("Worker nodes can't be used to view"), "{refused:?}");

    cluster.set_link(2, "down");
    let elapsed = cluster.wait_state(0, 2, "down");
    time_budget(elapsed, Duration::from_secs(10));
    let isolated = cluster.id(2);
    first.wait("six tasks run on the other nodes", || {
        let node_ids = task_nodes(first, "web");
        (node_ids.len() == 6 && !node_ids.contains(&isolated)).then_some(())
    });
    cluster.set_link(2, "up");
    cluster.wait_state(0, 2, "ready");
    first.wait("each slot has one task", || {
        (first.tasks("web", "running").len() == 6).then_some(())
    });
}

#[test]
fn managers_survive_leader_loss_and_all_accept_writes() {
    let mut cluster = Cluster::swarm(&["manager", "manager"]);
    let create = ["service", "create", "--detach", "--name", "web", "skep/hello"];
    // A follower forwards the request.
    cluster.nodes[2].ok(&create);
    cluster.nodes[0].wait_running("web", 1);
    cluster.nodes[0].kill_daemon();
    let start = Instant::now();
    cluster.nodes[1].ok(&["service", "update", "--detach", "--label-add", "a=b", "web"]);
    time_budget(start.elapsed(), Duration::from_secs(10));
    let labels =
        cluster.nodes[2].ok(&["service", "inspect", "--format", "{{.Spec.Labels}}", "web"]);
    assert!(labels.contains("a:b"), "{labels}");
    cluster.nodes[0].start_daemon();
    cluster.wait_state(0, 0, "ready");

    // On a graceful stop the leader transfers leadership, and its node is not marked down.
    let leader = (0..3).find(|n| {
        let nodes = cluster.nodes[1].api("/nodes");
        let nodes = nodes.as_array().cloned().unwrap_or_default();
        nodes.iter().any(|node| {
            node["ManagerStatus"]["Leader"] == true && node["Status"]["Addr"] == address(*n)
        })
    });
    let leader = leader.expect("a leader");
    let other = (leader + 1) % 3;
    cluster.nodes[leader].stop_daemon();
    cluster.nodes[other].ok(&["service", "update", "--detach", "--label-add", "a=c", "web"]);
    cluster.wait_state(other, leader, "unknown");
    cluster.nodes[leader].start_daemon();
    cluster.wait_state(other, leader, "ready");
}

#[test]
fn a_node_becomes_a_manager_and_a_worker_again() {
    let cluster = Cluster::swarm(&["worker"]);
    let [first, second] = &cluster.nodes[..] else { panic!("two nodes") };
    let id = cluster.id(1);
    first.ok(&["service", "create", "--detach", "--name", "web", "--mode", "global", "skep/hello"]);
    let running = first.wait_running("web", 2);
    for _round in 0..2 {
        let output = first.ok(&["node", "promote", &id]);
        assert_eq!(output, format!("Node {id} promoted to a manager in the swarm."));
        second.wait("the node is a manager", || {
            (second.info()["Swarm"]["ControlAvailable"] == true
                && second.skep(&["node", "ls"]).code == 0)
                .then_some(())
        });
        first.wait("the demotion succeeds", || {
            (first.skep(&["node", "demote", &id]).code == 0).then_some(())
        });
        second.wait("the node is a worker", || {
            (second.info()["Swarm"]["ControlAvailable"] != true).then_some(())
        });
    }
    let ids = |tasks: &[serde_json::Value]| {
        let mut ids: Vec<String> = tasks.iter().map(|task| task["ID"].to_string()).collect();
        ids.sort();
        ids
    };
    let after = first.wait_running("web", 2);
    assert_eq!(ids(&running), ids(&after), "tasks were replaced");
}

#[test]
fn failed_join_reports_the_reason_and_leaves_no_state() {
    let cluster = Cluster::new(2);
    let [first, second] = &cluster.nodes[..] else { panic!("two nodes") };
    first.ok(&["init", "--advertise-addr", &address(0)]);
    let token = first.ok(&["join-token", "-q", "worker"]);
    let other = if token.ends_with('0') { '1' } else { '0' };
    let wrong = format!("{}{other}", &token[..token.len() - 1]);
    let truncated = &token[..40];
    let unreachable = "10.9.0.77:2377";
    let closed = format!("{}:2378", address(0));
    let manager_addr = address(0);
    for (token, at, reason) in [
        (truncated, manager_addr.as_str(), "its end is missing"),
        (wrong.as_str(), manager_addr.as_str(), "the join token is not valid any more"),
        (token.as_str(), unreachable, "does not answer"),
        (token.as_str(), closed.as_str(), "cannot connect"),
        (token.as_str(), "no such host", "invalid address"),
    ] {
        let start = Instant::now();
        let output = second.fails(&["join", "--token", token, at]);
        assert!(output.err.contains(reason), "{output:?}");
        time_budget(start.elapsed(), Duration::from_secs(20));
        for file in ["identity", "certificate", "managers"] {
            assert!(!second.data_root().join("node").join(file).exists(), "{file}");
        }
    }
    first.ok(&["join-token", "--rotate", "-q", "worker"]);
    let output = second.fails(&["join", "--token", &token, &address(0)]);
    assert!(output.err.contains("not valid any more"), "{output:?}");
    assert_eq!(cluster.states(0).len(), 1, "failed joins must not register a node");
    let token = first.ok(&["join-token", "-q", "worker"]);
    second.ok(&["join", "--token", &token, &address(0)]);
    cluster.wait_state(0, 1, "ready");
}

#[test]
fn nodes_whose_addresses_change_are_found_again() {
    let mut cluster = Cluster::swarm(&["worker", "worker"]);
    let create =
        ["service", "create", "--detach", "--name", "web", "--mode", "global", "skep/hello"];
    cluster.nodes[0].ok(&create);
    cluster.nodes[0].wait_running("web", 3);
    // A worker reports its new address itself.
    cluster.change_address(1, "10.9.0.2", "10.9.0.102");
    cluster.wait_ready_at(0, "10.9.0.102");
    // When the only manager moves, workers can find it only through gossip.
    cluster.change_address(0, "10.9.0.1", "10.9.0.101");
    for at in ["10.9.0.101", "10.9.0.102", "10.9.0.3"] {
        cluster.wait_ready_at(0, at);
    }
    let manager =
        cluster.nodes[0].ok(&["node", "inspect", "--format", "{{.ManagerStatus.Addr}}", "self"]);
    assert_eq!(manager, "10.9.0.101:2377");
    // This also works for a node that was off during the move and has moved itself, because it
    // persisted another node's address.
    let file = cluster.nodes[2].data_root().join("node/gossip");
    cluster.nodes[2].wait("the other worker's address is persisted", || {
        let stored = std::fs::read(&file).ok()?;
        stored.windows(4).any(|it| it == [10, 9, 0, 102]).then_some(())
    });
    cluster.nodes[2].stop_daemon();
    cluster.change_address(0, "10.9.0.101", "10.9.0.111");
    cluster.wait_ready_at(0, "10.9.0.102");
    cluster.change_address(2, "10.9.0.3", "10.9.0.103");
    cluster.nodes[2].start_daemon();
    cluster.wait_ready_at(0, "10.9.0.103");
    assert_eq!(cluster.states(0).len(), 3, "a node was removed or rejoined");
    assert!(!cluster.nodes[0].daemon_log().contains("two machines are"));
    cluster.nodes[0].wait_running("web", 3);
}

#[test]
fn leader_or_follower_can_change_address() {
    let cluster = Cluster::swarm(&["manager", "manager"]);
    for n in 0..3 {
        let (from, to) = (address(n), format!("10.9.0.10{}", n + 1));
        cluster.change_address(n, &from, &to);
        let other = (n + 1) % 3;
        cluster.wait_ready_at(other, &to);
        cluster.nodes[n].ok(&[
            "service",
            "create",
            "--detach",
            "--name",
            &format!("s{n}"),
            "skep/hello",
        ]);
    }
}

#[test]
fn node_reachable_only_by_peers_is_not_marked_down() {
    let cluster = Cluster::swarm(&["worker", "worker"]);
    let [first, ..] = &cluster.nodes[..] else { panic!("three nodes") };
    // Gossip has converged once both workers have persisted two addresses.
    for node in &cluster.nodes[1..] {
        let file = node.data_root().join("node/gossip");
        node.wait("two addresses", || {
            std::fs::metadata(&file).is_ok_and(|file| file.len() >= 90).then_some(())
        });
    }
    let rules = "add table inet cut
        add chain inet cut in { type filter hook input priority -10; }
        add rule inet cut in ip saddr 10.9.0.3 drop
        add chain inet cut out { type filter hook output priority -10; }
        add rule inet cut out ip daddr 10.9.0.3 drop";
    let start = Instant::now();
    run_checked(first.command("nft").arg(rules));
    cluster.wait_state(0, 2, "unknown");
    cluster.wait_state(0, 2, "down");
    let elapsed = start.elapsed();
    assert!(elapsed > Duration::from_secs(8), "down after {elapsed:?}: only its own link is cut");
    run_checked(first.command("nft").args(["delete", "table", "inet", "cut"]));
    cluster.wait_state(0, 2, "ready");
}

#[test]
fn firewalled_host_is_not_marked_down_when_its_daemon_stops() {
    let mut cluster = Cluster::swarm(&["worker"]);
    let rules = "add table inet cut
        add chain inet cut in { type filter hook input priority -10; }
        add rule inet cut in tcp dport 2377 drop";
    run_checked(cluster.nodes[1].command("nft").arg(rules));
    let start = Instant::now();
    cluster.nodes[1].kill_daemon();
    cluster.wait_state(0, 1, "unknown");
    cluster.wait_state(0, 1, "down");
    let elapsed = start.elapsed();
    assert!(elapsed > Duration::from_secs(8), "down after {elapsed:?}: its containers still run");
    run_checked(cluster.nodes[1].command("nft").args(["delete", "table", "inet", "cut"]));
}

#[test]
fn a_node_that_leaves_is_down_at_once() {
    let cluster = Cluster::swarm(&["worker"]);
    let [first, second] = &cluster.nodes[..] else { panic!("two nodes") };
    second.ok(&["leave"]);
    assert!(!cluster.states(0).contains(&(address(1), "unknown".to_owned())));
    cluster.wait_state(0, 1, "down");
    let log = first.wait_for_log("is Down");
    let (_, after) = log.rsplit_once("is Ready").expect("the node joined");
    assert!(after.contains("is Down") && !after.contains("is Unknown"), "{log}");
}

#[test]
fn daemon_can_be_stopped_during_a_join() {
    let mut cluster = Cluster::new(1);
    // A listener that accepts connections and never responds.
    let netns =
        std::fs::File::open(format!("/run/netns/{}", cluster.nodes[0].netns)).expect("netns");
    let listen = std::thread::spawn(move || {
        nix::sched::setns(netns, nix::sched::CloneFlags::CLONE_NEWNET).expect("setns");
        std::net::TcpListener::bind("10.9.0.1:2377").expect("listener")
    });
    let listener = listen.join().expect("listener");
    let token = format!("SWMTKN-1-{}-{}", "0".repeat(50), "0".repeat(25));
    let mut join = cluster.nodes[0]
        .command(super::node::SKEP)
        .args(["join", "--token", &token, "--listen-addr", "10.9.0.1:2378", "10.9.0.1:2377"])
        .spawn()
        .expect("join");
    // An `init` before the join has started would succeed.
    listener.set_nonblocking(true).expect("listener");
    let _connection = cluster.nodes[0].wait("the daemon connects", || listener.accept().ok());
    let refused = cluster.nodes[0].fails(&["init", "--advertise-addr", "10.9.0.1:2379"]);
    assert!(refused.err.contains("is already joining a swarm"), "{refused:?}");
    let start = Instant::now();
    cluster.nodes[0].stop_daemon();
    time_budget(start.elapsed(), Duration::from_secs(5));
    join.wait().expect("join");
    drop(listener);
}
