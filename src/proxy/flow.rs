//! Forwards and closes a flow, that is, a TCP connection from a client to a task.
//! [`crate::proxy::dial`] starts flows.
//!
//! A flow starts in `Dialing`, where nothing is read from the client so that failover is possible.
//! It then becomes `Open`, and `Resetting` if one side fails while the other still has data to
//! receive. Half-close and reset propagate both ways. There is no idle timeout; keepalive detects
//! dead peers.

use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::sys::epoll::{EpollEvent, EpollFlags};
use nix::sys::socket::{Shutdown, shutdown};

use crate::proxy::balance::BackendSlot;
use crate::proxy::calls::Ends;
use crate::proxy::engine::Engine;
use crate::proxy::pump::{Half, Step};
use crate::proxy::slab::{Key, Linked, Links};
use crate::proxy::socket;
use crate::proxy::tag::Tag;
use crate::proxy::target::Target;

/// Interval and maximum number of polls for whether the surviving side of a reset flow has received
/// the remaining data.
const RESET_LOOK_US: u64 = 20_000;
const RESET_LOOKS_MAX: u8 = 50;

/// One connection.
#[derive(Debug)]
pub(super) struct Flow {
    pub(super) target: Target,
    /// The backend for which this connection is counted.
    pub(super) place: Option<BackendSlot>,
    pub(super) phase: Phase,
    /// `None` if the client is a remote proxy on `link`. A placeholder while the client's SYN is
    /// held.
    pub(super) client: Option<OwnedFd>,
    /// The task of this node that dialled a service or another task.
    pub(super) caller: Option<Ipv4Addr>,
    /// The endpoints of the held SYN.
    pub(super) held: Option<Ends>,
    /// `None` if no task is dialled or the task is behind `link`.
    pub(super) server: Option<OwnedFd>,
    /// The tunnel link that replaces the missing socket.
    pub(super) link: Option<Key>,
    /// An earlier dial that may still succeed (hedged dial).
    pub(super) rival: Option<Box<Dialled>>,
    /// The UDP client, if the flow carries datagrams. `client` is then one end of a socket pair.
    pub(super) datagrams: Option<Box<SocketAddr>>,
    /// Client to server.
    pub(super) up: Half,
    /// Server to client.
    pub(super) down: Half,
    pub(super) links: Links,
    pub(super) tried: Vec<BackendSlot>,
    /// The flow is in the `patient` queue, with the last candidate's longer timeout.
    pub(super) patient: bool,
    /// The client socket is registered for `EPOLLOUT`. Most never fill up and do not need it.
    pub(super) client_tells: bool,
    /// The flow has yielded and is queued to run again.
    pub(super) again: bool,
    pub(super) looks: u8,
    /// The routes may be stale, so a retry may succeed.
    pub(super) stale: bool,
}

/// A dial in progress.
#[derive(Debug)]
pub(super) struct Dialled {
    pub(super) place: BackendSlot,
    pub(super) server: Option<OwnedFd>,
    pub(super) link: Option<Key>,
}

