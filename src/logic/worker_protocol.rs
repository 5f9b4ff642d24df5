//! The messages between the leader and a worker: assignments one way, and task reports the other.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use skep_base::encoding::schema::Advisory;
use skep_base::id::TaskId;
use skep_model::cluster::Fence;
use skep_model::network::Network;
use skep_model::protocol::delivery::{Delivery, Key};
use skep_model::task::{Task, TaskStatus};
use skep_model::volume_copy::Claims;

/// Terminated successors kept per chain for the report; the oldest are dropped.
pub(crate) const CHAIN_MAX: usize = 5;

/// The tasks that a worker should run, as a full set or a delta.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Assignments {
    /// Increases monotonically. A worker rejects assignments with a lower fence than its current
    /// one.
    pub fence: Fence,
    /// If true, `tasks` is the full set and all other tasks must be removed.
    pub complete: bool,
    /// New or changed tasks.
    pub tasks: Vec<Arc<Task>>,
    /// Tasks to remove, including their logs and exit records.
    pub removed: Vec<TaskId>,
    /// Networks that its tasks are on.
    pub networks: Vec<Arc<Network>>,
    /// Secrets, configs and registry credentials.
    #[serde(with = "Advisory::<3>")]
    pub delivery: Delivery,
    /// All claims on the node's copies, in a complete set and whenever they have changed.
    #[serde(with = "Advisory::<7>")]
    pub claims: Option<Claims>,
}

/// A worker's report on its tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// New statuses, oldest first.
    pub statuses: Vec<(TaskId, TaskStatus)>,
    /// Exited tasks that retain only their log and exit record. Their addresses are released.
    pub cleaned: Vec<TaskId>,
    /// Tasks that the worker has fully removed. Their addresses are released.
    pub removed: Vec<TaskId>,
    /// Tasks that exited while the worker was disconnected, with the successors that it created.
    pub adopted: Vec<Adopted>,
    /// Secrets and configs that the worker lacks. The leader responds in [`Assignments::delivery`].
    #[serde(with = "Advisory::<3>")]
    pub requested: Vec<Key>,
}

/// A task that exited while its worker was disconnected, and the successors that the worker created
/// itself. The worker reports this chain instead of the base task's status, at the start of a
/// session and on every change, until the manager decides:
///
/// - Assignments that include `task` adopt it. The adopting entry moves the base's addresses to the
///   successor.
/// - The chain is rejected if `task` is listed as removed, or if the base is no longer desired
///   running or is missing from a complete set. The worker then stops and removes the whole chain,
///   and afterwards reports the base's addresses as free.
///
/// Until then `task` keeps running.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Adopted {
    /// The task that the manager knows.
    pub base: TaskId,
    /// The base's final status, or `None` if the worker no longer has it.
    pub status: Option<TaskStatus>,
    /// The most recent exited successors, oldest first. They differ from `task` only in id and
    /// status.
    pub ended: Vec<(TaskId, TaskStatus)>,
    /// The newest successor, with its status. Usually running, but it may have exited.
    pub task: Task,
}
