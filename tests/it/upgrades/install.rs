//! Tests `check`, `upgrade` and `uninstall` on a host whose daemon was started by `skep init`.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use crate::cluster::{Cluster, address};
use crate::node::{CommandOutput, Node, SKEP, run_checked};

/// Returns a node with its own copy of the binary and no running daemon.
fn fresh_host() -> (Node, PathBuf) {
    let mut node = Node::start();
    node.stop_daemon();
    let program = node.dir.join("bin/skep");
    fs::create_dir_all(program.parent().unwrap()).unwrap();
    run_checked(node.command("cp").arg(SKEP).arg(&program));
    (node, program)
}

/// Runs a program on the node with this `--data-root`.
fn run(node: &Node, program: &Path, args: &[&str], data_root: &Path) -> CommandOutput {
    let mut command = node.command(program);
    command.args(args).arg("--data-root").arg(data_root);
    let first = format!("{}:{}", node.dir.join("bin").display(), std::env::var("PATH").unwrap());
    CommandOutput::from_output(command.env("PATH", first).output().unwrap())
}

fn init(node: &Node, program: &Path, data_root: &Path) -> CommandOutput {
    let exec_root = node.exec_root();
    let args =
        ["init", "--advertise-addr", "127.0.0.1", "--exec-root", exec_root.to_str().unwrap()];
    run(node, program, &args, data_root)
}

/// Writes an executable shell script from a separate process, so that nothing holds the file open.
pub(crate) fn script(node: &Node, path: &Path, text: &str) {
    let write = "printf '#!/bin/sh\\n%s\\n' \"$1\" >\"$0\" && chmod +x \"$0\"";
    run_checked(node.command("sh").args(["-c", write]).arg(path).arg(text));
}

fn container_pid(node: &Node) -> u64 {
    let pid = &node.wait_running("web", 1)[0]["Status"]["ContainerStatus"]["PID"];
    pid.as_u64().filter(|pid| *pid > 0).expect("a process id")
}

fn daemon_pid(node: &Node) -> String {
    fs::read_to_string(node.data_root().join("lock")).unwrap()
}

#[test]
fn missing_prerequisites_are_reported_before_any_change() {
    let (node, program) = fresh_host();
    let fresh = node.dir.join("fresh");
    let good = run(&node, &program, &["check"], &fresh);
    assert_eq!(good.code, 0, "{good:?}");
    for item in [
        "kernel",
        "disk",
        "overlayfs",
        "cgroup memory",
        "runc",
        "veth",
        "nftables",
        "port 2377/tcp",
    ] {
        assert!(good.out.lines().any(|line| line.starts_with(item)), "no line of {item}: {good:?}");
    }
    script(&node, &node.dir.join("bin/runc"), "echo runc version 1.0.0");
    let old = run(&node, &program, &["check"], &fresh);
    let line = old.out.lines().find(|line| line.starts_with("runc ")).unwrap_or_default();
    assert!(old.code == 1 && line.contains("missing") && line.contains("1.1.5"), "{old:?}");
    let refused = init(&node, &program, &fresh);
    assert!(refused.code == 1 && refused.err.contains("nothing was changed"), "{refused:?}");
    assert!(
        refused.err.contains("runc ") && !refused.err.contains("overlayfs "),
        "only failed checks are listed"
    );
    assert!(
        !fresh.exists()
            && fs::read_dir(&node.dir)
                .unwrap()
                .all(|it| { !it.unwrap().file_name().to_string_lossy().starts_with(".skep") })
    );
    // Hide nft or runc in a mount namespace.
    for (tool, advice) in [("nft", "apt install nftables"), ("runc", "install the package runc")] {
        let hidden = "mount --bind /dev/null \"$(command -v \"$1\")\" && exec \"$0\" check";
        let mut check = node.command("unshare");
        check.args(["-m", "sh", "-c", hidden]).arg(&program).arg(tool);
        let output = CommandOutput::from_output(check.output().unwrap());
        assert!(output.code == 1 && output.out.contains(advice), "{tool}: {output:?}");
    }
    // A working but vulnerable runc is reported with its CVEs.
    script(&node, &node.dir.join("bin/runc"), "echo runc version 1.1.5");
    let vulnerable = run(&node, &program, &["check"], &fresh);
    assert!(vulnerable.code == 0 && vulnerable.out.contains("CVE-"), "{vulnerable:?}");
}

