//! What the proxies of two nodes say to each other: streams over port 7947.
//!
//! A connection carries one stream at a time, always begun by who made the connection. Each frame is
//! kind (u8), length (u16, little endian) and that many bytes:
//!
//! ```text
//! caller  OPEN ─────────▶          ◀── OPEN_OK | REFUSED     (nothing of the client goes before)
//!         DATA … FIN | RESET ──▶   ◀── DATA … FIN | RESET    (each side ends its direction once)
//! ```
//!
//! When both directions have ended the connection is free for the next stream. RESET also asks the
//! other side to end, and may follow one's own FIN; answered to an OPEN that the caller gives up it is
//! REFUSED. One that comes before the answer to an OPEN belongs to the stream before and means
//! nothing. PING is sent back. The shapes are frozen (`tests/data/wire/hop-v1.txt`): OPEN begins with
//! its version, and one that is not known is refused in a word that every version knows.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::base::id::{NetworkId, TaskId};
use crate::model::service::Protocol;

/// Where proxies listen for proxies, TCP.
pub const PORT: u16 = 7_947;

/// Where a proxy takes what tasks send to the cluster's own networks, at the gateway's address; TCP and UDP.
pub const MESH_PORT: u16 = 7_948;

/// Kind and length.
pub const HEAD_BYTES: usize = 3;

/// Bytes of DATA that are sent in one frame: with its head it fills one TLS record.
pub const DATA_BYTES: usize = 16_384 - HEAD_BYTES;

/// No OPEN is longer.
const OPEN_BYTES_MAX: usize = 192;

/// The version of [`Open`] that is spoken.
const VERSION: u8 = 1;

/// Frames that wait for their turn: a sound peer has at most four under way.
const SIGNALS_MAX: usize = 32;

const OPEN: u8 = 1;
const OPEN_OK: u8 = 2;
const REFUSED: u8 = 3;
const DATA: u8 = 4;
const FIN: u8 = 5;
const RESET: u8 = 6;
const PING: u8 = 7;

/// Asks for a stream to a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Open {
    /// The task that was chosen.
    pub task: TaskId,
    /// Through what.
    pub to: Through,
    /// Who is at the other end, where the task is to know it.
    pub client: Option<SocketAddr>,
    /// What that one connected to, where the task is to be told.
    pub asked: Option<SocketAddr>,
}

/// What makes a task reachable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Through {
    /// A port that its service publishes on every node: any member may ask.
    Port {
        /// The published port.
        port: u16,
        /// TCP or UDP.
        protocol: Protocol,
    },
    /// Its address on a network: only a node with a task on that network may ask.
    Network {
        /// The network.
        network: NetworkId,
        /// The task's address on it.
        address: Ipv4Addr,
        /// The port.
        port: u16,
        /// TCP or UDP.
        protocol: Protocol,
    },
}

/// Why there is no stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// Another version of OPEN.
    Version,
    /// The task is not here, or takes nothing new.
    NoTask,
    /// The task does not answer.
    NoAnswer,
    /// The asking node has no task on that network, or is not known at all.
    NotOnNetwork,
    /// This node has too many connections.
    Full,
    /// One that this version does not know.
    Other(u8),
}

/// What is told beside the bytes of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signal {
    /// A stream is asked for; `None` is one of another version.
    Open(Option<Open>),
    /// There is one.
    OpenOk,
    /// There is none.
    Refused(Reason),
    /// All bytes of this direction have come.
    Fin,
    /// The stream was cut.
    Reset,
    /// To be sent back.
    Ping,
}

/// The peer does not speak this.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadFrame {
    /// A kind nobody knows.
    #[error("frame of unknown kind {0}")]
    Kind(u8),
    /// A length that this kind never has.
    #[error("frame of kind {kind} with {bytes} bytes")]
    Length {
        /// The kind.
        kind: u8,
        /// What its head says.
        bytes: u16,
    },
    /// The bytes are not what the kind holds.
    #[error("frame of kind {0} is malformed")]
    Body(u8),
    /// More frames at once than any exchange has.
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
    /// Its frame.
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

/// The head of a frame of `bytes` bytes of DATA, at most [`DATA_BYTES`].
#[must_use]
pub fn data_head(bytes: usize) -> [u8; HEAD_BYTES] {
    head(DATA, bytes)
}

fn head(kind: u8, bytes: usize) -> [u8; HEAD_BYTES] {
    let [low, high] = u16::try_from(bytes).unwrap_or(u16::MAX).to_le_bytes();
    [kind, low, high]
}

/// Takes frames apart, wherever they were cut on their way.
#[derive(Debug, Default)]
pub struct Decoder {
    /// Bytes of DATA that are still to come.
    left: u16,
    /// The beginning of a frame that is none of DATA.
    part: Vec<u8>,
}

impl Decoder {
    /// Takes what has come: the bytes of the stream go to `data`, the rest to `signals`. What is in
    /// `data` came before each [`Signal::Fin`] and [`Signal::Reset`] that stands in `signals`.
    ///
    /// # Errors
    /// When the peer does not speak this; the connection is then to be closed.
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
