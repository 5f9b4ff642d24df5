//! Creates a tar stream from a file or a directory tree.
//!
//! The packer never follows a symbolic link and opens only regular files and directories, so a FIFO
//! or a device cannot block it. It omits sockets, the content of kernel file systems, and files
//! that are deleted while it runs. A file that grows is archived with its initial size.

use std::collections::HashMap;
use std::fs::{File, Metadata, ReadDir};
use std::io::{self, Cursor, Read, Seek, SeekFrom, Take};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::PathBuf;

use super::error::{ArchiveError, Result};
use super::metadata::{is_portable_xattr, is_volume_xattr, mtime_of, read_xattrs};
use super::reader::{Entry, Kind};
use super::sparse::{Extent, SparseMap};
use super::tree::DEPTH_MAX;
use super::{exact, header, platform};

/// Memory for the paths of files with several links. Beyond it, further links become copies.
const LINKS_BYTES_MAX: usize = 16 << 20;

/// Memory charged for each such file, in addition to its path.
const LINK_BYTES: usize = 64;

/// A tar stream. A failed read wraps an [`ArchiveError`].
#[derive(Debug)]
pub struct Packer {
    /// Header or padding bytes that precede `content`.
    pending: Cursor<Vec<u8>>,
    content: Option<Content>,
    /// The directories that are being listed, innermost last.
    directories: Vec<Directory>,
    /// The first path of each file with several links, by device and inode.
    links: HashMap<(u64, u64), Vec<u8>>,
    links_bytes: usize,
    /// Keeps holes and more attributes, and leaves the end marker to the caller.
    is_exact: bool,
    is_finished: bool,
    /// The paths in the archive that it leaves out.
    skipped: Vec<PathBuf>,
}

#[derive(Debug)]
struct Content {
    /// Limited to the current extent.
    file: Take<File>,
    /// The remaining extents.
    extents: std::vec::IntoIter<Extent>,
    path: Vec<u8>,
    size: u64,
}

#[derive(Debug)]
struct Directory {
    file: File,
    /// Ends with a slash.
    path: Vec<u8>,
    names: ReadDir,
}

impl Packer {
    /// Archives `file`, which may be an `O_PATH` descriptor, under `name`.
    pub fn new(file: File, name: &[u8]) -> Result<Self> {
        Self::start(file, name, false)
    }

    /// Archives an exact copy of `file` under `name`, without the end marker.
    pub(super) fn exact(file: File, name: &[u8]) -> Result<Self> {
        Self::start(file, name, true)
    }

    pub(super) fn without(self, skipped: Vec<PathBuf>) -> Self {
        Self { skipped, ..self }
    }

    fn start(file: File, name: &[u8], is_exact: bool) -> Result<Self> {
        let mut packer = Self {
            pending: Cursor::default(),
            content: None,
            directories: Vec::new(),
            links: HashMap::new(),
            links_bytes: 0,
            is_exact,
            is_finished: false,
            skipped: Vec::new(),
        };
        if !packer.add(file, name).map_err(|error| ArchiveError::file("archive", name, error))? {
            return Err(ArchiveError::refused("archive", name, "it is a socket"));
        }
        Ok(packer)
    }

