//! Lists, creates, removes, exports and imports this node's volumes.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::mpsc::sync_channel;

use skep_archive::{ArchiveError, Backup};
use skep_base::error_chain;
use skep_base::id::TaskId;
use skep_host::data::DataStore;
pub use skep_host::data::archive::ImportMode;
use skep_host::data::archive::{ImportError, VolumeContent};
use skep_host::data::snapshot::Snapshot;
use skep_host::runtime::Runtime;
use skep_host::runtime::pause::Pause;
use skep_logic::node::COMMAND_TIMEOUT_SECS;
use skep_model::data_name::DataName;
use skep_model::engine::Labels;
use skep_model::engine::standby::DetachedCopy;
use skep_model::engine::volume::{DataStatus, Fingerprint};
use skep_model::host_error::{ErrorKind, HostError};
use skep_model::local_volume::{Volume, VolumeUsage};
use skep_model::problem::Problem;
use skep_model::restore_point::Point;
use skep_model::standby_history::HistoryPolicy;

use super::membership::Membership;
use crate::error::RequestError;
use crate::handle::{Handle, SwarmState, wait_for_reply};
use crate::moves;

/// This node's volumes.
pub trait Volumes {
    /// The volumes of this node.
    fn volumes(&self) -> Result<Vec<Volume>, HostError>;

    /// Names of the volumes that no task on this node uses.
    fn unused_volumes(&self) -> Result<BTreeSet<DataName>, HostError>;

    /// On a worker: asks a manager which of these volumes services refer to.
    ///
    /// # Errors
    /// When no manager responds.
    fn query_volumes(&self, names: BTreeSet<DataName>) -> Result<BTreeSet<DataName>, RequestError>;

    /// Creates a volume, or returns the existing one with that name.
    ///
    /// # Errors
    /// If the name or the driver options are invalid, or on an I/O error.
    fn volume_create(
        &self,
        name: &DataName,
        labels: &Labels,
        options: &Labels,
    ) -> Result<Volume, HostError>;

    /// Removes a volume and returns the number of bytes freed.
    ///
    /// # Errors
    /// If the volume is in use, or on an I/O error.
    fn volume_remove(&self, name: &DataName, even_if_frozen: bool) -> Result<u64, HostError>;

    /// Serves one request of the leader that moves a volume.
    fn serve_volume_transfer(&self, socket: &UnixStream);

    /// The files of the volumes. Fails if the engine has no disk.
    fn volume_data(&self) -> Result<VolumeData<'_>, HostError>;
}

impl Volumes for Handle {
    fn volumes(&self) -> Result<Vec<Volume>, HostError> {
        Ok(self.data_store().volumes().list()?)
    }

    fn unused_volumes(&self) -> Result<BTreeSet<DataName>, HostError> {
        Ok(self.data_store().unused_volumes(self.runtime())?)
    }

    fn query_volumes(&self, names: BTreeSet<DataName>) -> Result<BTreeSet<DataName>, RequestError> {
        let (reply_tx, reply_rx) = sync_channel(1);
        self.rpc()?.query_volumes(names, reply_tx);
        wait_for_reply(&reply_rx, COMMAND_TIMEOUT_SECS)
    }

    fn volume_create(
        &self,
        name: &DataName,
        labels: &Labels,
        options: &Labels,
    ) -> Result<Volume, HostError> {
        Ok(self.data_store().volumes().create(name, labels, options)?)
    }

    fn volume_remove(&self, name: &DataName, even_if_frozen: bool) -> Result<u64, HostError> {
        if !even_if_frozen {
            self.data_store().volumes().transfers().check_not_frozen(name)?;
        }
        Ok(self.data_store().volumes().remove(name, self.runtime())?)
    }

    fn serve_volume_transfer(&self, socket: &UnixStream) {
        // Without a swarm the connection closes, and the leader retries.
        if let SwarmState::Active { cluster, .. } = self.swarm() {
            moves::serve(&self.shared.host, cluster, socket);
        }
    }

    fn volume_data(&self) -> Result<VolumeData<'_>, HostError> {
        Ok(VolumeData { store: self.data_store(), runtime: self.runtime() })
    }
}

/// Separates the faults of the archive from those of the node.
fn split_import_error<T>(
    result: Result<T, ImportError>,
) -> Result<Result<T, ArchiveError>, HostError> {
    match result {
        Ok(value) => Ok(Ok(value)),
        Err(ImportError::Archive(error)) => Ok(Err(error)),
        Err(ImportError::Conflict(message)) => Err(conflict(message)),
        Err(ImportError::Data(error)) => Err(error.into()),
    }
}

/// The files of this node's volumes.
#[derive(Clone, Copy, Debug)]
pub struct VolumeData<'a> {
    store: &'a DataStore,
    runtime: &'a Runtime,
}

impl<'a> VolumeData<'a> {
    pub fn status(
        self,
        name: &DataName,
        measure: bool,
        with_version: bool,
    ) -> Result<DataStatus, HostError> {
        let copies = self.detached_copies().into_iter().filter(|copy| !copy.is_promoted);
        let detached = copies.flat_map(|copy| copy.data).collect();
        Ok(DataStatus { detached, ..self.store.status(name, measure, with_version)? })
    }

    /// Lets tasks use a disk that has replaced the one with their data. Returns the affected data.
    pub fn accept_disk(self, name: &DataName) -> Result<Vec<DataName>, HostError> {
        Ok(self.store.volumes().accept_disk(name, self.runtime)?)
    }

