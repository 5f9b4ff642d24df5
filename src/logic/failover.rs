//! Decides when the tasks of a node that is down are replaced.
//!
//! Routing to such a node stops at once. Its tasks are replaced after the configured delay, or after
//! the node's backoff if that is longer. A node has a backoff once it has returned from a short
//! outage without restarting: its containers kept running, so replacing them was unnecessary.
//!
//! A node is *late* if it has been missing since a cold start of the cluster, or since the leader's
//! own link failed. Its silence then says little about it, so its tasks wait for up to
//! [`RETURN_TIMEOUT`].
//!
//! Only the leader keeps this state, in memory. A new leader treats every failure as the first.

use std::collections::BTreeMap;

use skep_base::id::NodeId;
use skep_base::time::{Span, Time};

/// How long a missing node keeps its claim to its tasks. It covers the reboot of a router, and the
/// difference between the boot times of boards.
pub(crate) const RETURN_TIMEOUT: Span = Span::from_secs(120);

/// The backoff after a node's first short outage.
pub(crate) const BACKOFF_MIN: Span = Span::from_secs(10);

/// The longest backoff. A longer outage is a real failure and does not affect the backoff.
pub(crate) const BACKOFF_MAX: Span = Span::from_secs(120);

/// A node loses its backoff after this long without a short outage.
pub(crate) const BACKOFF_RESET: Span = Span::from_secs(3_600);

/// The current outages and the backoff of each node.
#[derive(Debug, Default)]
pub(crate) struct Failover {
    /// The configured delay.
    delay: Span,
    outages: BTreeMap<NodeId, Outage>,
    backoffs: BTreeMap<NodeId, Backoff>,
    /// Until when each late node is awaited.
    late: BTreeMap<NodeId, Time>,
}

/// Lasts from the time a node is first down until it is ready again.
#[derive(Clone, Copy, Debug)]
struct Outage {
    since: Time,
    /// False while the host responds but the node has no session yet.
    down: bool,
    /// The delay is over, or was skipped.
    evicted: bool,
    /// The node shut down or restarted, so an unreliable link was not the cause.
    stopped: bool,
}

#[derive(Clone, Copy, Debug)]
struct Backoff {
    delay: Span,
    expires: Time,
}

impl Failover {
    /// Sets the configured delay. It also applies to current outages.
    pub(crate) const fn set_delay(&mut self, delay: Span) {
        self.delay = delay;
    }

    /// Records that a node is down.
    pub(crate) fn down(&mut self, now: Time, node: NodeId) {
        let new = Outage { since: now, down: true, evicted: false, stopped: false };
        self.outages.entry(node).or_insert(new).down = true;
    }

    /// Evicts a late node no earlier than `until`, unless it has been ready in between.
    pub(crate) fn wait_for(&mut self, node: NodeId, until: Time) {
        self.late.insert(node, until);
    }

    /// Records that a node announced its shutdown. Its containers stop, so no delay applies.
    pub(crate) fn shut_down(&mut self, now: Time, node: NodeId) {
        self.outages.insert(node, Outage { since: now, down: true, evicted: true, stopped: true });
    }

    /// Records that a node's daemon restarted. Its current outage does not affect the backoff.
    pub(crate) fn restarted(&mut self, node: NodeId) {
        if let Some(outage) = self.outages.get_mut(&node) {
            outage.stopped = true;
        }
    }

    /// Records that a node's state is unknown. If it goes down again, the same outage continues.
    pub(crate) fn unknown(&mut self, node: NodeId) {
        if let Some(outage) = self.outages.get_mut(&node) {
            outage.down = false;
        }
    }

    /// Records that a node is ready, which ends its outage.
    pub(crate) fn ready(&mut self, now: Time, node: NodeId) {
        let was_late = self.late.remove(&node).is_some();
        let Some(outage) = self.outages.remove(&node) else { return };
        let length = now.since(outage.since);
        if outage.stopped || was_late || length > BACKOFF_MAX {
            return;
        }
        let needed = (length + length).clamp(BACKOFF_MIN, BACKOFF_MAX);
        let delay = needed.max(self.backoff(node, outage.since));
        self.backoffs.insert(node, Backoff { delay, expires: now + BACKOFF_RESET });
    }

    /// Forgets the nodes for which `exists` is false.
    pub(crate) fn retain(&mut self, exists: impl Fn(NodeId) -> bool) {
        self.outages.retain(|node, _| exists(*node));
        self.backoffs.retain(|node, _| exists(*node));
        self.late.retain(|node, _| exists(*node));
    }

    /// Whether a node is down, even if its tasks are not replaced yet.
    #[must_use]
    pub(crate) fn is_down(&self, node: NodeId) -> bool {
        self.outages.get(&node).is_some_and(|outage| outage.down)
    }

    /// When the outage of a node that is down began.
    #[must_use]
    pub(crate) fn down_since(&self, node: NodeId) -> Option<Time> {
        self.outages.get(&node).filter(|outage| outage.down).map(|outage| outage.since)
    }

