//! How a TCP flow begins: a client is accepted and a task is dialled for it.
//!
//! Nothing of the client is read until a task has taken the call, so that any other can still have
//! it: what it sends meanwhile waits in its socket. A task of another node is dialled by that node's
//! proxy. At the limit of flows, and when the kernel is short of something, accepting pauses: clients
//! wait in the kernel's queue.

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

/// When a task has not answered a dial for that long, the next one is dialled too.
const DIAL_US: u64 = 250_000;

/// The last one to try gets longer: the kernel repeats a lost request after 1, 3 and 7 seconds.
const DIAL_LAST_US: u64 = 10_000_000;

/// Tasks that one client is offered to before it is reset.
const DIALS_MAX: usize = 16;

/// How often a client waits because this host is short of descriptors or memory, or its routes are
/// behind: for some seconds.
const ROOM_LOOKS_MAX: u8 = 20;

/// Links that one client may lose before its task has answered.
const LINKS_LOST_MAX: u8 = 3;

/// Clients accepted before others go on.
const ACCEPTS_MAX: usize = 64;

/// How long accepting pauses when the kernel has no descriptor or memory for it.
const PAUSE_US: u64 = 100_000;

/// The task's side of a connection gets its keepalive when it has lived that long: most have not.
const KEEPALIVE_AFTER_US: u64 = 10_000_000;

impl Engine {
    /// Takes waiting clients and dials for each of them.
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

    /// A client of a published port. That may be a task of this node: one has a part of the flows only,
    /// whatever it dials. Who it is, is asked when it could matter.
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

    /// Whether the next client may be accepted after this failure; accepting pauses where the host is
    /// short of something.
    pub(super) fn accepts_on(&mut self, errno: Errno) -> bool {
        match errno {
            Errno::EAGAIN => return false,
            // The client has gone already, or a signal came.
            Errno::ECONNABORTED | Errno::EINTR | Errno::EPROTO => return true,
            _ => {}
        }
        if !is_shortage(errno) {
            log::warn!("clients cannot be accepted: {errno}");
        }
        self.pause(Some(self.now + PAUSE_US));
        false
    }

    /// How many clients to expect next time: asking once more, to hear that there are no more, is
    /// worth its call only when they come in crowds.
    fn set_burst(&mut self, port: Key, count: usize) {
        if let Some(port) = self.ports.get_mut(port) {
            port.burst = count.clamp(1, ACCEPTS_MAX);
        }
    }

    /// Whether the listener's last turn was the one before this one.
    fn crowded(&mut self, port: Key) -> bool {
        let turn = self.turn;
        let last =
            self.ports.get_mut(port).map(|port| std::mem::replace(&mut port.last_turn, turn));
        last.is_some_and(|last| last + 1 == turn)
    }

    /// A client that was accepted, wherever, and what it wants to reach; or one that is `held` back
    /// until a task takes its call. Who is a task of this node has an address as `caller`.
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

    /// The datagrams of a client for a task of another node: what is sent into the socket goes there,
    /// and the answers come out of it. It is closed when the task cannot be reached.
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

    /// A stream that another node wants for a task of this one.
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

    /// Dials the next task, and the next, until one is on its way.
    pub(super) fn dial(&mut self, key: Key) {
        if self.flows.get(key).is_some_and(|flow| flow.datagrams.is_some()) {
            // The client's next datagram is offered to another one.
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
                // No free port of this host towards that task: not its fault.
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

    /// Begins a connection to a task of this node.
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

    /// No task is left to be dialled: one may still answer, or other routes be on their way.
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

    /// Leaves a task that was dialled; whether it gets a rest follows from whose fault it was.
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

    /// The connection that was counted for the flow's task is none.
    pub(super) fn uncount(&mut self, key: Key) {
        let Some(flow) = self.flows.get_mut(key) else { return };
        let (target, place) = (flow.target, flow.place.take());
        if let (Some(place), Some(balance)) = (place, self.balance(target)) {
            balance.ended(place);
        }
    }

    /// It is this host that is short of something, not the task: later, and no new clients until
    /// then.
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

    /// The task refused, or did not answer in time; or there may be room by this time.
    pub(super) fn dial_next(&mut self, key: Key) {
        self.leave_queue(key);
        if self.is_answered(key) {
            return self.cut(key);
        }
        self.note_failed_dial(key);
        if self.flows.get(key).is_some_and(|flow| flow.client.is_none()) {
            // The node that asked tries another one.
            self.cut(key);
            return;
        }
        self.dial(key);
    }

    /// The link was closed before the task was asked: that is not its fault.
    pub(super) fn dial_again(&mut self, key: Key) {
        let Some(flow) = self.flows.get_mut(key) else { return };
        flow.looks += 1;
        if flow.looks > LINKS_LOST_MAX {
            // Where no other task is left, new links may do what these did not.
            flow.stale = true;
            self.dial_next(key);
            return;
        }
        self.leave_queue(key);
        self.uncount(key);
        self.dial(key);
    }

    /// The task took the call: from here on the client is heard.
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
        // The request is most often there already; the task may have spoken first.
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
            // The client failed at once: the flow waits for its end in another queue by now.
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

    /// Both ends of a connection; the accepted one has room for `room` bytes, if that is told.
    fn connection(room: Option<usize>) -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        if let Some(room) = room {
            setsockopt(&listener, sockopt::RcvBuf, &room).unwrap();
        }
        let dialled = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        (dialled, listener.accept().unwrap().0)
    }

    /// A client whose task has taken the call.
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

    /// A client that resets after a full read's worth of bytes, before a task has taken the call,
    /// and a task that is slow to read them: the flow is resetting before it was ever young.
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

    /// Swarm's mesh forgets it after 900 s.
    #[test]
    fn a_connection_that_is_quiet_for_a_day_goes_on() {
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
