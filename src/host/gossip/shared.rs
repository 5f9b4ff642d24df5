//! State shared between the gossip thread and its owner.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use async_channel::{Receiver, Sender, bounded};
use chitchat::ChitchatId;
use skep_base::sync::Mutex;
use skep_base::time::{Span, Time};

use super::beacon::{ACCEPTED_MAX, BeaconFilter};
use super::counters::Counters;
use super::seal::Keys;
use super::{Config, Member};

/// A longer gap between loop iterations (normally half a second) means the process was suspended or
/// starved.
const STALL_THRESHOLD: Span = Span::from_millis(1_200);

/// When peers report newer state for our generation, it is replaced only after `SUPERSEDED_DELAY`,
/// and once it has run for `GENERATION_AGE_MIN`. This stops a lying peer from keeping a node out of
/// gossip.
const SUPERSEDED_DELAY: Span = Span::from_secs(1);
const GENERATION_AGE_MIN: Span = Span::from_secs(6);

/// The nodes that gossip admits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum AdmittedNodes {
    /// Any node with the key, up to a limit. Used when the cluster's membership is unknown.
    #[default]
    All,
    /// Only these.
    Only(BTreeSet<String>),
}

impl AdmittedNodes {
    /// Whether a node is admitted.
    #[must_use]
    pub(crate) fn is_admitted(&self, node: &str) -> bool {
        match self {
            Self::All => true,
            Self::Only(nodes) => nodes.contains(node),
        }
    }
}

/// Desired and observed state, each behind a lock that is never held while waiting.
pub(super) struct SharedState {
    pub(super) config: Config,
    pub(super) counters: Counters,
    desired: Mutex<DesiredState>,
    observed: Mutex<ObservedState>,
    wake_thread: Sender<()>,
    changed: Sender<()>,
}

/// The desired state, set by the owner.
struct DesiredState {
    values: BTreeMap<String, String>,
    keys: Keys,
    nodes: Arc<AdmittedNodes>,
    addresses: Vec<SocketAddr>,
    /// The addresses with which this node starts no round.
    avoided: BTreeSet<IpAddr>,
    stop: bool,
}

/// The state observed by gossip.
#[derive(Default)]
struct ObservedState {
    members: Arc<Vec<Member>>,
    /// When each generation's heartbeat last advanced.
    heartbeats: BTreeMap<ChitchatId, Time>,
    last_iteration: Option<Time>,
    stalled: Option<Time>,
    /// When this chitchat run started, and when peers first reported newer state for it.
    started_at: Time,
    superseded_at: Option<Time>,
    beacon_filter: BeaconFilter,
    /// Beacon sources that the thread has yet to contact, and that the owner has yet to read. Each
    /// list has at most [`ACCEPTED_MAX`] entries; further ones are dropped.
    uncontacted_beacons: Vec<IpAddr>,
    unreported_beacons: Vec<IpAddr>,
}

impl SharedState {
    /// Also returns two receivers: the thread's wake-ups and the change notifications.
    pub(super) fn new(config: Config, keys: Keys) -> (Self, Receiver<()>, Receiver<()>) {
        let (wake_tx, wakeups) = bounded(1);
        let (changed, changes) = bounded(1);
        let desired = DesiredState {
            values: BTreeMap::new(),
            keys,
            nodes: Arc::default(),
            addresses: config.seeds.clone(),
            avoided: BTreeSet::new(),
            stop: false,
        };
        let shared = Self {
            config,
            counters: Counters::default(),
            desired: Mutex::new(desired),
            observed: Mutex::default(),
            wake_thread: wake_tx,
            changed,
        };
        (shared, wakeups, changes)
    }

    fn wake_thread(&self) {
        wake(&self.wake_thread);
    }

    pub(super) fn stop(&self) {
        self.desired.lock().stop = true;
        self.wake_thread();
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.desired.lock().stop
    }

    /// Applies `change`, and wakes the thread if it returns true.
    pub(super) fn change_values<E>(
        &self,
        change: impl FnOnce(&mut BTreeMap<String, String>) -> Result<bool, E>,
    ) -> Result<(), E> {
        if change(&mut self.desired.lock().values)? {
            self.wake_thread();
        }
        Ok(())
    }

    pub(super) fn values(&self) -> BTreeMap<String, String> {
        self.desired.lock().values.clone()
    }

    pub(super) fn set_keys(&self, keys: Keys) {
        self.desired.lock().keys = keys;
        self.wake_thread();
    }

    pub(super) fn keys(&self) -> Keys {
        self.desired.lock().keys.clone()
    }

    pub(super) fn set_nodes(&self, nodes: AdmittedNodes) {
        self.desired.lock().nodes = Arc::new(nodes);
        self.wake_thread();
    }

    pub(super) fn nodes(&self) -> Arc<AdmittedNodes> {
        Arc::clone(&self.desired.lock().nodes)
    }

    pub(super) fn set_addresses(&self, addresses: Vec<SocketAddr>) {
        self.desired.lock().addresses = addresses;
    }

    pub(super) fn set_avoided(&self, avoided: BTreeSet<IpAddr>) {
        self.desired.lock().avoided = avoided;
    }

