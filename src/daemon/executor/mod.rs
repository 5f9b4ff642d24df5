//! Performs the worker's actions on this host: containers, health checks, exec and logs.

pub(super) mod actions;
mod device_watches;
mod disk_watches;
pub mod execs;
mod health;
mod hooks;
mod host_settings;
pub mod inspect;
mod lanes;
pub(super) mod local_worker;
pub mod logs;
mod mount_waits;
pub(super) mod pool;
pub(super) mod proxy_client;
mod shared_ports;
pub(super) mod shutdown;
mod task_net;

use std::sync::Arc;

use skep_archive::mounts::Mounted;
use skep_base::id::TaskId;
use skep_host::images::Lease;
use skep_logic::worker::io::{Exit, Outcome, ProbeResult, RecoveredTask, RefusedPort};

use self::actions::Work;
use self::lanes::MissingImage;

/// A result from one of the executor's threads.
#[derive(Debug)]
pub enum ExecutorEvent {
    ActionFinished {
        task: TaskId,
        outcome: Outcome,
    },
    /// An action needs an image that must be pulled first.
    ImageMissing {
        image: MissingImage,
        task: TaskId,
        work: Work,
    },
    /// A pull finished, with a lease on the image or the outcome for the waiting tasks.
    PullFinished {
        image: MissingImage,
        pulled: Result<Arc<Lease>, Outcome>,
    },
    /// A file system that tasks wait for has been mounted.
    Mounted {
        point: String,
    },
    /// A running task has files on these disks.
    UsesDisks {
        task: TaskId,
        disks: Vec<Mounted>,
    },
    DiskLost(Mounted),
    /// A device was added or removed.
    DevicesChanged,
    /// A health check probe finished.
    ProbeFinished {
        task: TaskId,
        result: ProbeResult,
    },
    HooksFinished {
        task: TaskId,
        result: Result<(), skep_model::problem::Problem>,
    },
    /// These tasks had no record, and the leader has assigned them.
    Recovered(Vec<RecoveredTask>),
    /// A container exited.
    Exited {
        task: TaskId,
        exit: Exit,
    },
    /// The proxy applied a routing table.
    RoutesApplied {
        generation: u64,
        refused: Vec<RefusedPort>,
    },
}
