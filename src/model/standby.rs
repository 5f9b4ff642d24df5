//! The stored record of a standby, and the requests to its nodes. `logic::standby` describes the
//! protocol.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skep_base::encoding::FEATURE_LEVEL;
use skep_base::encoding::schema::{Advisory, Since};
use skep_base::encoding::wire::{self, Kind, WireError};
use skep_base::id::NodeId;
use skep_base::time::{Span, Wall};

use super::engine::state::StandbyState;
use super::restore_point::Reason;
use super::service::Labels;
use super::standby_history::{History, HistoryAction, HistoryEvent, HistoryPolicy};
use super::volume_copy::Stamp;
use crate::data_name::DataName;
use crate::problem::Problem;

/// The kind of the store resources that hold a [`Standby`]. Their name is the standby's id.
pub const RESOURCE_KIND: &str = "volume-standby";

/// The highest [`Settings::max_pause`]. A higher one is refused.
pub const PAUSE_SECS_MAX: u64 = 20;

/// The default [`Settings::interval`]. Only a shorter interval stretches, and never beyond this one.
const DEFAULT_INTERVAL: Span = Span::from_secs(60);

/// The default [`Settings::max_pause`]. With it, a round tries to pause for at most [`SHORT_PAUSE`].
pub const DEFAULT_PAUSE_MAX: Span = Span::from_secs(5);
pub const SHORT_PAUSE: Span = Span::from_millis(250);

/// A new standby, and a project's backup, leave out larger read-only data unless the user includes it.
pub const READ_ONLY_BYTES_MAX: u64 = 256 << 20;

/// The most standbys in a cluster. A further one is refused.
pub const STANDBYS_MAX: usize = 128;

const RECORD_BYTES_MAX: usize = 64 << 10;
const VERSION: u16 = 1;

/// One node's copy of a group of volumes and bind sources that are in use on another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standby {
    /// The first [`Self::step`].
    pub id: u64,
    /// The epoch and log index at which the phase began, as in the id of a move.
    pub step: u64,
    /// The volume or bind source that the user named.
    pub name: DataName,
    /// The node that keeps the copy.
    pub node: NodeId,
    pub settings: Settings,
    pub copied: Copied,
    pub phase: Phase,
    /// Why the last promotion or restore failed.
    pub error: Problem,
    /// The record comes from a [`ReportedCopy`]. No round runs until the user adds the standby
    /// again, because a worker must not choose the data that it receives.
    pub is_unconfirmed: bool,
    /// The group's volumes and bind sources that are not copied. After a promotion, services use
    /// what the standby's node has under these names.
    #[serde(with = "Since::<11>")]
    pub excluded: Vec<DataName>,
    /// Of the promotion in progress.
    #[serde(with = "Since::<11>")]
    pub promotion: PromotionKind,
    /// Of [`Self::error`], unless that was stored below feature level 12.
    #[serde(with = "Since::<12>")]
    pub error_kind: Option<FailureKind>,
    /// The data of a project, whose groups the rounds copy too while they are on the holder.
    #[serde(with = "Since::<12>")]
    pub wanted: Vec<DataName>,
    #[serde(with = "Since::<14>")]
    pub history: History,
    /// The last request for a round in this phase.
    #[serde(with = "Since::<14>")]
    pub request: Option<RoundRequest>,
}

/// Asks for a round that starts after this request. A later request replaces it, and its round
/// serves both.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoundRequest {
    /// The epoch and log index of the request.
    pub id: u64,
    /// The round's restore point precedes an update, and so outlasts the history's size limit.
    pub is_before_update: bool,
    pub outcome: Option<RoundOutcome>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RoundOutcome {
    /// With the number and the time of the round's restore point, if its node has reported them.
    Copied(Option<(u64, Wall)>),
    Failed(Problem),
    /// The node with the data, or its disk, has failed. A failover may follow.
    HolderFailed,
}

crate::named_enum! {
    /// The causes of a failed transfer or switchover that decide what happens next.
    FailureKind {
        #[default]
        Other = "other",
        OutOfSpace = "out-of-space",
        /// A file that was not modified differs between the two nodes.
        ContentMismatch = "content-mismatch",
        Cancelled = "cancelled",
        /// The holder's disk is older than the copy, as after a card image was restored.
        OlderSource = "older-source",
        /// The standby's node cannot put the copy where services would use it.
        Destination = "destination",
        /// The copy has lost files, and the next round makes it again. Only the leader sees this kind.
        LostCopy = "lost-copy",
        /// The restore points cannot be kept through a promotion.
        History = "history",
    }
}

