//! Compares the content of the source's disk with that of the copy's, in slices between rounds.
//!
//! ```text
//! source → target    Begin, with the token of the last round
//! source → target    a Query for each part of each file, then End
//! target → source    a Response to each Query
//! ```
//!
//! A slice changes no file. It stores the copy's block hashes in the index. If no write explains a
//! difference, the slice sets the file's stamp to [`MUST_COMPARE`]. The next round then reads the whole
//! file, and does one of three things:
//!
//! - It repairs the copy of a modified file.
//! - It reports a write that the hint has missed.
//! - It stops, because one of the two disks is failing.
//!
//! **Invariant:** the index describes the copy wherever a slice ends, so the token stays valid.

use std::io;
use std::ops::Range;
use std::time::Instant;

use nix::sys::stat::fstat;

use super::blocks::{self, Content, ZEROS};
use super::exchange::{Begin, RoundMessage};
use super::hint::BlockSet;
use super::index::{Block, Entry, Index, MUST_COMPARE, UNKNOWN, UNSTAMPED};
use super::query::{Peer, Query, positions};
use super::stamp::{self, Status};
use super::{Tree, tree};
use crate::{Channel, Message, PassError};

/// The blocks of one query. A slow card reads them in about a second.
const WINDOW_BLOCKS: u32 = if cfg!(test) { 8 } else { 256 };

/// Where an unfinished comparison continues.
#[derive(Debug, Default)]
pub(super) struct Comparison {
    /// The names that lead to a file, beginning with the key of its root.
    names: Vec<Box<[u8]>>,
    block: u32,
    /// [`Index::source_clock`] at the first slice.
    start_clock: Option<u64>,
}

/// Runs a slice on the source. It ends with the first query after the deadline.
pub fn send(
    tree: &Tree,
    index: &mut Index,
    deadline: Instant,
    channel: &mut Channel<'_>,
) -> Result<(), PassError> {
    let begin =
        Begin { token: index.token, next_token: index.token, seed: index.seed, counts: None };
    channel.send(&Message::Round(RoundMessage::Begin(begin)))?;
    channel.expect(&Message::Accept)?;
    if let Some(comparison) = &mut index.comparison {
        let mut slice = Slice {
            tree,
            seed: index.seed,
            clock_steps: index.clock_steps,
            start_clock: *comparison.start_clock.get_or_insert(index.source_clock),
            deadline,
            has_asked: false,
            position: comparison,
            peer: channel,
        };
        index.roots.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        if slice.visit_all(&mut index.roots, 0)? == Progress::Finished {
            index.comparison = None;
        }
    }
    channel.send(&Message::End)
}

