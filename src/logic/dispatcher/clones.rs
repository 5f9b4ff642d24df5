//! Detects hosts that share one node certificate because a disk was cloned after joining.
//!
//! A node that connects from a new address has usually just moved, and its old session is about to
//! time out, so the new session replaces it immediately. A clone is detected only when an earlier
//! address connects again. The host at the first address then keeps the session.

use std::net::IpAddr;

use skep_base::collections::BTreeMap;
use skep_base::id::NodeId;
use skep_base::time::{Span, Time};

/// How long a node's addresses are remembered after its last address conflict.
const HISTORY_TTL: Span = Span::from_secs(60);

/// Maximum number of addresses remembered per node.
const ADDRESSES_MAX: usize = 16;

/// The address history of nodes that changed address during a session.
#[derive(Debug, Default)]
pub(super) struct CloneDetector(BTreeMap<NodeId, AddressHistory>);

#[derive(Debug)]
struct AddressHistory {
    /// The node's addresses, oldest first.
    addresses: Vec<IpAddr>,
    /// Whether an earlier address has connected again, which indicates a clone.
    cloned: bool,
    last_conflict: Time,
}

impl CloneDetector {
    /// Records that a node with a session from `current` connects from `new`. Returns true if `new`
    /// is a clone.
    pub(super) fn is_clone(
        &mut self,
        now: Time,
        node: NodeId,
        current: IpAddr,
        new: IpAddr,
    ) -> bool {
        self.0.retain(|_, history| now.since(history.last_conflict) < HISTORY_TTL);
        if current == new {
            return false;
        }
        let empty =
            || AddressHistory { addresses: vec![current], cloned: false, last_conflict: now };
        let history = self.0.entry(node).or_insert_with(empty);
        history.last_conflict = now;
        history.cloned |= history.addresses.contains(&new);
        if !history.addresses.contains(&new) && history.addresses.len() < ADDRESSES_MAX {
            history.addresses.push(new);
        }
        history.cloned && history.addresses.first() != Some(&new)
    }
}

/// The error message for the user.
pub(super) fn error_message(node: NodeId, current: IpAddr, new: IpAddr) -> String {
    format!(
        "two machines are node {node}, at {current} and at {new}: the disk of one is a copy of the other's, and \
         both run its tasks. On the copy: skep leave --force, then join again"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_a_clone_only_when_an_old_address_returns() {
        let mut detector = CloneDetector::default();
        let node = NodeId::new(1);
        let ip = |last: u8| IpAddr::from([10, 0, 0, last]);
        let mut is_clone = |secs: u64, current, new| {
            detector.is_clone(Time(0) + Span::from_secs(secs), node, ip(current), ip(new))
        };
        assert!(!is_clone(1, 1, 1), "the same host reconnects");
        assert!(!is_clone(2, 1, 2) && !is_clone(3, 2, 3), "the host moves twice");
        // The host at address 3 has the session, and two clones connect.
        assert!(!is_clone(100, 3, 4) && !is_clone(100, 4, 5));
        assert!(!is_clone(101, 5, 3), "the first host gets its session back");
        for secs in 102..110 {
            assert!(is_clone(secs, 3, 4) && is_clone(secs, 3, 5), "the clones are refused");
        }
        assert!(is_clone(111, 3, 6), "a new clone is refused");
        // The history expires.
        assert!(!is_clone(200, 3, 4));
    }
}
