//! Chooses the paths to and from outbound-only workers, such as those behind NAT.
//!
//! Such a worker keeps a connection to each manager's proxy, which relays for the other nodes. Two
//! nodes behind one router try their LAN first, so that their traffic does not cross the WAN.
//!
//! Relaying continues while the daemons restart, but needs a manager's host to be up.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};
use skep_base::id::NodeId;
use skep_model::protocol::route::{MeteredWorkers, OutboundOnlyPeer, RelayRole, RelayRoute};
use skep_model::protocol::tunnel;

use super::{MeshRecord, MeshRecords, RecordKey};

/// How other nodes connect to a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeAccess {
    /// At its address. All nodes have this value while no worker is outbound-only.
    #[default]
    Direct,
    /// At its address. It is a manager and relays for other nodes.
    Relay,
    /// Through a relay, or at this RPC address from its own LAN.
    OutboundOnly(SocketAddr),
}

/// The ways in which an RPC can reach a node, if a relay may be needed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RpcPaths {
    /// The address at which a direct connection may succeed. It is tried first.
    pub direct: Option<String>,
    /// The relays and the addresses of their proxies, in the order in which to try them.
    pub relays: Vec<(NodeId, SocketAddr)>,
}

#[derive(Clone, Copy)]
struct NodeRecord {
    node: NodeId,
    address: IpAddr,
    access: NodeAccess,
}

impl NodeRecord {
    const fn new(record: &MeshRecord) -> Option<Self> {
        match *record {
            MeshRecord::Node { node, address, access, .. } => Some(Self { node, address, access }),
            MeshRecord::Service { .. } | MeshRecord::Task { .. } | MeshRecord::FloatingIp(_) => {
                None
            }
        }
    }

    fn find(records: &MeshRecords, node: NodeId) -> Option<Self> {
        records.get(RecordKey::Node(node)).and_then(Self::new)
    }

    /// The LAN address of the outbound-only `peer`, if this node may be on the same LAN: both have
    /// the same public address, or the peer advertises its LAN address and so hides its router's.
    fn lan_address_of(self, peer: Self) -> Option<SocketAddr> {
        let NodeAccess::OutboundOnly(lan) = peer.access else { return None };
        let hides_router = peer.address == lan.ip() && self.access != NodeAccess::Relay;
        (peer.address == self.address || hides_router).then_some(lan)
    }
}

fn other_nodes(records: &MeshRecords, local: NodeId) -> impl Iterator<Item = NodeRecord> {
    records.nodes().filter_map(NodeRecord::new).filter(move |it| it.node != local)
}

/// The relay route of the node `local`. `None` while no worker is outbound-only.
pub(super) fn route(local: NodeId, records: &MeshRecords) -> Option<RelayRoute> {
    let own = NodeRecord::find(records, local).filter(|_| records.has_outbound_only_node())?;
    let role = match own.access {
        NodeAccess::Direct => RelayRole::Reachable,
        NodeAccess::Relay => RelayRole::Relay,
        NodeAccess::OutboundOnly(rpc_address) => RelayRole::OutboundOnly { rpc_address },
    };
    let metered = MeteredWorkers { own: records.ping_interval(local), peers: Vec::new() };
    let mut route = RelayRoute { role, relays: Vec::new(), outbound_only: Vec::new(), metered };
    for peer in other_nodes(records, local) {
        match peer.access {
            NodeAccess::Direct => {}
            NodeAccess::Relay => route.relays.push(peer.node),
            NodeAccess::OutboundOnly(_) => {
                let lan_address = own.lan_address_of(peer).map(|lan| lan.ip());
                route.outbound_only.push(OutboundOnlyPeer { node: peer.node, lan_address });
                let interval = records.ping_interval(peer.node);
                route.metered.peers.extend(interval.map(|interval| (peer.node, interval)));
            }
        }
    }
    Some(route)
}

