//! Unpacks one layer into a directory that becomes a lower directory of overlayfs.
//!
//! All paths are resolved with openat2 inside the layer's root, so no name, symlink or hard link in
//! the archive can escape. Whiteouts are converted to overlayfs form (device 0/0,
//! `trusted.overlay.opaque`). `layers` syncs and publishes the directory. The calling thread
//! decompresses, and a second thread hashes the tar stream and writes the files. They allocate only
//! a few buffers and the list of directory times.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::thread;

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags, OFlag, OpenHow, ResolveFlag, open, openat};
use nix::sys::stat::{FileStat, Mode, SFlag, fstatat, major, makedev, minor, mkdirat, mknodat};
use nix::unistd::{UnlinkatFlags, linkat, symlinkat, unlinkat, write};
use rustix::fs::{XattrFlags, setxattr};
use skep_archive::metadata::{Fidelity, Metadata, remove_xattrs, set_mtime};
use skep_archive::{Entry, Kind, decompress, descriptor_path, is_acl};
use skep_model::image::digest::Digest;
use skep_os::tree::remove_tree;

use super::error::{ImageError, Result, read_failed};
use super::limits::{LimitedReader, Limits, SpaceGuard};
use super::pipe::{PipeReader, pipe};
use super::recipes::{FILES, Recorder};
use super::siblings::{self, Siblings};
use super::writeback::{EarlySync, Writeback};
use skep_layer::{HashingReader, Splitter, Totals, stored_path};

/// Maximum length of an entry's path.
pub(super) const PATH_BYTES_MAX: usize = 4095;

/// Memory charged for each deferred directory mtime, in addition to its path.
const TIME_BYTES: u64 = 96;

const COPY_BYTES: usize = 64 * 1024;
pub(super) const WHITEOUT: &[u8] = b".wh.";
pub(super) const WHITEOUT_META: &[u8] = b".wh..wh.";
pub(super) const WHITEOUT_OPAQUE: &[u8] = b".wh..wh..opq";

/// The attribute with which a directory hides the lower layers.
pub(super) const OPAQUE_XATTR: (&[u8], &[u8]) = (b"trusted.overlay.opaque", b"y");

/// The result of unpacking a layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Unpacked {
    /// Digest of the uncompressed tar stream.
    pub(super) diff_id: Digest,
    /// Total size of the regular files.
    pub(super) bytes: u64,
    pub(super) totals: Totals,
}

/// Unpacks the layer that `source` holds (gzip, zstd or plain) into a layer's `directory`, which has
/// only an empty directory for the files.
pub(super) fn unpack(
    source: &mut dyn Read,
    directory: &Path,
    siblings: Siblings,
    limits: &Limits,
) -> Result<Unpacked> {
    let plain = decompress(source).map_err(read_failed)?;
    // The writing thread is the busier one, so this one computes the digest.
    let mut plain = HashingReader::new(LimitedReader::new(plain, limits.layer_bytes_max));
    let (sender, reader) = pipe();
    let (bytes, totals) = thread::scope(|scope| {
        let thread = thread::Builder::new().name("unpack".to_owned());
        let writer =
            thread.spawn_scoped(scope, || write_files(reader, directory, siblings, limits));
        let writer = writer.map_err(|e| ImageError::io("start a thread for", directory, e))?;
        sender.send_all(&mut plain);
        writer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })?;
    Ok(Unpacked { diff_id: plain.finish().0, bytes, totals })
}