    pub(super) fn is_avoided(&self, ip: IpAddr) -> bool {
        self.desired.lock().avoided.contains(&ip)
    }

    pub(super) fn addresses(&self) -> Vec<SocketAddr> {
        self.desired.lock().addresses.clone()
    }

    /// Queues the source of a valid beacon, unless it is this node or a live member.
    pub(super) fn receive_beacon(&self, source: IpAddr, datagram: &[u8]) {
        let (now, observed) = (self.config.clock.mono(), &mut *self.observed.lock());
        let is_known = source == self.config.advertise.ip()
            || observed.members.iter().any(|it| it.alive && it.address.ip() == source);
        if is_known || !observed.beacon_filter.accept(now, &self.config.cluster, source, datagram) {
            return;
        }
        for sources in [&mut observed.uncontacted_beacons, &mut observed.unreported_beacons] {
            if sources.len() < ACCEPTED_MAX && !sources.contains(&source) {
                sources.push(source);
            }
        }
        self.wake_thread();
        wake(&self.changed);
    }

    pub(super) fn take_uncontacted_beacons(&self) -> Vec<IpAddr> {
        std::mem::take(&mut self.observed.lock().uncontacted_beacons)
    }

    pub(super) fn take_unreported_beacons(&self) -> Vec<IpAddr> {
        std::mem::take(&mut self.observed.lock().unreported_beacons)
    }

    /// Records a loop iteration, for stall detection.
    pub(super) fn record_iteration(&self) -> Time {
        let now = self.config.clock.mono();
        self.record_iteration_at(now);
        now
    }

    pub(super) fn record_iteration_at(&self, now: Time) {
        let mut observed = self.observed.lock();
        if observed.last_iteration.is_some_and(|last| now.since(last) > STALL_THRESHOLD) {
            observed.stalled = Some(now);
        }
        observed.last_iteration = Some(now);
    }

    /// Time since the last detected stall.
    pub(super) fn since_stall(&self, now: Time) -> Option<Span> {
        self.observed.lock().stalled.map(|stalled| now.since(stalled))
    }

    /// Records the start of a chitchat run.
    pub(super) fn record_start(&self) -> Time {
        let now = self.config.clock.mono();
        let mut observed = self.observed.lock();
        observed.started_at = now;
        observed.superseded_at = None;
        now
    }

    /// Records that peers have newer state for our generation than we do.
    pub(super) fn record_superseded(&self) {
        let now = self.config.clock.mono();
        let mut observed = self.observed.lock();
        observed.superseded_at.get_or_insert(now);
        drop(observed);
        if self.is_superseded() {
            self.wake_thread();
        }
    }

    /// Whether to restart with a new generation.
    pub(super) fn is_superseded(&self) -> bool {
        let now = self.config.clock.mono();
        let observed = self.observed.lock();
        let is_old_enough = now.since(observed.started_at) >= GENERATION_AGE_MIN;
        is_old_enough
            && observed.superseded_at.is_some_and(|first| now.since(first) >= SUPERSEDED_DELAY)
    }

    pub(super) fn record_heartbeats(&self, ids: Vec<ChitchatId>) {
        let now = self.config.clock.mono();
        let mut observed = self.observed.lock();
        for id in ids {
            observed.heartbeats.insert(id, now);
        }
    }

    /// Returns the last heartbeat times, after removing the ids that `keep` rejects.
    pub(super) fn heartbeats(
        &self,
        keep: impl Fn(&ChitchatId) -> bool,
    ) -> BTreeMap<ChitchatId, Time> {
        let mut observed = self.observed.lock();
        observed.heartbeats.retain(|id, _| keep(id));
        observed.heartbeats.clone()
    }

    pub(super) fn members(&self) -> Arc<Vec<Member>> {
        let observed = self.observed.lock();
        let mut members = Arc::clone(&observed.members);
        let newer_heartbeat = |member: &Member| {
            let id = ChitchatId::new(member.node.as_str(), member.generation, member.address);
            observed.heartbeats.get(&id).copied().filter(|at| Some(*at) > member.last_seen)
        };
        if members.iter().any(|member| newer_heartbeat(member).is_some()) {
            for member in Arc::make_mut(&mut members) {
                member.last_seen = newer_heartbeat(member).or(member.last_seen);
            }
        }
        members
    }

    /// Publishes the member list, and notifies the owner if it changed.
    pub(super) fn publish_members(&self, members: Vec<Member>) {
        let mut observed = self.observed.lock();
        let same = |one: &Member, other: &Member| {
            one == &Member { last_seen: one.last_seen, ..other.clone() }
        };
        let previous = std::mem::replace(&mut observed.members, Arc::new(members));
        let now = &observed.members;
        let unchanged =
            previous.len() == now.len() && previous.iter().zip(now.iter()).all(|(a, b)| same(a, b));
        drop(observed);
        if !unchanged {
            wake(&self.changed);
        }
    }
}

/// Sends a wake-up, unless one is already pending.
fn wake(sender: &Sender<()>) {
    match sender.try_send(()) {
        Ok(()) | Err(_) => {}
    }
}
