//! Tests the floating IP. The clients are in the namespace of the bridge, like a home router.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::backups::cluster_file::{path_in, with_passphrase};
use crate::budgets::time_budget;
use crate::cluster::{Cluster, address};
use crate::daemon::crash_recovery::power_cut;
use crate::net::in_netns;
use crate::node::{Node, SKEP, run_checked};

const IP: &str = "10.9.0.50";
const ROUTER: &str = "10.9.0.254";
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(300);

fn ip(netns: &str, command: &str) -> String {
    let output = run_checked(Command::new("ip").args(["-n", netns]).args(command.split(' ')));
    String::from_utf8(output.stdout).unwrap()
}

fn has_address(node: &Node, address: &str) -> bool {
    ip(&node.netns, "-4 -o addr").contains(&format!(" {address}/"))
}

/// A cluster with a router and a global web service on port 80.
fn start(roles: &[&str]) -> Cluster {
    let cluster = Cluster::swarm(roles);
    ip(&cluster.bridge, &format!("addr add {ROUTER}/24 dev br0"));
    // A bridge otherwise changes its MAC address when its ports change.
    ip(&cluster.bridge, "link set br0 address 02:00:00:00:00:fe");
    // The router would otherwise respond to ARP on a port that has left the bridge.
    in_netns(&cluster.router(), || std::fs::write("/proc/sys/net/ipv4/conf/all/arp_ignore", "1"))
        .unwrap();
    let create = "service create -d --name web --mode global -p 80:80 skep/hello";
    cluster.nodes[0].ok(&create.split(' ').collect::<Vec<_>>());
    cluster.nodes[0].wait_running("web", cluster.nodes.len());
    cluster
}

impl Cluster {
    fn set_floating_ip(&self, value: &str) {
        assert_eq!(self.nodes[0].ok(&["update", "--floating-ip", value]), "Swarm updated.");
    }

    fn holders(&self, address: &str) -> Vec<usize> {
        (0..self.nodes.len()).filter(|n| has_address(&self.nodes[*n], address)).collect()
    }

    /// Removes the link first, because open sockets can keep the old namespace alive.
    fn power_off(&mut self, n: usize) {
        ip(&self.bridge, &format!("link del p{n}"));
        power_cut(&mut self.nodes[n]);
    }

    fn router(&self) -> PathBuf {
        Path::new("/run/netns").join(&self.bridge)
    }

    fn is_served(&self, port: u16) -> bool {
        let request = || {
            let to = SocketAddr::new(IP.parse().unwrap(), port);
            let mut stream = TcpStream::connect_timeout(&to, ATTEMPT_TIMEOUT).ok()?;
            stream.set_read_timeout(Some(ATTEMPT_TIMEOUT)).ok()?;
            stream.write_all(b"GET / HTTP/1.0\r\n\r\n").ok()?;
            let mut status = [0; 12];
            stream.read_exact(&mut status).ok()?;
            status.ends_with(b"200").then_some(())
        };
        in_netns(&self.router(), request).is_some()
    }

    /// Waits until exactly one node, which is not `old`, holds the address and serves the router.
    fn wait_for_holder(&self, old: Option<usize>) -> usize {
        self.nodes[0].wait(&format!("a holder other than {old:?} serves"), || {
            let [holder] = self.holders(IP)[..] else { return None };
            (Some(holder) != old && self.is_served(80)).then_some(holder)
        })
    }

    /// Moves the address to node `n` by draining the others.
    fn move_floating_ip_to(&self, n: usize) {
        for availability in ["drain", "active"] {
            for other in (0..self.nodes.len()).filter(|other| *other != n) {
                let id = self.id(other);
                self.nodes[0].ok(&["node", "update", "--availability", availability, &id]);
            }
            self.nodes[0].wait("the address moves", || (self.holders(IP) == [n]).then_some(()));
        }
        self.nodes[0].wait_running("web", self.nodes.len());
    }
}

