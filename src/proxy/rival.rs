//! Hedged dialling: two tasks are dialled for one client, and the first to accept wins.
//!
//! The earlier dial is the flow's `rival`. Both sockets use the same epoll tag.

use std::os::fd::AsFd;

use nix::sys::epoll::EpollFlags;

use crate::proxy::engine::Engine;
use crate::proxy::flow::Dialled;
use crate::proxy::slab::Key;
use crate::proxy::socket;

impl Engine {
    /// Starts a hedged dial to another task after the current one has stalled.
    pub(super) fn dial_beside(&mut self, key: Key) {
        let Some(flow) = self.flows.get_mut(key) else { return };
        if flow.server.is_none() && flow.link.is_none() {
            // There is no dial to keep: the flow is waiting for a link, resources or routes.
            flow.stale |= flow.place.is_some();
            self.note_failed_dial(key);
            self.dial(key);
            return;
        }
        let Some(place) = flow.place.take() else { return };
        flow.tried.push(place);
        let late = Dialled { place, server: flow.server.take(), link: flow.link.take() };
        let (target, older) = (flow.target, flow.rival.replace(Box::new(late)));
        if let Some(older) = older {
            self.give_up(target, *older, true);
        }
        self.dial(key);
    }

    /// Switches to the earlier dial, which has succeeded.
    pub(super) fn prefer_rival(&mut self, key: Key) {
        let Some(flow) = self.flows.get_mut(key) else { return };
        let Some(rival) = flow.rival.take() else { return };
        let (server, link) = (flow.server.take(), flow.link.take());
        let (target, place) = (flow.target, flow.place.replace(rival.place));
        (flow.server, flow.link) = (rival.server, rival.link);
        // Its socket's events were not tracked meanwhile.
        (flow.down.readable, flow.down.ending) = (true, true);
        if let Some(place) = place {
            self.give_up(target, Dialled { place, server, link }, false);
        }
    }

    /// Abandons the earlier dial as failed.
    pub(super) fn drop_rival(&mut self, key: Key) {
        let Some(flow) = self.flows.get_mut(key) else { return };
        let (target, rival) = (flow.target, flow.rival.take());
        if let Some(rival) = rival {
            self.give_up(target, *rival, true);
        }
    }

    /// Handles an event on a dialling socket.
    pub(super) fn dial_event(&mut self, key: Key, events: EpollFlags) {
        let Some(flow) = self.flows.get(key) else { return };
        let rival = flow.rival.as_ref().and_then(|rival| rival.server.as_ref());
        let (answered, failed) = match rival.map(|fd| socket::has_answered(fd.as_fd())) {
            None => {
                let failed = events.intersects(EpollFlags::EPOLLHUP | EpollFlags::EPOLLERR);
                (events.contains(EpollFlags::EPOLLOUT), failed)
            }
            Some(Some(true)) => {
                self.prefer_rival(key);
                (true, false)
            }
            // The event does not identify the socket, so check both.
            Some(other) => {
                let server = flow.server.as_ref();
                let answered = server.and_then(|fd| socket::has_answered(fd.as_fd()));
                if other == Some(false) {
                    self.drop_rival(key);
                }
                (answered == Some(true), answered == Some(false))
            }
        };
        if failed {
            self.dial_next(key);
        } else if answered {
            self.open(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
    use std::os::fd::{AsRawFd, OwnedFd};

    use nix::sys::epoll::EpollEvent;
    use nix::sys::socket::{Backlog, MsgFlags, listen, send};

    use super::*;
    use crate::base::id::{NetworkId, TaskId};
    use crate::model::protocol::route::{Backend, OverlayRoute, RouteTable};
    use crate::proxy::engine::Limits;
    use crate::proxy::flow::{Phase, Side};
    use crate::proxy::target::Target;

    /// Delay before a hedged dial.
    const LATE_US: u64 = 250_000;

    /// A fake task that completes handshakes until its backlog is full.
    struct Task {
        listener: TcpListener,
        _waiting: Vec<TcpStream>,
    }

    impl Task {
        fn new(ip: Ipv4Addr, port: u16, answers: bool) -> Self {
            let listener = TcpListener::bind((ip, port)).unwrap();
            let mut waiting = Vec::new();
            if !answers {
                // The kernel accepts one connection more than the backlog, then drops SYNs.
                listen(&listener, Backlog::new(0).unwrap()).unwrap();
                waiting.push(TcpStream::connect(listener.local_addr().unwrap()).unwrap());
            }
            Self { listener, _waiting: waiting }
        }
    }

    /// Starts a flow that has dialled both tasks. Also returns the client's socket and the flow's
    /// key.
    fn offered(answers: [bool; 2]) -> (Engine, [Task; 2], OwnedFd, Key) {
        let ips = [Ipv4Addr::new(127, 0, 0, 1), Ipv4Addr::new(127, 0, 0, 2)];
        let first = Task::new(ips[0], 0, answers[0]);
        let port = first.listener.local_addr().unwrap().port();
        let tasks = [first, Task::new(ips[1], port, answers[1])];
        let mut engine = Engine::new(Limits { flows: 4, sessions: 4 }).unwrap();
        let (network, address) = (NetworkId::new(1), Ipv4Addr::new(10, 0, 0, 9));
        // Round robin starts at the second backend.
        let backends = [1, 0].map(|at| {
            let task = TaskId::new(at as u128);
            Backend { task, addr: SocketAddr::from((ips[at], 0)), node: None }
        });
        let mut table = RouteTable::new();
        let service = OverlayRoute::Service { address, network, backends: backends.to_vec() };
        table.insert_overlay(service).unwrap();
        engine.services.update(&RouteTable::new(), &table);
        engine.table = table;
        let (user, client) = socket::pair().unwrap();
        engine.begin(Target::Address { network, address, port }, client, None, None);
        let key = engine.flows.keys()[0];
        engine.now += LATE_US - 1;
        engine.flow_timers();
        assert!(engine.flows[key].rival.is_none(), "the first one has its time");
        engine.now += 1;
        engine.flow_timers();
        assert!(engine.flows[key].rival.is_some(), "a second task is dialled beside the first");
        (engine, tasks, user, key)
    }

    /// Either task may win, and the other dial is abandoned.
    #[test]
    fn first_task_to_accept_gets_the_client() {
        for (answers, winner, next) in [([true, false], 0, 1), ([false, true], 1, 1)] {
            let (mut engine, tasks, user, key) = offered(answers);
            send(user.as_raw_fd(), b"hello", MsgFlags::empty()).unwrap();
            let mut events = [EpollEvent::empty()];
            assert_eq!(engine.epoll.wait(&mut events, 60_000u16), Ok(1));
            engine.flow_event(key, Side::Server, events[0].events());
            let flow = &engine.flows[key];
            assert_eq!((flow.phase, flow.rival.is_none()), (Phase::Open, true), "{answers:?}");
            let mut heard = [0; 5];
            tasks[winner].listener.accept().unwrap().0.read_exact(&mut heard).unwrap();
            assert_eq!(&heard, b"hello");
            // A losing hedge is not penalized, but a stalled first dial is backed off.
            let target = flow.target;
            let picked = engine.pick(target, &[]).map(|picked| picked.task);
            assert_eq!(picked, Some(TaskId::new(next)), "{answers:?}");
        }
    }
}
