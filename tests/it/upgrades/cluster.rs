//! `upgrade --cluster`. The long stages `install`, `upgrade` and `hybrid` test it with systemd and
//! packages, beside older releases, and with two architectures.

use std::env::consts::ARCH;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use crate::cluster::Cluster;
use crate::node::{CommandOutput, Node, SKEP, pause, quoted_skep, run_checked};

/// Restarts a node's daemon as `skep init` starts it, with its own binary and configuration file.
pub(crate) fn install(node: &mut Node) {
    node.stop_daemon();
    let setup = "cp \"$0\" skep && ln -sf exec/daemon.log . && echo {} >daemon.json";
    run_checked(Command::new("sh").args(["-c", setup, SKEP]).current_dir(&node.dir));
    node.program = node.dir.join("skep");
    node.daemon_args = vec![format!("--config-file={}/daemon.json", node.dir.display())];
    node.start_daemon();
}

/// Stops a daemon that an upgrade has started, so that the node can clean up as usual.
pub(crate) fn stop(node: &Node) {
    let stop = "kill $(cat lock) && flock lock true";
    run_checked(Command::new("sh").args(["-c", stop]).current_dir(node.data_root()));
}

fn swarm(roles: &[&str]) -> Cluster {
    let mut cluster = Cluster::new(roles.len() + 1);
    cluster.nodes.iter_mut().for_each(install);
    cluster.into_swarm(roles)
}

/// Creates a release whose binary is the output of a shell command. Returns its folder.
fn release_from(node: &Node, version: &str, command: &str, argument: &str) -> String {
    let script = format!(
        "mkdir {version} && cd {version} && ({command}) >skep-{version}-{ARCH} && \
         sha256sum skep-* >SHA256SUMS"
    );
    run_checked(Command::new("sh").args(["-c", &script, argument]).current_dir(&node.dir));
    format!("{}/{version}", node.dir.display())
}

pub(crate) fn release(node: &Node) -> String {
    release_from(node, "9.0.0", "cat \"$0\"; echo", SKEP)
}

/// A release that passes all checks, and runs `fault` before its daemon.
fn faulty_release(node: &Node, fault: &str) -> String {
    let script = format!(
        "#!/bin/sh\ncase $* in *--validate) ;; daemon*) {fault};; esac\nexec {} \"$@\"",
        quoted_skep()
    );
    release_from(node, "9.9.9", "echo \"$0\"", &script)
}

fn size(path: impl AsRef<Path>) -> u64 {
    fs::metadata(path).unwrap().len()
}

fn daemon_pid(node: &Node) -> String {
    fs::read_to_string(node.data_root().join("lock")).unwrap().trim().to_owned()
}

pub(crate) fn is_upgraded(node: &Node) -> bool {
    let running = size(format!("/proc/{}/exe", daemon_pid(node)));
    assert_eq!(running, size(&node.program), "the daemon does not run the installed binary");
    assert!(!node.data_root().join("upgrade").exists(), "the staged release was left behind");
    running != size(SKEP)
}

fn upgraded(cluster: &Cluster) -> Vec<bool> {
    cluster.nodes.iter().map(is_upgraded).collect()
}

#[track_caller]
fn assert_fails(node: &Node, folder: &str, expected: &[&str]) -> CommandOutput {
    let output = node.fails(&["upgrade", "--cluster", folder]);
    assert!(expected.iter().all(|text| output.err.contains(text)), "{expected:?}: {output:?}");
    output
}

/// Upgrades the cluster while the clients request a port. No request may fail.
pub(crate) fn upgrade_under_load(manager: &Node, folder: &str, clients: &[(&Node, u16)]) -> String {
    let request = |(node, port): &(&Node, u16)| node.get(&format!("127.0.0.1:{port}"));
    for client in clients {
        manager.wait("a response", || request(client));
    }
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for client in clients {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    assert!(request(client).is_some(), "a request to port {} failed", client.1);
                    pause();
                }
            });
        }
        let output = manager.skep(&["upgrade", "--cluster", folder]);
        is_done.store(true, Ordering::Relaxed);
        assert_eq!(output.code, 0, "{output:?}");
        output.out
    })
}

