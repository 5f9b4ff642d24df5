//! Reads the archive of a volume or host path from a daemon.

use std::io::{self, Cursor, Read};

use skep_model::engine::stream::{FRAME_HEADER, StdStream};
use skep_model::engine::volume::EXPORT_FRAME_BYTES_MAX;

use super::error::error_line;
use super::output::progress_bar::ProgressBar;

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

    /// Reads the next payload into `payload`. `None` at the end of the response.
    fn read_frame(&mut self, payload: &mut Vec<u8>) -> io::Result<Option<StdStream>> {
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
        payload.resize(length as usize, 0);
        self.body.read_exact(payload)?;
        Ok(Some(stream))
    }
}

impl<R: Read> Read for ExportStream<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let count = self.frame.read(buffer)?;
            if count > 0 || buffer.is_empty() {
                return Ok(count);
            }
            let mut payload = std::mem::take(&mut self.frame).into_inner();
            let stream = self.read_frame(&mut payload).map_err(|error| {
                io::Error::other(format!("lost the connection to the volume's node: {error}"))
            })?;
            match stream {
                // The next archive of the response follows the separator.
                None | Some(StdStream::Stdin) => return Ok(0),
                Some(StdStream::Stdout) => {
                    self.received += payload.len() as u64;
                    self.frame = Cursor::new(payload);
                    self.bar.set(self.received, self.estimate.map(|it| it.max(self.received)));
                }
                Some(StdStream::SystemError) => {
                    return Err(io::Error::other(String::from_utf8_lossy(&payload).into_owned()));
                }
                Some(StdStream::Stderr) => {
                    self.bar.clear();
                    error_line(&String::from_utf8_lossy(&payload)).map_err(io::Error::other)?;
                }
            }
        }
    }
}
