//! Turns the commands for networks, payloads, nodes and volumes into transactions.
//!
//! Each function checks one command against the planned store, and returns what to write. It changes
//! nothing itself, and knows neither Raft nor the entries in flight. [`crate::manager`] proposes the
//! result.

pub(crate) mod networks;
pub(crate) mod nodes;
pub(crate) mod payloads;
pub(crate) mod resources;
pub(crate) mod volumes;

use skep_model::entry::{Change, Precondition};
use skep_model::object::{Object, ObjectId};

use crate::command::CommandError;

/// The changes of one log entry, which take effect only if all preconditions hold.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Txn {
    pub preconditions: Vec<Precondition>,
    pub changes: Vec<Change>,
}

pub(crate) type TxnResult = Result<Txn, CommandError>;

impl Txn {
    /// Writes a new object, unless its ID is taken.
    pub(crate) fn create(object: Object) -> Self {
        let preconditions = vec![Precondition::Absent(object.id())];
        Self { preconditions, changes: vec![Change::Put(object)] }
    }

    /// Replaces an object that is at `version`.
    pub(crate) fn update(object: Object, version: u64) -> Self {
        let preconditions = vec![Precondition::Version(object.id(), version)];
        Self { preconditions, changes: vec![Change::Put(object)] }
    }

    /// Removes an object that is at `version`.
    pub(crate) fn remove(id: ObjectId, version: u64) -> Self {
        let preconditions = vec![Precondition::Version(id, version)];
        Self { preconditions, changes: vec![Change::Remove(id)] }
    }

    pub(crate) const fn unconditional(changes: Vec<Change>) -> Self {
        Self { preconditions: Vec::new(), changes }
    }
}

fn check_version(current: u64, expected: u64) -> Result<(), CommandError> {
    if current == expected { Ok(()) } else { Err(CommandError::OutOfSequence) }
}

fn not_found(kind: &str, id: &dyn std::fmt::Display) -> CommandError {
    CommandError::NotFound(format!("{kind} {id} not found").into())
}
