//! Volumes of the local driver: `volumes/NAME/_data` below the data root. A volume with driver
//! options is a mount instead; see `options` and `mounter`.
//!
//! A volume is created by an atomic rename. One lock serializes creation and removal. `fill`
//! populates a volume from an image, and `claims` checks that it is the copy that a service has
//! claimed. `data::bind` extends that check to bind sources, and `disks` detects a missing disk.
//!
//! Removal renames the volume to `.-NUMBER` before deleting its content. At startup the daemon
//! deletes such leftovers, and partially created `.NAME` directories.

mod adopt;
pub(super) mod claims;
mod disks;
mod driver;
pub(super) mod fill;
mod index;
mod mounter;
mod options;
mod origin;

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, MutexGuard};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use skep_archive::open_child_on_same_mount;
use skep_base::encoding::wire::Kind;
use skep_base::hex;
use skep_base::id::TaskId;
use skep_base::io_error::ignore_not_found;
use skep_base::sync::Mutex;
use skep_base::time::Wall;
use skep_model::data_name::DataName;
use skep_model::label;
use skep_model::local_volume::Volume;
use skep_model::problem::Problem;
use skep_model::service::Labels;
use skep_model::volume_options::MountOptions;
use skep_os::disk::state_file::{self, StateFileError};
use skep_os::disk::{Disk as _, HostDisk};
use skep_os::failpoint::{Point, hit};

pub(crate) use self::index::Index;
pub(super) use self::mounter::Mounter;
pub(crate) use self::options::has_options;
use super::bind::baselines::Baselines;
use super::bind::replaced_edits::ReplacedEdits;
use super::error::{DataError, IoContext};
use super::files::{failed, remove_tree, require_mounted, to_wall};
use super::standby::indexes::SentIndexes;
use super::tasks::Tasks;
use super::transfer::{TRANSFERS_DIR, Transfers};
use crate::fs::size::total_bytes;
use crate::fs::{create_dir, normalize_target};

/// The file system's limit on the length of a directory name.
const NAME_BYTES_MAX: usize = 255;

pub(super) const DATA_DIR: &str = "_data";
const METADATA_FILE: &str = "about";

/// The version of [`VolumeMetadata`].
const METADATA_VERSION: u16 = 1;

/// Version of a task's list of volumes.
const LIST_VERSION: u16 = 1;

/// Name prefix of volumes being removed and of temporary copies. Cannot collide with a complete or
/// partially created volume.
const TRASH_PREFIX: &str = ".-";

/// The volumes of one data root.
#[derive(Debug)]
pub struct Volumes {
    pub(super) root: PathBuf,
    /// Serializes the creation, replacement and removal of volumes.
    pub(super) lock: Mutex<()>,
    pub(super) bind_stamps_lock: Mutex<()>,
    disks_lock: Mutex<()>,
    /// Counter for the names of temporary directories.
    trash_counter: AtomicU64,
    pub(super) index: Index,
    claims: claims::NodeClaims,
    /// The claims decide how long these are kept.
    pub(super) sent_indexes: SentIndexes,
    pub(super) baselines: Baselines,
    pub(super) replaced_edits: ReplacedEdits,
    pub(super) mounter: Mounter,
    pub(super) transfers: Arc<Transfers>,
}

/// A volume's metadata.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct VolumeMetadata {
    pub(super) labels: Labels,
    pub(super) created_us: u64,
}

impl VolumeMetadata {
    /// Falls back to defaults if the file is missing or corrupt, because lost labels must not make
    /// the data inaccessible.
    fn read(volume_dir: &Path) -> Self {
        let path = volume_dir.join(METADATA_FILE);
        match state_file::read(&path, Kind::VOLUME, METADATA_VERSION) {
            Ok(metadata) => metadata.unwrap_or_default(),
            // A power cut empties a file that was not synced, and such a file had no labels.
            Err(_) if std::fs::metadata(&path).is_ok_and(|file| file.len() == 0) => Self::default(),
            Err(err) => {
                log_chain!(error, err, "the volume's labels are lost");
                Self::default()
            }
        }
    }

    /// Adds the labels of an image volume to an existing volume, such as an imported one. Without
    /// them, the node would not report the path, and the leader would not claim the volume.
    fn mark_image_volume(volume_dir: &Path, labels: &Labels) -> Result<(), DataError> {
        let Some(path) = label::IMAGE_PATH.get(labels) else { return Ok(()) };
        let mut metadata = Self::read(volume_dir);
        if label::IMAGE_PATH.get(&metadata.labels) == Some(path) {
            return Ok(());
        }
        metadata.labels.extend(labels.clone());
        metadata.write(volume_dir)
    }

