//! Passes a byte stream between two threads through a fixed number of reused buffers.

use std::io::{self, Read};

use async_channel::{Receiver, Sender};

/// Size of one buffer.
const BUFFER_BYTES: usize = 256 * 1024;

/// Maximum number of buffers. The sender blocks while all are in use.
const BUFFERS_MAX: usize = 6;

/// The sending end.
pub(super) struct PipeSender {
    filled: Sender<io::Result<Vec<u8>>>,
    returned: Receiver<Vec<u8>>,
}

/// The receiving end. It returns the source's bytes and then its error, if any.
pub(super) struct PipeReader {
    filled: Receiver<io::Result<Vec<u8>>>,
    returned: Sender<Vec<u8>>,
    current: Vec<u8>,
    position: usize,
}

pub(super) fn pipe() -> (PipeSender, PipeReader) {
    // The number of buffers bounds both channels.
    let (filled_sender, filled) = async_channel::unbounded();
    let (returned, returned_receiver) = async_channel::unbounded();
    let sender = PipeSender { filled: filled_sender, returned: returned_receiver };
    (sender, PipeReader { filled, returned, current: Vec::new(), position: 0 })
}

impl PipeSender {
    /// Sends `source` until it ends or fails, or the reader is dropped.
    pub(super) fn send_all(self, source: &mut dyn Read) {
        for number in 0u64.. {
            let mut buffer = if number < BUFFERS_MAX as u64 {
                vec![0; BUFFER_BYTES]
            } else {
                let Ok(buffer) = self.returned.recv_blocking() else { return };
                buffer
            };
            let result = fill(source, &mut buffer);
            let is_last = buffer.len() < BUFFER_BYTES;
            for message in [Ok(buffer)].into_iter().chain(result.err().map(Err)) {
                if self.filled.try_send(message).is_err() {
                    return;
                }
            }
            if is_last {
                return;
            }
        }
    }
}

/// Fills `buffer`, and truncates it if the source ends or fails first.
fn fill(source: &mut dyn Read, buffer: &mut Vec<u8>) -> io::Result<()> {
    let (mut length, mut result) = (0, Ok(()));
    while length < buffer.len() && result.is_ok() {
        match source.read(&mut buffer[length..]) {
            Ok(0) => break,
            Ok(count) => length += count,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => result = Err(e),
        }
    }
    buffer.truncate(length);
    result
}

impl Read for PipeReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.position == self.current.len() {
            let Ok(next) = self.filled.recv_blocking() else { return Ok(0) };
            let used = std::mem::replace(&mut self.current, next?);
            self.position = 0;
            if !used.is_empty() {
                // A sender that has finished needs no more buffers.
                drop(self.returned.try_send(used));
            }
        }
        let count = (&self.current[self.position..]).read(buffer)?;
        self.position += count;
        Ok(count)
    }
}
