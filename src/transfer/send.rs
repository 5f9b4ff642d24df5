//! The sending side of a pass.

use std::collections::BTreeSet;
use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::rc::Rc;

use skep_archive::descriptor_path;

use super::PassError;
use super::content::{
    BLOCK_BYTES, CHUNK_BYTES_MAX, ChunkBuffer, Hash, block_hashes, chunk_hash, next_extent,
};
use super::metadata::{Metadata, kind_of};
use super::protocol::{Channel, LinkKey, Message, WINDOW_CHUNKS_MAX};
use super::walk::{Step, Walk};

/// The most content that is hashed ahead of the responses. The sender waits at this limit.
const WINDOW_BYTES_MAX: u64 = 4 << 20;

/// Progress is reported in steps of this size.
const PROGRESS_STEP_BYTES: u64 = 256 << 10;

/// Sends the tree at `root`, and returns once the receiver needs nothing more.
pub fn send(root: &File, channel: &mut Channel<'_>) -> Result<(), PassError> {
    let mut sender = Sender {
        channel,
        walk: Walk::default(),
        links: BTreeSet::new(),
        window: VecDeque::new(),
        window_bytes: 0,
        done_bytes: 0,
        buffer: ChunkBuffer::default(),
    };
    let root = root.try_clone().and_then(|file| Ok((file.metadata()?, file)));
    let (stat, file) = root.map_err(|error| PassError::file("open", "/", &error))?;
    sender.send_entry(Vec::new(), file, &stat)?;
    while let Some(step) = sender.walk.step()? {
        match step {
            Step::Entry { name, file, stat } => sender.send_entry(name, file, &stat)?,
            Step::Leave => sender.channel.send(&Message::Leave)?,
        }
    }
    while !sender.window.is_empty() {
        sender.complete_oldest_chunk()?;
    }
    channel.send(&Message::End)?;
    channel.flush()
}

struct Sender<'a, 'b> {
    channel: &'a mut Channel<'b>,
    walk: Walk,
    /// The files with several names that were sent.
    links: BTreeSet<LinkKey>,
    window: VecDeque<Chunk>,
    window_bytes: u64,
    done_bytes: u64,
    buffer: ChunkBuffer,
}

/// A regular file that is open for reading.
struct Source {
    file: File,
    path: String,
}

impl Source {
    fn error(&self, error: &io::Error) -> PassError {
        PassError::file("read", &self.path, error)
    }
}

/// A chunk that waits for the receiver's response.
struct Chunk {
    source: Rc<Source>,
    offset: u64,
    length: u32,
    blocks: Vec<Hash>,
}

impl Sender<'_, '_> {
    fn send_entry(
        &mut self,
        name: Vec<u8>,
        file: File,
        stat: &fs::Metadata,
    ) -> Result<(), PassError> {
        let link = (!stat.is_dir() && stat.nlink() > 1).then(|| (stat.dev(), stat.ino()));
        if let Some(link) = link
            && !self.links.insert(link)
        {
            return self.channel.send(&Message::HardLink { name, link });
        }
        let path = self.walk.path(&name);
        let failed = |error| PassError::file("read", &path, &error);
        let kind = kind_of(&file, stat).map_err(failed)?;
        let metadata = Metadata::read(&file).map_err(failed)?;
        self.channel.send(&Message::Entry { name: name.clone(), kind, metadata, link })?;
        if stat.is_dir() {
            self.walk.enter(name, file)?;
        } else if stat.is_file() && stat.len() > 0 {
            let file = File::open(descriptor_path(&file)).map_err(failed)?;
            self.send_content(&Rc::new(Source { file, path }), stat.len())?;
        }
        Ok(())
    }

    /// Describes exactly `size` bytes, even if the file's size changes meanwhile.
    fn send_content(&mut self, source: &Rc<Source>, size: u64) -> Result<(), PassError> {
        let mut offset = 0;
        while offset < size {
            let extent = next_extent(&source.file, offset..size).map_err(|it| source.error(&it))?;
            if extent.start > offset {
                self.channel.send(&Message::Hole { length: extent.start - offset })?;
            }
            offset = extent.start;
            while offset < extent.end {
                let rest = u32::try_from(extent.end - offset).unwrap_or(u32::MAX);
                let length = rest.min(CHUNK_BYTES_MAX);
                self.send_chunk(source, offset, length)?;
                offset += u64::from(length);
            }
        }
        Ok(())
    }

    fn send_chunk(
        &mut self,
        source: &Rc<Source>,
        offset: u64,
        length: u32,
    ) -> Result<(), PassError> {
        while self.window.len() >= WINDOW_CHUNKS_MAX || self.window_bytes >= WINDOW_BYTES_MAX {
            self.complete_oldest_chunk()?;
        }
        let bytes = self.buffer.read(&source.file, offset, length);
        let blocks = block_hashes(bytes.map_err(|error| source.error(&error))?);
        self.channel.send_hashed(&Message::Chunk { length, hash: chunk_hash(&blocks) }, length)?;
        self.window.push_back(Chunk { source: Rc::clone(source), offset, length, blocks });
        self.window_bytes += u64::from(length);
        Ok(())
    }

    /// Waits for the response to the oldest chunk, and sends the blocks that differ.
    fn complete_oldest_chunk(&mut self) -> Result<(), PassError> {
        let Some(Chunk { source, offset, length, blocks }) = self.window.pop_front() else {
            return Ok(());
        };
        match self.channel.receive()? {
            Message::Same => {}
            Message::Differs(theirs) => {
                let bytes = self.buffer.read(&source.file, offset, length);
                let bytes = bytes.map_err(|error| source.error(&error))?;
                for (index, (block, hash)) in (0u32..).zip(bytes.chunks(BLOCK_BYTES).zip(&blocks)) {
                    if theirs.get(index as usize) != Some(hash) {
                        self.channel.send_data(&Message::Block { index }, block)?;
                    }
                }
                self.channel.send(&Message::ChunkEnd)?;
            }
            _ => return Err(PassError::protocol("an unexpected response")),
        }
        let before = self.done_bytes;
        self.window_bytes -= u64::from(length);
        self.done_bytes += u64::from(length);
        if before / PROGRESS_STEP_BYTES != self.done_bytes / PROGRESS_STEP_BYTES {
            self.channel.send(&Message::Progress(self.done_bytes))?;
        }
        Ok(())
    }
}
