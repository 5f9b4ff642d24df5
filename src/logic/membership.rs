//! The leader's failure detector: a pure state machine that derives each node's state from its
//! session, probes of its kernel, and gossip.
//!
//! Gossip alone never moves a task. A gossip heartbeat counts against Down. A missing one only
//! shortens a new leader's grace period, during which the node's kernel is probed.

use std::collections::BTreeMap;

use crate::base::id::NodeId;
use crate::base::time::{Span, Time};
use crate::model::dispatcher::HEARTBEAT_MIN;
use crate::model::node::NodeState;
use crate::model::peer::CloseReason;

/// Interval between session pings.
pub const PING: Span = HEARTBEAT_MIN;

/// Timeout for a session, and for kernel probes.
pub const SILENCE: Span = Span::from_millis(1_200);

/// A node whose host responds but whose daemon does not is Down after this long.
pub const UNKNOWN: Span = Span::from_secs(10);

/// Replaces [`UNKNOWN`] if the daemon announced a restart.
pub const ANNOUNCED: Span = Span::from_secs(60);

/// A gossip heartbeat counts against Down for this long. Heartbeats come every half second, and one
/// datagram may be lost.
pub const GOSSIP_SILENCE: Span = Span::from_millis(1_100);

/// The part of [`SILENCE`] that a new leader grants a node without recent gossip heartbeats: enough
/// for one kernel probe.
pub const GRACE: Span = Span::from_millis(500);

/// The node's kernel is probed once its session has been idle this long.
const DOUBTED: Span = Span(PING.0 + PING.0 / 2);

/// While a node's state can change, it is evaluated at least every [`DOUBTED`]. A gap longer than
/// this means that the local process stalled: it was stopped, suspended or overloaded.
const FROZEN: Span = Span(PING.0 * 2);

/// The leader's liveness data for one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Evidence {
    /// Time of the last session message, or when this manager became leader.
    pub heard: Time,
    /// Time of the last response from the node's kernel.
    pub host_heard: Time,
    /// Time of the last gossip heartbeat, direct or relayed.
    pub gossip_heard: Time,
    /// The shutdown reason that the daemon announced.
    pub parting: CloseReason,
}

impl Evidence {
    /// Initial data for a new session or a new leader. `gossip` is the last gossip heartbeat, or
    /// `now` if gossip does not know the node. An old heartbeat shortens the grace period.
    #[must_use]
    pub fn new(now: Time, gossip: Time) -> Self {
        let oldest = Time(now.0.saturating_sub(SILENCE.0 - GRACE.0));
        let parting = CloseReason::Silent;
        Self { heard: now, host_heard: gossip.max(oldest), gossip_heard: gossip, parting }
    }

    /// Records a session message.
    pub const fn hear(&mut self, now: Time) {
        (self.heard, self.host_heard, self.parting) = (now, now, CloseReason::Silent);
    }

    /// Time of the last sign of life from any source.
    fn last(&self) -> Time {
        self.heard.max(self.host_heard).max(self.gossip_heard)
    }

    /// Discounts `gap`, during which this node could not receive.
    fn pass_over(&mut self, now: Time, gap: Span) {
        for heard in [&mut self.heard, &mut self.host_heard, &mut self.gossip_heard] {
            *heard = (*heard + gap).min(now);
        }
    }

    /// Ready while the session is live. Down once session, kernel and gossip have all timed out,
    /// the daemon has been unresponsive too long, or it announced a host shutdown. Otherwise
    /// Unknown: the containers may still run.
    #[must_use]
    pub fn verdict(&self, now: Time, session: bool) -> NodeState {
        let silent = now.since(self.heard);
        let host_silent =
            now.since(self.host_heard) > SILENCE && now.since(self.gossip_heard) > GOSSIP_SILENCE;
        if session && silent <= SILENCE {
            NodeState::Ready
        } else if self.patience().is_none_or(|patience| silent > patience) || host_silent {
            NodeState::Down
        } else {
            NodeState::Unknown
        }
    }

