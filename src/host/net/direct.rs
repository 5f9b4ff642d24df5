//! The direct path: the kernel translates the virtual IP of a service whose only task in rotation is
//! on this node. The proxy keeps the rest: a task's traffic to its own service, a source address on
//! another network, and everything while a host firewall may block traffic between tasks.
//!
//! **TCP** uses DNAT, so a connection keeps its path when the routes change, and conntrack resolves
//! port collisions with the proxy's connections. Once a task is gone, the peer's packets go to the
//! proxy's listener, which resets them. An entry of conntrack expires after five idle days.
//!
//! After another program has flushed the rules, a server's packets reach the client untranslated until
//! the daemon has restored them. The client's reset would end only the server's side. A task therefore
//! ignores the packets of an unknown connection for the first seconds. That time starts anew once the
//! connection has had a translated packet, so it also survives the next flush.
//!
//! **UDP** is rewritten for each datagram, before conntrack. With DNAT, a flow would stay with a task
//! that has stopped, and a socket that also sends to the task's own address would get another source
//! port. Two sets remember the flows, by the virtual IP and by the task's address. The kernel limits
//! each to 65,535 entries; further flows use the proxy. Only the proxy can rewrite the packet that
//! an ICMP error quotes, so a conntrack mark sends those errors there.
//!
//! The node is a router on this path, so packets need IP forwarding and a TTL above 1, and pass the
//! host's firewall. While a firewall blocks task traffic, open flows stall. If it starts to block
//! while the daemon is down, new flows fail too.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use skep_model::protocol::route::{DirectRoutes, DirectState, RouteTable};

use super::table::is_task_route;
use super::{Names, Net, NetError, Result, TableState, TaskAddress, TaskNet};
use crate::netlink::{Socket, conntrack};

/// The conntrack marks of direct flows.
const TCP_FLOW: u32 = 0x5301;
pub(super) const UDP_FLOW: u32 = 0x5302;

/// How long an idle UDP flow is remembered, as in the proxy.
const UDP_TIMEOUT_S: u32 = 90;

/// The key of a datagram's flow, and that of the flow to which it replies.
pub(super) const FLOW: &str = "ip saddr . udp sport . ip daddr . udp dport";
const REVERSE: &str = "ip daddr . udp dport . ip saddr . udp sport";

impl Net {
    /// Makes the direct path follow the proxy's table.
    pub fn set_direct_routes(&self, table: &RouteTable) -> Result<()> {
        let mut state = self.table.lock();
        state.direct = Some(state.direct.take().unwrap_or_default().next(table));
        self.apply_direct_routes(&mut state)
    }

    /// Writes the routes if they have changed. Until the first table, those of the previous daemon stay.
    pub(super) fn apply_direct_routes(&self, state: &mut TableState) -> Result<()> {
        let Some(mut routes) = state.direct.clone().filter(|_| state.installed) else {
            return Ok(());
        };
        if state.is_blocked {
            routes.0.clear();
        }
        if state.applied_direct.as_ref() != Some(&routes) {
            let transaction = render_routes(&self.names, &routes);
            self.nft.apply("set the direct routes", &transaction).map_err(NetError::Nft)?;
            state.applied_direct = Some(routes);
        }
        Ok(())
    }

    /// The numbers of open TCP connections and of UDP flows on the direct path.
    pub fn count_direct_flows() -> Result<(u64, u64)> {
        // The entries of a removed task stay until they expire.
        let routes = Socket::open().and_then(|mut it| it.routes()).map_err(NetError::Host)?;
        let tasks: BTreeSet<_> =
            routes.iter().filter(|it| is_task_route(it)).map(|it| it.destination).collect();
        let mut socket = Socket::open_netfilter().map_err(NetError::Host)?;
        let mut count =
            |mark| conntrack::count_open(&mut socket, mark, &tasks).map_err(NetError::Host);
        Ok((count(TCP_FLOW)?, count(UDP_FLOW)?))
    }
}