#[test]
fn all_nodes_are_upgraded_in_order_without_a_restart_of_containers() {
    let cluster = swarm(&["worker", "manager"]);
    let [leader, worker, _] = &cluster.nodes[..] else { panic!("three nodes") };
    leader.ok(&["update", "--autolock=true"]);
    leader.ok(&["service", "create", "-d", "--name=web", "--mode=global", "-p80:80", "skep/hello"]);
    let containers = || -> Vec<_> {
        let tasks = leader.wait_running("web", 3);
        tasks.iter().map(|task| task["Status"]["ContainerStatus"].clone()).collect()
    };
    let (before, folder) = (containers(), release(leader));

    let expected = ["10.9.0.3: skep", "rolled back", "no good", "after 0 of 3 nodes"];
    assert_fails(leader, &faulty_release(leader, "echo no good >&2; exit 1"), &expected);
    assert_eq!(upgraded(&cluster), [false; 3]);

    let is_first_leader =
        leader.ok(&["node", "inspect", "-f", "{{.ManagerStatus.Leader}}", "self"]);
    let order = if is_first_leader == "true" { "312" } else { "132" };
    let output = upgrade_under_load(leader, &folder, &[(leader, 80), (worker, 80)]);
    let nodes = output.lines().filter_map(|line| line.split_once(": ")?.0.chars().last());
    assert_eq!(nodes.collect::<String>(), order.repeat(2), "{output}");
    assert_eq!((upgraded(&cluster), containers()), (vec![true; 3], before));
    assert_eq!(leader.ok(&["upgrade", "--cluster", &folder]).matches("already runs").count(), 3);
    cluster.nodes.iter().for_each(stop);
}

