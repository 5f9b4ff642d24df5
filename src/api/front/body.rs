//! Decodes a request body in any framing (none, `Content-Length` or chunked). No I/O.

use super::chunk::{BadChunk, ChunkDecoder};
use super::head::Framing;

/// Decoder state for one body.
#[derive(Debug)]
pub(super) struct Body {
    framing: Framing,
    decoder: ChunkDecoder,
    taken: u64,
}

impl Body {
    pub(super) fn new(framing: Framing) -> Self {
        Self { framing, decoder: ChunkDecoder::default(), taken: 0 }
    }

    /// Moves body bytes from `buffer` to the end of `out`, removing chunk framing. Returns true
    /// once the body is complete.
    ///
    /// # Errors
    /// If the chunked encoding is malformed.
    pub(super) fn take(
        &mut self,
        buffer: &mut Vec<u8>,
        out: &mut Vec<u8>,
    ) -> Result<bool, BadChunk> {
        let before = out.len();
        let used = match self.framing {
            Framing::None => 0,
            Framing::Length(length) => {
                let left = usize::try_from(length - self.taken).unwrap_or(usize::MAX);
                let used = left.min(buffer.len());
                out.extend_from_slice(&buffer[..used]);
                used
            }
            Framing::Chunked => self.decoder.decode(buffer, out)?,
        };
        buffer.drain(..used);
        self.taken += (out.len() - before) as u64;
        Ok(match self.framing {
            Framing::None => true,
            Framing::Length(length) => self.taken == length,
            Framing::Chunked => self.decoder.is_done(),
        })
    }

    /// Payload bytes decoded so far.
    pub(super) const fn taken(&self) -> u64 {
        self.taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_after_the_body_stay_in_the_buffer() {
        for (framing, text, wanted) in [
            (Framing::None, "next", ""),
            (Framing::Length(5), "hellonext", "hello"),
            (Framing::Chunked, "5\r\nhello\r\n0\r\n\r\nnext", "hello"),
        ] {
            let (mut body, mut out, mut buffer) = (Body::new(framing), Vec::new(), Vec::new());
            let mut done = false;
            for byte in text.bytes() {
                buffer.push(byte);
                done = done || body.take(&mut buffer, &mut out).unwrap();
            }
            assert!(done, "{framing:?}");
            assert_eq!((&*out, body.taken()), (wanted.as_bytes(), wanted.len() as u64));
            assert_eq!(buffer, b"next", "{framing:?}");
        }
    }
}
