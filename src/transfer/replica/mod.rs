//! A standby's copy of a group of volumes, with its restore points.
//!
//! ```text
//! state              the restore points; writing it commits a round
//! origin             what the holder has reported with the last round
//! files              the names and lengths of the files, with which `damage` names damaged ones
//! checksums          the checksums of the files' content
//! data/KEY/_data     the files of one volume or bind source
//! undo/NUMBER/       the log that leads back to this point from the next one
//! kept/              a second replica, with which the history outlasts a promotion
//! ```
//!
//! **Invariant:** the files with the newest point's log applied are exactly that point. That log
//! belongs to the unfinished round. A copy without a point is incomplete.

mod checksums;
mod damage;
mod handover;
mod history;
mod kept;
mod origin;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use skep_base::encoding::wire::Kind;
use skep_base::error_chain;
use skep_base::id::NodeId;
use skep_model::data_name::DataName;
use skep_model::problem::Problem;
use skep_model::restore_point::{self, Point, Reason};
use skep_model::service::Labels;
use skep_model::standby::{FailureKind, ReportedCopy, Round, Size, Summary};
use skep_model::volume_copy::Stamp;
use skep_os::disk::state_file;
use skep_os::tree::remove_tree;

use super::rounds::checksums::{ChecksumLog, Checksummed, PointId};
use super::rounds::exchange::{self, Begin, Commit};
use super::rounds::undo::{Log, LogWriter, Recorder};
use super::rounds::{Applier, Sink, Tree, comparison};
use super::{Channel, Message, PassError, Space};

const STATE_VERSION: u16 = 1;

/// A round counts the copy's files and bytes once this multiple of the last count's duration has
/// passed, or at the latest after the longest delay. At the default interval, that is every round.
const COUNT_DELAY_FACTOR: u32 = 100;
const COUNT_DELAY_MAX: Duration = Duration::from_secs(30);

/// What a volume has besides its files. A bind source has only the stamp.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub labels: Labels,
    pub created_us: u64,
    /// Of the holder's copy.
    pub stamp: Stamp,
}

pub type Members = BTreeMap<DataName, Member>;

/// The summary of a round, or `None` if the round was suspended.
type Received = Result<Option<Commit>, PassError>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// The standby whose round has ended last.
    pub id: u64,
    pub name: DataName,
    /// This node's ID at that time. It changes when the node leaves its swarm.
    pub node: Option<NodeId>,
    pub(super) holder: Option<NodeId>,
    pub members: Members,
    /// Of the last round that changed something.
    pub summary: Summary,
    /// Oldest first.
    pub points: Vec<Point>,
    /// The promotion that has begun to take the files.
    pub promotion: Option<u64>,
    /// Damage has destroyed the points, and no round has ended since.
    pub(super) is_damaged: bool,
}

impl State {
    /// The members of all points, sorted.
    fn all_members(&self) -> Vec<DataName> {
        let names = self.points.iter().flat_map(|point| &point.data).cloned();
        Vec::from_iter(BTreeSet::from_iter(names))
    }
}

/// What a standby remembers between rounds.
#[derive(Clone, Debug, Default)]
pub struct Memory {
    token: u64,
    /// The token is void if the newest point or the names are no longer these.
    context: (Option<u64>, Vec<DataName>),
    source_clock: u64,
    size: Size,
    /// When to check [`Self::size`] against the disk again.
    next_count: Option<Instant>,
    /// It may have the records of a suspended round. Without it, the token is void.
    checksums: Option<ChecksumLog>,
}

/// What the leader has requested of a standby's node with a round.
#[derive(Clone, Copy, Debug)]
pub struct Reception {
    /// Of the standby.
    pub id: u64,
    pub round: Round,
    /// The leader takes the copy for complete, and has to learn if it is not.
    pub expects_copy: bool,
}

impl Memory {
    /// After a switchover: the copy has each of the new holder's files that is older than this.
    pub(crate) fn with_source_clock(source_clock: u64) -> Self {
        Self { source_clock, ..Self::default() }
    }

    /// Makes the next round describe the copy again.
    pub const fn require_comparison(&mut self) {
        self.token = 0;
    }
}

#[derive(Debug)]
pub struct Replica {
    pub directory: PathBuf,
    pub state: State,
}