/// Reads the stream to its end. Also returns the total size of the regular files.
fn write_files(
    plain: PipeReader,
    directory: &Path,
    siblings: Siblings,
    limits: &Limits,
) -> Result<(u64, Totals)> {
    let mut tar = Splitter::new(plain);
    let mut early_sync = EarlySync::new(directory);
    let sync_failed = |e| ImageError::io("sync", directory, e);
    let mut layer = LayerWriter::new(directory, siblings, limits)?;
    let mut entries = 0u64;
    while let Some(entry) = tar.next_entry()? {
        entries += 1;
        if entries > limits.layer_entries_max {
            return Err(ImageError::Limit {
                what: "the layer".to_owned(),
                limit: limits.layer_entries_max,
                unit: "entries",
            });
        }
        layer.recipe.add_literal(tar.framing())?;
        layer.extract(&entry, &mut tar)?;
        // A whiteout may have content.
        std::io::copy(&mut tar, &mut layer).map_err(read_failed)?;
        early_sync.wrote(layer.bytes).map_err(sync_failed)?;
    }
    let totals = tar.finish(&mut layer).map_err(read_failed)?;
    layer.set_directory_times()?;
    layer.recipe.finish(totals)?;
    early_sync.wait().map_err(sync_failed)?;
    Ok((layer.bytes + layer.linked_bytes, totals))
}

/// Adds bytes that no file has to the recipe. Its errors wrap an [`ImageError`].
impl Write for LayerWriter {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        let added = self.space.consume(bytes.len() as u64);
        added.and_then(|()| self.recipe.add_literal(bytes)).map_err(std::io::Error::other)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// The directory being filled.
struct LayerWriter {
    path: PathBuf,
    root: Rc<OwnedFd>,
    /// Cache of the last parent directory. Invalidated whenever anything is removed.
    last_parent: Option<(Vec<u8>, Rc<OwnedFd>)>,
    /// Directory mtimes are set last, because creating entries changes them.
    directory_times: BTreeMap<Vec<u8>, (i64, u32)>,
    /// Remaining byte budget for `directory_times`. A layer that exceeds it is rejected.
    times_budget: u64,
    times_bytes_max: u64,
    /// An entry had an ACL, so later ones may inherit it.
    has_acls: Cell<bool>,
    space: SpaceGuard,
    recipe: Recorder,
    siblings: Siblings,
    buffer: Vec<u8>,
    /// The size of the files that were written, and of those that are links to a sibling's.
    bytes: u64,
    linked_bytes: u64,
}

impl LayerWriter {
    fn new(directory: &Path, siblings: Siblings, limits: &Limits) -> Result<Self> {
        let path = &directory.join(FILES);
        let space = SpaceGuard::new(path, limits)?;
        let flags = OFlag::O_DIRECTORY | OFlag::O_RDONLY | OFlag::O_CLOEXEC;
        let root = open(path, flags, Mode::empty())
            .map_err(|e| ImageError::io("open the layer directory", path, e))?;
        Ok(Self {
            path: path.to_owned(),
            root: Rc::new(root),
            last_parent: None,
            has_acls: Cell::new(false),
            directory_times: BTreeMap::new(),
            times_budget: limits.directories_bytes_max,
            times_bytes_max: limits.directories_bytes_max,
            space,
            recipe: Recorder::new(directory)?,
            siblings,
            buffer: vec![0; COPY_BYTES],
            bytes: 0,
            linked_bytes: 0,
        })
    }

    /// Extracts one entry, replacing any earlier entry at the same path.
    fn extract(&mut self, entry: &Entry, data: &mut impl Read) -> Result<()> {
        let parts = components(&entry.path, &entry.path)?;
        let Some((name, parents)) = parts.split_last() else {
            if entry.kind != Kind::Directory {
                return Err(ImageError::archive(&entry.path, "the root is not a directory"));
            }
            let root = self.root.clone();
            return self.finish_directory(&root, entry, b".".to_vec());
        };
        let parent = self.open_parent(parents, entry)?;
        self.space.consume_entry()?;
        if name.starts_with(WHITEOUT) {
            return self.apply_whiteout(&parent, name, entry);
        }
        // Most entries are new files, for which looking for an earlier entry would be wasted.
        let replaced = match entry.kind {
            Kind::Regular => Replaced::Nothing,
            _ => self.remove_existing(&parent, name, entry)?,
        };
        match entry.kind {
            Kind::Directory => self.create_directory(&parent, name, &parts, entry, replaced),
            Kind::Regular => self.link_or_create_file(&parent, name, entry, data),
            Kind::HardLink => self.hard_link(&parent, name, entry),
            Kind::Symlink => {
                symlinkat(&entry.link[..], &*parent, *name).map_err(|e| self.io(entry, e))?;
                self.set_metadata_at(&parent, name, entry)
            }
            Kind::CharDevice => self.create_node(&parent, name, entry, SFlag::S_IFCHR),
            Kind::BlockDevice => self.create_node(&parent, name, entry, SFlag::S_IFBLK),
            Kind::Fifo => self.create_node(&parent, name, entry, SFlag::S_IFIFO),
        }
    }

