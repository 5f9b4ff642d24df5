//! Forwards the data of an open flow, and closes flows.
//!
//! Half-close and reset propagate both ways and in order: if one side fails, the other receives the
//! remaining data before its reset. A full buffer on one side stops reads on the other. There is no
//! idle timeout; keepalive detects dead peers.
//!
//! A receiver must never take a cut transfer for a complete one, even if the proxy is killed. Each
//! socket of a flow therefore has a zero linger time until all data for its peer is queued. This
//! costs two system calls for each socket.

use std::os::fd::{AsFd, AsRawFd};

use nix::errno::Errno;
use nix::sys::socket::{Shutdown, shutdown};

use super::Tcp;
use super::flow::{Flow, Phase, Side, interest};
use crate::context::Context;
use crate::net::pump::{BufferPool, Step};
use crate::net::socket;
use crate::poller::Tag;
use crate::slab::Key;
use crate::tunnel::Tunnels;

/// Interval and maximum number of polls for whether the surviving side of a failed flow has
/// received the remaining data.
const RESET_POLL_INTERVAL_US: u64 = 20_000;
const RESET_POLLS_MAX: u8 = 50;

impl Tcp {
    /// Forwards data from `from` (or from both sides) until it would block.
    pub(super) fn forward(
        &mut self,
        cx: &mut Context,
        tunnels: &mut Tunnels,
        key: Key,
        from: Option<Side>,
    ) {
        match self.flows.get(key).map(|flow| flow.phase) {
            Some(Phase::Open) => {}
            Some(Phase::Resetting(failed)) => {
                self.drain_failed(cx, tunnels, key, failed);
                return;
            }
            // The task has accepted, but the client's SYN is still held.
            Some(Phase::Dialing) | None => return,
        }
        for side in [Side::Client, Side::Server] {
            if from.is_none_or(|only| only == side) && !self.forward_from(cx, tunnels, key, side) {
                return;
            }
        }
        self.poll_client_if_blocked(cx, tunnels, key);
    }

    /// Handles a readable or writable tunnel stream.
    pub(super) fn on_stream_ready(
        &mut self,
        cx: &mut Context,
        tunnels: &mut Tunnels,
        key: Key,
        stream: Key,
    ) {
        self.forward(cx, tunnels, key, None);
        let Some(flow) = self.flows.get_mut(key) else { return };
        let side = if flow.client.is_some() { Side::Server } else { Side::Client };
        if flow.phase == Phase::Open
            && flow.pump(side).eof_sent
            && tunnels.has_failed_after_fin(stream)
        {
            self.fail(cx, tunnels, key, side);
        }
    }

    /// Runs one direction. Returns false if the flow has closed.
    fn forward_from(
        &mut self,
        cx: &mut Context,
        tunnels: &mut Tunnels,
        key: Key,
        from: Side,
    ) -> bool {
        let Some(flow) = self.flows.get_mut(key) else { return false };
        if flow.pump(from).eof_sent {
            // This side has reached EOF, so no read will report its failure.
            return !flow.pump(from).dead || self.fail(cx, tunnels, key, from);
        }
        match transfer(flow, &mut self.buffers, tunnels, from) {
            None | Some(Step::Wait) => true,
            Some(Step::Yield) => {
                if !std::mem::replace(&mut flow.yielded, true) {
                    self.yielded.push_back(key);
                }
                true
            }
            // Datagram flows have no half-close and nothing to flush.
            Some(_) if flow.udp_client.is_some() => {
                self.abort(cx, tunnels, key);
                false
            }
            Some(Step::Eof) => {
                flow.pump(from).eof_sent = true;
                let finished = flow.pump(from.other()).eof_sent;
                if flow.pump(from).dead && !finished {
                    return self.fail(cx, tunnels, key, from);
                }
                if let Some(sink) = flow.socket(from.other()) {
                    socket::flush_on_close(sink.as_fd());
                }
                // A finished flow's socket is about to be closed, but a stream needs an explicit
                // FIN.
                if !finished || flow.socket(from.other()).is_none() {
                    half_close(flow, tunnels, from.other());
                }
                if finished {
                    self.remove(cx, tunnels, key);
                }
                !finished
            }
            Some(Step::SourceFailed) => self.fail(cx, tunnels, key, from),
            Some(Step::SinkFailed) => self.fail(cx, tunnels, key, from.other()),
        }
    }

    /// Registers the client socket for `EPOLLOUT` the first time that it fills up.
    fn poll_client_if_blocked(&mut self, cx: &mut Context, tunnels: &mut Tunnels, key: Key) {
        let Some(flow) = self.flows.get_mut(key) else { return };
        if !flow.to_client.blocked || flow.polls_writable || flow.phase == Phase::Dialing {
            return;
        }
        flow.polls_writable = true;
        let Some(client) = &flow.client else { return };
        match cx.poller.modify(client, interest(true), Tag::Client(key)) {
            // `ENOENT`: the flow is just opening, and the socket is about to be added.
            Ok(()) | Err(Errno::ENOENT) => {}
            Err(_) => self.abort(cx, tunnels, key),
        }
    }

