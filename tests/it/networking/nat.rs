//! Workers behind masquerading routers, on links with 80 ms of round-trip time and 1 % loss.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::backups::cluster_file::{path_in, with_passphrase};
use crate::cluster::failover::leader;
use crate::cluster::{Cluster, address};
use crate::compose::requests::requests_and_output;
use crate::net::in_netns;
use crate::node::{Node, SKEP, WAIT_TIMEOUT, run_checked};
use crate::upgrades::cluster as upgrade;
use crate::volumes::moves::{file, run};

/// Accepts nothing from outside, and drops the packets of connections that it does not know.
const ROUTER_RULES: &str = "
    table ip router {
      chain nat { type nat hook postrouting priority srcnat; oifname wan masquerade random; }
      chain input { type filter hook input priority 0; iifname wan drop; }
      chain forward {
        type filter hook forward priority 0; policy drop;
        ct state established,related accept
        ct state new iifname lan accept
      }
    }";

fn ip(netns: &str, line: &str) {
    run_checked(Command::new("ip").args(["-n", netns]).args(line.split(' ')));
}

fn inside(netns: &str, args: &[&str]) -> Command {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", netns]).args(args);
    command
}

fn set_sysctl(netns: &str, name: &str, value: u8) {
    run_checked(&mut inside(netns, &["sh", "-c", &format!("echo {value} >/proc/sys/net/{name}")]));
}

/// A router with the public address 10.8.NUMBER.2, and the hosts behind it. Every home has the same
/// LAN, 192.168.1.0/24.
struct Home {
    nodes: Vec<Node>,
    router: String,
    number: u8,
    link: Child,
}

impl Home {
    /// The namespace of the cluster's bridge acts as the internet.
    fn new(cluster: &Cluster, number: u8, hosts: usize) -> Self {
        let (internet, uplink) = (cluster.bridge.as_str(), format!("home{number}"));
        let router = format!("{internet}r{number}");
        run_checked(Command::new("ip").args(["netns", "add", &router]));
        let wan = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/lib/wan.py");
        let mut link = inside(internet, &["python3", wan, &uplink, "wan", "40", "1"]);
        let mut link = link.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let ready = BufReader::new(link.stdout.take().unwrap()).lines().next();
        let mut home = Self { nodes: Vec::new(), router, number, link };
        assert_eq!(ready.unwrap().unwrap(), "ready");
        let router = home.router.as_str();
        ip(internet, "addr replace 10.9.0.254/24 dev br0");
        ip(internet, &format!("link set wan netns {router}"));
        ip(internet, &format!("addr add 10.8.{number}.1/24 dev {uplink}"));
        ip(internet, &format!("link set {uplink} up"));
        ip(router, "link set wan up");
        ip(router, "link add lan up type bridge");
        ip(router, "addr add 192.168.1.1/24 dev lan");
        set_sysctl(internet, "ipv4/ip_forward", 1);
        set_sysctl(router, "ipv4/ip_forward", 1);
        run_checked(&mut inside(router, &["nft", ROUTER_RULES]));
        set_sysctl(router, "netfilter/nf_conntrack_tcp_loose", 0);
        home.set_public_address(2);
        for n in 0..hosts {
            let node = Node::start();
            ip(&node.netns, &format!("link add eth0 up type veth peer name p{n} netns {router}"));
            ip(router, &format!("link set p{n} master lan up"));
            ip(&node.netns, &format!("addr add 192.168.1.{}/24 dev eth0", 10 + n));
            ip(&node.netns, "route add default via 192.168.1.1");
            home.nodes.push(node);
        }
        home
    }

    /// Removing the address makes the router forget all its mappings, even if it gets the same one.
    fn set_public_address(&self, last: u8) {
        ip(&self.router, "-4 addr flush dev wan");
        ip(&self.router, &format!("addr add 10.8.{}.{last}/24 dev wan", self.number));
        ip(&self.router, "route replace default dev wan");
    }

    /// The bytes that the router has sent to the internet.
    fn sent_bytes(&self) -> u64 {
        let mut read = inside(&self.router, &["cat", "/sys/class/net/wan/statistics/tx_bytes"]);
        String::from_utf8_lossy(&run_checked(&mut read).stdout).trim().parse().unwrap()
    }

    /// Waits for a silence that outlasts the timeouts of a session and an uplink that ping at the
    /// usual rate.
    fn wait_until_quiet(&self, manager: &Node) {
        let (mut sent, mut since) = (self.sent_bytes(), Instant::now());
        manager.wait("the worker sends almost nothing", || {
            if self.sent_bytes() > sent + 1_000 {
                (sent, since) = (self.sent_bytes(), Instant::now());
            }
            (since.elapsed() > Duration::from_secs(11)).then_some(())
        });
    }
}

