//! Undo logs: the changes that lead a copy back to an earlier state.
//!
//! A log is a directory of segments, numbered from 0. Each reverses one batch of changes, and is
//! durable before that batch is applied. Applying the segments from the last to the first restores
//! the earlier state. A log keeps only the oldest content of each block, so it never gets much
//! larger than that state.
//!
//! A log stores only the sectors that differ, and compresses them. A segment that was written before
//! feature level 11 has whole, uncompressed blocks. One log may have segments of both kinds.

mod recorder;
mod segment;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use skep_os::disk::{Disk as _, HostDisk};

pub(crate) use self::recorder::Recorder;
pub use self::segment::{SegmentWriter, is_intact, read_segment};
use super::{Applier, Change, Sink, Tree, blocks, index};
use crate::protocol::FileKind;
use crate::{PassError, Space};

/// How many blocks share an allocation in [`Saved`], so that a hole takes no memory.
const GROUP_BLOCKS: usize = 4_096;

/// The segments of a log.
#[derive(Clone, Debug)]
pub(crate) struct Log {
    pub(crate) directory: PathBuf,
    pub(crate) segments: u32,
}

impl Log {
    /// A log whose length is not recorded, because its round has not ended.
    pub(crate) fn find(directory: PathBuf) -> Result<Self, PassError> {
        let mut segments = 0;
        for entry in std::fs::read_dir(&directory).map_err(|it| failed(&directory, &it))? {
            let name = entry.map_err(|it| failed(&directory, &it))?.file_name();
            let number = name.to_str().and_then(|it| it.parse::<u32>().ok());
            segments = segments.max(number.map_or(0, |it| it.saturating_add(1)));
        }
        Ok(Self { directory, segments })
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.paths()
            .filter_map(|it| it.metadata().ok())
            .map(|it| it.len().next_multiple_of(4_096))
            .sum()
    }

    pub(crate) fn is_intact(&self) -> Result<bool, PassError> {
        self.paths().try_fold(true, |all, path| Ok(all && is_intact(&path)?))
    }

    /// Deletes the segments from this one on.
    pub(crate) fn truncate(&self, segments: u32) -> std::io::Result<()> {
        self.paths().skip(segments as usize).try_for_each(std::fs::remove_file)
    }

    /// Emits the changes that restore the earlier state.
    pub(crate) fn replay(&self, sink: &mut dyn Sink) -> Result<(), PassError> {
        self.paths().rev().try_for_each(|path| read_segment(&path, sink))
    }

    /// Restores the earlier state and empties the log. Each segment's space is free for the next.
    pub(crate) fn roll_back(self, tree: &Tree) -> Result<(), PassError> {
        // The disk may have no room for both the old files and the new ones.
        self.replay(&mut Shrinker(Applier::for_replay(tree)))?;
        for path in self.paths().rev() {
            read_segment(&path, &mut Applier::for_replay(tree))?;
            tree.sync()?;
            let removed =
                std::fs::remove_file(&path).and_then(|()| HostDisk.sync_dir(&self.directory));
            removed.map_err(|error| failed(&path, &error))?;
        }
        Ok(())
    }

    pub(crate) fn paths(&self) -> impl DoubleEndedIterator<Item = PathBuf> {
        (0..self.segments).map(|number| self.directory.join(number.to_string()))
    }
}

/// Applies only the changes that free disk space.
struct Shrinker<'a>(Applier<'a>);

impl Sink for Shrinker<'_> {
    fn write(&mut self, change: Change, _: &[u8]) -> Result<(), PassError> {
        let frees_space = match &change {
            Change::Put { path, kind: FileKind::Regular { size }, .. } => {
                self.0.tree.open(path)?.is_some_and(|(_, it)| it.is_file() && it.len() > *size)
            }
            other => matches!(other, Change::Remove { .. } | Change::EndOfPass),
        };
        if frees_space { self.0.write(change, &[]) } else { Ok(()) }
    }
}

/// Appends to a log, and drops what the log already has. The end of a pass ends a segment.
pub(crate) struct LogWriter<'a> {
    pub(crate) log: Log,
    /// `None` while the existing segments are read.
    space: Option<Space<'a>>,
    segment: Option<SegmentWriter>,
    seed: u64,
    /// By the hash of the path. `None` if the earlier state has no such file.
    files: BTreeMap<u64, Option<Saved>>,
    current: u64,
    /// The current file's `Put`, unless it was written.
    header: Option<Change>,
}

struct Saved {
    /// The file's length in the earlier state.
    blocks: u32,
    /// For each block, a bit for each sector that the log has.
    sectors: Vec<Vec<u32>>,
}

