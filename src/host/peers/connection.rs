//! A framed, bidirectional message connection with size limits and timeouts.
//!
//! [`Receiver::receive`] is cancel-safe. Cancelling a [`Sender`] in the middle of a message breaks
//! the connection.

use std::io;
use std::net::TcpStream;
use std::time::Duration;

use futures_rustls::TlsStream;
use rustls::HandshakeKind;
use skep_base::encoding::schema::BASE_LEVEL;
use skep_base::encoding::wire;
use skep_base::encoding::wire::{HEADER_BYTES, Kind, WireError};
use skep_base::id::NodeId;
use skep_base::time::Wall;
use skep_model::protocol::peer::kinds;
use skep_model::protocol::peer::{Call, Exchange, Message, Refusal, Side, limit};
use skep_os::reactor::{Socket, sleep};
use smol::future::or;
use smol::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};

use super::{IO_TIMEOUT, with_timeout};
use crate::pki::Trust;

/// TLS over an async TCP socket.
pub(super) type Stream = TlsStream<Socket<TcpStream>>;

/// Read size.
const CHUNK_BYTES: usize = 8 << 10;

/// The last part of a read timeout runs on a separate timer. Otherwise a host that was itself
/// paused would time out on waking, before the peer could send anything.
const TIMEOUT_TAIL_MAX: Duration = Duration::from_millis(300);

/// Number of consecutive messages or reads after which the receiver yields, so that a fast peer
/// cannot starve the thread.
const YIELD_AFTER_STEPS: usize = 32;

/// A buffer that grew beyond this is shrunk after its message.
const BUFFER_RETAINED_BYTES: usize = 64 << 10;

/// A fatal connection error.
#[derive(Debug, thiserror::Error)]
pub enum ConnectionError {
    /// The other end closed it.
    #[error("the other node closed the connection")]
    Closed,
    /// A read or write timed out after this long.
    #[error("the other node did not respond for {} s", .0.as_secs())]
    Timeout(Duration),
    /// The network or TLS failed.
    #[error("the connection failed")]
    Io(#[source] io::Error),
    /// A message is too long or malformed.
    #[error("invalid message")]
    Wire(#[from] WireError),
    /// A message that does not belong to the call.
    #[error("unexpected message of kind {} in this call", .0.0)]
    Unexpected(Kind),
    /// The other end refused the call.
    #[error(transparent)]
    Refused(Refusal),
    /// The peer is no longer authorised: it was removed or demoted.
    #[error("the other node is no longer authorised: {0}")]
    Unauthorized(Refusal),
}

/// Both halves of a connection.
#[derive(Debug)]
pub struct Connection {
    pub sender: Sender,
    pub receiver: Receiver,
}

/// The sending half.
pub struct Sender {
    half: WriteHalf<Stream>,
    queued: Vec<u8>,
    level: u32,
}

/// The receiving half.
pub struct Receiver {
    half: ReadHalf<Stream>,
    /// The first `filled` bytes are received but unparsed data. The rest stays initialised, because a
    /// build that is optimised for size fills a `Vec` byte by byte.
    buffer: Vec<u8>,
    filled: usize,
    /// Steps since the last yield.
    steps: usize,
    phase: Phase,
    authorization: Option<PeerAuthorization>,
    #[cfg_attr(not(test), expect(dead_code, reason = "tests check that sessions resume"))]
    resumed: bool,
}

/// The peer's identity, used to recheck its authorisation for every message.
#[derive(Debug)]
pub(super) struct PeerAuthorization {
    pub(super) trust: Trust,
    pub(super) node: NodeId,
    /// Start of its certificate's validity.
    pub(super) issued: Wall,
}

impl PeerAuthorization {
    /// Returns the refusal if the peer is no longer authorised for this call.
    fn check(&self, phase: Phase) -> Option<Refusal> {
        if self.trust.is_removed(self.node) {
            return Some(Refusal::Removed);
        }
        let managers_only =
            matches!(phase, Phase::Call(call, Side::Caller) if call.requires_manager());
        let demoted = managers_only && self.trust.is_demoted(self.node, self.issued);
        demoted.then_some(Refusal::ManagerNeeded)
    }
}

/// Which messages may be received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// That side's handshake message.
    Handshake(Side),
    /// That side's messages in the given call.
    Call(Call, Side),
}

impl Phase {
    fn allows(self, kind: Kind) -> bool {
        match self {
            Self::Handshake(Side::Caller) => kind == kinds::PEER_HELLO,
            Self::Handshake(Side::Responder) => {
                matches!(kind, kinds::PEER_WELCOME | kinds::PEER_REFUSED)
            }
            Self::Call(call, from) => call.allows_frame(kind, from),
        }
    }