impl FailureKind {
    /// Whether only the user can decide which node's files are right.
    #[must_use]
    pub const fn needs_choice(self) -> bool {
        matches!(self, Self::ContentMismatch | Self::OlderSource)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PromotionKind {
    #[default]
    Plain,
    /// A switchover that begins with [`Phase::Verifying`] and ends with [`Phase::Reversing`].
    Planned,
    /// The user accepts a damaged copy.
    Damaged,
}

/// A complete copy, as its node reports it to a leader whose store is older.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedCopy {
    pub id: u64,
    pub name: DataName,
    /// The source of its last round.
    pub holder: NodeId,
    /// With the stamps that they had on the holder.
    pub data: BTreeMap<DataName, Stamp>,
    /// The step of the promotion that has taken its files.
    pub promotion: Option<u64>,
    /// That promotion has kept the history, and the node still has it.
    #[serde(with = "Advisory::<14>")]
    pub has_kept_history: bool,
}

/// What the store knows about the rounds. It does not change while they succeed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copied {
    /// The node on which services use the data.
    pub holder: NodeId,
    /// The volumes and bind sources, sorted.
    pub data: Vec<DataName>,
    /// The image of each service. A task with another one waits for a restore point.
    pub images: Labels,
    pub freshness: Freshness,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Freshness {
    /// No round has ended yet.
    Incomplete,
    Current,
    /// The copy became older than [`Settings::max_age`] while the holder was working.
    Behind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    pub interval: Span,
    pub failover_after: Option<Span>,
    /// `None` selects a default that depends on the interval.
    pub max_age: Option<Span>,
    pub max_pause: Span,
    pub history_bytes: u64,
    /// How long a holder waits after its start for the other of two managers, or as the only manager
    /// for the standby's node. `None` is forever.
    #[serde(with = "Since::<12>")]
    pub start_alone_after: Option<Span>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    Copying,
    /// Tasks stop, and a last round follows. This phase can still abort.
    Stopping(Goal),
    /// The claims name the standby, whose copy is not a volume yet.
    Publishing,
    /// The holder has the changes of a restore, and applies them.
    Restoring,
    /// The standby has yet to delete its copy.
    Removing,
    /// Both nodes compare all their files before a switchover, while tasks run.
    Verifying,
    /// Tasks run on the new holder. The old one takes the history, and turns its files into the copy.
    Reversing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Goal {
    /// A promotion that fails unless the last round succeeds.
    Switchover,
    /// A promotion for which the user accepts the loss of the newest writes.
    Promotion,
    /// The same without the user, and only if every task is fenced.
    Failover,
    /// To the restore point with this number.
    Restore(u64),
}

/// The state of a standby in which the user has decided to remove it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Observed {
    pub step: u64,
    /// The standby had an [error](Standby::error). A publication fails without a new step.
    pub has_failed: bool,
}

/// A command with a `step` is refused if the phase has changed since.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StandbyCommand {
    /// Adds a standby, or changes the settings of an existing one.
    Add {
        name: DataName,
        node: Option<NodeId>,
        settings: Settings,
        /// Replaces [`Standby::excluded`].
        #[serde(with = "Since::<11>")]
        excluded: Option<Vec<DataName>>,
        /// Extends [`Standby::wanted`].
        #[serde(with = "Since::<12>")]
        wanted: Vec<DataName>,
    },
    Remove {
        id: u64,
        /// The removal is refused if the standby has changed since.
        #[serde(with = "Since::<13>")]
        observed: Option<Observed>,
    },
    Begin {
        id: u64,
        goal: Goal,
    },
    Update {
        step: u64,
        copied: Copied,
    },
    Advance {
        step: u64,
    },
    Abort {
        step: u64,
        error: Problem,
        #[serde(with = "Advisory::<12>")]
        kind: FailureKind,
    },
    /// Begins a [`Goal::Promotion`] that accepts a damaged copy.
    PromoteDamaged {
        #[serde(serialize_with = "Since::<11>::variant")]
        id: u64,
    },
    /// Begins a [`Goal::Promotion`]. The other commands that begin one use [`HistoryPolicy::Prefer`].
    Promote {
        #[serde(serialize_with = "Since::<14>::variant")]
        id: u64,
        allows_damage: bool,
        history: HistoryPolicy,
    },
    History {
        #[serde(serialize_with = "Since::<14>::variant")]
        step: u64,
        event: HistoryEvent,
    },
    RequestRound {
        #[serde(serialize_with = "Since::<14>::variant")]
        id: u64,
        is_before_update: bool,
    },
    /// Has no effect if a later request has replaced this one.
    EndRequest {
        #[serde(serialize_with = "Since::<14>::variant")]
        step: u64,
        request: u64,
        outcome: RoundOutcome,
    },
}

