//! Write-ahead log recovery: reads and verifies every segment.
//!
//! A segment with a successor must be intact up to the length in the successor's header. The newest
//! segment may end in a torn frame, which was never acknowledged and is dropped if no intact frame
//! follows it. Any other corruption is an error that names the file and offset. Recovery does not
//! modify the log, so it is repeatable, but it syncs the data before returning it.

use std::fmt;
use std::path::{Path, PathBuf};

use skep_base::encoding::wire::{Entry, HardState, LogRecord};

use super::crypto::LogKey;
use super::replay::{LogPosition, Replay};
use super::segment::{self, Corruption, Frames, Header, PreviousSegment};
use super::snapshot::{self, Snapshot};
use super::wal::{ClosedSegment, SEGMENT_BYTES_MAX, Wal, WalError, WalStats};
use super::{Disk, FileError, HostDisk};

/// The result of log recovery.
#[derive(Debug, Default)]
pub struct Recovered {
    /// Term, vote and commit.
    pub hard_state: HardState,
    /// The newest intact snapshot.
    pub snapshot: Option<Snapshot>,
    /// The contiguous entries after the snapshot.
    pub entries: Vec<Entry>,
    /// A torn tail that this recovery dropped.
    pub torn_tail: Option<TornTail>,
    /// The index after which this or an earlier recovery truncated the log, until
    /// [`LogRecord::TruncationRepaired`] is appended. A new log counts as truncated at 0. The vote of a
    /// manager with a possibly truncated log counts only if all others agree.
    pub truncated_after: Option<u64>,
    /// Errors from corrupt snapshots that were skipped.
    pub damaged_snapshots: Vec<String>,
}

/// A torn tail: the remains of an unacknowledged write after a crash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTail {
    pub path: PathBuf,
    /// Where the torn part begins.
    pub offset: u64,
    /// How long it is.
    pub bytes: u64,
    /// The last index in the log before it.
    pub index: u64,
    /// The part is longer than one append, so it is damage and held acknowledged writes.
    pub exceeds_one_write: bool,
}

impl fmt::Display for TornTail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { path, offset, bytes, index, exceeds_one_write } = self;
        let path = path.display();
        if *exceeds_one_write {
            return write!(f, "{path} is damaged from byte {offset} on: {bytes} bytes are lost");
        }
        write!(f, "cut {bytes} torn bytes off {path} at byte {offset}: ")?;
        write!(f, "an incomplete write; the log ends at index {index}")
    }
}

impl Wal<HostDisk> {
    /// Opens the log in `dir`, which exists. One thread owns it from here on.
    pub fn open(dir: &Path, key: &LogKey) -> Result<(Self, Recovered), WalError> {
        Wal::open_on(HostDisk, dir, key)
    }
}

impl<D: Disk> Wal<D> {
    /// Opens the log in `dir` on `disk`.
    pub fn open_on(disk: D, dir: &Path, key: &LogKey) -> Result<(Self, Recovered), WalError> {
        // A killed process may have left directory entries that are not durable yet.
        disk.sync_dir(dir).map_err(|e| FileError::new("sync", dir, e))?;
        let names = disk.list(dir).map_err(|e| FileError::new("list", dir, e))?;
        let reader = Reader { disk: &disk, dir, key };
        let log = reader.read_segments(&names)?;
        let (snapshot, snapshots, damaged) = reader.read_snapshots(&names, &log.replay)?;

        let position = snapshot.as_ref().map_or((0, 0), Snapshot::position);
        let (mut tail, entries, log_discarded) = log.replay.finish(position);
        let mut pending = Vec::new();
        if log_discarded && position != (0, 0) {
            pending.push(LogRecord::SnapshotMark { index: position.0, term: position.1 });
        }
        if let Some(torn_tail) = &log.torn_tail {
            pending.push(LogRecord::Truncated { index: torn_tail.index });
            tail.truncated_after = Some(torn_tail.index);
        } else if log.sequence == 0 && snapshot.is_none() {
            // A former manager may have acknowledged entries in an earlier log.
            pending.push(LogRecord::Truncated { index: 0 });
            tail.truncated_after = Some(0);
        }
        let hard_state = tail.hard_state;
        if hard_state.commit > tail.last.0 {
            let (last, committed) = (tail.last.0, hard_state.commit);
            return Err(WalError::MissingCommitted { dir: dir.to_owned(), last, committed });
        }
        let recovered = Recovered {
            hard_state,
            snapshot,
            entries,
            torn_tail: log.torn_tail,
            truncated_after: tail.truncated_after,
            damaged_snapshots: damaged,
        };
        let mut wal = Self {
            disk,
            dir: dir.to_owned(),
            key: key.clone(),
            // The level that every release can read, until the store supplies the real one.
            feature_level: 1,
            tail,
            closed_segments: log.finished,
            active: None,
            sequence: log.sequence,
            end: log.end,
            pending,
            snapshots,
            empty_files: log.empty_files,
            poisoned: false,
            reserve: 0,
            headroom: 0,
            stats: WalStats::default(),
        };
        if let Err(failed) = wal.restore_reserve() {
            log::warn!("{failed}: {}", failed.source);
        }
        Ok((wal, recovered))
    }
}

