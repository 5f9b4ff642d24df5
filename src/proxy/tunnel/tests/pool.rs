//! Tests the pool of outgoing tunnels with peers that do not respond, reject this node or shut
//! down.
//!
//! A *tunnel* is one TLS connection between two nodes' proxies. A *flow* is the proxy's state for
//! one client connection. To reach a remote task, a flow opens a *stream*, which waits for an idle
//! tunnel and then occupies it until the stream closes. A *draining* proxy is shutting down and
//! only finishes its existing flows.

use std::net::{Ipv4Addr, TcpListener};

use skep_base::id::{NetworkId, TaskId};
use skep_model::protocol::route::Backend;
use skep_model::protocol::tunnel::ControlFrame;

use super::*;
use crate::routing::Target;
use crate::tunnel::health::{HEALTH_INTERVAL_US, PEER_TIMEOUT_US};
use crate::tunnel::pool::STALLED_AFTER_US;

const SERVICE_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 9);
const NETWORK: NetworkId = NetworkId::new(1);
const SERVICE: Target = Target::Address { network: NETWORK, address: SERVICE_ADDRESS, port: 80 };

/// A peer with one tunnel, which has a stream.
fn busy_peer() -> Peer {
    Peer { address: Some(([127, 0, 0, 1], 9).into()), outgoing: 1, busy: 1, ..Peer::default() }
}

impl Proxy {
    /// A proxy whose [`SERVICE`] has a task on each of `nodes`. The nodes' address is that of the
    /// returned listener, which accepts TCP connections but never responds.
    fn with_remote_service(nodes: &[NodeId]) -> (Self, TcpListener) {
        let mut proxy = Self::with_identity(&identities()[0]);
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut backends = Vec::new();
        for (task, node) in (1..).zip(nodes) {
            let peer = Peer { address: silent.local_addr().ok(), ..Peer::default() };
            proxy.tunnels.peers.insert(*node, peer);
            let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
            backends.push(Backend { task: TaskId::new(task), addr, node: Some(*node) });
        }
        let mut table = RouteTable::new();
        let service =
            OverlayRoute::Service { address: SERVICE_ADDRESS, network: NETWORK, backends };
        table.insert_overlay(service).unwrap();
        proxy.cx.routes.update(table, 1, 0);
        (proxy, silent)
    }

    /// Adds an idle tunnel to the second node. Returns its key and its remote end.
    fn add_idle_tunnel(&mut self) -> (Key, Tunnel) {
        let (client, server) = tunnel_pair();
        let key = self.add_tunnel(client, State::Idle);
        let peer = self.tunnels.peers.get_mut(&NODES[1]).unwrap();
        peer.outgoing += 1;
        peer.idle.push(key);
        (key, server)
    }

    /// Starts a flow to [`SERVICE`].
    fn connect(&mut self) -> Key {
        self.tcp.connect(&mut self.cx, &mut self.tunnels, SERVICE, socket::pair().unwrap().0)
    }

    /// The tunnel of a flow's stream.
    fn tunnel_of(&self, flow: Key) -> Option<Key> {
        let (_, stream) = self.tcp.current_dial(flow);
        self.tunnels.streams[stream.unwrap()].tunnel
    }

    fn check_health_after(&mut self, micros: u64) {
        self.cx.now += micros;
        self.tunnels.check_health(&self.cx);
        self.tcp.handle_stream_events(&mut self.cx, &mut self.tunnels);
    }
}

/// A draining proxy has no idle tunnel to send pings over, so it must not close a stream just
/// because the peer has sent nothing.
#[test]
fn draining_proxy_keeps_streams_open_past_the_peer_timeout() {
    for (draining, stays_open) in [(true, true), (false, false)] {
        let (client, _server) = tunnel_pair();
        let mut proxy = Proxy::new();
        proxy.tunnels.peers.insert(NODES[1], busy_peer());
        let (_, _user) = proxy.add_stream(client, State::Open);
        proxy.cx.draining = draining;
        proxy.check_health_after(HEALTH_INTERVAL_US);
        proxy.check_health_after(PEER_TIMEOUT_US);
        assert_eq!(proxy.tunnel_keys().len(), usize::from(stays_open));
    }
}

/// The time while a node was unused must not count towards its timeout.
#[test]
fn first_stream_after_an_idle_period_stays_open() {
    let (mut proxy, _silent) = Proxy::with_remote_service(&[NODES[1]]);
    let (key, mut server) = proxy.add_idle_tunnel();
    proxy.cx.now = 2 * PEER_TIMEOUT_US;
    let flow = proxy.connect();
    proxy.check_health_after(HEALTH_INTERVAL_US);
    assert_eq!(proxy.tunnel_of(flow), Some(key));
    // The remote node needs the dialled address to decide whether the task accepts.
    read_once(&mut server);
    let Some(ControlFrame::Open(Some(open))) = server.frames.pop_front() else {
        panic!("no OPEN was sent")
    };
    assert_eq!(open.destination, Some((SERVICE_ADDRESS, 80).into()));
}

