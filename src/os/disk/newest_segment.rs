//! Records the sequence number of the log's newest segment in a file beside the log.
//!
//! Each segment vouches for the one before it, but nothing in the log shows that the newest one is
//! gone. The number is written once that segment is durable, and is not synced. It is therefore a
//! lower bound, and a missing or damaged file means that no bound is known.

use std::fs;
use std::path::Path;

use super::FileError;

const FILE_NAME: &str = "newest-segment";

/// The log in `dir` has had a durable segment with this number.
#[must_use]
pub fn read(dir: &Path) -> u64 {
    let text = fs::read_to_string(dir.join(FILE_NAME)).unwrap_or_default();
    text.trim().parse().unwrap_or(0)
}

pub fn write(dir: &Path, sequence: u64) -> Result<(), FileError> {
    let path = dir.join(FILE_NAME);
    fs::write(&path, format!("{sequence}\n")).map_err(|err| FileError::new("write", &path, err))
}