#[test]
fn second_host_needs_only_the_binary_and_join() {
    let (second, program) = fresh_host();
    let cluster = Cluster::from_nodes(vec![Node::start(), second]);
    let [first, second] = &cluster.nodes[..] else { panic!("two machines") };
    first.ok(&["init", "--advertise-addr", &address(0)]);
    let token = first.ok(&["join-token", "-q", "worker"]);
    let (data, exec_root) = (second.data_root(), second.exec_root());
    let (exec_root, manager) = (exec_root.to_str().unwrap(), address(0));
    let join = ["join", "--exec-root", exec_root, "--token", &token, &manager];
    let joined = run(second, &program, &join, &data);
    assert_eq!(joined.code, 0, "{joined:?}");
    cluster.wait_state(0, 1, "ready");
    let uninstalled = run(second, &program, &["uninstall", "--force"], &data);
    assert_eq!(uninstalled.code, 0, "{uninstalled:?}");
}

#[test]
fn upgrade_keeps_tasks_running_and_rolls_back_on_failure() {
    let (node, program) = fresh_host();
    let data = node.data_root();
    let initialized = init(&node, &program, &data);
    assert_eq!(initialized.code, 0, "{initialized:?}");
    node.ok(&["service", "create", "-d", "--name", "web", "--publish", "80:80", "skep/hello"]);
    let (task_pid, first) = (container_pid(&node), daemon_pid(&node));
    let wait_response = || node.wait("a response on port 80", || node.get("127.0.0.1:80"));
    wait_response();

    let new = node.dir.join("new");
    run_checked(
        node.command("sh").args(["-c", "{ cat \"$0\"; echo; } >\"$1\""]).arg(SKEP).arg(&new),
    );
    let upgraded = run(&node, &program, &["upgrade", new.to_str().unwrap()], &data);
    assert_eq!(upgraded.code, 0, "{upgraded:?}");
    assert_eq!(fs::metadata(&program).unwrap().len(), fs::metadata(&new).unwrap().len());
    let second = daemon_pid(&node);
    assert_ne!(second, first, "the daemon must restart");
    assert_eq!(container_pid(&node), task_pid);
    wait_response();

    let bad = node.dir.join("bad");
    // The user's terminal closes at that moment, which must not leave the host without a daemon.
    let fail = "kill -HUP $PPID; kill -INT $PPID; kill -TERM $PPID; echo no good >&2; exit 1";
    let queries = "--version) echo skep version 9;; --feature-level) echo 99;;";
    let text = format!("case $1 in {queries} *) {fail};; esac");
    script(&node, &bad, &text);
    let refused = run(&node, &program, &["upgrade", bad.to_str().unwrap()], &data);
    assert_eq!(refused.code, 1, "{refused:?}");
    for args in ["skep 9 did not become ready", "rolled back", "no good"] {
        assert!(refused.err.contains(args), "{args}: {refused:?}");
    }
    assert_eq!(fs::metadata(&program).unwrap().len(), fs::metadata(&new).unwrap().len());
    assert_eq!(container_pid(&node), task_pid);
    wait_response();
    let file_count = fs::read_dir(program.parent().unwrap()).unwrap().count();
    assert_eq!(file_count, 1, "only the program itself");
    assert_eq!(fs::metadata(&program).unwrap().permissions().mode() & 0o777, 0o755);

    let uninstalled = run(&node, &program, &["uninstall", "--force"], &data);
    assert_eq!(uninstalled.code, 0, "{uninstalled:?}");
    for path in [program, data, node.exec_root()] {
        let inside: Vec<_> = fs::read_dir(&path).into_iter().flatten().flatten().collect();
        assert!(
            !path.exists(),
            "{path:?} is still there, with {inside:?}: does host/install/uninstall.rs know these?"
        );
    }
}

#[test]
fn rejected_uninstall_changes_nothing() {
    let node = Node::swarm();
    let refused = run(&node, Path::new(SKEP), &["uninstall", "--force"], &node.data_root());
    assert!(refused.code == 1 && refused.err.contains("was started by hand"), "{refused:?}");
    assert!(node.ok(&["node", "ls"]).contains("Leader"));
}

#[test]
fn uninstall_warns_of_data_loss_and_keeps_a_shared_binary() {
    let (node, program) = fresh_host();
    let data = node.data_root();
    let initialized = init(&node, &program, &data);
    assert_eq!(initialized.code, 0, "{initialized:?}");
    let prompted =
        format!("printf 'y\\nn\\n' | {} uninstall --data-root \"$0\"", program.display());
    let prompted = node.command("sh").args(["-c", &prompted]).arg(&data).output().unwrap();
    let prompted = CommandOutput::from_output(prompted);
    assert!(prompted.out.contains("Removing the last manager erases all"), "{prompted:?}");
    assert!(node.ok(&["node", "ls"]).contains("Leader"), "the second answer was no");

    let mut other = Node::start();
    other.stop_daemon();
    other.program.clone_from(&program);
    other.start_daemon();
    let uninstalled = run(&node, &program, &["uninstall", "--force"], &data);
    assert!(
        uninstalled.code == 0 && uninstalled.out.contains("another daemon uses it"),
        "{uninstalled:?}"
    );
    assert!(program.exists() && !data.exists() && !node.exec_root().exists());
    other.ok(&["info"]);
}

