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
//!
//! A UDP stream carries datagrams in both directions, each after its length (u16, little endian).

use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};
use skep_base::id::{NetworkId, TaskId};

use crate::service::Protocol;

/// The TCP port on which proxies accept tunnels.
pub const PORT: u16 = 7_947;

/// The TCP and UDP port, at the gateway address, on which a proxy receives tasks' traffic to the
/// cluster's networks.
pub const MESH_PORT: u16 = 7_948;

/// Header size: kind and length.
pub const HEADER_BYTES: usize = 3;

/// Maximum DATA payload per frame. With its header, it fills one TLS record.
pub const DATA_BYTES: usize = 16_384 - HEADER_BYTES;

/// Maximum size of an OPEN body.
const OPEN_BYTES_MAX: usize = 192;

/// The supported version of [`Open`].
const VERSION: u8 = 1;

/// Maximum number of queued control frames. A correct peer has at most four in flight.
const CONTROL_FRAMES_MAX: usize = 32;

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
    pub target: StreamTarget,
    /// The client's address, if the task needs it.
    pub client: Option<SocketAddr>,
    /// The address that the client connected to, if the task needs it.
    pub destination: Option<SocketAddr>,
}

/// How a task is addressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StreamTarget {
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
pub enum RefusalReason {
    /// Unsupported OPEN version.
    Version,
    /// The task is not on this node or accepts no new connections.
    NoTask,
    /// The task does not respond.
    TaskUnreachable,
    /// The requesting node is unknown or has no task on that network.
    NotOnNetwork,
    /// This node has too many connections.
    Full,
    /// A code that this version does not know.
    Other(u8),
}

/// A control frame: any frame other than DATA.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ControlFrame {
    /// Requests a stream. `None` stands for an unsupported version.
    Open(Option<Open>),
    /// The stream is open.
    OpenOk,
    /// The stream was refused.
    Refused(RefusalReason),
    /// This direction is closed; all its data was sent.
    Fin,
    /// The stream was aborted.
    Reset,
    /// The receiver echoes this frame.
    Ping,
}

/// A protocol violation by the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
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

impl RefusalReason {
    const KNOWN: [Self; 5] =
        [Self::Version, Self::NoTask, Self::TaskUnreachable, Self::NotOnNetwork, Self::Full];

    fn code(self) -> u8 {
        match self {
            Self::Other(code) => code,
            known => {
                let at = (1u8..).zip(Self::KNOWN).find(|(_, it)| *it == known);
                at.map_or(0, |(code, _)| code)
            }
        }
    }

    fn from_code(code: u8) -> Self {
        let known = (1u8..).zip(Self::KNOWN).find(|(it, _)| *it == code);
        known.map_or(Self::Other(code), |(_, reason)| reason)
    }
}

impl ControlFrame {
    /// Encodes the frame.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let (kind, body) = match self {
            Self::Open(Some(open)) => {
                (OPEN, postcard::to_vec(&(VERSION, open)).unwrap_or_default())
            }
            Self::Open(None) => (OPEN, vec![0]),
            Self::OpenOk => (OPEN_OK, Vec::new()),
            Self::Refused(reason) => (REFUSED, vec![reason.code()]),
            Self::Fin => (FIN, Vec::new()),
            Self::Reset => (RESET, Vec::new()),
            Self::Ping => (PING, Vec::new()),
        };
        let mut frame = header(kind, body.len()).to_vec();
        frame.extend(body);
        frame
    }
}

/// The header of a DATA frame with `bytes` bytes of payload, at most [`DATA_BYTES`].
#[must_use]
pub fn data_header(bytes: usize) -> [u8; HEADER_BYTES] {
    header(DATA, bytes)
}

fn header(kind: u8, bytes: usize) -> [u8; HEADER_BYTES] {
    let [low, high] = u16::try_from(bytes).unwrap_or(u16::MAX).to_le_bytes();
    [kind, low, high]
}

