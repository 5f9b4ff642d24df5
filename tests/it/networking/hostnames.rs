//! Tests that the hostnames of tasks resolve on their networks, on every node.

use std::process::Command;

use serde_json::Value;

use crate::cluster::Cluster;
use crate::node::Node;
use crate::services::lifecycle::task_pid;

fn address(task: &Value, network: &str) -> String {
    let attachments = task["NetworksAttachments"].as_array().unwrap();
    let found = attachments.iter().find(|it| it["Network"]["Spec"]["Name"] == network).unwrap();
    found["Addresses"][0].as_str().unwrap().split('/').next().unwrap().to_owned()
}

/// Waits until the resolver of `node` gives `task` the `expected` answers to `query`.
fn wait_answers(node: &Node, task: &Value, query: &str, expected: &[String]) {
    let resolver = skep_host::net::Names::new(&node.data_root()).gateway;
    node.wait(&format!("{query} resolves to {expected:?}"), || {
        let mut dig = Command::new("nsenter");
        dig.args(["-t", &task_pid(task).to_string(), "-n", "dig", "+short", "+time=1", "+tries=1"]);
        let output = dig.arg(format!("@{resolver}")).args(query.split(' ')).output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        let has_all = expected.iter().all(|answer| text.lines().any(|line| line == answer));
        (has_all && text.lines().count() == expected.len()).then_some(())
    });
}

#[test]
fn hostnames_resolve_on_each_network_and_node() {
    let mut cluster = Cluster::swarm(&["worker"]);
    let ids = [cluster.id(0), cluster.id(1)];
    let manager = &cluster.nodes[0];
    let create = |name: &str, count, flags: &str| {
        let command = format!("service create -q -d --name {name} {flags} skep/hello");
        manager.ok(&command.split(' ').collect::<Vec<_>>());
        let mut tasks = manager.wait_running(name, count);
        tasks.sort_by_key(|task| task["NodeID"] != ids[0]);
        tasks
    };
    manager.ok(&["network", "create", "front"]);
    manager.ok(&["network", "create", "back"]);
    let template = "Node-{{.Task.Slot}}.a-domain-that-is-longer-than-the-container-name.test";
    let spread = "--replicas 2 --replicas-max-per-node 1";
    let members =
        create("db", 2, &format!("{spread} --network front --network back --hostname {template}"));
    let front = create("front", 2, "--mode global --network front --hostname shared");
    let back = create("back", 2, "--mode global --network back --hostname db");
    let vip = |network: usize| {
        let format = format!("{{{{(index .Endpoint.VirtualIPs {network}).Addr}}}}");
        manager.ok(&["service", "inspect", "-f", &format, "db"]).replace("/24", "")
    };
    for (n, node) in cluster.nodes.iter().enumerate() {
        for member in &members {
            let short = format!("node-{}", member["Slot"]);
            let full = template.replace("{{.Task.Slot}}", &member["Slot"].to_string());
            wait_answers(node, &front[n], &full, &[address(member, "front")]);
            wait_answers(node, &back[n], &short, &[address(member, "back")]);
            let container = format!("db.{}.{}.", member["Slot"], member["ID"].as_str().unwrap());
            wait_answers(node, &back[n], &format!("-x {}", address(member, "back")), &[container]);
        }
        let replicas: Vec<String> = front.iter().map(|task| address(task, "front")).collect();
        wait_answers(node, &front[n], "shared", &replicas);
        wait_answers(node, &back[n], "db", &[vip(1)]);
    }

    // A worker that restarts without a manager still knows the hostnames of remote tasks.
    cluster.nodes[0].kill_daemon();
    cluster.nodes[1].stop_daemon();
    cluster.nodes[1].start_daemon();
    let worker = &cluster.nodes[1];
    let proxy = worker.proxy_pid();
    crate::services::lifecycle::kill(proxy);
    worker.wait("a new proxy starts", || worker.proxy_pids().into_iter().find(|pid| *pid != proxy));
    let remote = format!("node-{}", members[0]["Slot"]);
    wait_answers(worker, &front[1], &remote, &[address(&members[0], "front")]);
    cluster.nodes[0].start_daemon();
}
