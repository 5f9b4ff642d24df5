//! Records the disk of each bind source, so that a task does not start on the empty mount point of
//! a missing disk. This also protects disks that `/etc/fstab` does not list.
//!
//! The records are in `node/data-disks` in the data root, which older releases ignore. They cover
//! all bind sources that may hold data, with or without a claim. They also cover named volumes, and the
//! device of a volume with `o=bind`.
//!
//! A record has the mount point and the ID of the file system. Nothing is written to the disk
//! itself, so read-only disks and exFAT work too. A file system in memory gets no record, because it
//! is meant to be empty after a reboot.
//!
//! | The path is now                              | With files       | Empty or missing |
//! |----------------------------------------------|------------------|------------------|
//! | on the recorded disk                         | passes           | passes           |
//! | below a recorded mount point that is unused  | waits            | waits            |
//! | on a disk that is mounted over the old one   | waits            | waits            |
//! | on another disk                              | becomes recorded | waits            |
//!
//! Files below an unused mount point were hidden while the disk was mounted, so they are older than
//! those on the disk. A disk that is mounted over the data may be older too: a running task keeps
//! writing to the covered files. `skep volume accept-disk` ends a wait.
//!
//! A bind also shows the disks that are mounted below its source. Its record lists those that were
//! mounted when a task started. A stick that the user mounts there while the tasks run therefore does
//! not become part of the data. Each listed disk has a record of its own. A task waits for an unlisted
//! disk that hides files, because earlier tasks have seen those files.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use skep_archive::mounts::resolve;
use skep_base::encoding::wire::Kind;
use skep_model::data_name::DataName;
use skep_model::engine::volume::{KIND_DIRECTORY, KIND_FILE};
use skep_model::host_path::may_hold_data;
use skep_model::problem::Problem;
use skep_model::protocol::delivery::clean_path;
use skep_model::volume_copy::Mismatch;
use skep_model::volume_options::MountOptions;
use skep_os::disk::state_file;
use skep_os::file_system::{self, FileSystem};

use super::{Volumes, has_options, options};
use crate::data::error::{DataError, IoContext};
use crate::data::files::{failed, require_mounted};
use crate::data::tasks::{Mounts, Tasks};
use crate::data::{fs_timeout, status};
use crate::fs::detached_mount;

const FILE: &str = "node/data-disks";
const VERSION: u16 = 1;

/// The most records that a node keeps. At the limit, it drops those of data without a claim.
const RECORDS_MAX: usize = 4_096;

type Records = BTreeMap<DataName, Record>;

/// Where a volume or bind source was when it was last checked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    disk: Disk,
    is_directory: bool,
    /// The mount points below the path on which its services depend.
    inner_disks: BTreeSet<DataName>,
    /// The bytes of [`Found::path`].
    real_path: Vec<u8>,
    /// The ID of the disk that the user has given up for one that is mounted over it. Its files are
    /// older, and it reappears after an unmount or a reboot.
    abandoned_id: Option<String>,
}

/// Why the disks of some data are checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Occasion {
    /// The task will see the disks that are mounted below the path now.
    TaskStart,
    /// The task follows the host's mounts below the path, so these may come and go.
    FollowingTaskStart,
    Other,
}

/// A mounted file system.
///
/// The default value stands for the data root's mount in the record of a volume. That disk has the
/// records too, so it cannot be missing, and the user may move it as a whole.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Disk {
    /// The bytes of the path, which need not be UTF-8.
    mount_point: Vec<u8>,
    /// The result of [`file_system::persistent_id`].
    id: Option<String>,
}

/// What is at a path now.
#[derive(Debug)]
struct Found {
    /// The path without symbolic links.
    path: PathBuf,
    disk: Disk,
    /// The disk hides another one with the same mount point.
    is_stacked: bool,
    has_files: bool,
    is_directory: bool,
    /// The path is a directory or a regular file, and its file system outlasts a reboot.
    is_persistent: bool,
    /// The disks that are mounted below the path.
    inner_disks: Vec<PathBuf>,
}

impl Disk {
    fn mount_point(&self) -> &Path {
        Path::new(std::ffi::OsStr::from_bytes(&self.mount_point))
    }

