//! Verifies the rest of a promoted copy while its services run, and keeps the alarm about damage.
//!
//! ```text
//! volumes/_verifications/KEY/result     the volume or bind source, and its damaged files
//! volumes/_verifications/KEY/pending    the files to verify; deleted when all are read
//! ```
//!
//! A new daemon reads the pending files again from the first. Damage gives the data a new origin, so
//! that it does not replace a backup, and raises an alarm. The alarm lasts until the user clears it,
//! or until this node no longer has that copy of the data.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde::{Deserialize, Serialize};
use skep_archive::origin;
use skep_base::encoding::wire::Kind;
use skep_base::sync::Mutex;
use skep_model::data_name::DataName;
use skep_model::problem::Problem;
use skep_os::clock;
use skep_os::disk::state_file;
use skep_transfer::PassError;
use skep_transfer::rounds::Tree;
use skep_transfer::rounds::checksums::Verification;
use skep_transfer::rounds::checksums::deferred::{self, Watches};
use skep_transfer::rounds::hint::Hints;

use crate::data::bind::locate;
use crate::data::error::{DataError, IoContext};
use crate::data::files::{failed, remove_tree, sync_dir};
use crate::data::standby::HINT_MARKER;
use crate::data::volume::Volumes;
use crate::fs::create_dir;

const DIRECTORY: &str = "_verifications";
const RESULT_FILE: &str = "result";
const PENDING_FILE: &str = "pending";
const RESULT_VERSION: u16 = 1;

/// The most text about damaged files in an alarm, so that clients show its remedy too. The daemon's
/// log has the other files.
const NAMED_BYTES_MAX: usize = 500;

#[derive(Debug)]
pub struct BackgroundVerifier {
    volumes: Arc<Volumes>,
    /// Held while files are read, so that only one verification competes with the services.
    reading: Mutex<()>,
    /// Held while a result changes.
    storing: Mutex<()>,
    has_thread: AtomicBool,
    /// Of the pending files. A new daemon has none, because it has missed the earlier writes.
    watches: Mutex<BTreeMap<DataName, Watches>>,
}

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct StoredResult {
    name: DataName,
    /// The ID in the stamp of the promoted copy.
    copy_id: Option<u64>,
    /// A sentence about each damaged file.
    damaged: BTreeSet<String>,
    /// Further files are damaged, and exceed [`NAMED_BYTES_MAX`].
    has_more: bool,
}

impl BackgroundVerifier {
    /// Continues the verifications that an earlier daemon has not finished.
    pub(super) fn start(volumes: Arc<Volumes>) -> Arc<Self> {
        let (reading, storing, has_thread, watches) = Default::default();
        let verifier = Arc::new(Self { volumes, reading, storing, has_thread, watches });
        verifier.resume();
        verifier
    }

    /// Takes over the remaining files of these published members. Unless `is_compared`, it also verifies
    /// the large files to which the services write.
    pub(super) fn add(
        self: &Arc<Self>,
        names: &[DataName],
        verification: &Verification,
        is_compared: bool,
    ) {
        for name in names.iter().filter(|name| verification.has_remaining_files_in(name)) {
            match self.store_pending(name, verification, is_compared) {
                Ok(()) => log::info!("verifying the rest of {name:?} while its services run"),
                Err(error) => log::warn!("a part of {name:?} is not verified: {error}"),
            }
        }
        self.resume();
    }

    /// Finishes the verification of this data, and of any data that contains it or is inside it. An
    /// export then has the mark of damage, if there is any.
    pub fn finish(&self, name: &DataName) {
        for pending in self.pending().iter().filter(|pending| pending.overlaps(name)) {
            log_err!(warn, self.verify(pending), "cannot verify {pending:?}");
        }
    }

    /// The alarms about damaged data. Also resumes a verification whose disk was not mounted.
    pub fn alarms(self: &Arc<Self>) -> Vec<Problem> {
        self.resume();
        let has_alarm = |result: &StoredResult| {
            !result.damaged.is_empty() && result.copy_id == self.copy_id(&result.name)
        };
        self.results().filter(has_alarm).map(|result| self.explain(&result)).collect()
    }

