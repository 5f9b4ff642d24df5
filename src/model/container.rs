//! Containers that outlive their tasks.
//!
//! Under `compose up` and `run`, each start of a container is a new task. The tasks of a slot share
//! one container ID, and with it a writable layer, a log and anonymous volumes, until the slot's
//! definition or node changes. The ID is usually that of the first task.

use serde::{Deserialize, Serialize};
use skep_base::id::TaskId;

use super::compose_labels::{COMPOSE_VERSION, CONTAINER_NUMBER, VERSION, WORKING_DIR};
use super::service::{Labels, Mode, Service, ServiceSpec};
use super::task::{Task, TaskState};
use crate::label;

/// What the managers have decided about the container of a task.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ContainerStanding {
    #[default]
    Normal,
    /// The user has stopped this replica, so its slot gets no new task by itself.
    Stopped,
    /// The slot uses another container, so this one is no longer listed. The slot has since run on
    /// another node, or a rollback has kept an older container.
    Superseded,
}

/// Stops or starts one of several replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaCommand {
    /// Any task of the replica's slot.
    pub task: TaskId,
    pub should_run: bool,
}

impl ServiceSpec {
    /// Whether its containers outlive their tasks. Each scheduled run starts from the image.
    #[must_use]
    pub fn keeps_containers(&self) -> bool {
        let container = &self.task.container;
        self.kind().is_compose()
            && self.schedule.is_none()
&& !self.deployment.auto_remove
// Such a stored job cannot start again.
            && !container.options.await_attach
    }

    /// Whether it has exactly one slot.
    #[must_use]
    pub const fn has_one_slot(&self) -> bool {
        matches!(self.mode, Mode::Replicated { replicas: 1 } | Mode::ReplicatedJob { total: 1, .. })
    }
}

impl Service {
    /// The ID of its only container, if the service was created stopped. No task exists until the
    /// first start.
    #[must_use]
    pub fn created_container(&self) -> TaskId {
        TaskId::hexadecimal(self.id.0.0)
    }
}

impl Task {
    /// The ID that the API shows for its container.
    #[must_use]
    pub fn container_id(&self) -> TaskId {
        self.container.unwrap_or(self.id)
    }

    /// Whether it is meant to keep running, in a container that outlives it.
    #[must_use]
    pub fn is_lasting_service(&self) -> bool {
        self.container.is_some() && !self.kind().is_one_off() && self.desired != TaskState::Complete
    }

    /// Whether both tasks belong to one slot.
    #[must_use]
    pub fn shares_slot(&self, other: &Self) -> bool {
        (self.service, self.slot) == (other.service, other.slot)
            && (self.slot != 0 || self.node == other.node)
    }

    /// Whether its program has certainly started.
    #[must_use]
    pub const fn has_used_container(&self) -> bool {
        self.has_running_container() || self.status.exit_code.is_some()
    }

    /// Whether the user has removed this Compose container. Its node may still have the files.
    #[must_use]
    pub fn is_removed_container(&self) -> bool {
        self.kind().is_compose() && self.desired == TaskState::Remove
    }

    /// Whether a client is about to attach, and must get all output. Nobody attaches to a restart.
    #[must_use]
    pub fn awaits_client(&self) -> bool {
        let is_restart = self.not_before.is_some()
            || self.adopted_from.is_some()
            || self.status.state >= TaskState::Starting;
        !is_restart && self.deployment.await_client == Some(self.spec.force_update)
    }

    /// Whether it creates its container for a copy, and exits without running the program.
    #[must_use]
    pub fn only_creates(&self) -> bool {
        self.deployment.create_only == Some(self.spec.force_update)
    }

    /// Adds the labels that Docker Compose reads. In the spec, they would replace running tasks.
    pub(super) fn add_compose_labels(&self, labels: &mut Labels) {
        label::CONFIG_HASH.set(labels, &self.container_id().to_string());
        label::CONFIG_FILES.copy(&self.service_labels, labels);
        label::DEPENDS_ON.copy(&self.service_labels, labels);
        labels.insert(VERSION.to_owned(), COMPOSE_VERSION.to_owned());
        if !self.kind().is_one_off() {
            labels.insert(CONTAINER_NUMBER.to_owned(), self.slot.max(1).to_string());
        }
        let files = label::CONFIG_FILES.get(&self.service_labels).unwrap_or_default();
        if let Some((directory, _name)) = files.first().and_then(|path| path.rsplit_once('/')) {
            labels.insert(WORKING_DIR.to_owned(), directory.to_owned());
        }
    }
}
