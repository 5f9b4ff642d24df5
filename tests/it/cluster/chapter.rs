//! Runs a textbook swarm mode walkthrough on three hosts with real nginx, using both `skep` and the
//! Docker CLI.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::Value;

use super::{Cluster, address, homes};
use crate::client::{Docker, cells};
use crate::effort::time_budget;
use crate::nginx;
use crate::node::{Node, SKEP, Said, sweep};

const CREATE: [&str; 5] = ["service", "create", "--detach", "--name", "website"];

const NGINX: &str = "nginx:alpine";

/// Returns the task count of each node, in descending order.
fn spread(node: &Node, service: &str) -> Vec<usize> {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for home in homes(node, service) {
        *counts.entry(home).or_default() += 1;
    }
    let mut counts: Vec<usize> = counts.into_values().collect();
    counts.sort_unstable_by(|a, b| b.cmp(a));
    counts
}

/// Waits until `count` tasks run, one per slot and none on node `gone`.
fn wait_elsewhere(node: &Node, service: &str, count: usize, gone: &str) {
    node.wait(&format!("{count} tasks run on the other nodes"), || {
        let homes = homes(node, service);
        (homes.len() == count && !homes.iter().any(|home| home == gone)).then_some(())
    });
}

/// Waits until exactly `count` tasks run, one per slot.
fn wait_slots(node: &Node, service: &str, count: usize) {
    node.wait("each slot has one task", || {
        let running = node.tasks(service, "running");
        let slots: BTreeSet<u64> = running.iter().filter_map(|it| it["Slot"].as_u64()).collect();
        (running.len() == count && slots.len() == count).then_some(())
    });
}

/// Task, process and the process's start time of each running container.
fn containers(node: &Node, service: &str) -> BTreeSet<(String, u64, String)> {
    let tasks = node.tasks(service, "running").into_iter();
    tasks
        .map(|task| {
            let pid = task["Status"]["ContainerStatus"]["PID"].as_u64().expect("a process");
            let stat = fs::read_to_string(format!("/proc/{pid}/stat")).expect("process stat");
            // Field 22, counted after the process name, which may contain spaces.
            let after = stat.rsplit_once(')').map_or("", |(_, after)| after);
            let started = after.split_whitespace().nth(19).unwrap_or_default().to_owned();
            (task["ID"].to_string(), pid, started)
        })
        .collect()
}

#[test]
fn walkthrough_with_docker_cli_and_link_failure() {
    let cluster = Cluster::new(3);
    let [first, second, third] = &cluster.nodes[..] else { panic!("three nodes") };
    let said = first.ok(&["init", "--advertise-addr", &address(0)]);
    // Run the printed join command on the other hosts.
    let line = said.lines().find(|line| line.contains("skep join --token")).expect("the line");
    let words: Vec<&str> = line.split_whitespace().skip(1).collect();
    for node in [second, third] {
        assert_eq!(node.ok(&words), "This node joined a swarm as a worker.");
    }
    let docker = Docker::on(first);
    first.wait("three are ready", || {
        let table = docker.ok(&["node", "ls"]);
        (table.lines().filter(|line| cells(line).contains(&"Ready")).count() == 3).then_some(())
    });
    let table = docker.ok(&["node", "ls"]);
    assert_eq!(table.lines().filter(|line| line.contains("Leader")).count(), 1, "{table}");
    let on_worker = Docker::on(second);
    for words in [&["node", "ls"], &["service", "ls"]] {
        let said = on_worker.fails(words);
        let text = "Error response from daemon: This node is not a swarm manager. Worker nodes can't \
            be used to view or modify cluster state. Please run this command on a manager node or \
            promote the current node to a manager.";
        assert_eq!(said.trim_end(), text);
    }

    nginx::load(&cluster.nodes, NGINX);
    docker.ok(&[&CREATE[..], &["--publish", "80:80", NGINX]].concat());
    first.wait_running("website", 1);
    docker.ok(&["service", "scale", "--detach", "website=5"]);
    first.wait_running("website", 5);
    assert_eq!(spread(first, "website"), [2, 2, 1]);
    for node in &cluster.nodes {
        let page = node.wait("nginx responds", || node.get("127.0.0.1:80"));
        assert_eq!(page, "Welcome to nginx!\n");
    }
    let listed = docker.ok(&["service", "ls"]);
    assert!(listed.contains("5/5"), "{listed}");
    let gone = cluster.id(2);
    let on_third = docker.ok(&["node", "ps", "--filter", "desired-state=running", &gone]);
    let of_third = homes(first, "website").iter().filter(|home| **home == gone).count();
    assert_eq!(on_third.lines().skip(1).count(), of_third, "{on_third}");

    cluster.link(2, "down");
    cluster.wait_state(0, 2, "down");
    wait_elsewhere(first, "website", 5, &gone);
    let table = docker.ok(&["node", "ls"]);
    assert!(table.lines().any(|line| line.starts_with(&gone) && line.contains("Down")), "{table}");
    cluster.link(2, "up");
    cluster.wait_state(0, 2, "ready");
    wait_slots(first, "website", 5);
    docker.ok(&["service", "scale", "--detach", "website=2"]);
    wait_slots(first, "website", 2);
    docker.ok(&["service", "rm", "website"]);
}