    /// Ends the alarm about this data. The data keeps its new origin.
    ///
    /// # Errors
    /// If the data has no alarm, or the result cannot be written.
    pub fn clear_alarm(&self, name: &DataName) -> Result<(), DataError> {
        let _storing = self.storing.lock();
        let Some(result) = self.read_result(name).filter(|it| !it.damaged.is_empty()) else {
            let problem = Problem::new(format!("{} has no alarm on this node", name.describe()))
                .about(name)
                .run("see the alarms of all nodes with", "skep check --cluster");
            return Err(DataError::Volume(problem));
        };
        self.write_result(&StoredResult { damaged: BTreeSet::new(), has_more: false, ..result })?;
        self.remove_if_finished(name)
    }

    fn store_pending(
        &self,
        name: &DataName,
        verification: &Verification,
        is_compared: bool,
    ) -> Result<(), PassError> {
        let Some(root) = self.find_root(name)? else { return Ok(()) };
        let (directory, _storing) = (self.directory(name), self.storing.lock());
        create_dir(&directory, 0o700)?;
        directory.ancestors().skip(1).take(2).try_for_each(sync_dir)?;
        let (name, copy_id) = (name.clone(), self.copy_id(name));
        let result = StoredResult { name, copy_id, ..StoredResult::default() };
        self.write_result(&result)?;
        let parent = root.parent().unwrap_or(&root);
        let parent = File::open(parent).context("open", parent)?;
        let hints =
            (!is_compared).then(|| (Hints::new(self.volumes.root.join(HINT_MARKER)), parent));
        let (live, pending) =
            (Tree::default().with(&result.name, root), directory.join(PENDING_FILE));
        // The thread takes the watches as soon as it finds the pending file.
        let mut watches = self.watches.lock();
        let started = verification.defer(&result.name, &live, &boot_id(), &pending, hints)?;
        watches.insert(result.name, started);
        Ok(())
    }

    /// Starts the thread if there is work for it.
    fn resume(self: &Arc<Self>) {
        if self.pending().is_empty() || self.has_thread.swap(true, Ordering::SeqCst) {
            return;
        }
        let verifier = Arc::clone(self);
        let thread = std::thread::Builder::new().name("verify".to_owned());
        if let Err(error) = thread.spawn(move || verifier.verify_all()) {
            log::warn!("cannot start the verification of a promoted copy: {error}");
            self.has_thread.store(false, Ordering::SeqCst);
        }
    }

    fn verify_all(&self) {
        let mut failed = BTreeSet::new();
        // A promotion may add work meanwhile.
        while let Some(name) = self.pending().into_iter().find(|name| !failed.contains(name)) {
            if let Err(error) = self.verify(&name) {
                log::warn!("cannot verify {name:?} yet: {error}");
                failed.insert(name);
            }
        }
        self.has_thread.store(false, Ordering::SeqCst);
    }

    fn verify(&self, name: &DataName) -> Result<(), PassError> {
        let (_reading, pending) = (self.reading.lock(), self.directory(name).join(PENDING_FILE));
        let copy_id = self.read_result(name).and_then(|result| result.copy_id);
        let watches = self.watches.lock().remove(name).unwrap_or_default();
        if pending.exists()
            && let Some(root) = self.find_root(name)?
        {
            let live = Tree::default().with(name, root.clone());
            let report = &mut |sentence| Ok(self.record_damage(name, &root, sentence)?);
            let totals = deferred::verify(&pending, &live, &boot_id(), watches, report)?;
            log::info!(
                "finished verifying {name:?}: read {} files, and skipped {} that services may have \
                 changed",
                totals.verified,
                totals.skipped
            );
        }
        let _storing = self.storing.lock();
        // Another promotion of this data may have replaced the pending files.
        if self.read_result(name).and_then(|result| result.copy_id) == copy_id {
            remove_tree(&pending)?;
            self.remove_if_finished(name)?;
        }
        Ok(())
    }