/// Serves a slice on the copy's node, whose state has this token.
pub(crate) fn receive(tree: &Tree, token: u64, channel: &mut Channel<'_>) -> Result<(), PassError> {
    let begin = Begin::receive(channel)?;
    if !begin.continues(token) {
        return Err(PassError::Busy("the comparison has to wait for a round".into()));
    }
    channel.send(&Message::Accept)?;
    loop {
        match channel.receive()? {
            Message::Round(RoundMessage::Query(query)) => {
                query.respond(tree, begin.seed, channel)?
            }
            Message::End => return Ok(()),
            _ => return Err(PassError::protocol("an unexpected message")),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    Finished,
    OutOfTime,
}

struct Slice<'a> {
    tree: &'a Tree,
    seed: u64,
    clock_steps: u64,
    start_clock: u64,
    deadline: Instant,
    /// The slice has sent a query. It always sends one, so that even the shortest makes progress.
    has_asked: bool,
    position: &'a mut Comparison,
    peer: &'a mut dyn Peer,
}

impl Slice<'_> {
    /// Visits the entries of one directory, from the one at which the last slice has ended.
    fn visit_all(&mut self, entries: &mut [Entry], depth: usize) -> Result<Progress, PassError> {
        let first = self.position.names.get(depth);
        let first = first.map_or(0, |name| entries.partition_point(|entry| entry.name < *name));
        for entry in &mut entries[first..] {
            if self.position.names.get(depth) != Some(&entry.name) {
                self.position.names.truncate(depth);
                self.position.names.push(entry.name.clone());
                self.position.block = 0;
            }
            // A position inside a directory comes after the directory itself.
            let is_compared = self.position.names.len() > depth + 1;
            if (!is_compared && self.compare_file(entry)? == Progress::OutOfTime)
                || self.visit_all(&mut entry.children, depth + 1)? == Progress::OutOfTime
            {
                return Ok(Progress::OutOfTime);
            }
        }
        Ok(Progress::Finished)
    }

    /// Compares the file at the current position, from the block at which the last slice has ended.
    fn compare_file(&mut self, entry: &mut Entry) -> Result<Progress, PassError> {
        let path = self.position.names.join(&b'/');
        // The next round deals with a file that was removed, or cannot be opened.
        let content = self.open(&path).ok().flatten();
        let mut known = std::mem::take(&mut entry.blocks).into_vec();
        let progress = self.compare_windows(&path, content.as_ref(), &mut known, entry);
        entry.blocks = known.into();
        // The hint has missed no write if the file is older than the comparison and equals its copy.
        if let (Ok(Progress::Finished), Some(watch), Some(content)) =
            (&progress, &mut entry.watch, &content)
            && entry.stamp != MUST_COMPARE
            && status_of(content).is_ok_and(|status| status.is_older_than(self.start_clock))
        {
            watch.is_unverified = false;
        }
        progress
    }

    fn open(&self, path: &[u8]) -> Result<Option<Content>, PassError> {
        let Some((file, stat)) = self.tree.open(path)?.filter(|(_, stat)| stat.is_file()) else {
            return Ok(None);
        };
        let file = tree::read(&file).map_err(|error| self.tree.error("read", path, &error))?;
        Ok(Some(Content { file, size: stat.len() }))
    }

    /// Sends at least one query for each file, which also compares its metadata.
    fn compare_windows(
        &mut self,
        path: &[u8],
        content: Option<&Content>,
        known: &mut Vec<Block>,
        entry: &mut Entry,
    ) -> Result<Progress, PassError> {
        loop {
            if self.has_asked && Instant::now() >= self.deadline {
                return Ok(Progress::OutOfTime);
            }
            self.has_asked = true;
            let start = self.position.block;
            let query =
                Query { path: path.to_vec(), blocks: start..start.saturating_add(WINDOW_BLOCKS) };
            self.compare_window(&query, content, known, entry)?;
            if entry.stamp == MUST_COMPARE {
                // The next round reads the whole file anyway.
                return Ok(Progress::Finished);
            }
            match known.get(positions(known, &query.blocks).end) {
                Some((number, _)) => self.position.block = *number,
                None => return Ok(Progress::Finished),
            }
        }
    }

    /// Compares the blocks of one query. `known` has the hashes that the index records for the copy.
    fn compare_window(
        &mut self,
        query: &Query,
        content: Option<&Content>,
        known: &mut Vec<Block>,
        entry: &mut Entry,
    ) -> Result<(), PassError> {
        self.peer.ask(query)?;
        // The next round reads a changed file anyway, unless it relies on the hint.
        let content =
            content.filter(|file| entry.watch.is_some() || self.is_unchanged(file, entry));
        let own = content.map(|file| self.read_window(file, &query.blocks, entry));
        let response = self.peer.response(query)?;
        let window = positions(known, &query.blocks);
        let is_copy_intact = query.blocks.clone().all(|number| {
            let recorded = hash_of(&known[window.clone()], number);
            recorded == UNKNOWN || recorded == hash_of(&response.blocks, number)
        });
        known.splice(window, response.blocks);
        if response.header != entry.header {
            entry.header = response.header;
            entry.stamp = UNSTAMPED;
        }
        if !is_copy_intact {
            // The hint does not know of changes to the copy.
            entry.watch = None;
            entry.stamp = MUST_COMPARE;
        } else if let (Some(content), Some(own)) = (content, own) {
            let is_explained =
                own.and_then(|own| self.is_explained(content, query, &own, known, entry));
            // The round also reports an error of the disk.
            if !is_explained.unwrap_or(false) {
                entry.watch.iter_mut().for_each(|watch| watch.must_verify = true);
                entry.stamp = MUST_COMPARE;
            }
        }
        Ok(())
    }

    /// The hashes of these blocks on the source's disk.
    fn read_window(
        &self,
        content: &Content,
        range: &Range<u32>,
        entry: &Entry,
    ) -> io::Result<Vec<u64>> {
        let range = range.start..range.end.min(blocks::count(content.size));
        if range.is_empty() {
            return Ok(Vec::new());
        }
        // A service needs the cache of a file that it is writing.
        if self.is_unchanged(content, entry) {
            content.drop_cache(&range)?;
        }
        content.hashes(range, self.seed, 1, None)
    }

    /// Whether writes since the last round account for each block of `own` that the copy lacks.
    fn is_explained(
        &self,
        content: &Content,
        query: &Query,
        own: &[u64],
        known: &[Block],
        entry: &mut Entry,
    ) -> io::Result<bool> {
        let mut differing = BlockSet::default();
        for (number, hash) in query.blocks.clone().zip(own) {
            if hash.to_le_bytes() != hash_of(known, number) {
                differing.insert(number);
            }
        }
        if differing.next(0).is_none() {
            return Ok(true);
        }
        let has_events = entry.watch.as_ref().is_some_and(|watch| watch.has_writes());
        if self.is_unchanged(content, entry) && !has_events {
            return Ok(false);
        }
        let status = status_of(content)?;
        let Some(watch) = entry.watch.as_mut().filter(|watch| watch.inode == status.inode) else {
            // Without a watch, a write may have changed any block.
            return Ok(true);
        };
        // The file may have grown since it was opened.
        let current = Content { file: content.file.try_clone()?, size: status.size };
        let has_missed = watch.changes(&current, known, false).and_then(|hinted| match hinted {
            Some(hinted) => watch.has_missed(&current, known, &hinted, differing),
            None => Ok(false),
        });
        if has_missed.is_err() {
            entry.watch = None;
        }
        Ok(!has_missed?)
    }

    /// Whether the file still has the stamp that the last round has recorded.
    fn is_unchanged(&self, content: &Content, entry: &Entry) -> bool {
        let now = stamp::now();
        status_of(content)
            .is_ok_and(|status| status.stamp(now, self.clock_steps) == Some(entry.stamp))
    }
}

fn status_of(content: &Content) -> io::Result<Status> {
    Ok(Status::of(&fstat(&content.file)?))
}

/// A block without a recorded hash has only zeros.
fn hash_of(blocks: &[Block], block: u32) -> [u8; 8] {
    let found = blocks.binary_search_by_key(&block, |(number, _)| *number);
    found.map_or(ZEROS.to_le_bytes(), |position| blocks[position].1)
}
