//! Stores the [baseline](skep_model::edits) of each configuration bind: the content that this
//! node's copy last had in common with the copy that services use.
//!
//! The node records it when a move takes the bind away, and when a client has delivered the node's
//! edits. A bind with a standby can leave without notice, so the node also records it whenever a
//! task starts or the claims change. A lost baseline is safe: every difference is then a conflict.
//!
//! Each baseline is a file in `node/bind-baselines`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use skep_base::encoding::wire::Kind;
use skep_base::io_error::ignore_not_found;
use skep_base::sync::Mutex;
use skep_model::data_name::DataName;
use skep_model::engine::volume::Fingerprint;
use skep_model::volume::NODE_VOLUMES_MAX;
use skep_os::disk::state_file;
use skep_transfer::rounds::Tree;

use crate::data::error::{DataError, IoContext};
use crate::data::files::failed;
use crate::data::volume::Volumes;
use crate::data::{fs_timeout, version};
use crate::fs::create_dir;

const DIRECTORY: &str = "node/bind-baselines";
const VERSION: u16 = 1;

#[derive(Serialize, Deserialize)]
struct StoredBaseline {
    path: DataName,
    digest: String,
    entries: BTreeMap<String, String>,
}

/// The baselines of one data root.
#[derive(Debug)]
pub struct Baselines {
    directory: PathBuf,
    write_lock: Mutex<()>,
}

impl Baselines {
    pub(in crate::data) fn new(data_root: &Path) -> Self {
        Self { directory: data_root.join(DIRECTORY), write_lock: Mutex::new(()) }
    }

    fn file(&self, name: &DataName) -> PathBuf {
        self.directory.join(Tree::key(name))
    }

    /// `None` if the bind has no baseline, or its file is damaged.
    pub(in crate::data) fn get(&self, name: &DataName) -> Option<Fingerprint> {
        let stored = state_file::read(&self.file(name), Kind::BIND_BASELINE, VERSION);
        let StoredBaseline { path, digest, entries } = stored.ok()??;
        (path == *name).then_some(Fingerprint { digest, entries })
    }

    /// Stores or drops a baseline. Writes nothing if it is unchanged.
    pub fn set(&self, name: &DataName, baseline: Option<Fingerprint>) -> Result<(), DataError> {
        let _guard = self.write_lock.lock();
        if self.get(name) == baseline {
            return Ok(());
        }
        let file = self.file(name);
        let Some(Fingerprint { digest, entries }) = baseline else {
            return ignore_not_found(fs::remove_file(&file)).context("remove", &file);
        };
        create_dir(&self.directory, 0o700)?;
        make_room(&self.directory)?;
        let stored = StoredBaseline { path: name.clone(), digest, entries };
        state_file::write(&file, Kind::BIND_BASELINE, VERSION, &stored)
            .map_err(|err| failed(&file, err))
    }

    /// Makes the present content of the bind its baseline.
    fn record(&self, name: &DataName) {
        let version = fs_timeout::access(name, |path| Ok(version::read(path)));
        let baseline = version.ok().flatten().map(|version| version.fingerprint());
        let stored = self.set(name, baseline);
        log_err_chain!(warn, stored, "cannot record the baseline of {name:?}");
    }
}

impl Volumes {
    /// Records the content of the configuration at and below `root`, which a move takes away.
    pub(in crate::data) fn record_moved_baselines(&self, root: &DataName) {
        for (name, claim) in &self.current_claims() {
            if claim.is_unwritten && root.contains(name) {
                self.baselines.record(name);
            }
        }
    }

    /// Records the content of those of these binds that are live configuration with a standby.
    pub(crate) fn record_standby_baselines(&self, names: &[DataName]) {
        for name in names {
            let Some(claim) = self.claim(name) else { continue };
            // The claim of a promotion arrives before its files.
            let is_live = self.index.stamp(name).is_some_and(|stamp| stamp.id == claim.stamp.id)
                && !claim.is_unconfirmed(self.are_claims_confirmed());
            if is_live && claim.is_unwritten && claim.has_standby {
                self.baselines.record(name);
            }
        }
    }
}

/// Removes the oldest baseline if there are [`NODE_VOLUMES_MAX`].
fn make_room(directory: &Path) -> Result<(), DataError> {
    let files = Vec::from_iter(fs::read_dir(directory).context("list", directory)?.flatten());
    if files.len() < NODE_VOLUMES_MAX {
        return Ok(());
    }
    let written = |file: &&fs::DirEntry| file.metadata().and_then(|it| it.modified()).ok();
    let Some(oldest) = files.iter().min_by_key(written) else { return Ok(()) };
    let path = oldest.path();
    fs::remove_file(&path).context("remove", &path)
}

#[cfg(test)]
mod tests {
    use skep_base::encoding::wire;

    use super::*;

    #[test]
    fn the_file_format_is_stable() {
        let stored = StoredBaseline {
            path: "/a".into(),
            digest: "d".to_owned(),
            entries: [("f".to_owned(), "1".to_owned())].into(),
        };
        assert_eq!(
            wire::encode(Kind::BIND_BASELINE, VERSION, &stored, 99).unwrap(),
            [119, 0, 1, 0, 10, 0, 0, 0, 2, b'/', b'a', 1, b'd', 1, 1, b'f', 1, b'1']
        );
    }
}
