//! The leader's failure detector: a pure state machine that derives each node's state from its
//! session, probes of its kernel, and gossip.
//!
//! Gossip alone never moves a task. A gossip heartbeat counts against Down. A missing one only
//! shortens a new leader's grace period, during which the node's kernel is probed.
//!
//! The kernel of an outbound-only worker cannot be probed, so it is assumed to respond. Such a
//! worker survives a restart of its daemon or a new NAT mapping, but its loss takes longer to detect.
//!
//! A metered worker announces a longer interval between its pings, which extends its timeouts.
//!
//! If all nodes go quiet at once, the leader suspects its own link, and they count as late
//! ([`super::failover`]). While that link has no carrier, none of them is Down.

use std::collections::BTreeMap;

use skep_base::id::NodeId;
use skep_base::time::{Span, Time};
use skep_model::dispatcher::{DAEMON_TIMEOUT, HEARTBEAT_MIN, ping_timeout};
use skep_model::node::NodeState;
use skep_model::protocol::peer::CloseReason;

use crate::failover::RETURN_TIMEOUT;

/// Interval between session pings.
pub const PING_INTERVAL: Span = HEARTBEAT_MIN;

/// Timeout for a session, and for kernel probes.
pub const SESSION_TIMEOUT: Span = Span::from_millis(1_200);

/// Replaces [`DAEMON_TIMEOUT`] if the daemon announced a restart.
pub(crate) const RESTART_TIMEOUT: Span = Span::from_secs(60);

/// A gossip heartbeat counts against Down for this long. Heartbeats come every half second, and one
/// datagram may be lost.
pub(crate) const GOSSIP_TIMEOUT: Span = Span::from_millis(1_100);

/// The part of [`SESSION_TIMEOUT`] that a new leader grants a node without recent gossip heartbeats: enough
/// for one kernel probe.
pub(crate) const NEW_LEADER_GRACE: Span = Span::from_millis(500);

/// The node's kernel is probed once its session has been idle this long.
const PROBE_AFTER: Span = Span(PING_INTERVAL.0 + PING_INTERVAL.0 / 2);

/// While a node's state can change, it is evaluated at least every [`PROBE_AFTER`]. A gap longer than
/// this means that the local process stalled: it was stopped, suspended or overloaded.
const STALL_THRESHOLD: Span = Span(PING_INTERVAL.0 * 2);

/// The leader's liveness data for one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Liveness {
    /// Time of the last session message, or when this manager became leader.
    pub last_message: Time,
    /// Time of the last response from the node's kernel.
    pub last_probe_response: Time,
    /// Time of the last gossip heartbeat, direct or relayed.
    pub last_gossip: Time,
    /// The shutdown reason that the daemon announced.
    pub close_reason: CloseReason,
    /// How much longer than [`SESSION_TIMEOUT`] the node may be silent. Only a metered worker has any.
    pub extension: Span,
}

impl Liveness {
    /// Initial data for a new session or a new leader. `gossip` is the last gossip heartbeat, or
    /// `now` if gossip does not know the node. An old heartbeat shortens the grace period.
    #[must_use]
    pub(crate) fn new(now: Time, gossip: Time) -> Self {
        let oldest = Time(now.0.saturating_sub(SESSION_TIMEOUT.0 - NEW_LEADER_GRACE.0));
        let close_reason = CloseReason::Silent;
        Self {
            last_message: now,
            last_probe_response: gossip.max(oldest),
            last_gossip: gossip,
            close_reason,
            extension: Span::ZERO,
        }
    }

    /// Records a session message received at `at`, which may precede the ones already recorded.
    pub(crate) fn record_message(&mut self, at: Time) {
        self.last_message = self.last_message.max(at);
        self.last_probe_response = self.last_probe_response.max(at);
        self.close_reason = CloseReason::Silent;
    }

    /// The time from which the timeouts count.
    fn silent_from(&self) -> Time {
        self.last_message + self.extension
    }