impl Flow {
    pub(super) fn new(target: Target, client: Option<OwnedFd>) -> Self {
        Self {
            target,
            place: None,
            phase: Phase::Dialing,
            client,
            caller: None,
            held: None,
            server: None,
            link: None,
            rival: None,
            datagrams: None,
            up: Half::default(),
            down: Half::default(),
            links: Links::new(),
            tried: Vec::new(),
            patient: false,
            client_tells: false,
            again: false,
            looks: 0,
            stale: false,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Dialing,
    Open,
    /// This side failed.
    Resetting(Side),
}

/// One of the two sockets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    Client,
    Server,
}

impl Linked for Flow {
    fn links(&mut self) -> &mut Links {
        &mut self.links
    }
}

impl Engine {
    /// An event of the client's or the server's socket.
    pub(super) fn flow_event(&mut self, key: Key, side: Side, events: EpollFlags) {
        let ending = EpollFlags::EPOLLRDHUP | EpollFlags::EPOLLHUP | EpollFlags::EPOLLERR;
        let failed = EpollFlags::EPOLLHUP | EpollFlags::EPOLLERR;
        let Some(flow) = self.flows.get_mut(key) else { return };
        let (from, into) = match side {
            Side::Client => (&mut flow.up, &mut flow.down),
            Side::Server => (&mut flow.down, &mut flow.up),
        };
        if events.intersects(ending) {
            (from.readable, from.ending) = (true, true);
        }
        if events.contains(EpollFlags::EPOLLIN) {
            from.readable = true;
        }
        from.urgent |= events.contains(EpollFlags::EPOLLPRI);
        // While dialling, the next event may come from another task's socket.
        from.dead |= flow.phase != Phase::Dialing && events.intersects(failed);
        let unblocked = into.blocked && events.intersects(EpollFlags::EPOLLOUT | failed);
        let readable = from.readable && !from.blocked;
        if flow.phase == Phase::Dialing {
            self.dial_event(key, events);
            return;
        }
        match (readable, unblocked) {
            (true, false) => self.run(key, Some(side)),
            (false, true) => self.run(key, Some(side.other())),
            (true, true) => self.run(key, None),
            (false, false) => {}
        }
    }

    /// Forwards data from `from` (or both sides) until it would block.
    pub(super) fn run(&mut self, key: Key, from: Option<Side>) {
        match self.flows.get(key).map(|flow| flow.phase) {
            Some(Phase::Open) => {}
            Some(Phase::Resetting(failed)) => {
                self.drain_failed(key, failed);
                return;
            }
            // The task has accepted, but the client's SYN is still held.
            Some(Phase::Dialing) | None => return,
        }
        for side in [Side::Client, Side::Server] {
            if from.is_none_or(|only| only == side) && !self.run_half(key, side) {
                return;
            }
        }
        self.watch_client(key);
    }

    /// Moves bytes one way: between two sockets, or a socket and a link.
    fn pass(&mut self, key: Key, from: Side) -> Option<Step> {
        let flow = self.flows.get_mut(key)?;
        let (half, source, sink) = match from {
            Side::Client => (&mut flow.up, &flow.client, &flow.server),
            Side::Server => (&mut flow.down, &flow.server, &flow.client),
        };
        if let (Some(source), Some(sink)) = (source, sink) {
            return Some(half.pump(&mut self.tools, source.as_fd(), sink.as_fd()));
        }
        let link = self.hop.links.get_mut(flow.link?)?;
        match (source, sink) {
            (Some(source), None) => Some(link.collect(half, &mut self.hop.tools, source.as_fd())),
            (None, Some(sink)) => Some(link.deliver(half, &mut self.hop.tools, sink.as_fd())),
            _ => None,
        }
    }

    /// Propagates EOF from `from` to the other side.
    fn end_sink(&mut self, key: Key, from: Side) {
        let Some(flow) = self.flows.get(key) else { return };
        let sink = match from {
            Side::Client => &flow.server,
            Side::Server => &flow.client,
        };
        match (sink, flow.link) {
            (Some(sink), _) => {
                if let Err(errno) = shutdown(sink.as_raw_fd(), Shutdown::Write) {
                    // The socket has failed; an event will report that.
                    log::debug!("half-close of a connection: {errno}");
                }
            }
            (None, Some(link)) => self.end_stream(link),
            (None, None) => {}
        }
    }

