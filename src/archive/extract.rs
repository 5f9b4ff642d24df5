//! Extracts a tar stream into a directory of a [`Tree`].
//!
//! Each file is written under a temporary name and then renamed, so an interrupted stream never
//! leaves a partial file or damages an existing one. The entries before the failure stay extracted.
//!
//! A mount point is never replaced. The kernel would allow that from another mount namespace, and
//! would detach the mount.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;

use rustix::fs::{self, AtFlags, FileType, Mode, OFlags};
use rustix::io::Errno;

use super::acl::is_acl;
use super::error::{ArchiveError, Result};
use super::metadata::{CAPABILITY, Fidelity, Metadata};
use super::reader::{Entry, Kind, TarStream};
use super::sparse::Extent;
use super::tree::{DEPTH_MAX, Tree};
use super::{exact, platform};

const COPY_BYTES: usize = 64 << 10;

type Source<'a> = TarStream<&'a mut dyn Read>;

/// Who owns the extracted files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// The user and group in the archive.
    Archive,
    /// This user and group.
    Fixed(u32, u32),
    /// The calling process. Set-ID bits, capabilities and devices are left out, because they would
    /// grant its privileges to the archive's author.
    Caller,
}

/// Requires every path to start with the component `from`, and replaces that with `to`. An empty
/// name stands for no component.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rename<'a> {
    pub from: &'a [u8],
    pub to: &'a [u8],
}

#[derive(Clone, Copy, Debug)]
pub struct ExtractOptions<'a> {
    /// The existing destination directory, relative to the tree.
    pub directory: &'a [u8],
    pub rename: Rename<'a>,
    pub owner: Owner,
    /// Whether a directory may replace a file, and a file a directory with its content.
    pub may_change_type: bool,
}

/// Extracts the uncompressed archive `source` and reads it to its end. Returns the number of
/// devices that [`Owner::Caller`] left out.
pub fn extract(mut source: impl Read, tree: &Tree, options: ExtractOptions<'_>) -> Result<u64> {
    let mut extractor = Extractor::new(tree, options, false)?;
    let mut tar = TarStream::new(&mut source as &mut dyn Read).with_sparse_files();
    let mut skipped_devices = 0;
    while let Some(entry) = tar.next_entry()? {
        let is_device = matches!(entry.kind, Kind::CharDevice | Kind::BlockDevice);
        if is_device && options.owner == Owner::Caller {
            skipped_devices += 1;
        } else {
            extractor.extract(&entry, &mut tar)?;
        }
    }
    extractor.finish_directories(b"")?;
    tar.drain()?;
    Ok(skipped_devices)
}

/// What an exact extraction found in the archive.
#[derive(Clone, Copy, Debug, Default)]
pub struct Extracted {
    pub entries: u64,
    /// Whether an entry described the root directory.
    pub has_root: bool,
    /// Whether the archive is an export.
    pub is_backup: bool,
}

/// Extracts an exact copy into the root of `tree`, up to the end marker.
pub(super) fn extract_exactly(tar: &mut Source<'_>, tree: &Tree) -> Result<Extracted> {
    let (rename, owner) = (Rename::default(), Owner::Archive);
    let options = ExtractOptions { directory: b".", rename, owner, may_change_type: true };
    let (mut extractor, mut extracted) =
        (Extractor::new(tree, options, true)?, Extracted::default());
    while let Some(entry) = tar.next_entry()? {
        extractor.extract(&entry, tar)?;
        extracted.entries += 1;
        extracted.has_root |= extractor.components(&entry.path, &entry)?.is_empty();
    }
    Ok(extracted)
}

struct Extractor<'a> {
    tree: &'a Tree,
    options: ExtractOptions<'a>,
    /// Restores metadata with [`exact`], which needs root.
    is_exact: bool,
    temporary_name: Vec<u8>,
    /// The extracted directories that contain the current entry, innermost last.
    directories: Vec<OpenDirectory>,
    buffer: Vec<u8>,
}

