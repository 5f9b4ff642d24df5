//! The interface through which flows use tunnels. A flow is the proxy's state for one forwarded
//! connection. A stream is that connection's traffic inside a tunnel.
//!
//! A flow holds only a stream's key, which stays valid until the flow calls
//! [`Tunnels::close_stream`], even if the stream is still waiting for a tunnel or has lost it.
//! [`Tunnels`] never calls the flows. It queues events, which [`Tunnels::next_event`] returns.

use std::net::SocketAddr;
use std::os::fd::BorrowedFd;

use skep_base::id::NodeId;
use skep_model::protocol::tunnel::{ControlFrame, Open, RefusalReason};

use super::connection::{State, Tunnel};
use super::pool::QueuedRequest;
use super::{READS_MAX, Tunnels, fairness};
use crate::context::Context;
use crate::net::pump::{Pump, Step};
use crate::routing::{Picked, Target};
use crate::slab::Key;

/// The capacity that the event queue shrinks to when it is empty. The queue can grow large, because
/// the loss of a node queues an event per stream.
const RETAINED_EVENTS_MAX: usize = 64;

#[derive(Debug)]
pub(super) struct Stream {
    /// The key of the flow. An incoming stream has none until [`Tunnels::set_owner`].
    pub(super) owner: Option<Key>,
    /// `None` while the stream waits for a tunnel, and after its tunnel has closed.
    pub(super) tunnel: Option<Key>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum StreamEvent {
    /// Another node requests a stream. The receiver must accept or close it.
    Incoming(IncomingStream),
    Status(StreamStatus),
}

/// An authorized request for a stream to a local task.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IncomingStream {
    pub(crate) target: Target,
    /// The load balancer already counts the connection to this backend.
    pub(crate) backend: Picked,
    pub(crate) datagrams: bool,
}

/// What happened to a stream. The owner must close it on any status but `Accepted` and `Ready`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamStatus {
    /// The remote task has accepted.
    Accepted,
    /// The open stream may be readable or writable.
    Ready,
    /// The remote task or its node has refused.
    Refused,
    /// The node is unreachable, or its routes differ from this node's. A later attempt may succeed:
    /// the node's proxy may be handing over to a new process, or one side may be about to receive
    /// new routes.
    Unavailable,
    /// The tunnel closed before the response, so the request may be repeated.
    Interrupted,
    /// The tunnel closed, or the requesting node gave up.
    Aborted,
}

impl Tunnels {
    /// Requests a stream to a task on `node` for the flow `owner`. An event reports the result;
    /// without an owner, poll [`Self::open_result`]. Returns `None` without an address for the
    /// node or without credentials.
    ///
    /// `client_address` may cost a system call, so it is only called when the node is busy enough
    /// for fairness to matter.
    pub(crate) fn open_stream(
        &mut self,
        cx: &Context,
        owner: Option<Key>,
        node: NodeId,
        open: Open,
        client_address: impl FnOnce() -> Option<SocketAddr>,
    ) -> Option<Key> {
        let peer = self.peers.get_mut(&node)?;
        if peer.address.is_none() || self.credentials.is_none() {
            return None;
        }
        let client = (peer.busy >= fairness::COUNT_THRESHOLD).then(client_address).flatten();
        let client = client.map(|client| client.ip().to_canonical());
        for queue in [&mut peer.queue, &mut peer.deferred] {
            if queue.len() > cx.admission.flows() {
                // Prune closed streams, which would pile up while the node is unresponsive.
                queue.retain(|request| self.streams.get(request.stream).is_some());
            }
        }
        let stream = self.streams.insert(Stream { owner, tunnel: None });
        peer.queue.push_back(QueuedRequest { stream, open, client });
        self.retire_stalled(cx, node);
        self.assign_tunnels(cx, node);
        self.fill_pool(cx, node);
        Some(stream)
    }

    /// The next stream with an event. The caller must handle each event before it asks for the
    /// next, and must repeat until there is none, because this also resumes a paused tunnel.
    pub(crate) fn next_event(&mut self, cx: &mut Context) -> Option<(Key, StreamEvent)> {
        if self.events.is_empty() {
            self.events.shrink_to(RETAINED_EVENTS_MAX);
            let (key, reads) = self.paused.take()?;
            self.run(cx, key, reads);
        }
        self.events.pop_front()
    }

    pub(super) fn report(&mut self, stream: Key, status: StreamStatus) {
        self.events.push_back((stream, StreamEvent::Status(status)));
    }

    /// The key of the stream's flow; `None` if the stream was closed.
    pub(crate) fn owner(&self, stream: Key) -> Option<Key> {
        self.streams.get(stream)?.owner
    }

    pub(crate) fn set_owner(&mut self, stream: Key, owner: Key) {
        if let Some(stream) = self.streams.get_mut(stream) {
            stream.owner = Some(owner);
        }
    }