    /// `None` if either ID is unknown.
    fn has_same_id(&self, other: &Self) -> Option<bool> {
        self.id.as_ref().zip(other.id.as_ref()).map(|(own, other)| own == other)
    }

    /// Whether a task must wait, because `found` has taken the place of the data on this disk.
    fn is_replaced_by(&self, found: &Found) -> bool {
        let is_same_mount_point = self.mount_point == found.disk.mount_point;
        let is_same_id = self.has_same_id(&found.disk);
        if is_same_mount_point && is_same_id != Some(false) {
            return false;
        }
        let is_unmounted = !is_same_mount_point
            && is_same_id != Some(true)
            && found.path.starts_with(self.mount_point())
            && self.mount_point().starts_with(found.disk.mount_point());
        is_unmounted || !found.has_files
    }
}

impl Record {
    fn real_path(&self) -> &Path {
        Path::new(std::ffi::OsStr::from_bytes(&self.real_path))
    }

    /// Why a task must not use `found`.
    fn mismatch(&self, found: &Found) -> Option<Mismatch> {
        let (old, new) = (&self.disk, &found.disk);
        let is_covered = if old.mount_point == new.mount_point {
            found.is_stacked && old.has_same_id(new) == Some(false)
        } else {
            new.mount_point().starts_with(old.mount_point()) && old.has_same_id(new) != Some(true)
        };
        if is_covered && self.real_path() == found.path {
            return Some(Mismatch::Covered);
        }
        let is_abandoned = self.abandoned_id.is_some() && self.abandoned_id == new.id;
        (is_abandoned || old.is_replaced_by(found)).then_some(Mismatch::OtherDisk)
    }
}

impl Found {
    /// May block if the file system does not respond.
    fn at(path: &Path) -> Result<Self, DataError> {
        // This comes first, because it triggers an automount.
        let status = status::inspect(path, false)?;
        let file_system = FileSystem::of(path).context("find the mount of", path)?;
        // If the disk was unmounted in between, the mount table has the one below its mount point.
        require_mounted(path)?;
        let is_directory = status.kind == KIND_DIRECTORY;
        let resolved = resolve(path);
        Ok(Self {
            inner_disks: file_system::disks_below(&resolved).context("list the mounts in", path)?,
            is_stacked: file_system::is_stacked(&file_system.mount_point)
                .context("list the mounts of", path)?,
            path: resolved,
            has_files: status.has_content,
            is_directory,
            is_persistent: (is_directory || status.kind == KIND_FILE)
                && !file_system.is_in_memory
                && file_system.mount_point.is_absolute(),
            disk: Disk {
                id: file_system::persistent_id(&file_system.mount_point),
                mount_point: file_system.mount_point.into_os_string().into_vec(),
            },
        })
    }
}

impl Volumes {
    /// Fails if a disk of a volume or bind source is missing, or an empty one has replaced it.
    /// Otherwise records the disks. Writes nothing if the records are current.
    pub(crate) fn check_recorded_disk(&self, name: &DataName) -> Result<(), DataError> {
        self.check_disks(name, Occasion::Other)
    }

    /// As [`Self::check_recorded_disk`], and adds the disks that are now mounted below the path.
    pub(in crate::data) fn check_disks_for_task(&self, name: &DataName) -> Result<(), DataError> {
        self.check_disks(name, Occasion::TaskStart)
    }

    /// Checks only the disk that has the path itself.
    pub(in crate::data) fn check_outer_disk(&self, name: &DataName) -> Result<(), DataError> {
        self.check_own_disk(name, Occasion::FollowingTaskStart).map(drop)
    }

    fn check_disks(&self, name: &DataName, occasion: Occasion) -> Result<(), DataError> {
        let record = self.check_own_disk(name, occasion)?;
        for mount_point in record.iter().flat_map(|record| &record.inner_disks) {
            self.check_own_disk(mount_point, occasion)?;
        }
        Ok(())
    }

