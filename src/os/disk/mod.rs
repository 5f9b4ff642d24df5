//! Durable state: directory layout, root locks, the Raft log and small state files.
//!
//! Everything here blocks. One thread (`log`) owns the log; each state file belongs to the owner
//! of its content. The log does I/O through [`Disk`], whose test double drops unsynced data and can
//! stop at any call, to simulate a crash between any two system calls.

mod crypto;
pub mod key;
pub mod layout;
pub mod lock;
pub mod newest_segment;
mod recover;
mod replay;
pub mod sealed;
mod segment;
pub(crate) mod snapshot;
pub mod state_file;
#[cfg(test)]
mod tests;
pub mod wal;

use std::fmt;
use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, PosixFadviseAdvice, fallocate, posix_fadvise};
use skep_base::io_error::ignore_not_found;

pub use self::crypto::LogKey;
pub use self::key::{KeyError, load_or_create_key};
pub use self::recover::Recovered;
pub use self::wal::Wal;

/// A failed file operation.
#[derive(Debug, thiserror::Error)]
#[error("cannot {operation} {path}")]
pub struct FileError {
    /// The operation.
    pub operation: &'static str,
    pub path: PathBuf,
    pub source: io::Error,
}

impl FileError {
    pub fn new(operation: &'static str, path: &Path, source: io::Error) -> Self {
        Self { operation, path: path.to_owned(), source }
    }

    /// The file system is full or the quota is exceeded.
    #[must_use]
    pub(crate) fn is_full(&self) -> bool {
        is_full(&self.source)
    }
}

pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// The file operations that the log needs.
pub trait Disk: fmt::Debug {
    /// An open file.
    type File: fmt::Debug;

    /// Lists a directory, in any order.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Creates or truncates an owner-only file.
    fn create(&self, path: &Path) -> io::Result<Self::File>;
    /// Opens an existing file.
    fn open(&self, path: &Path) -> io::Result<Self::File>;
    /// The whole file, at most `limit` bytes.
    fn read(&self, file: &Self::File, limit: u64) -> io::Result<Vec<u8>>;
    /// Writes all of `bytes` at `offset`.
    fn write_at(&self, file: &Self::File, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Truncates or extends the file.
    fn set_len(&self, file: &Self::File, len: u64) -> io::Result<()>;
    /// Makes the file's bytes and length durable.
    fn sync(&self, file: &Self::File) -> io::Result<()>;
    /// Drops the file from the page cache, so that the next read comes from the disk.
    fn drop_cache(&self, file: &Self::File) -> io::Result<()>;
    /// Renames a file, replacing the target.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file; a missing file is not an error.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Makes a directory's entries durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Resizes the file to `len` allocated bytes and returns its size. If the disk is full, the
    /// size is unchanged.
    fn reserve(&self, path: &Path, len: u64) -> io::Result<u64>;
}

/// The real file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct HostDisk;

/// Makes the renames, new names and removals in a directory durable.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

impl Disk for HostDisk {
    type File = File;

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(dir)? {
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        Ok(names)
    }

    fn create(&self, path: &Path) -> io::Result<File> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(true).mode(0o600).open(path)
    }

    fn open(&self, path: &Path) -> io::Result<File> {
        OpenOptions::new().read(true).write(true).open(path)
    }

    fn read(&self, file: &File, limit: u64) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        file.take(limit.saturating_add(1)).read_to_end(&mut bytes)?;
        if u64::try_from(bytes.len()).unwrap_or(u64::MAX) > limit {
            return Err(io::Error::new(
                io::ErrorKind::FileTooLarge,
                format!("more than {limit} bytes"),
            ));
        }
        Ok(bytes)
    }

    fn write_at(&self, file: &File, offset: u64, bytes: &[u8]) -> io::Result<()> {
        file.write_all_at(bytes, offset)
    }

    fn set_len(&self, file: &File, len: u64) -> io::Result<()> {
        file.set_len(len)
    }

    fn sync(&self, file: &File) -> io::Result<()> {
        file.sync_data()
    }

    fn drop_cache(&self, file: &File) -> io::Result<()> {
        Ok(posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        std::fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        ignore_not_found(std::fs::remove_file(path))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        sync_dir(dir)
    }

    fn reserve(&self, path: &Path, len: u64) -> io::Result<u64> {
        let mut options = OpenOptions::new();
        let file = options.write(true).create(true).truncate(false).mode(0o600).open(path)?;
        let old = file.metadata()?.len();
        if len <= old {
            return file.set_len(len).map(|()| len);
        }
        let out_of_range = |_range| io::Error::from(io::ErrorKind::InvalidInput);
        let (from, extra) = (i64::try_from(old).map_err(out_of_range)?, i64::try_from(len - old));
        let allocated =
            match fallocate(&file, FallocateFlags::empty(), from, extra.map_err(out_of_range)?) {
                // Without fallocate, writing zeros allocates the space.
                Err(Errno::EOPNOTSUPP | Errno::ENOSYS) => {
                    let zeros = vec![0; usize::try_from(len - old).unwrap_or(usize::MAX)];
                    self.write_at(&file, old, &zeros)
                }
                allocated => allocated.map_err(io::Error::from),
            };
        match allocated {
            Ok(()) => Ok(len),
            Err(error) => {
                file.set_len(old)?;
                if is_full(&error) { Ok(old) } else { Err(error) }
            }
        }
    }
}
