//! Applies changes in batches, each after the content that it replaces is in the undo log.

use std::fs::{self, File};
use std::ops::Range;

use skep_model::standby::Size;

use super::LogWriter;
use crate::content::{BLOCK_BYTES, ChunkBuffer};
use crate::metadata::{Metadata, kind_of};
use crate::protocol::FileKind;
use crate::rounds::apply::is_kept;
use crate::rounds::blocks::{self, Content, SECTOR_BYTES};
use crate::rounds::{Applier, Change, Sink, tree};
use crate::{FrameReader, Message, PassError, write_frame};

/// A batch ends at this size, and costs two syncs.
const BATCH_BYTES_MAX: usize = if cfg!(test) { 100 << 10 } else { 4 << 20 };

/// A file system writes no less than this.
const PAGE_BYTES: usize = 4_096;

pub(crate) struct Recorder<'a> {
    applier: Applier<'a>,
    log: LogWriter<'a>,
    /// The frames of the changes that are not applied yet.
    batch: Vec<u8>,
    /// The path of the last `Put`, and the old content if it is changed in place.
    path: Vec<u8>,
    content: Option<Content>,
    buffer: ChunkBuffer,
    /// What the copy should have after these changes. It reveals a file that was missing before.
    size: &'a mut Size,
}

impl<'a> Recorder<'a> {
    pub(crate) fn new(applier: Applier<'a>, log: LogWriter<'a>, size: &'a mut Size) -> Self {
        Self {
            applier,
            log,
            batch: Vec::new(),
            path: Vec::new(),
            content: None,
            buffer: ChunkBuffer::default(),
            size,
        }
    }

    /// Saves what a `Put` of this kind, or else a removal, destroys.
    fn save_path(&mut self, path: &[u8], new: Option<&FileKind>) -> Result<(), PassError> {
        let tree = self.applier.tree;
        self.content = None;
        self.size.files = self.size.files.wrapping_add(new.is_some().into());
        if let Some(FileKind::Regular { size }) = new {
            self.size.bytes = self.size.bytes.wrapping_add(*size);
        }
        let Some((file, stat)) = tree.open(path)? else {
            return self.log.write(Change::Remove { path: path.to_vec() }, &[]);
        };
        let kept = new.map_or(Ok(false), |kind| is_kept(&file, &stat, kind));
        if kept.map_err(|error| tree.error("read", path, &error))? {
            self.subtract(&stat);
            self.save_header(path, &file, &stat)?;
            return match new {
                Some(FileKind::Regular { size }) if *size < stat.len() => {
                    self.save_blocks(blocks::containing(*size)..u32::MAX)
                }
                _ => Ok(()),
            };
        }
        tree.visit(path, &mut |path, file, stat| {
            self.subtract(stat);
            self.save_header(path, file, stat)?;
            self.save_blocks(0..u32::MAX)
        })?;
        self.content = None;
        Ok(())
    }

    fn subtract(&mut self, stat: &fs::Metadata) {
        self.size.files = self.size.files.wrapping_sub(1);
        self.size.bytes = self.size.bytes.wrapping_sub(if stat.is_file() { stat.len() } else { 0 });
    }

    fn save_header(
        &mut self,
        path: &[u8],
        file: &File,
        stat: &fs::Metadata,
    ) -> Result<(), PassError> {
        let failed = |error| self.applier.tree.error("read", path, &error);
        let (kind, metadata) =
            (kind_of(file, stat).map_err(failed)?, Metadata::read(file).map_err(failed)?);
        let opened = stat.is_file().then(|| tree::read(file)).transpose().map_err(failed)?;
        self.content = opened.map(|file| Content { file, size: stat.len() });
        path.clone_into(&mut self.path);
        self.log.write(Change::Put { path: path.to_vec(), kind, metadata }, &[])
    }

