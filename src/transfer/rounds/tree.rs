//! The volumes and bind sources of a group as one tree, and safe access to its paths.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use nix::libc::{O_NOATIME, O_NOFOLLOW, O_PATH};
use skep_archive::{descriptor_path, open_child_on_same_mount};
use skep_base::io_error::if_exists;
use skep_model::data_name::DataName;
use skep_model::standby::Size;
use skep_model::volume_copy::Stamp;

use crate::PassError;
use crate::walk::{Step, Walk};

/// The most components of a path. A deeper tree fails the round.
pub(super) const DEPTH_MAX: usize = 200;

/// The most files and bytes for which a move or an export keeps an index, and their longest path.
const SUITABLE_FILES_MAX: u32 = 500_000;
const SUITABLE_BYTES_MAX: u64 = 100 << 30;
const SUITABLE_PATH_BYTES_MAX: usize = 4_000;

#[derive(Clone, Debug, Default)]
pub struct Tree {
    pub(super) roots: Vec<Root>,
}

#[derive(Clone, Debug)]
pub(super) struct Root {
    pub(super) key: Vec<u8>,
    name: DataName,
    path: PathBuf,
}

/// A name in an open directory. The file need not exist.
pub(super) struct Location {
    pub(super) directory: File,
    pub(super) name: Vec<u8>,
    pub(super) is_root: bool,
}

/// Receives a path, its file as an `O_PATH` descriptor, and the file's status.
pub(crate) type Visitor<'a> =
    &'a mut dyn FnMut(&[u8], &File, &fs::Metadata) -> Result<(), PassError>;

impl Tree {
    /// A file name that stands for a volume or bind source. Stored data depends on it.
    pub fn key(name: &DataName) -> String {
        format!("{:016x}", Stamp::of_move(0, name).id)
    }

    /// Adds the volume or bind source `name`, whose files are at `path`.
    #[must_use]
    pub fn with(mut self, name: &DataName, path: PathBuf) -> Self {
        self.roots.push(Root { key: Self::key(name).into_bytes(), name: name.clone(), path });
        self
    }

    /// A path as the user knows it.
    pub fn display(&self, path: &[u8]) -> String {
        let named = |root: &Root| {
            Some([root.name.as_str().as_bytes(), path.strip_prefix(&*root.key)?].concat())
        };
        String::from_utf8_lossy(&self.roots.iter().find_map(named).unwrap_or_default()).into_owned()
    }

    pub(super) fn error(&self, operation: &str, path: &[u8], error: &io::Error) -> PassError {
        PassError::file(operation, &self.display(path), error)
    }

    /// Follows no symbolic link below a root. `None` if the path's directory does not exist.
    pub(super) fn locate(&self, path: &[u8]) -> io::Result<Option<Location>> {
        let mut names = path.split(|byte| *byte == b'/');
        let key = names.next().unwrap_or_default();
        let Some(root) = self.roots.iter().find(|it| it.key == key) else { return Ok(None) };
        let mut location = root.locate()?;
        for (depth, name) in names.enumerate() {
            if matches!(name, b"" | b"." | b"..") || depth > DEPTH_MAX {
                return Err(io::ErrorKind::InvalidFilename.into());
            }
            let Some((directory, _)) = location.open()?.filter(|it| it.1.is_dir()) else {
                return Ok(None);
            };
            location = Location { directory, name: name.to_vec(), is_root: false };
        }
        Ok(Some(location))
    }

    pub(crate) fn open(&self, path: &[u8]) -> Result<Option<(File, fs::Metadata)>, PassError> {
        let opened =
            self.locate(path).and_then(|found| found.map_or(Ok(None), |entry| entry.open()));
        opened.map_err(|error| self.error("open", path, &error))
    }

    /// Visits a path and everything below it, in the order of a pass.
    pub fn visit(&self, path: &[u8], visitor: Visitor<'_>) -> Result<(), PassError> {
        let Some((file, stat)) = self.open(path)? else { return Ok(()) };
        let mut walk = Walk::default();
        let mut next = Some(Step::Entry { name: path.to_vec(), file, stat: Box::new(stat) });
        while let Some(step) = next {
            if let Step::Entry { name, file, stat } = step {
                visitor(&walk.raw_path(&name), &file, &stat)?;
                if stat.is_dir() {
                    walk.enter(name, file)?;
                }
            }
            next = walk.step()?;
        }
        Ok(())
    }

