//! Walks a tree in name order, with bounded memory, while another process may change it.

use std::collections::BinaryHeap;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStringExt;

use skep_archive::{descriptor_path, open_child_on_same_mount};

use super::PassError;

/// The most nested directories, each of which holds a descriptor. A deeper tree fails the pass.
const DEPTH_MAX: usize = 2_048;

/// The most memory for the names of one directory. A larger directory is read several times. A
/// walk holds at most three times as much.
const LISTING_BYTES_MAX: usize = if cfg!(test) { 400 } else { 2 << 20 };

/// The memory that a name takes besides its bytes.
const NAME_OVERHEAD_BYTES: usize = 48;

/// An open directory that yields its names in ascending order.
pub(super) struct Directory {
    /// An `O_PATH` descriptor.
    pub(super) file: File,
    name: Vec<u8>,
    /// The next names, in descending order.
    batch: Vec<Vec<u8>>,
    /// The memory that `batch` took when it was read.
    batch_bytes: usize,
    /// The next batch starts after this name. `None` if there is no further batch.
    resume_after: Option<Vec<u8>>,
}

impl Directory {
    /// Removes and returns the next name, unless it sorts after `limit`.
    pub(super) fn next_name(&mut self, limit: Option<&[u8]>) -> io::Result<Option<Vec<u8>>> {
        if self.batch.is_empty()
            && let Some(after) = self.resume_after.take()
        {
            self.read_batch(&after)?;
        }
        Ok(self.batch.pop_if(|name| limit.is_none_or(|limit| name.as_slice() <= limit)))
    }

    fn read_batch(&mut self, after: &[u8]) -> io::Result<()> {
        let (mut names, mut bytes) = (BinaryHeap::new(), 0);
        // The lowest name that did not fit. Higher names must not enter this batch either.
        let mut excluded: Option<Vec<u8>> = None;
        for entry in fs::read_dir(descriptor_path(&self.file))? {
            let name = entry?.file_name().into_vec();
            if name.as_slice() <= after || excluded.as_ref().is_some_and(|it| name >= *it) {
                continue;
            }
            bytes += name.len() + NAME_OVERHEAD_BYTES;
            names.push(name);
            while bytes > LISTING_BYTES_MAX {
                excluded = names.pop();
                bytes -= excluded.as_ref().map_or(0, Vec::len) + NAME_OVERHEAD_BYTES;
            }
        }
        self.resume_after = excluded.and_then(|_| names.peek().cloned());
        (self.batch, self.batch_bytes) = (names.into_sorted_vec(), bytes);
        // A name that is removed and created again may be listed twice.
        self.batch.dedup();
        self.batch.reverse();
        Ok(())
    }
}

/// The open directories from the root to the current one.
#[derive(Default)]
pub(super) struct Walk(Vec<Directory>);

/// What a walk finds next.
pub(super) enum Step {
    /// A file, opened with `O_PATH`. The caller may [`enter`](Walk::enter) a directory.
    Entry { name: Vec<u8>, file: File, stat: Box<fs::Metadata> },
    /// The end of a directory.
    Leave,
}

impl Walk {
    pub(super) fn enter(&mut self, name: Vec<u8>, file: File) -> Result<(), PassError> {
        if self.0.len() > DEPTH_MAX {
            let reason = format!("directories are nested more than {DEPTH_MAX} levels deep");
            return Err(PassError::Failed(reason.into()));
        }
        if self.0.iter().map(|it| it.batch_bytes).sum::<usize>() > 2 * LISTING_BYTES_MAX {
            self.drop_outer_batches();
        }
        let resume_after = Some(Vec::new());
        self.0.push(Directory { file, name, batch: Vec::new(), batch_bytes: 0, resume_after });
        Ok(())
    }

    /// Frees the names of all directories but the current one. They are read again later.
    fn drop_outer_batches(&mut self) {
        for index in 1..self.0.len() {
            let resume_after = Some(self.0[index].name.clone());
            let parent = &mut self.0[index - 1];
            (parent.batch, parent.batch_bytes, parent.resume_after) = (Vec::new(), 0, resume_after);
        }
    }

    pub(super) fn current(&mut self) -> Option<&mut Directory> {
        self.0.last_mut()
    }

    pub(super) fn leave(&mut self) -> Option<Directory> {
        self.0.pop()
    }

    /// The path of a name in the current directory, for messages.
    pub(super) fn path(&self, name: &[u8]) -> String {
        String::from_utf8_lossy(&self.raw_path(name)).into_owned()
    }

    pub(super) fn raw_path(&self, name: &[u8]) -> Vec<u8> {
        let parents = self.0.iter().map(|directory| directory.name.as_slice());
        let parts: Vec<&[u8]> = parents.chain([name]).collect();
        parts.join(&b'/')
    }

    /// The next step; `None` after the end of the root. Skips files that vanish.
    pub(super) fn step(&mut self) -> Result<Option<Step>, PassError> {
        while let Some(directory) = self.0.last_mut() {
            let name = match directory.next_name(None) {
                Ok(Some(name)) => name,
                Ok(None) => return Ok(self.leave().map(|_| Step::Leave)),
                Err(error) => return Err(PassError::file("list", &self.path(b""), &error)),
            };
            let opened = open_child_on_same_mount(&directory.file, &name);
            match opened.and_then(|file| Ok((Box::new(file.metadata()?), file))) {
                Ok((stat, file)) => return Ok(Some(Step::Entry { name, file, stat })),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(PassError::file("open", &self.path(&name), &error)),
            }
        }
        Ok(None)
    }
}
