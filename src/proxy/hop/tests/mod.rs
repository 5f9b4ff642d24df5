//! Tests tunnel links with both ends in one process, focusing on badly timed frames.

mod strained;

use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;

use nix::errno::Errno;
use nix::sys::epoll::{EpollEvent, EpollFlags, EpollTimeout};
use nix::sys::socket::{MsgFlags, recv, send};
use ring::aead::{AES_128_GCM, Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use rustls::{ConnectionTrafficSecrets, HandshakeKind};

use super::greeting::{CALLED_MAX, SERVED_MAX};
use super::link::{Link, Stage, Tools};
use super::own::Own;
use super::tls::{RECORD_EXTRA, Tls};
use super::{Peer, READS_MAX, SILENCE_US, WATCH_US};
use crate::base::id::{ClusterId, NetworkId, NodeId, TaskId};
use crate::base::time::Wall;
use crate::host::os::clock;
use crate::host::pki::{Authority, NodeKey, SigningRequest};
use crate::model::node::Role;
use crate::model::protocol::control::Identity;
use crate::model::protocol::route::{Backend, OverlayRoute, RouteTable};
use crate::model::protocol::tunnel::{ControlFrame, data_header};
use crate::model::security::validity::{CERTIFICATE_LIFETIME, Validity};
use crate::proxy::balance::{BackendSlot, Picked};
use crate::proxy::engine::{Engine, Limits};
use crate::proxy::flow::Flow;
use crate::proxy::pump::{Half, Step};
use crate::proxy::slab::Key;
use crate::proxy::socket;
use crate::proxy::tag::Tag;
use crate::proxy::target::Target;

/// The dialling node and the accepting node.
const NODES: [NodeId; 2] = [NodeId::new(1), NodeId::new(2)];

/// Credentials for both nodes.
fn identities() -> [Identity; 2] {
    identities_from([clock::wall(); 2])
}

/// Credentials for both nodes, issued at the given times.
fn identities_from(issued: [Wall; 2]) -> [Identity; 2] {
    let authority = Authority::generate(ClusterId::new(1), Wall(5_000_000)).unwrap();
    [0, 1].map(|at| {
        let key = NodeKey::generate().unwrap();
        let request = SigningRequest::parse(&key.create_csr().unwrap()).unwrap();
        let (node, validity) = (NODES[at], Validity::from_base(issued[at], CERTIFICATE_LIFETIME));
        Identity {
            certificate: authority.issue(&request, node, Role::Worker, validity).unwrap(),
            key: key.pkcs8().to_vec(),
            roots: vec![authority.root().der().to_vec()],
            removed: Vec::new(),
        }
    })
}

/// The client and server ends of a link, before the handshake.
fn ends(identities: &[Identity; 2], sockets: (OwnedFd, OwnedFd)) -> (Link, Link) {
    let [caller, callee] = identities.clone().map(|identity| Own::new(identity).unwrap());
    let mut config = (*caller.client).clone();
    config.enable_secret_extraction = true;
    let calling = Tls::call(Arc::new(config), NODES[1]).unwrap();
    let called = Tls::answer(callee.server).unwrap();
    let near = Link::new(sockets.0, calling, Some(NODES[1]), Stage::Greeting);
    (near, Link::new(sockets.1, called, None, Stage::Greeting))
}

fn tools() -> Tools {
    let mut tools = Tools::default();
    tools.prepare();
    tools
}

/// Reads once from the link.
fn hear(link: &mut Link, tools: &mut Tools) {
    link.readable = true;
    link.fill(tools);
}

/// Both ends of an established link. Writes are not coalesced.
fn link() -> (Link, Link) {
    link_of(&identities())
}

fn link_of(identities: &[Identity; 2]) -> (Link, Link) {
    let (mut near, mut far) = ends(identities, socket::pair().unwrap());
    let mut tools = tools();
    near.greet();
    while !(near.tls.is_ready() && far.tls.is_ready()) {
        hear(&mut far, &mut tools);
        hear(&mut near, &mut tools);
        assert!(!near.failed && !far.failed);
    }
    (near, far)
}

fn write(socket: &OwnedFd, bytes: &[u8]) {
    assert_eq!(send(socket.as_raw_fd(), bytes, MsgFlags::empty()), Ok(bytes.len()));
}

/// Sends these frames in one TLS record.
fn say(link: &mut Link, frames: &[Vec<u8>]) {
    let frames = frames.concat();
    let mut sealed = vec![0; frames.len() + RECORD_EXTRA];
    let length = link.tls.seal(&mut [], &frames, &mut sealed).unwrap();
    write(&link.fd, &sealed[..length]);
}

fn data(bytes: &[u8]) -> Vec<u8> {
    [&data_header(bytes.len())[..], bytes].concat()
}

/// Event flags that make the engine read a socket until it is empty.
const ALL: EpollFlags = EpollFlags::EPOLLIN.union(EpollFlags::EPOLLRDHUP);

fn engine() -> Engine {
    let mut engine = Engine::new(Limits { flows: 64, sessions: 4 }).unwrap();
    engine.hop.tools.prepare();
    engine
}

/// Adds a link and a flow that uses it. Returns the link's key and the client's socket.
fn stream(engine: &mut Engine, mut link: Link, stage: Stage) -> (Key, OwnedFd) {
    let (client, user) = socket::pair().unwrap();
    let nobody = Key { index: 0, generation: 0 };
    let flow = engine.flows.insert(Flow::new(Target::Listener(nobody), Some(client)));
    (link.stage, link.flow) = (stage, Some(flow));
    let key = engine.hop.links.insert(link);
    engine.flows[flow].link = Some(key);
    (key, user)
}

/// Encrypts the client's next TLS record, with any content type.
fn record(caller: Link, kind: u8, body: &[u8]) -> Vec<u8> {
    let Tls::Caller(tls) = caller.tls else { panic!("only callers are asked for their keys") };
    let (count, secrets) = tls.dangerous_into_kernel_connection().unwrap().0.tx;
    let (cipher, key, iv) = match secrets {
        ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (&AES_128_GCM, key, iv),
        ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => (&CHACHA20_POLY1305, key, iv),
        _ => panic!("a cipher that nodes do not use"),
    };
    let mut nonce: [u8; 12] = iv.as_ref().try_into().unwrap();
    nonce[4..].iter_mut().zip(count.to_be_bytes()).for_each(|(byte, count)| *byte ^= count);
    let mut sealed = [body, &[kind]].concat();
    let length = u16::try_from(sealed.len() + cipher.tag_len()).unwrap().to_be_bytes();
    let head = [23, 3, 3, length[0], length[1]];
    LessSafeKey::new(UnboundKey::new(cipher, key.as_ref()).unwrap())
        .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(head), &mut sealed)
        .unwrap();
    [&head[..], &sealed].concat()
}

