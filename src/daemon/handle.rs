//! The API server's only interface to the daemon.
//!
//! Requests block the calling API thread, of which there is a bounded number, until the event loop
//! responds or a timeout expires. The channel to the event loop is bounded; a request fails as busy
//! when it is full.

use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, Instant};

use async_channel::{Sender, TrySendError};

use crate::base::collections::BTreeSet;

pub use super::error::RequestError;
use super::error::{BUSY, Responder};
use super::event::Event;
use super::event_log::EventLog;
use super::executor::ExecutorEvent;
use super::executor::execs::{self, ExecClient};
use super::executor::inspect::ContainerDetails;
use super::executor::logs::{BATCHES_MAX, LocalLogs, LogsError, RemoteLogs};
use super::host::Host;
pub use super::node_info::HostInfo;
use super::requests::{COMMAND_TIMEOUT_SECS, LEADERLESS_TIMEOUT, Request};
pub use super::requests::{InitRequest, JoinRequest, LockChange, Tokens, TrustChange};
use super::rpc::RpcClient;
pub use super::status::{ManagerStatus, NodeStatus};
use super::storage::identity::Identity;
use super::storage::{node_files, records};
use crate::base::error_chain;
use crate::base::id::{ClusterId, NodeId};
use crate::host::dataplane::{Dataplane, DataplaneConfig, DataplaneStats};
use crate::host::floating_ip;
use crate::host::images::{ImageStore, InUse};
use crate::host::mdns;
use crate::host::net::address;
use crate::host::pki::Credentials;
use crate::host::runtime::Runtime;
use crate::logic::image_gc::{self, TaskUse};
pub use crate::logic::manager::io::{Command, CommandError, Payload, Reply, View};
use crate::logic::volume_moves::io::Progress;
use crate::logic::worker::Containers;
use crate::logic::worker::io::RefusedPort;
use crate::model::engine::diagnosis::{KIND_DISK, KIND_NETWORK, KIND_OTHER, KIND_PORT, Warning};
use crate::model::image::digest::Digest;
use crate::model::node::Role;
use crate::model::protocol::peer::{ExecRequest, LogsRequest, ManagerAddress};
use crate::model::protocol::route::ListenKey;
use crate::model::security::unlock_key::UnlockKey;
use crate::model::task::Task;
use crate::model::volume_move::Phase;

/// Timeout for `leave`, which first stops and removes this node's tasks. The CLI's timeout is
/// longer.
const LEAVE_TIMEOUT_SECS: u64 = 240;

/// Timeout for host shutdown.
const SHUTDOWN_TIMEOUT_SECS: u64 = 60;

/// Timeout for each source of metrics. Together they stay below Prometheus's default of 10 s.
const METRICS_TIMEOUT_SECS: u64 = 2;

/// The API's handle to the daemon. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Handle {
    shared: Arc<Shared>,
}

/// State shared between the event loop and the API threads.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) events: Sender<Event>,
    host: Arc<Host>,
    /// The swarm state, and the client for calls to other nodes if there is one.
    swarm: RwLock<(SwarmState, Option<RpcClient>)>,
    /// Published ports that this node cannot bind.
    refused_ports: RwLock<Vec<RefusedPort>>,
    /// Why the leader rejects this node's session.
    session_rejection: RwLock<Option<String>>,
    /// Since when this node's manager has known no leader.
    leaderless_since: RwLock<Option<Instant>>,
}

impl Shared {
    pub(crate) fn new(host: Arc<Host>, events: Sender<Event>) -> Self {
        Self {
            events,
            host,
            swarm: RwLock::new((SwarmState::Inactive, None)),
            refused_ports: RwLock::default(),
            session_rejection: RwLock::default(),
            leaderless_since: RwLock::default(),
        }
    }

    /// Publishes the node's swarm state to the API.
    pub(crate) fn publish(&self, state: SwarmState, rpc: Option<RpcClient>) {
        self.set_leaderless(false);
        if state == SwarmState::Inactive {
            self.set_session_rejection(None);
        }
        *self.swarm.write().unwrap_or_else(PoisonError::into_inner) = (state, rpc);
    }

    /// Refuses further logs, exec and other calls to nodes, because the event loop has exited.
    pub(crate) fn stop_calls(&self) {
        self.swarm.write().unwrap_or_else(PoisonError::into_inner).1 = None;
    }

