//! Renders the daemon's nft table and incremental changes to it. No I/O.
//!
//! Every rule refers to the daemon's own interfaces. Traffic between other interfaces, including
//! another daemon's, is handled by `forwarding`.
//!
//! Packets between local tasks on the same network are forwarded directly, if the network allows
//! task-to-task traffic. Beyond an internal network, its tasks can reach only the resolver. All
//! other traffic for cluster networks, DNS queries, and replies to a client address that the proxy
//! has bound transparently go to the proxy. While no proxy is listening, as during a proxy restart,
//! these packets are dropped and the sender retransmits. Diverted packets are marked, and a routing
//! rule ([`Socket::deliver_marked`](crate::netlink::Socket::deliver_marked)) delivers them
//! locally regardless of their destination. The mark is set after the `mangle` priority, at which
//! Tailscale overwrites the marks of established connections.
//!
//! The node rejects a task's new flows to link-local addresses if the task's interface is in
//! [`NO_LINK_LOCAL_GROUP`]. Clouds serve credentials in that range. The gateway, port 53 and cluster
//! networks in that range stay reachable. These rules are outside the task's namespace, so neither
//! `NET_ADMIN` nor raw sockets bypass them.
//!
//! Packets that start a flow reach the proxy only through nflog groups. A SYN is re-injected over
//! loopback once a task has accepted the connection. Pings and datagrams of unanswered UDP flows
//! are logged in full. No new flow therefore arrives on a task's interface, where a host firewall
//! that rejects new connections would drop it. Such a firewall accepts established flows.
//!
//! The proxy delivers a datagram for a virtual IP with the sender's own address and port. If both
//! tasks are local, a conntrack mark diverts the replies, so that the proxy can restore the virtual
//! IP as their source. [`direct`] takes most such traffic past the proxy.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::Ipv4Addr;

use skep_model::network::{Connectivity, Subnet};
use skep_model::protocol::tunnel::MESH_PORT;

use super::NO_LINK_LOCAL_GROUP;
use super::direct::{self, FLOW, UDP_FLOW};
use super::names::Names;

/// The conntrack mark of UDP flows between local tasks that pass through the proxy.
const PROXIED_FLOW: &str = "0x00005300";

const LINK_LOCAL: &str = "169.254.0.0/16";

/// The largest UDP length (header and payload) that nflog copies in full.
const LOGGED_UDP_BYTES_MAX: u16 = 65_511;

/// The sets that describe the local tasks, with their types.
const SETS: [(&str, &str); 5] = [
    ("pools", "type ipv4_addr; flags interval"),
    ("sources", "type ifname . ipv4_addr"),
    ("tasks", "type ipv4_addr"),
    ("networks", "type ipv4_addr . ipv4_addr; flags interval"),
    ("inner", "type ipv4_addr; flags interval"),
];

/// The elements of the sets, for all tasks or for one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NetState {
    /// Allowed pairs of interface and source address.
    pub sources: BTreeSet<(String, Ipv4Addr)>,
    /// Networks with a local task, and their isolation modes.
    pub networks: BTreeSet<(Subnet, Connectivity)>,
}