    /// Time of the last sign of life from any source.
    fn last_contact(&self) -> Time {
        self.last_message.max(self.last_probe_response).max(self.last_gossip)
    }

    /// Discounts `gap`, during which this node could not receive.
    fn discount_gap(&mut self, now: Time, gap: Span) {
        for timestamp in
            [&mut self.last_message, &mut self.last_probe_response, &mut self.last_gossip]
        {
            *timestamp = (*timestamp + gap).min(now);
        }
    }

    /// Ready while the session is live. Down once session, kernel and gossip have all timed out,
    /// the daemon has been unresponsive too long, or it announced a host shutdown. Otherwise
    /// Unknown: the containers may still run.
    #[must_use]
    pub(crate) fn node_state(&self, now: Time, has_session: bool) -> NodeState {
        let idle = now.since(self.silent_from());
        let host_timed_out = now.since(self.last_probe_response) > SESSION_TIMEOUT
            && now.since(self.last_gossip) > GOSSIP_TIMEOUT;
        if has_session && idle <= SESSION_TIMEOUT {
            NodeState::Ready
        } else if self.daemon_timeout().is_none_or(|timeout| idle > timeout) || host_timed_out {
            NodeState::Down
        } else {
            NodeState::Unknown
        }
    }

    /// How long the daemon may be unresponsive while its host responds.
    const fn daemon_timeout(&self) -> Option<Span> {
        match self.close_reason {
            CloseReason::Silent => Some(DAEMON_TIMEOUT),
            CloseReason::Restart => Some(RESTART_TIMEOUT),
            CloseReason::Shutdown => None,
        }
    }

    /// When the state may next change without further input.
    #[must_use]
    pub(crate) fn next_deadline(&self, now: Time, has_session: bool) -> Option<Time> {
        if !has_session && self.close_reason == CloseReason::Shutdown {
            return None;
        }
        let deadlines = [
            has_session.then(|| self.silent_from() + PROBE_AFTER),
            has_session.then(|| self.silent_from() + SESSION_TIMEOUT),
            // A metered worker's kernel is not probed.
            (self.extension == Span::ZERO).then(|| {
                (self.last_probe_response + SESSION_TIMEOUT).max(self.last_gossip + GOSSIP_TIMEOUT)
            }),
            self.daemon_timeout().map(|timeout| self.silent_from() + timeout),
        ];
        deadlines.into_iter().flatten().filter(|at| *at >= now).min().map(|at| at + Span(1))
    }
}

/// The leader's liveness data for all nodes.
#[derive(Debug, Default)]
pub(crate) struct FailureDetector {
    nodes: BTreeMap<NodeId, TrackedNode>,
    /// Time of the last evaluation.
    last_evaluated: Option<Time>,
    /// Since when the leader has appeared to be isolated from all nodes.
    isolated_since: Option<Time>,
    /// The leader's network interface has no carrier.
    is_link_down: bool,
}

#[derive(Debug)]
struct TrackedNode {
    liveness: Liveness,
    has_session: bool,
    is_outbound_only: bool,
    reported: Option<NodeState>,
    /// Set while the node is late.
    awaited_until: Option<Time>,
}

impl FailureDetector {
    /// Starts tracking a node, unless it is tracked already. For `gossip`, see [`Liveness::new`].
    pub(crate) fn track(&mut self, now: Time, node: NodeId, gossip: Time) {
        let new = || TrackedNode {
            liveness: Liveness::new(now, gossip),
            has_session: false,
            is_outbound_only: false,
            reported: None,
            awaited_until: None,
        };
        self.nodes.entry(node).or_insert_with(new);
    }

    /// Records whether a node accepts no inbound connections.
    pub(crate) fn set_outbound_only(&mut self, node: NodeId, is_outbound_only: bool) {
        if let Some(tracked) = self.nodes.get_mut(&node) {
            tracked.is_outbound_only = is_outbound_only;
        }
    }