    /// Records whether this node's manager is without a leader.
    pub(crate) fn set_leaderless(&self, leaderless: bool) {
        let mut since = self.leaderless_since.write().unwrap_or_else(PoisonError::into_inner);
        *since = leaderless.then(|| since.unwrap_or_else(Instant::now));
    }

    /// Records the ports that the proxy rejected in its latest routing table.
    pub(crate) fn observe(&self, event: &ExecutorEvent) {
        if let ExecutorEvent::RoutesApplied { refused, .. } = event {
            self.refused_ports.write().unwrap_or_else(PoisonError::into_inner).clone_from(refused);
        }
    }

    /// Records or clears the reason why the session was rejected. Returns true if it changed.
    pub(crate) fn set_session_rejection(&self, refusal: Option<String>) -> bool {
        let mut current = self.session_rejection.write().unwrap_or_else(PoisonError::into_inner);
        let changed = *current != refusal;
        *current = refusal;
        changed
    }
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

/// The addresses that a worker shows to its user. A manager lists all nodes instead.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeAddresses {
    /// The address that other nodes use; empty if there is no route to a manager.
    pub address: String,
    pub managers: Vec<ManagerAddress>,
}

/// A stream of task logs from one node.
#[derive(Debug)]
pub(crate) enum LogStream {
    Local(LocalLogs),
    Remote(RemoteLogs),
}

impl Handle {
    pub(crate) const fn new(shared: Arc<Shared>) -> Self {
        Self { shared }
    }

    /// Sends a command to the manager.
    ///
    /// # Errors
    /// [`RequestError::Refused`] with the manager's reason, [`RequestError::NoSwarm`], [`RequestError::Timeout`] or
    /// [`RequestError::Stopping`].
    pub(crate) fn command(&self, command: Command) -> Result<Reply, RequestError> {
        self.send_request(|reply_tx| Request::Command { command, reply_tx })
    }

    /// Returns a snapshot of the cluster's objects.
    ///
    /// # Errors
    /// As [`command`](Self::command).
    pub(crate) fn view(&self) -> Result<Arc<View>, RequestError> {
        match self.command(Command::Read)? {
            Reply::View(view) => Ok(view),
            Reply::Created { .. } | Reply::Done => {
                Err(RequestError::Host("unexpected response from the manager to a read".to_owned()))
            }
        }
    }

    /// Whether this node is a manager that has had no leader for longer than an election takes.
    #[must_use]
    pub(crate) fn lacks_quorum(&self) -> bool {
        let since = self.shared.leaderless_since.read().unwrap_or_else(PoisonError::into_inner);
        since.is_some_and(|since| since.elapsed() >= LEADERLESS_TIMEOUT.as_std())
    }

    /// This node's tasks with their current status. Needs no manager.
    ///
    /// # Errors
    /// [`RequestError::NotInSwarm`] or [`RequestError::Locked`].
    pub(crate) fn local_tasks(&self) -> Result<Vec<Arc<Task>>, RequestError> {
        self.send_request(|reply_tx| Request::LocalTasks { reply_tx })
    }

    /// This node's containers. Needs no manager.
    ///
    /// # Errors
    /// If the daemon is busy or stopping.
    pub(crate) fn containers(&self) -> Result<Containers, RequestError> {
        if self.swarm() == SwarmState::Inactive {
            return Ok(Containers::default());
        }
        self.send_request(|reply_tx| Request::Containers { reply_tx })
    }

    /// Reads the details of a local task's container.
    #[must_use]
    pub(crate) fn container_details(&self, task: &Task) -> ContainerDetails {
        ContainerDetails::read(&self.shared.host, task)
    }

    /// Whether this node is in a swarm.
    #[must_use]
    pub(crate) fn swarm(&self) -> SwarmState {
        self.shared.swarm.read().unwrap_or_else(PoisonError::into_inner).0
    }

    /// Creates a single-node cluster.
    ///
    /// # Errors
    /// [`RequestError::AlreadySwarm`], [`RequestError::Invalid`] for an unusable address, or
    /// [`RequestError::Host`].
    pub(crate) fn init(&self, mut request: InitRequest) -> Result<NodeId, RequestError> {
        request.advertise =
            mdns::resolve_advertise_address(&request.advertise).map_err(RequestError::Invalid)?;
        self.send_request(|reply_tx| Request::Init { request, reply_tx })
    }

