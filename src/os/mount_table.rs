//! The mount points of this machine: those that are mounted, and those that fstab lists.
//!
//! Reading the tables touches no mounted file system, so a hung server cannot block it.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout};
use nix::sys::socket::{
    AddressFamily, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, socket,
};
use skep_archive::mounts::{MOUNTINFO, column, listed_in_fstab, table, usable};
use skep_archive::mounts::{Mounted, resolve};

use crate::poll;

/// The current mount points, oldest first.
///
/// # Errors
/// When the kernel's table cannot be read.
pub fn mounted() -> io::Result<Vec<PathBuf>> {
    Ok(column(&fs::read(MOUNTINFO)?, 4))
}

/// The type of the file system that has `path`, or that would have it once it is created.
///
/// # Errors
/// When the kernel's table cannot be read.
pub fn file_system_type(path: &Path) -> io::Result<PathBuf> {
    Ok(find_type(&resolve(path), &fs::read("/proc/self/mounts")?))
}

/// The newest mount at or above `path` hides the others.
fn find_type(path: &Path, table: &[u8]) -> PathBuf {
    let mounts = column(table, 1).into_iter().zip(column(table, 2));
    let found = mounts.filter(|(point, _)| path.starts_with(point));
    // The root may be listed late, as in a container.
    found.max_by_key(|(point, _)| point.parent().is_some()).unwrap_or_default().1
}

/// Whether the disk of the mount at `point` was unplugged.
///
/// # Errors
/// When the kernel's table cannot be read.
pub fn is_dead(point: &Path) -> io::Result<bool> {
    Ok(table()?.iter().any(|it| it.point == point && it.is_dead()))
}

/// The file systems in fstab, apart from the root, that have these paths.
///
/// # Errors
/// When a table cannot be read.
pub fn listed_mounts_of(paths: &[PathBuf]) -> io::Result<Vec<Mounted>> {
    let (listed, table) = (listed_in_fstab()?, table()?);
    Ok(paths.iter().filter_map(|path| find_listed(&resolve(path), &listed, &table)).collect())
}

/// A volume with `o=bind` has its own mount, so only its device leads to the entry in fstab.
fn find_listed(path: &Path, listed: &[PathBuf], table: &[Mounted]) -> Option<Mounted> {
    let newest = |path: &Path| {
        let above = table.iter().filter(|it| path.starts_with(&it.point));
        above.max_by_key(|it| it.point.parent().is_some())
    };
    let own = newest(path)
        .filter(|it| newest(Path::new("/")).is_none_or(|root| root.device != it.device))?;
    std::iter::once(own)
        .chain(table)
        .find(|it| it.device == own.device && listed.contains(&it.point))
        .cloned()
}

/// Blocks until `point` is mounted. Also returns if `should_wait` is false after a change of the
/// mount table.
///
/// # Errors
/// When the kernel's table cannot be read or watched.
pub fn wait_for(point: &Path, should_wait: impl Fn() -> bool) -> io::Result<()> {
    // The kernel reports every change since the file was opened.
    let changes = File::open(MOUNTINFO)?;
    while should_wait() && !usable(table()?, &|it| it == point).iter().any(|it| it == point) {
        poll::wait(&mut [PollFd::new(changes.as_fd(), PollFlags::POLLPRI)], PollTimeout::NONE)?;
    }
    Ok(())
}

/// Blocks until the file system is unmounted or its disk is unplugged. Also returns if `should_wait`
/// is false after a change of the mounts or the devices.
///
/// # Errors
/// When the kernel's table or its device events cannot be read.
pub fn wait_for_loss(mount: &Mounted, should_wait: impl Fn() -> bool) -> io::Result<()> {
    let (changes, flags) =
        (File::open(MOUNTINFO)?, SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK);
    let devices = socket(
        AddressFamily::Netlink,
        SockType::Datagram,
        flags,
        SockProtocol::NetlinkKObjectUEvent,
    )?;
    bind(devices.as_raw_fd(), &NetlinkAddr::new(0, 1))?;
    while should_wait() && !mount.is_lost(&table()?) {
        let mut sources = [
            PollFd::new(changes.as_fd(), PollFlags::POLLPRI),
            PollFd::new(devices.as_fd(), PollFlags::POLLIN),
        ];
        poll::wait(&mut sources, PollTimeout::NONE)?;
        // The content of an event does not matter, and neither does an overflow.
        while matches!(nix::unistd::read(&devices, &mut [0]), Ok(_) | Err(Errno::ENOBUFS)) {}
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use skep_archive::mounts::parse;

    use super::*;

    #[test]
    fn a_path_has_the_type_of_its_newest_mount() {
        let table = b"a /mnt/my\\040nas autofs rw\nb /mnt/my\\040nas nfs4 rw\nc / ext4 rw\n";
        assert_eq!(find_type(Path::new("/mnt/my nas/new"), table), Path::new("nfs4"));
        assert_eq!(find_type(Path::new("/mnt/my nas2"), table), Path::new("ext4"));
    }

    #[test]
    fn a_path_belongs_to_the_entry_in_fstab_with_its_device() {
        let table = parse(
            b"1 0 0:1 / / rw - ext4 a rw\n2 1 0:2 / /ssd rw - ext4 b rw\n3 1 0:2 /db /run/db rw - ext4 b rw\n\
              4 1 0:3 / /media rw - vfat c rw\n5 1 0:1 /x /alias rw - ext4 a rw\n6 1 0:4 / /nas rw - autofs d rw\n",
        );
        let listed = ["/", "/ssd", "/alias", "/nas"].map(PathBuf::from);
        for (path, expected) in [
            ("/ssd/x", "/ssd"),
            ("/run/db", "/ssd"),
            ("/media/x", ""),
            ("/alias", ""),
            ("/home", ""),
        ] {
            let found = find_listed(Path::new(path), &listed, &table);
            assert_eq!(found.map(|it| it.point).unwrap_or_default(), Path::new(expected), "{path}");
        }
        // An automount that has expired returns at the next access.
        for (point, device, is_lost) in [
            ("/ssd", "0:2", false),
            ("/ssd", "0:9", true),
            ("/usb", "0:2", true),
            ("/nas", "0:9", false),
        ] {
            let mount = Mounted { point: point.into(), device: device.into(), is_automount: false };
            assert_eq!(mount.is_lost(&table), is_lost, "{point} on {device}");
        }
    }
}
