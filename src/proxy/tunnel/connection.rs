//! A tunnel: one TLS connection between two proxies. It carries one stream (the traffic of one
//! client connection) at a time.
//!
//! An idle tunnel holds no buffer. Each direction buffers at most one read, then stops reading to
//! apply backpressure.

use std::collections::VecDeque;
use std::io::IoSliceMut;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, recv, send};
use nix::sys::uio::readv;
use skep_base::id::{NodeId, TaskId};
use skep_model::protocol::tunnel::{
    ControlFrame, DATA_BYTES, Decoder, HEADER_BYTES, Open, StreamTarget, data_header,
};
use skep_model::service::Protocol;

use super::paths::Path;
use super::tls::{RECORD_OVERHEAD, Tls};
use crate::net::pump::{Pump, Step};
use crate::net::socket;
use crate::slab::{Key, QueueNode, Queued};

/// Maximum plaintext size of a TLS record.
const RECORD_BYTES: usize = HEADER_BYTES + DATA_BYTES;

/// Size of a datagram's length prefix.
const LENGTH_BYTES: usize = 2;

/// TLS records read or written per system call.
const BATCH_RECORDS: usize = 4;

/// A stream yields to other events after this many bytes.
const YIELD_BYTES: usize = 512 * 1024;

/// The minimum that a datagram or read counts against [`YIELD_BYTES`], since it may be empty.
const STEP_COST_MIN: usize = YIELD_BYTES / 64;

/// Maximum spare buffers kept for reuse.
const IDLE_BUFFERS_MAX: usize = 16;

/// The state of a tunnel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// TCP handshake in progress.
    Connecting,
    /// TLS handshake in progress.
    Handshaking,
    /// Free for a stream.
    Idle,
    /// An OPEN request was sent or received, and has no response yet.
    Opening,
    /// The stream is forwarding data.
    Open,
    /// The stream is closed locally. Its remaining data is dropped.
    Closing,
}

/// One TLS connection to another proxy.
#[derive(Debug)]
pub(super) struct Tunnel {
    pub(super) fd: OwnedFd,
    pub(super) tls: Tls,
    /// The peer: expected during the handshake, authenticated after it.
    pub(super) node: Option<NodeId>,
    pub(super) state: State,
    /// The path of an outgoing tunnel, if this node or the peer is outbound-only.
    pub(super) path: Option<Path>,
    /// This node is a relay, and the first byte has yet to show which protocol the peer speaks.
    pub(super) undetermined: bool,
    /// The key of the stream that uses the tunnel.
    pub(super) stream: Option<Key>,
    /// The original client address, if the task should see it.
    pub(super) client: Option<SocketAddr>,
    /// The address that the client dialled.
    pub(super) destination: Option<SocketAddr>,
    /// The stream carries datagrams, each after its length (u16, little endian).
    pub(super) datagrams: bool,
    /// This side has sent FIN or RESET in this stream.
    pub(super) local_closed: bool,
    /// The peer has sent FIN or RESET in this stream.
    pub(super) remote_closed: bool,
    pub(super) readable: bool,
    /// The peer has hung up, so keep reading after a short read.
    pub(super) hung_up: bool,
    /// The tunnel is unusable.
    pub(super) failed: bool,
    /// The tunnel has yielded and is queued to run again.
    pub(super) yielded: bool,
    /// The peer has accepted this node's certificate. In TLS 1.3 the client finishes its handshake
    /// before the server has verified it, so this is only set once a control frame arrives or the
    /// tunnel outlasts the idle timeout. If an outgoing tunnel closes unconfirmed, the pool treats
    /// that as a failed connection attempt and backs off.
    pub(super) confirmed: bool,
    /// When the peer's certificate was last verified, in `Context::now` time.
    pub(super) verified_at: u64,
    /// When an outgoing tunnel last sent OPEN or PING, or became idle.
    pub(super) sent_at: u64,
    /// The last PING has no response yet.
    pub(super) awaits_ping: bool,
    /// The task of the current or last stream.
    pub(super) task: Option<TaskId>,
    /// The client that the stream counts against, for fairness.
    pub(super) counted_client: Option<IpAddr>,
    /// Received control frames that are not handled yet.
    pub(super) frames: VecDeque<ControlFrame>,
    pub(super) queue_node: QueueNode,
    decoder: Decoder,
    /// An incomplete TLS record, and the records of an incomplete handshake message.
    inbox: Vec<u8>,
    /// Encrypted bytes not yet written.
    outbox: Vec<u8>,
    outbox_offset: usize,
    /// Stream bytes not yet delivered.
    data: Vec<u8>,
    data_offset: usize,
}

