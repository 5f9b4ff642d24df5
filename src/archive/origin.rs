//! The origin of a volume or bind source: a random ID that changes when a service starts afresh.
//!
//! A node sets it before a task starts on data without files. It is an extended attribute of the root,
//! so moves, standbys, exports and restores carry it with the data, also to another cluster. Two
//! copies with different origins therefore do not descend from each other.
//!
//! The value is `ID` or `ID.SUFFIX`. `rm -r data/*` leaves hidden files, but some data has no other
//! files. A start on only hidden files therefore changes only the suffix, which counts only for a copy
//! that has visible files.
//!
//! A promoted standby copy with missing or damaged files gets a new origin too, which says so.
//!
//! Other data that has never been empty has no origin, and neither has data on a file system without
//! `trusted.*` attributes.

use std::fs;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path};

use rustix::fs::{XattrFlags, getxattr, removexattr, setxattr};
use rustix::io::Errno;

use super::error::Result;
use super::platform::NO_XATTR;
use super::reader::{Kind, TarStream};

/// Containers can neither read nor set a `trusted.*` attribute.
const XATTR: &str = "trusted.skep.origin";

/// Begins the origin of a standby copy that was promoted although it was damaged.
const DAMAGED_PREFIX: &str = "damaged-";

/// The most directories that a search for files reads. A tree with more counts as having files.
const DIRECTORIES_MAX: usize = 256;

/// Longer than any value that a node sets.
const VALUE_BYTES_MAX: usize = 64;

/// Whether this is the name of the attribute.
pub fn is_origin(name: &[u8]) -> bool {
    name == XATTR.as_bytes()
}

/// Which files a tree has. Directories, placeholders, sockets and lock files do not count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Files {
    #[default]
    None,
    /// All are in or below top-level entries whose names start with a dot.
    OnlyHidden,
    Visible,
}

impl Files {
    /// What a file in this directory, at this path below the root, would add to its tree.
    fn of_directory(path: &Path) -> Self {
        let top = path.iter().next().unwrap_or_default();
        if top == "lost+found" {
            Self::None
        } else if top.as_bytes().starts_with(b".") {
            Self::OnlyHidden
        } else {
            Self::Visible
        }
    }

    /// What the file at this path adds to its tree.
    fn of_file(path: &Path) -> Self {
        let is_ignored = |end: &&str| path.as_os_str().as_bytes().ends_with(end.as_bytes());
        if [".gitkeep", ".lock", ".pid"].iter().any(is_ignored) {
            Self::None
        } else {
            Self::of_directory(path)
        }
    }

    /// The same for data that is a single file.
    const fn of_length(bytes: u64) -> Self {
        if bytes == 0 { Self::None } else { Self::Visible }
    }
}

/// What an archive shows of one volume or bind source.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Empty if the data has none.
    pub origin: String,
    pub files: Files,
}

impl Summary {
    /// Reads a backup until it knows the data at the relative path `inner`, which is empty for the root.
    ///
    /// # Errors
    /// If the archive cannot be read.
    pub fn read(archive: &mut dyn Read, inner: &Path) -> Result<Self> {
        let mut tar = TarStream::new(archive).with_sparse_files();
        let mut summary = Self::default();
        let mut is_first = true;
        while summary.files != Files::Visible
            && let Some(entry) = tar.next_entry()?
        {
            let path = Path::new(std::ffi::OsStr::from_bytes(&entry.path));
            let path = path.strip_prefix(Component::CurDir).unwrap_or(path);
            // The archive of a single file has only that entry, under the file's name.
            let is_single_file = is_first && entry.kind == Kind::Regular;
            is_first = false;
            let below = if is_single_file { Ok(Path::new("")) } else { path.strip_prefix(inner) };
            match below {
                Ok(below) if below.as_os_str().is_empty() => {
                    let found = entry.xattrs.iter().find(|(name, _)| is_origin(name));
                    let value = found.map(|(_, value)| String::from_utf8_lossy(value));
                    summary.origin = value.unwrap_or_default().into_owned();
                    summary.files = Files::of_length(entry.size);
                }
                Ok(below) if matches!(entry.kind, Kind::Regular | Kind::HardLink) => {
                    summary.files = summary.files.max(Files::of_file(below));
                }
                Ok(_) | Err(_) => {}
            }
        }
        Ok(summary)
    }

    pub fn is_from_damaged_copy(&self) -> bool {
        self.origin.starts_with(DAMAGED_PREFIX)
    }

    /// Whether a service has not started afresh between this copy and the `later` one.
    pub fn has_origin_of(&self, later: &Self) -> bool {
        if self.files == Files::Visible {
            self.origin == later.origin
        } else {
            without_suffix(&self.origin) == without_suffix(&later.origin)
        }
    }
}

fn without_suffix(origin: &str) -> &str {
    origin.split('.').next().unwrap_or_default()
}

/// Gives the data at `path` a new origin, unless it has visible files.
///
/// # Errors
/// If the path cannot be read, or a file system that supports the attribute refuses it.
pub fn renew_if_empty(path: &Path) -> io::Result<()> {
    let metadata = fs::metadata(path)?;
    let files = if metadata.is_dir() {
        find_files(path)?
    } else if metadata.is_file() {
        Files::of_length(metadata.len())
    } else {
        return Ok(());
    };
    let origin = match files {
        Files::Visible => return Ok(()),
        Files::None => format!("{:016x}", getrandom::u64()?),
        Files::OnlyHidden => format!("{}.{:016x}", without_suffix(&get(path)), getrandom::u64()?),
    };
    set(path, &origin)
}

/// Gives a damaged standby copy a new origin, so that it does not replace a backup of the whole data.
///
/// # Errors
/// As for [`set`].
pub fn mark_damaged(path: &Path) -> io::Result<()> {
    set(path, &format!("{DAMAGED_PREFIX}{:016x}", getrandom::u64()?))
}

/// The origin of the data at `path`, or an empty string.
pub fn get(path: &Path) -> String {
    let mut buffer = [0; VALUE_BYTES_MAX];
    let length = getxattr(path, XATTR, &mut buffer[..]).unwrap_or(0);
    String::from_utf8_lossy(&buffer[..length]).into_owned()
}

/// Sets the origin, or removes it if it is empty.
///
/// # Errors
/// If a file system that supports the attribute refuses the change.
pub fn set(path: &Path, origin: &str) -> io::Result<()> {
    let result = if origin.is_empty() {
        removexattr(path, XATTR)
    } else {
        setxattr(path, XATTR, origin.as_bytes(), XattrFlags::empty())
    };
    match result {
        Ok(()) | Err(NO_XATTR | Errno::NOTSUP | Errno::ROFS | Errno::PERM) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

/// Searches breadth first, so that ordinary data costs the start of one listing.
fn find_files(root: &Path) -> io::Result<Files> {
    let mut directories = vec![root.to_owned()];
    let mut files = Files::None;
    let mut next = 0;
    while let Some(directory) = directories.get(next) {
        next += 1;
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            let (path, kind) = (entry.path(), entry.file_type()?);
            let below = path.strip_prefix(root).unwrap_or(&path);
            let found =
                if kind.is_dir() { Files::of_directory(below) } else { Files::of_file(below) };
            if kind.is_file() || (kind.is_dir() && directories.len() >= DIRECTORIES_MAX) {
                files = files.max(found);
            } else if kind.is_dir() && found > files {
                directories.push(path);
            }
            if files == Files::Visible {
                return Ok(files);
            }
        }
    }
    Ok(files)
}
