//! Decodes the messages that the local chitchat sends, and encodes the ones it receives.
//!
//! This format never goes over the network (`compact` does), so chitchat's decoder sees only our
//! own encoding of what `filter` accepted. The format is chitchat 0.13's (`message_serialize.rs`,
//! `serialize.rs`, `digest.rs`, `delta.rs`), version 0; version 1 only adds compression.

use std::net::{IpAddr, SocketAddr};
use std::str;
use std::sync::Arc;

use chitchat::ChitchatId;

use super::MESSAGE_BYTES_MAX;

/// Maximum decompressed size of a delta. A longer one is truncated.
const STREAM_BYTES_MAX: usize = 256 << 10;

const MAGIC: u16 = 45_139;
/// chitchat's `ProtocolVersion::V0`.
const VERSION: u8 = 0;
/// The largest block that chitchat's decoder accepts.
const BLOCK_BYTES_MAX: usize = 65_535;

/// A gossip message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Message {
    /// The sender's digest.
    Syn { cluster: String, digest: Vec<DigestEntry> },
    /// The sender's digest, and the updates that the receiver lacks.
    SynAck { digest: Vec<DigestEntry>, delta: Vec<Section> },
    /// The updates that the receiver lacks.
    Ack { delta: Vec<Section> },
}

impl Message {
    /// Whether this is an Ack without updates, which need not be sent.
    pub(super) fn is_empty(&self) -> bool {
        matches!(self, Self::Ack { delta } if delta.is_empty())
    }
}

/// A digest entry for one node generation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DigestEntry {
    pub(super) id: ChitchatId,
    pub(super) heartbeat: u64,
    pub(super) last_gc: u64,
    pub(super) max_version: u64,
}

/// The part of a delta for one node generation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Section {
    pub(super) id: ChitchatId,
    pub(super) last_gc: u64,
    pub(super) from: u64,
    pub(super) content: SectionContent,
}

/// The content of a section.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SectionContent {
    /// Zero or more values, in strictly increasing version order.
    Values(Vec<Value>),
    /// No values, only a new maximum version.
    Version(u64),
}

/// The highest of chitchat's `DeletionStatusMutation`.
const STATUS_MAX: u8 = 2;

/// A key-value update or a tombstone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Value {
    pub(super) key: String,
    pub(super) value: String,
    pub(super) version: u64,
    /// chitchat's `DeletionStatusMutation`: set, deleted, or deleted after a TTL.
    pub(super) status: u8,
}

impl SectionContent {
    /// The values, and the version if there are none.
    pub(super) fn parts(&self) -> (&[Value], Option<u64>) {
        match self {
            Self::Values(values) => (values, None),
            Self::Version(version) => (&[], Some(*version)),
        }
    }
}

/// Builds delta sections during decoding. Rejects what would crash chitchat: non-increasing
/// versions, a version after values, or a duplicate node.
#[derive(Default)]
pub(super) struct DeltaBuilder {
    sections: Vec<Section>,
    /// The current section has an unknown id: it is validated and then dropped.
    is_unknown_id: bool,
}

impl DeltaBuilder {
    /// Starts a section. `None` from this or the following methods means that the message must be
    /// rejected.
    pub(super) fn section(
        &mut self,
        id: Option<ChitchatId>,
        last_gc: u64,
        from: u64,
    ) -> Option<()> {
        self.drop_unknown_section();
        self.is_unknown_id = id.is_none();
        let id = id.unwrap_or_else(|| ChitchatId::new("", 0, ([0, 0, 0, 0], 0).into()));
        let is_duplicate = self.sections.iter().any(|other| other.id == id);
        self.sections.push(Section {
            id,
            last_gc,
            from,
            content: SectionContent::Values(Vec::new()),
        });
        (!is_duplicate).then_some(())
    }

    /// Adds a value to the current section.
    pub(super) fn value(&mut self, value: Value) -> Option<()> {
        let SectionContent::Values(values) = &mut self.sections.last_mut()?.content else {
            return None;
        };
        let is_increasing = values.last().map_or(0, |last| last.version) < value.version;
        let is_valid = is_increasing && value.status <= STATUS_MAX;
        values.push(value);
        is_valid.then_some(())
    }

    /// The version of a section without values.
    pub(super) fn version(&mut self, version: u64) -> Option<()> {
        let last = self.sections.last_mut()?;
        let has_no_values =
            matches!(&last.content, SectionContent::Values(values) if values.is_empty());
        last.content = SectionContent::Version(version);
        (has_no_values && version > 0).then_some(())
    }

    pub(super) fn finish(mut self) -> Vec<Section> {
        self.drop_unknown_section();
        self.sections
    }

