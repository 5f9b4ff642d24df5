//! Nothing but changed data holds up a round, and a copy is Current only while it is whole and young.

use std::fs;
use std::process::Command;

use serde_json::Value;

use crate::cluster::Cluster;
use crate::daemon::crash_recovery::power_cut;
use crate::node::{Node, run_checked};
use crate::test_registry::noise_archive;
use crate::volumes::moves::{assert_fails, file, run, try_run, writer_on_a_worker};

const QUIET_BYTES: usize = 32 << 20;

fn standby(manager: &Node) -> Value {
    manager.api("/skep/standbys")[0].clone()
}

fn rounds(manager: &Node) -> u64 {
    standby(manager)["LastRound"]["Number"].as_u64().unwrap_or(0)
}

fn add(cluster: &Cluster, options: &str) {
    run(&cluster.nodes[0], &format!("volume standby add --node {} {options}data", cluster.id(2)));
}

/// The path of a file in the standby's copy.
fn copied(node: &Node, name: &str) -> Option<std::path::PathBuf> {
    let copy = fs::read_dir(node.data_root().join("volumes/_standby")).ok()?.next()?.ok()?;
    let members = fs::read_dir(copy.path().join("data")).ok()?;
    members.map(|member| member.unwrap().path().join("_data").join(name)).find(|path| path.exists())
}

/// Writes a file, and waits until it is old enough to count as unchanged.
fn write_quiet_file(node: &Node) {
    let path = file(node, "data", "quiet");
    fs::write(&path, vec![7; QUIET_BYTES]).unwrap();
    let age = || path.metadata().unwrap().modified().unwrap().elapsed().unwrap_or_default();
    node.wait("the file is quiet", || (age().as_secs() > 2).then_some(()));
}

/// Changes the copy in a way that only a comparison of the content can find.
fn damage_quiet_file(node: &Node) {
    let path = copied(node, "quiet").unwrap();
    let modified = path.metadata().unwrap().modified().unwrap();
    fs::write(&path, vec![8; QUIET_BYTES]).unwrap();
    fs::File::open(path).unwrap().set_modified(modified).unwrap();
}

#[test]
fn with_default_settings_a_copy_is_behind_after_90_seconds_or_once_its_node_is_down() {
    let mut cluster = writer_on_a_worker();
    add(&cluster, "");
    let list = "volume standby ls --format {{.State}}:{{.MaxAge}}";
    assert_eq!(run(&cluster.nodes[0], list).out, "Current:1m30s\n");
    cluster.nodes[2].kill_daemon();
    cluster.wait_state(0, 2, "down");
    assert_eq!(run(&cluster.nodes[0], list).out, "Behind:1m30s\n");
}

#[test]
fn after_a_restart_a_round_comes_first_and_the_comparison_follows() {
    let mut cluster = writer_on_a_worker();
    write_quiet_file(&cluster.nodes[1]);
    add(&cluster, "--interval 5s ");
    cluster.nodes[1].kill_daemon();
    cluster.nodes[2].kill_daemon();
    damage_quiet_file(&cluster.nodes[2]);
    fs::write(file(&cluster.nodes[1], "wal", "row"), "new").unwrap();
    let before = rounds(&cluster.nodes[0]);
    cluster.nodes[1].start_daemon();
    cluster.nodes[2].start_daemon();
    let manager = &cluster.nodes[0];
    manager.wait("the comparison finds the damage", || {
        standby(manager)["Problem"].as_str()?.contains("differs from its copy").then_some(())
    });
    assert!(rounds(manager) > before, "a round has ended without reading the quiet file");
    assert_eq!(fs::read(copied(&cluster.nodes[2], "row").unwrap()).unwrap(), b"new");
    assert_eq!(standby(manager)["State"], "behind");
}

#[test]
fn a_copy_that_has_lost_idle_files_is_reported_and_made_again() {
    let cluster = writer_on_a_worker();
    let [manager, holder, other] = &cluster.nodes[..] else { panic!("three nodes") };
    let noise = fs::read(noise_archive(holder, "noise", 1, 4 << 20)).unwrap();
    fs::write(file(holder, "data", "quiet"), &noise).unwrap();
    add(&cluster, "--interval 2s ");
    // The limit keeps the new copy from ending before the test has looked.
    limit_link(
        &cluster,
        2,
        &["add", "root", "tbf", "rate", "2mbit", "burst", "32k", "latency", "50ms"],
    );
    fs::remove_file(copied(other, "quiet").unwrap()).unwrap();
    let problem = manager.wait("the copy is not Current", || {
        let status = standby(manager);
        (status["State"] == "behind").then(|| status["Problem"].to_string())
    });
    assert!(problem.contains("all data is copied again"), "{problem}");
    let check = try_run(manager, "check --cluster --strict");
    assert!(check.code == 1 && check.out.contains("all data is copied again"), "{check:?}");
    limit_link(&cluster, 2, &["del", "root"]);
    manager.wait("the copy is whole", || (standby(manager)["State"] == "current").then_some(()));
    assert_eq!(fs::read(copied(other, "quiet").unwrap()).unwrap().len(), noise.len());
    assert_eq!(standby(manager)["Problem"], Value::Null);
}

#[test]
fn a_copy_that_a_new_leader_could_not_promote_is_not_current() {
    let mut cluster = writer_on_a_worker();
    add(&cluster, "--interval 1h ");
    power_cut(&mut cluster.nodes[1]);
    fs::remove_file(copied(&cluster.nodes[2], "log").unwrap()).unwrap();
    cluster.nodes[0].kill_daemon();
    cluster.nodes[0].start_daemon();
    cluster.wait_state(0, 2, "ready");
    let manager = &cluster.nodes[0];
    assert_fails(manager, "volume promote -f data", "is damaged");
    assert_eq!(standby(manager)["State"], "behind");
    let check = try_run(manager, "check --cluster");
    assert!(check.out.contains("--allow-damaged"), "{check:?}");
}

/// Changes the queue of the switch's port towards a node.
fn limit_link(cluster: &Cluster, n: usize, change: &[&str]) {
    let port = format!("p{n}");
    let mut tc = Command::new("tc");
    run_checked(
        tc.args(["-n", &cluster.bridge, "qdisc", change[0], "dev", &port]).args(&change[1..]),
    );
}

#[test]
fn rounds_continue_while_the_standby_fetches_a_large_image() {
    let cluster = writer_on_a_worker();
    let [manager, holder, _] = &cluster.nodes[..] else { panic!("three nodes") };
    add(&cluster, "--interval 1s ");
    limit_link(
        &cluster,
        2,
        &["add", "root", "tbf", "rate", "2mbit", "burst", "32k", "latency", "50ms"],
    );
    holder.ok(&["image", "load", "-i", &noise_archive(holder, "large", 1, 16 << 20)]);
    run(manager, "service update -d --no-resolve-image --image large db");
    let is_fetching = || standby(manager)["Problem"].to_string().contains("still fetching image");
    assert!(is_fetching());
    assert_eq!(standby(manager)["State"], "behind");
    let check = try_run(manager, "check --cluster --strict");
    assert!(check.code == 1 && check.out.contains("still fetching image large"), "{check:?}");
    let before = rounds(manager);
    manager.wait("another round", || (rounds(manager) > before).then_some(()));
    assert!(is_fetching());
    limit_link(&cluster, 2, &["del", "root"]);
    manager.wait("the fetch ends", || standby(manager)["Problem"].is_null().then_some(()));
    assert_eq!(standby(manager)["State"], "current");
}