/// What the leader asks of a node. Every request is safe to repeat.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRequest {
    pub id: u64,
    pub step: u64,
    pub name: DataName,
    pub data: Vec<DataName>,
    pub action: NodeAction,
    /// [`Summary::source_clock`] that the standby had stored after this leader's last round, or 0.
    pub last_change: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeAction {
    /// Refused only if claimed data is missing, or its file system is read-only.
    CheckDisk,
    SendRound(Round),
    ReceiveRound(Round),
    /// Refused unless the standby could publish a complete round of this id.
    CheckCopy,
    /// Turns the copy into volumes, with the stamps of a move whose id is the step.
    Publish,
    /// Of the changes that lead to this restore point. The holder only stores them.
    SendRestore(u64),
    ReceiveRestore,
    /// Refused only if nothing was changed.
    ApplyRestore,
    Discard,
    /// Makes the next round compare all files.
    RequireComparison,
    /// Makes what is left of a damaged copy pass `CheckCopy`.
    AcceptDamage,
    /// Like `Publish`, but keeps the history until the node sends its first round.
    PublishWithHistory,
    SendHistory,
    /// The node only stores the history.
    ReceiveHistory,
    /// Makes a complete copy from the stored history and the node's old files. Bit N of `written` is
    /// set if services write to the Nth name of the request.
    ReuseFiles {
        written: u64,
    },
    /// Refused unless the disks of the bind sources could take the present copy.
    CheckDestination,
    /// Continues the comparison of all files for this long.
    SendSlice(Span),
    ReceiveSlice,
    /// Needs [`standby_history::LEVEL`].
    History(HistoryAction),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Round {
    pub holder: NodeId,
    /// On the leader's clock.
    pub started: Wall,
    pub reason: Reason,
    pub max_pause: Span,
    pub history_bytes: u64,
    /// The leader runs the slices of comparisons, so the round reads only changed files. The flag
    /// is the last field of the request's message.
    #[serde(skip)]
    pub has_slices: bool,
}

impl Round {
    /// [`Self::max_pause`] of a round that runs after the services have stopped.
    pub const UNLIMITED_PAUSE: Span = Span::from_secs(86_400);

    /// Whether no update, promotion, restore or shutdown waits for the round.
    #[must_use]
    pub fn is_routine(&self) -> bool {
        self.reason == Reason::Interval && self.max_pause < Self::UNLIMITED_PAUSE
    }
}

/// The source's report on a round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// The copy has the last write of each file whose ctime, in microseconds, is older.
    pub source_clock: u64,
    /// The copy has every write up to this long after the start.
    pub captured_after: Span,
    pub pause: Span,
    pub sent_bytes: u64,
    pub size: Size,
    /// A file has several names.
    pub has_links: bool,
    /// The last pass found no change, so the round needed no pause.
    pub was_quiet: bool,
    /// Only the leader has this field and the later ones. It takes them from other messages.
    #[serde(skip)]
    pub method: Method,
    /// What the standby writes in a day, on average.
    #[serde(skip)]
    pub daily_bytes: Option<u64>,
    /// The number and the time of the round's restore point.
    #[serde(skip)]
    pub point: Option<(u64, Wall)>,
    /// After a round or a slice, the comparison needs more slices. After the fetch of an image, that
    /// fetch is still running.
    #[serde(skip)]
    pub has_more_work: bool,
}

