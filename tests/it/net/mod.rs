//! Tests task networking on a real kernel. Each test runs on a thread in a new network namespace,
//! with its own directory for pins (bind mounts of namespaces).

mod firewall;
mod forwarding;
mod host_firewalls;
mod isolation;
mod mesh;
mod tailscale;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use skep_base::id::{NetworkId, TaskId};
use skep_host::net::{
    Names, Net, NetConfig, NetError, Step, TaskAddress, TaskEndpoint, TaskNet, reachable_subnets,
};
use skep_host::netlink::Socket;
use skep_model::network::{Connectivity, Subnet};

/// Connect timeout. Allowed connections complete much sooner. Each dropped one costs the test this
/// long.
const DIAL_TIMEOUT: Duration = Duration::from_millis(400);

/// One daemon's pinned namespaces and settings, removed on drop.
struct TestRoot(PathBuf);

impl TestRoot {
    fn new() -> Self {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        // Fixed width, so that no test's path is a prefix of another's.
        let name = format!(
            "skep-net-{}-{:04}",
            std::process::id(),
            NUMBER.fetch_add(1, Ordering::Relaxed)
        );
        let path = std::env::temp_dir().join(name);
        fs::create_dir_all(&path).unwrap();
        Self(path)
    }

    fn config(&self) -> NetConfig {
        NetConfig {
            data_root: self.0.join("data"),
            exec_root: self.0.join("exec"),
            allow_transit: false,
        }
    }

    fn open(&self) -> Net {
        Net::open(self.config()).unwrap()
    }

    fn pins(&self) -> usize {
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
        let prefix = self.0.to_str().unwrap();
        mounts.lines().filter(|line| line.contains(prefix)).count()
    }
}

impl Drop for TestRoot {
    fn drop(&mut self) {
        if let Ok(pins) = fs::read_dir(self.0.join("exec/netns")) {
            for pin in pins.flatten() {
                let removed = umount2(&pin.path(), MntFlags::MNT_DETACH);
                assert!(matches!(removed, Ok(()) | Err(Errno::EINVAL)), "{removed:?}");
            }
        }
        let outside = umount2(&self.0.join("outside"), MntFlags::MNT_DETACH);
        assert!(matches!(outside, Ok(()) | Err(Errno::ENOENT)), "{outside:?}");
        fs::remove_dir_all(&self.0).unwrap();
    }
}

/// Runs the test in its own network namespace.
fn in_new_netns(test: impl FnOnce(&TestRoot) + Send) {
    assert!(nix::unistd::geteuid().is_root(), "the integration tests need root");
    thread::scope(|scope| {
        let run = scope.spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            sh("ip link set lo up");
            test(&TestRoot::new());
        });
        if let Err(panic) = run.join() {
            std::panic::resume_unwind(panic);
        }
    });
}

/// Runs a shell command and returns its stdout.
fn sh(line: &str) -> String {
    let output = Command::new("sh").args(["-c", line]).output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{line}: {error}");
    String::from_utf8(output.stdout).unwrap()
}

/// Runs `work` in a network namespace.
pub(crate) fn in_netns<T: Send>(netns: &Path, work: impl FnOnce() -> T + Send) -> T {
    let netns = File::open(netns).unwrap();
    thread::scope(|scope| {
        let run = scope.spawn(|| {
            setns(netns.as_fd(), CloneFlags::CLONE_NEWNET).unwrap();
            work()
        });
        run.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Starts a server in a namespace that replies to each connection with the peer's address.
fn serve(netns: &Path, port: u16) {
    let listener = in_netns(netns, || TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).unwrap());
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let peer = stream.peer_addr().unwrap().ip();
            if stream.write_all(peer.to_string().as_bytes()).is_err() {
                return;
            }
        }
    });
}

/// Returns the server's response, or `None` if it is unreachable.
fn dial(address: Ipv4Addr, port: u16) -> Option<String> {
    let to = SocketAddrV4::new(address, port).into();
    let mut stream = TcpStream::connect_timeout(&to, DIAL_TIMEOUT).ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    Some(response)
}

fn subnet(n: u8) -> Subnet {
    Subnet { base: Ipv4Addr::new(10, 210, n, 0), prefix: 24 }
}

fn address(network: u8, host: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 210, network, host)
}

fn task_id(n: u8) -> TaskId {
    // IDs differ in the digits that the interface name uses.
    TaskId::new((u128::from(n) + 1) << 100)
}

