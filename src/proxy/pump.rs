//! Forwards one direction of a flow, by copying for small transfers and by splicing for bulk ones.
//!
//! Events are edge-triggered: a source is read until a short read or `EAGAIN`, and a full sink is
//! left alone until its next event. A flow only borrows a buffer or pipe from a pool while a slow
//! sink holds up data.

use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, SpliceFFlags, fcntl, splice};
use nix::libc;
use nix::sys::socket::{MsgFlags, recv, send};
use nix::unistd::pipe2;

/// Read size when copying.
pub(super) const COPY_BYTES: usize = 32 * 1024;

/// Requested pipe sizes before and after [`YOUNG_BYTES`]; the kernel may grant less. Measured with
/// 1 MB bodies, the second size takes 1.3 times the CPU time of the first on new connections and
/// 0.8 times on old ones. From 256 KiB on, pages leave the cache before they are sent.
const PIPE_BYTES: [usize; 2] = [128 * 1024, 64 * 1024];

/// Bytes in one direction after which a connection's window has grown.
const YOUNG_BYTES: u64 = 1024 * 1024;

/// Pipes in use at once; above it flows are copied.
pub(super) const PIPES_MAX: usize = 512;

/// Maximum pooled idle pipes.
const PIPES_SPARE: usize = 16;

/// Maximum pooled idle buffers.
const KEPT_SPARE: usize = 16;

/// A flow yields to other events after this many bytes.
const TURN_BYTES: usize = 1024 * 1024;

/// Splicing stops after a burst smaller than this.
const BULK_BYTES: usize = 16 * 1024;

/// One direction of a flow.
#[derive(Debug, Default)]
pub(super) struct Half {
    /// The source may hold bytes.
    pub(super) readable: bool,
    /// The source has hung up or failed, so keep reading after a short read.
    pub(super) ending: bool,
    /// The source's connection is closed in both directions.
    pub(super) dead: bool,
    /// Urgent data arrived. Reads stop short at the mark, and splicing cannot pass it.
    pub(super) urgent: bool,
    /// The source has reached EOF.
    pub(super) ended: bool,
    /// EOF has been propagated to the sink.
    pub(super) shut: bool,
    /// The sink is full.
    pub(super) blocked: bool,
    /// Use splice.
    bulk: bool,
    /// Bytes spliced since the source was last empty.
    burst: usize,
    /// Bytes in the pipe.
    piped: usize,
    pipe: Option<Pipe>,
    kept: Option<Kept>,
    /// Total bytes forwarded.
    pub(super) bytes: u64,
}

/// The part of a read that the sink has not accepted yet.
#[derive(Debug)]
struct Kept {
    bytes: Box<[u8]>,
    from: usize,
    to: usize,
}

#[derive(Debug)]
struct Pipe {
    read: OwnedFd,
    write: OwnedFd,
    bytes: usize,
    /// Which of [`PIPE_BYTES`].
    size: usize,
}

/// Buffers and pipes shared by all flows.
#[derive(Debug)]
pub(super) struct Tools {
    scratch: Box<[u8]>,
    pipes: [Vec<Pipe>; PIPE_BYTES.len()],
    pipes_out: usize,
    kept: Vec<Box<[u8]>>,
    /// How often a flow switched to splicing.
    pub(super) spliced: u64,
}

/// The outcome of running one direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Nothing can be done until an event.
    Wait,
    /// More work remains, but the flow must yield.
    Again,
    /// All data is forwarded and the source has reached EOF.
    End,
    /// The source failed: its peer reset the connection, or is dead.
    SourceFailed,
    /// The sink failed.
    SinkFailed,
}

impl Half {
    /// Whether bytes wait for the sink.
    pub(super) const fn holds_bytes(&self) -> bool {
        self.piped > 0 || self.kept.is_some()
    }

    /// Peeks for EOF after a read. The kernel reports an error only once, so the caller must handle
    /// it: the next read would look like EOF.
    pub(super) fn look_ahead(&mut self, source: BorrowedFd<'_>) -> nix::Result<()> {
        match recv(source.as_raw_fd(), &mut [0], MsgFlags::MSG_PEEK) {
            Ok(bytes) => self.ended |= bytes == 0,
            Err(Errno::EAGAIN | Errno::EINTR) => {}
            Err(errno) => return Err(errno),
        }
        Ok(())
    }

    /// The flags for sending to the sink. The `last` bytes are corked to share a packet with the
    /// FIN, unless the source is dead and no FIN follows.
    pub(super) fn send_flags(&self, last: bool) -> MsgFlags {
        let more = if last && !self.dead { libc::MSG_MORE } else { 0 };
        MsgFlags::MSG_NOSIGNAL | MsgFlags::from_bits_retain(more)
    }