    /// Checks and records the disk that has the path itself. Returns its record, if it has one.
    fn check_own_disk(
        &self,
        name: &DataName,
        occasion: Occasion,
    ) -> Result<Option<Record>, DataError> {
        let Some(name) = self.record_name(name) else { return Ok(None) };
        let recorded = self.read_disks()?.remove(&name);
        let found = match self.find_disk(&name) {
            Ok(found) => found,
            // An NFS server may refuse root a directory that the task's user can read.
            Err(DataError::File(_)) => return Ok(recorded),
            Err(error) => return Err(error),
        };
        if let Some(mismatch) = recorded.as_ref().and_then(|it| it.mismatch(&found)) {
            return Err(DataError::WrongData { name, mismatch });
        }
        if occasion != Occasion::FollowingTaskStart
            && let Some(record) = &recorded
            && let Some(name) = self.covering_disks(record, &found)?.pop()
        {
            return Err(DataError::WrongData { name, mismatch: Mismatch::Covered });
        }
        let mut inner_disks =
            recorded.as_ref().map(|it| it.inner_disks.clone()).unwrap_or_default();
        if recorded.is_none() || occasion == Occasion::TaskStart {
            inner_disks.extend(self.inner_disks(&found));
        }
        let Found { path, mut disk, is_directory, is_persistent: true, .. } = found else {
            return Ok(recorded);
        };
        // Early in a boot, udev may not have published the ID yet.
        if let Some(old) = recorded.as_ref().filter(|it| it.disk.mount_point == disk.mount_point) {
            disk.id = disk.id.or_else(|| old.disk.id.clone());
        }
        let real_path = path.into_os_string().into_vec();
        let abandoned_id = recorded.as_ref().and_then(|it| it.abandoned_id.clone());
        let record = Record { disk, is_directory, inner_disks, real_path, abandoned_id };
        if recorded.as_ref() != Some(&record) {
            // A full or read-only data root must not keep a task from starting.
            log_err_chain!(
                warn,
                self.store_disk(&name, record.clone()),
                "cannot record the disk of {name}"
            );
        }
        Ok(Some(record))
    }

    /// The mount points below the data. skep itself mounts and unmounts the volumes with driver
    /// options, so those do not count for a bind that contains the data root.
    fn inner_disks<'a>(&'a self, found: &'a Found) -> impl Iterator<Item = DataName> + 'a {
        let data_root = &self.mounter.data_root;
        let is_volume = found.path.starts_with(&self.root) && found.path != self.root;
        let disks =
            found.inner_disks.iter().filter(move |it| is_volume || !it.starts_with(data_root));
        disks.map(|it| DataName::from_path(it))
    }

    /// The mount points below the data that `record` does not list, and that hide files.
    fn covering_disks(&self, record: &Record, found: &Found) -> Result<Vec<DataName>, DataError> {
        let mut covering = Vec::new();
        for name in self.inner_disks(found).filter(|it| !record.inner_disks.contains(it)) {
            let (path, description) = (self.location(&name), format!("the file system of {name}"));
            if fs_timeout::run(&path.clone(), &name, &description, move || Ok(hides_files(&path)))?
            {
                covering.push(name);
            }
        }
        Ok(covering)
    }

    /// Whether a task would wait for the recorded disk of this data. Records nothing.
    pub(in crate::data) fn is_on_other_disk(&self, name: &DataName) -> bool {
        let record = self.read_disks().ok().and_then(|mut records| records.remove(name));
        record.is_some_and(|record| {
            self.find_disk(name).is_ok_and(|found| record.mismatch(&found).is_some())
        })
    }

    /// Records the disks of the data that has no record yet. The start of a task reports any error
    /// that occurs here.
    pub(crate) fn record_disks(&self, names: &[DataName]) {
        let records = self.read_disks().unwrap_or_default();
        for name in names.iter().filter(|name| !records.contains_key(*name)) {
            log_err_chain!(debug, self.check_recorded_disk(name));
        }
    }

