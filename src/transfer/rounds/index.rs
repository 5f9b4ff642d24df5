//! What the source knows about the content of a copy.
//!
//! It takes about 120 bytes for each file, and 0.75 MiB for each GiB of content.

use std::collections::BTreeMap;

use super::comparison::Comparison;
use super::counters::Counters;
use super::exchange::RoundMessage;
use super::hint::{Hints, Watch};
use super::tree::DEPTH_MAX;
use crate::{Channel, Message, PassError};

/// The most files, and the most blocks that are not holes (1 TiB). More fail the round.
pub(super) const FILES_MAX: u64 = 2_000_000;
pub(super) const BLOCKS_MAX: usize = 64 << 20;

/// The most block hashes in one message.
pub(super) const MESSAGE_BLOCKS_MAX: usize = 4_096;

/// The stamp of a file that the next pass must read.
pub(super) const UNSTAMPED: u64 = 0;

/// The next pass must read the whole file, and compare it with hashes that come from the copy's disk.
pub(super) const MUST_COMPARE: u64 = 1;

/// The next pass must read the file. The copy has listed only its size and its metadata.
pub(super) const LISTED: u64 = 2;

/// In place of the hash of a block whose content in the copy is not known.
pub(super) const UNKNOWN: [u8; 8] = [0xff; 8];

#[derive(Debug, Default)]
pub struct Index {
    pub(super) seed: u64,
    pub(super) roots: Vec<Entry>,
    /// The copy has the last write of every file that is older than this time on the source.
    pub(super) source_clock: u64,
    /// The same for [`LISTED`] files, which a pass does not read if they are older.
    pub(super) listed_clock: u64,
    /// On the copy's node: the keys of the roots whose files are listed without reading them.
    pub(super) listed_roots: Vec<Vec<u8>>,
    /// `None` unless a comparison in slices is unfinished.
    pub(super) comparison: Option<Comparison>,
    /// The last pass has stopped at a file that differs from its copy, although it seems unmodified.
    pub(super) has_mismatch: bool,
    /// How long a write may be in progress, in microseconds.
    pub write_time: u64,
    pub(super) clock_offset: i128,
    /// Seeds the stamps, so that a step of the clock invalidates them.
    pub(super) clock_steps: u64,
    /// Names the state of the copy that the index describes. 0 if there is none.
    pub(super) token: u64,
    pub hints: Hints,
    pub counters: Counters,
}

#[derive(Debug, Default)]
pub(super) struct Entry {
    pub(super) name: Box<[u8]>,
    pub(super) stamp: u64,
    /// The hash of the type, size and metadata. 0 if the copy lacks the file.
    pub(super) header: u64,
    /// Sorted by number, without holes.
    pub(super) blocks: Box<[Block]>,
    /// Knows which of those blocks may have changed since they were hashed.
    pub(super) watch: Option<Box<Watch>>,
    /// Sorted by name.
    pub(super) children: Box<[Self]>,
}

/// A block's number and hash, without padding.
pub(crate) type Block = (u32, [u8; 8]);

impl Index {
    /// The index of an empty copy.
    pub fn new() -> Result<Self, PassError> {
        Ok(Self { seed: random()?, write_time: super::stamp::DIRECT_WRITE_MAX, ..Self::default() })
    }

    /// Makes both nodes read all their files in the next round, which also checks the write hint.
    pub const fn require_comparison(&mut self) {
        self.token = 0;
    }

    /// Starts a comparison in slices, unless one is unfinished.
    pub fn start_comparison(&mut self) {
        self.comparison.get_or_insert_default();
    }

    pub const fn is_comparing(&self) -> bool {
        self.comparison.is_some()
    }

    /// Whether a file may differ from its copy, without a sign of that in its status.
    pub const fn may_miss_changes(&self) -> bool {
        self.is_comparing() || self.has_mismatch
    }

    pub(super) fn send(&self, channel: &mut Channel<'_>) -> Result<(), PassError> {
        send_entries(&self.roots, channel)
    }

    /// Returns an estimate of the bytes that the copy has.
    pub(super) fn receive(&mut self, channel: &mut Channel<'_>) -> Result<u64, PassError> {
        let (mut totals, mut watches) = ((0, 0), BTreeMap::new());
        visit_content(&mut self.roots, self.seed, &mut |key, entry| {
            watches.extend(entry.watch.take().map(|it| (key, it)));
        });
        self.roots = Vec::new();
        self.roots = receive_entries(channel, 0, &mut totals)?;
        // A watch stays valid if the copy has exactly the content that the old index recorded.
        visit_content(&mut self.roots, self.seed, &mut |key, entry| {
            entry.watch = watches.remove(&key);
            entry.watch.iter_mut().for_each(|it| it.must_verify = true);
        });
        Ok((totals.1 as u64).saturating_sub(totals.0) * super::blocks::offset(1))
    }
}

/// Visits each entry with a hash of its path and its blocks.
fn visit_content(entries: &mut [Entry], seed: u64, visitor: &mut dyn FnMut(u64, &mut Entry)) {
    use super::blocks::hash;
    for entry in entries {
        let path = hash(seed, &entry.name);
        visitor(
            entry.blocks.iter().fold(path, |key, it| hash(key ^ u64::from(it.0), &it.1)),
            entry,
        );
        visit_content(&mut entry.children, path, visitor);
    }
}

/// A number other than 0.
pub(super) fn random() -> Result<u64, PassError> {
    let number = getrandom::u64().map(|it| it.max(1));
    number.map_err(|error| {
        PassError::Failed(format!("cannot generate a random number: {error}").into())
    })
}

fn send_entries(entries: &[Entry], channel: &mut Channel<'_>) -> Result<(), PassError> {
    for Entry { name, header, blocks, children, .. } in entries {
        for part in blocks.chunks(MESSAGE_BLOCKS_MAX) {
            channel.send(&Message::Round(RoundMessage::Blocks(part.to_vec())))?;
        }
        channel
            .send(&Message::Round(RoundMessage::Entry { name: name.to_vec(), header: *header }))?;
        send_entries(children, channel)?;
    }
    channel.send(&Message::Leave)
}

/// `totals` counts the files and the blocks.
fn receive_entries(
    channel: &mut Channel<'_>,
    depth: usize,
    totals: &mut (u64, usize),
) -> Result<Vec<Entry>, PassError> {
    let (mut entries, mut blocks) = (Vec::new(), Vec::new());
    while depth <= DEPTH_MAX && totals.0 <= FILES_MAX && totals.1 <= BLOCKS_MAX {
        match channel.receive()? {
            Message::Round(RoundMessage::Blocks(part)) => {
                totals.1 += part.len();
                blocks.extend(part);
            }
            Message::Round(RoundMessage::Entry { name, header })
                if name.len() < 256 && blocks.is_sorted_by(|a: &Block, b| a.0 < b.0) =>
            {
                totals.0 += 1;
                let is_listed = blocks.first().is_some_and(|(_, hash)| *hash == UNKNOWN);
                let (name, blocks) = (name.into(), std::mem::take(&mut blocks).into());
                let children = receive_entries(channel, depth + 1, totals)?.into();
                entries.push(Entry {
                    name,
                    stamp: if is_listed { LISTED } else { MUST_COMPARE },
                    header,
                    blocks,
                    watch: None,
                    children,
                });
            }
            Message::Leave => return Ok(entries),
            _ => break,
        }
    }
    Err(PassError::protocol("an invalid description of its copy"))
}