    /// Returns the pipe and buffer to the pool.
    pub(super) fn release(&mut self, tools: &mut Tools) {
        if let Some(pipe) = self.pipe.take() {
            tools.give_pipe(pipe, self.piped == 0);
        }
        self.piped = 0;
        if let Some(kept) = self.kept.take() {
            tools.give_kept(kept.bytes);
        }
    }

    /// Forwards data until it would block or must yield.
    pub(super) fn pump(
        &mut self,
        tools: &mut Tools,
        source: BorrowedFd<'_>,
        sink: BorrowedFd<'_>,
    ) -> Step {
        let step = self.run(tools, source, sink);
        if self.piped == 0
            && let Some(pipe) = self.pipe.take()
        {
            tools.give_pipe(pipe, true);
        }
        step
    }

    fn run(&mut self, tools: &mut Tools, source: BorrowedFd<'_>, sink: BorrowedFd<'_>) -> Step {
        let mut left = TURN_BYTES;
        loop {
            match self.flush(tools, sink) {
                Ok(()) => self.blocked = false,
                Err(Errno::EAGAIN) => {
                    self.blocked = true;
                    return Step::Wait;
                }
                Err(_) => return Step::SinkFailed,
            }
            if self.ended {
                return Step::End;
            }
            if !self.readable {
                return Step::Wait;
            }
            if left == 0 {
                return Step::Again;
            }
            let moved = if self.bulk && !self.urgent && self.take_pipe(tools) {
                self.fill_pipe(source)
            } else {
                self.copy(tools, source, sink)
            };
            match moved {
                Ok(0) if !self.blocked => {}
                Ok(bytes) => left = left.saturating_sub(bytes),
                Err(Moved::Source) => return Step::SourceFailed,
                Err(Moved::Sink) => return Step::SinkFailed,
            }
            if self.blocked {
                return Step::Wait;
            }
        }
    }

    /// Writes buffered data to the sink.
    fn flush(&mut self, tools: &mut Tools, sink: BorrowedFd<'_>) -> nix::Result<()> {
        while self.piped > 0 {
            let Some(pipe) = &self.pipe else { break };
            match splice_some(&pipe.read, sink, self.piped) {
                Ok(0) => return Err(Errno::EPIPE),
                Ok(bytes) => self.piped -= bytes,
                Err(Errno::EINTR) => {}
                Err(errno) => return Err(errno),
            }
        }
        while let Some(kept) = &mut self.kept {
            match send(sink.as_raw_fd(), &kept.bytes[kept.from..kept.to], MsgFlags::MSG_NOSIGNAL) {
                Ok(bytes) => kept.from += bytes,
                Err(Errno::EINTR) => {}
                Err(errno) => return Err(errno),
            }
            if kept.from == kept.to
                && let Some(kept) = self.kept.take()
            {
                tools.give_kept(kept.bytes);
            }
        }
        Ok(())
    }

    /// One read and one write through the shared buffer.
    fn copy(
        &mut self,
        tools: &mut Tools,
        source: BorrowedFd<'_>,
        sink: BorrowedFd<'_>,
    ) -> Result<usize, Moved> {
        let bytes = match recv(source.as_raw_fd(), &mut tools.scratch, MsgFlags::empty()) {
            Ok(0) => {
                self.ended = true;
                return Ok(0);
            }
            Ok(bytes) => bytes,
            Err(Errno::EAGAIN) => {
                self.readable = false;
                return Ok(0);
            }
            Err(Errno::EINTR) => return Ok(0),
            Err(_) => return Err(Moved::Source),
        };
        self.bytes += bytes as u64;
        if bytes < COPY_BYTES {
            self.readable = self.ending || self.urgent;
        } else if !self.bulk {
            self.bulk = true;
            tools.spliced += 1;
        }
        let ahead = if self.ending { self.look_ahead(source) } else { Ok(()) };
        let (mut sent, flags) = (0, self.send_flags(self.ended));
        while sent < bytes {
            match send(sink.as_raw_fd(), &tools.scratch[sent..bytes], flags) {
                Ok(n) => sent += n,
                Err(Errno::EINTR) => {}
                Err(Errno::EAGAIN) => {
                    self.kept = Some(tools.keep(sent, bytes));
                    self.blocked = true;
                    break;
                }
                Err(_) => return Err(Moved::Sink),
            }
        }
        ahead.map(|()| bytes).map_err(|_failed| Moved::Source)
    }

    /// Splices from the source into the empty pipe.
    fn fill_pipe(&mut self, source: BorrowedFd<'_>) -> Result<usize, Moved> {
        let Some(pipe) = &self.pipe else { return Ok(0) };
        match splice_some(source, &pipe.write, pipe.bytes) {
            Ok(0) => {
                self.ended = true;
                Ok(0)
            }
            Ok(bytes) => {
                self.bytes += bytes as u64;
                self.piped = bytes;
                self.burst = self.burst.saturating_add(bytes);
                Ok(bytes)
            }
            // The pipe is empty, so the source must have no data.
            Err(Errno::EAGAIN) => {
                self.readable = false;
                // An event without data says nothing about the burst size.
                self.bulk = self.burst == 0 || self.burst >= BULK_BYTES;
                self.burst = 0;
                Ok(0)
            }
            Err(Errno::EINTR) => Ok(0),
            Err(_) => Err(Moved::Source),
        }
    }