impl Drop for Home {
    fn drop(&mut self) {
        self.nodes.clear();
        drop(self.link.stdin.take());
        let removed = Command::new("ip").args(["netns", "del", &self.router]).status();
        if self.link.wait().is_err() || !removed.is_ok_and(|status| status.success()) {
            eprintln!("cannot remove the router {}", self.router);
        }
    }
}

/// Joins a worker and waits until the manager shows it as outbound-only. Returns its id.
fn join(manager: &Node, worker: &Node) -> String {
    let token = manager.ok(&["join-token", "-q", "worker"]);
    worker.ok(&["join", "--token", &token, &address(0)]);
    let id = worker.ok(&["info", "-f", "{{.Swarm.NodeID}}"]);
    manager.wait("the worker is outbound-only", || {
        let message = manager.ok(&["node", "inspect", "-f", "{{.Status.Message}}", &id]);
        message.contains("outbound-only").then_some(())
    });
    id
}

/// Creates a service on `node` that serves its name and a 2 MB file by HTTP.
fn create(manager: &Node, name: &str, node: &str, port: u16) {
    let line = format!(
        "service create -q -d --no-resolve-image --name {name} --network back -p {port}:80 \
         --stop-grace-period 0s --constraint node.id=={node} busybox:test sh -c"
    );
    let script = format!(
        "echo {name} | busybox tee /index.html; busybox head -c 2000000 /dev/urandom >/big; \
         exec busybox httpd -f -h /"
    );
    manager.ok(&line.split_whitespace().chain([script.as_str()]).collect::<Vec<_>>());
}

fn state_of(manager: &Node, node: &str) -> String {
    manager.ok(&["node", "inspect", "-f", "{{.Status.State}}", node])
}

fn task_id(manager: &Node, service: &str) -> String {
    manager.wait_running(service, 1)[0]["ID"].as_str().unwrap().to_owned()
}

/// Waits until the task of `from` fetches the page of `to`. Runs the client through `exec`.
fn wait_for_page(manager: &Node, from: &str, to: &str) {
    let (task, url) = (task_id(manager, from), format!("http://{to}/"));
    manager.wait(&format!("{from} reaches {to}"), || {
        let output = manager
            .skep(&["exec", &task, "busybox", "timeout", "5", "busybox", "wget", "-qO-", &url]);
        (output.out.trim() == to).then_some(())
    });
}

/// Waits until `node` serves the page of `service` on `port`.
fn wait_for_port(node: &Node, port: u16, service: &str) {
    node.wait(&format!("port {port} leads to {service}"), || {
        node.get(&format!("127.0.0.1:{port}")).filter(|page| page.trim() == service)
    });
}

