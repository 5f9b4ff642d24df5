//! Services that share the namespaces of another.

use std::process::{Child, Stdio};

use crate::cluster::{Cluster, task_nodes};
use crate::daemon::crash_recovery::power_cut;
use crate::node::{Node, run_checked};
use crate::services::container_names::{UP, inspect, run, start, try_run, wait_output};

const NAMESPACES: &str = "readlink /proc/self/ns/net; readlink /proc/self/ns/ipc; hostname";

#[test]
fn shared_namespaces_outlive_their_owner() {
    let cluster = start(&[]);
    let node = &cluster.nodes[0];
    let services = "
  owner: {<<: *base, restart: always, ports: ['8080:80'], shm_size: 3m,
    sysctls: [net.ipv4.ip_unprivileged_port_start=70, net.ipv4.conf.eth0.tag=7]}
  web:
    <<: *base
    command: [sh, -c, 'echo page >/dev/shm/index.html; exec httpd -f -h /dev/shm -p $$(hostname -i | cut -d\" \" -f1):80']
    stop_signal: KILL
    network_mode: service:owner
    ipc: service:owner
  monitor: {<<: *base, pid: 'service:owner', network_mode: 'service:web'}
  client: {<<: *base}";
    // The port passes from the member to its new owner in one deploy.
    run(&cluster, UP, "\n  web: {<<: *base, ports: ['8080:80']}");
    run(&cluster, UP, services);
    assert!(!run(&cluster, UP, services).err.contains("Updating"));
    let (web, namespaces) =
        (inspect(node, "app_web", ".Id"), wait_output(node, "app_web", NAMESPACES, ""));
    let assert_shared = || {
        wait_output(node, "app_owner", NAMESPACES, &namespaces);
        wait_output(node, "app_owner", "df /dev/shm/index.html", " 3072 ");
        wait_output(
            node,
            "app_web",
            "cd /proc/sys/net/ipv4; cat *port_start conf/eth0/tag",
            "70\n7",
        );
        let processes = wait_output(node, "app_owner", "readlink /proc/self/ns/pid", "pid");
        wait_output(node, "app_monitor", "readlink /proc/self/ns/pid", &processes);
        wait_output(node, "app_client", "wget -qO- http://owner http://web", "page\npage");
        node.wait("the published port", || node.get("127.0.0.1:8080"));
        assert_eq!(inspect(node, "app_web", ".Id"), web);
    };
    assert_shared();
    node.ok(&["exec", "app_owner", "sh", "-c", "echo '# edited' >>/etc/resolv.conf"]);
    wait_output(node, "app_monitor", "cat /etc/resolv.conf", "# edited");
    let pid = node.ok(&["container", "inspect", "--format", "{{.State.Pid}}", "app_owner"]);
    run_checked(node.command("busybox").args(["kill", "-9", &pid]));
    assert_shared();
    node.ok(&["service", "update", "-q", "--force", "--update-order", "start-first", "app_owner"]);
    assert_shared();
    assert!(
        run(&cluster, "compose -p app -f FILE run --no-deps web cat /dev/shm/index.html", services)
            .out
            .contains("page")
    );
    assert!(node.fails(&["service", "scale", "app_owner=2"]).err.contains("one replica"));
    node.ok(&["service", "rm", "app_owner"]);
    assert!(node.api("/services/app_web")["Warnings"].to_string().contains("no longer shares"));
    run(&cluster, "compose -p app down", services);
    let shared = node.exec_root().join("shared");
    node.wait("the namespaces are removed", || {
        shared.read_dir().unwrap().next().is_none().then_some(())
    });
}

fn wait_for_group(cluster: &Cluster, n: usize) {
    let (manager, expected) = (&cluster.nodes[0], [cluster.id(n)]);
    manager.wait(&format!("the group runs on node {n}"), || {
        ["app_owner", "app_db", "app_agent"]
            .iter()
            .all(|it| task_nodes(manager, it) == expected)
            .then_some(())
    });
    let network = wait_output(manager, "app_owner", "readlink /proc/self/ns/net", "net");
    wait_output(manager, "app_db", "cat /data/row && readlink /proc/self/ns/net", &network);
}