    /// Joins a cluster and returns the role that the token grants.
    ///
    /// # Errors
    /// [`RequestError::AlreadySwarm`], [`RequestError::Invalid`] for invalid input, or [`RequestError::Join`] if
    /// the managers are unreachable or reject the request. A failed join leaves no state behind.
    pub(crate) fn join(&self, mut request: JoinRequest) -> Result<Role, RequestError> {
        // The error is retryable, because avahi-daemon may not have started yet.
        request.advertise =
            mdns::resolve_advertise_address(&request.advertise).map_err(RequestError::Join)?;
        self.send_request(|reply_tx| Request::Join { request, reply_tx })
    }

    /// Returns the join tokens and the root CA.
    ///
    /// # Errors
    /// [`RequestError::NoSwarm`] or [`RequestError::NotManager`].
    pub(crate) fn tokens(&self) -> Result<Tokens, RequestError> {
        self.send_request(|reply_tx| Request::Tokens { reply_tx })
    }

    /// Changes the cluster's join tokens or CA.
    ///
    /// # Errors
    /// As [`tokens`](Self::tokens) and [`command`](Self::command); [`RequestError::Invalid`] if the
    /// certificate lifetime is too short.
    pub(crate) fn change_trust(&self, change: TrustChange) -> Result<(), RequestError> {
        self.send_request(|reply_tx| Request::ChangeTrust { change, reply_tx }).map(drop)
    }

    /// Returns the unlock key, or `None` if autolock is off.
    ///
    /// # Errors
    /// As [`tokens`](Self::tokens).
    pub(crate) fn unlock_key(&self) -> Result<Option<UnlockKey>, RequestError> {
        self.send_request(|reply_tx| Request::UnlockKey { reply_tx })
    }

    /// Turns autolock on or off, or rotates the unlock key.
    ///
    /// # Errors
    /// As [`command`](Self::command), and [`RequestError::Invalid`] if there is no key to rotate.
    pub(crate) fn change_lock(&self, change: LockChange) -> Result<(), RequestError> {
        self.send_request(|reply_tx| Request::ChangeLock { change, reply_tx }).map(drop)
    }

    /// Unlocks this manager. Tasks are unaffected.
    ///
    /// # Errors
    /// [`RequestError::WrongKey`], [`RequestError::NotLocked`] or [`RequestError::Host`].
    pub(crate) fn unlock(&self, key: UnlockKey) -> Result<(), RequestError> {
        self.send_request(|reply_tx| Request::Unlock { key, reply_tx })
    }

    /// Leaves the cluster and removes its containers, networks and state from this node.
    ///
    /// # Errors
    /// [`RequestError::NotInSwarm`], or [`RequestError::LastManager`] without `force`.
    pub(crate) fn leave(&self, force: bool) -> Result<(), RequestError> {
        self.send_request_with_timeout(LEAVE_TIMEOUT_SECS, |reply_tx| Request::Leave {
            force,
            reply_tx,
        })
    }

    /// Opens the task logs of a local or remote node.
    ///
    /// # Errors
    /// If local logs cannot be read. Remote errors are reported when the first line is read.
    pub(crate) fn logs(&self, node: NodeId, request: LogsRequest) -> Result<LogStream, LogsError> {
        if self.is_local(node) {
            return LocalLogs::open(self.runtime(), &request).map(LogStream::Local);
        }
        let (messages, receiver) = async_channel::bounded(BATCHES_MAX);
        if let Ok(rpc) = self.rpc() {
            rpc.logs(node, request, messages);
        }
        Ok(LogStream::Remote(RemoteLogs::new(receiver)))
    }

    /// The IDs of this node's untagged images that the current or previous spec of a service refers
    /// to. Empty if no manager responds.
    #[must_use]
    pub(crate) fn referenced_untagged_images(&self) -> BTreeSet<Digest> {
        let images = self.shared.host.images.local_images().into_iter().map(|it| it.names);
        let untagged: Vec<_> = images.filter(|it| it.tags.is_empty()).collect();
        let rpc = self.rpc().ok().filter(|_| !untagged.is_empty());
        let uses = rpc.and_then(|rpc| rpc.query_image_uses(untagged).ok());
        uses.unwrap_or_default().referenced
    }