    pub(crate) fn has_tunnel(&self, stream: Key) -> bool {
        self.tunnel_key(stream).is_some()
    }

    /// Whether the remote task has accepted the stream; `None` until its node has responded.
    pub(crate) fn open_result(&self, stream: Key) -> Option<bool> {
        let tunnel = self.tunnels.get(self.tunnel_key(stream)?)?;
        let is_accepted = tunnel.state == State::Open;
        (is_accepted || tunnel.remote_closed).then_some(is_accepted)
    }

    pub(super) fn tunnel_key(&self, stream: Key) -> Option<Key> {
        self.streams.get(stream)?.tunnel
    }

    /// The address of an incoming stream's client and the address that it dialled, if the
    /// requesting node sent them.
    pub(crate) fn original_addresses(
        &self,
        stream: Key,
    ) -> (Option<SocketAddr>, Option<SocketAddr>) {
        let tunnel = self.tunnel_key(stream).and_then(|key| self.tunnels.get(key));
        tunnel.map_or((None, None), |tunnel| (tunnel.client, tunnel.destination))
    }

    /// Confirms an incoming stream after the local task has accepted.
    pub(crate) fn accept_stream(&mut self, stream: Key) {
        if let Some(tunnel) = self.tunnel_key(stream).and_then(|key| self.tunnels.get_mut(key)) {
            tunnel.state = State::Open;
            tunnel.send_frame(ControlFrame::OpenOk, &mut self.buffers);
        }
    }

    /// Forwards data from a local socket into the stream. Returns `None` if it has no tunnel.
    pub(crate) fn send_from(
        &mut self,
        stream: Key,
        pump: &mut Pump,
        source: BorrowedFd<'_>,
    ) -> Option<Step> {
        let tunnel = self.tunnels.get_mut(self.tunnel_key(stream)?)?;
        Some(tunnel.send_from(pump, &mut self.buffers, source))
    }

    /// Forwards data from the stream into a local socket. Returns `None` if it has no tunnel.
    pub(crate) fn receive_into(
        &mut self,
        stream: Key,
        pump: &mut Pump,
        sink: BorrowedFd<'_>,
    ) -> Option<Step> {
        let tunnel = self.tunnels.get_mut(self.tunnel_key(stream)?)?;
        Some(tunnel.receive_into(pump, &mut self.buffers, sink))
    }

    /// Half-closes the stream, unless this side has already done so.
    pub(crate) fn send_fin(&mut self, stream: Key) {
        if let Some(tunnel) = self.tunnel_key(stream).and_then(|key| self.tunnels.get_mut(key))
            && !std::mem::replace(&mut tunnel.local_closed, true)
        {
            tunnel.send_frame(ControlFrame::Fin, &mut self.buffers);
        }
    }

    /// Reads a stream whose FIN was already received. Only a reset or the tunnel's EOF can follow,
    /// so any input means that the stream has failed.
    pub(crate) fn has_failed_after_fin(&mut self, stream: Key) -> bool {
        let Some(key) = self.tunnel_key(stream) else { return false };
        let Some(tunnel) = self.tunnels.get_mut(key) else { return false };
        let has_input = |tunnel: &Tunnel| !tunnel.frames.is_empty() || tunnel.has_data();
        for _ in 0..READS_MAX {
            if has_input(tunnel) || !tunnel.read(&mut self.buffers) {
                break;
            }
        }
        let failed = tunnel.failed || has_input(tunnel);
        if !failed && tunnel.readable {
            self.schedule(key);
        }
        failed
    }

    /// Closes a stream. This cancels a queued request, refuses an incoming stream that was not
    /// accepted, and resets an unfinished one.
    pub(crate) fn close_stream(&mut self, cx: &Context, stream: Key) {
        let Some(key) = self.streams.remove(stream).and_then(|stream| stream.tunnel) else {
            return;
        };
        let Some(tunnel) = self.tunnels.get_mut(key) else { return };
        tunnel.stream = None;
        if tunnel.is_outgoing() {
            if let Some(peer) = tunnel.node.and_then(|node| self.peers.get_mut(&node)) {
                peer.busy -= 1;
                peer.shares.remove(tunnel.counted_client.take());
            }
        } else if tunnel.state == State::Opening {
            tunnel.send_frame(
                ControlFrame::Refused(RefusalReason::TaskUnreachable),
                &mut self.buffers,
            );
            (tunnel.local_closed, tunnel.remote_closed) = (true, true);
        }
        if !(tunnel.local_closed && tunnel.remote_closed) {
            tunnel.send_frame(ControlFrame::Reset, &mut self.buffers);
            tunnel.local_closed = true;
        }
        tunnel.state = State::Closing;
        self.finish_closing(cx, key);
    }
}
