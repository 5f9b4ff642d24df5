//! Tests flows over loopback sockets, with a manual clock.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsRawFd, OwnedFd};

use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::epoll::EpollEvent;
use nix::sys::socket::{Backlog, MsgFlags, listen, send, setsockopt, sockopt};
use skep_base::id::{NetworkId, TaskId};
use skep_model::protocol::route::{Backend, HeldTargets, OverlayRoute, RouteTable};

use super::dial::HEDGE_DELAY_US;
use super::*;
use crate::context::Limits;
use crate::net::pump::COPY_BYTES;
use crate::net::socket;
use crate::routing::BackendSlot;

/// A target that is not in the routes.
const UNKNOWN_PORT: Target = Target::Port(Key { index: 0, generation: 0 });

/// For tests of tunnels with real flows.
impl Tcp {
    /// Starts a flow to `target`, and returns its key.
    pub(crate) fn connect(
        &mut self,
        cx: &mut Context,
        tunnels: &mut Tunnels,
        target: Target,
        client: OwnedFd,
    ) -> Key {
        self.start(cx, tunnels, Flow::new(target, Some(client)));
        self.flows.keys()[0]
    }

    /// Adds a flow that is dialling over `stream`.
    pub(crate) fn attach(
        &mut self,
        cx: &mut Context,
        tunnels: &mut Tunnels,
        stream: Key,
        client: OwnedFd,
    ) {
        let mut flow = Flow::new(UNKNOWN_PORT, Some(client));
        flow.stream = Some(stream);
        tunnels.set_owner(stream, self.insert(cx, flow));
    }

    pub(crate) fn disconnect(&mut self, cx: &mut Context, tunnels: &mut Tunnels, key: Key) {
        self.abort(cx, tunnels, key);
    }

    /// The backend and the stream that a flow is dialling.
    pub(crate) fn current_dial(&self, key: Key) -> (Option<BackendSlot>, Option<Key>) {
        (self.flows[key].slot, self.flows[key].stream)
    }
}

struct Fixture {
    cx: Context,
    tcp: Tcp,
    tunnels: Tunnels,
}

impl Fixture {
    fn new() -> Self {
        let cx = Context::new(Limits { flows: 4, sessions: 4 }).unwrap();
        Self { cx, tcp: Tcp::default(), tunnels: Tunnels::default() }
    }

    /// Adds a flow whose task has just accepted.
    fn open(&mut self, flow: Flow) -> Key {
        let key = self.tcp.insert(&mut self.cx, flow);
        self.tcp.on_connected(&mut self.cx, &mut self.tunnels, key);
        key
    }

    fn advance(&mut self, micros: u64) {
        self.cx.now += micros;
        self.tcp.on_timers(&mut self.cx, &mut self.tunnels);
    }

    fn event(&mut self, key: Key, side: Side, events: EpollFlags) {
        self.tcp.on_event(&mut self.cx, &mut self.tunnels, key, side, events);
    }
}

/// The dialling and the accepted end of a connection. `receive_buffer` applies to the accepted end.
fn connection(receive_buffer: Option<usize>) -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    if let Some(bytes) = receive_buffer {
        setsockopt(&listener, sockopt::RcvBuf, &bytes).unwrap();
    }
    let dialled = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    (dialled, listener.accept().unwrap().0)
}

fn flow_between(client: TcpStream, server: TcpStream) -> Flow {
    for socket in [&client, &server] {
        socket.set_nonblocking(true).unwrap();
    }
    let mut flow = Flow::new(UNKNOWN_PORT, Some(client.into()));
    flow.server = Some(server.into());
    flow
}

fn write_acknowledged(socket: &mut TcpStream, bytes: &[u8]) {
    socket.write_all(bytes).unwrap();
    while socket::unacknowledged(socket.as_fd()) > 0 {
        std::thread::yield_now();
    }
}

