//! Tests connections between tasks on two nodes while the network is down.

use std::time::{Duration, Instant};

use super::switches::{connect, exchange, request};
use super::{Task, create_command, two_nodes, words};
use crate::budgets::time_budget;
use crate::net::in_netns;

#[test]
fn connections_in_both_directions_survive_a_switch_reboot() {
    let cluster = two_nodes();
    let tasks = [("first", 0), ("second", 1)].map(|(name, node)| {
        cluster.nodes[0].ok(&words(&create_command(name, node, 1, "")));
        Task::wait(&cluster, name, node)
    });
    let pairs = [(&tasks[0], &tasks[1]), (&tasks[1], &tasks[0])];
    let wait_for_both = || {
        for (client, server) in pairs {
            let request = || request(server.vips[0], Duration::from_secs(5)).ok();
            cluster.nodes[0].wait("the service responds", || in_netns(&client.netns, request));
        }
    };
    wait_for_both();
    let connections = pairs.map(|(client, server)| connect(client, server, 7000));
    connections.iter().for_each(exchange);
    (0..2).for_each(|node| cluster.set_link(node, "down"));
    std::thread::sleep(Duration::from_secs(40));
    (0..2).for_each(|node| cluster.set_link(node, "up"));
    let returned = Instant::now();
    wait_for_both();
    let elapsed = returned.elapsed();
    println!("both services responded after {elapsed:?}");
    connections.iter().for_each(exchange);
    time_budget(elapsed, Duration::from_secs(2));
}
