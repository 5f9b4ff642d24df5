//! Forwards one direction of a TCP connection (a flow), by copying for small transfers and by
//! splicing for bulk ones.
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
pub(crate) const COPY_BYTES: usize = 32 * 1024;

/// Requested pipe sizes before and after [`WARMUP_BYTES`]; the kernel may grant less. Measured with
/// 1 MB bodies, the second size takes 1.3 times the CPU time of the first on new connections and
/// 0.8 times on old ones. From 256 KiB on, pages leave the cache before they are sent.
const PIPE_BYTES: [usize; 2] = [128 * 1024, 64 * 1024];

/// Bytes in one direction after which a connection's window has grown.
const WARMUP_BYTES: u64 = 1024 * 1024;

/// Maximum pipes in use. Further flows fall back to copying.
pub(crate) const PIPES_MAX: usize = 512;

/// Maximum pooled idle pipes.
const IDLE_PIPES_MAX: usize = 16;

/// Maximum pooled idle buffers.
const IDLE_BUFFERS_MAX: usize = 16;

/// A flow yields to other events after this many bytes.
const YIELD_BYTES: usize = 1024 * 1024;

/// Splicing stops after a burst smaller than this.
const BULK_BYTES: usize = 16 * 1024;

/// One direction of a flow.
#[derive(Debug, Default)]
pub(crate) struct Pump {
    /// The source may hold bytes.
    pub(crate) readable: bool,
    /// The source has hung up or failed, so keep reading after a short read.
    pub(crate) hung_up: bool,
    /// The source's connection is closed in both directions.
    pub(crate) dead: bool,
    /// Urgent data arrived. Reads stop short at the mark, and splicing cannot pass it.
    pub(crate) urgent: bool,
    /// The source has reached EOF.
    pub(crate) eof: bool,
    /// EOF has been propagated to the sink.
    pub(crate) eof_sent: bool,
    /// The sink is full.
    pub(crate) blocked: bool,
    splicing: bool,
    /// Bytes spliced since the source was last empty.
    burst: usize,
    /// Bytes in the pipe.
    piped: usize,
    pipe: Option<Pipe>,
    pending: Option<Pending>,
    /// Total bytes forwarded.
    pub(crate) bytes: u64,
}

/// The part of a read that the sink has not accepted yet.
#[derive(Debug)]
struct Pending {
    bytes: Box<[u8]>,
    from: usize,
    to: usize,
}

#[derive(Debug)]
struct Pipe {
    read: OwnedFd,
    write: OwnedFd,
    bytes: usize,
    /// Index into [`PIPE_BYTES`].
    size: usize,
}

/// Buffers and pipes shared by all flows.
#[derive(Debug)]
pub(crate) struct BufferPool {
    scratch: Box<[u8]>,
    pipes: [Vec<Pipe>; PIPE_BYTES.len()],
    pipes_in_use: usize,
    idle_buffers: Vec<Box<[u8]>>,
    /// How often a flow switched to splicing.
    pub(crate) spliced: u64,
}

/// The outcome of running one direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// The pump must wait for an epoll event.
    Wait,
    /// More work remains, but the flow must yield.
    Yield,
    /// All data is forwarded and the source has reached EOF.
    Eof,
    /// The source failed: its peer reset the connection, or is dead.
    SourceFailed,
    /// The sink failed.
    SinkFailed,
}

impl Pump {
    /// Whether bytes wait for the sink.
    pub(crate) const fn has_pending(&self) -> bool {
        self.piped > 0 || self.pending.is_some()
    }

    /// Peeks for EOF after a read. The kernel reports an error only once, so the caller must handle
    /// it: the next read would look like EOF.
    pub(crate) fn peek_eof(&mut self, source: BorrowedFd<'_>) -> nix::Result<()> {
        match recv(source.as_raw_fd(), &mut [0], MsgFlags::MSG_PEEK) {
            Ok(bytes) => self.eof |= bytes == 0,
            Err(Errno::EAGAIN | Errno::EINTR) => {}
            Err(errno) => return Err(errno),
        }
        Ok(())
    }

    /// The flags for sending to the sink. The `last` bytes are corked to share a packet with the
    /// FIN, unless the source is dead and no FIN follows.
    pub(crate) fn send_flags(&self, last: bool) -> MsgFlags {
        let more = if last && !self.dead { libc::MSG_MORE } else { 0 };
        MsgFlags::MSG_NOSIGNAL | MsgFlags::from_bits_retain(more)
    }