#[test]
fn the_address_survives_the_loss_of_the_only_manager_and_a_reboot_without_it() {
    let mut cluster = start(&["worker", "worker"]);
    cluster.set_floating_ip(IP);
    cluster.move_floating_ip_to(0);
    cluster.wait_for_holder(None);
    let info = cluster.nodes[0].ok(&["info"]);
    assert!(info.contains(&format!("Floating IP: {IP}\n   Holder: ")), "{info}");
    assert!(info.contains(&format!(" ({})\n", address(0))), "{info}");

    let start = Instant::now();
    cluster.power_off(0);
    let holder = cluster.wait_for_holder(Some(0));
    time_budget(start.elapsed(), Duration::from_secs(3));

    // A partition without a quorum: the isolated holder keeps its link, but receives nothing.
    ip(&cluster.bridge, &format!("link set p{holder} nomaster"));
    cluster.nodes[1].wait("each side has a holder, and the router is served", || {
        (cluster.holders(IP) == [1, 2] && cluster.is_served(80)).then_some(())
    });
    ip(&cluster.bridge, &format!("link set p{holder} master br0"));
    let holder = cluster.wait_for_holder(None);

    cluster.set_link(holder, "down");
    cluster.wait_for_holder(Some(holder));

    (1..3).for_each(|n| cluster.power_off(n));
    cluster.attach_interface(2);
    cluster.nodes[2].start_daemon();
    assert_eq!(cluster.wait_for_holder(None), 2);
    for n in 0..2 {
        cluster.attach_interface(n);
        cluster.nodes[n].start_daemon();
    }
}

#[test]
fn a_connection_survives_a_drop_out_of_the_standby_and_a_switch_reboot() {
    let cluster = start(&["worker"]);
    cluster.set_floating_ip(IP);
    // This node would lose an election between equals.
    cluster.move_floating_ip_to(1);
    cluster.wait_for_holder(Some(0));
    let holder = Path::new("/run/netns").join(&cluster.nodes[1].netns);
    let listener = in_netns(&holder, || std::net::TcpListener::bind("0.0.0.0:7000")).unwrap();
    let mut client = in_netns(&cluster.router(), || TcpStream::connect((IP, 7000))).unwrap();
    let (mut server, _) = listener.accept().unwrap();

    ip(&cluster.bridge, "link set p0 nomaster");
    // A takeover needs 1.5 s.
    std::thread::sleep(Duration::from_secs(3));
    assert_eq!(cluster.holders(IP), [1]);
    (0..2).for_each(|n| cluster.set_link(n, "down"));
    cluster.nodes[0]
        .wait("no node has the address", || cluster.holders(IP).is_empty().then_some(()));
    // The standby notices its lost carrier within two seconds.
    std::thread::sleep(Duration::from_secs(2));
    ip(&cluster.bridge, "link set p0 master br0");
    cluster.set_link(0, "up");
    std::thread::sleep(Duration::from_secs(3));
    cluster.set_link(1, "up");
    assert_eq!(cluster.wait_for_holder(None), 1);
    client.write_all(b"x").unwrap();
    server.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    assert_eq!(server.read(&mut [0]).unwrap(), 1);

    // No client sends anything, so only the router's response confirms the standby's link.
    ip(&cluster.bridge, "link set p1 nomaster");
    cluster.nodes[0].wait("the takeover", || has_address(&cluster.nodes[0], IP).then_some(()));
    ip(&cluster.bridge, "link set p1 master br0");
}

#[test]
fn the_address_outlives_the_daemon_and_a_proxy_upgrade_but_not_the_proxy() {
    let mut cluster = start(&["worker"]);
    cluster.set_floating_ip(IP);
    cluster.move_floating_ip_to(1);
    let upgraded = cluster.nodes[1].dir.join("skep");
    std::fs::copy(SKEP, &upgraded).unwrap();
    let old_proxy = cluster.nodes[1].proxy_pid();
    cluster.nodes[1].kill_daemon();
    assert_eq!(cluster.wait_for_holder(None), 1);

    cluster.nodes[1].program = upgraded;
    cluster.nodes[1].start_daemon();
    cluster.nodes[1].wait("a new proxy has taken over", || {
        assert_eq!(cluster.holders(IP), [1]);
        (!cluster.nodes[1].proxy_pids().contains(&old_proxy)).then_some(())
    });
    assert_eq!(cluster.wait_for_holder(None), 1);

    let proxy = Pid::from_raw(cluster.nodes[1].proxy_pid());
    kill(proxy, Signal::SIGSTOP).unwrap();
    cluster.wait_for_holder(Some(1));
    kill(proxy, Signal::SIGKILL).unwrap();

    // A holder whose daemon stays down has stale routes.
    cluster.move_floating_ip_to(1);
    cluster.nodes[1].kill_daemon();
    cluster.wait_for_holder(Some(1));
    cluster.nodes[1].start_daemon();
}

