//! State shared between the gossip thread and its owner.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use async_channel::{Receiver, Sender, bounded};
use chitchat::ChitchatId;

use super::counters::Counters;
use super::seal::Keys;
use super::{Config, Member};
use crate::base::time::{Span, Time};

/// A longer gap between loop iterations (normally half a second) means the process was suspended or
/// starved.
const STALL: Span = Span::from_millis(1_200);

/// When peers report newer state for our generation, it is replaced only after `DISOWNED_AFTER`,
/// and once it has run for `DISOWNED_EVERY`. This stops a lying peer from keeping a node out of
/// gossip.
const DISOWNED_AFTER: Span = Span::from_secs(1);
const DISOWNED_EVERY: Span = Span::from_secs(6);

/// The nodes that gossip admits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Nodes {
    /// Any node with the key, up to a limit. Used when the cluster's membership is unknown.
    #[default]
    All,
    /// Only these.
    Only(BTreeSet<String>),
}

impl Nodes {
    /// Whether a node is admitted.
    #[must_use]
    pub fn admit(&self, node: &str) -> bool {
        match self {
            Self::All => true,
            Self::Only(nodes) => nodes.contains(node),
        }
    }
}

/// Desired and observed state, each behind a lock that is never held while waiting.
pub(super) struct Shared {
    pub(super) config: Config,
    pub(super) counters: Counters,
    wanted: Mutex<Wanted>,
    known: Mutex<Known>,
    nudge: Sender<()>,
    changed: Sender<()>,
}

/// The desired state, set by the owner.
struct Wanted {
    values: BTreeMap<String, String>,
    keys: Keys,
    nodes: Arc<Nodes>,
    addresses: Vec<SocketAddr>,
    stop: bool,
}

/// The state observed by gossip.
#[derive(Default)]
struct Known {
    members: Arc<Vec<Member>>,
    /// When each generation's heartbeat last advanced.
    beats: BTreeMap<ChitchatId, Time>,
    turn: Option<Time>,
    stalled: Option<Time>,
    /// When this chitchat run started, and when peers first reported newer state for it.
    began: Time,
    disowned: Option<Time>,
}

impl Shared {
    /// Also returns two receivers: the thread's wake-ups and the change notifications.
    pub(super) fn new(config: Config, keys: Keys) -> (Self, Receiver<()>, Receiver<()>) {
        let (nudge, nudged) = bounded(1);
        let (changed, changes) = bounded(1);
        let wanted = Wanted {
            values: BTreeMap::new(),
            keys,
            nodes: Arc::default(),
            addresses: config.seeds.clone(),
            stop: false,
        };
        let shared = Self {
            config,
            counters: Counters::default(),
            wanted: Mutex::new(wanted),
            known: Mutex::default(),
            nudge,
            changed,
        };
        (shared, nudged, changes)
    }

    fn wanted(&self) -> MutexGuard<'_, Wanted> {
        // Poisoning is harmless: each change is a single assignment.
        self.wanted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn nudge(&self) {
        wake(&self.nudge);
    }

    pub(super) fn stop(&self) {
        self.wanted().stop = true;
        self.nudge();
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.wanted().stop
    }

    /// Applies `change`, and wakes the thread if it returns true.
    pub(super) fn change_values<E>(
        &self,
        change: impl FnOnce(&mut BTreeMap<String, String>) -> Result<bool, E>,
    ) -> Result<(), E> {
        if change(&mut self.wanted().values)? {
            self.nudge();
        }
        Ok(())
    }

    pub(super) fn values(&self) -> BTreeMap<String, String> {
        self.wanted().values.clone()
    }

    pub(super) fn set_keys(&self, keys: Keys) {
        self.wanted().keys = keys;
        self.nudge();
    }

    pub(super) fn keys(&self) -> Keys {
        self.wanted().keys.clone()
    }

    pub(super) fn set_nodes(&self, nodes: Nodes) {
        self.wanted().nodes = Arc::new(nodes);
        self.nudge();
    }

    pub(super) fn nodes(&self) -> Arc<Nodes> {
        Arc::clone(&self.wanted().nodes)
    }

    pub(super) fn set_addresses(&self, addresses: Vec<SocketAddr>) {
        self.wanted().addresses = addresses;
    }

    pub(super) fn addresses(&self) -> Vec<SocketAddr> {
        self.wanted().addresses.clone()
    }

    /// Records a loop iteration, for stall detection.
    pub(super) fn turn(&self) -> Time {
        let now = self.config.clock.mono();
        self.turn_at(now);
        now
    }

    pub(super) fn turn_at(&self, now: Time) {
        let mut known = self.known();
        if known.turn.is_some_and(|last| now.since(last) > STALL) {
            known.stalled = Some(now);
        }
        known.turn = Some(now);
    }

    /// Time since the last detected stall.
    pub(super) fn since_stall(&self, now: Time) -> Option<Span> {
        self.known().stalled.map(|stalled| now.since(stalled))
    }

    /// Records the start of a chitchat run.
    pub(super) fn begin(&self) -> Time {
        let now = self.config.clock.mono();
        let mut known = self.known();
        known.began = now;
        known.disowned = None;
        now
    }

    /// Records that peers have newer state for our generation than we do.
    pub(super) fn disowned(&self) {
        let now = self.config.clock.mono();
        let mut known = self.known();
        known.disowned.get_or_insert(now);
        drop(known);
        if self.is_disowned() {
            self.nudge();
        }
    }

    /// Whether to restart with a new generation.
    pub(super) fn is_disowned(&self) -> bool {
        let now = self.config.clock.mono();
        let known = self.known();
        let lasted = now.since(known.began) >= DISOWNED_EVERY;
        lasted && known.disowned.is_some_and(|first| now.since(first) >= DISOWNED_AFTER)
    }

    pub(super) fn beating(&self, ids: Vec<ChitchatId>) {
        let now = self.config.clock.mono();
        let mut known = self.known();
        for id in ids {
            known.beats.insert(id, now);
        }
    }

    /// Returns the last heartbeat times, after removing the ids that `keep` rejects.
    pub(super) fn beats(&self, keep: impl Fn(&ChitchatId) -> bool) -> BTreeMap<ChitchatId, Time> {
        let mut known = self.known();
        known.beats.retain(|id, _| keep(id));
        known.beats.clone()
    }

    pub(super) fn members(&self) -> Arc<Vec<Member>> {
        let known = self.known();
        let mut members = Arc::clone(&known.members);
        let later = |member: &Member| {
            let beat = known.beats.iter().find(|(id, _)| {
                *id.node_id == *member.node && id.generation_id == member.generation
            });
            beat.map(|(_, at)| *at).filter(|at| Some(*at) > member.heard)
        };
        if members.iter().any(|member| later(member).is_some()) {
            for member in Arc::make_mut(&mut members) {
                member.heard = later(member).or(member.heard);
            }
        }
        members
    }

    /// Publishes the member list, and notifies the owner if it changed.
    pub(super) fn tell(&self, members: Vec<Member>) {
        let mut known = self.known();
        let same =
            |one: &Member, other: &Member| one == &Member { heard: one.heard, ..other.clone() };
        let before = std::mem::replace(&mut known.members, Arc::new(members));
        let now = &known.members;
        let unchanged =
            before.len() == now.len() && before.iter().zip(now.iter()).all(|(a, b)| same(a, b));
        drop(known);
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
