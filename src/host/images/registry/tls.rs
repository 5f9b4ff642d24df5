//! TLS for registry connections: certificate verification, client certificates and readable errors.
//!
//! As in Docker, a registry's settings also apply to its token service and to its redirects.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{
    ResolvesClientCert, verify_server_cert_signed_by_trust_anchor, verify_server_name,
};
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls::{
    AlertDescription, CertificateError, ClientConfig, ClientConnection, DigitallySignedStruct,
    RootCertStore, SignatureScheme, StreamOwned,
};
use skep_base::time::Wall;
use ureq::Error;
use ureq::unversioned::transport::{
    Buffers, ConnectionDetails, Connector, LazyBuffers, NextTimeout, Transport, TransportAdapter,
};

use super::RegistryConfig;
use super::certs::{HostCertificates, certificates, contains_der};
use crate::images::error::{ImageError, Result};

/// The TLS step of ureq's chain of connectors.
#[derive(Clone, Debug)]
pub(super) struct TlsConnector {
    config: Arc<ClientConfig>,
    /// The `certs.d` directory that error messages recommend.
    directory: PathBuf,
}

impl TlsConnector {
    /// Trusts the system's CAs (or the bundled ones if it has none), the user's CAs, and those in
    /// the `certs.d` directories for `hosts`. Trusts any certificate if `is_insecure`.
    pub(super) fn new(config: &RegistryConfig, hosts: &[&str], is_insecure: bool) -> Result<Self> {
        let directories: Vec<PathBuf> = (config.certs_dirs.iter())
            .flat_map(|parent| hosts.iter().map(|host| parent.join(host)))
            .collect();
        let mut found = HostCertificates::default();
        directories.iter().try_for_each(|directory| found.read(directory))?;
        let HostCertificates { authorities: mut trusted, clients } = found;
        let mut roots = RootCertStore::empty();
        if !is_insecure {
            let system = config.system_ca_files.iter().find(|path| path.is_file());
            let system = system.map(|path| certificates(path)).transpose()?.unwrap_or_default();
            if system.is_empty() {
                roots.roots.extend_from_slice(webpki_roots::TLS_SERVER_ROOTS);
            }
            trusted.extend(system);
            for path in &config.ca_files {
                trusted.extend(certificates(path)?);
            }
            roots.add_parsable_certificates(trusted.iter().cloned());
        }
        let provider = crypto::aws_lc_rs::default_provider();
        let algorithms = provider.signature_verification_algorithms;
        let verifier = Verifier { roots, trusted, is_insecure, algorithms };
        let config = ClientConfig::builder_with_provider(provider.into())
            .with_safe_default_protocol_versions()
            .map_err(|e| ImageError::manifest("TLS configuration", e))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_cert_resolver(Arc::new(ClientCertificates(clients)));
        let directory = directories.into_iter().next().unwrap_or_default();
        Ok(Self { config: Arc::new(config), directory })
    }
}

impl Connector<Box<dyn Transport>> for TlsConnector {
    type Out = Box<dyn Transport>;

    fn connect(
        &self,
        details: &ConnectionDetails<'_>,
        tcp: Option<Box<dyn Transport>>,
    ) -> std::result::Result<Option<Self::Out>, Error> {
        let tcp = match tcp {
            Some(tcp) if details.needs_tls() => tcp,
            other => return Ok(other),
        };
        let host = details.uri.host().unwrap_or_default().trim_matches(['[', ']']);
        let name = ServerName::try_from(host.to_owned())
            .map_err(|e| Error::BadUri(format!("{host}: {e}")))?;
        let mut connection = ClientConnection::new(self.config.clone(), name)?;
        let mut socket = TransportAdapter::new(tcp, details.current_time.clone());
        socket.set_timeout(details.timeout);
        connection.complete_io(&mut socket).map_err(|e| explain(e, &self.directory))?;
        let sizes = (details.config.input_buffer_size(), details.config.output_buffer_size());
        Ok(Some(Box::new(TlsTransport {
            buffers: LazyBuffers::new(sizes.0, sizes.1),
            stream: StreamOwned::new(connection, socket),
            directory: self.directory.clone(),
        })))
    }
}

struct TlsTransport {
    buffers: LazyBuffers,
    stream: StreamOwned<ClientConnection, TransportAdapter>,
    directory: PathBuf,
}

impl_debug!(TlsTransport);

impl Transport for TlsTransport {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(
        &mut self,
        amount: usize,
        timeout: NextTimeout,
    ) -> std::result::Result<(), Error> {
        self.stream.sock.set_timeout(timeout);
        let output = &self.buffers.output()[..amount];
        self.stream.write_all(output).map_err(|e| explain(e, &self.directory))
    }

    fn await_input(&mut self, timeout: NextTimeout) -> std::result::Result<bool, Error> {
        self.stream.sock.set_timeout(timeout);
        // In TLS 1.3, a server rejects a client certificate after the client's handshake has ended.
        let result = self.stream.read(self.buffers.input_append_buf());
        let amount = result.map_err(|e| explain(e, &self.directory))?;
        self.buffers.input_appended(amount);
        Ok(amount > 0)
    }