/// A task with one address on each of these networks; the host part is its number.
fn task(n: u8, networks: &[u8]) -> TaskNet {
    let address = |network: &u8| TaskAddress {
        network: NetworkId::new(u128::from(*network)),
        address: address(*network, n),
        subnet: subnet(*network),
        gateway: address(*network, 254),
        reach: isolation(*network),
    };
    let addresses = networks.iter().map(address).collect();
    TaskNet { has_link_per_network: true, ..TaskNet::new(task_id(n), addresses) }
}

/// Network 8 isolates tasks from each other. Network 9 is internal.
const fn isolation(network: u8) -> Connectivity {
    match network {
        8 => Connectivity::ExternalOnly,
        9 => Connectivity::Internal,
        _ => Connectivity::Full,
    }
}

fn start_task(net: &Net, n: u8, networks: &[u8]) -> TaskEndpoint {
    ensure(net, &task(n, networks)).unwrap()
}

/// Sets up a task's network as the daemon does.
fn ensure(net: &Net, desired: &TaskNet) -> Result<TaskEndpoint, NetError> {
    let endpoint = net.setup_task(desired)?;
    net.allow_task(desired)?;
    Ok(endpoint)
}

/// Dumps the interfaces, routes and nftables rules, without counters.
fn network_state() -> String {
    let table = "nft -s list ruleset | sed '/counter/d'";
    sh(&format!("ip -o link | cut -d: -f2; ip route show table main; {table}"))
}

#[test]
fn outbound_traffic_is_masqueraded_and_inbound_is_blocked() {
    in_new_netns(|root| {
        let outside = connect_external_host(root);
        in_netns(&outside, || sh("ip route add 10.210.0.0/16 via 192.0.2.1"));
        let net = root.open();
        let a = start_task(&net, 2, &[1]);
        serve(&a.netns, 80);
        let peer = in_netns(&a.netns, || dial(Ipv4Addr::new(192, 0, 2, 9), 80));
        assert_eq!(peer, Some("192.0.2.1".into()));

        assert!(in_netns(&a.netns, || sh("ip link show eth0")).contains("mtu 1400"));
        assert_eq!(in_netns(&outside, || dial(address(1, 2), 80)), None, "from outside to a task");
        let gateway = net.names().gateway;
        let listener = TcpListener::bind((gateway, 80)).unwrap();
        in_netns(&outside, || {
            sh(&format!("ip route add {gateway}/32 via 192.0.2.1"));
            assert_eq!(dial(gateway, 80), None, "from outside to the gateway");
        });
        drop(listener);
    });
}

/// Connects a second host by veth. This end is 192.0.2.1, and the peer 192.0.2.9 serves on port 80.
fn connect_external_host(root: &TestRoot) -> PathBuf {
    let outside = root.0.join("outside");
    File::create(&outside).unwrap();
    pin_new_netns(&outside);
    sh(&format!(
        "ip link add up0 mtu 1400 type veth peer name cable && exec 9<{} && ip link set cable netns \
         /proc/self/fd/9 && ip addr add 192.0.2.1/24 dev up0 && ip link set up0 up && \
         ip route add default via 192.0.2.9",
        outside.display()
    ));
    in_netns(&outside, || {
        sh("ip addr add 192.0.2.9/24 dev cable && ip link set cable up && ip link set lo up");
    });
    serve(&outside, 80);
    outside
}

/// Pins a new namespace on a file.
fn pin_new_netns(path: &Path) {
    thread::scope(|scope| {
        scope.spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            sh(&format!("mount --bind /proc/self/ns/net {}", path.display()));
        });
    });
}