#[test]
fn service_and_node_recover_from_a_power_cut() {
    let mut cluster = Cluster::swarm(&["worker", "worker"]);
    nginx::load(&cluster.nodes, NGINX);
    cluster.nodes[0].ok(&[&CREATE[..], &["--replicas", "5", NGINX]].concat());
    cluster.nodes[0].wait_running("website", 5);
    let gone = cluster.id(2);
    cluster.link(2, "down");
    cluster.nodes[2].kill_daemon();
    sweep(&cluster.nodes[2].dir);
    let took = cluster.wait_state(0, 2, "down");
    time_budget(took, Duration::from_secs(10));
    wait_elsewhere(&cluster.nodes[0], "website", 5, &gone);
    cluster.link(2, "up");
    cluster.nodes[2].start_daemon();
    cluster.wait_state(0, 2, "ready");
    wait_slots(&cluster.nodes[0], "website", 5);
}

#[test]
fn tasks_are_replaced_after_the_leader_loses_power() {
    let mut cluster = Cluster::swarm(&["manager", "manager"]);
    cluster.nodes[0].ok(&[&CREATE[..], &["--replicas", "5", "skep/hello"]].concat());
    cluster.nodes[0].wait_running("website", 5);
    let gone = cluster.id(0);
    cluster.link(0, "down");
    cluster.nodes[0].kill_daemon();
    sweep(&cluster.nodes[0].dir);
    let took = cluster.wait_state(1, 0, "down");
    time_budget(took, Duration::from_secs(10));
    wait_elsewhere(&cluster.nodes[1], "website", 5, &gone);
    cluster.link(0, "up");
    cluster.nodes[0].start_daemon();
    cluster.wait_state(1, 0, "ready");
    wait_slots(&cluster.nodes[1], "website", 5);
}

#[test]
fn rolling_daemon_restart_stops_no_container() {
    let mut cluster = Cluster::swarm(&["manager", "manager"]);
    nginx::load(&cluster.nodes, NGINX);
    cluster.nodes[0].ok(&[&CREATE[..], &["--replicas", "5", NGINX]].concat());
    cluster.nodes[0].wait_running("website", 5);
    let before = containers(&cluster.nodes[0], "website");
    assert_eq!(before.len(), 5);
    for n in 0..3 {
        cluster.nodes[n].stop_daemon();
        cluster.nodes[n].start_daemon();
        for seen_by in 0..3 {
            cluster.wait_state(seen_by, n, "ready");
        }
        cluster.nodes[n].wait_running("website", 5);
        assert_eq!(containers(&cluster.nodes[n], "website"), before, "after {n}");
    }
}

#[test]
fn acknowledged_services_survive_a_leader_crash() {
    let mut cluster = Cluster::swarm(&["manager", "manager"]);
    let stop = AtomicBool::new(false);
    let host = format!("unix://{}", cluster.nodes[1].socket().display());
    let made = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut made = Vec::new();
            for n in 0.. {
                let name = format!("s{n}");
                let mut create = Command::new(SKEP);
                create.env("SKEP_HOST", &host).args(["service", "create", "--detach", "--name"]);
                let said = create.args([&name, "--replicas", "0", "skep/hello"]).output();
                if Said::of(said.expect("skep")).code == 0 {
                    made.push(name);
                }
                if stop.load(Ordering::Acquire) {
                    break;
                }
            }
            made
        });
        let count = |node: &Node| node.api("/services").as_array().map_or(0, Vec::len);
        cluster.nodes[0].wait("some services exist", || (count(&cluster.nodes[0]) > 2).then_some(()));
        cluster.nodes[0].kill_daemon();
        let other = &cluster.nodes[2];
        let then = other.wait("a new leader", || Some(count(other)).filter(|it| *it > 0));
        other.wait("more services are created", || (count(other) > then + 2).then_some(()));
        stop.store(true, Ordering::Release);
        writer.join().expect("the writer")
    });
    assert!(made.len() > 1, "{made:?}");
    let services = cluster.nodes[2].api("/services");
    let services = services.as_array().cloned().unwrap_or_default();
    let name = |service: &Value| service["Spec"]["Name"].as_str().unwrap_or_default().to_owned();
    let there: BTreeSet<String> = services.iter().map(name).collect();
    let lost: Vec<&String> = made.iter().filter(|name| !there.contains(*name)).collect();
    assert!(lost.is_empty(), "acknowledged and lost: {lost:?}");
    cluster.nodes[0].start_daemon();
    cluster.wait_state(2, 0, "ready");
}
