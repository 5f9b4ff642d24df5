//! Makes a directory tree on one node identical to a tree on another, over a byte stream.
//!
//! `rounds` does that for standbys and most moves, and `replica` keeps a standby's copy. The rest of
//! this page describes the stateless pass of `send` and `receive`.
//!
//! The sender walks its tree in name order and sends each entry's metadata. It splits file content
//! into holes and chunks, and sends one hash per chunk. The receiver hashes the same range of its
//! own file. If the hashes differ, it responds with the hashes of the chunk's blocks, and the sender
//! sends the blocks that differ. A window of chunks is in flight, so both nodes hash in parallel
//! and no file costs a round trip.
//!
//! A pass keeps no state and trusts no timestamp, so the next pass resumes an interrupted one. With
//! `verify`, the receiver reads back everything that it changes, and a difference fails the pass.
//!
//! **Invariant:** neither the sender's tree nor the other node is trusted. Every file is opened by
//! a single name, with `O_PATH`, without following a symbolic link or entering a mount point. Only
//! the receiver writes to its tree.
//!
//! Memory does not depend on the size or the number of files, except for about 30 bytes for each
//! file that has several hard links.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O and may use clocks, threads and randomness"
)]
#![allow(unsafe_code, reason = "system calls that nix does not wrap")]

#[macro_use]
extern crate skep_base;

mod compress;
mod content;
mod fields;
mod level_13;
mod metadata;
mod protocol;
mod receive;
pub mod replica;
pub mod rounds;
mod send;
mod space;
#[cfg(test)]
mod tests;
mod walk;

use std::io;

use skep_model::data_name::DataName;
use skep_model::problem::Problem;
use skep_model::standby::FailureKind;
use skep_os::disk::is_full;

pub use self::compress::Compressor;
pub use self::protocol::{Channel, FrameReader, Message, Offer, Operation, Request, write_frame};
pub use self::receive::receive;
pub use self::send::send;
pub use self::space::{Space, Usage};

/// Why a pass failed.
#[derive(Debug, thiserror::Error)]
pub enum PassError {
    /// The stream ended or failed.
    #[error("the connection was lost: {0}")]
    Connection(io::Error),
    /// The request may succeed later.
    #[error("{0}")]
    Busy(#[source] Problem),
    /// Repeating the request would fail again.
    #[error("{0}")]
    Failed(#[source] Problem),
    /// The same, for a cause that the leader may act on.
    #[error("{1}")]
    FailedWith(FailureKind, #[source] Problem),
}

impl PassError {
    /// The other side violated the protocol.
    pub fn protocol(what: &str) -> Self {
        Self::Failed(format!("the other node sent {what}").into())
    }

    /// An operation on the file at `path`, which is relative to the root, failed.
    fn file(operation: &str, path: &str, error: &io::Error) -> Self {
        let reason = match error.kind() {
            io::ErrorKind::CrossesDevices => {
                "it is a mount point; unmount it, or mount its disk outside \
                the data and bind it separately"
                    .to_owned()
            }
            _ => error.to_string(),
        };
        Self::of_disk(is_full(error), format!("cannot {operation} {path:?}: {reason}"))
    }

    /// A failure of this node's disk.
    pub fn of_disk(is_full: bool, problem: impl Into<Problem>) -> Self {
        if is_full {
            Self::FailedWith(FailureKind::OutOfSpace, problem.into())
        } else {
            Self::Failed(problem.into())
        }
    }

    /// The message with its remedy and its names.
    #[must_use]
    pub fn problem(&self) -> Problem {
        Problem::from_error(self)
    }

    /// Records the volumes and bind sources whose files the message may name.
    #[must_use]
    pub fn about_all<'a>(mut self, names: impl IntoIterator<Item = &'a DataName>) -> Self {
        if let Self::Busy(problem) | Self::Failed(problem) | Self::FailedWith(_, problem) =
            &mut self
        {
            *problem = std::mem::take(problem).about_all(names);
        }
        self
    }
}