#[test]
fn a_group_follows_the_data_of_a_member() {
    let mut cluster = start(&["worker", "worker"]);
    let services = "
  owner: {<<: *base}
  db: {<<: *base, network_mode: 'service:owner', volumes: ['data:/data']}
  agent: {<<: *base, network_mode: 'service:owner', deploy: {placement: {constraints: [node.role==worker]}}}
volumes: {data: }";
    let refused =
        try_run(&cluster, UP, &services.replace("owner: {<<: *base}", "owner: {<<: *base, ON_0}"));
    assert!(refused.code == 1 && refused.err.contains("no node suits all"), "{refused:?}");
    run(&cluster, UP, services);
    let manager = &cluster.nodes[0];
    wait_output(manager, "app_db", "touch /data/row", "");
    let (first, second) = if manager.wait_running("app_db", 1)[0]["NodeID"] == cluster.id(1) {
        (1, 2)
    } else {
        (2, 1)
    };
    wait_for_group(&cluster, first);
    assert!(
        manager
            .fails(&["volume", "move", "app_data", &cluster.id(0)])
            .err
            .contains("cannot run service")
    );
    manager.ok(&["volume", "move", "app_data", &cluster.id(second)]);
    wait_for_group(&cluster, second);
    manager.ok(&[
        "volume",
        "standby",
        "add",
        "--max-pause",
        "20s",
        "--node",
        &cluster.id(first),
        "app_data",
    ]);
    power_cut(&mut cluster.nodes[second]);
    cluster.wait_state(0, second, "down");
    cluster.nodes[0].ok(&["volume", "promote", "-f", "app_data"]);
    wait_for_group(&cluster, first);
}

#[test]
fn members_without_data_follow_an_owner_that_cannot_stay() {
    let cluster = start(&["worker"]);
    let manager = &cluster.nodes[0];
    let services = "
  owner: {<<: *base, restart: always}
  agent: {<<: *base, network_mode: 'service:owner'}
  job: {<<: *base, command: 'true', network_mode: 'service:owner', x-skep: {schedule: '@yearly'}}";
    run(&cluster, UP, services);
    let first = usize::from(task_nodes(manager, "app_owner") == [cluster.id(1)]);
    // Members wait for the first result of this check, which never comes.
    let update = "service update -d --cap-add NET_ADMIN --health-cmd false --health-start-period 1h app_owner";
    manager.ok(&update.split(' ').collect::<Vec<_>>());
    manager.wait("the new owner", || manager.tasks("app_owner", "starting").pop());
    manager.ok(&["service", "run", "-d", "app_job"]);
    manager.wait("the job waits", || manager.tasks("app_job", "preparing").pop());
    manager.ok(&["node", "update", "--availability", "pause", &cluster.id(first)]);
    manager.ok(&["service", "update", "-d", "--no-healthcheck", "app_owner"]);
    manager.wait("the members follow", || {
        let runs = manager.api("/services/app_job")["JobStatus"]["Runs"].take();
        (task_nodes(manager, "app_agent") == [cluster.id(1 - first)] && runs["Running"] == false)
            .then_some(())
    });
}

#[test]
fn a_new_group_avoids_the_standby_of_its_removed_volume() {
    let cluster = start(&["worker"]);
    let manager = &cluster.nodes[0];
    let services = "
  owner: {<<: *base, ON_0}
  db: {<<: *base, network_mode: 'service:owner', volumes: ['data:/data']}
volumes: {data: }";
    // With this service, the scheduler prefers the worker.
    run(&cluster, "compose -p other -f FILE up -d", "\n  busy: {<<: *base, ON_0}");
    run(&cluster, UP, services);
    let services = &services.replace(", ON_0", "");
    run(&cluster, UP, services);
    manager.ok(&["volume", "standby", "add", "--max-pause", "20s", "app_data"]);
    run(&cluster, "compose -p app -f FILE down -v", services);
    run(&cluster, UP, services);
    assert_eq!(task_nodes(manager, "app_db"), [cluster.id(0)]);
    // A constraint overrides that.
    run(&cluster, "compose -p app -f FILE down -v", services);
    run(&cluster, UP, &services.replace("{<<: *base}", "{<<: *base, ON_1}"));
    assert_eq!(task_nodes(manager, "app_db"), [cluster.id(1)]);
}

/// The binds with which a container can run this machine's programs.
pub(crate) fn host_programs() -> Vec<String> {
    let paths =
        ["/usr", "/lib", "/lib64"].into_iter().filter(|it| std::path::Path::new(it).exists());
    paths.map(|it| format!("{it}:{it}:ro")).collect()
}

/// An OpenVPN server. Its host also has the address 10.9.0.99 with a name server, and counts the
/// packets for it.
struct VpnServer([Child; 2]);

