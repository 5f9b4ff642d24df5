//! Checks that tunnel streams are refused to non-members, removed nodes, nodes without a task on
//! the network and peers that violate the protocol, while the proxy keeps serving others.

use std::collections::VecDeque;
use std::sync::Arc;

use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, socket};
use rustls::client::ResolvesClientCert;
use rustls::pki_types::ServerName;
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, ClientConnection, SignatureScheme, StreamOwned};
use skep::base::id::NetworkId;
use skep::host::peers::{Clocks, Endpoint};
use skep::host::pki::{Credentials, Root, Trust};
use skep::model::hop::{Decoder, Open, Reason, Signal, Through};

use super::*;

/// A hand-driven tunnel client.
struct Caller {
    stream: StreamOwned<ClientConnection, TcpStream>,
    decoder: Decoder,
}

/// A certificate resolver without a client certificate.
#[derive(Debug)]
struct Nobody;

impl ResolvesClientCert for Nobody {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        None
    }

    fn has_certs(&self) -> bool {
        false
    }
}

impl Caller {
    /// Connects to the node at index 1 (node ID 2) with `identity`.
    fn new(identity: &Identity) -> Self {
        Self::with(&config(identity))
    }

    /// Connects without a certificate. TLS alone allows this, because a joining node has none.
    fn nobody(identity: &Identity) -> Self {
        let mut config = (*config(identity)).clone();
        config.client_auth_cert_resolver = Arc::new(Nobody);
        Self::with(&Arc::new(config))
    }

    fn with(config: &Arc<ClientConfig>) -> Self {
        let name = ServerName::try_from("n2").unwrap();
        let tls = ClientConnection::new(Arc::clone(config), name).unwrap();
        let socket = connect(&format!("{}:{}", ip_of(1), hop::PORT));
        Self { stream: StreamOwned::new(tls, socket), decoder: Decoder::default() }
    }

    fn say(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        self.stream.write_all(bytes)?;
        self.stream.flush()
    }

    /// The next frame, or how the connection ended.
    fn hear(&mut self) -> std::io::Result<Signal> {
        let (mut data, mut signals) = (Vec::new(), VecDeque::new());
        loop {
            let mut buffer = [0; 1_024];
            let length = self.stream.read(&mut buffer)?;
            if length == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            self.decoder.take(&buffer[..length], &mut data, &mut signals).unwrap();
            if let Some(signal) = signals.pop_front() {
                return Ok(signal);
            }
        }
    }

    fn ask(&mut self, open: Open) -> std::io::Result<Signal> {
        self.say(&Signal::Open(Some(open)).encode())?;
        self.hear()
    }
}

/// Returns the TLS client configuration that nodes use for each other.
fn config(identity: &Identity) -> Arc<ClientConfig> {
    let key = NodeKey::from_pkcs8(identity.key.clone()).unwrap();
    let roots: Vec<Root> =
        identity.roots.iter().cloned().map(|der| Root::parse(der).unwrap()).collect();
    let trust = Trust::new(roots.clone()).unwrap();
    let own = Credentials::new(key, identity.certificate.clone(), roots, Wall(0)).unwrap();
    Endpoint::new(&own, trust, Clocks::default()).unwrap().configs().0
}

/// A network that the caller has a task on, and one that it has not.
const COMMON: NetworkId = NetworkId::new(5);
const OTHER: NetworkId = NetworkId::new(6);

/// The routes of a node with one task, which is on both networks and behind port 80.
fn routes(server: SocketAddr) -> RouteTable {
    let task = task_of(server);
    let mut table = RouteTable::new();
    let key = tcp(80);
    let backends = vec![Backend { task, addr: server, node: None }];
    let (mode, source) = (PublishMode::Ingress, Source::Gateway);
    table.insert(Listener { key, mode, source, backends: backends.clone() }).unwrap();
    // A host-mode port, which is not reachable through another node.
    let (key, mode) = (tcp(82), PublishMode::Host);
    table.insert(Listener { key, mode, source, backends }).unwrap();
    let peer = SocketAddr::from((ip_of(0), hop::PORT));
    let here = |network, address: [u8; 4], node| OverlayRoute::Task {
        address: address.into(),
        network,
        task,
        node,
    };
    for route in [
        OverlayRoute::Peer { node: NodeId::new(1), address: peer },
        OverlayRoute::Peer { node: NodeId::new(7), address: peer },
        here(COMMON, [127, 0, 5, 1], None),
        here(COMMON, [127, 0, 5, 2], Some(NodeId::new(1))),
        here(OTHER, [127, 0, 6, 1], None),
        // The task is out of this service's rotation.
        OverlayRoute::Service {
            address: [127, 0, 5, 9].into(),
            network: COMMON,
            backends: Vec::new(),
        },
    ] {
        table.insert_overlay(route).unwrap();
    }
    table
}