#[test]
fn link_can_send_after_a_partial_handshake_message() {
    const HANDSHAKE: u8 = 22;
    // The link only fails if garbage follows the partial message.
    for (after, fails) in [(&[][..], false), (&[9; 40], true)] {
        let (near, mut far) = link();
        let mut tools = tools();
        let socket = near.fd.try_clone().unwrap();
        let part = record(near, HANDSHAKE, &[24]);
        write(&socket, &[&part, after].concat());
        hear(&mut far, &mut tools);
        assert_eq!(far.failed, fails);
        far.tell(ControlFrame::Ping, &mut tools);
        assert_eq!(far.failed, fails);
    }
}

#[test]
fn a_reset_and_the_next_stream_may_come_together() {
    let (mut near, mut far) = link();
    let (sink, _user) = socket::pair().unwrap();
    let next = ControlFrame::Open(None);
    say(&mut near, &[data(b"abc"), ControlFrame::Reset.encode(), next.encode()]);
    far.readable = true;
    let mut half = Half::default();
    let step = far.deliver(&mut half, &mut tools(), sink.as_fd());
    assert_eq!((step, far.failed, half.bytes), (Step::SourceFailed, false, 3));
    assert_eq!(far.signals, [next]);
}

#[test]
fn task_data_may_arrive_behind_a_ping_response() {
    let (near, mut far) = link();
    let mut engine = engine();
    let (key, user) = stream(&mut engine, near, Stage::Opening);
    say(&mut far, &[ControlFrame::Ping.encode(), ControlFrame::OpenOk.encode(), data(b"abc")]);
    engine.link_event(key, ALL);
    let mut heard = [0; 8];
    assert_eq!(recv(user.as_raw_fd(), &mut heard, MsgFlags::empty()), Ok(3));
}

