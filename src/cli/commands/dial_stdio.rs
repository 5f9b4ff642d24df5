//! `system dial-stdio`: connects the standard streams to the daemon's socket. Clients with an
//! `ssh://` host run it on the node.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::context::Context;
use crate::error::CliError;

/// Size of the copy buffers.
const COPY_BUFFER_BYTES: usize = 32 << 10;

/// Copies in both directions until the daemon closes the connection or nothing reads the output.
pub(crate) fn run(ctx: &mut Context) -> Result<(), CliError> {
    let failed = |source| CliError::Connection { request: "dial-stdio".to_owned(), source };
    let mut socket = ctx.client.connect()?;
    let writer = socket.try_clone().map_err(failed)?;
    let thread = std::thread::Builder::new().name("dial-input".to_owned());
    thread.spawn(move || forward_input(writer)).map_err(CliError::Input)?;
    let mut buffer = vec![0; COPY_BUFFER_BYTES];
    while wait_for_response(&socket) {
        match socket.read(&mut buffer) {
            Ok(0) => break,
            // The daemon closed the connection with unread input, and its response is complete.
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => break,
            Err(error) => return Err(failed(error)),
            Ok(count) => ctx.write_bytes(&buffer[..count]).and_then(|()| ctx.flush())?,
        }
    }
    Ok(())
}

/// Waits until `socket` is readable. Returns false if the reader of standard output exits first,
/// because a quiet stream would otherwise stay open after its client has disconnected.
fn wait_for_response(socket: &UnixStream) -> bool {
    let stdout = io::stdout();
    let mut polls = [
        PollFd::new(socket.as_fd(), PollFlags::POLLIN),
        PollFd::new(stdout.as_fd(), PollFlags::empty()),
    ];
    poll(&mut polls, PollTimeout::NONE).is_err() || polls[1].any() == Some(false)
}

/// Copies standard input to the daemon, and then closes only that direction.
fn forward_input(mut socket: UnixStream) {
    let mut buffer = vec![0; COPY_BUFFER_BYTES];
    while let Ok(count @ 1..) = io::stdin().read(&mut buffer)
        && socket.write_all(&buffer[..count]).is_ok()
    {}
    if socket.shutdown(Shutdown::Write).is_err() {
        // The daemon has closed the connection.
    }
}
