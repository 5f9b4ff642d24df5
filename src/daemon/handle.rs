//! The API server's only interface to the daemon.
//!
//! Requests block the calling API thread, of which there is a bounded number, until the event loop
//! responds or a timeout expires. The channel to the event loop is bounded; a request fails as busy
//! when it is full.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, Instant};

use async_channel::{Sender, TrySendError};

pub use crate::logic::manager::io::{Command, CommandError, Payload, Reply, View};
use crate::logic::raft::io::Ticket;

use crate::base::id::{ClusterId, NodeId, TaskId};
use crate::daemon::event_loop::proposals::LEADERLESS;
use crate::daemon::executor::actions::Work;
use crate::daemon::executor::execs::{self, ExecClient, ExecServer};
use crate::daemon::executor::lanes::MissingImage;
use crate::daemon::executor::logs::{BATCHES_MAX, LocalLogs, LogMessage, LogsError, RemoteLogs};
use crate::daemon::executor::stale_images::StaleImages;
pub use crate::daemon::requests::{InitRequest, JoinRequest, LockChange, Tokens, TrustChange};
use crate::daemon::rpc::{RpcEvent, VolumeQuery};
use crate::daemon::storage::records;
use crate::host::dataplane::{Dataplane, DataplaneConfig, DataplaneStats};
use crate::host::disk::layout::DataRoot;
use crate::host::images::Lease;
pub use crate::host::images::{ImageStore, InUse};
use crate::host::net::Net;
pub use crate::host::runtime::Runtime;
use crate::logic::worker::io::{Exit, Outcome, ProbeResult, RefusedPort};
use crate::model::node::{NodeDescription, Role};
use crate::model::protocol::peer::{ExecRequest, LogsRequest};
use crate::model::security::unlock_key::UnlockKey;
use crate::model::task::Task;

/// Timeout for a command.
pub(super) const COMMAND_TIMEOUT_SECS: u64 = 30;

/// Timeout for `leave`, which first stops and removes this node's tasks. The CLI's timeout is
/// longer.
const LEAVE_TIMEOUT_SECS: u64 = 240;

/// Timeout for host shutdown.
const SHUTDOWN_TIMEOUT_SECS: u64 = 60;

/// The API's handle to the daemon. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Handle {
    shared: Arc<Shared>,
}

/// State shared between the event loop and the API threads.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) event_loop: Sender<Event>,
    pub(super) swarm: RwLock<SwarmState>,
    pub(super) host_info: HostInfo,
    pub(super) images: Arc<ImageStore>,
    pub(super) runtime: Arc<Runtime>,
    pub(super) data: DataRoot,
    pub(super) net: Arc<Net>,
    pub(super) proxy_config: DataplaneConfig,
    /// Published ports that this node cannot bind.
    pub(super) refused_ports: RwLock<Vec<RefusedPort>>,
    /// Why the leader rejects this node's session.
    pub(super) session_rejection: RwLock<Option<String>>,
    /// Since when this node's manager has known no leader.
    pub(super) leaderless_since: RwLock<Option<Instant>>,
}

/// How long a service update waits for nodes to check their images.
const IMAGE_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

impl Shared {
    pub(super) fn stale_images(&self) -> StaleImages {
        StaleImages { data: self.data.clone(), images: Arc::clone(&self.images) }
    }

    /// Records whether this node's manager is without a leader.
    pub(super) fn set_leaderless(&self, leaderless: bool) {
        let mut since = self.leaderless_since.write().unwrap_or_else(PoisonError::into_inner);
        *since = leaderless.then(|| since.unwrap_or_else(Instant::now));
    }

    /// Records the ports that the proxy rejected in its latest routing table.
    pub(super) fn set_refused_ports(&self, refused: &[RefusedPort]) {
        let mut current = self.refused_ports.write().unwrap_or_else(PoisonError::into_inner);
        if *current != refused {
            refused.clone_into(&mut current);
        }
    }

    /// Records or clears the reason why the session was rejected. Returns true if it changed.
    pub(super) fn set_session_rejection(&self, refusal: Option<String>) -> bool {
        let mut current = self.session_rejection.write().unwrap_or_else(PoisonError::into_inner);
        let changed = *current != refusal;
        *current = refusal;
        changed
    }
}

