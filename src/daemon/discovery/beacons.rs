//! Decides when to broadcast a beacon (`host/gossip/beacon.rs`), so that nodes on one LAN find each
//! other after all their addresses have changed.
//!
//! A node sends beacons for as long as it has no leader. A node with a leader sends none, except
//! that the leader looks for missing nodes just after gossip has started. It then stops, because
//! they may be off permanently, and they send their own beacons when they return.

use skep_base::time::{Span, Time};

/// Delay before the first beacon. Elections and reconnects normally finish sooner.
const INITIAL_DELAY: Span = Span::from_secs(3);

/// The interval between beacons doubles from the minimum to the maximum.
const INTERVAL_MIN: Span = Span::from_secs(2);
const INTERVAL_MAX: Span = Span::from_secs(30);

/// How long after the start of gossip the leader looks for missing nodes.
const STARTUP_PERIOD: Span = Span::from_secs(30);

/// A node's relation to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaderContact {
    IsLeader,
    /// The node has a session with the leader.
    Connected,
    Disconnected,
}

/// The schedule of the beacons.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct BeaconSchedule {
    next_at: Option<Time>,
    interval: Span,
    startup_until: Option<Time>,
}

impl BeaconSchedule {
    /// The schedule after gossip has started.
    pub(super) fn starting_at(now: Time) -> Self {
        Self { startup_until: Some(now + STARTUP_PERIOD), ..Self::default() }
    }

    pub(super) const fn deadline(&self) -> Option<Time> {
        self.next_at
    }

    /// Returns whether to send a beacon now.
    pub(super) fn poll(
        &mut self,
        now: Time,
        contact: LeaderContact,
        has_missing_nodes: impl FnOnce() -> bool,
    ) -> bool {
        let is_searching = match contact {
            LeaderContact::IsLeader => {
                self.startup_until.is_some_and(|until| now < until) && has_missing_nodes()
            }
            LeaderContact::Connected => false,
            LeaderContact::Disconnected => true,
        };
        match self.next_at {
            _ if !is_searching => (self.next_at, self.startup_until) = (None, None),
            None => (self.next_at, self.interval) = (Some(now + INITIAL_DELAY), INTERVAL_MIN),
            Some(at) if at <= now => {
                self.next_at = Some(now + self.interval);
                self.interval = Span(self.interval.0.saturating_mul(2)).min(INTERVAL_MAX);
                return true;
            }
            Some(_) => {}
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::LeaderContact::{Connected, Disconnected, IsLeader};
    use super::*;

    /// The seconds at which a node sends beacons in its first 100 seconds, and whether it then has
    /// a timer.
    fn run(state: impl Fn(u64) -> (LeaderContact, bool)) -> (Vec<u64>, bool) {
        let mut schedule = BeaconSchedule::starting_at(Time(0));
        let sent = (0..100).filter(|second| {
            let (contact, has_missing_nodes) = state(*second);
            schedule.poll(Time(0) + Span::from_secs(*second), contact, || has_missing_nodes)
        });
        (sent.collect(), schedule.deadline().is_some())
    }

    #[test]
    fn node_without_a_leader_backs_off_and_keeps_sending() {
        assert_eq!(run(|_| (Disconnected, false)), (vec![3, 5, 9, 17, 33, 63, 93], true));
        let contact = |second| if (40..90).contains(&second) { Connected } else { Disconnected };
        assert_eq!(run(|it| (contact(it), false)).0, [3, 5, 9, 17, 33, 93, 95, 99]);
    }

    #[test]
    fn healthy_node_sends_nothing_and_has_no_timer() {
        assert_eq!(run(|_| (IsLeader, false)), (vec![], false));
        let contact = |second| if second % 10 < 2 { Disconnected } else { Connected };
        assert_eq!(run(|it| (contact(it), true)), (vec![], false));
    }

    #[test]
    fn leader_looks_for_missing_nodes_only_at_startup() {
        assert_eq!(run(|_| (IsLeader, true)), (vec![3, 5, 9, 17], false));
        assert_eq!(run(|second| (IsLeader, second > 5)), (vec![], false));
    }
}