    fn take_pipe(&mut self, tools: &mut Tools) -> bool {
        if self.pipe.is_none() {
            self.pipe = tools.take_pipe(usize::from(self.bytes > YOUNG_BYTES));
        }
        self.pipe.is_some()
    }
}

enum Moved {
    Source,
    Sink,
}

fn splice_some(
    from: impl std::os::fd::AsFd,
    to: impl std::os::fd::AsFd,
    bytes: usize,
) -> nix::Result<usize> {
    let flags = SpliceFFlags::SPLICE_F_NONBLOCK | SpliceFFlags::SPLICE_F_MOVE;
    splice(from, None, to, None, bytes, flags)
}

impl Tools {
    pub(super) fn new() -> Self {
        Self {
            scratch: vec![0; COPY_BYTES].into_boxed_slice(),
            pipes: Default::default(),
            pipes_out: 0,
            kept: Vec::new(),
            spliced: 0,
        }
    }

    fn keep(&mut self, from: usize, to: usize) -> Kept {
        let mut bytes = self.kept.pop().unwrap_or_else(|| vec![0; COPY_BYTES].into_boxed_slice());
        let left = to - from;
        bytes[..left].copy_from_slice(&self.scratch[from..to]);
        Kept { bytes, from: 0, to: left }
    }

    fn give_kept(&mut self, bytes: Box<[u8]>) {
        if self.kept.len() < KEPT_SPARE {
            self.kept.push(bytes);
        }
    }

    fn take_pipe(&mut self, size: usize) -> Option<Pipe> {
        let pipe = match self.pipes[size].pop() {
            Some(pipe) => pipe,
            None if self.pipes_out >= PIPES_MAX => return None,
            None => Pipe::open(size)?,
        };
        self.pipes_out += 1;
        Some(pipe)
    }

    fn give_pipe(&mut self, pipe: Pipe, empty: bool) {
        self.pipes_out -= 1;
        if empty && self.pipes[pipe.size].len() < PIPES_SPARE {
            self.pipes[pipe.size].push(pipe);
        }
    }
}

impl Pipe {
    /// `None` if the kernel cannot create a pipe. The flow then falls back to copying.
    fn open(size: usize) -> Option<Self> {
        let (read, write) = pipe2(OFlag::O_NONBLOCK | OFlag::O_CLOEXEC).ok()?;
        let wanted = libc::c_int::try_from(PIPE_BYTES[size]).unwrap_or(libc::c_int::MAX);
        let given = match fcntl(&write, FcntlArg::F_SETPIPE_SZ(wanted)) {
            Ok(bytes) => bytes,
            Err(_) => fcntl(&write, FcntlArg::F_GETPIPE_SZ).ok()?,
        };
        Some(Self { read, write, bytes: usize::try_from(given).ok()?, size })
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsFd;

    use nix::sys::socket::{Shutdown, shutdown};

    use super::*;
    use crate::proxy::socket;

    fn unsent(socket: &TcpStream) -> libc::c_int {
        const SIOCOUTQNSD: libc::Ioctl = 0x894B;
        let mut bytes: libc::c_int = 0;
        // SAFETY: SIOCOUTQNSD writes one int to the address given, which lives through the call.
        let done = unsafe { libc::ioctl(socket.as_raw_fd(), SIOCOUTQNSD, &raw mut bytes) };
        assert_eq!(done, 0);
        bytes
    }

    /// A signalled EOF may be spurious, for example after a hedged dial.
    #[test]
    fn data_is_corked_only_before_a_fin() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        for (ends, dead, waits) in [(true, false, true), (false, false, false), (true, true, false)]
        {
            // Retry, because the kernel uncorks by itself if this thread stalls for 200 ms.
            let waited = (0..3).any(|_| {
                let sink = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
                let (source, task) = socket::pair().unwrap();
                send(task.as_raw_fd(), b"bye", MsgFlags::empty()).unwrap();
                if ends {
                    shutdown(task.as_raw_fd(), Shutdown::Write).unwrap();
                }
                let mut half = Half { readable: true, ending: true, dead, ..Half::default() };
                let step = half.pump(&mut Tools::new(), source.as_fd(), sink.as_fd());
                assert_eq!((step == Step::End, half.bytes), (ends, 3));
                unsent(&sink) > 0
            });
            assert_eq!(waited, waits, "it ends: {ends}, is dead: {dead}");
        }
    }
}