/// A directory that gets its mode, ACLs and time after its content is written.
struct OpenDirectory {
    file: File,
    /// Ends with a slash.
    path: Vec<u8>,
    metadata: Metadata,
}

impl<'a> Extractor<'a> {
    fn new(tree: &'a Tree, options: ExtractOptions<'a>, is_exact: bool) -> Result<Self> {
        let random = getrandom::u64().map_err(|e| ArchiveError::file("write to", b".", e))?;
        Ok(Self {
            tree,
            options,
            is_exact,
            temporary_name: format!(".skep-{random:016x}").into_bytes(),
            directories: Vec::new(),
            buffer: vec![0; COPY_BYTES],
        })
    }

    fn extract(&mut self, entry: &Entry, data: &mut Source<'_>) -> Result<()> {
        if entry.uid == u32::MAX || entry.gid == u32::MAX {
            return Err(ArchiveError::invalid(&entry.path, "its owner is out of range"));
        }
        let parts = self.components(&entry.path, entry)?;
        let Some((name, parents)) = parts.split_last() else {
            return match entry.kind {
                Kind::Directory if self.is_exact => self
                    .open_directory(&[])
                    .and_then(|root| exact::apply_metadata(&root, entry))
                    .map_err(|error| ArchiveError::file("extract", b".", error)),
                // As in Docker, the destination keeps its own owner and mode.
                Kind::Directory => Ok(()),
                _ => Err(ArchiveError::invalid(&entry.path, "the root is not a directory")),
            };
        };
        let path = parts.join(&b'/');
        let link = match entry.kind {
            Kind::HardLink => self.components(&entry.link, entry)?,
            _ => Vec::new(),
        };
        self.finish_directories(&path)?;
        let extracted = self.create_parents(parents).and_then(|parent| {
            let is_exact = self.is_exact;
            let mut create = || match entry.kind {
                Kind::Directory => self.create_directory(&parent, name, &path, entry),
                _ => self.replace_file(&parent, name, entry, &link, data),
            };
            if is_exact { exact::keeping_mtime(&parent, create) } else { create() }
        });
        extracted.map_err(|error| match error.downcast() {
            Ok(stream_error) => stream_error,
            Err(error) if error.raw_os_error() == Some(Errno::LOOP.raw_os_error()) => {
                let reason = "its path leads through a symbolic link that cannot be followed";
                ArchiveError::refused("extract", &path, reason)
            }
            Err(error) => ArchiveError::file("extract", &path, error),
        })
    }

