//! This member's generation: a persisted number that increases with each start.
//!
//! Gossip treats a higher generation as newer and never discards what it learned about the same
//! one, so a number must not be reused. A timestamp would work, but boards have no real-time clock.

use std::fs;
use std::path::Path;

use crate::host::disk::ledger::{self, LedgerError};
use crate::host::os::entropy;
use crate::model::wire::Kind;

const FILE: &str = "generation";
const VERSION: u16 = 1;
/// The base for a lost counter, far above what counting restarts can reach.
const LOST_ABOVE: u64 = 1 << 32;

/// Increments and persists the generation (two fsyncs). If the file is unreadable, picks a random
/// number above all counted ones. If it is unwritable, uses the number anyway, because a full disk
/// must not remove a node from the cluster; at worst, peers notice its next restart late.
pub(super) fn next(folder: &Path, before: u64) -> u64 {
    let path = folder.join(FILE);
    let found = match ledger::read::<u64>(&path, Kind::GENERATION, VERSION) {
        Ok(found) => found.unwrap_or(0),
        Err(error) => {
            log::warn!("cannot read the gossip generation, so skipping ahead: {error}");
            lost()
        }
    };
    let generation = found.max(before).saturating_add(1);
    if let Err(error) = write(folder, &path, generation) {
        log::warn!("cannot persist gossip generation {generation}: {error}");
    }
    generation
}

fn write(folder: &Path, path: &Path, generation: u64) -> Result<(), LedgerError> {
    // If this fails, the write fails too, with a better message.
    drop(fs::create_dir_all(folder));
    ledger::write(path, Kind::GENERATION, VERSION, &generation)
}

fn lost() -> u64 {
    let random = entropy::bytes::<4>().map_or(0, u32::from_ne_bytes);
    LOST_ABOVE + (u64::from(random) << 16)
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Folder(std::path::PathBuf);

    impl Drop for Folder {
        fn drop(&mut self) {
            fs::remove_dir_all(&self.0).unwrap();
        }
    }

    fn folder(name: &str) -> Folder {
        let name = format!("skep-generation-{name}-{}", std::process::id());
        let folder = Folder(std::env::temp_dir().join(name));
        fs::create_dir_all(&folder.0).unwrap();
        folder
    }

    #[test]
    fn increments_on_each_start() {
        let folder = folder("count");
        let inner = folder.0.join("made");
        assert_eq!(
            (next(&inner, 0), next(&inner, 0), next(&inner, 7), next(&inner, 0)),
            (1, 2, 8, 9)
        );
    }

    #[test]
    fn tolerates_corrupt_and_unwritable_files() {
        let folder = folder("damage");
        assert_eq!(next(&folder.0, 0), 1);
        fs::write(folder.0.join(FILE), b"not a state file").unwrap();
        let after = next(&folder.0, 0);
        assert!(after > LOST_ABOVE);
        assert_eq!(next(&folder.0, 0), after + 1);
        assert_eq!(next(Path::new("/proc/no/such/folder"), 4), 5);
    }
}
