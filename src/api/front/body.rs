//! Decodes a request body in any framing (none, `Content-Length` or chunked). No I/O.

use super::chunk::{ChunkDecoder, ChunkError};
use super::head::Framing;

/// Decoder state for one body.
#[derive(Debug)]
pub(super) struct BodyDecoder {
    framing: Framing,
    decoder: ChunkDecoder,
    decoded_bytes: u64,
}

impl BodyDecoder {
    pub(super) fn new(framing: Framing) -> Self {
        Self { framing, decoder: ChunkDecoder::default(), decoded_bytes: 0 }
    }

    /// Moves body bytes from `buffer` to the end of `out`, removing chunk framing. Returns true
    /// once the body is complete.
    ///
    /// # Errors
    /// If the chunked encoding is malformed.
    pub(super) fn decode(
        &mut self,
        buffer: &mut Vec<u8>,
        out: &mut Vec<u8>,
    ) -> Result<bool, ChunkError> {
        let before = out.len();
        let used = match self.framing {
            Framing::None => 0,
            Framing::Length(length) => {
                let remaining = usize::try_from(length - self.decoded_bytes).unwrap_or(usize::MAX);
                let used = remaining.min(buffer.len());
                out.extend_from_slice(&buffer[..used]);
                used
            }
            Framing::Chunked => self.decoder.decode(buffer, out)?,
        };
        buffer.drain(..used);
        self.decoded_bytes += (out.len() - before) as u64;
        Ok(match self.framing {
            Framing::None => true,
            Framing::Length(length) => self.decoded_bytes == length,
            Framing::Chunked => self.decoder.is_done(),
        })
    }

    /// Payload bytes decoded so far.
    pub(super) const fn decoded_bytes(&self) -> u64 {
        self.decoded_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_after_the_body_stay_in_the_buffer() {
        for (framing, text, expected) in [
            (Framing::None, "next", ""),
            (Framing::Length(5), "hellonext", "hello"),
            (Framing::Chunked, "5\r\nhello\r\n0\r\n\r\nnext", "hello"),
        ] {
            let (mut body, mut out, mut buffer) =
                (BodyDecoder::new(framing), Vec::new(), Vec::new());
            let mut done = false;
            for byte in text.bytes() {
                buffer.push(byte);
                done = done || body.decode(&mut buffer, &mut out).unwrap();
            }
            assert!(done, "{framing:?}");
            assert_eq!((&*out, body.decoded_bytes()), (expected.as_bytes(), expected.len() as u64));
            assert_eq!(buffer, b"next", "{framing:?}");
        }
    }
}
