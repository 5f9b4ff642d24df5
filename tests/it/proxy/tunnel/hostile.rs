//! Checks that tunnel streams are refused to non-members, removed nodes, nodes without a task on
//! the network and peers that violate the protocol, while the proxy keeps serving others.

use std::collections::VecDeque;
use std::sync::Arc;

use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, socket};
use rustls::client::ResolvesClientCert;
use rustls::pki_types::ServerName;
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, ClientConnection, SignatureScheme, StreamOwned};
use skep_base::id::NetworkId;
use skep_host::peers::{Clocks, Endpoint};
use skep_host::pki::{Credentials, Root, Trust};
use skep_model::protocol::tunnel::{ControlFrame, Decoder, Open, RefusalReason, StreamTarget};

use super::*;

/// A hand-driven tunnel client.
struct TunnelClient {
    stream: StreamOwned<ClientConnection, TcpStream>,
    decoder: Decoder,
}

/// A certificate resolver without a client certificate.
#[derive(Debug)]
struct NoClientCert;

impl ResolvesClientCert for NoClientCert {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        None
    }

    fn has_certs(&self) -> bool {
        false
    }
}

impl TunnelClient {
    /// Connects to the node at index 1 (node ID 2) with `identity`.
    fn new(identity: &Identity) -> Self {
        Self::with(&config(identity))
    }

    /// Connects without a certificate. TLS alone allows this, because a joining node has none.
    fn anonymous(identity: &Identity) -> Self {
        let mut config = (*config(identity)).clone();
        config.client_auth_cert_resolver = Arc::new(NoClientCert);
        Self::with(&Arc::new(config))
    }

    fn with(config: &Arc<ClientConfig>) -> Self {
        let name = ServerName::try_from("n2").unwrap();
        let tls = ClientConnection::new(Arc::clone(config), name).unwrap();
        let socket = connect(&format!("{}:{}", ip_of(1), tunnel::PORT));
        Self { stream: StreamOwned::new(tls, socket), decoder: Decoder::default() }
    }

    fn send(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        self.stream.write_all(bytes)?;
        self.stream.flush()
    }

    /// The next frame, or how the connection ended.
    fn recv(&mut self) -> std::io::Result<ControlFrame> {
        let (mut data, mut signals) = (Vec::new(), VecDeque::new());
        loop {
            let mut buffer = [0; 1_024];
            let length = self.stream.read(&mut buffer)?;
            if length == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            self.decoder.decode(&buffer[..length], &mut data, &mut signals).unwrap();
            if let Some(signal) = signals.pop_front() {
                return Ok(signal);
            }
        }
    }

    fn open_stream(&mut self, open: Open) -> std::io::Result<ControlFrame> {
        self.send(&ControlFrame::Open(Some(open)).encode())?;
        self.recv()
    }
}

/// Returns the TLS client configuration that nodes use for each other.
fn config(identity: &Identity) -> Arc<ClientConfig> {
    let key = NodeKey::from_pkcs8(identity.key.clone()).unwrap();
    let roots: Vec<Root> =
        identity.roots.iter().cloned().map(|der| Root::parse(der).unwrap()).collect();
    let trust = Trust::new(roots.clone()).unwrap();
    let credentials = Credentials::new(key, identity.certificate.clone(), roots, Wall(0)).unwrap();
    Endpoint::new(&credentials, trust, Clocks::default()).unwrap().configs().0
}

/// A network that the caller has a task on, and one that it has not.
const COMMON: NetworkId = NetworkId::new(5);
const OTHER: NetworkId = NetworkId::new(6);

