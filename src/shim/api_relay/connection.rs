//! Copies bytes between two stream sockets, and closes each direction separately.
//!
//! The shim buffers nothing: it peeks at the source and consumes only what the destination accepted.

use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags};
use nix::sys::socket::{MsgFlags, Shutdown, recv, send, shutdown};

use super::Ready;

/// Bytes copied per direction and loop iteration.
const CHUNK_BYTES: usize = 32 << 10;

/// The state of one direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Flow {
    /// Waits for data from the source.
    Reading,
    /// Waits for buffer space at the destination.
    Blocked,
    Closed,
}

/// A client's connection and its connection to the daemon.
#[derive(Debug)]
pub(super) struct Connection {
    sockets: [OwnedFd; 2],
    /// `flows[i]` reads from `sockets[i]` and writes to the other socket.
    flows: [Flow; 2],
}

impl Connection {
    pub(super) const fn new(client: OwnedFd, daemon: OwnedFd) -> Self {
        Self { sockets: [client, daemon], flows: [Flow::Reading; 2] }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.flows == [Flow::Closed; 2]
    }

    pub(super) fn poll_fds(&self) -> impl Iterator<Item = PollFd<'_>> {
        (0..2).filter_map(|side| {
            let (reads, writes) = (self.flows[side], self.flows[1 - side]);
            let mut flags = PollFlags::empty();
            flags.set(PollFlags::POLLIN, reads == Flow::Reading);
            flags.set(PollFlags::POLLOUT, writes == Flow::Blocked);
            // `poll` reports a hangup whatever the flags, so a socket is left out once its hangup
            // changes nothing.
            let is_polled = reads == Flow::Reading || writes != Flow::Closed;
            is_polled.then(|| PollFd::new(self.sockets[side].as_fd(), flags))
        })
    }

    pub(super) fn transfer(&mut self, ready: &Ready) {
        for side in 0..2 {
            let (source, destination) = (&self.sockets[side], &self.sockets[1 - side]);
            let destination_events = ready.events(destination.as_fd());
            let hung_up = destination_events.intersects(PollFlags::POLLHUP | PollFlags::POLLERR);
            let next = match self.flows[side] {
                Flow::Closed => continue,
                _ if hung_up => Flow::Closed,
                Flow::Reading if ready.events(source.as_fd()).is_empty() => continue,
                Flow::Blocked if !destination_events.contains(PollFlags::POLLOUT) => continue,
                Flow::Reading | Flow::Blocked => copy(source, destination),
            };
            if next == Flow::Closed {
                // The destination's peer reads the end of the stream, and further writes of the
                // source's peer fail.
                for (socket, how) in [(destination, Shutdown::Write), (source, Shutdown::Read)] {
                    if shutdown(socket.as_raw_fd(), how).is_err() {
                        // The peer has disconnected.
                    }
                }
            }
            self.flows[side] = next;
        }
    }
}

/// Copies one chunk and returns the direction's next state.
fn copy(source: &OwnedFd, destination: &OwnedFd) -> Flow {
    let mut chunk = [0; CHUNK_BYTES];
    let no_wait = MsgFlags::MSG_DONTWAIT;
    let available = match recv(source.as_raw_fd(), &mut chunk, no_wait | MsgFlags::MSG_PEEK) {
        Err(Errno::EAGAIN | Errno::EINTR) => return Flow::Reading,
        Ok(0) | Err(_) => return Flow::Closed,
        Ok(available) => available,
    };
    match send(destination.as_raw_fd(), &chunk[..available], no_wait | MsgFlags::MSG_NOSIGNAL) {
        Ok(sent) if recv(source.as_raw_fd(), &mut chunk[..sent], no_wait) == Ok(sent) => {
            Flow::Reading
        }
        Err(Errno::EAGAIN | Errno::EINTR) => Flow::Blocked,
        Ok(_) | Err(_) => Flow::Closed,
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream;
    use std::thread::JoinHandle;

    use nix::poll::poll;

    use super::*;

    /// Returns the client's end, the daemon's end and a thread that relays until both directions
    /// are closed.
    fn relay() -> (UnixStream, UnixStream, JoinHandle<()>) {
        let ((client, near), (daemon, far)) =
            (UnixStream::pair().unwrap(), UnixStream::pair().unwrap());
        let mut connection = Connection::new(near.into(), far.into());
        let thread = std::thread::spawn(move || {
            while !connection.is_closed() {
                let mut polls: Vec<_> = connection.poll_fds().collect();
                assert_ne!(poll(&mut polls, 60_000u16).unwrap(), 0, "stalled");
                let ready = Ready::new(polls.into_iter());
                connection.transfer(&ready);
            }
        });
        (client, daemon, thread)
    }

    #[test]
    fn response_follows_a_half_close_and_survives_the_daemons_close() {
        let (mut client, mut daemon, thread) = relay();
        let sent: Vec<u8> = (0..=250).cycle().take(4 << 20).collect();
        let echo = std::thread::spawn(move || {
            let mut request = Vec::new();
            daemon.read_to_end(&mut request).unwrap();
            daemon.write_all(&request).unwrap();
        });
        client.write_all(&sent).unwrap();
        client.shutdown(std::net::Shutdown::Write).unwrap();
        let mut received = Vec::new();
        client.read_to_end(&mut received).unwrap();
        assert!(received == sent, "received {} bytes", received.len());
        echo.join().unwrap();
        thread.join().unwrap();
    }

    #[test]
    fn disconnect_closes_a_connection_whose_daemon_is_silent() {
        let (mut client, mut daemon, thread) = relay();
        client.write_all(b"request").unwrap();
        drop(client);
        thread.join().unwrap();
        assert_eq!(std::io::read_to_string(&mut daemon).unwrap(), "request");
    }
}