/// After the last stream has closed, a client may still fail over from a local task to a remote
/// one.
#[test]
fn draining_proxy_can_still_open_a_tunnel() {
    let identities = identities();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut proxy = Proxy::with_identity(&identities[0]);
    proxy.tunnels.buffers.free();
    let peer = Peer { address: listener.local_addr().ok(), busy: 1, ..Peer::default() };
    proxy.tunnels.peers.insert(NODES[1], peer);
    proxy.tunnels.fill_pool(&proxy.cx, NODES[1]);
    let key = proxy.tunnel_keys()[0];
    let socket = listener.accept().unwrap().0;
    socket.set_nonblocking(true).unwrap();
    let mut server = server_end(&identities[1], socket.into());
    while proxy.tunnel(key).is_some_and(|tunnel| tunnel.state != State::Idle) {
        proxy.event(key, EpollFlags::EPOLLIN | EpollFlags::EPOLLOUT);
        read_once(&mut server);
    }
    assert!(proxy.tunnel(key).is_some(), "the handshake failed: fill_pool must reallocate buffers");
}

/// After a failed connection attempt, the proxy reconnects to a node with open streams even if the
/// routes list no task there. Health check pings need a separate, idle tunnel.
#[test]
fn proxy_reconnects_to_a_node_with_open_streams() {
    for (busy, reconnects) in [(1, true), (0, false)] {
        let Proxy { cx, mut tunnels, .. } = Proxy::new();
        tunnels.peers.insert(NODES[1], Peer { busy, ..Peer::default() });
        tunnels.on_connect_failed(&cx, NODES[1]);
        assert_eq!(tunnels.next_deadline().is_some(), reconnects);
    }
}

/// A stream may be idle for hours, as long as the peer responds. No ping is sent here, because the
/// peer has no idle tunnel. Each `EPOLLIN` event stands in for a response and resets the timeout.
#[test]
fn idle_stream_survives_while_its_connection_is_readable() {
    let (client, server) = tunnel_pair();
    let (mut local, mut remote) = (Proxy::new(), Proxy::new());
    local.tunnels.peers.insert(NODES[1], busy_peer());
    let (client, _user) = local.add_stream(client, State::Open);
    let (server, _task) = remote.add_stream(server, State::Open);
    for _ in 0..3 * 3_600_000_000 / HEALTH_INTERVAL_US {
        local.check_health_after(HEALTH_INTERVAL_US);
        local.tunnels.on_timers(&local.cx);
        remote.event(server, EpollFlags::EPOLLIN);
        local.event(client, EpollFlags::EPOLLIN);
        assert!(local.tunnel(client).is_some());
    }
    // Without responses, the tunnel lasts for five minutes.
    for (seconds, stays_open) in [(304, true), (10, false)] {
        for _ in 0..seconds * 1_000_000 / HEALTH_INTERVAL_US {
            local.check_health_after(HEALTH_INTERVAL_US);
        }
        assert_eq!(local.tunnel(client).is_some(), stays_open);
    }
    assert!(local.tunnels.is_empty());
}

#[test]
fn unresponsive_node_is_deprioritized_and_its_queue_pruned() {
    let (mut proxy, _silent) = Proxy::with_remote_service(&[NODES[1], NodeId::new(3)]);
    let flow = proxy.connect();
    let (first, _) = proxy.tcp.current_dial(flow);
    proxy.cx.now += 300_000;
    proxy.tcp.on_timers(&mut proxy.cx, &mut proxy.tunnels);
    proxy.tcp.disconnect(&mut proxy.cx, &mut proxy.tunnels, flow);
    let next = proxy.cx.routes.pick(SERVICE, &[], proxy.cx.now).map(|picked| picked.slot);
    assert!(next.is_some() && next != first);

    for _ in 0..20 {
        let flow = proxy.connect();
        proxy.tcp.disconnect(&mut proxy.cx, &mut proxy.tunnels, flow);
    }
    let queued = proxy.tunnels.peers.values().map(|peer| peer.queue.len());
    assert!(queued.max() <= Some(2), "closed streams are still queued");
}

