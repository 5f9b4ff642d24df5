//! Raft log entries: a request's preconditions and the objects it writes.

use serde::{Deserialize, Serialize};
use skep_base::id::RequestId;
use skep_base::time::Wall;

use super::object::{Object, ObjectId};

/// Maximum number of changes per entry; a larger batch is split into several entries.
pub const ENTRY_CHANGES_MAX: usize = 1_000;

/// One log entry, applied atomically.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Deduplicates retries, which get the first result.
    pub request: RequestId,
    /// Wall-clock time when it was proposed: becomes `created` and `updated`.
    pub time: Wall,
    /// All must hold when it is applied.
    pub preconditions: Vec<Precondition>,
    /// Written in this order.
    pub changes: Vec<Change>,
}

impl Entry {
    /// Whether the entry only removes objects or stops tasks, which frees space on a full disk. A
    /// node removal may also include the write that revokes its certificate.
    #[must_use]
    pub fn frees_space(&self) -> bool {
        let is_recorded_removal = |change: &Change| {
            matches!(change, Change::Remove(ObjectId::Node(_) | ObjectId::Service(_)))
        };
        let has_record = self.changes.iter().any(is_recorded_removal);
        let is_resource_write =
            |change: &Change| matches!(change, Change::Put(Object::Resource(_)));
        self.changes
            .iter()
            .all(|change| change.frees_space() || has_record && is_resource_write(change))
    }
}

/// What must hold for an entry to take effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Precondition {
    /// The object exists at this version.
    Version(ObjectId, u64),
    /// The object does not exist.
    Absent(ObjectId),
}

/// One write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Creates or replaces an object. The entry's index becomes its version.
    Put(Object),
    /// Removes an object, if it exists.
    Remove(ObjectId),
}

impl Change {
    /// Whether the change removes an object or stops a task. The record of fences counts too,
    /// because a node that returns must leave it before it is told which tasks to stop.
    #[must_use]
    pub fn frees_space(&self) -> bool {
        match self {
            Self::Remove(_) => true,
            Self::Put(Object::Task(task)) => !task.should_run(),
            // A new service has no previous spec.
            Self::Put(Object::Service(it)) => it.spec.stopped && it.previous_spec.is_some(),
            Self::Put(Object::Resource(resource)) => resource.kind == super::restore::FENCES_KIND,
            Self::Put(_) => false,
        }
    }
}