    /// How long the daemon may be unresponsive while its host responds.
    const fn patience(&self) -> Option<Span> {
        match self.parting {
            CloseReason::Silent => Some(UNKNOWN),
            CloseReason::Restarts => Some(ANNOUNCED),
            CloseReason::GoesDown => None,
        }
    }

    /// When the state may next change without further input.
    #[must_use]
    pub fn due(&self, now: Time, session: bool) -> Option<Time> {
        if !session && self.parting == CloseReason::GoesDown {
            return None;
        }
        let ends = [
            session.then(|| self.heard + DOUBTED),
            session.then(|| self.heard + SILENCE),
            Some((self.host_heard + SILENCE).max(self.gossip_heard + GOSSIP_SILENCE)),
            self.patience().map(|patience| self.heard + patience),
        ];
        ends.into_iter().flatten().filter(|at| *at >= now).min().map(|at| at + Span(1))
    }
}

/// The leader's liveness data for all nodes.
#[derive(Debug, Default)]
pub struct Membership {
    nodes: BTreeMap<NodeId, Watch>,
    /// Time of the last evaluation.
    looked: Option<Time>,
    /// Since when the leader has appeared to be isolated from all nodes.
    deaf: Option<Time>,
}

#[derive(Debug)]
struct Watch {
    evidence: Evidence,
    session: bool,
    told: Option<NodeState>,
}

impl Membership {
    /// Starts tracking a node, unless it is tracked already. For `gossip`, see [`Evidence::new`].
    pub fn watch(&mut self, now: Time, node: NodeId, gossip: Time) {
        let new = || Watch { evidence: Evidence::new(now, gossip), session: false, told: None };
        self.nodes.entry(node).or_insert_with(new);
    }

    /// Stops tracking a removed node.
    pub fn forget(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }

    /// Records a new session, from which the manager already infers Ready.
    pub fn begin(&mut self, now: Time, node: NodeId) {
        self.watch(now, node, now);
        if let Some(watch) = self.nodes.get_mut(&node) {
            watch.evidence.hear(now);
            (watch.session, watch.told) = (true, Some(NodeState::Ready));
        }
    }

    /// Records a session message.
    pub fn hear(&mut self, now: Time, node: NodeId) {
        if let Some(watch) = self.nodes.get_mut(&node) {
            watch.evidence.hear(now);
        }
    }

    /// Records the end of a session.
    pub fn end(&mut self, node: NodeId, parting: CloseReason) {
        if let Some(watch) = self.nodes.get_mut(&node) {
            (watch.session, watch.evidence.parting) = (false, parting);
        }
    }

    /// Records a response from the node's kernel.
    pub fn host_heard(&mut self, now: Time, node: NodeId) {
        if let Some(watch) = self.nodes.get_mut(&node) {
            watch.evidence.host_heard = watch.evidence.host_heard.max(now);
        }
    }

    /// Records a gossip heartbeat received at `at`.
    pub fn gossip_heard(&mut self, at: Time, node: NodeId) {
        if let Some(watch) = self.nodes.get_mut(&node) {
            watch.evidence.gossip_heard = watch.evidence.gossip_heard.max(at);
        }
    }

    /// Detects local isolation. If several nodes are not Down and all have gone quiet, the local
    /// link is the likely cause; returns the time of the last contact. With several managers an
    /// isolated leader soon steps down, but a sole manager would move all tasks to itself.
    fn deaf_since(&self, now: Time) -> Option<Time> {
        let open = || self.nodes.values().filter(|it| it.told != Some(NodeState::Down));
        let last = open().map(|it| it.evidence.last()).max()?;
        (open().count() > 1 && now.since(last) > DOUBTED).then_some(last)
    }

    fn verdict(watch: &Watch, now: Time, deaf: bool) -> NodeState {
        // Ignore kernel timeouts while isolated, except for nodes that were already Down.
        let open = watch.told != Some(NodeState::Down);
        let host_heard = if deaf && open { now } else { watch.evidence.host_heard };
        Evidence { host_heard, ..watch.evidence }.verdict(now, watch.session)
    }

