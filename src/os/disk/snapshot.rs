//! Store snapshots: one encrypted file each, written atomically.
//!
//! ```text
//! magic 8 | format 4 | feature level 4 | salt 32 | index 8 | term 8 | length 8 | crc 4 | zero 4 | sealed
//! ```
//! The CRC is unencrypted and covers the 72 bytes before it and the ciphertext; the AEAD tag covers
//! those 72 bytes too. Invariant: a file is synced before it is renamed to its final name.

use std::path::Path;

use skep_base::encoding::FEATURE_LEVEL;
pub(crate) use skep_base::encoding::wire::SNAPSHOT_BYTES_MAX;

use super::crypto::{self, LogKey, SALT_BYTES, TAG_BYTES};
use super::segment::{Corruption, FORMAT, array_at, u32_at, u64_at};
use super::{Disk, FileError};
use crate::failpoint;
use crate::failpoint::Point;

/// Snapshots that are kept: the newest and the one before it.
pub(super) const SNAPSHOTS_RETAINED: usize = 2;

pub(super) const HEADER_BYTES: usize = 80;

const MAGIC: &[u8; 8] = b"skep-snp";
const AUTHENTICATED_BYTES: usize = 72;
const PURPOSE: &[u8] = b"skep snapshot 1";

/// The store's state at a log index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// The last entry that it covers.
    pub index: u64,
    /// The term of that entry.
    pub term: u64,
    /// The serialized store.
    pub data: Vec<u8>,
}

impl Snapshot {
    pub(super) fn position(&self) -> (u64, u64) {
        (self.index, self.term)
    }
}

/// The file's bytes.
pub(super) fn encode(
    key: &LogKey,
    feature_level: u32,
    salt: [u8; SALT_BYTES],
    position: (u64, u64),
    data: &[u8],
) -> Vec<u8> {
    let length = u64::try_from(data.len() + TAG_BYTES).unwrap_or(u64::MAX);
    let mut header = Vec::with_capacity(HEADER_BYTES);
    header.extend_from_slice(MAGIC);
    header.extend_from_slice(&FORMAT.to_le_bytes());
    header.extend_from_slice(&feature_level.to_le_bytes());
    header.extend_from_slice(&salt);
    for number in [position.0, position.1, length] {
        header.extend_from_slice(&number.to_le_bytes());
    }
    let mut sealed = data.to_vec();
    key.for_file(&salt, PURPOSE).seal(0, &header, &mut sealed);
    let mut crc = crc32fast::Hasher::new();
    crc.update(&header);
    crc.update(&sealed);
    header.extend_from_slice(&crc.finalize().to_le_bytes());
    header.extend_from_slice(&[0; 4]);
    header.extend_from_slice(&sealed);
    header
}

/// Decodes a snapshot file. Errors include the offset.
pub(super) fn decode(bytes: &[u8], key: &LogKey) -> Result<Snapshot, (Corruption, usize)> {
    if bytes.len() < HEADER_BYTES {
        return Err((Corruption::Truncated, bytes.len()));
    }
    if !bytes.starts_with(MAGIC) {
        return Err((Corruption::Magic, 0));
    }
    let (header, sealed) = bytes.split_at(HEADER_BYTES);
    let mut crc = crc32fast::Hasher::new();
    crc.update(&header[..AUTHENTICATED_BYTES]);
    crc.update(sealed);
    if u32_at(header, AUTHENTICATED_BYTES) != crc.finalize()
        || u32_at(header, AUTHENTICATED_BYTES + 4) != 0
    {
        return Err((Corruption::Checksum, AUTHENTICATED_BYTES));
    }
    if u32_at(header, 8) != FORMAT {
        return Err((Corruption::Format(u32_at(header, 8)), 8));
    }
    if u32_at(header, 12) > FEATURE_LEVEL {
        return Err((Corruption::FeatureLevel(u32_at(header, 12)), 12));
    }
    if u64_at(header, 64) != u64::try_from(sealed.len()).unwrap_or(u64::MAX) {
        return Err((Corruption::Truncated, 64));
    }
    let salt: [u8; SALT_BYTES] = array_at(header, 16);
    let mut sealed = sealed.to_vec();
    let file_key = key.for_file(&salt, PURPOSE);
    let decrypted = file_key.open(0, &header[..AUTHENTICATED_BYTES], &mut sealed).map(<[u8]>::len);
    let length = decrypted.ok_or((Corruption::Authentication, HEADER_BYTES))?;
    sealed.truncate(length);
    Ok(Snapshot { index: u64_at(header, 48), term: u64_at(header, 56), data: sealed })
}

/// Makes a snapshot durable under its final name.
pub(super) fn write<D: Disk>(
    disk: &D,
    dir: &Path,
    key: &LogKey,
    feature_level: u32,
    position: (u64, u64),
    data: &[u8],
) -> Result<u64, FileError> {
    let bytes = encode(key, feature_level, crypto::random(), position, data);
    let path = dir.join(file_name(position));
    let temp_path = dir.join(TEMP_NAME);
    failpoint::hit(Point::SnapshotBeforeWrite);
    let file = disk.create(&temp_path).map_err(|e| FileError::new("create", &temp_path, e))?;
    let written = disk
        .write_at(&file, 0, &bytes)
        .map_err(|e| FileError::new("write", &temp_path, e))
        .and_then(|()| disk.sync(&file).map_err(|e| FileError::new("sync", &temp_path, e)));
    if let Err(failed) = written {
        // Frees space on a full disk; the next snapshot truncates the file anyway.
        log_err!(warn, disk.remove(&temp_path), "cannot remove {}", temp_path.display());
        return Err(failed);
    }
    failpoint::hit(Point::SnapshotBeforeRename);
    disk.rename(&temp_path, &path).map_err(|e| FileError::new("rename", &temp_path, e))?;
    failpoint::hit(Point::SnapshotAfterRename);
    disk.sync_dir(dir).map_err(|e| FileError::new("sync", dir, e))?;
    Ok(u64::try_from(bytes.len()).unwrap_or(u64::MAX))
}

const TEMP_NAME: &str = "snapshot.tmp";

/// The name of a snapshot's file.
pub(super) fn file_name((index, term): (u64, u64)) -> String {
    format!("snapshot-{index:020}-{term:020}.snap")
}

/// Index and term of a snapshot's file name.
pub(super) fn parse_name(name: &str) -> Option<(u64, u64)> {
    let (index, term) = name.strip_circumfix("snapshot-", ".snap")?.split_once('-')?;
    let position = (index.parse().ok()?, term.parse().ok()?);
    (file_name(position) == name).then_some(position)
}