/// The state recovered from the segments.
#[derive(Default)]
struct Segments {
    replay: Replay,
    finished: Vec<ClosedSegment>,
    sequence: u64,
    end: PreviousSegment,
    empty_files: Vec<PathBuf>,
    torn_tail: Option<TornTail>,
}

/// One segment as bytes.
struct RawSegment {
    path: PathBuf,
    sequence: u64,
    first_index: u64,
    bytes: Vec<u8>,
}

struct Reader<'a, D: Disk> {
    disk: &'a D,
    dir: &'a Path,
    key: &'a LogKey,
}

fn damaged(path: &Path, offset: usize, damage: Corruption) -> WalError {
    if damage.is_newer() {
        return WalError::Newer { path: path.to_owned(), what: damage };
    }
    let offset = u64::try_from(offset).unwrap_or(u64::MAX);
    WalError::Damaged { path: path.to_owned(), offset, damage }
}

impl<D: Disk> Reader<'_, D> {
    fn read_segments(&self, names: &[String]) -> Result<Segments, WalError> {
        let mut order: Vec<_> =
            names.iter().filter_map(|name| Some((segment::parse_name(name)?, name))).collect();
        order.sort();
        let oldest = order.first().map_or(1, |((sequence, _), _)| *sequence);
        let mut log = Segments::default();
        // The previous segment, whose valid length is recorded in its successor's header.
        let mut pending_segment: Option<(RawSegment, Header)> = None;
        for (number, ((sequence, first_index), name)) in order.iter().enumerate() {
            let expected = oldest + u64::try_from(number).unwrap_or(u64::MAX);
            if *sequence != expected {
                return Err(WalError::Missing { dir: self.dir.to_owned(), sequence: expected });
            }
            let last = number + 1 == order.len();
            let needs_sync = number + 2 >= order.len();
            let path = self.dir.join(name);
            let bytes = self.read(&path, needs_sync)?;
            let raw = RawSegment { path, sequence: *sequence, first_index: *first_index, bytes };
            let header = match self.read_header(&raw) {
                Ok(header) => header,
                Err(damage) if last && is_torn_header(&raw.bytes, damage) => {
                    log.empty_files.push(raw.path.clone());
                    log.torn_tail = torn_tail_at(&raw, 0, &log.replay);
                    break;
                }
                Err(damage) => return Err(damaged(&raw.path, 0, damage)),
            };
            match pending_segment.take() {
                Some((before, before_header)) => {
                    self.replay_closed_segment(
                        &before,
                        &before_header,
                        &header,
                        &raw.path,
                        &mut log,
                    )?;
                }
                None => self.start_replay(&header, &mut log),
            }
            pending_segment = Some((raw, header));
        }
        if let Some((raw, header)) = pending_segment {
            self.replay_newest_segment(&raw, &header, &mut log)?;
        }
        if let Some(torn_tail) = &mut log.torn_tail {
            torn_tail.index = log.replay.tail.last.0;
        }
        Ok(log)
    }

    fn read(&self, path: &Path, needs_sync: bool) -> Result<Vec<u8>, WalError> {
        const LIMIT: u64 = SEGMENT_BYTES_MAX * 4;
        let file = self.disk.open(path).map_err(|e| FileError::new("open", path, e))?;
        if needs_sync {
            // Recovered data must be durable, and must come from the disk rather than the page
            // cache.
            self.disk.sync(&file).map_err(|e| FileError::new("sync", path, e))?;
            self.disk
                .drop_cache(&file)
                .map_err(|e| FileError::new("drop the page cache of", path, e))?;
        }
        Ok(self.disk.read(&file, LIMIT).map_err(|e| FileError::new("read", path, e))?)
    }

    fn read_header(&self, raw: &RawSegment) -> Result<Header, Corruption> {
        let (header, _, _) = Header::decode(&raw.bytes, self.key)?;
        if (header.sequence, header.first_index) != (raw.sequence, raw.first_index) {
            return Err(Corruption::Name);
        }
        Ok(header)
    }

    /// The oldest segment's header defines where the log starts.
    fn start_replay(&self, header: &Header, log: &mut Segments) {
        let previous = &header.previous;
        log.replay = Replay::from_floor((previous.last_index, previous.last_term));
    }

    /// Replays a segment that has a successor. It must be intact up to the length the successor
    /// records.
    fn replay_closed_segment(
        &self,
        raw: &RawSegment,
        header: &Header,
        next: &Header,
        next_path: &Path,
        log: &mut Segments,
    ) -> Result<(), WalError> {
        let length = usize::try_from(next.previous.length).unwrap_or(usize::MAX);
        let bytes = raw.bytes.get(..length);
        let bytes =
            bytes.ok_or_else(|| damaged(&raw.path, raw.bytes.len(), Corruption::Truncated))?;
        let end = self.replay(raw, header, bytes, log)?;
        if let Some((offset, damage)) = end.torn {
            return Err(damaged(&raw.path, offset, damage));
        }
        if end.previous != next.previous {
            return Err(damaged(next_path, 0, Corruption::Order));
        }
        Ok(())
    }

    /// The newest segment: may end in a torn frame.
    fn replay_newest_segment(
        &self,
        raw: &RawSegment,
        header: &Header,
        log: &mut Segments,
    ) -> Result<(), WalError> {
        let end = self.replay(raw, header, &raw.bytes, log)?;
        if let Some((offset, damage)) = end.torn {
            if let Some(intact_offset) = segment::next_frame(&raw.bytes, offset + 1) {
                log::error!(
                    "an intact frame follows at byte {intact_offset} of {}",
                    raw.path.display()
                );
                return Err(damaged(&raw.path, offset, damage));
            }
            let torn_tail = torn_tail_at(raw, offset, &log.replay)
                .map(|torn| TornTail { exceeds_one_write: end.exceeds_one_write, ..torn });
            log.torn_tail = torn_tail.or(log.torn_tail.take());
        }
        log.sequence = header.sequence;
        log.end = end.previous;
        Ok(())
    }

    /// Applies one segment's frames, stopping at the first torn one. The caller decides whether
    /// that is allowed.
    fn replay(
        &self,
        raw: &RawSegment,
        header: &Header,
        bytes: &[u8],
        log: &mut Segments,
    ) -> Result<SegmentEnd, WalError> {
        let at = |offset, damage| damaged(&raw.path, offset, damage);
        let (_, key, tag) = Header::decode(bytes, self.key).map_err(|damage| at(0, damage))?;
        let mut frames = Frames::new(bytes, &key, tag);
        log.replay.index_max = log.replay.tail.last.0;
        let mut torn = None;
        while frames.offset() < bytes.len() {
            let offset = frames.offset();
            if let Err(damage) = frames.check_crc() {
                torn = Some((offset, damage));
                break;
            }
            for record in frames.read_frame().map_err(|damage| at(offset, damage))? {
                let applied = log.replay.apply(record);
                applied.map_err(|_out_of_order| at(offset, Corruption::Order))?;
            }
        }
        let length = u64::try_from(frames.offset()).unwrap_or(u64::MAX);
        log.finished
            .push(ClosedSegment { path: raw.path.clone(), index_max: log.replay.index_max });
        let (last_index, last_term) = log.replay.tail.last;
        let previous = PreviousSegment { length, last_index, last_term, tag: frames.chain() };
        debug_assert!(header.sequence == raw.sequence);
        Ok(SegmentEnd { previous, torn, exceeds_one_write: frames.rest_exceeds_one_frame() })
    }

    /// Returns the newest intact snapshot that connects to the log, the positions of all intact
    /// snapshots, and the errors of the others.
    #[allow(clippy::type_complexity, reason = "three results of one walk over the files")]
    fn read_snapshots(
        &self,
        names: &[String],
        log: &Replay,
    ) -> Result<(Option<Snapshot>, Vec<LogPosition>, Vec<String>), WalError> {
        let mut positions: Vec<_> =
            names.iter().filter_map(|name| snapshot::parse_name(name)).collect();
        positions.sort_unstable();
        let (mut chosen, mut intact, mut errors) = (None, Vec::new(), Vec::new());
        let mut newest_error = None;
        for position in positions.iter().rev() {
            match self.read_snapshot(*position) {
                Ok(snapshot) => {
                    intact.push(*position);
                    if chosen.is_none() && log.connects_to(*position) {
                        chosen = Some(snapshot);
                    }
                }
                // Falling back to an older snapshot would diverge from the cluster's state.
                Err(error @ WalError::Newer { .. }) => return Err(error),
                Err(error) => {
                    let beyond_log = position.0 > log.tail.last.0 && chosen.is_none();
                    errors.push(format!("{error}: {}", source_of(&error)));
                    newest_error.get_or_insert(error);
                    if beyond_log {
                        break;
                    }
                }
            }
        }
        let floor = log.tail.floor.0;
        let lost =
            newest_error.is_some() && positions.last().is_some_and(|p| p.0 > log.tail.last.0);
        if chosen.is_none() && (floor > 0 || lost) {
            let (dir, newest) = (self.dir.to_owned(), newest_error.map(Box::new));
            return Err(WalError::SnapshotGap { dir, floor, newest });
        }
        Ok((chosen, intact, errors))
    }

    fn read_snapshot(&self, position: LogPosition) -> Result<Snapshot, WalError> {
        let path = self.dir.join(snapshot::file_name(position));
        let file = self.disk.open(&path).map_err(|e| FileError::new("open", &path, e))?;
        let limit = snapshot::SNAPSHOT_BYTES_MAX + 4096;
        let bytes = self.disk.read(&file, u64::try_from(limit).unwrap_or(u64::MAX));
        let bytes = bytes.map_err(|e| FileError::new("read", &path, e))?;
        let found = snapshot::decode(&bytes, self.key);
        let found = found.map_err(|(damage, offset)| damaged(&path, offset, damage))?;
        if found.position() == position {
            Ok(found)
        } else {
            Err(damaged(&path, 0, Corruption::Name))
        }
    }
}

/// How a segment ends, and where its torn frame begins, if there is one.
struct SegmentEnd {
    previous: PreviousSegment,
    torn: Option<(usize, Corruption)>,
    /// See [`TornTail::exceeds_one_write`].
    exceeds_one_write: bool,
}

/// A crash during segment creation leaves no intact frame. Any other damage is real corruption.
fn is_torn_header(bytes: &[u8], damage: Corruption) -> bool {
    matches!(damage, Corruption::Truncated | Corruption::Magic | Corruption::Checksum)
        && segment::next_frame(bytes, 0).is_none()
}

fn torn_tail_at(raw: &RawSegment, offset: usize, replay: &Replay) -> Option<TornTail> {
    let bytes = u64::try_from(raw.bytes.len().saturating_sub(offset)).unwrap_or(u64::MAX);
    let offset = u64::try_from(offset).unwrap_or(u64::MAX);
    let index = replay.tail.last.0;
    let path = raw.path.clone();
    (bytes > 0).then_some(TornTail { path, offset, bytes, index, exceeds_one_write: false })
}

fn source_of(error: &WalError) -> String {
    std::error::Error::source(error).map(ToString::to_string).unwrap_or_default()
}
