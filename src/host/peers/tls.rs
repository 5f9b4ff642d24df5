//! rustls configuration that identifies peers by node ID, trusts only the cluster's roots and
//! ignores the clock.
//!
//! The verifiers only check that a certificate chains to a trusted root. `endpoint` checks role,
//! removal and validity after the handshake, so that those refusals carry a reason instead of a TLS
//! alert.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs::cipher_suite::{
    TLS13_AES_128_GCM_SHA256, TLS13_CHACHA20_POLY1305_SHA256,
};
use rustls::crypto::aws_lc_rs::{default_provider, kx_group, sign};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, OtherError,
    PeerIncompatible, ServerConfig, SignatureScheme,
};
use skep_model::security::join_token::RootDigest;

use crate::pki::{Credentials, PkiError, Root, Trust, digest_of};

/// The server name used when no specific node is expected.
pub(super) const ANY_NAME: &str = "swarm-manager";

/// Which server certificates a client accepts.
#[derive(Clone, Debug)]
pub(super) enum AcceptPolicy {
    /// Those that chain to a trusted root.
    Trusted(Trust),
    /// Those that chain to the root pinned by a join token.
    Pinned(RootDigest),
}

/// The client configuration, optionally with a client certificate.
pub(super) fn client(
    accept: AcceptPolicy,
    credentials: Option<&Credentials>,
) -> Result<ClientConfig, Error> {
    clients(accept, credentials).map(|[client, _resuming]| client)
}

/// The [`client`] configuration, and one that offers only X25519. They share their verifier and their
/// certificate, so that each can resume the sessions of the other.
pub(super) fn clients(
    accept: AcceptPolicy,
    credentials: Option<&Credentials>,
) -> Result<[ClientConfig; 2], Error> {
    let verifier = Arc::new(Verifier { accept, algorithms: algorithms() });
    let builder = |provider| {
        let builder = ClientConfig::builder_with_provider(Arc::new(provider));
        let builder = builder.with_protocol_versions(&[&TLS13])?.dangerous();
        Ok::<_, Error>(builder.with_custom_certificate_verifier(verifier.clone()))
    };
    let mut client = builder(provider(has_aes()))?.with_no_client_auth();
    if let Some(credentials) = credentials {
        client.client_auth_cert_resolver =
            Arc::new(SingleCertAndKey::from(certified_key(credentials)?));
    }
    let classical = CryptoProvider { kx_groups: vec![kx_group::X25519], ..provider(has_aes()) };
    let resuming =
        builder(classical)?.with_client_cert_resolver(client.client_auth_cert_resolver.clone());
    Ok([client, resuming])
}

/// The server configuration. The server presents its roots with its certificate, so that a joining
/// node can find the one pinned by its token.
pub(super) fn server(trust: Trust, credentials: &Credentials) -> Result<ServerConfig, Error> {
    let verifier = Verifier { accept: AcceptPolicy::Trusted(trust), algorithms: algorithms() };
    let mut config = ServerConfig::builder_with_provider(Arc::new(provider(has_aes())))
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(Arc::new(verifier))
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(certified_key(credentials)?)));
    // One ticket per connection, which the client's next connection uses.
    config.send_tls13_tickets = 1;
    Ok(config)
}

/// Presents the node's certificate without the roots, which only a joining node needs.
pub(super) fn leaf_only(credentials: &Credentials) -> Result<Arc<SingleCertAndKey>, Error> {
    let mut key = certified_key(credentials)?;
    key.cert.truncate(1);
    Ok(Arc::new(SingleCertAndKey::from(key)))
}