#[test]
fn a_node_releases_the_address_when_it_shuts_down_or_is_removed() {
    let mut cluster = start(&["worker"]);
    cluster.set_floating_ip(IP);
    cluster.move_floating_ip_to(1);
    cluster.nodes[1].ok(&["system", "shutdown"]);
    assert!(!has_address(&cluster.nodes[1], IP));
    cluster.wait_for_holder(Some(1));
    cluster.nodes[1].restart_after_exit();

    cluster.move_floating_ip_to(1);
    cluster.nodes[0].ok(&["node", "rm", "--force", &cluster.id(1)]);
    cluster.wait_for_holder(Some(1));

    // A restore keeps the setting.
    let (manager, spare) = (&cluster.nodes[0], &cluster.nodes[1]);
    let backup = path_in(manager, "backup");
    manager.ok(&with_passphrase(manager, &["backup", &backup]).each_ref().map(String::as_str));
    manager.ok(&["leave", "--force"]);
    assert!(!has_address(manager, IP));
    spare.ok(&["leave", "--force"]);
    spare.ok(&with_passphrase(spare, &["restore", &backup]).each_ref().map(String::as_str));
    spare.wait("the restored manager is the holder", || has_address(spare, IP).then_some(()));
}

/// Sends a datagram from the router to each port, and responds from the task's namespace.
fn assert_udp_responses_come_from_the_floating_ip(cluster: &Cluster, ports: &[u16]) {
    let task = &cluster.nodes[0].wait_running("bound", 1)[0];
    let netns = cluster.nodes[0].exec_root().join("netns").join(task["ID"].as_str().unwrap());
    let server = in_netns(&netns, || UdpSocket::bind("0.0.0.0:53").unwrap());
    server.set_read_timeout(Some(ATTEMPT_TIMEOUT)).unwrap();
    for port in ports {
        let client = in_netns(&cluster.router(), || UdpSocket::bind("0.0.0.0:0").unwrap());
        client.set_read_timeout(Some(ATTEMPT_TIMEOUT)).unwrap();
        let to = SocketAddr::new(IP.parse().unwrap(), *port);
        let source = cluster.nodes[0].wait(&format!("a response from port {port}"), || {
            client.send_to(b"?", to).unwrap();
            server.send_to(b"!", server.recv_from(&mut [0]).ok()?.1).unwrap();
            Some(client.recv_from(&mut [0]).ok()?.1)
        });
        assert_eq!(source, to);
    }
}

#[test]
fn published_ports_respond_on_the_address_and_the_node_does_not_use_it() {
    let cluster = start(&["worker"]);
    let manager = &cluster.nodes[0];
    cluster.set_floating_ip(IP);
    cluster.move_floating_ip_to(1);
    let create = format!(
        "service create -d --name bound --constraint node.role==manager -p 5300:53/udp \
         -p 53:53/udp \
         -p target=53,published=5301,protocol=udp,interface=eth0 \
         -p target=53,published=5302,protocol=udp,host_ip={IP} \
         -p target=80,published=81,interface=eth0 -p target=80,published=82,host_ip={IP} skep/hello"
    );
    manager.ok(&create.split(' ').collect::<Vec<_>>());
    let description = || manager.api(&format!("/nodes/{}", cluster.id(0)));
    let before = description();
    for holder in [1, 0] {
        if holder == 0 {
            cluster.nodes[1].ok(&["leave"]);
        }
        assert_eq!(cluster.wait_for_holder(None), holder);
        for port in [81, 82] {
            manager.wait(&format!("port {port}"), || cluster.is_served(port).then_some(()));
        }
        assert_udp_responses_come_from_the_floating_ip(&cluster, &[53, 5300, 5301, 5302]);
    }
    assert_eq!(manager.get(&format!("{}:82", address(0))), None);
    assert_eq!(description(), before);
    // This route has no preferred source, so the kernel selects one of the interface's addresses.
    ip(&manager.netns, "route add 192.0.2.0/24 dev eth0");
    for destination in [ROUTER, "192.0.2.1", "198.51.100.1"] {
        let route = ip(&manager.netns, &format!("route get {destination}"));
        assert!(route.contains(&format!("src {} ", address(0))), "{route}");
    }
}

