//! Compatibility with skep 0.10.0, which has feature level 13. The next release deletes this file.
//!
//! 0.10.0 reads every field of [`Message`] as this release writes it, so there is no second
//! encoding. It differs in three ways:
//!
//! - It leaves out the last field of some messages if that field is zero.
//! - It moves a volume in rounds only if a marker follows `Request` and `Accept`.
//! - It sends no `Problem` after a failure whose problem has only a cause.

use serde::de::DeserializeOwned;
use skep_model::service::Labels;
use skep_model::standby::NodeRequest;

use crate::replica::Member;
use crate::{FrameReader, Message, Usage};

// The indexes of variants of `Message`.
const OFFER: u8 = 4;
const STANDBY: u8 = 17;
const MEMBER: u8 = 18;
const ROUND: u8 = 19;

// The indexes of variants of `RoundMessage`.
const BEGIN: u8 = 0;
const DESCRIBE: u8 = 1;
const STORED: u8 = 6;

/// The bytes that 0.10.0 has left out at the end of this frame.
pub(crate) fn omitted_bytes(frame: &[u8]) -> &'static [u8] {
    match frame {
        // `Offer::has_rounds`
        [OFFER, fields @ ..] if is_exactly::<(Labels, u64, Usage, Option<u64>)>(fields) => &[0],
        // The second reserved byte, and `Round::has_slices`
        [STANDBY, fields @ ..] if is_exactly::<(NodeRequest, u8)>(fields) => &[1, 0],
        // `Round::has_slices`
        [STANDBY, fields @ ..] if is_exactly::<(NodeRequest, [u8; 2])>(fields) => &[0],
        // `new_disk_bytes`
        [MEMBER, fields @ ..] if is_exactly::<Member>(fields) => &[0; 8],
        // `Begin::counts`
        [ROUND, BEGIN, fields @ ..] if is_exactly::<[u64; 3]>(fields) => &[0],
        // `listed_clock`
        [ROUND, DESCRIBE, fields @ ..] if is_exactly::<u64>(fields) => &[0],
        // `point`, which 0.10.0 ignores
        [ROUND, STORED, fields @ ..] if is_exactly::<(u64, Option<u64>)>(fields) => &[0],
        _ => &[],
    }
}

fn is_exactly<T: DeserializeOwned>(bytes: &[u8]) -> bool {
    matches!(postcard::take_from_bytes::<T>(bytes), Ok((_, [])))
}

/// The bytes after this message that tell 0.10.0 that the sender supports rounds.
pub(crate) const fn rounds_marker(message: &Message) -> &'static [u8] {
    match message {
        Message::Request(_) | Message::Accept => &[1],
        _ => &[],
    }
}

/// Whether the failure that `reader` has just read came without a `Problem`. A node writes both
/// frames at once, so the reader need not wait for the second.
pub(crate) fn has_omitted_problem(reader: &FrameReader<'_>) -> bool {
    reader.is_drained()
}
