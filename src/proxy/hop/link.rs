//! A link: one TLS connection between two proxies, carrying one stream at a time.
//!
//! An idle link holds no buffer. Each direction buffers at most one read, then stops reading to
//! apply backpressure.

use std::collections::VecDeque;
use std::io::IoSliceMut;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, recv, send};
use nix::sys::uio::readv;

use super::tls::{RECORD_EXTRA, Tls};
use crate::base::id::NodeId;
use crate::model::protocol::tunnel::{
    ControlFrame, DATA_BYTES, Decoder, HEADER_BYTES, data_header,
};
use crate::proxy::pump::{Half, Step};
use crate::proxy::slab::{Key, Linked, Links};

/// Maximum plaintext size of a TLS record.
const RECORD_BYTES: usize = HEADER_BYTES + DATA_BYTES;

/// Size of a datagram's length prefix.
const LENGTH_BYTES: usize = 2;

/// Records that are read and written with one call.
const RECORDS: usize = 4;

/// A stream yields to other events after this many bytes.
const TURN_BYTES: usize = 512 * 1024;

/// Minimum cost of a datagram or read against that budget, since they may be empty.
const TURN_STEP: usize = TURN_BYTES / 64;

/// Maximum spare buffers kept for reuse.
const SPARE_MAX: usize = 16;

/// The state of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::proxy) enum Stage {
    /// TCP handshake in progress.
    Connecting,
    /// TLS handshake in progress.
    Greeting,
    /// Free for a stream.
    Idle,
    /// OPEN awaits its response.
    Opening,
    /// The stream is forwarding data.
    Open,
    /// The stream is closed locally. Its remaining data is dropped.
    Ending,
}

/// One tunnel connection.
#[derive(Debug)]
pub(in crate::proxy) struct Link {
    pub(in crate::proxy) fd: OwnedFd,
    pub(in crate::proxy) tls: Tls,
    /// The peer: expected during the handshake, authenticated after it.
    pub(in crate::proxy) node: Option<NodeId>,
    pub(in crate::proxy) stage: Stage,
    pub(in crate::proxy) flow: Option<Key>,
    /// The original client address, if the task should see it.
    pub(in crate::proxy) client: Option<SocketAddr>,
    /// The address that the client dialled.
    pub(in crate::proxy) asked: Option<SocketAddr>,
    /// Its stream carries datagrams, each after its length (u16, little endian).
    pub(in crate::proxy) datagrams: bool,
    /// This side has sent FIN or RESET in this stream.
    pub(in crate::proxy) ended_here: bool,
    /// The peer has sent FIN or RESET in this stream.
    pub(in crate::proxy) ended_there: bool,
    pub(in crate::proxy) readable: bool,
    /// The peer has hung up, so keep reading after a short read.
    pub(in crate::proxy) ending: bool,
    /// The link is unusable.
    pub(in crate::proxy) failed: bool,
    /// The link has yielded and is queued to run again.
    pub(in crate::proxy) again: bool,
    /// The peer has accepted this node, as shown by a received frame or the link's age. The local
    /// TLS handshake completes before the peer has checked this node.
    pub(in crate::proxy) proved: bool,
    /// When the peer's certificate was last verified, in engine time.
    pub(in crate::proxy) judged: u64,
    /// When OPEN was last sent.
    pub(in crate::proxy) opened: u64,
    /// The client that its stream is counted for.
    pub(in crate::proxy) counted: Option<IpAddr>,
    pub(in crate::proxy) signals: VecDeque<ControlFrame>,
    pub(in crate::proxy) links: Links,
    decoder: Decoder,
    /// An incomplete TLS record.
    inbox: Vec<u8>,
    /// Encrypted bytes not yet written.
    outbox: Vec<u8>,
    outbox_from: usize,
    /// Stream bytes not yet delivered.
    data: Vec<u8>,
    data_from: usize,
}

