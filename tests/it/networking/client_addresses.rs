//! A new service sees the addresses of its clients, whichever command or client has deployed it.

use std::net::{IpAddr, SocketAddr};

use serde_json::Value;
use skep_host::net::Names;

use crate::client::Docker;
use crate::cluster::{Cluster, address};
use crate::node::Node;
use crate::task_netns::{client_seen_by, container_netns, node_netns, run, write_project};

const ON_MANAGER: &str = "--constraint node.role==manager --update-monitor 1ms";

fn publish(flag: &str, port: u16, options: &str) -> String {
    let port = format!("{flag} published={port},target=7000{options}");
    format!("{port} {port},protocol=udp")
}

fn stack_file(node: &Node, name: &str, port: u16) -> String {
    let text = format!(
        "version: '3.8'
services:
  web:
    image: skep/hello
    ports: ['{port}:7000', '{port}:7000/udp']
    deploy: {{placement: {{constraints: [node.role==manager]}}, update_config: {{monitor: 1ms}}}}
"
    );
    write_project(node, name, &text)
}

/// The address at which a service sees the cluster's last host, which calls the node `entry`.
fn seen_address(cluster: &Cluster, service: &str, entry: usize, port: u16) -> IpAddr {
    let (node, client) = (&cluster.nodes[0], node_netns(cluster.nodes.last().unwrap()));
    let port = SocketAddr::new(address(entry).parse().unwrap(), port);
    client_seen_by(node, &container_netns(node, service), &client, port)
}

#[test]
fn a_new_service_sees_its_clients_however_it_was_deployed() {
    let cluster = Cluster::new(3).into_swarm(&["worker"]);
    let node = &cluster.nodes[0];
    let docker = |line: String| Docker::on(node).ok(&line.split(' ').collect::<Vec<_>>());
    let create = |name, ports| format!("service create -d --name {name} {ON_MANAGER} {ports}");
    run(node, &create("created", publish("-p", 9001, "") + " skep/hello"));
    run(node, &create("added", "skep/hello".to_owned()));
    run(node, &format!("service update -q {} added", publish("--publish-add", 9002, "")));
    run(node, &format!("stack deploy -c {} stack", stack_file(node, "stack", 9003)));
    docker(create("docker-created", publish("-p", 9004, "") + " skep/hello"));
    let file = stack_file(node, "docker-stack", 9005);
    docker(format!("stack deploy --resolve-image never -c {file} docker-stack"));

    let services = ["created", "added", "stack_web", "docker-created", "docker-stack_web"];
    for (service, port) in services.into_iter().zip(9001..) {
        for entry in [0, 1] {
            let seen = seen_address(&cluster, service, entry, port);
            assert_eq!(seen.to_string(), address(2), "{service} through node {entry}");
        }
    }
}

#[test]
fn a_port_keeps_the_gateway_as_its_source_until_the_next_deploy() {
    let cluster = Cluster::new(2).into_swarm(&[]);
    let node = &cluster.nodes[0];
    let gateway = IpAddr::from(Names::new(&node.data_root()).gateway);
    let ports = publish("-p", 9001, ",source=gateway");
    let label = "-l com.docker.stack.namespace=app";
    run(node, &format!("service create -q --name app_web {label} {ON_MANAGER} {ports} skep/hello"));
    let task_id = || -> Value { node.wait_running("app_web", 1)[0]["ID"].clone() };
    let first_task = task_id();

    Docker::on(node).ok(&["service", "update", "-q", "--label-add", "a=b", "app_web"]);
    run(node, &format!("service update -q {} app_web", publish("--publish-add", 9001, "")));
    assert_eq!(task_id(), first_task);
    assert_eq!(seen_address(&cluster, "app_web", 0, 9001), gateway);

    let deploy = format!("stack deploy --detach=false -c {} app", stack_file(node, "app", 9001));
    run(node, &deploy);
    assert_eq!(seen_address(&cluster, "app_web", 0, 9001).to_string(), address(1));
    let spec = node.api("/services/app_web")["Spec"].clone();
    let deployed_task = task_id();
    run(node, &deploy);
    assert_eq!((&node.api("/services/app_web")["Spec"], task_id()), (&spec, deployed_task));
}
