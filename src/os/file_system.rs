//! Finds out whether the file system of a path accepts writes, and keeps them across a reboot.
//! Also identifies the file system, and reads the errors that it has recorded.
//!
//! Nothing here writes to the file system.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::sys::stat::{major, minor};
use nix::sys::statfs::{BTRFS_SUPER_MAGIC, EXT4_SUPER_MAGIC, statfs};
use nix::sys::statvfs::statvfs;
use nix::{NixPath, libc};
use skep_archive::mounts::{column, resolve};

/// A thread may have a mount namespace of its own.
const MOUNTINFO: &str = "/proc/thread-self/mountinfo";

/// The mount options of a file system that refuses writes. After an error, newer kernels stop ext4
/// without the option `ro`.
const READ_ONLY_OPTIONS: [&str; 3] = ["ro", "emergency_ro", "shutdown"];

const MEMORY_TYPES: [&str; 3] = ["ramfs", "rootfs", "tmpfs"];
const MEMORY_DEVICES: [&str; 2] = ["/dev/ram", "/dev/zram"];

/// The file system that has a path, or that would have it once it is created.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FileSystem {
    pub mount_point: PathBuf,
    pub is_read_only: bool,
    pub is_overlay: bool,
    /// An overlay counts unless its upper layer is on a mounted disk.
    pub is_in_memory: bool,
}

impl FileSystem {
    /// May block if the file system does not respond.
    ///
    /// # Errors
    /// When the kernel's mount table cannot be read.
    pub fn of(path: &Path) -> io::Result<Self> {
        let path = resolve(path);
        Ok(Self::from_table(&path, &std::fs::read(MOUNTINFO)?, is_shut_down))
    }

    fn from_table(path: &Path, mountinfo: &[u8], is_shut_down: fn(&Path) -> bool) -> Self {
        let mounts =
            Vec::from_iter(mountinfo.split(|byte| *byte == b'\n').filter_map(Mount::parse));
        let Some(mount) = find(path, &mounts) else { return Self::default() };
        let is_overlay = mount.kind == "overlay";
        let upper = mount.options.iter().find_map(|option| option.strip_prefix("upperdir="));
        let is_in_memory = match upper.filter(|_| is_overlay) {
            // An initramfs may have hidden the layer. Its path then leads to the overlay itself.
            Some(upper) => find(Path::new(upper), &mounts)
                .is_none_or(|layer| layer.kind == "overlay" || layer.is_in_memory()),
            None => mount.is_in_memory(),
        };
        Self {
            mount_point: mount.point.clone(),
            is_read_only: mount.options.iter().any(|it| READ_ONLY_OPTIONS.contains(&it.as_str()))
                || (matches!(&*mount.kind, "ext4" | "xfs") && is_shut_down(path)),
            is_overlay,
            is_in_memory,
        }
    }
}

/// The mount points strictly below `path` that have a disk or a network share. `path` has no
/// symbolic links.
///
/// # Errors
/// When the kernel's mount table cannot be read.
pub fn disks_below(path: &Path) -> io::Result<Vec<PathBuf>> {
    Ok(disks_in_table(path, &std::fs::read(MOUNTINFO)?))
}

/// Whether the disk at `mount_point` hides another one with the same mount point.
///
/// # Errors
/// When the kernel's mount table cannot be read.
pub fn is_stacked(mount_point: &Path) -> io::Result<bool> {
    let mountinfo = std::fs::read(MOUNTINFO)?;
    let mounts = mountinfo.split(|byte| *byte == b'\n').filter_map(Mount::parse);
    Ok(mounts.filter(|mount| mount.point == mount_point && mount.stores_data()).count() > 1)
}

fn disks_in_table(path: &Path, mountinfo: &[u8]) -> Vec<PathBuf> {
    let mounts = mountinfo.split(|byte| *byte == b'\n').filter_map(Mount::parse);
    let below = mounts.filter(|mount| mount.point != path && mount.point.starts_with(path));
    below.filter(Mount::stores_data).map(|mount| mount.point).collect()
}

/// An ID of the file system at `path` that stays the same across reboots, unlike its device number.
/// `None` if it has none, as on NFS, or if udev does not know it.
#[must_use]
pub fn persistent_id(path: &Path) -> Option<String> {
    // These derive `f_fsid` from their UUID. Most others derive it from the device number.
    if [EXT4_SUPER_MAGIC, BTRFS_SUPER_MAGIC].contains(&statfs(path).ok()?.filesystem_type()) {
        return Some(format!("{:x}", statvfs(path).ok()?.filesystem_id()));
    }
    let device = path.metadata().ok()?.dev();
    let mut links = std::fs::read_dir("/dev/disk/by-uuid").ok()?.flatten();
    let link = links.find(|link| link.path().metadata().is_ok_and(|it| it.rdev() == device))?;
    link.file_name().into_string().ok()
}

/// Whether the file system at `path` has recorded an error in its superblock. Only ext4 reports
/// that, until a full `fsck` resets the count.
#[must_use]
pub fn has_recorded_error(path: &Path) -> bool {
    let read_count = || {
        let device = path.metadata().ok()?.dev();
        let link = format!("/sys/dev/block/{}:{}", major(device), minor(device));
        let directory = Path::new("/sys/fs/ext4").join(std::fs::read_link(link).ok()?.file_name()?);
        std::fs::read_to_string(directory.join("errors_count")).ok()?.trim().parse::<u64>().ok()
    };
    read_count().is_some_and(|count| count > 0)
}

/// A line of `mountinfo`.
struct Mount {
    point: PathBuf,
    kind: String,
    source: String,
    /// Those of the mount, and those of its file system.
    options: Vec<String>,
}

