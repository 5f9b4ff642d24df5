//! Tests the record layer against rustls's own, which older releases use, and against bad records.

use std::io::{Read as _, Write as _};

use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::cipher_suite::{
    TLS13_AES_128_GCM_SHA256, TLS13_CHACHA20_POLY1305_SHA256,
};
use rustls::{
    ClientConnection, Connection, HandshakeKind, ServerConfig, ServerConnection,
    SupportedCipherSuite,
};

use super::*;
use crate::tunnel::records::Records;

/// A connection between skep's TLS and plain rustls.
struct Link {
    own: Tls,
    peer: Connection,
}

impl Link {
    fn new(own: Tls, peer: impl Into<Connection>) -> Self {
        let mut link = Self { own, peer: peer.into() };
        for _ in 0..3 {
            link.receive();
        }
        assert!(link.own.is_ready() && !link.peer.is_handshaking());
        link
    }

    /// Delivers the peer's output in small pieces, and returns the data in it.
    fn receive(&mut self) -> Vec<u8> {
        let (mut wire, mut input, mut out, mut data) = (vec![], vec![], vec![], vec![]);
        while self.peer.wants_write() {
            self.peer.write_tls(&mut wire).unwrap();
        }
        for piece in wire.chunks(97).chain([&[][..]]) {
            input.extend_from_slice(piece);
            let collect = |plain: &[u8]| {
                data.extend_from_slice(plain);
                Ok(())
            };
            let used = self.own.decrypt(&mut input, &mut out, collect).unwrap();
            input.drain(..used);
        }
        self.deliver(&out);
        data
    }

    fn deliver(&mut self, mut wire: &[u8]) {
        while !wire.is_empty() {
            self.peer.read_tls(&mut wire).unwrap();
            self.peer.process_new_packets().unwrap();
        }
    }

    /// Sends `data` in both directions. Returns the length of skep's output.
    fn exchange(&mut self, data: &[u8]) -> usize {
        self.peer.writer().write_all(data).unwrap();
        assert_eq!(self.receive(), data);
        let mut wire = vec![0; data.len() + RECORD_OVERHEAD];
        let length = self.own.encrypt(data, &mut wire).unwrap();
        self.deliver(&wire[..length]);
        let mut received = vec![0; data.len()];
        self.peer.reader().read_exact(&mut received).unwrap();
        assert_eq!(received, data);
        length
    }
}

fn records(tls: &mut Tls) -> &mut Records {
    let Tls::Established { records, .. } = tls else { panic!("the handshake is not complete") };
    records
}

fn credentials() -> [TunnelCredentials; 2] {
    identities().map(|identity| TunnelCredentials::new(identity).unwrap())
}

/// A server that asks for no client certificate, and has only one cipher suite.
fn server_with(suite: SupportedCipherSuite, credentials: &TunnelCredentials) -> ServerConnection {
    let provider = CryptoProvider::clone(credentials.server.crypto_provider());
    let provider = Arc::new(CryptoProvider { cipher_suites: vec![suite], ..provider });
    let config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(Arc::clone(&credentials.server.cert_resolver));
    ServerConnection::new(Arc::new(config)).unwrap()
}

#[test]
fn data_and_key_updates_interoperate_with_rustls() {
    let [dialling, accepting] = credentials();
    let name = format!("n{}", NODES[1]).try_into().unwrap();
    let client = ClientConnection::new(Arc::clone(&dialling.client), name).unwrap();
    let mut links = vec![Link::new(Tls::server(Arc::clone(&accepting.server)).unwrap(), client)];
    // A CPU without AES instructions offers only ChaCha20.
    for suite in &dialling.client.crypto_provider().cipher_suites {
        assert!([TLS13_AES_128_GCM_SHA256, TLS13_CHACHA20_POLY1305_SHA256].contains(suite));
        let client = Tls::client(Arc::clone(&dialling.client), NODES[1]).unwrap();
        links.push(Link::new(client, server_with(*suite, &accepting)));
    }
    for mut link in links {
        link.exchange(&[7; 16_384]);
        let plain = link.exchange(b"ends with zeros\0\0");
        link.peer.refresh_traffic_keys().unwrap();
        assert!(link.exchange(b"ends with zeros\0\0") > plain, "no response to the request");
        assert_eq!(link.exchange(b"ends with zeros\0\0"), plain);
        records(&mut link.own).expire_sending_key();
        assert!(link.exchange(b"ends with zeros\0\0") > plain, "the key was not replaced");
        assert_eq!(link.exchange(b"ends with zeros\0\0"), plain);
    }
}

/// TLS session resumption skips certificate verification, which is slow on low-end hardware.
#[test]
fn second_handshake_resumes_the_session() {
    let [dialling, accepting] = credentials();
    let handshake = || {
        let client = Tls::client(Arc::clone(&dialling.client), NODES[1]).unwrap();
        let link = Link::new(client, ServerConnection::new(Arc::clone(&accepting.server)).unwrap());
        assert_eq!(dialling.authenticate(&link.own), Some(NODES[1]));
        link.peer.handshake_kind()
    };
    assert_eq!(handshake(), Some(HandshakeKind::Full));
    assert_eq!(handshake(), Some(HandshakeKind::Resumed));
}

#[test]
fn a_bad_record_fails_the_tunnel() {
    type Forge = fn(&mut Records) -> Vec<u8>;
    let cases: [(&str, Forge); 11] = [
        ("replayed", |it| it.raw_record(23, b"").repeat(2)),
        ("out of order", |it| [it.raw_record(23, b""), it.raw_record(23, b"")][1].clone()),
        ("changed", |it| {
            let mut record = it.raw_record(23, b"");
            record[5] ^= 1;
            record
        }),
        ("not encrypted", |_| vec![21, 3, 3, 0, 2, 1, 0]),
        ("without a tag", |_| vec![23, 3, 3, 0, 0]),
        ("too long", |_| vec![23, 3, 3, 0x41, 1]),
        ("only padding", |it| it.raw_record(0, b"")),
        ("an alert", |it| it.raw_record(21, &[1, 0])),
        ("a partial message", |it| it.raw_record(22, &[24])),
        ("a message after a key update", |it| it.raw_record(22, &[24, 0, 0, 1, 0].repeat(2))),
        ("a ticket from the client", |it| it.raw_record(22, &[4, 0, 0, 0])),
    ];
    let identities = identities();
    for (case, forge) in cases {
        let (mut client, mut server) = tunnel_pair_of(&identities);
        write(&client.fd, &records(&mut client.tls).raw_record(23, b""));
        read_once(&mut server);
        assert!(!server.failed, "{case}");
        write(&client.fd, &forge(records(&mut client.tls)));
        read_once(&mut server);
        assert!(server.failed, "{case}");
    }
}