#[test]
fn a_proxy_that_drains_keeps_streams_that_are_quiet() {
    for (draining, kept) in [(true, 1), (false, 0)] {
        let (near, _far) = link();
        let mut engine = engine();
        let address = Some(([127, 0, 0, 1], 9).into());
        let peer = Peer { address, calls: 1, busy: 1, ..Peer::default() };
        engine.hop.peers.insert(NODES[1], peer);
        let (_, _user) = stream(&mut engine, near, Stage::Open);
        (engine.draining, engine.now) = (draining, SILENCE_US);
        engine.watch_peers();
        assert_eq!(engine.hop.links.len(), kept);
    }
}

/// Silence from an unused node must not count towards its timeout.
#[test]
fn first_stream_after_an_idle_period_is_kept() {
    let (mut near, mut far) = link();
    let mut engine = engine();
    assert!(engine.identify(identities()[0].clone()));
    // The buffers are freed while the routes name no other node.
    engine.hop.tools.prepare();
    near.stage = Stage::Idle;
    let free = engine.hop.links.insert(near);
    let address = Some(([127, 0, 0, 1], 9).into());
    let peer = Peer { address, calls: 1, idle: vec![free], ..Peer::default() };
    engine.hop.peers.insert(NODES[1], peer);
    let (client, _user) = socket::pair().unwrap();
    let (network, address) = (NetworkId::new(1), Ipv4Addr::new(10, 0, 1, 2));
    let mut flow = Flow::new(Target::Address { network, address, port: 80 }, Some(client));
    flow.place = Some(BackendSlot(0));
    let flow = engine.flows.insert(flow);
    engine.now = 2 * SILENCE_US;
    let addr = (address, 80).into();
    let picked = Picked {
        place: BackendSlot(0),
        task: TaskId::new(1),
        addr,
        node: Some(NODES[1]),
        last: true,
    };
    assert!(engine.call(flow, &picked, NODES[1]));
    engine.now += WATCH_US;
    engine.watch_peers();
    assert_eq!(engine.hop.links.get(free).and_then(|link| link.flow), Some(flow));
    // The remote node needs the dialled address to decide whether the task accepts.
    hear(&mut far, &mut tools());
    let Some(ControlFrame::Open(Some(open))) = far.signals.pop_front() else {
        panic!("no stream is asked for")
    };
    assert_eq!(open.destination, Some(addr));
}

/// After the last stream has closed, a client may still fail over from a local task to a remote
/// one.
#[test]
fn draining_proxy_can_still_open_a_link() {
    let identities = identities();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut engine = Engine::new(Limits { flows: 4, sessions: 4 }).unwrap();
    assert!(engine.identify(identities[0].clone()));
    let peer = Peer { address: listener.local_addr().ok(), busy: 1, ..Peer::default() };
    engine.hop.peers.insert(NODES[1], peer);
    engine.connect_more(NODES[1]);
    let key = engine.hop.links.keys()[0];
    let socket = listener.accept().unwrap().0;
    socket.set_nonblocking(true).unwrap();
    let tls = Tls::answer(Own::new(identities[1].clone()).unwrap().server).unwrap();
    let mut far = Link::new(socket.into(), tls, None, Stage::Greeting);
    let mut tools = tools();
    while engine.hop.links.get(key).is_some_and(|link| link.stage != Stage::Idle) {
        engine.link_event(key, EpollFlags::EPOLLIN | EpollFlags::EPOLLOUT);
        hear(&mut far, &mut tools);
    }
    assert!(engine.hop.links.get(key).is_some(), "it was read into no room");
}

/// Even without a route to the node, the proxy needs a link to ping it on.
#[test]
fn node_with_streams_is_redialled() {
    for (busy, again) in [(1, true), (0, false)] {
        let mut engine = engine();
        engine.hop.peers.insert(NODES[1], Peer { busy, ..Peer::default() });
        engine.unreachable(NODES[1]);
        assert_eq!(engine.hop.next_due().is_some(), again);
    }
}

