//! The Raft write-ahead log: appends, snapshots and compaction.
//!
//! One thread owns it; every call blocks. An append is one frame, one write and one fdatasync, and
//! only `Ok` acknowledges it. Opening writes no records: the first append starts a new segment,
//! whose header records the end of the previous one and so finalizes any truncation. Entries are
//! interpreted in `logic`, and `daemon` decides when to take a snapshot.
//!
//! After a failed fsync the disk's content is unknown, so the log rejects all operations until it
//! is reopened.

use std::path::{Path, PathBuf};

use skep_base::encoding::wire::{LogRecord, WireError};

use super::crypto::{self, FileKey, LogKey, Tag};
use super::replay::{LogPosition, LogState};
use super::segment::{self, Corruption, FRAME_BYTES_MAX, Header, PreviousSegment};
use super::snapshot::{self, SNAPSHOT_BYTES_MAX, SNAPSHOTS_RETAINED};
use super::{Disk, FileError, HostDisk};
use crate::failpoint;
use crate::failpoint::Point;

/// Size at which a new segment is started.
pub(crate) const SEGMENT_BYTES_MAX: u64 = 4 << 20;

/// Disk space reserved for writes that free space on a full disk. Ordinary appends are rejected
/// while the reserve is incomplete.
pub const RESERVE_BYTES: u64 = 1 << 20;

/// Further reserved space that any append may use. See [`Wal::set_headroom`].
const HEADROOM_BYTES: u64 = 16 << 20;

/// Reserve released per attempt, in addition to the size of the write.
const RESERVE_RELEASE_BYTES: u64 = 64 << 10;

/// Frame space kept for the records that start a new segment.
const PREFIX_BYTES_MAX: usize = 4 << 10;

/// Appends up to this size ([`LogRecord::size`]) fit in one frame and are atomic.
pub const APPEND_BYTES_MAX: usize = FRAME_BYTES_MAX - 2 * PREFIX_BYTES_MAX;

pub(super) const RESERVE_NAME: &str = "reserve";

/// Error from a log operation.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    #[error(transparent)]
    Io(#[from] FileError),
    /// The disk is full. The append had no effect and can be retried once there is space.
    #[error("no space left for the log {} (see 'skep system df', and free some space with 'skep system prune')", path.display())]
    Full {
        /// The file that could not grow.
        path: PathBuf,
    },
    /// An earlier fsync failed.
    #[error("the log {} is closed: the disk failed to persist a write (look for I/O errors in dmesg. If the disk is read-only now, see 'skep help recovery'; otherwise restart skep)", dir.display())]
    Poisoned { dir: PathBuf },
    /// A file is corrupt.
    #[error("{} is damaged at byte {offset}", path.display())]
    Damaged {
        path: PathBuf,
        offset: u64,
        #[source]
        damage: Corruption,
    },
    /// The file is intact but needs a newer release.
    #[error("{} was written by a newer skep (reinstall that release; no data is lost)", path.display())]
    Newer {
        path: PathBuf,
        /// The unsupported format or feature level.
        #[source]
        what: Corruption,
    },
    /// A segment is missing.
    #[error("{} is missing a part of the log: segment {sequence}", dir.display())]
    Missing { dir: PathBuf, sequence: u64 },
    /// No intact snapshot connects to the start of the log.
    #[error("the log in {} starts after index {floor}, and no intact snapshot covers the gap", dir.display())]
    SnapshotGap {
        dir: PathBuf,
        /// Where the log begins.
        floor: u64,
        /// What is wrong with the newest snapshot, if there is one.
        #[source]
        newest: Option<Box<Self>>,
    },
    /// The log ends before its commit index.
    #[error("the log in {} ends at index {last}, but {committed} were committed", dir.display())]
    MissingCommitted { dir: PathBuf, last: u64, committed: u64 },
    /// The caller's records do not follow what is in the log.
    #[error("record {position} of this append does not follow the log, which ends at index {last}")]
    OutOfOrder {
        /// The record's position in the append.
        position: usize,
        /// The last index in the log.
        last: u64,
    },
    /// A record is too large to be written.
    #[error("a record cannot be written")]
    Record(#[from] WireError),
    /// A snapshot is too large or covers less than the one before it.
    #[error(
        "a snapshot of {bytes} bytes at index {index} is rejected (limit {SNAPSHOT_BYTES_MAX} bytes, newest at {newest})"
    )]
    Snapshot {
        bytes: usize,
        /// The last index it covers.
        index: u64,
        /// The last index that the newest snapshot covers.
        newest: u64,
    },
}

