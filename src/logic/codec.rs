//! Encodes Raft log entries and snapshots in the envelope of [`wire`].
//!
//! Unknown content is an error and is never skipped, because a node that cannot read an entry must
//! not continue.

use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_base::encoding::wire;
use skep_base::encoding::wire::{CodecError, Kind, parse_frame};
use skep_model::entry::{Change, Entry};
use skep_model::object::Object;

/// An [`Entry`] of the store.
pub(crate) const STORE_ENTRY: Kind = Kind::STORE_ENTRY;

/// A snapshot of the store.
pub(crate) const STORE_SNAPSHOT: Kind = Kind::STORE_SNAPSHOT;

/// The layout version of both kinds.
const VERSION: u16 = 3;

/// Largest entry: with its envelope it fits into one record of the log.
pub(crate) const STORE_ENTRY_BYTES_MAX: usize = 3 << 19;

/// One frame for readers at feature level `level`.
///
/// # Errors
/// When the value cannot be written or is longer than `limit`.
pub(crate) fn encode<T: Serialize>(
    kind: Kind,
    value: &T,
    level: u32,
    limit: usize,
) -> Result<Vec<u8>, CodecError> {
    frame(kind, VERSION, value, level, limit)
}

/// Like [`encode`], for a kind with its own version.
pub(super) fn frame<T: Serialize>(
    kind: Kind,
    version: u16,
    value: &T,
    level: u32,
    limit: usize,
) -> Result<Vec<u8>, CodecError> {
    let mut bytes = Vec::new();
    wire::encode_for(level, kind, version, value, limit, &mut bytes).map_err(CodecError::Wire)?;
    Ok(bytes)
}

/// Decodes `bytes` as exactly one frame.
///
/// # Errors
/// When kind, version, length or schema is invalid.
pub(crate) fn decode<T: DeserializeOwned>(
    kind: Kind,
    bytes: &[u8],
    limit: usize,
) -> Result<T, CodecError> {
    parse_frame(bytes, limit)?.decode(kind, VERSION).map_err(CodecError::Wire)
}

/// An entry for the log of a cluster at feature level `level`.
///
/// # Errors
/// As [`encode`].
pub(crate) fn encode_entry(entry: &Entry, level: u32) -> Result<Vec<u8>, CodecError> {
    for change in &entry.changes {
        // The payload of a resource is a frame that every manager decodes.
        if let Change::Put(Object::Resource(resource)) = change
            && let Ok(nested) = parse_frame(&resource.payload, STORE_ENTRY_BYTES_MAX)
        {
            wire::check_level(nested.level(), level).map_err(CodecError::Wire)?;
        }
    }
    encode(STORE_ENTRY, entry, level, STORE_ENTRY_BYTES_MAX)
}

/// Decodes a log entry.
///
/// # Errors
/// As [`decode`].
pub fn decode_entry(bytes: &[u8]) -> Result<Entry, CodecError> {
    decode(STORE_ENTRY, bytes, STORE_ENTRY_BYTES_MAX)
}
