//! The dispatcher's inputs and outputs.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use skep_base::id::NodeId;
use skep_base::time::{Span, Time};
use skep_model::cluster::Fence;
use skep_model::node::{NodeDescription, Role};
use skep_model::problem::Problem;
use skep_model::protocol::peer::{
    CertificateId, CloseReason, ManagerAddress, Refusal, SessionUpdate,
};

use crate::command::Command;
use crate::manager::{self, Manager};
use crate::restore::ReturningNode;
use crate::trust::TrustRecord;
use crate::worker;
use crate::worker_protocol::Report;

/// Identifies one session. A node's next session has a different number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionId {
    pub node: NodeId,
    pub number: u64,
}

/// The state that the dispatcher reads but does not own.
#[derive(Clone, Copy)]
pub(crate) struct Context<'a> {
    pub manager: &'a Manager,
    /// `None` until the store has the cluster's CA.
    pub trust: Option<&'a TrustRecord>,
    pub managers: &'a [ManagerAddress],
    /// Returns each node's last gossip heartbeat. Called only when needed, because it is costly.
    pub gossip_heartbeats: &'a dyn Fn() -> BTreeMap<NodeId, Time>,
    /// Returns whether this node's network interface has a carrier. Also costly.
    pub has_link: &'a dyn Fn() -> bool,
}

impl_debug!(Context<'_> { .. });

/// An authenticated node's request to open a session.
#[derive(Clone, Debug)]
pub struct SessionRequest {
    pub id: SessionId,
    /// The role in the node's certificate.
    pub role: Role,
    pub certificate: CertificateId,
    /// The connection's source address.
    pub source: SocketAddr,
    /// The advertised `host:port`. The host may be empty.
    pub advertise: String,
    pub description: NodeDescription,
    /// The highest feature level that the node supports.
    pub feature_level: u32,
    /// This is the first session since the node's daemon started.
    pub restarted: bool,
    /// The highest fence that the node has accepted.
    pub fence: Fence,
    /// Identifies the start of the node's daemon.
    pub instance: u64,
}

/// An input to [`super::Dispatcher::step`]. Messages from a replaced session are ignored.
#[derive(Debug)]
pub enum Input {
    /// Answered with [`Output::Accept`] or [`Output::Refuse`].
    Open(Box<SessionRequest>),
    /// A ping arrived at this time. The caller may hold pings back until it next steps the node.
    Heartbeat(SessionId, Time),
    /// A metered worker pings at this interval from now on.
    PingInterval(SessionId, Span),
    Report(SessionId, Report),
    /// The node's description changed.
    Describe(SessionId, Box<NodeDescription>),
    /// The connection closed, or a message could not be queued on it.
    Closed(SessionId, CloseReason),
    /// A node's kernel responded to an [`Output::Probe`].
    ProbeAnswered(NodeId),
    /// The store has applied new entries. Also the first input of a new dispatcher.
    StoreChanged,
    /// These nodes have been missing since a cold start. Their tasks wait for them until this time.
    LateNodes(Vec<NodeId>, Time),
    /// The manager addresses in the context have changed.
    ManagersChanged,
    /// The trust record in the context has changed.
    TrustChanged,
    /// The leader's own address. It has no session that would report it.
    LocalAddress(super::LocalAddress),
    /// An [`Output::UpdateAddress`] has been committed or has failed.
    AddressUpdated(SessionId),
    /// Runs the timers. Send it after every batch of inputs and at the deadline.
    Tick,
}

/// An effect for the caller to perform, in order.
#[derive(Debug)]
pub enum Output {
    /// Keep this connection as the node's session, and close its previous one.
    Accept(SessionId),
    /// Send the refusal and close the connection.
    Refuse(SessionId, Refusal),
    /// Raise a warning: the leader has refused a second machine with this node's identity.
    CloneRefused(NodeId, Problem),
    Send(SessionId, SessionUpdate),
    /// Close the node's session.
    Close(NodeId),
    /// An input for the leader's manager.
    Manager(manager::io::Input),
    /// An input for the leader's own worker.
    Worker(worker::io::Input),
    /// Propose the command, and report its end with [`Input::AddressUpdated`].
    UpdateAddress(SessionId, Command),
    /// Check whether the kernel at this address still responds.
    Probe(NodeId, String),
    /// Connect to these nodes, so that they learn the leader's address and open a session.
    Announce(Vec<String>),
    /// Read this node's tasks, and pass them to the manager as `NodeReturned`.
    FetchLocalState(Box<ReturningNode>),
    /// Send the epoch to a node that may lead another one. The manager with the older epoch retires.
    CompareEpochs(ManagerAddress),
    /// A node was removed from the store.
    NodeRemoved,
}
