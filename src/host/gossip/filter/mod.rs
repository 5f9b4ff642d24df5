//! Validates incoming gossip messages before chitchat sees them.
//!
//! The sender has the cluster key, so it is a member, but it may still be hostile or buggy. This
//! filter drops anything that would crash chitchat or grow its state without bound:
//!
//! | chitchat 0.13 | here |
//! |---|---|
//! | `apply_delta` asserts that a version does not go back | a version below earlier values is rejected (`DeltaBuilder`) |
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

use super::wire::{self, DIGEST_ENTRY_BYTES, DigestEntry, Message, Section, SectionContent, Value};
use super::{AdmittedNodes, KEY_BYTES_MAX, MESSAGE_BYTES_MAX, STATE_BYTES_MAX, VALUE_BYTES_MAX};

/// Maximum length of a node id.
pub(super) const NODE_BYTES_MAX: usize = 32;
/// Maximum known generations across all nodes. Further ones are dropped until others expire.
pub(super) const IDS_MAX: usize = 512;
/// Maximum generations per node, so that a restarting daemon cannot fill the table.
pub(super) const GENERATIONS_PER_NODE_MAX: usize = 32;
/// Maximum keys per generation, including tombstones.
const KEYS_PER_GENERATION_MAX: usize = 128;
/// Maximum bytes of keys and values per generation. Higher than an honest node's limit, because
/// tombstones count too.
const BYTES_PER_GENERATION_MAX: usize = 2 * STATE_BYTES_MAX;
/// Maximum bytes of keys and values across all nodes.
const BYTES_MAX: usize = 4 << 20;

/// The block size of chitchat's deltas. A digest must leave at least this much of a message free.
const DELTA_BLOCK_BYTES: usize = 16_384;
const DIGEST_BYTES_MAX: usize =
    IDS_MAX * (wire::id_bytes_max(NODE_BYTES_MAX) + DIGEST_ENTRY_BYTES) + 64;
const _: () = assert!(DIGEST_BYTES_MAX + DELTA_BLOCK_BYTES < MESSAGE_BYTES_MAX);

/// What a message is checked against.
#[derive(Debug)]
pub(super) struct MessageFilter<'a> {
    /// This member.
    pub(super) local_id: &'a ChitchatId,
    /// The admitted nodes.
    pub(super) nodes: &'a AdmittedNodes,
    /// chitchat's current state.
    pub(super) states: &'a BTreeMap<ChitchatId, NodeState>,
}

/// A filtered message.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct FilteredMessage {
    /// The message to pass to chitchat.
    pub(super) message: Message,
    /// Generations whose heartbeat this message advances.
    pub(super) advanced: Vec<ChitchatId>,
    /// Peers report a higher version or heartbeat for our generation than we have: a lie, or a
    /// reused generation number. They will ignore our updates.
    pub(super) superseded: bool,
    /// The number of dropped items.
    pub(super) dropped: usize,
}

