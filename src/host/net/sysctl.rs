//! Kernel settings under `/proc/sys/net`, of the calling thread's network namespace.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// A setting that cannot be read or written.
#[derive(Debug, thiserror::Error)]
#[error("cannot {operation} the kernel setting {path}", path = .path.display())]
pub struct SysctlError {
    operation: &'static str,
    path: PathBuf,
    source: io::Error,
}

/// Reads a setting and trims whitespace.
pub(super) fn read(name: &str) -> Result<String, SysctlError> {
    let path = Path::new("/proc/sys/net").join(name);
    match fs::read_to_string(&path) {
        Ok(text) => Ok(text.trim().to_owned()),
        Err(source) => Err(SysctlError { operation: "read", path, source }),
    }
}

/// Writes a setting unless it already has this value, so that a correct read-only setting is
/// accepted.
pub(super) fn set(name: &str, value: &str) -> Result<(), SysctlError> {
    if read(name)? == value {
        return Ok(());
    }
    let path = Path::new("/proc/sys/net").join(name);
    fs::write(&path, value).map_err(|source| SysctlError { operation: "write", path, source })
}

/// Like [`set`], but succeeds if the kernel lacks the setting. Used for IPv6.
pub(super) fn set_if_exists(name: &str, value: &str) -> Result<(), SysctlError> {
    match set(name, value) {
        Err(error) if error.source.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