impl WalError {
    /// Whether the cause is a full disk, which is transient.
    #[must_use]
    pub fn is_full(&self) -> bool {
        match self {
            Self::Full { .. } => true,
            Self::Io(io_error) => io_error.is_full(),
            _ => false,
        }
    }
}

/// I/O counters since the log was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WalStats {
    /// Bytes written, snapshots included.
    pub bytes: u64,
    /// Calls of fsync and fdatasync.
    pub syncs: u64,
    /// Appends that succeeded.
    pub appends: u64,
}

/// The log of one node.
#[derive(Debug)]
pub struct Wal<D: Disk = HostDisk> {
    pub(super) disk: D,
    pub(super) dir: PathBuf,
    pub(super) key: LogKey,
    /// The feature level written to new files.
    pub(super) feature_level: u32,
    /// What the log holds; also what the next append is checked against.
    pub(super) tail: LogState,
    /// Closed segments, oldest first.
    pub(super) closed_segments: Vec<ClosedSegment>,
    pub(super) active: Option<ActiveSegment<D::File>>,
    /// The newest segment's sequence, 0 when there is none.
    pub(super) sequence: u64,
    /// The end of the newest segment, to be recorded in the next segment's header.
    pub(super) end: PreviousSegment,
    /// Records to write at the start of the next segment.
    pub(super) pending: Vec<LogRecord>,
    /// The intact snapshots, newest first.
    pub(super) snapshots: Vec<LogPosition>,
    /// Files without valid frames, to remove before creating the next segment.
    pub(super) empty_files: Vec<PathBuf>,
    pub(super) poisoned: bool,
    /// Bytes currently reserved.
    pub(super) reserve: u64,
    pub(super) headroom: u64,
    pub(super) stats: WalStats,
}

/// A closed segment awaiting compaction.
#[derive(Debug)]
pub(super) struct ClosedSegment {
    pub(super) path: PathBuf,
    /// The highest index that was written in it.
    pub(super) index_max: u64,
}

/// The segment that is written.
#[derive(Debug)]
pub(super) struct ActiveSegment<F> {
    file: F,
    path: PathBuf,
    key: FileKey,
    chain: Tag,
    /// The last nonce counter used, whether or not the write succeeded.
    counter: u64,
    len: u64,
    index_max: u64,
}

impl<D: Disk> Wal<D> {
    /// Makes `records` durable: all of them when this returns `Ok`.
    ///
    /// On [`WalError::Full`] the same records may be appended again later.
    pub fn append(&mut self, records: &[LogRecord]) -> Result<(), WalError> {
        self.check_open()?;
        self.restore_reserve()?;
        if self.reserve < RESERVE_BYTES {
            return Err(WalError::Full { path: self.dir.join(RESERVE_NAME) });
        }
        self.write_from_reserve(records, RESERVE_BYTES)
    }

    fn write(&mut self, records: &[LogRecord]) -> Result<(), WalError> {
        self.check_open()?;
        let mut tail = self.tail.clone();
        let mut frame = Vec::new();
        for (position, record) in records.iter().enumerate() {
            let before = frame.len();
            record.encode_into(&mut frame)?;
            if before > 0 && frame.len() > FRAME_BYTES_MAX - PREFIX_BYTES_MAX {
                let next = frame.split_off(before);
                self.write_frame(frame, &tail)?;
                frame = next;
            }
            let out_of_order = WalError::OutOfOrder { position, last: self.tail.last.0 };
            let newest = self.snapshots.first().map_or(0, |(index, _)| *index);
            if matches!(record, LogRecord::Entry(entry) if entry.index <= newest)
                || tail.apply(record).is_err()
            {
                return Err(out_of_order);
            }
        }
        if frame.is_empty() {
            return Ok(());
        }
        self.write_frame(frame, &tail)?;
        self.stats.appends += 1;
        Ok(())
    }

