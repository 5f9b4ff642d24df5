//! Copies a log stream from the daemon to standard output and standard error.

use std::io::{self, BufRead, BufReader, Read, Write};

use skep_model::engine::stream::{FRAME_HEADER, StdStream};

use crate::context::Context;
use crate::error::{CliError, plain};

/// Maximum frame size.
const FRAME_BYTES_MAX: u32 = 16 << 20;

/// Prints the stream of a container with a terminal, which has no frames.
pub(crate) fn copy_raw(body: &mut impl BufRead, ctx: &mut Context) -> Result<(), CliError> {
    loop {
        let bytes = body.fill_buf().map_err(connection_error)?;
        let length = bytes.len();
        if length == 0 {
            return Ok(());
        }
        ctx.write_bytes(bytes)?;
        ctx.flush()?;
        body.consume(length);
    }
}

fn connection_error(error: io::Error) -> CliError {
    CliError::Connection { request: "read logs".to_owned(), source: error }
}

/// Prints each frame on the stream it came from, or with `merge` on standard output.
pub(crate) fn copy_frames(
    body: &mut BufReader<impl Read>,
    ctx: &mut Context,
    merge: bool,
    mut format: impl FnMut(&[u8]) -> Vec<u8>,
) -> Result<(), CliError> {
    loop {
        if body.buffer().is_empty() {
            ctx.flush()?;
        }
        if body.fill_buf().map_err(connection_error)?.is_empty() {
            return Ok(());
        }
        let mut header = [0; FRAME_HEADER];
        body.read_exact(&mut header).map_err(connection_error)?;
        let (stream, length) =
            StdStream::parse(header).map_err(|error| plain(error.to_string()))?;
        if length > FRAME_BYTES_MAX {
            return Err(plain(format!("a log frame of {length} bytes is too long")));
        }
        let mut payload = vec![0; length as usize];
        body.read_exact(&mut payload).map_err(connection_error)?;
        match stream {
            StdStream::Stderr if !merge => {
                ctx.flush()?;
                let line = format(&payload);
                io::stderr().write_all(&line).map_err(CliError::Output)?;
            }
            StdStream::Stdin | StdStream::Stdout | StdStream::Stderr => {
                ctx.write_bytes(&format(&payload))?
            }
            StdStream::SystemError => {
                let text = String::from_utf8_lossy(&payload);
                return Err(plain(format!("error from daemon in stream: {}", text.trim_end())));
            }
        }
    }
}