    fn record_damage(
        &self,
        name: &DataName,
        root: &Path,
        sentence: String,
    ) -> Result<(), DataError> {
        log::error!("in a promoted standby copy, {sentence}");
        let _storing = self.storing.lock();
        let Some(mut result) = self.read_result(name) else { return Ok(()) };
        if result.has_more || result.damaged.contains(&sentence) {
            return Ok(());
        }
        // The mark comes first: after a crash, a file that the result has is not recorded again.
        if result.damaged.is_empty() {
            origin::mark_damaged(root).context("set the origin of", root)?;
            File::open(root).and_then(|it| it.sync_all()).context("sync", root)?;
        }
        let bytes: usize = result.damaged.iter().chain([&sentence]).map(String::len).sum();
        if result.damaged.is_empty() || bytes <= NAMED_BYTES_MAX {
            result.damaged.insert(sentence);
        } else {
            result.has_more = true;
        }
        self.write_result(&result)
    }

    fn explain(&self, result: &StoredResult) -> Problem {
        let name = &result.name;
        let mut files = Vec::from_iter(result.damaged.iter().map(String::as_str));
        files.extend(result.has_more.then_some("and more: see the daemon's log"));
        let node = self.volumes.node_id().map(|id| format!("--node {id} ")).unwrap_or_default();
        let cause = format!("{} comes from a damaged standby copy", name.describe());
        Problem::new(format!("{cause}: {}", files.join(", ")))
            .about(name)
            .separated_by(". ")
            .mention(
                "Replace these files from a backup, or delete them. Then run",
                format!("skep volume clear-alarm {node}{}", name.argument()),
            )
    }

    /// `None` if the data no longer exists. Fails while its disk is not mounted.
    fn find_root(&self, name: &DataName) -> Result<Option<PathBuf>, DataError> {
        if name.is_bind() {
            return locate(name).map(|(path, status)| status.map(|_| path));
        }
        Ok(Some(self.volumes.data_dir(name)).filter(|path| path.exists()))
    }

    fn copy_id(&self, name: &DataName) -> Option<u64> {
        self.volumes.index.stamp(name).map(|stamp| stamp.id)
    }

    fn pending(&self) -> Vec<DataName> {
        let is_pending = |name: &DataName| self.directory(name).join(PENDING_FILE).exists();
        self.results().map(|result| result.name).filter(is_pending).collect()
    }

    /// The caller holds `storing`.
    fn remove_if_finished(&self, name: &DataName) -> Result<(), DataError> {
        let directory = self.directory(name);
        let has_damage = self.read_result(name).is_some_and(|result| !result.damaged.is_empty());
        if has_damage || directory.join(PENDING_FILE).exists() {
            return Ok(());
        }
        remove_tree(&directory)
    }

    fn results(&self) -> impl Iterator<Item = StoredResult> {
        let entries = std::fs::read_dir(self.volumes.root.join(DIRECTORY)).into_iter().flatten();
        entries.filter_map(|entry| read_result_in(&entry.ok()?.path()))
    }

    fn read_result(&self, name: &DataName) -> Option<StoredResult> {
        read_result_in(&self.directory(name))
    }

    fn write_result(&self, result: &StoredResult) -> Result<(), DataError> {
        let path = self.directory(&result.name).join(RESULT_FILE);
        state_file::write(&path, Kind::VERIFICATION_RESULT, RESULT_VERSION, result)
            .map_err(|error| failed(&path, error))
    }

    fn directory(&self, name: &DataName) -> PathBuf {
        self.volumes.root.join(DIRECTORY).join(Tree::key(name))
    }
}

fn read_result_in(directory: &Path) -> Option<StoredResult> {
    state_file::read(&directory.join(RESULT_FILE), Kind::VERIFICATION_RESULT, RESULT_VERSION)
        .inspect_err(|error| log_chain!(warn, *error, "cannot read the result of a verification"))
        .ok()?
}

fn boot_id() -> String {
    clock::boot_id().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use skep_base::encoding::wire;
    use skep_base::hex;

    use super::*;

    #[test]
    fn the_format_is_stable() {
        let damaged = BTreeSet::from(["\"data/db\" does not match its checksums".to_owned()]);
        let result =
            StoredResult { name: "data".into(), copy_id: Some(7), damaged, has_more: true };
        let bytes = wire::encode(Kind::VERIFICATION_RESULT, RESULT_VERSION, &result, 99).unwrap();
        let hex = hex::encode(&bytes);
        expect_test::expect_file!["../../../../../tests/data/wire/verification-level-14.txt"]
            .assert_eq(&(hex + "\n"));
    }
}