impl VpnServer {
    /// Returns the server, and the options that its client needs too.
    fn start(node: &Node) -> (Self, String) {
        let key = node.dir.join("key");
        run_checked(node.command("openvpn").args(["--genkey", "secret"]).arg(&key));
        run_checked(node.command("ip").args(["address", "add", "10.9.0.99/32", "dev", "lo"]));
        // The server's ICMP errors about its own undeliverable responses arrive on `lo`.
        run_checked(node.command("nft").arg(
            "add table ip seen; add counter ip seen tunnel; add counter ip seen direct; \
             add set ip seen leaks { type iface_index . ipv4_addr . inet_proto; flags dynamic; }; \
             add chain ip seen input { type filter hook input priority 0; }; \
             add rule ip seen input iif lo accept; \
             add rule ip seen input ip daddr 10.9.0.99 iifname tun0 counter name tunnel; \
             add rule ip seen input ip daddr 10.9.0.99 iifname != tun0 counter name direct \
             add @leaks { iif . ip saddr . ip protocol }",
        ));
        let options = format!("--dev tun0 --cipher AES-256-CBC --secret {}", key.display());
        let mut command = node.command("openvpn");
        command.args(options.split(' ')).args(["--float", "--ifconfig", "10.9.8.1", "10.9.8.2"]);
        let mut dns = node.command("dnsmasq");
        dns.args("-kRz -C /dev/null --pid-file= -a 10.9.0.99 -A /example.test/10.9.7.7".split(' '));
        (Self([command, dns].map(|mut it| it.stdout(Stdio::null()).spawn().unwrap())), options)
    }
}

impl Drop for VpnServer {
    fn drop(&mut self) {
        for child in &mut self.0 {
            child.kill().and_then(|()| child.wait()).unwrap();
        }
    }
}

fn packets(node: &Node, counter: &str) -> u64 {
    let output =
        run_checked(node.command("nft").args(["-j", "list", "counter", "ip", "seen", counter]));
    let listing: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    listing["nftables"][1]["counter"]["packets"].as_u64().unwrap()
}

