//! Tests the commands of a manager whose data root is full.

use crate::cluster::Cluster;
use crate::compose::projects::Project;
use crate::node::Node;

const DISK_BYTES: u64 = 200 << 20;

/// Larger than the space that a log segment can have left.
fn create_config(node: &Node, name: &str) -> crate::node::CommandOutput {
    node.skep_with_input(&["config", "create", name, "-"], &vec![b'x'; 100_000])
}

fn create_garbage(node: &Node) {
    node.load_busybox("unused");
    node.ok(&["network", "create", "-d", "overlay", "unused"]);
    for name in ["web", "spare"] {
        node.ok(&["service", "create", "-q", "--name", name, "--mode", "global", "skep/hello"]);
    }
}

/// Runs the commands with which a user finds and removes what [`create_garbage`] has created.
fn free_space(node: &Node, nodes: usize) {
    assert_eq!(node.ok(&["service", "ls", "--format", "{{.Name}}"]), "spare\nweb");
    assert_eq!(
        node.ok(&["node", "ls", "--format", "{{.Status}}"]),
        vec!["Ready"; nodes].join("\n")
    );
    let ps = node.skep(&["ps"]);
    assert!(ps.code == 0 && ps.out.contains("spare.") && !ps.err.contains("leader"), "{ps:?}");
    node.ok(&["service", "rm", "spare"]);
    assert_eq!(node.ok(&["service", "ls", "--format", "{{.Name}}"]), "web");
    let pruned = node.ok(&["system", "prune", "--all", "--force"]);
    assert!(!node.ok(&["network", "ls"]).contains("unused"), "{pruned}");
    assert!(!node.ok(&["image", "ls"]).contains("unused"), "{pruned}");
}

fn assert_keys_are_current(full: &Node, other: &Node) {
    for _ in 0..2 {
        let token = full.ok(&["join-token", "-q", "--rotate", "worker"]);
        assert_eq!(token, other.ok(&["join-token", "-q", "worker"]));
    }
    let printed = full.ok(&["update", "--autolock"]);
    let key = other.ok(&["unlock-key", "-q"]);
    assert!(key.starts_with("SWMKEY-") && printed.contains(&key), "{printed}");
    full.ok(&["update", "--autolock=false"]);
    assert_eq!(other.api("/swarm/unlockkey")["UnlockKey"], "");
}

#[track_caller]
fn assert_errors_are_logged_once(node: &Node) {
    let log = node.daemon_log();
    let mut errors: Vec<&str> =
        log.lines().filter_map(|it| Some(it.split_once(" ERROR ")?.1)).collect();
    assert!(errors.iter().any(|it| it.contains("cannot write the Raft log")), "{log}");
    errors.sort_unstable();
    assert!(errors.windows(2).all(|pair| pair[0] != pair[1]), "{log}");
}

#[test]
fn a_manager_with_a_full_disk_serves_commands_through_the_leader() {
    let nodes = vec![Node::start_on_small_disk(DISK_BYTES), Node::start(), Node::start()];
    let mut cluster = Cluster::from_nodes(nodes).into_swarm(&["manager", "manager"]);
    let full = &cluster.nodes[0];
    full.wait("three voters", || {
        let states = full.ok(&["node", "ls", "--format", "{{.ManagerStatus}}"]);
        (states.matches("Reachable").count() == 2).then_some(())
    });
    create_garbage(full);
    let ballast = full.data_root().join("ballast");
    full.fill_disk(&ballast);
    // This manager is the leader until its write fails.
    for name in ["a", "b", "c"] {
        let output = create_config(full, name);
        assert_eq!(output.code, 0, "{output:?}");
    }
    let configs = |node: &Node| node.ok(&["config", "ls", "--format", "{{.Name}}"]);
    assert_eq!(configs(full), "a\nb\nc");
    assert_keys_are_current(full, &cluster.nodes[1]);
    free_space(full, 3);
    assert_errors_are_logged_once(full);

    // With space, it catches up and can replace another manager in the quorum.
    std::fs::remove_file(&ballast).expect("ballast");
    cluster.nodes[1].stop_daemon();
    cluster.nodes[0].ok(&["config", "rm", "a"]);
    assert_eq!(configs(&cluster.nodes[0]), "b\nc");
}

#[test]
fn a_sole_manager_with_a_full_disk_lets_the_user_free_space() {
    let node = Node::start_on_small_disk(DISK_BYTES);
    node.ok(&["init", "--advertise-addr", "127.0.0.1"]);
    create_garbage(&node);
    node.fill_disk(&node.data_root().join("ballast"));
    for name in ["a", "b"] {
        let output = create_config(&node, name);
        assert!(output.code == 1 && output.err.contains("no space left"), "{output:?}");
    }
    free_space(&node, 1);
    assert_errors_are_logged_once(&node);
}

#[test]
fn a_sole_manager_with_a_full_disk_says_why_a_task_is_not_replaced() {
    let node = Node::start_on_small_disk(DISK_BYTES);
    node.ok(&["init", "--advertise-addr", "127.0.0.1"]);
    let project = Project::new(&node, " {web: {<<: *box, restart: always}}");
    project.ok("up -d");
    let (ballast, container) = (node.data_root().join("ballast"), project.ok("ps -q"));
    node.fill_disk(&ballast);
    let mut names = (0..1_000).map(|number| format!("filler{number}"));
    let fails =
        |name: String| node.skep_with_input(&["config", "create", &name, "-"], b"x").code != 0;
    assert!(names.any(fails), "the log still has space");
    let pid = node.ok(&["container", "inspect", "--format", "{{.State.Pid}}", &container]);
    crate::node::run_checked(node.command("kill").args(["-9", &pid]));
    node.wait("compose ps names the disk", || {
        let warning = project.exits(0, "ps").err;
        (warning.contains("WARNING: web: ") && warning.contains("no space left")).then_some(())
    });
    std::fs::remove_file(&ballast).expect("ballast");
    node.wait_running("app_web", 1);
    assert_eq!(project.exits(0, "ps").err, "");
}