#[test]
fn small_datagrams_yield_to_other_events() {
    const MANY: usize = 100;
    let (mut near, _far) = link();
    let (source, user) = socket::pair().unwrap();
    near.datagrams = true;
    (0..MANY).for_each(|_| write(&user, b"hi"));
    let mut half = Half::default();
    half.readable = true;
    assert_eq!(near.collect(&mut half, &mut tools(), source.as_fd()), Step::Again);
    assert!(half.bytes < 2 * MANY as u64, "all of them passed in one turn");

    let (mut near, mut far) = link();
    far.datagrams = true;
    say(&mut near, &[data(&[2, 0, b'h', b'i'].repeat(MANY))]);
    far.readable = true;
    let (mut half, mut tools) = (Half::default(), tools());
    assert_eq!(far.deliver(&mut half, &mut tools, user.as_fd()), Step::Again);
    assert!((1..2 * MANY as u64).contains(&half.bytes), "all of them passed in one turn");
    assert_eq!(far.deliver(&mut half, &mut tools, user.as_fd()), Step::Wait);
    assert_eq!(half.bytes, 2 * MANY as u64);
}

#[test]
fn data_after_stream_end_yields_to_other_events() {
    let (mut near, far) = link();
    let mut engine = engine();
    let key = engine.hop.links.insert(far);
    engine.hop.links[key].stage = Stage::Ending;
    for _ in 0..=READS_MAX {
        say(&mut near, &[data(b"more")]);
    }
    engine.link_event(key, ALL);
    assert!(engine.hop.has_more());
    engine.links_again();
    assert!(!engine.hop.has_more());
}

/// An engine with a tunnel listener, and its address.
fn called(identity: &Identity) -> (Engine, SocketAddr) {
    let mut engine = engine();
    assert!(engine.identify(identity.clone()));
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let address = listener.local_addr().unwrap();
    engine.epoll.add(&listener, EpollEvent::new(EpollFlags::EPOLLIN, Tag::Hop.into())).unwrap();
    engine.hop.listener = Some(listener.into());
    engine.hop.tools.prepare();
    (engine, address)
}

#[test]
fn oldest_incoming_handshake_is_evicted() {
    let (mut engine, address) = called(&identities()[1]);
    let _silent = TcpStream::connect(address).unwrap();
    engine.hop_accept();
    let oldest = engine.hop.links.keys();
    engine.hop.greeting.called_count = CALLED_MAX;
    let _next = TcpStream::connect(address).unwrap();
    engine.hop_accept();
    let newest = engine.hop.links.keys();
    assert_eq!((oldest.len(), newest.len()), (1, 1));
    assert_ne!(oldest, newest);
}

/// Whether the second node keeps a new link from the first when it already has `served` of them.
fn is_kept(identities: &[Identity; 2], served: usize) -> bool {
    let (mut engine, address) = called(&identities[1]);
    engine.hop.peers.insert(NODES[0], Peer { served, ..Peer::default() });
    let socket = TcpStream::connect(address).unwrap();
    socket.set_nonblocking(true).unwrap();
    engine.hop_accept();
    let key = engine.hop.links.keys()[0];
    let nobody = socket::pair().unwrap().0;
    let (mut near, _) = ends(identities, (socket.into(), nobody));
    let mut tools = tools();
    near.greet();
    while engine.hop.links.get(key).is_some_and(|link| link.stage == Stage::Greeting) {
        hear(&mut near, &mut tools);
        engine.link_event(key, EpollFlags::EPOLLIN);
    }
    engine.hop.links.len() == 1
}

#[test]
fn incoming_links_are_limited_per_node() {
    let identities = identities();
    assert!(is_kept(&identities, SERVED_MAX - 1));
    assert!(!is_kept(&identities, SERVED_MAX));
}

/// The mesh must survive a year without managers, or a fast clock.
#[test]
fn expiry_is_enforced_only_by_nodes_with_a_current_certificate() {
    let now = clock::wall();
    let long_ago = Wall(now.0 - 2 * CERTIFICATE_LIFETIME.0);
    for (issued, kept) in [
        ([now, now], true),
        ([long_ago, now], false),
        ([long_ago, long_ago], true),
        ([now, long_ago], true),
    ] {
        assert_eq!(is_kept(&identities_from(issued), 0), kept, "{issued:?}");
    }
}

