//! The three-way comparison of two copies of a configuration bind.
//!
//! The *baseline* is the content that both copies last had in common. A side has changed a file if
//! the file differs from the baseline. Times, owners and modes take no part.

use std::collections::BTreeSet;

use super::engine::volume::Fingerprint;
use crate::data_name::DataName;
use crate::problem::{Problem, argument};

/// The value of a directory in [`Fingerprint::entries`].
pub const DIRECTORY: &str = "directory";

/// The most paths that a message names. It counts the others.
const LISTED_MAX: usize = 20;

/// The relative paths at which two copies differ, by the side that has changed them. The empty path
/// is the bind itself. A directory that only one copy has stands for all its content.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Edits {
    pub ours: Vec<String>,
    pub theirs: Vec<String>,
    /// Both sides have changed these, or there is no baseline.
    pub conflicts: Vec<String>,
}

impl Edits {
    #[must_use]
    pub fn between(
        ours: &Fingerprint,
        theirs: &Fingerprint,
        baseline: Option<&Fingerprint>,
    ) -> Self {
        let mut edits = Self::default();
        if ours.digest == theirs.digest {
            return edits;
        }
        for path in differing_paths(ours, theirs) {
            let is_unchanged = |copy: &Fingerprint| {
                baseline.is_some_and(|baseline| subtree(copy, path).eq(subtree(baseline, path)))
            };
            let list = if is_unchanged(theirs) {
                &mut edits.ours
            } else if is_unchanged(ours) {
                &mut edits.theirs
            } else {
                &mut edits.conflicts
            };
            list.push(path.to_owned());
        }
        edits
    }

    /// Whether their copy has everything that our side has changed.
    #[must_use]
    pub const fn are_ours_delivered(&self) -> bool {
        self.ours.is_empty() && self.conflicts.is_empty()
    }
}

/// The topmost paths at which the copies differ. Both copies have the parent directory of each.
fn differing_paths<'a>(ours: &'a Fingerprint, theirs: &'a Fingerprint) -> Vec<&'a str> {
    let is_shared_directory = |path: &str| {
        [ours, theirs].iter().all(|copy| copy.entries.get(path).is_some_and(|it| it == DIRECTORY))
    };
    let differs = |path: &&str| {
        let parent = path.rsplit_once('/').map_or("", |(parent, _)| parent);
        ours.entries.get(*path) != theirs.entries.get(*path)
            && (path.is_empty() || is_shared_directory(parent))
    };
    let paths = ours.entries.keys().chain(theirs.entries.keys()).map(String::as_str);
    BTreeSet::from_iter(paths).into_iter().filter(differs).collect()
}

/// The entries at and below `root`.
fn subtree<'a>(
    copy: &'a Fingerprint,
    root: &'a str,
) -> impl Iterator<Item = (&'a String, &'a String)> {
    copy.entries.iter().filter(move |(path, _)| {
        let rest = path.strip_prefix(root);
        root.is_empty() || rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    })
}

/// These relative paths of a bind as a list of full paths, for a message.
#[must_use]
pub fn list(bind: &DataName, paths: &[String]) -> String {
    let full = |path: &String| format!("{bind}/{path}").trim_end_matches('/').to_owned();
    let text = Vec::from_iter(paths.iter().take(LISTED_MAX).map(full)).join(", ");
    match paths.len().saturating_sub(LISTED_MAX) {
        0 => text,
        count => format!("{text} and {count} more"),
    }
}

/// Says which files are in conflict between the nodes `ours` and `theirs`.
#[must_use]
pub fn describe_conflict(files: &str, ours: &str, theirs: &str, has_baseline: bool) -> String {
    if has_baseline {
        format!("{files} changed on both {ours} and {theirs}")
    } else {
        format!("{ours} and {theirs} differ in {files}, and no record shows which has changed")
    }
}

/// A conflict in a bind with the commands that resolve it, for a user on the node `ours`.
#[must_use]
pub fn conflict(cause: String, bind: &DataName, ours: &str, theirs: &str) -> Problem {
    let [ours, theirs] = [ours, theirs].map(argument);
    let keep =
        |node: &str| format!("skep volume sync --prefer {node} {} {theirs}", bind.argument());
    Problem::new(cause)
        .about(bind)
        .separated_by(". ")
        .mention(format!("To keep the version of {ours}, run"), keep(&ours))
        .mention(format!(". To keep that of {theirs}, run"), keep(&theirs))
        .advise(". The other version is set aside")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses words such as `a=1` for a file and `d` for a directory.
    fn tree(text: &str) -> Fingerprint {
        let entry = |word: &str| {
            let (path, digest) = word.split_once('=').unwrap_or((word, DIRECTORY));
            (path.to_owned(), digest.to_owned())
        };
        let entries = [""].into_iter().chain(text.split_whitespace()).map(entry).collect();
        Fingerprint { digest: text.to_owned(), entries }
    }

    fn summary(edits: &Edits) -> String {
        [&edits.ours, &edits.theirs, &edits.conflicts].map(|paths| paths.join(" ")).join("|")
    }

    #[test]
    fn each_difference_belongs_to_the_side_that_has_left_the_baseline() {
        for (baseline, ours, theirs, expected) in [
            ("a=1", "a=2", "a=2", "||"),
            ("a=1 b=1", "a=2 b=1", "a=1 b=2", "a|b|"),
            ("a=1", "a=2", "a=3", "||a"),
            ("a=1", "", "a=1 b=1", "a|b|"),
            ("a=1", "", "a=2", "||a"),
            ("", "a=1", "a=2", "||a"),
            ("d d/a=1", "d d/a=2", "d d/a=1 d/b=1", "d/a|d/b|"),
            ("d d/a=1 da=1", "da=1", "d d/a=1 da=2", "d|da|"),
            ("d d/a=1", "", "d d/a=1 d/b=1", "||d"),
            ("d d/a=1", "d=1", "d d/a=2", "||d"),
        ] {
            let edits = Edits::between(&tree(ours), &tree(theirs), Some(&tree(baseline)));
            assert_eq!(summary(&edits), expected, "{baseline}, {ours}, {theirs}");
        }
    }

    #[test]
    fn without_a_baseline_every_difference_is_a_conflict() {
        let edits = Edits::between(&tree("a=1 b=1 c=1"), &tree("a=2 c=1 d=1"), None);
        assert_eq!(summary(&edits), "||a b d");
    }
}
