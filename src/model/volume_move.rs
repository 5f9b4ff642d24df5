//! The stored record of a volume move. `logic::volume_moves` describes the protocol.

use serde::{Deserialize, Serialize};
use skep_base::encoding::FEATURE_LEVEL;
use skep_base::encoding::wire::{self, Kind, WireError};
use skep_base::id::NodeId;

use crate::data_name::DataName;
use crate::problem::Problem;

/// The kind of the store resources that hold a [`VolumeMove`]. Their name is the move's id.
pub const RESOURCE_KIND: &str = "volume-move";

/// The most unfinished moves. A further one is refused.
pub const MOVES_MAX: usize = 512;

/// The most finished moves that remain when a move starts. The oldest are removed, unless their
/// source still has an old copy.
pub const HISTORY_MAX: usize = 64;

/// The most volumes in one move. A larger group is refused.
pub const GROUP_MAX: usize = 64;

/// The most services that a record names. Others move without being named.
pub const SERVICES_MAX: usize = 64;

/// The longest stored error message in bytes. A longer one is truncated.
pub const ERROR_BYTES_MAX: usize = 1 << 10;

/// A move's id is the log index with the epoch above it, because a recovered cluster may continue
/// from an older index. After a restore the epoch is a Unix time, which needs 32 bits.
pub const EPOCH_SHIFT: u32 = 32;

const RECORD_BYTES_MAX: usize = 64 << 10;
const VERSION: u16 = 1;

/// A move of a group of volumes from one node to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeMove {
    /// Higher than the id of every earlier move of the cluster.
    pub id: u64,
    /// The requested volume, then those that must be on the same node.
    pub volumes: Vec<DataName>,
    /// The services that mounted them when the move started.
    pub services: Vec<String>,
    /// The source node.
    pub from: NodeId,
    /// Its name, for messages.
    pub from_name: String,
    /// The target node.
    pub to: NodeId,
    /// Its name, for messages.
    pub to_name: String,
    pub phase: Phase,
    /// Why the move was aborted, or why a completed move kept the source's copy.
    pub error: Problem,
}

crate::named_enum! {
    /// The phases of a move, in order. An abort skips to `Aborting`.
    Phase {
        /// Tasks run on the source during the first copy.
        #[default]
        Copying = "copying",
        /// Tasks stop. The final copy follows.
        Stopping = "stopping",
        /// The claims name the target, whose verified copy is not a volume yet. Tasks still wait.
        Committed = "committed",
        /// Tasks run on the target. The source's copy has yet to be removed.
        Published = "published",
        Completed = "completed",
        /// Tasks run on the source. The target's staging copy has yet to be removed.
        Aborting = "aborting",
        Failed = "failed",
    }
}

/// A request to start a move or to change its phase.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveCommand {
    /// Starts a move. The leader chooses a node that is not given.
    Start { volume: DataName, from: Option<NodeId>, to: Option<NodeId> },
    /// The work of `phase` is done. Refused if the move is in another phase.
    Advance { id: u64, phase: Phase },
    /// The work of `phase` has failed. Refused if the move is in another phase.
    Abort { id: u64, phase: Phase, error: Problem },
    /// Aborts a move at the user's request, unless tasks may have started on the target. If the move
    /// [has kept the old copy](VolumeMove::has_kept_source), the user accepts that instead.
    Cancel { id: u64 },
}

impl Phase {
    /// Whether the move needs no more work.
    #[must_use]
    pub const fn is_finished(self) -> bool {
        matches!(self, Self::Completed | Self::Failed)
    }

    /// Whether the move excludes other moves and releases of its volumes.
    #[must_use]
    pub fn locks_volumes(self) -> bool {
        self <= Self::Published
    }

    /// Whether tasks that mount the volumes must not run.
    #[must_use]
    pub const fn blocks_tasks(self) -> bool {
        matches!(self, Self::Stopping | Self::Committed)
    }
}

impl VolumeMove {
    /// Whether the move includes this volume and [locks](Phase::locks_volumes) it.
    #[must_use]
    pub fn locks(&self, volume: &DataName) -> bool {
        self.phase.locks_volumes() && self.covers(volume)
    }

    /// Whether the move has completed without removing the source's copy.
    #[must_use]
    pub fn has_kept_source(&self) -> bool {
        self.phase == Phase::Completed && !self.error.is_empty()
    }

    /// Whether the move copies this volume or host path.
    #[must_use]
    pub fn covers(&self, name: &DataName) -> bool {
        self.volumes.iter().any(|moved| moved.contains(name))
    }

    /// The log index at which the move started.
    #[must_use]
    pub const fn start_index(&self) -> u64 {
        self.id & ((1 << EPOCH_SHIFT) - 1)
    }

    /// Says that one of the move's volumes is moving.
    #[must_use]
    pub fn describe(&self, volume: &DataName) -> Problem {
        let Self { from_name, to_name, .. } = self;
        Problem::new(format!("{} is moving from {from_name} to {to_name}", volume.describe()))
            .about(volume)
    }

    /// The payload of the store resource.
    ///
    /// # Errors
    /// When the record is too large.
    pub fn encode(&self) -> Result<Vec<u8>, WireError> {
        let mut bytes = Vec::new();
        wire::encode_for(
            FEATURE_LEVEL,
            Kind::VOLUME_MOVE,
            VERSION,
            self,
            RECORD_BYTES_MAX,
            &mut bytes,
        )?;
        Ok(bytes)
    }

    /// Reads the payload of a store resource.
    ///
    /// # Errors
    /// When the payload is malformed or of an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        let (frame, _rest) = wire::split(bytes, RECORD_BYTES_MAX)?;
        frame.decode(Kind::VOLUME_MOVE, VERSION)
    }
}