    /// Runs one direction. Returns false if the flow has closed.
    fn run_half(&mut self, key: Key, from: Side) -> bool {
        let Some(flow) = self.flows.get(key) else { return false };
        let half = if from == Side::Client { &flow.up } else { &flow.down };
        if half.shut {
            // This side has reached EOF, so no read will report its failure.
            return !half.dead || self.fail(key, from);
        }
        let Some(step) = self.pass(key, from) else { return true };
        let Some(flow) = self.flows.get_mut(key) else { return false };
        match step {
            Step::Wait => true,
            Step::Again => {
                if !std::mem::replace(&mut flow.again, true) {
                    self.again.push_back(key);
                }
                true
            }
            // Datagram flows have no half-close and nothing to flush.
            Step::End | Step::SourceFailed | Step::SinkFailed if flow.datagrams.is_some() => {
                self.cut(key);
                false
            }
            Step::End => {
                let half = if from == Side::Client { &mut flow.up } else { &mut flow.down };
                half.shut = true;
                let dead = half.dead;
                let over = flow.up.shut && flow.down.shut;
                if dead && !over {
                    return self.fail(key, from);
                }
                let sink = if from == Side::Client { &flow.server } else { &flow.client };
                // A socket is about to be closed anyway, but a link needs an explicit FIN.
                if !over || sink.is_none() {
                    self.end_sink(key, from);
                }
                if over {
                    self.take_out(key);
                }
                !over
            }
            Step::SourceFailed => self.fail(key, from),
            Step::SinkFailed => self.fail(key, from.other()),
        }
    }

    /// Registers the client socket for `EPOLLOUT` the first time that it fills up.
    fn watch_client(&mut self, key: Key) {
        let Some(flow) = self.flows.get_mut(key) else { return };
        if !flow.down.blocked || flow.client_tells || flow.phase == Phase::Dialing {
            return;
        }
        flow.client_tells = true;
        let mut event = EpollEvent::new(client_flags(true), Tag::Client(key).into());
        let Some(client) = &flow.client else { return };
        match self.epoll.modify(client, &mut event) {
            // It is about to be added.
            Ok(()) | Err(Errno::ENOENT) => {}
            Err(_) => self.cut(key),
        }
    }
}

impl Engine {
    /// Handles a failed side: the other gets the remaining data, then a reset. Returns false once
    /// the flow has closed.
    pub(super) fn fail(&mut self, key: Key, failed: Side) -> bool {
        let Some(flow) = self.flows.get_mut(key) else { return false };
        if flow.phase != Phase::Open {
            if flow.phase != Phase::Resetting(failed) {
                self.cut(key);
                return false;
            }
            return self.flows.get(key).is_some();
        }
        self.young.remove(&mut self.flows, key);
        let Some(flow) = self.flows.get_mut(key) else { return false };
        flow.phase = Phase::Resetting(failed);
        let half = match failed {
            Side::Client => &mut flow.up,
            Side::Server => &mut flow.down,
        };
        (half.readable, half.ending, half.dead) = (true, true, true);
        self.drain_failed(key, failed)
    }

    /// Forwards the failed side's remaining data. Returns false if the flow has closed.
    fn drain_failed(&mut self, key: Key, failed: Side) -> bool {
        let Some(step) = self.pass(key, failed) else { return true };
        let Some(flow) = self.flows.get_mut(key) else { return false };
        let (half, sink) = match failed {
            Side::Client => (&mut flow.up, &flow.server),
            Side::Server => (&mut flow.down, &flow.client),
        };
        let over = match step {
            Step::Wait | Step::Again => false,
            Step::End | Step::SourceFailed => {
                // No more data will come, but buffered data must still be delivered.
                (half.ended, half.shut) = (true, !half.holds_bytes());
                // A link already orders the reset after the data.
                half.shut && sink.as_ref().is_none_or(|fd| socket::unacknowledged(fd.as_fd()) == 0)
            }
            Step::SinkFailed => true,
        };
        if over || flow.looks >= RESET_LOOKS_MAX {
            self.cut(key);
            return false;
        }
        let due = self.now + RESET_LOOK_US;
        self.resetting.remove(&mut self.flows, key);
        self.resetting.push(&mut self.flows, key, due);
        self.watch_client(key);
        true
    }