    /// Runs a process in a container on a local or remote node. Never blocks. Errors arrive as the
    /// last message; if the daemon is busy, the channel closes without one.
    #[must_use]
    pub(crate) fn exec(&self, node: NodeId, request: ExecRequest) -> ExecClient {
        let (client, work) = execs::channel(request);
        if let Ok(rpc) = self.rpc() {
            rpc.exec(node, work);
        }
        client
    }

    /// Prepares for host shutdown. Notifies the leader so that replacements start immediately,
    /// removes this node's tasks from the mesh, stops their containers gracefully and stops the
    /// daemon.
    ///
    /// # Errors
    /// [`RequestError::Stopping`] or [`RequestError::Timeout`].
    pub(crate) fn shut_down_host(&self) -> Result<(), RequestError> {
        self.send_request_with_timeout(SHUTDOWN_TIMEOUT_SECS, |reply_tx| Request::HostShutdown {
            reply_tx,
        })
    }

    #[must_use]
    pub(crate) fn host_info(&self) -> &HostInfo {
        &self.shared.host.info
    }

    /// This node's current problems, as user-facing warnings.
    #[must_use]
    pub(crate) fn warnings(&self) -> Vec<Warning> {
        let refused = self.shared.refused_ports.read().unwrap_or_else(PoisonError::into_inner);
        let ports = refused.iter().map(|RefusedPort { key, reason }| Warning {
            kind: KIND_PORT.to_owned(),
            text: format!("port {key} is not published on this node: {reason}"),
            port: ListenKey::any(key.port, key.protocol).to_string(),
        });
        // Releases the lock, which the event loop needs, before the slow calls below.
        let ports: Vec<Warning> = ports.collect();
        drop(refused);
        let refusal =
            self.shared.session_rejection.read().unwrap_or_else(PoisonError::into_inner).clone();
        let disk = self.images().disk_space().ok().and_then(image_gc::warning);
        let network = self.shared.host.net.warnings();
        let floating_ip = floating_ip::read_warning(&self.shared.host.proxy_config.exec_root);
        let network =
            network.into_iter().chain(floating_ip).map(|text| Warning::new(KIND_NETWORK, text));
        let config = self.shared.host.config_warnings.iter().cloned();
        let other = refusal.into_iter().chain(self.runtime().apparmor_warning()).chain(config);
        let other = other.map(|text| Warning::new(KIND_OTHER, text));
        let disk = disk.map(|text| Warning::new(KIND_DISK, text));
        network.chain(ports).chain(other).chain(disk).collect()
    }

    /// Returns the local state of this node's worker and manager. Needs no quorum.
    ///
    /// # Errors
    /// [`RequestError::NoSwarm`], [`RequestError::Timeout`], or [`RequestError::Host`] if the
    /// certificate cannot be read.
    pub(crate) fn status(&self) -> Result<NodeStatus, RequestError> {
        let request = |reply_tx| Request::Status { reply_tx };
        let status = self.send_request_with_timeout(METRICS_TIMEOUT_SECS, request)?;
        let credentials = Credentials::read_summary(self.shared.host.data.path())
            .map_err(|err| RequestError::Host(error_chain::format(&err)))?;
        let certificate_expiry = credentials.map(|it| it.verified.validity.not_after);
        Ok(NodeStatus { certificate_expiry, ..status })
    }

    /// Returns the proxy's counters, or `None` if no proxy is needed.
    ///
    /// # Errors
    /// If the proxy does not respond.
    pub(crate) fn counters(&self) -> Result<Option<DataplaneStats>, RequestError> {
        let timeout = Duration::from_secs(METRICS_TIMEOUT_SECS);
        Dataplane::read_stats(DataplaneConfig { timeout, ..self.shared.host.proxy_config.clone() })
            .map_err(|err| RequestError::Host(error_chain::format(&err)))
    }

    #[must_use]
    pub(crate) fn images(&self) -> &ImageStore {
        &self.shared.host.images
    }

    #[must_use]
    pub(crate) fn event_log(&self) -> &Arc<EventLog> {
        &self.shared.host.event_log
    }

    /// Returns the images used by this node's tasks. The image store checks again under its lock,
    /// and keeps every image if that fails.
    ///
    /// # Errors
    /// If a task record cannot be read. No image may be removed in that case.
    pub(crate) fn images_in_use(&self, at_least: TaskUse) -> Result<InUse, RequestError> {
        records::images_in_use(&self.shared.host.data, at_least)
            .map_err(|err| RequestError::Host(error_chain::format(&err)))
    }

