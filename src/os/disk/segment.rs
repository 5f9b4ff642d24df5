//! Encoding of a log segment: a 128-byte header followed by frames. No I/O.
//!
//! ```text
//! header   magic 8 | format 4 | feature level 4 | salt 32 | sequence 8 | first index 8
//!          | previous: length 8, last index 8, last term 8, last tag 16 | crc 4 | zero 4 | tag 16
//! frame    marker 4 | length 4 | counter 8 | crc 4 | sealed records (length bytes, tag at the end)
//! ```
//! Numbers are little endian. A frame holds one append, which makes the append atomic. The CRC is
//! unencrypted and covers the 16 bytes before it and the ciphertext. The AEAD tag covers the same
//! 16 bytes and the previous tag, so no frame can be removed from the middle, moved or replaced.
//! The header's tag starts that chain.

use std::ops::Range;

use skep_base::encoding::FEATURE_LEVEL;
use skep_base::encoding::wire;
use skep_base::encoding::wire::{LogRecord, RECORD_BYTES_MAX};

use super::crypto::{FileKey, LogKey, SALT_BYTES, TAG_BYTES, Tag};

/// Bytes of a segment's header.
pub(super) const HEADER_BYTES: usize = 128;
/// Size of a frame's plaintext header.
pub(super) const FRAME_HEADER_BYTES: usize = 20;
/// The most bytes of records that one frame holds; more goes into the next one.
pub(super) const FRAME_BYTES_MAX: usize = 4 << 20;
/// The format that this release writes and reads.
pub(super) const FORMAT: u32 = 1;

const MAGIC: &[u8; 8] = b"skep-wal";
const MARKER: &[u8; 4] = b"SkeF";
const PURPOSE: &[u8] = b"skep wal segment 1";
const HEADER_COUNTER: u64 = 0;
const HEADER_SIGNED: usize = 104;

/// The end state of the previous segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct PreviousSegment {
    /// Valid length of the previous segment; anything after it was truncated.
    pub(super) length: u64,
    /// The last index in the log.
    pub(super) last_index: u64,
    /// Its term.
    pub(super) last_term: u64,
    /// The tag of the last frame, or of the header if there is no frame.
    pub(super) tag: Tag,
}

/// A segment header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Header {
    /// The feature level required to read the segment; see
    /// [`Wal::set_feature_level`](super::Wal::set_feature_level).
    pub(super) feature_level: u32,
    pub(super) salt: [u8; SALT_BYTES],
    /// The segment's sequence number, starting at 1.
    pub(super) sequence: u64,
    /// The index that the next new entry gets.
    pub(super) first_index: u64,
    pub(super) previous: PreviousSegment,
}

/// The kind of corruption or incompatibility found.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Corruption {
    /// The data is truncated.
    #[error("it is truncated")]
    Truncated,
    /// It does not begin with its magic bytes or marker.
    #[error("it has the wrong magic bytes")]
    Magic,
    /// Checksum mismatch.
    #[error("its checksum is wrong")]
    Checksum,
    /// Authentication failed.
    #[error("authentication failed: the key is wrong or the file was modified")]
    Authentication,
    /// Written by a newer release.
    #[error("format {0} is not supported by this release")]
    Format(u32),
    /// Written under a feature level that this release does not know.
    #[error("feature level {0} is not supported by this release")]
    FeatureLevel(u32),
    /// The data is inconsistent with what precedes it.
    #[error("it is inconsistent with the preceding data")]
    Order,
    /// A record cannot be decoded.
    #[error("invalid record: {0}")]
    Record(wire::WireError),
    /// The content does not match the file name.
    #[error("its content does not match its file name")]
    Name,
}

impl Corruption {
    /// Whether the data is intact but needs a newer release.
    pub(super) const fn is_newer(self) -> bool {
        matches!(self, Self::Format(_) | Self::FeatureLevel(_))
    }
}

