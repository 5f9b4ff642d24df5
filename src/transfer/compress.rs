//! Compresses blocks and undo logs. Each piece is a raw deflate stream of its own.

use flate2::{Compress, Compression, Decompress, FlushCompress, FlushDecompress, Status};

/// After a piece that does not shrink, this much is not tried: photos would only waste time.
const SKIPPED_BYTES: usize = 256 << 10;

pub struct Compressor {
    deflate: Compress,
    bytes_to_skip: usize,
}

impl_debug!(Compressor);

impl Compressor {
    /// Level 1 is the quickest, but has fixed codes, and so finds only repetitions.
    pub fn new(level: u32) -> Self {
        Self { deflate: Compress::new(Compression::new(level), false), bytes_to_skip: 0 }
    }

    /// `None` unless the result is shorter.
    pub(super) fn compress(&mut self, bytes: &[u8]) -> Option<Vec<u8>> {
        if let Some(rest) = self.bytes_to_skip.checked_sub(bytes.len()) {
            self.bytes_to_skip = rest;
            return None;
        }
        // The stream has room to end, so that the encoder is never reset in the middle of one.
        let mut output = Vec::with_capacity(bytes.len() + bytes.len() / 4 + 64);
        self.deflate.reset();
        let status = self.deflate.compress_vec(bytes, &mut output, FlushCompress::Finish);
        let is_shorter = matches!(status, Ok(Status::StreamEnd)) && output.len() < bytes.len();
        self.bytes_to_skip = if is_shorter { 0 } else { SKIPPED_BYTES };
        is_shorter.then_some(output)
    }
}

/// `None` if the stream is invalid, or has more than `length_max` bytes.
pub(super) fn decompress(bytes: &[u8], length_max: usize) -> Option<Vec<u8>> {
    let mut output = Vec::with_capacity(length_max + 1);
    let status = Decompress::new(false).decompress_vec(bytes, &mut output, FlushDecompress::Finish);
    (matches!(status, Ok(Status::StreamEnd)) && output.len() <= length_max).then_some(output)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_truncated_or_oversized_stream_is_refused() {
        let stream = Compressor::new(1).compress(&[7; 1_000]).unwrap();
        assert_eq!(decompress(&stream, 1_000), Some(vec![7; 1_000]));
        assert_eq!(decompress(&stream, 999), None);
        assert_eq!(decompress(&stream[..stream.len() - 1], 1_000), None);
    }
}
