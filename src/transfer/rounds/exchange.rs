//! Both ends of a round between two nodes.
//!
//! ```text
//! source → target    Begin
//! target → source    Accept, if the token names its state; otherwise Describe and its index
//! source → target    changes, then Commit or Suspend
//! target → source    Accept
//! ```
//!
//! Tokens are kept only in memory, so a restart or a lost connection makes the target describe its
//! copy. If the leader runs [slices](super::comparison), the target only lists the files of the roots
//! that it has from this source. The source then skips each file that has the listed size and
//! metadata and is older than the last round, and sends a [`Query`] for the hashes of the others.
//! In a move, and before a switchover, a restore or a rollout, both nodes read all their files instead.
//! Either way, only the differences are sent.

use std::cell::RefCell;

use serde::{Deserialize, Serialize};
use skep_base::time::Wall;
use skep_model::data_name::DataName;
use skep_model::standby::{Method, Summary};

use super::change::Discard;
use super::counters::{Counts, Origin};
use super::index::{self, Block};
use super::query::{Query, Response};
use super::{Change, Index, Mode, RootFilter, RoundError, Sink, Source, Tree, scan};
use crate::compress::decompress;
use crate::content::BLOCK_BYTES;
use crate::{Channel, Message, PassError};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RoundMessage {
    Begin(Begin),
    /// Precedes the target's index.
    Describe {
        /// [`Summary::source_clock`] of the copy's last round from this source, or 0. It is also 0
        /// if some files are only listed.
        source_clock: u64,
        /// The same clock for the files that are only listed, or 0 if the index has none.
        listed_clock: u64,
    },
    /// Hashes of the next entry.
    Blocks(Vec<Block>),
    /// Its children follow, up to `Leave`.
    Entry {
        name: Vec<u8>,
        header: u64,
    },
    Commit(Commit),
    Suspend,
    /// From a standby to the leader, after a round.
    Stored {
        /// The [`Summary::source_clock`] on the standby's disk.
        source_clock: u64,
        /// What the standby writes in a day, on average.
        daily_bytes: Option<u64>,
        /// The number and the time of the round's restore point. Only release 0.10.0 omits them.
        #[serde(skip_serializing_if = "Option::is_none")]
        point: Option<(u64, Wall)>,
    },
    /// A [`Change::Block`] whose bytes follow as one deflate stream.
    CompressedBlock(u32),
    Query(Query),
    Response(Response),
    /// From a holder to the leader, after a round or a slice: the comparison needs more slices.
    Comparing,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Begin {
    /// The state that the source's index describes, or 0.
    pub(crate) token: u64,
    /// Names the state after this round.
    pub next_token: u64,
    pub(crate) seed: u64,
    /// The source's counters. A move, a slice and a source that cannot read them have none.
    pub(crate) counts: Option<Counts>,
}

/// Ends a round whose changes are complete.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Commit {
    pub summary: Summary,
    /// How the round has found the changes within files.
    pub method: Method,
    /// A move and a source that cannot store its counters have none.
    pub(crate) origin: Option<Origin>,
}

/// Runs a round. `check` can still refuse its commit.
pub fn send(
    source: Source<'_>,
    index: &mut Index,
    channel: &mut Channel<'_>,
    check: &dyn Fn() -> Result<(), PassError>,
) -> Result<Summary, PassError> {
    let token = std::mem::take(&mut index.token);
    let next_token = index::random()?;
    let counts = index.counters.read(source.tree);
    let begin = Begin { token, next_token, seed: index.seed, counts };
    channel.send(&Message::Round(RoundMessage::Begin(begin)))?;
    match channel.receive()? {
        Message::Accept => {}
        Message::Round(RoundMessage::Describe { source_clock, listed_clock }) => {
            index.source_clock = source_clock;
            index.listed_clock = listed_clock;
            if listed_clock > 0 {
                index.start_comparison();
            }
            let bytes = index.receive(channel)?;
            channel.send(&Message::Progress(bytes))?;
        }
        _ => return Err(PassError::protocol("an unexpected response")),
    }
    let changed = RefCell::new(std::mem::take(&mut index.counters.changed_roots));
    let record = |key: &[u8]| {
        changed.borrow_mut().insert(key.to_vec());
        true
    };
    let result = source.run(index, &mut RootFilter::new(channel, &record));
    index.counters.changed_roots = changed.take();
    let result = match result {
        Err(RoundError::Broken(error)) => return Err(error),
        result => check().and(result.map_err(PassError::from)),
    };
    let end = match &result {
        Ok(summary) => RoundMessage::Commit(Commit {
            summary: *summary,
            method: index.hints.method(),
            origin: index.counters.commit(source.tree),
        }),
        Err(_) => RoundMessage::Suspend,
    };
    channel.send(&Message::Round(end))?;
    channel.expect(&Message::Accept)?;
    index.token = next_token;
    if let Ok(summary) = &result {
        index.source_clock = summary.source_clock;
    }
    result
}

