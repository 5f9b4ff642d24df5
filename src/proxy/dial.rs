//! Starts TCP flows: accepts a client and dials a task for it.
//!
//! The proxy reads nothing from the client until a task has accepted, so it can still fail over to
//! another task. A remote task is dialled by its own node's proxy. At the flow limit, or when the
//! kernel is short of resources, accepting pauses and clients wait in the listen backlog.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};

use nix::errno::Errno;
use nix::sys::epoll::EpollEvent;

use crate::proxy::balance::Picked;
use crate::proxy::calls::{Ends, FLOWS_PART};
use crate::proxy::engine::Engine;
use crate::proxy::flow::{Dialled, Flow, Phase, client_flags};
use crate::proxy::slab::Key;
use crate::proxy::socket;
use crate::proxy::tag::Tag;
use crate::proxy::target::Target;

/// Delay before a hedged dial to the next task.
const DIAL_US: u64 = 250_000;

/// Timeout for the last candidate. The kernel retransmits a SYN after 1, 3 and 7 seconds.
const DIAL_LAST_US: u64 = 10_000_000;

/// Maximum tasks tried for one client before it is reset.
const DIALS_MAX: usize = 16;

/// Maximum retries (a few seconds) while the host lacks descriptors or memory, or its routes are
/// stale.
const ROOM_LOOKS_MAX: u8 = 20;

/// Tunnel links that one client may lose before its task accepts.
const LINKS_LOST_MAX: u8 = 3;

/// Clients accepted before yielding to other events.
const ACCEPTS_MAX: usize = 64;

/// How long accepting pauses when the kernel has no descriptor or memory for it.
const PAUSE_US: u64 = 100_000;

/// Age at which the server socket gets keepalive. Most connections close earlier.
const KEEPALIVE_AFTER_US: u64 = 10_000_000;

impl Engine {
    /// Accepts pending clients and dials a task for each.
    pub(super) fn accept_clients(&mut self, port: Key) {
        let Some(burst) = self.ports.get(port).map(|port| port.burst) else { return };
        for count in 0..burst {
            if self.flows.len() >= self.limits.flows {
                self.pause(None);
                return;
            }
            let Some(listener) = self.ports.get(port).and_then(|port| port.socket.as_ref()) else {
                return;
            };
            match socket::accept(listener.as_fd()) {
                Ok(client) => self.let_in(port, client),
                Err(errno) => {
                    if errno == Errno::EAGAIN {
                        self.set_burst(port, count);
                    }
                    if !self.accepts_on(errno) {
                        return;
                    }
                }
            }
        }
        let next = if self.crowded(port) { burst * 2 } else { burst };
        self.set_burst(port, next);
    }

    /// Admits a client of a published port. Local tasks are subject to their flow limit here too.
    /// The peer address is only looked up when the proxy is busy enough for that to matter.
    fn let_in(&mut self, port: Key, client: OwnedFd) {
        let busy = self.flows.len() >= self.limits.flows / (2 * FLOWS_PART);
        let from = busy.then(|| socket::peer(client.as_fd())).flatten();
        let caller = match from.map(|from| from.ip().to_canonical()) {
            Some(IpAddr::V4(from)) if !self.locals.networks(from).is_empty() => Some(from),
            _ => None,
        };
        if caller.is_some_and(|from| self.has_enough(from)) {
            return socket::reset(client);
        }
        self.begin(Target::Listener(port), client, caller, None);
    }

    /// Whether to keep accepting after this error. Pauses accepting on a resource shortage.
    pub(super) fn accepts_on(&mut self, errno: Errno) -> bool {
        match errno {
            Errno::EAGAIN => return false,
            // The client already disconnected, or a signal arrived.
            Errno::ECONNABORTED | Errno::EINTR | Errno::EPROTO => return true,
            _ => {}
        }
        if !is_shortage(errno) {
            log::warn!("clients cannot be accepted: {errno}");
        }
        self.pause(Some(self.now + PAUSE_US));
        false
    }

    /// Sets how many accepts to try next time. The extra call that returns `EAGAIN` only pays off
    /// when clients arrive in bursts.
    fn set_burst(&mut self, port: Key, count: usize) {
        if let Some(port) = self.ports.get_mut(port) {
            port.burst = count.clamp(1, ACCEPTS_MAX);
        }
    }

    /// Whether the listener was also ready in the previous loop iteration.
    fn crowded(&mut self, port: Key) -> bool {
        let turn = self.turn;
        let last =
            self.ports.get_mut(port).map(|port| std::mem::replace(&mut port.last_turn, turn));
        last.is_some_and(|last| last + 1 == turn)
    }

