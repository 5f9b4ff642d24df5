//! Inputs and outputs of the worker state machine.
//!
//! **Order.** Outputs are performed in order, [`Output::RunAction`] on a bounded pool. Two actions of one
//! task never overlap, because the worker issues the next only after [`Input::ActionFinished`] for the
//! previous one. Every action is idempotent, because the process can crash between performing and
//! reporting it.
//!
//! **A session** with a leader starts with a complete assignment set whose fence is accepted, and
//! ends with [`Input::SessionLost`]. Reports are sent only during a session. Changes between
//! sessions are reported at the start of the next.

use std::sync::Arc;

use skep_base::id::{NodeId, TaskId};
use skep_base::time::{Span, Time, Wall};
use skep_model::cluster::Fence;
use skep_model::data_name::DataName;
use skep_model::deployment::Hook;
use skep_model::network::Network;
use skep_model::node::NodeDescription;
use skep_model::problem::Problem;
use skep_model::protocol::delivery::{Content, Contents, TaskFile};
use skep_model::protocol::route::{ListenKey, RouteError, RouteTable};
use skep_model::rollout::Gate;
use skep_model::service::ContainerSpec;
use skep_model::task::Task;
use skep_model::volume_copy::{Claims, Mismatch};

use super::health::HealthCheck;
use super::interruptions::{LocalCommand, LocalStops};
use crate::mesh::{self, InterfaceAddresses, MeshRecords};
use crate::worker_protocol::Assignments;
use crate::worker_protocol::Report;

/// An input to the worker.
#[derive(Clone, Debug)]
pub enum Input {
    /// The worker's `deadline()` has passed.
    Tick,
    /// A manager's assignments. An accepted complete set starts a session.
    Assignments(Assignments),
    /// Mesh records from the leader. Without a leader, the last ones stay in effect.
    Mesh(mesh::Update),
    /// The addresses of the host's interfaces. Sent first, and again on every change.
    Interfaces(InterfaceAddresses),
    /// The current host name, for the templates of later containers.
    Hostname(String),
    /// The session with the leader ended or timed out.
    SessionLost,
    /// The node was removed from the cluster. Its tasks run elsewhere, so all local tasks must
    /// stop.
    Removed,
    /// The leader responded to a ping, which renews the lease. Causes no output except
    /// [`Output::Lease`].
    LeaderResponded {
        /// When the ping was sent, so that network delay cannot extend the lease beyond the
        /// leader's own count.
        at: Time,
        /// This node is the only manager. Nothing else can replace its tasks, so leases do not
        /// expire until this is `false` again.
        single_manager: bool,
    },
    /// An action finished.
    ActionFinished { task: TaskId, outcome: Outcome },
    /// A task's preparation waits for its image to be pulled.
    Pulling { task: TaskId },
    /// The file system that a task waits for after [`Outcome::AwaitsMount`] has been mounted.
    Mounted { task: TaskId },
    /// A file system that the task uses is gone. The task stops, and is prepared again.
    DiskLost { task: TaskId },
    /// A device of the task is gone or was replaced. The task stops, and is prepared again.
    DeviceLost { task: TaskId },
    /// The device that a task waits for after [`Outcome::AwaitsDevice`] exists.
    DeviceReturned { task: TaskId },
    /// A user's command for the task's container, which no manager performs.
    Local { task: TaskId, command: LocalCommand },
    /// A probe finished or was skipped.
    ProbeFinished { task: TaskId, result: ProbeResult },
    /// The hooks of [`Output::RunHooks`] have ended.
    HooksFinished { task: TaskId, result: Result<(), Problem> },
    /// A container exited, whether or not it was asked to. May be delivered more than once.
    Exited { task: TaskId, exit: Exit },
    /// The proxy applied the route table of this generation, possibly refusing some ports.
    RoutesApplied {
        generation: u64,
        /// Ports that could not be bound.
        refused: Vec<RefusedPort>,
    },
}

/// A port that the proxy could not bind.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RefusedPort {
    pub key: ListenKey,
    pub reason: Problem,
    /// The proxy did not respond, so the port may well be free. That rejects no task.
    pub is_temporary: bool,
}