    /// Opens the entry's parent directory. Missing directories are created as root with mode 0755.
    fn open_parent(&mut self, parents: &[&[u8]], entry: &Entry) -> Result<Rc<OwnedFd>> {
        if parents.is_empty() {
            return Ok(self.root.clone());
        }
        let joined = parents.join(&b'/');
        if let Some((path, fd)) = &self.last_parent
            && *path == joined
        {
            return Ok(fd.clone());
        }
        let mut fd = self.root.clone();
        match self.resolve(&joined) {
            Ok(found) => fd = Rc::new(found),
            Err(Errno::ENOENT | Errno::ENOTDIR) => {
                for depth in 0..parents.len() {
                    let next = self.open_or_create_dir(&fd, &parents[..=depth], entry)?;
                    fd = Rc::new(next);
                }
            }
            Err(e) => return Err(self.io(entry, e)),
        }
        self.last_parent = Some((joined, fd.clone()));
        Ok(fd)
    }

    /// Opens the directory `parts`, a child of `parent_dir`, creating it if missing.
    fn open_or_create_dir(
        &mut self,
        parent_dir: &OwnedFd,
        parts: &[&[u8]],
        entry: &Entry,
    ) -> Result<OwnedFd> {
        let joined = parts.join(&b'/');
        let name = parts.last().copied().unwrap_or_default();
        let mode = Mode::from_bits_truncate(0o755);
        match self.resolve(&joined) {
            Ok(found) => return Ok(found),
            Err(Errno::ENOENT) => {
                self.space.consume_entry()?;
                mkdirat(parent_dir, name, mode).map_err(|e| self.io(entry, e))?;
            }
            // A directory that replaces a whiteout of this layer must be opaque, to keep lower
            // layers hidden.
            Err(Errno::ENOTDIR) if is_whiteout_at(parent_dir, name) => {
                unlinkat(parent_dir, name, UnlinkatFlags::NoRemoveDir)
                    .map_err(|e| self.io(entry, e))?;
                mkdirat(parent_dir, name, mode).map_err(|e| self.io(entry, e))?;
                let created = self.resolve(&joined).map_err(|e| self.io(entry, e))?;
                self.mark_opaque(&created, entry)?;
            }
            Err(e) => return Err(self.io(entry, e)),
        }
        self.resolve(&joined).map_err(|e| self.io(entry, e))
    }

    /// Opens a directory, resolving symlinks with the layer as the root.
    fn resolve(&self, path: &[u8]) -> nix::Result<OwnedFd> {
        let how =
            OpenHow::new().flags(OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC).resolve(
                ResolveFlag::RESOLVE_IN_ROOT
                    | ResolveFlag::RESOLVE_NO_MAGICLINKS
                    | ResolveFlag::RESOLVE_NO_XDEV,
            );
        skep_archive::open_with_retries(&*self.root, path, how)
    }