    fn save_blocks(&mut self, Range { mut start, end }: Range<u32>) -> Result<(), PassError> {
        let Some(content) = &self.content else { return Ok(()) };
        let failed = |error| self.applier.tree.error("read", &self.path, &error);
        let end = end.min(blocks::count(content.size));
        while start < end {
            let data = content.next_data(start).map_err(failed)?.min(end);
            if data > start {
                self.log.write(Change::Zeros { start, end: data }, &[])?;
            } else if self.log.missing(start) != 0 {
                let block = content.read(&mut self.buffer, start, 1).map_err(failed)?;
                self.log.write(Change::Block(start), block)?;
            }
            start = data.max(start + 1);
        }
        Ok(())
    }

    /// Saves what a block overwrites, and adds only its differing pages to the batch.
    fn overwrite(&mut self, block: u32, new: &[u8]) -> Result<(), PassError> {
        let old =
            self.content.as_ref().map_or(Ok(&[][..]), |it| it.read(&mut self.buffer, block, 1));
        let old = old.map_err(|error| self.applier.tree.error("read", &self.path, &error))?;
        for (sector, bytes) in differing_runs(old, new, SECTOR_BYTES) {
            self.log.write(Change::Part { block, sector }, bytes)?;
        }
        for (sector, bytes) in differing_runs(new, old, PAGE_BYTES) {
            write_frame(&mut self.batch, &Message::Change(Change::Part { block, sector }), bytes)
                .map_err(PassError::Connection)?;
        }
        if self.batch.len() > BATCH_BYTES_MAX { self.apply_batch() } else { Ok(()) }
    }

    fn apply_batch(&mut self) -> Result<(), PassError> {
        self.log.write(Change::EndOfPass, &[])?;
        write_frame(&mut self.batch, &Message::End, &[]).map_err(PassError::Connection)?;
        let mut frames = self.batch.as_slice();
        let mut reader = FrameReader::new(&mut frames);
        while let Message::Change(change) = reader.read()? {
            self.applier.write(change, reader.data())?;
        }
        self.batch.clear();
        // The next segment must name the file again.
        let Some(Content { file, .. }) = self.content.take() else { return Ok(()) };
        let path = self.path.clone();
        let stat =
            file.metadata().map_err(|error| self.applier.tree.error("read", &path, &error))?;
        self.save_header(&path, &file, &stat)
    }
}

/// The runs of units in which `block` differs from `other`, each with its first sector.
fn differing_runs<'a>(block: &'a [u8], other: &[u8], unit: usize) -> Vec<(u8, &'a [u8])> {
    let (mut runs, mut first) = (Vec::new(), None);
    for sector in (0..=32u8).step_by(unit / SECTOR_BYTES) {
        let start = block.len().min(usize::from(sector) * SECTOR_BYTES);
        let range = start..block.len().min(start + unit);
        if !range.is_empty() && block.get(range.clone()) != other.get(range) {
            first.get_or_insert((sector, start));
        } else if let Some((sector, from)) = first.take() {
            runs.push((sector, &block[from..start]));
        }
    }
    runs
}

impl Sink for Recorder<'_> {
    fn write(&mut self, change: Change, data: &[u8]) -> Result<(), PassError> {
        match &change {
            Change::Put { path, kind, .. } => self.save_path(path, Some(kind))?,
            Change::Remove { path } => self.save_path(path, None)?,
            Change::Block(at) if data.len() <= BLOCK_BYTES => return self.overwrite(*at, data),
            Change::Block(_) | Change::Part { .. } => {
                return Err(PassError::protocol("an invalid block"));
            }
            Change::Zeros { start, end } => self.save_blocks(*start..*end)?,
            Change::EndOfPass => self.content = None,
        }
        let is_last = change == Change::EndOfPass;
        write_frame(&mut self.batch, &Message::Change(change), data)
            .map_err(PassError::Connection)?;
        if is_last || self.batch.len() > BATCH_BYTES_MAX { self.apply_batch() } else { Ok(()) }
    }
}