    /// Splits a path of the archive into components relative to the destination.
    fn components<'p>(&self, path: &'p [u8], entry: &Entry) -> Result<Vec<&'p [u8]>>
    where
        'a: 'p,
    {
        let Rename { from, to } = self.options.rename;
        let parts = path.split(|byte| *byte == b'/').filter(|part| !matches!(*part, b"" | b"."));
        let mut parts: Vec<_> = parts.take(DEPTH_MAX + 2).collect();
        if parts.len() > DEPTH_MAX + 1 {
            let reason = format!("directories are nested more than {DEPTH_MAX} levels deep");
            return Err(ArchiveError::invalid(&entry.path, reason));
        }
        if parts.contains(&b"..".as_slice()) || (!from.is_empty() && parts.first() != Some(&from)) {
            return Err(ArchiveError::invalid(&entry.path, "its path leaves the destination"));
        }
        parts.splice(..usize::from(!from.is_empty()), (!to.is_empty()).then_some(to));
        Ok(parts)
    }

    fn open_directory(&self, parts: &[&[u8]]) -> io::Result<File> {
        self.tree.open_directory(&[&[self.options.directory], parts].concat())
    }

    /// Opens a directory below the destination. Missing components are created with mode 0755.
    fn create_parents(&self, parts: &[&[u8]]) -> io::Result<File> {
        match (self.open_directory(parts), parts.split_last()) {
            (Err(error), Some((name, parents))) if error.kind() == io::ErrorKind::NotFound => {
                let (parent, mode) = (self.create_parents(parents)?, Mode::from_raw_mode(0o755));
                fs::mkdirat(&parent, *name, mode)?;
                let created = platform::open_child(&parent, name)?;
                let mut metadata = Metadata { mode: Some(0o755), ..Metadata::default() };
                if let Owner::Fixed(uid, gid) = self.options.owner {
                    metadata.owner = Some((uid, gid));
                }
                metadata.apply(created.as_fd(), Fidelity::Portable)?;
                self.open_directory(parts)
            }
            (opened, _) => opened,
        }
    }

    fn create_directory(
        &mut self,
        parent: &File,
        name: &[u8],
        path: &[u8],
        entry: &Entry,
    ) -> io::Result<()> {
        match is_directory(parent, name)? {
            Some(true) => {}
            Some(false) if !self.options.may_change_type => {
                return Err(conflict("cannot overwrite a non-directory with a directory"));
            }
            Some(false) | None => {
                remove(parent, name, 0)?;
                fs::mkdirat(parent, name, Mode::RWXU)?;
            }
        }
        let file = platform::open_child(parent, name)?;
        if platform::is_kernel_file_system(&file)? {
            return Ok(());
        }
        if self.is_exact {
            return exact::apply_metadata(&file, entry);
        }
        let mut metadata = self.metadata(entry);
        // ACLs come last, so that the content does not inherit the default ACL.
        let xattrs = metadata.xattrs.extract_if(.., |(name, _)| !is_acl(name)).collect();
        let early = Metadata { owner: metadata.owner.take(), xattrs, ..Metadata::default() };
        early.apply(file.as_fd(), Fidelity::Portable)?;
        self.directories.push(OpenDirectory { file, path: [path, b"/"].concat(), metadata });
        Ok(())
    }

    /// The entry's metadata for the chosen [`Owner`].
    fn metadata(&self, entry: &Entry) -> Metadata {
        let mut metadata = Metadata::of_entry(entry);
        match self.options.owner {
            Owner::Archive => {}
            Owner::Fixed(uid, gid) => metadata.owner = Some((uid, gid)),
            Owner::Caller => {
                (metadata.owner, metadata.mode) = (None, metadata.mode.map(|mode| mode & 0o1777));
                metadata.xattrs.retain(|(name, _)| name != CAPABILITY);
            }
        }
        metadata
    }

    /// Sets the mode and time of the open directories that do not contain `path`.
    fn finish_directories(&mut self, path: &[u8]) -> Result<()> {
        while let Some(done) = self.directories.pop_if(|open| !path.starts_with(&open.path)) {
            let applied = done.metadata.apply(done.file.as_fd(), Fidelity::Portable);
            applied.map_err(|error| ArchiveError::file("extract", &done.path, error))?;
        }
        Ok(())
    }

    /// Extracts any entry other than a directory. `link` is the target of a hard link.
    fn replace_file(
        &mut self,
        parent: &File,
        name: &[u8],
        entry: &Entry,
        link: &[&[u8]],
        data: &mut Source<'_>,
    ) -> io::Result<()> {
        let replaces_directory = is_directory(parent, name)? == Some(true);
        if replaces_directory && !self.options.may_change_type {
            return Err(conflict("cannot overwrite a directory with a non-directory"));
        }
        open_for_removal(parent, name)?;
        let replaced = self.create_temporary(parent, entry, link, data).and_then(|()| {
            if replaces_directory {
                remove(parent, name, 0)?;
            }
            Ok(fs::renameat(parent, &self.temporary_name[..], parent, name)?)
        });
        // A rename between two links to the same file leaves both names.
        if replaced.is_err() || entry.kind == Kind::HardLink {
            return replaced.and(remove(parent, &self.temporary_name, 0));
        }
        replaced
    }

    fn create_temporary(
        &mut self,
        parent: &File,
        entry: &Entry,
        link: &[&[u8]],
        data: &mut Source<'_>,
    ) -> io::Result<()> {
        let name = &self.temporary_name[..];
        let create_node = |kind| platform::create_node(parent, name, kind, entry.device);
        let mut written = None;
        match entry.kind {
            Kind::HardLink => {
                let (target, parents) = link.split_last().ok_or(Errno::NOENT)?;
                let directory = self.open_directory(parents)?;
                return Ok(fs::linkat(directory, *target, parent, name, AtFlags::empty())?);
            }
            Kind::Regular => written = Some(write_file(parent, name, data, &mut self.buffer)?),
            Kind::Symlink => fs::symlinkat(&entry.link[..], parent, name)?,
            Kind::CharDevice => create_node(FileType::CharacterDevice)?,
            Kind::BlockDevice => create_node(FileType::BlockDevice)?,
            Kind::Fifo => create_node(FileType::Fifo)?,
            Kind::Directory => return Err(Errno::ISDIR.into()),
        }
        let file = written.map_or_else(|| platform::open_child(parent, name), Ok)?;
        if self.is_exact {
            return exact::apply_metadata(&file, entry);
        }
        self.metadata(entry).apply(file.as_fd(), Fidelity::Portable).map(drop)
    }
}

