//! The state of a flow: one connection from a client to a task.

use std::net::{Ipv4Addr, SocketAddr};
use std::num::NonZeroU32;
use std::os::fd::{AsFd, OwnedFd};

use nix::sys::epoll::EpollFlags;

use super::held_syns::Endpoints;
use crate::net::pump::Pump;
use crate::net::socket;
use crate::routing::{BackendSlot, Routes, Target};
use crate::slab::{Key, QueueNode, Queued};

/// One connection from a client to a task.
#[derive(Debug)]
pub(super) struct Flow {
    pub(super) target: Target,
    /// The backend for which the load balancer counts this connection.
    pub(super) slot: Option<BackendSlot>,
    pub(super) phase: Phase,
    /// `None` if the client is behind `stream`. A placeholder while the client's SYN is held.
    pub(super) client: Option<OwnedFd>,
    /// The client's address if it is a local task, whose quota this flow counts against.
    pub(super) local_task: Option<Ipv4Addr>,
    pub(super) held_syn: Option<Endpoints>,
    /// `None` if no task is dialled or the task is behind `stream`.
    pub(super) server: Option<OwnedFd>,
    /// The tunnel stream that replaces the missing socket.
    pub(super) stream: Option<Key>,
    /// A stalled dial that may still succeed while the next task is dialled.
    pub(super) earlier_dial: Option<Box<Dial>>,
    /// The UDP client, if the flow carries datagrams. `client` is then one end of a socket pair.
    pub(super) udp_client: Option<Box<SocketAddr>>,
    pub(super) to_server: Pump,
    pub(super) to_client: Pump,
    /// The backends that were already dialled.
    pub(super) tried: Vec<BackendSlot>,
    /// No other task is left to try, so the longer dial timeout applies.
    pub(super) last_candidate: bool,
    /// The client socket is registered for `EPOLLOUT`. Most never fill up and do not need it.
    pub(super) polls_writable: bool,
    /// The flow has yielded and is queued to run again.
    pub(super) yielded: bool,
    /// Dial retries while dialling, and polls for delivery while resetting.
    pub(super) retries: u8,
    /// The routes may be stale, so dialling the same tasks again later may succeed.
    pub(super) stale_routes: bool,
    /// When the client began to wait for the end of a rollout, in `Context::now` seconds.
    pub(super) held_since: Option<NonZeroU32>,
    queue_node: QueueNode,
}

/// A dial in progress, over a socket or a tunnel stream.
#[derive(Debug)]
pub(super) struct Dial {
    pub(super) slot: BackendSlot,
    pub(super) server: Option<OwnedFd>,
    pub(super) stream: Option<Key>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// Nothing is read from the client yet, so that failover is possible.
    Dialing,
    Open,
    /// This side has failed, and the other still has data to receive.
    Resetting(Side),
}

/// One end of a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Client,
    Server,
}

impl Side {
    pub(super) const fn other(self) -> Self {
        match self {
            Self::Client => Self::Server,
            Self::Server => Self::Client,
        }
    }
}

impl Queued for Flow {
    fn queue_node(&mut self) -> &mut QueueNode {
        &mut self.queue_node
    }
}

impl Flow {
    pub(super) fn new(target: Target, client: Option<OwnedFd>) -> Self {
        Self {
            target,
            slot: None,
            phase: Phase::Dialing,
            client,
            local_task: None,
            held_syn: None,
            server: None,
            stream: None,
            earlier_dial: None,
            udp_client: None,
            to_server: Pump::default(),
            to_client: Pump::default(),
            tried: Vec::new(),
            last_candidate: false,
            polls_writable: false,
            yielded: false,
            retries: 0,
            stale_routes: false,
            held_since: None,
            queue_node: QueueNode::new(),
        }
    }

    /// Whether the client connected to this node over TCP. A published port counts only such flows.
    pub(super) const fn has_tcp_client(&self) -> bool {
        self.client.is_some() && self.udp_client.is_none()
    }

    /// The pump that reads from `side`.
    pub(super) const fn pump(&mut self, side: Side) -> &mut Pump {
        match side {
            Side::Client => &mut self.to_server,
            Side::Server => &mut self.to_client,
        }
    }

    pub(super) const fn socket(&self, side: Side) -> Option<&OwnedFd> {
        match side {
            Side::Client => self.client.as_ref(),
            Side::Server => self.server.as_ref(),
        }
    }

    /// Detaches the current dial, if there is one.
    pub(super) fn take_dial(&mut self) -> Option<Dial> {
        Some(Dial {
            slot: self.slot.take()?,
            server: self.server.take(),
            stream: self.stream.take(),
        })
    }

    pub(super) fn set_dial(&mut self, dial: Dial) {
        (self.slot, self.server, self.stream) = (Some(dial.slot), dial.server, dial.stream);
    }

    /// The client's address, even while its SYN is held. `None` for a TCP client on another node.
    pub(super) fn client_address(&self) -> Option<SocketAddr> {
        match (&self.udp_client, self.held_syn) {
            (Some(client), _) => Some(**client),
            (None, Some((from, _))) => Some(from.into()),
            (None, None) => socket::peer_addr(self.client.as_ref()?.as_fd()),
        }
    }

    /// The address that the client dialled. `None` for a client on another node.
    pub(super) fn destination(&self, routes: &Routes) -> Option<SocketAddr> {
        let mut destination = socket::local_addr(self.client.as_ref()?.as_fd())?;
        if let Target::Port(key) = self.target
            && let Some(port) = routes.ports.get(key)
        {
            destination.set_port(port.address.port);
        }
        Some(destination)
    }
}

/// The epoll flags for a flow's socket.
pub(super) fn interest(writable: bool) -> EpollFlags {
    let flags =
        EpollFlags::EPOLLIN | EpollFlags::EPOLLPRI | EpollFlags::EPOLLRDHUP | EpollFlags::EPOLLET;
    if writable { flags | EpollFlags::EPOLLOUT } else { flags }
}