    /// Syncs only if there are labels. A timestamp alone is not worth two syncs.
    pub(super) fn write(&self, volume_dir: &Path) -> Result<(), DataError> {
        let path = volume_dir.join(METADATA_FILE);
        let write: fn(&Path, Kind, u16, &Self) -> Result<(), StateFileError> =
            if self.labels.is_empty() { state_file::write_unsynced } else { state_file::write };
        write(&path, Kind::VOLUME, METADATA_VERSION, self).map_err(|err| failed(&path, err))
    }
}

/// Persists a task's volume list before it uses them. Synced, because an exited task still holds
/// its volumes after a power cut.
pub(crate) fn write_list(path: &Path, names: &[DataName]) -> Result<(), DataError> {
    if names.is_empty() {
        return ignore_not_found(std::fs::remove_file(path)).context("remove", path);
    }
    state_file::write(path, Kind::TASK_VOLUMES, LIST_VERSION, names)
        .map_err(|err| failed(path, err))
}

/// Names of the volumes that a task uses.
pub(crate) fn read_list(path: &Path) -> Result<Vec<DataName>, DataError> {
    let names = state_file::read(path, Kind::TASK_VOLUMES, LIST_VERSION).map_err(|err| {
        let problem =
            Problem::from_error(&err).prefixed("cannot determine which volumes are in use: ");
        DataError::Volume(problem.suffixed("; remove that task to fix this"))
    })?;
    Ok(names.unwrap_or_default())
}

impl Volumes {
    pub(super) fn open(root: PathBuf, mounter: Mounter) -> Result<Self, DataError> {
        create_dir(&root, 0o711)?;
        let volumes = Self {
            transfers: Arc::new(Transfers::open(root.join(TRANSFERS_DIR))),
            root,
            lock: Mutex::new(()),
            bind_stamps_lock: Mutex::new(()),
            disks_lock: Mutex::new(()),
            trash_counter: AtomicU64::new(0),
            index: Index::new(),
            claims: claims::NodeClaims::default(),
            sent_indexes: SentIndexes::default(),
            baselines: Baselines::new(&mounter.data_root),
            replaced_edits: ReplacedEdits::default(),
            mounter,
        };
        volumes.clear_leftovers()?;
        volumes.transfers.recover(&|name| volumes.get(name).is_some());
        volumes.reindex_all()?;
        Ok(volumes)
    }

    /// The named volumes, for the node's description.
    #[must_use]
    pub const fn index(&self) -> &Index {
        &self.index
    }

    /// The baselines of configuration binds.
    #[must_use]
    pub const fn baselines(&self) -> &Baselines {
        &self.baselines
    }

    /// The states of the moves, which fence their volumes.
    #[must_use]
    pub fn transfers(&self) -> &Transfers {
        &self.transfers
    }

    /// The directory with a volume's data and metadata.
    pub(super) fn volume_dir(&self, name: &DataName) -> PathBuf {
        self.root.join(name.as_str())
    }

    pub(super) fn data_dir(&self, name: &DataName) -> PathBuf {
        self.volume_dir(name).join(DATA_DIR)
    }

    /// Where tasks find a volume or bind source on this node.
    pub(crate) fn location(&self, name: &DataName) -> PathBuf {
        name.bind_path().map_or_else(|| self.data_dir(name), Path::to_owned)
    }

    /// Opens a volume's data, unless it is behind a mount point or a symbolic link.
    pub(super) fn open_plain_data(&self, name: &DataName) -> io::Result<File> {
        File::open(&self.root)
            .and_then(|root| open_child_on_same_mount(&root, name.as_str().as_bytes()))
            .and_then(|volume| open_child_on_same_mount(&volume, DATA_DIR.as_bytes()))
            .and_then(|data| {
                let is_dir = data.metadata()?.is_dir();
                if is_dir { Ok(data) } else { Err(io::ErrorKind::NotADirectory.into()) }
            })
    }

