//! Reads an endless response of the daemon for as long as a page needs it.

use std::io::{self, BufRead, BufReader, Read};
use std::time::Duration;

use crate::client::Client;
use crate::error::CliError;

/// The longest silence on a stream to the browser, and the interval of `keep_alive` calls.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout for the head of the response.
const HEAD_TIMEOUT_SECS: u64 = 15;

/// Requests `path`. Calls `keep_alive` before each read that may block, and again after each idle
/// [`HEARTBEAT_INTERVAL`]. An error from it fails the read.
pub(super) fn open<F: FnMut() -> io::Result<()>>(
    client: &Client,
    path: &str,
    keep_alive: F,
) -> Result<BufReader<impl Read + use<F>>, CliError> {
    let body = client.follow(path, HEAD_TIMEOUT_SECS, HEARTBEAT_INTERVAL)?;
    Ok(BufReader::new(Cancellable { body, keep_alive }))
}

struct Cancellable<R, F> {
    body: R,
    keep_alive: F,
}

impl<R: Read, F: FnMut() -> io::Result<()>> Read for Cancellable<R, F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            (self.keep_alive)()?;
            match self.body.read(buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return result,
            }
        }
    }
}

/// Reads a line, and discards what exceeds `limit` bytes. The result is empty at the end of input.
pub(super) fn read_line(reader: &mut impl BufRead, limit: u64) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    reader.by_ref().take(limit).read_until(b'\n', &mut line)?;
    if !line.ends_with(b"\n") {
        reader.skip_until(b'\n')?;
    }
    Ok(line)
}
