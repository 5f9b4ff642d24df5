//! Fixtures for testing tunnels with both ends in one process.

mod framing;
mod handshake;
mod pool;
mod records;

use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;

use nix::sys::epoll::EpollFlags;
use nix::sys::socket::{MsgFlags, send};
use skep_base::id::ClusterId;
use skep_base::time::Wall;
use skep_host::pki::{Authority, NodeKey, SigningRequest};
use skep_model::node::Role;
use skep_model::security::validity::{CERTIFICATE_LIFETIME, Validity};
use skep_os::clock;

use super::tls::{RECORD_OVERHEAD, Tls};
use super::*;
use crate::context::Limits;
use crate::tcp::Tcp;

/// The dialling node and the accepting node.
const NODES: [NodeId; 2] = [NodeId::new(1), NodeId::new(2)];

/// Event flags that make a tunnel read its socket until it is empty.
const READ_ALL: EpollFlags = EpollFlags::EPOLLIN.union(EpollFlags::EPOLLRDHUP);

/// The tunnels of one node and the flows that use them, with a manual clock.
struct Proxy {
    cx: Context,
    tcp: Tcp,
    tunnels: Tunnels,
}

impl Proxy {
    fn new() -> Self {
        let cx = Context::new(Limits { flows: 64, sessions: 4 }).unwrap();
        let mut tunnels = Tunnels::default();
        tunnels.buffers.allocate();
        Self { cx, tcp: Tcp::default(), tunnels }
    }

    fn with_identity(identity: &Identity) -> Self {
        let mut proxy = Self::new();
        assert!(proxy.tunnels.set_identity(&proxy.cx, identity.clone()));
        // `set_identity` freed the buffers, because the routes list no other node.
        proxy.tunnels.buffers.allocate();
        proxy
    }

    fn add_tunnel(&mut self, mut tunnel: Tunnel, state: State) -> Key {
        tunnel.state = state;
        self.tunnels.tunnels.insert(tunnel)
    }

    /// Adds a tunnel and a flow that uses it. Returns the tunnel's key and the client's socket.
    fn add_stream(&mut self, tunnel: Tunnel, state: State) -> (Key, OwnedFd) {
        let key = self.add_tunnel(tunnel, state);
        let stream = self.tunnels.streams.insert(Stream { owner: None, tunnel: Some(key) });
        self.tunnels.tunnels[key].stream = Some(stream);
        let (client, user) = socket::pair().unwrap();
        self.tcp.attach(&mut self.cx, &mut self.tunnels, stream, client);
        (key, user)
    }

    fn tunnel(&self, key: Key) -> Option<&Tunnel> {
        self.tunnels.tunnels.get(key)
    }

    fn tunnel_keys(&self) -> Vec<Key> {
        self.tunnels.tunnels.keys()
    }

    fn event(&mut self, key: Key, events: EpollFlags) {
        self.tunnels.on_event(&mut self.cx, key, events);
        self.tcp.handle_stream_events(&mut self.cx, &mut self.tunnels);
    }
}

/// Credentials for both nodes.
fn identities() -> [Identity; 2] {
    identities_issued_at([clock::wall(); 2])
}

fn identities_issued_at(issued: [Wall; 2]) -> [Identity; 2] {
    let authority = Authority::generate(ClusterId::new(1), Wall(5_000_000)).unwrap();
    [0, 1].map(|index| {
        let key = NodeKey::generate().unwrap();
        let request = SigningRequest::parse(&key.create_csr().unwrap()).unwrap();
        let validity = Validity::from_base(issued[index], CERTIFICATE_LIFETIME);
        Identity {
            certificate: authority.issue(&request, NODES[index], Role::Worker, validity).unwrap(),
            key: key.pkcs8().to_vec(),
            roots: vec![authority.root().der().to_vec()],
            removed: Vec::new(),
        }
    })
}

fn buffers() -> Buffers {
    let mut buffers = Buffers::default();
    buffers.allocate();
    buffers
}

/// The dialling end of a tunnel, before the handshake.
fn client_end(identity: &Identity, socket: OwnedFd) -> Tunnel {
    let config = TunnelCredentials::new(identity.clone()).unwrap().client;
    let tls = Tls::client(config, NODES[1]).unwrap();
    Tunnel::new(socket, tls, Some(NODES[1]), State::Handshaking)
}

/// The accepting end of a tunnel, before the handshake.
fn server_end(identity: &Identity, socket: OwnedFd) -> Tunnel {
    let tls = Tls::server(TunnelCredentials::new(identity.clone()).unwrap().server).unwrap();
    Tunnel::new(socket, tls, None, State::Handshaking)
}

fn complete_handshake(client: &mut Tunnel, server: &mut Tunnel) {
    client.start_handshake();
    while !(client.tls.is_ready() && server.tls.is_ready()) {
        read_once(server);
        read_once(client);
        assert!(!client.failed && !server.failed);
    }
}

/// The dialling and the accepting end of an established tunnel. Writes are not coalesced.
fn tunnel_pair() -> (Tunnel, Tunnel) {
    tunnel_pair_of(&identities())
}

fn tunnel_pair_of(identities: &[Identity; 2]) -> (Tunnel, Tunnel) {
    let sockets = socket::pair().unwrap();
    let mut client = client_end(&identities[0], sockets.0);
    let mut server = server_end(&identities[1], sockets.1);
    complete_handshake(&mut client, &mut server);
    (client, server)
}

fn read_once(tunnel: &mut Tunnel) {
    tunnel.readable = true;
    tunnel.read(&mut buffers());
}

fn write(socket: &OwnedFd, bytes: &[u8]) {
    assert_eq!(send(socket.as_raw_fd(), bytes, MsgFlags::empty()), Ok(bytes.len()));
}

/// Encrypts `plain` as one TLS record.
fn encrypt(tunnel: &mut Tunnel, plain: &[u8]) -> Vec<u8> {
    let mut record = vec![0; plain.len() + RECORD_OVERHEAD];
    let length = tunnel.tls.encrypt(&mut [], plain, &mut record).unwrap();
    record.truncate(length);
    record
}

/// Sends these frames in one TLS record.
fn send_frames(tunnel: &mut Tunnel, frames: &[Vec<u8>]) {
    let record = encrypt(tunnel, &frames.concat());
    write(&tunnel.fd, &record);
}