    /// Lets tasks use what is now in the place of `name`, and of the other data of its former disk.
    /// Creates the bind sources that were directories and are missing. Returns the accepted names.
    ///
    /// # Errors
    /// If no task would wait for the disk of `name`, if a container still writes to the former files,
    /// or if a file operation fails.
    pub fn accept_disk(
        &self,
        name: &DataName,
        tasks: &dyn Tasks,
    ) -> Result<Vec<DataName>, DataError> {
        let records = self.read_disks()?;
        let own = self.record_name(name).unwrap_or_else(|| name.clone());
        // The user may name the mount point of the disk, which need not have a record of its own.
        let is_named = |other: &DataName| {
            *other == own
                || (!records.contains_key(&own)
                    && own.contains(other)
                    && self.is_on_other_disk(other))
        };
        let named = records.iter().filter(|(other, _)| is_named(other));
        let former_disks = Vec::from_iter(named.map(|(_, record)| &record.disk));
        let mut changed = Vec::new();
        for (other, record) in records.iter().filter(|(_, it)| former_disks.contains(&&it.disk)) {
            let found = self.find_disk(other)?;
            if let Some(mismatch) = record.mismatch(&found) {
                check_no_writer(other, mismatch, tasks)?;
                changed.push((other, record, found));
            }
        }
        let covered = self.find_covered_data(&records, &own)?;
        for (data, mount_point) in &covered {
            let hidden = if data.is_bind() { mount_point } else { data };
            check_no_writer(hidden, Mismatch::Covered, tasks)?;
        }
        let mut accepted = Vec::new();
        for (other, record, found) in changed {
            if other.is_bind() && record.is_directory {
                let mut builder = std::fs::DirBuilder::new();
                let created = builder.recursive(true).mode(0o755).create(&found.path);
                created.context("create the bind source", &found.path)?;
            }
            self.choose_disk(other, record.clone())?;
            accepted.push(other.clone());
        }
        for (data, mount_point) in covered {
            self.edit_disks(|records| {
                if let Some(record) = records.get_mut(data) {
                    record.inner_disks.insert(mount_point.clone());
                }
            })?;
            if !accepted.contains(&mount_point) {
                accepted.push(mount_point);
            }
        }
        if accepted.is_empty() {
            let cause = format!("the disk of {} has not changed on this node", name.describe());
            return Err(DataError::Volume(
                Problem::new(cause)
                    .about(name)
                    .mention("", "skep check --cluster")
                    .advise(" names the data that services wait for, and its node"),
            ));
        }
        Ok(accepted)
    }

