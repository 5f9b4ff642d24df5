//! The receiving side of a pass. This file creates and removes entries; `files` writes content.
//!
//! The receiver walks its own tree in step with the sender, and removes every name that the sender
//! skips. It reuses an existing file of the right type, so that only changed blocks are sent.

mod files;

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, FileType, Mode, linkat, mkdirat, mknodat, symlinkat};
use skep_archive::{descriptor_path, open_child_on_same_mount};
use skep_os::tree::remove_tree;

use self::files::Files;
pub(super) use self::files::Target;
use super::PassError;
use super::metadata::{Metadata, kind_of};
use super::protocol::{Channel, FileKind, LinkKey, Message};
use super::space::Space;
use super::walk::Walk;

/// The kernel's limit on the length of a name.
const NAME_BYTES_MAX: usize = 255;

/// The disk space that a new entry is assumed to take.
pub(super) const ENTRY_BYTES: u64 = 4 << 10;

/// Makes the tree at `root` identical to the sender's, and syncs it. `root` must be open for
/// reading. `scratch` is a path on the same file system, which is deleted before and afterwards.
pub fn receive(
    root: &File,
    scratch: &Path,
    space: Space<'_>,
    verify: bool,
    channel: &mut Channel<'_>,
) -> Result<(), PassError> {
    let failed = |error| PassError::file("write", "/", &error);
    remove_tree(scratch).and_then(|()| std::fs::create_dir(scratch)).map_err(failed)?;
    let mut receiver = Receiver {
        walk: Walk::default(),
        levels: Vec::new(),
        links: scratch,
        reused: BTreeSet::new(),
        files: Files::new(verify),
        space,
        verify,
    };
    let Message::Entry { kind: FileKind::Directory, metadata, .. } = channel.receive()? else {
        return Err(PassError::protocol("no root directory"));
    };
    receiver.enter(Vec::new(), root.try_clone().map_err(failed)?, metadata)?;
    receiver.run(channel)?;
    remove_tree(scratch).map_err(failed)?;
    rustix::fs::syncfs(root).map_err(|error| failed(error.into()))
}

struct Receiver<'a> {
    walk: Walk,
    /// One for each directory of `walk`.
    levels: Vec<Level>,
    /// Holds a link to each file that may get further names, named after its [`LinkKey`].
    links: &'a Path,
    /// The inodes with several names that an entry has reused. Another entry must not reuse them,
    /// since the two are separate files on the sender.
    reused: BTreeSet<u64>,
    files: Files,
    space: Space<'a>,
    verify: bool,
}

struct Level {
    /// Applied last, because creating an entry changes the directory's modification time.
    metadata: Metadata,
    last_name: Vec<u8>,
}

