//! The directory shared by the event loop and the RPC thread: manager addresses, the
//! current leader and unverified hints.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use skep_base::id::NodeId;
use skep_base::time::Time;
use skep_model::cluster::Fence;
use skep_model::node::NodeDescription;
use skep_model::protocol::peer::ManagerAddress;

/// This node's current view of the managers.
#[derive(Clone, Debug, Default)]
pub(super) struct ManagerDirectory {
    /// The addresses of the other managers.
    pub(super) managers: BTreeMap<NodeId, String>,
    pub(super) leader: Option<NodeId>,
    /// The leader with which this node last opened a session.
    pub(super) session_leader: Option<NodeId>,
    /// Whether this node is a manager.
    pub(super) is_manager: bool,
    /// Whether this node is the leader.
    pub(super) is_leader: bool,
    /// Incremented to force a new session.
    pub(super) renewals: u64,
    /// No new session is to be opened after the current one.
    pub(super) shutting_down: bool,
    /// The `host:port` that this node advertises.
    pub(super) advertise: String,
    /// This worker's RPC address on its LAN, if the leader cannot connect to it.
    pub(super) outbound_only: Option<SocketAddr>,
    pub(super) hints: Hints,
    /// The highest fence that this node's worker has accepted.
    pub(super) fence: Fence,
    /// The node description last sent to the leader.
    pub(super) sent_description: Option<Arc<NodeDescription>>,
    /// The source of the last connection without a valid handshake. It may be a manager that has
    /// moved and is looking for this node.
    pub(super) announced_from: Option<IpAddr>,
    /// The addresses that the names by which this node has joined had in the last outage.
    pub(super) named: Vec<SocketAddr>,
    /// The source addresses of current and former managers.
    pub(super) callers: BTreeMap<NodeId, IpAddr>,
    /// Former managers that still connect, and until when each is ignored.
    pub(super) former: BTreeMap<NodeId, Time>,
    /// The incoming Raft connections of each manager.
    pub(super) incoming: BTreeMap<NodeId, Incoming>,
}

/// The manager that has accepted a session's connection, and the address at which it did. After a
/// restore it is not yet in the list of managers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SessionLeader {
    pub(crate) node: NodeId,
    pub(crate) address: SocketAddr,
}

/// Counts a manager's incoming Raft connections. They show when the outgoing one needs a redial.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Incoming {
    /// All connections. A new one shows that the manager is reachable.
    pub(super) opened: u64,
    /// Those that replaced a connection which the manager never closed, because it lost power or
    /// its link. The outgoing connection is then probably dead too. A redial closes the previous
    /// connection, so two managers do not make each other redial in a loop.
    pub(super) after_loss: u64,
    unclosed: bool,
}

impl Incoming {
    /// Records a new connection and returns its number.
    pub(super) fn open(&mut self) -> u64 {
        self.after_loss += u64::from(std::mem::replace(&mut self.unclosed, true));
        self.opened += 1;
        self.opened
    }

    /// Records that the manager closed the connection with this number.
    pub(super) const fn close(&mut self, number: u64) {
        self.unclosed &= number != self.opened;
    }
}

/// Unverified information about managers from gossip.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Hints {
    /// Fallback addresses, tried if a manager does not respond at its stored address.
    pub(crate) addresses: BTreeMap<NodeId, SocketAddr>,
    /// The node that claims to be the leader.
    pub(crate) leader: Option<NodeId>,
}

impl ManagerDirectory {
    /// Whether a node is in the leader's latest manager list. A certificate is not enough, since a
    /// demoted or removed manager still has one.
    pub(super) fn is_known(&self, manager: NodeId) -> bool {
        self.managers.contains_key(&manager)
    }

    /// Records a connection without a valid handshake as an address hint. A manager ignores those
    /// from known manager addresses, since managers also contact each other this way. A worker does
    /// not, since its list may be outdated.
    pub(super) fn record_announcement(&mut self, from: IpAddr) {
        let is_at = |address: &str| {
            let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
            host.trim_matches(['[', ']']).parse() == Ok(from)
        };
        if !self.is_manager || !self.managers.values().any(|address| is_at(address)) {
            self.announced_from = Some(from);
        }
    }

