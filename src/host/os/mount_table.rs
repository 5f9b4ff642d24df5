//! The mount points of this machine: those that are mounted, and those that fstab lists.
//!
//! Reading the tables touches no mounted file system, so a hung server cannot block it.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStringExt;
use std::path::{Component, Path, PathBuf};

use nix::poll::{PollFd, PollFlags, PollTimeout};

use crate::base::io_error::if_exists;
use crate::host::os::poll;

const MOUNTINFO: &str = "/proc/self/mountinfo";

/// The most symbolic links that are followed in one path, as in the kernel. Further ones are kept.
const LINKS_MAX: usize = 40;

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
pub(crate) fn file_system_type(path: &Path) -> io::Result<PathBuf> {
    Ok(find_type(&resolve(path), &fs::read("/proc/self/mounts")?))
}

/// The newest mount at or above `path` hides the others.
fn find_type(path: &Path, table: &[u8]) -> PathBuf {
    let mounts = column(table, 1).into_iter().zip(column(table, 2));
    let found = mounts.filter(|(point, _)| path.starts_with(point));
    // The root may be listed late, as in a container.
    found.max_by_key(|(point, _)| point.parent().is_some()).unwrap_or_default().1
}

/// The mount point in fstab that `path` is at or below, if it is not mounted yet.
///
/// # Errors
/// When a table cannot be read.
pub(crate) fn missing_mount(path: &Path) -> io::Result<Option<PathBuf>> {
    // mount(8) reads the same variable.
    let fstab = std::env::var_os("LIBMOUNT_FSTAB").unwrap_or_else(|| "/etc/fstab".into());
    let Some(fstab) = if_exists(fs::read(fstab))? else { return Ok(None) };
    Ok(find_missing(path, &column(&fstab, 1), &mounted()?))
}

/// Blocks until `point` is mounted. Also returns if `should_wait` is false after a change of the
/// mount table.
///
/// # Errors
/// When the kernel's table cannot be read or watched.
pub(crate) fn wait_for(point: &Path, should_wait: impl Fn() -> bool) -> io::Result<()> {
    // The kernel reports every change since the file was opened.
    let table = File::open(MOUNTINFO)?;
    while should_wait() && !mounted()?.iter().any(|it| it == point) {
        poll::wait(&mut [PollFd::new(table.as_fd(), PollFlags::POLLPRI)], PollTimeout::NONE)?;
    }
    Ok(())
}

fn find_missing(path: &Path, listed: &[PathBuf], mounted: &[PathBuf]) -> Option<PathBuf> {
    // Swap entries have no mount point, and the root is not in the table inside a chroot.
    let is_point = |it: &&PathBuf| it.is_absolute() && it.parent().is_some();
    let missing = listed.iter().filter(is_point).filter(|it| !mounted.contains(it));
    let path = std::cell::LazyCell::new(|| resolve(path));
    // A mount at or below the listed point already provides the path.
    let is_provided =
        |point: &Path| mounted.iter().any(|it| it.starts_with(point) && path.starts_with(it));
    missing.map(|it| resolve(it)).filter(|it| path.starts_with(it) && !is_provided(it)).min()
}

/// Follows the symbolic links in an absolute path. Unlike `canonicalize`, it accepts components
/// that do not exist, such as those on an unmounted file system.
pub(crate) fn resolve(path: &Path) -> PathBuf {
    let (mut resolved, mut rest, mut links) = (PathBuf::new(), path.to_owned(), 0);
    loop {
        let mut components = rest.components();
        match components.next() {
            None => return resolved,
            Some(Component::CurDir) => {}
            Some(Component::ParentDir) => _ = resolved.pop(),
            Some(component) => resolved.push(component),
        }
        rest = components.as_path().to_owned();
        if links < LINKS_MAX
            && let Ok(target) = fs::read_link(&resolved)
        {
            links += 1;
            resolved.pop();
            rest = target.join(rest);
        }
    }
}