    /// Pairs each disk at or below `path` with the recorded data in which it hides files.
    fn find_covered_data<'a>(
        &self,
        records: &'a Records,
        path: &DataName,
    ) -> Result<Vec<(&'a DataName, DataName)>, DataError> {
        let mut covered = Vec::new();
        for (data, record) in records {
            let real_path = DataName::from_path(record.real_path());
            if !real_path.overlaps(path) && data != path {
                continue;
            }
            let disks = self.covering_disks(record, &self.find_disk(data)?)?.into_iter();
            let named = disks.filter(|disk| data == path || path.contains(disk));
            covered.extend(named.map(|disk| (data, disk)));
        }
        Ok(covered)
    }

    /// Records that skep has put new files at the path, and thereby in the place of any disk below it.
    pub(in crate::data) fn record_replacement(&self, name: &DataName) -> Result<(), DataError> {
        let mut records = self.read_disks()?;
        let Some(record) = records.remove(name) else { return Ok(()) };
        for (mount_point, inner) in
            records.into_iter().filter(|(it, _)| record.inner_disks.contains(it))
        {
            self.choose_disk(&mount_point, inner)?;
        }
        self.choose_disk(name, record)
    }

    /// Replaces `record` with one for the disk that has the path now.
    fn choose_disk(&self, name: &DataName, record: Record) -> Result<(), DataError> {
        match self.find_disk(name)? {
            Found { path, disk, is_stacked, is_directory, is_persistent: true, .. } => {
                let real_path = path.into_os_string().into_vec();
                let abandoned_id = match record.disk.has_same_id(&disk) {
                    Some(true) => record.abandoned_id,
                    Some(false) if is_stacked => record.disk.id,
                    _ => None,
                };
                let inner_disks = record.inner_disks;
                self.store_disk(
                    name,
                    Record { disk, is_directory, inner_disks, real_path, abandoned_id },
                )
            }
            _ => self.forget_disk(name),
        }
    }

    /// Fails if the user has mounted a disk inside a volume, because a removal would stop halfway.
    pub(super) fn check_has_no_disk(&self, name: &DataName) -> Result<(), DataError> {
        let directory = self.volume_dir(name);
        if has_options(&directory) {
            return Ok(());
        }
        let disks = file_system::disks_below(&resolve(&directory));
        let Some(mount_point) = disks.context("list the mounts in", &directory)?.pop() else {
            return Ok(());
        };
        let cause =
            format!("a disk is mounted at {mount_point:?}, so volume {name} was not removed");
        Err(DataError::VolumeInUse(Problem::new(cause).about(name).advise("unmount it first")))
    }

    /// Drops the record of data that skep itself has removed.
    pub(in crate::data) fn forget_disk(&self, name: &DataName) -> Result<(), DataError> {
        self.edit_disks(|records| drop(records.remove(name)))
    }

    /// The name under which the disk of this data is recorded, if it can have a record. A volume with
    /// `o=bind` uses the path of its device.
    fn record_name(&self, name: &DataName) -> Option<DataName> {
        let path = if name.is_bind() {
            name.clone()
        } else if has_options(&self.volume_dir(name)) {
            let options = options::read(&self.volume_dir(name)).ok()?;
            let options = MountOptions::parse(&options).ok()?.filter(MountOptions::is_bind)?;
            DataName::new(clean_path(options.device))
        } else {
            return Some(name.clone());
        };
        may_hold_data(path.as_str()).then_some(path)
    }

    fn find_disk(&self, name: &DataName) -> Result<Found, DataError> {
        let path = self.location(name);
        let description = format!("the file system of {name}");
        let mut found =
            fs_timeout::run(&path.clone(), name, &description, move || Found::at(&path))?;
        if !name.is_bind()
            && FileSystem::of(&self.mounter.data_root)
                .is_ok_and(|root| root.mount_point == found.disk.mount_point())
        {
            found.disk = Disk::default();
        }
        Ok(found)
    }

    fn store_disk(&self, name: &DataName, record: Record) -> Result<(), DataError> {
        self.edit_disks(|records| {
            if records.len() >= RECORDS_MAX {
                log::warn!("{RECORDS_MAX} disks are recorded: forgetting those of unclaimed data");
                records.retain(|other, _| self.claim(other).is_some());
            }
            records.insert(name.clone(), record);
        })
    }

    fn read_disks(&self) -> Result<Records, DataError> {
        let path = self.mounter.data_root.join(FILE);
        match state_file::read(&path, Kind::DATA_DISKS, VERSION) {
            Err(err) if err.is_damage() => {
                log_chain!(error, err, "the disks of the data are recorded again");
                Ok(Records::new())
            }
            result => Ok(result.map_err(|err| failed(&path, err))?.unwrap_or_default()),
        }
    }

    /// Reads the records, and writes them if `edit` changes them.
    fn edit_disks(&self, edit: impl FnOnce(&mut Records)) -> Result<(), DataError> {
        let _guard = self.disks_lock.lock();
        let stored = self.read_disks()?;
        let mut records = stored.clone();
        edit(&mut records);
        if records == stored {
            return Ok(());
        }
        let path = self.mounter.data_root.join(FILE);
        state_file::write(&path, Kind::DATA_DISKS, VERSION, &records)
            .map_err(|err| failed(&path, err))
    }
}

/// Whether the directory that the disk at `mount_point` covers has files. A directory that cannot be
/// read counts as having some, so that the user decides.
fn hides_files(mount_point: &Path) -> bool {
    let (Some(parent), Some(name)) = (mount_point.parent(), mount_point.file_name()) else {
        return false;
    };
    let has_files = detached_mount(parent).and_then(|mount| {
        has_any_file(Path::new(&format!("/proc/self/fd/{}", mount.as_raw_fd())).join(name))
    });
    has_files.unwrap_or(true)
}

/// Whether the tree has anything but directories and placeholders.
fn has_any_file(root: PathBuf) -> std::io::Result<bool> {
    let mut directories = vec![root];
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory)? {
            let entry = entry?;
            if status::is_placeholder(&entry) {
                continue;
            }
            if !entry.file_type()?.is_dir() {
                return Ok(true);
            }
            directories.push(entry.path());
        }
    }
    Ok(false)
}

