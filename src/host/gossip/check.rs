//! Validates incoming gossip messages before chitchat sees them.
//!
//! The sender has the cluster key, so it is a member, but it may still be hostile or buggy. This
//! filter drops anything that would crash chitchat or grow its state without bound:
//!
//! | chitchat 0.13 | here |
//! |---|---|
//! | `apply_delta` asserts that a version does not go back | a version below earlier values is rejected (`Deltas`) |
//! | a delta for the local node makes the next `set` assert or overflow | sections for the local node are dropped |
//! | a listener's range splits a key after its first byte | keys are ASCII |
//! | a digest larger than a message fails the assertion `mtu >= 100` | ids are limited to [`IDS_MAX`] |
//! | `Delta::serialize` asserts one length under two block sizes | the same: see the constant assertion |
//! | a value above 64 KiB blocks all later values | values are limited to [`VALUE_BYTES_MAX`] |
//! | ids, keys and values are kept without limit | limited per node, per generation and in total |
//!
//! It cannot stop a member that sends well-formed lies about others, making a node look alive or
//! dead or hiding its values. Gossip is therefore only a hint and never decides anything alone.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use chitchat::{ChitchatId, NodeState};

use super::wire::{self, KNOWN_BYTES, Known, Message, News, Section, Value};
use super::{KEY_BYTES_MAX, MESSAGE_BYTES_MAX, Nodes, STATE_BYTES_MAX, VALUE_BYTES_MAX};

/// Maximum length of a node id.
pub(super) const NODE_BYTES_MAX: usize = 32;
/// Maximum known generations across all nodes. Further ones are dropped until others expire.
pub(super) const IDS_MAX: usize = 512;
/// Maximum generations per node, so that a restarting daemon cannot fill the table.
pub(super) const STARTS_MAX: usize = 32;
/// Maximum keys per generation, including tombstones.
const KEYS_OF_START_MAX: usize = 128;
/// Maximum bytes of keys and values per generation. Higher than an honest node's limit, because
/// tombstones count too.
const BYTES_OF_START_MAX: usize = 2 * STATE_BYTES_MAX;
/// Maximum bytes of keys and values across all nodes.
const BYTES_MAX: usize = 4 << 20;

/// The block size of chitchat's deltas. A digest must leave at least this much of a message free.
const DELTA_BLOCK_BYTES: usize = 16_384;
const DIGEST_BYTES_MAX: usize = IDS_MAX * (wire::id_bytes_max(NODE_BYTES_MAX) + KNOWN_BYTES) + 64;
const _: () = assert!(DIGEST_BYTES_MAX + DELTA_BLOCK_BYTES < MESSAGE_BYTES_MAX);

/// What a message is checked against.
#[derive(Debug)]
pub(super) struct Check<'a> {
    /// This member.
    pub(super) own: &'a ChitchatId,
    /// The admitted nodes.
    pub(super) nodes: &'a Nodes,
    /// chitchat's current state.
    pub(super) states: &'a BTreeMap<ChitchatId, NodeState>,
}

/// A filtered message.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Checked {
    /// The message to pass to chitchat.
    pub(super) message: Message,
    /// Generations whose heartbeat this message advances.
    pub(super) beating: Vec<ChitchatId>,
    /// Peers report a higher version or heartbeat for our generation than we have: a lie, or a
    /// reused generation number. They will ignore our updates.
    pub(super) disowned: bool,
    /// The number of dropped items.
    pub(super) left_out: usize,
}

