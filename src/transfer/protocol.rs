//! The messages of a volume transfer.
//!
//! A frame is a 32-bit little-endian length and a [`Message`] in postcard encoding. The bytes of a
//! block follow their message within the frame. A missing or malformed field is an error.
//!
//! The leader relays between two nodes that may run different releases, so a stream has no feature
//! level. Only append to these types: an incompatible change needs a new route. A reader skips the
//! bytes after the last field that it knows. The leader requests a new action only from nodes that
//! have its feature level.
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
//! A `Problem` follows both messages in the same write.

use std::io::{self, BufReader, BufWriter, Read, Write};

use serde::{Deserialize, Serialize};
use skep_model::data_name::DataName;
use skep_model::problem::{Fields, Problem};
use skep_model::restore_point::Point;
use skep_model::service::Labels;
use skep_model::standby::{FailureKind, NodeRequest};

use super::content::Hash;
use super::fields::{fixed_width, kind_name, standby_request};
use super::metadata::Metadata;
use super::replica::{Member, State};
use super::rounds::Change;
use super::rounds::exchange::RoundMessage;
use super::space::Usage;
use super::{Compressor, PassError, level_13};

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
    /// The files follow in [rounds](super::rounds), and not in a stateless pass.
    pub has_rounds: bool,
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
    /// Repeating the request would fail again.
    Failed {
        text: String,
        #[serde(with = "kind_name")]
        kind: FailureKind,
    },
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
    /// Replaces `Request`.
    Standby(#[serde(with = "standby_request")] NodeRequest),
    /// Precedes a round, once for each name of the request.
    Member {
        member: Member,
        /// The disk space of a member that may not have had its first round, or else 0.
        #[serde(with = "fixed_width")]
        new_disk_bytes: u64,
    },
    Round(RoundMessage),
    Change(Change),
    /// Starts a history.
    History {
        state: Box<State>,
        /// When a switchover published the sender's files, in microseconds, or else 0.
        publication_clock: u64,
    },
    /// A restore point. The changes of each of its segments follow, up to `End`.
    Point(Point),
    /// Frames of changes follow as one deflate stream. Only an undo log has it.
    Compressed,
    /// The problem whose text the preceding `Busy` or `Failed` has.
    Problem(Fields),
}

impl Message {
    /// Whether the rest of the message's frame is file content or compressed data.
    const fn has_data(&self) -> bool {
        matches!(
            self,
            Self::Block { .. }
                | Self::Change(_)
                | Self::Round(RoundMessage::CompressedBlock(_))
                | Self::Compressed
        )
    }
}

/// Writes a message and its data. Only a block or a compressed stream has data.
pub fn write_frame(out: &mut dyn Write, message: &Message, data: &[u8]) -> io::Result<()> {
    let mut encoded = postcard::to_vec(message).map_err(io::Error::other)?;
    encoded.extend_from_slice(level_13::rounds_marker(message));
    let length = u32::try_from(encoded.len() + data.len()).map_err(io::Error::other)?;
    out.write_all(&length.to_le_bytes())?;
    out.write_all(&encoded)?;
    out.write_all(data)
}

/// Reads frames from a stream.
pub struct FrameReader<'a> {
    input: BufReader<&'a mut dyn Read>,
    frame: Vec<u8>,
    /// Where the data of the last message starts.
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
        self.frame.extend_from_slice(level_13::omitted_bytes(&self.frame));
        let (message, rest) = postcard::take_from_bytes::<Message>(&self.frame)
            .map_err(|error| PassError::protocol(&format!("an invalid message: {error}")))?;
        let data_bytes = if message.has_data() { rest.len() } else { 0 };
        self.data_start = self.frame.len() - data_bytes;
        Ok(message)
    }

    /// Reads the problem that follows a `Busy` or `Failed` with this `text`.
    pub fn read_problem(&mut self, text: &str) -> Result<Problem, PassError> {
        if level_13::has_omitted_problem(self) {
            return Ok(Problem::new(text));
        }
        match self.read()? {
            Message::Problem(fields) => Ok(fields.into()),
            _ => Err(PassError::protocol("a failure without its problem")),
        }
    }

    /// The data of the last message.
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
    /// If set, a block that shrinks is sent as [`RoundMessage::CompressedBlock`].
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
            Message::Busy(text) => Err(PassError::Busy(text.into())),
            Message::Failed { text, .. } => Err(PassError::Failed(text.into())),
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

    /// The data of the last message.
    pub fn data(&self) -> &[u8] {
        self.reader.data()
    }
}
