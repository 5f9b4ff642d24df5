//! Opens a volume for an export, and replaces its content with an archive.
//!
//! An import extracts into a temporary directory, which the next startup deletes after a crash. It
//! syncs that directory and then publishes it with one rename.
//!
//! The volume's own labels are not archived. An import refuses a volume whose directory is a
//! symbolic link or on another file system.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::{CWD, RenameFlags, renameat_with};
use skep_archive::{ArchiveError, Extracted};
use skep_base::id::TaskId;
use skep_model::data_name::DataName;
use skep_model::problem::Problem;
use skep_model::service::Labels;
use skep_os::disk::{Disk as _, HostDisk};

use super::error::{DataError, IoContext};
use super::files::{is_empty, remove_tree, to_wall};
use super::tasks::{Tasks, VolumeUser};
use super::volume::{DATA_DIR, VolumeMetadata, Volumes, check_name, fill, has_options};
use super::{DataStore, copyup};
use crate::fs::{FileError, create_dir};

/// The open data directory of a volume, or an open bind source, which may be a file.
#[derive(Debug)]
pub struct VolumeContent {
    pub directory: File,
    pub path: PathBuf,
}

/// What an import does with existing content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImportMode {
    /// Refuses it.
    Create,
    Replace,
    /// Replaces a small bind source even while tasks mount it. It stays the same copy.
    Update,
}

/// Why an import failed.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The volume is in use or not empty.
    #[error("{0}")]
    Conflict(#[source] Problem),
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    #[error(transparent)]
    Data(#[from] DataError),
}

impl From<FileError> for ImportError {
    fn from(error: FileError) -> Self {
        Self::Data(error.into())
    }
}

impl VolumeContent {
    /// False if the volume was removed or replaced after it was opened.
    pub fn is_current(&self) -> bool {
        let identity = |metadata: fs::Metadata| (metadata.dev(), metadata.ino());
        let opened = self.directory.metadata().map(identity).ok();
        opened.is_some() && opened == fs::metadata(&self.path).map(identity).ok()
    }
}

impl Volumes {
    /// Opens the content of a volume.
    ///
    /// # Errors
    /// If the volume does not exist or has driver options.
    pub fn open_content(&self, name: &DataName) -> Result<VolumeContent, DataError> {
        self.check_recorded_disk(name)?;
        if name.is_bind() {
            return self.open_bind(name);
        }
        if self.get(name).is_none() {
            return Err(DataError::NoSuchVolume(name.clone()));
        }
        self.require_directory(name)?;
        fill::resume(&self.volume_dir(name))?;
        let path = self.data_dir(name);
        Ok(VolumeContent { directory: File::open(&path).context("open", &path)?, path })
    }

    fn open_bind(&self, name: &DataName) -> Result<VolumeContent, DataError> {
        let state = match self.locate_data(name)? {
            (_, None) => "does not exist",
            _ if self.superseded_by(name).is_some() => "is outdated",
            (path, _) => {
                return Ok(VolumeContent {
                    directory: File::open(&path).context("open", &path)?,
                    path,
                });
            }
        };
        Err(DataError::Volume(
            Problem::new(format!("{name:?} {state} on this node"))
                .about(name)
                .mention("", "skep volume ls --binds")
                .mention(
                    " on a manager shows where the data of services is, and",
                    "skep volume release",
                )
                .advise(" drops the claim on deleted data"),
        ))
    }

    fn require_directory(&self, name: &DataName) -> Result<(), DataError> {
        if has_options(&self.volume_dir(name)) {
            return Err(DataError::Volume(
                Problem::new(format!(
                    "volume {name} has driver options, so its data is outside skep"
                ))
                .about(name)
                .mention("use tar on the device that", format!("skep volume inspect {name}"))
                .advise(" shows"),
            ));
        }
        self.require_disk(name)
    }
}

/// Imports archives into volumes and bind sources. `bind::import` has the steps for the latter.
#[derive(Clone, Copy)]
pub struct Importer<'a> {
    pub(super) volumes: &'a Volumes,
    pub(super) tasks: &'a dyn Tasks,
}

