//! Tests the tunnel against peers that refuse, stop reading or shut down.

use nix::sys::socket::{Shutdown, shutdown};

use super::*;
use crate::proxy::hop::serve::JUDGED_US;

/// In TLS 1.3 the client finishes its handshake before the server has verified it.
#[test]
fn rejected_node_backs_off() {
    for (proved, again_at_once) in [(false, false), (true, true)] {
        let (mut near, far) = link();
        let mut engine = engine();
        assert!(engine.identify(identities()[0].clone()));
        near.stage = Stage::Idle;
        let key = engine.hop.links.insert(near);
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = silent.local_addr().ok();
        let peer = Peer { address, wanted: true, calls: 1, idle: vec![key], ..Peer::default() };
        engine.hop.peers.insert(NODES[1], peer);
        if proved {
            engine.hop.prove(key);
        }
        drop(far);
        engine.link_event(key, ALL | EpollFlags::EPOLLHUP);
        assert_eq!(engine.hop.links.len() == 1, again_at_once);
        assert!(engine.hop.next_due().is_some());
    }
}

#[test]
fn peer_that_does_not_read_responses_gets_backpressure() {
    let (mut near, mut far) = link();
    let mut engine = engine();
    far.stage = Stage::Idle;
    let key = engine.hop.links.insert(far);
    let frames = ControlFrame::Open(None).encode().repeat(32);
    let mut sealed = vec![0; frames.len() + RECORD_EXTRA];
    let refused = (0..10_000).any(|_| {
        let length = near.tls.seal(&mut [], &frames, &mut sealed).unwrap();
        let sent = send(near.fd.as_raw_fd(), &sealed[..length], MsgFlags::empty());
        engine.link_event(key, ALL);
        sent == Err(Errno::EAGAIN)
    });
    assert!(refused, "its answers are kept without end");
}

/// An engine with one client of a service whose only task is remote. It has `free` idle links,
/// whose far ends are returned. New links get no response.
fn calling(free: usize) -> (Engine, TcpListener, Vec<Link>) {
    let mut engine = engine();
    assert!(engine.identify(identities()[0].clone()));
    engine.hop.tools.prepare();
    let (network, address, port) = (NetworkId::new(1), Ipv4Addr::new(10, 0, 0, 9), 80);
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let (idle, far) = (0..free)
        .map(|_| {
            let (mut near, far) = link();
            (near.stage, near.proved) = (Stage::Idle, true);
            (engine.hop.links.insert(near), far)
        })
        .unzip();
    let peer = Peer { address: silent.local_addr().ok(), idle, calls: free, ..Peer::default() };
    engine.hop.peers.insert(NODES[1], peer);
    let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let backends = vec![Backend { task: TaskId::new(2), addr, node: Some(NODES[1]) }];
    let mut table = RouteTable::new();
    table.insert_overlay(OverlayRoute::Service { address, network, backends }).unwrap();
    engine.services.update(&RouteTable::new(), &table);
    engine.table = table;
    engine.begin(Target::Address { network, address, port }, socket::pair().unwrap().0, None, None);
    (engine, silent, far)
}

/// This happens while the remote proxy hands over to its successor.
#[test]
fn flow_keeps_waiting_for_an_unreachable_node() {
    let (mut engine, _silent, _) = calling(0);
    let link = engine.hop.links.keys()[0];
    engine.link_event(link, EpollFlags::EPOLLHUP);
    assert_eq!(engine.flows.len(), 1);
}

/// After the peer's power cut, a link is only found dead when it is used.
#[test]
fn dead_link_pool_does_not_fail_the_client() {
    let (mut engine, _silent, far) = calling(8);
    drop(far);
    let flow = engine.flows.keys()[0];
    engine.link_event(engine.flows[flow].link.unwrap(), ALL | EpollFlags::EPOLLHUP);
    assert_eq!(engine.flows[flow].link, None, "it waits for a new one");
    assert!(engine.hop.peers[&NODES[1]].connecting > 0);
}

#[test]
fn a_link_that_has_outlived_its_certificate_gets_no_stream() {
    for (issued, kept) in [(clock::wall(), true), (Wall(5_000_000), false)] {
        let identities = identities_from([issued, clock::wall()]);
        let (mut near, mut far) = link_of(&identities);
        let mut engine = engine();
        assert!(engine.identify(identities[1].clone()));
        engine.hop.tools.prepare();
        far.stage = Stage::Idle;
        let key = engine.hop.links.insert(far);
        engine.now = JUDGED_US;
        say(&mut near, &[ControlFrame::Open(None).encode()]);
        engine.link_event(key, ALL);
        assert_eq!(engine.hop.links.get(key).is_some(), kept);
    }
}

#[test]
fn failed_source_sends_no_fin() {
    for dead in [false, true] {
        let ((mut near, mut far), (source, task)) = (link(), socket::pair().unwrap());
        write(&task, b"half an answer");
        shutdown(task.as_raw_fd(), Shutdown::Write).unwrap();
        let mut half = Half::default();
        (half.readable, half.ending, half.dead) = (true, true, dead);
        near.collect(&mut half, &mut tools(), source.as_fd());
        hear(&mut far, &mut tools());
        assert_eq!((far.holds_data(), far.signals.contains(&ControlFrame::Fin)), (true, !dead));
    }
}