    /// Removes any existing file at the entry's path, unless both are directories. Returns what was
    /// there.
    fn remove_existing(
        &mut self,
        parent: &OwnedFd,
        name: &[u8],
        entry: &Entry,
    ) -> Result<Replaced> {
        let stat = match fstatat(parent, name, AtFlags::AT_SYMLINK_NOFOLLOW) {
            Ok(stat) => stat,
            Err(Errno::ENOENT) => return Ok(Replaced::Nothing),
            Err(e) => return Err(self.io(entry, e)),
        };
        if is_kind(&stat, SFlag::S_IFDIR) && entry.kind == Kind::Directory {
            return Ok(Replaced::ExistingDirectory);
        }
        if self.recipe.refers_to_files() && !is_whiteout(&stat) {
            self.space.consume(self.bytes + self.linked_bytes)?;
            self.recipe.stop_referring()?;
        }
        if !is_kind(&stat, SFlag::S_IFDIR) {
            let was_whiteout = is_whiteout(&stat);
            // The cached parent may have been resolved through this symlink.
            self.last_parent = None;
            unlinkat(parent, name, UnlinkatFlags::NoRemoveDir).map_err(|e| self.io(entry, e))?;
            return Ok(if was_whiteout { Replaced::Whiteout } else { Replaced::Nothing });
        }
        self.last_parent = None;
        // Move it to the root under a reserved name, so that its depth does not matter.
        let trash: &[u8] = b".wh..wh.removing";
        nix::fcntl::renameat(parent, name, &*self.root, trash).map_err(|e| self.io(entry, e))?;
        let trash = self.path.join(".wh..wh.removing");
        remove_tree(&trash).map_err(|e| ImageError::io("replace", &trash, e))?;
        Ok(Replaced::Nothing)
    }

    /// Applies a whiteout. It hides files of lower layers, never those of this layer.
    fn apply_whiteout(&mut self, parent: &OwnedFd, name: &[u8], entry: &Entry) -> Result<()> {
        if name == WHITEOUT_OPAQUE {
            return self.mark_opaque(parent, entry);
        }
        if name.starts_with(WHITEOUT_META) {
            return Ok(());
        }
        let hidden = &name[WHITEOUT.len()..];
        if matches!(hidden, b"" | b"." | b"..") {
            return Err(ImageError::archive(&entry.path, "it is a whiteout of nothing"));
        }
        match fstatat(parent, hidden, AtFlags::AT_SYMLINK_NOFOLLOW) {
            Ok(stat) if is_kind(&stat, SFlag::S_IFDIR) => {
                let flags = OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
                let directory =
                    openat(parent, hidden, flags, Mode::empty()).map_err(|e| self.io(entry, e))?;
                self.mark_opaque(&directory, entry)
            }
            Ok(_) => Ok(()),
            Err(Errno::ENOENT) => {
                mknodat(parent, hidden, SFlag::S_IFCHR, Mode::empty(), makedev(0, 0))
                    .map_err(|e| self.io(entry, e))
            }
            Err(e) => Err(self.io(entry, e)),
        }
    }

    fn create_directory(
        &mut self,
        parent: &OwnedFd,
        name: &[u8],
        parts: &[&[u8]],
        entry: &Entry,
        replaced: Replaced,
    ) -> Result<()> {
        if replaced != Replaced::ExistingDirectory {
            mkdirat(parent, name, Mode::from_bits_truncate(0o700))
                .map_err(|e| self.io(entry, e))?;
        }
        let flags = OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let directory =
            openat(parent, name, flags, Mode::empty()).map_err(|e| self.io(entry, e))?;
        if replaced == Replaced::Whiteout {
            self.mark_opaque(&directory, entry)?;
        }
        self.finish_directory(&directory, entry, parts.join(&b'/'))
    }

    fn finish_directory(&mut self, fd: &OwnedFd, entry: &Entry, path: Vec<u8>) -> Result<()> {
        self.set_metadata(fd, entry)?;
        let bytes = path.len() as u64 + TIME_BYTES;
        if self.directory_times.insert(path, entry.mtime).is_none() {
            let remaining = self.times_budget.checked_sub(bytes);
            self.times_budget = remaining.ok_or_else(|| ImageError::Limit {
                what: "the list of the layer's directories".to_owned(),
                limit: self.times_bytes_max,
                unit: "bytes",
            })?;
        }
        Ok(())
    }