/// A stream may be idle for hours, as long as pings are answered.
#[test]
fn idle_stream_survives_while_pings_are_answered() {
    let (near, far) = link();
    let (mut here, mut there) = (engine(), engine());
    let address = Some(([127, 0, 0, 1], 9).into());
    let peer = Peer { address, calls: 1, busy: 1, ..Peer::default() };
    here.hop.peers.insert(NODES[1], peer);
    let (near, _user) = stream(&mut here, near, Stage::Open);
    let (far, _task) = stream(&mut there, far, Stage::Open);
    for _ in 0..3 * 3_600_000_000 / WATCH_US {
        here.now += WATCH_US;
        here.hop_timers();
        here.watch_peers();
        there.link_event(far, EpollFlags::EPOLLIN);
        here.link_event(near, EpollFlags::EPOLLIN);
        assert_eq!(here.hop.links.len(), 1);
    }
    // Without responses, the link is closed.
    for _ in 0..2 * SILENCE_US / WATCH_US {
        here.now += WATCH_US;
        here.watch_peers();
    }
    assert_eq!(here.hop.links.len(), 0);
}

/// Resumption skips certificate verification, which is slow on small boards.
#[test]
fn second_handshake_resumes_the_session() {
    let [caller, callee] = identities().map(|identity| Own::new(identity).unwrap());
    let greet = || {
        let sockets = socket::pair().unwrap();
        let calling = Tls::call(Arc::clone(&caller.client), NODES[1]).unwrap();
        let called = Tls::answer(Arc::clone(&callee.server)).unwrap();
        let mut near = Link::new(sockets.0, calling, Some(NODES[1]), Stage::Greeting);
        let mut far = Link::new(sockets.1, called, None, Stage::Greeting);
        let mut tools = tools();
        near.greet();
        while !(near.tls.is_ready() && far.tls.is_ready()) {
            hear(&mut far, &mut tools);
            hear(&mut near, &mut tools);
        }
        // Session tickets arrive after the handshake.
        far.tell(ControlFrame::Ping, &mut tools);
        hear(&mut near, &mut tools);
        let Tls::Caller(tls) = near.tls else { panic!("it calls") };
        tls.handshake_kind()
    };
    assert_eq!(greet(), Some(HandshakeKind::Full));
    assert_eq!(greet(), Some(HandshakeKind::Resumed));
}

#[test]
fn descriptor_shortage_pauses_the_tunnel_listener() {
    let (mut engine, address) = called(&identities()[1]);
    let _waiting = TcpStream::connect(address).unwrap();
    let told = |engine: &Engine| {
        engine.epoll.wait(&mut [EpollEvent::empty()], EpollTimeout::ZERO).unwrap()
    };
    assert_eq!(told(&engine), 1);
    engine.pause(None);
    assert_eq!(told(&engine), 1, "a full proxy says so");
    assert!(!engine.accepts_on(Errno::EMFILE));
    assert_eq!(told(&engine), 0);
}

/// The service runs on two nodes that accept TCP connections but never respond.
#[test]
fn unresponsive_node_is_deprioritized_and_its_queue_pruned() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut engine = engine();
    assert!(engine.identify(identities()[0].clone()));
    let (network, address, port) = (NetworkId::new(1), Ipv4Addr::new(10, 0, 0, 9), 80);
    let backends = [2, 3].map(|number| {
        let (task, node) = (TaskId::new(number), NodeId::new(number));
        let peer = Peer { address: silent.local_addr().ok(), ..Peer::default() };
        engine.hop.peers.insert(node, peer);
        Backend { task, addr: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)), node: Some(node) }
    });
    let mut table = RouteTable::new();
    let service = OverlayRoute::Service { address, network, backends: backends.to_vec() };
    table.insert_overlay(service).unwrap();
    engine.services.update(&RouteTable::new(), &table);
    engine.table = table;
    let target = Target::Address { network, address, port };
    let client = || socket::pair().unwrap().0;
    engine.begin(target, client(), None, None);
    let key = engine.flows.keys()[0];
    let first = engine.flows[key].place;
    engine.now += 300_000;
    engine.flow_timers();
    engine.cut(key);
    let next = engine.pick(target, &[]).map(|picked| picked.place);
    assert!(next.is_some() && next != first);

    for _ in 0..20 {
        engine.begin(target, client(), None, None);
        engine.cut(engine.flows.keys()[0]);
    }
    let waiting = engine.hop.peers.values().map(|peer| peer.waiting.len());
    assert!(waiting.max() <= Some(2), "who has gone is still in the queue");
}
