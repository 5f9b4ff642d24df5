//! Upload progress for an archive: one line that is redrawn in place on a terminal and erased at
//! the end. `pull_progress` renders the daemon's response.

use std::io::{self, Read, Write};
use std::time::{Duration, Instant};

use crate::base::units::human_size;

/// Redraw interval.
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);

/// A reader adapter that reports the bytes read on `screen`.
pub(crate) struct UploadProgress<R, W> {
    reader: R,
    screen: W,
    label: &'static str,
    sent: u64,
    /// Total size, if known.
    total: Option<u64>,
    last_draw: Instant,
    is_drawn: bool,
}

impl<R: Read, W: Write> UploadProgress<R, W> {
    /// An upload that finishes within one redraw interval draws nothing.
    pub(crate) fn new(reader: R, screen: W, total: Option<u64>) -> Self {
        let (label, last_draw) = ("Sending", Instant::now());
        Self { reader, screen, label, sent: 0, total, last_draw, is_drawn: false }
    }

    /// Replaces the word before the byte count.
    pub(crate) fn labelled(self, label: &'static str) -> Self {
        Self { label, ..self }
    }

    /// The bytes read so far.
    pub(crate) const fn transferred(&self) -> u64 {
        self.sent
    }

    fn draw(&mut self) -> io::Result<()> {
        self.is_drawn = true;
        let (label, sent) = (self.label, human_size(self.sent));
        match self.total.filter(|total| *total >= self.sent) {
            Some(total) => write!(self.screen, "\r\x1b[2K{label} {sent}/{}", human_size(total))?,
            None => write!(self.screen, "\r\x1b[2K{label} {sent}")?,
        }
        self.screen.flush()
    }
}

impl<R: Read, W: Write> Read for UploadProgress<R, W> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let read = self.reader.read(bytes)?;
        self.sent += read as u64;
        if read == 0 && self.is_drawn {
            self.is_drawn = false;
            write!(self.screen, "\r\x1b[2K")?;
            self.screen.flush()?;
        } else if read > 0 && self.last_draw.elapsed() >= REDRAW_INTERVAL {
            self.last_draw = Instant::now();
            self.draw()?;
        }
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_line_shows_bytes_sent_and_is_erased() {
        let mut screen = Vec::new();
        let mut upload = UploadProgress::new(&[7u8; 3_000][..], &mut screen, Some(4_000));
        upload.last_draw = Instant::now().checked_sub(REDRAW_INTERVAL).unwrap();
        io::copy(&mut upload, &mut io::sink()).unwrap();
        let text = String::from_utf8(screen).unwrap();
        assert_eq!(text, "\r\x1b[2KSending 3kB/4kB\r\x1b[2K");
        let mut screen = Vec::new();
        io::copy(&mut UploadProgress::new(&[7u8; 9][..], &mut screen, None), &mut io::sink())
            .unwrap();
        assert!(screen.is_empty(), "a fast upload draws no progress line");
    }
}