    /// Whether a node is down and its tasks are to be replaced.
    #[must_use]
    pub(crate) fn is_evicted(&self, node: NodeId) -> bool {
        self.outages.get(&node).is_some_and(|outage| outage.down && outage.evicted)
    }

    /// When the tasks of a node that is down will be replaced. `None` if they are not waiting.
    #[must_use]
    pub(crate) fn eviction_time(&self, node: NodeId) -> Option<Time> {
        let outage = self.outages.get(&node).filter(|outage| outage.down && !outage.evicted)?;
        let due = outage.since + self.delay.max(self.backoff(node, outage.since));
        Some(self.late.get(&node).map_or(due, |until| due.max(*until)))
    }

    /// When to call [`Failover::evict_due`].
    #[must_use]
    pub(crate) fn deadline(&self) -> Option<Time> {
        self.outages.keys().filter_map(|node| self.eviction_time(*node)).min()
    }

    /// Marks the nodes whose delay is over as evicted, and returns them.
    pub(crate) fn evict_due(&mut self, now: Time) -> Vec<NodeId> {
        let is_due = |node: &NodeId| self.eviction_time(*node).is_some_and(|at| at <= now);
        let due: Vec<NodeId> = self.outages.keys().copied().filter(is_due).collect();
        for node in &due {
            self.outages.entry(*node).and_modify(|outage| outage.evicted = true);
        }
        due
    }

    fn backoff(&self, node: NodeId, at: Time) -> Span {
        let backoff = self.backoffs.get(&node).filter(|backoff| at < backoff.expires);
        backoff.map_or(Span::ZERO, |backoff| backoff.delay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId::new(1);

    fn at(secs: u64) -> Time {
        Time(0) + Span::from_secs(secs)
    }

    /// Runs one outage and returns the delay that applied to it, in seconds.
    fn outage(failover: &mut Failover, from: u64, secs: u64) -> u64 {
        failover.down(at(from), NODE);
        let delay = failover.deadline().unwrap().since(at(from));
        let evicted = failover.evict_due(at(from + secs));
        assert_eq!(evicted == [NODE], delay <= Span::from_secs(secs));
        failover.ready(at(from + secs), NODE);
        assert_eq!(failover.deadline(), None);
        delay.as_std().as_secs()
    }

    #[test]
    fn only_the_first_of_ten_short_drops_evicts() {
        for period in [3, 60, 3_000] {
            let mut failover = Failover::default();
            let delays: Vec<u64> = (0..10).map(|n| outage(&mut failover, n * period, 2)).collect();
            assert_eq!(delays, [0, 10, 10, 10, 10, 10, 10, 10, 10, 10], "every {period} s");
            failover.down(at(10 * period), NodeId::new(2));
            assert_eq!(failover.deadline(), Some(at(10 * period)), "other nodes are unaffected");
        }
    }

    #[test]
    fn the_backoff_is_twice_the_longest_outage_and_expires() {
        let mut failover = Failover::default();
        for (from, secs, delay) in [
            (0, 20, 0),
            (100, 2, 40),
            (200, 100, 40),
            (400, 2, 120),
            (4_002, 121, 0),
            // The previous outage was too long to count.
            (4_200, 2, 0),
            (4_300, 2, 10),
        ] {
            assert_eq!(outage(&mut failover, from, secs), delay, "at {from} s");
        }
        failover.retain(|_| false);
        assert_eq!(outage(&mut failover, 4_400, 2), 0);
    }

    #[test]
    fn a_restart_or_shutdown_is_not_an_unreliable_link() {
        let mut failover = Failover::default();
        failover.down(at(0), NODE);
        failover.restarted(NODE);
        failover.ready(at(5), NODE);
        failover.shut_down(at(10), NODE);
        failover.ready(at(15), NODE);
        assert_eq!(outage(&mut failover, 20, 2), 0);
        failover.set_delay(Span::from_secs(60));
        failover.shut_down(at(30), NODE);
        failover.down(at(30), NODE);
        assert!(failover.is_evicted(NODE), "a shutdown skips both delay and backoff");
    }

    #[test]
    fn a_late_node_is_awaited_once_and_gets_no_backoff() {
        let mut failover = Failover::default();
        failover.wait_for(NODE, at(120));
        assert_eq!(outage(&mut failover, 1, 90), 119);
        assert_eq!(outage(&mut failover, 100, 2), 0);
    }

    #[test]
    fn the_delay_counts_from_the_start_of_the_outage() {
        let mut failover = Failover::default();
        failover.set_delay(Span::from_secs(30));
        failover.down(at(0), NODE);
        assert!(failover.is_down(NODE) && !failover.is_evicted(NODE));
        failover.unknown(NODE);
        assert_eq!((failover.is_down(NODE), failover.deadline()), (false, None));
        failover.down(at(10), NODE);
        assert_eq!(failover.deadline(), Some(at(30)));
        failover.set_delay(Span::from_secs(20));
        assert_eq!(failover.evict_due(at(19)), []);
        assert_eq!(failover.evict_due(at(20)), [NODE]);
        assert_eq!((failover.is_evicted(NODE), failover.deadline()), (true, None));
    }
}
