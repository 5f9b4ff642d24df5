//! This member's generation: a persisted number that increases with each start.
//!
//! Gossip treats a higher generation as newer and never discards what it learned about the same
//! one, so a number must not be reused. A timestamp would work, but boards have no real-time clock.

use std::fs;
use std::path::Path;

use skep_base::encoding::wire::Kind;
use skep_os::disk::state_file::{self, StateFileError};
use skep_os::entropy;

const FILE: &str = "generation";
const VERSION: u16 = 1;
/// The base for a lost counter, far above what counting restarts can reach.
const RECOVERY_BASE: u64 = 1 << 32;

/// Increments and persists the generation (two fsyncs). If the file is unreadable, picks a random
/// number above all counted ones. If it is unwritable, uses the number anyway, because a full disk
/// must not remove a node from the cluster; at worst, peers notice its next restart late.
pub(super) fn next_generation(dir: &Path, previous: u64) -> u64 {
    let path = dir.join(FILE);
    let stored = match state_file::read::<u64>(&path, Kind::GENERATION, VERSION) {
        Ok(stored) => stored.unwrap_or(0),
        Err(error) => {
            log::warn!("cannot read the gossip generation, so skipping ahead: {error}");
            recovery_generation()
        }
    };
    let generation = stored.max(previous).saturating_add(1);
    log_err!(warn, write(dir, &path, generation), "cannot persist gossip generation {generation}");
    generation
}

fn write(dir: &Path, path: &Path, generation: u64) -> Result<(), StateFileError> {
    // If this fails, the write fails too, with a better message.
    drop(fs::create_dir_all(dir));
    state_file::write(path, Kind::GENERATION, VERSION, &generation)
}

fn recovery_generation() -> u64 {
    let random = entropy::bytes::<4>().map_or(0, u32::from_ne_bytes);
    RECOVERY_BASE + (u64::from(random) << 16)
}

#[cfg(test)]
mod tests {
    use super::*;

    struct TempDir(std::path::PathBuf);

    impl Drop for TempDir {
        fn drop(&mut self) {
            fs::remove_dir_all(&self.0).unwrap();
        }
    }

    fn dir(name: &str) -> TempDir {
        let name = format!("skep-generation-{name}-{}", std::process::id());
        let dir = TempDir(std::env::temp_dir().join(name));
        fs::create_dir_all(&dir.0).unwrap();
        dir
    }

    #[test]
    fn increments_on_each_start() {
        let dir = dir("count");
        let inner = dir.0.join("made");
        assert_eq!(
            (
                next_generation(&inner, 0),
                next_generation(&inner, 0),
                next_generation(&inner, 7),
                next_generation(&inner, 0)
            ),
            (1, 2, 8, 9)
        );
    }

    #[test]
    fn tolerates_corrupt_and_unwritable_files() {
        let dir = dir("damage");
        assert_eq!(next_generation(&dir.0, 0), 1);
        fs::write(dir.0.join(FILE), b"not a state file").unwrap();
        let after = next_generation(&dir.0, 0);
        assert!(after > RECOVERY_BASE);
        assert_eq!(next_generation(&dir.0, 0), after + 1);
        assert_eq!(next_generation(Path::new("/proc/no/such/folder"), 4), 5);
    }
}
