//! Mounts of a path inside a volume.
//!
//! A writable mount creates a missing path as a directory, which takes after the image's directory
//! at the target. That happens after the task's volumes are filled, because the image may provide
//! the path, and because a volume with a directory in it is no longer filled.

use std::fs;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, openat};
use nix::sys::stat::{Mode, SFlag, fstatat, mkdirat};
use skep_archive::descriptor_path;
use skep_model::data_name::DataName;
use skep_model::problem::Problem;
use skep_model::service::{Mount, MountKind};

use super::error::{IoContext, RuntimeError};
use super::mounts::BindMount;
use super::rootdir::RootDir;
use crate::data::copyup::{self, Source};

/// A path inside a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Subpath {
    volume: DataName,
    /// The volume's data directory.
    root: PathBuf,
    /// Relative to `root`, with the symlinks resolved.
    path: PathBuf,
    read_only: bool,
    no_copy: bool,
}

impl Subpath {
    /// Resolves `path` inside the data directory `root` of the volume that `mount` uses.
    pub(super) fn resolve(
        mount: &Mount,
        volume: DataName,
        root: PathBuf,
        path: &str,
    ) -> Result<Self, RuntimeError> {
        let path = RootDir::open(&root)?.resolve(Path::new(path))?;
        let path = path.trim_prefix("/").to_owned();
        let no_copy = matches!(mount.kind, MountKind::Volume { no_copy: true, .. });
        Ok(Self { volume, root, path, read_only: mount.read_only, no_copy })
    }

    pub(super) fn host_path(&self) -> PathBuf {
        self.root.join(&self.path)
    }

    fn prepare(&self, image: &RootDir, target: &Path) -> Result<(), RuntimeError> {
        let source = Source::open(image, target)?;
        let is_file = source.is_none() && image.open_at(target, OFlag::O_PATH).is_ok();
        let opened = self.open(!self.read_only && !is_file).map_err(|errno| {
            let cause = match errno {
                Errno::ENOENT if is_file => "it does not exist, and the image has a file at the \
                    target: put the file into the volume first"
                    .to_owned(),
                Errno::ENOENT => "it does not exist, and a read-only mount does not create it: \
                    start a service that writes to it first"
                    .to_owned(),
                other => other.desc().to_lowercase(),
            };
            let (path, volume) = (self.path.display(), &self.volume);
            let reason = format!("cannot access path {path} in volume {volume}: {cause}");
            RuntimeError::Mount { kind: "volume", reason: Problem::new(reason).about(volume) }
        })?;
        let (Some(directory), Some(source)) = (opened, source) else { return Ok(()) };
        if self.read_only || self.no_copy {
            return Ok(());
        }
        // The task can still run, for example on an NFS server that refuses changes of owner.
        if let Err(err) = copy_metadata_if_new(&source, &descriptor_path(&directory).join(".")) {
            let (path, cause) = (self.host_path(), err.full_text());
            log::warn!("{} cannot take the image's owner and mode: {cause}", path.display());
        }
        Ok(())
    }

    /// Opens the path, or returns `None` if it exists but is not a directory. Follows no symlink:
    /// one that appeared after the path was resolved could lead out of the volume.
    fn open(&self, may_create: bool) -> nix::Result<Option<OwnedFd>> {
        // `O_PATH` needs no read permission, which an NFS server may deny to root.
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let mut directory = nix::fcntl::open(&self.root, flags, Mode::empty())?;
        let mut names = self.path.iter().peekable();
        while let Some(name) = names.next() {
            match fstatat(&directory, name, AtFlags::AT_SYMLINK_NOFOLLOW) {
                Ok(stat) => match SFlag::from_bits_truncate(stat.st_mode) & SFlag::S_IFMT {
                    SFlag::S_IFDIR => {}
                    SFlag::S_IFLNK => return Err(Errno::ELOOP),
                    _ if names.peek().is_none() => return Ok(None),
                    _ => return Err(Errno::ENOTDIR),
                },
                Err(Errno::ENOENT) if may_create => {
                    match mkdirat(&directory, name, Mode::from_bits_truncate(0o755)) {
                        // Another task may have created it.
                        Ok(()) | Err(Errno::EEXIST) => {}
                        Err(errno) => return Err(errno),
                    }
                    let readable = OFlag::O_RDONLY | OFlag::O_CLOEXEC;
                    nix::unistd::fsync(openat(&directory, ".", readable, Mode::empty())?)?;
                }
                Err(errno) => return Err(errno),
            }
            directory = openat(&directory, name, flags | OFlag::O_NOFOLLOW, Mode::empty())?;
        }
        Ok(Some(directory))
    }
}

/// Recognizes a new directory by its state, so that a crash after its creation does no harm.
fn copy_metadata_if_new(source: &Source, directory: &Path) -> Result<(), RuntimeError> {
    if copyup::has_default_permissions(directory)?
        && fs::read_dir(directory).context("list", directory)?.next().is_none()
    {
        source.copy_metadata(directory)?;
    }
    Ok(())
}

/// Creates or checks the subpaths of a task's mounts. `image` is the task's root file system.
pub(super) fn prepare(mounts: &[BindMount], image: &RootDir) -> Result<(), RuntimeError> {
    let subpaths = mounts.iter().filter_map(|it| Some((it.subpath.as_ref()?, &it.target)));
    let mut subpaths: Vec<_> = subpaths.collect();
    // A read-only mount may need the directory that a writable one creates.
    subpaths.sort_by_key(|(subpath, _)| subpath.read_only);
    subpaths.iter().try_for_each(|(subpath, target)| subpath.prepare(image, Path::new(target)))
}
