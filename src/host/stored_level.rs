//! The feature level that a binary needs to read a node's task records.

use std::fs;
use std::path::Path;

use super::disk::ledger;
use crate::model::schema::BASE_LEVEL;
use crate::model::wire::{Frame, Kind};

/// The highest level among the task records in a data root. Ignores records that no release can read.
#[must_use]
pub fn of_tasks(data_root: &Path) -> u32 {
    let tasks = fs::read_dir(data_root.join("tasks")).into_iter().flatten().flatten();
    let records =
        tasks.filter_map(|task| ledger::load(&task.path().join("task"), Kind::TASK).ok()?);
    let level = |(version, _)| Frame { kind: Kind::TASK, version, payload: &[] }.level();
    records.map(level).max().unwrap_or(BASE_LEVEL)
}