#[test]
fn init_and_join_are_refused_after_late_data_root_mount() {
    let mut node = Node::swarm();
    let id = node.ok(&["info", "--format", "{{.Swarm.NodeID}}"]);
    node.stop_daemon();
    let (data, disk) = (node.data_root(), node.dir.join("disk"));
    fs::rename(&data, &disk).unwrap();
    node.start_daemon();
    run_checked(node.command("mount").args(["--bind"]).arg(&disk).arg(&data));
    for args in [&["init"][..], &["join", "--token", TOKEN, "10.0.0.1:2377"]] {
        let output = node.fails(args);
        assert!(output.err.contains("restart the daemon"), "{output:?}");
    }
    node.kill_daemon();
    node.start_daemon();
    assert_eq!(node.ok(&["info", "--format", "{{.Swarm.NodeID}}"]), id);
    node.ok(&["leave", "--force"]);
    node.stop_daemon();
    run_checked(node.command("umount").arg(&data));
}

/// A well-formed but otherwise invalid token.
const TOKEN: &str =
    "SWMTKN-1-3pu6hszjas19xyp7ghgosyx9k8atbfcr8p2is99znpy26u2lkl-1awxwuwd3z9j1z3puu7rcgdbx";

#[test]
fn a_node_whose_daemon_cannot_start_is_uninstalled_by_force() {
    let (node, program) = fresh_host();
    let data = node.data_root();
    let initialized = init(&node, &program, &data);
    assert_eq!(initialized.code, 0, "{initialized:?}");
    let pid = daemon_pid(&node);
    run_checked(node.command("kill").args(["-9", pid.trim()]));
    let uninstalled = run(&node, &program, &["uninstall", "--force"], &data);
    assert!(uninstalled.code == 0 && uninstalled.err.contains("skep node rm"), "{uninstalled:?}");
    assert!(!program.exists() && !data.exists());
}

#[test]
fn uninstall_is_refused_while_tasks_run_without_a_daemon() {
    let (node, program) = fresh_host();
    let data = node.data_root();
    let initialized = init(&node, &program, &data);
    assert_eq!(initialized.code, 0, "{initialized:?}");
    node.ok(&["service", "create", "-q", "--name", "web", "skep/hello"]);
    run_checked(node.command("kill").args(["-9", daemon_pid(&node).trim()]));
    let other_name = node.dir.join("link");
    std::os::unix::fs::symlink(&data, &other_name).unwrap();
    for root in [&data, &other_name] {
        let refused = run(&node, &program, &["uninstall", "--force"], root);
        assert!(refused.code != 0 && program.exists(), "{refused:?}");
        assert!(data.join("node/identity").exists(), "{root:?}");
    }
    // `init` starts the daemon, which is still in its swarm.
    assert!(init(&node, &program, &data).err.contains("already part of a swarm"));
    let uninstalled = run(&node, &program, &["uninstall", "--force"], &data);
    assert_eq!(uninstalled.code, 0, "{uninstalled:?}");
}

#[test]
fn daemon_sends_ready_and_watchdog_notifications() {
    let (mut node, _) = fresh_host();
    let path = node.dir.join("notify");
    let notify_socket = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
    notify_socket.set_read_timeout(Some(crate::node::WAIT_TIMEOUT)).unwrap();
    node.spawn_daemon(&[("NOTIFY_SOCKET", path.to_str().unwrap()), ("WATCHDOG_USEC", "200000")]);
    let mut messages = Vec::new();
    while messages.iter().filter(|it| *it == "WATCHDOG=1\n").count() < 3 {
        let mut buffer = [0; 512];
        let length = notify_socket.recv(&mut buffer).expect("a watchdog notification");
        messages.push(String::from_utf8_lossy(&buffer[..length]).into_owned());
    }
    assert_eq!(messages[0], "READY=1\n");
}

#[test]
fn busy_gossip_port_is_only_a_warning_for_init() {
    let (node, program) = fresh_host();
    let netns = fs::File::open(format!("/run/netns/{}", node.netns)).unwrap();
    let taken = std::thread::spawn(move || {
        nix::sched::setns(netns, nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        std::net::UdpSocket::bind("0.0.0.0:7946").unwrap()
    });
    let taken = taken.join().unwrap();
    let initialized = init(&node, &program, &node.data_root());
    let line = initialized.err.lines().find(|line| line.starts_with("port 7946/udp"));
    assert!(line.is_some_and(|line| line.contains("warning")), "{initialized:?}");
    assert_eq!(initialized.code, 0, "{initialized:?}");
    let uninstalled = run(&node, &program, &["uninstall", "--force"], &node.data_root());
    assert_eq!(uninstalled.code, 0, "{uninstalled:?}");
    drop(taken);
}