    /// Like [`Wal::append`], but uses the reserve on a full disk. For writes that free space, such
    /// as object removals, and writes needed to elect a leader. The reserve is restored once there
    /// is space.
    pub fn append_urgent(&mut self, records: &[LogRecord]) -> Result<(), WalError> {
        self.write_from_reserve(records, 0)
    }

    /// Shrinks the reserve down to `kept` bytes while the disk is full.
    fn write_from_reserve(&mut self, records: &[LogRecord], kept: u64) -> Result<(), WalError> {
        let bytes = records.iter().map(LogRecord::size).sum::<usize>();
        let bytes = u64::try_from(bytes).unwrap_or(u64::MAX).saturating_add(RESERVE_RELEASE_BYTES);
        let mut written = self.write(records);
        while written.as_ref().is_err_and(WalError::is_full) && self.reserve > kept {
            self.resize_reserve(self.reserve.saturating_sub(bytes).max(kept))?;
            written = self.write(records);
        }
        written
    }

    /// Sets the feature level of new files; releases that do not support it refuse them. This is
    /// the cluster's level, not this release's, so a downgrade works until the level is raised.
    /// Records that follow the raise in the current file carry their own version.
    pub const fn set_feature_level(&mut self, level: u32) {
        self.feature_level = level;
    }

    /// Lets ordinary appends continue for a while on a full disk. Each of two managers needs that,
    /// because the other cannot commit without it.
    pub fn set_headroom(&mut self, is_needed: bool) -> Result<(), FileError> {
        self.headroom = if is_needed { HEADROOM_BYTES } else { 0 };
        self.restore_reserve()
    }

    /// Restores the reserve, as far as space allows.
    pub(super) fn restore_reserve(&mut self) -> Result<(), FileError> {
        let wanted = RESERVE_BYTES + self.headroom;
        if self.reserve != wanted {
            self.resize_reserve(wanted)?;
        }
        // A resize is all or nothing.
        if self.reserve < RESERVE_BYTES && self.headroom > 0 {
            self.resize_reserve(RESERVE_BYTES)?;
        }
        Ok(())
    }

    /// Resizes the reserve file.
    fn resize_reserve(&mut self, bytes: u64) -> Result<(), FileError> {
        let path = self.dir.join(RESERVE_NAME);
        self.reserve = match self.disk.reserve(&path, bytes) {
            Ok(bytes) => bytes,
            Err(error) if super::is_full(&error) => 0,
            Err(error) => return Err(FileError::new("resize", &path, error)),
        };
        Ok(())
    }

    /// Bytes reserved for urgent appends.
    #[must_use]
    pub const fn reserve(&self) -> u64 {
        self.reserve
    }

    /// Persists a store snapshot; one that returns an error may still be found by recovery. If the
    /// log lacks the snapshot's last entry (the leader sent the snapshot), its entries are
    /// discarded and it continues after the snapshot.
    pub fn save_snapshot(&mut self, index: u64, term: u64, data: &[u8]) -> Result<(), WalError> {
        self.check_open()?;
        let newest = self.snapshots.first().map_or(0, |(index, _)| *index);
        if data.len() > SNAPSHOT_BYTES_MAX || index <= newest || index < self.tail.floor.0 {
            return Err(WalError::Snapshot { bytes: data.len(), index, newest });
        }
        let (disk, key, level) = (&self.disk, &self.key, self.feature_level);
        let written = snapshot::write(disk, &self.dir, key, level, (index, term), data);
        self.stats.bytes += written.map_err(|io_error| self.classify_error(io_error))?;
        self.stats.syncs += 2;
        if !self.tail.contains((index, term)) {
            self.append(&[LogRecord::SnapshotMark { index, term }])?;
        }
        self.snapshots.insert(0, (index, term));
        self.snapshots.truncate(SNAPSHOTS_RETAINED);
        self.remove_old_snapshots()?;
        Ok(())
    }

