//! The stored records of a rollout: one `compose update` of a project, which the leader runs.
//! `logic::rollout` describes the protocol.
//!
//! A project has one [`Rollout`], which every step rewrites. Its [`Plan`] has the specs, and is
//! written only when the rollout changes its direction. The plan is deleted once nothing is left to
//! roll back.

mod plan;
mod task;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use skep_base::encoding::FEATURE_LEVEL;
use skep_base::encoding::wire::{self, Kind, WireError};
use skep_base::id::{NodeId, TaskId};
use skep_base::time::{Span, Wall};

pub use self::plan::{Change, Pin, Plan, Side, Step, Target};
pub use self::task::{Gate, HookMoment, HookRun, HookState, TaskProgress, Trial};
use crate::data_name::DataName;
use crate::name::Name;
use crate::problem::Problem;
use crate::resource::PAYLOAD_BYTES_MAX;
use crate::revision::Revision;

/// The feature level that a rollout needs.
pub const LEVEL: u32 = 14;

/// The kinds of the store resources. Their name is the project's.
pub const RESOURCE_KIND: &str = "rollout";
pub const PLAN_RESOURCE_KIND: &str = "rollout-plan";
/// The encoded files of a revision, until they become the project's.
pub const FILES_RESOURCE_KIND: &str = "rollout-files";

/// The most rollouts in a store. A further one replaces the oldest that has finished.
pub const ROLLOUTS_MAX: usize = 256;

/// The error for a command that would write inside a container of a closed project.
pub const CLOSED: &str = "the project is closed to clients while its update may change the data: \
                          try again when the update has ended";

const VERSION: u16 = 1;

/// Keeps the advisory fields too, because a rollback must bring a spec back whole.
fn encode(kind: Kind, value: &impl Serialize) -> Result<Vec<u8>, WireError> {
    let mut bytes = Vec::new();
    wire::encode_for(FEATURE_LEVEL, kind, VERSION, value, PAYLOAD_BYTES_MAX, &mut bytes)?;
    Ok(bytes)
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    /// The epoch and log index of its first entry, as in the ID of a move.
    pub id: u64,
    pub project: String,
    /// `None` for an update of images.
    pub revision: Option<Revision>,
    pub options: Options,
    pub phase: Phase,
    /// The epoch and log index at which the plan got its present steps. New tasks carry it.
    pub attempt: u64,
    /// The position of the current step in the plan.
    pub step: u32,
    /// Set once the current step has sent its request to the standbys: that entry's epoch and index.
    pub request: Option<u64>,
    pub services: Services,
    /// The ID of the gates, while the project is closed.
    pub closure: Option<u64>,
    /// New connections wait for a task instead of being refused.
    pub holds_clients: bool,
    /// A new program may have changed the data, and no restore has undone that.
    pub may_have_migrated: bool,
    /// That was already so when this rollout replaced a halted one.
    pub follows_migration: bool,
    /// The state of the data before the first migration.
    pub points: Vec<Point>,
    /// No client or unchanged writer has reached the data since the points were created.
    pub are_points_exact: bool,
    /// The node that had each volume or bind source when the attempt began.
    pub holders: BTreeMap<DataName, NodeId>,
    /// Why the rollout has turned back.
    pub failure: Option<Failure>,
    /// Why the previous definitions or their data are not back.
    pub rollback_failure: Problem,
    /// What has happened, for the commands that watch.
    pub events: Vec<Event>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Options {
    pub restore_data: bool,
    /// How long one step may wait.
    pub wait_timeout: Span,
    /// How long new tasks must work.
    pub monitor: Span,
}

crate::named_enum! {
    Phase {
        #[default]
        Applying = "applying",
        /// The new definitions work, and the services that they have dropped are removed.
        Finishing = "finishing",
        RollingBack = "rolling-back",
        /// The services that the rollout has paused start again, and the project opens.
        Halting = "halting",
        Completed = "completed",
        RolledBack = "rolled-back",
        /// Only the user can decide how to go on.
        Halted = "halted",
    }
}

impl Phase {
    /// Whether the leader has steps left.
    #[must_use]
    pub const fn is_running(self) -> bool {
        !matches!(self, Self::Completed | Self::RolledBack | Self::Halted)
    }

    /// Whether the project's record names the revision that its services run.
    #[must_use]
    pub const fn leaves_one_revision(self) -> bool {
        self.is_finished() || matches!(self, Self::Finishing)
    }

    /// Whether nothing is left to do, for the leader or the user.
    #[must_use]
    pub const fn is_finished(self) -> bool {
        matches!(self, Self::Completed | Self::RolledBack)
    }
}

/// What the rollout has done to which services.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Services {
    /// They have got a new definition, also from a halted rollout that this one has replaced.
    pub written: BTreeSet<Name>,
    /// Their new definition has been allowed to run.
    pub tried: BTreeSet<Name>,
    /// The rollout has set their `stopped`, because another service may need their ports.
    pub stopped: BTreeSet<Name>,
    /// Their tasks stop, and the successors wait. They keep their specs and their ports.
    pub paused: BTreeSet<Name>,
    /// This attempt has started them, so their new tasks get a [`Trial`].
    pub started: BTreeSet<Name>,
    /// Their running tasks are to run the `pre_stop` hooks.
    pub stopping: BTreeSet<Name>,
}