    fn link_or_create_file(
        &mut self,
        parent: &OwnedFd,
        name: &[u8],
        entry: &Entry,
        data: &mut impl Read,
    ) -> Result<()> {
        let found = stored_path(entry).and_then(|it| Some((self.siblings.find(&it, entry)?, it)));
        let Some((stored, path)) = found else {
            return self.create_file(parent, name, entry, data);
        };
        self.remove_existing(parent, name, entry)?;
        let source = descriptor_path(&stored);
        let comparison = siblings::compare(stored, data, entry.size).map_err(read_failed)?;
        // The link fails if the stored file has too many, or has just been removed.
        let link = || linkat(AT_FDCWD, &source, parent, name, AtFlags::AT_SYMLINK_FOLLOW).is_ok();
        match comparison.hash {
            Some(hash) if self.recipe.refers_to_files() && link() => {
                self.linked_bytes += entry.size;
                self.recipe.add_file(path, entry.size, hash)
            }
            _ => self.create_file(parent, name, entry, &mut comparison.consumed.chain(data)),
        }
    }

    fn create_file(
        &mut self,
        parent: &OwnedFd,
        name: &[u8],
        entry: &Entry,
        data: &mut impl Read,
    ) -> Result<()> {
        let flags =
            OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let create = || openat(parent, name, flags, Mode::from_bits_truncate(0o600));
        let mut created = create();
        if matches!(created, Err(Errno::EEXIST)) {
            self.remove_existing(parent, name, entry)?;
            created = create();
        }
        let file = created.map_err(|e| self.io(entry, e))?;
        let mut writeback = Writeback::default();
        loop {
            let count = match data.read(&mut self.buffer) {
                Ok(0) => break,
                Ok(count) => count,
                Err(e) if e.kind() == std::io::ErrorKind::Interrupted => continue,
                Err(e) => return Err(read_failed(e)),
            };
            self.space.consume(count as u64)?;
            self.recipe.add_content(&self.buffer[..count])?;
            let mut rest = &self.buffer[..count];
            while !rest.is_empty() {
                match write(&file, rest) {
                    Ok(written) => rest = &rest[written..],
                    Err(Errno::EINTR) => {}
                    Err(e) => return Err(self.io(entry, e)),
                }
            }
            self.bytes += count as u64;
            writeback.wrote(&file, count);
        }
        writeback.finish(&file);
        if let Some(path) = stored_path(entry) {
            self.recipe.end_file(path, entry.size)?;
        }
        self.set_metadata(&file, entry)
    }

    fn hard_link(&mut self, parent: &OwnedFd, name: &[u8], entry: &Entry) -> Result<()> {
        let parts = components(&entry.link, &entry.path)?;
        let missing = || ImageError::archive(&entry.path, "it is a hard link to nothing");
        let (target, parent_dir) = parts.split_last().ok_or_else(missing)?;
        let parent_dir = if parent_dir.is_empty() {
            self.root.clone()
        } else {
            match self.resolve(&parent_dir.join(&b'/')) {
                Ok(fd) => Rc::new(fd),
                Err(Errno::ENOENT | Errno::ENOTDIR) => return Err(missing()),
                Err(e) => return Err(self.io(entry, e)),
            }
        };
        match linkat(&*parent_dir, *target, parent, name, AtFlags::empty()) {
            Err(Errno::ENOENT) => Err(missing()),
            result => result.map_err(|e| self.io(entry, e)),
        }
    }

    fn create_node(
        &mut self,
        parent: &OwnedFd,
        name: &[u8],
        entry: &Entry,
        kind: SFlag,
    ) -> Result<()> {
        let (major, minor) = entry.device;
        let device = makedev(major.into(), minor.into());
        mknodat(parent, name, kind, Mode::from_bits_truncate(0o600), device)
            .map_err(|e| self.io(entry, e))?;
        self.set_metadata_at(parent, name, entry)
    }