impl Check<'_> {
    /// Drops the parts of a message that exceed a limit.
    pub(super) fn message(&self, message: Message) -> Checked {
        let mut digest = Digest {
            check: self,
            new: BTreeSet::new(),
            beating: Vec::new(),
            disowned: false,
            out: 0,
        };
        let message = match message {
            Message::Syn { cluster, digest: entries } => {
                Message::Syn { cluster, digest: digest.keep(entries) }
            }
            Message::SynAck { digest: entries, delta } => {
                let entries = digest.keep(entries);
                Message::SynAck { digest: entries, delta: self.delta(delta, &mut digest.out) }
            }
            Message::Ack { delta } => Message::Ack { delta: self.delta(delta, &mut digest.out) },
        };
        let Digest { beating, disowned, out, .. } = digest;
        Checked { message, beating, disowned, left_out: out }
    }

    /// Whether this id is valid and belongs to an admitted node.
    fn is_admitted(&self, id: &ChitchatId) -> bool {
        is_node(&id.node_id)
            && is_reachable(id.gossip_advertise_addr)
            && self.nodes.admit(&id.node_id)
    }

    fn delta(&self, delta: Vec<Section>, out: &mut usize) -> Vec<Section> {
        let bytes = |state: &NodeState| {
            let values = state.key_values_including_deleted();
            values.map(|(key, value)| key.len() + value.value.len()).sum::<usize>()
        };
        let mut left = BYTES_MAX.saturating_sub(self.states.values().map(bytes).sum());
        let mut kept = Vec::new();
        for mut section in delta {
            // Only this node may update its own state.
            if section.id.node_id == self.own.node_id || !self.is_admitted(&section.id) {
                *out += 1;
                continue;
            }
            if let News::Values(values) = &mut section.what {
                let fit = self.fit(&section.id, values, &mut left);
                // Truncate at the first value that does not fit; the prefix stays valid.
                *out += values.len() - fit;
                if fit == 0 && !values.is_empty() {
                    continue;
                }
                values.truncate(fit);
            }
            kept.push(section);
        }
        kept
    }

    /// How many of the values fit the limits.
    fn fit(&self, id: &ChitchatId, values: &[Value], left: &mut usize) -> usize {
        let mut sizes: BTreeMap<&str, usize> = BTreeMap::new();
        if let Some(state) = self.states.get(id) {
            let there = state.key_values_including_deleted();
            sizes.extend(there.map(|(key, value)| (key, key.len() + value.value.len())));
        }
        let mut total: usize = sizes.values().sum();
        for (number, value) in values.iter().enumerate() {
            let size = value.key.len() + value.value.len();
            let before = sizes.insert(&value.key, size).unwrap_or(0);
            total = total + size - before;
            let fits = is_key(&value.key)
                && value.value.len() <= VALUE_BYTES_MAX
                && sizes.len() <= KEYS_OF_START_MAX
                && total <= BYTES_OF_START_MAX
                && size <= *left;
            if !fits {
                return number;
            }
            *left -= size;
        }
        values.len()
    }
}

/// State for filtering one digest.
struct Digest<'a> {
    check: &'a Check<'a>,
    /// Generations that this message introduces.
    new: BTreeSet<ChitchatId>,
    beating: Vec<ChitchatId>,
    disowned: bool,
    out: usize,
}

impl Digest<'_> {
    fn keep(&mut self, entries: Vec<Known>) -> Vec<Known> {
        let mut kept: Vec<Known> = Vec::new();
        for entry in entries {
            if self.may_stay(&entry) && kept.len() < IDS_MAX {
                kept.push(entry);
            } else {
                self.out += 1;
            }
        }
        kept
    }

    fn may_stay(&mut self, entry: &Known) -> bool {
        let own = self.check.own;
        if entry.id.node_id == own.node_id {
            if let Some(state) = self.check.states.get(&entry.id) {
                self.disowned |= entry.max_version > state.max_version()
                    || entry.heartbeat > u64::from(state.heartbeat());
            }
            // Our other generations are over, whatever peers claim.
            return entry.id == *own;
        }
        if !self.check.is_admitted(&entry.id) {
            return false;
        }
        if let Some(state) = self.check.states.get(&entry.id) {
            let before = u64::from(state.heartbeat());
            // chitchat does not count the first heartbeat.
            if before > 0 && entry.heartbeat > before {
                self.beating.push(entry.id.clone());
            }
            return true;
        }
        let known = self.check.states.keys().chain(&self.new);
        let starts = known.filter(|id| id.node_id == entry.id.node_id).count();
        if starts >= STARTS_MAX || self.check.states.len() + self.new.len() >= IDS_MAX {
            return false;
        }
        self.new.insert(entry.id.clone());
        true
    }
}

/// Whether this is a valid node id.
pub(super) fn is_node(name: &str) -> bool {
    let plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric());
    plain && (1..=NODE_BYTES_MAX).contains(&name.len())
}

/// Whether this is a valid unicast address.
pub(super) fn is_reachable(address: SocketAddr) -> bool {
    let host = match address.ip() {
        IpAddr::V4(ip) => !ip.is_unspecified() && !ip.is_multicast() && !ip.is_broadcast(),
        IpAddr::V6(ip) => !ip.is_unspecified() && !ip.is_multicast(),
    };
    host && address.port() != 0
}

/// Whether this is a valid key.
pub(super) fn is_key(key: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-/:".contains(&byte);
    (1..=KEY_BYTES_MAX).contains(&key.len()) && key.bytes().all(plain)
}

#[cfg(test)]
mod tests;