    /// Starts a flow to `target` for an accepted client, or for one whose SYN is `held` until a
    /// task accepts. `caller` is set if the client is a local task.
    pub(super) fn begin(
        &mut self,
        target: Target,
        client: OwnedFd,
        caller: Option<Ipv4Addr>,
        held: Option<Ends>,
    ) {
        if let Some(port) = self.listener(target) {
            port.active += 1;
            port.total += 1;
        }
        if let Some(caller) = caller {
            self.calls.begun(caller);
        }
        let key = self.flows.insert(Flow { caller, held, ..Flow::new(target, Some(client)) });
        self.dial(key);
    }

    /// Starts a flow that tunnels a client's datagrams to a remote task. Returns the socket for
    /// requests and responses, which is closed if the task is unreachable.
    pub(super) fn begin_datagrams(
        &mut self,
        target: Target,
        picked: &Picked,
        client: SocketAddr,
    ) -> Option<OwnedFd> {
        let node = picked.node.filter(|_| self.flows.len() < self.limits.flows)?;
        let (near, far) = socket::pair().ok()?;
        let mut flow = Flow::new(target, Some(far));
        (flow.datagrams, flow.place) = (Some(Box::new(client)), Some(picked.place));
        if let Some(balance) = self.balance(target) {
            balance.share(picked.place);
        }
        let key = self.flows.insert(flow);
        self.await_answer(key, true);
        if self.call(key, picked, node) {
            return Some(near);
        }
        self.cut(key);
        None
    }

    /// Starts a flow for a stream that another node opened to a local task.
    pub(super) fn begin_for(&mut self, link: Key, target: Target, picked: Picked) {
        let mut flow = Flow::new(target, None);
        if let Some(link) = self.hop.links.get(link).filter(|link| link.datagrams) {
            let nobody = SocketAddr::from(([0; 4], 0));
            flow.datagrams = Some(Box::new(link.client.unwrap_or(nobody)));
        }
        (flow.link, flow.place) = (Some(link), Some(picked.place));
        let key = self.flows.insert(flow);
        if let Some(link) = self.hop.links.get_mut(link) {
            link.flow = Some(key);
        }
        match self.dial_here(key, picked.addr) {
            Ok(()) => self.await_answer(key, true),
            Err(_) => self.dial_next(key),
        }
    }

    /// Tries tasks in turn until one dial is in progress.
    pub(super) fn dial(&mut self, key: Key) {
        if self.flows.get(key).is_some_and(|flow| flow.datagrams.is_some()) {
            // The client's next datagram picks another task.
            self.cut(key);
            return;
        }
        loop {
            let Some(flow) = self.flows.get_mut(key) else { return };
            let (target, tried) = (flow.target, std::mem::take(&mut flow.tried));
            let picked = if tried.len() < DIALS_MAX { self.pick(target, &tried) } else { None };
            let Some(flow) = self.flows.get_mut(key) else { return };
            flow.tried = tried;
            let Some(picked) = picked else {
                self.none_left(key);
                return;
            };
            flow.place = Some(picked.place);
            if let Some(node) = picked.node {
                self.await_answer(key, picked.last);
                if self.call(key, &picked, node) {
                    return;
                }
                self.leave_queue(key);
                self.note_failed_dial(key);
                continue;
            }
            match self.dial_here(key, picked.addr) {
                Ok(()) => {
                    self.await_answer(key, picked.last);
                    return;
                }
                Err(errno) if is_shortage(errno) => {
                    self.wait_for_room(key);
                    return;
                }
                // This host is out of ephemeral ports, so do not penalize the task.
                Err(Errno::EADDRNOTAVAIL) => {
                    if let Some(port) = self.listener(target) {
                        port.dial_failures += 1;
                    }
                    self.uncount(key);
                    if let Some(flow) = self.flows.get_mut(key) {
                        flow.tried.push(picked.place);
                    }
                }
                Err(_) => self.note_failed_dial(key),
            }
        }
    }

    /// Starts a connection to a local task.
    fn dial_here(&mut self, key: Key, addr: SocketAddr) -> nix::Result<()> {
        let source = self.flow_source(key, addr);
        let fd = match self.flows.get(key).and_then(|flow| flow.datagrams.as_ref()) {
            Some(_) => socket::dial_datagram(addr, source)?,
            None => socket::dial(addr, source)?,
        };
        let flags = client_flags(true);
        self.epoll.add(&fd, EpollEvent::new(flags, Tag::Server(key).into()))?;
        if let Some(flow) = self.flows.get_mut(key) {
            flow.server = Some(fd);
        }
        Ok(())
    }