#[test]
fn workers_behind_nat_are_full_members() {
    let cluster = Cluster::swarm(&["worker"]);
    let (manager, public) = (&cluster.nodes[0], &cluster.nodes[1]);
    let (mut first, second) = (Home::new(&cluster, 1, 2), Home::new(&cluster, 2, 1));
    let ids = std::thread::scope(|scope| {
        let workers = [&first.nodes[0], &first.nodes[1], &second.nodes[0]];
        workers
            .map(|worker| scope.spawn(move || join(manager, worker)))
            .map(|it| it.join().unwrap())
    });
    assert_eq!(manager.ok(&["node", "inspect", "-f", "{{.Status.Message}}", &cluster.id(1)]), "");
    let refused = manager.fails(&["node", "promote", &ids[0]]);
    assert!(refused.err.contains("the managers cannot connect to it"), "{refused:?}");

    // Only one worker behind NAT has the image, so all others fetch it from there.
    first.nodes[0].load_busybox("busybox:test");
    manager.ok(&["network", "create", "back"]);
    let services = [
        ("a", &ids[0], 8001),
        ("b", &ids[1], 8002),
        ("c", &ids[2], 8003),
        ("p", &cluster.id(1), 8004),
    ];
    services.iter().for_each(|(name, node, port)| create(manager, name, node, *port));
    let tasks = services.each_ref().map(|(name, ..)| task_id(manager, name));
    std::thread::scope(|scope| {
        for node in [manager, public, &first.nodes[0], &second.nodes[0]] {
            scope.spawn(|| {
                services.iter().for_each(|(name, _, port)| wait_for_port(node, *port, name))
            });
        }
        for (from, to) in [("a", "c"), ("c", "a"), ("p", "a"), ("a", "p"), ("a", "b")] {
            scope.spawn(move || wait_for_page(manager, from, to));
        }
    });
    assert_eq!(manager.ok(&["service", "logs", "--raw", "c"]), "c");

    // Two workers behind one router use their LAN.
    let before = first.sent_bytes();
    let size = manager.ok(&[
        "exec",
        &tasks[0],
        "sh",
        "-c",
        "busybox wget -qO- http://b/big | busybox wc -c",
    ]);
    assert_eq!(size, "2000000");
    assert!(first.sent_bytes() - before < 1_000_000, "the file crossed the WAN");

    second.nodes[0].ok(&["volume", "create", "data"]);
    manager.wait("the volume has moved between the homes", || {
        (manager.skep(&["volume", "move", "data", &ids[1]]).code == 0).then_some(())
    });
    assert_eq!(first.nodes[1].ok(&["volume", "ls", "-q"]), "data");
    run(manager, "service create -d --name db --mount src=data,dst=/data skep/hello");
    manager.wait_running("db", 1);
    std::fs::write(file(&first.nodes[1], "data", "row"), "copied").unwrap();
    run(manager, &format!("volume standby add --max-pause 20s --node {} data", ids[2]));
    run(manager, "volume promote -f data");
    assert_eq!(std::fs::read(file(&second.nodes[0], "data", "row")).unwrap(), b"copied");

    // The mappings change, with and without a new public address.
    first.set_public_address(3);
    second.set_public_address(2);
    cluster.wait_ready_at(0, "10.8.1.3");
    wait_for_port(public, 8001, "a");
    wait_for_page(manager, "a", "c");
    wait_for_page(manager, "c", "a");

    // Service traffic does not depend on the daemon, and the daemon's restart replaces no task.
    first.nodes[0].stop_daemon();
    wait_for_page(manager, "c", "a");
    first.nodes[0].start_daemon();
    wait_for_page(manager, "a", "c");
    assert_eq!(services.each_ref().map(|(name, ..)| task_id(manager, name)), tasks);
}

#[test]
fn a_worker_behind_nat_returns_to_a_restored_manager() {
    let cluster = Cluster::swarm(&[]);
    let manager = &cluster.nodes[0];
    let home = Home::new(&cluster, 1, 1);
    let id = join(manager, &home.nodes[0]);
    let file = path_in(manager, "backup");
    manager.ok(&with_passphrase(manager, &["backup", &file]).each_ref().map(String::as_str));
    // Only the worker knows this service after the restore.
    home.nodes[0].load_busybox("busybox:test");
    manager.ok(&["network", "create", "back"]);
    create(manager, "a", &id, 8001);
    let task = task_id(manager, "a");

    manager.ok(&["leave", "--force"]);
    let restore = with_passphrase(manager, &["restore", &file]);
    let restore = restore.each_ref().map(String::as_str);
    manager.ok(&[&restore[..], &["--detach", "--advertise-addr", &address(0)]].concat());
    wait_for_port(manager, 8001, "a");
    assert_eq!(task_id(manager, "a"), task);
}

#[test]
fn a_worker_behind_nat_goes_quiet_with_a_long_heartbeat_and_still_works() {
    let cluster = Cluster::swarm(&[]);
    let (manager, home) = (&cluster.nodes[0], Home::new(&cluster, 1, 1));
    let (worker, id) = (&home.nodes[0], join(manager, &home.nodes[0]));
    worker.load_busybox("busybox:test");
    manager.ok(&["network", "create", "back"]);
    create(manager, "a", &id, 8001);
    wait_for_port(manager, 8001, "a");
    manager.ok(&["update", "--dispatcher-heartbeat", "60s"]);
    home.wait_until_quiet(manager);
    assert_eq!(state_of(manager, &id), "ready");
    wait_for_port(manager, 8001, "a");

    for (flags, probes) in [(&["--strict"], 1), (&["--metered"], 2)] {
        let mut check = manager.command(SKEP);
        check.args(["check", "--cluster"]).args(flags);
        let (requests, _) = requests_and_output(manager, check);
        let is_probe = |it: &&String| it.starts_with("POST") && it.ends_with("/skep/check");
        assert_eq!(requests.iter().filter(is_probe).count(), probes, "{requests:#?}");
    }

    // The worker's last ping is older than this task's lease.
    let line = format!(
        "service create -d --no-resolve-image --name leased --on-disconnect stop \
         --restart-condition none --constraint node.id=={id} busybox:test sleep 999"
    );
    manager.ok(&Vec::from_iter(line.split_whitespace()));
    manager.wait_running("leased", 1);
}

