//! The mesh record of the floating IP, and the route that a node derives from it.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use skep_base::id::NodeId;
use skep_model::floating_ip::FloatingIp;
use skep_model::node::Availability;
use skep_model::protocol::route::FloatingIpRoute;

use super::InterfaceAddresses;
use crate::store::Store;

/// What the leader sends to every node while the cluster has a floating IP.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FloatingIpRecord {
    pub setting: FloatingIp,
    /// The nodes with availability `drain`.
    pub drained: Vec<NodeId>,
}

impl FloatingIpRecord {
    pub(crate) fn from_store(store: &Store) -> Option<Self> {
        let setting = store.cluster()?.floating_ip?;
        let drained = store.nodes().filter(|node| node.spec.availability == Availability::Drain);
        Some(Self { setting, drained: drained.map(|node| node.id).collect() })
    }

    /// The route of `node`, and its interfaces with the floating IP added to the one on the subnet.
    /// A standby thus listens on the address before it takes over. `None` off the subnet.
    pub(crate) fn route(
        &self,
        node: NodeId,
        connected: bool,
        interfaces: &InterfaceAddresses,
    ) -> Option<(FloatingIpRoute, InterfaceAddresses)> {
        let FloatingIp { address, subnet } = self.setting;
        let is_on_subnet = |ip: &IpAddr| matches!(ip, IpAddr::V4(ip) if subnet.contains(*ip));
        let (mut interfaces, mut found) = (interfaces.clone(), false);
        for addresses in interfaces.values_mut().filter(|it| it.iter().any(is_on_subnet)) {
            found = true;
            if !addresses.contains(&address.into()) {
                addresses.push(address.into());
            }
        }
        let drained = self.drained.contains(&node);
        found.then_some((FloatingIpRoute { address, drained, connected }, interfaces))
    }
}