    /// Deletes directories left by an interrupted creation or removal. Uses a background thread,
    /// because they may be large.
    fn clear_leftovers(&self) -> Result<(), DataError> {
        let mut leftovers = Vec::new();
        for entry in std::fs::read_dir(&self.root).context("list the volumes in", &self.root)? {
            let path = entry.context("list the volumes in", &self.root)?.path();
            let name = path.file_name().map(|name| name.to_string_lossy().into_owned());
            let Some(name) = name.filter(|name| name.starts_with('.')) else { continue };
            let number = name.strip_prefix(TRASH_PREFIX).and_then(|text| text.parse::<u64>().ok());
            if let Some(number) = number {
                self.trash_counter.fetch_max(number.saturating_add(1), Ordering::Relaxed);
            }
            leftovers.push((path, number.is_some()));
        }
        if leftovers.is_empty() {
            return Ok(());
        }
        let mut trash = Vec::new();
        for (path, is_trash) in leftovers {
            // Rename first, because a new volume may need the name.
            trash.push(if is_trash { path } else { self.move_to_trash(&path)? });
        }
        let clear = move || {
            for path in trash {
                match remove_tree(&path) {
                    Ok(()) => log::info!("removed the leftovers of a volume in {path:?}"),
                    Err(err) => {
                        log_chain!(error, err, "cannot remove the leftovers of a volume")
                    }
                }
            }
        };
        let thread = std::thread::Builder::new().name("volumes".to_owned()).spawn(clear);
        thread.map(drop).context("start a thread to clear", &self.root)
    }

    /// Renames a directory to a unique temporary name before its removal.
    pub(super) fn move_to_trash(&self, path: &Path) -> Result<PathBuf, DataError> {
        let trash = self.trash_path();
        std::fs::rename(path, &trash).context("remove the volume", path)?;
        Ok(trash)
    }

    /// An unused temporary path, which is deleted at the next startup if it still exists.
    pub(super) fn trash_path(&self) -> PathBuf {
        let number = self.trash_counter.fetch_add(1, Ordering::Relaxed);
        self.root.join(format!("{TRASH_PREFIX}{number}"))
    }