    /// Handles dial timeouts, delayed keepalive and pending resets.
    pub(super) fn flow_timers(&mut self) {
        while let Some(key) = self.dialing.pop(&mut self.flows, self.now) {
            self.dial_beside(key);
        }
        while let Some(key) = self.patient.pop(&mut self.flows, self.now) {
            self.dial_next(key);
        }
        while let Some(key) = self.young.pop(&mut self.flows, self.now) {
            if let Some(server) = self.flows.get(key).and_then(|flow| flow.server.as_ref())
                && let Err(errno) = socket::keep_alive(server.as_fd())
            {
                log::debug!("no keepalive on a connection: {errno}");
            }
        }
        while let Some(key) = self.resetting.pop(&mut self.flows, self.now) {
            if let Some(flow) = self.flows.get_mut(key)
                && let Phase::Resetting(failed) = flow.phase
            {
                flow.looks += 1;
                self.drain_failed(key, failed);
            }
        }
    }

    /// Removes the flow and resets its sockets.
    pub(super) fn cut(&mut self, key: Key) {
        let Some(flow) = self.take_out(key) else { return };
        for socket in [flow.server, flow.client].into_iter().flatten() {
            socket::reset(socket);
        }
    }

    fn take_out(&mut self, key: Key) -> Option<Flow> {
        self.leave_queue(key);
        let mut flow = self.flows.remove(key)?;
        if let Some(ends) = flow.held {
            self.call_over(ends);
        }
        if let Some(caller) = flow.caller {
            self.calls.ended(caller);
        }
        flow.up.release(&mut self.tools);
        flow.down.release(&mut self.tools);
        if flow.client.is_some()
            && flow.datagrams.is_none()
            && let Some(port) = self.listener(flow.target)
        {
            port.active -= 1;
            port.bytes_in += flow.up.bytes;
            port.bytes_out += flow.down.bytes;
        }
        let rival = flow.rival.take().map(|rival| *rival);
        let links = [flow.link.take(), rival.as_ref().and_then(|rival| rival.link)];
        for place in flow.place.into_iter().chain(rival.map(|rival| rival.place)) {
            if let Some(balance) = self.balance(flow.target) {
                balance.ended(place);
            }
        }
        for link in links.into_iter().flatten() {
            self.let_go(link);
        }
        self.resume_below_limit();
        Some(flow)
    }

    pub(super) fn leave_queue(&mut self, key: Key) {
        let Some(flow) = self.flows.get(key) else { return };
        let queue = match flow.phase {
            Phase::Dialing if flow.patient => &mut self.patient,
            Phase::Dialing => &mut self.dialing,
            Phase::Open => &mut self.young,
            Phase::Resetting(_) => &mut self.resetting,
        };
        queue.remove(&mut self.flows, key);
    }
}

impl Side {
    const fn other(self) -> Self {
        match self {
            Self::Client => Self::Server,
            Self::Server => Self::Client,
        }
    }
}

pub(super) fn client_flags(writable_too: bool) -> EpollFlags {
    let flags =
        EpollFlags::EPOLLIN | EpollFlags::EPOLLPRI | EpollFlags::EPOLLRDHUP | EpollFlags::EPOLLET;
    if writable_too { flags | EpollFlags::EPOLLOUT } else { flags }
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use nix::sys::socket::{MsgFlags, send};

    use super::*;
    use crate::proxy::engine::Limits;

    #[test]
    fn datagrams_that_a_task_refuses_end_their_flow_at_once() {
        let mut engine = Engine::new(Limits { flows: 4, sessions: 4 }).unwrap();
        // A closed port.
        let nobody = UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let (client, user) = socket::pair().unwrap();
        let port = Key { index: 0, generation: 0 };
        let mut flow = Flow::new(Target::Listener(port), Some(client));
        flow.server = socket::dial_datagram(nobody, None).ok();
        (flow.datagrams, flow.phase) = (Some(Box::new(nobody)), Phase::Open);
        let key = engine.flows.insert(flow);
        send(user.as_raw_fd(), b"?", MsgFlags::empty()).unwrap();
        engine.flow_event(key, Side::Client, EpollFlags::EPOLLIN);
        engine.flow_event(key, Side::Server, EpollFlags::EPOLLIN | EpollFlags::EPOLLERR);
        assert!(engine.flows.get(key).is_none());
    }
}
