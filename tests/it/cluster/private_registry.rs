//! A worker pulls from a registry that requires a password.

use std::process::Command;

use super::{Cluster, address};
use crate::busybox::busybox_archive;
use crate::node::{Node, Said, must};
use crate::pushed::{Registry, set_password};

/// The registry runs beside the worker, which is the fourth node.
const REGISTRY: &str = "10.9.0.4:5000";
const IMAGE: &str = "10.9.0.4:5000/app:1";
const PASSWORDS: [&str; 2] = ["first-swordfish", "second-swordfish"];

fn start() -> (Cluster, Registry) {
    let node = |_| Node::start_with(&["--insecure-registry", REGISTRY]);
    let cluster = Cluster::of((0..4).map(node).collect());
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
    must(
        push.arg(format!("docker-archive:{}", archive.display())).arg(format!("docker://{IMAGE}")),
    );
    (cluster, registry)
}

fn login(node: &Node, flags: &[&str], password: &str) -> Said {
    let args = [&["login", "-u", "ann", "--password-stdin", REGISTRY], flags].concat();
    node.skep_with_input(&args, format!("{password}\r\n").as_bytes())
}

fn create(manager: &Node, flags: &str) -> Said {
    let line = format!(
        "service create -d --constraint node.role==worker --restart-delay 100ms \
         --stop-grace-period 0s {flags} sleep 1000"
    );
    let said = manager.skep(&line.split(' ').collect::<Vec<_>>());
    assert_eq!(said.code, 0, "{said:?}");
    said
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
    let said = login(manager, &[], "wrong");
    assert!(said.code == 1 && said.err.contains("incorrect username or password"), "{said:?}");
    assert!(!manager.dir.join(".docker").exists());
    assert_eq!(login(manager, &[], PASSWORDS[0]).out, "Login Succeeded\n");

    let said = create(manager, &format!("--name app {IMAGE}"));
    assert!(said.err.contains("nodes cannot pull it; add --with-registry-auth"), "{said:?}");
    wait_for_error(manager, "'skep service update --with-registry-auth'");
    manager.ok(&["service", "update", "-d", "--with-registry-auth", "app"]);
    manager.wait_running("app", 1);
    let flags = "--replicas 0 --no-resolve-image --with-registry-auth";
    create(manager, &format!("--name idle {flags} {REGISTRY}/idle"));
    // A manager without a login resolves the tag with the stored credentials.
    let said = cluster.nodes[2].skep(&["service", "update", "-d", "--image", IMAGE, "app"]);
    assert_eq!((said.code, &*said.err), (0, ""));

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
    let said = login(manager, &["--cluster"], PASSWORDS[1]);
    assert!(said.out.contains("Replaced 2 stored credentials"), "{said:?}");
    manager.wait_running("app", 1);
    // A refused request does not leave its outdated login in the cluster.
    let line = format!("service create --name app {flags} {IMAGE}");
    let said = cluster.nodes[2].fails(&line.split(' ').collect::<Vec<_>>());
    assert!(said.err.contains("service app already exists"), "{said:?}");
    restart_without_image(manager, worker);
    manager.wait_running("app", 1);

    let mut shown = manager.api("/services").to_string() + &manager.api("/tasks").to_string();
    for node in &cluster.nodes {
        shown += &node.daemon_log();
        let found = Command::new("grep").args(["-rl", "swordfish"]).arg(node.data_root()).output();
        assert_eq!(String::from_utf8_lossy(&found.expect("grep").stdout), "");
    }
    assert!(!shown.contains("swordfish"), "{shown}");
    manager.ok(&["service", "rm", "idle"]);
    let said = manager.ok(&["logout", "--cluster", REGISTRY]);
    assert!(
        said.contains(&format!("1 stored credential in the cluster: {REGISTRY}/app\n")),
        "{said}"
    );
}
