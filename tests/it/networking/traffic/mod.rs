//! Tests that traffic behaves the same wherever a task runs. The tests play clients and servers:
//! they open sockets in the network namespaces of real tasks.

mod combinations;
mod outages;
mod switches;
mod udp;

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::cluster::Cluster;
use crate::net::in_netns;
use crate::node::{Node, run_checked};

/// The names and subnets of the networks. A service is on the first few.
const NETWORKS: [(&str, [u8; 3]); 2] = [("front", [10, 50, 1]), ("back", [10, 50, 2])];

/// The index in [`NETWORKS`] of an address.
fn network_of(address: Ipv4Addr) -> Option<usize> {
    NETWORKS.iter().position(|(_, subnet)| address.octets().starts_with(subnet))
}

/// A manager and a worker, with all [`NETWORKS`].
fn two_nodes() -> Cluster {
    let cluster = Cluster::swarm(&["worker"]);
    for (name, [a, b, c]) in NETWORKS {
        cluster.nodes[0].ok(&["network", "create", "--subnet", &format!("{a}.{b}.{c}.0/24"), name]);
    }
    cluster
}

/// The command that creates a service with one task on `node`.
fn create_command(name: &str, node: usize, networks: usize, flags: &str) -> String {
    let role = ["manager", "worker"][node];
    let networks: Vec<_> =
        NETWORKS[..networks].iter().map(|(name, _)| format!("--network {name}")).collect();
    let networks = networks.join(" ");
    format!(
        "service create -d --name {name} --constraint node.role=={role} {networks} {flags} skep/hello"
    )
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// Stops a node's proxy until it is dropped. Only the direct path carries traffic meanwhile.
pub(crate) struct StoppedProxy(Pid);

impl StoppedProxy {
    pub(crate) fn of(node: &Node) -> Self {
        let pid = Pid::from_raw(node.proxy_pid());
        kill(pid, Signal::SIGSTOP).unwrap();
        Self(pid)
    }
}

impl Drop for StoppedProxy {
    fn drop(&mut self) {
        kill(self.0, Signal::SIGCONT).unwrap();
    }
}

/// A task of a service.
struct Task {
    name: String,
    node: usize,
    netns: PathBuf,
    /// Its addresses and its service's virtual IPs, in the order of [`NETWORKS`].
    addresses: Vec<Ipv4Addr>,
    vips: Vec<Ipv4Addr>,
}

impl Task {
    /// Waits until the only task of service `name` runs on `node`.
    fn wait(cluster: &Cluster, name: &str, node: usize) -> Self {
        Self::new(cluster, name, node, &cluster.nodes[0].wait_running(name, 1)[0])
    }

    fn new(cluster: &Cluster, name: &str, node: usize, task: &serde_json::Value) -> Self {
        let manager = &cluster.nodes[0];
        let netns =
            cluster.nodes[node].exec_root().join("netns").join(task["ID"].as_str().unwrap());
        let list = ["-4", "-br", "addr", "show", "eth0"];
        let output = in_netns(&netns, || run_checked(Command::new("ip").args(list)));
        let addresses = addresses_in(&String::from_utf8(output.stdout).unwrap());
        let service = manager.api(&format!("/services/{name}"));
        let vips = addresses_in(&service["Endpoint"]["VirtualIPs"].to_string());
        Self { name: name.to_owned(), node, netns, addresses, vips }
    }
}

/// The addresses on [`NETWORKS`] that `text` contains, sorted.
fn addresses_in(text: &str) -> Vec<Ipv4Addr> {
    let all = text.split([' ', '/', '"']).filter_map(|word| word.parse().ok());
    let mut addresses: Vec<_> = all.filter(|address| network_of(*address).is_some()).collect();
    addresses.sort_unstable();
    addresses
}