    /// For symlinks and devices, which must be neither followed nor opened for I/O.
    fn set_metadata_at(&self, parent: &OwnedFd, name: &[u8], entry: &Entry) -> Result<()> {
        let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let file = openat(parent, name, flags, Mode::empty()).map_err(|e| self.io(entry, e))?;
        self.set_metadata(&file, entry)
    }

    fn set_metadata(&self, file: &OwnedFd, entry: &Entry) -> Result<()> {
        // chown treats this value as "do not change".
        if entry.uid == u32::MAX || entry.gid == u32::MAX {
            return Err(ImageError::archive(&entry.path, "its owner is out of range"));
        }
        if self.has_acls.get() || entry.xattrs.iter().any(|(name, _)| is_acl(name)) {
            self.has_acls.set(true);
            remove_xattrs(file.as_fd(), is_acl).map_err(|e| self.failed(entry, e))?;
        }
        let applied = Metadata::of_entry(entry).apply(file.as_fd(), Fidelity::Portable);
        applied.map(drop).map_err(|e| self.failed(entry, e))
    }

    fn mark_opaque(&self, directory: &OwnedFd, entry: &Entry) -> Result<()> {
        setxattr(descriptor_path(directory), OPAQUE_XATTR.0, OPAQUE_XATTR.1, XattrFlags::empty())
            .map_err(|e| self.failed(entry, e.into()))
    }

    fn set_directory_times(&self) -> Result<()> {
        for (path, time) in &self.directory_times {
            match self.resolve(path) {
                Ok(fd) => {
                    set_mtime(fd.as_fd(), *time, Fidelity::Portable)
                        .map_err(|e| ImageError::io("set the time of", &self.path, e))?;
                }
                // A later entry replaced the directory.
                Err(Errno::ENOENT | Errno::ENOTDIR) => {}
                Err(e) => return Err(ImageError::io("set the time of", &self.path, e)),
            }
        }
        Ok(())
    }

    /// Converts a system call failure to an error that names the entry.
    fn io(&self, entry: &Entry, source: Errno) -> ImageError {
        let reason = match source {
            Errno::ENOTDIR => "a part of its path is not a directory",
            Errno::ELOOP => "its path has too many symbolic links",
            Errno::EXDEV => "its path leaves the layer",
            Errno::ENAMETOOLONG => "its name is too long",
            Errno::EEXIST => "its path leads through a symbolic link to nothing",
            _ => return self.failed(entry, source.into()),
        };
        ImageError::archive(&entry.path, reason)
    }

    fn failed(&self, entry: &Entry, source: std::io::Error) -> ImageError {
        let path = self.path.join(String::from_utf8_lossy(&entry.path).as_ref());
        ImageError::io("unpack", &path, source)
    }
}

/// What existed at an entry's path before extraction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Replaced {
    Nothing,
    Whiteout,
    ExistingDirectory,
}

/// Splits a path into components. Absolute paths are treated as relative to the root, and `..` is
/// rejected.
pub(super) fn components<'a>(path: &'a [u8], entry: &[u8]) -> Result<Vec<&'a [u8]>> {
    if path.len() > PATH_BYTES_MAX {
        return Err(ImageError::archive(&path[..64], "its name is too long"));
    }
    let mut parts = Vec::new();
    for part in path.split(|byte| *byte == b'/') {
        match part {
            b"" | b"." => {}
            b".." => return Err(ImageError::archive(entry, "its path leaves the layer")),
            part => parts.push(part),
        }
    }
    Ok(parts)
}

fn is_kind(stat: &FileStat, kind: SFlag) -> bool {
    SFlag::from_bits_truncate(stat.st_mode) & SFlag::S_IFMT == kind
}

fn is_whiteout(stat: &FileStat) -> bool {
    is_kind(stat, SFlag::S_IFCHR) && major(stat.st_rdev) == 0 && minor(stat.st_rdev) == 0
}

fn is_whiteout_at(directory: &OwnedFd, name: &[u8]) -> bool {
    fstatat(directory, name, AtFlags::AT_SYMLINK_NOFOLLOW).is_ok_and(|stat| is_whiteout(&stat))
}