impl Mount {
    fn parse(line: &[u8]) -> Option<Self> {
        let separator = line.windows(3).position(|it| it == b" - ")?;
        let (mount, file_system) = (&line[..separator], &line[separator + 3..]);
        let field = |fields, index| {
            column(fields, index).pop().unwrap_or_default().to_string_lossy().into_owned()
        };
        let options = format!("{},{}", field(mount, 5), field(file_system, 2));
        Some(Self {
            point: column(mount, 4).pop()?,
            kind: field(file_system, 0),
            source: field(file_system, 1),
            options: options.split(',').map(str::to_owned).collect(),
        })
    }

    /// Whether the source is a block device, a network share or a pool. A squashfs image is an
    /// installed program.
    fn stores_data(&self) -> bool {
        let is_device = self.source.starts_with("/dev/") && self.kind != "squashfs";
        let is_share = self.source.starts_with("//") || self.source.contains(':');
        let is_pool = matches!(&*self.kind, "zfs" | "fuse.mergerfs");
        (is_device || is_share || is_pool) && !self.is_in_memory()
    }

    fn is_in_memory(&self) -> bool {
        MEMORY_TYPES.contains(&self.kind.as_str())
            || MEMORY_DEVICES.iter().any(|prefix| self.source.starts_with(prefix))
    }
}

/// The newest mount at or above `path` hides the others. The root may be listed late.
fn find<'a>(path: &Path, mounts: &'a [Mount]) -> Option<&'a Mount> {
    let above = mounts.iter().filter(|mount| path.starts_with(&mount.point));
    above.max_by_key(|mount| mount.point.parent().is_some())
}

/// XFS, and ext4 in Linux 6.6 to 6.14, shut down after an error without any mount option. They then
/// refuse to read even an extended attribute that does not exist.
fn is_shut_down(path: &Path) -> bool {
    let result = path.with_nix_path(|path| {
        // SAFETY: both strings end with a null byte, and with a size of 0 nothing is written.
        let size = unsafe {
            libc::getxattr(path.as_ptr(), c"user.skep.absent".as_ptr(), std::ptr::null_mut(), 0)
        };
        Errno::result(size)
    });
    result == Ok(Err(Errno::EIO))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_disks_and_shares_count_below_a_path() {
        let table = b"\
            1 0 8:1 / /mnt rw - ext4 /dev/sda1 rw\n\
            2 1 8:2 / /mnt/usb rw - exfat /dev/sdb1 rw\n\
            3 1 0:1 / /mnt/nas rw - nfs4 nas:/films rw\n\
            4 1 0:2 / /mnt/share rw - cifs //nas/music rw\n\
            5 1 0:3 / /mnt/tank rw - zfs tank/data rw\n\
            6 1 0:4 / /mnt/scratch rw - tmpfs tmpfs rw\n\
            7 1 9:0 / /mnt/log rw - ext4 /dev/zram1 rw\n\
            8 1 7:0 / /mnt/snap ro - squashfs /dev/loop0 ro\n\
            9 1 0:5 / /mnt/merged rw - overlay overlay rw\n\
            10 1 0:6 / /mnt/auto rw - autofs systemd-1 rw\n\
            11 0 8:3 / /mnt2 rw - ext4 /dev/sdc1 rw\n";
        let expected = ["/mnt/usb", "/mnt/nas", "/mnt/share", "/mnt/tank"].map(PathBuf::from);
        assert_eq!(disks_in_table(Path::new("/mnt"), table), expected);
    }

    #[test]
    fn mounts_are_classified() {
        let table = b"\
            1 0 0:1 / /media/root-rw rw - tmpfs tmpfs-root rw\n\
            2 0 0:2 / / rw shared:1 - overlay root rw,lowerdir=/ro,upperdir=/media/root-rw/overlay\n\
            3 2 8:1 / /my\\040data rw - ext4 /dev/sda1 rw,errors=remount-ro\n\
            4 2 8:2 / /failed rw - ext4 /dev/sda2 rw,errors=remount-ro,emergency_ro\n\
            5 2 8:3 / /aborted rw - btrfs /dev/sda3 ro\n\
            6 2 8:1 /x /view ro,noatime - ext4 /dev/sda1 rw\n\
            7 2 0:3 / /kept rw - overlay kept rw,upperdir=/my\\040data/upper\n\
            8 2 0:4 / /hidden rw - overlay hidden rw,upperdir=/initramfs/upper\n\
            9 2 9:0 / /var/log rw - ext4 /dev/zram1 rw\n";
        let is_shut_down = |path: &Path| path.ends_with("io-error");
        for (path, point, [is_read_only, is_overlay, is_in_memory]) in [
            ("/home/pi", "/", [false, true, true]),
            ("/media/root-rw/x", "/media/root-rw", [false, false, true]),
            ("/my data/skep", "/my data", [false, false, false]),
            ("/my data/io-error", "/my data", [true, false, false]),
            ("/kept/io-error", "/kept", [false, true, false]),
            ("/failed", "/failed", [true, false, false]),
            ("/aborted/x", "/aborted", [true, false, false]),
            ("/view", "/view", [true, false, false]),
            ("/kept/x", "/kept", [false, true, false]),
            ("/hidden", "/hidden", [false, true, true]),
            ("/var/log/x", "/var/log", [false, false, true]),
        ] {
            let mount_point = point.into();
            let expected = FileSystem { mount_point, is_read_only, is_overlay, is_in_memory };
            assert_eq!(
                FileSystem::from_table(Path::new(path), table, is_shut_down),
                expected,
                "{path}"
            );
        }
    }
}