#[test]
fn a_metered_worker_follows_a_new_leader_and_keeps_its_task() {
    let cluster = Cluster::swarm(&["manager", "manager"]);
    let (first, home) = (&cluster.nodes[0], Home::new(&cluster, 1, 1));
    let (worker, id) = (&home.nodes[0], join(first, &home.nodes[0]));
    worker.load_busybox("busybox:test");
    first.ok(&["network", "create", "back"]);
    create(first, "a", &id, 8001);
    let task = task_id(first, "a");
    first.ok(&["update", "--dispatcher-heartbeat", "60s"]);
    home.wait_until_quiet(first);

    // The old leader closes no connection, so the worker must miss a response.
    let old = leader(&cluster, 0);
    let other = (old + 1) % 3;
    let manager = &cluster.nodes[other];
    cluster.set_link(old, "down");
    let new = manager
        .wait("another manager leads", || Some(leader(&cluster, other)).filter(|new| *new != old));
    create(manager, "b", &id, 8002);
    wait_for_port(manager, 8001, "a");
    wait_for_port(manager, 8002, "b");
    assert_eq!(task_id(manager, "a"), task);
    let log = cluster.nodes[new].daemon_log();
    assert!(!log.contains(&format!("({id}) is Down")), "{log}");
}

/// Opens a connection from `node` through the published port 8002. Returns both of its ends.
fn open_connection(node: &Node, listener: &TcpListener) -> [TcpStream; 2] {
    let netns = Path::new("/run/netns").join(&node.netns);
    let client = in_netns(&netns, || TcpStream::connect("127.0.0.1:8002")).unwrap();
    let (server, _) = node.wait("the task accepts a connection", || listener.accept().ok());
    let ends = [client, server];
    ends.iter().for_each(|end| end.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap());
    // The task accepts before the client's proxy knows that the connection is open.
    send(&ends);
    receive(&ends);
    ends
}

fn send(ends: &[TcpStream; 2]) {
    ends.iter().for_each(|mut end| end.write_all(b"ping").unwrap());
}

fn receive(ends: &[TcpStream; 2]) {
    for mut end in ends {
        let mut received = [0; 4];
        end.read_exact(&mut received).unwrap();
        assert_eq!(&received, b"ping");
    }
}

#[test]
fn connections_to_a_metered_worker_survive_an_outage() {
    let cluster = Cluster::swarm(&["worker"]);
    let (manager, home) = (&cluster.nodes[0], Home::new(&cluster, 1, 1));
    let (worker, id) = (&home.nodes[0], join(manager, &home.nodes[0]));
    manager.ok(&["update", "--dispatcher-heartbeat", "60s"]);
    let create = format!("service create -d --name a -p 8001:80 --constraint node.id=={id}");
    run(manager, &format!("{create} -p 8002:7000 skep/hello"));
    let netns = worker.exec_root().join("netns").join(task_id(manager, "a"));
    let listener = in_netns(&netns, || TcpListener::bind("0.0.0.0:7000")).unwrap();
    listener.set_nonblocking(true).unwrap();
    // The manager is the relay, and the other worker connects through it.
    for node in &cluster.nodes {
        node.wait("the port responds", || node.get("127.0.0.1:8001"));
    }
    home.wait_until_quiet(manager);
    let open = || Vec::from_iter(cluster.nodes.iter().map(|it| open_connection(it, &listener)));
    let (busy, idle) = (open(), open());

    let outage =
        "table ip outage { chain drop_all { type filter hook forward priority 0; policy drop; }; }";
    run_checked(&mut inside(&home.router, &["nft", outage]));
    busy.iter().for_each(send);
    // The outage lasts until the session and the uplink have timed out, and the worker is Down.
    manager.wait("the worker is down", || (state_of(manager, &id) == "down").then_some(()));
    run_checked(&mut inside(&home.router, &["nft", "delete table ip outage"]));

    manager.wait("the worker is ready", || (state_of(manager, &id) == "ready").then_some(()));
    busy.iter().for_each(receive);
    idle.iter().for_each(send);
    idle.iter().for_each(receive);
}

#[test]
fn a_node_behind_nat_cannot_join_as_a_manager() {
    let cluster = Cluster::swarm(&[]);
    let (manager, home) = (&cluster.nodes[0], Home::new(&cluster, 1, 1));
    let (node, token) = (&home.nodes[0], manager.ok(&["join-token", "-q", "manager"]));
    let error = node.fails(&["join", "--token", &token, &address(0)]).err;
    assert!(error.contains("cannot connect to this node on port 2377/tcp"), "{error}");
    let count = || manager.ok(&["node", "ls", "-q"]).lines().count();
    manager.wait("the node is removed", || (count() == 1).then_some(()));
    join(manager, node);
}