    /// Whether one small message is expected, possibly from an unauthenticated peer. The timeout
    /// then covers the whole message, so that a peer cannot hold a permit by sending single bytes.
    const fn is_single_message(self) -> bool {
        match self {
            Self::Handshake(_) => true,
            Self::Call(call, _) => matches!(call.exchange(), Exchange::Single),
        }
    }
}

impl Connection {
    /// Wraps an established TLS stream. `authorization` identifies the peer, if known: after its
    /// removal all of its messages are rejected, and after its demotion those of manager-only calls.
    pub(super) fn new(
        stream: Stream,
        peer_side: Side,
        authorization: Option<PeerAuthorization>,
    ) -> Self {
        let resumed = match stream.get_ref().1.handshake_kind() {
            Some(HandshakeKind::Resumed) => true,
            Some(HandshakeKind::Full | HandshakeKind::FullWithHelloRetryRequest) | None => false,
        };
        let (read, write) = smol::io::split(stream);
        let phase = Phase::Handshake(peer_side);
        Self {
            sender: Sender { half: write, queued: Vec::new(), level: BASE_LEVEL },
            receiver: Receiver {
                half: read,
                buffer: Vec::new(),
                filled: 0,
                steps: 0,
                phase,
                authorization,
                resumed,
            },
        }
    }

    /// Whether the TLS session was resumed, which avoids signatures.
    #[must_use]
    #[cfg(test)]
    pub(crate) const fn is_resumed(&self) -> bool {
        self.receiver.resumed
    }

    /// The established call and the peer's side.
    pub(super) const fn call(&self) -> Option<(Call, Side)> {
        match self.receiver.phase {
            Phase::Handshake(_) => None,
            Phase::Call(call, other) => Some((call, other)),
        }
    }

    /// The highest feature level that both ends support.
    #[must_use]
    pub const fn level(&self) -> u32 {
        self.sender.level
    }

    /// Completes the handshake, which negotiated `level`.
    pub(super) fn complete_handshake(&mut self, call: Call, level: u32) {
        self.sender.level = level;
        let (Phase::Handshake(from) | Phase::Call(_, from)) = self.receiver.phase;
        self.receiver.phase = Phase::Call(call, from);
    }

    /// Sends a request and receives the response, both within `limit`.
    pub async fn request(
        &mut self,
        message: &Message,
        limit: Duration,
    ) -> Result<Message, ConnectionError> {
        let exchange = async {
            let sent = self.sender.send(message).await;
            let received = self.receiver.receive_within(limit).await;
            match (sent, received) {
                (Ok(()), received) => received,
                // The peer may have sent a reason before closing.
                (Err(_), Err(error @ (ConnectionError::Refused(_) | ConnectionError::Io(_)))) => {
                    Err(error)
                }
                (Err(send_error), _) => Err(send_error),
            }
        };
        with_timeout(limit, exchange).await.unwrap_or(Err(ConnectionError::Timeout(limit)))
    }
}

impl Sender {
    /// Sends a message.
    ///
    /// # Errors
    /// The message is too long, which leaves the connection usable, or the connection fails.
    pub async fn send(&mut self, message: &Message) -> Result<(), ConnectionError> {
        self.queue(message)?;
        self.flush().await
    }

    /// Appends a message to the send buffer.
    ///
    /// # Errors
    /// The message is too long and was not queued.
    pub(crate) fn queue(&mut self, message: &Message) -> Result<(), WireError> {
        message.encode_into(self.level, &mut self.queued)
    }

    /// Appends an encoded frame from an outbox to the send buffer.
    pub(super) fn queue_frame(&mut self, frame: &[u8]) {
        self.queued.extend_from_slice(frame);
    }

    /// Bytes that are queued.
    #[must_use]
    pub(crate) fn queued(&self) -> usize {
        self.queued.len()
    }

    /// Sends what is queued.
    pub(crate) async fn flush(&mut self) -> Result<(), ConnectionError> {
        // The timeout applies per chunk, so that a slow link does not time out.
        for chunk in self.queued.chunks(BUFFER_RETAINED_BYTES) {
            let sent = async {
                self.half.write_all(chunk).await?;
                self.half.flush().await
            };
            let sent = with_timeout(IO_TIMEOUT, sent).await;
            sent.ok_or(ConnectionError::Timeout(IO_TIMEOUT))?.map_err(classify_io_error)?;
        }
        self.queued.clear();
        self.queued.shrink_to(BUFFER_RETAINED_BYTES);
        Ok(())
    }

