//! One change of a tree, as rounds send it and as undo logs store it.
//!
//! A change states a result and does not depend on the previous content. A sequence that a crash
//! has interrupted can therefore be applied again from its start.

use std::io::Read;

use serde::{Deserialize, Serialize};

use super::exchange::RoundMessage;
use super::query::Peer;
use crate::compress::decompress;
use crate::metadata::Metadata;
use crate::protocol::FileKind;
use crate::{Channel, FrameReader, Message, PassError, write_frame};

/// The most bytes of frames in one [`Message::Compressed`]. More are stored as they are.
pub(super) const COMPRESSED_BYTES_MAX: usize = 240 << 10;

/// The first component of a path is the key of a root of the [`Tree`](super::Tree).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// An existing directory keeps its entries, and a regular file its content up to the size.
    Put {
        path: Vec<u8>,
        kind: FileKind,
        metadata: Metadata,
    },
    /// A block of the last `Put`. Its bytes follow the message.
    Block(u32),
    /// These blocks of the last `Put` hold only zeros.
    Zeros {
        start: u32,
        end: u32,
    },
    Remove {
        path: Vec<u8>,
    },
    /// Within a pass, each path occurs once, and after its directory.
    EndOfPass,
    /// A part of a block of the last `Put`, from this sector on. Its bytes follow the message. Only
    /// an undo log stores it.
    Part {
        block: u32,
        sector: u8,
    },
}

/// Receives changes, each with the bytes that follow it.
pub trait Sink {
    fn write(&mut self, change: Change, data: &[u8]) -> Result<(), PassError>;

    /// The connection to the copy's node, if the changes go there directly.
    fn peer(&mut self) -> Option<&mut dyn Peer> {
        None
    }
}

impl Sink for Channel<'_> {
    fn peer(&mut self) -> Option<&mut dyn Peer> {
        Some(self)
    }

    fn write(&mut self, change: Change, data: &[u8]) -> Result<(), PassError> {
        if let Change::Block(number) = change
            && let Some(compressed) = self.compressor.as_mut().and_then(|it| it.compress(data))
        {
            let message = Message::Round(RoundMessage::CompressedBlock(number));
            return self.send_data(&message, &compressed);
        }
        self.send_data(&Message::Change(change), data)
    }
}

/// Passes on the changes of those roots whose key `selects` accepts.
pub struct RootFilter<'a> {
    sink: &'a mut dyn Sink,
    selects: &'a dyn Fn(&[u8]) -> bool,
    is_selected: bool,
}

impl_debug!(RootFilter<'_> { .. });

impl<'a> RootFilter<'a> {
    pub fn new(sink: &'a mut dyn Sink, selects: &'a dyn Fn(&[u8]) -> bool) -> Self {
        Self { sink, selects, is_selected: false }
    }
}

impl Sink for RootFilter<'_> {
    fn peer(&mut self) -> Option<&mut dyn Peer> {
        self.sink.peer()
    }

    fn write(&mut self, change: Change, data: &[u8]) -> Result<(), PassError> {
        if let Change::Put { path, .. } | Change::Remove { path } = &change {
            self.is_selected = (self.selects)(path.split(|it| *it == b'/').next().unwrap_or(path));
        }
        if self.is_selected || change == Change::EndOfPass {
            self.sink.write(change, data)
        } else {
            Ok(())
        }
    }
}

/// Drops all changes.
#[derive(Debug)]
pub struct Discard;

impl Sink for Discard {
    fn write(&mut self, _: Change, _: &[u8]) -> Result<(), PassError> {
        Ok(())
    }
}

/// Passes on stored changes, up to [`Message::End`].
pub(super) fn replay(input: &mut dyn Read, sink: &mut dyn Sink) -> Result<(), PassError> {
    replay_frames(input, sink)?;
    sink.write(Change::EndOfPass, &[])
}

fn replay_frames(input: &mut dyn Read, sink: &mut dyn Sink) -> Result<(), PassError> {
    let unreadable = || PassError::Failed("cannot read the stored changes".into());
    let mut reader = FrameReader::new(input);
    loop {
        match reader.read() {
            Ok(Message::Change(change)) => sink.write(change, reader.data())?,
            Ok(Message::Compressed) => {
                let frames = decompress(reader.data(), COMPRESSED_BYTES_MAX);
                let mut frames = frames.ok_or_else(unreadable)?;
                write_frame(&mut frames, &Message::End, &[]).map_err(|_error| unreadable())?;
                replay_frames(&mut frames.as_slice(), sink)?;
            }
            Ok(Message::End) => return Ok(()),
            _ => return Err(unreadable()),
        }
    }
}
