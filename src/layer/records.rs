//! The framing that all formats share: one zstd frame of records, each with its length before it.
//! A record may announce raw bytes, which follow it.

use std::io::{self, BufReader, Read, Write};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::PatchError;

/// Room for two paths of the greatest length.
const RECORD_BYTES_MAX: usize = 16 << 10;

/// The frame's window is at most 4 MiB.
const WINDOW_LOG_MAX: u32 = 22;

/// How much time a sender spends to save bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effort {
    /// The receiver is on the same machine.
    Local,
    /// Whole layers. A board compresses them about as fast as its LAN carries them.
    Bulk,
    /// Patches that a receiver waits for.
    Interactive,
    /// A file that is made once, and downloaded by many.
    Offline,
}

pub(crate) type Compressor<W> = zstd::stream::write::Encoder<'static, W>;
pub(crate) type Decompressor<R> = BufReader<zstd::stream::read::Decoder<'static, BufReader<R>>>;

pub(crate) fn compressor<W: Write>(output: W, effort: Effort) -> io::Result<Compressor<W>> {
    let level = match effort {
        Effort::Local => -20,
        Effort::Bulk => 1,
        Effort::Interactive => 7,
        Effort::Offline => 19,
    };
    let mut encoder = Compressor::new(output, level)?;
    if effort == Effort::Offline {
        encoder.window_log(WINDOW_LOG_MAX)?;
    }
    Ok(encoder)
}

pub(crate) fn decompressor<R: Read>(input: R) -> io::Result<Decompressor<R>> {
    let mut decoder = zstd::stream::read::Decoder::new(input)?.single_frame();
    decoder.window_log_max(WINDOW_LOG_MAX)?;
    Ok(BufReader::new(decoder))
}

pub(crate) fn write(output: &mut dyn Write, record: &impl Serialize) -> io::Result<()> {
    let bytes = postcard::to_vec(record).map_err(io::Error::other)?;
    let length = u16::try_from(bytes.len()).ok().filter(|_| bytes.len() <= RECORD_BYTES_MAX);
    let length = length.ok_or_else(|| io::Error::other("a file's name is too long"))?;
    output.write_all(&[&length.to_le_bytes()[..], &bytes].concat())
}

pub(crate) fn read<T: DeserializeOwned>(input: &mut dyn Read) -> io::Result<T> {
    let mut length = [0; 2];
    input.read_exact(&mut length)?;
    let length = usize::from(u16::from_le_bytes(length));
    if length > RECORD_BYTES_MAX {
        return Err(PatchError::Invalid("a record is too long").into());
    }
    let mut bytes = vec![0; length];
    input.read_exact(&mut bytes)?;
    match postcard::take_from_bytes(&bytes) {
        Ok((record, [])) => Ok(record),
        _ => Err(PatchError::Invalid("a record is malformed").into()),
    }
}

/// Copies exactly `bytes`.
pub(crate) fn copy(input: &mut dyn Read, output: &mut dyn Write, bytes: u64) -> io::Result<()> {
    let capacity = usize::try_from(bytes.min(64 << 10)).map_err(io::Error::other)?;
    let copied = io::copy(&mut BufReader::with_capacity(capacity, input.take(bytes)), output)?;
    if copied == bytes { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}
