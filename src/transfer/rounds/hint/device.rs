//! Finds the disk under a file system, and refuses every setup in which a file's data may reach the
//! disk late, elsewhere than its extents say, or without a request.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{major, minor};
use skep_model::standby::Method;

/// The drivers that pass each write to one disk. Device mapper and RAID are not among them.
const DISK_PREFIXES: [&str; 6] = ["mmcblk", "sd", "nvme", "vd", "xvd", "loop"];

/// The block layer counts in this unit, whatever sector size the disk has.
pub(super) const SECTOR_BYTES: u64 = 512;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Device {
    /// Of the disk or partition that holds the file system, such as `mmcblk0p2`.
    pub(super) name: String,
    /// Its number and that of the whole disk, as the kernel encodes them in events.
    pub(super) number: u32,
    pub(super) disk: u32,
    /// Where it starts on the disk, in bytes.
    pub(super) start: u64,
    mount: u64,
}

impl Device {
    pub(super) fn find(number: u64) -> Result<Self, Method> {
        let link = format!("/sys/dev/block/{}:{}", major(number), minor(number));
        let path = fs::canonicalize(link).or(Err(Method::UnknownFileSystem))?;
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let options = fs::read_to_string(format!("/proc/fs/ext4/{name}/options"));
        if !options.is_ok_and(|options| !options.lines().any(|line| line == "data=journal")) {
            return Err(Method::UnknownFileSystem);
        }
        let mount = mount_id(&name).ok_or(Method::UnknownFileSystem)?;
        Self::on_disk(name, &path, mount).ok_or(Method::UnknownDevice)
    }

    fn on_disk(name: String, path: &Path, mount: u64) -> Option<Self> {
        let read = |path: &Path, name| fs::read_to_string(path.join(name)).ok();
        let number_of = |path| {
            let text = read(path, "dev")?;
            let (major, minor) = text.trim().split_once(':')?;
            Some(major.parse::<u32>().ok()? << 20 | minor.parse::<u32>().ok()?)
        };
        let (disk, start) = if path.join("partition").exists() {
            (path.parent()?, read(path, "start")?.trim().parse::<u64>().ok()? * SECTOR_BYTES)
        } else {
            (path, 0)
        };
        if !DISK_PREFIXES.iter().any(|it| name.starts_with(it)) || !disk.join("mq").exists() {
            return None;
        }
        Some(Self { name, number: number_of(path)?, disk: number_of(disk)?, start, mount })
    }

    /// False after an unmount, since which another machine may have written to the disk.
    pub(super) fn has_stayed_mounted(&self) -> bool {
        mount_id(&self.name) == Some(self.mount)
    }
}

/// ext4 creates this directory for each mount, and sysfs does not reuse its inode number.
fn mount_id(name: &str) -> Option<u64> {
    fs::metadata(format!("/sys/fs/ext4/{name}")).ok().map(|it| it.ino())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_known_driver_with_a_request_queue_is_accepted() {
        let disk = std::env::temp_dir().join(format!("skep-sysfs-{}", std::process::id()));
        fs::create_dir_all(disk.join("p")).unwrap();
        for (name, text) in
            [("dev", "179:0\n"), ("p/dev", "179:2\n"), ("p/partition", "2\n"), ("p/start", "8\n")]
        {
            fs::write(disk.join(name), text).unwrap();
        }
        let find = |name: &str| {
            Device::on_disk(name.to_owned(), &disk.join("p"), 0).map(|it| (it.disk, it.start))
        };
        assert_eq!(find("nvme0n1p2"), None, "a multipath disk has no queue");
        fs::create_dir(disk.join("mq")).unwrap();
        let found = ["mmcblk0p2", "dm-0", "md0p2", "nbd0p2"].map(find);
        fs::remove_dir_all(&disk).unwrap();
        assert_eq!(found, [Some((179 << 20, 4_096)), None, None, None]);
    }
}