/// Buffers shared by all links, allocated on demand.
#[derive(Debug, Default)]
pub(in crate::proxy) struct Tools {
    cipher: Vec<u8>,
    plain: Vec<u8>,
    sealed: Vec<u8>,
    spare: Vec<Vec<u8>>,
}

impl Linked for Link {
    fn links(&mut self) -> &mut Links {
        &mut self.links
    }
}

impl Tools {
    pub(in crate::proxy) fn prepare(&mut self) {
        self.cipher.resize((RECORDS + 1) * (RECORD_BYTES + RECORD_EXTRA), 0);
        self.plain.resize(RECORDS * RECORD_BYTES, 0);
        self.sealed.resize(RECORDS * (RECORD_BYTES + RECORD_EXTRA), 0);
    }

    pub(in crate::proxy) fn release(&mut self) {
        *self = Self::default();
    }
}

impl Link {
    pub(in crate::proxy) fn new(fd: OwnedFd, tls: Tls, node: Option<NodeId>, stage: Stage) -> Self {
        Self {
            fd,
            tls,
            node,
            stage,
            flow: None,
            client: None,
            asked: None,
            datagrams: false,
            ended_here: false,
            ended_there: false,
            readable: false,
            ending: false,
            failed: false,
            again: false,
            proved: false,
            judged: 0,
            opened: 0,
            counted: None,
            signals: VecDeque::new(),
            links: Links::new(),
            decoder: Decoder::default(),
            inbox: Vec::new(),
            outbox: Vec::new(),
            outbox_from: 0,
            data: Vec::new(),
            data_from: 0,
        }
    }

    pub(in crate::proxy) const fn is_caller(&self) -> bool {
        matches!(self.tls, Tls::Caller(_))
    }

