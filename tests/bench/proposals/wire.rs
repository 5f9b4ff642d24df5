//! Protocol between the load generator and a member. A frame is a length (4 bytes, little endian)
//! and a body.
//!
//! It stands in for the manager's RPC, without TLS or HTTP.

use std::io::{Read, Write};
use std::net::TcpStream;

/// Request type: the first byte of a body.
pub(crate) const SET: u8 = 1;
pub(crate) const ADD: u8 = 2;
pub(crate) const STATS: u8 = 3;

/// Response status: the first byte of a body.
pub(crate) const OK: u8 = 0;
pub(crate) const REFUSED: u8 = 1;

/// Longest body.
const BODY_BYTES_MAX: usize = 4 << 10;

/// Statistics reported by a member.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MemberStats {
    /// 1 if the member is the active leader.
    pub(crate) is_leader: u64,
    pub(crate) voters: u64,
    pub(crate) commit: u64,
    /// Of the log: bytes written, calls of fsync and fdatasync, appends.
    pub(crate) bytes: u64,
    pub(crate) syncs: u64,
    pub(crate) appends: u64,
}

impl MemberStats {
    pub(crate) fn encode(self) -> Vec<u8> {
        let Self { is_leader, voters, commit, bytes, syncs, appends } = self;
        [is_leader, voters, commit, bytes, syncs, appends]
            .iter()
            .flat_map(|n| n.to_le_bytes())
            .collect()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Self {
        let mut all = bytes.chunks(8).map(|it| u64::from_le_bytes(it.try_into().unwrap()));
        let mut next = || all.next().unwrap();
        let (is_leader, voters, commit) = (next(), next(), next());
        Self { is_leader, voters, commit, bytes: next(), syncs: next(), appends: next() }
    }
}

/// Appends one frame.
pub(crate) fn encode_frame(out: &mut Vec<u8>, kind: u8, rest: &[u8]) {
    out.extend_from_slice(&u32::try_from(rest.len() + 1).unwrap().to_le_bytes());
    out.push(kind);
    out.extend_from_slice(rest);
}

/// The body of the first frame, if it is complete, and how many bytes the frame takes.
pub(crate) fn decode_frame(bytes: &[u8]) -> Option<(&[u8], usize)> {
    let (header, rest) = bytes.split_first_chunk::<4>()?;
    let length = usize::try_from(u32::from_le_bytes(*header)).unwrap();
    assert!(length <= BODY_BYTES_MAX, "a frame of {length} bytes");
    Some((rest.get(..length)?, 4 + length))
}

/// Sends one request and blocks until the response arrives.
pub(crate) fn request(stream: &mut TcpStream, kind: u8, rest: &[u8]) -> Result<Vec<u8>, String> {
    let mut frame = Vec::new();
    encode_frame(&mut frame, kind, rest);
    stream.write_all(&frame).map_err(|e| e.to_string())?;
    let mut header = [0; 4];
    stream.read_exact(&mut header).map_err(|e| e.to_string())?;
    let mut body = vec![0; usize::try_from(u32::from_le_bytes(header)).unwrap()];
    stream.read_exact(&mut body).map_err(|e| e.to_string())?;
    match body.split_first() {
        Some((&OK, rest)) => Ok(rest.to_vec()),
        Some((_, text)) => Err(String::from_utf8_lossy(text).into_owned()),
        None => Err("empty response".to_owned()),
    }
}
