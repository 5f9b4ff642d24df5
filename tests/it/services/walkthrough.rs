//! Runs a textbook swarm mode walkthrough on three hosts with real nginx, using both `skep` and the
//! Docker CLI.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::Value;

use crate::budgets::time_budget;
use crate::client::{Docker, cells};
use crate::cluster::{Cluster, address, task_nodes};
use crate::nginx;
use crate::node::{CommandOutput, Node, SKEP, kill_leftovers};

const CREATE: [&str; 5] = ["service", "create", "--detach", "--name", "website"];

const NGINX: &str = "nginx:alpine";

/// Returns the task count of each node, in descending order.
fn tasks_per_node(node: &Node, service: &str) -> Vec<usize> {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for node_id in task_nodes(node, service) {
        *counts.entry(node_id).or_default() += 1;
    }
    let mut counts: Vec<usize> = counts.into_values().collect();
    counts.sort_unstable_by(|a, b| b.cmp(a));
    counts
}

/// Waits until `count` tasks run, one per slot and none on node `lost_node`.
fn wait_rescheduled(node: &Node, service: &str, count: usize, lost_node: &str) {
    node.wait(&format!("{count} tasks run on the other nodes"), || {
        let node_ids = task_nodes(node, service);
        (node_ids.len() == count && !node_ids.iter().any(|node_id| node_id == lost_node))
            .then_some(())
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
    let output = first.ok(&["init", "--advertise-addr", &address(0)]);
    // Run the printed join command on the other hosts.
    let line = output.lines().find(|line| line.contains("skep join --token")).expect("the line");
    let args: Vec<&str> = line.split_whitespace().skip(1).collect();
    for node in [second, third] {
        assert_eq!(node.ok(&args), "This node joined a swarm as a worker.");
    }
    let docker = Docker::on(first);
    first.wait("three are ready", || {
        let table = docker.ok(&["node", "ls"]);
        (table.lines().filter(|line| cells(line).contains(&"Ready")).count() == 3).then_some(())
    });
    let table = docker.ok(&["node", "ls"]);
    assert_eq!(table.lines().filter(|line| line.contains("Leader")).count(), 1, "{table}");
    let on_worker = Docker::on(second);
    for args in [&["node", "ls"], &["service", "ls"]] {
        let output = on_worker.fails(args);
        let text = "Error response from daemon: This node is not a swarm manager. Worker nodes can't \
            be used to view or modify cluster state. Please run this command on a manager node or \
            promote the current node to a manager.";
        assert_eq!(output.trim_end(), text);
    }

    nginx::load(&cluster.nodes, NGINX);
    docker.ok(&[&CREATE[..], &["--publish", "80:80", NGINX]].concat());
    first.wait_running("website", 1);
    docker.ok(&["service", "scale", "--detach", "website=5"]);
    first.wait_running("website", 5);
    assert_eq!(tasks_per_node(first, "website"), [2, 2, 1]);
    for node in &cluster.nodes {
        let page = node.wait("nginx responds", || node.get("127.0.0.1:80"));
        assert_eq!(page, "Welcome to nginx!\n");
    }
    let listed = docker.ok(&["service", "ls"]);
    assert!(listed.contains("5/5"), "{listed}");
    let lost_node = cluster.id(2);
    let on_third = docker.ok(&["node", "ps", "--filter", "desired-state=running", &lost_node]);
    let third_count =
        task_nodes(first, "website").iter().filter(|node_id| **node_id == lost_node).count();
    assert_eq!(on_third.lines().skip(1).count(), third_count, "{on_third}");

    cluster.set_link(2, "down");
    cluster.wait_state(0, 2, "down");
    wait_rescheduled(first, "website", 5, &lost_node);
    let table = docker.ok(&["node", "ls"]);
    assert!(
        table.lines().any(|line| line.starts_with(&lost_node) && line.contains("Down")),
        "{table}"
    );
    cluster.set_link(2, "up");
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
    let lost_node = cluster.id(2);
    cluster.set_link(2, "down");
    cluster.nodes[2].kill_daemon();
    kill_leftovers(&cluster.nodes[2].dir);
    let elapsed = cluster.wait_state(0, 2, "down");
    time_budget(elapsed, Duration::from_secs(10));
    wait_rescheduled(&cluster.nodes[0], "website", 5, &lost_node);
    cluster.set_link(2, "up");
    cluster.nodes[2].start_daemon();
    cluster.wait_state(0, 2, "ready");
    wait_slots(&cluster.nodes[0], "website", 5);
}

#[test]
fn tasks_are_replaced_after_the_leader_loses_power() {
    let mut cluster = Cluster::swarm(&["manager", "manager"]);
    cluster.nodes[0].ok(&[&CREATE[..], &["--replicas", "5", "skep/hello"]].concat());
    cluster.nodes[0].wait_running("website", 5);
    let lost_node = cluster.id(0);
    cluster.set_link(0, "down");
    cluster.nodes[0].kill_daemon();
    kill_leftovers(&cluster.nodes[0].dir);
    let elapsed = cluster.wait_state(1, 0, "down");
    time_budget(elapsed, Duration::from_secs(10));
    wait_rescheduled(&cluster.nodes[1], "website", 5, &lost_node);
    cluster.set_link(0, "up");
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
        for observer in 0..3 {
            cluster.wait_state(observer, n, "ready");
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
    let created = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut created = Vec::new();
            for n in 0.. {
                let name = format!("s{n}");
                let mut create = Command::new(SKEP);
                create.env("SKEP_HOST", &host).args(["service", "create", "--detach", "--name"]);
                let output = create.args([&name, "--replicas", "0", "skep/hello"]).output();
                if CommandOutput::from_output(output.expect("skep")).code == 0 {
                    created.push(name);
                }
                if stop.load(Ordering::Acquire) {
                    break;
                }
            }
            created
        });
        let count = |node: &Node| node.api("/services").as_array().map_or(0, Vec::len);
        cluster.nodes[0]
            .wait("some services exist", || (count(&cluster.nodes[0]) > 2).then_some(()));
        cluster.nodes[0].kill_daemon();
        let other = &cluster.nodes[2];
        let count_before = other.wait("a new leader", || Some(count(other)).filter(|it| *it > 0));
        other.wait("more services are created", || (count(other) > count_before + 2).then_some(()));
        stop.store(true, Ordering::Release);
        writer.join().expect("the writer")
    });
    assert!(created.len() > 1, "{created:?}");
    let services = cluster.nodes[2].api("/services");
    let services = services.as_array().cloned().unwrap_or_default();
    let name = |service: &Value| service["Spec"]["Name"].as_str().unwrap_or_default().to_owned();
    let existing: BTreeSet<String> = services.iter().map(name).collect();
    let lost: Vec<&String> = created.iter().filter(|name| !existing.contains(*name)).collect();
    assert!(lost.is_empty(), "acknowledged and lost: {lost:?}");
    cluster.nodes[0].start_daemon();
    cluster.wait_state(2, 0, "ready");
}
