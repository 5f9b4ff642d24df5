//! Sans-I/O TLS for tunnels, on rustls's unbuffered API. The buffered API would keep a read buffer
//! for each idle tunnel.

use std::sync::Arc;

use rustls::client::UnbufferedClientConnection;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{ConnectionState, EncodeError, EncryptError, UnbufferedStatus};
use rustls::{ClientConfig, CommonState, ServerConfig};
use skep_base::id::NodeId;
use skep_model::protocol::tunnel::FrameError;

/// Maximum overhead per record: header, content type, tag and up to two preceding key updates.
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
    #[error(transparent)]
    Encrypt(#[from] EncryptError),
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

    pub(super) const fn is_client(&self) -> bool {
        matches!(self, Self::Client(_))
    }

    /// Whether the handshake is complete.
    pub(super) fn is_ready(&self) -> bool {
        !self.common_state().is_handshaking()
    }

    /// The peer's certificates, once the handshake is complete.
    pub(super) fn peer_certificates(&self) -> Option<&[CertificateDer<'static>]> {
        if self.is_ready() { self.common_state().peer_certificates() } else { None }
    }

    fn common_state(&self) -> &CommonState {
        match self {
            Self::Client(tls) => tls,
            Self::Server(tls) => tls,
        }
    }

    /// Decrypts the complete records in `input` in place and returns the bytes consumed. Passes
    /// plaintext to `plain` and appends handshake output to `out`.
    pub(super) fn decrypt(
        &mut self,
        input: &mut [u8],
        out: &mut Vec<u8>,
        mut plain: impl FnMut(&[u8]) -> Result<(), FrameError>,
    ) -> Result<usize, TlsError> {
        let mut used = 0;
        loop {
            let rest = &mut input[used..];
            let (discard, next) = match self {
                Self::Client(tls) => {
                    let UnbufferedStatus { discard, state } = tls.process_tls_records(rest);
                    (discard, handle_state(state?, out, &mut plain)?)
                }
                Self::Server(tls) => {
                    let UnbufferedStatus { discard, state } = tls.process_tls_records(rest);
                    (discard, handle_state(state?, out, &mut plain)?)
                }
            };
            used += discard;
            match next {
                Next::More(more) => used += more,
                Next::Wait => return Ok(used),
            }
        }
    }

    /// Encrypts `plain` as one record into `out`, which needs [`RECORD_OVERHEAD`] spare bytes.
    /// rustls writes a key update before the record if one is due.
    ///
    /// `unconsumed` must be the input that [`Self::decrypt`] has left. rustls keeps offsets into it
    /// while a handshake message is incomplete, and panics if those bytes are missing.
    pub(super) fn encrypt(
        &mut self,
        unconsumed: &mut [u8],
        plain: &[u8],
        out: &mut [u8],
    ) -> Result<usize, TlsError> {
        match self {
            Self::Client(tls) => {
                write_record(tls.process_tls_records(unconsumed).state?, plain, out)
            }
            Self::Server(tls) => {
                write_record(tls.process_tls_records(unconsumed).state?, plain, out)
            }
        }
    }
}

fn write_record<D>(
    state: ConnectionState<'_, '_, D>,
    plain: &[u8],
    out: &mut [u8],
) -> Result<usize, TlsError> {
    let ConnectionState::WriteTraffic(mut traffic) = state else { return Err(TlsError::Closed) };
    Ok(traffic.encrypt(plain, out)?)
}

fn handle_state<D>(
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

impl_debug!(Tls);
