//! `skep check --cluster`, and the warnings of nodes in the output of a manager's commands.

use std::fs;
use std::net::{TcpListener, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::cluster::{Cluster, address};
use crate::compose::projects::Project;
use crate::node::{Node, quoted_skep, run_checked};
use crate::security::trust::Clocks;

/// Opens a socket in a node's network namespace.
fn open_on<T: Send>(node: &Node, open: impl FnOnce() -> std::io::Result<T> + Send) -> T {
    let netns = fs::File::open(format!("/run/netns/{}", node.netns)).expect("netns");
    let enter_and_open = move || {
        nix::sched::setns(netns, nix::sched::CloneFlags::CLONE_NEWNET).expect("setns");
        open().expect("socket")
    };
    std::thread::scope(|scope| scope.spawn(enter_and_open).join().expect("thread"))
}

/// A name server on the first node that responds "no such name" until it is dropped.
struct NameServer {
    stop: Arc<AtomicBool>,
}

impl NameServer {
    fn start(node: &Node) -> Self {
        let socket = open_on(node, || UdpSocket::bind((address(0), 53)));
        socket.set_read_timeout(Some(Duration::from_millis(100))).expect("timeout");
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        std::thread::spawn(move || {
            let mut message = [0; 512];
            while !stopped.load(Ordering::Relaxed) {
                // Ignoring other names fails the test if a query names an outside host.
                if let Ok((length, client)) = socket.recv_from(&mut message)
                    && message[12..].starts_with(b"\x09localhost\0")
                {
                    (message[2], message[3]) = (0x81, 0x83);
                    socket.send_to(&message[..length], client).expect("send");
                }
            }
        });
        Self { stop }
    }
}

impl Drop for NameServer {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn set_name_server(node: &Node, server: &str) {
    fs::write(node.dir.join("resolv.conf"), format!("nameserver {server}\n")).expect("resolv.conf");
}

/// Joins the nodes into a swarm. Each daemon has its own `/etc/resolv.conf`.
fn swarm(mut nodes: Vec<Node>, role: &str) -> (Cluster, NameServer) {
    for node in &mut nodes {
        node.stop_daemon();
        set_name_server(node, &address(0));
        let script = format!(
            "#!/bin/sh\nexec unshare -m --propagation slave sh -c \
             'mount --bind \"$0\" /etc/resolv.conf && exec \"$@\"' \"$(dirname \"$0\")/resolv.conf\" \
             {} \"$@\"\n",
            quoted_skep()
        );
        node.program = node.dir.join("daemon.sh");
        // Through `cp`: a descriptor that another test's child inherits would make exec fail.
        fs::write(node.dir.join("script"), script).expect("script");
        run_checked(node.command("cp").arg(node.dir.join("script")).arg(&node.program));
        fs::set_permissions(&node.program, fs::Permissions::from_mode(0o755)).expect("chmod");
        node.start_daemon();
    }
    let cluster = Cluster::from_nodes(nodes);
    let first = &cluster.nodes[0];
    assert!(first.fails(CHECK).err.contains("then 'skep init' or 'skep join'"));
    first.ok(&["init", "--advertise-addr", &address(0)]);
    let token = first.ok(&["join-token", "-q", role]);
    for (n, node) in cluster.nodes.iter().enumerate().skip(1) {
        node.ok(&["join", "--token", &token, &address(0)]);
        cluster.wait_state(0, n, "ready");
    }
    let name_server = NameServer::start(first);
    (cluster, name_server)
}

const CHECK: &[&str] = &["check", "--cluster"];

/// Waits until the check prints all of `expected`, with `failures` failed rows. Spaces are
/// collapsed, and the host name that all nodes share is removed.
fn expect_check(manager: &Node, failures: usize, expected: &[&str]) {
    let hostname = format!("{}@", manager.info()["Name"].as_str().expect("name"));
    manager.wait(&format!("the check prints {expected:?}"), || {
        let output = manager.skep(CHECK);
        eprintln!("{}{}", output.out, output.err);
        let text =
            output.out.split_whitespace().collect::<Vec<_>>().join(" ").replace(&hostname, "");
        let is_expected = text.matches(" FAILED ").count() == failures
            && expected.iter().all(|part| text.contains(part));
        is_expected.then(|| assert_eq!(output.code, i32::from(failures > 0)))
    });
}

fn add_rule(node: &Node, hook: &str, rule: &str) {
    run_checked(node.command("nft").arg(format!(
        "add table inet cut
         add chain inet cut {hook} {{ type filter hook {hook} priority -10; }}
         add rule inet cut {hook} {rule}"
    )));
}

fn remove_rules(nodes: &[Node]) {
    for node in nodes {
        run_checked(node.command("nft").arg("add table inet cut; delete table inet cut"));
    }
}

/// Makes every node start its proxy and open `port`.
fn publish(manager: &Node, port: &str) {
    let (name, ports) = (format!("s{port}"), format!("{port}:80"));
    let create = ["service", "create", "-d", "--replicas", "0", "--name", &name, "-p", &ports];
    manager.ok(&[&create[..], &["skep/hello"]].concat());
}

fn check_finds_blocked_ports(nodes: &[Node]) {
    add_rule(&nodes[1], "input", "udp dport 7946 drop");
    add_rule(&nodes[2], "input", "tcp dport 7947 drop");
    add_rule(&nodes[2], "input", "ip saddr 10.9.0.2 tcp dport 2377 drop");
    let inbound = [
        "FAILED 10.9.0.2: cannot reach 2377/tcp on 10.9.0.3: no response -> Allow 2377/tcp",
        "FAILED 10.9.0.2: no other node reaches 7946/udp: no response -> Allow 7946/udp",
        "FAILED 10.9.0.3: no other node reaches 7947/tcp: no response -> Allow 7947/tcp",
    ];
    expect_check(&nodes[0], 3, &inbound);
    remove_rules(nodes);

    publish(&nodes[0], "8080");
    add_rule(&nodes[2], "output", "udp dport 7946 drop");
    add_rule(&nodes[1], "output", "tcp dport 7947 drop");
    add_rule(&nodes[2], "output", "ip daddr 10.9.0.2 tcp dport 2377 drop");
    add_rule(&nodes[0], "input", "ip saddr 10.9.0.3 tcp dport 7947 reject");
    let outbound = [
        "FAILED 10.9.0.3: cannot reach 2377/tcp on 10.9.0.2: no response",
        "FAILED 10.9.0.3: cannot reach 7946/udp on any other node: the sender's firewall",
        "FAILED 10.9.0.1: no other node reaches 7947/tcp",
        "FAILED 10.9.0.2: cannot reach 7947/tcp on 10.9.0.3: no response",
    ];
    expect_check(&nodes[0], 4, &outbound);
    remove_rules(nodes);
}

#[test]
fn check_finds_each_fault_and_passes_once_it_is_fixed() {
    let (clocks, mut nodes) = Clocks::new(2, "check");
    nodes.push(Node::start_on_small_disk(256 << 20));
    let (mut cluster, _name_server) = swarm(nodes, "worker");
    let nodes = &cluster.nodes;
    assert!(nodes[1].fails(CHECK).err.contains("Run 'skep check --cluster' on a manager"));
    let no_proxy = ["7947/tcp not checked all 3 nodes: no proxy listens", "some could not run"];
    expect_check(&nodes[0], 0, &no_proxy);
    check_finds_blocked_ports(nodes);

    let listener = open_on(&nodes[1], || TcpListener::bind("0.0.0.0:8081"));
    publish(&nodes[0], "8081");
    set_name_server(&nodes[1], &address(2));
    clocks.set(0, 1);
    let ballast = nodes[2].data_root().join("ballast");
    nodes[2].fill_disk(&ballast);
    let faults = [
        "clocks FAILED 10.9.0.1 (24h0m0s ahead): the clock differs from the others -> Enable time",
        "disk space FAILED 10.9.0.3 (0B free): low disk space in the data root -> On the node",
        "DNS FAILED 10.9.0.2: name server 10.9.0.3: no response -> Start that server",
        "published ports FAILED 10.9.0.2: port 8081/tcp is not published on this node",
    ];
    expect_check(&nodes[0], 4, &faults);
    drop(listener);
    // A new route table makes the proxy try the port again at once.
    publish(&nodes[0], "8082");
    set_name_server(&nodes[1], &address(0));
    clocks.set(0, 0);
    fs::remove_file(ballast).expect("ballast");

    cluster.nodes[1].stop_daemon();
    let stopped = ["nodes FAILED 10.9.0.2:", "'systemctl start skep'", "open on 2 nodes"];
    expect_check(&cluster.nodes[0], 1, &stopped);
    cluster.nodes[1].start_daemon();
    expect_check(&cluster.nodes[0], 0, &["7947/tcp ok open on 3 nodes", "No check failed."]);
}

#[test]
fn check_without_a_quorum_still_checks_the_remaining_nodes() {
    let (mut cluster, _name_server) = swarm(vec![Node::start(), Node::start()], "manager");
    let reachability = ["node", "inspect", "-f", "{{.ManagerStatus.Reachability}}", &cluster.id(1)];
    cluster.nodes[0].wait("the second manager votes", || {
        (cluster.nodes[0].skep(&reachability).out.trim() == "reachable").then_some(())
    });
    cluster.nodes[1].kill_daemon();
    let expected = [
        "quorum FAILED this manager knows no leader; 1 of 2 managers respond",
        "nodes FAILED 10.9.0.2: unreachable from this manager",
        "DNS ok the name servers of 1 node respond",
    ];
    expect_check(&cluster.nodes[0], 2, &expected);
    cluster.nodes[1].start_daemon();
    cluster.wait_state(0, 1, "ready");
}

#[test]
fn strict_check_passes_an_ordinary_cluster_and_fails_a_crash_loop() {
    let (cluster, _name_server) = swarm(vec![Node::start(), Node::start()], "manager");
    let manager = &cluster.nodes[0];
    let services = "
  web: {<<: *box, ports: ['80:80'], depends_on: {job: {condition: service_completed_successfully}}}
  job: {<<: *box, command: 'true'}
  spare: *box";
    let project = Project::new(manager, services);
    project.ok("up -d");
    project.ok("stop spare");
    project.exits(1, "run spare false");
    let services_rows = || {
        let output = manager.skep(&["check", "--cluster", "--strict"]);
        let rows = output.out.lines().filter(|row| row.starts_with("services"));
        (output.code, rows.flat_map(str::split_whitespace).collect::<Vec<_>>().join(" "))
    };
    manager.ok(&["service", "update", "-d", "--force", "--update-monitor", "1h", "app_web"]);
    let (_, rows) = services_rows();
    assert!(rows.starts_with("services ok"), "{rows}");

    project.write("\n  loop: {<<: *box, restart: always, command: sh -c 'sleep 2; exit 3'}");
    project.command("up -d").output().expect("compose up");
    manager.wait("the crash loop", || {
        let (code, rows) = services_rows();
        rows.contains("FAILED service app_loop: crash loop").then(|| assert_eq!(code, 1))
    });
    expect_check(manager, 0, &["services warning service app_loop"]);
}

#[test]
fn outbound_only_worker_needs_no_inbound_ports() {
    let nodes = vec![Node::start(), Node::start()];
    add_rule(&nodes[1], "input", "iifname eth0 ct state new drop");
    let (cluster, _name_server) = swarm(nodes, "worker");
    let nodes = &cluster.nodes;
    let expected = ["nodes info 10.9.0.2: outbound-only", "7947/tcp ok open on 1 node"];
    expect_check(&nodes[0], 0, &expected);
    remove_rules(nodes);
}

/// Repeats a command until its standard error contains `text`: a busy node may miss the deadline.
fn expect_warning(manager: &Node, args: &[&str], text: &str) -> String {
    manager.wait(&format!("{args:?} prints {text:?}"), || {
        let output = manager.skep(args);
        assert_eq!(output.code, 0, "{output:?}");
        eprintln!("{}", output.err);
        output.err.contains(text).then_some(output.err)
    })
}

#[test]
fn commands_on_a_manager_show_a_workers_warnings_until_the_cause_is_gone() {
    const REFUSED: &str = "@10.9.0.2: port 8080/tcp is not published on this node: port 8080/tcp";
    let cluster = Cluster::swarm(&["worker"]);
    let [manager, worker] = &cluster.nodes[..] else { panic!("two nodes") };
    let id = cluster.id(1);
    let listener = open_on(worker, || TcpListener::bind("0.0.0.0:8080"));
    let create = ["service", "create", "--name", "web", "-p", "8080:80", "--replicas", "0"];
    let created = manager.skep(&[&create[..], &["skep/hello"]].concat());
    assert!(created.code == 0 && created.out.contains("converged"), "{created:?}");
    assert!(
        created.err.contains(REFUSED) || created.err.contains("no confirmation"),
        "{created:?}"
    );
    let printed = expect_warning(manager, &["service", "update", "-d", "web"], REFUSED);
    assert!(!printed.contains("@10.9.0.1: port"), "{printed}");
    let inspect = |flag| manager.ok(&["node", "inspect", flag, &id]);
    manager.wait("node inspect shows the port", || {
        let json: serde_json::Value = serde_json::from_str(&inspect("--")).expect("JSON");
        let in_json = json[0]["Warnings"][0].as_str()?.starts_with("port 8080/tcp");
        (in_json && inspect("--pretty").contains("Warnings:\n - port 8080/tcp")).then_some(())
    });

    manager.ok(&["service", "rm", "web"]);
    let file = manager.dir.join("compose.yaml");
    let compose = "services: {web: {image: skep/hello, ports: ['8080:80'], deploy: {replicas: 0}}}";
    fs::write(&file, compose).expect("compose file");
    expect_warning(
        manager,
        &["stack", "deploy", "-c", file.to_str().expect("path"), "app"],
        REFUSED,
    );
    drop(listener);

    // The worker joins a LAN that overlaps an existing network.
    manager.ok(&["network", "create", "-d", "overlay", "--subnet", "10.77.0.0/24", "back"]);
    let route = |verb| {
        run_checked(worker.command("ip").args(["route", verb, "10.77.0.0/20", "dev", "eth0"]))
    };
    route("add");
    let on_worker = format!("node.id=={id}");
    let create = ["service", "create", "-d", "--name", "db", "--constraint", &on_worker];
    manager.ok(&[&create[..], &["--network", "back", "skep/hello"]].concat());
    let overlap = "@10.9.0.2: tasks cannot reach the host network 10.77.0.0/20";
    expect_warning(manager, &["service", "update", "--update-monitor", "1s", "db"], overlap);
    let unrelated = manager.skep(&["service", "update", "-d", "app_web"]);
    assert!(!unrelated.err.contains("host network"), "{unrelated:?}");
    route("del");
    manager.wait("the warnings are gone", || {
        (!inspect("--pretty").contains("Warnings")).then_some(())
    });
}

/// Restarts a node's daemon in a mount namespace that hides the memory controller.
fn disable_memory_controller(node: &mut Node) {
    let (list, source) = (node.dir.join("controllers"), node.dir.join("wrapper.txt"));
    let hide = format!(
        "all=/sys/fs/cgroup/cgroup.controllers; if [ -e $all ]; \
         then sed s/memory// $all >{list:?} && mount --bind {list:?} $all; \
         else umount /sys/fs/cgroup/memory; fi"
    );
    let script = format!(
        "#!/bin/sh\n[ \"$1\" = daemon ] || exec {0} \"$@\"\n\
         exec unshare -m sh -ec '{hide}; exec \"$@\"' - {0} \"$@\"\n",
        quoted_skep()
    );
    fs::write(&source, script).unwrap();
    node.stop_daemon();
    node.program = node.dir.join("wrapper");
    run_checked(std::process::Command::new("install").arg(source).arg(&node.program));
    node.start_daemon();
    // The daemon has read the list. runc would refuse a list that is a mount point.
    let script = "all=/sys/fs/cgroup/cgroup.controllers; [ ! -e $all ] || umount $all";
    let pid = node.daemon_pid().to_string();
    run_checked(std::process::Command::new("nsenter").args(["-m", "-t", &pid, "sh", "-c", script]));
}

#[test]
fn a_memory_limit_that_a_node_ignores_is_reported() {
    let mut cluster = Cluster::swarm(&["worker"]);
    disable_memory_controller(&mut cluster.nodes[1]);
    let (manager, worker) = (&cluster.nodes[0], &cluster.nodes[1]);
    let info = |node: &Node| node.ok(&["info", "-f", "{{.MemoryLimit}} {{.Warnings}}"]);
    assert_eq!(info(manager), "true []");
    assert!(info(worker).starts_with("false [WARNING: memory limits have no effect: "));

    let warns = |line: String| {
        let output = manager.skep(&line.split_whitespace().collect::<Vec<_>>());
        assert_eq!(output.code, 0, "{output:?}");
        output.err.contains("memory limits have no effect: ")
    };
    for (name, node, flags, expected) in [
        ("limited", 1, "--limit-memory 64M", true),
        ("detached", 1, "--limit-memory 64M -d", true),
        ("unlimited", 1, "", false),
        ("elsewhere", 0, "--limit-memory 64M", false),
    ] {
        let placement = format!("--update-monitor 1ms --constraint node.id=={}", cluster.id(node));
        let line = format!("service create -q --name {name} {placement} {flags} skep/hello");
        assert_eq!(warns(line), expected, "{name}");
    }
    let file = manager.dir.join("compose.yaml");
    let service = "{image: skep/hello, mem_limit: 64M, deploy: {mode: global}}";
    fs::write(&file, format!("services: {{web: {service}}}")).unwrap();
    assert!(warns(format!("compose -p app -f {} up -d", file.display())));
}

#[test]
fn a_container_that_stays_paused_is_a_problem() {
    let node = Node::swarm();
    node.load_busybox("bb:1");
    node.ok(&["run", "-d", "--name", "db", "bb:1", "sleep", "1000"]);
    node.ok(&["pause", "db"]);
    let problem = || {
        let report = node.skep(&["check", "--cluster", "--format", "json"]).out;
        let report: serde_json::Value = serde_json::from_str(&report).unwrap();
        let mut rows = report["Checks"].as_array().unwrap().iter();
        let row = rows.find(|it| it["Detail"].as_str().unwrap().contains("'skep unpause db'"));
        row.map(|it| it["Problem"] == true)
    };
    assert_eq!(problem(), None);
    let task = fs::read_dir(node.exec_root().join("tasks")).unwrap().next().unwrap().unwrap();
    let marker = fs::File::open(task.path().join("paused-by-user")).unwrap();
    marker.set_modified(std::time::SystemTime::now() - Duration::from_secs(301)).unwrap();
    assert_eq!(problem(), Some(true));
    node.ok(&["unpause", "db"]);
    assert_eq!(problem(), None);
}
