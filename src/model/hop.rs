//! The tunnel protocol between the proxies of two nodes: streams over port 7947.
//!
//! A connection carries one stream at a time, always opened by the side that dialed. Each frame is
//! kind (u8), length (u16, little endian) and that many bytes:
//!
//! ```text
//! caller  OPEN ─────────▶          ◀── OPEN_OK | REFUSED     (no client data is sent before this)
//!         DATA … FIN | RESET ──▶   ◀── DATA … FIN | RESET    (each side ends its direction once)
//! ```
//!
//! Once both directions are closed, the connection is free for the next stream. RESET also asks the
//! peer to close, and may follow the sender's own FIN. If the caller abandons an OPEN with RESET,
//! the response is REFUSED. A RESET that arrives before the response to an OPEN belongs to the
//! previous stream and is ignored. PING is echoed. The formats are frozen
//! (`tests/data/wire/hop-v1.txt`): OPEN starts with its version, and an unknown version is refused
//! with a code that every version understands.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::base::id::{NetworkId, TaskId};
use crate::model::service::Protocol;

/// The TCP port on which proxies accept tunnels.
pub const PORT: u16 = 7_947;

/// The TCP and UDP port, at the gateway address, on which a proxy receives tasks' traffic to the
/// cluster's networks.
pub const MESH_PORT: u16 = 7_948;

/// Header size: kind and length.
pub const HEAD_BYTES: usize = 3;

/// Maximum DATA payload per frame. With its header, it fills one TLS record.
pub const DATA_BYTES: usize = 16_384 - HEAD_BYTES;

/// Maximum size of an OPEN body.
const OPEN_BYTES_MAX: usize = 192;

/// The supported version of [`Open`].
const VERSION: u8 = 1;

/// Maximum number of queued control frames. A correct peer has at most four in flight.
const SIGNALS_MAX: usize = 32;

const OPEN: u8 = 1;
const OPEN_OK: u8 = 2;
const REFUSED: u8 = 3;
const DATA: u8 = 4;
const FIN: u8 = 5;
const RESET: u8 = 6;
const PING: u8 = 7;

/// A request to open a stream to a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Open {
    /// The task that was chosen.
    pub task: TaskId,
    /// How the task is addressed.
    pub to: Through,
    /// The client's address, if the task needs it.
    pub client: Option<SocketAddr>,
    /// The address that the client connected to, if the task needs it.
    pub asked: Option<SocketAddr>,
}

/// How a task is addressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Through {
    /// A port that its service publishes on every node. Any cluster member may request it.
    Port {
        /// The published port.
        port: u16,
        /// TCP or UDP.
        protocol: Protocol,
    },
    /// Its address on a network. Only a node with a task on that network may request it.
    Network {
        network: NetworkId,
        /// The task's address on it.
        address: Ipv4Addr,
        port: u16,
        /// TCP or UDP.
        protocol: Protocol,
    },
}

/// Why a stream was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// Unsupported OPEN version.
    Version,
    /// The task is not on this node or accepts no new connections.
    NoTask,
    /// The task does not respond.
    NoAnswer,
    /// The requesting node is unknown or has no task on that network.
    NotOnNetwork,
    /// This node has too many connections.
    Full,
    /// A code that this version does not know.
    Other(u8),
}

/// A control frame: any frame other than DATA.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signal {
    /// Requests a stream. `None` stands for an unsupported version.
    Open(Option<Open>),
    /// The stream is open.
    OpenOk,
    /// The stream was refused.
    Refused(Reason),
    /// This direction is closed; all its data was sent.
    Fin,
    /// The stream was aborted.
    Reset,
    /// The receiver echoes this frame.
    Ping,
}

/// A protocol violation by the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadFrame {
    /// An unknown frame kind.
    #[error("frame of unknown kind {0}")]
    Kind(u8),
    /// An invalid length for the kind.
    #[error("frame of kind {kind} with {bytes} bytes")]
    Length {
        kind: u8,
        /// The length in the header.
        bytes: u16,
    },
    /// The body is invalid for its kind.
    #[error("frame of kind {0} is malformed")]
    Body(u8),
    /// More queued control frames than any valid exchange has.
    #[error("too many frames at once")]
    Flood,
}

impl Reason {
    const KNOWN: [Self; 5] =
        [Self::Version, Self::NoTask, Self::NoAnswer, Self::NotOnNetwork, Self::Full];

    fn code(self) -> u8 {
        match self {
            Self::Other(code) => code,
            known => {
                let at = (1u8..).zip(Self::KNOWN).find(|(_, it)| *it == known);
                at.map_or(0, |(code, _)| code)
            }
        }
    }

    fn of(code: u8) -> Self {
        let known = (1u8..).zip(Self::KNOWN).find(|(it, _)| *it == code);
        known.map_or(Self::Other(code), |(_, reason)| reason)
    }
}

