//! TCP proxying. A flow is one connection from a client to a task.
//!
//! | Module | Step in the life of a flow |
//! |---|---|
//! | [`accept`] | admits a client and creates its flow |
//! | [`dial`] | connects to a task, and fails over to others |
//! | [`forward`] | moves the data and closes the flow |
//! | [`replaced`] | resets the flow if its task is unreachable and a replacement serves |
//!
//! [`unanswered`] makes a published port refuse clients while no task answers.
//!
//! If the client or the task is on another node, a tunnel stream replaces its socket. [`Tunnels`]
//! reports on its streams with events, which [`Tcp::handle_stream_events`] applies to the flows.
//! The datagrams of a UDP session with a remote task or client also travel as a flow.

mod accept;
mod dial;
mod flow;
mod forward;
mod held_syns;
mod probe;
mod proxy_protocol;
mod quota;
mod replaced;
#[cfg(test)]
mod tests;
mod unanswered;

use std::collections::BTreeMap;
use std::collections::VecDeque;
use std::net::SocketAddrV4;
use std::os::fd::{AsFd, OwnedFd};

use nix::sys::epoll::EpollFlags;

pub(super) use self::flow::Side;
use self::flow::{Flow, Phase};
use self::held_syns::HeldSyns;
use self::quota::TaskQuotas;
use self::replaced::Probes;
use self::unanswered::PortProbes;
use crate::context::Context;
use crate::net::liveness::Keepalive;
use crate::net::pump::BufferPool;
use crate::poller::FAILED;
use crate::routing::Target;
use crate::slab::{Key, Slab, TimerQueue};
use crate::tunnel::{StreamEvent, StreamStatus, Tunnels};

/// All flows and their timers. A flow is in at most one timer queue.
#[derive(Debug, Default)]
pub(super) struct Tcp {
    flows: Slab<Flow>,
    /// Dialling flows that try another task at their deadline.
    hedge_timers: TimerQueue,
    /// Flows that dial their last candidate, or wait for the client of a released SYN.
    dial_timers: TimerQueue,
    /// Open flows whose server socket has no keepalive yet.
    keepalive_timers: TimerQueue,
    /// Failed flows that still deliver their remaining data.
    reset_timers: TimerQueue,
    /// Flows that yielded to other events with work remaining.
    yielded: VecDeque<Key>,
    buffers: BufferPool,
    held_syns: HeldSyns,
    quotas: TaskQuotas,
    probes: Probes,
    port_probes: PortProbes,
    /// At most one entry per flow. The engine takes them in each iteration.
    incoming_datagrams: Vec<IncomingDatagrams>,
}

/// The datagrams from a task on another node to a local task, for which a UDP session is needed.
#[derive(Debug)]
pub(super) struct IncomingDatagrams {
    /// One end of a socket pair. The flow has the other.
    pub(super) socket: OwnedFd,
    /// The address of the local task.
    pub(super) target: Target,
    pub(super) client: SocketAddrV4,
}

impl Tcp {
    pub(super) fn take_incoming_datagrams(&mut self) -> Vec<IncomingDatagrams> {
        std::mem::take(&mut self.incoming_datagrams)
    }

    /// Handles an event on one of a flow's sockets.
    pub(super) fn on_event(
        &mut self,
        cx: &mut Context,
        tunnels: &mut Tunnels,
        key: Key,
        side: Side,
        events: EpollFlags,
    ) {
        let Some(flow) = self.flows.get_mut(key) else { return };
        let (from, into) = match side {
            Side::Client => (&mut flow.to_server, &mut flow.to_client),
            Side::Server => (&mut flow.to_client, &mut flow.to_server),
        };
        if events.intersects(EpollFlags::EPOLLRDHUP | FAILED) {
            (from.readable, from.hung_up) = (true, true);
        }
        from.readable |= events.contains(EpollFlags::EPOLLIN);
        from.urgent |= events.contains(EpollFlags::EPOLLPRI);
        if flow.phase == Phase::Dialing {
            // A failure is not recorded: the next event may come from another task's socket.
            return self.on_dial_event(cx, tunnels, key, events);
        }
        from.dead |= events.intersects(FAILED);
        let readable = from.readable && !from.blocked;
        let unblocked = into.blocked && events.intersects(EpollFlags::EPOLLOUT | FAILED);
        match (readable, unblocked) {
            (true, false) => self.forward(cx, tunnels, key, Some(side)),
            (false, true) => self.forward(cx, tunnels, key, Some(side.other())),
            (true, true) => self.forward(cx, tunnels, key, None),
            (false, false) => {}
        }
    }