    pub fn detached_copies(self) -> Vec<DetachedCopy> {
        self.store.standbys().detached_copies()
    }

    pub fn promote_detached(
        self,
        name: &DataName,
        allows_damage: bool,
        history: HistoryPolicy,
    ) -> Result<(), HostError> {
        self.store
            .standbys()
            .promote_detached(name, allows_damage, history, self.runtime)
            .map_err(|error| conflict(error.problem()))
    }

    pub fn remove_detached(self, name: &DataName, id: &str) -> Result<(), HostError> {
        self.store.standbys().remove_detached(name, id).map_err(|error| conflict(error.problem()))
    }

    /// Ends the alarm about damaged files in a promoted standby copy.
    pub fn clear_alarm(self, name: &DataName) -> Result<(), HostError> {
        Ok(self.store.standbys().background_verifier().clear_alarm(name)?)
    }

    pub fn usage(self) -> Result<Vec<VolumeUsage>, HostError> {
        Ok(self.store.volume_usage(self.runtime)?)
    }

    pub fn remove_staging_copy(self, name: &DataName) -> Result<(), HostError> {
        Ok(self.store.moves().remove_staging_copy(name)?)
    }

    pub fn restore_points(self, name: &DataName, copy: &str) -> Vec<Point> {
        self.store.standbys().restore_points(name, copy)
    }

    pub fn restore_into(
        self,
        name: &DataName,
        copy: &str,
        point: u64,
        new: &DataName,
        allows_damage: bool,
    ) -> Result<(), HostError> {
        self.store
            .standbys()
            .restore_into(name, copy, point, new, allows_damage)
            .map_err(|error| conflict(error.problem()))
    }

    /// Returns whether the import created the volume, or why the archive cannot be extracted.
    pub fn import(
        self,
        name: &DataName,
        archive: &mut dyn Read,
        mode: ImportMode,
    ) -> Result<Result<bool, ArchiveError>, HostError> {
        split_import_error(self.store.importer(self.runtime).import(name, archive, mode))
    }

    /// Merges an archive into a configuration bind. Returns the path of the files that it has set
    /// aside, or why the archive cannot be extracted.
    pub fn merge(
        self,
        name: &DataName,
        archive: &mut dyn Read,
        baseline: Option<&Fingerprint>,
    ) -> Result<Result<Option<PathBuf>, ArchiveError>, HostError> {
        split_import_error(self.store.importer(self.runtime).merge_bind(name, archive, baseline))
    }

    pub fn set_baseline(self, name: &DataName, baseline: Fingerprint) -> Result<(), HostError> {
        Ok(self.store.volumes().baselines().set(name, Some(baseline))?)
    }

    /// Opens volumes for an export, and estimates the size of each archive.
    pub fn open(self, names: &[DataName]) -> Result<(Vec<u64>, Export<'static>), HostError> {
        // An archive of a damaged copy must have the mark that protects the previous backup.
        names.iter().for_each(|name| self.store.standbys().background_verifier().finish(name));
        let open = |name: &DataName| Ok((name.clone(), self.store.volumes().open_content(name)?));
        let contents = names.iter().map(open).collect::<Result<Vec<_>, HostError>>()?;
        let sizes = contents.iter().map(|it| Backup::estimate(&it.1.path, &[])).collect();
        Ok((sizes, Export { contents, pause: None, snapshot: None }))
    }

    pub fn has_writers(self, name: &DataName) -> Result<bool, HostError> {
        Ok(!self.runtime.running_writers(std::slice::from_ref(name))?.is_empty())
    }

    /// Lets `export` read a temporary copy of these volumes.
    pub fn take_snapshot(self, names: &[DataName], export: &mut Export<'a>) -> Result<(), String> {
        let snapshot =
            self.store.snapshot(names, self.runtime).map_err(|error| error.to_string())?;
        export.snapshot = Some((names.to_vec(), snapshot));
        Ok(())
    }

    /// Pauses the writers of these volumes until `export` is dropped, and returns their tasks.
    pub fn pause_writers(
        self,
        names: &[DataName],
        export: &mut Export<'a>,
    ) -> Result<Vec<TaskId>, HostError> {
        Ok(export.pause.insert(self.runtime.pause_writers(names)?).tasks().to_vec())
    }
}

/// The volumes that are being exported.
pub struct Export<'a> {
    contents: Vec<(DataName, VolumeContent)>,
    pause: Option<Pause<'a>>,
    /// With the names that it has.
    snapshot: Option<(Vec<DataName>, Snapshot)>,
}

impl_debug!(Export<'_> { .. });

impl Export<'_> {
    /// The directory or file of the volume at this position.
    pub fn root(&self, at: usize) -> io::Result<File> {
        let (name, content) = &self.contents[at];
        let snapshot = self.snapshot.as_ref().filter(|it| it.0.contains(name));
        snapshot.map_or_else(|| content.directory.try_clone(), |it| it.1.open(name))
    }

    /// Renews the pause. Fails if the archive would be inconsistent.
    pub fn check_unchanged(&self) -> Result<(), HostError> {
        if !self.contents.iter().all(|it| it.1.is_current()) {
            return Err(conflict("the volume was removed or replaced during the export"));
        }
        self.pause.as_ref().map_or(Ok(()), Pause::renew).map_err(|error| {
            let cause = error_chain::format(&error);
            conflict(format!("the archive would be inconsistent: {cause}; try again"))
        })
    }
}

fn conflict(problem: impl Into<Problem>) -> HostError {
    HostError { kind: ErrorKind::Conflict, problem: problem.into() }
}