impl Signal {
    /// Encodes the frame.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let (kind, body) = match self {
            Self::Open(Some(open)) => {
                (OPEN, postcard::to_extend(open, vec![VERSION]).unwrap_or_default())
            }
            Self::Open(None) => (OPEN, vec![0]),
            Self::OpenOk => (OPEN_OK, Vec::new()),
            Self::Refused(reason) => (REFUSED, vec![reason.code()]),
            Self::Fin => (FIN, Vec::new()),
            Self::Reset => (RESET, Vec::new()),
            Self::Ping => (PING, Vec::new()),
        };
        let mut frame = head(kind, body.len()).to_vec();
        frame.extend(body);
        frame
    }
}

/// The header of a DATA frame with `bytes` bytes of payload, at most [`DATA_BYTES`].
#[must_use]
pub fn data_head(bytes: usize) -> [u8; HEAD_BYTES] {
    head(DATA, bytes)
}

fn head(kind: u8, bytes: usize) -> [u8; HEAD_BYTES] {
    let [low, high] = u16::try_from(bytes).unwrap_or(u16::MAX).to_le_bytes();
    [kind, low, high]
}

/// An incremental frame decoder that accepts input split at any point.
#[derive(Debug, Default)]
pub struct Decoder {
    /// Remaining payload bytes of the current DATA frame.
    left: u16,
    /// A partly received header or control frame.
    part: Vec<u8>,
}

impl Decoder {
    /// Decodes received bytes: stream data goes to `data` and control frames to `signals`.
    /// Everything in `data` precedes any [`Signal::Fin`] or [`Signal::Reset`] in `signals`.
    ///
    /// # Errors
    /// Fails on a protocol violation. The caller must then close the connection.
    pub fn take(
        &mut self,
        mut bytes: &[u8],
        data: &mut Vec<u8>,
        signals: &mut VecDeque<Signal>,
    ) -> Result<(), BadFrame> {
        loop {
            let come = bytes.len().min(usize::from(self.left));
            data.extend_from_slice(&bytes[..come]);
            self.left -= u16::try_from(come).unwrap_or(self.left);
            bytes = &bytes[come..];
            if bytes.is_empty() {
                return Ok(());
            }
            if self.part.is_empty()
                && let Some((&[DATA, low, high], rest)) = bytes.split_first_chunk::<HEAD_BYTES>()
            {
                (self.left, bytes) = (data_length(low, high)?, rest);
                continue;
            }
            let lacking = HEAD_BYTES.saturating_sub(self.part.len()).min(bytes.len());
            self.part.extend_from_slice(&bytes[..lacking]);
            bytes = &bytes[lacking..];
            let Some((&[kind, low, high], body)) = self.part.split_first_chunk::<HEAD_BYTES>()
            else {
                return Ok(());
            };
            if kind == DATA {
                self.left = data_length(low, high)?;
                self.part = Vec::new();
                continue;
            }
            let length = signal_length(kind, u16::from_le_bytes([low, high]))?;
            let lacking = length.saturating_sub(body.len()).min(bytes.len());
            self.part.extend_from_slice(&bytes[..lacking]);
            bytes = &bytes[lacking..];
            if self.part.len() < HEAD_BYTES + length {
                return Ok(());
            }
            if signals.len() >= SIGNALS_MAX {
                return Err(BadFrame::Flood);
            }
            signals.push_back(signal(kind, &self.part[HEAD_BYTES..])?);
            self.part.clear();
        }
    }
}

fn data_length(low: u8, high: u8) -> Result<u16, BadFrame> {
    match u16::from_le_bytes([low, high]) {
        0 => Err(BadFrame::Length { kind: DATA, bytes: 0 }),
        bytes => Ok(bytes),
    }
}

fn signal_length(kind: u8, bytes: u16) -> Result<usize, BadFrame> {
    let length = usize::from(bytes);
    let sound = match kind {
        OPEN => (1..=OPEN_BYTES_MAX).contains(&length),
        REFUSED => length == 1,
        OPEN_OK | FIN | RESET | PING => length == 0,
        _ => return Err(BadFrame::Kind(kind)),
    };
    if sound { Ok(length) } else { Err(BadFrame::Length { kind, bytes }) }
}

fn signal(kind: u8, body: &[u8]) -> Result<Signal, BadFrame> {
    Ok(match (kind, body) {
        (OPEN, [VERSION, body @ ..]) => match postcard::take_from_bytes::<Open>(body) {
            Ok((open, [])) => Signal::Open(Some(open)),
            Ok(_) | Err(_) => return Err(BadFrame::Body(kind)),
        },
        (OPEN, _) => Signal::Open(None),
        (OPEN_OK, _) => Signal::OpenOk,
        (REFUSED, [code, ..]) => Signal::Refused(Reason::of(*code)),
        (FIN, _) => Signal::Fin,
        (RESET, _) => Signal::Reset,
        (PING, _) => Signal::Ping,
        _ => return Err(BadFrame::Kind(kind)),
    })
}

#[cfg(test)]
mod tests;
