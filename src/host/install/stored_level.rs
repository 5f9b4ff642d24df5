//! The feature level that a binary needs to read a data root.
//!
//! A manager keeps an unencrypted copy of the cluster's level beside its log, so a rollback can be
//! checked while the daemon is stopped or locked.

use std::fs;
use std::path::Path;

use skep_base::encoding::schema::BASE_LEVEL;
use skep_base::encoding::wire::{Frame, Kind};
use skep_os::disk::state_file::{self, StateFileError};

const FILE: &str = "feature-level";

/// The highest level of the log and the task records.
/// Ignores files that no release can read.
#[must_use]
pub fn required(data_root: &Path) -> u32 {
    let tasks = fs::read_dir(data_root.join("tasks")).into_iter().flatten().flatten();
    let records =
        tasks.filter_map(|task| state_file::load(&task.path().join("task"), Kind::TASK).ok()?);
    let level = |(version, _)| Frame { kind: Kind::TASK, version, payload: &[] }.level();
    records.map(level).fold(log_level(&data_root.join("raft")), u32::max)
}

/// Records the cluster's level in the log's directory if it has risen.
///
/// # Errors
/// When the file cannot be written.
pub fn record(log_dir: &Path, level: u32) -> Result<(), StateFileError> {
    if level <= log_level(log_dir) {
        return Ok(());
    }
    state_file::replace_bytes(&log_dir.join(FILE), format!("{level}\n").as_bytes())
}

/// The cluster's level as a manager has recorded it. Release 0.1.0 has recorded none.
#[must_use]
pub fn log_level(log_dir: &Path) -> u32 {
    let text = fs::read_to_string(log_dir.join(FILE)).unwrap_or_default();
    text.trim().parse().unwrap_or(BASE_LEVEL)
}
