//! The messages of a volume transfer.
//!
//! A frame is a 32-bit little-endian length and a [`Message`] in postcard encoding. The bytes of a
//! block follow their message within the frame. Only append to these types: an incompatible change
//! needs a new route.
//!
//! ```text
//! manager → both     Request
//! source → target    Offer, Entry (the root), …, Leave (the root), End
//! target → source    Accept, then Same or Differs for each Chunk, then Done
//! ```
//!
//! The entries of a directory follow it in ascending order, up to its `Leave`. `Hole` and `Chunk`
//! messages follow a regular file until they cover its size. The source responds to each `Differs`,
//! in order, with `Block` messages and `ChunkEnd`. Either node may end with `Busy` or `Failed`.
//! The name of a [`FailureKind`](skep_model::standby::FailureKind) follows `Failed`. Older releases
//! neither send nor read it. A `Problem` frame may follow either message in the same write. Older
//! releases stop reading before it.

use std::io::{self, BufReader, BufWriter, Read, Write};

use serde::{Deserialize, Serialize};
use skep_model::data_name::DataName;
use skep_model::problem::Problem;
use skep_model::restore_point::Point;
use skep_model::service::Labels;
use skep_model::standby::{NodeRequest, Round};

use super::content::Hash;
use super::metadata::Metadata;
use super::replica::{Member, State};
use super::rounds::Change;
use super::rounds::exchange::RoundMessage;
use super::space::Usage;
use super::{Compressor, PassError};

/// A longer frame ends the transfer.
const FRAME_BYTES_MAX: usize = 256 << 10;

const BUFFER_BYTES: usize = 64 << 10;

/// The most chunks that wait for a response or for their blocks. Each may keep a file open. The
/// sender waits at this limit, and the receiver fails beyond it.
pub(super) const WINDOW_CHUNKS_MAX: usize = 128;

/// Hashes are flushed after this many bytes of content, so that the other node does not idle.
const FLUSH_WORK_BYTES: u64 = 256 << 10;

/// The work of opening a file, in bytes of content.
const FILE_WORK_BYTES: u64 = 8 << 10;

/// Follows `Request`, `Offer` and `Accept` if their senders, and those before, agree to use rounds.
/// An older release ignores it.
pub const WITH_ROUNDS: &[u8] = &[1];

/// Follow a request to send or receive a round whose `is_compact` is set, or also its `has_slices`.
const WITH_COMPRESSION: &[u8] = &[1, 1];
const WITH_SLICES: &[u8] = &[1, 1, 1];

/// The bytes that follow a request for this round.
pub const fn round_features(round: &Round) -> &'static [u8] {
    match round {
        Round { has_slices: true, .. } => WITH_SLICES,
        Round { is_compact: true, .. } => WITH_COMPRESSION,
        _ => WITH_ROUNDS,
    }
}

/// A received round, with the flags from the bytes that have followed its request.
pub fn with_features(round: Round, features: &[u8]) -> Round {
    Round {
        is_compact: features.starts_with(WITH_COMPRESSION),
        has_slices: features.starts_with(WITH_SLICES),
        ..round
    }
}

/// What a manager asks of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// Identifies the move. Later moves have higher IDs.
    pub id: u64,
    pub volume: DataName,
    pub operation: Operation,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    Send { is_final: bool },
    Receive { is_final: bool },
    Publish,
    RemoveSource,
    Abort,
}

/// The volume that the source is about to send.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    pub labels: Labels,
    pub created_us: u64,
    pub usage: Usage,
    /// Set from the final pass on. It stays the same until a container uses the volume again.
    pub freeze_token: Option<u64>,
}

/// Identifies a file with several names on the source: its device and inode numbers.
pub(super) type LinkKey = (u64, u64);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileKind {
    Directory,
    Regular { size: u64 },
    Symlink { target: Vec<u8> },
    Fifo,
    Socket,
    CharacterDevice { device: u64 },
    BlockDevice { device: u64 },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    Request(Request),
    /// The request succeeded.
    Done,
    /// The request failed, but may succeed later.
    Busy(String),
    Failed(String),
    Offer(Offer),
    Accept,
    /// The bytes of content that are compared or sent so far. Only the manager uses it.
    Progress(u64),
    /// A file. The root has an empty name. `link` is set if further names may follow.
    Entry {
        name: Vec<u8>,
        kind: FileKind,
        metadata: Metadata,
        link: Option<LinkKey>,
    },
    /// Another name of an earlier entry.
    HardLink {
        name: Vec<u8>,
        link: LinkKey,
    },
    /// The end of the current directory.
    Leave,
    Hole {
        length: u64,
    },
    Chunk {
        length: u32,
        hash: Hash,
    },
    Same,
    /// The hashes of the chunk's first blocks. The target lacks the others.
    Differs(Vec<Hash>),
    /// A block of the oldest chunk that differs.
    Block {
        index: u32,
    },
    ChunkEnd,
    End,
    /// Replaces `Request`. This message and the later ones need feature level 9.
    Standby(NodeRequest),
    /// Precedes a round, once for each name of the request. The disk space that a new member takes
    /// may follow, as 8 little-endian bytes.
    Member(Member),
    Round(RoundMessage),
    Change(Change),
    /// Starts a history. This message and the next need feature level 11.
    History(Box<State>),
    /// A restore point. The changes of each of its segments follow, up to `End`.
    Point(Point),
    /// Frames of changes follow as one deflate stream. Only a compact undo log has it.
    Compressed,
    /// The fields of the text in the preceding `Busy` or `Failed`.
    Problem(Problem),
}