    /// Closes the connection gracefully, so that the peer receives everything sent.
    pub async fn close(mut self) {
        let closed = with_timeout(IO_TIMEOUT, self.half.close()).await;
        if let Some(Err(err)) = closed {
            log::trace!("cannot close a connection gracefully: {err}");
        }
    }
}

impl Receiver {
    /// The next message, within [`IO_TIMEOUT`].
    ///
    /// # Errors
    /// A timeout, a connection failure or a refusal from the peer.
    pub async fn receive(&mut self) -> Result<Message, ConnectionError> {
        self.receive_within(IO_TIMEOUT).await
    }

    /// Receives the next message. In calls with large messages the timeout applies to each read.
    ///
    /// # Errors
    /// As [`Self::receive`].
    pub async fn receive_within(&mut self, limit: Duration) -> Result<Message, ConnectionError> {
        let timed_out = || ConnectionError::Timeout(limit);
        if self.phase.is_single_message() {
            return with_timeout(limit, self.receive_message(Duration::MAX))
                .await
                .ok_or_else(timed_out)?;
        }
        self.receive_message(limit).await
    }

    async fn receive_message(
        &mut self,
        read_timeout: Duration,
    ) -> Result<Message, ConnectionError> {
        loop {
            self.steps += 1;
            if self.steps >= YIELD_AFTER_STEPS {
                self.steps = 0;
                smol::future::yield_now().await;
            }
            if let Some(message) = self.decode_buffered()? {
                return Ok(message);
            }
            self.read(read_timeout).await?;
        }
    }

    /// Removes and decodes the first message in the buffer, if it is complete.
    fn decode_buffered(&mut self) -> Result<Option<Message>, ConnectionError> {
        let buffered = self.buffer.get(..self.filled).unwrap_or_default();
        let Some((header, _)) = buffered.split_first_chunk::<HEADER_BYTES>() else {
            return Ok(None);
        };
        let kind = Kind(u16::from_le_bytes([header[0], header[1]]));
        if !self.phase.allows(kind) {
            return Err(ConnectionError::Unexpected(kind));
        }
        // The length limit is checked before the body is buffered.
        let (message, length) = match wire::split(buffered, limit(kind)) {
            Ok((frame, rest)) => (Message::decode(&frame)?, buffered.len() - rest.len()),
            Err(WireError::Short { .. }) => return Ok(None),
            Err(err) => return Err(err.into()),
        };
        self.buffer.copy_within(length..self.filled, 0);
        self.filled -= length;
        if self.filled == 0 {
            self.buffer.truncate(BUFFER_RETAINED_BYTES);
            self.buffer.shrink_to(BUFFER_RETAINED_BYTES);
        }
        if let Some(refusal) = self.authorization.as_ref().and_then(|it| it.check(self.phase)) {
            return Err(ConnectionError::Unauthorized(refusal));
        }
        match message {
            Message::Refused(refusal) => Err(ConnectionError::Refused(refusal)),
            message => Ok(Some(message)),
        }
    }

    async fn read(&mut self, limit: Duration) -> Result<(), ConnectionError> {
        let end = self.filled + CHUNK_BYTES;
        self.buffer.resize(self.buffer.len().max(end), 0);
        let read = async { Some(self.half.read(&mut self.buffer[self.filled..end]).await) };
        let tail = TIMEOUT_TAIL_MAX.min(limit / 4);
        let timeout = async {
            sleep(limit - tail).await;
            sleep(tail).await;
            None
        };
        match or(read, timeout).await {
            None => Err(ConnectionError::Timeout(limit)),
            Some(Ok(0)) => Err(ConnectionError::Closed),
            Some(Ok(count)) => {
                self.filled += count;
                Ok(())
            }
            Some(Err(err)) => Err(classify_io_error(err)),
        }
    }
}

fn classify_io_error(err: io::Error) -> ConnectionError {
    match err.kind() {
        io::ErrorKind::UnexpectedEof
        | io::ErrorKind::ConnectionReset
        | io::ErrorKind::BrokenPipe => ConnectionError::Closed,
        _ => ConnectionError::Io(err),
    }
}

impl std::fmt::Debug for Sender {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sender").field("queued", &self.queued.len()).finish_non_exhaustive()
    }
}

impl_debug!(Receiver { phase, .. });