/// How a round finds the changes within files: with the write hint, or else why by reading them
/// whole. A round reports the highest that applies to one of its files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Method {
    /// The holder runs a release without the hint.
    #[default]
    Unknown,
    SmallFiles,
    Hint,
    LostEvents,
    UnknownLayout,
    UnknownFileSystem,
    UnknownDevice,
    NoTracing,
    SwitchedOff,
}

impl Method {
    /// Why large files are read whole.
    #[must_use]
    pub const fn fallback_reason(self) -> Option<&'static str> {
        Some(match self {
            Self::Unknown | Self::SmallFiles | Self::Hint => return None,
            Self::LostEvents => "write events were lost",
            Self::UnknownLayout => "a file is too fragmented, too large or has special attributes",
            Self::UnknownFileSystem => "the file system is not ext4, or has data=journal",
            Self::UnknownDevice => "the file system is not directly on a disk or partition",
            Self::NoTracing => "tracefs is unavailable, or the test of its write events failed",
            Self::SwitchedOff => {
                "the write hint is switched off: see volumes/_write-hint-off in the data root"
            }
        })
    }
}

/// The number of names in a tree, and the length of its regular files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Size {
    pub files: u64,
    pub bytes: u64,
}

/// Why a service does not start on new data beside a copy from an earlier swarm, with the remedies.
#[must_use]
pub fn explain_detached(name: &DataName, node: &str) -> Problem {
    Problem::new(format!("{node} has a standby copy of {} from an earlier swarm", name.describe()))
        .about(name)
        .mention("use it with", format!("skep volume promote {}", name.argument()))
        .mention(", or delete it with", format!("skep volume standby rm {}", name.argument()))
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            interval: DEFAULT_INTERVAL,
            failover_after: None,
            max_age: None,
            max_pause: DEFAULT_PAUSE_MAX,
            history_bytes: 1 << 30,
            start_alone_after: None,
        }
    }
}

impl Settings {
    /// The age beyond which a copy is behind, and is not promoted automatically.
    #[must_use]
    pub fn max_age(&self) -> Span {
        self.max_age.unwrap_or(with_margin(self.interval.max(DEFAULT_INTERVAL)))
    }

    /// The longest time from the start of a round to that of the next. A short interval stretches
    /// only as far as the maximum age allows.
    #[must_use]
    pub fn spacing_max(&self) -> Span {
        let allowed_by_age = Span(self.max_age().0 / 3 * 2);
        self.interval.max(DEFAULT_INTERVAL.min(allowed_by_age))
    }

    /// # Errors
    /// Names a setting that is out of range.
    pub fn check(&self) -> Result<(), String> {
        let (seconds, week) = (Span::from_secs, 7 * 86_400);
        let rules = [
            (Some(self.interval), seconds(1), week, "the interval must be between 1s and 168h"),
            (
                self.failover_after,
                seconds(10),
                week,
                "the failover delay must be between 10s and 168h",
            ),
            (
                self.start_alone_after,
                seconds(10),
                week,
                "the wait for the other node must be between 10s and 168h",
            ),
            (
                Some(self.max_pause),
                Span::from_millis(10),
                PAUSE_SECS_MAX,
                "the maximum pause must be between 10ms and 20s",
            ),
            (
                self.max_age,
                with_margin(self.interval),
                3 * week,
                "the maximum age must be between 1.5 intervals and 504h",
            ),
        ];
        let broken = rules
            .iter()
            .find(|(value, min, max, _)| value.is_some_and(|it| it < *min || it > seconds(*max)));
        broken.map_or(Ok(()), |rule| Err(rule.3.to_owned()))
    }
}

/// The time between two rounds, plus half of it for the second round to end.
const fn with_margin(spacing: Span) -> Span {
    Span(spacing.0.saturating_add(spacing.0 / 2))
}

impl Phase {
    /// Whether tasks that use the data must not run.
    #[must_use]
    pub const fn blocks_tasks(self) -> bool {
        matches!(self, Self::Stopping(_) | Self::Publishing | Self::Restoring)
    }

    /// Whether a promotion or a restore excludes other operations on the data.
    #[must_use]
    pub const fn locks_data(self) -> bool {
        self.blocks_tasks() || matches!(self, Self::Verifying)
    }

    /// Whether rounds run while tasks use the data.
    #[must_use]
    pub const fn is_copying(self) -> bool {
        matches!(self, Self::Copying | Self::Verifying)
    }
}

