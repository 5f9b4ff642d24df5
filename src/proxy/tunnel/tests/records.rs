//! Tests the TLS records of an established tunnel: data, key updates and bad records.

use std::io::{Read as _, Write as _};

use rustls::client::ClientConnectionData;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs::cipher_suite::{
    TLS13_AES_128_GCM_SHA256, TLS13_CHACHA20_POLY1305_SHA256,
};
use rustls::crypto::cipher::{MessageEncrypter, OutboundPlainMessage};
use rustls::crypto::{CipherSuiteCommon, CryptoProvider};
use rustls::kernel::KernelConnection;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{
    ClientConfig, ClientConnection, Connection, ConnectionTrafficSecrets, DigitallySignedStruct,
    HandshakeKind, ProtocolVersion, ServerConfig, ServerConnection, SignatureScheme,
    SupportedCipherSuite, Tls13CipherSuite,
};
use skep_model::protocol::tunnel::{ControlFrame, data_header};

use super::*;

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
        let length = self.own.encrypt(&mut [], data, &mut wire).unwrap();
        self.deliver(&wire[..length]);
        let mut received = vec![0; data.len()];
        self.peer.reader().read_exact(&mut received).unwrap();
        assert_eq!(received, data);
        length
    }
}

/// The dialling end of a tunnel. It extracts its keys from rustls, so it can encrypt any record.
struct RawClient {
    socket: OwnedFd,
    key_schedule: KernelConnection<ClientConnectionData>,
    encrypter: Box<dyn MessageEncrypter>,
    sequence: u64,
}

impl RawClient {
    /// Returns both ends of an established tunnel.
    fn connect(identities: &[Identity; 2]) -> (Self, Tunnel) {
        let credentials = TunnelCredentials::new(identities[0].clone()).unwrap();
        let mut config = ClientConfig::clone(&credentials.client);
        config.enable_secret_extraction = true;
        let tls = Tls::client(Arc::new(config), NODES[1]).unwrap();
        let sockets = socket::pair().unwrap();
        let mut client = Tunnel::new(sockets.0, tls, Some(NODES[1]), State::Handshaking);
        let mut server = server_end(&identities[1], sockets.1);
        complete_handshake(&mut client, &mut server);

        let Tls::Client(tls) = client.tls else { panic!("the dialling end is not a client") };
        let (secrets, key_schedule) = tls.dangerous_into_kernel_connection().unwrap();
        let (sequence, secrets) = secrets.tx;
        let encrypter = new_encrypter(key_schedule.negotiated_cipher_suite(), secrets);
        (Self { socket: client.fd, key_schedule, encrypter, sequence }, server)
    }

    /// Encrypts a record of any content type.
    fn raw_record(&mut self, content_type: u8, content: &[u8]) -> Vec<u8> {
        let message = OutboundPlainMessage {
            typ: content_type.into(),
            version: ProtocolVersion::TLSv1_2,
            payload: content.into(),
        };
        let record = self.encrypter.encrypt(message, self.sequence).unwrap();
        self.sequence += 1;
        record.encode()
    }

    fn send_record(&mut self, content_type: u8, content: &[u8]) {
        let record = self.raw_record(content_type, content);
        write(&self.socket, &record);
    }

    fn replace_sending_key(&mut self) {
        let (sequence, secrets) = self.key_schedule.update_tx_secret().unwrap();
        self.encrypter = new_encrypter(self.key_schedule.negotiated_cipher_suite(), secrets);
        self.sequence = sequence;
    }
}

fn new_encrypter(
    suite: SupportedCipherSuite,
    secrets: ConnectionTrafficSecrets,
) -> Box<dyn MessageEncrypter> {
    let (ConnectionTrafficSecrets::Aes128Gcm { key, iv }
    | ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv }) = secrets
    else {
        panic!("tunnels do not offer {suite:?}")
    };
    suite.tls13().unwrap().aead_alg.encrypter(key, iv)
}

/// Accepts every server. A node's own verifier cannot be combined with other cipher suites.
#[derive(Debug)]
struct AnyServer;

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _leaf: &CertificateDer<'_>,
        _chain: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _leaf: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _leaf: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ECDSA_NISTP256_SHA256]
    }
}

fn credentials() -> [TunnelCredentials; 2] {
    identities().map(|identity| TunnelCredentials::new(identity).unwrap())
}

fn provider_with(suite: SupportedCipherSuite, credentials: &TunnelCredentials) -> CryptoProvider {
    let provider = CryptoProvider::clone(credentials.server.crypto_provider());
    CryptoProvider { cipher_suites: vec![suite], ..provider }
}

/// A server that asks for no client certificate, and has only one cipher suite.
fn server_with(suite: SupportedCipherSuite, credentials: &TunnelCredentials) -> Arc<ServerConfig> {
    let config = ServerConfig::builder_with_provider(provider_with(suite, credentials).into())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(Arc::clone(&credentials.server.cert_resolver));
    Arc::new(config)
}

/// A client that has no certificate, and only one cipher suite.
fn client_with(suite: SupportedCipherSuite, credentials: &TunnelCredentials) -> Arc<ClientConfig> {
    let config = ClientConfig::builder_with_provider(provider_with(suite, credentials).into())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyServer))
        .with_no_client_auth();
    Arc::new(config)
}