    /// Returns the nodes whose state changed since the last report.
    pub fn judge(&mut self, now: Time) -> Vec<(NodeId, NodeState)> {
        let gap = self.looked.replace(now).map_or(Span::ZERO, |looked| now.since(looked));
        if gap > FROZEN {
            // Nodes that were already Down stay Down.
            let open = self.nodes.values_mut().filter(|it| it.told != Some(NodeState::Down));
            open.for_each(|watch| watch.evidence.pass_over(now, gap));
        }
        let deaf = self.deaf_since(now);
        if let (Some(since), None) = (self.deaf, deaf) {
            // Connectivity is back: give the other nodes time to reconnect.
            let open = self.nodes.values_mut().filter(|it| it.told != Some(NodeState::Down));
            open.for_each(|watch| watch.evidence.pass_over(now, now.since(since)));
        }
        self.deaf = deaf;
        let mut changed = Vec::new();
        for (node, watch) in &mut self.nodes {
            let state = Self::verdict(watch, now, deaf.is_some());
            if watch.told != Some(state) {
                watch.told = Some(state);
                changed.push((*node, state));
            }
        }
        changed
    }

    /// Whether the node's last reported state is Ready.
    #[must_use]
    pub fn is_ready(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|watch| watch.told == Some(NodeState::Ready))
    }

    /// What a node announced when its session ended.
    #[must_use]
    pub fn parting(&self, node: NodeId) -> CloseReason {
        self.nodes.get(&node).map_or(CloseReason::Silent, |watch| watch.evidence.parting)
    }

    /// When to call `judge` next, absent other input.
    #[must_use]
    pub fn deadline(&self, now: Time) -> Option<Time> {
        let deaf = self.deaf_since(now).is_some();
        let due = |watch: &Watch| {
            let told = watch.told == Some(Self::verdict(watch, now, deaf));
            if told { watch.evidence.due(now, watch.session) } else { Some(now) }
        };
        let look = self.looked.filter(|_| deaf).map(|looked| looked + DOUBTED);
        self.nodes.values().filter_map(due).chain(look).min()
    }

    /// Nodes whose kernels need probing: the daemon is unresponsive and the result can still affect
    /// their state.
    pub fn silent(&self, now: Time) -> impl Iterator<Item = NodeId> {
        let silent = move |watch: &Watch| {
            let silent = now.since(watch.evidence.heard);
            let matters = watch.evidence.patience().is_some_and(|patience| silent <= patience);
            matters && (!watch.session || silent > DOUBTED)
        };
        self.nodes.iter().filter(move |(_, watch)| silent(watch)).map(|(id, _)| *id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Time {
        Time(1_000_000_000) + Span::from_millis(millis)
    }

    #[test]
    fn state_follows_session_kernel_and_gossip() {
        let evidence = Evidence::new(at(0), at(0));
        let alive = |ms| Evidence { host_heard: at(ms), ..evidence };
        let gossip = |ms| Evidence { gossip_heard: at(ms), ..evidence };
        let ended = |parting| Evidence { parting, host_heard: at(59_900), ..evidence };
        let announced = ended(CloseReason::Restarts);
        for (evidence, now, session, state) in [
            (evidence, 1_000, true, NodeState::Ready),
            (evidence, 1_200, true, NodeState::Ready),
            // The daemon was killed, but the kernel responds.
            (evidence, 1_000, false, NodeState::Unknown),
            // The link is down.
            (evidence, 1_300, true, NodeState::Down),
            (evidence, 1_300, false, NodeState::Down),
            (alive(1_300), 1_300, true, NodeState::Unknown),
            (alive(9_900), 9_900, false, NodeState::Unknown),
            (alive(10_100), 10_100, false, NodeState::Down),
            (announced, 59_900, false, NodeState::Unknown),
            (announced, 60_100, false, NodeState::Down),
            // Other nodes still reach it: only its link to this leader is broken.
            (gossip(600), 1_700, false, NodeState::Unknown),
            (gossip(600), 1_701, false, NodeState::Down),
            (gossip(9_900), 10_100, false, NodeState::Down),
            (ended(CloseReason::GoesDown), 1, false, NodeState::Down),
            // A new leader without gossip from the node probes its kernel before deciding.
            (Evidence::new(at(9_000), at(0)), 9_499, false, NodeState::Unknown),
            (Evidence::new(at(9_000), at(0)), 9_501, false, NodeState::Down),
            (Evidence::new(at(9_000), at(8_900)), 10_100, false, NodeState::Unknown),
            (Evidence::new(at(9_000), at(8_900)), 10_101, false, NodeState::Down),
            (Evidence::new(at(5), at(5)), 6, false, NodeState::Unknown),
        ] {
            assert_eq!(evidence.verdict(at(now), session), state, "{evidence:?} at {now} ms");
        }
    }

    #[test]
    fn nothing_changes_before_it_is_due() {
        let step = Span::from_millis(50);
        for session in [false, true] {
            for (alive, gossip) in [(0, 0), (700, 0), (9_500, 0), (0, 900), (9_500, 9_600)] {
                let mut evidence = Evidence::new(at(0), at(0));
                (evidence.host_heard, evidence.gossip_heard) = (at(alive), at(gossip));
                let mut now = at(alive.max(gossip));
                for _ in 0..400 {
                    let (before, due) =
                        (evidence.verdict(now, session), evidence.due(now, session));
                    let next = now + step;
                    if due.is_none_or(|due| due > next) {
                        assert_eq!(evidence.verdict(next, session), before, "{next:?} {due:?}");
                    }
                    now = next;
                }
                assert_eq!(evidence.due(now, session), None, "Down is final until the node responds");
            }
        }
    }

    #[test]
    fn each_change_is_reported_once() {
        let (a, b) = (NodeId::new(1), NodeId::new(2));
        let mut all = Membership::default();
        all.watch(at(0), a, at(0));
        all.watch(at(0), b, Time(0));
        assert_eq!(all.deadline(at(0)), Some(at(0)));
        assert_eq!(all.judge(at(0)), [(a, NodeState::Unknown), (b, NodeState::Unknown)]);
        assert_eq!(all.deadline(at(0)), Some(at(500) + Span(1)));
        assert_eq!(all.judge(at(1)), []);
        all.begin(at(100), a);
        assert_eq!(all.judge(at(100)), [], "a new session implies Ready");
        assert_eq!(all.silent(at(200)).collect::<Vec<_>>(), [b]);
        all.hear(at(500), a);
        assert_eq!(all.deadline(at(501)), Some(at(501)), "b is due");
        assert_eq!(all.judge(at(501)), [(b, NodeState::Down)]);
        assert_eq!(all.silent(at(1_200)).collect::<Vec<_>>(), [a, b]);
        all.gossip_heard(at(1_000), a);
        for look in [900, 1_300, 1_700] {
            assert_eq!(all.judge(at(look)), [], "{look}");
        }
        assert_eq!(all.judge(at(1_800)), [(a, NodeState::Unknown)]);
        assert_eq!(all.judge(at(2_101)), [(a, NodeState::Down)]);
        all.begin(at(2_200), a);
        all.end(a, CloseReason::Restarts);
        all.host_heard(at(3_000), a);
        assert_eq!(all.judge(at(4_000)), [(a, NodeState::Unknown)]);
        all.forget(a);
        assert_eq!(all.judge(at(99_000)), []);
        assert_eq!(all.deadline(at(99_000)), None, "b is Down until it responds");
    }

    #[test]
    fn local_stall_does_not_count_toward_timeouts() {
        let (a, b) = (NodeId::new(1), NodeId::new(2));
        let mut all = Membership::default();
        all.begin(at(0), a);
        all.begin(at(0), b);
        assert_eq!(all.deadline(at(0)), Some(at(600) + Span(1)), "the kernel probe is due");
        assert_eq!(all.judge(at(0)), []);
        // This daemon stalled for 5 s, and a has closed the session.
        all.end(a, CloseReason::Silent);
        assert_eq!(all.judge(at(5_000)), [(a, NodeState::Unknown)]);
        all.begin(at(5_100), a);
        // b was unplugged meanwhile, which is detected after the usual timeout.
        for look in [5_400, 5_800, 6_200] {
            all.hear(at(look), a);
            assert_eq!(all.judge(at(look)), [], "{look}");
        }
        assert_eq!(all.judge(at(6_201)), [(b, NodeState::Down)]);
        // A Down node stays Down across any stall.
        all.forget(a);
        assert_eq!(all.judge(at(99_000)), []);
    }

    /// Calls `judge` at every deadline and returns the state changes.
    fn pass(all: &mut Membership, from: u64, to: u64) -> Vec<(NodeId, NodeState)> {
        let (mut now, mut found) = (at(from), Vec::new());
        for _ in 0..1_000 {
            found.extend(all.judge(now));
            now = all.deadline(now).unwrap_or(Time(u64::MAX));
            if now > at(to) {
                return found;
            }
        }
        panic!("a deadline that stays in the past");
    }

    #[test]
    fn losing_all_nodes_is_treated_as_local_isolation() {
        let nodes = [1, 2, 3].map(NodeId::new);
        let told = |state| nodes.map(|node| (node, state)).to_vec();
        let mut all = Membership::default();
        nodes.iter().for_each(|node| all.begin(at(0), *node));
        assert_eq!(pass(&mut all, 0, 1_500), told(NodeState::Unknown));
        nodes.iter().for_each(|node| all.end(*node, CloseReason::Silent));
        assert_eq!(pass(&mut all, 1_500, 8_000), []);
        // The switch is back: one node reconnects first, and the others get a grace period.
        all.begin(at(8_000), nodes[0]);
        assert_eq!(pass(&mut all, 8_000, 8_400), []);
        all.begin(at(8_400), nodes[1]);
        assert_eq!(pass(&mut all, 8_400, 8_900), []);
        all.hear(at(8_900), nodes[0]);
        all.hear(at(8_900), nodes[1]);
        // The third was unplugged meanwhile.
        assert_eq!(pass(&mut all, 8_900, 9_500), [(nodes[2], NodeState::Down)]);
        // The wait is bounded.
        let rest = pass(&mut all, 9_500, 30_000);
        let down = rest.iter().filter(|(_, state)| *state == NodeState::Down);
        assert_eq!(down.map(|(node, _)| *node).collect::<Vec<_>>(), nodes[..2]);
        assert_eq!(all.silent(at(60_000)).count(), 0, "a probe cannot change any state");
    }

    #[test]
    fn announced_shutdown_is_down_until_reconnect() {
        let a = NodeId::new(1);
        let mut all = Membership::default();
        all.begin(at(0), a);
        all.end(a, CloseReason::GoesDown);
        assert_eq!(all.deadline(at(10)), Some(at(10)), "at once");
        assert_eq!(all.judge(at(10)), [(a, NodeState::Down)]);
        // Its kernel still responds while it stops its containers.
        all.host_heard(at(300), a);
        assert_eq!((all.judge(at(300)), all.deadline(at(300))), (vec![], None));
        all.begin(at(20_000), a);
        all.end(a, CloseReason::Silent);
        assert_eq!(all.judge(at(20_001)), [(a, NodeState::Unknown)], "the old reason is cleared");
    }

    #[test]
    fn session_message_clears_announced_shutdown() {
        for parting in [CloseReason::Restarts, CloseReason::GoesDown] {
            let mut evidence = Evidence { parting, ..Evidence::new(at(0), at(0)) };
            evidence.hear(at(100));
            assert_eq!(
                evidence,
                Evidence { gossip_heard: at(0), ..Evidence::new(at(100), at(100)) }
            );
        }
    }
}