/// Fails if a running container has the former files of this data. Its later writes would be lost.
fn check_no_writer(
    name: &DataName,
    mismatch: Mismatch,
    tasks: &dyn Tasks,
) -> Result<(), DataError> {
    let writer = if mismatch == Mismatch::Covered && name.is_bind() {
        // A mount of a parent directory does not receive the new disk either.
        tasks.mounting(std::slice::from_ref(name), Mounts::WithParents)?.pop()
    } else {
        tasks.running_with(name)?
    };
    let Some(task) = writer else { return Ok(()) };
    let cause = format!(
        "task {task} may still write to the former files of {}, so nothing was changed",
        name.describe()
    );
    Err(DataError::Volume(
        Problem::new(cause)
            .about(name)
            .mention("first stop its service with", "skep compose stop")
            .mention(" or", "skep service scale SERVICE=0"),
    ))
}

#[cfg(test)]
mod tests {
    use skep_base::encoding::wire;
    use skep_base::hex;

    use super::*;

    /// An empty `id` is an unknown one.
    fn disk(mount_point: &str, id: &str) -> Disk {
        Disk { mount_point: mount_point.into(), id: (!id.is_empty()).then(|| id.to_owned()) }
    }

    #[test]
    fn a_task_waits_for_an_unmounted_disk_and_refuses_an_empty_substitute() {
        let (ssd, card) = (disk("/ssd", "a"), disk("/", "root"));
        for (case, recorded, current, path, waits_if_empty, waits_with_files) in [
            ("the same disk", &ssd, ssd.clone(), "/ssd/db", false, false),
            ("its ID is not known yet", &ssd, disk("/ssd", ""), "/ssd/db", false, false),
            ("not mounted", &ssd, card.clone(), "/ssd", true, true),
            ("not mounted, without IDs", &disk("/ssd", ""), disk("/", ""), "/ssd/db", true, true),
            ("swapped", &ssd, disk("/ssd", "b"), "/ssd/db", true, false),
            ("the abandoned disk", &ssd, disk("/ssd", "old"), "/ssd/db", true, true),
            ("stacked", &ssd, disk("/ssd", "b"), "/ssd/db", true, true),
            ("a moved data root", &Disk::default(), Disk::default(), "/new/db", false, false),
            ("a disk over a volume", &Disk::default(), disk("/ssd/db", "a"), "/ssd/db", true, true),
            ("a link leads elsewhere now", &ssd, card.clone(), "/home/db", true, false),
            ("a new disk hides the data", &card, ssd.clone(), "/ssd/db", true, true),
            ("a new link leads to a new disk", &card, ssd.clone(), "/ssd/moved", true, false),
            ("mounted as a whole", &disk("/ssd/db", "a"), ssd.clone(), "/ssd/db", true, false),
        ] {
            let (inner_disks, real_path) = (BTreeSet::new(), "/ssd/db".into());
            let abandoned_id = Some("old".to_owned());
            let record = Record {
                disk: recorded.clone(),
                is_directory: true,
                inner_disks,
                real_path,
                abandoned_id,
            };
            let waits = [false, true].map(|has_files| {
                record
                    .mismatch(&Found {
                        path: path.into(),
                        disk: current.clone(),
                        is_stacked: case == "stacked",
                        has_files,
                        is_directory: true,
                        is_persistent: true,
                        inner_disks: Vec::new(),
                    })
                    .is_some()
            });
            assert_eq!(waits, [waits_if_empty, waits_with_files], "{case}");
        }
    }

    #[test]
    fn the_file_format_is_stable() {
        let inner_disks = BTreeSet::from(["/ssd/db/archive".into()]);
        let (disk, real_path) = (disk("/ssd", "1234-ABCD"), "/ssd/db".into());
        let abandoned_id = Some("a".to_owned());
        let record = Record { disk, is_directory: true, inner_disks, real_path, abandoned_id };
        let records = Records::from([("/ssd/db".into(), record)]);
        let bytes = wire::encode(Kind::DATA_DISKS, VERSION, &records, 99).unwrap();
        let text = hex::encode(&bytes);
        expect_test::expect_file!["../../../../tests/data/wire/data-disks-level-14.hex"]
            .assert_eq(&format!("{text}\n"));
    }
}