/// Renders a transaction that replaces the table's rules, and the sets that [`NetState`] describes. The
/// routes and flows of the direct path stay.
#[must_use]
pub(crate) fn render(names: &Names, state: &NetState) -> String {
    let Names { table, link_prefix: prefix, gateway, mark, syn_log_group, udp_log_group, .. } =
        names;
    let proxy = format!("tproxy ip to {gateway}:{MESH_PORT} meta mark set {mark:#010x} accept");
    let direct = direct::render_table(names);
    let flush: String =
        SETS.iter().map(|(set, _)| format!("flush set inet {table} {set}\n")).collect();
    let sets: String =
        SETS.iter().map(|(set, kind)| format!("\tset {set} {{ {kind}; }}\n")).collect();
    let link_local = render_link_local(*gateway);
    let (forwarding, elements) = (render_forwarding(prefix), render_add(names, state));
    format!(
        r#"add table inet {table}
flush table inet {table}
table inet {table} {{
{sets}{direct}	chain prerouting {{
		type filter hook prerouting priority raw; policy accept;
		iifname "{prefix}*" jump from_link
		iifname != "{prefix}*" iifname != "lo" ip daddr {gateway} drop
		iifname "{prefix}*" meta l4proto udp ip daddr @pools jump udp_request
	}}
	chain from_link {{
		iifname . ip saddr @sources return
		counter drop
	}}
	chain divert {{
		type filter hook prerouting priority mangle + 10; policy accept;
		iifname "lo" meta mark {mark:#010x} meta l4proto tcp {proxy}
		iifname "{prefix}*" jump to_proxy
	}}
	chain to_proxy {{
		ct status dnat ct original ip saddr @tasks ct reply ip saddr @tasks accept
		socket transparent 1 meta mark set {mark:#010x} accept
		ip daddr {gateway} meta l4proto {{ tcp, udp }} th dport 53 goto taken
		meta l4proto udp ip daddr @tasks jump udp_between_tasks
		ct mark {{ {PROXIED_FLOW}, {UDP_FLOW:#010x} }} ip daddr @tasks goto taken
		ip saddr . ip daddr @networks ip daddr @tasks accept
		meta l4proto tcp ct state new ip daddr @direct ct status & confirmed == 0 jump tcp_new
		ip daddr @pools goto taken
	}}
	chain taken {{
		tcp flags & (syn | ack) == syn log group {syn_log_group} snaplen 120 drop
		udp length <= {LOGGED_UDP_BYTES_MAX} ct state new log group {udp_log_group} drop
		icmp type {{ echo-request, destination-unreachable }} log group {udp_log_group} drop
		meta l4proto {{ tcp, udp }} {proxy}
		meta l4proto {{ tcp, udp }} drop
	}}
	chain input {{
		type filter hook input priority filter; policy accept;
		iifname "{prefix}*" ip saddr @inner ct state new meta mark != {mark:#010x} goto refuse
		iifname "{prefix}*" iifgroup {NO_LINK_LOCAL_GROUP} meta mark != {mark:#010x} jump link_local
	}}
	chain mark_proxied {{
		type filter hook output priority mangle; policy accept;
		oifname "{prefix}*" meta l4proto udp ip saddr @tasks ct mark set {PROXIED_FLOW} delete @udp_by_task {{ {FLOW} }}
	}}
{link_local}{forwarding}}}
{flush}{elements}"#
    )
}

/// The chains that reject flows to link-local addresses, and those that leave an internal network.
///
/// The original destination counts too, because the host may translate a link-local address to that
/// of a local program. TCP gets a reset, because the kernel limits the rate of ICMP errors.
fn render_link_local(gateway: Ipv4Addr) -> String {
    format!(
        r"	chain link_local {{
		ct direction reply return
		meta l4proto {{ tcp, udp }} th dport 53 return
		ct original ip daddr {gateway} return
		ct original ip daddr {LINK_LOCAL} goto refuse
		ip daddr {LINK_LOCAL} ip daddr != {gateway} goto refuse
	}}
	chain refuse {{
		meta l4proto tcp counter reject with tcp reset
		counter reject with icmpx type admin-prohibited
	}}
"
    )
}

/// The chains for packets that the host routes from or to a task.
fn render_forwarding(prefix: &str) -> String {
    format!(
        r#"	chain forward {{
		type filter hook forward priority filter; policy accept;
		iifname "{prefix}*" jump from_task
		oifname "{prefix}*" jump to_task
	}}
	chain from_task {{
		oifname "{prefix}*" ip saddr . ip daddr @networks accept
		ip daddr @pools counter drop
		ip saddr @inner goto refuse
		iifgroup {NO_LINK_LOCAL_GROUP} jump link_local
		accept
	}}
	chain to_task {{
		ct state established,related accept
		counter drop
	}}
	chain postrouting {{
		type nat hook postrouting priority srcnat; policy accept;
		oifname != "{prefix}*" oifname != "lo" ip saddr @pools ip daddr != @pools masquerade
	}}
"#
    )
}

/// Renders an idempotent transaction that adds the elements.
#[must_use]
pub(crate) fn render_add(names: &Names, elements: &NetState) -> String {
    element_commands(names, "add", elements)
}

/// Renders an idempotent transaction that removes the elements.
#[must_use]
pub(crate) fn render_remove(names: &Names, elements: &NetState) -> String {
    // `destroy element` would do this in one step, but needs Linux 6.3 and nft 1.0.7.
    element_commands(names, "add", elements) + &element_commands(names, "delete", elements)
}

/// Renders an idempotent transaction that removes the tables.
#[must_use]
pub(crate) fn render_teardown(names: &Names) -> String {
    // Release 0.10.0 creates the second table, which stays through an upgrade.
    let tables = [format!("inet {}", names.table), format!("ip {}_rollback", names.table)];
    tables.map(|table| format!("add table {table}\ndelete table {table}\n")).concat()
}

fn element_commands(names: &Names, verb: &str, change: &NetState) -> String {
    let mut text = String::new();
    let tasks: BTreeSet<Ipv4Addr> = change.sources.iter().map(|it| it.1).collect();
    let set_definitions = [
        ("sources", change.sources.iter().map(source).collect::<Vec<_>>()),
        ("tasks", tasks.iter().map(Ipv4Addr::to_string).collect()),
        ("networks", change.networks.iter().filter(is_joined).map(network).collect()),
        ("pools", change.networks.iter().map(cidr).collect()),
        ("inner", change.networks.iter().filter(is_internal).map(cidr).collect()),
    ];
    for (set, elements) in set_definitions {
        if !elements.is_empty() {
            let (table, elements) = (&names.table, elements.join(", "));
            writeln!(text, "{verb} element inet {table} {set} {{ {elements} }}")
                .expect("writing to a string does not fail");
        }
    }
    text
}

fn source((link, address): &(String, Ipv4Addr)) -> String {
    format!("\"{link}\" . {address}")
}

fn is_joined((_, reach): &&(Subnet, Connectivity)) -> bool {
    *reach != Connectivity::ExternalOnly
}

fn is_internal((_, reach): &&(Subnet, Connectivity)) -> bool {
    *reach == Connectivity::Internal
}

fn network(network: &(Subnet, Connectivity)) -> String {
    let cidr = cidr(network);
    format!("{cidr} . {cidr}")
}

fn cidr((subnet, _): &(Subnet, Connectivity)) -> String {
    format!("{}/{}", subnet.base, subnet.prefix)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use expect_test::{expect, expect_file};

    use super::*;

    fn subnet(c: u8, prefix: u8) -> Subnet {
        Subnet { base: Ipv4Addr::new(10, 210, c, 0), prefix }
    }

    fn names() -> Names {
        Names {
            link_prefix: "skabcd".to_owned(),
            gateway: Ipv4Addr::new(169, 254, 83, 1),
            mark: 0x5300_0001,
            udp_log_group: 4_711,
            syn_log_group: 4_712,
            ..Names::new(Path::new("/var/lib/skep"))
        }
    }

    fn one_task() -> NetState {
        NetState {
            sources: [("skabcd000000001".to_owned(), Ipv4Addr::new(10, 210, 1, 2))].into(),
            networks: [(subnet(1, 24), Connectivity::Full)].into(),
        }
    }

    #[test]
    fn renders_empty_table() {
        let text = render(&names(), &NetState::default());
        assert!(!text.contains("element"), "{text}");
    }

    #[test]
    fn renders_full_table() {
        let NetState { sources, mut networks } = one_task();
        networks.extend([
            (subnet(2, 24), Connectivity::ExternalOnly),
            (subnet(3, 24), Connectivity::Internal),
        ]);
        let state = NetState { sources, networks };
        expect_file!["../../../tests/data/net/table.nft"].assert_eq(&render(&names(), &state));
    }

    #[test]
    fn renders_add_and_remove_for_one_task() {
        expect![[r#"
            add element inet skep sources { "skabcd000000001" . 10.210.1.2 }
            add element inet skep tasks { 10.210.1.2 }
            add element inet skep networks { 10.210.1.0/24 . 10.210.1.0/24 }
            add element inet skep pools { 10.210.1.0/24 }
        "#]]
        .assert_eq(&render_add(&names(), &one_task()));
        expect![[r#"
            add element inet skep sources { "skabcd000000001" . 10.210.1.2 }
            add element inet skep tasks { 10.210.1.2 }
            add element inet skep networks { 10.210.1.0/24 . 10.210.1.0/24 }
            add element inet skep pools { 10.210.1.0/24 }
            delete element inet skep sources { "skabcd000000001" . 10.210.1.2 }
            delete element inet skep tasks { 10.210.1.2 }
            delete element inet skep networks { 10.210.1.0/24 . 10.210.1.0/24 }
            delete element inet skep pools { 10.210.1.0/24 }
        "#]]
        .assert_eq(&render_remove(&names(), &one_task()));
        assert_eq!(render_add(&names(), &NetState::default()), "");
    }
}