#[test]
fn only_authorized_members_can_open_streams() {
    in_namespace(|| {
        let mut lan = Lan::new(2);
        lan.enter(1);
        let server = echo_task("0.0.0.0:0", "one");
        lan.publish_everywhere(&[(1, server)]);
        let task = task_of(server);
        lan.nodes[1].world.plane().set_routes(&routes(server)).unwrap();
        lan.enter(0);

        let member = identity(&lan.authority, NodeId::new(1));
        let through = |port| Through::Port { port, protocol: Protocol::Tcp };
        let on = |network, address: [u8; 4]| Through::Network {
            network,
            address: address.into(),
            port: server.port(),
            protocol: Protocol::Tcp,
        };
        let open = Open { task, to: through(80), client: None, asked: None };
        assert_eq!(Caller::new(&member).ask(open).unwrap(), Signal::OpenOk);
        assert!(Caller::nobody(&member).ask(open).is_err(), "a client certificate is required");
        let mut caller = Caller::new(&member);
        let mut ask = |to| caller.ask(Open { task, to, client: None, asked: None }).unwrap();
        assert_eq!(ask(through(81)), Signal::Refused(Reason::NoTask));
        assert_eq!(ask(through(82)), Signal::Refused(Reason::NoTask));
        assert_eq!(ask(on(OTHER, [127, 0, 6, 1])), Signal::Refused(Reason::NotOnNetwork));
        assert_eq!(ask(on(COMMON, [127, 0, 6, 1])), Signal::Refused(Reason::NoTask));
        assert_eq!(ask(on(COMMON, [127, 0, 5, 2])), Signal::Refused(Reason::NoTask));
        assert_eq!(ask(on(COMMON, [127, 0, 5, 1])), Signal::OpenOk);
        let to = on(COMMON, [127, 0, 5, 1]);
        let by = |address: [u8; 4]| Open {
            task,
            to,
            client: None,
            asked: Some(SocketAddr::from((address, server.port()))),
        };
        let mut caller = Caller::new(&member);
        assert_eq!(caller.ask(by([127, 0, 5, 9])).unwrap(), Signal::Refused(Reason::NoTask));
        assert_eq!(caller.ask(by([127, 0, 5, 1])).unwrap(), Signal::OpenOk);
        let open = Open { task, to: through(80), client: None, asked: None };
        assert_eq!(Caller::new(&member).ask(open).unwrap(), Signal::OpenOk);
        // A node without tasks can reach only published ports.
        let mut idle = Caller::new(&identity(&lan.authority, NodeId::new(7)));
        let inside = Open { task, to: on(COMMON, [127, 0, 5, 1]), client: None, asked: None };
        assert_eq!(idle.ask(inside).unwrap(), Signal::Refused(Reason::NotOnNetwork));
        assert_eq!(idle.ask(open).unwrap(), Signal::OpenOk);

        // A node that is missing from the routes: it was removed, and this node has no other notice
        // of that.
        let mut gone = Caller::new(&identity(&lan.authority, NodeId::new(8)));
        assert_eq!(gone.ask(open).unwrap(), Signal::Refused(Reason::NotOnNetwork));

        // A certificate with the same contents from another cluster's root is rejected.
        let stranger = Authority::generate(ClusterId::new(1), Wall(5_000_000)).unwrap();
        let mut forged = identity(&stranger, NodeId::new(1));
        forged.roots.push(lan.authority.root().der().to_vec());
        Caller::new(&forged).ask(open).unwrap_err();

        // A removed node is rejected as soon as the proxy is notified.
        let mut removed = Caller::new(&member);
        assert_eq!(removed.ask(open).unwrap(), Signal::OpenOk);
        let mut own = identity(&lan.authority, NodeId::new(2));
        own.removed.push(NodeId::new(1));
        lan.nodes[1].world.plane().identify(Some(own));
        lan.nodes[1].world.plane().stats().unwrap();
        let ended = loop {
            if let Err(ended) = removed.hear() {
                break ended.kind();
            }
        };
        assert_ne!(ended, ErrorKind::WouldBlock, "the removed node's stream is still open");
        Caller::new(&member).ask(open).unwrap_err();
    });
}