    /// Asks a manager which of these volumes services refer to.
    ///
    /// # Errors
    /// When no manager responds, or it runs an older release.
    pub(crate) fn query_volumes(
        &self,
        names: BTreeSet<String>,
    ) -> Result<BTreeSet<String>, RequestError> {
        let (reply_tx, reply_rx) = sync_channel(1);
        self.rpc()?.query_volumes(names, reply_tx);
        wait_for_reply(&reply_rx, COMMAND_TIMEOUT_SECS)
    }

    /// Reads this node's address and its managers' addresses from its state files.
    pub(crate) fn node_addresses(&self) -> Result<NodeAddresses, RequestError> {
        let failed = |err: &dyn std::error::Error| RequestError::Host(error_chain::format(err));
        let data = &self.shared.host.data;
        let managers = node_files::read_managers(data).map_err(|err| failed(&err))?;
        let identity = Identity::read(data.path()).map_err(|err| failed(&err))?;
        let advertise = identity.map(|it| it.advertise).unwrap_or_default();
        let mut address = advertise.rsplit_once(':').map_or("", |(host, _)| host).to_owned();
        if address.is_empty() {
            // Without an advertise address, use the source address that managers see.
            let ips = managers.iter().filter_map(|it| it.address.parse::<SocketAddr>().ok());
            let source = address::source_ip_for(ips.map(|it| it.ip()));
            address = source.map(|ip| ip.to_string()).unwrap_or_default();
        }
        Ok(NodeAddresses { address, managers })
    }

    /// The containers, volumes and logs of this node.
    #[must_use]
    pub(crate) fn runtime(&self) -> &Runtime {
        &self.shared.host.runtime
    }

    pub(crate) fn move_progress(&self) -> Vec<(u64, Phase, Progress)> {
        self.send_request(|reply_tx| Request::MoveProgress { reply_tx }).unwrap_or_default()
    }

    pub(crate) fn serve_volume_transfer(&self, socket: &UnixStream) {
        // Without a swarm the connection closes, and the leader retries.
        if let SwarmState::Active { cluster, .. } = self.swarm() {
            super::moves::serve(&self.shared.host, cluster, socket);
        }
    }

    fn is_local(&self, id: NodeId) -> bool {
        matches!(self.swarm(), SwarmState::Active { node, .. } if node == id)
    }

    /// The client for calls to other nodes. Their data does not pass through the event loop.
    pub(crate) fn rpc(&self) -> Result<RpcClient, RequestError> {
        let (state, rpc) = self.shared.swarm.read().unwrap_or_else(PoisonError::into_inner).clone();
        rpc.ok_or(match state {
            SwarmState::Inactive => RequestError::NoSwarm,
            SwarmState::Locked => RequestError::Locked,
            SwarmState::Active { .. } => RequestError::Stopping,
        })
    }

    pub(super) fn send_request<T>(
        &self,
        request: impl FnOnce(Responder<T>) -> Request,
    ) -> Result<T, RequestError> {
        self.send_request_with_timeout(COMMAND_TIMEOUT_SECS, request)
    }

    pub(super) fn send_request_with_timeout<T>(
        &self,
        secs: u64,
        request: impl FnOnce(Responder<T>) -> Request,
    ) -> Result<T, RequestError> {
        let (reply_tx, reply_rx) = sync_channel(1);
        match self.shared.events.try_send(Event::Request(Box::new(request(reply_tx)))) {
            Ok(()) => wait_for_reply(&reply_rx, secs),
            Err(TrySendError::Full(_)) => {
                Err(RequestError::Refused(CommandError::Busy(BUSY.to_owned())))
            }
            Err(TrySendError::Closed(_)) => Err(RequestError::Stopping),
        }
    }
}

fn wait_for_reply<T>(
    reply_rx: &Receiver<Result<T, RequestError>>,
    secs: u64,
) -> Result<T, RequestError> {
    match reply_rx.recv_timeout(Duration::from_secs(secs)) {
        Ok(result) => result,
        Err(RecvTimeoutError::Timeout) => Err(RequestError::Timeout),
        Err(RecvTimeoutError::Disconnected) => Err(RequestError::Stopping),
    }
}