/// The paths from `local` to `node`, whose best known address is `address`. `None` if a direct
/// connection is the only one.
///
/// `listen_ip` is the address of this node's cluster ports, unless they are open on all.
pub fn rpc_paths(
    local: NodeId,
    listen_ip: Option<IpAddr>,
    (node, address): (NodeId, String),
    records: &MeshRecords,
) -> Option<RpcPaths> {
    let (own, peer) = (NodeRecord::find(records, local)?, NodeRecord::find(records, node)?);
    let direct = match (own.access, peer.access) {
        (_, NodeAccess::OutboundOnly(_)) => own.lan_address_of(peer).map(|lan| lan.to_string()),
        // The router in front of a manager may forward only the manager's ports.
        (NodeAccess::OutboundOnly(_), NodeAccess::Direct) => Some(address),
        (_, NodeAccess::Direct | NodeAccess::Relay) => return None,
    };
    let own_ip = listen_ip.unwrap_or(Ipv4Addr::LOCALHOST.into());
    let own_proxy = (own.access == NodeAccess::Relay).then_some((local, own_ip));
    let others = other_nodes(records, local).filter(|it| it.access == NodeAccess::Relay);
    let relays = own_proxy.into_iter().chain(others.map(|it| (it.node, it.address)));
    let relays = relays.map(|(node, ip)| (node, SocketAddr::new(ip, tunnel::PORT))).collect();
    Some(RpcPaths { direct, relays })
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use expect_test::{expect, expect_file};
    use skep_base::hex;

    use super::*;
    use crate::manager::wire;

    /// Two managers, a reachable worker, two workers behind one router, one behind another, and one
    /// that advertises its LAN address.
    fn records() -> MeshRecords {
        let lan = |last: u8| NodeAccess::OutboundOnly(([192, 168, 1, last], 2377).into());
        let mut records = MeshRecords::default();
        for (id, address, access) in [
            (1, [10, 0, 0, 1], NodeAccess::Relay),
            (2, [10, 0, 0, 2], NodeAccess::Relay),
            (3, [10, 0, 0, 3], NodeAccess::Direct),
            (4, [10, 8, 0, 1], lan(4)),
            (5, [10, 8, 0, 1], lan(5)),
            (6, [10, 8, 0, 2], lan(4)),
            (7, [192, 168, 1, 7], lan(7)),
        ] {
            let (node, address) = (NodeId::new(id), address.into());
            records.set(
                RecordKey::Node(node),
                Some(MeshRecord::Node { node, address, access, ping_interval: None }),
            );
        }
        records
    }

    #[test]
    fn a_call_is_relayed_only_if_one_end_is_outbound_only() {
        let mut text = String::new();
        for (from, to) in [(1, 3), (4, 1), (2, 4), (3, 4), (4, 3), (4, 5), (4, 6), (4, 7), (1, 7)] {
            let to_node = (NodeId::new(to), "known".to_owned());
            let paths = rpc_paths(NodeId::new(from), None, to_node, &records()).map(|paths| {
                (paths.direct, paths.relays.iter().map(|(_, at)| *at).collect::<Vec<_>>())
            });
            writeln!(text, "{from} to {to}: {paths:?}").unwrap();
        }
        expect![[r#"
            1 to 3: None
            4 to 1: None
            2 to 4: Some((None, [127.0.0.1:7947, 10.0.0.1:7947]))
            3 to 4: Some((None, [10.0.0.1:7947, 10.0.0.2:7947]))
            4 to 3: Some((Some("known"), [10.0.0.1:7947, 10.0.0.2:7947]))
            4 to 5: Some((Some("192.168.1.5:2377"), [10.0.0.1:7947, 10.0.0.2:7947]))
            4 to 6: Some((None, [10.0.0.1:7947, 10.0.0.2:7947]))
            4 to 7: Some((Some("192.168.1.7:2377"), [10.0.0.1:7947, 10.0.0.2:7947]))
            1 to 7: Some((None, [127.0.0.1:7947, 10.0.0.2:7947]))
        "#]]
        .assert_eq(&text);
    }

    #[test]
    fn the_route_exists_only_while_a_worker_is_outbound_only() {
        let mut records = records();
        let peer = |id, lan: Option<u8>| OutboundOnlyPeer {
            node: NodeId::new(id),
            lan_address: lan.map(|last| [192, 168, 1, last].into()),
        };
        let expected = RelayRoute {
            role: RelayRole::OutboundOnly { rpc_address: ([192, 168, 1, 4], 2377).into() },
            relays: vec![NodeId::new(1), NodeId::new(2)],
            outbound_only: vec![peer(5, Some(5)), peer(6, None), peer(7, Some(7))],
            metered: MeteredWorkers::default(),
        };
        assert_eq!(route(NodeId::new(4), &records), Some(expected));
        for id in 4..=7 {
            records.set(RecordKey::Node(NodeId::new(id)), None);
        }
        assert_eq!(route(NodeId::new(1), &records), None);
    }

    #[test]
    fn the_access_of_nodes_has_golden_bytes_and_is_left_out_for_older_nodes() {
        let update = records().full_update();
        let bytes = wire::encode_mesh(&update, 6).unwrap();
        let hex = hex::encode(&bytes);
        expect_file!["../../../tests/data/wire/node-access-level-6.txt"]
            .assert_eq(&format!("{hex}\n"));
        assert_eq!(wire::decode_mesh(&bytes).unwrap(), update);
        let mut older = MeshRecords::default();
        older.apply(wire::decode_mesh(&wire::encode_mesh(&update, 5).unwrap()).unwrap());
        assert_eq!((older.nodes().count(), older.has_outbound_only_node()), (7, false));
    }
}