    /// Records the interval at which a node pings from now on.
    pub(crate) fn set_ping_interval(&mut self, node: NodeId, interval: Span) {
        if let Some(tracked) = self.nodes.get_mut(&node) {
            let timeout = ping_timeout(interval);
            tracked.liveness.extension = Span(timeout.0.saturating_sub(SESSION_TIMEOUT.0));
        }
    }

    /// Treats a tracked node as late until its next session message.
    pub(crate) fn set_late(&mut self, node: NodeId, until: Time) {
        if let Some(tracked) = self.nodes.get_mut(&node) {
            tracked.awaited_until = Some(until);
        }
    }

    /// Until when a late node is awaited.
    #[must_use]
    pub(crate) fn awaited_until(&self, node: NodeId) -> Option<Time> {
        self.nodes.get(&node)?.awaited_until
    }

    /// Records the state of the leader's link. It is read only while all nodes are quiet.
    pub(crate) fn check_link(&mut self, now: Time, has_link: impl FnOnce() -> bool) {
        self.is_link_down = self.quiet_since(now).is_some() && !has_link();
    }

    /// Stops tracking a removed node.
    pub(crate) fn untrack(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }

    /// Records a new session, from which the manager already infers Ready.
    pub(crate) fn session_opened(&mut self, now: Time, node: NodeId) {
        self.track(now, node, now);
        if let Some(tracked) = self.nodes.get_mut(&node) {
            tracked.liveness.record_message(now);
            tracked.liveness.extension = Span::ZERO;
            (tracked.has_session, tracked.reported) = (true, Some(NodeState::Ready));
            tracked.awaited_until = None;
        }
    }

    /// Records a session message received at `at`.
    pub(crate) fn record_message(&mut self, at: Time, node: NodeId) {
        if let Some(tracked) = self.nodes.get_mut(&node) {
            tracked.liveness.record_message(at);
            tracked.awaited_until = None;
        }
    }

    /// Records the end of a session.
    pub(crate) fn session_closed(&mut self, node: NodeId, close_reason: CloseReason) {
        if let Some(tracked) = self.nodes.get_mut(&node) {
            (tracked.has_session, tracked.liveness.close_reason) = (false, close_reason);
        }
    }

    /// Records a response from the node's kernel.
    pub(crate) fn record_probe_response(&mut self, now: Time, node: NodeId) {
        if let Some(tracked) = self.nodes.get_mut(&node) {
            tracked.liveness.last_probe_response = tracked.liveness.last_probe_response.max(now);
        }
    }

    /// Records a gossip heartbeat received at `at`.
    pub(crate) fn record_gossip(&mut self, at: Time, node: NodeId) {
        if let Some(tracked) = self.nodes.get_mut(&node) {
            tracked.liveness.last_gossip = tracked.liveness.last_gossip.max(at);
        }
    }

    /// The time of the last contact, if all nodes that are not Down have gone quiet.
    fn quiet_since(&self, now: Time) -> Option<Time> {
        let due = |it: &TrackedNode| it.liveness.last_contact().max(it.liveness.silent_from());
        let last = self.expected(now).map(due).max()?;
        // The ping of any metered worker shows that the link has worked since.
        let has_link = self.not_down().any(|it| it.liveness.last_message > last);
        (now.since(last) > PROBE_AFTER && !has_link).then_some(last)
    }

    /// The nodes from which a ping is due: those that are neither Down nor between two slow pings.
    fn expected(&self, now: Time) -> impl Iterator<Item = &TrackedNode> {
        self.not_down().filter(move |it| {
            it.liveness.extension == Span::ZERO || it.liveness.silent_from() <= now
        })
    }

    fn not_down(&self) -> impl Iterator<Item = &TrackedNode> {
        self.nodes.values().filter(|it| it.reported != Some(NodeState::Down))
    }

    /// Detects local isolation, and returns the time of the last contact. If several nodes have
    /// gone quiet, the local link is the likely cause. An isolated leader of several managers can
    /// commit nothing, but a sole manager would move all tasks to itself.
    fn detect_isolation(&self, now: Time) -> Option<Time> {
        self.quiet_since(now).filter(|_| self.is_link_down || self.expected(now).count() > 1)
    }

