//! Detects a source whose disk has gone back in time, for example because the user has restored a
//! disk image. Without this check, the next round would overwrite the standby's newer copy.
//!
//! The source stores one counter for each root of a [`Tree`], which is a volume or a bind source.
//! Timestamps would not work, because the clock keeps running when a disk is restored.
//!
//! 1. At the start of a round, the source sends its counters ([`Counters::read`]). The standby
//!    refuses the round if one is lower than the value that it has stored (`replica::origin`).
//! 2. During the round, the source records which roots have changed.
//! 3. At the end, the source increments the counters of those roots and sends the new values
//!    ([`Counters::commit`]). The standby stores them with its copy.
//!
//! **Invariant:** the source syncs a counter before it commits the round. A power cut can therefore
//! leave the source ahead of its standby, but never behind.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use skep_base::encoding::wire::Kind;
use skep_base::sync::Mutex;
use skep_os::disk::state_file;

use super::Tree;

const FILE_VERSION: u16 = 1;

/// The most counters in the file. At the limit, the next commit drops those of all other trees.
const COUNTERS_MAX: usize = 16_384;

/// Serializes updates of the file, which all standbys of a node share.
static FILE_LOCK: Mutex<()> = Mutex::new(());

/// The number of rounds that have changed each root, by the root's key. A missing entry means 0.
pub(crate) type Counts = BTreeMap<Vec<u8>, u64>;

/// What the source reports about itself when it commits a round.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Origin {
    /// The counters of the tree's roots, including this round.
    pub(crate) counts: Counts,
    /// The source's host is shutting down, and had stopped the writers before the round.
    pub(crate) is_last: bool,
}

/// The source's counters for one standby.
///
/// The default value has no file, and so neither stores nor sends counters. Volume moves use it,
/// because they have no older copy to protect.
#[derive(Debug, Default)]
pub struct Counters {
    file: Option<PathBuf>,
    /// The keys of the roots that have changed since their counters were last incremented.
    pub(super) changed_roots: BTreeSet<Vec<u8>>,
    /// Whether the host is shutting down and has stopped the writers. Each commit reports this.
    pub is_last: bool,
}

impl Counters {
    /// Keeps the counters in `file`, which need not exist yet.
    pub fn new(file: PathBuf) -> Self {
        Self { file: Some(file), ..Self::default() }
    }

    /// Returns the stored counters of the tree's roots, or `None` if counting is disabled or the
    /// file cannot be read.
    pub(super) fn read(&self, tree: &Tree) -> Option<Counts> {
        read_tree_counts(self.file.as_ref()?, tree)
    }

    /// Increments and syncs the counters of the changed roots, and returns the report for the
    /// standby.
    ///
    /// Returns `None` if counting is disabled, or if the file cannot be read or written, as on a full
    /// disk. The round still succeeds, and the next commit increments the counters instead.
    pub(super) fn commit(&mut self, tree: &Tree) -> Option<Origin> {
        let _guard = FILE_LOCK.lock();
        let file = self.file.as_ref()?;
        if !self.changed_roots.is_empty() {
            let mut counts = match read_all_counts(file) {
                Some(counts) if counts.len() < COUNTERS_MAX => counts,
                _ => read_tree_counts(file, tree)?,
            };
            for key in &self.changed_roots {
                *counts.entry(key.clone()).or_default() += 1;
            }
            if let Err(error) = state_file::write(file, Kind::ROUND_COUNTERS, FILE_VERSION, &counts)
            {
                // The failed write may have replaced the file without syncing it. A power cut could
                // then undo a value that was read back, so the standby must not receive one.
                log_chain!(warn, error, "cannot count a round");
                return None;
            }
            self.changed_roots.clear();
        }
        Some(Origin { counts: read_tree_counts(file, tree)?, is_last: self.is_last })
    }
}

/// Like [`read_all_counts`], but returns only the counters of the tree's roots.
fn read_tree_counts(file: &Path, tree: &Tree) -> Option<Counts> {
    let mut counts = read_all_counts(file)?;
    counts.retain(|key, _| tree.roots.iter().any(|root| root.key == *key));
    Some(counts)
}

/// Reads the counters of all trees. A missing or damaged file has no counters. Returns `None` after
/// any other error, because the file may still be intact.
fn read_all_counts(file: &Path) -> Option<Counts> {
    match state_file::read(file, Kind::ROUND_COUNTERS, FILE_VERSION) {
        Ok(counts) => Some(counts.unwrap_or_default()),
        Err(error) => {
            log_chain!(warn, error, "cannot read the counters of the rounds");
            error.is_damage().then(Counts::new)
        }
    }
}
