//! A worker pulls from a registry that requires a password.

use std::process::Command;

use crate::busybox::busybox_archive;
use crate::cluster::{Cluster, address};
use crate::node::{CommandOutput, Node, run_checked};
use crate::test_registry::{Registry, set_password};

/// The registry runs beside the worker, which is the fourth node.
const REGISTRY: &str = "10.9.0.4:5000";
const IMAGE: &str = "10.9.0.4:5000/app:1";
const PASSWORDS: [&str; 2] = ["first-swordfish", "second-swordfish"];

fn start() -> (Cluster, Registry) {
    let node = |_| Node::start_with(&["--insecure-registry", REGISTRY]);
    let cluster = Cluster::from_nodes((0..4).map(node).collect());
    let (first, worker) = (&cluster.nodes[0], &cluster.nodes[3]);
    first.ok(&["init", "--advertise-addr", &address(0)]);
    for (node, role) in cluster.nodes[1..].iter().zip(["manager", "manager", "worker"]) {
        node.ok(&["join", "--token", &first.ok(&["join-token", "-q", role]), &address(0)]);
    }
    let registry = Registry::start_private(worker, "ann", PASSWORDS[0]);
    let archive = worker.dir.join("app.tar");
    busybox_archive(&archive, "app:1", &worker.dir);
    let mut push = worker.command("skopeo");
    push.args(["copy", "-q", "--insecure-policy", "--dest-tls-verify=false"]);
    push.arg(format!("--dest-creds=ann:{}", PASSWORDS[0]));
    run_checked(
        push.arg(format!("docker-archive:{}", archive.display())).arg(format!("docker://{IMAGE}")),
    );
    (cluster, registry)
}

fn login(node: &Node, flags: &[&str], password: &str) -> CommandOutput {
    let args = [&["login", "-u", "ann", "--password-stdin", REGISTRY], flags].concat();
    node.skep_with_input(&args, format!("{password}\r\n").as_bytes())
}

fn create(manager: &Node, flags: &str) -> CommandOutput {
    let line = format!(
        "service create -d --constraint node.role==worker --restart-delay 100ms \
         --stop-grace-period 0s {flags} sleep 1000"
    );
    let output = manager.skep(&line.split(' ').collect::<Vec<_>>());
    assert_eq!(output.code, 0, "{output:?}");
    output
}

fn wait_for_error(manager: &Node, part: &str) {
    manager.wait(&format!("a task fails with {part:?}"), || {
        let errors = manager.tasks("app", "rejected");
        errors.iter().any(|task| task["Status"]["Err"].to_string().contains(part)).then_some(())
    });
}

/// Makes the worker pull the image again.
fn restart_without_image(manager: &Node, worker: &Node) {
    manager.ok(&["service", "scale", "-d", "app=0"]);
    worker.wait("the image is removed", || {
        worker.ok(&["image", "prune", "-af"]);
        worker.ok(&["image", "ls", "-q"]).is_empty().then_some(())
    });
    manager.ok(&["service", "scale", "-d", "app=1"]);
}

#[test]
fn credentials_reach_a_worker_survive_restarts_and_are_refreshed() {
    let (mut cluster, _registry) = start();
    let manager = &cluster.nodes[1];
    let output = login(manager, &[], "wrong");
    assert!(
        output.code == 1 && output.err.contains("incorrect username or password"),
        "{output:?}"
    );
    assert!(!manager.dir.join(".docker").exists());
    assert_eq!(login(manager, &[], PASSWORDS[0]).out, "Login Succeeded\n");

    let output = create(manager, &format!("--name app {IMAGE}"));
    assert!(output.err.contains("nodes cannot pull it; add --with-registry-auth"), "{output:?}");
    wait_for_error(manager, "'skep service update --with-registry-auth'");
    manager.ok(&["service", "update", "-d", "--with-registry-auth", "app"]);
    manager.wait_running("app", 1);
    let flags = "--replicas 0 --no-resolve-image --with-registry-auth";
    create(manager, &format!("--name idle {flags} {REGISTRY}/idle"));
    // A manager without a login resolves the tag with the stored credentials.
    let output = cluster.nodes[2].skep(&["service", "update", "-d", "--image", IMAGE, "app"]);
    assert_eq!((output.code, &*output.err), (0, ""));

    // The first node leads until it stops.
    cluster.nodes[0].stop_daemon();
    cluster.nodes[3].stop_daemon();
    cluster.nodes[3].start_daemon();
    let (manager, worker) = (&cluster.nodes[1], &cluster.nodes[3]);
    restart_without_image(manager, worker);
    manager.wait_running("app", 1);
    cluster.nodes[0].start_daemon();

    let (manager, worker) = (&cluster.nodes[1], &cluster.nodes[3]);
    login(&cluster.nodes[2], &[], PASSWORDS[0]);
    set_password(worker, "ann", PASSWORDS[1]);
    restart_without_image(manager, worker);
    wait_for_error(manager, &format!("'skep login --cluster {REGISTRY}'"));
    let output = login(manager, &["--cluster"], PASSWORDS[1]);
    assert!(output.out.contains("Replaced 2 stored credentials"), "{output:?}");
    manager.wait_running("app", 1);
    // A refused request does not leave its outdated login in the cluster.
    let line = format!("service create --name app {flags} {IMAGE}");
    let output = cluster.nodes[2].fails(&line.split(' ').collect::<Vec<_>>());
    assert!(output.err.contains("service app already exists"), "{output:?}");
    restart_without_image(manager, worker);
    manager.wait_running("app", 1);

    let mut exposed = manager.api("/services").to_string() + &manager.api("/tasks").to_string();
    for node in &cluster.nodes {
        exposed += &node.daemon_log();
        let found = Command::new("grep").args(["-rl", "swordfish"]).arg(node.data_root()).output();
        assert_eq!(String::from_utf8_lossy(&found.expect("grep").stdout), "");
    }
    assert!(!exposed.contains("swordfish"), "{exposed}");
    manager.ok(&["service", "rm", "idle"]);
    let output = manager.ok(&["logout", "--cluster", REGISTRY]);
    assert!(
        output.contains(&format!("1 stored credential in the cluster: {REGISTRY}/app\n")),
        "{output}"
    );
}