impl Replica {
    /// A copy that does not exist, or whose state is damaged, is incomplete.
    pub fn open(directory: PathBuf) -> Result<Self, PassError> {
        let state =
            match state_file::read(&directory.join("state"), Kind::STANDBY_STATE, STATE_VERSION) {
                Err(error) if error.is_damage() => {
                    log_chain!(error, error, "a standby copy has lost its restore points");
                    Some(State { is_damaged: true, ..State::default() })
                }
                result => result.map_err(|error| PassError::Failed(Problem::from_error(&error)))?,
            };
        Ok(Self { directory, state: state.unwrap_or_default() })
    }

    pub fn save(&self) -> Result<(), PassError> {
        state_file::write(
            &self.directory.join("state"),
            Kind::STANDBY_STATE,
            STATE_VERSION,
            &self.state,
        )
        .map_err(|error| PassError::of_disk(error.is_full(), error_chain::format(&error)))
    }

    /// The directory that holds `_data`.
    pub fn member_dir(&self, name: &DataName) -> PathBuf {
        self.directory.join("data").join(Tree::key(name))
    }

    pub fn tree(&self, names: &[DataName]) -> Tree {
        names.iter().fold(Tree::default(), |tree, name| {
            tree.with(name, self.member_dir(name).join("_data"))
        })
    }

    /// Receives one round. Writes nothing if the source has not changed.
    pub fn receive(
        &mut self,
        Reception { id, ref round, expects_copy }: Reception,
        members: Members,
        memory: &mut Memory,
        reserve: u64,
        channel: &mut Channel<'_>,
    ) -> Result<(), PassError> {
        let (begin, names) = (Begin::receive(channel)?, Vec::from_iter(members.keys().cloned()));
        let is_rewound = self.check_origin(round, &members, begin.counts.as_ref())?;
        self.delete_kept_history()?;
        let checksums = memory.checksums.take().filter(ChecksumLog::is_unchanged);
        let is_known = begin.continues(std::mem::take(&mut memory.token))
            && checksums.is_some()
            && memory.context == (self.newest(), names.clone())
            && self.has_all_files(&names, memory);
        if !is_known {
            // The last round may have failed for lack of space, and the limit may be lower now.
            self.limit_history(round, &self.state.clone(), reserve);
            self.prepare_comparison(&names)?;
            // A member whose first copy has filled the disk may have left the group.
            self.remove_unused(&names).map_err(self.failed())?;
            memory.size = self.tree(&names).size()?;
        }
        if expects_copy && self.newest().is_none() {
            let reason = "files of the copy were deleted or damaged, so all data is copied again";
            return Err(PassError::FailedWith(FailureKind::LostCopy, reason.into()));
        }
        let mut checksums = match checksums {
            Some(checksums) if is_known => checksums,
            _ => self.open_checksums(&names)?,
        };
        let is_same_source = !is_rewound && self.state.holder == Some(round.holder);
        let kept = if is_same_source { self.kept_members(&members) } else { Vec::new() };
        let is_replaced = !is_same_source || kept.len() < self.state.members.len();
        let clock = memory.source_clock.max(self.state.summary.source_clock);
        if is_known {
            channel.send(&Message::Accept)?;
        } else if round.has_slices && clock > 0 && !kept.is_empty() {
            begin.list(self.tree(&names), &kept, clock, channel)?;
        } else {
            // If the copy is intact, a restore can undo any difference, whatever its cause. That may
            // be a write whose modification time a power cut has lost.
            let is_comparable = !is_replaced
                && kept == names
                && !(round.reason == Reason::Restore && self.is_verified_intact(&names));
            begin.describe(self.tree(&names), if is_comparable { clock } else { 0 }, channel)?;
        }
        let (tree, disk) = (self.tree(&names), File::open(&self.directory).map_err(self.failed())?);
        let space = || Space::unsized_copy(&disk, reserve);
        let commit = self.apply(&tree, &space, &mut memory.size, &mut |sink| {
            let sink = &mut Checksummed { sink, log: &mut checksums };
            exchange::receive(&begin, &tree, sink, channel)
        })?;
        let has_time = commit.is_some() && round.is_routine();
        if let Some(Commit { summary, origin, .. }) = commit {
            let before = self.state.clone();
            (self.state.id, self.state.holder, self.state.members) =
                (id, Some(round.holder), members);
            self.add_point(round, summary, is_replaced)?;
            self.commit(&before, &tree, &mut checksums)?;
            if let Some(origin) = origin {
                self.store_origin(round, &origin)?;
            }
            memory.source_clock = summary.source_clock;
            self.limit_history(round, &before, reserve);
        }
        memory.checksums = if has_time { checksums.maintain(&tree) } else { Some(checksums) };
        (memory.token, memory.context) = (begin.next_token, (self.newest(), names));
        channel.send(&Message::Accept)
    }