/// Creates a regular file. If the file system supports it, the file has no name until it is
/// complete, so that a killed process leaves nothing behind.
fn write_file(
    parent: &File,
    name: &[u8],
    data: &mut Source<'_>,
    buffer: &mut [u8],
) -> io::Result<File> {
    let unnamed = platform::create_unnamed(parent);
    let is_unnamed = unnamed.is_ok();
    let mut file = unnamed.or_else(|_unsupported| {
        let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
        fs::openat(parent, name, flags, Mode::RUSR | Mode::WUSR).map(File::from)
    })?;
    if let Some(map) = data.take_sparse_map() {
        file.set_len(map.size)?;
        for Extent { offset, length } in map.extents {
            file.seek(SeekFrom::Start(offset))?;
            copy(&mut data.by_ref().take(length), &mut file, buffer)?;
        }
    } else {
        copy(data, &mut file, buffer)?;
    }
    if is_unnamed {
        platform::link_unnamed(&file, parent, name)?;
    }
    Ok(file)
}

/// Copies an entry's data. A failed read is wrapped, so that it is not reported as a file error.
fn copy(data: &mut dyn Read, file: &mut File, buffer: &mut [u8]) -> io::Result<()> {
    loop {
        match data.read(buffer) {
            Ok(0) => return Ok(()),
            Ok(count) => file.write_all(&buffer[..count])?,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(io::Error::other(ArchiveError::from_stream(error))),
        }
    }
}

fn conflict(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::AlreadyExists, reason)
}

/// `None` if the name does not exist.
fn is_directory(parent: &File, name: &[u8]) -> io::Result<Option<bool>> {
    match fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW) {
        Err(Errno::NOENT) => Ok(None),
        stat => Ok(Some(FileType::from_raw_mode(stat?.st_mode) == FileType::Directory)),
    }
}

/// Opens a file that is about to be removed, if it exists. Fails for a mount point.
fn open_for_removal(parent: &File, name: &[u8]) -> io::Result<Option<File>> {
    match platform::open_child_on_same_mount(parent, name) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
            Err(conflict("cannot replace a mount point"))
        }
        opened => opened.map(Some),
    }
}

/// Removes a file or a directory tree, if it exists.
fn remove(parent: &File, name: &[u8], depth: usize) -> io::Result<()> {
    let Some(file) = open_for_removal(parent, name)? else { return Ok(()) };
    if !file.metadata()?.is_dir() {
        return Ok(fs::unlinkat(parent, name, AtFlags::empty())?);
    }
    if depth >= DEPTH_MAX {
        return Err(conflict("the directory to replace is nested too deeply"));
    }
    for child in platform::read_dir(&file)? {
        remove(&file, child?.file_name().as_bytes(), depth + 1)?;
    }
    Ok(fs::unlinkat(parent, name, AtFlags::REMOVEDIR)?)
}
