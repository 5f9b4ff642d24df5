//! Why a service is held, and the condition of a task that its state does not show.

use std::fmt;

use serde::{Deserialize, Serialize};
use skep_base::time::Wall;

use super::engine;
use super::service::{Service, UpdateState, UpdateStatus};
use super::task::{TaskState, TaskStatus};
use super::volume_copy::Mismatch;
use crate::data_name::DataName;

/// The error of a switchover that the user has cancelled.
pub const CANCELLED: &str = "it was cancelled";

/// Why an older store no longer describes a service. Any update of the service ends the hold.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Hold {
    Changed,
    Rebuilt,
    OnDrainedNode,
    /// The only hold that ends by itself, when a node reports an unchanged successor of the task.
    TaskEnded,
    TaskNotKept,
    /// Two nodes have a copy of the service's data. The text names them, and is only displayed.
    TwoCopies(String),
}

impl Hold {
    /// The status of a service that has this hold. Docker's clients see a paused update.
    #[must_use]
    pub fn into_status(self, now: Wall) -> UpdateStatus {
        UpdateStatus {
            state: UpdateState::Paused,
            started: Some(now),
            hold: Some(self),
            ..UpdateStatus::default()
        }
    }
}

impl fmt::Display for Hold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Changed => "its tasks are newer than the definition that the managers have",
            Self::Rebuilt => "the managers have lost its definition, and rebuilt it from its tasks",
            Self::OnDrainedNode => "it runs on a node that the managers have as drained",
            Self::TaskEnded => {
                "its task with local data has ended, so the data may be newer than its definition"
            }
            Self::TaskNotKept => "its newer task with local data could not be kept",
            Self::TwoCopies(text) => text,
        })
    }
}

impl Service {
    /// Why the service is held, if it is.
    #[must_use]
    pub fn hold(&self) -> Option<&Hold> {
        self.update_status.as_ref()?.hold.as_ref()
    }
}

/// What a task's state does not say about it. The status's error has the details for the user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    /// Its node is pulling the image.
    AwaitsImage,
    /// Its node lacks the claimed copy of this volume or bind source.
    AwaitsData { name: DataName, mismatch: Mismatch },
    /// A user has stopped the container on its node. The task has not ended.
    StoppedLocally,
    /// The task keeps running although its health check fails.
    Unhealthy,
    /// The task was evicted because its node no longer meets its requirements.
    Unfit,
}

crate::named_enum! {
    /// A [`Condition`] in the API.
    ConditionKind {
        /// The task has none, or one of a later release.
        #[default]
        None = "",
        AwaitsImage = "awaits-image",
        AwaitsData = "awaits-data",
        StoppedLocally = "stopped-locally",
        Unhealthy = "unhealthy",
        Unfit = "unfit",
    }
}

impl Condition {
    #[must_use]
    pub const fn kind(&self) -> ConditionKind {
        match self {
            Self::AwaitsImage => ConditionKind::AwaitsImage,
            Self::AwaitsData { .. } => ConditionKind::AwaitsData,
            Self::StoppedLocally => ConditionKind::StoppedLocally,
            Self::Unhealthy => ConditionKind::Unhealthy,
            Self::Unfit => ConditionKind::Unfit,
        }
    }

    /// The status message that users see.
    #[must_use]
    pub const fn message(&self) -> &'static str {
        match self {
            Self::AwaitsImage => "pulling the image",
            Self::AwaitsData { .. } => "waiting for its data",
            Self::StoppedLocally => "stopped on its node",
            Self::Unhealthy => "unhealthy",
            Self::Unfit => "task rejected by constraint enforcer",
        }
    }
}

impl TaskStatus {
    #[must_use]
    pub const fn condition_kind(&self) -> ConditionKind {
        match &self.condition {
            None => ConditionKind::None,
            Some(condition) => condition.kind(),
        }
    }

    /// Sets the condition and its message.
    pub fn set_condition(&mut self, condition: Condition) {
        condition.message().clone_into(&mut self.message);
        self.condition = Some(condition);
    }

    /// Sets the message of an ordinary phase, which ends any condition.
    pub fn set_message(&mut self, message: &str) {
        message.clone_into(&mut self.message);
        self.condition = None;
    }

    #[must_use]
    pub fn awaits_data(&self) -> bool {
        self.condition_kind() == ConditionKind::AwaitsData
    }

    #[must_use]
    pub fn is_stopped_locally(&self) -> bool {
        self.condition_kind() == ConditionKind::StoppedLocally
    }

    #[must_use]
    pub fn is_unhealthy(&self) -> bool {
        self.state == TaskState::Running && self.condition_kind() == ConditionKind::Unhealthy
    }

    #[must_use]
    pub fn is_unfit(&self) -> bool {
        self.condition_kind() == ConditionKind::Unfit
    }

    pub fn mark_unfit(&mut self) {
        self.set_condition(Condition::Unfit);
        self.err = "assigned node no longer meets constraints".into();
    }
}

impl engine::task::TaskStatus {
    /// Whether the task waits for its node to pull the image.
    #[must_use]
    pub fn is_pulling(&self) -> bool {
        self.state == TaskState::Preparing && self.condition == ConditionKind::AwaitsImage
    }

    #[must_use]
    pub fn awaits_data(&self) -> bool {
        self.condition == ConditionKind::AwaitsData
    }
}

impl engine::service::Service {
    /// Whether a restore has left the service with a definition that may be older than its data.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.update_status.as_ref().is_some_and(|status| status.held)
    }

    /// Whether the last change of the service was a rollback that has ended.
    #[must_use]
    pub fn was_rolled_back(&self) -> bool {
        self.update_status.as_ref().is_some_and(|it| it.state == UpdateState::RollbackCompleted)
    }

    /// The ID of the task whose failure paused the update or rolled it back.
    #[must_use]
    pub fn failed_task(&self) -> Option<&str> {
        self.update_status.as_ref()?.failed_task_id.as_deref()
    }
}