/// The sets and chains of the daemon's table. `backends` maps a virtual IP to a task, and `vips` back.
pub(super) fn render_table(Names { link_prefix: prefix, mark, .. }: &Names) -> String {
    let flows = format!(
        "type ipv4_addr . inet_service . ipv4_addr . inet_service; flags dynamic, timeout; \
         timeout {UDP_TIMEOUT_S}s; gc-interval {UDP_TIMEOUT_S}s;"
    );
    format!(
        r#"	set direct {{ type ipv4_addr; }}
	set hairpins {{ type ipv4_addr . ipv4_addr; }}
	map backends {{ type ipv4_addr : ipv4_addr; }}
	map vips {{ type ipv4_addr : ipv4_addr; }}
	set udp_by_vip {{ {flows} }}
	set udp_by_task {{ {flows} }}
	chain tcp_new {{
		ip saddr . ip daddr != @hairpins ip saddr . ip daddr @networks accept
	}}
	chain tcp_nat {{
		type nat hook prerouting priority dstnat - 10; policy accept;
		iifname "{prefix}*" meta l4proto tcp meta mark != {mark:#010x} ip daddr @pools ip daddr != @tasks jump tcp_to_backend
	}}
	chain tcp_to_backend {{
		ct mark set {TCP_FLOW:#010x} dnat ip to ip daddr map @backends
		goto taken
	}}
	chain tcp_reset {{
		type filter hook input priority 110; policy accept;
		meta mark {mark:#010x} ct mark {TCP_FLOW:#010x} ct direction reply ip saddr set ct reply ip saddr
	}}
	chain udp_request {{
		ip saddr . ip daddr @hairpins return
		ip daddr @direct ip saddr . ip daddr @networks goto udp_to_backend
		{FLOW} @udp_by_vip goto udp_to_backend
		{FLOW} @udp_by_task delete @udp_by_task {{ {FLOW} }}
	}}
	chain udp_to_backend {{
		update @udp_by_vip {{ {FLOW} }} ip daddr set ip daddr map @backends goto udp_record
	}}
	chain udp_record {{
		update @udp_by_task {{ {FLOW} }} return
		ip daddr set ip daddr map @vips
	}}
	chain udp_between_tasks {{
		{FLOW} @udp_by_task ct mark set {UDP_FLOW:#010x} accept
		{REVERSE} @udp_by_task accept
		ct mark {UDP_FLOW:#010x} ct mark set 0
	}}
	chain udp_reply {{
		type filter hook postrouting priority srcnat + 10; policy accept;
		oifname "{prefix}*" meta l4proto udp {REVERSE} @udp_by_task {FLOW} != @udp_by_task jump udp_from_vip
	}}
	chain udp_from_vip {{
		update @udp_by_task {{ {REVERSE} }} ip saddr set ip saddr map @vips update @udp_by_vip {{ {REVERSE} }}
	}}
"#
    )
}

/// The table in a task's own namespace that delays its resets. Only a client's ports need that.
pub(super) fn render_task_table(task: &TaskNet) -> String {
    // The key has no address, because that differs between translated and untranslated packets.
    let key = "tcp sport . tcp dport";
    let set = |timeout| {
        format!(
            "type inet_service . inet_service; flags dynamic, timeout; timeout {timeout}; gc-interval 10m;"
        )
    };
    let (known, recent) = (set("5m"), set("5s"));
    let rule = |it: &TaskAddress| {
        format!("\t\tip saddr {} ip daddr {} goto unknown\n", it.subnet, it.address)
    };
    let rules: String = task.addresses.iter().map(rule).collect();
    format!(
        "add table ip skep_resets
flush table ip skep_resets
table ip skep_resets {{
	set known_ports {{ {known} }}
	set recent_ports {{ {recent} }}
	chain prerouting {{
		type filter hook prerouting priority filter; policy accept;
		{key} @known_ports ct state established delete @known_ports {{ {key} }}
		ct state new,invalid tcp flags & (syn | rst) == 0 tcp dport >= 32768 jump untracked
	}}
	chain untracked {{
{rules}	}}
	chain unknown {{
		socket transparent {{ 0, 1 }} accept
		{key} != @known_ports add @known_ports {{ {key} }} update @recent_ports {{ {key} }}
		{key} @recent_ports drop
	}}
}}
"
    )
}

/// A transaction that replaces the routes.
fn render_routes(Names { table, .. }: &Names, routes: &DirectRoutes) -> String {
    let mut text = String::new();
    for (kind, name, state_min) in [
        ("set", "direct", DirectState::Sole),
        ("set", "hairpins", DirectState::Shared),
        ("map", "backends", DirectState::Shared),
        ("map", "vips", DirectState::Draining),
    ] {
        let routes = routes.0.iter().filter(|(_, route)| route.state >= state_min);
        let elements: Vec<_> = routes
            .map(|(task, route)| match name {
                "direct" => route.vip.to_string(),
                "hairpins" => format!("{task} . {}", route.vip),
                "backends" => format!("{} : {task}", route.vip),
                _ => format!("{task} : {}", route.vip),
            })
            .collect();
        text += &format!("flush {kind} inet {table} {name}\n");
        if !elements.is_empty() {
            writeln!(text, "add element inet {table} {name} {{ {} }}", elements.join(", "))
                .expect("writing to a string does not fail");
        }
    }
    text
}
