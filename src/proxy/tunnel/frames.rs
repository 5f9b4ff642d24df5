//! The state machine of a tunnel: reads its socket and handles control frames. While a stream is
//! open, the flow (forwarded connection) that owns the stream drives the tunnel instead.
//!
//! After a frame that queues a stream event, the tunnel pauses until the flow has handled that
//! event, because the flow's reaction determines what the next frame means. It then resumes with
//! the rest of its read budget.

use nix::sys::epoll::EpollFlags;
use skep_model::protocol::tunnel::{ControlFrame, RefusalReason};

use super::connection::State;
use super::stream::StreamStatus;
use super::{IDLE_TIMEOUT_US, READS_MAX, Tunnels};
use crate::context::Context;
use crate::poller::FAILED;
use crate::slab::Key;

impl Tunnels {
    /// Handles an event on a tunnel's socket.
    pub(crate) fn on_event(&mut self, cx: &mut Context, key: Key, events: EpollFlags) {
        let Some(tunnel) = self.tunnels.get_mut(key) else { return };
        let hung_up = events.intersects(EpollFlags::EPOLLRDHUP | FAILED);
        tunnel.readable |= hung_up || events.contains(EpollFlags::EPOLLIN);
        tunnel.hung_up |= hung_up;
        if tunnel.undetermined {
            return self.detect_protocol(cx, key);
        }
        if tunnel.state == State::Connecting {
            if events.intersects(FAILED) {
                return self.close_tunnel(cx, key);
            }
            if !events.contains(EpollFlags::EPOLLOUT) {
                return;
            }
            tunnel.state = State::Handshaking;
            tunnel.start_handshake();
        }
        if let Some(peer) = tunnel.node.and_then(|node| self.peers.get_mut(&node))
            && tunnel.state != State::Handshaking
            && events.contains(EpollFlags::EPOLLIN)
        {
            peer.health.on_received(cx.now);
        }
        self.run(cx, key, 0);
    }

    /// The number of tunnels that are queued to run again.
    pub(crate) fn yielded(&self) -> usize {
        self.yielded.len()
    }

    pub(crate) fn run_next_yielded(&mut self, cx: &mut Context) {
        if let Some(key) = self.yielded.pop_front()
            && let Some(tunnel) = self.tunnels.get_mut(key)
        {
            tunnel.yielded = false;
            self.run(cx, key, 0);
        }
    }

    /// Queues a tunnel to run after other events.
    pub(super) fn schedule(&mut self, key: Key) {
        if let Some(tunnel) = self.tunnels.get_mut(key)
            && !std::mem::replace(&mut tunnel.yielded, true)
        {
            self.yielded.push_back(key);
        }
    }

    /// Processes a tunnel's pending input and output. `reads` is the number of reads that already
    /// count against [`READS_MAX`].
    pub(super) fn run(&mut self, cx: &mut Context, key: Key, mut reads: usize) {
        while let Some(tunnel) = self.tunnels.get_mut(key) {
            if !self.events.is_empty() {
                debug_assert!(self.paused.is_none(), "stream events were not drained");
                self.paused = Some((key, reads));
                return;
            }
            if tunnel.state == State::Open {
                if let Some(stream) = tunnel.stream {
                    self.report(stream, StreamStatus::Ready);
                }
                return;
            }
            if !tunnel.failed {
                tunnel.flush();
            }
            if tunnel.state == State::Handshaking {
                if tunnel.tls.is_ready() && tunnel.is_flushed() {
                    self.finish_handshake(cx, key);
                    continue;
                }
            } else {
                if tunnel.state == State::Closing {
                    tunnel.discard_data(&mut self.buffers);
                }
                // Data from a task that sends first can arrive with `OpenOk`, which may be queued
                // behind other frames.
                if tunnel.has_data() && !tunnel.frames.contains(&ControlFrame::OpenOk) {
                    log::debug!("tunnel: received data without a stream");
                    tunnel.failed = true;
                    tunnel.frames.clear();
                }
                if tunnel.state == State::Idle && !tunnel.failed && !tunnel.is_flushed() {
                    // The peer is not reading responses. Stop handling its requests, or the
                    // responses would accumulate without limit.
                    return;
                }
                if let Some(frame) = tunnel.frames.pop_front() {
                    if tunnel.frames.is_empty() {
                        // An open stream may stay idle for long.
                        tunnel.frames.shrink_to_fit();
                    }
                    self.on_frame(cx, key, frame);
                    continue;
                }
                if cx.draining && tunnel.state == State::Idle && tunnel.is_flushed() {
                    return self.close_tunnel(cx, key);
                }
            }
            if tunnel.failed {
                return self.close_tunnel(cx, key);
            }
            if reads == READS_MAX {
                return self.schedule(key);
            }
            reads += 1;
            if !tunnel.read(&mut self.buffers) && !tunnel.failed {
                return;
            }
        }
    }