/// Buffers shared by all tunnels, allocated on demand.
#[derive(Debug, Default)]
pub(super) struct Buffers {
    received: Vec<u8>,
    plain: Vec<u8>,
    encrypted: Vec<u8>,
    idle: Vec<Vec<u8>>,
}

impl Queued for Tunnel {
    fn queue_node(&mut self) -> &mut QueueNode {
        &mut self.queue_node
    }
}

impl Buffers {
    pub(super) fn allocate(&mut self) {
        self.received.resize((BATCH_RECORDS + 1) * (RECORD_BYTES + RECORD_OVERHEAD), 0);
        self.plain.resize(BATCH_RECORDS * RECORD_BYTES, 0);
        self.encrypted.resize(BATCH_RECORDS * (RECORD_BYTES + RECORD_OVERHEAD), 0);
    }

    pub(super) fn free(&mut self) {
        *self = Self::default();
    }
}

impl Tunnel {
    pub(super) fn new(fd: OwnedFd, tls: Tls, node: Option<NodeId>, state: State) -> Self {
        Self {
            fd,
            tls,
            node,
            state,
            path: None,
            undetermined: false,
            stream: None,
            client: None,
            destination: None,
            datagrams: false,
            local_closed: false,
            remote_closed: false,
            readable: false,
            hung_up: false,
            failed: false,
            yielded: false,
            confirmed: false,
            verified_at: 0,
            sent_at: 0,
            awaits_ping: false,
            task: None,
            counted_client: None,
            frames: VecDeque::new(),
            queue_node: QueueNode::new(),
            decoder: Decoder::default(),
            inbox: Vec::new(),
            outbox: Vec::new(),
            outbox_offset: 0,
            data: Vec::new(),
            data_offset: 0,
        }
    }

    pub(super) const fn is_outgoing(&self) -> bool {
        self.tls.is_client()
    }

    /// Whether another node forwards this outgoing tunnel.
    pub(super) const fn is_relayed(&self) -> bool {
        matches!(self.path, Some(Path::Relayed(_)))
    }

    /// Assigns this idle tunnel to a stream whose OPEN request is `open`.
    pub(super) fn start_stream(&mut self, stream: Key, open: &Open) {
        let (StreamTarget::Port { protocol, .. } | StreamTarget::Network { protocol, .. }) =
            open.target;
        (self.stream, self.state, self.task) = (Some(stream), State::Opening, Some(open.task));
        (self.local_closed, self.remote_closed) = (false, false);
        self.datagrams = protocol == Protocol::Udp;
    }

    /// Reads once and decrypts. Returns false if nothing was available or the socket failed.
    pub(super) fn read(&mut self, buffers: &mut Buffers) -> bool {
        if self.failed || !self.readable {
            return false;
        }
        let buffered = self.inbox.len();
        let space = buffers.received.len() - buffered;
        let bytes =
            match recv(self.fd.as_raw_fd(), &mut buffers.received[buffered..], MsgFlags::empty()) {
                Ok(0) => {
                    self.failed = true;
                    return false;
                }
                Ok(bytes) => bytes,
                Err(Errno::EINTR) => return true,
                Err(Errno::EAGAIN) => {
                    self.readable = false;
                    return false;
                }
                Err(_) => {
                    self.failed = true;
                    return false;
                }
            };
        if bytes < space {
            self.readable = self.hung_up;
        }
        buffers.received[..buffered].copy_from_slice(&self.inbox);
        if self.data.capacity() == 0 {
            self.data = buffers.idle.pop().unwrap_or_default();
        }
        let records = &mut buffers.received[..buffered + bytes];
        let (decoder, data, frames) = (&mut self.decoder, &mut self.data, &mut self.frames);
        let decrypted = self
            .tls
            .decrypt(records, &mut self.outbox, |plain| decoder.decode(plain, data, frames));
        match decrypted {
            Ok(used) => {
                self.inbox.clear();
                self.inbox.extend_from_slice(&records[used..]);
                if self.inbox.is_empty() {
                    self.inbox = Vec::new();
                }
            }
            Err(e) => {
                log::debug!("tunnel: {e}");
                self.failed = true;
            }
        }
        self.recycle_data(buffers);
        self.flush();
        true
    }

    /// Releases the data buffer once it is fully consumed.
    fn recycle_data(&mut self, buffers: &mut Buffers) {
        if self.data_offset == self.data.len() && self.data.capacity() > 0 {
            let mut buffer = std::mem::take(&mut self.data);
            buffer.clear();
            self.data_offset = 0;
            if buffers.idle.len() < IDLE_BUFFERS_MAX {
                buffers.idle.push(buffer);
            }
        }
    }

    /// Whether there is undelivered stream data.
    pub(super) fn has_data(&self) -> bool {
        self.data_offset < self.data.len()
    }

