//! Sans-I/O TLS for tunnels: the handshake on rustls's unbuffered API, and then [`Records`].

use std::rc::Rc;
use std::sync::Arc;

use rustls::client::UnbufferedClientConnection;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{ConnectionState, EncodeError, UnbufferedStatus};
use rustls::{ClientConfig, ServerConfig};
use skep_base::id::NodeId;
use skep_model::protocol::tunnel::FrameError;

use super::records::{KeySchedule, Records};

/// Maximum overhead per record: header, content type, tag and a preceding key update.
pub(super) const RECORD_OVERHEAD: usize = 128;

/// A peer's certificate, which all its tunnels share.
pub(super) type Certificate = Rc<CertificateDer<'static>>;

/// The TLS state of one tunnel. The configurations must allow the extraction of secrets.
pub(super) enum Tls {
    ClientHandshake(Box<UnbufferedClientConnection>),
    ServerHandshake(Box<UnbufferedServerConnection>),
    Established {
        records: Box<Records>,
        peer: Option<Certificate>,
    },
    /// The handshake has ended without usable keys.
    Failed {
        is_client: bool,
    },
}

/// An error that closes the tunnel.
#[derive(Debug, thiserror::Error)]
pub(super) enum TlsError {
    #[error(transparent)]
    Tls(#[from] rustls::Error),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("received a malformed TLS record")]
    Malformed,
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
        Ok(Self::ClientHandshake(Box::new(UnbufferedClientConnection::new(config, name)?)))
    }

    /// A server connection.
    pub(super) fn server(config: Arc<ServerConfig>) -> Result<Self, TlsError> {
        Ok(Self::ServerHandshake(Box::new(UnbufferedServerConnection::new(config)?)))
    }

    pub(super) const fn is_client(&self) -> bool {
        match self {
            Self::ClientHandshake(_) => true,
            Self::ServerHandshake(_) => false,
            Self::Established { records, .. } => records.is_client(),
            Self::Failed { is_client } => *is_client,
        }
    }

    /// Whether the handshake is complete.
    pub(super) const fn is_ready(&self) -> bool {
        matches!(self, Self::Established { .. })
    }

    /// The peer's own certificate, once the handshake is complete.
    pub(super) fn peer_certificates(&self) -> Option<&[CertificateDer<'static>]> {
        let Self::Established { peer, .. } = self else { return None };
        peer.as_deref().map(std::slice::from_ref)
    }

    /// Frees this tunnel's copy of the peer's certificate if it equals `shared`. Otherwise the copy
    /// becomes the shared one.
    pub(super) fn share_certificate(&mut self, shared: &mut Option<Certificate>) {
        let Self::Established { peer, .. } = self else { return };
        if peer == shared {
            peer.clone_from(shared);
        } else {
            shared.clone_from(peer);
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
                Self::Established { records, .. } => {
                    return Ok(used + records.decrypt(rest, &mut plain)?);
                }
                Self::Failed { .. } => return Err(TlsError::Closed),
                Self::ClientHandshake(tls) => {
                    let UnbufferedStatus { discard, state } = tls.process_tls_records(rest);
                    (discard, handshake_step(state?, out, &mut plain)?)
                }
                Self::ServerHandshake(tls) => {
                    let UnbufferedStatus { discard, state } = tls.process_tls_records(rest);
                    (discard, handshake_step(state?, out, &mut plain)?)
                }
            };
            used += discard;
            match next {
                Next::More(more) => used += more,
                Next::Wait => return self.establish_if_ready().map(|()| used),
            }
        }
    }

    /// Replaces rustls's connection once its handshake is complete and its output is encoded.
    fn establish_if_ready(&mut self) -> Result<(), TlsError> {
        let chain = match self {
            Self::ClientHandshake(tls) if !tls.is_handshaking() => tls.peer_certificates(),
            Self::ServerHandshake(tls) if !tls.is_handshaking() => tls.peer_certificates(),
            _ => return Ok(()),
        };
        let peer = chain.and_then(<[_]>::first).cloned().map(Rc::new);
        let failed = Self::Failed { is_client: self.is_client() };
        let records = match std::mem::replace(self, failed) {
            Self::ClientHandshake(tls) => {
                let (secrets, schedule) = tls.dangerous_into_kernel_connection()?;
                Records::new(secrets, KeySchedule::Client(schedule))?
            }
            Self::ServerHandshake(tls) => {
                let (secrets, schedule) = tls.dangerous_into_kernel_connection()?;
                Records::new(secrets, KeySchedule::Server(schedule))?
            }
            Self::Established { .. } | Self::Failed { .. } => return Err(TlsError::Closed),
        };
        *self = Self::Established { records: Box::new(records), peer };
        Ok(())
    }

    /// Encrypts `plain` as one record into `out`, which needs [`RECORD_OVERHEAD`] spare bytes.
    pub(super) fn encrypt(&mut self, plain: &[u8], out: &mut [u8]) -> Result<usize, TlsError> {
        let Self::Established { records, .. } = self else { return Err(TlsError::Closed) };
        records.encrypt(plain, out)
    }
}

fn handshake_step<D>(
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
