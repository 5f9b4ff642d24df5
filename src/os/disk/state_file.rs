//! Small state files that are replaced atomically.
//!
//! ```text
//! magic 8 | crc 4 | kind 2 | version 2 | length 4 | postcard
//! ```
//! The CRC covers everything after it, and the file size must match the length field. Each file has
//! one writer at a time. The content is not encrypted, so this is not for secrets.

use std::fs::{self, File, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_base::encoding::wire;
use skep_base::encoding::wire::{Kind, WireError};
use skep_base::error_chain;
use skep_base::io_error::{if_exists, ignore_not_found};

use super::FileError;
use crate::failpoint;
use crate::failpoint::Point;

/// The largest payload of a state file.
pub(crate) const STATE_FILE_BYTES_MAX: usize = 4 << 20;

const MAGIC: &[u8; 8] = b"skepfile";
const HEADER_BYTES: usize = 12;

/// Why a state file cannot be written or read.
#[derive(Debug, thiserror::Error)]
pub enum StateFileError {
    #[error(transparent)]
    Io(#[from] FileError),
    /// The value cannot be encoded.
    #[error("cannot encode the contents of {}", path.display())]
    Encode { path: PathBuf, source: WireError },
    /// The file is corrupt.
    #[error("{} is damaged ({reason})", path.display())]
    Damaged { path: PathBuf, reason: &'static str },
    /// The file is intact, but has an unexpected kind, version or payload.
    #[error("{} cannot be used by this release", path.display())]
    Decode { path: PathBuf, source: WireError },
}

impl StateFileError {
    /// Whether the cause is a full disk, which is transient.
    #[must_use]
    pub fn is_full(&self) -> bool {
        matches!(self, Self::Io(io_error) if io_error.is_full())
    }

    /// Whether the file is corrupt, as opposed to inaccessible or from a newer release.
    #[must_use]
    pub const fn is_damage(&self) -> bool {
        matches!(self, Self::Damaged { .. })
    }
}

/// A value that was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoadedValue<T> {
    pub value: T,
    /// Set if the backup copy was used: the error from the primary file.
    pub primary_error: Option<String>,
}

/// Whether a write must survive a power failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Durable {
    Yes,
    No,
}

/// Writes a state file durably, with two fsyncs (file and directory).
pub fn write<T>(path: &Path, kind: Kind, version: u16, value: &T) -> Result<(), StateFileError>
where
    T: Serialize + ?Sized,
{
    let bytes = encode(path, kind, version, value)?;
    Ok(replace(path, &bytes, Durable::Yes)?)
}

/// Writes a state file without fsync, for data that may be lost. Readers never get a partial value,
/// but a power failure may leave the old file or none.
pub fn write_unsynced<T>(
    path: &Path,
    kind: Kind,
    version: u16,
    value: &T,
) -> Result<(), StateFileError>
where
    T: Serialize + ?Sized,
{
    let bytes = encode(path, kind, version, value)?;
    Ok(replace(path, &bytes, Durable::No)?)
}

/// Like [`write`], but keeps the old file as `.prev` for [`read_with_backup`] to fall back on.
pub fn write_with_backup<T>(
    path: &Path,
    kind: Kind,
    version: u16,
    value: &T,
) -> Result<(), StateFileError>
where
    T: Serialize + ?Sized,
{
    let bytes = encode(path, kind, version, value)?;
    // A corrupt file must not replace a good backup.
    if load(path, kind).is_ok_and(|found| found.is_some()) {
        let backup = backup_path(path);
        remove_if_exists(&backup)?;
        fs::hard_link(path, &backup).map_err(|e| FileError::new("link", &backup, e))?;
    }
    Ok(replace(path, &bytes, Durable::Yes)?)
}

/// Reads a state file; `None` if there is none.
pub fn read<T: DeserializeOwned>(
    path: &Path,
    kind: Kind,
    version: u16,
) -> Result<Option<T>, StateFileError> {
    let Some((found, payload)) = load(path, kind)? else { return Ok(None) };
    let frame = wire::Frame { kind, version: found, payload: &payload };
    let value = frame.decode(kind, version);
    value.map(Some).map_err(|source| StateFileError::Decode { path: path.to_owned(), source })
}

/// Reads a state file, falling back to its backup if it is unreadable.
pub fn read_with_backup<T: DeserializeOwned>(
    path: &Path,
    kind: Kind,
    version: u16,
) -> Result<Option<LoadedValue<T>>, StateFileError> {
    let error = match read(path, kind, version) {
        Ok(value) => return Ok(value.map(|value| LoadedValue { value, primary_error: None })),
        Err(error) => error,
    };
    match read(&backup_path(path), kind, version) {
        Ok(Some(value)) => {
            Ok(Some(LoadedValue { value, primary_error: Some(error_chain::format(&error)) }))
        }
        Ok(None) | Err(_) => Err(error),
    }
}

/// Returns a state file's version and raw payload, for callers that handle several versions.
pub fn load(path: &Path, kind: Kind) -> Result<Option<(u16, Vec<u8>)>, StateFileError> {
    match read_bytes(path)? {
        Some(bytes) => parse(path, kind, &bytes).map(Some),
        None => Ok(None),
    }
}

/// Version and payload of a state file's bytes.
pub(super) fn parse(
    path: &Path,
    kind: Kind,
    bytes: &[u8],
) -> Result<(u16, Vec<u8>), StateFileError> {
    let damaged = |reason| StateFileError::Damaged { path: path.to_owned(), reason };
    let (header, body) =
        bytes.split_at_checked(HEADER_BYTES).ok_or_else(|| damaged("it is truncated"))?;
    if !header.starts_with(MAGIC) {
        return Err(damaged("it lacks the state file header"));
    }
    if header[MAGIC.len()..] != crc32fast::hash(body).to_le_bytes() {
        return Err(damaged("its checksum is wrong"));
    }
    let decode = |source| StateFileError::Decode { path: path.to_owned(), source };
    let (frame, rest) = wire::split(body, STATE_FILE_BYTES_MAX).map_err(decode)?;
    if !rest.is_empty() {
        return Err(damaged("it has trailing data"));
    }
    if frame.kind != kind {
        return Err(decode(WireError::Unknown { kind: frame.kind, version: frame.version }));
    }
    Ok((frame.version, frame.payload.to_vec()))
}

/// Durably removes a state file and its backup. A missing file is not an error.
pub fn remove(path: &Path) -> Result<(), StateFileError> {
    remove_if_exists(&backup_path(path))?;
    remove_if_exists(path)?;
    Ok(sync_parent_dir(path)?)
}

/// Atomically and durably replaces a file in an external format, such as runc's or an image's.
pub fn replace_bytes(path: &Path, bytes: &[u8]) -> Result<(), StateFileError> {
    Ok(replace(path, bytes, Durable::Yes)?)
}

/// A state file's bytes.
pub(super) fn encode<T>(
    path: &Path,
    kind: Kind,
    version: u16,
    value: &T,
) -> Result<Vec<u8>, StateFileError>
where
    T: Serialize + ?Sized,
{
    let body = wire::encode(kind, version, value, STATE_FILE_BYTES_MAX)
        .map_err(|source| StateFileError::Encode { path: path.to_owned(), source })?;
    Ok([&MAGIC[..], &crc32fast::hash(&body).to_le_bytes(), &body].concat())
}

fn replace(path: &Path, bytes: &[u8], durable: Durable) -> Result<(), FileError> {
    let temp_path = with_suffix(path, ".tmp");
    failpoint::hit(Point::LedgerBeforeWrite);
    if let Err(io_error) = write_file(&temp_path, bytes, durable) {
        if let Err(error) = remove_if_exists(&temp_path) {
            log::warn!("{error}: {}", error.source);
        }
        return Err(io_error);
    }
    failpoint::hit(Point::LedgerBeforeRename);
    fs::rename(&temp_path, path).map_err(|e| FileError::new("rename", &temp_path, e))?;
    failpoint::hit(Point::LedgerAfterRename);
    match durable {
        Durable::Yes => sync_parent_dir(path),
        Durable::No => Ok(()),
    }
}

fn write_file(path: &Path, bytes: &[u8], durable: Durable) -> Result<(), FileError> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    let mut file = options.open(path).map_err(|e| FileError::new("create", path, e))?;
    file.write_all(bytes).map_err(|e| FileError::new("write", path, e))?;
    match durable {
        Durable::Yes => file.sync_data().map_err(|e| FileError::new("sync", path, e)),
        Durable::No => Ok(()),
    }
}

fn read_bytes(path: &Path) -> Result<Option<Vec<u8>>, StateFileError> {
    let opened = if_exists(File::open(path)).map_err(|e| FileError::new("open", path, e))?;
    let Some(file) = opened else { return Ok(None) };
    let limit = HEADER_BYTES + wire::HEADER_BYTES + STATE_FILE_BYTES_MAX;
    let mut bytes = Vec::new();
    let read = file.take(u64::try_from(limit).unwrap_or(u64::MAX) + 1).read_to_end(&mut bytes);
    read.map_err(|e| FileError::new("read", path, e))?;
    if bytes.len() > limit {
        return Err(StateFileError::Damaged { path: path.to_owned(), reason: "it is too long" });
    }
    Ok(Some(bytes))
}

fn remove_if_exists(path: &Path) -> Result<(), FileError> {
    ignore_not_found(fs::remove_file(path)).map_err(|error| FileError::new("remove", path, error))
}

fn sync_parent_dir(path: &Path) -> Result<(), FileError> {
    let Some(dir) = path.parent() else { return Ok(()) };
    super::sync_dir(dir).map_err(|e| FileError::new("sync", dir, e))
}

fn backup_path(path: &Path) -> PathBuf {
    with_suffix(path, ".prev")
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}