/// An input to the event loop from the rest of the process.
#[derive(Debug)]
pub(super) enum Event {
    /// A manager command and its response channel.
    Command { command: Command, reply_tx: SyncSender<Result<Reply, RequestError>> },
    /// List this node's tasks.
    LocalTasks { reply_tx: SyncSender<Result<Vec<Arc<Task>>, RequestError>> },
    /// Create a single-node cluster.
    Init { request: InitRequest, reply_tx: SyncSender<Result<NodeId, RequestError>> },
    /// Join a cluster.
    Join { request: JoinRequest, reply_tx: SyncSender<Result<Role, RequestError>> },
    /// Get the join tokens and the root CA.
    Tokens { reply_tx: SyncSender<Result<Tokens, RequestError>> },
    /// Change the join tokens or the CA.
    ChangeTrust { change: TrustChange, reply_tx: SyncSender<Result<Reply, RequestError>> },
    /// Get the unlock key, or `None` if autolock is off.
    UnlockKey { reply_tx: SyncSender<Result<Option<UnlockKey>, RequestError>> },
    /// Change autolock or rotate the unlock key.
    ChangeLock { change: LockChange, reply_tx: SyncSender<Result<Reply, RequestError>> },
    /// Unlock this manager.
    Unlock { key: UnlockKey, reply_tx: SyncSender<Result<(), RequestError>> },
    /// Leave the cluster and remove its state.
    Leave { force: bool, reply_tx: SyncSender<Result<(), RequestError>> },
    /// Ask a node for logs.
    Logs { node: NodeId, request: LogsRequest, messages: Sender<LogMessage> },
    /// Ask a node whether these tasks run a stale image.
    CheckImages { node: NodeId, tasks: Vec<TaskId>, reply: SyncSender<(NodeId, bool)> },
    /// Run a process in a container of a node.
    Exec { node: NodeId, work: Box<ExecServer> },
    /// Ask a manager which volumes of this worker services refer to.
    Volumes(VolumeQuery),
    /// The host is shutting down: notify the leader and stop the containers.
    HostShutdown { reply_tx: SyncSender<Result<(), RequestError>> },
    /// All writes up to and including this ticket are durable.
    Persisted { ticket: Ticket },
    /// This write and all later ones did not reach the log.
    PersistFailed { ticket: Ticket, reason: String },
    /// A snapshot through this index is durable.
    SnapshotSaved { index: u64 },
    /// Saving the snapshot failed.
    SnapshotFailed { index: u64 },
    /// A task action finished.
    ActionFinished { task: TaskId, outcome: Outcome },
    /// An action needs an image that must be pulled first.
    ImageMissing { image: MissingImage, task: TaskId, work: Work },
    /// A pull finished, with a lease on the image or the outcome for the waiting tasks.
    PullFinished { image: MissingImage, pulled: Result<Arc<Lease>, Outcome> },
    /// A file system that tasks wait for has been mounted.
    Mounted { point: String },
    /// A health check probe finished.
    ProbeFinished { task: TaskId, probed: ProbeResult },
    /// A container exited.
    Exited { task: TaskId, exit: Exit },
    /// The proxy applied a routing table.
    RoutesApplied { generation: u64, refused: Vec<RefusedPort> },
    /// An event from a connection to another node.
    Rpc(RpcEvent),
    /// The gossip state changed.
    Gossip,
    /// Stop the daemon.
    Stop,
}

/// Whether this node is in a swarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SwarmState {
    Inactive,
    Active {
        node: NodeId,
        cluster: ClusterId,
        manager: bool,
    },
    /// A manager that is waiting for its unlock key.
    Locked,
}

/// Static information about the host and the daemon.
#[derive(Clone, Debug, Default)]
pub struct HostInfo {
    pub description: NodeDescription,
    /// Kernel release.
    pub kernel: String,
    /// `PRETTY_NAME` of the operating system.
    pub os: String,
    /// `uname -m`.
    pub machine: String,
    /// Version of runc.
    pub runc: String,
    /// `1` or `2`.
    pub cgroup_version: String,
    pub data_root: String,
}

/// A stream of task logs from one node.
#[derive(Debug)]
pub enum LogStream {
    Local(LocalLogs),
    Remote(RemoteLogs),
}

