//! Standby copies as the API shows them. Durations are in nanoseconds.

use skep_base::time::Span;

use super::engine;
use super::state::StandbyState;
use crate::data_name::DataName;
use crate::problem::Problem;
use crate::standby::{FailureKind, Settings};

engine! {
    /// One node's copy of a group of volumes and bind sources.
    Standby {
        always {
            id: String = "ID",
            name: DataName,
            data: Vec<DataName>,
            /// The node on which services use the data.
            holder_id: String = "HolderID",
            holder_name: String,
            node_id: String = "NodeID",
            node_name: String,
            state: StandbyState,
            settings: StandbySettings,
        }
        omit {
            /// Changes with each phase. A removal names the step that the user has seen.
            step: String,
            /// The standby's node was removed from the swarm.
            node_removed: bool,
            /// The promoted node that has the restore points, until the standby has received them.
            history_node_id: String = "HistoryNodeID",
            history_node_name: String,
            /// Why the restore points from before the last promotion were lost. A notice repeats it.
            history_loss: String,
            /// The group's data that is not copied.
            excluded: Vec<DataName>,
            /// The copy has every write that is older than this. Absent if that is unknown.
            age: Option<u64>,
            /// Absent until the leader has finished a round.
            last_round: Option<StandbyRound>,
            /// A promotion can begin with a last round, and then loses nothing.
            can_copy: bool,
            /// With automatic failover: after how long without a leader the first service gets its
            /// stop signal, and the last one is killed.
            stop_after: Option<u64>,
            kill_after: Option<u64>,
            /// Why the requested automatic failover cannot work on this cluster's nodes.
            failover_obstacle: Problem,
            /// What keeps the copy from being current or usable.
problem: Problem,
/// A stored error may have no kind, so use the methods of the same names.
            problem_kind: Option<FailureKind>,
            /// Why the standby's node could not put the copy in its place. It is part of the problem.
            destination_problem: Problem,
            /// The standby is Behind only because its node lacks an image, which the problem names.
            lacks_only_image: bool,
            /// How the last round found the changes within files: `hint` or `scan`.
            method: String,
            /// Why large files are scanned.
            scan_reason: String,
            /// What the standby's node writes for this copy in a day, on average.
            daily_bytes: Option<u64>,
            /// What needs attention although the copy is usable.
            notices: Vec<String>,
            /// Why the last promotion or restore failed.
            error: Problem,
            error_kind: Option<FailureKind>,
            /// The ID of the last request for a round that has ended, and whether that round has
            /// copied the data.
            ended_request: u64,
            has_served_request: bool,
        }
        problems { failover_obstacle, problem, destination_problem, error }
    }

    StandbyRound {
        always {
            /// Counts the rounds under this leader.
            number: u64,
            /// From the start of the round to its commit.
            duration: u64,
            pause: u64,
            sent_bytes: u64,
            files: u64,
            bytes: u64,
        }
    }

    /// In a request, an absent setting gets its default.
    StandbySettings {
        omit {
            interval: Option<u64>,
            failover_after: Option<u64>,
            max_age: Option<u64>,
            max_pause: Option<u64>,
            history_bytes: Option<u64>,
            /// If absent, an existing standby keeps its value. 0 is never.
            start_alone_after: Option<u64>,
        }
    }

    /// The body of `POST /skep/standbys`. The leader chooses a node that is not named.
    StandbyRequest {
        omit {
            name: DataName,
            node: String,
            settings: StandbySettings,
            /// The group's volumes and bind sources to leave out, and those to copy in any case.
            exclude: Vec<DataName>,
            include: Vec<DataName>,
            /// Data on the same node whose groups the standby copies too.
            with: Vec<DataName>,
        }
    }

    /// An item of `GET /skep/detached-copies`: a complete copy that its node received before it
    /// left a swarm.
    DetachedCopy {
        always {
            name: DataName,
            data: Vec<DataName>,
            /// Of the newest restore point.
            time: String,
        }
        omit {
            /// Selects it among the node's copies with this name. Release 0.10.0 has only one, and no ID.
            id: String = "ID",
            /// The copy was promoted, and only its restore points remain.
            is_promoted: bool,
        }
    }

    /// An item of `GET /skep/restore-points`.
    RestorePoint {
        always {
            number: u64,
            time: String,
            reason: String,
            /// The space that the point takes in addition to the later ones.
            bytes: u64,
        }
    }
}