/// One column of a table in the format of fstab(5).
fn column(table: &[u8], index: usize) -> Vec<PathBuf> {
    let lines = table.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii_start);
    let fields = lines.filter(|line| !line.starts_with(b"#")).filter_map(|line| {
        // `mountinfo` separates fields with one space, and escapes no control character but tab.
        line.split(|byte| b" \t".contains(byte)).filter(|field| !field.is_empty()).nth(index)
    });
    fields.map(unescape).collect()
}

/// Decodes octal escapes such as `\040`.
fn unescape(field: &[u8]) -> PathBuf {
    let (mut path, mut rest) = (Vec::new(), field);
    while let Some((first, tail)) = rest.split_first() {
        let octal = if *first == b'\\' { tail.first_chunk::<3>() } else { None };
        let value = octal.and_then(|it| u8::from_str_radix(str::from_utf8(it).ok()?, 8).ok());
        path.push(value.unwrap_or(*first));
        rest = if value.is_some() { &tail[3..] } else { tail };
    }
    OsString::from_vec(path).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_has_the_type_of_its_newest_mount() {
        let table = b"a /mnt/my\\040nas autofs rw\nb /mnt/my\\040nas nfs4 rw\nc / ext4 rw\n";
        assert_eq!(find_type(Path::new("/mnt/my nas/new"), table), Path::new("nfs4"));
        assert_eq!(find_type(Path::new("/mnt/my nas2"), table), Path::new("ext4"));
    }

    #[test]
    fn tables_are_parsed() {
        let mountinfo = b"36 35 98:0 /mnt1 /run/my\\040disk rw master:1 - ext3 /dev/root rw\n\
                          1 2 0:3 / /a\\134\xe4 rw\n36 35\n";
        let odd = PathBuf::from(OsString::from_vec(b"/a\\\xe4".to_vec()));
        assert_eq!(column(mountinfo, 4), ["/run/my disk".into(), odd]);
        let fstab = b" # nas:/old /mnt/old nfs\n\nnas:/new \t /mnt/new nfs defaults 0 0\n";
        assert_eq!(column(fstab, 1), [PathBuf::from("/mnt/new")]);
    }

    #[test]
    fn a_path_waits_for_the_outermost_missing_mount_above_it() {
        let root = std::env::temp_dir().join(format!("skep-fstab-{}", std::process::id()));
        fs::create_dir_all(root.join("home")).unwrap();
        let root = root.canonicalize().unwrap();
        std::os::unix::fs::symlink("../usb/photos", root.join("home/photos")).unwrap();
        std::os::unix::fs::symlink("real", root.join("alias")).unwrap();
        std::os::unix::fs::symlink("loop", root.join("loop")).unwrap();
        let listed = ["usb/inner", "usb/", "alias", "/"].map(|it| root.join(it));
        let missing = |path: &str, mounted: &[&str]| {
            let mounted: Vec<_> = mounted.iter().map(|it| root.join(it)).collect();
            let found = find_missing(&root.join(path), &listed, &mounted)?;
            Some(found.strip_prefix(&root).unwrap().display().to_string())
        };
        for (path, mounted, expected) in [
            ("usb", &[][..], Some("usb")),
            ("usb/inner/db", &[], Some("usb")),
            ("usb/inner/db", &["usb"], Some("usb/inner")),
            ("usb/inner/db", &["usb/inner"], None),
            ("usb/db", &["usb/inner"], Some("usb")),
            ("usb/db", &["usb"], None),
            ("usb2", &[], None),
            ("home", &[], None),
            ("home/photos/2020", &[], Some("usb")),
            ("real/db", &[], Some("real")),
            ("alias/db", &["real"], None),
            ("loop/db", &[], None),
        ] {
            assert_eq!(missing(path, mounted).as_deref(), expected, "{path} with {mounted:?}");
        }
        fs::remove_dir_all(&root).unwrap();
    }
}