#[test]
fn no_packet_of_a_member_bypasses_the_tunnel() {
    let mut cluster = start(&["worker"]);
    let (_server, options) = VpnServer::start(&cluster.nodes[0]);
    let key = options.rsplit(' ').next().unwrap();
    let mut mounts = host_programs();
    mounts.push(format!("{key}:{key}:ro"));
    // The first two commands fail if the previous owner's interface or rule is still there.
    let services = format!(
        "
  vpn:
    <<: *base
    command: [/bin/sh, -ec, '/usr/bin/ip tuntap add left mode tun; /usr/bin/ip rule add pref 9 fwmark 7 table 7; sleep 1.5;
      exec /usr/sbin/openvpn {options} --remote 10.9.0.1 --ifconfig 10.9.8.2 10.9.8.1 --redirect-gateway def1']
    cap_add: [NET_ADMIN]
    devices: [/dev/net/tun]
    dns: [10.9.0.99]
    volumes: {mounts:?}
    restart: always
    x-skep: {{shared_binds: true}}
    ON_1
  app:
    <<: *base
    command: [sh, -c, 'while sleep 0.05; do ping -qi 0.01 10.9.0.99; done &
      while sleep 0.2; do nslookup -timeout=1 example.test; nc -w 1 10.9.0.99 80; done']
    stop_signal: KILL
    network_mode: service:vpn"
    );
    let assert_tunnelled = |cluster: &Cluster, event: &str| {
        let (server, before) = (&cluster.nodes[0], packets(&cluster.nodes[0], "tunnel"));
        server.wait(event, || (packets(server, "tunnel") > before + 50).then_some(()));
        wait_output(server, "app_app", "nslookup -type=a example.test 127.0.0.11", "10.9.7.7");
        let direct = packets(server, "direct");
        let leaks = run_checked(server.command("nft").arg("list set ip seen leaks")).stdout;
        assert_eq!(direct, 0, "{event}: {}", String::from_utf8_lossy(&leaks));
    };
    assert!(run(&cluster, UP, &services).err.contains("only through its tunnel"));
    assert_tunnelled(&cluster, "the start");
    wait_output(&cluster.nodes[0], "app_app", "ping -c1 vpn", "1 packets received");
    cluster.nodes[0].ok(&["service", "update", "-q", "--force", "app_vpn"]);
    assert_tunnelled(&cluster, "an update");

    // Without a daemon, the namespace keeps its interface after the tunnel is gone.
    let pid = inspect(&cluster.nodes[0], "app_vpn", ".State.Pid");
    cluster.nodes[1].stop_daemon();
    run_checked(cluster.nodes[1].command("busybox").args(["kill", "-9", &pid]));
    std::thread::sleep(std::time::Duration::from_secs(1));
    cluster.nodes[1].start_daemon();
    assert_tunnelled(&cluster, "a crash");

    power_cut(&mut cluster.nodes[1]);
    cluster.reattach_interface(1);
    run_checked(cluster.nodes[0].command("ip").args(["neigh", "flush", "all"]));
    cluster.nodes[1].start_daemon();
    assert_tunnelled(&cluster, "a reboot");

    let unprotected = services.replace("{shared_binds", "{kill_switch: false, shared_binds");
    assert!(run(&cluster, UP, &unprotected).err.contains("without its tunnel"));
    let server = &cluster.nodes[0];
    server.wait("a leak without the kill switch", || (packets(server, "direct") > 0).then_some(()));
    run(&cluster, "compose -p app down", &services);
    run_checked(server.command("nft").arg("delete table ip seen"));
}

#[test]
fn the_kill_switch_allows_the_listed_subnets_but_no_dns() {
    let cluster = start(&[]);
    let node = &cluster.nodes[0];
    let _server = VpnServer::start(node);
    let services = "
  vpn: {<<: *base, cap_add: [NET_ADMIN], x-skep: {allowed_subnets: [10.9.0.96/29]}}
  app: {<<: *base, network_mode: 'service:vpn'}";
    for invalid in ["10.9.0.96/29", "[lan]"] {
        let output = try_run(&cluster, UP, &services.replace("[10.9.0.96/29]", invalid));
        assert!(output.code == 1 && output.err.contains("allowed_subnets"), "{output:?}");
    }
    run(&cluster, UP, services);
    wait_output(node, "app_app", "ping -c1 10.9.0.99", "1 packets received");
    for script in ["ping -c1 -W1 10.9.0.1", "nslookup -timeout=1 -type=a example.test 10.9.0.99"] {
        wait_output(node, "app_vpn", script, "");
        node.fails(&["exec", "app_app", "sh", "-c", script]);
    }
    run_checked(node.command("nft").arg("delete table ip seen"));
}

#[test]
fn the_kill_switch_follows_the_private_routes_of_its_owner() {
    let mut cluster = start(&[]);
    let _server = VpnServer::start(&cluster.nodes[0]);
    let public = "address add 198.51.100.1/32 dev lo";
    run_checked(cluster.nodes[0].command("ip").args(public.split(' ')));
    let services = &format!(
        "
  vpn: {{<<: *base, cap_add: [NET_ADMIN], devices: [/dev/net/tun], volumes: {:?}, networks: [a, b]}}
  app: {{<<: *base, network_mode: 'service:vpn'}}
networks: {{a: {{ipam: {{config: [{{subnet: 172.28.0.0/24}}]}}}}, b: }}",
        host_programs()
    );
    run(&cluster, UP, services);
    cluster.nodes[0].stop_daemon();
    cluster.nodes[0].start_daemon();
    let node = &cluster.nodes[0];
    let ip = |command: &str| wait_output(node, "app_vpn", &format!("/usr/bin/ip {command}"), "");
    let assert_blocked = |script| node.fails(&["exec", "app_app", "sh", "-c", script]);
    let warnings = || run(&cluster, "compose -p app ps", services).err;
    ip("route add default via 172.28.0.1 table 200");
    ip("route add 198.51.100.0/24 via 172.28.0.1");
    assert_eq!(warnings(), "");
    assert_blocked("ping -c1 -W1 10.9.0.99");
    assert!(warnings().contains("kill_switch: false"));
    assert!(node.fails(&["check", "--cluster"]).out.contains("app_vpn"));

    ip("route add 10.9.0.96/29 via 172.28.0.1 table 199");
    wait_output(node, "app_app", "ping -c1 10.9.0.99", "1 packets received");
    // A ping's ID is its PID, so one of these flows matches the member's next ping.
    let pings = "for _ in $(seq 100); do ping -qc1 198.51.100.1; done";
    wait_output(node, "app_vpn", pings, "1 packets received");
    wait_output(node, "app_app", "for _ in $(seq 50); do /bin/true; done", "");
    assert_blocked("ping -c1 -W1 198.51.100.1");
    assert_blocked("ping -c1 -W1 -I eth1 10.9.0.1");
    assert_blocked("nslookup -timeout=1 -type=a example.test 10.9.0.99");
    ip("route del 10.9.0.96/29 table 199");
    wait_output(node, "app_app", "ping -c1 10.9.0.99 || echo blocked", "blocked");

    for command in ["tuntap add tun0 mode tun", "link set tun0 up", "route add 0/1 dev tun0"] {
        ip(command);
    }
    node.wait("the warning ends", || warnings().is_empty().then_some(()));
    ip("link del tun0");
    assert_blocked("ping -c1 -W1 10.9.0.99");
    assert_eq!(warnings(), "");
    run_checked(node.command("nft").arg("delete table ip seen"));
}