    /// Makes a round durable. `before` is the state before the round.
    fn commit(
        &self,
        before: &State,
        tree: &Tree,
        checksums: &mut ChecksumLog,
    ) -> Result<(), PassError> {
        log_err!(warn, self.update_file_list(before), "cannot list the files of a standby");
        if let Some(point) = self.state.points.last() {
            checksums.commit(PointId::of(point))?;
        }
        if self.state == *before {
            return Ok(());
        }
        // This syncs the whole file system, and so the checksums too.
        tree.sync()?;
        self.save()
    }

    /// Serves a slice of the comparison.
    pub fn receive_slice(
        &self,
        memory: &Memory,
        channel: &mut Channel<'_>,
    ) -> Result<(), PassError> {
        let (newest, names) = &memory.context;
        let token = if *newest == self.newest() { memory.token } else { 0 };
        comparison::receive(&self.tree(names), token, channel)
    }

    /// Whether the numbers of files and bytes on the disk are those that the rounds have left.
    fn has_all_files(&self, names: &[DataName], memory: &mut Memory) -> bool {
        let start = Instant::now();
        // The first copy does not keep its size up to date.
        if self.newest().is_none() || memory.next_count.is_some_and(|due| start < due) {
            return true;
        }
        let size = self.tree(names).size();
        memory.next_count = Some(start + COUNT_DELAY_MAX.min(start.elapsed() * COUNT_DELAY_FACTOR));
        size.is_ok_and(|size| size == memory.size)
    }

    /// The members of the last round that are still the same data on the holder.
    fn kept_members(&self, members: &Members) -> Vec<DataName> {
        let is_kept = |(name, old): &(&DataName, &Member)| {
            // A bind source gets its first stamp without being replaced.
            let has_id = old.stamp.id != 0 || !name.is_bind();
            members.get(*name).is_some_and(|new| !has_id || new.stamp.id == old.stamp.id)
        };
        self.state.members.iter().filter(is_kept).map(|(name, _)| name.clone()).collect()
    }