/// Finds the root with this digest among the peer's certificates.
pub(super) fn find_pinned_root(
    digest: RootDigest,
    chain: &[CertificateDer<'_>],
) -> Result<Root, PkiError> {
    let root = chain.iter().find(|it| digest_of(it) == digest).ok_or(PkiError::OtherRoot)?;
    Root::parse(root.to_vec())
}

fn certified_key(credentials: &Credentials) -> Result<CertifiedKey, Error> {
    let key = PrivatePkcs8KeyDer::from(credentials.key().pkcs8().to_vec());
    let key = sign::any_ecdsa_type(&PrivateKeyDer::from(key))?;
    let roots = credentials.roots().iter().map(Root::der);
    let chain = std::iter::once(credentials.certificate()).chain(roots);
    Ok(CertifiedKey::new(chain.map(|der| CertificateDer::from(der.to_vec())).collect(), key))
}

/// Offers a post-quantum key exchange, and the cipher suite that is fastest on both sides. AES is
/// only offered with hardware support, which small boards lack. ChaCha20 needs none.
fn provider(has_aes: bool) -> CryptoProvider {
    let mut cipher_suites = vec![TLS13_CHACHA20_POLY1305_SHA256];
    if has_aes {
        cipher_suites.insert(0, TLS13_AES_128_GCM_SHA256);
    }
    // X25519 alone is for resumed sessions (see `resume`), and for nodes of release 0.10.0.
    let kx_groups = vec![kx_group::X25519MLKEM768, kx_group::X25519];
    CryptoProvider { cipher_suites, kx_groups, ..default_provider() }
}

#[cfg(target_arch = "x86_64")]
fn has_aes() -> bool {
    std::arch::is_x86_feature_detected!("aes") && std::arch::is_x86_feature_detected!("pclmulqdq")
}

#[cfg(target_arch = "aarch64")]
fn has_aes() -> bool {
    std::arch::is_aarch64_feature_detected!("aes")
}

#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
fn has_aes() -> bool {
    false
}

fn algorithms() -> WebPkiSupportedAlgorithms {
    default_provider().signature_verification_algorithms
}

#[derive(Debug)]
struct Verifier {
    accept: AcceptPolicy,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    fn verify(&self, leaf: &CertificateDer<'_>, chain: &[CertificateDer<'_>]) -> Result<(), Error> {
        let verified = match &self.accept {
            AcceptPolicy::Trusted(trust) => trust.verify(leaf),
            AcceptPolicy::Pinned(digest) => {
                find_pinned_root(*digest, chain).and_then(|root| root.verify(leaf)).map_err(|err| {
                    match err {
                        // The peer presents the root, possibly a replaced one, but does not chain to
                        // it.
                        PkiError::Untrusted => PkiError::OtherRoot,
                        other => other,
                    }
                })
            }
        };
        verified.map(|_verified| ()).map_err(|err| match err {
            // The resulting TLS alert also informs the peer.
            PkiError::Untrusted => CertificateError::UnknownIssuer.into(),
            PkiError::Malformed { .. } => CertificateError::BadEncoding.into(),
            PkiError::OtherRoot | PkiError::Create { .. } | PkiError::RequestSignature => {
                CertificateError::Other(OtherError(Arc::new(err))).into()
            }
        })
    }

    fn verify_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, leaf, signature, &self.algorithms)
    }
}

const NO_TLS12: Error = Error::PeerIncompatible(PeerIncompatible::Tls12NotOfferedOrEnabled);

/// The methods that the verifier traits for servers and clients have in common.
macro_rules! signature_methods {
    () => {
        fn verify_tls12_signature(
            &self,
            _message: &[u8],
            _leaf: &CertificateDer<'_>,
            _signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(NO_TLS12)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            leaf: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.verify_signature(message, leaf, signature)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ECDSA_NISTP256_SHA256]
        }
    };
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(leaf, chain).map(|()| ServerCertVerified::assertion())
    }

    signature_methods!();
}

impl ClientCertVerifier for Verifier {
    /// A joining node has no certificate yet.
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(leaf, chain).map(|()| ClientCertVerified::assertion())
    }

    signature_methods!();
}

#[cfg(test)]
mod tests {
    use rustls::{CipherSuite, ClientConnection, HandshakeKind, NamedGroup, ServerConnection};
    use skep_base::id::{ClusterId, NodeId};
    use skep_base::time::Wall;
    use skep_model::node::Role;
    use skep_model::security::validity::{CERTIFICATE_LIFETIME, Validity};