    /// Drops the data of a closed stream.
    pub(super) fn discard_data(&mut self, buffers: &mut Buffers) {
        self.data_offset = self.data.len();
        self.recycle_data(buffers);
    }

    /// Starts the TLS handshake.
    pub(super) fn start_handshake(&mut self) {
        if let Err(e) = self.tls.decrypt(&mut [], &mut self.outbox, |_| Ok(())) {
            log::debug!("tunnel: {e}");
            self.failed = true;
        }
        self.flush();
    }

    /// Sends a control frame, buffering it if the socket is full.
    pub(super) fn send_frame(&mut self, frame: ControlFrame, buffers: &mut Buffers) {
        let bytes = self.encrypt(&frame.encode(), &mut buffers.encrypted);
        self.write(&buffers.encrypted[..bytes]);
    }

    /// Encrypts one record and returns its length, or 0 if the tunnel has failed.
    fn encrypt(&mut self, plain: &[u8], out: &mut [u8]) -> usize {
        if self.failed {
            return 0;
        }
        let encrypted = self.tls.encrypt(&mut self.inbox, plain, out);
        self.failed = encrypted.is_err();
        encrypted.unwrap_or(0)
    }

    /// Whether all output has been written.
    pub(super) fn is_flushed(&self) -> bool {
        self.outbox.is_empty()
    }

    fn write(&mut self, encrypted: &[u8]) {
        let sent = if self.outbox.is_empty() { self.send(encrypted) } else { 0 };
        if sent < encrypted.len() {
            self.outbox.extend_from_slice(&encrypted[sent..]);
        }
    }

    /// Writes buffered output. Returns false if some remains.
    pub(super) fn flush(&mut self) -> bool {
        if self.outbox.is_empty() {
            return true;
        }
        let outbox = std::mem::take(&mut self.outbox);
        self.outbox_offset += self.send(&outbox[self.outbox_offset..]);
        if self.outbox_offset < outbox.len() {
            self.outbox = outbox;
            return false;
        }
        self.outbox_offset = 0;
        true
    }

    fn send(&mut self, bytes: &[u8]) -> usize {
        let mut sent = 0;
        while sent < bytes.len() {
            match send(self.fd.as_raw_fd(), &bytes[sent..], MsgFlags::MSG_NOSIGNAL) {
                Ok(more) => sent += more,
                Err(Errno::EINTR) => {}
                Err(Errno::EAGAIN) => break,
                Err(_) => {
                    self.failed = true;
                    break;
                }
            }
        }
        sent
    }