    fn is_open(&mut self) -> bool {
        self.stream.sock.get_mut().is_open()
    }

    fn is_tls(&self) -> bool {
        true
    }
}

#[derive(Debug)]
struct Verifier {
    roots: RootCertStore,
    /// The configured certificates. A server may present one of them as its own.
    trusted: Vec<CertificateDer<'static>>,
    is_insecure: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

type Verified<T> = std::result::Result<T, rustls::Error>;

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Verified<ServerCertVerified> {
        if self.is_insecure {
            return Ok(ServerCertVerified::assertion());
        }
        let parsed = ParsedCertificate::try_from(leaf)?;
        let (roots, all) = (&self.roots, self.algorithms.all);
        match verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, all) {
            // webpki checks the leaf's dates before it reports either of the untrusted cases.
            Err(rustls::Error::InvalidCertificate(error))
                if is_untrusted(&error) && self.trusted.iter().any(|it| it[..] == leaf[..]) => {}
            result => result?,
        }
        verify_server_name(&parsed, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Verified<HandshakeSignatureValid> {
        if self.is_insecure {
            return Ok(HandshakeSignatureValid::assertion());
        }
        crypto::verify_tls12_signature(message, leaf, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Verified<HandshakeSignatureValid> {
        if self.is_insecure {
            return Ok(HandshakeSignatureValid::assertion());
        }
        crypto::verify_tls13_signature(message, leaf, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Whether the leaf has an unknown issuer or is a CA certificate, as `openssl req -x509` creates.
fn is_untrusted(error: &CertificateError) -> bool {
    match error {
        CertificateError::Other(other) => {
            matches!(other.0.downcast_ref(), Some(webpki::Error::CaUsedAsEndEntity))
        }
        other => matches!(other, CertificateError::UnknownIssuer),
    }
}

#[derive(Debug)]
struct ClientCertificates(Vec<Arc<CertifiedKey>>);

impl ResolvesClientCert for ClientCertificates {
    /// Chooses the first certificate from a CA that the server names, or else the first of all.
    fn resolve(&self, issuers: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        let is_accepted = |certificate: &CertificateDer<'_>| {
            issuers.iter().any(|ca| contains_der(certificate, ca))
        };
        self.0.iter().find(|client| client.cert.iter().any(is_accepted)).or(self.0.first()).cloned()
    }

    fn has_certs(&self) -> bool {
        !self.0.is_empty()
    }
}

/// Whether the server speaks TLS but requires another client certificate.
pub(super) fn is_client_rejected(error: &Error) -> bool {
    matches!(error, Error::Io(error) if error.kind() == ErrorKind::PermissionDenied)
}

/// Replaces a TLS error with its cause and remedy.
fn explain(error: io::Error, directory: &Path) -> Error {
    let directory = directory.display();
    let (kind, text) = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(cause)) if is_untrusted(cause) => (
            ErrorKind::InvalidData,
            format!(
                "the server's certificate is not signed by a trusted CA: copy the CA's certificate, \
                 or the server's if it is self-signed, to {directory}/ca.crt"
            ),
        ),
        Some(rustls::Error::InvalidCertificate(cause)) => match explain_dates_and_name(cause) {
            Some(text) => (ErrorKind::InvalidData, text),
            None => return error.into(),
        },
        Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)) => (
            ErrorKind::InvalidData,
            "the server does not use TLS: to allow plain HTTP, add the registry to \
             \"insecure-registries\" in /etc/skep/daemon.json on each node, and restart skep"
                .to_owned(),
        ),
        Some(rustls::Error::AlertReceived(
            alert @ (AlertDescription::CertificateRequired
            | AlertDescription::BadCertificate
            | AlertDescription::UnsupportedCertificate
            | AlertDescription::CertificateRevoked
            | AlertDescription::CertificateExpired
            | AlertDescription::CertificateUnknown
            | AlertDescription::UnknownCA),
        )) => (
            ErrorKind::PermissionDenied,
            format!(
                "the server requires a valid client certificate (TLS alert {alert:?}): put \
                 client.cert and client.key in {directory}"
            ),
        ),
        _ => return error.into(),
    };
    Error::Io(io::Error::new(kind, text))
}

fn explain_dates_and_name(error: &CertificateError) -> Option<String> {
    let date = |time: &UnixTime| Wall(time.as_secs().saturating_mul(1_000_000));
    match error {
        CertificateError::NotValidYetContext { time, not_before } => Some(format!(
            "the server's certificate is not valid before {}, but this node's clock shows {}: set \
             the clock",
            date(not_before),
            date(time)
        )),
        CertificateError::ExpiredContext { time, not_after } => Some(format!(
            "the server's certificate expired at {}, and this node's clock shows {}: renew the \
             certificate, or set the clock",
            date(not_after),
            date(time)
        )),
        CertificateError::NotValidForNameContext { expected, .. } => Some(format!(
            "the server's certificate is not valid for {}: its subjectAltName must list that name",
            expected.to_str()
        )),
        _ => None,
    }
}