/// In TLS 1.3 the client finishes its handshake before the server has verified it. A tunnel that
/// closes before it is confirmed may therefore have been rejected, so the proxy must back off.
#[test]
fn proxy_backs_off_when_an_unconfirmed_tunnel_closes() {
    for (confirmed, reconnects_at_once) in [(false, false), (true, true)] {
        let (mut proxy, _silent) = Proxy::with_remote_service(&[NODES[1]]);
        proxy.tunnels.peers.get_mut(&NODES[1]).unwrap().has_tasks = true;
        let (key, server) = proxy.add_idle_tunnel();
        if confirmed {
            proxy.tunnels.confirm(key);
        }
        drop(server);
        proxy.event(key, READ_ALL | EpollFlags::EPOLLHUP);
        assert_eq!(proxy.tunnel_keys().len() == 1, reconnects_at_once);
        assert!(proxy.tunnels.next_deadline().is_some());
    }
}

/// A node is briefly unreachable while its proxy hands over to a new process, so a failed
/// connection attempt must not close the client's flow.
#[test]
fn flow_keeps_waiting_for_an_unreachable_node() {
    let (mut proxy, _silent) = Proxy::with_remote_service(&[NODES[1]]);
    proxy.connect();
    proxy.event(proxy.tunnel_keys()[0], EpollFlags::EPOLLHUP);
    assert_eq!(proxy.cx.admission.flows(), 1);
}

/// If the peer loses power, the proxy only detects the broken idle tunnels when it uses one.
#[test]
fn flow_waits_for_a_new_tunnel_when_idle_tunnels_are_broken() {
    let (mut proxy, _silent) = Proxy::with_remote_service(&[NODES[1]]);
    let (keys, remote_ends): (Vec<_>, Vec<_>) = (0..8).map(|_| proxy.add_idle_tunnel()).unzip();
    keys.into_iter().for_each(|key| proxy.tunnels.confirm(key));
    let flow = proxy.connect();
    drop(remote_ends);
    proxy.event(proxy.tunnel_of(flow).unwrap(), READ_ALL | EpollFlags::EPOLLHUP);
    assert_eq!(proxy.tunnel_of(flow), None, "the flow must wait for a new tunnel");
    assert!(proxy.tunnels.peers[&NODES[1]].connecting > 0);
}

/// The unread bytes of a socket pair stand in for data that TCP has to retransmit.
#[test]
fn stream_gets_no_tunnel_that_is_stalled() {
    for (unacknowledged, awaits_ping) in [(false, false), (true, false), (false, true)] {
        let (mut proxy, _silent) = Proxy::with_remote_service(&[NODES[1]]);
        let (key, _server) = proxy.add_idle_tunnel();
        proxy.tunnels.tunnels[key].awaits_ping = awaits_ping;
        if unacknowledged {
            send_frames(&mut proxy.tunnels.tunnels[key], &[ControlFrame::Fin.encode()]);
        }
        proxy.cx.now += 2 * STALLED_AFTER_US;
        let flow = proxy.connect();
        assert_eq!(proxy.tunnel_of(flow).is_none(), unacknowledged || awaits_ping);
        assert!(proxy.tunnel(key).is_some(), "the tunnel must still deliver its data");
    }
}

#[test]
fn stream_does_not_wait_for_a_stalled_connection_attempt() {
    for (age_us, attempts) in [(STALLED_AFTER_US / 2, 1), (2 * STALLED_AFTER_US, 2)] {
        let (mut proxy, _silent) = Proxy::with_remote_service(&[NODES[1]]);
        let first = proxy.connect();
        proxy.tcp.disconnect(&mut proxy.cx, &mut proxy.tunnels, first);
        proxy.tunnels.peers.get_mut(&NODES[1]).unwrap().queue.clear();
        proxy.cx.now += age_us;
        proxy.connect();
        assert_eq!(proxy.tunnels.peers[&NODES[1]].connecting, attempts);
    }
}

#[test]
fn a_limit_is_reported_for_a_stream_that_was_queued_below_it() {
    let exec_root = std::env::temp_dir().join(format!("skep-limit-{}", std::process::id()));
    std::fs::create_dir_all(&exec_root).unwrap();
    let (mut proxy, _silent) = Proxy::with_remote_service(&NODES[1..]);
    proxy.cx.limit_warning.set_exec_root(Some(&exec_root));
    let is_reported = || exec_root.join("connection-limit").exists();
    proxy.connect();
    assert!(!is_reported());

    // Other streams of the same client take the remaining tunnels.
    let (client, peer) = (Some(SERVICE_ADDRESS.into()), proxy.tunnels.peers.get_mut(&NODES[1]));
    let peer = peer.unwrap();
    peer.queue[0].client = client;
    peer.busy = 21_000;
    (0..peer.busy).for_each(|_| peer.shares.add(client));
    let _server = proxy.add_idle_tunnel();
    proxy.tunnels.assign_tunnels(&proxy.cx, NODES[1]);
    assert!(is_reported());
    std::fs::remove_dir_all(&exec_root).unwrap();
}
