//! Asks the copy's node for the hashes of a part of one file, as its disk has them.
//!
//! The source hashes the same part between its query and the response, so both disks work at once.

use std::io;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::blocks::{self, Content, ZEROS};
use super::exchange::RoundMessage;
use super::index::{Block, MESSAGE_BLOCKS_MAX};
use super::{Tree, tree};
use crate::metadata::{Metadata, kind_of};
use crate::{Channel, Message, PassError};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Query {
    pub(crate) path: Vec<u8>,
    pub(crate) blocks: Range<u32>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Response {
    /// The hash of the type, size and metadata. 0 if the copy lacks the file.
    pub(crate) header: u64,
    /// Sorted by number, without holes.
    pub(crate) blocks: Vec<Block>,
}

/// The source's end of the queries.
pub trait Peer {
    fn ask(&mut self, query: &Query) -> Result<(), PassError>;

    /// Waits for the response to the last query.
    fn response(&mut self, query: &Query) -> Result<Response, PassError>;
}

impl Peer for Channel<'_> {
    fn ask(&mut self, query: &Query) -> Result<(), PassError> {
        self.send(&Message::Round(RoundMessage::Query(query.clone())))?;
        self.flush()
    }

    fn response(&mut self, query: &Query) -> Result<Response, PassError> {
        match self.receive()? {
            Message::Round(RoundMessage::Response(response))
                if response.blocks.is_sorted_by(|(a, _), (b, _)| a < b)
                    && response.blocks.iter().all(|(number, _)| query.blocks.contains(number)) =>
            {
                Ok(response)
            }
            _ => Err(PassError::protocol("invalid hashes of its copy")),
        }
    }
}

impl Query {
    /// Responds on the copy's node.
    pub(super) fn respond(
        &self,
        tree: &Tree,
        seed: u64,
        channel: &mut Channel<'_>,
    ) -> Result<(), PassError> {
        if self.blocks.len() > MESSAGE_BLOCKS_MAX {
            return Err(PassError::protocol("a query for too many blocks"));
        }
        let response = match tree.open(&self.path)? {
            Some((file, stat)) => self
                .read(&file, &stat, seed)
                .map_err(|error| tree.error("read", &self.path, &error))?,
            None => Response::default(),
        };
        channel.send(&Message::Round(RoundMessage::Response(response)))?;
        channel.flush()
    }

    fn read(
        &self,
        file: &std::fs::File,
        stat: &std::fs::Metadata,
        seed: u64,
    ) -> io::Result<Response> {
        let header = blocks::hash_header(seed, &kind_of(file, stat)?, &Metadata::read(file)?)?;
        let range = self.blocks.start..self.blocks.end.min(blocks::count(stat.len()));
        if !stat.is_file() || range.is_empty() {
            return Ok(Response { header, blocks: Vec::new() });
        }
        let content = Content { file: tree::read(file)?, size: stat.len() };
        content.drop_cache(&range)?;
        let hashes = range.clone().zip(content.hashes(range, seed, 1, None)?);
        let hashes = hashes.filter(|(_, hash)| *hash != ZEROS);
        let blocks = hashes.map(|(number, hash)| (number, hash.to_le_bytes())).collect();
        Ok(Response { header, blocks })
    }
}

/// The positions in `known` of the blocks in this range.
pub(super) fn positions(known: &[Block], range: &Range<u32>) -> Range<usize> {
    let position = |block| known.partition_point(|(number, _)| *number < block);
    position(range.start)..position(range.end)
}