impl Begin {
    pub(crate) fn receive(channel: &mut Channel<'_>) -> Result<Self, PassError> {
        match channel.receive()? {
            Message::Round(RoundMessage::Begin(begin)) => Ok(begin),
            _ => Err(PassError::protocol("no round")),
        }
    }

    /// Whether the source knows the state with this token. The target then sends `Accept`.
    pub const fn continues(&self, token: u64) -> bool {
        token != 0 && self.token == token
    }

    /// Reads the whole copy from its disk, and sends its index.
    pub fn describe(
        &self,
        tree: Tree,
        source_clock: u64,
        channel: &mut Channel<'_>,
    ) -> Result<(), PassError> {
        let index = self.read_index(tree, &[])?;
        channel.send(&Message::Round(RoundMessage::Describe { source_clock, listed_clock: 0 }))?;
        index.send(channel)
    }

    /// Like [`Self::describe`], but reads no content of the `listed` volumes and bind sources.
    /// `source_clock` applies only to those, and must not be 0.
    pub(crate) fn list(
        &self,
        tree: Tree,
        listed: &[DataName],
        source_clock: u64,
        channel: &mut Channel<'_>,
    ) -> Result<(), PassError> {
        let index = self.read_index(tree, listed)?;
        let describe = RoundMessage::Describe { source_clock: 0, listed_clock: source_clock };
        channel.send(&Message::Round(describe))?;
        index.send(channel)
    }

    fn read_index(&self, mut tree: Tree, listed: &[DataName]) -> Result<Index, PassError> {
        tree.roots.retain(|root| !matches!(root.locate().and_then(|it| it.open()), Ok(None)));
        let mut index = Index {
            seed: self.seed,
            source_clock: u64::MAX,
            listed_roots: listed.iter().map(|name| Tree::key(name).into_bytes()).collect(),
            ..Index::default()
        };
        scan(&tree, &mut index, &mut Discard, Mode::Plain)?;
        Ok(index)
    }
}

/// Receives the changes of a round into `tree`. Returns `None` if the round is suspended. The caller
/// sends `Accept`.
pub fn receive(
    begin: &Begin,
    tree: &Tree,
    sink: &mut dyn Sink,
    channel: &mut Channel<'_>,
) -> Result<Option<Commit>, PassError> {
    let commit = loop {
        match channel.receive()? {
            Message::Progress(_) => {}
            Message::Change(change) => sink.write(change, channel.data())?,
            Message::Round(RoundMessage::CompressedBlock(number)) => {
                let block = decompress(channel.data(), BLOCK_BYTES);
                let block = block.ok_or_else(|| PassError::protocol("an invalid block"))?;
                sink.write(Change::Block(number), &block)?;
            }
            Message::Round(RoundMessage::Query(query)) => {
                query.respond(tree, begin.seed, channel)?
            }
            Message::Round(RoundMessage::Commit(commit)) => break Some(commit),
            Message::Round(RoundMessage::Suspend) => break None,
            _ => return Err(PassError::protocol("an unexpected message")),
        }
    };
    sink.write(Change::EndOfPass, &[]).map(|()| commit)
}
