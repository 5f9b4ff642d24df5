//! Decides how a task's addresses appear in its namespace.
//!
//! Programs inspect their interfaces, so each network looks like a bridge: an address with the real
//! prefix, an on-link route and a gateway in the subnet. The node still routes every packet. The
//! task's end of a veth has no ARP, so it sends each frame to its own MAC address, which the host's
//! end shares. A DNAT rule in the namespace leads from a subnet's gateway to the node.
//!
//! The proxy reaches published ports at the task's first address, on `ingress` or the gateway bridge.
//! If another network gives outbound access, that address is hidden: it has only a local route.

use std::net::Ipv4Addr;

use skep_model::network::Connectivity;

use super::{RESOLVER_MARK, TaskAddress, TaskNet};

/// The name of a task's interface with this index.
pub(super) fn name(index: usize) -> String {
    format!("eth{index}")
}

impl TaskNet {
    /// The addresses that programs see. The resolver knows the task by the first one.
    #[must_use]
    pub fn visible(&self) -> Vec<TaskAddress> {
        let order = [Connectivity::Full, Connectivity::Internal, Connectivity::ExternalOnly];
        let with = |reach| self.addresses.iter().filter(move |it| it.reach == reach);
        let count = if self.hidden().is_some() { 2 } else { 3 };
        order.into_iter().take(count).flat_map(with).copied().collect()
    }

    pub(super) fn hidden(&self) -> Option<Ipv4Addr> {
        let first = self.addresses.first().filter(|it| it.reach == Connectivity::ExternalOnly)?;
        self.addresses.iter().any(|it| it.reach == Connectivity::Full).then_some(first.address)
    }

    /// The address for the default route, at which published connections arrive.
    pub(super) fn outbound(&self) -> TaskAddress {
        let full = self.addresses.iter().find(|it| it.reach == Connectivity::Full);
        *full.unwrap_or(&self.addresses[0])
    }

    /// The visible addresses of each interface.
    pub(super) fn interfaces(&self) -> Vec<Vec<TaskAddress>> {
        match self.has_link_per_network {
            true => self.visible().into_iter().map(|it| vec![it]).collect(),
            false => vec![self.visible()],
        }
    }

    /// The elements of an nft set, one for each visible address.
    pub(super) fn elements(&self, element: fn(&TaskAddress) -> String) -> String {
        self.visible().iter().map(element).collect::<Vec<_>>().join(", ")
    }
}

/// The table that makes the `node` respond at the gateway of each subnet.
///
/// It also drops packets for any other next hop. Without ARP the node would forward them itself, so
/// a route through a VPN container would bypass that container.
///
/// A task with only internal networks may have a default route for its clients. The table drops the
/// resolver's queries on that route, so that they fail at once instead of timing out.
pub(super) fn render_gateway_table(task: &TaskNet, node: Ipv4Addr) -> String {
    let gateways = task.elements(|it| it.gateway.to_string());
    let subnets = task.elements(|it| it.subnet.to_string());
    let links = (0..task.interfaces().len()).map(name).collect::<Vec<_>>().join(", ");
    // The node ignores internal addresses, so a task with outbound access calls it from that address.
    let source = task.outbound().address;
    let internal = task.addresses.iter().filter(|it| it.reach == Connectivity::Internal);
    let rule = |TaskAddress { address, gateway, .. }: &TaskAddress| {
        format!("\t\tip saddr {address} ct original ip daddr {gateway} snat to {source}\n")
    };
    let from_internal: String = internal.map(rule).collect();
    let forwarded_queries = match task.outbound().reach {
        Connectivity::Internal => {
            format!("\t\toifname {{ {links} }} meta mark {RESOLVER_MARK} meta l4proto udp drop\n")
        }
        Connectivity::Full | Connectivity::ExternalOnly => String::new(),
    };
    format!(
        "add table ip skep_gateway
flush table ip skep_gateway
table ip skep_gateway {{
	chain output {{
		type nat hook output priority -90; policy accept;
		ip daddr {{ {gateways} }} dnat to {node}
	}}
	chain prerouting {{
		type nat hook prerouting priority -90; policy accept;
		ip daddr {{ {gateways} }} dnat to {node}
	}}
	chain from_internal {{
		type nat hook postrouting priority 110; policy accept;
{from_internal}	}}
	chain postrouting {{
		type filter hook postrouting priority 0; policy accept;
		ip daddr {{ {subnets}, 224.0.0.0/4, 255.255.255.255 }} accept
		oifname {{ {links} }} rt ip nexthop != {{ {node}, {gateways} }} drop
{forwarded_queries}	}}
}}
"
    )
}

#[cfg(test)]
mod tests {
    use skep_base::id::TaskId;

    use super::*;

    #[test]
    fn first_network_with_outbound_access_replaces_the_ingress_address() {
        use Connectivity::{ExternalOnly as Ingress, Full, Internal};
        let cases: [(&[Connectivity], &[u8], u8); 5] = [
            (&[Ingress], &[0], 0),
            (&[Ingress, Full, Full], &[1, 2], 1),
            (&[Ingress, Internal, Full], &[2, 1], 2),
            (&[Ingress, Internal], &[1, 0], 0),
            (&[Internal, Internal], &[0, 1], 0),
        ];
        for (networks, visible, outbound) in cases {
            let addresses = (0..).zip(networks).map(|(n, it)| TaskAddress::example(n, *it));
            let task = TaskNet::new(TaskId::new(1), addresses.collect());
            let index = |it: &TaskAddress| it.address.octets()[2];
            assert_eq!(task.visible().iter().map(index).collect::<Vec<_>>(), visible);
            assert_eq!(index(&task.outbound()), outbound, "{networks:?}");
        }
    }
}
