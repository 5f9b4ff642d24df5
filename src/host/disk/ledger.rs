//! Small state files that are replaced atomically.
//!
//! ```text
//! magic 8 | crc 4 | kind 2 | version 2 | length 4 | postcard
//! ```
//! The CRC covers everything after it, and the file size must match the length field. Each file has
//! one writer at a time. The content is not encrypted, so this is not for secrets.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::IoFailed;
use crate::base::chain;
use crate::host::failpoint::{self, Point};
use crate::model::wire::{self, Kind, WireError};

/// The largest payload of a state file.
pub const LEDGER_BYTES_MAX: usize = 4 << 20;

const MAGIC: &[u8; 8] = b"skepfile";
const HEAD_BYTES: usize = 12;

/// Why a state file cannot be written or read.
#[derive(Debug, thiserror::Error)]
pub enum LedgerError {
    #[error(transparent)]
    Io(#[from] IoFailed),
    /// The value cannot be encoded.
    #[error("cannot encode the contents of {}", path.display())]
    Encode {
        path: PathBuf,
        #[source]
        source: WireError,
    },
    /// The file is corrupt.
    #[error("{} is damaged ({what})", path.display())]
    Damaged { path: PathBuf, what: &'static str },
    /// The file is intact, but has an unexpected kind, version or payload.
    #[error("{} cannot be used by this release", path.display())]
    Decode {
        path: PathBuf,
        #[source]
        source: WireError,
    },
}

impl LedgerError {
    /// Whether the cause is a full disk, which is transient.
    #[must_use]
    pub fn is_full(&self) -> bool {
        matches!(self, Self::Io(failed) if failed.is_full())
    }
}

/// A value that was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found<T> {
    pub value: T,
    /// Set if the backup copy was used: the error from the primary file.
    pub from_previous: Option<String>,
}

/// Whether a write must survive a power failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Durable {
    Yes,
    No,
}

/// Writes a state file durably, with two fsyncs (file and directory).
pub fn write<T>(path: &Path, kind: Kind, version: u16, value: &T) -> Result<(), LedgerError>
where
    T: Serialize + ?Sized,
{
    let bytes = encode(path, kind, version, value)?;
    Ok(replace(path, &bytes, Durable::Yes)?)
}

/// Writes a state file without fsync, for data that may be lost. Readers never get a partial value,
/// but a power failure may leave the old file or none.
pub fn write_lazily<T>(path: &Path, kind: Kind, version: u16, value: &T) -> Result<(), LedgerError>
where
    T: Serialize + ?Sized,
{
    let bytes = encode(path, kind, version, value)?;
    Ok(replace(path, &bytes, Durable::No)?)
}

/// Like [`write`], but keeps the old file as `.prev` for [`read_with_previous`] to fall back on.
pub fn write_keeping_previous<T>(
    path: &Path,
    kind: Kind,
    version: u16,
    value: &T,
) -> Result<(), LedgerError>
where
    T: Serialize + ?Sized,
{
    let bytes = encode(path, kind, version, value)?;
    // A corrupt file must not replace a good backup.
    if load(path, kind).is_ok_and(|found| found.is_some()) {
        let previous = previous_path(path);
        remove_if_there(&previous)?;
        fs::hard_link(path, &previous).map_err(|e| IoFailed::new("link", &previous, e))?;
    }
    Ok(replace(path, &bytes, Durable::Yes)?)
}

/// Reads a state file; `None` if there is none.
pub fn read<T: DeserializeOwned>(
    path: &Path,
    kind: Kind,
    version: u16,
) -> Result<Option<T>, LedgerError> {
    let Some((found, payload)) = load(path, kind)? else { return Ok(None) };
    let frame = wire::Frame { kind, version: found, payload: &payload };
    let value = frame.decode(kind, version);
    value.map(Some).map_err(|source| LedgerError::Decode { path: path.to_owned(), source })
}

/// Reads a state file, falling back to its backup if it is unreadable.
pub fn read_with_previous<T: DeserializeOwned>(
    path: &Path,
    kind: Kind,
    version: u16,
) -> Result<Option<Found<T>>, LedgerError> {
    let error = match read(path, kind, version) {
        Ok(value) => return Ok(value.map(|value| Found { value, from_previous: None })),
        Err(error) => error,
    };
    match read(&previous_path(path), kind, version) {
        Ok(Some(value)) => Ok(Some(Found { value, from_previous: Some(chain::text(&error)) })),
        Ok(None) | Err(_) => Err(error),
    }
}

/// Returns a state file's version and raw payload, for callers that handle several versions.
pub fn load(path: &Path, kind: Kind) -> Result<Option<(u16, Vec<u8>)>, LedgerError> {
    match read_bytes(path)? {
        Some(bytes) => parse(path, kind, &bytes).map(Some),
        None => Ok(None),
    }
}