    /// Measures a copy, as a pass measures its source.
    pub(crate) fn size(&self) -> Result<Size, PassError> {
        let mut size = Size::default();
        for root in &self.roots {
            self.visit(&root.key, &mut |_, _, stat| {
                size.files += 1;
                size.bytes += if stat.is_file() { stat.len() } else { 0 };
                Ok(())
            })?;
        }
        Ok(size)
    }

    /// Fails if rounds would need much memory, would come near a limit, or would not save any reads.
    pub fn check_suitable(&self) -> Result<(), PassError> {
        let (mut files, mut bytes) = (0, 0);
        self.roots.iter().try_for_each(|root| {
            self.visit(&root.key, &mut |path, file, stat| {
                (files, bytes) = (files + 1, bytes + stat.len());
                let depth = path.split(|it| *it == b'/').count();
                let reason = if depth == 1 && !super::stamp::is_reliable(file).unwrap_or(false) {
                    "its file system does not report all changes"
                } else if files > SUITABLE_FILES_MAX || bytes > SUITABLE_BYTES_MAX {
                    "it is too large"
                } else if depth > DEPTH_MAX / 2 || path.len() > SUITABLE_PATH_BYTES_MAX {
                    "its directories are nested too deeply"
                } else {
                    return Ok(());
                };
                Err(PassError::Failed(reason.into()))
            })
        })
    }

    /// Makes all changes of the tree durable.
    pub fn sync(&self) -> Result<(), PassError> {
        self.roots.iter().try_for_each(|root| {
            let file = match root.path.symlink_metadata() {
                Ok(stat) if stat.is_dir() => File::open(&root.path),
                _ => root.locate().map(|it| it.directory),
            };
            let synced = file.and_then(|it| Ok(rustix::fs::syncfs(it)?));
            synced.map_err(|error| self.error("sync", &root.key, &error))
        })
    }
}

impl Root {
    pub(super) fn locate(&self) -> io::Result<Location> {
        let parts = self.path.parent().zip(self.path.file_name());
        let (parent, name) = parts.ok_or(io::ErrorKind::InvalidFilename)?;
        Ok(Location {
            directory: File::open(parent)?,
            name: name.as_bytes().to_vec(),
            is_root: true,
        })
    }
}

impl Location {
    pub(super) fn open(&self) -> io::Result<Option<(File, fs::Metadata)>> {
        open(&self.directory, &self.name, self.is_root)
    }

    /// Creates or removes the name without changing the modification time of its directory.
    pub(super) fn change(&self, work: &dyn Fn(&File, &[u8]) -> io::Result<()>) -> io::Result<()> {
        let modified = self.directory.metadata()?.modified()?;
        work(&self.directory, &self.name)?;
        if self.is_root { Ok(()) } else { read(&self.directory)?.set_modified(modified) }
    }
}

/// Opens a name with `O_PATH`, if it exists. Only a root may be a mount point.
pub(super) fn open(
    directory: &File,
    name: &[u8],
    is_root: bool,
) -> io::Result<Option<(File, fs::Metadata)>> {
    let opened = if is_root {
        let flags = nix::fcntl::OFlag::from_bits_retain(O_PATH | O_NOFOLLOW | nix::libc::O_CLOEXEC);
        let mode = nix::sys::stat::Mode::empty();
        nix::fcntl::openat(directory, OsStr::from_bytes(name), flags, mode)
            .map(File::from)
            .map_err(Into::into)
    } else {
        open_child_on_same_mount(directory, name)
    };
    let Some(file) = if_exists(opened)? else { return Ok(None) };
    file.metadata().map(|stat| Some((file, stat)))
}

/// Reopens a regular file or a directory, so that reading it causes no write.
pub(super) fn read(file: &File) -> io::Result<File> {
    File::options().read(true).custom_flags(O_NOATIME).open(descriptor_path(file))
}