impl Standby {
    /// Whether the copy is current, regardless of the services' images.
    #[must_use]
    pub fn has_current_data(&self) -> bool {
        self.state == StandbyState::Current || self.lacks_only_image
    }

    /// The ID and the name of the node that has the restore points.
    #[must_use]
    pub fn history_node(&self) -> (&str, &str) {
        if self.history_node_id.is_empty() {
            (&self.node_id, &self.node_name)
        } else {
            (&self.history_node_id, &self.history_node_name)
        }
    }

    /// Whether it has an automatic failover that can work on this cluster's nodes.
    #[must_use]
    pub fn fails_over(&self) -> bool {
        self.settings.failover_after.is_some() && self.failover_obstacle.is_empty()
    }

    /// Why the user has to look at it.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        let state = match self.state {
            StandbyState::Behind if self.can_copy && !self.destination_problem.is_empty() => "",
            StandbyState::Behind if self.lacks_only_image => "",
            StandbyState::Behind => "the copy is behind",
            StandbyState::Incomplete | StandbyState::Reversing => "the first copy is not complete",
            _ => "",
        };
        let separator = if state.is_empty() || self.problem.is_empty() { "" } else { ": " };
        Some(format!("{state}{separator}{}", self.problem)).filter(|it| !it.is_empty())
    }

    #[must_use]
    pub fn problem_kind(&self) -> FailureKind {
        self.problem_kind.unwrap_or_default()
    }

    #[must_use]
    pub fn error_kind(&self) -> FailureKind {
        self.error_kind.unwrap_or_default()
    }

    /// Whether it keeps this volume or bind source.
    #[must_use]
    pub fn covers(&self, name: &DataName) -> bool {
        self.data.iter().any(|it| it.contains(name))
    }
}

impl StandbySettings {
    /// These settings, with those of `old` in place of the absent ones. A delay of 0 ends failovers.
    #[must_use]
    pub fn or(&self, old: &Self) -> Self {
        Self {
            interval: self.interval.or(old.interval),
            failover_after: self.failover_after.or(old.failover_after).filter(|it| *it > 0),
            max_age: self.max_age.or(old.max_age),
            max_pause: self.max_pause.or(old.max_pause),
            history_bytes: self.history_bytes.or(old.history_bytes),
            start_alone_after: self.start_alone_after.or(old.start_alone_after),
        }
    }
}

impl From<Settings> for StandbySettings {
    fn from(settings: Settings) -> Self {
        Self {
            interval: Some(settings.interval.as_nanos()),
            failover_after: settings.failover_after.map(Span::as_nanos),
            max_age: settings.max_age.map(Span::as_nanos),
            max_pause: Some(settings.max_pause.as_nanos()),
            history_bytes: Some(settings.history_bytes),
            start_alone_after: settings.start_alone_after.map(Span::as_nanos),
        }
    }
}

impl From<&StandbySettings> for Settings {
    fn from(json: &StandbySettings) -> Self {
        let default = Self::default();
        Self {
            interval: json.interval.map_or(default.interval, Span::from_nanos),
            failover_after: json.failover_after.map(Span::from_nanos),
            max_age: json.max_age.map(Span::from_nanos),
            max_pause: json.max_pause.map_or(default.max_pause, Span::from_nanos),
            history_bytes: json.history_bytes.unwrap_or(default.history_bytes),
            start_alone_after: json.start_alone_after.filter(|it| *it > 0).map(Span::from_nanos),
        }
    }
}
