//! The state of a UDP session: one client, and the task that serves it.

use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::os::fd::OwnedFd;

use skep_base::id::NodeId;

use super::listener::Origin;
use crate::routing::{BackendSlot, Routes, Target};
use crate::slab::{QueueNode, Queued};

/// A refusal of a new session arrives within this time, which includes the dial.
const REFUSAL_WINDOW_US: u64 = 10_000_000;

/// Idle timeouts for: a one-off request to a remote task (it holds a tunnel, and is usually a DNS
/// query), a one-off request to a local task, and an ongoing exchange.
pub(super) const IDLE_TIMEOUTS_US: [u64; 3] = [5_000_000, 30_000_000, 90_000_000];

/// Responses after which a session counts as an ongoing exchange.
pub(super) const ONGOING_RESPONSES: u8 = 2;

#[derive(Debug)]
pub(super) struct Session {
    pub(super) target: Target,
    pub(super) slot: BackendSlot,
    pub(super) origin: Origin,
    pub(super) transport: Transport,
    pub(super) responses: u8,
    pub(super) opened_at: u64,
    queue_node: QueueNode,
}

/// How a session's datagrams travel.
#[derive(Debug)]
pub(super) enum Transport {
    /// A UDP socket that is connected to a local task.
    Socket(OwnedFd),
    /// The task is on another node. The socket is one end of a pair that feeds the tunnel.
    Outgoing(OwnedFd),
    /// The client and the task are both local tasks.
    Local(Endpoints),
    /// The client is a task on `node`. The socket is one end of a pair that the tunnel feeds.
    Incoming { endpoints: Endpoints, socket: OwnedFd, node: NodeId },
}

/// The addresses of the raw packets that the proxy injects into a local task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Endpoints {
    pub(super) client: SocketAddrV4,
    pub(super) task: SocketAddrV4,
}

impl Queued for Session {
    fn queue_node(&mut self) -> &mut QueueNode {
        &mut self.queue_node
    }
}

impl Session {
    pub(super) const fn new(
        target: Target,
        slot: BackendSlot,
        origin: Origin,
        transport: Transport,
    ) -> Self {
        Self {
            target,
            slot,
            origin,
            transport,
            responses: 0,
            opened_at: 0,
            queue_node: QueueNode::new(),
        }
    }

    /// Whether the end of its tunnel stream means that the remote task refused. A sender that gets
    /// no responses, as for syslog, also loses its stream later, to an eviction or an upgrade.
    pub(super) const fn may_be_refused(&self, now: u64) -> bool {
        self.responses == 0 && now.saturating_sub(self.opened_at) < REFUSAL_WINDOW_US
    }

    /// The session's index into [`IDLE_TIMEOUTS_US`].
    pub(super) const fn timeout_class(&self) -> usize {
        match self.transport {
            _ if self.responses >= ONGOING_RESPONSES => 2,
            // The client's node decides when the session is idle.
            Transport::Incoming { .. } => 2,
            Transport::Outgoing(_) => 0,
            Transport::Socket(_) | Transport::Local(_) => 1,
        }
    }

    pub(super) const fn socket(&self) -> Option<&OwnedFd> {
        match &self.transport {
            Transport::Socket(socket)
            | Transport::Outgoing(socket)
            | Transport::Incoming { socket, .. } => Some(socket),
            Transport::Local(_) => None,
        }
    }

    /// The endpoints, if the task receives raw packets.
    pub(super) const fn injected_endpoints(&self) -> Option<Endpoints> {
        match self.transport {
            Transport::Local(endpoints) | Transport::Incoming { endpoints, .. } => Some(endpoints),
            Transport::Socket(_) | Transport::Outgoing(_) => None,
        }
    }

    /// The client's address and the address that it sent to, if the client is a local task.
    pub(super) const fn redirected_endpoints(&self) -> Option<(SocketAddrV4, SocketAddrV4)> {
        match (&self.transport, self.origin.client, self.origin.local, self.target) {
            (Transport::Incoming { .. }, ..) => None,
            (_, SocketAddr::V4(client), IpAddr::V4(address), Target::Address { port, .. }) => {
                Some((client, SocketAddrV4::new(address, port)))
            }
            _ => None,
        }
    }

    /// Whether an address in the session's raw packets has left the routes or moved to another
    /// node.
    pub(super) fn is_stale(&self, routes: &Routes) -> bool {
        let (endpoints, client_node) = match self.transport {
            Transport::Local(endpoints) => (endpoints, None),
            Transport::Incoming { endpoints, node, .. } => (endpoints, Some(node)),
            Transport::Socket(_) | Transport::Outgoing(_) => return false,
        };
        let Target::Address { network, .. } = self.target else { return false };
        let node_of = |at: SocketAddrV4| Some(routes.task_at(network, *at.ip(), at.port())?.node);
        node_of(endpoints.task) != Some(None) || node_of(endpoints.client) != Some(client_node)
    }
}
