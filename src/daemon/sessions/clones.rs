//! Detects hosts that share one node certificate because a disk was cloned after joining.
//!
//! A node that connects from a new address has usually just moved, and its old session is about to
//! time out, so the new session replaces it immediately. A clone is detected only when an earlier
//! address connects again. The host at the first address then keeps the session.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::base::id::NodeId;
use crate::base::time::{Span, Time};

/// How long a node's addresses are remembered after its last address conflict.
const REMEMBERED: Span = Span::from_secs(60);

/// Maximum number of addresses remembered per node.
const ADDRESSES_MAX: usize = 16;

/// The address history of nodes that changed address during a session.
#[derive(Debug, Default)]
pub(in crate::daemon) struct Copies(BTreeMap<NodeId, Seen>);

#[derive(Debug)]
struct Seen {
    /// The node's addresses, oldest first.
    at: Vec<IpAddr>,
    /// Whether an earlier address has connected again, which indicates a clone.
    several: bool,
    last: Time,
}

impl Copies {
    /// Records that a node with a session from `there` connects from `here`. Returns true if `here`
    /// is a clone.
    pub(in crate::daemon) fn finds(
        &mut self,
        now: Time,
        node: NodeId,
        there: IpAddr,
        here: IpAddr,
    ) -> bool {
        self.0.retain(|_, seen| now.since(seen.last) < REMEMBERED);
        if there == here {
            return false;
        }
        let new = || Seen { at: vec![there], several: false, last: now };
        let seen = self.0.entry(node).or_insert_with(new);
        seen.last = now;
        seen.several |= seen.at.contains(&here);
        if !seen.at.contains(&here) && seen.at.len() < ADDRESSES_MAX {
            seen.at.push(here);
        }
        seen.several && seen.at.first() != Some(&here)
    }
}

/// The error message for the user.
pub(in crate::daemon) fn text(node: NodeId, there: IpAddr, here: IpAddr) -> String {
    format!(
        "two machines are node {node}, at {there} and at {here}: the disk of one is a copy of the other's, and \
         both run its tasks. On the copy: skep leave --force, then join again"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_a_clone_only_when_an_old_address_returns() {
        let mut copies = Copies::default();
        let node = NodeId::new(1);
        let ip = |last: u8| IpAddr::from([10, 0, 0, last]);
        let mut finds = |secs: u64, there, here| {
            copies.finds(Time(0) + Span::from_secs(secs), node, ip(there), ip(here))
        };
        assert!(!finds(1, 1, 1), "the same machine again");
        assert!(!finds(2, 1, 2) && !finds(3, 2, 3), "it moves, and once more");
        // The host at address 3 has the session, and two clones connect.
        assert!(!finds(100, 3, 4) && !finds(100, 4, 5));
        assert!(!finds(101, 5, 3), "who was there first gets its session back");
        for secs in 102..110 {
            assert!(finds(secs, 3, 4) && finds(secs, 3, 5), "the others are told so");
        }
        assert!(finds(111, 3, 6), "and one that is new");
        // The history expires.
        assert!(!finds(200, 3, 4));
    }
}