impl Header {
    /// Returns the encoded header and its tag, which starts the tag chain.
    pub(super) fn encode(&self, key: &FileKey) -> ([u8; HEADER_BYTES], Tag) {
        let mut out = Vec::with_capacity(HEADER_BYTES);
        out.extend_from_slice(MAGIC);
        out.extend_from_slice(&FORMAT.to_le_bytes());
        out.extend_from_slice(&self.feature_level.to_le_bytes());
        out.extend_from_slice(&self.salt);
        let previous = &self.previous;
        for number in [
            self.sequence,
            self.first_index,
            previous.length,
            previous.last_index,
            previous.last_term,
        ] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        out.extend_from_slice(&previous.tag);
        let mut empty = Vec::new();
        let tag = key.seal(HEADER_COUNTER, &out, &mut empty);
        out.extend_from_slice(&crc32fast::hash(&out).to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        out.extend_from_slice(&tag);
        let mut bytes = [0; HEADER_BYTES];
        bytes.copy_from_slice(&out);
        (bytes, tag)
    }

    /// Decodes a segment header, and returns the key for its frames.
    pub(super) fn decode(
        bytes: &[u8],
        log_key: &LogKey,
    ) -> Result<(Self, FileKey, Tag), Corruption> {
        let head = bytes.first_chunk::<HEADER_BYTES>().ok_or(Corruption::Truncated)?;
        if !head.starts_with(MAGIC) {
            return Err(Corruption::Magic);
        }
        let (signed, rest) = head.split_at(HEADER_SIGNED);
        if u32_at(rest, 0) != crc32fast::hash(signed) || u32_at(rest, 4) != 0 {
            return Err(Corruption::Checksum);
        }
        if u32_at(head, 8) != FORMAT {
            return Err(Corruption::Format(u32_at(head, 8)));
        }
        let feature_level = u32_at(head, 12);
        if feature_level > FEATURE_LEVEL {
            return Err(Corruption::FeatureLevel(feature_level));
        }
        let header = Self {
            feature_level,
            salt: array_at(head, 16),
            sequence: u64_at(head, 48),
            first_index: u64_at(head, 56),
            previous: PreviousSegment {
                length: u64_at(head, 64),
                last_index: u64_at(head, 72),
                last_term: u64_at(head, 80),
                tag: array_at(head, 88),
            },
        };
        let key = log_key.for_file(&header.salt, PURPOSE);
        let tag: Tag = array_at(head, 112);
        key.open(HEADER_COUNTER, signed, &mut tag.clone()).ok_or(Corruption::Authentication)?;
        Ok((header, key, tag))
    }

    /// The key that encrypts this segment.
    pub(super) fn key(&self, log_key: &LogKey) -> FileKey {
        log_key.for_file(&self.salt, PURPOSE)
    }
}

/// Encrypts `records` (wire frames) into one frame appended to `out`, and returns its tag.
pub(super) fn seal_frame(
    key: &FileKey,
    counter: u64,
    chain: &Tag,
    mut records: Vec<u8>,
    out: &mut Vec<u8>,
) -> Tag {
    let sealed = records.len() + TAG_BYTES;
    let mut head = [0; 16];
    head[..4].copy_from_slice(MARKER);
    head[4..8].copy_from_slice(&u32::try_from(sealed).unwrap_or(u32::MAX).to_le_bytes());
    head[8..].copy_from_slice(&counter.to_le_bytes());
    let tag = key.seal(counter, &aad(&head, chain), &mut records);
    let mut crc = crc32fast::Hasher::new();
    crc.update(&head);
    crc.update(&records);
    out.extend_from_slice(&head);
    out.extend_from_slice(&crc.finalize().to_le_bytes());
    out.extend_from_slice(&records);
    tag
}

/// The ciphertext range of the frame at `at`, if its CRC is valid.
pub(super) fn frame_at(bytes: &[u8], at: usize) -> Result<Range<usize>, Corruption> {
    let frame = bytes.get(at..).ok_or(Corruption::Truncated)?;
    let (head, rest) = frame.split_at_checked(FRAME_HEADER_BYTES).ok_or(Corruption::Truncated)?;
    if !head.starts_with(MARKER) {
        return Err(Corruption::Magic);
    }
    let length = usize::try_from(u32_at(head, 4)).unwrap_or(usize::MAX);
    if !(TAG_BYTES..=FRAME_BYTES_MAX + TAG_BYTES).contains(&length) {
        return Err(Corruption::Checksum);
    }
    let sealed = rest.get(..length).ok_or(Corruption::Truncated)?;
    let mut crc = crc32fast::Hasher::new();
    crc.update(&head[..16]);
    crc.update(sealed);
    if u32_at(head, 16) != crc.finalize() {
        return Err(Corruption::Checksum);
    }
    let start = at + FRAME_HEADER_BYTES;
    Ok(start..start + length)
}

/// The offset of the first intact frame at or after `from`. The marker keeps the scan linear.
pub(super) fn next_frame(bytes: &[u8], from: usize) -> Option<usize> {
    let mut at = from;
    loop {
        let rest = bytes.get(at..)?;
        at += rest.windows(MARKER.len()).position(|window| window == MARKER)?;
        if frame_at(bytes, at).is_ok() {
            return Some(at);
        }
        at += 1;
    }
}

/// Goes through the frames of one segment in order.
#[derive(Debug)]
pub(super) struct Frames<'a> {
    bytes: &'a [u8],
    key: &'a FileKey,
    chain: Tag,
    at: usize,
    counter: u64,
}