    /// Removes every snapshot that is not one of the kept ones, damaged ones too.
    fn remove_old_snapshots(&self) -> Result<(), FileError> {
        let dir = &self.dir;
        let names = self.disk.list(dir).map_err(|e| FileError::new("list", dir, e))?;
        for name in names {
            if snapshot::parse_name(&name)
                .is_some_and(|position| !self.snapshots.contains(&position))
            {
                let path = dir.join(&name);
                self.disk.remove(&path).map_err(|e| FileError::new("remove", &path, e))?;
            }
        }
        Ok(())
    }

    /// Removes segments with no entries after `through`, and returns their number. Keeps those that
    /// the second-newest snapshot needs, so that a corrupt newest snapshot is recoverable.
    pub fn compact(&mut self, through: u64) -> Result<usize, WalError> {
        self.check_open()?;
        if self.snapshots.len() < SNAPSHOTS_RETAINED {
            return Ok(0);
        }
        let needed = self.snapshots.last().map_or(0, |(index, _)| *index);
        let through = through.min(needed);
        // The newest segment on disk holds the hard state and must stay.
        let spare = usize::from(self.active.is_none());
        let removable = self.closed_segments.len().saturating_sub(spare);
        let old =
            self.closed_segments[..removable].iter().take_while(|s| s.index_max <= through).count();
        for _ in 0..old {
            let path = self.closed_segments[0].path.clone();
            self.disk.remove(&path).map_err(|e| FileError::new("remove", &path, e))?;
            self.closed_segments.remove(0);
            failpoint::hit(Point::WalBetweenRemoves);
        }
        Ok(old)
    }

    /// The newest segment's sequence number, or 0 if there is none.
    #[must_use]
    pub const fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Records with the next append that entries after the last one may be lost, and returns its
    /// index. See [`Recovered::truncated_after`](super::Recovered::truncated_after).
    pub fn mark_truncated(&mut self) -> u64 {
        let index = self.tail.last.0;
        self.pending.push(LogRecord::Truncated { index });
        self.tail.truncated_after = Some(index);
        index
    }

    /// Segments on disk. The first append after each start adds one; compaction removes them.
    #[must_use]
    pub fn segments(&self) -> usize {
        self.closed_segments.len() + usize::from(self.active.is_some())
    }

    /// I/O counters since the log was opened.
    #[must_use]
    pub fn stats(&self) -> WalStats {
        self.stats
    }

    fn check_open(&self) -> Result<(), WalError> {
        if self.poisoned { Err(WalError::Poisoned { dir: self.dir.clone() }) } else { Ok(()) }
    }

    fn classify_error(&self, io_error: FileError) -> WalError {
        if io_error.is_full() { WalError::Full { path: io_error.path } } else { io_error.into() }
    }

    /// Writes one frame; `tail` is what the log is after it.
    fn write_frame(&mut self, records: Vec<u8>, tail: &LogState) -> Result<(), WalError> {
        let fits = self.active.as_ref().is_some_and(|active| active.len < SEGMENT_BYTES_MAX);
        if fits {
            self.extend_segment(records)?;
        } else {
            self.start_segment(&records)?;
        }
        self.tail = tail.clone();
        if let Some(active) = &mut self.active {
            active.index_max = active.index_max.max(tail.last.0);
            self.end = PreviousSegment {
                length: active.len,
                last_index: tail.last.0,
                last_term: tail.last.1,
                tag: active.chain,
            };
        }
        Ok(())
    }