    /// Handles a failed side: the other gets the remaining data, then a reset. Returns false if the
    /// flow has closed.
    fn fail(&mut self, cx: &mut Context, tunnels: &mut Tunnels, key: Key, failed: Side) -> bool {
        let Some(flow) = self.flows.get_mut(key) else { return false };
        match flow.phase {
            Phase::Open => {
                flow.phase = Phase::Resetting(failed);
                let pump = flow.pump(failed);
                (pump.readable, pump.hung_up, pump.dead) = (true, true, true);
                self.keepalive_timers.remove(&mut self.flows, key);
                self.drain_failed(cx, tunnels, key, failed)
            }
            Phase::Resetting(side) if side == failed => true,
            Phase::Resetting(_) | Phase::Dialing => {
                self.abort(cx, tunnels, key);
                false
            }
        }
    }

    /// Forwards the failed side's remaining data. Returns false if the flow has closed.
    pub(super) fn drain_failed(
        &mut self,
        cx: &mut Context,
        tunnels: &mut Tunnels,
        key: Key,
        failed: Side,
    ) -> bool {
        let Some(flow) = self.flows.get_mut(key) else { return false };
        let Some(step) = transfer(flow, &mut self.buffers, tunnels, failed) else { return true };
        let finished = match step {
            Step::Wait | Step::Yield => false,
            Step::Eof | Step::SourceFailed => {
                // No more data will come, but buffered data must still be delivered.
                let pump = flow.pump(failed);
                (pump.eof, pump.eof_sent) = (true, !pump.has_pending());
                // A stream already orders the reset after the data.
                pump.eof_sent
                    && flow
                        .socket(failed.other())
                        .is_none_or(|sink| socket::unacknowledged(sink.as_fd()) == 0)
            }
            Step::SinkFailed => true,
        };
        if finished || flow.retries >= RESET_POLLS_MAX {
            self.abort(cx, tunnels, key);
            return false;
        }
        self.reset_timers.remove(&mut self.flows, key);
        self.reset_timers.push(&mut self.flows, key, cx.now + RESET_POLL_INTERVAL_US);
        self.poll_client_if_blocked(cx, tunnels, key);
        true
    }

    /// Removes the flow and resets its sockets.
    pub(super) fn abort(&mut self, cx: &mut Context, tunnels: &mut Tunnels, key: Key) {
        let Some(flow) = self.remove(cx, tunnels, key) else { return };
        [flow.server, flow.client].into_iter().flatten().for_each(socket::reset);
    }

    /// Removes the flow and releases everything that it holds but its sockets.
    fn remove(&mut self, cx: &mut Context, tunnels: &mut Tunnels, key: Key) -> Option<Flow> {
        self.cancel_timer(key);
        let mut flow = self.flows.remove(key)?;
        if let Some(endpoints) = flow.held_syn {
            self.held_syns.cancel(&mut cx.injector, endpoints);
        }
        if let Some(task) = flow.local_task {
            self.quotas.remove(task);
        }
        flow.to_server.release(&mut self.buffers);
        flow.to_client.release(&mut self.buffers);
        if flow.has_tcp_client()
            && let Some(counters) = cx.routes.counters(flow.target)
        {
            counters.active -= 1;
            counters.bytes_in += flow.to_server.bytes;
            counters.bytes_out += flow.to_client.bytes;
        }
        let earlier = flow.earlier_dial.take();
        for slot in flow.slot.into_iter().chain(earlier.as_ref().map(|dial| dial.slot)) {
            cx.routes.release(flow.target, slot);
        }
        for stream in flow.stream.into_iter().chain(earlier.and_then(|dial| dial.stream)) {
            tunnels.close_stream(cx, stream);
        }
        cx.admission.remove_flow();
        Some(flow)
    }
}

/// Moves bytes in one direction: between two sockets, or between a socket and a stream. Returns
/// `None` if one end is missing.
fn transfer(
    flow: &mut Flow,
    buffers: &mut BufferPool,
    tunnels: &mut Tunnels,
    from: Side,
) -> Option<Step> {
    let (pump, source, sink) = match from {
        Side::Client => (&mut flow.to_server, &flow.client, &flow.server),
        Side::Server => (&mut flow.to_client, &flow.server, &flow.client),
    };
    match (source, sink) {
        (Some(source), Some(sink)) => Some(pump.forward(buffers, source.as_fd(), sink.as_fd())),
        (Some(source), None) => tunnels.send_from(flow.stream?, pump, source.as_fd()),
        (None, Some(sink)) => tunnels.receive_into(flow.stream?, pump, sink.as_fd()),
        (None, None) => None,
    }
}

/// Sends EOF to `side`.
fn half_close(flow: &Flow, tunnels: &mut Tunnels, side: Side) {
    match (flow.socket(side), flow.stream) {
        (Some(sink), _) => {
            if let Err(errno) = shutdown(sink.as_raw_fd(), Shutdown::Write) {
                // The socket has failed; an event will report that.
                log::debug!("cannot half-close a connection: {errno}");
            }
        }
        (None, Some(stream)) => tunnels.send_fin(stream),
        (None, None) => {}
    }
}
