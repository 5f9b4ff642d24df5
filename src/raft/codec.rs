//! Encodes Raft messages, entries and snapshots in the [`wire`] envelope.
//!
//! Commands are already framed and are stored unchanged, so logs that predate membership entries
//! remain readable. Unknown kinds are errors.

use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_base::encoding::wire;
use skep_base::encoding::wire::CodecError;
use skep_base::encoding::wire::parse_frame;
use skep_base::encoding::wire::{Frame, Kind, RECORD_BYTES_MAX, WireError};

use super::io::{Entry, Members, Message, PROPOSAL_BYTES_MAX, Payload};

/// Largest payload of a message's frame: one entry of the largest size, alone.
pub const MESSAGE_FRAME_BYTES_MAX: usize = PROPOSAL_BYTES_MAX + (1 << 10);

/// Space reserved for the membership and frame headers around a store snapshot.
pub(crate) const SNAPSHOT_HEADER_BYTES: usize = 8 << 10;

/// Largest snapshot: with the members and both frames it fits on the disk.
pub const STORE_SNAPSHOT_BYTES_MAX: usize = wire::SNAPSHOT_BYTES_MAX - SNAPSHOT_HEADER_BYTES;

/// Size limit of a membership frame.
const MEMBERS_BYTES_MAX: usize = 4 << 10;

/// Largest payload of a snapshot's frame.
const SNAPSHOT_FRAME_BYTES_MAX: usize = STORE_SNAPSHOT_BYTES_MAX + MEMBERS_BYTES_MAX;

const _: () = assert!(
    SNAPSHOT_FRAME_BYTES_MAX + wire::HEADER_BYTES <= wire::SNAPSHOT_BYTES_MAX,
    "the largest Raft snapshot must fit the disk format"
);

/// The version that this release writes and reads, of every kind here.
const VERSION: u16 = 1;

fn encode<T: Serialize>(kind: Kind, value: &T, limit: usize) -> Result<Vec<u8>, CodecError> {
    wire::encode(kind, VERSION, value, limit).map_err(CodecError::Wire)
}

fn decode<T: DeserializeOwned>(kind: Kind, bytes: &[u8], limit: usize) -> Result<T, CodecError> {
    parse_frame(bytes, limit)?.decode(kind, VERSION).map_err(CodecError::Wire)
}

/// Encodes a Raft message.
///
/// # Errors
/// When it is longer than [`MESSAGE_FRAME_BYTES_MAX`].
pub fn encode_message(message: &Message) -> Result<Vec<u8>, CodecError> {
    encode(Kind::RAFT_MESSAGE, message, MESSAGE_FRAME_BYTES_MAX)
}

/// Decodes a Raft message.
///
/// # Errors
/// When the kind, version, length or structure is invalid.
pub fn decode_message(bytes: &[u8]) -> Result<Message, CodecError> {
    decode(Kind::RAFT_MESSAGE, bytes, MESSAGE_FRAME_BYTES_MAX)
}

/// Converts an entry to its on-disk record.
///
/// # Errors
/// When the members do not fit, which [`MEMBERS_MAX`](super::io::MEMBERS_MAX) rules out.
pub fn to_record(entry: &Entry) -> Result<wire::Entry, CodecError> {
    let data = match &entry.payload {
        Payload::Noop => encode(Kind::RAFT_NOOP, &(), MEMBERS_BYTES_MAX)?,
        Payload::Members(members) => encode(Kind::RAFT_MEMBERS, members, MEMBERS_BYTES_MAX)?,
        Payload::Command(data) => data.to_vec(),
    };
    Ok(wire::Entry { term: entry.term, index: entry.index, data })
}

/// Parses an on-disk record.
///
/// # Errors
/// When the kind is unknown or the payload is malformed.
pub fn from_record(record: wire::Entry) -> Result<Entry, CodecError> {
    let wire::Entry { term, index, data } = record;
    let Frame { kind, version, payload: _ } = parse_frame(&data, RECORD_BYTES_MAX)?;
    let payload = match kind {
        Kind::STORE_ENTRY => Payload::Command(data.into()),
        Kind::RAFT_NOOP => {
            decode::<()>(kind, &data, MEMBERS_BYTES_MAX)?;
            Payload::Noop
        }
        Kind::RAFT_MEMBERS => Payload::Members(decode(kind, &data, MEMBERS_BYTES_MAX)?),
        kind => return Err(CodecError::Wire(WireError::Unknown { kind, version })),
    };
    Ok(Entry { index, term, payload })
}

/// Encodes a snapshot's membership and store for the disk.
///
/// # Errors
/// When the store is longer than its limit.
pub fn to_snapshot(members: &Members, store: &[u8]) -> Result<Vec<u8>, CodecError> {
    encode(Kind::RAFT_SNAPSHOT, &(members, store), SNAPSHOT_FRAME_BYTES_MAX)
}

/// Decodes a snapshot's membership and store. Snapshots that predate membership yield no members.
///
/// # Errors
/// When the kind is unknown or the payload is malformed.
pub fn from_snapshot(bytes: &[u8]) -> Result<(Members, Arc<[u8]>), CodecError> {
    let (frame, _rest) = wire::split(bytes, SNAPSHOT_FRAME_BYTES_MAX).map_err(CodecError::Wire)?;
    if frame.kind == Kind::STORE_SNAPSHOT {
        return Ok((Members::default(), bytes.into()));
    }
    decode(Kind::RAFT_SNAPSHOT, bytes, SNAPSHOT_FRAME_BYTES_MAX)
}