    /// Forwards data from a local socket into the stream.
    pub(super) fn send_from(
        &mut self,
        pump: &mut Pump,
        buffers: &mut Buffers,
        source: BorrowedFd<'_>,
    ) -> Step {
        let mut budget = YIELD_BYTES;
        loop {
            pump.blocked = !self.flush();
            if self.failed {
                return Step::SinkFailed;
            }
            if pump.eof && !pump.blocked {
                return Step::Eof;
            }
            if pump.blocked || !pump.readable {
                return Step::Wait;
            }
            if budget == 0 {
                return Step::Yield;
            }
            let mut slices = buffers.plain.as_chunks_mut::<RECORD_BYTES>().0.iter_mut();
            let prefix = if self.datagrams { LENGTH_BYTES } else { 0 };
            let mut slices: [IoSliceMut<'_>; BATCH_RECORDS] = std::array::from_fn(|at| {
                let space = slices.next().map_or_default(|record| record.as_mut_slice());
                let from = if at == 0 { HEADER_BYTES + prefix } else { HEADER_BYTES };
                IoSliceMut::new(space.get_mut(from..).unwrap_or_default())
            });
            let bytes = match readv(source, &mut slices) {
                // An empty datagram is not an EOF.
                Ok(0) if self.datagrams && !socket::is_closed(source) => 0,
                Ok(0) => {
                    pump.eof = true;
                    continue;
                }
                Ok(bytes) => bytes,
                Err(Errno::EINTR) => continue,
                Err(Errno::EAGAIN) => {
                    pump.readable = false;
                    continue;
                }
                Err(_) => return Step::SourceFailed,
            };
            pump.bytes += bytes as u64;
            let cost_min = if self.datagrams { STEP_COST_MIN } else { 0 };
            budget = budget.saturating_sub(bytes.max(cost_min));
            if self.datagrams {
                let length = u16::try_from(bytes).unwrap_or(u16::MAX).to_le_bytes();
                buffers.plain[HEADER_BYTES..HEADER_BYTES + LENGTH_BYTES].copy_from_slice(&length);
            } else if bytes < BATCH_RECORDS * DATA_BYTES {
                // A short read normally means that the socket is empty. Keep reading after a
                // hangup, to reach the EOF, and after TCP urgent data, because a read stops at the
                // urgent mark even if more data follows.
                pump.readable = pump.hung_up || pump.urgent;
            }
            // Send a pending FIN together with the last data.
            let should_peek = pump.readable && !self.datagrams && budget > 0;
            let peeked = if should_peek { pump.peek_eof(source) } else { Ok(()) };
            // Send no FIN if the source is closed in both directions (`dead`), because its EOF may
            // hide a reset: once a write has consumed the reset error, reads return a plain EOF. A
            // FIN would make truncated data look complete to the peer.
            self.send_data(bytes + prefix, pump.eof && !pump.dead, buffers);
            if peeked.is_err() {
                return Step::SourceFailed;
            }
        }
    }

    /// Encrypts and sends the bytes in `buffers.plain`, followed by FIN if `last`.
    fn send_data(&mut self, mut bytes: usize, last: bool, buffers: &mut Buffers) {
        let mut at = 0;
        for record in buffers.plain.as_chunks_mut::<RECORD_BYTES>().0 {
            let length = bytes.min(DATA_BYTES);
            if length == 0 {
                break;
            }
            bytes -= length;
            record[..HEADER_BYTES].copy_from_slice(&data_header(length));
            at += self.encrypt(&record[..HEADER_BYTES + length], &mut buffers.encrypted[at..]);
        }
        if last {
            self.local_closed = true;
            at += self.encrypt(&ControlFrame::Fin.encode(), &mut buffers.encrypted[at..]);
        }
        self.write(&buffers.encrypted[..at]);
    }

    /// Delivers complete datagrams within `budget`, dropping those that the socket
    /// rejects. Returns false if the receiver is gone.
    fn write_datagrams(
        &mut self,
        pump: &mut Pump,
        sink: BorrowedFd<'_>,
        budget: &mut usize,
    ) -> bool {
        while let Some((length, rest)) = self.data[self.data_offset..].split_first_chunk() {
            if *budget == 0 {
                return true;
            }
            let length = usize::from(u16::from_le_bytes(*length));
            let Some(datagram) = rest.get(..length) else { break };
            *budget = budget.saturating_sub(length.max(STEP_COST_MIN));
            let sent = send(sink.as_raw_fd(), datagram, MsgFlags::MSG_NOSIGNAL);
            self.data_offset += LENGTH_BYTES + length;
            match sent {
                Ok(bytes) => pump.bytes += bytes as u64,
                Err(Errno::EAGAIN | Errno::ENOBUFS | Errno::EMSGSIZE | Errno::EINTR) => {}
                Err(_) => return false,
            }
        }
        self.data.drain(..self.data_offset);
        self.data_offset = 0;
        true
    }

    /// Forwards data from the stream into a local socket.
    pub(super) fn receive_into(
        &mut self,
        pump: &mut Pump,
        buffers: &mut Buffers,
        sink: BorrowedFd<'_>,
    ) -> Step {
        let mut budget = YIELD_BYTES;
        loop {
            if self.datagrams && !self.write_datagrams(pump, sink, &mut budget) {
                return Step::SinkFailed;
            }
            if self.datagrams && budget == 0 {
                return Step::Yield;
            }
            while self.has_data() && !self.datagrams {
                let rest = &self.data[self.data_offset..];
                let last = !self.remote_closed && self.frames.front() == Some(&ControlFrame::Fin);
                match send(sink.as_raw_fd(), rest, pump.send_flags(last)) {
                    Ok(bytes) => {
                        self.data_offset += bytes;
                        pump.bytes += bytes as u64;
                        budget = budget.saturating_sub(bytes);
                    }
                    Err(Errno::EINTR) => {}
                    Err(Errno::EAGAIN) => {
                        pump.blocked = true;
                        return Step::Wait;
                    }
                    Err(_) => return Step::SinkFailed,
                }
            }
            pump.blocked = false;
            self.recycle_data(buffers);
            if pump.eof {
                return Step::Eof;
            }
            if self.remote_closed {
                // Anything after RESET belongs to the next stream.
                return Step::SourceFailed;
            }
            match self.frames.pop_front() {
                Some(ControlFrame::Fin) => (self.remote_closed, pump.eof) = (true, true),
                Some(ControlFrame::Reset) => self.remote_closed = true,
                // Pings are only answered on idle tunnels.
                Some(ControlFrame::Ping) => {}
                Some(other) => {
                    log::debug!("tunnel: unexpected {other:?} in an open stream");
                    self.failed = true;
                }
                None if self.failed => return Step::SourceFailed,
                None if budget == 0 => return Step::Yield,
                None if self.read(buffers) || self.failed => {
                    budget = budget.saturating_sub(STEP_COST_MIN)
                }
                None => return Step::Wait,
            }
        }
    }
}
