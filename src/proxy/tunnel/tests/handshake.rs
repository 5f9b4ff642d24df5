//! Tests the tunnel listener, its limits and the authentication of peers.

use std::net::{TcpListener, TcpStream};

use nix::errno::Errno;
use nix::sys::epoll::{EpollEvent, EpollTimeout};
use skep_model::protocol::tunnel::ControlFrame;

use super::*;
use crate::tunnel::handshake::{INCOMING_HANDSHAKES_MAX, INCOMING_MAX};
use crate::tunnel::incoming::VERIFY_INTERVAL_US;

/// A proxy with a tunnel listener, and the listener's address.
fn listening_proxy(identity: &Identity) -> (Proxy, SocketAddr) {
    let mut proxy = Proxy::with_identity(identity);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let address = listener.local_addr().unwrap();
    proxy.cx.poller.add(&listener, EpollFlags::EPOLLIN, Tag::TunnelListener).unwrap();
    proxy.tunnels.listener = Some(listener.into());
    (proxy, address)
}

/// Whether the second node accepts a new tunnel from the first when it already has `incoming` of
/// them.
fn is_accepted(identities: &[Identity; 2], incoming: usize) -> bool {
    let (mut proxy, address) = listening_proxy(&identities[1]);
    proxy.tunnels.peers.insert(NODES[0], Peer { incoming, ..Peer::default() });
    let socket = TcpStream::connect(address).unwrap();
    socket.set_nonblocking(true).unwrap();
    proxy.tunnels.accept(&mut proxy.cx);
    let key = proxy.tunnel_keys()[0];
    let mut client = client_end(&identities[0], socket.into());
    client.start_handshake();
    while proxy.tunnel(key).is_some_and(|tunnel| tunnel.state == State::Handshaking) {
        read_once(&mut client);
        proxy.event(key, EpollFlags::EPOLLIN);
    }
    proxy.tunnel(key).is_some()
}

#[test]
fn oldest_incoming_handshake_is_evicted() {
    let (mut proxy, address) = listening_proxy(&identities()[1]);
    let _silent = TcpStream::connect(address).unwrap();
    proxy.tunnels.accept(&mut proxy.cx);
    let before = proxy.tunnel_keys();
    proxy.tunnels.handshakes.incoming_count = INCOMING_HANDSHAKES_MAX;
    let _next = TcpStream::connect(address).unwrap();
    proxy.tunnels.accept(&mut proxy.cx);
    let after = proxy.tunnel_keys();
    assert_eq!((before.len(), after.len()), (1, 1));
    assert_ne!(before, after);
}

#[test]
fn incoming_tunnels_are_limited_per_node() {
    let identities = identities();
    assert!(is_accepted(&identities, INCOMING_MAX - 1));
    assert!(!is_accepted(&identities, INCOMING_MAX));
}

/// Tunnels must keep working after a year without managers to renew certificates, and on a node
/// whose clock is ahead.
#[test]
fn expiry_is_enforced_only_by_nodes_with_a_current_certificate() {
    let now = clock::wall();
    let long_ago = Wall(now.0 - 2 * CERTIFICATE_LIFETIME.0);
    for (issued, accepted) in [
        ([now, now], true),
        ([long_ago, now], false),
        ([long_ago, long_ago], true),
        ([now, long_ago], true),
    ] {
        assert_eq!(is_accepted(&identities_issued_at(issued), 0), accepted, "{issued:?}");
    }
}

#[test]
fn tunnel_that_outlived_its_certificate_gets_no_stream() {
    for (issued, stays_open) in [(clock::wall(), true), (Wall(5_000_000), false)] {
        let identities = identities_issued_at([issued, clock::wall()]);
        let (mut client, server) = tunnel_pair_of(&identities);
        let mut proxy = Proxy::with_identity(&identities[1]);
        let key = proxy.add_tunnel(server, State::Idle);
        proxy.cx.now = VERIFY_INTERVAL_US;
        send_frames(&mut client, &[ControlFrame::Open(None).encode()]);
        proxy.event(key, READ_ALL);
        assert_eq!(proxy.tunnel(key).is_some(), stays_open);
    }
}

#[test]
fn descriptor_shortage_pauses_the_tunnel_listener() {
    let (Proxy { mut cx, tunnels, .. }, address) = listening_proxy(&identities()[1]);
    let _pending = TcpStream::connect(address).unwrap();
    let is_accepting = |cx: &mut Context| {
        if cx.admission.take_changed() {
            tunnels.update_interest(cx);
        }
        cx.poller.wait(&mut [EpollEvent::empty()], EpollTimeout::ZERO) == Ok(1)
    };
    assert!(is_accepting(&mut cx));
    while !cx.admission.pause_if_full(cx.now) {
        cx.admission.add_flow();
    }
    assert!(is_accepting(&mut cx), "a full proxy must accept, to report that it is full");
    assert!(!cx.admission.should_retry_accept(Errno::EMFILE, cx.now));
    assert!(!is_accepting(&mut cx));
}