    /// Where a worker that knows no manager may find one: at the leader that gossip names, at the
    /// source of the last announcement, or at its join name. The last two have no known ID, so
    /// `local` stands in for it, and the dial falls back to any manager that answers there.
    pub(super) fn guess_manager(&self, local: NodeId, use_gossip: bool) -> Option<ManagerAddress> {
        let by_gossip = self.hints.leader.filter(|_| use_gossip);
        let by_gossip = by_gossip.and_then(|node| Some((node, *self.hints.addresses.get(&node)?)));
        let port = skep_model::address::port_of(&self.advertise);
        let announced = self.announced_from.map(|ip| (local, SocketAddr::new(ip, port)));
        let (node, address) =
            by_gossip.or(announced).or_else(|| Some((local, *self.named.first()?)))?;
        Some(ManagerAddress { node, address: address.to_string() })
    }

    /// Whether a node other than `node` is known to lead.
    pub(super) fn has_other_leader(&self, node: NodeId) -> bool {
        self.leader.is_some_and(|leader| leader != node)
    }

    /// Whether this node's manager or gossip names a new leader, compared with `earlier`.
    pub(super) fn has_new_leader(&self, earlier: &Self) -> bool {
        let is_new = |now: Option<NodeId>, before| now.is_some() && now != before;
        let by_gossip = self.leader.is_none() && is_new(self.hints.leader, earlier.hints.leader);
        is_new(self.leader, earlier.leader) || by_gossip
    }

    pub(super) fn incoming(&self, node: NodeId) -> Incoming {
        self.incoming.get(&node).copied().unwrap_or_default()
    }

    pub(super) fn leader(&self) -> Option<ManagerAddress> {
        let node = self.leader?;
        let address = self.managers.get(&node)?.clone();
        Some(ManagerAddress { node, address })
    }

    /// The leader, or on a worker the node that last was the leader.
    pub(super) fn last_leader(&self) -> Option<ManagerAddress> {
        let node = self.leader.or(self.session_leader)?;
        Some(ManagerAddress { node, address: self.managers.get(&node)?.clone() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_connection_that_was_never_closed_counts_as_lost() {
        let mut incoming = Incoming::default();
        let first = incoming.open();
        incoming.close(first);
        let second = incoming.open();
        assert_eq!((incoming.opened, incoming.after_loss), (2, 0));
        incoming.open();
        assert_eq!(incoming.after_loss, 1);
        incoming.close(second);
        incoming.open();
        assert_eq!(incoming.after_loss, 2, "the third was still open");
    }

    #[test]
    fn raft_outranks_gossip_on_whether_the_leader_is_new() {
        let directory = |leader: Option<u128>, hint: Option<u128>| ManagerDirectory {
            leader: leader.map(NodeId::new),
            hints: Hints { leader: hint.map(NodeId::new), ..Hints::default() },
            ..ManagerDirectory::default()
        };
        for (earlier, now, is_new) in [
            (directory(Some(1), None), directory(Some(2), None), true),
            (directory(Some(1), None), directory(None, None), false),
            (directory(None, Some(1)), directory(None, Some(2)), true),
            (directory(None, Some(1)), directory(None, None), false),
            (directory(Some(2), Some(1)), directory(Some(2), Some(2)), false),
        ] {
            assert_eq!(now.has_new_leader(&earlier), is_new, "{earlier:?} to {now:?}");
        }
    }

    #[test]
    fn manager_ignores_announcements_from_known_manager_addresses() {
        let mut directory = ManagerDirectory { is_manager: true, ..ManagerDirectory::default() };
        for (node, address) in [(1, "10.0.0.1:2377"), (2, "[fd00::2]:2377")] {
            directory.managers.insert(NodeId::new(node), address.to_owned());
        }
        for (from, recorded) in [("10.0.0.1", false), ("fd00::2", false), ("10.0.0.9", true)] {
            let from = from.parse().unwrap();
            directory.record_announcement(from);
            assert_eq!(directory.announced_from == Some(from), recorded, "{from}");
        }
        directory.is_manager = false;
        directory.record_announcement("10.0.0.1".parse().unwrap());
        assert_eq!(directory.announced_from, "10.0.0.1".parse().ok());
    }
}
