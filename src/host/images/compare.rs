//! Compares an unpacked layer with its tar stream, without writing anything.
//!
//! Each entry is compared on its own. An entry that a later one replaces therefore differs even in
//! an intact layer. Times are not compared, and files that the stream lacks are not noticed.

use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use nix::sys::stat::makedev;
use rustix::io::Errno;
use skep_archive::metadata::is_portable_xattr;
use skep_archive::{Entry, Kind, Symlinks, TarStream, Tree, decompress, descriptor_path};

use super::blobs::COPY_BYTES;
use super::error::{ImageError, Result, read_failed};
use super::limits::{LimitedReader, Limits};
use super::unpack::{OPAQUE_XATTR, WHITEOUT, WHITEOUT_META, WHITEOUT_OPAQUE, components};

/// Returns the positions of the entries of the layer in `source` that differ from their files below
/// `root`. A file that cannot be read differs.
pub(super) fn differences(source: &mut dyn Read, root: &Path, limits: &Limits) -> Result<Vec<u64>> {
    let plain = decompress(source).map_err(read_failed)?;
    let mut tar = TarStream::new(LimitedReader::new(plain, limits.layer_bytes_max));
    let root = File::open(root).map_err(|e| ImageError::io("open", root, e))?;
    let tree = Tree::new(root, Symlinks::InRoot);
    let mut layer = Layer { tree, expected: vec![0; COPY_BYTES], actual: vec![0; COPY_BYTES] };
    let mut differences = Vec::new();
    for position in 0..limits.layer_entries_max {
        let Some(entry) = tar.next_entry()? else { break };
        // If the stream fails inside an entry, reading the next one fails too.
        if !layer.matches(&entry, &mut tar).unwrap_or(false) {
            differences.push(position);
        }
    }
    Ok(differences)
}

/// An unpacked layer, with buffers for the content of one file.
struct Layer {
    tree: Tree,
    expected: Vec<u8>,
    actual: Vec<u8>,
}

impl Layer {
    fn open(&self, parts: &[&[u8]]) -> io::Result<File> {
        self.tree.open(&[&[b".".as_slice()], parts].concat().join(&b'/'))
    }

    fn matches(&mut self, entry: &Entry, data: &mut dyn Read) -> io::Result<bool> {
        let parts = components(&entry.path, &entry.path).map_err(io::Error::other)?;
        if let Some((name, parents)) = parts.split_last()
            && name.starts_with(WHITEOUT)
        {
            return self.has_whiteout(parents, name);
        }
        let file = self.open(&parts)?;
        let meta = file.metadata()?;
        let (kind, device) =
            (meta.file_type(), makedev(entry.device.0.into(), entry.device.1.into()));
        let is_same = match entry.kind {
            Kind::HardLink => {
                let target = components(&entry.link, &entry.path).map_err(io::Error::other)?;
                return Ok(self.open(&target)?.metadata()?.ino() == meta.ino());
            }
            Kind::Regular => {
                kind.is_file() && meta.len() == entry.size && self.has_content(&file, data)?
            }
            Kind::Symlink => nix::fcntl::readlinkat(&file, "")?.as_bytes() == entry.link,
            Kind::Directory => kind.is_dir(),
            Kind::CharDevice => kind.is_char_device() && meta.rdev() == device,
            Kind::BlockDevice => kind.is_block_device() && meta.rdev() == device,
            Kind::Fifo => kind.is_fifo(),
        };
        Ok(is_same && self.has_metadata(&file, &meta, entry))
    }

    fn has_whiteout(&mut self, parents: &[&[u8]], name: &[u8]) -> io::Result<bool> {
        let hidden = match name {
            WHITEOUT_OPAQUE => b".",
            _ if name.starts_with(WHITEOUT_META) => return Ok(true),
            _ => &name[WHITEOUT.len()..],
        };
        let file = self.open(&[parents, &[hidden]].concat())?;
        let meta = file.metadata()?;
        if meta.is_dir() {
            return Ok(self.has_xattr(&file, OPAQUE_XATTR.0, OPAQUE_XATTR.1));
        }
        Ok(meta.file_type().is_char_device() && meta.rdev() == 0)
    }

    fn has_content(&mut self, file: &File, data: &mut dyn Read) -> io::Result<bool> {
        let mut file = File::open(descriptor_path(file))?;
        loop {
            let count = data.read(&mut self.expected)?;
            file.read_exact(&mut self.actual[..count])?;
            if count == 0 || self.expected[..count] != self.actual[..count] {
                return Ok(count == 0);
            }
        }
    }

    fn has_metadata(&mut self, file: &File, meta: &Metadata, entry: &Entry) -> bool {
        let has_xattrs = matches!(entry.kind, Kind::Regular | Kind::Directory);
        let mut xattrs = entry.xattrs.iter().filter(|it| has_xattrs && is_portable_xattr(&it.0));
        (meta.uid(), meta.gid()) == (entry.uid, entry.gid)
            && (entry.kind == Kind::Symlink || meta.mode() & 0o7777 == entry.mode)
            && xattrs.all(|(name, value)| self.has_xattr(file, name, value))
    }

    /// Also true if the file system cannot store the attribute.
    fn has_xattr(&mut self, file: &File, name: &[u8], value: &[u8]) -> bool {
        match rustix::fs::getxattr(descriptor_path(file), name, &mut self.actual[..]) {
            Ok(length) => self.actual[..length] == *value,
            Err(errno) => errno == Errno::NOTSUP,
        }
    }
}