    pub(super) fn await_answer(&mut self, key: Key, last: bool) {
        let Some(flow) = self.flows.get_mut(key) else { return };
        flow.patient = last;
        if last {
            self.patient.push(&mut self.flows, key, self.now + DIAL_LAST_US);
        } else {
            self.dialing.push(&mut self.flows, key, self.now + DIAL_US);
        }
    }

    /// Handles running out of candidates. A hedged dial may still succeed, or new routes may
    /// arrive.
    fn none_left(&mut self, key: Key) {
        let Some(flow) = self.flows.get_mut(key) else { return };
        if let Some(rival) = flow.rival.take() {
            (flow.place, flow.server, flow.link) = (Some(rival.place), rival.server, rival.link);
            self.await_answer(key, true);
            return;
        }
        if std::mem::take(&mut flow.stale) && flow.looks < ROOM_LOOKS_MAX {
            flow.looks += 1;
            flow.tried.clear();
            self.await_answer(key, false);
            return;
        }
        let target = flow.target;
        if let Some(port) = self.listener(target) {
            port.unserved += 1;
        }
        self.cut(key);
    }

    pub(super) fn note_failed_dial(&mut self, key: Key) {
        let Some(flow) = self.flows.get_mut(key) else { return };
        let Some(place) = flow.place.take() else { return };
        flow.tried.push(place);
        (flow.down.readable, flow.down.ending) = (false, false);
        let (target, server, link) = (flow.target, flow.server.take(), flow.link.take());
        self.give_up(target, Dialled { place, server, link }, true);
    }

    /// Abandons a dial. The task is backed off only if `failed` is set.
    pub(super) fn give_up(&mut self, target: Target, dialled: Dialled, failed: bool) {
        let now = self.now;
        if failed && let Some(port) = self.listener(target) {
            port.dial_failures += 1;
        }
        if let Some(balance) = self.balance(target) {
            if failed {
                balance.failed(dialled.place, now);
            } else {
                balance.ended(dialled.place);
            }
        }
        if let Some(server) = dialled.server {
            socket::reset(server);
        }
        if let Some(link) = dialled.link {
            self.let_go(link);
        }
    }

    /// Releases the connection counted for the flow's task.
    pub(super) fn uncount(&mut self, key: Key) {
        let Some(flow) = self.flows.get_mut(key) else { return };
        let (target, place) = (flow.target, flow.place.take());
        if let (Some(place), Some(balance)) = (place, self.balance(target)) {
            balance.ended(place);
        }
    }

    /// Retries later and pauses accepting, because this host is short of resources.
    fn wait_for_room(&mut self, key: Key) {
        self.uncount(key);
        let Some(flow) = self.flows.get_mut(key) else { return };
        flow.looks += 1;
        if flow.looks > ROOM_LOOKS_MAX {
            self.cut(key);
            return;
        }
        self.await_answer(key, false);
        self.pause(Some(self.now + PAUSE_US));
    }

    /// Tries the next task after a refusal, a timeout or a wait for resources.
    pub(super) fn dial_next(&mut self, key: Key) {
        self.leave_queue(key);
        if self.is_answered(key) {
            return self.cut(key);
        }
        self.note_failed_dial(key);
        if self.flows.get(key).is_some_and(|flow| flow.client.is_none()) {
            // The requesting node does the failover.
            self.cut(key);
            return;
        }
        self.dial(key);
    }

    /// Redials without penalizing the task, because the link closed before the request reached it.
    pub(super) fn dial_again(&mut self, key: Key) {
        let Some(flow) = self.flows.get_mut(key) else { return };
        flow.looks += 1;
        if flow.looks > LINKS_LOST_MAX {
            // If no other task is left, retry on new links.
            flow.stale = true;
            self.dial_next(key);
            return;
        }
        self.leave_queue(key);
        self.uncount(key);
        self.dial(key);
    }