#[test]
fn crash_after_any_step_is_repaired_or_cleaned_up() {
    in_new_netns(|root| {
        let net = root.open();
        let survivor = start_task(&net, 9, &[1]);
        let before = network_state();
        for last in [Step::Pinned, Step::Linked, Step::Configured, Step::Routed, Step::Allowed] {
            let desired = task(2, &[1, 2]);
            // Crash, restart and resume.
            net.ensure_until(&desired, last).unwrap();
            let net = root.open();
            assert!(net.list_tasks().unwrap().contains(&desired.task), "{last:?}");
            let endpoint = ensure(&net, &desired).unwrap();
            assert_eq!(ensure(&net, &desired).unwrap(), endpoint);
            serve(&endpoint.netns, 80);
            assert!(in_netns(&survivor.netns, || dial(address(1, 2), 80)).is_some(), "{last:?}");
            net.remove_task(desired.task).unwrap();
            assert_eq!(network_state(), before, "{last:?}");
            // Crash and restart when the task is no longer desired.
            net.ensure_until(&desired, last).unwrap();
            let net = root.open();
            let removed = net.retain(&BTreeSet::from([task_id(9)])).unwrap();
            assert_eq!(removed, [desired.task.to_string()], "{last:?}");
            assert_eq!(network_state(), before, "{last:?}");
            assert_eq!(root.pins(), 1, "{last:?}");
        }
        // An interrupted removal: the pin is gone but the interface remains.
        net.ensure_until(&task(2, &[1]), Step::Linked).unwrap();
        umount2(&net.netns_path(task_id(2)), MntFlags::MNT_DETACH).unwrap();
        fs::remove_file(net.netns_path(task_id(2))).unwrap();
        net.retain(&BTreeSet::from([task_id(9)])).unwrap();
        assert_eq!(network_state(), before);
        // The interface has already disappeared with its namespace.
        let endpoint = start_task(&net, 2, &[1, 2]);
        sh(&format!("ip link del {}", endpoint.link));
        net.remove_task(task_id(2)).unwrap();
        assert_eq!(network_state(), before);
        net.remove_task(task_id(9)).unwrap();
        net.remove_task(task_id(9)).unwrap();
        assert_eq!(root.pins(), 0);
    });
}

#[test]
fn interface_removed_during_table_rebuild_leaves_no_entries() {
    in_new_netns(|root| {
        let net = root.open();
        start_task(&net, 9, &[1]);
        let before = network_state();
        let stop = AtomicBool::new(false);
        thread::scope(|scope| {
            // Removing a task whose interface is already gone rebuilds the table.
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    let endpoint = start_task(&net, 2, &[1]);
                    sh(&format!("ip link del {}", endpoint.link));
                    net.remove_task(task_id(2)).unwrap();
                }
            });
            for _ in 0..40 {
                start_task(&net, 3, &[1]);
                net.remove_task(task_id(3)).unwrap();
            }
            stop.store(true, Ordering::Relaxed);
        });
        assert_eq!(network_state(), before);
        net.remove_task(task_id(9)).unwrap();
    });
}

#[test]
fn teardown_restores_the_host() {
    in_new_netns(|root| {
        fs::write("/proc/sys/net/ipv4/ip_forward", "0").unwrap();
        let before = network_state();
        let net = root.open();
        for n in 2..6 {
            start_task(&net, n, &[1, n]);
        }
        assert_eq!(fs::read_to_string("/proc/sys/net/ipv4/ip_forward").unwrap(), "1\n");
        net.teardown_all().unwrap();
        assert_eq!(network_state(), before);
        assert_eq!(root.pins(), 0);
        assert_eq!(fs::read_to_string("/proc/sys/net/ipv4/ip_forward").unwrap(), "0\n");
        net.teardown_all().unwrap();
    });
}

#[test]
fn two_daemons_on_one_host_are_isolated() {
    in_new_netns(|root| {
        let other_root = TestRoot::new();
        let (net, other) = (root.open(), other_root.open());
        let (a, b) = (start_task(&net, 2, &[1]), start_task(&net, 3, &[1]));
        let x = start_task(&other, 4, &[1]);
        for endpoint in [&a, &b, &x] {
            serve(&endpoint.netns, 80);
        }
        assert_eq!(in_netns(&a.netns, || dial(address(1, 3), 80)), Some("10.210.1.2".into()));
        assert!(dial(address(1, 4), 80).is_some(), "the other daemon's host reaches its task");
        assert_eq!(in_netns(&a.netns, || dial(address(1, 4), 80)), None, "across daemons");
        assert_eq!(in_netns(&x.netns, || dial(address(1, 2), 80)), None, "across daemons");
        let taken = TaskNet { task: task_id(7), ..task(2, &[1]) };
        let error = ensure(&other, &taken).unwrap_err();
        assert!(matches!(error, NetError::AddressTaken { .. }), "{error}");
        other.remove_task(taken.task).unwrap();
        assert_eq!(other.list_tasks().unwrap(), BTreeSet::from([task_id(4)]));
        other.retain(&BTreeSet::new()).unwrap();
        other.teardown_all().unwrap();
        assert_eq!(in_netns(&a.netns, || dial(address(1, 3), 80)), Some("10.210.1.2".into()));
        net.teardown_all().unwrap();
    });
}