    /// Queues the next entry, or the end of the archive.
    fn advance(&mut self) -> Result<()> {
        while let Some(directory) = self.directories.last_mut() {
            let Some(listed) = directory.names.next() else {
                self.directories.pop();
                continue;
            };
            let listed = listed.map_err(|e| ArchiveError::file("list", &directory.path, e))?;
            let name = listed.file_name();
            let path = [&directory.path, name.as_bytes()].concat();
            if self.skipped.iter().any(|it| it.as_os_str().as_bytes() == path) {
                continue;
            }
            let added = match platform::open_child(&directory.file, name.as_bytes()) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                opened => opened.and_then(|file| self.add(file, &path)),
            };
            if added.map_err(|error| ArchiveError::file("archive", &path, error))? {
                return Ok(());
            }
        }
        if !self.is_exact {
            self.pending = Cursor::new(header::trailer());
        }
        self.is_finished = true;
        Ok(())
    }

    /// Queues the entry for `file`. Returns false if tar cannot represent its type.
    fn add(&mut self, file: File, path: &[u8]) -> io::Result<bool> {
        let metadata = file.metadata()?;
        let Some(mut entry) = entry_of(&metadata, path) else { return Ok(false) };
        if let Some(first) = self.earlier_link(&metadata, path) {
            (entry.kind, entry.link) = (Kind::HardLink, first);
        }
        if self.is_exact && entry.kind != Kind::HardLink {
            entry.xattrs = exact::encode_xattrs(read_xattrs(&file, is_volume_xattr)?);
        }
        match entry.kind {
            Kind::Symlink => entry.link = platform::read_link(&file)?,
            Kind::Regular | Kind::Directory if platform::is_kernel_file_system(&file)? => {}
            Kind::Regular => return self.add_regular(&file, &metadata, entry).map(|()| true),
            Kind::Directory if self.directories.len() >= DEPTH_MAX => {
                let reason = format!("directories are nested more than {DEPTH_MAX} levels deep");
                return Err(io::Error::other(reason));
            }
            Kind::Directory => {
                self.add_portable_xattrs(&file, &mut entry)?;
                let names = platform::read_dir(&file)?;
                self.directories.push(Directory { file, path: entry.path.clone(), names });
            }
            Kind::HardLink | Kind::CharDevice | Kind::BlockDevice | Kind::Fifo => {}
        }
        self.pending = Cursor::new(header::encode(&entry));
        Ok(true)
    }

    fn add_regular(
        &mut self,
        file: &File,
        metadata: &Metadata,
        mut entry: Entry,
    ) -> io::Result<()> {
        self.add_portable_xattrs(file, &mut entry)?;
        let (file, size) = (platform::open_for_reading(file)?, metadata.len());
        let map = if self.is_exact && metadata.blocks().saturating_mul(512) < size {
            SparseMap::of_file(&file, size)?
        } else {
            SparseMap { size, extents: vec![Extent { offset: 0, length: size }] }
        };
        entry.size = map.data_bytes();
        self.pending = Cursor::new(if entry.size == size {
            header::encode(&entry)
        } else {
            let encoded_map = map.encode();
            entry.size += encoded_map.len() as u64;
            [header::encode_sparse(&entry, size), encoded_map].concat()
        });
        let (file, extents) = (file.take(0), map.extents.into_iter());
        self.content = Some(Content { file, extents, path: entry.path, size: entry.size });
        Ok(())
    }

    /// An exact copy has these attributes already.
    fn add_portable_xattrs(&self, file: &File, entry: &mut Entry) -> io::Result<()> {
        if !self.is_exact {
            // A PAX key ends at the first equals sign.
            let is_kept = |name: &[u8]| is_portable_xattr(name) && !name.contains(&b'=');
            entry.xattrs = read_xattrs(file, is_kept)?;
        }
        Ok(())
    }

    /// The path under which this file is already in the archive. Records `path` if there is none.
    fn earlier_link(&mut self, metadata: &Metadata, path: &[u8]) -> Option<Vec<u8>> {
        if metadata.is_dir() || metadata.nlink() < 2 {
            return None;
        }
        let inode = (metadata.dev(), metadata.ino());
        let first = self.links.get(&inode).cloned();
        if first.is_none() && self.links_bytes < LINKS_BYTES_MAX {
            self.links_bytes += path.len() + LINK_BYTES;
            self.links.insert(inode, path.to_vec());
        }
        first
    }

    fn fill(&mut self, buffer: &mut [u8]) -> Result<usize> {
        loop {
            let count = self.pending.read(buffer).map_err(ArchiveError::Read)?;
            if count > 0 || buffer.is_empty() || self.is_finished {
                return Ok(count);
            }
            let Some(Content { file, extents, path, size }) = &mut self.content else {
                self.advance()?;
                continue;
            };
            match file.read(buffer) {
                Ok(0) if file.limit() > 0 => {
                    let reason = "it was truncated during the copy; try again";
                    return Err(ArchiveError::refused("archive", path, reason));
                }
                Ok(0) => {
                    if let Some(Extent { offset, length }) = extents.next() {
                        let moved = file.get_mut().seek(SeekFrom::Start(offset));
                        moved.map_err(|error| ArchiveError::file("read", path, error))?;
                        file.set_limit(length);
                    } else {
                        self.pending = Cursor::new(header::padding(*size));
                        self.content = None;
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                read => return read.map_err(|error| ArchiveError::file("read", path, error)),
            }
        }
    }
}

impl Read for Packer {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.fill(buffer).map_err(io::Error::other)
    }
}

/// The entry without its size, link target and attributes. `None` for a socket.
fn entry_of(metadata: &Metadata, path: &[u8]) -> Option<Entry> {
    let kind = match metadata.file_type() {
        kind if kind.is_file() => Kind::Regular,
        kind if kind.is_dir() => Kind::Directory,
        kind if kind.is_symlink() => Kind::Symlink,
        kind if kind.is_char_device() => Kind::CharDevice,
        kind if kind.is_block_device() => Kind::BlockDevice,
        kind if kind.is_fifo() => Kind::Fifo,
        _ => return None,
    };
    Some(Entry {
        kind,
        path: if kind == Kind::Directory { [path, b"/"].concat() } else { path.to_vec() },
        link: Vec::new(),
        mode: metadata.mode() & 0o7777,
        uid: metadata.uid(),
        gid: metadata.gid(),
        size: 0,
        mtime: mtime_of(metadata),
        device: platform::device_of(metadata),
        xattrs: Vec::new(),
    })
}
