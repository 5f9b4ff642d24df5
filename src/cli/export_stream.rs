//! Reads the archive of a volume or host path from a daemon.

use std::io::{self, Cursor, Read};

use super::error::error_line;
use super::output::progress_bar::ProgressBar;
use crate::model::engine::stream::{FRAME_HEADER, StdStream};
use crate::model::engine::volume::EXPORT_FRAME_BYTES_MAX;

/// The archive in the daemon's multiplexed stream. Yields only complete frames, so it always ends
/// after a whole tar block.
pub(crate) struct ExportStream<R> {
    body: R,
    frame: Cursor<Vec<u8>>,
    pub received: u64,
    estimate: Option<u64>,
    pub bar: ProgressBar,
}

impl<R: Read> ExportStream<R> {
    pub(crate) fn new(body: R, estimate: Option<u64>, bar: ProgressBar) -> Self {
        Self { body, frame: Cursor::default(), received: 0, estimate, bar }
    }

    /// `None` at the end of the response.
    fn read_frame(&mut self) -> io::Result<Option<(StdStream, Vec<u8>)>> {
        let mut header = [0; FRAME_HEADER];
        let count = self.body.read(&mut header)?;
        if count == 0 {
            return Ok(None);
        }
        self.body.read_exact(&mut header[count..])?;
        let (stream, length) = StdStream::parse(header).map_err(io::Error::other)?;
        if length > EXPORT_FRAME_BYTES_MAX {
            return Err(io::Error::other("a frame is too large"));
        }
        let mut payload = vec![0; length as usize];
        self.body.read_exact(&mut payload)?;
        Ok(Some((stream, payload)))
    }
}

impl<R: Read> Read for ExportStream<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let count = self.frame.read(buffer)?;
            if count > 0 || buffer.is_empty() {
                return Ok(count);
            }
            let frame = self.read_frame().map_err(|error| {
                io::Error::other(format!("lost the connection to the volume's node: {error}"))
            })?;
            match frame {
                // The next archive of the response follows the separator.
                None | Some((StdStream::Stdin, _)) => return Ok(0),
                Some((StdStream::Stdout, data)) => {
                    self.received += data.len() as u64;
                    self.frame = Cursor::new(data);
                    self.bar.set(self.received, self.estimate.map(|it| it.max(self.received)));
                }
                Some((StdStream::SystemError, text)) => {
                    return Err(io::Error::other(String::from_utf8_lossy(&text).into_owned()));
                }
                Some((StdStream::Stderr, text)) => {
                    self.bar.clear();
                    error_line(&String::from_utf8_lossy(&text)).map_err(io::Error::other)?;
                }
            }
        }
    }
}
