//! Finds the entry in fstab that a path needs, and that is not mounted. Its mount point is an empty
//! directory on another disk, so neither the CLI nor the daemon may write data below it.
//!
//! Reading the tables touches no mounted file system, so a hung server cannot block it.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Component, Path, PathBuf};

use skep_base::io_error::if_exists;

pub const MOUNTINFO: &str = "/proc/self/mountinfo";

/// The most symbolic links that are followed in one path, as in the kernel. Further ones are kept.
const LINKS_MAX: usize = 40;

/// A mounted file system.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mounted {
    pub point: PathBuf,
    /// `MAJOR:MINOR`.
    pub device: PathBuf,
    /// It mounts the real file system on demand.
    pub is_automount: bool,
}

impl Mounted {
    /// Whether the mount point no longer leads to this file system.
    pub fn is_lost(&self, table: &[Self]) -> bool {
        let mut here = table.iter().filter(|it| it.point == self.point);
        self.is_dead() || !here.any(|it| it.device == self.device || it.is_automount)
    }

    /// Whether its disk was unplugged. The mount stays while anything uses it.
    pub fn is_dead(&self) -> bool {
        let devices = Path::new("/sys/dev/block");
        !self.device.as_os_str().as_bytes().starts_with(b"0:")
            && devices.exists()
            && !devices.join(&self.device).exists()
    }
}

pub fn table() -> io::Result<Vec<Mounted>> {
    Ok(parse(&fs::read(MOUNTINFO)?))
}

pub fn parse(mountinfo: &[u8]) -> Vec<Mounted> {
    let mount = |line: &[u8]| {
        let is_automount = line.windows(10).any(|it| it == b" - autofs ");
        Some(Mounted {
            point: column(line, 4).pop()?,
            device: column(line, 2).pop()?,
            is_automount,
        })
    };
    mountinfo.split(|byte| *byte == b'\n').filter_map(mount).collect()
}

pub fn listed_in_fstab() -> io::Result<Vec<PathBuf>> {
    // mount(8) reads the same variable.
    let fstab = std::env::var_os("LIBMOUNT_FSTAB").unwrap_or_else(|| "/etc/fstab".into());
    Ok(column(&if_exists(fs::read(fstab))?.unwrap_or_default(), 1))
}

/// The mount points without those of unplugged disks. Only `is_relevant` ones are checked for that.
pub fn usable(table: Vec<Mounted>, is_relevant: &dyn Fn(&PathBuf) -> bool) -> Vec<PathBuf> {
    table
        .into_iter()
        .filter(|it| !is_relevant(&it.point) || !it.is_dead())
        .map(|it| it.point)
        .collect()
}

/// The mount point in fstab that `path` is at or below, if it is not mounted or its disk is gone.
///
/// # Errors
/// When a table cannot be read.
pub fn missing_mount(path: &Path) -> io::Result<Option<PathBuf>> {
    let listed = listed_in_fstab()?;
    if listed.is_empty() {
        return Ok(None);
    }
    Ok(find_missing(path, &listed, &usable(table()?, &|point| listed.contains(point))))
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
pub fn resolve(path: &Path) -> PathBuf {
    resolve_with(path, &|link| fs::read_link(link).ok())
}

/// Like [`resolve`], with the links that `read_link` reports.
pub fn resolve_with(path: &Path, read_link: &dyn Fn(&Path) -> Option<PathBuf>) -> PathBuf {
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
            && let Some(target) = read_link(&resolved)
        {
            links += 1;
            resolved.pop();
            rest = target.join(rest);
        }
    }
}

/// One column of a table in the format of fstab(5).
pub fn column(table: &[u8], index: usize) -> Vec<PathBuf> {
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
