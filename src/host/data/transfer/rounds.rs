//! Copies a moving volume in rounds, so that its final copy reads only the files that have changed.
//!
//! A move uses the stateless passes of `skep_transfer` instead if the volume does not suit rounds,
//! or if the source has lost its index. A single file always moves in rounds.

use std::path::PathBuf;
use std::time::Duration;

use skep_transfer::rounds::exchange::{self, RoundMessage};
use skep_transfer::rounds::{Applier, Index, Source, Tree, links};
use skep_transfer::{Channel, Message, PassError, Space, Usage};

use super::session::{Session, refusal};
use crate::data::bind::publish::Previous;

/// What a node remembers between the requests of a move.
#[derive(Debug)]
pub(super) enum Memory {
    Source(Box<Index>, Usage),
    /// The token of the staging copy.
    Target(u64),
    /// What a bind source has replaced. An abort undoes that until a task uses the new files.
    Published(Previous),
}

impl Session<'_> {
    pub(super) fn tree(&self, path: PathBuf) -> Tree {
        Tree::default().with(self.name, path)
    }

    pub(super) fn take_memory(&self) -> Option<Memory> {
        let (id, memory) = self.volumes.transfers.lock().memories.remove(self.name)?;
        (id == self.id).then_some(memory)
    }

    pub(super) fn remember(&self, memory: Memory) {
        self.volumes.transfers.lock().memories.insert(self.name.clone(), (self.id, memory));
    }

    /// With an index, this is the final copy.
    pub(super) fn send_rounds(
        &self,
        tree: &Tree,
        index: Option<Index>,
        usage: Usage,
        channel: &mut Channel<'_>,
    ) -> Result<(), PassError> {
        let is_final = index.is_some();
        // Nothing is paused: the first copy need not be consistent, and the final one has no writer.
        let source = Source {
            tree,
            while_paused: &|_| Ok(()),
            pause_max: Duration::ZERO,
            spool_dir: &self.volumes.root,
        };
        let mut index = index.map_or_else(Index::new, Ok)?;
        if is_final {
            index.write_time = 0;
        }
        let mut round = |index: &mut Index| exchange::send(source, index, channel, &|| Ok(()));
        let summary = round(&mut index)?;
        if !is_final {
            // The target reads its copy back from its disk, and gets what differs.
            index = Index::new()?;
            round(&mut index)?;
            self.remember(Memory::Source(Box::new(index), usage));
        } else if !summary.was_quiet && round(&mut index)?.sent_bytes > 0 {
            return Err(refusal("a process is still writing to the volume"));
        }
        channel.send(&Message::End)
    }

    pub(super) fn receive_rounds(
        &self,
        tree: &Tree,
        mut token: u64,
        space: Space<'_>,
        is_final: bool,
        channel: &mut Channel<'_>,
    ) -> Result<(), PassError> {
        let (mut applier, mut last) = (Applier::new(tree, space), None);
        let summary = loop {
            let begin = match (channel.receive()?, last) {
                (Message::Round(RoundMessage::Begin(begin)), _) => begin,
                (Message::End, Some(summary)) => break summary,
                _ => return Err(PassError::protocol("an unfinished round")),
            };
            if begin.continues(token) {
                channel.send(&Message::Accept)?;
            } else {
                links::split(tree, &mut applier)?;
                tree.sync()?;
                begin.describe(tree.clone(), 0, channel)?;
            }
            last = exchange::receive(&begin, tree, &mut applier, channel)?.map(|it| it.summary);
            token = begin.next_token;
            channel.send(&Message::Accept)?;
        };
        if !is_final {
            self.remember(Memory::Target(token));
        } else if summary.has_links {
            links::join(tree)?;
        }
        tree.sync()
    }
}
