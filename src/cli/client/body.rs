//! Reads an HTTP response body that is delimited by length, by chunks or by connection close.

use std::io::{self, BufRead, BufReader, Chain, Cursor, Read};

/// Maximum length of a chunk size line, in bytes.
const SIZE_LINE_MAX: u64 = 256;

/// A body that is read as it arrives.
#[derive(Debug)]
pub struct Body<R: Read> {
    reader: BufReader<Chain<Cursor<Vec<u8>>, R>>,
    framing: Framing,
}

#[derive(Debug)]
enum Framing {
    /// Remaining bytes.
    Length(u64),
    /// Remaining bytes of the current chunk. `first` is true before the first chunk.
    Chunked { remaining: u64, first: bool },
    /// All chunks were read.
    Done,
    /// Up to the end of the connection.
    UntilClose,
}

impl<R: Read> Body<R> {
    /// `prefetched` holds the body bytes that were read together with the head.
    pub fn new(reader: R, prefetched: Vec<u8>, chunked: bool, length: Option<u64>) -> Self {
        let framing = match (chunked, length) {
            (true, _) => Framing::Chunked { remaining: 0, first: true },
            (false, Some(length)) => Framing::Length(length),
            (false, None) => Framing::UntilClose,
        };
        Self { reader: BufReader::new(Cursor::new(prefetched).chain(reader)), framing }
    }

    /// Consumes the previous chunk's line ending and reads the next chunk's size.
    fn next_chunk(&mut self, first: bool) -> io::Result<u64> {
        let invalid_chunk =
            || io::Error::new(io::ErrorKind::InvalidData, "invalid chunk in the response");
        let mut line = String::new();
        if !first {
            self.read_line(&mut line)?;
            if !line.trim().is_empty() {
                return Err(invalid_chunk());
            }
            line.clear();
        }
        self.read_line(&mut line)?;
        let size = line.split(';').next().unwrap_or("").trim();
        u64::from_str_radix(size, 16).map_err(|_error| invalid_chunk())
    }

    fn read_line(&mut self, line: &mut String) -> io::Result<()> {
        (&mut self.reader).take(SIZE_LINE_MAX).read_line(line)?;
        if line.ends_with('\n') { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }
}

impl<R: Read> Read for Body<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if let Framing::Chunked { remaining: 0, first } = self.framing {
            let remaining = self.next_chunk(first)?;
            self.framing = if remaining == 0 {
                Framing::Done
            } else {
                Framing::Chunked { remaining, first: false }
            };
        }
        let remaining = match &mut self.framing {
            Framing::Done => return Ok(0),
            Framing::UntilClose => return self.reader.read(buffer),
            Framing::Length(remaining) | Framing::Chunked { remaining, .. } => remaining,
        };
        if *remaining == 0 || buffer.is_empty() {
            return Ok(0);
        }
        let limit = buffer.len().min(usize::try_from(*remaining).unwrap_or(usize::MAX));
        let read = self.reader.read(&mut buffer[..limit])?;
        if read == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        *remaining -= read as u64;
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(
        prefetched: &str,
        unread: &str,
        chunked: bool,
        length: Option<u64>,
    ) -> io::Result<String> {
        let mut text = String::new();
        let prefetched = prefetched.as_bytes().to_vec();
        Body::new(unread.as_bytes(), prefetched, chunked, length).read_to_string(&mut text)?;
        Ok(text)
    }

    #[test]
    fn each_framing_delimits_the_body() {
        assert_eq!(read("he", "llo, more", false, Some(5)).unwrap(), "hello");
        assert_eq!(read("he", "llo", false, None).unwrap(), "hello");
        assert_eq!(read("3\r\nh", "el\r\n2;x=y\r\nlo\r\n0\r\n\r\n", true, None).unwrap(), "hello");
    }

    #[test]
    fn truncated_body_is_an_error() {
        assert!(read("he", "", false, Some(5)).is_err());
        assert!(read("5\r\nhel", "", true, None).is_err());
        assert!(read("x\r\n", "", true, None).is_err());
        assert!(read("3\r\nhello\r\n", "", true, None).is_err());
    }
}