/// Version and payload of a state file's bytes.
pub(super) fn parse(path: &Path, kind: Kind, bytes: &[u8]) -> Result<(u16, Vec<u8>), LedgerError> {
    let damaged = |what| LedgerError::Damaged { path: path.to_owned(), what };
    let (head, body) =
        bytes.split_at_checked(HEAD_BYTES).ok_or_else(|| damaged("it is truncated"))?;
    if !head.starts_with(MAGIC) {
        return Err(damaged("it lacks the state file header"));
    }
    if head[MAGIC.len()..] != crc32fast::hash(body).to_le_bytes() {
        return Err(damaged("its checksum is wrong"));
    }
    let decode = |source| LedgerError::Decode { path: path.to_owned(), source };
    let (frame, rest) = wire::split(body, LEDGER_BYTES_MAX).map_err(decode)?;
    if !rest.is_empty() {
        return Err(damaged("it has trailing data"));
    }
    if frame.kind != kind {
        return Err(decode(WireError::Unknown { kind: frame.kind, version: frame.version }));
    }
    Ok((frame.version, frame.payload.to_vec()))
}

/// Durably removes a state file and its backup. A missing file is not an error.
pub fn remove(path: &Path) -> Result<(), LedgerError> {
    remove_if_there(&previous_path(path))?;
    remove_if_there(path)?;
    Ok(sync_folder_of(path)?)
}

/// Atomically and durably replaces a file in an external format, such as runc's or an image's.
pub fn replace_bytes(path: &Path, bytes: &[u8]) -> Result<(), LedgerError> {
    Ok(replace(path, bytes, Durable::Yes)?)
}

/// A state file's bytes.
pub(super) fn encode<T>(
    path: &Path,
    kind: Kind,
    version: u16,
    value: &T,
) -> Result<Vec<u8>, LedgerError>
where
    T: Serialize + ?Sized,
{
    let body = wire::encode(kind, version, value, LEDGER_BYTES_MAX)
        .map_err(|source| LedgerError::Encode { path: path.to_owned(), source })?;
    Ok([&MAGIC[..], &crc32fast::hash(&body).to_le_bytes(), &body].concat())
}

fn replace(path: &Path, bytes: &[u8], durable: Durable) -> Result<(), IoFailed> {
    let fresh = with_suffix(path, ".tmp");
    failpoint::hit(Point::LedgerBeforeWrite);
    if let Err(failed) = write_file(&fresh, bytes, durable) {
        if let Err(error) = remove_if_there(&fresh) {
            log::warn!("{error}: {}", error.source);
        }
        return Err(failed);
    }
    failpoint::hit(Point::LedgerBeforeRename);
    fs::rename(&fresh, path).map_err(|e| IoFailed::new("rename", &fresh, e))?;
    failpoint::hit(Point::LedgerAfterRename);
    match durable {
        Durable::Yes => sync_folder_of(path),
        Durable::No => Ok(()),
    }
}

fn write_file(path: &Path, bytes: &[u8], durable: Durable) -> Result<(), IoFailed> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    let mut file = options.open(path).map_err(|e| IoFailed::new("create", path, e))?;
    file.write_all(bytes).map_err(|e| IoFailed::new("write", path, e))?;
    match durable {
        Durable::Yes => file.sync_data().map_err(|e| IoFailed::new("sync", path, e)),
        Durable::No => Ok(()),
    }
}

fn read_bytes(path: &Path) -> Result<Option<Vec<u8>>, LedgerError> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(IoFailed::new("open", path, error).into()),
    };
    let limit = HEAD_BYTES + wire::HEADER_BYTES + LEDGER_BYTES_MAX;
    let mut bytes = Vec::new();
    let read = file.take(u64::try_from(limit).unwrap_or(u64::MAX) + 1).read_to_end(&mut bytes);
    read.map_err(|e| IoFailed::new("read", path, e))?;
    if bytes.len() > limit {
        return Err(LedgerError::Damaged { path: path.to_owned(), what: "it is too long" });
    }
    Ok(Some(bytes))
}

fn remove_if_there(path: &Path) -> Result<(), IoFailed> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(IoFailed::new("remove", path, error))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

fn sync_folder_of(path: &Path) -> Result<(), IoFailed> {
    let Some(dir) = path.parent() else { return Ok(()) };
    let synced = File::open(dir).and_then(|dir| dir.sync_all());
    synced.map_err(|e| IoFailed::new("sync", dir, e))
}

fn previous_path(path: &Path) -> PathBuf {
    with_suffix(path, ".prev")
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}
