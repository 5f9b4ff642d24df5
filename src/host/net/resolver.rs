//! Connects a task's loopback interface to the node's resolver, with an nft table in the task's own
//! namespace. The table is deleted with the namespace.
//!
//! - Queries to 127.0.0.11 go to the gateway. No socket is bound, so the task can use port 53.
//! - If the task's name server is on its own loopback, the resolver forwards queries to the task's
//!   address. They arrive at that server from 127.0.0.1.
//! - If its first name server is another task, TCP queries go there. The resolver relays only UDP.
//!
//! Loopback needs `route_localnet`. That exposes nothing, because the host forwards no packet for a
//! loopback address.

use std::net::Ipv4Addr;

use skep_model::network::Connectivity;
use skep_model::protocol::route::RESOLVER_ADDRESS;

use super::{Net, NetError, Result, TaskNet, direct, interfaces, sysctl};

impl Net {
    /// Installs the table, with those of the gateway and the direct path. A task without a user-defined
    /// network gets only that of the gateway. Call it after [`Net::setup_task`]. Idempotent.
    ///
    /// # Errors
    /// When the namespace cannot be entered or nft rejects the table.
    pub fn connect_to_node(&self, task: &TaskNet, servers: &[Ipv4Addr]) -> Result<()> {
        let gateway = self.names.gateway;
        let gateways = interfaces::render_gateway_table(task, gateway);
        let apply =
            |table: &str| self.nft.apply("redirect to the node", table).map_err(NetError::Nft);
        if task.addresses.iter().all(|it| it.reach == Connectivity::ExternalOnly) {
            return self.in_namespace(task.task, &|| apply(&gateways));
        }
        let mut table = render(
            task.visible()[0].address,
            gateway,
            servers.iter().copied().find(Ipv4Addr::is_loopback),
        );
        let is_task = |server: &&Ipv4Addr| {
            task.addresses.iter().any(|it| it.subnet.contains(**server) && it.address != **server)
        };
        if let Some(server) = servers.first().filter(is_task) {
            table += &format!(
                "add rule ip skep_dns output tcp dport 53 ip daddr {gateway} dnat to {server}\n"
            );
        }
        table += &direct::render_task_table(task);
        table += &gateways;
        self.in_namespace(task.task, &|| {
            sysctl::set("ipv4/conf/eth0/route_localnet", "1").map_err(NetError::Sysctl)?;
            apply(&table)
        })
    }
}

/// The table as one transaction.
fn render(address: Ipv4Addr, gateway: Ipv4Addr, own_server: Option<Ipv4Addr>) -> String {
    let mut text = String::from("add table ip skep_dns\nflush table ip skep_dns\n");
    let mut add = |hook: &str, priority: i32, rule: String| {
        text += &format!(
            "add chain ip skep_dns {hook} {{ type nat hook {hook} priority {priority}; }}\n\
             add rule ip skep_dns {hook} udp dport 53 {rule}\n\
             add rule ip skep_dns {hook} tcp dport 53 {rule}\n"
        );
    };
    add("output", -100, format!("ip daddr {RESOLVER_ADDRESS} dnat to {gateway}"));
    add("postrouting", 100, format!("ip saddr 127.0.0.0/8 ip daddr {gateway} snat to {address}"));
    if let Some(server) = own_server {
        add("prerouting", -100, format!("ip saddr {gateway} ip daddr {address} dnat to {server}"));
        add("input", 100, format!("ip saddr {gateway} ip daddr {server} snat to 127.0.0.1"));
    }
    text
}