    /// Starts forwarding after the task has accepted.
    pub(super) fn open(&mut self, key: Key) {
        if self.awaits_client(key) {
            return;
        }
        self.leave_queue(key);
        self.drop_rival(key);
        let Some(flow) = self.flows.get_mut(key) else { return };
        let (target, place) = (flow.target, flow.place);
        if let (Some(place), Some(balance)) = (place, self.balance(target)) {
            balance.answered(place);
        }
        if !self.introduce(key) {
            self.cut(key);
            return;
        }
        let Some(flow) = self.flows.get_mut(key) else { return };
        (flow.phase, flow.looks) = (Phase::Open, 0);
        flow.tried = Vec::new();
        // The request has usually arrived already, and the task may have sent first.
        flow.up.readable = true;
        if flow.client.is_none()
            && let Some(link) = flow.link
        {
            self.accept_stream(link);
        }
        self.run(key, None);
        let Some(flow) = self.flows.get_mut(key) else { return };
        flow.client_tells = flow.down.blocked;
        if let Some(client) = &flow.client {
            let event = EpollEvent::new(client_flags(flow.client_tells), Tag::Client(key).into());
            if self.epoll.add(client, event).is_err() {
                self.cut(key);
                return;
            }
        }
        if flow.phase != Phase::Open {
            // The client failed at once, and the flow is already in the resetting queue.
            return;
        }
        let young = self.now + KEEPALIVE_AFTER_US;
        self.young.push(&mut self.flows, key, young);
    }
}

const fn is_shortage(errno: Errno) -> bool {
    matches!(errno, Errno::EMFILE | Errno::ENFILE | Errno::ENOBUFS | Errno::ENOMEM)
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    use nix::poll::{PollFd, PollFlags, poll};
    use nix::sys::epoll::EpollFlags;
    use nix::sys::socket::{setsockopt, sockopt};

    use super::*;
    use crate::proxy::engine::Limits;
    use crate::proxy::flow::Side;
    use crate::proxy::pump::COPY_BYTES;

    /// Both ends of a connection. `room` sets the accepted end's receive buffer size.
    fn connection(room: Option<usize>) -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        if let Some(room) = room {
            setsockopt(&listener, sockopt::RcvBuf, &room).unwrap();
        }
        let dialled = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        (dialled, listener.accept().unwrap().0)
    }

    /// Opens a flow between two connected sockets.
    fn open(engine: &mut Engine, client: TcpStream, server: TcpStream) -> Key {
        for socket in [&client, &server] {
            socket.set_nonblocking(true).unwrap();
        }
        let target = Target::Listener(Key { index: 0, generation: 0 });
        let mut flow = Flow::new(target, Some(client.into()));
        flow.server = Some(server.into());
        let key = engine.flows.insert(flow);
        engine.open(key);
        key
    }

    /// The client sends a full buffer and resets before the task accepts, and the task reads
    /// slowly. The flow starts resetting before it enters the `young` queue.
    #[test]
    fn a_flow_that_fails_while_it_opens_is_in_one_queue() {
        let mut engine = Engine::new(Limits { flows: 4, sessions: 4 }).unwrap();
        let (mut sender, client) = connection(None);
        sender.write_all(&[7; COPY_BYTES]).unwrap();
        while socket::unacknowledged(sender.as_fd()) > 0 {
            std::thread::yield_now();
        }
        socket::reset(sender.into());
        let mut failed = [PollFd::new(client.as_fd(), PollFlags::empty())];
        assert_eq!(poll(&mut failed, 60_000u16), Ok(1));
        let (server, task) = connection(Some(2_048));
        setsockopt(&server, sockopt::SndBuf, &(8 * COPY_BYTES)).unwrap();
        let key = open(&mut engine, client, server);
        let phase = engine.flows.get(key).map(|flow| flow.phase);
        assert_eq!(phase, Some(Phase::Resetting(Side::Client)));
        assert_eq!(engine.young.first(&mut engine.flows), None);
        engine.cut(key);
        assert_eq!(engine.resetting.first(&mut engine.flows), None);
        drop(task);
    }

    /// Swarm's routing mesh drops idle connections after 900 s.
    #[test]
    fn idle_connection_survives_a_day() {
        let mut engine = Engine::new(Limits { flows: 4, sessions: 4 }).unwrap();
        let ((mut user, client), (server, mut task)) = (connection(None), connection(None));
        let key = open(&mut engine, client, server);
        for _ in 0..24 {
            engine.now += 3_600_000_000;
            engine.flow_timers();
        }
        user.write_all(b"still here").unwrap();
        while socket::unacknowledged(user.as_fd()) > 0 {
            std::thread::yield_now();
        }
        engine.flow_event(key, Side::Client, EpollFlags::EPOLLIN);
        let mut heard = [0; 10];
        task.read_exact(&mut heard).unwrap();
        assert_eq!(&heard, b"still here");
    }
}