impl MessageFilter<'_> {
    /// Drops the parts of a message that exceed a limit.
    pub(super) fn apply(&self, message: Message) -> FilteredMessage {
        let mut digest = DigestFilter {
            filter: self,
            new: BTreeSet::new(),
            advanced: Vec::new(),
            superseded: false,
            dropped: 0,
        };
        let message = match message {
            Message::Syn { cluster, digest: entries } => {
                Message::Syn { cluster, digest: digest.filter_entries(entries) }
            }
            Message::SynAck { digest: entries, delta } => {
                let entries = digest.filter_entries(entries);
                Message::SynAck {
                    digest: entries,
                    delta: self.filter_delta(delta, &mut digest.dropped),
                }
            }
            Message::Ack { delta } => {
                Message::Ack { delta: self.filter_delta(delta, &mut digest.dropped) }
            }
        };
        let DigestFilter { advanced, superseded, dropped, .. } = digest;
        FilteredMessage { message, advanced, superseded, dropped }
    }

    /// Whether this id is valid and belongs to an admitted node.
    fn is_admitted(&self, id: &ChitchatId) -> bool {
        is_valid_node_id(&id.node_id)
            && is_unicast(id.gossip_advertise_addr)
            && self.nodes.is_admitted(&id.node_id)
    }

    fn filter_delta(&self, delta: Vec<Section>, dropped: &mut usize) -> Vec<Section> {
        let bytes = |state: &NodeState| {
            let values = state.key_values_including_deleted();
            values.map(|(key, value)| key.len() + value.value.len()).sum::<usize>()
        };
        let mut remaining = BYTES_MAX.saturating_sub(self.states.values().map(bytes).sum());
        let mut accepted = Vec::new();
        for mut section in delta {
            // Only this node may update its own state.
            if section.id.node_id == self.local_id.node_id || !self.is_admitted(&section.id) {
                *dropped += 1;
                continue;
            }
            if let SectionContent::Values(values) = &mut section.content {
                let fitting = self.count_fitting(&section.id, values, &mut remaining);
                // Truncate at the first value that does not fit; the prefix stays valid.
                *dropped += values.len() - fitting;
                if fitting == 0 && !values.is_empty() {
                    continue;
                }
                values.truncate(fitting);
            }
            accepted.push(section);
        }
        accepted
    }

    /// How many of the values fit the limits.
    fn count_fitting(&self, id: &ChitchatId, values: &[Value], remaining: &mut usize) -> usize {
        let mut sizes: BTreeMap<&str, usize> = BTreeMap::new();
        if let Some(state) = self.states.get(id) {
            let existing = state.key_values_including_deleted();
            sizes.extend(existing.map(|(key, value)| (key, key.len() + value.value.len())));
        }
        let mut total: usize = sizes.values().sum();
        for (index, value) in values.iter().enumerate() {
            let size = value.key.len() + value.value.len();
            let previous = sizes.insert(&value.key, size).unwrap_or(0);
            total = total + size - previous;
            let fits = is_valid_key(&value.key)
                && value.value.len() <= VALUE_BYTES_MAX
                && sizes.len() <= KEYS_PER_GENERATION_MAX
                && total <= BYTES_PER_GENERATION_MAX
                && size <= *remaining;
            if !fits {
                return index;
            }
            *remaining -= size;
        }
        values.len()
    }
}

/// State for filtering one digest.
struct DigestFilter<'a> {
    filter: &'a MessageFilter<'a>,
    /// Generations that this message introduces.
    new: BTreeSet<ChitchatId>,
    advanced: Vec<ChitchatId>,
    superseded: bool,
    dropped: usize,
}

impl DigestFilter<'_> {
    fn filter_entries(&mut self, entries: Vec<DigestEntry>) -> Vec<DigestEntry> {
        let mut accepted: Vec<DigestEntry> = Vec::new();
        for entry in entries {
            if self.accept_entry(&entry) && accepted.len() < IDS_MAX {
                accepted.push(entry);
            } else {
                self.dropped += 1;
            }
        }
        accepted
    }

    fn accept_entry(&mut self, entry: &DigestEntry) -> bool {
        let local_id = self.filter.local_id;
        if entry.id.node_id == local_id.node_id {
            if let Some(state) = self.filter.states.get(&entry.id) {
                self.superseded |= entry.max_version > state.max_version()
                    || entry.heartbeat > u64::from(state.heartbeat());
            }
            // Our other generations are over, whatever peers claim.
            return entry.id == *local_id;
        }
        if !self.filter.is_admitted(&entry.id) {
            return false;
        }
        if let Some(state) = self.filter.states.get(&entry.id) {
            let previous = u64::from(state.heartbeat());
            // chitchat does not count the first heartbeat.
            if previous > 0 && entry.heartbeat > previous {
                self.advanced.push(entry.id.clone());
            }
            return true;
        }
        let known = self.filter.states.keys().chain(&self.new);
        let generations = known.filter(|id| id.node_id == entry.id.node_id).count();
        if generations >= GENERATIONS_PER_NODE_MAX
            || self.filter.states.len() + self.new.len() >= IDS_MAX
        {
            return false;
        }
        self.new.insert(entry.id.clone());
        true
    }
}

/// Whether this is a valid node id.
pub(super) fn is_valid_node_id(name: &str) -> bool {
    let plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric());
    plain && (1..=NODE_BYTES_MAX).contains(&name.len())
}

/// Whether this is a valid unicast address.
pub(super) fn is_unicast(address: SocketAddr) -> bool {
    let host = match address.ip() {
        IpAddr::V4(ip) => !ip.is_unspecified() && !ip.is_multicast() && !ip.is_broadcast(),
        IpAddr::V6(ip) => !ip.is_unspecified() && !ip.is_multicast(),
    };
    host && address.port() != 0
}

/// Whether this is a valid key.
pub(super) fn is_valid_key(key: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-/:".contains(&byte);
    (1..=KEY_BYTES_MAX).contains(&key.len()) && key.bytes().all(plain)
}

#[cfg(test)]
mod tests;