    /// Reads once and decrypts. Returns false if nothing was available or the socket failed.
    pub(in crate::proxy) fn fill(&mut self, tools: &mut Tools) -> bool {
        if self.failed || !self.readable {
            return false;
        }
        let kept = self.inbox.len();
        let room = tools.cipher.len() - kept;
        let bytes = match recv(self.fd.as_raw_fd(), &mut tools.cipher[kept..], MsgFlags::empty()) {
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
        if bytes < room {
            self.readable = self.ending;
        }
        tools.cipher[..kept].copy_from_slice(&self.inbox);
        if self.data.capacity() == 0 {
            self.data = tools.spare.pop().unwrap_or_default();
        }
        let records = &mut tools.cipher[..kept + bytes];
        let (decoder, data, signals) = (&mut self.decoder, &mut self.data, &mut self.signals);
        let opened =
            self.tls.open(records, &mut self.outbox, |plain| decoder.decode(plain, data, signals));
        match opened {
            Ok(used) => {
                self.inbox.clear();
                self.inbox.extend_from_slice(&records[used..]);
                if self.inbox.is_empty() {
                    self.inbox = Vec::new();
                }
            }
            Err(e) => {
                log::debug!("a connection with another proxy: {e}");
                self.failed = true;
            }
        }
        self.drop_taken(tools);
        self.flush();
        true
    }

    /// Releases the data buffer once it is fully consumed.
    fn drop_taken(&mut self, tools: &mut Tools) {
        if self.data_from == self.data.len() && self.data.capacity() > 0 {
            let mut buffer = std::mem::take(&mut self.data);
            buffer.clear();
            self.data_from = 0;
            if tools.spare.len() < SPARE_MAX {
                tools.spare.push(buffer);
            }
        }
    }

    /// Whether there is undelivered stream data.
    pub(in crate::proxy) fn holds_data(&self) -> bool {
        self.data_from < self.data.len()
    }

    /// Drops the data of a closed stream.
    pub(in crate::proxy) fn discard_data(&mut self, tools: &mut Tools) {
        self.data_from = self.data.len();
        self.drop_taken(tools);
    }

    /// Starts the TLS handshake.
    pub(in crate::proxy) fn greet(&mut self) {
        if let Err(e) = self.tls.open(&mut [], &mut self.outbox, |_| Ok(())) {
            log::debug!("a connection with another proxy: {e}");
            self.failed = true;
        }
        self.flush();
    }

    /// Sends a control frame, buffering it if the socket is full.
    pub(in crate::proxy) fn tell(&mut self, signal: ControlFrame, tools: &mut Tools) {
        let bytes = self.seal(&signal.encode(), &mut tools.sealed);
        self.write(&tools.sealed[..bytes]);
    }

    /// Encrypts one record and returns its length, or 0 if the link has failed.
    fn seal(&mut self, plain: &[u8], out: &mut [u8]) -> usize {
        if self.failed {
            return 0;
        }
        let sealed = self.tls.seal(&mut self.inbox, plain, out);
        self.failed = sealed.is_err();
        sealed.unwrap_or(0)
    }

    /// Whether all output has been written.
    pub(in crate::proxy) fn is_flushed(&self) -> bool {
        self.outbox.is_empty()
    }

    fn write(&mut self, sealed: &[u8]) {
        let sent = if self.outbox.is_empty() { self.send(sealed) } else { 0 };
        if sent < sealed.len() {
            self.outbox.extend_from_slice(&sealed[sent..]);
        }
    }

    /// Writes buffered output. Returns false if some remains.
    pub(in crate::proxy) fn flush(&mut self) -> bool {
        if self.outbox.is_empty() {
            return true;
        }
        let outbox = std::mem::take(&mut self.outbox);
        self.outbox_from += self.send(&outbox[self.outbox_from..]);
        if self.outbox_from < outbox.len() {
            self.outbox = outbox;
            return false;
        }
        self.outbox_from = 0;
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
    pub(in crate::proxy) fn collect(
        &mut self,
        half: &mut Half,
        tools: &mut Tools,
        source: BorrowedFd<'_>,
    ) -> Step {
        let mut left = TURN_BYTES;
        loop {
            half.blocked = !self.flush();
            if self.failed {
                return Step::SinkFailed;
            }
            if half.ended && !half.blocked {
                return Step::End;
            }
            if half.blocked || !half.readable {
                return Step::Wait;
            }
            if left == 0 {
                return Step::Again;
            }
            let mut rooms = tools.plain.chunks_exact_mut(RECORD_BYTES);
            let before = if self.datagrams { LENGTH_BYTES } else { 0 };
            let mut rooms: [IoSliceMut<'_>; RECORDS] = std::array::from_fn(|at| {
                let room = rooms.next().unwrap_or_default();
                let from = if at == 0 { HEADER_BYTES + before } else { HEADER_BYTES };
                IoSliceMut::new(room.get_mut(from..).unwrap_or_default())
            });
            let bytes = match readv(source, &mut rooms) {
                // An empty datagram from a task. Those from clients are dropped earlier.
                Ok(0) if self.datagrams && !self.is_caller() => 0,
                Ok(0) => {
                    half.ended = true;
                    continue;
                }
                Ok(bytes) => bytes,
                Err(Errno::EINTR) => continue,
                Err(Errno::EAGAIN) => {
                    half.readable = false;
                    continue;
                }
                Err(_) => return Step::SourceFailed,
            };
            half.bytes += bytes as u64;
            let least = if self.datagrams { TURN_STEP } else { 0 };
            left = left.saturating_sub(bytes.max(least));
            if self.datagrams {
                let length = u16::try_from(bytes).unwrap_or(u16::MAX).to_le_bytes();
                tools.plain[HEADER_BYTES..HEADER_BYTES + LENGTH_BYTES].copy_from_slice(&length);
            } else if bytes < RECORDS * DATA_BYTES {
                half.readable = half.ending || half.urgent;
            }
            // Send a pending FIN together with the last data.
            let look = half.readable && !self.datagrams && left > 0;
            let ahead = if look { half.look_ahead(source) } else { Ok(()) };
            // After a write has consumed the reset error, reads return a plain EOF.
            self.send_data(bytes + before, half.ended && !half.dead, tools);
            if ahead.is_err() {
                return Step::SourceFailed;
            }
        }
    }

    /// Encrypts and sends the bytes in `tools.plain`, followed by FIN if `last`.
    fn send_data(&mut self, mut bytes: usize, last: bool, tools: &mut Tools) {
        let mut at = 0;
        for record in tools.plain.chunks_exact_mut(RECORD_BYTES) {
            let length = bytes.min(DATA_BYTES);
            if length == 0 {
                break;
            }
            bytes -= length;
            record[..HEADER_BYTES].copy_from_slice(&data_header(length));
            at += self.seal(&record[..HEADER_BYTES + length], &mut tools.sealed[at..]);
        }
        if last {
            self.ended_here = true;
            at += self.seal(&ControlFrame::Fin.encode(), &mut tools.sealed[at..]);
        }
        self.write(&tools.sealed[..at]);
    }

    /// Delivers complete datagrams within the budget `left`, dropping those that the socket
    /// rejects. Returns false if the receiver is gone.
    fn deliver_datagrams(
        &mut self,
        half: &mut Half,
        sink: BorrowedFd<'_>,
        left: &mut usize,
    ) -> bool {
        while let Some((length, rest)) = self.data[self.data_from..].split_first_chunk() {
            if *left == 0 {
                return true;
            }
            let length = usize::from(u16::from_le_bytes(*length));
            let Some(datagram) = rest.get(..length) else { break };
            *left = left.saturating_sub(length.max(TURN_STEP));
            if datagram.is_empty() && self.is_caller() {
                // The client's session would read it as EOF.
                self.data_from += LENGTH_BYTES;
                continue;
            }
            let sent = send(sink.as_raw_fd(), datagram, MsgFlags::MSG_NOSIGNAL);
            self.data_from += LENGTH_BYTES + length;
            match sent {
                Ok(bytes) => half.bytes += bytes as u64,
                Err(Errno::EAGAIN | Errno::ENOBUFS | Errno::EMSGSIZE | Errno::EINTR) => {}
                Err(_) => return false,
            }
        }
        self.data.drain(..self.data_from);
        self.data_from = 0;
        true
    }

    /// Forwards data from the stream into a local socket.
    pub(in crate::proxy) fn deliver(
        &mut self,
        half: &mut Half,
        tools: &mut Tools,
        sink: BorrowedFd<'_>,
    ) -> Step {
        let mut left = TURN_BYTES;
        loop {
            if self.datagrams && !self.deliver_datagrams(half, sink, &mut left) {
                return Step::SinkFailed;
            }
            if self.datagrams && left == 0 {
                return Step::Again;
            }
            while self.holds_data() && !self.datagrams {
                let rest = &self.data[self.data_from..];
                let last = !self.ended_there && self.signals.front() == Some(&ControlFrame::Fin);
                match send(sink.as_raw_fd(), rest, half.send_flags(last)) {
                    Ok(bytes) => {
                        self.data_from += bytes;
                        half.bytes += bytes as u64;
                        left = left.saturating_sub(bytes);
                    }
                    Err(Errno::EINTR) => {}
                    Err(Errno::EAGAIN) => {
                        half.blocked = true;
                        return Step::Wait;
                    }
                    Err(_) => return Step::SinkFailed,
                }
            }
            half.blocked = false;
            self.drop_taken(tools);
            if half.ended {
                return Step::End;
            }
            if self.ended_there {
                // Anything after RESET belongs to the next stream.
                return Step::SourceFailed;
            }
            match self.signals.pop_front() {
                Some(ControlFrame::Fin) => (self.ended_there, half.ended) = (true, true),
                Some(ControlFrame::Reset) => self.ended_there = true,
                // Pings are only answered on idle links.
                Some(ControlFrame::Ping) => {}
                Some(other) => {
                    log::debug!("a connection with another proxy: {other:?} amid a stream");
                    self.failed = true;
                }
                None if self.failed => return Step::SourceFailed,
                None if left == 0 => return Step::Again,
                None if self.fill(tools) || self.failed => left = left.saturating_sub(TURN_STEP),
                None => return Step::Wait,
            }
        }
    }
}