    /// Handles a control frame on a tunnel without an open stream.
    fn on_frame(&mut self, cx: &mut Context, key: Key, frame: ControlFrame) {
        self.confirm(key);
        let Some(tunnel) = self.tunnels.get_mut(key) else { return };
        let (is_outgoing, stream) = (tunnel.is_outgoing(), tunnel.stream);
        let status = match (tunnel.state, frame) {
            (State::Idle, ControlFrame::Open(open)) if !is_outgoing => {
                return self.on_open_request(cx, key, open);
            }
            (State::Opening, ControlFrame::OpenOk) if is_outgoing => {
                tunnel.state = State::Open;
                if let Some(peer) = tunnel.node.and_then(|node| self.peers.get_mut(&node)) {
                    peer.accepted += 1;
                }
                StreamStatus::Accepted
            }
            (State::Opening, ControlFrame::Refused(reason)) if is_outgoing => {
                (tunnel.local_closed, tunnel.remote_closed) = (true, true);
                match reason {
                    RefusalReason::NoTask | RefusalReason::NotOnNetwork => {
                        StreamStatus::Unavailable
                    }
                    _ => StreamStatus::Refused,
                }
            }
            // The requesting node gave up before the task responded.
            (State::Opening, ControlFrame::Reset) if !is_outgoing => StreamStatus::Aborted,
            // The response to an abandoned OPEN. The peer's RESET follows.
            (State::Closing, ControlFrame::OpenOk) if is_outgoing => return,
            (
                State::Closing,
                ControlFrame::Fin | ControlFrame::Reset | ControlFrame::Refused(_),
            ) => {
                tunnel.remote_closed = true;
                return self.finish_closing(cx, key);
            }
            // A late reset from the previous stream.
            (State::Idle | State::Opening, ControlFrame::Reset) => return,
            (_, ControlFrame::Ping) => {
                tunnel.awaits_ping = false;
                if !is_outgoing && tunnel.is_flushed() {
                    tunnel.send_frame(ControlFrame::Ping, &mut self.buffers);
                }
                return;
            }
            (state, frame) => {
                log::debug!("tunnel: unexpected {frame:?} in state {state:?}");
                tunnel.failed = true;
                return;
            }
        };
        if let Some(stream) = stream {
            self.report(stream, status);
        }
    }

    /// Makes a tunnel idle if the peer has closed the stream too, and otherwise waits for that.
    pub(super) fn finish_closing(&mut self, cx: &Context, key: Key) {
        self.idle_timers.remove(&mut self.tunnels, key);
        let Some(tunnel) = self.tunnels.get_mut(key) else { return };
        if !tunnel.remote_closed {
            self.idle_timers.push(&mut self.tunnels, key, cx.now + IDLE_TIMEOUT_US);
        } else if !tunnel.failed {
            tunnel.discard_data(&mut self.buffers);
            tunnel.state = State::Idle;
            if tunnel.is_outgoing() && !cx.draining {
                self.add_to_pool(cx, key);
            }
        }
        let Some(tunnel) = self.tunnels.get(key) else { return };
        if tunnel.failed || tunnel.readable || !tunnel.frames.is_empty() || cx.draining {
            self.schedule(key);
        }
    }
}