    /// Applies the queued events of tunnel streams to their flows, until none is left.
    pub(super) fn handle_stream_events(&mut self, cx: &mut Context, tunnels: &mut Tunnels) {
        while let Some((stream, event)) = tunnels.next_event(cx) {
            match event {
                StreamEvent::Incoming(request) => self.start_incoming(cx, tunnels, stream, request),
                StreamEvent::Status(status) => self.on_stream_status(cx, tunnels, stream, status),
            }
        }
    }

    fn on_stream_status(
        &mut self,
        cx: &mut Context,
        tunnels: &mut Tunnels,
        stream: Key,
        status: StreamStatus,
    ) {
        // The flow may have closed the stream since the event was queued.
        let Some(key) = tunnels.owner(stream) else { return };
        let Some(flow) = self.flows.get_mut(key) else { return };
        let is_earlier_dial = flow.stream != Some(stream);
        flow.stale_routes |= status == StreamStatus::Unavailable;
        match status {
            StreamStatus::Ready => self.on_stream_ready(cx, tunnels, key, stream),
            StreamStatus::Accepted => {
                if is_earlier_dial {
                    self.switch_to_earlier_dial(cx, tunnels, key);
                }
                self.on_connected(cx, tunnels, key);
            }
            _ if is_earlier_dial => self.fail_earlier_dial(cx, tunnels, key),
            StreamStatus::Refused | StreamStatus::Unavailable => self.dial_next(cx, tunnels, key),
            StreamStatus::Interrupted => self.redial(cx, tunnels, key),
            StreamStatus::Aborted => self.abort(cx, tunnels, key),
        }
    }

    pub(super) fn has_yielded(&self) -> bool {
        !self.yielded.is_empty()
    }

    /// Runs each flow that has yielded once more.
    pub(super) fn run_yielded(&mut self, cx: &mut Context, tunnels: &mut Tunnels) {
        for _ in 0..self.yielded.len() {
            if let Some(key) = self.yielded.pop_front()
                && let Some(flow) = self.flows.get_mut(key)
            {
                flow.yielded = false;
                self.forward(cx, tunnels, key, None);
            }
        }
    }

    pub(super) fn next_deadline(&mut self) -> Option<u64> {
        let queues =
            [&self.hedge_timers, &self.dial_timers, &self.keepalive_timers, &self.reset_timers];
        let deadlines = queues.into_iter().filter_map(|queue| queue.next_deadline(&mut self.flows));
        deadlines.chain(self.probes.check_at).chain(self.port_probes.next_deadline()).min()
    }

    /// Handles dial timeouts, delayed keepalive and pending resets.
    pub(super) fn on_timers(&mut self, cx: &mut Context, tunnels: &mut Tunnels) {
        while let Some(key) = self.hedge_timers.pop_expired(&mut self.flows, cx.now) {
            self.hedge(cx, tunnels, key);
            self.handle_stream_events(cx, tunnels);
        }
        while let Some(key) = self.dial_timers.pop_expired(&mut self.flows, cx.now) {
            self.dial_next(cx, tunnels, key);
            self.handle_stream_events(cx, tunnels);
        }
        while let Some(key) = self.keepalive_timers.pop_expired(&mut self.flows, cx.now) {
            if let Some(server) = self.flows.get(key).and_then(|flow| flow.server.as_ref())
                && let Err(errno) = Keepalive::DEFAULT.enable(server.as_fd())
            {
                log::debug!("cannot enable keepalive on a connection: {errno}");
            }
        }
        while let Some(key) = self.reset_timers.pop_expired(&mut self.flows, cx.now) {
            if let Some(flow) = self.flows.get_mut(key)
                && let Phase::Resetting(failed) = flow.phase
            {
                flow.retries += 1;
                self.drain_failed(cx, tunnels, key, failed);
            }
        }
    }

    /// Removes the flow from its timer queue.
    fn cancel_timer(&mut self, key: Key) {
        let Some(flow) = self.flows.get(key) else { return };
        let queue = match flow.phase {
            Phase::Dialing if flow.last_candidate => &mut self.dial_timers,
            Phase::Dialing => &mut self.hedge_timers,
            Phase::Open => &mut self.keepalive_timers,
            Phase::Resetting(_) => &mut self.reset_timers,
        };
        queue.remove(&mut self.flows, key);
    }

    /// How often a flow has switched from copying to splicing.
    pub(super) const fn spliced(&self) -> u64 {
        self.buffers.spliced
    }

    /// The bytes in and out of each published port's open connections.
    pub(super) fn open_bytes(&self) -> BTreeMap<Key, (u64, u64)> {
        let mut ports: BTreeMap<Key, (u64, u64)> = BTreeMap::new();
        for (_, flow) in self.flows.iter().filter(|(_, flow)| flow.has_tcp_client()) {
            if let Target::Port(port) = flow.target {
                let (bytes_in, bytes_out) = ports.entry(port).or_default();
                *bytes_in += flow.to_server.bytes;
                *bytes_out += flow.to_client.bytes;
            }
        }
        ports
    }
}
