//! What brain and thread know of the managers: where they are, who leads, and hints that nobody has proved.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use crate::base::id::NodeId;
use crate::base::time::Time;
use crate::model::node::NodeDescription;
use crate::model::peer::ManagerAddress;

/// Who does what, as far as is known.
#[derive(Clone, Debug, Default)]
pub(super) struct Book {
    /// Where the managers are; this node is not among them.
    pub(super) managers: BTreeMap<NodeId, String>,
    /// Who leads.
    pub(super) leader: Option<NodeId>,
    /// This node has a manager.
    pub(super) is_manager: bool,
    /// It leads and decides.
    pub(super) leads: bool,
    /// Raised when the session is to be begun anew.
    pub(super) renewals: u64,
    /// The session that there is is the last one.
    pub(super) parting: bool,
    /// `host:port` that others are told to reach this node at.
    pub(super) advertise: String,
    pub(super) hints: Hints,
    /// What the leader was told last of this machine.
    pub(super) told: Option<Arc<NodeDescription>>,
    /// Who has connected last and said nothing: it may be a manager that has moved and looks for this node.
    pub(super) knocked: Option<IpAddr>,
    /// Where managers have called from, also those that are none any more.
    pub(super) callers: BTreeMap<NodeId, IpAddr>,
    /// Who was a manager and calls still: until when it is not heard again.
    pub(super) former: BTreeMap<NodeId, Time>,
    /// The incoming Raft connections of each manager.
    pub(super) incoming: BTreeMap<NodeId, Incoming>,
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

/// What gossip says of managers; nobody has proved it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::daemon) struct Hints {
    /// Where they are, to be tried where they do not answer at the address that the store has.
    pub(in crate::daemon) addresses: BTreeMap<NodeId, SocketAddr>,
    /// Who says that it leads.
    pub(in crate::daemon) leader: Option<NodeId>,
}

impl Book {
    /// Whether a node is a manager by the last word of the leader: one that was demoted or removed has its
    /// certificate still.
    pub(super) fn is_known(&self, manager: NodeId) -> bool {
        self.managers.contains_key(&manager)
    }

    /// Somebody has connected and said nothing. Managers look for each other: to one of them, another one where
    /// it is known to be is no hint. (A worker may be behind on who is where.)
    pub(super) fn knock(&mut self, from: IpAddr) {
        let is_at = |address: &str| {
            let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
            host.trim_matches(['[', ']']).parse() == Ok(from)
        };
        if !self.is_manager || !self.managers.values().any(|address| is_at(address)) {
            self.knocked = Some(from);
        }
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
        let book = |leader: Option<u128>, hint: Option<u128>| Book {
            leader: leader.map(NodeId::new),
            hints: Hints { leader: hint.map(NodeId::new), ..Hints::default() },
            ..Book::default()
        };
        for (earlier, now, is_new) in [
            (book(Some(1), None), book(Some(2), None), true),
            (book(Some(1), None), book(None, None), false),
            (book(None, Some(1)), book(None, Some(2)), true),
            (book(None, Some(1)), book(None, None), false),
            (book(Some(2), Some(1)), book(Some(2), Some(2)), false),
        ] {
            assert_eq!(now.has_new_leader(&earlier), is_new, "{earlier:?} to {now:?}");
        }
    }

    #[test]
    fn a_manager_where_it_is_known_to_be_is_no_hint_for_another_one() {
        let mut book = Book { is_manager: true, ..Book::default() };
        for (node, address) in [(1, "10.0.0.1:2377"), (2, "[fd00::2]:2377")] {
            book.managers.insert(NodeId::new(node), address.to_owned());
        }
        for (from, noted) in [("10.0.0.1", false), ("fd00::2", false), ("10.0.0.9", true)] {
            let from = from.parse().unwrap();
            book.knock(from);
            assert_eq!(book.knocked == Some(from), noted, "{from}");
        }
        book.is_manager = false;
        book.knock("10.0.0.1".parse().unwrap());
        assert_eq!(book.knocked, "10.0.0.1".parse().ok());
    }
}
