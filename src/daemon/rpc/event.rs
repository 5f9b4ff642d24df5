//! What the RPC thread reports to the event loop.

use std::net::{IpAddr, SocketAddr};

use async_channel::Sender;
use skep_base::id::{NodeId, RequestId};
use skep_base::time::{Span, Time};
use skep_host::peers::Outbox;
use skep_logic::command::Command;
use skep_logic::command::Reply;
use skep_logic::dispatcher::io::SessionId;
use skep_logic::mesh::RpcPaths;
use skep_logic::restore::{LocalState, ReturningNode};
use skep_model::node::Role;
use skep_model::protocol::peer::{
    CertificateId, CloseReason, Join, Joined, Refusal, Registration, Renewed, SessionUpdate,
};

use super::server::{QueuePermit, QueuedReport};
use crate::error::Responder;

/// The response channel for a request from another host. Dropping it means that no response is
/// available now.
pub(crate) type PeerResponder<T> = Sender<Result<T, Refusal>>;

/// Answers an event. A caller that has disconnected is not an error.
pub(crate) fn respond<T>(responder: &Sender<T>, response: T) {
    log_unsent!(debug, responder.try_send(response), "a call was cancelled before its response");
}

#[derive(Debug)]
pub(crate) enum RpcEvent {
    /// A Raft message from another manager.
    Raft {
        from: NodeId,
        bytes: Vec<u8>,
    },
    /// The Raft connection to another manager is established.
    Reachable {
        peer: NodeId,
    },
    /// An event in a node's session with this leader.
    Node(SessionId, NodeEvent),
    /// An event in this node's session with the leader, and that session's number.
    Leader(u64, LeaderEvent),
    /// The leader rejected this node's session, or a manager reported that it was removed.
    SessionRefused(Refusal),
    /// Another manager forwarded a command.
    ForwardRequest {
        from: NodeId,
        bytes: Vec<u8>,
        responder: Sender<Vec<u8>>,
    },
    /// The leader's response to a forwarded command, or `None` if it was unreachable.
    ForwardResponse {
        request: RequestId,
        response: Option<Vec<u8>>,
    },
    JoinRequest {
        join: Box<Join>,
        from: SocketAddr,
        responder: PeerResponder<Joined>,
    },
    /// The leader of a restored cluster, in this epoch, requests this node's tasks.
    LocalStateRequest {
        epoch: u64,
        responder: PeerResponder<LocalState>,
    },
    /// This leader has read the tasks of a node that returned after a restore.
    NodeReturned(Box<ReturningNode>),
    /// A node that shuts down asks whether the standbys have its last writes.
    LastRounds {
        node: NodeId,
        token: u64,
        responder: PeerResponder<bool>,
    },
    /// A node joined but failed to start.
    Withdrawn {
        node: NodeId,
    },
    RenewRequest {
        node: NodeId,
        csr: Vec<u8>,
        responder: PeerResponder<Renewed>,
    },
    /// This node's certificate was renewed.
    Renewed {
        role: Role,
    },
    /// A call that is being served reads or changes the store.
    Submit {
        command: Box<Command>,
        reply_tx: Responder<Reply>,
    },
    /// An outgoing call needs a node's `host:port`. The responder is dropped if none is known.
    NodeAddress {
        node: NodeId,
        responder: Sender<String>,
    },
    /// An outgoing call is about to dial a node at `address`. The responder is dropped if no relay
    /// is needed.
    RelayPaths {
        node: NodeId,
        address: String,
        responder: Sender<RpcPaths>,
    },
    /// An unresponsive node's host answered a probe.
    ProbeAnswered {
        node: NodeId,
    },
    /// This host's addresses, routes, devices, volumes or reachability changed.
    HostChanged,
    /// The result of a hostname lookup.
    Resolved {
        addresses: Vec<IpAddr>,
    },
}

/// What a node sends to the leader. Payloads are decoded on the event loop.
#[derive(Debug)]
pub(crate) enum NodeEvent {
    Opened(Box<IncomingSession>),
    /// Only wakes the event loop, which has not taken the session's pings for a whole interval.
    PingsPending {
        _permit: QueuePermit,
    },
    Report(QueuedReport),
    Description(Vec<u8>),
    PingInterval(Span),
    /// The text of a metered worker's load.
    Load(String),
    Closed(CloseReason),
}

/// A node's request to open a session.
#[derive(Debug)]
pub(crate) struct IncomingSession {
    /// The role in the node's certificate.
    pub(crate) role: Role,
    pub(crate) certificate: CertificateId,
    pub(crate) registration: Registration,
    pub(crate) source: SocketAddr,
    /// Dropping it closes the session.
    pub(crate) outbox: Outbox,
}

/// What the leader sends to this node. Payloads are decoded on the event loop.
#[derive(Debug)]
pub(crate) enum LeaderEvent {
    /// Dropping `outbox` closes the session.
    Connected {
        leader: NodeId,
        outbox: Outbox,
    },
    Assignments(Vec<u8>),
    Mesh(Vec<u8>),
    /// The leader acknowledged the heartbeat that was sent at this time.
    HeartbeatAck(Time),
    Update(SessionUpdate),
    Disconnected,
}