/// An incremental frame decoder that accepts input split at any point.
#[derive(Debug, Default)]
pub struct Decoder {
    /// Remaining payload bytes of the current DATA frame.
    data_remaining: u16,
    /// A partly received header or control frame.
    partial: Vec<u8>,
}

impl Decoder {
    /// Decodes received bytes: stream data goes to `data` and control frames to `frames`.
    /// Everything in `data` precedes any [`ControlFrame::Fin`] or [`ControlFrame::Reset`] in `frames`.
    ///
    /// # Errors
    /// Fails on a protocol violation. The caller must then close the connection.
    pub fn decode(
        &mut self,
        mut bytes: &[u8],
        data: &mut Vec<u8>,
        frames: &mut VecDeque<ControlFrame>,
    ) -> Result<(), FrameError> {
        loop {
            let available = bytes.len().min(usize::from(self.data_remaining));
            data.extend_from_slice(&bytes[..available]);
            self.data_remaining -= u16::try_from(available).unwrap_or(self.data_remaining);
            bytes = &bytes[available..];
            if bytes.is_empty() {
                return Ok(());
            }
            if self.partial.is_empty()
                && let Some((&[DATA, low, high], rest)) = bytes.split_first_chunk::<HEADER_BYTES>()
            {
                (self.data_remaining, bytes) = (data_length(low, high)?, rest);
                continue;
            }
            let needed = HEADER_BYTES.saturating_sub(self.partial.len()).min(bytes.len());
            self.partial.extend_from_slice(&bytes[..needed]);
            bytes = &bytes[needed..];
            let Some((&[kind, low, high], body)) = self.partial.split_first_chunk::<HEADER_BYTES>()
            else {
                return Ok(());
            };
            if kind == DATA {
                self.data_remaining = data_length(low, high)?;
                self.partial = Vec::new();
                continue;
            }
            let length = control_frame_length(kind, u16::from_le_bytes([low, high]))?;
            let needed = length.saturating_sub(body.len()).min(bytes.len());
            self.partial.extend_from_slice(&bytes[..needed]);
            bytes = &bytes[needed..];
            if self.partial.len() < HEADER_BYTES + length {
                return Ok(());
            }
            if frames.len() >= CONTROL_FRAMES_MAX {
                return Err(FrameError::Flood);
            }
            frames.push_back(decode_control_frame(kind, &self.partial[HEADER_BYTES..])?);
            self.partial = Vec::new();
        }
    }
}

fn data_length(low: u8, high: u8) -> Result<u16, FrameError> {
    match u16::from_le_bytes([low, high]) {
        0 => Err(FrameError::Length { kind: DATA, bytes: 0 }),
        bytes => Ok(bytes),
    }
}

fn control_frame_length(kind: u8, bytes: u16) -> Result<usize, FrameError> {
    let length = usize::from(bytes);
    let is_valid = match kind {
        OPEN => (1..=OPEN_BYTES_MAX).contains(&length),
        REFUSED => length == 1,
        OPEN_OK | FIN | RESET | PING => length == 0,
        _ => return Err(FrameError::Kind(kind)),
    };
    if is_valid { Ok(length) } else { Err(FrameError::Length { kind, bytes }) }
}

fn decode_control_frame(kind: u8, body: &[u8]) -> Result<ControlFrame, FrameError> {
    Ok(match (kind, body) {
        (OPEN, [VERSION, body @ ..]) => match postcard::take_from_bytes::<Open>(body) {
            Ok((open, [])) => ControlFrame::Open(Some(open)),
            Ok(_) | Err(_) => return Err(FrameError::Body(kind)),
        },
        (OPEN, _) => ControlFrame::Open(None),
        (OPEN_OK, _) => ControlFrame::OpenOk,
        (REFUSED, [code, ..]) => ControlFrame::Refused(RefusalReason::from_code(*code)),
        (FIN, _) => ControlFrame::Fin,
        (RESET, _) => ControlFrame::Reset,
        (PING, _) => ControlFrame::Ping,
        _ => return Err(FrameError::Kind(kind)),
    })
}

#[cfg(test)]
mod tests;
