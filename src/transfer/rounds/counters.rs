//! Counts the rounds that change each root, so that a standby notices a source whose disk has gone
//! back in time. Clocks cannot show that.
//!
//! **Invariant:** the source syncs a counter before it commits the round. A power cut can therefore
//! leave the source ahead of its standby, but never behind.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use skep_base::collections::{BTreeMap, BTreeSet};
use skep_base::encoding::wire::Kind;
use skep_base::sync::Mutex;
use skep_os::disk::state_file;

use super::Tree;

const VERSION: u16 = 1;

/// The most counters in the file. Beyond that, it keeps only those of the current round.
const COUNTERS_MAX: usize = 16_384;

/// By the key of a root. A missing counter is 0.
pub(crate) type Counts = BTreeMap<Vec<u8>, u64>;

/// Follows the method after [`RoundMessage::Commit`](super::exchange::RoundMessage::Commit).
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Origin {
    pub(crate) counts: Counts,
    /// The source's host is shutting down, and had stopped the writers before the round.
    pub(crate) is_last: bool,
}

/// The source's side. The default counts nothing, as in a move.
#[derive(Debug, Default)]
pub struct Counters {
    path: Option<PathBuf>,
    /// The roots with changes that no round has committed yet.
    pub(super) changed: BTreeSet<Vec<u8>>,
    /// As in [`Origin`].
    pub is_last: bool,
}

impl Counters {
    /// All standbys of a node share one file.
    pub fn new(path: PathBuf) -> Self {
        Self { path: Some(path), ..Self::default() }
    }

    /// The stored counters of a tree. `None` if the source counts nothing, or cannot read them now.
    pub(super) fn read(&self, tree: &Tree) -> Option<Counts> {
        let mut counts = self.read_all()?;
        counts.retain(|key, _| tree.roots.iter().any(|root| root.key == *key));
        Some(counts)
    }

    /// Raises the counters of the changed roots. On a full disk they stay as they are.
    pub(super) fn commit(&mut self, tree: &Tree) -> Option<Origin> {
        static WRITING: Mutex<()> = Mutex::new(());
        let _guard = WRITING.lock();
        if let Some(path) = self.path.as_ref().filter(|_| !self.changed.is_empty()) {
            let all = self.read_all().filter(|it| it.len() < COUNTERS_MAX);
            let mut counts = all.or_else(|| self.read(tree))?;
            self.changed.iter().for_each(|key| *counts.entry(key.clone()).or_default() += 1);
            match state_file::write(path, Kind::ROUND_COUNTERS, VERSION, &counts) {
                Ok(()) => self.changed.clear(),
                // The file may have been replaced without a sync, so no value is safe to announce.
                Err(error) => {
                    log_chain!(warn, error, "cannot count a round");
                    return None;
                }
            }
        }
        Some(Origin { counts: self.read(tree)?, is_last: self.is_last })
    }

    fn read_all(&self) -> Option<Counts> {
        match state_file::read(self.path.as_ref()?, Kind::ROUND_COUNTERS, VERSION) {
            Ok(counts) => Some(counts.unwrap_or_default()),
            Err(error) => {
                log_chain!(warn, error, "cannot read the counters of the rounds");
                error.is_damage().then(Counts::new)
            }
        }
    }
}