#[test]
fn unusable_addresses_are_refused_and_the_setting_can_change() {
    let cluster = start(&["worker"]);
    let [manager, worker] = &cluster.nodes[..] else { panic!("two nodes") };
    // Only the worker is on this second subnet.
    ip(&worker.netns, "addr add 10.8.0.2/24 dev eth0");
    ip(&cluster.bridge, "addr add 10.8.0.254/24 dev br0");
    let pool = manager.api("/swarm")["DefaultAddrPool"][0].as_str().unwrap().replace(".0/", ".9/");
    for (value, reason) in [
        (ROUTER, "in use by the host with MAC address 02:00:00:00:00:fe"),
        ("10.8.0.254", "in use by the host with MAC address 02:00:00:00:00:fe"),
        ("10.8.0.2", "in use by the host"),
        ("10.9.0.2", "it is the address of node"),
        ("10.9.0.0", "network or broadcast address of 10.9.0.0/24"),
        ("10.9.0.255", "network or broadcast address of 10.9.0.0/24"),
        ("192.0.2.1", "no node has an Ethernet or Wi-Fi interface on its subnet"),
        ("224.0.0.1", "not a routable unicast address"),
        ("fd00::1", "specify an IPv4 address"),
        ("10.9.0.50/24", "without a prefix length"),
        (pool.split('/').next().unwrap(), "for its networks"),
    ] {
        let output = manager.fails(&["update", "--floating-ip", value]);
        assert!(output.err.contains(reason), "{value}: {output:?}");
    }
    assert!(!manager.ok(&["info"]).contains("Floating IP"));

    cluster.set_floating_ip(IP);
    let holder = &cluster.nodes[cluster.wait_for_holder(None)];
    cluster.set_floating_ip(IP);
    // Like Docker's CLI, this request lacks the field.
    let version = &manager.api("/swarm")["Version"]["Index"];
    let url = format!("http://localhost/swarm/update?version={version}");
    let post = ["-sf", "-H", "Content-Type: application/json", "-d", "{}", &url, "--unix-socket"];
    run_checked(Command::new("curl").args(post).arg(manager.socket()));
    assert_eq!(manager.api("/swarm")["Spec"]["FloatingIP"], IP);

    let has_warning = || holder.api("/info")["Warnings"].to_string().contains("uses the floating");
    assert!(!has_warning());
    ip(&cluster.bridge, &format!("addr add {IP}/24 dev br0"));
    holder.wait("the holder warns about the other host", || has_warning().then_some(()));
    let brief = holder.api("/info?skipNodeWarnings=1");
    assert_eq!(brief["Swarm"]["NodeID"], holder.api("/info")["Swarm"]["NodeID"]);
    assert!(!brief["Warnings"].to_string().contains("uses the floating"), "{brief}");

    cluster.set_floating_ip("10.8.0.50");
    manager.wait("the worker holds only the new address", || {
        let reported =
            manager.api("/info?floatingIpHolder=1")["Swarm"]["FloatingIPHolder"] == "10.8.0.2";
        (reported && cluster.holders(IP).is_empty() && !has_warning()).then_some(())
    });
    cluster.set_floating_ip("none");
    manager.wait("no node has the address or an ARP socket", || {
        let sockets = run_checked(worker.command("cat").arg("/proc/net/packet")).stdout;
        let is_closed = String::from_utf8_lossy(&sockets).lines().count() == 1;
        (is_closed && cluster.holders("10.8.0.50").is_empty()).then_some(())
    });
}