/// A restore point of a standby.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Point {
    pub standby: u64,
    /// `None` if only its time is known. The command that asks for its restore looks the number up.
    pub number: Option<u64>,
    pub time: Wall,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    pub cause: Cause,
    pub problem: Problem,
    pub service: Option<Name>,
    /// The task whose log may explain it.
    pub task: Option<TaskId>,
}

crate::named_enum! {
    /// Only a fault makes later updates skip the image or the revision.
    Cause {
        /// A new definition does not work.
        #[default]
        Fault = "fault",
        /// A node, the network or the leader has failed meanwhile.
        Outage = "outage",
        /// A user has aborted the rollout, or has changed one of its services.
        Interruption = "interruption",
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    pub kind: EventKind,
    /// The name of a service, or the data of a standby.
    pub subject: String,
    pub detail: Problem,
}

crate::named_enum! {
    EventKind {
        /// Something has not worked, and the rollout goes on. The detail says what.
        #[default]
        Warning = "warning",
        Creating = "creating",
        Updating = "updating",
        Restarting = "restarting",
        RollingBack = "rolling-back",
        Stopping = "stopping",
        /// A paused service starts again with its definition unchanged.
        Starting = "starting",
        Removing = "removing",
        Ready = "ready",
        Closed = "closed",
        Opened = "opened",
        CreatingPoint = "creating-point",
        UpdatingStandby = "updating-standby",
        /// The detail has the time of the restore point.
        Restoring = "restoring",
        /// The rollout has turned back. Its `failure` says why.
        Failed = "failed",
    }
}

impl Rollout {
    /// The payload of the store resource.
    ///
    /// # Errors
    /// When the record is too large.
    pub fn encode(&self) -> Result<Vec<u8>, WireError> {
        encode(Kind::ROLLOUT, self)
    }

    /// # Errors
    /// When the payload is malformed or of an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        wire::split(bytes, PAYLOAD_BYTES_MAX)?.0.decode(Kind::ROLLOUT, VERSION)
    }

    /// The revision of which some services may have the definitions, beside the current one's.
    #[must_use]
    pub fn unfinished_revision(&self) -> Option<Revision> {
        if self.phase.leaves_one_revision() { None } else { self.revision }
    }

    pub fn record(&mut self, kind: EventKind, subject: &dyn std::fmt::Display) {
        self.events.push(Event { kind, subject: subject.to_string(), detail: Problem::default() });
    }

    pub fn warn(&mut self, detail: Problem) {
        self.events.push(Event { kind: EventKind::Warning, subject: String::new(), detail });
    }
}

/// A command with an `id` is refused if the project has another rollout by now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RolloutCommand {
    Start(Box<Request>),
    /// Turns a rollout back that is still applying.
    Abort {
        project: String,
        id: u64,
    },
    /// Rolls a halted rollout back. With `points`, the data returns to those.
    RollBack {
        project: String,
        id: u64,
        options: Options,
        points: Option<Vec<Point>>,
    },
    /// Forgets a halted rollout, and keeps the services as they are.
    Dismiss {
        project: String,
        id: u64,
    },
}

/// Starts a rollout. It replaces a halted one, whose previous definitions it takes over.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    pub project: String,
    /// The ID of the project's last rollout when the client made its plan, or 0.
    pub previous: u64,
    pub revision: Option<Revision>,
    pub options: Options,
    /// The leader fills in the previous side of each change, and the steps.
    pub plan: Plan,
    /// The payload of the revision's files.
    pub files: Vec<u8>,
}