/// The client sends a full buffer and resets before the task accepts, and the task reads slowly.
/// The flow starts resetting before it gets its keepalive timer.
#[test]
fn flow_that_fails_while_opening_has_one_timer() {
    let mut proxy = Fixture::new();
    let (mut sender, client) = connection(None);
    write_acknowledged(&mut sender, &[7; COPY_BYTES]);
    socket::reset(sender.into());
    let mut failed = [PollFd::new(client.as_fd(), PollFlags::empty())];
    assert_eq!(poll(&mut failed, 60_000u16), Ok(1));
    let (server, _task) = connection(Some(2_048));
    setsockopt(&server, sockopt::SndBuf, &(8 * COPY_BYTES)).unwrap();
    let key = proxy.open(flow_between(client, server));
    let Fixture { cx, tcp, tunnels } = &mut proxy;
    assert_eq!(tcp.flows[key].phase, Phase::Resetting(Side::Client));
    assert_eq!(tcp.keepalive_timers.first(&mut tcp.flows), None);
    tcp.abort(cx, tunnels, key);
    assert_eq!(tcp.reset_timers.first(&mut tcp.flows), None);
}

/// Swarm's routing mesh drops idle connections after 900 s.
#[test]
fn idle_connection_survives_a_day() {
    let mut proxy = Fixture::new();
    let ((mut user, client), (server, mut task)) = (connection(None), connection(None));
    let key = proxy.open(flow_between(client, server));
    for _ in 0..24 {
        proxy.advance(3_600_000_000);
    }
    write_acknowledged(&mut user, b"still here");
    proxy.event(key, Side::Client, EpollFlags::EPOLLIN);
    let mut received = [0; 10];
    task.read_exact(&mut received).unwrap();
    assert_eq!(&received, b"still here");
}

#[test]
fn refused_datagram_closes_its_flow_at_once() {
    let mut proxy = Fixture::new();
    let closed_port = UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let (client, user) = socket::pair().unwrap();
    let mut flow = Flow::new(UNKNOWN_PORT, Some(client));
    flow.server = socket::dial_udp(closed_port, None).ok();
    (flow.udp_client, flow.phase) = (Some(Box::new(closed_port)), Phase::Open);
    let key = proxy.tcp.insert(&mut proxy.cx, flow);
    send(user.as_raw_fd(), b"?", MsgFlags::empty()).unwrap();
    proxy.event(key, Side::Client, EpollFlags::EPOLLIN);
    proxy.event(key, Side::Server, EpollFlags::EPOLLIN | EpollFlags::EPOLLERR);
    assert!(proxy.tcp.flows.get(key).is_none());
}

#[test]
fn flow_is_closed_if_its_client_joined_another_flow() {
    let mut proxy = Fixture::new();
    let (placeholder, _client) = socket::pair().unwrap();
    let (server, _task) = socket::pair().unwrap();
    let mut flow = Flow::new(UNKNOWN_PORT, Some(placeholder));
    let address = SocketAddrV4::new(Ipv4Addr::LOCALHOST, 80);
    (flow.server, flow.held_syn) = (Some(server), Some((address, address)));
    let key = proxy.open(flow);
    assert!(proxy.tcp.flows.get(key).is_none());
}

/// A fake task that completes handshakes until its backlog is full.
struct Task {
    listener: TcpListener,
    _backlog: Option<TcpStream>,
}

impl Task {
    fn new(ip: Ipv4Addr, port: u16, responds: bool) -> Self {
        let listener = TcpListener::bind((ip, port)).unwrap();
        let backlog = (!responds).then(|| {
            // The kernel accepts one connection more than the backlog, then drops SYNs.
            listen(&listener, Backlog::new(0).unwrap()).unwrap();
            TcpStream::connect(listener.local_addr().unwrap()).unwrap()
        });
        Self { listener, _backlog: backlog }
    }
}

