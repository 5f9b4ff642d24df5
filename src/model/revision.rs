//! The revisions of a project that `compose update --from` manages. The project's record stores these
//! types, and the API uses them too.
//!
//! **Invariant:** every change is a compare-and-swap, so at most one node has the [`Attempt`].

use serde::{Deserialize, Serialize};
use skep_base::time::Span;

/// The shortest delay of an automatic failover while a revision may need a restore point. A promotion
/// deletes that point, so the data's node gets the time for a reboot.
pub const FAILOVER_DELAY_MIN: Span = Span::from_secs(300);

/// The prefix of the [`lock_name`] of `compose update`.
pub const UPDATE_LOCK_PREFIX: &str = "skep-update-";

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
        Applying = "applying",
        /// The revision is current, and only the clean-up is left.
        Accepted = "accepted",
    }
}

/// A revision that a node has begun to apply. It stays in the record if the command dies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Attempt {
    pub revision: Revision,
    pub phase: AttemptPhase,
    /// The ID of the node whose command may write.
    pub node: String,
    /// `KIND NAME` of each network, secret and config that a rollback removes.
    pub created: Vec<String>,
}

/// A folder that the command has refused before any change, such as for an unknown image or an
/// invalid file. Each run tries it again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Refusal {
    /// Newer than the failed revisions. It equals the current one if the folder has changed without
    /// a readable new number.
    pub number: u64,
    /// The ID of the first node that has refused this number.
    pub node: String,
    /// The folder on that node.
    pub directory: String,
    /// The folder has no readable name, so it may belong to another project.
    pub is_project_guessed: bool,
}

impl Refusal {
    #[must_use]
    pub fn has_folder_of(&self, other: &Self) -> bool {
        self.node == other.node && self.directory == other.directory
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Revisions {
    pub current: Option<Revision>,
    /// Sorted, and newer than the current one. Other files under the same number have not failed,
    /// so a folder that was incomplete does not use up its number.
    pub failed: Vec<Revision>,
    pub attempt: Option<Attempt>,
    /// The files and the standbys of the current revision are not stored yet. That needs its folder.
    pub lacks_files: bool,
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
        // The refused number may have been a typo. Otherwise the next run records it again.
        if self.current.replace(revision) != Some(revision) {
            self.refused = None;
        }
        self.failed.retain(|failed| failed.number > revision.number);
    }

    #[must_use]
    pub fn has_failed(&self, revision: Revision) -> bool {
        self.failed.iter().any(|failed| revision.is_copy_of(*failed))
    }

    /// Keeps the first folder with the highest number, so that the timers of several managers do not
    /// replace each other's refusals. Ignores a folder that is older than the project.
    pub fn add_refused(&mut self, refusal: Refusal) {
        let other = self.refused.as_ref().filter(|it| !it.has_folder_of(&refusal));
        let reported = self.failed.last().map(|it| it.number).max(other.map(|it| it.number));
        let current = self.current.map(|it| it.number);
        if reported < Some(refusal.number) && current <= Some(refusal.number) {
            self.refused = Some(refusal);
        }
    }

    fn refused_number(&self) -> Option<u64> {
        self.refused.as_ref().map(|it| it.number)
    }

    pub fn add_failed(&mut self, revision: Revision) {
        if let Err(index) = self.failed.binary_search(&revision) {
            self.failed.insert(index, revision);
        }
        self.failed.drain(..self.failed.len().saturating_sub(FAILED_MAX));
        self.refused.take_if(|it| it.number <= revision.number);
    }

    /// The revision of which some services may have the definitions, beside the current one's.
    #[must_use]
    pub fn unfinished(&self) -> Option<Revision> {
        let attempt = self.attempt.as_ref()?;
        (attempt.phase != AttemptPhase::Accepted).then_some(attempt.revision)
    }

    /// As in `7 (8 failed)`. Empty for a project without revisions.
    #[must_use]
    pub fn summary(&self) -> String {
        let current = self.current.map(|it| it.number.to_string());
        let (next, state) = match (self.unfinished(), self.refused_number(), self.failed.last()) {
            (Some(next), ..) => (next.number, "unfinished"),
            (None, Some(number), _) => (number, "refused"),
            (None, None, Some(next)) => (next.number, "failed"),
            (None, None, None) => return current.unwrap_or_default(),
        };
        format!("{} ({next} {state})", current.as_deref().unwrap_or("none"))
    }
}

/// The name of the abstract socket that a command binds on its machine while it works on a project.
#[must_use]
pub fn lock_name(prefix: &str, node: &str, project: &str) -> String {
    format!("{prefix}{node}-{project:.63}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_revisions_are_bounded_and_end_with_a_newer_one() {
        let revision = |number| Revision { number, ..Revision::default() };
        let mut revisions = Revisions::default();
        assert_eq!(revisions.summary(), "");
        (1..=20).chain([20, 7]).for_each(|number| revisions.add_failed(revision(number)));
        assert_eq!(revisions.failed, Vec::from_iter((5..=20).map(revision)));
        assert_eq!(revisions.summary(), "none (20 failed)");
        revisions.set_current(revision(19));
        assert_eq!(revisions.failed, [revision(20)]);
        revisions.attempt = Some(Attempt { revision: revision(21), ..Attempt::default() });
        assert_eq!(revisions.summary(), "19 (21 unfinished)");
    }

    #[test]
    fn a_refusal_shows_until_another_revision_has_run() {
        let revision = |number| Revision { number, ..Revision::default() };
        let refusal = |number| Refusal { number, ..Refusal::default() };
        let mut revisions = Revisions::default();
        revisions.set_current(revision(2));
        revisions.add_refused(refusal(1));
        assert_eq!(revisions.summary(), "2");
        revisions.add_refused(refusal(3));
        revisions.add_refused(Refusal { node: "other".to_owned(), ..refusal(3) });
        assert_eq!(revisions.refused, Some(refusal(3)));
        revisions.set_current(revision(2));
        assert_eq!(revisions.summary(), "2 (3 refused)");
        revisions.add_failed(revision(3));
        revisions.add_refused(refusal(3));
        assert_eq!(revisions.summary(), "2 (3 failed)");
        revisions.add_refused(refusal(44));
        revisions.add_refused(Refusal { node: "other".to_owned(), ..refusal(4) });
        assert_eq!(revisions.summary(), "2 (44 refused)");
        revisions.add_refused(refusal(4));
        assert_eq!(revisions.summary(), "2 (4 refused)");
        revisions.set_current(revision(4));
        assert_eq!(revisions.summary(), "4");
    }
}
