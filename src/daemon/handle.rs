//! Connects the API's threads to the event loop. `engine` implements their operations on it.
//!
//! Requests block the calling API thread, of which there is a bounded number, until the event loop
//! responds or a timeout expires. The channel to the event loop is bounded; a request fails as busy
//! when it is full.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use async_channel::{Sender, TrySendError};
use skep_base::id::{ClusterId, NodeId};
use skep_base::sync::{Mutex, RwLock};
use skep_host::data::DataStore;
use skep_host::runtime::Runtime;
use skep_logic::command::CommandError;
use skep_logic::node::{BUSY, COMMAND_TIMEOUT_SECS, LEADERLESS_TIMEOUT};
use skep_logic::worker::io::RefusedPort;
use skep_model::problem::Problem;

use super::error::{RequestError, Responder};
use super::event::Event;
use super::executor::ExecutorEvent;
use super::host::Host;
use super::requests::Request;
use super::rpc::RpcClient;

/// How long a clone is reported after its last attempt. It tries at least every 10 s.
const CLONE_REPORT_TIME: Duration = Duration::from_secs(25);

/// The API's handle to the daemon. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Handle {
    pub(super) shared: Arc<Shared>,
}

/// State shared between the event loop and the API threads.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) events: Sender<Event>,
    pub(super) host: Arc<Host>,
    /// The swarm state, and the client for calls to other nodes if there is one.
    pub(super) swarm: RwLock<(SwarmState, Option<RpcClient>)>,
    /// Published ports that this node cannot bind.
    pub(super) refused_ports: RwLock<Vec<RefusedPort>>,
    /// Why the leader rejects this node's session.
    pub(super) session_rejection: RwLock<Option<String>>,
    /// The nodes of which this leader has refused a clone, and when it last did.
    clones: Mutex<BTreeMap<NodeId, (Instant, Problem)>>,
    pub(super) site: Mutex<SiteReport>,
    /// Since when this node's manager has known no leader.
    leaderless_since: RwLock<Option<Instant>>,
}

/// What the site file has led to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum SiteReport {
    #[default]
    NoFile,
    /// The machine cannot use the file, or waits for something.
    Problem(Problem),
    /// The machine has been in a cluster since the daemon started.
    Settled,
}

impl Shared {
    pub(crate) fn new(host: Arc<Host>, events: Sender<Event>) -> Self {
        Self {
            events,
            host,
            swarm: RwLock::new((SwarmState::Inactive, None)),
            refused_ports: RwLock::default(),
            session_rejection: RwLock::default(),
            clones: Mutex::default(),
            site: Mutex::default(),
            leaderless_since: RwLock::default(),
        }
    }

    /// Publishes the node's swarm state to the API.
    pub(crate) fn publish(&self, state: SwarmState, rpc: Option<RpcClient>) {
        self.set_leaderless(false);
        if state == SwarmState::Inactive {
            self.set_session_rejection(None);
            self.host.outage.end();
        }
        *self.swarm.write() = (state, rpc);
    }

    /// Refuses further logs, exec and other calls to nodes, because the event loop has exited.
    pub(crate) fn stop_calls(&self) {
        self.swarm.write().1 = None;
    }

    /// Records whether this node's manager is without a leader.
    pub(crate) fn set_leaderless(&self, leaderless: bool) {
        let mut since = self.leaderless_since.write();
        *since = leaderless.then(|| since.unwrap_or_else(Instant::now));
    }

    /// How long this node's manager has known no leader. Zero on a worker.
    pub(crate) fn leaderless_for(&self) -> Duration {
        self.leaderless_since.read().map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Records the ports that the proxy rejected in its latest routing table.
    pub(crate) fn observe(&self, event: &ExecutorEvent) {
        if let ExecutorEvent::RoutesApplied { refused, .. } = event {
            self.refused_ports.write().clone_from(refused);
        }
    }

    pub(crate) fn record_clone(&self, node: NodeId, problem: Problem) {
        self.clones.lock().insert(node, (Instant::now(), problem));
    }

    /// The clones that still try to open a session.
    pub(super) fn clones(&self) -> Vec<Problem> {
        let mut clones = self.clones.lock();
        clones.retain(|_, (at, _)| at.elapsed() < CLONE_REPORT_TIME);
        clones.values().map(|(_, problem)| problem.clone()).collect()
    }

    /// Why this machine is not in the cluster of its site, or cannot answer for it.
    pub(super) fn site_problem(&self) -> Option<Problem> {
        let has_left = self.swarm.read().0 == SwarmState::Inactive;
        match &*self.site.lock() {
            SiteReport::Problem(problem) => Some(problem.clone()),
            SiteReport::Settled if has_left => Some(
                Problem::new("this machine has left its site until the daemon starts again")
                    .advise("remove the site file to keep it out"),
            ),
            SiteReport::NoFile | SiteReport::Settled => None,
        }
    }

    /// Records or clears the reason why the session was rejected.
    pub(crate) fn set_session_rejection(&self, refusal: Option<String>) {
        *self.session_rejection.write() = refusal;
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

impl Handle {
    pub(crate) const fn new(shared: Arc<Shared>) -> Self {
        Self { shared }
    }

    /// Whether this node is a manager that has had no leader for longer than an election takes.
    #[must_use]
    pub(super) fn lacks_quorum(&self) -> bool {
        self.shared.leaderless_for() >= LEADERLESS_TIMEOUT.as_std()
    }

    /// The volumes, bind sources and standby copies of this node.
    #[must_use]
    pub(super) fn data_store(&self) -> &DataStore {
        &self.shared.host.data_store
    }

    /// The containers and logs of this node.
    #[must_use]
    pub(super) fn runtime(&self) -> &Runtime {
        &self.shared.host.runtime
    }

    /// The client for calls to other nodes. Their data does not pass through the event loop.
    pub(super) fn rpc(&self) -> Result<RpcClient, RequestError> {
        let (state, rpc) = self.shared.swarm.read().clone();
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
                Err(RequestError::Refused(CommandError::Busy(BUSY.into())))
            }
            Err(TrySendError::Closed(_)) => Err(RequestError::Stopping),
        }
    }
}

pub(super) fn wait_for_reply<T>(
    reply_rx: &Receiver<Result<T, RequestError>>,
    secs: u64,
) -> Result<T, RequestError> {
    match reply_rx.recv_timeout(Duration::from_secs(secs)) {
        Ok(result) => result,
        Err(RecvTimeoutError::Timeout) => Err(RequestError::Timeout),
        Err(RecvTimeoutError::Disconnected) => Err(RequestError::Stopping),
    }
}