    /// Marks the nodes as late while the leader is isolated. Without a carrier, their timeouts
    /// also stand still.
    fn excuse_silence(&mut self, now: Time) {
        let timed_out = Time(now.0.saturating_sub(SESSION_TIMEOUT.0 + 1));
        for tracked in self.nodes.values_mut().filter(|it| it.reported != Some(NodeState::Down)) {
            tracked.awaited_until = Some(now + RETURN_TIMEOUT);
            if self.is_link_down {
                let Liveness { last_message, last_probe_response, extension, .. } =
                    &mut tracked.liveness;
                *last_message = Time(timed_out.0.saturating_sub(extension.0)).max(*last_message);
                *last_probe_response = timed_out.max(*last_probe_response);
            }
        }
    }

    fn node_state(tracked: &TrackedNode, now: Time, isolated: bool) -> NodeState {
        // Ignore kernel timeouts while isolated, except for nodes that were already Down.
        let not_down = tracked.reported != Some(NodeState::Down);
        let assumed_up = (isolated || tracked.is_outbound_only) && not_down;
        let last_probe_response =
            if assumed_up { now } else { tracked.liveness.last_probe_response };
        Liveness { last_probe_response, ..tracked.liveness }.node_state(now, tracked.has_session)
    }

    /// Returns the nodes whose state changed since the last report.
    pub(crate) fn evaluate(&mut self, now: Time) -> Vec<(NodeId, NodeState)> {
        let gap = self
            .last_evaluated
            .replace(now)
            .map_or(Span::ZERO, |last_evaluated| now.since(last_evaluated));
        if gap > STALL_THRESHOLD {
            // Nodes that were already Down stay Down. The leader sleeps until a metered worker's
            // deadline, and that is no stall.
            let not_down = self.nodes.values_mut().filter(|it| {
                it.reported != Some(NodeState::Down) && it.liveness.extension == Span::ZERO
            });
            not_down.for_each(|tracked| tracked.liveness.discount_gap(now, gap));
        }
        let isolated = self.detect_isolation(now);
        if let (Some(since), None) = (self.isolated_since, isolated) {
            // Connectivity is back: give the other nodes time to reconnect.
            let not_down =
                self.nodes.values_mut().filter(|it| it.reported != Some(NodeState::Down));
            not_down.for_each(|tracked| tracked.liveness.discount_gap(now, now.since(since)));
        }
        self.isolated_since = isolated;
        if isolated.is_some_and(|since| now.since(since) > SESSION_TIMEOUT) {
            self.excuse_silence(now);
        }
        let mut changed = Vec::new();
        for (node, tracked) in &mut self.nodes {
            let state = Self::node_state(tracked, now, isolated.is_some());
            if tracked.reported != Some(state) {
                tracked.reported = Some(state);
                changed.push((*node, state));
            }
        }
        changed
    }

    /// What a node announced when its session ended.
    #[must_use]
    pub(crate) fn close_reason(&self, node: NodeId) -> CloseReason {
        self.nodes.get(&node).map_or(CloseReason::Silent, |tracked| tracked.liveness.close_reason)
    }

    /// When to call `evaluate` next, absent other input.
    #[must_use]
    pub(crate) fn deadline(&self, now: Time) -> Option<Time> {
        let isolated = self.detect_isolation(now).is_some();
        let due = |tracked: &TrackedNode| {
            let reported = tracked.reported == Some(Self::node_state(tracked, now, isolated));
            if !reported {
                return Some(now);
            }
            let next = tracked.liveness.next_deadline(now, tracked.has_session);
            // No probe timer runs for this node, and a longer sleep would count as a stall.
            let is_waiting =
                tracked.is_outbound_only && tracked.reported == Some(NodeState::Unknown);
            next.into_iter()
                .chain(is_waiting.then(|| self.last_evaluated.unwrap_or(now) + PROBE_AFTER))
                .min()
        };
        let check_at = self
            .last_evaluated
            .filter(|_| isolated)
            .map(|last_evaluated| last_evaluated + PROBE_AFTER);
        self.nodes.values().filter_map(due).chain(check_at).min()
    }