/// The result of an action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The image is present and the container is created.
    Prepared {
        /// The health check, merged from the service and the image.
        check: Option<HealthCheck>,
    },
    /// The container's process is running.
    Started { pid: u32 },
    /// The result of [`Action::CheckConnections`].
    ConnectionsChecked { has_clients: bool },
    /// The result of [`Action::SetGate`].
    GateSet,
    /// The signal was sent, or the process no longer existed.
    Signalled,
    /// Only the task's log and exit record remain, for history.
    Cleaned,
    /// Everything was removed.
    Removed,
    /// The attempt to write the task record finished, successfully or not.
    Persisted,
    /// The task's lease expired before the start, so nothing was done.
    LeaseExpired,
    /// The task cannot be prepared until a file system is mounted. It waits without a time limit
    /// for [`Input::Mounted`].
    AwaitsMount {
        /// The mount point.
        point: String,
        /// The reason, for the user.
        err: Problem,
    },
    /// The task cannot be prepared until this path names a device. It waits without a time limit
    /// for [`Input::DeviceReturned`].
    AwaitsDevice { path: String, err: Problem },
    /// The container was deleted instead of started, because its devices have changed since it was
    /// created. The task must be prepared again.
    Discarded,
    /// The task cannot be prepared, because the node lacks its claimed data. The worker retries
    /// without a time limit.
    AwaitsData { name: DataName, mismatch: Mismatch },
    /// The action failed.
    Failed {
        /// The message for the user: operation, object and cause.
        err: Problem,
        /// A retry may succeed (network, full disk). The worker retries with backoff, for a limited
        /// time if a session is open.
        temporary: bool,
        /// The error was in starting the container, at whatever stage. The task becomes failed
        /// instead of rejected.
        starting: bool,
    },
}

/// The result of a health probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProbeResult {
    /// The probe exited, or could not be started in the container.
    Exited {
        /// Exit code; 0 means healthy.
        code: i32,
        /// The probe's output, truncated to a few KiB.
        output: String,
    },
    /// The probe timed out and was killed along with its children.
    TimedOut,
    /// The host could not run the probe, so the result is unknown.
    NotRun,
}

/// How a container exited.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exit {
    /// Exit code, 128 + signal when a signal ended it.
    pub code: i32,
    /// The kernel's OOM killer killed one of its processes.
    pub oom: bool,
    /// The shim died, so the exit code is unknown.
    pub shim_lost: bool,
    /// The shim stopped the container because the lease expired.
    pub lease_expired: bool,
    /// This daemon or an earlier one had sent the stop signal, or had begun to shut the host down.
    pub was_stopped: bool,
    /// The time of the exit.
    pub at: Wall,
}

/// An output of the worker.
#[derive(Clone, Debug)]
pub enum Output {
    /// Perform an action on a task.
    RunAction {
        task: TaskId,
        action: Action,
        /// A task record to write, whether or not the action succeeds. A failed write is not
        /// reported; after an offline reboot the task then follows the old record.
        record: Option<Box<PersistedTask>>,
    },
    /// The task is being prepared but is no longer desired, so the preparation can stop waiting.
    /// The action still gets its response.
    CancelPrepare { task: TaskId },
    /// Run a health probe, concurrently with any action; the response is [`Input::ProbeFinished`]. A task
    /// has at most one probe in progress.
    Probe { task: TaskId, probe: Probe },
    /// Run these hooks in the container, in order and concurrently with any action. The response is
    /// [`Input::HooksFinished`].
    RunHooks { task: TaskId, hooks: Vec<Hook> },
    /// Send this route table to the proxy; the response is [`Input::RoutesApplied`].
    Routes {
        /// Increases with each table.
        generation: u64,
        /// The complete table.
        table: Arc<RouteTable>,
        /// The first route that did not fit into the table.
        first_error: Option<RouteError>,
    },
    /// Send a report to the manager.
    Report(Report),
    /// Sets how long tasks with a lease may run, apart from their extensions. It is stored where
    /// the containers' shims can enforce it without a daemon. Precedes any start that it covers,
    /// and has no response.
    Lease {
        /// The expiry time, or `None` for no expiry.
        until: Option<Time>,
    },
    /// Replace the encrypted copies on disk with these. Comes before an action that uses them.
    Seal(Contents),
    /// Check these claims before every later start, and persist them. Has no response.
    Claims(Claims),
    /// Log why a task cannot start.
    Waiting {
        task: TaskId,
        /// The reason, which its status has too.
        reason: String,
    },
    /// Persist this fence, which is from a newer leader than any persisted before. Sent at most
    /// once per leader, and has no response.
    PersistFence {
        /// The highest accepted fence.
        fence: Fence,
    },
}