    /// Writes the changes of a round, which `receive` passes to its sink. Keeps `size` up to date.
    fn apply<'a>(
        &self,
        tree: &Tree,
        space: &dyn Fn() -> Space<'a>,
        size: &mut Size,
        receive: &mut dyn FnMut(&mut dyn Sink) -> Received,
    ) -> Received {
        let mut applier = Applier::new(tree, space());
        let Some(log) = self.open_log()? else {
            return Ok(receive(&mut applier)?.inspect(|it| *size = it.summary.size));
        };
        let log = LogWriter::open(log, space())?;
        let commit = receive(&mut Recorder::new(applier, log, size))?;
        if commit.as_ref().is_some_and(|it| it.summary.size != *size) {
            return Err(PassError::Failed("the standby copy has lost files".into()));
        }
        Ok(commit)
    }

    /// Undoes an unfinished round. Fails unless the files are then those of the newest point.
    pub fn require_complete(&self) -> Result<&Point, PassError> {
        let newest = self.state.points.last().filter(|_| self.state.promotion.is_none());
        let point =
            newest.ok_or_else(|| PassError::Failed("the standby has no complete copy".into()))?;
        self.roll_back(self.intact_log()?.ok_or_else(damage::lost_log)?)?;
        let found = self.tree(&point.data).size()?;
        if found != self.state.summary.size {
            return Err(self.describe_damage(point, found));
        }
        Ok(point)
    }

    /// `None` during the first copy, and while a promotion has yet to take some files.
    pub fn into_report(self) -> Option<ReportedCopy> {
        let has_kept_history = matches!(self.kept_history(), Ok(Some(_)));
        let State { id, name, holder, members, promotion, .. } = self.state;
        let holder =
            holder.filter(|_| promotion.is_none() || !self.directory.join("data").exists())?;
        let data = members.into_iter().map(|(name, it)| (name, it.stamp)).collect();
        Some(ReportedCopy { id, name, holder, data, promotion, has_kept_history })
    }

    pub fn has_unfinished_round(&self) -> bool {
        !matches!(self.open_log(), Ok(Some(Log { segments: 0, .. })))
    }

    /// Deletes the files and the history, but neither the state nor a kept history.
    pub fn clear(&self) -> Result<(), PassError> {
        ["data", checksums::FILE, damage::FILE_LIST, origin::FILE, "undo"]
            .iter()
            .try_for_each(|it| remove_tree(&self.directory.join(it)))
            .map_err(self.failed())
    }

    /// Brings the copy to its newest point, or else makes it an incomplete one.
    fn prepare_comparison(&mut self, names: &[DataName]) -> Result<(), PassError> {
        if self.state.promotion.is_some() {
            self.clear()?;
        }
        let old = Vec::from_iter(self.state.members.keys().cloned());
        for name in names.iter().chain(&old) {
            create_dir(&self.member_dir(name)).map_err(self.failed())?;
        }
        if let Some(log) = self.intact_log()? {
            self.roll_back(log)?;
            if self.tree(&old).size()? == self.state.summary.size {
                return Ok(());
            }
        }
        if self.newest().is_some() {
            let is_damaged = self.state.promotion.is_none();
            if is_damaged {
                log::error!(
                    "the standby copy of {old:?} is damaged: copying it again, without its history"
                );
            }
            let State { name, node, .. } = std::mem::take(&mut self.state);
            self.state = State { name, node, is_damaged, ..State::default() };
            self.save()?;
        }
        remove_tree(&self.directory.join("undo")).map_err(self.failed())
    }

    /// The unfinished round may also have changed a volume that only earlier points have.
    fn roll_back(&self, log: Log) -> Result<(), PassError> {
        let names = self.state.all_members();
        names.iter().try_for_each(|it| create_dir(&self.member_dir(it))).map_err(self.failed())?;
        log.roll_back(&self.tree(&names))
    }

    /// Records the round in the state, unless it equals the newest point.
    fn add_point(
        &mut self,
        round: &Round,
        summary: Summary,
        is_replaced: bool,
    ) -> Result<(), PassError> {
        let (log, data) = (self.open_log()?, Vec::from_iter(self.state.members.keys().cloned()));
        let mut number = 1;
        if let (Some(newest), Some(log)) = (self.state.points.last_mut(), log) {
            if log.segments == 0 && newest.data == data && round.reason == Reason::Interval {
                return Ok(());
            }
            let deleted = self.state.summary.size.bytes.saturating_sub(summary.size.bytes);
            newest.reason = match newest.reason {
                Reason::Interval if is_replaced => Reason::Replacement,
                Reason::Interval if deleted > round.history_bytes / 2 => Reason::Deletion,
                reason => reason,
            };
            newest.ended = round.started;
            (newest.segments, newest.bytes, number) =
                (log.segments, log.bytes(), newest.number + 1);
        }
        let time =
            restore_point::next_time(&self.state.points, round.started, summary.captured_after);
        let reason =
            if std::mem::take(&mut self.state.is_damaged) { Reason::Repair } else { round.reason };
        let point = Point { number, time, ended: time, reason, data, segments: 0, bytes: 0 };
        create_dir(&self.log(&point).directory).map_err(self.failed())?;
        self.state.summary = summary;
        self.state.points.push(point);
        Ok(())
    }

    fn newest(&self) -> Option<u64> {
        self.state.points.last().map(|it| it.number)
    }

    /// Like [`Self::open_log`], but `None` if the log is missing or damaged.
    fn intact_log(&self) -> Result<Option<Log>, PassError> {
        let directory = self.state.points.last().map(|it| self.log(it).directory);
        if directory.map_or(Ok(false), |it| it.try_exists()).map_err(self.failed())?
            && let Some(log) = self.open_log()?
            && log.is_intact()?
        {
            return Ok(Some(log));
        }
        Ok(None)
    }

    /// The log of the unfinished round. The first copy has none.
    fn open_log(&self) -> Result<Option<Log>, PassError> {
        let newest = self.state.points.last().filter(|_| self.state.promotion.is_none());
        newest.map(|point| Log::find(self.log(point).directory)).transpose()
    }

    fn log(&self, point: &Point) -> Log {
        let directory = self.directory.join("undo").join(point.number.to_string());
        Log { directory, segments: point.segments }
    }

    fn failed(&self) -> impl Fn(std::io::Error) -> PassError {
        |error| PassError::file("write", &self.directory.to_string_lossy(), &error)
    }
}

fn create_dir(path: &Path) -> std::io::Result<()> {
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
}