    /// Nodes whose kernels need probing: the daemon is unresponsive and the result can still affect
    /// their state.
    pub(crate) fn nodes_to_probe(&self, now: Time) -> impl Iterator<Item = NodeId> {
        let idle = move |tracked: &TrackedNode| {
            let idle = now.since(tracked.liveness.last_message);
            let matters = tracked.liveness.daemon_timeout().is_some_and(|timeout| idle <= timeout);
            matters && !tracked.is_outbound_only && (!tracked.has_session || idle > PROBE_AFTER)
        };
        self.nodes.iter().filter(move |(_, tracked)| idle(tracked)).map(|(id, _)| *id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Time {
        Time(1_000_000_000) + Span::from_millis(millis)
    }

    #[test]
    fn an_outbound_only_node_is_down_after_the_daemon_timeout() {
        for (is_outbound_only, down_ms) in [(false, 1_200), (true, 10_000)] {
            let (mut detector, node, mut now) = (FailureDetector::default(), NodeId::new(1), at(0));
            detector.session_opened(now, node);
            detector.set_outbound_only(node, is_outbound_only);
            while !detector.evaluate(now).contains(&(node, NodeState::Down)) {
                assert!(!is_outbound_only || detector.nodes_to_probe(now).next().is_none());
                now = detector.deadline(now).unwrap();
            }
            assert_eq!(now, at(down_ms) + Span(1));
        }
    }

    /// Runs the detector until `node` is Down. `pinging` nodes ping every 25 s meanwhile.
    fn time_of_down(detector: &mut FailureDetector, node: u128, pinging: &[u128]) -> Time {
        let (mut now, mut next_ping) = (at(0), at(25_000));
        while !detector.evaluate(now).contains(&(NodeId::new(node), NodeState::Down)) {
            now = detector.deadline(now).unwrap().min(next_ping);
            if now == next_ping {
                pinging.iter().for_each(|it| detector.record_message(now, NodeId::new(*it)));
                next_ping = now + Span::from_secs(25);
            }
        }
        now
    }

    /// Nodes 1 to `metered` are metered workers, and the others up to `count` are on the LAN.
    fn detector_with(metered: u128, count: u128) -> FailureDetector {
        let mut detector = FailureDetector::default();
        (1..=count).for_each(|node| detector.session_opened(at(0), NodeId::new(node)));
        for node in (1..=metered).map(NodeId::new) {
            detector.set_outbound_only(node, true);
            detector.set_ping_interval(node, Span::from_secs(25));
        }
        detector
    }

    #[test]
    fn a_metered_worker_is_down_after_its_own_timeout_and_delays_no_other_node() {
        assert_eq!(time_of_down(&mut detector_with(1, 1), 1, &[]), at(43_800) + Span(1));
        assert_eq!(time_of_down(&mut detector_with(1, 2), 2, &[1]), at(1_200) + Span(1));
    }

    #[test]
    fn a_metered_worker_is_down_after_the_delay_that_info_shows() {
        let dispatcher = skep_model::dispatcher::Dispatcher { heartbeat: Span::from_secs(60) };
        let shown = SESSION_TIMEOUT + dispatcher.metered_delay().unwrap();
        assert_eq!(time_of_down(&mut detector_with(1, 1), 1, &[]), at(0) + shown + Span(1));
    }

    #[test]
    fn a_metered_worker_does_not_hide_that_the_leader_is_cut_off() {
        let mut detector = detector_with(1, 3);
        assert!(time_of_down(&mut detector, 2, &[]) > at(10_000));
        assert!(detector.awaited_until(NodeId::new(2)).is_some());
    }

    #[test]
    fn a_ping_that_was_held_back_does_not_hide_a_later_message() {
        let mut liveness = Liveness::new(at(0), at(0));
        liveness.record_message(at(700));
        liveness.record_message(at(400));
        assert_eq!(liveness.node_state(at(1_900), true), NodeState::Ready);
        assert_eq!(liveness.node_state(at(1_900), false), NodeState::Unknown);
        assert_eq!(liveness.node_state(at(1_901), true), NodeState::Down);
    }

    #[test]
    fn state_follows_session_kernel_and_gossip() {
        let liveness = Liveness::new(at(0), at(0));
        let alive = |ms| Liveness { last_probe_response: at(ms), ..liveness };
        let gossip = |ms| Liveness { last_gossip: at(ms), ..liveness };
        let ended =
            |close_reason| Liveness { close_reason, last_probe_response: at(59_900), ..liveness };
        let announced = ended(CloseReason::Restart);
        for (liveness, now, has_session, state) in [
            (liveness, 1_000, true, NodeState::Ready),
            (liveness, 1_200, true, NodeState::Ready),
            // The daemon was killed, but the kernel responds.
            (liveness, 1_000, false, NodeState::Unknown),
            // The link is down.
            (liveness, 1_300, true, NodeState::Down),
            (liveness, 1_300, false, NodeState::Down),
            (alive(1_300), 1_300, true, NodeState::Unknown),
            (alive(9_900), 9_900, false, NodeState::Unknown),
            (alive(10_100), 10_100, false, NodeState::Down),
            (announced, 59_900, false, NodeState::Unknown),
            (announced, 60_100, false, NodeState::Down),
            // Other nodes still reach it: only its link to this leader is broken.
            (gossip(600), 1_700, false, NodeState::Unknown),
            (gossip(600), 1_701, false, NodeState::Down),
            (gossip(9_900), 10_100, false, NodeState::Down),
            (ended(CloseReason::Shutdown), 1, false, NodeState::Down),
            // A new leader without gossip from the node probes its kernel before deciding.
            (Liveness::new(at(9_000), at(0)), 9_499, false, NodeState::Unknown),
            (Liveness::new(at(9_000), at(0)), 9_501, false, NodeState::Down),
            (Liveness::new(at(9_000), at(8_900)), 10_100, false, NodeState::Unknown),
            (Liveness::new(at(9_000), at(8_900)), 10_101, false, NodeState::Down),
            (Liveness::new(at(5), at(5)), 6, false, NodeState::Unknown),
        ] {
            assert_eq!(
                liveness.node_state(at(now), has_session),
                state,
                "{liveness:?} at {now} ms"
            );
        }
    }

    #[test]
    fn nothing_changes_before_it_is_due() {
        let step = Span::from_millis(50);
        for has_session in [false, true] {
            for (alive, gossip) in [(0, 0), (700, 0), (9_500, 0), (0, 900), (9_500, 9_600)] {
                let mut liveness = Liveness::new(at(0), at(0));
                (liveness.last_probe_response, liveness.last_gossip) = (at(alive), at(gossip));
                let mut now = at(alive.max(gossip));
                for _ in 0..400 {
                    let (before, due) = (
                        liveness.node_state(now, has_session),
                        liveness.next_deadline(now, has_session),
                    );
                    let next = now + step;
                    if due.is_none_or(|due| due > next) {
                        assert_eq!(
                            liveness.node_state(next, has_session),
                            before,
                            "{next:?} {due:?}"
                        );
                    }
                    now = next;
                }
                assert_eq!(
                    liveness.next_deadline(now, has_session),
                    None,
                    "Down is final until the node responds"
                );
            }
        }
    }

    #[test]
    fn each_change_is_reported_once() {
        let (a, b) = (NodeId::new(1), NodeId::new(2));
        let mut detector = FailureDetector::default();
        detector.track(at(0), a, at(0));
        detector.track(at(0), b, Time(0));
        assert_eq!(detector.deadline(at(0)), Some(at(0)));
        assert_eq!(detector.evaluate(at(0)), [(a, NodeState::Unknown), (b, NodeState::Unknown)]);
        assert_eq!(detector.deadline(at(0)), Some(at(500) + Span(1)));
        assert_eq!(detector.evaluate(at(1)), []);
        detector.session_opened(at(100), a);
        assert_eq!(detector.evaluate(at(100)), [], "a new session implies Ready");
        assert_eq!(detector.nodes_to_probe(at(200)).collect::<Vec<_>>(), [b]);
        detector.record_message(at(500), a);
        assert_eq!(detector.deadline(at(501)), Some(at(501)), "b is due");
        assert_eq!(detector.evaluate(at(501)), [(b, NodeState::Down)]);
        assert_eq!(detector.nodes_to_probe(at(1_200)).collect::<Vec<_>>(), [a, b]);
        detector.record_gossip(at(1_000), a);
        for check_at in [900, 1_300, 1_700] {
            assert_eq!(detector.evaluate(at(check_at)), [], "{check_at}");
        }
        assert_eq!(detector.evaluate(at(1_800)), [(a, NodeState::Unknown)]);
        assert_eq!(detector.evaluate(at(2_101)), [(a, NodeState::Down)]);
        detector.session_opened(at(2_200), a);
        detector.session_closed(a, CloseReason::Restart);
        detector.record_probe_response(at(3_000), a);
        assert_eq!(detector.evaluate(at(4_000)), [(a, NodeState::Unknown)]);
        detector.untrack(a);
        assert_eq!(detector.evaluate(at(99_000)), []);
        assert_eq!(detector.deadline(at(99_000)), None, "b is Down until it responds");
    }

    #[test]
    fn local_stall_does_not_count_toward_timeouts() {
        let (a, b) = (NodeId::new(1), NodeId::new(2));
        let mut detector = FailureDetector::default();
        detector.session_opened(at(0), a);
        detector.session_opened(at(0), b);
        assert_eq!(detector.deadline(at(0)), Some(at(600) + Span(1)), "the kernel probe is due");
        assert_eq!(detector.evaluate(at(0)), []);
        // This daemon stalled for 5 s, and a has closed the session.
        detector.session_closed(a, CloseReason::Silent);
        assert_eq!(detector.evaluate(at(5_000)), [(a, NodeState::Unknown)]);
        detector.session_opened(at(5_100), a);
        // b was unplugged meanwhile, which is detected after the usual timeout.
        for check_at in [5_400, 5_800, 6_200] {
            detector.record_message(at(check_at), a);
            assert_eq!(detector.evaluate(at(check_at)), [], "{check_at}");
        }
        assert_eq!(detector.evaluate(at(6_201)), [(b, NodeState::Down)]);
        // A Down node stays Down across any stall.
        detector.untrack(a);
        assert_eq!(detector.evaluate(at(99_000)), []);
    }

    /// Calls `evaluate` at every deadline and returns the state changes.
    fn run_between(detector: &mut FailureDetector, from: u64, to: u64) -> Vec<(NodeId, NodeState)> {
        let (mut now, mut changes) = (at(from), Vec::new());
        for _ in 0..1_000 {
            changes.extend(detector.evaluate(now));
            now = detector.deadline(now).unwrap_or(Time(u64::MAX));
            if now > at(to) {
                return changes;
            }
        }
        panic!("a deadline that stays in the past");
    }

    #[test]
    fn losing_all_nodes_is_treated_as_local_isolation() {
        let nodes = [1, 2, 3].map(NodeId::new);
        let reported = |state| nodes.map(|node| (node, state)).to_vec();
        let mut detector = FailureDetector::default();
        nodes.iter().for_each(|node| detector.session_opened(at(0), *node));
        assert_eq!(run_between(&mut detector, 0, 1_500), reported(NodeState::Unknown));
        nodes.iter().for_each(|node| detector.session_closed(*node, CloseReason::Silent));
        assert_eq!(run_between(&mut detector, 1_500, 8_000), []);
        // The switch is back: one node reconnects first, and the others get a grace period.
        detector.session_opened(at(8_000), nodes[0]);
        assert_eq!(run_between(&mut detector, 8_000, 8_400), []);
        detector.session_opened(at(8_400), nodes[1]);
        assert_eq!(run_between(&mut detector, 8_400, 8_900), []);
        detector.record_message(at(8_900), nodes[0]);
        detector.record_message(at(8_900), nodes[1]);
        // The third was unplugged meanwhile.
        assert_eq!(run_between(&mut detector, 8_900, 9_500), [(nodes[2], NodeState::Down)]);
        assert!(detector.awaited_until(nodes[2]) > Some(at(7_000) + RETURN_TIMEOUT));
        assert_eq!(detector.awaited_until(nodes[0]), None, "it is back");
        // The wait is bounded.
        let rest = run_between(&mut detector, 9_500, 30_000);
        let down = rest.iter().filter(|(_, state)| *state == NodeState::Down);
        assert_eq!(down.map(|(node, _)| *node).collect::<Vec<_>>(), nodes[..2]);
        assert_eq!(
            detector.nodes_to_probe(at(60_000)).count(),
            0,
            "a probe cannot change any state"
        );
    }

    #[test]
    fn no_node_is_down_while_the_link_has_no_carrier() {
        for count in [1, 2] {
            let nodes: Vec<NodeId> = (1..=count).map(NodeId::new).collect();
            let all = |state| nodes.iter().map(|node| (*node, state)).collect::<Vec<_>>();
            let mut detector = FailureDetector::default();
            nodes.iter().for_each(|node| detector.session_opened(at(0), *node));
            detector.check_link(at(0), || panic!("the nodes respond"));
            assert_eq!(run_between(&mut detector, 0, 700), []);
            detector.check_link(at(700), || false);
            assert_eq!(run_between(&mut detector, 700, 300_000), all(NodeState::Unknown));
            nodes.iter().for_each(|node| detector.session_closed(*node, CloseReason::Silent));
            detector.check_link(at(300_000), || true);
            let mut probe_times = (300_000..311_000).step_by(400).map(at);
            assert!(probe_times.by_ref().take(3).all(|now| detector.evaluate(now).is_empty()));
            let changes: Vec<_> = probe_times.flat_map(|now| detector.evaluate(now)).collect();
            assert_eq!(changes, all(NodeState::Down));
            assert!(detector.awaited_until(nodes[0]) > Some(at(299_000) + RETURN_TIMEOUT));
        }
    }

    #[test]
    fn announced_shutdown_is_down_until_reconnect() {
        let a = NodeId::new(1);
        let mut detector = FailureDetector::default();
        detector.session_opened(at(0), a);
        detector.session_closed(a, CloseReason::Shutdown);
        assert_eq!(detector.deadline(at(10)), Some(at(10)), "at once");
        assert_eq!(detector.evaluate(at(10)), [(a, NodeState::Down)]);
        // Its kernel still responds while it stops its containers.
        detector.record_probe_response(at(300), a);
        assert_eq!((detector.evaluate(at(300)), detector.deadline(at(300))), (vec![], None));
        detector.session_opened(at(20_000), a);
        detector.session_closed(a, CloseReason::Silent);
        assert_eq!(
            detector.evaluate(at(20_001)),
            [(a, NodeState::Unknown)],
            "the old reason is cleared"
        );
    }

    #[test]
    fn session_message_clears_announced_shutdown() {
        for close_reason in [CloseReason::Restart, CloseReason::Shutdown] {
            let mut liveness = Liveness { close_reason, ..Liveness::new(at(0), at(0)) };
            liveness.record_message(at(100));
            assert_eq!(
                liveness,
                Liveness { last_gossip: at(0), ..Liveness::new(at(100), at(100)) }
            );
        }
    }
}
