//! Stores the checksums of a copy in an append-only log, so that a round writes only what it changes.
//!
//! A round appends its records, and then a commit that names its restore point. The sync that makes
//! the round's files durable covers the log, and precedes the state that has the new point.
//!
//! **Invariant:** only the records before a commit of the copy's newest point count. Later records
//! belong to an unfinished round, whose changes the undo log reverses. A log without such a commit is
//! damaged, or an older release has run rounds since. The copy then has no checksums.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::frames::{FrameReader, FrameWriter};
use super::{Checksums, FileChecksums, PointId, Record, UNKNOWN, checksum};
use crate::PassError;
use crate::content::ChunkBuffer;
use crate::protocol::FileKind;
use crate::rounds::blocks::Content;
use crate::rounds::{Change, Sink, Tree, tree};

/// A log is compacted once it has twice the necessary size, plus this.
const SLACK_BYTES_MAX: u64 = if cfg!(test) { 4 << 10 } else { 1 << 20 };

/// How long a round reads blocks that have no checksum yet. The next round continues.
const BACKFILL_TIME_MAX: Duration = Duration::from_secs(2);

/// The approximate sizes of the records, without a path.
const FILE_RECORD_BYTES: usize = 16;
const BLOCK_RECORD_BYTES: usize = 8;

#[derive(Clone, Debug)]
pub(crate) struct ChecksumLog {
    writer: FrameWriter,
    /// The point that the log describes. `None` if records follow its last commit.
    committed: Option<PointId>,
    /// The size that a compaction would have left when the log was last read.
    compact_bytes: u64,
    needs_backfill: bool,
}

impl Checksums {
    /// `None` unless the log at `path` describes this point.
    pub(crate) fn load(path: &Path, point: PointId) -> Option<Self> {
        Some(load(path, point)?.0)
    }

    fn compact_bytes(&self) -> u64 {
        let bytes = |(path, file): (&Vec<u8>, &FileChecksums)| {
            (FILE_RECORD_BYTES + path.len() + file.blocks.len() * BLOCK_RECORD_BYTES) as u64
        };
        self.files.iter().map(bytes).sum()
    }
}

/// Also returns where the point's commit ends. A log that cannot be read says nothing about the copy.
fn load(path: &Path, point: PointId) -> Option<(Checksums, u64)> {
    let read = || -> io::Result<_> {
        let Some(end) = find_commit(path, point)? else { return Ok(None) };
        let Some(mut reader) = FrameReader::open(path)? else { return Ok(None) };
        let mut checksums = Checksums::default();
        while reader.position < end {
            let Some(records) = reader.next_frame()? else { return Ok(None) };
            records.into_iter().for_each(|record| checksums.apply(record));
        }
        Ok(Some((checksums, end)))
    };
    read().inspect_err(|error| log::warn!("cannot read {path:?}: {error}")).ok()?
}

/// Where the last commit of this point ends. A commit is the last record of its frame.
fn find_commit(path: &Path, point: PointId) -> io::Result<Option<u64>> {
    let Some(mut reader) = FrameReader::open(path)? else { return Ok(None) };
    let mut end = None;
    while let Some(records) = reader.next_frame()? {
        if records.last() == Some(&Record::Commit(point)) {
            end = Some(reader.position);
        }
    }
    Ok(end)
}

impl ChecksumLog {
    /// Replaces the log with one that has no files.
    pub(crate) fn create(path: PathBuf) -> Result<Self, PassError> {
        let writer = FrameWriter::create(path.clone()).map_err(|error| failed(&path, &error))?;
        Ok(Self { writer, committed: None, compact_bytes: 0, needs_backfill: false })
    }

    /// Drops the records of an unfinished round. `None` unless the log describes this point.
    pub(crate) fn open(path: &Path, point: PointId) -> Result<Option<Self>, PassError> {
        let Some((checksums, end)) = load(path, point) else { return Ok(None) };
        Ok(Some(Self {
            writer: FrameWriter::resume(path.to_owned(), end).map_err(|it| failed(path, &it))?,
            committed: Some(point),
            compact_bytes: checksums.compact_bytes(),
            needs_backfill: checksums.has_unknown_blocks(),
        }))
    }

    /// Whether the file still has the length that this log has written.
    pub(crate) fn is_unchanged(&self) -> bool {
        self.writer.path().metadata().is_ok_and(|stat| stat.len() == self.writer.length())
    }

    /// Records the files that a root already has, without their checksums. Reads no content.
    pub(crate) fn add_root(&mut self, tree: &Tree, key: &str) -> Result<(), PassError> {
        tree.visit(key.as_bytes(), &mut |path, file, stat| {
            if !stat.is_file() {
                return Ok(());
            }
            let (length, modified) = (stat.len(), (stat.mtime(), stat.mtime_nsec()));
            let numbers = tree::read(file)
                .and_then(|file| Content { file, size: length }.data_blocks())
                .map_err(|error| tree.error("read", path, &error))?;
            self.needs_backfill |= !numbers.is_empty();
            self.append(&Record::File { path: path.to_vec(), length, modified })?;
            numbers.into_iter().try_for_each(|number| self.append(&Record::block(number, UNKNOWN)))
        })
    }

