//! Tests that running tasks follow the node's name servers, hosts file and MTU.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use crate::node::{Node, quoted_skep, run_checked};
use crate::services::lifecycle::task_pid;

/// Gives a mount namespace its own `/etc` and `/run`, and keeps it until standard input closes.
/// The copies of other tests' mounts are dropped, so that they do not outlive those tests.
const PRIVATE_MOUNTS_SCRIPT: &str = r#"
    for point in $(cut -d ' ' -f 2 /proc/mounts | grep /skt); do umount -l "$point" 2>&-; done
    set -e
    mount -t tmpfs run /run
    mkdir /run/upper /run/work
    mount -t overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work etc /etc
    echo ready
    exec cat"#;

/// A single-node swarm whose daemon sees a private `/etc` and `/run`.
struct Host {
    node: Node,
    namespace: Child,
}

impl Host {
    fn start() -> Self {
        let mut unshare = Command::new("unshare");
        unshare.args(["--mount", "--propagation", "private", "sh", "-c", PRIVATE_MOUNTS_SCRIPT]);
        let mut namespace = unshare.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(namespace.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        assert_eq!(line, "ready\n", "cannot mount a private /etc");
        let mut node = Node::start();
        node.stop_daemon();
        node.program = node.dir.join("enter");
        let (pid, skep) = (namespace.id(), quoted_skep());
        // Another process creates the executable, so that no fork of this one has it open.
        let script = format!("#!/bin/sh\nexec nsenter -t {pid} -m {skep} \"$@\"\n");
        let mut install = Command::new("install");
        run_checked(
            install.arg("/dev/stdin").arg(&node.program).stdin(node.input(script.as_bytes())),
        );
        node.start_daemon();
        node.ok(&["init", "--advertise-addr", "127.0.0.1"]);
        Self { node, namespace }
    }

    /// Runs a script that changes the private files.
    fn run(&self, script: &str) {
        let pid = self.namespace.id().to_string();
        run_checked(Command::new("nsenter").args(["-t", &pid, "-m", "sh", "-ec", script]));
    }

    /// Starts a task and returns the path of its `/etc`.
    fn create(&self, name: &str, flags: &[&str]) -> PathBuf {
        PathBuf::from(format!("/proc/{}/root/etc", create(&self.node, name, flags)))
    }

    fn wait_for(&self, etc: &std::path::Path, expected: &str) {
        self.node.wait(&format!("{} has {expected:?}", etc.display()), || {
            (fs::read_to_string(etc.join("resolv.conf")).unwrap() == expected).then_some(())
        });
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // Closes standard input, which ends the process.
        self.namespace.wait().unwrap();
    }
}

/// Starts a task and returns its process id.
fn create(node: &Node, name: &str, flags: &[&str]) -> i32 {
    let create = ["service", "create", "-q", "-d", "--stop-grace-period", "0s", "--name", name];
    node.ok(&[&create[..], flags, &["skep/hello"]].concat());
    task_pid(&node.wait_running(name, 1)[0])
}

#[test]
fn tasks_follow_the_name_servers_of_the_node() {
    let mut host = Host::start();
    host.run("ln -sf ../run/dhcp/resolv.conf /etc/resolv.conf");
    host.node.ok(&["network", "create", "front"]);
    let plain = host.create("plain", &["--read-only"]);
    let on_host = host.create("on-host", &["--network", "host"]);
    let attached = host.create("attached", &["--network", "front"]);
    let custom = host.create("custom", &["--dns", "192.0.2.99", "--dns-search", "own"]);
    let edited = host.create("edited", &[]);
    fs::write(edited.join("resolv.conf"), "nameserver 192.0.2.77\n").unwrap();
    let gateway = skep_host::net::Names::new(&host.node.data_root()).gateway;
    host.wait_for(&plain, "nameserver 8.8.8.8\nnameserver 8.8.4.4\n");

    // DHCP responds after the tasks have started.
    let lease = "search lan\nnameserver 192.0.2.1\noptions timeout:1\n";
    host.run(&format!("mkdir /run/dhcp; printf '{lease}' >/run/dhcp/resolv.conf"));
    host.wait_for(&plain, lease);
    host.wait_for(&on_host, lease);
    host.wait_for(
        &attached,
        &format!("search lan\nnameserver {gateway}\noptions timeout:1 ndots:0\n"),
    );
    host.wait_for(&custom, "search own\nnameserver 192.0.2.99\noptions timeout:1\n");

    host.node.kill_daemon();
    host.run("echo nameserver 192.0.2.2 >/run/dhcp/resolv.conf");
    host.node.start_daemon();
    host.wait_for(&plain, "nameserver 192.0.2.2\n");
    host.wait_for(&on_host, "nameserver 192.0.2.2\n");

    // A resolver on loopback replaces the symlink. Only tasks on the host network can reach it.
    let stub = "search home\nnameserver 127.0.0.53\n";
    host.run(&format!("printf '{stub}' >/etc/new; mv /etc/new /etc/resolv.conf"));
    host.wait_for(&on_host, stub);
    host.wait_for(&attached, &format!("search home\nnameserver {gateway}\noptions ndots:0\n"));
    host.run("mkdir -p /run/systemd/resolve; echo nameserver 192.0.2.3 >/run/systemd/resolve/resolv.conf");
    host.wait_for(&plain, "nameserver 192.0.2.3\n");

    let modified = || {
        let metadata = fs::metadata(plain.join("resolv.conf")).unwrap();
        (metadata.ctime(), metadata.ctime_nsec())
    };
    let before = modified();
    // Passes run one after another, so the second shows that the first has visited every task.
    for name in ["printer", "scanner"] {
        host.run(&format!("echo 192.0.2.9 {name} >>/etc/hosts"));
        host.node.wait("the task on the host network has the new entry", || {
            fs::read_to_string(on_host.join("hosts")).unwrap().contains(name).then_some(())
        });
    }
    assert_eq!(modified(), before, "an unchanged file was rewritten");
    assert_eq!(fs::read_to_string(edited.join("resolv.conf")).unwrap(), "nameserver 192.0.2.77\n");
}

#[test]
fn tasks_follow_the_mtu_of_the_uplink() {
    let mut node = Node::swarm();
    let ip_in = |pid: i32, args: &str| {
        let mut command = Command::new("nsenter");
        let output =
            run_checked(command.args(["-t", &pid.to_string(), "-n", "ip"]).args(args.split(' ')));
        String::from_utf8(output.stdout).unwrap()
    };
    let ip = |node: &Node, args: &str| run_checked(node.command("ip").args(args.split(' ')));
    let wait_mtu = |node: &Node, pid: i32, mtu: u32| {
        node.wait(&format!("the task has MTU {mtu}"), || {
            ip_in(pid, "link show eth0").contains(&format!(" mtu {mtu} ")).then_some(())
        });
    };
    let (early, custom) = (create(&node, "early", &[]), create(&node, "custom", &[]));
    ip_in(custom, "link set eth0 mtu 1200");
    wait_mtu(&node, early, 1500);
    ip(&node, "link add wan mtu 1492 type veth peer name modem");
    ip(&node, "link set wan up");
    ip(&node, "route add default dev wan");
    wait_mtu(&node, early, 1492);
    ip(&node, "link set wan mtu 1400");
    wait_mtu(&node, early, 1400);
    let late = create(&node, "late", &[]);
    wait_mtu(&node, late, 1400);
    node.kill_daemon();
    ip(&node, "link set wan mtu 9000");
    node.start_daemon();
    wait_mtu(&node, early, 1500);
    wait_mtu(&node, late, 1500);
    wait_mtu(&node, custom, 1200);
}