    use super::*;
    use crate::pki::{Authority, NodeKey, SigningRequest};

    fn credentials() -> Credentials {
        let authority = Authority::generate(ClusterId::new(1), Wall(0)).unwrap();
        let key = NodeKey::generate().unwrap();
        let request = SigningRequest::parse(&key.create_csr().unwrap()).unwrap();
        let validity = Validity::from_base(Wall(0), CERTIFICATE_LIFETIME);
        let node = NodeId::new(1);
        let certificate = authority.issue(&request, node, Role::Worker, validity).unwrap();
        Credentials::new(key, certificate, vec![authority.root().clone()], Wall(0)).unwrap()
    }

    /// The client's connection after a handshake between the two providers.
    fn connect(client: CryptoProvider, server: CryptoProvider) -> ClientConnection {
        let credentials = credentials();
        let accept = AcceptPolicy::Trusted(Trust::new(credentials.roots().to_vec()).unwrap());
        let verifier = Arc::new(Verifier { accept, algorithms: algorithms() });
        let client = ClientConfig::builder_with_provider(Arc::new(client))
            .with_protocol_versions(&[&TLS13])
            .unwrap()
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_no_client_auth();
        let server = ServerConfig::builder_with_provider(Arc::new(server))
            .with_protocol_versions(&[&TLS13])
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(
                certified_key(&credentials).unwrap(),
            )));
        let name = ServerName::try_from(ANY_NAME).unwrap();
        let mut client = ClientConnection::new(Arc::new(client), name).unwrap();
        let mut server = ServerConnection::new(Arc::new(server)).unwrap();
        while client.is_handshaking() || server.is_handshaking() {
            let (mut to_server, mut to_client) = (Vec::new(), Vec::new());
            client.write_tls(&mut to_server).unwrap();
            server.read_tls(&mut &to_server[..]).unwrap();
            server.process_new_packets().unwrap();
            server.write_tls(&mut to_client).unwrap();
            client.read_tls(&mut &to_client[..]).unwrap();
            client.process_new_packets().unwrap();
        }
        client
    }

    #[test]
    fn the_key_exchange_is_post_quantum_unless_the_peer_runs_0_10() {
        let current = || provider(false);
        let previous = || CryptoProvider { kx_groups: vec![kx_group::X25519], ..current() };
        for (client, server, expected) in [
            (current(), current(), NamedGroup::X25519MLKEM768),
            (current(), previous(), NamedGroup::X25519),
            (previous(), current(), NamedGroup::X25519),
        ] {
            let connection = connect(client, server);
            assert_eq!(connection.negotiated_key_exchange_group().unwrap().name(), expected);
            assert_eq!(connection.handshake_kind(), Some(HandshakeKind::Full), "no second hello");
        }
    }

    #[test]
    fn aes_is_used_only_if_both_cpus_support_it() {
        let (aes, chacha) =
            (CipherSuite::TLS13_AES_128_GCM_SHA256, CipherSuite::TLS13_CHACHA20_POLY1305_SHA256);
        let combinations = [(true, true), (true, false), (false, true), (false, false)];
        let negotiated_suite = combinations.map(|(client_has_aes, server_has_aes)| {
            let connection = connect(provider(client_has_aes), provider(server_has_aes));
            connection.negotiated_cipher_suite().map(|suite| suite.suite())
        });
        assert_eq!(negotiated_suite, [aes, chacha, chacha, chacha].map(Some));
        // The real configuration follows this CPU's features.
        let credentials = credentials();
        let trust = Trust::new(credentials.roots().to_vec()).unwrap();
        let config = server(trust, &credentials).unwrap();
        let offered = config.crypto_provider().cipher_suites.first().map(|suite| suite.suite());
        assert_eq!(offered, Some(if has_aes() { aes } else { chacha }));
    }
}
