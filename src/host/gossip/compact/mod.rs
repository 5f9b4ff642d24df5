//! The compact wire encoding of gossip messages.
//!
//! Every digest lists every node, and with 25-character ids that is most of the traffic. So a node
//! generation that the receiver listed in its own last digest is sent as a four-byte tag, and
//! integers have variable length.
//!
//! ```text
//! message  kind 1 (0 Syn, 1 SynAck, 2 Ack) | digest (not of Ack) | delta (not of Syn)
//! digest   count | (name | heartbeat | last gc | version) …
//! delta    (0 name last-gc from | 1 key-length key value-length value version status | 2 version) …
//! name     0 tag 4 | length 1–32, node, generation, 4 or 6, address, port 2
//! ```
//! Counts, versions and lengths are LEB128, as in postcard. The cluster id is omitted, because the
//! encryption key is bound to it. Messages that chitchat would never send, or would crash on, are
//! rejected (see [`DeltaBuilder`]).
//!
//! Invariant: no input causes a panic or allocates more than a few times its own length.

use std::collections::BTreeMap;

use chitchat::ChitchatId;

use super::MESSAGE_BYTES_MAX;
use super::filter::NODE_BYTES_MAX;
use super::wire::{self, DeltaBuilder, DigestEntry, Message, Reader, Section, Value};

/// The short id of a node generation. On a collision the entry applies to both, which is harmless:
/// a node's own report about itself takes precedence.
pub(super) type Tag = u32;

pub(super) fn tag(id: &ChitchatId) -> Tag {
    let mut bytes = Vec::with_capacity(64);
    write_full_id(&mut bytes, id);
    crc32fast::hash(&bytes)
}

/// A digest, indexed by tag.
pub(super) type TaggedDigest = BTreeMap<Tag, DigestVersions>;

/// A digest entry for one generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DigestVersions {
    heartbeat: u64,
    last_gc: u64,
    max_version: u64,
}

/// The number of peers that chitchat sends a Syn to in each round.
const SYN_FANOUT: usize = 3;

/// A decoded message.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct DecodedMessage {
    pub(super) message: Message,
    /// The sender's complete digest; `None` if the message has none.
    pub(super) tagged_digest: Option<TaggedDigest>,
}

/// Decodes a message, resolving tags against `known`. `None` if it is invalid.
pub(super) fn read<'a>(
    message: &[u8],
    cluster: &str,
    known_ids: impl Iterator<Item = &'a ChitchatId>,
) -> Option<DecodedMessage> {
    let mut index = TagIndex(BTreeMap::new());
    for id in known_ids {
        index.add(id);
    }
    let mut reader = Reader(message);
    let kind = reader.u8()?;
    let (mut tagged_digest, mut digest) = (None, Vec::new());
    if kind <= 1 {
        let mut tags = TaggedDigest::new();
        for _ in 0..reader.varint()? {
            let (tag, ids) = index.read(&mut reader)?;
            let (heartbeat, last_gc, max_version) =
                (reader.varint()?, reader.varint()?, reader.varint()?);
            tags.insert(tag, DigestVersions { heartbeat, last_gc, max_version });
            let entry = |id| DigestEntry { id, heartbeat, last_gc, max_version };
            digest.extend(ids.into_iter().map(entry));
        }
        tagged_digest = Some(tags);
    }
    let mut deltas = DeltaBuilder::default();
    if kind == 1 || kind == 2 {
        while !reader.0.is_empty() {
            read_operation(&mut reader, &mut index, &mut deltas)?;
        }
    }
    let delta = deltas.finish();
    let message = match kind {
        0 => Message::Syn { cluster: cluster.to_owned(), digest },
        1 => Message::SynAck { digest, delta },
        2 => Message::Ack { delta },
        3.. => return None,
    };
    reader.0.is_empty().then_some(DecodedMessage { message, tagged_digest })
}

fn read_operation(
    reader: &mut Reader<'_>,
    index: &mut TagIndex,
    deltas: &mut DeltaBuilder,
) -> Option<()> {
    match reader.u8()? {
        0 => {
            let (_, ids) = index.read(reader)?;
            let (last_gc, from) = (reader.varint()?, reader.varint()?);
            // For an unknown tag, the following operations are parsed and dropped.
            deltas.section(ids.into_iter().next(), last_gc, from)
        }
        1 => {
            let key = reader.varint_text()?.to_owned();
            let value = reader.varint_text()?.to_owned();
            deltas.value(Value { key, value, version: reader.varint()?, status: reader.u8()? })
        }
        2 => deltas.version(reader.varint()?),
        3.. => None,
    }
}

/// Whether a SynAck carries nothing but routine heartbeats for a peer whose last digest is `peer_digest`.
/// In a cluster this small, the next Syn delivers those within half a second. A peer whose
/// heartbeats lag further, because Syns were lost or do not reach it, still gets the reply.
pub(super) fn is_redundant_syn_ack(message: &Message, peer_digest: &TaggedDigest) -> bool {
    let Message::SynAck { digest, delta } = message else { return false };
    // A node's heartbeat increments once per Syn received and once per round.
    let heartbeat_lag_max = digest.len() as u64 + 1;
    let peer_has_entry = |entry: &DigestEntry| {
        peer_digest.get(&tag(&entry.id)).is_some_and(|it| {
            (it.last_gc, it.max_version) == (entry.last_gc, entry.max_version)
                && it.heartbeat.saturating_add(heartbeat_lag_max) >= entry.heartbeat
        })
    };
    delta.is_empty()
        && digest.len() <= SYN_FANOUT + 1
        && digest.len() == peer_digest.len()
        && digest.iter().all(peer_has_entry)
}