impl Receiver<'_> {
    fn run(&mut self, channel: &mut Channel<'_>) -> Result<(), PassError> {
        loop {
            match channel.receive()? {
                Message::Progress(_) => {}
                Message::Hole { length } => self.files.hole(length)?,
                Message::Chunk { length, hash } => {
                    channel.send_hashed(&self.files.compare(length, hash)?, length)?;
                }
                Message::Block { index } => {
                    self.space.take(channel.data().len() as u64)?;
                    self.files.write_block(index, channel.data())?;
                }
                Message::ChunkEnd => self.files.end_chunk()?,
                _ if self.files.expects_content() => {
                    return Err(PassError::protocol("an incomplete file"));
                }
                Message::Entry { name, kind, metadata, link } => {
                    self.entry(name, &kind, metadata, link)?;
                }
                Message::HardLink { name, link } => self.hard_link(&name, link)?,
                Message::Leave => self.leave()?,
                Message::End if self.levels.is_empty() && self.files.is_idle() => return Ok(()),
                _ => return Err(PassError::protocol("an unexpected message")),
            }
        }
    }

    fn enter(&mut self, name: Vec<u8>, file: File, metadata: Metadata) -> Result<(), PassError> {
        self.levels.push(Level { metadata, last_name: Vec::new() });
        self.walk.enter(name, file)
    }

    fn leave(&mut self) -> Result<(), PassError> {
        let path = self.walk.path(b"");
        let failed = |error| PassError::file("write", &path, &error);
        let (Some(mut directory), Some(level)) = (self.walk.leave(), self.levels.pop()) else {
            return Err(PassError::protocol("the end of a directory outside the volume"));
        };
        while let Some(name) = directory.next_name(None).map_err(failed)? {
            remove(&directory.file, &name).map_err(failed)?;
        }
        level.metadata.apply(&directory.file, self.verify).map_err(failed)
    }

    /// Checks a name and removes the entries before it. Returns the directory, and the existing
    /// file of that name.
    fn advance_to(&mut self, name: &[u8]) -> Result<(File, Option<File>), PassError> {
        let (Some(directory), Some(level)) = (self.walk.current(), self.levels.last_mut()) else {
            return Err(PassError::protocol("a file outside the volume"));
        };
        let is_valid = name.len() <= NAME_BYTES_MAX
            && !matches!(name, b"." | b"..")
            && !name.iter().any(|byte| matches!(byte, b'/' | 0));
        if !is_valid || name <= level.last_name.as_slice() {
            return Err(PassError::protocol("an invalid or repeated file name"));
        }
        name.clone_into(&mut level.last_name);
        let mut advance = || -> io::Result<_> {
            while let Some(next) = directory.next_name(Some(name))? {
                if next == name {
                    let existing = open_child_on_same_mount(&directory.file, name)?;
                    return Ok((directory.file.try_clone()?, Some(existing)));
                }
                remove(&directory.file, &next)?;
            }
            Ok((directory.file.try_clone()?, None))
        };
        advance().map_err(|error| PassError::file("write", &self.walk.path(name), &error))
    }

    fn entry(
        &mut self,
        name: Vec<u8>,
        kind: &FileKind,
        metadata: Metadata,
        link: Option<LinkKey>,
    ) -> Result<(), PassError> {
        let (directory, existing) = self.advance_to(&name)?;
        let path = self.walk.path(&name);
        let failed = |error| PassError::file("write", &path, &error);
        let file = match existing {
            Some(file) if self.reuse(&file, kind).map_err(failed)? => file,
            existing => {
                if existing.is_some() {
                    remove(&directory, &name).map_err(failed)?;
                }
                self.space.take(ENTRY_BYTES)?;
                create(&directory, &name, kind).map_err(failed)?
            }
        };
        if let Some(link) = link {
            linkat(&directory, name.as_slice(), CWD, self.link_path(link), AtFlags::empty())
                .map_err(|error| failed(error.into()))?;
        }
        match kind {
            FileKind::Directory => self.enter(name, file, metadata),
            FileKind::Regular { size } => self.files.open(&file, path, *size, metadata),
            _ => metadata.apply(&file, self.verify).map_err(failed),
        }
    }

    /// Whether an existing file can become an entry of this kind.
    fn reuse(&mut self, file: &File, kind: &FileKind) -> io::Result<bool> {
        let stat = file.metadata()?;
        let fits = match kind {
            FileKind::Regular { .. } => stat.is_file(),
            _ => kind_of(file, &stat)? == *kind,
        };
        Ok(fits && (stat.is_dir() || stat.nlink() == 1 || self.reused.insert(stat.ino())))
    }

    fn hard_link(&mut self, name: &[u8], link: LinkKey) -> Result<(), PassError> {
        let (directory, existing) = self.advance_to(name)?;
        let (original, path) = (self.link_path(link), self.walk.path(name));
        let failed = |error| PassError::file("link", &path, &error);
        if let Some(existing) = existing {
            let inode = std::fs::symlink_metadata(&original).map_err(failed)?.ino();
            if existing.metadata().map_err(failed)?.ino() == inode {
                return Ok(());
            }
            remove(&directory, name).map_err(failed)?;
        }
        self.space.take(ENTRY_BYTES)?;
        linkat(CWD, &original, &directory, name, AtFlags::empty()).map_err(|it| failed(it.into()))
    }

    fn link_path(&self, (device, inode): LinkKey) -> PathBuf {
        self.links.join(format!("{device}-{inode}"))
    }
}

/// Creates an empty file of this kind, and opens it with `O_PATH`.
pub(super) fn create(directory: &File, name: &[u8], kind: &FileKind) -> io::Result<File> {
    let node = |file_type, device| mknodat(directory, name, file_type, Mode::RWXU, device);
    match kind {
        FileKind::Directory => mkdirat(directory, name, Mode::RWXU),
        FileKind::Symlink { target } => symlinkat(target.as_slice(), directory, name),
        FileKind::Regular { .. } => node(FileType::RegularFile, 0),
        FileKind::Fifo => node(FileType::Fifo, 0),
        FileKind::Socket => node(FileType::Socket, 0),
        FileKind::CharacterDevice { device } => node(FileType::CharacterDevice, *device),
        FileKind::BlockDevice { device } => node(FileType::BlockDevice, *device),
    }?;
    open_child_on_same_mount(directory, name)
}

pub(super) fn remove(directory: &File, name: &[u8]) -> io::Result<()> {
    remove_tree(&descriptor_path(directory).join(OsStr::from_bytes(name)))
}