    fn drop_unknown_section(&mut self) {
        if self.is_unknown_id {
            self.sections.pop();
        }
    }
}

/// Decodes a message from the local chitchat. `None` if it is invalid or a `BadCluster`, which is
/// not needed here.
pub(super) fn read(message: &[u8]) -> Option<Message> {
    if message.len() > MESSAGE_BYTES_MAX {
        return None;
    }
    let mut reader = Reader(message);
    if reader.u16()? != MAGIC || reader.u8()? != VERSION {
        return None;
    }
    let message = match reader.u8()? {
        0 => {
            let digest = digest(&mut reader)?;
            Message::Syn { cluster: reader.text()?.to_owned(), digest }
        }
        1 => Message::SynAck { digest: digest(&mut reader)?, delta: delta(&mut reader)? },
        2 => Message::Ack { delta: delta(&mut reader)? },
        3.. => return None,
    };
    reader.0.is_empty().then_some(message)
}

fn digest(reader: &mut Reader<'_>) -> Option<Vec<DigestEntry>> {
    let mut entries = Vec::new();
    for _ in 0..reader.u16()? {
        let id = reader.id()?;
        let (heartbeat, last_gc, max_version) = (reader.u64()?, reader.u64()?, reader.u64()?);
        entries.push(DigestEntry { id, heartbeat, last_gc, max_version });
    }
    Some(entries)
}

fn delta(reader: &mut Reader<'_>) -> Option<Vec<Section>> {
    let stream = decompress_blocks(reader)?;
    let mut builder = DeltaBuilder::default();
    let mut reader = Reader(&stream.bytes);
    while !reader.0.is_empty() {
        match operation(&mut reader) {
            Some(operation) => operation.apply(&mut builder)?,
            // Each prefix is valid by itself; the rest comes in the next message.
            None if stream.truncated => break,
            None => return None,
        }
    }
    Some(builder.finish())
}

/// One operation of a delta.
enum Operation {
    Section(ChitchatId, u64, u64),
    Value(Value),
    Version(u64),
}

impl Operation {
    fn apply(self, builder: &mut DeltaBuilder) -> Option<()> {
        match self {
            Self::Section(id, last_gc, from) => builder.section(Some(id), last_gc, from),
            Self::Value(value) => builder.value(value),
            Self::Version(version) => builder.version(version),
        }
    }
}

fn operation(reader: &mut Reader<'_>) -> Option<Operation> {
    Some(match reader.u8()? {
        0 => Operation::Section(reader.id()?, reader.u64()?, reader.u64()?),
        1 => {
            let (key, value) = (reader.text()?.to_owned(), reader.text()?.to_owned());
            Operation::Value(Value { key, value, version: reader.u64()?, status: reader.u8()? })
        }
        2 => Operation::Version(reader.u64()?),
        3.. => return None,
    })
}

/// Concatenated, decompressed blocks.
struct Stream {
    bytes: Vec<u8>,
    /// The stream was truncated at the limit.
    truncated: bool,
}

fn decompress_blocks(reader: &mut Reader<'_>) -> Option<Stream> {
    let mut bytes = Vec::new();
    let mut truncated = false;
    loop {
        let kind = reader.u8()?;
        if kind == 0 {
            return Some(Stream { bytes, truncated });
        }
        let len = usize::from(reader.u16()?);
        let block = reader.take(len)?;
        if truncated {
            continue;
        }
        match kind {
            1 => {
                let mut plain = Vec::with_capacity(BLOCK_BYTES_MAX);
                zstd_safe::decompress(&mut plain, block).ok()?;
                bytes.append(&mut plain);
            }
            2 => bytes.extend_from_slice(block),
            0 | 3.. => return None,
        }
        if bytes.len() > STREAM_BYTES_MAX {
            bytes.truncate(STREAM_BYTES_MAX);
            truncated = true;
        }
    }
}

/// Encodes a message. An oversized delta is truncated; the rest arrives in a later round. The
/// digest must fit.
pub(super) fn write(message: &Message) -> Vec<u8> {
    let mut out = Vec::with_capacity(1_024);
    out.extend(MAGIC.to_le_bytes());
    out.push(VERSION);
    match message {
        Message::Syn { cluster, digest } => {
            out.push(0);
            write_digest(&mut out, digest);
            text(&mut out, cluster);
        }
        Message::SynAck { digest, delta } => {
            out.push(1);
            write_digest(&mut out, digest);
            write_delta(&mut out, delta);
        }
        Message::Ack { delta } => {
            out.push(2);
            write_delta(&mut out, delta);
        }
    }
    out
}

