//! Hands a shared network namespace to its owner's next task, and keeps the members in its tunnel.
//!
//! The owner needs the default route to reach its VPN server, and the members would use that route
//! whenever the tunnel is down. The kill switch is an nft rule in the namespace: only sockets of the
//! owner's cgroup may open a flow through the gateway to a host outside the task's networks. It is
//! installed before the namespace gets its interface, and needs no daemon afterwards.
//! `tunnel_routes` adds the private subnets that the owner routes past its tunnel.
//!
//! The rule spares established flows, because WireGuard's encrypted packets keep the socket of the
//! member that sent their content. A flow that loses its tunnel still has the tunnel's source
//! address, which the node drops. Pings are not spared, because a member's ping may have the same ID
//! as one of the owner.

use skep_base::id::TaskId;
use skep_model::network::Subnet;

use super::nft::Nft;
use super::{Net, NetError, Result, TaskNet, interfaces, sysctl};
use crate::netlink::Socket;

/// Marks the queries that the proxy sends from the namespace. The cgroup rule does not match a
/// socket whose cgroup is closer to the root than the owner's.
pub const RESOLVER_MARK: u32 = 53;

impl Net {
    /// Removes the interfaces and routing rules that the previous owner has left, on which a VPN
    /// client would fail, and sets the kill switch. `cgroup` is the owner's path below
    /// `/sys/fs/cgroup` with its depth in the hierarchy, or `None` for no kill switch.
    pub fn reset_shared(
        &self,
        net: &TaskNet,
        cgroup: Option<(&str, usize)>,
        allowed: &[Subnet],
    ) -> Result<()> {
        let task = net.task;
        self.in_namespace(task, &|| {
            let mut socket = Socket::open().map_err(NetError::Host)?;
            for link in socket.links().map_err(NetError::Host)? {
                // The kernel keeps `lo`, and fallback devices such as `sit0`.
                log_err!(debug, socket.delete_link(&link.name), "task {task} keeps {}", link.name);
            }
            socket.delete_custom_rules().map_err(|source| NetError::Task { task, source })?;
            self.nft
                .apply("set the kill switch", &self.render_kill_switch(net, cgroup, allowed))
                .map_err(NetError::Nft)
        })
    }

    /// Sets a validated sysctl, named without `net.`, in the task's namespace.
    pub fn set_sysctl(&self, task: TaskId, name: &str, value: &str) -> Result<()> {
        self.in_namespace(task, &|| {
            sysctl::set(&name.replace('.', "/"), value).map_err(NetError::Sysctl)
        })
    }

    /// Without a kill switch the previous owner's firewall stays, as the members' only protection.
    fn render_kill_switch(
        &self,
        net: &TaskNet,
        cgroup: Option<(&str, usize)>,
        allowed: &[Subnet],
    ) -> String {
        let Some((path, level)) = cgroup else {
            return "add table ip skep_kill_switch\ndelete table ip skep_kill_switch\n".to_owned();
        };
        let gateway = self.names.gateway;
        let local = format!("{{ {gateway}, {} }}", net.elements(|it| it.subnet.to_string()));
        // That table drops the packets for any other next hop.
        let gateways = interfaces::render_gateway_table(net, gateway);
        // While the tunnel is down, a member would otherwise send its queries to the router.
        let rule = |subnet| format!("\t\tip daddr {subnet} jump allowed\n");
        let allowed: String = allowed.iter().map(rule).collect();
        format!(
            r#"flush ruleset
{gateways}table ip skep_kill_switch {{
	counter blocked {{ }}
	chain routed {{ }}
	chain allowed {{
		meta l4proto {{ tcp, udp }} th dport 53 return
		accept
	}}
	chain output {{
		type filter hook output priority 200; policy accept;
		rt ip nexthop {local} meta mark {RESOLVER_MARK} counter reject
		meta l4proto != icmp ct state established,related accept
		icmp type != echo-request ct state established,related accept
		ip daddr {local} accept
{allowed}		jump routed
		rt ip nexthop {local} socket cgroupv2 level {level} != "{path}" counter name blocked reject
	}}
}}
"#
        )
    }
}

/// The transaction that replaces the subnets which the owner routes past its tunnel.
pub(super) fn render_routed(subnets: &[Subnet]) -> String {
    let chain = "ip skep_kill_switch routed";
    let rules = subnets.iter().map(|it| format!("add rule {chain} ip daddr {it} jump allowed\n"));
    rules.fold(format!("flush chain {chain}\n"), |text, rule| text + &rule)
}

/// Whether the kill switch in this thread's namespace has blocked a member. `None` without one, or
/// with that of release 0.7.0.
pub(super) fn has_blocked(nft: &Nft) -> Option<bool> {
    let counter = nft.list(&["counter", "ip", "skep_kill_switch", "blocked"]).ok()?;
    Some(!counter.split_once("packets ")?.1.starts_with('0'))
}
