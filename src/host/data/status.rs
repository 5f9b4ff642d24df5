//! Reports what this node has at a host path or in a volume, so that a client can choose a node,
//! and which volumes are in use.

use std::collections::BTreeSet;
use std::fs::{self, Metadata};
use std::io::ErrorKind;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;
use std::time::{Duration, Instant};

use skep_base::time::Wall;
use skep_model::data_name::DataName;
use skep_model::engine::volume::KIND_BROKEN_LINK;
use skep_model::engine::volume::{
    DataSize, DataStamp, DataStatus, FreeSpace, KIND_DEVICE, KIND_DIRECTORY, KIND_FILE, KIND_SOCKET,
};
use skep_model::local_volume::{Volume, VolumeUsage};
use skep_os::mount_table;

use super::error::{DataError, IoContext};
use super::files::require_mounted;
use super::tasks::Tasks;
use super::{DataStore, fs_timeout, version};
use crate::fs::size::total_bytes;

/// How long files are measured. The result is then marked as partial.
const MEASURE_TIME_MAX: Duration = Duration::from_secs(2);

/// The entries with which a directory still counts as empty.
const PLACEHOLDERS: [&str; 2] = ["lost+found", ".gitkeep"];

/// File system types whose data is on a server.
const NETWORK_TYPES: [&str; 12] = [
    "9p",
    "ceph",
    "cifs",
    "fuse.ceph-fuse",
    "fuse.glusterfs",
    "fuse.juicefs",
    "fuse.rclone",
    "fuse.sshfs",
    "lustre",
    "nfs",
    "nfs4",
    "smb3",
];

impl DataStore {
    /// The names of the volumes that no task uses.
    ///
    /// # Errors
    /// When volumes or tasks cannot be listed.
    pub fn unused_volumes(&self, tasks: &dyn Tasks) -> Result<BTreeSet<DataName>, DataError> {
        let users = tasks.volume_users()?;
        let mut names: BTreeSet<_> =
            self.volumes.list()?.into_iter().map(|volume| DataName::new(volume.name)).collect();
        names.retain(|name| !users.iter().any(|user| user.uses(name)));
        Ok(names)
    }

    /// Measures every volume.
    pub fn volume_usage(&self, tasks: &dyn Tasks) -> Result<Vec<VolumeUsage>, DataError> {
        let users = tasks.volume_users()?;
        let measure = |volume: Volume| {
            let name = DataName::new(&volume.name);
            VolumeUsage {
                bytes: volume.options.is_empty().then(|| total_bytes(&volume.mountpoint)),
                tasks: users.iter().filter(|user| user.uses(&name)).count() as u64,
                volume,
            }
        };
        Ok(self.volumes.list()?.into_iter().map(measure).collect())
    }

    /// The status of a volume, or of a host path if `name` is one.
    ///
    /// # Errors
    /// If the file system does not respond, is not mounted yet, or cannot be read.
    pub fn status(
        &self,
        name: &DataName,
        measure: bool,
        with_version: bool,
    ) -> Result<DataStatus, DataError> {
        let standby_space = if measure { self.standbys.standby_space()? } else { 0 };
        let free_space = (measure && !name.is_bind())
            .then(|| find_free_space(&self.volumes.data_dir(name)))
            .flatten();
        let obstacle = measure.then(|| self.volumes.check_can_receive(name).err()).flatten();
        let obstacle = obstacle.map(|error| error.problem().to_string()).unwrap_or_default();
        let missing =
            DataStatus { standby_space, free_space, obstacle: obstacle.clone(), ..<_>::default() };
        let path = match (name.bind_path(), self.volumes.get(name)) {
            (Some(path), _) => path.to_owned(),
            (None, None) => return Ok(missing),
            (None, Some(volume)) if volume.options.is_empty() => volume.mountpoint,
            // Its device is mounted only while a task uses it.
            (None, Some(_)) => {
                let kind = KIND_DIRECTORY.to_owned();
                return Ok(DataStatus { exists: true, has_content: true, kind, ..missing });
            }
        };
        let description = format!("the file system of {name}");
        let is_host_path = name.is_bind();
        let is_on_other_disk = self.volumes.is_on_other_disk(name);
        let baseline = with_version.then(|| self.volumes.baselines.get(name)).flatten();
        let stamp = is_host_path.then(|| DataStamp::find(&self.volumes.index().binds(), name));
        let replaced_edits = self.volumes.replaced_edits.get(name, self.volumes.index.stamp(name));
        fs_timeout::run(&path.clone(), name, &description, move || {
            let status = DataStatus { stamp, ..inspect(&path, measure)? };
            let version = with_version.then(|| version::read(&path)).flatten();
            let free_space = measure.then(|| find_free_space(&path)).flatten();
            let real_path = Some(skep_archive::mounts::resolve(&path))
                .filter(|real| is_host_path && *real != path);
            let is_mount_point = measure
                && is_host_path
                && mount_table::mounted()
                    .is_ok_and(|all| all.contains(real_path.as_ref().unwrap_or(&path)));
            let real_path = real_path.map(|real| real.display().to_string()).unwrap_or_default();
            Ok(DataStatus {
                is_on_other_disk,
                is_mount_point,
                real_path,
                version,
                baseline,
                standby_space,
                free_space,
                obstacle,
                replaced_edits,
                ..status
            })
        })
    }
}