/// The routes of a node with one task, which is on both networks and behind port 80.
fn routes(server: SocketAddr) -> RouteTable {
    let task = task_id_for(server);
    let mut table = RouteTable::new();
    let key = tcp(80);
    let backends = vec![Backend { task, addr: server, node: None }];
    let (mode, source) = (PublishMode::Ingress, Source::Gateway);
    table.insert(Listener { key, mode, source, backends: backends.clone() }).unwrap();
    // A host-mode port, which is not reachable through another node.
    let (key, mode) = (tcp(82), PublishMode::Host);
    table.insert(Listener { key, mode, source, backends }).unwrap();
    let peer = SocketAddr::from((ip_of(0), tunnel::PORT));
    let task_route = |network, address: [u8; 4], node| OverlayRoute::Task {
        address: address.into(),
        network,
        task,
        node,
    };
    for route in [
        OverlayRoute::Peer { node: NodeId::new(1), address: peer },
        OverlayRoute::Peer { node: NodeId::new(7), address: peer },
        task_route(COMMON, [127, 0, 5, 1], None),
        task_route(COMMON, [127, 0, 5, 2], Some(NodeId::new(1))),
        task_route(OTHER, [127, 0, 6, 1], None),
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
        let task = task_id_for(server);
        lan.nodes[1].proxy.dataplane().set_routes(&routes(server)).unwrap();
        lan.enter(0);

        let member = identity(&lan.authority, NodeId::new(1));
        let no_task = || ControlFrame::Refused(RefusalReason::NoTask);
        let not_on_network = || ControlFrame::Refused(RefusalReason::NotOnNetwork);
        let through = |port| StreamTarget::Port { port, protocol: Protocol::Tcp };
        let via_network = |network, address: [u8; 4]| StreamTarget::Network {
            network,
            address: address.into(),
            port: server.port(),
            protocol: Protocol::Tcp,
        };
        let open = Open { task, target: through(80), client: None, destination: None };
        assert_eq!(TunnelClient::new(&member).open_stream(open).unwrap(), ControlFrame::OpenOk);
        assert!(
            TunnelClient::anonymous(&member).open_stream(open).is_err(),
            "a client certificate is required"
        );
        let mut client = TunnelClient::new(&member);
        let mut open_stream = |to| client.open_stream(Open { target: to, ..open }).unwrap();
        assert_eq!(open_stream(through(81)), no_task());
        assert_eq!(open_stream(through(82)), no_task());
        assert_eq!(open_stream(via_network(OTHER, [127, 0, 6, 1])), not_on_network());
        assert_eq!(open_stream(via_network(COMMON, [127, 0, 6, 1])), no_task());
        assert_eq!(open_stream(via_network(COMMON, [127, 0, 5, 2])), no_task());
        assert_eq!(open_stream(via_network(COMMON, [127, 0, 5, 1])), ControlFrame::OpenOk);
        let to = via_network(COMMON, [127, 0, 5, 1]);
        let via_address = |address: [u8; 4]| Open {
            target: to,
            destination: Some(SocketAddr::from((address, server.port()))),
            ..open
        };
        let mut client = TunnelClient::new(&member);
        assert_eq!(client.open_stream(via_address([127, 0, 5, 9])).unwrap(), no_task());
        assert_eq!(client.open_stream(via_address([127, 0, 5, 1])).unwrap(), ControlFrame::OpenOk);
        let open = Open { task, target: through(80), client: None, destination: None };
        assert_eq!(TunnelClient::new(&member).open_stream(open).unwrap(), ControlFrame::OpenOk);
        // A node without tasks can reach only published ports.
        let mut idle = TunnelClient::new(&identity(&lan.authority, NodeId::new(7)));
        let inside = Open { target: to, ..open };
        assert_eq!(idle.open_stream(inside).unwrap(), not_on_network());
        assert_eq!(idle.open_stream(open).unwrap(), ControlFrame::OpenOk);

        // A node that is missing from the routes: it was removed, and this node has no other notice
        // of that.
        let mut unlisted = TunnelClient::new(&identity(&lan.authority, NodeId::new(8)));
        assert_eq!(unlisted.open_stream(open).unwrap(), not_on_network());

        // A certificate with the same contents from another cluster's root is rejected.
        let foreign_ca = Authority::generate(ClusterId::new(1), Wall(5_000_000)).unwrap();
        let mut forged = identity(&foreign_ca, NodeId::new(1));
        forged.roots.push(lan.authority.root().der().to_vec());
        TunnelClient::new(&forged).open_stream(open).unwrap_err();

        // A removed node is rejected as soon as the proxy is notified.
        let mut removed = TunnelClient::new(&member);
        assert_eq!(removed.open_stream(open).unwrap(), ControlFrame::OpenOk);
        let mut updated = identity(&lan.authority, NodeId::new(2));
        updated.removed.push(NodeId::new(1));
        lan.nodes[1].proxy.dataplane().set_identity(Some(updated));
        lan.nodes[1].proxy.dataplane().stats().unwrap();
        let result = loop {
            if let Err(result) = removed.recv() {
                break result.kind();
            }
        };
        assert_ne!(result, ErrorKind::WouldBlock, "the removed node's stream is still open");
        TunnelClient::new(&member).open_stream(open).unwrap_err();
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
        let to = StreamTarget::Port { port: 80, protocol: Protocol::Tcp };
        let open = ControlFrame::Open(Some(Open {
            task: task_id_for(server),
            target: to,
            client: None,
            destination: None,
        }))
        .encode();
        let data = [&tunnel::data_header(3)[..], b"abc"].concat();
        let violations: [Vec<u8>; 8] = [
            vec![0; 100],
            vec![255; 100],
            data.clone(),
            ControlFrame::OpenOk.encode(),
            ControlFrame::Fin.encode(),
            [open.clone(), data].concat(),
            [open.clone(), open.clone()].concat(),
            ControlFrame::Ping.encode().repeat(1_000),
        ];
        for bytes in violations {
            let mut client = TunnelClient::new(&member);
            let mut result = client.send(&bytes);
            while result.is_ok() {
                result = client.recv().map(|_| ());
            }
            let kind = result.unwrap_err().kind();
            assert_ne!(kind, ErrorKind::WouldBlock, "{bytes:?} did not close the connection");
        }
        // A peer with another protocol version gets a refusal and can retry.
        let mut newer = TunnelClient::new(&member);
        newer.send(&[1, 3, 0, 9, 9, 9]).unwrap();
        assert_eq!(newer.recv().unwrap(), ControlFrame::Refused(RefusalReason::Version));
        newer.send(&open).unwrap();
        assert_eq!(newer.recv().unwrap(), ControlFrame::OpenOk);
        // Non-TLS bytes, and an idle connection.
        let at = format!("{}:{}", ip_of(1), tunnel::PORT);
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
        let capture = socket(AddressFamily::Packet, raw, flags, SockProtocol::EthAll).unwrap();
        lan.enter(1);
        let task = echo_after_eof("127.0.0.1:0");
        lan.publish_everywhere(&[(1, task)]);
        lan.enter(0);
        for _ in 0..20 {
            let mut stream = connect("127.0.0.1:80");
            stream.write_all(SECRET).unwrap();
            stream.shutdown(Shutdown::Write).unwrap();
            let mut received = Vec::new();
            stream.read_to_end(&mut received).unwrap();
            assert_eq!(received, SECRET);
        }
        let (mut captured, mut frame) = (0, vec![0; 65_536]);
        while let Ok(length) = recv(capture.as_raw_fd(), &mut frame, MsgFlags::empty()) {
            let has_plaintext = frame[..length].windows(SECRET.len()).any(|bytes| bytes == SECRET);
            assert!(!has_plaintext, "in a frame of {length} bytes");
            captured += length;
        }
        assert!(captured > 20 * SECRET.len(), "{captured} bytes passed");
    });
}

