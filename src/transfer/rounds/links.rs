//! Hard links in a copy.
//!
//! A copy stores each further name of a file as a placeholder: a symbolic link with the file's
//! first path. Every path can then be changed and restored independently of the others.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;

use rustix::fs::{AtFlags, Mode, OFlags, linkat, openat, renameat};

use super::tree::{self, Location};
use super::{Change, Sink, Tree};
use crate::PassError;
use crate::metadata::{Metadata, kind_of};
use crate::protocol::FileKind;
use crate::receive::remove;

const PREFIX: &[u8] = b"/\x01skep-hard-link/";

/// The name under which a file is prepared, so that a crash never leaves its real name missing.
const TEMPORARY: &[u8] = b"\x01skep-hard-link";

pub(super) fn placeholder(first_path: &[u8]) -> (FileKind, Metadata) {
    (FileKind::Symlink { target: [PREFIX, first_path].concat() }, Metadata::default())
}

/// Replaces the placeholders with hard links. Safe to repeat.
pub fn join(tree: &Tree) -> Result<(), PassError> {
    for root in &tree.roots {
        tree.visit(&root.key, &mut |path, file, stat| {
            let link = || {
                let FileKind::Symlink { target } = kind_of(file, stat)? else { return Ok(()) };
                let first = target.strip_prefix(PREFIX).filter(|it| it.starts_with(&root.key));
                // A container may have made a link that only looks like a placeholder.
                let Some(from) = first.and_then(|it| tree.locate(it).ok()?) else { return Ok(()) };
                let is_file = from.open()?.is_some_and(|it| !it.1.is_dir());
                let Some(to) = tree.locate(path)?.filter(|_| is_file) else { return Ok(()) };
                to.change(&|directory, name| {
                    remove(directory, TEMPORARY)?;
                    linkat(&from.directory, &*from.name, directory, TEMPORARY, AtFlags::empty())?;
                    Ok(renameat(directory, TEMPORARY, directory, name)?)
                })
            };
            link().map_err(|error| tree.error("link", path, &error))
        })?;
    }
    Ok(())
}

/// Replaces a regular file with a copy, so that a write does not reach its names outside the tree.
pub(super) fn detach(location: &Location, file: &File) -> io::Result<()> {
    location.change(&|directory, name| {
        remove(directory, TEMPORARY)?;
        let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
        let mut copy = File::from(openat(directory, TEMPORARY, flags, Mode::RUSR | Mode::WUSR)?);
        io::copy(&mut tree::read(file)?, &mut copy)?;
        copy.sync_data()?;
        Ok(renameat(directory, TEMPORARY, directory, name)?)
    })
}

/// Emits the changes that replace the hard links of a volume with placeholders.
pub fn split(tree: &Tree, sink: &mut dyn Sink) -> Result<(), PassError> {
    for root in &tree.roots {
        let mut first_paths = BTreeMap::new();
        tree.visit(&root.key, &mut |path, _, stat| {
            if stat.is_dir() || stat.nlink() == 1 {
                return Ok(());
            }
            let first =
                first_paths.entry((stat.dev(), stat.ino())).or_insert_with(|| path.to_vec());
            if first == path {
                return Ok(());
            }
            let (kind, metadata) = placeholder(first);
            sink.write(Change::Put { path: path.to_vec(), kind, metadata }, &[])
        })?;
    }
    Ok(())
}