/// Writes a message and the bytes that follow it.
pub fn write_frame(out: &mut dyn Write, message: &Message, data: &[u8]) -> io::Result<()> {
    let encoded = postcard::to_vec(message).map_err(io::Error::other)?;
    let length = u32::try_from(encoded.len() + data.len()).map_err(io::Error::other)?;
    out.write_all(&length.to_le_bytes())?;
    out.write_all(&encoded)?;
    out.write_all(data)
}

/// Reads frames from a stream.
pub struct FrameReader<'a> {
    input: BufReader<&'a mut dyn Read>,
    frame: Vec<u8>,
    /// Where the bytes after the last message start.
    data_start: usize,
}

impl_debug!(FrameReader<'_> { .. });

impl<'a> FrameReader<'a> {
    pub fn new(input: &'a mut dyn Read) -> Self {
        let input = BufReader::with_capacity(BUFFER_BYTES, input);
        Self { input, frame: Vec::new(), data_start: 0 }
    }

    pub fn read(&mut self) -> Result<Message, PassError> {
        let mut length = [0; 4];
        self.input.read_exact(&mut length).map_err(PassError::Connection)?;
        let length = usize::try_from(u32::from_le_bytes(length)).unwrap_or(usize::MAX);
        if length > FRAME_BYTES_MAX {
            return Err(PassError::protocol("a message that is too long"));
        }
        self.frame.resize(length, 0);
        self.input.read_exact(&mut self.frame).map_err(PassError::Connection)?;
        let (message, data) = postcard::take_from_bytes(&self.frame)
            .map_err(|error| PassError::protocol(&format!("an invalid message: {error}")))?;
        self.data_start = length - data.len();
        Ok(message)
    }

    /// The problem whose `text` the last message had. Never waits for a node that sends no fields.
    pub fn read_problem(&mut self, text: &str) -> Problem {
        match (!self.is_drained()).then(|| self.read()) {
            Some(Ok(Message::Problem(fields))) => Problem::from_text(text, [&fields]),
            _ => Problem::new(text),
        }
    }

    /// The bytes that followed the last message.
    pub fn data(&self) -> &[u8] {
        self.frame.get(self.data_start..).unwrap_or_default()
    }

    /// Whether the next read has to wait for the stream.
    pub fn is_drained(&self) -> bool {
        self.input.buffer().is_empty()
    }
}

/// Both directions of a stream. Buffers output until it has to wait for input.
pub struct Channel<'a> {
    reader: FrameReader<'a>,
    output: BufWriter<&'a mut dyn Write>,
    /// The work behind the messages in the buffer.
    unflushed_work: u64,
    /// Set if the other node and the leader can read [`RoundMessage::CompressedBlock`].
    pub compressor: Option<Compressor>,
}

impl_debug!(Channel<'_> { .. });

impl<'a> Channel<'a> {
    pub fn new(input: &'a mut dyn Read, output: &'a mut dyn Write) -> Self {
        let output = BufWriter::with_capacity(BUFFER_BYTES, output);
        Self { reader: FrameReader::new(input), output, unflushed_work: 0, compressor: None }
    }

    pub fn send(&mut self, message: &Message) -> Result<(), PassError> {
        self.send_data(message, &[])
    }

    pub fn send_data(&mut self, message: &Message, data: &[u8]) -> Result<(), PassError> {
        write_frame(&mut self.output, message, data).map_err(PassError::Connection)
    }

    /// Sends the result of hashing `bytes`.
    pub(super) fn send_hashed(&mut self, message: &Message, bytes: u32) -> Result<(), PassError> {
        self.send(message)?;
        self.unflushed_work += u64::from(bytes) + FILE_WORK_BYTES;
        if self.unflushed_work >= FLUSH_WORK_BYTES { self.flush() } else { Ok(()) }
    }

    pub fn flush(&mut self) -> Result<(), PassError> {
        self.unflushed_work = 0;
        self.output.flush().map_err(PassError::Connection)
    }

    /// The next message. The other side's `Busy` and `Failed` become errors.
    pub fn receive(&mut self) -> Result<Message, PassError> {
        if self.reader.is_drained() {
            self.flush()?;
        }
        match self.reader.read()? {
            Message::Busy(reason) => Err(PassError::Busy(reason.into())),
            Message::Failed(reason) => Err(PassError::Failed(reason.into())),
            message => Ok(message),
        }
    }

    pub fn expect(&mut self, message: &Message) -> Result<(), PassError> {
        if self.receive()? == *message {
            Ok(())
        } else {
            Err(PassError::protocol("an unexpected response"))
        }
    }

    /// The bytes that followed the last message.
    pub fn data(&self) -> &[u8] {
        self.reader.data()
    }
}