impl<'a> Frames<'a> {
    /// `bytes` is the whole file; `chain` the header's tag.
    pub(super) fn new(bytes: &'a [u8], key: &'a FileKey, chain: Tag) -> Self {
        Self { bytes, key, chain, at: HEADER_BYTES, counter: HEADER_COUNTER }
    }

    /// Where the next frame begins, or would.
    pub(super) fn offset(&self) -> usize {
        self.at
    }

    /// The previous frame's tag, which the next frame is chained to.
    pub(super) fn chain(&self) -> Tag {
        self.chain
    }

    /// Checks the next frame's CRC.
    pub(super) fn check_crc(&self) -> Result<(), Corruption> {
        frame_at(self.bytes, self.at).map(|_range| ())
    }

    /// Whether the bytes from the next frame on are more than one append can have written. The
    /// length in a damaged frame is trusted if the fields on both sides of it are as expected.
    pub(super) fn rest_exceeds_one_frame(&self) -> bool {
        let rest = self.bytes.get(self.at..).unwrap_or_default();
        let Some((head, body)) = rest.split_at_checked(FRAME_HEADER_BYTES) else { return false };
        let length = if head.starts_with(MARKER) && u64_at(head, 8) == self.counter + 1 {
            usize::try_from(u32_at(head, 4)).unwrap_or(usize::MAX)
        } else {
            FRAME_BYTES_MAX + TAG_BYTES
        };
        body.len() > length
    }

    /// The records of the next frame.
    pub(super) fn read_frame(&mut self) -> Result<Vec<LogRecord>, Corruption> {
        let range = frame_at(self.bytes, self.at)?;
        let head = &self.bytes[self.at..self.at + 16];
        let counter = u64_at(head, 8);
        if counter <= self.counter {
            return Err(Corruption::Order);
        }
        let mut sealed = self.bytes[range.clone()].to_vec();
        let tag: Tag = array_at(&sealed, sealed.len() - TAG_BYTES);
        let text = self
            .key
            .open(counter, &aad(head, &self.chain), &mut sealed)
            .ok_or(Corruption::Authentication)?;
        let mut records = Vec::new();
        let mut rest = text;
        while !rest.is_empty() {
            let (frame, after) = wire::split(rest, RECORD_BYTES_MAX).map_err(Corruption::Record)?;
            records.push(LogRecord::decode(&frame).map_err(Corruption::Record)?);
            rest = after;
        }
        (self.at, self.counter, self.chain) = (range.end, counter, tag);
        Ok(records)
    }
}

fn aad(head: &[u8], chain: &Tag) -> Vec<u8> {
    [head, chain].concat()
}

/// `N` bytes at `at`; zeros where the caller has not checked the length.
pub(super) fn array_at<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    bytes.get(at..).and_then(|rest| rest.first_chunk()).copied().unwrap_or([0; N])
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(array_at(bytes, at))
}

pub(super) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(array_at(bytes, at))
}

/// The name of a segment's file.
pub(super) fn file_name(sequence: u64, first_index: u64) -> String {
    format!("wal-{sequence:08}-{first_index:020}.seg")
}

/// Sequence and first index of a segment's file name.
pub(super) fn parse_name(name: &str) -> Option<(u64, u64)> {
    let (sequence, index) = name.strip_circumfix("wal-", ".seg")?.split_once('-')?;
    let found = (sequence.parse().ok()?, index.parse().ok()?);
    (file_name(found.0, found.1) == name).then_some(found)
}