impl_debug!(Importer<'_> { .. });

impl DataStore {
    /// Returns an importer that refuses to replace data which one of `tasks` uses.
    pub fn importer<'a>(&'a self, tasks: &'a dyn Tasks) -> Importer<'a> {
        Importer { volumes: &self.volumes, tasks }
    }
}

impl Importer<'_> {
    /// Makes a tar archive, which may be compressed, the content of a volume. Returns whether it
    /// created the volume.
    ///
    /// # Errors
    /// If the volume is in use, is not empty and `mode` refuses that, or the archive cannot be
    /// extracted. The volume is then unchanged.
    pub fn import(
        &self,
        name: &DataName,
        source: &mut dyn Read,
        mode: ImportMode,
    ) -> Result<bool, ImportError> {
        if name.is_bind() {
            return self.import_bind(name, source, mode, None).map(|_| false);
        }
        let may_replace = mode == ImportMode::Replace;
        check_name(name)?;
        self.check_import(name, may_replace)?;
        let staging = self.volumes.trash_path();
        let imported = self.import_through(&staging, name, source, may_replace);
        log_err_chain!(error, remove_tree(&staging));
        imported
    }

    fn import_through(
        &self,
        staging: &Path,
        name: &DataName,
        source: &mut dyn Read,
        may_replace: bool,
    ) -> Result<bool, ImportError> {
        let root = self.stage(name, staging)?;
        if !extract(source, root)?.has_root {
            fill::mark_default_root(staging);
        }
        copyup::sync(staging)?;
        // A task lists the volume and then takes this lock, before it mounts the data directory.
        let guard = self.volumes.lock.lock();
        self.check_import(name, may_replace)?;
        let is_new = self.publish_import(name, staging)?;
        self.volumes.restamp_imported(name);
        drop(guard);
        self.volumes.persist_claims();
        Ok(is_new)
    }

    /// Creates a complete, empty volume under the temporary path `staging`. An archive without an
    /// entry for its root keeps the owner and mode of an existing volume.
    fn stage(&self, name: &DataName, staging: &Path) -> Result<File, DataError> {
        let data = staging.join(DATA_DIR);
        create_dir(staging, 0o700)?;
        create_dir(&data, 0o755)?;
        if self.volumes.get(name).is_some() {
            copyup::copy_owner_and_mode(&self.volumes.data_dir(name), &data)?;
        }
        let created_us = to_wall(SystemTime::now()).0;
        VolumeMetadata { labels: Labels::new(), created_us }.write(staging)?;
        File::open(&data).context("open", &data)
    }

    /// Moves the staged content into place, and any previous content to `staging`. Returns whether
    /// the volume is new.
    fn publish_import(&self, name: &DataName, staging: &Path) -> Result<bool, DataError> {
        let (volume_dir, data) = (self.volumes.volume_dir(name), self.volumes.data_dir(name));
        if !volume_dir.exists() {
            fs::set_permissions(staging, fs::Permissions::from_mode(0o701))
                .and_then(|()| fs::rename(staging, &volume_dir))
                .context("create the volume", &volume_dir)?;
            return HostDisk
                .sync_dir(&self.volumes.root)
                .context("sync", &self.volumes.root)
                .map(|()| true);
        }
        let staged = staging.join(DATA_DIR);
        // Some file systems cannot exchange directories, but all can replace an empty one.
        let replaced = if !data.exists() || is_empty(&data)? {
            fs::rename(&staged, &data)
        } else {
            renameat_with(CWD, &staged, CWD, &data, RenameFlags::EXCHANGE).map_err(io::Error::from)
        };
        replaced.context("replace", &data)?;
        HostDisk.sync_dir(&volume_dir).context("sync", &volume_dir).map(|()| false)
    }

    fn check_import(&self, name: &DataName, may_replace: bool) -> Result<(), ImportError> {
        let volumes = self.volumes;
        volumes.require_directory(name)?;
        if volumes.transfers.is_moving(name) {
            let text = format!("volume {name} is being moved: try again when the move has ended");
            return Err(ImportError::Conflict(Problem::new(text).about(name)));
        }
        if volumes.get(name).is_none() {
            return Ok(());
        }
        let users = self.tasks.live_volume_users()?;
        if let Some(VolumeUser { task, .. }) = users.iter().find(|user| user.uses(name)) {
            return Err(ImportError::Conflict(
                explain_in_use(&format!("volume {name}"), *task)
                    .about(name)
                    .advise(", or import under another name"),
            ));
        }
        fill::resume(&volumes.volume_dir(name))?;
        let data = volumes.data_dir(name);
        let device = |path: &Path| fs::metadata(path).map(|it| it.dev()).context("stat", path);
        if data.is_symlink() || device(&data)? != device(&volumes.root)? {
            let cause = format!(
                "volume {name} cannot be replaced atomically, because {} is on another file \
                 system or a symbolic link: extract the archive there with tar",
                data.display()
            );
            return Err(ImportError::Conflict(Problem::new(cause).about(name)));
        }
        if !may_replace && !is_empty(&data)? {
            let cause = format!(
                "volume {name} is not empty: add --replace to delete its content, or import under \
                 another name"
            );
            return Err(ImportError::Conflict(Problem::new(cause).about(name)));
        }
        Ok(())
    }
}

/// Why an import may not replace `data`, which is the name as the message shows it.
pub(super) fn explain_in_use(data: &str, task: TaskId) -> Problem {
    Problem::new(format!("{data} is in use by task {task}"))
        .mention("stop its container, or a swarm service with", "skep service scale SERVICE=0")
}

/// Extracts an archive, which may be compressed, into an empty directory.
pub(super) fn extract(source: &mut dyn Read, root: File) -> Result<Extracted, ArchiveError> {
    let source = io::BufReader::with_capacity(64 << 10, source);
    skep_archive::restore(&mut skep_archive::decompress(source).map_err(ArchiveError::Read)?, root)
}