impl<'a> LogWriter<'a> {
    pub(crate) fn open(log: Log, space: Space<'a>) -> Result<Self, PassError> {
        let (seed, files) = (index::random()?, BTreeMap::new());
        let mut writer = Self {
            log: log.clone(),
            space: None,
            segment: None,
            seed,
            files,
            current: 0,
            header: None,
        };
        writer.append(&log)?;
        Ok(Self { space: Some(space), ..writer })
    }

    /// Adds the log that follows this one, so that the state between them is no longer needed.
    pub(crate) fn append(&mut self, next: &Log) -> Result<(), PassError> {
        next.paths().try_for_each(|path| read_segment(&path, self))
    }

    /// The sectors that the log needs of this block of the current file, as bits.
    fn missing(&self, block: u32) -> u32 {
        self.saved().filter(|it| block < it.blocks).map_or(0, |saved| {
            let group = saved.sectors.get(block as usize / GROUP_BLOCKS);
            !group.and_then(|masks| masks.get(block as usize % GROUP_BLOCKS)).unwrap_or(&0)
        })
    }

    /// Marks sectors of the current file as saved. Returns whether the log needs one of them.
    fn mark(&mut self, block: u32, sectors: u32) -> bool {
        let is_needed = self.missing(block) & sectors != 0;
        if is_needed && let Some(Some(saved)) = self.files.get_mut(&self.current) {
            let (group, at) = (block as usize / GROUP_BLOCKS, block as usize % GROUP_BLOCKS);
            // Most files have one group, for which `resize` would allocate four.
            saved.sectors.reserve_exact((group + 1).saturating_sub(saved.sectors.len()));
            saved.sectors.resize(saved.sectors.len().max(group + 1), Vec::new());
            let group = &mut saved.sectors[group];
            group.resize(group.len().max(at + 1), 0);
            group[at] |= sectors;
        }
        is_needed
    }

    fn saved(&self) -> Option<&Saved> {
        self.files.get(&self.current)?.as_ref()
    }

    /// Makes a path the current one. Returns whether the log sees it for the first time.
    fn enter(&mut self, path: &[u8], blocks: Option<u32>) -> bool {
        (self.current, self.header) = (blocks::hash(self.seed, path), None);
        let is_new = !self.files.contains_key(&self.current);
        if is_new {
            self.files
                .insert(self.current, blocks.map(|blocks| Saved { blocks, sectors: Vec::new() }));
        }
        is_new
    }

    fn store(&mut self, change: Change, data: &[u8]) -> Result<(), PassError> {
        let Some(space) = &mut self.space else { return Ok(()) };
        space.take(data.len() as u64)?;
        let create =
            || SegmentWriter::create(self.log.directory.join(self.log.segments.to_string()));
        let segment = self.segment.take().map_or_else(create, Ok)?;
        let segment = self.segment.insert(segment);
        segment.enable_compression();
        self.header.take().map_or(Ok(()), |header| segment.write(header, &[]))?;
        segment.write(change, data)
    }
}

impl Sink for LogWriter<'_> {
    fn write(&mut self, change: Change, data: &[u8]) -> Result<(), PassError> {
        let is_needed = match &change {
            Change::Put { path, kind, .. } => {
                let blocks =
                    if let FileKind::Regular { size } = kind { blocks::count(*size) } else { 0 };
                // A removed directory must exist again before its files are restored.
                let is_needed = self.enter(path, Some(blocks))
                    || (*kind == FileKind::Directory && self.saved().is_some());
                self.header = (!is_needed).then(|| change.clone());
                is_needed
            }
            Change::Remove { path } => self.enter(path, None),
            Change::Zeros { start, end } if end.saturating_sub(*start) > 1 => {
                self.saved().is_some_and(|it| *start < it.blocks)
            }
            Change::Block(block) | Change::Zeros { start: block, .. } => {
                self.mark(*block, u32::MAX)
            }
            Change::Part { block, sector } => {
                let sectors = (*sector..32).take(data.len().div_ceil(blocks::SECTOR_BYTES));
                self.mark(*block, sectors.fold(0, |bits, it| bits | 1 << it))
            }
            Change::EndOfPass => {
                if let Some(segment) = self.segment.take() {
                    segment.finish()?;
                    self.log.segments += 1;
                }
                false
            }
        };
        if is_needed { self.store(change, data) } else { Ok(()) }
    }
}

fn failed(path: &Path, error: &std::io::Error) -> PassError {
    PassError::file("use", &path.to_string_lossy(), error)
}