#[test]
fn protocol_violation_closes_only_its_connection() {
    in_namespace(|| {
        let mut lan = Lan::new(2);
        lan.enter(1);
        let server = echo_task("127.0.0.1:0", "one");
        lan.publish_everywhere(&[(1, server)]);
        lan.enter(0);
        let member = identity(&lan.authority, NodeId::new(1));
        let to = Through::Port { port: 80, protocol: Protocol::Tcp };
        let open =
            Signal::Open(Some(Open { task: task_of(server), to, client: None, asked: None }))
                .encode();
        let data = [&hop::data_head(3)[..], b"abc"].concat();
        let nonsense: [Vec<u8>; 8] = [
            vec![0; 100],
            vec![255; 100],
            data.clone(),
            Signal::OpenOk.encode(),
            Signal::Fin.encode(),
            [open.clone(), data].concat(),
            [open.clone(), open.clone()].concat(),
            Signal::Ping.encode().repeat(1_000),
        ];
        for bytes in nonsense {
            let mut caller = Caller::new(&member);
            let mut ended = caller.say(&bytes);
            while ended.is_ok() {
                ended = caller.hear().map(|_| ());
            }
            let kind = ended.unwrap_err().kind();
            assert_ne!(kind, ErrorKind::WouldBlock, "{bytes:?} did not close the connection");
        }
        // A peer with another protocol version gets a refusal and can retry.
        let mut newer = Caller::new(&member);
        newer.say(&[1, 3, 0, 9, 9, 9]).unwrap();
        assert_eq!(newer.hear().unwrap(), Signal::Refused(Reason::Version));
        newer.say(&open).unwrap();
        assert_eq!(newer.hear().unwrap(), Signal::OpenOk);
        // Non-TLS bytes, and an idle connection.
        let at = format!("{}:{}", ip_of(1), hop::PORT);
        let silent = connect(&at);
        let mut noise = connect(&at);
        drop(noise.write_all(&[7; 50_000]));
        drop(noise.read(&mut [0; 100]));
        for _ in 0..10 {
            assert_eq!(name_at("127.0.0.1:80").unwrap(), "one");
        }
        drop(silent);
    });
}

#[test]
fn traffic_between_nodes_is_encrypted() {
    const SECRET: &[u8] = b"what nobody else may read";
    in_namespace(|| {
        let mut lan = Lan::new(2);
        setns(&lan.bridge, CloneFlags::CLONE_NEWNET).unwrap();
        let (raw, flags) = (SockType::Raw, SockFlag::SOCK_NONBLOCK);
        let wire = socket(AddressFamily::Packet, raw, flags, SockProtocol::EthAll).unwrap();
        lan.enter(1);
        let task = after_the_end("127.0.0.1:0");
        lan.publish_everywhere(&[(1, task)]);
        lan.enter(0);
        for _ in 0..20 {
            let mut stream = connect("127.0.0.1:80");
            stream.write_all(SECRET).unwrap();
            stream.shutdown(Shutdown::Write).unwrap();
            let mut got = Vec::new();
            stream.read_to_end(&mut got).unwrap();
            assert_eq!(got, SECRET);
        }
        let (mut seen, mut frame) = (0, vec![0; 65_536]);
        while let Ok(length) = recv(wire.as_raw_fd(), &mut frame, MsgFlags::empty()) {
            let read = frame[..length].windows(SECRET.len()).any(|bytes| bytes == SECRET);
            assert!(!read, "in a frame of {length} bytes");
            seen += length;
        }
        assert!(seen > 20 * SECRET.len(), "{seen} bytes passed");
    });
}