/// Why a request failed. `Display` gives the user-facing message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The manager rejected the command.
    #[error(transparent)]
    Refused(CommandError),
    /// Docker's text for a cluster without a leader, then the missing managers and the remedy; 503.
    #[error("{0}")]
    NoQuorum(String),
    /// Docker's text for a manager's command without a swarm; 503.
    #[error(
        "This node is not a swarm manager. Use \"skep init\" or \"skep join\" to connect this node to swarm and try again."
    )]
    NoSwarm,
    /// Docker's text for a manager's command on a worker; 503.
    #[error(
        "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state. Please run this command on a manager node or promote the current node to a manager."
    )]
    NotManager,
    /// Docker's text for `leave` of one of several managers without force; 503.
    #[error(
        "You are attempting to leave the swarm on a node that is participating as a manager. {0}The only way to restore a swarm that has lost consensus is to reinitialize it with `--force-new-cluster`. Use `--force` to suppress this message."
    )]
    Manager(String),
    /// The join failed, but a retry may succeed; 503.
    #[error("{0}")]
    Join(String),
    /// The join was rejected permanently, for example for a wrong token; 400.
    #[error("{0}")]
    JoinRefused(String),
    /// A join is in progress; 503.
    #[error(
        "This node is already joining a swarm: wait for the join, or stop the daemon to cancel it"
    )]
    Joining,
    /// Docker's text for a second `init`; 503.
    #[error(
        "This node is already part of a swarm. Use \"skep leave\" to leave this swarm and join another one."
    )]
    AlreadySwarm,
    /// Docker's text for `leave` without a swarm; 503.
    #[error("This node is not part of a swarm")]
    NotInSwarm,
    /// Docker's text for `leave` of the last manager without force; 503.
    #[error(
        "You are attempting to leave the swarm on a node that is participating as a manager. Removing the last manager erases all current state of the swarm. Use `--force` to ignore this message. "
    )]
    LastManager,
    /// Docker's text for a request that needs a locked manager's store; 503.
    #[error(
        "Swarm is encrypted and needs to be unlocked before it can be used. Please use \"skep unlock\" to unlock it."
    )]
    Locked,
    /// Docker's text for `leave` of a locked manager without force; 503.
    #[error(
        "Swarm is encrypted and locked. Please unlock it first or use `--force` to ignore this message."
    )]
    LockedLeave,
    /// Docker's text for `unlock` of a manager that is not locked; 409.
    #[error("swarm is not locked")]
    NotLocked,
    /// Docker's text for `unlock` with the wrong key; 401.
    #[error("swarm could not be unlocked: invalid key provided")]
    WrongKey,
    /// Invalid input; 400.
    #[error("{0}")]
    Invalid(String),
    /// An operation on the host failed; 500.
    #[error("{0}")]
    Host(String),
    /// The request timed out but may still take effect; 504.
    #[error("the daemon did not answer in time; the request may still take effect")]
    Timeout,
    /// The daemon is stopping; 503.
    #[error("the daemon is stopping")]
    Stopping,
}

impl Handle {
    pub(super) const fn new(shared: Arc<Shared>) -> Self {
        Self { shared }
    }

    /// Sends a command to the manager.
    ///
    /// # Errors
    /// [`RequestError::Refused`] with the manager's reason, [`RequestError::NoSwarm`], [`RequestError::Timeout`] or
    /// [`RequestError::Stopping`].
    pub fn command(&self, command: Command) -> Result<Reply, RequestError> {
        self.send_request(|reply_tx| Event::Command { command, reply_tx })
    }

    /// Returns a snapshot of the cluster's objects.
    ///
    /// # Errors
    /// As [`command`](Self::command).
    pub fn view(&self) -> Result<Arc<View>, RequestError> {
        match self.command(Command::Read)? {
            Reply::View(view) => Ok(view),
            Reply::Created { .. } | Reply::Done => {
                Err(RequestError::Host("unexpected response from the manager to a read".to_owned()))
            }
        }
    }

    /// Whether this node is a manager that has had no leader for longer than an election takes.
    #[must_use]
    pub fn lacks_quorum(&self) -> bool {
        let since = self.shared.leaderless_since.read().unwrap_or_else(PoisonError::into_inner);
        since.is_some_and(|since| since.elapsed() >= LEADERLESS.as_std())
    }

    /// This node's tasks with their current status. Needs no manager.
    ///
    /// # Errors
    /// [`RequestError::NotInSwarm`] or [`RequestError::Locked`].
    pub fn local_tasks(&self) -> Result<Vec<Arc<Task>>, RequestError> {
        self.send_request(|reply_tx| Event::LocalTasks { reply_tx })
    }

    /// Whether this node is in a swarm.
    #[must_use]
    pub fn swarm(&self) -> SwarmState {
        match self.shared.swarm.read() {
            Ok(state) => *state,
            Err(poisoned) => *poisoned.into_inner(),
        }
    }

    /// Creates a single-node cluster.
    ///
    /// # Errors
    /// [`RequestError::AlreadySwarm`], [`RequestError::Invalid`] for an unusable address, or
    /// [`RequestError::Host`].
    pub fn init(&self, request: InitRequest) -> Result<NodeId, RequestError> {
        self.send_request(|reply_tx| Event::Init { request, reply_tx })
    }