fn find_free_space(path: &Path) -> Option<FreeSpace> {
    let existing = path.ancestors().find(|it| it.exists())?;
    let (disk, device) = (rustix::fs::statvfs(existing).ok()?, existing.metadata().ok()?.dev());
    Some(FreeSpace { device, bytes: disk.f_bavail.saturating_mul(disk.f_frsize) })
}

pub(super) fn is_placeholder(entry: &fs::DirEntry) -> bool {
    PLACEHOLDERS.iter().any(|name| entry.file_name() == *name)
}

pub(super) fn inspect(path: &Path, measure: bool) -> Result<DataStatus, DataError> {
    require_mounted(path)?;
    let metadata = match fs::metadata(path) {
        Err(err) if matches!(err.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => None,
        result => Some(result.context("inspect", path)?),
    };
    // After the access, which triggers an automount.
    let file_system = mount_table::file_system_type(path).context("find the mount of", path)?;
    let is_network = NETWORK_TYPES.iter().any(|it| file_system == Path::new(it));
    let file_system = file_system.to_string_lossy().into_owned();
    let Some(metadata) = metadata else {
        let is_broken = path.ancestors().any(|it| it.is_symlink() && !it.exists());
        let kind = if is_broken { KIND_BROKEN_LINK.to_owned() } else { String::new() };
        return Ok(DataStatus { is_network, kind, file_system, ..<_>::default() });
    };
    let (kind, has_content) = match metadata.file_type() {
        kind if kind.is_dir() => {
            let mut entries = fs::read_dir(path).context("read", path)?.flatten();
            (KIND_DIRECTORY, entries.any(|entry| !is_placeholder(&entry)))
        }
        kind if kind.is_file() => (KIND_FILE, true),
        kind if kind.is_socket() || kind.is_fifo() => (KIND_SOCKET, false),
        _ => (KIND_DEVICE, false),
    };
    let size = measure.then(|| measure_tree(path, &metadata, MEASURE_TIME_MAX));
    Ok(DataStatus {
        exists: true,
        has_content,
        kind: kind.to_owned(),
        is_network,
        size,
        file_system,
        ..<_>::default()
    })
}

/// Stays on the file system of `root`, follows no symbolic link, and skips what it cannot read.
fn measure_tree(root: &Path, metadata: &Metadata, time: Duration) -> DataSize {
    let deadline = Instant::now() + time;
    let (mut bytes, mut newest) = (0_u64, 0);
    let mut add = |it: &Metadata| {
        bytes = bytes.saturating_add(if it.is_dir() { 0 } else { it.len() });
        newest = newest.max(it.mtime());
        it.is_dir() && it.dev() == metadata.dev()
    };
    let mut pending = Vec::from_iter(add(metadata).then(|| root.to_owned()));
    let mut is_partial = false;
    'walk: while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            is_partial = Instant::now() >= deadline;
            if is_partial {
                break 'walk;
            }
            pending.extend(entry.metadata().is_ok_and(|it| add(&it)).then(|| entry.path()));
        }
    }
    let modified_at = Wall(newest.unsigned_abs().saturating_mul(1_000_000)).to_string();
    DataSize { bytes, modified_at, is_partial }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn paths_are_classified_and_measured_within_a_time_limit() {
        let root = std::env::temp_dir().join(format!("skep-data-status-{}", std::process::id()));
        fs::create_dir_all(root.join("empty/lost+found")).unwrap();
        fs::write(root.join("empty/.gitkeep"), "").unwrap();
        fs::create_dir_all(root.join("full/below")).unwrap();
        fs::write(root.join("full/below/file"), "12345").unwrap();
        let _listener = UnixListener::bind(root.join("socket")).unwrap();
        for (path, kind, has_content, bytes) in [
            ("missing", "", false, None),
            ("full/below/file/missing", "", false, None),
            ("empty", KIND_DIRECTORY, false, Some(0)),
            ("full", KIND_DIRECTORY, true, Some(5)),
            ("full/below/file", KIND_FILE, true, Some(5)),
            ("socket", KIND_SOCKET, false, Some(0)),
            ("/dev/null", KIND_DEVICE, false, Some(0)),
        ] {
            let status = inspect(&root.join(path), true).unwrap();
            let found = (&*status.kind, status.has_content, status.size.map(|it| it.bytes));
            assert_eq!(found, (kind, has_content, bytes), "{path}");
            assert_eq!(status.exists, !kind.is_empty(), "{path}");
        }
        assert!(measure_tree(&root, &fs::metadata(&root).unwrap(), Duration::ZERO).is_partial);
        fs::remove_dir_all(root).unwrap();
    }
}
