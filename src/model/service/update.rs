//! Configuration and status of service updates and rollbacks.

use crate::status::Hold;
use serde::{Deserialize, Serialize};
use skep_base::encoding::schema::Since;
use skep_base::id::TaskId;
use skep_base::time::{Span, Wall};

/// How an update or a rollback proceeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateConfig {
    /// Slots updated at once; 0 means all.
    pub parallelism: u64,
    /// Delay after each update step.
    pub delay: Span,
    pub on_failure: FailureAction,
    /// How long a new task is monitored for failure.
    pub monitor: Span,
    /// Tolerated failures in millionths of the slots.
    pub max_failure_ppm: u32,
    pub order: UpdateOrder,
}

impl Default for UpdateConfig {
    fn default() -> Self {
        Self {
            parallelism: 1,
            delay: Span::ZERO,
            on_failure: FailureAction::Pause,
            monitor: Span::from_secs(5),
            max_failure_ppm: 0,
            order: UpdateOrder::StopFirst,
        }
    }
}

crate::named_enum! {
    /// What a failed update does.
    FailureAction {
        /// Stops and waits for the user.
        #[default]
        Pause = "pause",
        /// Continues the update.
        Continue = "continue",
        /// Rolls back to the previous spec.
        Rollback = "rollback",
    }

    /// Which of the old and the new task goes first.
    UpdateOrder {
        /// The old one stops before the new one starts.
        #[default]
        StopFirst = "stop-first",
        /// The new one runs before the old one stops.
        StartFirst = "start-first",
    }
}

/// Progress of an update.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct UpdateStatus {
    pub state: UpdateState,
    pub started: Option<Wall>,
    pub completed: Option<Wall>,
    /// Status message in swarm's wording. It is empty while the service is held.
    pub message: String,
    /// Set if a restore has paused the service instead of a failure.
    #[serde(with = "Since::<14>")]
    pub hold: Option<Hold>,
    /// The task whose failure paused the update or rolled it back.
    #[serde(with = "Since::<14>")]
    pub failed_task: Option<TaskId>,
}

crate::named_enum! {
    /// The phase of an update.
    UpdateState {
        /// Tasks are being replaced.
        #[default]
        Updating = "updating",
        /// Stopped after a failure.
        Paused = "paused",
        Completed = "completed",
        /// A rollback is in progress.
        RollbackStarted = "rollback_started",
        /// The rollback stopped after a failure.
        RollbackPaused = "rollback_paused",
        RollbackCompleted = "rollback_completed",
    }
}