    /// Returns the pipe and buffer to the pool.
    pub(crate) fn release(&mut self, buffers: &mut BufferPool) {
        if let Some(pipe) = self.pipe.take() {
            buffers.return_pipe(pipe, self.piped == 0);
        }
        self.piped = 0;
        if let Some(pending) = self.pending.take() {
            buffers.return_buffer(pending.bytes);
        }
    }

    /// Forwards data until it would block or must yield.
    pub(crate) fn forward(
        &mut self,
        buffers: &mut BufferPool,
        source: BorrowedFd<'_>,
        sink: BorrowedFd<'_>,
    ) -> Step {
        let step = self.run(buffers, source, sink);
        if self.piped == 0
            && let Some(pipe) = self.pipe.take()
        {
            buffers.return_pipe(pipe, true);
        }
        step
    }

    fn run(
        &mut self,
        buffers: &mut BufferPool,
        source: BorrowedFd<'_>,
        sink: BorrowedFd<'_>,
    ) -> Step {
        let mut budget = YIELD_BYTES;
        loop {
            match self.flush(buffers, sink) {
                Ok(()) => self.blocked = false,
                Err(Errno::EAGAIN) => {
                    self.blocked = true;
                    return Step::Wait;
                }
                Err(_) => return Step::SinkFailed,
            }
            if self.eof {
                return Step::Eof;
            }
            if !self.readable {
                return Step::Wait;
            }
            if budget == 0 {
                return Step::Yield;
            }
            let moved = if self.splicing && !self.urgent && self.take_pipe(buffers) {
                self.fill_pipe(source)
            } else {
                self.copy(buffers, source, sink)
            };
            match moved {
                Ok(0) if !self.blocked => {}
                Ok(bytes) => budget = budget.saturating_sub(bytes),
                Err(FailedSide::Source) => return Step::SourceFailed,
                Err(FailedSide::Sink) => return Step::SinkFailed,
            }
            if self.blocked {
                return Step::Wait;
            }
        }
    }

    /// Writes buffered data to the sink.
    fn flush(&mut self, buffers: &mut BufferPool, sink: BorrowedFd<'_>) -> nix::Result<()> {
        while self.piped > 0 {
            let Some(pipe) = &self.pipe else { break };
            match splice_some(&pipe.read, sink, self.piped) {
                Ok(0) => return Err(Errno::EPIPE),
                Ok(bytes) => self.piped -= bytes,
                Err(Errno::EINTR) => {}
                Err(errno) => return Err(errno),
            }
        }
        while let Some(pending) = &mut self.pending {
            match send(
                sink.as_raw_fd(),
                &pending.bytes[pending.from..pending.to],
                MsgFlags::MSG_NOSIGNAL,
            ) {
                Ok(bytes) => pending.from += bytes,
                Err(Errno::EINTR) => {}
                Err(errno) => return Err(errno),
            }
            if pending.from == pending.to
                && let Some(pending) = self.pending.take()
            {
                buffers.return_buffer(pending.bytes);
            }
        }
        Ok(())
    }

    /// One read and one write through the shared buffer.
    fn copy(
        &mut self,
        buffers: &mut BufferPool,
        source: BorrowedFd<'_>,
        sink: BorrowedFd<'_>,
    ) -> Result<usize, FailedSide> {
        let bytes = match recv(source.as_raw_fd(), &mut buffers.scratch, MsgFlags::empty()) {
            Ok(0) => {
                self.eof = true;
                return Ok(0);
            }
            Ok(bytes) => bytes,
            Err(Errno::EAGAIN) => {
                self.readable = false;
                return Ok(0);
            }
            Err(Errno::EINTR) => return Ok(0),
            Err(_) => return Err(FailedSide::Source),
        };
        self.bytes += bytes as u64;
        if bytes < COPY_BYTES {
            self.readable = self.hung_up || self.urgent;
        } else if !self.splicing {
            self.splicing = true;
            buffers.spliced += 1;
        }
        let peeked = if self.hung_up { self.peek_eof(source) } else { Ok(()) };
        let (mut sent, flags) = (0, self.send_flags(self.eof));
        while sent < bytes {
            match send(sink.as_raw_fd(), &buffers.scratch[sent..bytes], flags) {
                Ok(n) => sent += n,
                Err(Errno::EINTR) => {}
                Err(Errno::EAGAIN) => {
                    self.pending = Some(buffers.copy_pending(sent, bytes));
                    self.blocked = true;
                    break;
                }
                Err(_) => return Err(FailedSide::Sink),
            }
        }
        peeked.map(|()| bytes).map_err(|_failed| FailedSide::Source)
    }