    /// The name of the anonymous volume of `task` at `target`: 64 hex digits, of which the first
    /// half is the task id. This ties the volume to the task and lets a retry find it. The target
    /// is normalized first.
    #[must_use]
    pub fn anonymous_name(task: TaskId, target: &str) -> DataName {
        let target = normalize_target(target);
        let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, target.as_bytes());
        let suffix = hex::encode(&digest.as_ref()[..16]);
        DataName::new(format!("{:032x}{suffix}", task.0.0))
    }

    /// All volumes in the order of their names.
    ///
    /// # Errors
    /// If the directory cannot be read.
    pub fn list(&self) -> Result<Vec<Volume>, DataError> {
        let mut all = Vec::new();
        for entry in std::fs::read_dir(&self.root).context("list the volumes in", &self.root)? {
            let entry = entry.context("list the volumes in", &self.root)?;
            if let Some(name) = entry.file_name().to_str().map(DataName::new)
                && check_name(&name).is_ok()
                && !self.is_adopted(&name)
            {
                all.extend(self.get(&name));
            }
        }
        all.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(all)
    }

    /// One volume.
    #[must_use]
    pub fn get(&self, name: &DataName) -> Option<Volume> {
        check_name(name).ok()?;
        let volume_dir = self.volume_dir(name);
        let mountpoint = volume_dir.join(DATA_DIR);
        // Without options, a link is the user's own, or that of a volume whose options file is lost.
        let is_elsewhere = has_options(&volume_dir) || mountpoint.is_symlink();
        let directory = if is_elsewhere { &volume_dir } else { &mountpoint };
        let meta = std::fs::symlink_metadata(directory).ok().filter(|meta| meta.is_dir())?;
        let options = options::read(&volume_dir).unwrap_or_else(|err| {
            log::error!("{err}");
            Labels::new()
        });
        let metadata = VolumeMetadata::read(&volume_dir);
        let created = match metadata.created_us {
            0 => meta.modified().map_or(Wall(0), to_wall),
            us => Wall(us),
        };
        Some(Volume {
            name: name.to_string(),
            labels: metadata.labels,
            options,
            created,
            mountpoint,
        })
    }

    /// Creates a volume, or returns the existing one of that name. Mounts nothing.
    ///
    /// # Errors
    /// When the name or the options are invalid, the volume exists with other options, or the disk
    /// refuses.
    pub fn create(
        &self,
        name: &DataName,
        labels: &Labels,
        options: &Labels,
    ) -> Result<Volume, DataError> {
        self.find_or_add(name, labels, options)?;
        self.index.notify_urgent();
        let found = self.get(name);
        found.ok_or_else(|| DataError::NoSuchVolume(name.clone()))
    }

    /// The directory with the content of a volume, for a task that has the volume in its list.
    /// Creates and mounts the volume if necessary.
    pub(crate) fn ensure(
        &self,
        name: &DataName,
        labels: &Labels,
        options: &Labels,
    ) -> Result<PathBuf, DataError> {
        let options = self.find_or_add(name, labels, options)?;
        if !options.is_empty() {
            return self.mounter.mount(name, options);
        }
        let volume_dir = self.volume_dir(name);
        fill::resume(&volume_dir)?;
        Ok(volume_dir.join(DATA_DIR))
    }

    /// Unmounts those of these volumes that no task uses any more. A failure is only logged,
    /// because a hung server must not keep a task from ending.
    pub(crate) fn release(&self, names: &[DataName]) {
        for name in names {
            let result = self.mounter.unmount_if_unused(name);
            log_err_chain!(warn, result, "cannot unmount volume {name}");
        }
    }

    /// Fails if the user keeps the volume on a file system in fstab that is not mounted.
    pub(super) fn require_disk(&self, name: &DataName) -> Result<(), DataError> {
        // With options, the link leads to skep's own mount, which may hang.
        if has_options(&self.volume_dir(name)) {
            return Ok(());
        }
        require_mounted(&self.data_dir(name))
    }

    /// Returns the options that the volume has. Empty `requested` options accept any.
    fn find_or_add(
        &self,
        name: &DataName,
        labels: &Labels,
        requested: &Labels,
    ) -> Result<Labels, DataError> {
        check_name(name)?;
        MountOptions::parse(requested).map_err(|reason| {
            DataError::Volume(Problem::new(format!("create {name}: {reason}")).about(name))
        })?;
        self.require_disk(name)?;
        let _guard = self.lock.lock();
        let volume_dir = self.volume_dir(name);
        let options = if has_options(&volume_dir) {
            let mount_point = self.mounter.mount_point(name);
            if !requested.is_empty() && options::read(&volume_dir).is_err() {
                options::write(&volume_dir, requested, &mount_point)?;
            }
            options::link(&volume_dir, &mount_point)?;
            options::read(&volume_dir)?
        } else if volume_dir.join(DATA_DIR).is_dir() {
            VolumeMetadata::mark_image_volume(&volume_dir, labels)?;
            Labels::new()
        } else {
            self.add(name, labels, requested)?;
            requested.clone()
        };
        // An existing directory may have been restored from a backup while the daemon was running.
        self.reindex(name);
        if !requested.is_empty() && *requested != options {
            return Err(DataError::Volume(
                Problem::new(format!(
                    "volume {name} exists on this node with other driver options"
                ))
                .about(name)
                .mention(
                    "use another name, or remove it with",
                    format!("skep volume rm --node self {name}"),
                ),
            ));
        }
        Ok(options)
    }

    fn add(&self, name: &DataName, labels: &Labels, options: &Labels) -> Result<(), DataError> {
        let volume_dir = self.volume_dir(name);
        if let Ok(target) = std::fs::read_link(volume_dir.join(DATA_DIR)) {
            if options.is_empty() && target != self.mounter.mount_point(name) {
                return Err(DataError::Volume(
                    Problem::new(format!(
                        "volume {name} links to {}, which is missing: bring that directory back",
                        target.display()
                    ))
                    .about(name)
                    .about(target.display()),
                ));
            }
            // The options file is lost. The data is on the device, if the caller still knows it.
            if options.is_empty() {
                return Err(DataError::Volume(
                    Problem::new(format!("volume {name} has lost its driver options"))
                        .about(name)
                        .mention("run", "skep volume create")
                        .advise(" with them"),
                ));
            }
            return options::write(&volume_dir, options, &self.mounter.mount_point(name));
        }
        if options.is_empty() && volume_dir.is_dir() {
            // Only the content is gone. The directory may hold files that the user has set aside.
            self.write_stamp(&volume_dir, claims::new_stamp())?;
            return Ok(create_dir(&volume_dir.join(DATA_DIR), 0o755)?);
        }
        let staging = self.root.join(format!(".{name}"));
        if staging.exists() {
            // Left by a failed attempt. After the rename, a failure to delete it is harmless.
            let trash = self.move_to_trash(&staging)?;
            log_err_chain!(error, remove_tree(&trash));
        }
        if options.is_empty() {
            create_dir(&staging.join(DATA_DIR), 0o755)?;
        } else {
            create_dir(&staging, 0o700)?;
            options::write(&staging, options, &self.mounter.mount_point(name))?;
        }
        std::fs::set_permissions(&staging, std::os::unix::fs::PermissionsExt::from_mode(0o701))
            .context("set the mode of", &staging)?;
        let metadata =
            VolumeMetadata { labels: labels.clone(), created_us: to_wall(SystemTime::now()).0 };
        metadata.write(&staging)?;
        std::fs::rename(&staging, &volume_dir).context("create the volume", &volume_dir)?;
        if !options.is_empty() {
            // After a power cut, a task would create a plain volume in place of a lost one.
            HostDisk.sync_dir(&self.root).context("sync", &self.root)?;
        }
        Ok(())
    }

    /// Removes a volume that only exited containers use, if any. Returns the bytes freed.
    ///
    /// # Errors
    /// If the volume does not exist, is in use, or cannot be deleted.
    pub fn remove(&self, name: &DataName, tasks: &dyn Tasks) -> Result<u64, DataError> {
        check_name(name)?;
        // A new volume of this name must not find the old one's mount.
        self.mounter.unmount_if_unused(name)?;
        let guard = self.lock.lock();
        if self.get(name).is_none() {
            return Err(DataError::NoSuchVolume(name.clone()));
        }
        self.transfers.check_not_moving(name)?;
        let users = tasks.live_volume_users()?.into_iter().filter(|user| user.uses(name));
        let users: Vec<String> = users.map(|user| user.task.to_string()).collect();
        if !users.is_empty() {
            let text = format!("remove {name}: volume is in use - [{}]", users.join(", "));
            return Err(DataError::VolumeInUse(Problem::new(text).about(name)));
        }
        self.check_has_no_disk(name)?;
        self.record_removal(name);
        let trash = self.detach(name, guard)?;
        let bytes = total_bytes(&trash.join(DATA_DIR));
        // Deleting first makes room for the record on a full disk.
        let removed = remove_tree(&trash);
        self.persist_claims();
        log_err_chain!(warn, self.forget_disk(name));
        removed.map(|()| bytes)
    }

    /// Removes the anonymous volumes of a task.
    pub(crate) fn remove_anonymous(&self, task: TaskId) -> Result<(), DataError> {
        let entries = std::fs::read_dir(&self.root).context("list the volumes in", &self.root)?;
        let names =
            entries.flatten().filter_map(|entry| entry.file_name().to_str().map(DataName::new));
        for name in names.filter(|name| is_anonymous_of(task, name)).collect::<Vec<_>>() {
            let guard = self.lock.lock();
            // It may have been removed concurrently. Of an adopted volume, only the link is left.
            if self.volume_dir(&name).symlink_metadata().is_ok() {
                remove_tree(&self.detach(&name, guard)?)?;
            }
        }
        Ok(())
    }

    /// Renames a volume's directory and releases the lock, so that deleting it blocks no other volume.
    pub(super) fn detach(
        &self,
        name: &DataName,
        guard: MutexGuard<'_, ()>,
    ) -> Result<PathBuf, DataError> {
        let trash = self.move_to_trash(&self.volume_dir(name))?;
        self.index.remove(name);
        drop(guard);
        hit(Point::ContainerVolumeAside);
        Ok(trash)
    }
}

/// Whether [`Volumes::anonymous_name`] gives this name to a volume of `task`.
pub(super) fn is_anonymous_of(task: TaskId, name: &DataName) -> bool {
    let name = name.as_str();
    name.len() == 64 && name.starts_with(&format!("{:032x}", task.0.0))
}

pub(super) fn check_name(name: &DataName) -> Result<(), DataError> {
    let name = name.as_str();
    let first = name.starts_with(|c: char| c.is_ascii_alphanumeric());
    let rest = name.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'.' | b'-'));
    if !first || !rest || name.len() > NAME_BYTES_MAX - 1 {
        let text = format!(
            "create {name}: \"{name}\" includes invalid characters for a local volume name, only \"[a-zA-Z0-9][a-zA-Z0-9_.-]\" are allowed. If you intended to pass a host directory, use absolute path"
        );
        return Err(DataError::Volume(text.into()));
    }
    Ok(())
}

#[cfg(test)]
pub(super) mod tests;