    /// Joins a cluster and returns the role that the token grants.
    ///
    /// # Errors
    /// [`RequestError::AlreadySwarm`], [`RequestError::Invalid`] for invalid input, or [`RequestError::Join`] if
    /// the managers are unreachable or reject the request. A failed join leaves no state behind.
    pub fn join(&self, request: JoinRequest) -> Result<Role, RequestError> {
        self.send_request(|reply_tx| Event::Join { request, reply_tx })
    }

    /// Returns the join tokens and the root CA.
    ///
    /// # Errors
    /// [`RequestError::NoSwarm`] or [`RequestError::NotManager`].
    pub fn tokens(&self) -> Result<Tokens, RequestError> {
        self.send_request(|reply_tx| Event::Tokens { reply_tx })
    }

    /// Changes the cluster's join tokens or CA.
    ///
    /// # Errors
    /// As [`tokens`](Self::tokens) and [`command`](Self::command); [`RequestError::Invalid`] if the
    /// certificate lifetime is too short.
    pub fn change_trust(&self, change: TrustChange) -> Result<(), RequestError> {
        self.send_request(|reply_tx| Event::ChangeTrust { change, reply_tx }).map(drop)
    }

    /// Returns the unlock key, or `None` if autolock is off.
    ///
    /// # Errors
    /// As [`tokens`](Self::tokens).
    pub fn unlock_key(&self) -> Result<Option<UnlockKey>, RequestError> {
        self.send_request(|reply_tx| Event::UnlockKey { reply_tx })
    }

    /// Turns autolock on or off, or rotates the unlock key.
    ///
    /// # Errors
    /// As [`command`](Self::command), and [`RequestError::Invalid`] if there is no key to rotate.
    pub fn change_lock(&self, change: LockChange) -> Result<(), RequestError> {
        self.send_request(|reply_tx| Event::ChangeLock { change, reply_tx }).map(drop)
    }

    /// Unlocks this manager. Tasks are unaffected.
    ///
    /// # Errors
    /// [`RequestError::WrongKey`], [`RequestError::NotLocked`] or [`RequestError::Host`].
    pub fn unlock(&self, key: UnlockKey) -> Result<(), RequestError> {
        self.send_request(|reply_tx| Event::Unlock { key, reply_tx })
    }

    /// Leaves the cluster and removes its containers, networks and state from this node.
    ///
    /// # Errors
    /// [`RequestError::NotInSwarm`], or [`RequestError::LastManager`] without `force`.
    pub fn leave(&self, force: bool) -> Result<(), RequestError> {
        self.send_request_with_timeout(LEAVE_TIMEOUT_SECS, |reply_tx| Event::Leave {
            force,
            reply_tx,
        })
    }

    /// Opens the task logs of a local or remote node.
    ///
    /// # Errors
    /// If local logs cannot be read. Remote errors are reported when the first line is read.
    pub fn logs(&self, node: NodeId, request: LogsRequest) -> Result<LogStream, LogsError> {
        let is_local =
            matches!(self.swarm(), SwarmState::Active { node: local, .. } if local == node);
        if is_local {
            return LocalLogs::open(self.runtime(), &request).map(LogStream::Local);
        }
        let (messages, receiver) = async_channel::bounded(BATCHES_MAX);
        if let Err(err) = self.shared.event_loop.try_send(Event::Logs { node, request, messages }) {
            log::warn!("cannot request logs from node {node}: {err}");
        }
        Ok(LogStream::Remote(RemoteLogs::new(receiver)))
    }

    /// Asks each node whether one of its `tasks` runs an image that its tag no longer refers to.
    /// The result omits nodes that fail or do not respond in time.
    #[must_use]
    pub fn stale_images(&self, tasks: BTreeMap<NodeId, Vec<TaskId>>) -> BTreeMap<NodeId, bool> {
        let deadline = Instant::now() + IMAGE_CHECK_TIMEOUT;
        let (reply, replies) = sync_channel(tasks.len());
        let mut stale = BTreeMap::new();
        for (node, tasks) in tasks {
            let result = if matches!(self.swarm(), SwarmState::Active { node: local, .. } if local == node)
            {
                self.shared.stale_images().any(&tasks).map(|it| stale.extend([(node, it)]))
            } else {
                let event = Event::CheckImages { node, tasks, reply: reply.clone() };
                self.shared.event_loop.try_send(event).map_err(|err| err.to_string())
            };
            if let Err(reason) = result {
                log::warn!("cannot check the images of node {node}: {reason}");
            }
        }
        drop(reply);
        let next = || replies.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok();
        stale.extend(std::iter::from_fn(next));
        stale
    }