#[test]
fn a_node_cannot_use_the_address_of_a_task_elsewhere_or_of_a_service() {
    in_namespace(|| {
        let mut lan = Lan::new(2);
        lan.enter(1);
        let server = echo_task("0.0.0.0:0", "one");
        lan.publish_everywhere(&[(1, server)]);
        let task = task_id_for(server);
        let mut table = routes(server);
        let (address, node) = ([127, 0, 5, 7].into(), Some(NodeId::new(7)));
        table.insert_overlay(OverlayRoute::Task { address, network: COMMON, task, node }).unwrap();
        lan.nodes[1].proxy.dataplane().set_routes(&table).unwrap();
        lan.enter(0);
        let member = identity(&lan.authority, NodeId::new(1));
        let refused = ControlFrame::Refused(RefusalReason::NotOnNetwork);
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let (address, port) = ([127, 0, 5, 1].into(), server.port());
            let target = StreamTarget::Network { network: COMMON, address, port, protocol };
            for (client, response) in [
                ("127.0.5.2:9", ControlFrame::OpenOk),
                // Another node's task, the receiver's own task, and a virtual IP.
                ("127.0.5.7:9", refused),
                ("[::ffff:127.0.5.7]:9", refused),
                ("127.0.6.1:9", refused),
                ("127.0.5.9:9", refused),
            ] {
                let open = Open { task, target, client: Some(addr(client)), destination: None };
                let actual = TunnelClient::new(&member).open_stream(open).unwrap();
                assert_eq!(actual, response, "{protocol:?} from {client}");
            }
        }
    });
}