/// Encodes a message for a peer that knows the tags in `known`. An oversized delta is truncated;
/// the rest is sent in a later round. `None` if there is nothing to send or the message exceeds
/// chitchat's size limit.
pub(super) fn write(message: &Message, peer_tags: &TaggedDigest) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(512);
    match message {
        Message::Syn { digest, .. } => {
            out.push(0);
            write_digest(&mut out, digest, peer_tags);
        }
        Message::SynAck { digest, delta } => {
            out.push(1);
            write_digest(&mut out, digest, peer_tags);
            write_delta(&mut out, delta, peer_tags);
        }
        // Skip empty Acks, which are a third of chitchat's idle traffic.
        Message::Ack { delta } if delta.is_empty() => return None,
        Message::Ack { delta } => {
            out.push(2);
            write_delta(&mut out, delta, peer_tags);
        }
    }
    (out.len() <= MESSAGE_BYTES_MAX).then_some(out)
}

fn write_digest(out: &mut Vec<u8>, digest: &[DigestEntry], peer_tags: &TaggedDigest) {
    write_varint(out, digest.len() as u64);
    for entry in digest {
        write_id(out, &entry.id, peer_tags);
        for part in [entry.heartbeat, entry.last_gc, entry.max_version] {
            write_varint(out, part);
        }
    }
}

fn write_delta(out: &mut Vec<u8>, delta: &[Section], peer_tags: &TaggedDigest) {
    for section in delta {
        let mut first = vec![0];
        write_id(&mut first, &section.id, peer_tags);
        write_varint(&mut first, section.last_gc);
        write_varint(&mut first, section.from);
        let (values, version) = section.content.parts();
        let values = values.iter().map(|value| {
            let mut bytes = vec![1];
            for text in [&value.key, &value.value] {
                write_varint(&mut bytes, text.len() as u64);
                bytes.extend_from_slice(text.as_bytes());
            }
            write_varint(&mut bytes, value.version);
            bytes.push(value.status);
            bytes
        });
        let version = version.map(|version| {
            let mut bytes = vec![2];
            write_varint(&mut bytes, version);
            bytes
        });
        for encoded in std::iter::once(first).chain(values).chain(version) {
            if out.len() + encoded.len() > MESSAGE_BYTES_MAX {
                return;
            }
            out.extend(encoded);
        }
    }
}

fn write_id(out: &mut Vec<u8>, id: &ChitchatId, peer_tags: &TaggedDigest) {
    let tag = tag(id);
    if peer_tags.contains_key(&tag) {
        out.push(0);
        out.extend(tag.to_le_bytes());
    } else {
        write_full_id(out, id);
    }
}

fn write_full_id(out: &mut Vec<u8>, id: &ChitchatId) {
    // No member has a longer id, so truncation is safe.
    let node = id.node_id.as_bytes();
    let node = &node[..node.len().min(NODE_BYTES_MAX)];
    out.push(u8::try_from(node.len()).unwrap_or(u8::MAX));
    out.extend_from_slice(node);
    write_varint(out, id.generation_id);
    wire::address(out, id.gossip_advertise_addr);
}

/// LEB128.
fn write_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value.to_le_bytes()[0] | 0x80);
        value >>= 7;
    }
    out.push(value.to_le_bytes()[0]);
}

/// Maps tags to node generations.
struct TagIndex(BTreeMap<Tag, Vec<ChitchatId>>);

impl TagIndex {
    fn add(&mut self, id: &ChitchatId) -> Tag {
        let tag = tag(id);
        let ids = self.0.entry(tag).or_default();
        if !ids.contains(id) {
            ids.push(id.clone());
        }
        tag
    }

    /// Reads a name and returns the matching ids; none for an unknown tag.
    fn read(&mut self, reader: &mut Reader<'_>) -> Option<(Tag, Vec<ChitchatId>)> {
        let len = usize::from(reader.u8()?);
        if len == 0 {
            let tag = reader.u32()?;
            return Some((tag, self.0.get(&tag).cloned().unwrap_or_default()));
        }
        if len > NODE_BYTES_MAX {
            return None;
        }
        let node = std::str::from_utf8(reader.take(len)?).ok()?;
        let (generation, address) = (reader.varint()?, reader.address()?);
        let id = ChitchatId::new(node, generation, address);
        Some((self.add(&id), vec![id]))
    }
}

impl<'a> Reader<'a> {
    /// Reads LEB128; accepts non-minimal encodings.
    fn varint(&mut self) -> Option<u64> {
        let mut value = 0_u64;
        for shift in (0..64).step_by(7) {
            let byte = self.u8()?;
            let part = u64::from(byte & 0x7f);
            if shift == 63 && part > 1 {
                return None;
            }
            value |= part << shift;
            if byte < 0x80 {
                return Some(value);
            }
        }
        None
    }

    fn varint_text(&mut self) -> Option<&'a str> {
        let len = usize::try_from(self.varint()?).ok()?;
        std::str::from_utf8(self.take(len)?).ok()
    }
}

#[cfg(test)]
mod tests;
