//! Sans-I/O TLS for tunnel links, on rustls's unbuffered API.
//!
//! rustls keeps no buffers here; what an idle connection holds is its keys and the peer's
//! certificate.

use std::fmt;
use std::sync::Arc;

use rustls::client::UnbufferedClientConnection;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{ConnectionState, EncodeError, EncryptError, UnbufferedStatus};
use rustls::{ClientConfig, ServerConfig};

use crate::base::id::NodeId;
use crate::model::protocol::tunnel::FrameError;

/// Maximum overhead per record: header, content type, tag and a preceding key update.
pub(in crate::proxy) const RECORD_EXTRA: usize = 128;

/// One connection's TLS.
pub(in crate::proxy) enum Tls {
    Caller(Box<UnbufferedClientConnection>),
    Callee(Box<UnbufferedServerConnection>),
}

/// Why a connection ends.
#[derive(Debug, thiserror::Error)]
pub(in crate::proxy) enum TlsError {
    #[error(transparent)]
    Tls(#[from] rustls::Error),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("the connection cannot be encrypted any more")]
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
    pub(in crate::proxy) fn call(
        config: Arc<ClientConfig>,
        node: NodeId,
    ) -> Result<Self, TlsError> {
        let name = ServerName::try_from(format!("n{node}"))
            .map_err(|_bad| rustls::Error::General("not a name".to_owned()))?;
        Ok(Self::Caller(Box::new(UnbufferedClientConnection::new(config, name)?)))
    }

    /// A server connection.
    pub(in crate::proxy) fn answer(config: Arc<ServerConfig>) -> Result<Self, TlsError> {
        Ok(Self::Callee(Box::new(UnbufferedServerConnection::new(config)?)))
    }

    /// Whether the handshake is complete.
    pub(in crate::proxy) fn is_ready(&self) -> bool {
        match self {
            Self::Caller(tls) => !tls.is_handshaking(),
            Self::Callee(tls) => !tls.is_handshaking(),
        }
    }

    /// The peer's certificate chain.
    pub(in crate::proxy) fn shown(&self) -> Option<&[CertificateDer<'static>]> {
        match self {
            Self::Caller(tls) => tls.peer_certificates(),
            Self::Callee(tls) => tls.peer_certificates(),
        }
    }

    /// Decrypts the complete records in `records` in place and returns the bytes consumed. Passes
    /// plaintext to `plain` and appends handshake output to `out`.
    pub(in crate::proxy) fn open(
        &mut self,
        records: &mut [u8],
        out: &mut Vec<u8>,
        mut plain: impl FnMut(&[u8]) -> Result<(), FrameError>,
    ) -> Result<usize, TlsError> {
        let mut used = 0;
        loop {
            let rest = &mut records[used..];
            let (discard, next) = match self {
                Self::Caller(tls) => {
                    let UnbufferedStatus { discard, state } = tls.process_tls_records(rest);
                    (discard, advance(state?, out, &mut plain)?)
                }
                Self::Callee(tls) => {
                    let UnbufferedStatus { discard, state } = tls.process_tls_records(rest);
                    (discard, advance(state?, out, &mut plain)?)
                }
            };
            used += discard;
            match next {
                Next::More(more) => used += more,
                Next::Wait => return Ok(used),
            }
        }
    }

    /// Encrypts `plain` into `out`, which needs [`RECORD_EXTRA`] spare bytes per record. `rest` is
    /// the input that [`Tls::open`] left: rustls may have inspected it and expects it again. Must
    /// not be called after either method has failed.
    pub(in crate::proxy) fn seal(
        &mut self,
        rest: &mut [u8],
        plain: &[u8],
        out: &mut [u8],
    ) -> Result<usize, TlsError> {
        let mut used = 0;
        loop {
            let room = &mut out[used..];
            let (more, done) = match self {
                Self::Caller(tls) => encrypt(tls.process_tls_records(rest).state?, plain, room)?,
                Self::Callee(tls) => encrypt(tls.process_tls_records(rest).state?, plain, room)?,
            };
            used += more;
            if done {
                return Ok(used);
            }
        }
    }
}

fn advance<D>(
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
fn encrypt<D>(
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

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Caller(_) => "Caller",
            Self::Callee(_) => "Callee",
        })
    }
}