/// The problem of [`FailureKind::OlderSource`]. Its names are the `older` data on the `holder`.
#[must_use]
pub fn older_source(standby: &DataName, holder: &str, older: &[DataName]) -> Problem {
    let release =
        |name: &DataName| format!("skep volume release --to {holder} {}", name.argument());
    let release_all = Vec::from_iter(older.iter().map(release)).join(" && ");
    Problem::new(format!(
        "the copy is newer than the disk of {holder}, as after a card image was restored, so it gets \
         no rounds"
    ))
    .about_all(older)
    .separated_by(". ")
    .mention("To continue from the copy, run", format!("skep volume promote {}", standby.argument()))
    .mention(format!(". To keep the files on {holder} instead, run"), release_all)
}

impl Standby {
    /// Whether the standby keeps files of this volume or bind source, and is not being removed.
    #[must_use]
    pub fn covers(&self, name: &DataName) -> bool {
        self.phase != Phase::Removing && self.copied.data.iter().any(|it| it.overlaps(name))
    }

    /// The data from which the standby's groups are found.
    #[must_use]
    pub fn named_data(&self) -> Vec<DataName> {
        [&self.copied.data[..], &self.wanted].concat()
    }

    #[must_use]
    pub fn excludes(&self, name: &DataName) -> bool {
        self.excluded.iter().any(|it| it.contains(name))
    }

    /// Whether the standby has a complete copy of this volume or bind source.
    #[must_use]
    pub fn can_replace(&self, name: &DataName) -> bool {
        self.covers(name) && self.copied.freshness != Freshness::Incomplete
    }

    #[must_use]
    pub fn shares_data(&self, other: &Self) -> bool {
        other.copied.data.iter().any(|name| self.covers(name))
    }

    /// The request that waits for its round.
    #[must_use]
    pub fn pending_request(&self) -> Option<&RoundRequest> {
        self.request.as_ref().filter(|request| request.outcome.is_none())
    }

    /// The node that has the restore points.
    #[must_use]
    pub fn history_node(&self) -> NodeId {
        self.history.keeper().unwrap_or(self.node)
    }

    /// Whether a switchover is about to turn this node's old files into the copy.
    #[must_use]
    pub fn reuses_files_of(&self, node: NodeId) -> bool {
        match (self.promotion, self.phase) {
            (PromotionKind::Planned, Phase::Publishing) => node == self.copied.holder,
            (_, phase) => phase == Phase::Reversing && node == self.node,
        }
    }

    /// Whether a switchover would return to this node's files if its publication failed.
    #[must_use]
    pub fn may_roll_back_to(&self, node: NodeId) -> bool {
        self.phase == Phase::Publishing && self.reuses_files_of(node)
    }

    #[must_use]
    pub fn observed(&self) -> Observed {
        Observed { step: self.step, has_failed: !self.error.is_empty() }
    }

    /// Its state in the API.
    #[must_use]
    pub const fn state(&self) -> StandbyState {
        match (self.phase, self.copied.freshness) {
            (Phase::Copying, Freshness::Incomplete) => StandbyState::Incomplete,
            (Phase::Copying, Freshness::Current) => StandbyState::Current,
            (Phase::Copying, Freshness::Behind) => StandbyState::Behind,
            (Phase::Stopping(Goal::Restore(_)) | Phase::Restoring, _) => StandbyState::Restoring,
            (Phase::Verifying | Phase::Stopping(_) | Phase::Publishing, _) => {
                StandbyState::Promoting
            }
            (Phase::Reversing, _) => StandbyState::Reversing,
            (Phase::Removing, _) => StandbyState::Removing,
        }
    }

    /// The payload of the store resource.
    ///
    /// # Errors
    /// When the record is too large.
    pub fn encode(&self) -> Result<Vec<u8>, WireError> {
        let mut bytes = Vec::new();
        wire::encode_for(
            FEATURE_LEVEL,
            Kind::STANDBY,
            VERSION,
            self,
            RECORD_BYTES_MAX,
            &mut bytes,
        )?;
        Ok(bytes)
    }

    /// # Errors
    /// When the payload is malformed or of an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        let mut record = wire::split(bytes, RECORD_BYTES_MAX)?.0.decode(Kind::STANDBY, VERSION)?;
        crate::migration::upgrade_standby(&mut record);
        Ok(record)
    }
}