/// As on a cloud VM, the manager's interface has a private address, and 1:1 NAT a public one.
#[test]
fn join_fails_until_the_manager_advertises_a_reachable_address() {
    let cluster = Cluster::swarm(&[]);
    let (manager, home) = (&cluster.nodes[0], Home::new(&cluster, 1, 1));
    let (private, public) = (address(0), "203.0.113.7");
    let rules = format!(
        "table ip cloud {{
          chain nat {{ type nat hook prerouting priority dstnat; ip daddr {public} dnat to {private}; }}
          chain raw {{ type filter hook prerouting priority raw; iifname home1 ip daddr {private} drop; }}
        }}"
    );
    run_checked(&mut inside(&cluster.bridge, &["nft", &rules]));
    run(manager, "service create -d --name web skep/hello");
    let task = task_id(manager, "web");
    let token = manager.ok(&["join-token", "-q", "worker"]);
    let (worker, join) = (&home.nodes[0], ["join", "--token", &token, public]);

    let error = worker.fails(&join).err;
    assert!(error.contains(&format!("tells its nodes to use {private}:2377")), "{error}");
    assert_eq!(worker.ok(&["info", "-f", "{{.Swarm.LocalNodeState}}"]), "inactive");
    let states = || manager.ok(&["node", "ls", "--format", "{{.Status}}"]);
    manager.wait("the node is removed", || (states() == "Ready").then_some(()));

    let remedy = error.split('\'').nth(1).unwrap();
    assert!(remedy.ends_with(":2377"), "a manager may use another port: {remedy}");
    run(manager, remedy.strip_prefix("skep ").unwrap());
    manager.wait("the manager has its public address", || {
        let stored = manager.ok(&["node", "inspect", "-f", "{{.Status.Addr}}", "self"]);
        (stored == public).then_some(())
    });
    worker.ok(&join);
    manager.wait("the worker is ready", || (states() == "Ready\nReady").then_some(()));
    assert_eq!(task_id(manager, "web"), task);

    // Without the flag, a restore advertises the private address again.
    let id = worker.ok(&["info", "-f", "{{.Swarm.NodeID}}"]);
    manager.wait("the worker is outbound-only", || {
        let message = manager.ok(&["node", "inspect", "-f", "{{.Status.Message}}", &id]);
        message.contains("outbound-only").then_some(())
    });
    let file = path_in(manager, "backup");
    manager.ok(&with_passphrase(manager, &["backup", &file]).each_ref().map(String::as_str));
    manager.ok(&["leave", "--force"]);
    let restore = with_passphrase(manager, &["restore", &file]);
    let output = manager.skep(&restore.each_ref().map(String::as_str));
    assert!(output.err.contains(&format!("advertises the new address {private}")), "{output:?}");
}

#[test]
fn a_worker_behind_nat_is_upgraded_from_the_manager() {
    let mut cluster = Cluster::new(1);
    let mut home = Home::new(&cluster, 1, 1);
    cluster.nodes.iter_mut().chain(&mut home.nodes).for_each(upgrade::install);
    let (manager, worker) = (&cluster.nodes[0], &home.nodes[0]);
    manager.ok(&["init", "--advertise-addr", &address(0)]);
    worker.load_busybox("busybox:test");
    manager.ok(&["network", "create", "back"]);
    create(manager, "home", &join(manager, worker), 8001);
    create(manager, "cloud", &cluster.id(0), 8002);
    let tasks = || ["home", "cloud"].map(|name| task_id(manager, name));
    let (before, folder) = (tasks(), upgrade::release(manager));
    // The archive is smaller, so the command prefers it.
    let pack = "name=$(echo skep-*); tar -czf $name.tar.gz --transform 's,$,/skep,' $name && \
                sha256sum skep-* >SHA256SUMS";
    run_checked(Command::new("sh").args(["-c", pack]).current_dir(&folder));
    let output = upgrade::upgrade_under_load(manager, &folder, &[(manager, 8001), (worker, 8002)]);
    assert!(output.contains(".tar.gz"), "{output}");
    assert_eq!(([manager, worker].map(upgrade::is_upgraded), tasks()), ([true; 2], before));
    [manager, worker].into_iter().for_each(upgrade::stop);
}