    pub(crate) fn remove_root(&mut self, key: &str) -> Result<(), PassError> {
        self.append(&Record::Remove { path: key.into() })
    }

    /// Records that the log now describes this point. Writes nothing if it already does.
    pub(crate) fn commit(&mut self, point: PointId) -> Result<(), PassError> {
        if self.committed != Some(point) {
            self.append(&Record::Commit(point))?;
            self.writer.end_frame().map_err(|error| failed(self.writer.path(), &error))?;
            self.committed = Some(point);
        }
        Ok(())
    }

    /// Computes some of the missing checksums, and compacts a long log. Call this only after
    /// [`Self::commit`], while `tree` has the files of that point. Returns `None` after a failure,
    /// because the log may have lost records and has to be opened again.
    pub(crate) fn maintain(mut self, tree: &Tree) -> Option<Self> {
        let result = self.backfill_and_compact(tree);
        log_err!(warn, result.as_ref(), "cannot update the checksums of a standby");
        result.is_ok().then_some(self)
    }

    fn backfill_and_compact(&mut self, tree: &Tree) -> Result<(), PassError> {
        let Some(point) = self.committed.filter(|_| self.needs_backfill || self.is_long()) else {
            return Ok(());
        };
        let path = self.writer.path().to_owned();
        let mut checksums = Checksums::load(&path, point)
            .ok_or_else(|| PassError::Failed(format!("{path:?} is damaged").into()))?;
        let deadline = Instant::now() + BACKFILL_TIME_MAX;
        for (path, file) in checksums.files.iter_mut().filter(|it| it.1.has_unknown_blocks()) {
            if Instant::now() > deadline {
                break;
            }
            self.backfill(tree, path, file, deadline)?;
        }
        self.commit(point)?;
        self.needs_backfill = checksums.has_unknown_blocks();
        self.compact_bytes = checksums.compact_bytes();
        if self.is_long() {
            self.writer = compact(&checksums, point, &path).map_err(|it| failed(&path, &it))?;
        }
        Ok(())
    }

    const fn is_long(&self) -> bool {
        self.writer.length() > 2 * self.compact_bytes + SLACK_BYTES_MAX
    }

    /// Trusts the copy's disk. If that is wrong, the comparison with the original finds the
    /// difference, and the round that repairs the block replaces its checksum.
    fn backfill(
        &mut self,
        tree: &Tree,
        path: &[u8],
        file: &mut FileChecksums,
        deadline: Instant,
    ) -> Result<(), PassError> {
        // The comparison reports a file that cannot be read.
        let opened = tree.open(path).ok().flatten().filter(|(_, stat)| stat.is_file());
        let Some(Ok(opened)) = opened.map(|(opened, _)| tree::read(&opened)) else { return Ok(()) };
        let (content, mut header) =
            (Content { file: opened, size: file.length }, Some(file.header(path)));
        let mut buffer = ChunkBuffer::default();
        for (number, stored) in file.blocks.iter_mut().filter(|it| it.1 == UNKNOWN) {
            let Ok(block) = content.read(&mut buffer, *number, 1) else { break };
            *stored = checksum(block);
            header.take().map_or(Ok(()), |header| self.append(&header))?;
            self.append(&Record::block(*number, *stored))?;
            if Instant::now() > deadline {
                break;
            }
        }
        Ok(())
    }

    fn append(&mut self, record: &Record) -> Result<(), PassError> {
        self.committed = None;
        self.writer.append(record).map_err(|error| failed(self.writer.path(), &error))
    }
}

/// Replaces the log at `path` with one that has each file once.
fn compact(checksums: &Checksums, point: PointId, path: &Path) -> io::Result<FrameWriter> {
    let mut writer = FrameWriter::create(path.with_extension("new"))?;
    for (path, file) in &checksums.files {
        writer.append(&file.header(path))?;
        for (number, checksum) in &file.blocks {
            writer.append(&Record::block(*number, *checksum))?;
        }
    }
    writer.append(&Record::Commit(point))?;
    writer.install(path)?;
    Ok(writer)
}

fn failed(path: &Path, error: &io::Error) -> PassError {
    PassError::file("write", &path.to_string_lossy(), error)
}

/// Passes the changes of a round on to `sink`, and records them in `log`.
pub(crate) struct Checksummed<'a> {
    pub(crate) sink: &'a mut dyn Sink,
    pub(crate) log: &'a mut ChecksumLog,
}

impl Sink for Checksummed<'_> {
    fn write(&mut self, change: Change, data: &[u8]) -> Result<(), PassError> {
        let record = match &change {
            Change::Put { path, kind: FileKind::Regular { size }, metadata } => {
                Record::File { path: path.clone(), length: *size, modified: metadata.modified() }
            }
            Change::Put { path, kind: FileKind::Directory, .. } => {
                Record::Directory { path: path.clone() }
            }
            Change::Put { path, .. } | Change::Remove { path } => {
                Record::Remove { path: path.clone() }
            }
            Change::Block(number) => Record::block(*number, checksum(data)),
            Change::Zeros { start, end } => Record::Zeros { start: *start, end: *end },
            Change::Part { .. } => return Err(PassError::protocol("an invalid block")),
            Change::EndOfPass => return self.sink.write(change, data),
        };
        self.sink.write(change, data)?;
        self.log.append(&record)
    }
}