/// A copy of `suite` whose keys may encrypt only this many records.
fn with_key_limit(suite: SupportedCipherSuite, records: u64) -> SupportedCipherSuite {
    let suite = suite.tls13().unwrap();
    let common = CipherSuiteCommon { confidentiality_limit: records, ..suite.common };
    SupportedCipherSuite::Tls13(Box::leak(Box::new(Tls13CipherSuite { common, ..*suite })))
}

fn plain_client(credentials: &TunnelCredentials) -> ClientConnection {
    let name = format!("n{}", NODES[1]).try_into().unwrap();
    ClientConnection::new(Arc::clone(&credentials.client), name).unwrap()
}

#[test]
fn data_and_key_updates_interoperate_with_rustls() {
    let [dialling, accepting] = credentials();
    let client = plain_client(&dialling);
    let mut links = vec![Link::new(Tls::server(Arc::clone(&accepting.server)).unwrap(), client)];
    // A CPU without AES instructions offers only ChaCha20.
    for suite in &dialling.client.crypto_provider().cipher_suites {
        assert!([TLS13_AES_128_GCM_SHA256, TLS13_CHACHA20_POLY1305_SHA256].contains(suite));
        let client = Tls::client(Arc::clone(&dialling.client), NODES[1]).unwrap();
        let server = ServerConnection::new(server_with(*suite, &accepting)).unwrap();
        links.push(Link::new(client, server));
    }
    for mut link in links {
        link.exchange(&[7; 16_384]);
        let plain = link.exchange(b"ends with zeros\0\0");
        link.peer.refresh_traffic_keys().unwrap();
        assert!(link.exchange(b"ends with zeros\0\0") > plain, "no response to the request");
        assert_eq!(link.exchange(b"ends with zeros\0\0"), plain);
    }
}

#[test]
fn a_sending_key_is_replaced_at_its_limit() {
    const RECORDS_PER_KEY: u64 = 8;
    let [dialling, accepting] = credentials();
    let mut links = Vec::new();
    for suite in &dialling.client.crypto_provider().cipher_suites {
        let limited = with_key_limit(*suite, RECORDS_PER_KEY);
        let server = Tls::server(server_with(limited, &accepting)).unwrap();
        links.push(Link::new(server, plain_client(&dialling)));
        let client = Tls::client(client_with(limited, &dialling), NODES[1]).unwrap();
        let server = ServerConnection::new(Arc::clone(&accepting.server)).unwrap();
        links.push(Link::new(client, server));
    }
    for mut link in links {
        let plain = link.exchange(b"ends with zeros\0\0");
        let is_replaced =
            (1..RECORDS_PER_KEY).any(|_| link.exchange(b"ends with zeros\0\0") > plain);
        assert!(is_replaced, "the key was not replaced");
        assert_eq!(link.exchange(b"ends with zeros\0\0"), plain);
    }
}

/// A proxy of release 0.10.0 replaces its key without asking its peer to do the same.
#[test]
fn a_key_update_without_a_request_is_accepted() {
    let (mut client, mut server) = RawClient::connect(&identities());
    client.send_record(22, &[24, 0, 0, 1, 0]);
    read_once(&mut server);
    client.replace_sending_key();
    client.send_record(23, &ControlFrame::Ping.encode());
    read_once(&mut server);
    assert!(!server.failed);
    assert_eq!(server.frames, [ControlFrame::Ping]);
}

#[test]
fn a_tunnel_can_send_while_a_handshake_message_is_incomplete() {
    let (mut client, mut server) = RawClient::connect(&identities());
    client.send_record(22, &[24, 0]);
    read_once(&mut server);
    server.send_frame(ControlFrame::Ping, &mut buffers());
    client.send_record(22, &[0, 1, 0]);
    read_once(&mut server);
    client.replace_sending_key();
    client.send_record(23, &ControlFrame::Ping.encode());
    read_once(&mut server);
    assert!(!server.failed);
    assert_eq!(server.frames, [ControlFrame::Ping]);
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
    type Forge = fn(&mut RawClient) -> Vec<u8>;
    let cases: [(&str, Forge); 12] = [
        ("replayed", |it| it.raw_record(23, b"").repeat(2)),
        ("out of order", |it| [it.raw_record(23, b""), it.raw_record(23, b"")][1].clone()),
        ("changed", |it| {
            let mut record = it.raw_record(23, b"");
            record[5] ^= 1;
            record
        }),
        ("not encrypted", |_| vec![21, 3, 3, 0, 2, 1, 0]),
        ("without a tag", |_| vec![23, 3, 3, 0, 0]),
        ("too long", |_| vec![23, 3, 3, 0x48, 0]),
        ("too much plaintext", |it| {
            it.raw_record(23, &[&data_header(16_382)[..], &[7; 16_382]].concat())
        }),
        ("only padding", |it| it.raw_record(0, b"")),
        ("an alert", |it| it.raw_record(21, &[1, 0])),
        ("data after a partial message", |it| {
            [it.raw_record(22, &[24]), it.raw_record(23, b"")].concat()
        }),
        ("a message after a key update", |it| it.raw_record(22, &[24, 0, 0, 1, 0].repeat(2))),
        ("a ticket from the client", |it| it.raw_record(22, &[4, 0, 0, 0])),
    ];
    let identities = identities();
    for (case, forge) in cases {
        let (mut client, mut server) = RawClient::connect(&identities);
        client.send_record(23, b"");
        read_once(&mut server);
        assert!(!server.failed, "{case}");
        let forged = forge(&mut client);
        write(&client.socket, &forged);
        read_once(&mut server);
        assert!(server.failed, "{case}");
    }
}
