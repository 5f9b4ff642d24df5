//! Sans-I/O TLS for tunnels, on rustls's unbuffered API.
//!
//! rustls has no buffers in this mode, so an idle connection holds only its keys and the peer's
//! certificate.

use std::sync::Arc;

use rustls::client::UnbufferedClientConnection;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{ConnectionState, EncodeError, EncryptError, UnbufferedStatus};
use rustls::{ClientConfig, ServerConfig};
use skep_base::id::NodeId;
use skep_model::protocol::tunnel::FrameError;

/// Maximum overhead per record: header, content type, tag and a preceding key update.
pub(super) const RECORD_OVERHEAD: usize = 128;

/// The TLS state of one tunnel.
pub(super) enum Tls {
    Client(Box<UnbufferedClientConnection>),
    Server(Box<UnbufferedServerConnection>),
}

/// An error that closes the tunnel.
#[derive(Debug, thiserror::Error)]
pub(super) enum TlsError {
    #[error(transparent)]
    Tls(#[from] rustls::Error),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("cannot encrypt more data on this connection")]
    Exhausted,
    #[error("the connection was closed")]
    Closed,
}

/// Whether to keep processing records.
#[derive(PartialEq, Eq)]
enum Next {
    More(usize),
    Wait,
}

impl Tls {
    /// A client connection to `node`, which the server's certificate must name.
    pub(super) fn client(config: Arc<ClientConfig>, node: NodeId) -> Result<Self, TlsError> {
        let name = ServerName::try_from(format!("n{node}"))
            .map_err(|_bad| rustls::Error::General("invalid server name".to_owned()))?;
        Ok(Self::Client(Box::new(UnbufferedClientConnection::new(config, name)?)))
    }

    /// A server connection.
    pub(super) fn server(config: Arc<ServerConfig>) -> Result<Self, TlsError> {
        Ok(Self::Server(Box::new(UnbufferedServerConnection::new(config)?)))
    }

    /// Whether the handshake is complete.
    pub(super) fn is_ready(&self) -> bool {
        match self {
            Self::Client(tls) => !tls.is_handshaking(),
            Self::Server(tls) => !tls.is_handshaking(),
        }
    }

    /// The peer's certificate chain.
    pub(super) fn peer_certificates(&self) -> Option<&[CertificateDer<'static>]> {
        match self {
            Self::Client(tls) => tls.peer_certificates(),
            Self::Server(tls) => tls.peer_certificates(),
        }
    }

    /// Decrypts the complete records in `records` in place and returns the bytes consumed. Passes
    /// plaintext to `plain` and appends handshake output to `out`.
    pub(super) fn decrypt(
        &mut self,
        records: &mut [u8],
        out: &mut Vec<u8>,
        mut plain: impl FnMut(&[u8]) -> Result<(), FrameError>,
    ) -> Result<usize, TlsError> {
        let mut used = 0;
        loop {
            let rest = &mut records[used..];
            let (discard, next) = match self {
                Self::Client(tls) => {
                    let UnbufferedStatus { discard, state } = tls.process_tls_records(rest);
                    (discard, decrypt_step(state?, out, &mut plain)?)
                }
                Self::Server(tls) => {
                    let UnbufferedStatus { discard, state } = tls.process_tls_records(rest);
                    (discard, decrypt_step(state?, out, &mut plain)?)
                }
            };
            used += discard;
            match next {
                Next::More(more) => used += more,
                Next::Wait => return Ok(used),
            }
        }
    }

    /// Encrypts `plain` into `out`, which needs [`RECORD_OVERHEAD`] spare bytes per record. `rest`
    /// is the input that [`Tls::decrypt`] left: rustls may have inspected it and expects it again.
    /// Must not be called after either method has failed.
    pub(super) fn encrypt(
        &mut self,
        rest: &mut [u8],
        plain: &[u8],
        out: &mut [u8],
    ) -> Result<usize, TlsError> {
        let mut used = 0;
        loop {
            let free = &mut out[used..];
            let (more, done) = match self {
                Self::Client(tls) => {
                    encrypt_step(tls.process_tls_records(rest).state?, plain, free)?
                }
                Self::Server(tls) => {
                    encrypt_step(tls.process_tls_records(rest).state?, plain, free)?
                }
            };
            used += more;
            if done {
                return Ok(used);
            }
        }
    }
}

fn decrypt_step<D>(
    state: ConnectionState<'_, '_, D>,
    out: &mut Vec<u8>,
    plain: &mut impl FnMut(&[u8]) -> Result<(), FrameError>,
) -> Result<Next, TlsError> {
    match state {
        ConnectionState::ReadTraffic(mut traffic) => {
            let mut discard = 0;
            while let Some(record) = traffic.next_record() {
                let record = record?;
                discard += record.discard;
                plain(record.payload)?;
            }
            Ok(Next::More(discard))
        }
        ConnectionState::EncodeTlsData(mut data) => {
            let at = out.len();
            loop {
                match data.encode(&mut out[at..]) {
                    Ok(bytes) => {
                        out.truncate(at + bytes);
                        return Ok(Next::More(0));
                    }
                    Err(EncodeError::InsufficientSize(short)) => {
                        out.resize(at + short.required_size, 0);
                    }
                    Err(EncodeError::AlreadyEncoded) => return Err(TlsError::Closed),
                }
            }
        }
        ConnectionState::TransmitTlsData(data) => {
            data.done();
            Ok(Next::More(0))
        }
        ConnectionState::BlockedHandshake | ConnectionState::WriteTraffic(_) => Ok(Next::Wait),
        _ => Err(TlsError::Closed),
    }
}

/// Returns the bytes written and whether they include `plain`.
fn encrypt_step<D>(
    state: ConnectionState<'_, '_, D>,
    plain: &[u8],
    out: &mut [u8],
) -> Result<(usize, bool), TlsError> {
    match state {
        ConnectionState::WriteTraffic(mut traffic) => match traffic.encrypt(plain, out) {
            Ok(bytes) => Ok((bytes, true)),
            Err(EncryptError::InsufficientSize(_) | EncryptError::EncryptExhausted) => {
                Err(TlsError::Exhausted)
            }
        },
        ConnectionState::EncodeTlsData(mut data) => {
            let bytes = data.encode(out).map_err(|_short| TlsError::Exhausted)?;
            Ok((bytes, false))
        }
        ConnectionState::TransmitTlsData(data) => {
            data.done();
            Ok((0, false))
        }
        _ => Err(TlsError::Closed),
    }
}

impl_debug!(Tls);
