//! Chooses the peer addresses that a worker persists, so that it finds gossip after a restart.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use skep_base::id::NodeId;
use skep_host::gossip::Member;

/// Maximum number of persisted peer addresses. Any one peer is enough to find the others.
const PEERS_MAX: usize = 16;

/// Adds the live members to `peers`. If they do not fit, evicts the peers that are not members.
///
/// Every worker runs this at each membership change, so its cost must be linear in the members.
pub(super) fn updated(
    mut peers: BTreeMap<NodeId, SocketAddr>,
    members: &[Member],
) -> BTreeMap<NodeId, SocketAddr> {
    let members: BTreeMap<NodeId, &Member> =
        members.iter().filter_map(|it| Some((it.node.parse().ok()?, it))).collect();
    let alive = || members.iter().filter(|(_, member)| member.alive);
    if peers.len() + alive().filter(|(node, _)| !peers.contains_key(*node)).count() > PEERS_MAX {
        peers.retain(|node, _| members.contains_key(node));
    }
    for (node, member) in alive() {
        if peers.len() < PEERS_MAX || peers.contains_key(node) {
            peers.insert(*node, member.address);
        }
    }
    peers
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    fn address(port: u16) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, 1], port))
    }

    fn peers(ids: impl Iterator<Item = u128>, port: u16) -> BTreeMap<NodeId, SocketAddr> {
        ids.map(|id| (NodeId::new(id), address(port))).collect()
    }

    fn members(ids: Range<u128>, alive: bool) -> Vec<Member> {
        let member = |id| Member {
            node: NodeId::new(id).to_string(),
            address: address(2),
            alive,
            last_seen: None,
            values: BTreeMap::new(),
            generation: 1,
        };
        ids.map(member).collect()
    }

    #[test]
    fn former_members_are_evicted_only_to_make_room() {
        let keys = |known, members: &[Member]| -> Vec<u128> {
            updated(peers(known, 1), members).into_keys().map(|node| node.0.0).collect()
        };
        assert_eq!(keys(0..15, &members(20..21, true)), Vec::from_iter((0..15).chain(20..21)));
        assert_eq!(keys(0..16, &members(20..21, true)), [20]);
        assert_eq!(keys(0..16, &members(20..21, false)), Vec::from_iter(0..16));
        let mixed = [members(0..1, false), members(20..22, true)].concat();
        assert_eq!(keys(0..16, &mixed), [0, 20, 21]);
    }

    #[test]
    fn full_list_keeps_its_members_and_updates_their_addresses() {
        assert_eq!(updated(peers(50..66, 1), &members(0..100, true)), peers(50..66, 2));
    }
}
