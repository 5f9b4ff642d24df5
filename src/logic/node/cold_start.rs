//! Detects a cold start of the cluster, after which its leader waits for late nodes
//! ([`crate::failover`]).
//!
//! A manager takes it for a cold start when it finds a leader after its own start, or after a long
//! time without one. Every manager keeps track, because the first leader may not last.

use std::collections::BTreeMap;

use skep_base::id::NodeId;
use skep_base::time::{Span, Time};
use skep_model::node::NodeState;

use crate::failover::RETURN_TIMEOUT;

/// An election takes less than this. A longer time without a leader is an outage of the cluster.
const OUTAGE_AFTER: Span = Span::from_secs(10);

#[derive(Clone, Copy, Debug)]
enum Leader {
    /// This manager has found none since it started.
    NotFound,
    Known,
    LostAt(Time),
}

#[derive(Debug)]
pub(super) struct ColdStart {
    leader: Leader,
    /// The end of the wait after the last cold start.
    until: Time,
    /// A leader has sent the nodes' states since then.
    has_states: bool,
}

impl ColdStart {
    /// For a manager whose daemon has just started.
    pub(super) const fn new() -> Self {
        Self { leader: Leader::NotFound, until: Time(0), has_states: false }
    }

    /// For a manager that the user has just promoted, or has made the only one.
    pub(super) const fn none() -> Self {
        Self { leader: Leader::Known, ..Self::new() }
    }

    /// Records whether this manager knows a leader, and whether that one has sent node states.
    pub(super) fn observe(&mut self, now: Time, has_leader: bool, has_states: bool) {
        let is_outage = match self.leader {
            Leader::NotFound => true,
            Leader::Known => false,
            Leader::LostAt(at) => now.since(at) > OUTAGE_AFTER,
        };
        if has_leader {
            if is_outage {
                (self.until, self.has_states) = (now + RETURN_TIMEOUT, false);
            }
            self.leader = Leader::Known;
            self.has_states |= has_states;
        } else if matches!(self.leader, Leader::Known) {
            self.leader = Leader::LostAt(now);
        }
    }

    /// Those of `nodes` that a new leader waits for, and until when. `states` are from the previous
    /// leader.
    pub(super) fn late_nodes(
        &self,
        now: Time,
        nodes: impl Iterator<Item = NodeId>,
        states: &BTreeMap<NodeId, NodeState>,
    ) -> (Vec<NodeId>, Time) {
        let is_back =
            |node: &NodeId| self.has_states && states.get(node) == Some(&NodeState::Ready);
        (nodes.filter(|node| now < self.until && !is_back(node)).collect(), self.until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_late_only_after_a_start_or_a_long_outage() {
        let at = |secs| Time(0) + Span::from_secs(secs);
        let [ready, down] = [1, 2].map(NodeId::new);
        let states = [(ready, NodeState::Ready), (down, NodeState::Down)].into();
        let mut cold_start = ColdStart::new();
        // Each row continues the previous one.
        for (secs, has_leader, has_states, late, until) in [
            (0, false, false, &[][..], 0),
            (5, true, false, &[ready, down], 125),
            (6, true, true, &[down], 125),
            (20, false, false, &[down], 125),
            (21, true, false, &[down], 125),
            (125, true, true, &[], 125),
            (200, false, false, &[], 125),
            (210, true, false, &[], 125),
            (300, false, false, &[], 125),
            (340, true, false, &[ready, down], 460),
        ] {
            cold_start.observe(at(secs), has_leader, has_states);
            let actual = cold_start.late_nodes(at(secs), [ready, down].into_iter(), &states);
            assert_eq!(actual, (late.to_vec(), at(until)), "at {secs} s");
        }
    }
}