    /// Splices from the source into the empty pipe.
    fn fill_pipe(&mut self, source: BorrowedFd<'_>) -> Result<usize, FailedSide> {
        let Some(pipe) = &self.pipe else { return Ok(0) };
        match splice_some(source, &pipe.write, pipe.bytes) {
            Ok(0) => {
                self.eof = true;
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
                self.splicing = self.burst == 0 || self.burst >= BULK_BYTES;
                self.burst = 0;
                Ok(0)
            }
            Err(Errno::EINTR) => Ok(0),
            Err(_) => Err(FailedSide::Source),
        }
    }

    fn take_pipe(&mut self, buffers: &mut BufferPool) -> bool {
        if self.pipe.is_none() {
            self.pipe = buffers.take_pipe(usize::from(self.bytes > WARMUP_BYTES));
        }
        self.pipe.is_some()
    }
}

enum FailedSide {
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

impl Default for BufferPool {
    fn default() -> Self {
        Self {
            scratch: vec![0; COPY_BYTES].into_boxed_slice(),
            pipes: Default::default(),
            pipes_in_use: 0,
            idle_buffers: Vec::new(),
            spliced: 0,
        }
    }
}

impl BufferPool {
    fn copy_pending(&mut self, from: usize, to: usize) -> Pending {
        let mut bytes =
            self.idle_buffers.pop().unwrap_or_else(|| vec![0; COPY_BYTES].into_boxed_slice());
        let length = to - from;
        bytes[..length].copy_from_slice(&self.scratch[from..to]);
        Pending { bytes, from: 0, to: length }
    }

    fn return_buffer(&mut self, bytes: Box<[u8]>) {
        if self.idle_buffers.len() < IDLE_BUFFERS_MAX {
            self.idle_buffers.push(bytes);
        }
    }

    fn take_pipe(&mut self, size: usize) -> Option<Pipe> {
        let pipe = match self.pipes[size].pop() {
            Some(pipe) => pipe,
            None if self.pipes_in_use >= PIPES_MAX => return None,
            None => Pipe::open(size)?,
        };
        self.pipes_in_use += 1;
        Some(pipe)
    }

    fn return_pipe(&mut self, pipe: Pipe, empty: bool) {
        self.pipes_in_use -= 1;
        if empty && self.pipes[pipe.size].len() < IDLE_PIPES_MAX {
            self.pipes[pipe.size].push(pipe);
        }
    }
}

impl Pipe {
    /// `None` if the kernel cannot create a pipe. The flow then falls back to copying.
    fn open(size: usize) -> Option<Self> {
        let (read, write) = pipe2(OFlag::O_NONBLOCK | OFlag::O_CLOEXEC).ok()?;
        let requested = libc::c_int::try_from(PIPE_BYTES[size]).unwrap_or(libc::c_int::MAX);
        let granted = match fcntl(&write, FcntlArg::F_SETPIPE_SZ(requested)) {
            Ok(bytes) => bytes,
            Err(_) => fcntl(&write, FcntlArg::F_GETPIPE_SZ).ok()?,
        };
        Some(Self { read, write, bytes: usize::try_from(granted).ok()?, size })
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsFd;

    use nix::sys::socket::{Shutdown, shutdown};

    use super::*;
    use crate::net::socket;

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
        for (sends_fin, dead, expect_corked) in
            [(true, false, true), (false, false, false), (true, true, false)]
        {
            // Retry, because the kernel uncorks by itself if this thread stalls for 200 ms.
            let corked = (0..3).any(|_| {
                let sink = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
                let (source, task) = socket::pair().unwrap();
                send(task.as_raw_fd(), b"bye", MsgFlags::empty()).unwrap();
                if sends_fin {
                    shutdown(task.as_raw_fd(), Shutdown::Write).unwrap();
                }
                let mut pump = Pump { readable: true, hung_up: true, dead, ..Pump::default() };
                let step = pump.forward(&mut BufferPool::default(), source.as_fd(), sink.as_fd());
                assert_eq!((step == Step::Eof, pump.bytes), (sends_fin, 3));
                unsent(&sink) > 0
            });
            assert_eq!(corked, expect_corked, "FIN: {sends_fin}, dead: {dead}");
        }
    }
}
