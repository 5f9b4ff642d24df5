//! Makes a published port work on any address of a task that has several.
//!
//! The proxy always connects to the task's first address. An nft table in the task's own namespace
//! translates between that address and the one the server uses:
//!
//! - A new flow is redirected (DNAT) to the address that has a socket on the port. The
//!   outbound address takes precedence, and gets the flow if no address has a socket.
//! - A wildcard UDP socket replies from the source address of the route to the client, so a new flow
//!   is redirected to that address. This also serves a server that calls `connect` on the socket.
//! - A UDP reply from yet another address gets the first address as its source.
//!
//! Traffic between tasks is not translated, so a server bound to one network stays unreachable from
//! the others. The table is deleted with the namespace.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use skep_model::network::Connectivity;
use skep_model::service::{Port, Protocol};

use super::{Net, NetError, Result, TaskAddress, TaskNet};

/// How long an idle UDP client is remembered; longer than the proxy keeps its session.
const CLIENT_TIMEOUT_S: u32 = 120;

impl Net {
    /// Installs the table for a task's published ports. Call it after [`Net::setup_task`].
    /// Idempotent; does nothing for a task with one address or without ports.
    ///
    /// # Errors
    /// When the namespace cannot be entered or nft rejects the table.
    pub fn redirect_ports(&self, task: &TaskNet, ports: &[Port]) -> Result<()> {
        let ports: Vec<_> = ports.iter().map(|port| (port.protocol, port.target)).collect();
        let Some(table) = render(task, &ports, self.names.gateway) else { return Ok(()) };
        self.in_namespace(task.task, &|| {
            let apply = |text: &str| self.nft.apply("redirect published ports", text);
            let result = apply(&table);
            // In a user namespace, the kernel allows NAT but no other change of a packet.
            if let Some(hidden) = task.hidden().filter(|_| result.is_err()) {
                let hook = "type nat hook prerouting priority dstnat + 10";
                let rule = format!("ip daddr {hidden} dnat to {}", task.outbound().address);
                let table =
                    format!("table ip skep_ports {{ chain prerouting {{ {hook}; {rule}; }}; }}\n");
                apply(&table).map_err(NetError::Nft)?;
            }
            result.map_err(NetError::Nft)
        })
    }
}

/// The table as one transaction; `None` if the task needs none.
///
/// nft can only look up the socket for a packet's current destination, so the chain `find_socket`
/// writes each candidate address into the packet.
/// `socket transparent { 0, 1 }` means "a socket exists": unlike `socket wildcard`, it also matches
/// when the lookup finds an earlier connection in TIME_WAIT.
pub(super) fn render(
    task: &TaskNet,
    ports: &[(Protocol, u16)],
    gateway: Ipv4Addr,
) -> Option<String> {
    let primary =
        task.addresses.first().filter(|_| task.addresses.len() > 1 && !ports.is_empty())?;
    let visible = task.visible();
    let (first, outbound, to_node) = (primary.address, task.outbound().address, visible[0].address);
    let targets = render_targets(ports);
    let not_from_peer = match primary.reach {
        Connectivity::ExternalOnly => String::new(),
        Connectivity::Full | Connectivity::Internal => format!("ip saddr != {}", primary.subnet),
    };
    let published =
        format!("iif != lo ip daddr {first} {not_from_peer} meta l4proto . th dport @targets");
    let rules_for = |rule: fn(&TaskAddress) -> String| {
        visible
            .iter()
            .filter(|it| it.address != outbound)
            .map(rule)
            .collect::<Vec<_>>()
            .join("\n\t\t")
    };
    let by_socket = rules_for(|TaskAddress { address, .. }| {
        format!("ip daddr set {address} socket transparent {{ 0, 1 }} dnat to {address}")
    });
    // Mirrors the routes of `Setup::configure_inside`.
    let by_route = rules_for(|it| format!("ip saddr {} dnat to {}", it.subnet, it.address));
    let request = "ip saddr . udp sport . udp dport";
    // Conntrack changes the source port of a reply that collides with a redirected flow.
    let port = "ct original proto-src";
    let reply = format!("ip daddr . udp dport . {port}");
    let rewrite =
        format!("update @clients {{ {reply} }} ip saddr set {first} udp sport set {port}");
    Some(format!(
        r"add table ip skep_ports
delete table ip skep_ports
table ip skep_ports {{
	set targets {{
		type inet_proto . inet_service
		elements = {{ {targets} }}
	}}
	set clients {{
		type ipv4_addr . inet_service . inet_service
		flags dynamic, timeout
		timeout {CLIENT_TIMEOUT_S}s
		gc-interval {CLIENT_TIMEOUT_S}s
	}}
	chain record_clients {{
		type filter hook prerouting priority mangle; policy accept;
		meta l4proto udp ct direction original {published} update @clients {{ {request} }}
	}}
	chain prerouting {{
		type nat hook prerouting priority dstnat + 10; policy accept;
		{published} goto find_socket
	}}
	chain find_socket {{
		meta l4proto udp socket wildcard 1 goto follow_route
		ip daddr set {outbound} socket transparent {{ 0, 1 }} dnat to {outbound}
		{by_socket}
		ip daddr set {first} socket transparent {{ 0, 1 }} accept
		dnat to {outbound}
	}}
	chain follow_route {{
		ip saddr {gateway} dnat to {to_node}
		{by_route}
		dnat to {outbound}
	}}
	chain postrouting {{
		type filter hook postrouting priority srcnat + 10; policy accept;
		meta l4proto udp ct direction original {reply} @clients {rewrite}
	}}
}}
"
    ))
}

fn render_targets(ports: &[(Protocol, u16)]) -> String {
    let targets = ports.iter().map(|(protocol, target)| match protocol {
        Protocol::Tcp => format!("tcp . {target}"),
        Protocol::Udp => format!("udp . {target}"),
    });
    Vec::from_iter(targets.collect::<BTreeSet<_>>()).join(", ")
}