    /// Runs a process in a container on a local or remote node. Never blocks. Errors arrive as the
    /// last message; if the daemon is busy, the channel closes without one.
    #[must_use]
    pub fn exec(&self, node: NodeId, request: ExecRequest) -> ExecClient {
        let (client, work) = execs::channel(request);
        if let Err(err) =
            self.shared.event_loop.try_send(Event::Exec { node, work: Box::new(work) })
        {
            log::warn!("cannot request an exec from node {node}: {err}");
        }
        client
    }

    /// Prepares for host shutdown. Notifies the leader so that replacements start immediately,
    /// removes this node's tasks from the mesh, stops their containers gracefully and stops the
    /// daemon.
    ///
    /// # Errors
    /// [`RequestError::Stopping`] or [`RequestError::Timeout`].
    pub fn shut_down_host(&self) -> Result<(), RequestError> {
        self.send_request_with_timeout(SHUTDOWN_TIMEOUT_SECS, |reply_tx| Event::HostShutdown {
            reply_tx,
        })
    }

    #[must_use]
    pub fn host_info(&self) -> &HostInfo {
        &self.shared.host_info
    }

    /// This node's current problems, as user-facing warnings.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let refused = self.shared.refused_ports.read().unwrap_or_else(PoisonError::into_inner);
        let ports = refused.iter().map(|port| {
            format!("port {} is not published on this node: {}", port.key, port.reason)
        });
        let refusal =
            self.shared.session_rejection.read().unwrap_or_else(PoisonError::into_inner).clone();
        self.shared.net.warnings().into_iter().chain(ports).chain(refusal).collect()
    }

    /// Returns the proxy's counters, or `None` if no proxy is needed.
    ///
    /// # Errors
    /// If the proxy does not respond.
    pub fn counters(&self) -> Result<Option<DataplaneStats>, RequestError> {
        Dataplane::read_stats(self.shared.proxy_config.clone())
            .map_err(|err| RequestError::Host(crate::base::error_chain::format(&err)))
    }

    #[must_use]
    pub fn images(&self) -> &ImageStore {
        &self.shared.images
    }

    /// Returns the images used by this node's tasks. The image store checks again under its lock,
    /// and keeps every image if that fails.
    ///
    /// # Errors
    /// If a task record cannot be read. No image may be removed in that case.
    pub fn images_in_use(&self) -> Result<InUse, RequestError> {
        records::images_in_use(&self.shared.data)
            .map_err(|err| RequestError::Host(crate::base::error_chain::format(&err)))
    }

    /// Reads this node's tasks from their records on disk.
    pub fn recorded_tasks(&self) -> Result<Vec<Arc<Task>>, RequestError> {
        records::tasks(&self.shared.data)
            .map_err(|err| RequestError::Host(crate::base::error_chain::format(&err)))
    }

    /// Asks a manager which of these volumes services refer to.
    ///
    /// # Errors
    /// When no manager responds, or it runs an older release.
    pub fn query_volumes(&self, names: BTreeSet<String>) -> Result<BTreeSet<String>, RequestError> {
        self.send_request(|reply_tx| Event::Volumes(VolumeQuery { names, answer: reply_tx }))
    }

    pub(super) fn data(&self) -> &DataRoot {
        &self.shared.data
    }

    /// The containers, volumes and logs of this node.
    #[must_use]
    pub fn runtime(&self) -> &Runtime {
        &self.shared.runtime
    }

    fn send_request<T>(
        &self,
        event: impl FnOnce(SyncSender<Result<T, RequestError>>) -> Event,
    ) -> Result<T, RequestError> {
        self.send_request_with_timeout(COMMAND_TIMEOUT_SECS, event)
    }

    fn send_request_with_timeout<T>(
        &self,
        secs: u64,
        event: impl FnOnce(SyncSender<Result<T, RequestError>>) -> Event,
    ) -> Result<T, RequestError> {
        let (reply_tx, reply_rx) = sync_channel(1);
        match self.shared.event_loop.try_send(event(reply_tx)) {
            Ok(()) => {}
            Err(TrySendError::Full(_)) => {
                return Err(RequestError::Refused(CommandError::Busy(
                    "the daemon is busy: too many pending requests, try again".to_owned(),
                )));
            }
            Err(TrySendError::Closed(_)) => return Err(RequestError::Stopping),
        }
        match reply_rx.recv_timeout(Duration::from_secs(secs)) {
            Ok(result) => result,
            Err(RecvTimeoutError::Timeout) => Err(RequestError::Timeout),
            Err(RecvTimeoutError::Disconnected) => Err(RequestError::Stopping),
        }
    }
}
