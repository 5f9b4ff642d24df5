//! Decodes the chunked transfer coding (RFC 9112 section 7.1). No I/O.

/// Longest chunk extension and longest trailer section, in bytes.
const EXTRAS_BYTES_MAX: u32 = 4 << 10;

/// Maximum hex digits in a chunk size, which limits it to 2^60 bytes.
const SIZE_DIGITS_MAX: u32 = 15;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed chunked encoding")]
pub(super) struct ChunkError;

/// Incremental decoder. Input may be split at any byte.
#[derive(Clone, Debug)]
pub(super) struct ChunkDecoder {
    state: State,
    extra_bytes: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Size { value: u64, digits: u32 },
    Extension { value: u64 },
    SizeLf { value: u64 },
    Data { remaining: u64 },
    DataCr,
    DataLf,
    TrailerStart,
    Trailer,
    EndLf,
    Done,
}

impl Default for ChunkDecoder {
    fn default() -> Self {
        Self { state: State::Size { value: 0, digits: 0 }, extra_bytes: 0 }
    }
}

impl ChunkDecoder {
    /// Whether the last chunk and its trailers are read.
    #[must_use]
    pub(super) fn is_done(&self) -> bool {
        self.state == State::Done
    }

    /// Reads from `input` until it is used up or the body has ended; payload is appended to `out`.
    /// Returns how many bytes were used.
    pub(super) fn decode(&mut self, input: &[u8], out: &mut Vec<u8>) -> Result<usize, ChunkError> {
        let mut used = 0;
        while used < input.len() && self.state != State::Done {
            if let State::Data { remaining } = self.state {
                let rest = &input[used..];
                let take = usize::try_from(remaining).unwrap_or(usize::MAX).min(rest.len());
                out.extend_from_slice(&rest[..take]);
                used += take;
                let remaining = remaining - take as u64;
                self.state = if remaining == 0 { State::DataCr } else { State::Data { remaining } };
                continue;
            }
            self.state = self.transition(input[used])?;
            used += 1;
        }
        Ok(used)
    }

    fn transition(&mut self, byte: u8) -> Result<State, ChunkError> {
        let state = match (self.state, byte) {
            (State::Size { digits: 1.., value }, b'\r') => State::SizeLf { value },
            (State::Size { digits: 1.., value }, b';' | b' ' | b'\t') => State::Extension { value },
            (State::Size { value, digits }, _) => {
                let digit = char::from(byte).to_digit(16).ok_or(ChunkError)?;
                if digits == SIZE_DIGITS_MAX {
                    return Err(ChunkError);
                }
                State::Size { value: value << 4 | u64::from(digit), digits: digits + 1 }
            }
            (State::Extension { value }, b'\r') => State::SizeLf { value },
            (State::SizeLf { value: 0 }, b'\n') => State::TrailerStart,
            (State::SizeLf { value }, b'\n') => State::Data { remaining: value },
            (State::DataCr, b'\r') => State::DataLf,
            (State::DataLf, b'\n') => State::Size { value: 0, digits: 0 },
            (State::TrailerStart, b'\r') => State::EndLf,
            (State::Trailer, b'\n') => State::TrailerStart,
            (State::EndLf, b'\n') => State::Done,
            (same @ State::Extension { .. }, _) => self.count_extra_byte(same)?,
            (State::TrailerStart | State::Trailer, _) => self.count_extra_byte(State::Trailer)?,
            (
                State::SizeLf { .. }
                | State::DataCr
                | State::DataLf
                | State::EndLf
                | State::Data { .. }
                | State::Done,
                _,
            ) => return Err(ChunkError),
        };
        Ok(state)
    }

    fn count_extra_byte(&mut self, state: State) -> Result<State, ChunkError> {
        self.extra_bytes += 1;
        if self.extra_bytes > EXTRAS_BYTES_MAX { Err(ChunkError) } else { Ok(state) }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn decode_all(text: &[u8]) -> Result<(Vec<u8>, usize, bool), ChunkError> {
        let (mut decoder, mut out) = (ChunkDecoder::default(), Vec::new());
        let used = decoder.decode(text, &mut out)?;
        Ok((out, used, decoder.is_done()))
    }

    #[test]
    fn chunks_extensions_and_trailers() {
        let text = b"3\r\nabc\r\n2;x=\"y\"\r\nde\r\n0\r\nX: y\r\n\r\nGET";
        assert_eq!(decode_all(text), Ok((b"abcde".to_vec(), text.len() - 3, true)));
        assert_eq!(decode_all(b"5\r\nab"), Ok((b"ab".to_vec(), 5, false)));
        for bad in
            ["x", "\r\n", "3\r\nabcd", "3\rabc", "1111111111111111\r\n", "-1\r\n", "0\r\n\rX"]
        {
            assert_eq!(decode_all(bad.as_bytes()), Err(ChunkError), "{bad:?}");
        }
        let endless = format!("1;{}", "x".repeat(5000));
        assert_eq!(decode_all(endless.as_bytes()), Err(ChunkError));
    }

    proptest! {
        #[test]
        fn decoding_is_independent_of_input_splits(
            parts in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 1..40), 0..6),
            split_size in 1usize..9,
        ) {
            let mut text = Vec::new();
            for part in &parts {
                text.extend(format!("{:X}\r\n", part.len()).bytes());
                text.extend(part);
                text.extend(b"\r\n");
            }
            text.extend(b"0\r\n\r\n");
            let (mut decoder, mut out) = (ChunkDecoder::default(), Vec::new());
            for input in text.chunks(split_size) {
                prop_assert_eq!(decoder.decode(input, &mut out), Ok(input.len()));
            }
            prop_assert!(decoder.is_done());
            prop_assert_eq!(out, parts.concat());
        }

        #[test]
        fn arbitrary_input_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            prop_assert_eq!(decode_all(&bytes), decode_all(&bytes));
        }
    }
}
