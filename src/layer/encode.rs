//! Writes the patch of a layer, from its tar stream or from its recipe.

use std::io::{self, Read, Write};
use std::time::{Duration, Instant};

use skep_base::sync::Mutex;

use crate::apply::BaseFile;
use crate::delta::{self, CHUNK_BYTES_MAX};
use crate::operations::{Operation, OperationWriter};
use crate::recipe::Recipe;
use crate::{Base, Effort, FileInfo, Files, PatchError, Region, Splitter, records};

/// A delta of a smaller file would save less than its operation costs.
const DELTA_FILE_BYTES_MIN: u64 = 256;

/// Deltas take long and are small. Flushing this often shows the receiver that the sender works.
const FLUSH_INTERVAL: Duration = Duration::from_secs(2);

/// A delta takes up to 80 MB while it is computed, so a process computes one at a time.
static DELTA_TURN: Mutex<()> = Mutex::new(());

/// Writes uncompressed operations. What is written to it as a stream becomes literals.
pub(crate) struct Encoder<'a> {
    operations: OperationWriter<&'a mut dyn Write>,
    base: &'a Base<'a>,
    effort: Effort,
    /// How many more bytes of the tar stream the receiver has already.
    skipped: u64,
    last_flush: Instant,
}

impl<'a> Encoder<'a> {
    /// The patch yields the tar stream from `offset` on.
    pub(crate) fn new(
        output: &'a mut dyn Write,
        base: &'a Base<'a>,
        effort: Effort,
        offset: u64,
    ) -> Self {
        let (operations, last_flush) = (OperationWriter::new(output), Instant::now());
        Self { operations, base, effort, skipped: offset, last_flush }
    }

    /// `files` is the listing of `tar`, which is not compressed.
    pub(crate) fn encode_tar(mut self, tar: &mut dyn Read, files: &[FileInfo]) -> io::Result<()> {
        let (mut splitter, mut files) = (Splitter::new(tar), files.iter().peekable());
        while let Some(entry) = splitter.next_entry().map_err(io::Error::other)? {
            self.write_all(splitter.framing())?;
            let position = splitter.position();
            match files.next_if(|file| file.offset == position) {
                Some(file) if self.refer(file)? => {}
                Some(file) => self.send(file, &mut splitter)?,
                None => records::copy(&mut splitter, &mut self, entry.size)?,
            }
        }
        splitter.finish(&mut self)?;
        self.operations.finish().map(drop)
    }

    /// Reads only those of the layer's `files` that the base lacks.
    pub(crate) fn encode_recipe(mut self, recipe: Recipe, files: &dyn Files) -> io::Result<()> {
        let mut input = recipe.operations()?;
        loop {
            match records::read(&mut input)? {
                Operation::End => return self.operations.finish().map(drop),
                Operation::Literal(bytes) => records::copy(&mut input, &mut self, bytes.into())?,
                Operation::Copy { path, bytes, hash: Some(hash) } => {
                    let file = FileInfo { path, bytes, hash, offset: 0 };
                    if !self.refer(&file)? {
                        let mut content = BaseFile::open(files, &file.path, bytes, Some(hash))?;
                        self.send(&file, &mut content)?;
                    }
                }
                _ => return Err(PatchError::Invalid("a recipe has a delta").into()),
            }
        }
    }

    /// Returns true if the patch needs none of the file's content.
    fn refer(&mut self, file: &FileInfo) -> io::Result<bool> {
        if let Some(skipped) = self.skipped.checked_sub(file.bytes) {
            self.skipped = skipped;
            return Ok(true);
        }
        let Some(path) = self.base.unchanged(file) else { return Ok(false) };
        if self.skipped > 0 {
            return Ok(false);
        }
        let copy = Operation::Copy { path: path.to_vec(), bytes: file.bytes, hash: None };
        self.operations.push(&copy, &[]).map(|()| true)
    }

    fn send(&mut self, file: &FileInfo, content: &mut dyn Read) -> io::Result<()> {
        let mut offset = std::mem::take(&mut self.skipped);
        records::copy(content, &mut io::sink(), offset)?;
        let base = self.base;
        let (Some((path, old)), DELTA_FILE_BYTES_MIN..) = (base.predecessor(file), file.bytes)
        else {
            return records::copy(content, self, file.bytes - offset);
        };
        while offset < file.bytes {
            let bytes = (file.bytes - offset).min(CHUNK_BYTES_MAX.into());
            let (prefix_offset, prefix_bytes) = delta::prefix_range(old.size(), file.bytes, offset);
            let prefix = old.part(prefix_offset, prefix_bytes)?;
            self.send_chunk(content, bytes, (path, prefix_offset, &prefix))?;
            offset += bytes;
        }
        Ok(())
    }

    fn send_chunk(
        &mut self,
        content: &mut dyn Read,
        bytes: u64,
        (path, prefix_offset, prefix): (&[u8], u64, &Region),
    ) -> io::Result<()> {
        let narrow = |bytes: u64| u32::try_from(bytes).map_err(io::Error::other);
        let turn = DELTA_TURN.lock();
        let mut chunk = vec![0; narrow(bytes)? as usize];
        content.read_exact(&mut chunk)?;
        let mut frame = delta::create(&prefix.to_vec()?, &chunk, self.effort)?;
        let is_smaller = frame.len() < chunk.len();
        frame = if is_smaller { frame } else { std::mem::take(&mut chunk) };
        frame.shrink_to_fit();
        // A slow receiver must not keep the others waiting.
        drop((chunk, turn));
        if is_smaller {
            let (prefix_bytes, bytes) = (narrow(prefix.size())?, narrow(bytes)?);
            let (path, frame_bytes) = (path.to_vec(), narrow(frame.len() as u64)?);
            let delta = Operation::Delta { path, prefix_offset, prefix_bytes, frame_bytes, bytes };
            self.operations.push(&delta, &frame)?;
        } else {
            self.write_all(&frame)?;
        }
        if self.effort != Effort::Offline && self.last_flush.elapsed() >= FLUSH_INTERVAL {
            self.last_flush = Instant::now();
            self.flush()?;
        }
        Ok(())
    }
}

impl Write for Encoder<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.skipped == 0 {
            return self.operations.write(bytes);
        }
        let count = bytes.len().min(usize::try_from(self.skipped).unwrap_or(usize::MAX));
        self.skipped -= count as u64;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.operations.flush()
    }
}
