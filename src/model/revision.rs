//! The revisions of a project that `compose update --from` manages. The project's record stores these
//! types, and the API uses them too.
//!
//! A revision that follows another is applied by a [rollout](crate::rollout), which the leader records
//! here. The first one is deployed as by `compose up`.

use serde::{Deserialize, Serialize};
use skep_base::time::Span;

/// The shortest delay of an automatic failover while a revision may need a restore point. A promotion
/// deletes that point, so the data's node gets the time for a reboot.
pub const FAILOVER_DELAY_MIN: Span = Span::from_secs(300);

/// The most failed revisions in a record. A further one replaces the lowest.
const FAILED_MAX: usize = 16;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Revision {
    pub number: u64,
    /// Of the folder's files, without its archives.
    pub checksum: u32,
    /// Of the names and sizes of its archives. `None` if it has none.
    pub archives: Option<u32>,
}

impl Revision {
    /// Whether this folder adds nothing to `known`. A copy may lack the archives, as one in Git does.
    #[must_use]
    pub fn is_copy_of(self, known: Self) -> bool {
        Self { archives: self.archives.or(known.archives), ..self } == known
    }
}

crate::named_enum! {
    AttemptPhase {
        /// No revision has worked yet, so there is nothing to roll back to.
        #[default]
        First = "first",
        /// Only records from below feature level 14 have these two.
        Applying = "applying",
        Accepted = "accepted",
    }
}

/// A first revision that does not work yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Attempt {
    pub revision: Revision,
    pub phase: AttemptPhase,
    /// Unused, as is the next field. They remain because the records of release 0.10.0 have them.
    pub node: String,
    pub created: Vec<String>,
}

/// The earlier form of a [`crate::folder_result::FolderResult`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Refusal {
    pub number: u64,
    pub node: String,
    pub directory: String,
    pub is_project_guessed: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Revisions {
    pub current: Option<Revision>,
    /// Sorted, and newer than the current one. Other files under the same number have not failed,
    /// so a folder that was incomplete does not use up its number.
    pub failed: Vec<Revision>,
    pub attempt: Option<Attempt>,
    /// The current revision asks for standbys or labels that do not exist yet. That needs its folder.
    pub lacks_files: bool,
    /// Only a record from below feature level 14 has this.
    pub refused: Option<Refusal>,
    /// Unused. The field remains because the records of release 0.10.0 have it.
    pub is_edited: bool,
}

/// Replaces `old` by `new`, and fails if the record has anything else.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RevisionsSwap {
    pub old: Revisions,
    pub new: Revisions,
}

crate::json_keys!(@reflect Revision { number, checksum, archives });
crate::json_keys!(@reflect Attempt { revision, phase, node, created });
crate::json_keys!(@reflect Refusal { number, node, directory, is_project_guessed });
crate::json_keys!(@reflect Revisions { current, failed, attempt, lacks_files, refused, is_edited });
crate::json_keys!(@reflect RevisionsSwap { old, new });

impl Revisions {
    pub fn set_current(&mut self, revision: Revision) {
        self.current = Some(revision);
        self.failed.retain(|failed| failed.number > revision.number);
        self.attempt.take_if(|attempt| attempt.phase == AttemptPhase::First);
    }

    #[must_use]
    pub fn has_failed(&self, revision: Revision) -> bool {
        self.failed.iter().any(|failed| revision.is_copy_of(*failed))
    }

    pub fn add_failed(&mut self, revision: Revision) {
        if let Err(index) = self.failed.binary_search(&revision) {
            self.failed.insert(index, revision);
        }
        self.failed.drain(..self.failed.len().saturating_sub(FAILED_MAX));
    }

    /// The first revision, while it does not work yet.
    #[must_use]
    pub fn first(&self) -> Option<Revision> {
        let attempt = self.attempt.as_ref()?;
        (attempt.phase == AttemptPhase::First).then_some(attempt.revision)
    }

    /// As in `7 (8 failed)`. Empty for a project without revisions. `unfinished` is the revision of
    /// the project's rollout, and `refused` the highest number of its refused folders.
    #[must_use]
    pub fn summary(&self, unfinished: Option<Revision>, refused: Option<u64>) -> String {
        let current = self.current.map(|it| it.number.to_string());
        let (next, state) = match (unfinished.or(self.first()), refused, self.failed.last()) {
            (Some(next), ..) => (next.number, "unfinished"),
            (None, Some(number), _) => (number, "refused"),
            (None, None, Some(next)) => (next.number, "failed"),
            (None, None, None) => return current.unwrap_or_default(),
        };
        format!("{} ({next} {state})", current.as_deref().unwrap_or("none"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_revisions_are_bounded_and_end_with_a_newer_one() {
        let revision = |number| Revision { number, ..Revision::default() };
        let mut revisions = Revisions::default();
        assert_eq!(revisions.summary(None, None), "");
        (1..=20).chain([20, 7]).for_each(|number| revisions.add_failed(revision(number)));
        assert_eq!(revisions.failed, Vec::from_iter((5..=20).map(revision)));
        assert_eq!(revisions.summary(None, None), "none (20 failed)");
        revisions.set_current(revision(19));
        assert_eq!(revisions.failed, [revision(20)]);
        assert_eq!(revisions.summary(None, Some(22)), "19 (22 refused)");
        assert_eq!(revisions.summary(Some(revision(21)), Some(22)), "19 (21 unfinished)");
    }
}
