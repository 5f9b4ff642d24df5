//! zstd deltas between two versions of a file. A large file gets one for each chunk, against the
//! part of the old version around the same position. That bounds the memory of both sides.

use std::io;

use zstd::zstd_safe::{self, CCtx, CParameter, DCtx};

use crate::{Effort, PatchError};

/// The most bytes that one delta yields. Its frame is smaller.
pub(crate) const CHUNK_BYTES_MAX: u32 = 8 << 20;

/// The most bytes of the old version that one delta refers to.
pub(crate) const PREFIX_BYTES_MAX: u32 = 16 << 20;

/// Covers the prefix and the chunk.
const WINDOW_LOG: u32 = 25;

const QUICK_LEVEL: i32 = 3;

/// About a third smaller than the quick level for a rebuilt binary, at ten times its cost.
const THOROUGH_LEVEL: i32 = 12;

const OFFLINE_LEVEL: i32 = 19;

/// A quick delta is good enough if it has at most this share of its chunk.
const GOOD_RATIO: usize = 100;

/// The offset and the length of the prefix for the chunk at `offset` of the new version.
pub(crate) fn prefix_range(old_bytes: u64, new_bytes: u64, offset: u64) -> (u64, u64) {
    let length = old_bytes.min(PREFIX_BYTES_MAX.into());
    let middle = new_bytes.min(offset + u64::from(CHUNK_BYTES_MAX)).midpoint(offset);
    let scaled = u128::from(middle) * u128::from(old_bytes) / u128::from(new_bytes.max(1));
    let scaled = u64::try_from(scaled).unwrap_or(old_bytes);
    (scaled.saturating_sub(length / 2).min(old_bytes - length), length)
}

pub(crate) fn create(prefix: &[u8], chunk: &[u8], effort: Effort) -> io::Result<Vec<u8>> {
    let quick = compress(prefix, chunk, QUICK_LEVEL)?;
    let level = match effort {
        Effort::Offline => OFFLINE_LEVEL,
        // A file that the old version does not help with gains little from a second attempt.
        _ if (chunk.len() / GOOD_RATIO..chunk.len() / 10 * 9).contains(&quick.len()) => {
            THOROUGH_LEVEL
        }
        _ => return Ok(quick),
    };
    let thorough = compress(prefix, chunk, level)?;
    Ok(if thorough.len() < quick.len() { thorough } else { quick })
}

fn compress(prefix: &[u8], chunk: &[u8], level: i32) -> io::Result<Vec<u8>> {
    let failed = |code| io::Error::other(zstd_safe::get_error_name(code));
    let mut context = CCtx::try_create().ok_or(io::ErrorKind::OutOfMemory)?;
    context.set_parameter(CParameter::CompressionLevel(level)).map_err(failed)?;
    context.set_parameter(CParameter::WindowLog(WINDOW_LOG)).map_err(failed)?;
    // The tables of a level alone reach only the end of a large prefix.
    let is_large = prefix.len() > 128 << 10;
    context.set_parameter(CParameter::EnableLongDistanceMatching(is_large)).map_err(failed)?;
    context.ref_prefix(prefix).map_err(failed)?;
    let mut frame = Vec::with_capacity(zstd_safe::compress_bound(chunk.len()));
    context.compress2(&mut frame, chunk).map_err(failed)?;
    Ok(frame)
}

pub(crate) fn apply(prefix: &[u8], frame: &[u8], bytes: usize) -> io::Result<Vec<u8>> {
    let mut context = DCtx::try_create().ok_or(io::ErrorKind::OutOfMemory)?;
    let mut chunk = vec![0; bytes];
    match context.ref_prefix(prefix).and_then(|_| context.decompress(&mut chunk[..], frame)) {
        Ok(count) if count == bytes => Ok(chunk),
        _ => Err(PatchError::Invalid("a delta is malformed").into()),
    }
}