/// One step of host work.
#[derive(Clone, Debug)]
pub enum Action {
    /// Pull the image and create the network, bundle and container, without starting it.
    Prepare(Box<Prepare>),
    /// Start the container's process.
    Start {
        /// The expiry of the task's current lease. After that time the outcome is
        /// [`Outcome::LeaseExpired`].
        deadline: Option<Time>,
        /// Set before the process runs.
        gate: Option<Gate>,
    },
    /// Replace or remove the gate of a running container.
    SetGate(Gate),
    /// Find out whether clients are still connected to the container with this process.
    CheckConnections { pid: u32 },
    /// Send the stop signal from the spec or image.
    Stop,
    /// Send SIGKILL to all of its processes.
    Kill,
    /// Remove the container, network and mounts, but keep the log and exit record.
    Clean,
    /// Remove everything.
    Remove,
    /// Only write the accompanying record.
    Persist,
}

/// One run of a health check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Probe {
    /// The program to run in the container and its arguments.
    pub argv: Vec<String>,
    /// The timeout, measured from the probe's start.
    pub timeout: Span,
}

/// The persisted record of a task, stored with its directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PersistedTask {
    /// The task with its desired state and, once terminated, its final status. For a run-once task,
    /// also records that it was started.
    pub task: Task,
    /// The networks that the task is attached to.
    pub networks: Vec<Network>,
    /// As in [`Prepare::chain_index`].
    pub chain_index: Option<u32>,
    /// Fence of the newest assignments.
    pub fence: Fence,
}

/// Everything needed to create a container.
#[derive(Clone, Debug)]
pub struct Prepare {
    /// The process whose PID namespace the container joins.
    pub pid_owner: Option<u32>,
    pub task: Task,
    /// The container spec with templates expanded.
    pub container: ContainerSpec,
    /// Its secrets and configs.
    pub files: Vec<TaskFile>,
    /// The encoded credentials for pulling its image.
    pub credentials: Option<Content>,
    /// The networks that the task is attached to.
    pub networks: Vec<Network>,
    /// Fence of the assignment, persisted with the task.
    pub fence: Fence,
    /// Set if the worker created the task while disconnected and no manager has adopted it: its
    /// number, from 1, among the successors of `task.adopted_from`.
    pub chain_index: Option<u32>,
}

/// A task directory recovered at startup.
#[derive(Clone, Debug)]
pub struct RecoveredTask {
    /// The task as last recorded.
    pub task: Task,
    /// The networks that the task is attached to.
    pub networks: Vec<Network>,
    /// As in [`Prepare::chain_index`].
    pub chain_index: Option<u32>,
    pub container: RecoveredContainer,
    /// The host rebooted since the task was prepared, so an exit is attributed to the reboot.
    pub rebooted: bool,
    /// As in [`Outcome::Prepared`].
    pub check: Option<HealthCheck>,
}

/// The state of a container at startup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecoveredContainer {
    /// No container, or only parts of one.
    None,
    /// Created but not started.
    Created,
    Running {
        pid: u32,
    },
    /// Exited, with this exit record.
    Exited(Exit),
}

/// The worker's initial configuration and recovered state.
#[derive(Clone, Debug)]
pub struct Config {
    /// This node.
    pub node: NodeId,
    /// The node's description, used by templates.
    pub description: NodeDescription,
    /// Seed for jitter.
    pub seed: [u8; 32],
    /// The tasks recovered at startup.
    pub recovered: Vec<RecoveredTask>,
    /// The highest fence accepted so far.
    pub fence: Fence,
    /// The initial value of `single_manager` in [`Input::LeaderResponded`].
    pub single_manager: bool,
    /// The mesh records of a previous run. `None` if no proxy can have survived from one.
    pub previous_mesh: Option<MeshRecords>,
    /// The content of an earlier run's last [`Output::Seal`].
    pub sealed: Contents,
    /// The claims that the host has persisted.
    pub claims: Claims,
    pub local_stops: LocalStops,
}
