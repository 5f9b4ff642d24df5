//! Data on an overlay in memory, as on a Raspberry Pi with a protected card, is reported.

use std::path::Path;
use std::process::Command;

use crate::cluster::task_nodes;
use crate::node::{CommandOutput, Node, SKEP, run_checked};
use crate::site::{PI1, PI2, Site};

/// Covers a directory of the node with an overlay on a tmpfs, and restarts its daemon.
fn cover(node: &mut Node, directory: &Path) {
    let script = r#"mkdir "$2" && mount -t tmpfs tmpfs "$2" && mkdir -m 700 "$2/upper" "$2/work" &&
        mount -t overlay -o "lowerdir=$1,upperdir=$2/upper,workdir=$2/work" overlay "$1""#;
    node.stop_daemon();
    let layers = node.dir.join("layers");
    run_checked(Command::new("sh").args(["-c", script, "sh"]).arg(directory).arg(layers));
    node.start_daemon();
}

#[test]
fn a_writable_bind_in_memory_is_reported_until_it_is_read_only() {
    let mut site = Site::new(1);
    let disk = site.path(PI1, "~/");
    cover(&mut site.cluster.nodes[PI1], &disk);
    site.compose_file(&["db: image: plain, volumes: [./data:/data, logs:/logs]"]);
    let warning = site.run("compose up -d").err;
    assert!(warning.contains("./data") && warning.contains("is in memory"), "{warning}");
    assert!(!warning.contains("logs"), "{warning}");
    assert!(site.node_problems().contains("is in memory"));
    assert!(site.run("check").out.contains("is in memory"));
    site.node().wait_for_log("is in memory");
    assert!(site.run("compose backup ~/backup").err.contains("is in memory, and is lost"));

    site.compose_file(&["db: image: plain, volumes: ['./data:/data:ro', logs:/logs]"]);
    site.run("compose up -d");
    assert_eq!(site.node_problems(), "");
}

#[test]
fn no_data_moves_into_memory() {
    let mut site = Site::new(2);
    let disk = site.path(PI2, "~/");
    cover(&mut site.cluster.nodes[PI2], &disk);
    site.cluster.wait_state(PI1, PI2, "ready");
    site.compose_file(&[
        "a: image: plain, volumes: [logs:/logs]",
        "db: image: plain, volumes: [./data:/data]",
    ]);
    site.run("compose up -d");
    let running = site.run("service ps -q app_a app_db").out;
    for command in
        ["compose move pi2", "volume move ./data pi2", "volume standby add --node pi2 ./data"]
    {
        let refusal = site.fails(command);
        assert!(refusal.contains("would be in memory"), "{command}: {refusal}");
    }
    assert_eq!(site.run("service ps -q app_a app_db").out, running);
    assert_eq!(site.run("volume standby ls -q").out, "");
}

#[test]
fn a_node_whose_data_root_is_on_an_overlay_is_reported_and_avoided() {
    let mut site = Site::new(2);
    let root = site.cluster.nodes[PI2].data_root();
    cover(&mut site.cluster.nodes[PI2], &root);
    site.cluster.wait_state(PI1, PI2, "ready");
    let worker = &site.cluster.nodes[PI2];
    let check = site.try_run("check --cluster");
    assert!(site.node_problems().contains("is on an overlay"), "{check:?}");
    for text in [worker.skep(&["info"]).err, worker.fails(&["check"]).out, check.out] {
        assert!(text.contains("is on an overlay") && text.contains("\"data-root\""), "{text}");
    }
    site.run("service create -q --name web --replicas 4 skep/hello");
    assert_eq!(task_nodes(site.node(), "web"), vec![site.cluster.id(PI1); 4]);
    site.compose_file(&["db: image: plain, volumes: [logs:/logs]"]);
    site.run("compose up -d");
    assert!(site.fails("compose move pi2").contains("is on an overlay"));
    site.wait_on("db", PI1);
}

#[test]
fn a_program_in_memory_is_not_upgraded() {
    let mut node = Node::start();
    let (directory, program) = (node.dir.join("disk"), node.dir.join("disk/skep"));
    std::fs::create_dir(&directory).unwrap();
    run_checked(Command::new("install").arg(SKEP).arg(&program));
    cover(&mut node, &directory);
    node.stop_daemon();
    let mut upgrade = node.command(&program);
    upgrade.args(["upgrade", "--data-root"]).arg(node.data_root()).arg(SKEP);
    let refusal = CommandOutput::from_output(upgrade.output().unwrap());
    assert!(refusal.code == 1 && refusal.err.contains("needs a new disk image"), "{refusal:?}");
}