#[test]
fn flushed_table_is_restored() {
    in_new_netns(|root| {
        let net = root.open();
        let a = start_task(&net, 2, &[1]);
        serve(&a.netns, 80);
        assert!(!net.repair_table().unwrap());
        sh("nft flush ruleset");
        let b = start_task(&net, 3, &[1]);
        assert!(sh("nft list ruleset").contains("10.210.1.2"), "the first task must be restored");
        sh("nft flush ruleset");
        assert!(net.repair_table().unwrap());
        assert!(sh("nft list ruleset").contains("10.210.1.3"));
        assert!(in_netns(&b.netns, || dial(address(1, 2), 80)).is_some());
        sh("nft flush ruleset");
        net.remove_task(task_id(3)).unwrap();
        // From here on the table is repaired automatically.
        let net = Arc::new(net);
        net.watch_table().unwrap();
        assert!(net.repair_table().unwrap());
        for _ in 0..3 {
            sh("nft flush ruleset");
            let deadline = Instant::now() + Duration::from_secs(20);
            while !sh("nft list ruleset").contains("10.210.1.2") {
                assert!(Instant::now() < deadline, "the table was not restored");
            }
        }
    });
}

#[test]
fn a_saved_ruleset_does_not_cut_off_newer_tasks() {
    in_new_netns(|root| {
        let net = Arc::new(root.open());
        serve(&start_task(&net, 2, &[1]).netns, 80);
        let saved = sh("nft list ruleset");
        let newer = start_task(&net, 3, &[1]);
        net.watch_table().unwrap();
        sh(&format!("nft -f - <<'END'\nflush ruleset\n{saved}END"));
        let deadline = Instant::now() + Duration::from_secs(20);
        while in_netns(&newer.netns, || dial(address(1, 2), 80)).is_none() {
            assert!(Instant::now() < deadline, "the table was not restored");
        }
        assert!(!net.repair_table().unwrap());
    });
}

#[test]
fn conflicting_routes_and_interfaces_are_reported() {
    in_new_netns(|root| {
        sh(
            "ip link add d0 type veth peer name d1; ip link set d0 up; ip route add 10.210.7.0/24 dev d0",
        );
        let net = root.open();
        assert!(
            reachable_subnets().unwrap().contains(&subnet(7)),
            "the routed subnet must be reserved"
        );
        // A foreign interface already has the name.
        let names = Names::new(&root.config().data_root);
        let link = names.link(task_id(2));
        sh(&format!(
            "ip link add {link} type veth peer name v1; ip link set {link} alias precious"
        ));
        let error = ensure(&net, &task(2, &[1])).unwrap_err();
        assert!(matches!(error, NetError::LinkTaken { .. }), "{error}");
        assert!(
            Socket::open().unwrap().link(&link).unwrap().is_some(),
            "foreign interface removed"
        );
        net.remove_task(task_id(2)).unwrap();
        assert!(
            Socket::open().unwrap().link(&link).unwrap().is_some(),
            "foreign interface removed"
        );
        assert_eq!(root.pins(), 0);
    });
}

#[test]
fn hundred_tasks_leak_nothing() {
    in_new_netns(|root| {
        // Otherwise the first task adds the transit rule, which stays.
        fs::write("/proc/sys/net/ipv4/ip_forward", "1").unwrap();
        let net = root.open();
        let before = (network_state(), descriptors(root));
        let start = Instant::now();
        for n in 1..=100 {
            start_task(&net, n, &[1]);
        }
        let added = start.elapsed();
        let start = Instant::now();
        let net = root.open();
        let opened = start.elapsed();
        assert_eq!(net.list_tasks().unwrap().len(), 100);
        let start = Instant::now();
        for n in 1..=100 {
            net.remove_task(task_id(n)).unwrap();
        }
        eprintln!(
            "100 tasks: added in {added:?}, opened in {opened:?}, removed in {:?}",
            start.elapsed()
        );
        assert_eq!((network_state(), descriptors(root)), before);
        assert_eq!(root.pins(), 0);
    });
}

/// Counts this process's descriptors under this test's root only, because other tests open files
/// concurrently.
fn descriptors(root: &TestRoot) -> usize {
    let entries = fs::read_dir("/proc/self/fd").unwrap();
    let targets = entries.flatten().filter_map(|entry| fs::read_link(entry.path()).ok());
    targets.filter(|target| target.starts_with(&root.0)).count()
}
