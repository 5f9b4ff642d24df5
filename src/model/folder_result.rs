//! The result of the last `compose update --from` of each folder on each node.
//!
//! Nobody may read the output of a timer, so the cluster check reports the refused folders. A broken
//! file may not show its project, and so a result belongs to its folder.

use serde::{Deserialize, Serialize};
use skep_base::encoding::wire::{self, Kind, WireError};
use skep_base::id::NodeId;

use crate::resource::PAYLOAD_BYTES_MAX;

/// The kind and the name of the store resource.
pub const RESOURCE_KIND: &str = "folder-results";
pub const RESOURCE_NAME: &str = "cluster";

/// The most results. A further one replaces the oldest, if possible one that is no refusal.
const RESULTS_MAX: usize = 128;

const VERSION: u16 = 1;

/// Oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FolderResults(pub Vec<FolderResult>);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FolderResult {
    /// `None` for a folder on a client's own machine.
    pub node: Option<NodeId>,
    pub path: String,
    /// The project of the last run that was not refused.
    pub project: Option<String>,
    pub refusal: Option<Refusal>,
}

/// The last run has changed nothing. Its error is not kept, because that may quote a secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    /// The project and the number that the folder names. `None` if its files do not load.
    pub revision: Option<(String, u64)>,
}

impl FolderResult {
    /// The project that a refused folder names, or else has last deployed.
    #[must_use]
    pub fn refused_project(&self) -> Option<&str> {
        let named = self.refusal.as_ref()?.revision.as_ref().map(|(name, _)| name);
        named.or(self.project.as_ref()).map(String::as_str)
    }

    #[must_use]
    pub fn refused_number(&self) -> Option<u64> {
        Some(self.refusal.as_ref()?.revision.as_ref()?.1)
    }

    #[must_use]
    pub fn is_refusal_for(&self, project: &str) -> bool {
        self.refused_project() == Some(project)
    }
}

impl FolderResults {
    #[must_use]
    pub fn get(&self, node: Option<NodeId>, path: &str) -> Option<&FolderResult> {
        self.0.iter().find(|result| result.node == node && result.path == path)
    }

    /// Replaces the folder's result. A refusal keeps the project that the folder has deployed.
    pub fn set(&mut self, new: FolderResult) {
        let is_same = |old: &&mut FolderResult| old.node == new.node && old.path == new.path;
        if let Some(old) = self.0.iter_mut().find(is_same) {
            old.project = new.project.or(old.project.take());
            old.refusal = new.refusal;
            return;
        }
        if self.0.len() >= RESULTS_MAX {
            self.0.remove(self.0.iter().position(|old| old.refusal.is_none()).unwrap_or(0));
        }
        self.0.push(new);
    }

    /// Ends the alarms of the matching folders. A folder that is still in use raises its alarm again.
    pub fn forget_refusals(&mut self, matches: impl Fn(&FolderResult) -> bool) {
        for result in self.0.iter_mut().filter(|result| matches(result)) {
            result.refusal = None;
        }
        self.0.retain(|result| result.project.is_some() || result.refusal.is_some());
    }

    /// The payload of the store resource.
    ///
    /// # Errors
    /// When the record is too large.
    pub fn encode(&self) -> Result<Vec<u8>, WireError> {
        wire::encode(Kind::FOLDER_RESULTS, VERSION, self, PAYLOAD_BYTES_MAX)
    }

    /// # Errors
    /// When the payload is malformed or of an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        wire::split(bytes, PAYLOAD_BYTES_MAX)?.0.decode(Kind::FOLDER_RESULTS, VERSION)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn result(path: &str, project: Option<&str>, refusal: Option<Refusal>) -> FolderResult {
        let project = project.map(str::to_owned);
        FolderResult { node: Some(NodeId::new(1)), path: path.to_owned(), project, refusal }
    }

    #[test]
    fn a_broken_folder_belongs_to_the_project_that_it_has_deployed() {
        let mut results = FolderResults::default();
        results.set(result("/shop", Some("shop"), None));
        results.set(result("/shop", None, Some(Refusal::default())));
        results.set(result("/new", None, Some(Refusal::default())));
        let of_shop = Vec::from_iter(results.0.iter().map(|it| it.is_refusal_for("shop")));
        assert_eq!(of_shop, [true, false]);
        results.set(result("/shop", Some("shop"), None));
        results.forget_refusals(|it| it.path == "/new");
        assert_eq!(results.0, [result("/shop", Some("shop"), None)]);
    }

    #[test]
    fn a_full_record_keeps_its_refusals() {
        let mut results = FolderResults::default();
        results.set(result("/refused", None, Some(Refusal::default())));
        for number in 0..2 * RESULTS_MAX {
            results.set(result(&format!("/{number}"), Some("shop"), None));
        }
        assert_eq!((results.0.len(), &*results.0[0].path), (RESULTS_MAX, "/refused"));
    }
}