/// Starts a flow that has dialled both tasks. Also returns the client's socket and the flow's key.
fn hedged_flow(responds: [bool; 2]) -> (Fixture, [Task; 2], OwnedFd, Key) {
    let ips = [Ipv4Addr::new(127, 0, 0, 1), Ipv4Addr::new(127, 0, 0, 2)];
    let first = Task::new(ips[0], 0, responds[0]);
    let port = first.listener.local_addr().unwrap().port();
    let tasks = [first, Task::new(ips[1], port, responds[1])];
    let mut proxy = Fixture::new();
    let (network, address) = (NetworkId::new(1), Ipv4Addr::new(10, 0, 0, 9));
    // Round robin starts at the second backend.
    let backends = [1, 0].map(|index| {
        let task = TaskId::new(index as u128);
        Backend { task, addr: SocketAddr::from((ips[index], 0)), node: None }
    });
    let mut table = RouteTable::new();
    table
        .insert_overlay(OverlayRoute::Service { address, network, backends: backends.to_vec() })
        .unwrap();
    proxy.cx.routes.update(table, 1, 0);
    let (user, client) = socket::pair().unwrap();
    let target = Target::Address { network, address, port };
    let key = proxy.tcp.connect(&mut proxy.cx, &mut proxy.tunnels, target, client);
    proxy.advance(HEDGE_DELAY_US - 1);
    assert!(proxy.tcp.flows[key].earlier_dial.is_none(), "the hedged dial started too early");
    proxy.advance(1);
    assert!(proxy.tcp.flows[key].earlier_dial.is_some(), "the second task was not dialled");
    assert_eq!(proxy.cx.now, 250_000);
    (proxy, tasks, user, key)
}

#[test]
fn a_client_of_a_paused_project_waits_for_two_minutes() {
    let (network, address) = (NetworkId::new(1), Ipv4Addr::new(10, 0, 0, 9));
    for (held, expected_secs) in [(vec![], 0), (vec![address], 120)] {
        let (mut proxy, mut table) = (Fixture::new(), RouteTable::new());
        let service = OverlayRoute::Service { address, network, backends: Vec::new() };
        let held = OverlayRoute::Held(HeldTargets { ports: Vec::new(), addresses: held });
        [service, held].into_iter().for_each(|route| table.insert_overlay(route).unwrap());
        proxy.cx.routes.update(table, 1, 0);
        let (_user, client) = socket::pair().unwrap();
        let flow = Flow::new(Target::Address { network, address, port: 80 }, Some(client));
        proxy.tcp.start(&mut proxy.cx, &mut proxy.tunnels, flow);
        while !proxy.tcp.flows.keys().is_empty() && proxy.cx.now < 600_000_000 {
            proxy.advance(HEDGE_DELAY_US);
        }
        assert_eq!(proxy.cx.now / 1_000_000, expected_secs);
    }
}

/// Either task may win, and the other dial is abandoned.
#[test]
fn first_task_to_accept_gets_the_client() {
    for (responds, winner, next) in [([true, false], 0, 1), ([false, true], 1, 1)] {
        let (mut proxy, tasks, user, key) = hedged_flow(responds);
        send(user.as_raw_fd(), b"hello", MsgFlags::empty()).unwrap();
        let mut events = [EpollEvent::empty()];
        assert_eq!(proxy.cx.poller.wait(&mut events, 60_000u16), Ok(1));
        proxy.event(key, Side::Server, events[0].events());
        let flow = &proxy.tcp.flows[key];
        assert_eq!((flow.phase, flow.earlier_dial.is_none()), (Phase::Open, true), "{responds:?}");
        let mut received = [0; 5];
        tasks[winner].listener.accept().unwrap().0.read_exact(&mut received).unwrap();
        assert_eq!(&received, b"hello");
        // A losing hedge is not penalized, but a stalled first dial is backed off.
        let picked = proxy.cx.routes.pick(flow.target, &[], proxy.cx.now);
        assert_eq!(picked.map(|picked| picked.task), Some(TaskId::new(next)), "{responds:?}");
    }
}