#[test]
fn no_node_changes_until_all_checks_pass() {
    let cluster = swarm(&["worker"]);
    let [manager, worker] = &cluster.nodes[..] else { panic!("two nodes") };
    let (folder, daemons) = (release(manager), [manager, worker].map(daemon_pid));
    assert_fails(worker, &folder, &["not a swarm manager"]);
    assert_fails(manager, "/nonexistent", &["SHA256SUMS does not exist"]);

    let other = release_from(manager, "9.1.0", "echo '<html>'", "");
    assert_fails(manager, &other, &["is not a skep binary", "No node was changed"]);
    let file = format!("{other}/skep-9.1.0-{ARCH}");
    fs::write(&file, "").unwrap();
    assert_fails(manager, &other, &["checksum mismatch for skep-9.1.0"]);
    fs::remove_file(&file).unwrap();
    assert_fails(manager, &other, &[&format!("or skep-9.1.0-{ARCH} into {other}")]);

    fs::write(worker.dir.join("daemon.json"), r#"{"typo": 1}"#).unwrap();
    assert_fails(manager, &folder, &["10.9.0.2: ", "\"typo\"", "No node was changed"]);
    fs::write(worker.dir.join("daemon.json"), "{}").unwrap();

    manager.ok(&["service", "create", "-d", "--name=radio", "--on-disconnect=stop", "skep/hello"]);
    manager.wait_running("radio", 1);
    assert_fails(manager, &folder, &["longer: radio", "--force"]);
    manager.ok(&["upgrade", "--cluster", "--force", "--dry-run", &folder]);
    assert_eq!((upgraded(&cluster), [manager, worker].map(daemon_pid)), (vec![false; 2], daemons));
}

#[test]
fn only_a_manager_with_full_access_can_upgrade_a_node_that_allows_it() {
    let cluster = swarm(&["worker"]);
    let [manager, worker] = &cluster.nodes[..] else { panic!("two nodes") };
    let prefix = format!("/skep/nodes/{}", cluster.id(1));
    let assert_refused = |node: &Node, socket: &str, prefix: &str, expected: &str| {
        let digest = format!("sha256:{}", "0".repeat(64));
        let url = format!("http://skep{prefix}/skep/upgrade?digest={digest}&binary={digest}");
        for method in ["PUT", "POST"] {
            let mut curl = Command::new("curl");
            curl.args(["-s", "--noproxy", "*", "-X", method, "-dx", &url, "--unix-socket"]);
            let output = run_checked(curl.arg(node.exec_root().join(socket))).stdout;
            let output = String::from_utf8_lossy(&output);
            assert!(expected.split('|').any(|text| output.contains(text)), "{method}: {output}");
        }
    };
    assert_refused(worker, "skep.sock", "", "not a swarm manager");
    assert_refused(manager, "ro.sock", &prefix, "not allowed on the read-only socket");
    assert_refused(manager, "skep.sock", &prefix, "does not match|No such file");
    fs::write(worker.dir.join("daemon.json"), r#"{"cluster-upgrade": false}"#).unwrap();
    assert_refused(manager, "skep.sock", &prefix, "cluster-upgrade");
}

#[test]
fn a_second_run_continues_with_the_nodes_that_were_left_out() {
    let cluster = swarm(&["worker", "worker"]);
    let (manager, config) = (&cluster.nodes[0], cluster.nodes[1].dir.join("daemon.json"));
    let folder = release(manager);
    fs::write(&config, r#"{"cluster-upgrade": false}"#).unwrap();
    cluster.set_link(2, "down");
    cluster.wait_state(0, 2, "down");
    let opted_out = "10.9.0.2: skipped, because its daemon.json";
    assert_fails(
        manager,
        &folder,
        &[opted_out, "install.sh", "10.9.0.3: skipped, because it is down"],
    );
    assert_eq!(upgraded(&cluster), [true, false, false]);

    fs::write(&config, "{}").unwrap();
    cluster.set_link(2, "up");
    cluster.wait_state(0, 2, "ready");
    let mut command = manager.command(SKEP);
    command.args(["upgrade", "--cluster", &folder]).stdout(Stdio::null());
    let mut interrupted = command.spawn().unwrap();
    manager.wait("a worker starts to upgrade", || {
        cluster.nodes[1..].iter().find(|node| node.daemon_log().contains("is upgrading this node"))
    });
    interrupted.kill().unwrap();
    interrupted.wait().unwrap();
    let output = manager.ok(&["upgrade", "--cluster", &folder]);
    assert!(output.contains("(1 of 1)"), "{output}");
    assert_eq!(upgraded(&cluster), [true; 3]);
    cluster.nodes.iter().for_each(stop);
}

#[test]
fn a_node_that_cannot_rejoin_rolls_itself_back() {
    let cluster = swarm(&["worker"]);
    let [manager, worker] = &cluster.nodes[..] else { panic!("two nodes") };
    fs::write(manager.dir.join("daemon.json"), r#"{"cluster-upgrade": false}"#).unwrap();
    // The rule lasts as long as the new daemon.
    let fault = "nft 'table ip fault { chain out { type filter hook output priority 0; \
                 tcp dport 2377 reject; }; }'; \
                 (while grep -qa daemon /proc/$$/cmdline; do sleep 0.1; done; \
                 nft delete table ip fault) & true";
    manager.ok(&[
        "service",
        "create",
        "-d",
        "--name=web",
        "--constraint=node.role==worker",
        "skep/hello",
    ]);
    let task = || manager.wait_running("web", 1)[0]["ID"].clone();
    let before = task();
    assert_fails(manager, &faulty_release(manager, fault), &["rolled back", "did not rejoin"]);
    assert_eq!((upgraded(&cluster), task()), (vec![false; 2], before));
    stop(worker);
}

#[test]
fn no_manager_restarts_unasked_while_another_is_away() {
    let cluster = swarm(&["manager", "manager"]);
    cluster.set_link(2, "down");
    cluster.wait_state(0, 2, "down");
    let expected = ["10.9.0.3: skipped", "can cost the quorum", "--force"];
    assert_fails(&cluster.nodes[0], &release(&cluster.nodes[0]), &expected);
    assert_eq!(upgraded(&cluster), [false; 3]);
}