fn write_digest(out: &mut Vec<u8>, digest: &[DigestEntry]) {
    // `filter` limits a digest to far fewer entries.
    out.extend(u16::try_from(digest.len()).unwrap_or(u16::MAX).to_le_bytes());
    for entry in digest.iter().take(usize::from(u16::MAX)) {
        id(out, &entry.id);
        for number in [entry.heartbeat, entry.last_gc, entry.max_version] {
            out.extend(number.to_le_bytes());
        }
    }
}

fn write_delta(out: &mut Vec<u8>, delta: &[Section]) {
    let remaining = MESSAGE_BYTES_MAX.saturating_sub(out.len());
    let mut bytes = Vec::new();
    for operation in delta.iter().flat_map(operations) {
        if blocks_bytes(bytes.len() + operation.len()) > remaining {
            break;
        }
        bytes.extend(operation);
    }
    write_blocks(out, &bytes);
}

/// The operations of a section, each as bytes.
fn operations(section: &Section) -> impl Iterator<Item = Vec<u8>> {
    let mut first = vec![0];
    id(&mut first, &section.id);
    first.extend(section.last_gc.to_le_bytes());
    first.extend(section.from.to_le_bytes());
    let (values, version) = section.content.parts();
    let values = values.iter().map(|value| {
        let mut bytes = vec![1];
        text(&mut bytes, &value.key);
        text(&mut bytes, &value.value);
        bytes.extend(value.version.to_le_bytes());
        bytes.push(value.status);
        bytes
    });
    let version = version.map(|version| [&[2][..], &version.to_le_bytes()].concat());
    std::iter::once(first).chain(values).chain(version)
}

/// The encoded size of a stream of `len` bytes.
const fn blocks_bytes(len: usize) -> usize {
    len + len.div_ceil(BLOCK_BYTES_MAX) * 3 + 1
}

fn write_blocks(out: &mut Vec<u8>, bytes: &[u8]) {
    for block in bytes.chunks(BLOCK_BYTES_MAX) {
        out.push(2);
        out.extend(u16::try_from(block.len()).unwrap_or(u16::MAX).to_le_bytes());
        out.extend_from_slice(block);
    }
    out.push(0);
}

fn text(out: &mut Vec<u8>, text: &str) {
    // Decoding has already bounded the length.
    out.extend(u16::try_from(text.len()).unwrap_or(u16::MAX).to_le_bytes());
    out.extend_from_slice(text.as_bytes());
}

fn id(out: &mut Vec<u8>, id: &ChitchatId) {
    text(out, &id.node_id);
    out.extend(id.generation_id.to_le_bytes());
    address(out, id.gossip_advertise_addr);
}

pub(super) fn address(out: &mut Vec<u8>, address: SocketAddr) {
    match address.ip() {
        IpAddr::V4(ip) => {
            out.push(4);
            out.extend(ip.octets());
        }
        IpAddr::V6(ip) => {
            out.push(6);
            out.extend(ip.octets());
        }
    }
    out.extend(address.port().to_le_bytes());
}

/// The maximum encoded size of an id whose name has `name` bytes.
pub(super) const fn id_bytes_max(name: usize) -> usize {
    2 + name + 8 + 17 + 2
}

/// Bytes of an entry of a digest, without its id.
pub(super) const DIGEST_ENTRY_BYTES: usize = 24;

/// A cursor over the remaining input.
pub(super) struct Reader<'a>(pub(super) &'a [u8]);

impl<'a> Reader<'a> {
    pub(super) fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let (taken, reader) = self.0.split_at_checked(len)?;
        self.0 = reader;
        Some(taken)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (taken, reader) = self.0.split_first_chunk()?;
        self.0 = reader;
        Some(*taken)
    }

    pub(super) fn u8(&mut self) -> Option<u8> {
        self.array().map(u8::from_le_bytes)
    }

    fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_le_bytes)
    }

    pub(super) fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    fn text(&mut self) -> Option<&'a str> {
        let len = usize::from(self.u16()?);
        str::from_utf8(self.take(len)?).ok()
    }

    fn id(&mut self) -> Option<ChitchatId> {
        let node: Arc<str> = Arc::from(self.text()?);
        let generation = self.u64()?;
        Some(ChitchatId::new(node, generation, self.address()?))
    }

    pub(super) fn address(&mut self) -> Option<SocketAddr> {
        let ip = match self.u8()? {
            4 => IpAddr::from(self.array::<4>()?),
            6 => IpAddr::from(self.array::<16>()?),
            0..=3 | 5 | 7.. => return None,
        };
        Some(SocketAddr::new(ip, self.u16()?))
    }
}

#[cfg(test)]
mod tests;