    fn extend_segment(&mut self, records: Vec<u8>) -> Result<(), WalError> {
        let Some(active) = &mut self.active else { return Ok(()) };
        let mut bytes = Vec::with_capacity(records.len() + segment::FRAME_HEADER_BYTES + 16);
        // Increment before writing: a nonce that may have reached the disk is never reused.
        active.counter += 1;
        let chain =
            segment::seal_frame(&active.key, active.counter, &active.chain, records, &mut bytes);
        failpoint::hit(Point::WalBeforeWrite);
        if let Err(error) = self.disk.write_at(&active.file, active.len, &bytes) {
            let io_error = FileError::new("write", &active.path, error);
            if let Err(error) = self.disk.set_len(&active.file, active.len) {
                log::error!(
                    "cannot truncate {} after a failed write: {error}",
                    active.path.display()
                );
                self.poisoned = true;
            }
            return Err(self.classify_error(io_error));
        }
        failpoint::hit(Point::WalAfterWrite);
        self.stats.syncs += 1;
        if let Err(error) = self.disk.sync(&active.file) {
            self.poisoned = true;
            return Err(FileError::new("sync", &active.path, error).into());
        }
        failpoint::hit(Point::WalAfterSync);
        let written = u64::try_from(bytes.len()).unwrap_or(u64::MAX);
        active.len += written;
        active.chain = chain;
        self.stats.bytes += written;
        Ok(())
    }

    fn start_segment(&mut self, records: &[u8]) -> Result<(), WalError> {
        for path in std::mem::take(&mut self.empty_files) {
            if let Err(error) = self.disk.remove(&path) {
                self.empty_files.push(path.clone());
                return Err(FileError::new("remove", &path, error).into());
            }
        }
        let header = Header {
            feature_level: self.feature_level,
            salt: crypto::random(),
            sequence: self.sequence + 1,
            first_index: self.end.last_index.saturating_add(1),
            previous: self.end,
        };
        let key = header.key(&self.key);
        let (header_bytes, header_tag) = header.encode(&key);
        let mut first = Vec::new();
        LogRecord::HardState(self.tail.hard_state).encode_into(&mut first)?;
        for record in &self.pending {
            record.encode_into(&mut first)?;
        }
        first.extend_from_slice(records);
        let mut bytes = header_bytes.to_vec();
        let chain = segment::seal_frame(&key, 1, &header_tag, first, &mut bytes);

        let path = self.dir.join(segment::file_name(header.sequence, header.first_index));
        let file = self.write_new_file(&path, &bytes)?;
        if let Some(old) = self.active.take() {
            let ActiveSegment { path, index_max, .. } = old;
            self.closed_segments.push(ClosedSegment { path, index_max });
        }
        let len = u64::try_from(bytes.len()).unwrap_or(u64::MAX);
        let index_max = self.tail.last.0;
        self.active = Some(ActiveSegment { file, path, key, chain, counter: 1, len, index_max });
        self.sequence = header.sequence;
        self.pending.clear();
        self.stats.bytes += len;
        Ok(())
    }

    /// Creates a file and syncs it and its directory.
    fn write_new_file(&mut self, path: &Path, bytes: &[u8]) -> Result<D::File, WalError> {
        failpoint::hit(Point::WalBeforeCreate);
        let created = self.disk.create(path).map_err(|e| FileError::new("create", path, e));
        let file = created.map_err(|io_error| self.classify_error(io_error))?;
        if let Err(error) = self.disk.write_at(&file, 0, bytes) {
            self.empty_files.push(path.to_owned());
            log_err!(warn, self.disk.remove(path), "cannot remove {} yet", path.display());
            return Err(self.classify_error(FileError::new("write", path, error)));
        }
        failpoint::hit(Point::WalAfterCreate);
        self.stats.syncs += 2;
        let dir = &self.dir;
        let synced = self.disk.sync(&file).map_err(|e| FileError::new("sync", path, e));
        let synced = synced
            .and_then(|()| self.disk.sync_dir(dir).map_err(|e| FileError::new("sync", dir, e)));
        if let Err(io_error) = synced {
            self.poisoned = true;
            return Err(io_error.into());
        }
        Ok(file)
    }
}
