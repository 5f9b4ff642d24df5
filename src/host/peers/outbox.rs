//! The send queue of a connection, bounded by message count and bytes.
//!
//! Pushing never blocks. On overflow the message is dropped and the push returns false. Raft then
//! retransmits, and a session is closed and restarted.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use skep_model::protocol::peer::{MEMBER_BYTES_MAX, Message};

/// Maximum queued messages.
pub(crate) const OUTBOX_FRAMES_MAX: usize = 1_024;

/// Maximum queued bytes.
pub(crate) const OUTBOX_BYTES_MAX: usize = 8 << 20;

/// The producer end. Clones share the queue. Dropping the last one closes the connection
/// gracefully.
#[derive(Clone, Debug)]
pub struct Outbox {
    queue: async_channel::Sender<Vec<u8>>,
    level: u32,
    bytes: Arc<AtomicUsize>,
}

/// The single consumer end. It outlives individual connections.
#[derive(Debug)]
pub struct OutboxReceiver {
    queue: async_channel::Receiver<Vec<u8>>,
    bytes: Arc<AtomicUsize>,
}

impl Outbox {
    /// Both ends of a queue for a peer at feature level `level`.
    #[must_use]
    pub fn new(level: u32) -> (Self, OutboxReceiver) {
        let (sender, receiver) = async_channel::bounded(OUTBOX_FRAMES_MAX);
        let bytes = Arc::new(AtomicUsize::new(0));
        (
            Self { queue: sender, level, bytes: Arc::clone(&bytes) },
            OutboxReceiver { queue: receiver, bytes },
        )
    }

    /// The feature level at which to encode for the peer.
    #[must_use]
    pub const fn level(&self) -> u32 {
        self.level
    }

    /// Queues a message. False when it was dropped: the queue is full, its drain is gone, or the
    /// message is above the limit of its kind.
    #[must_use]
    pub fn push(&self, message: &Message) -> bool {
        self.enqueue(message, 0)
    }

    /// Queues `bytes`, split into [`Message::Part`]s if they exceed one frame. `last` builds the
    /// final message. One payload at a time may exceed the byte limit, even behind short messages,
    /// so the caller must bound it. Returns false if it was dropped. Some parts may then have been
    /// queued, so the connection must be closed.
    #[must_use]
    pub fn push_chunked(&self, bytes: Vec<u8>, last: fn(Vec<u8>) -> Message) -> bool {
        if bytes.len() <= MEMBER_BYTES_MAX {
            return self.push(&last(bytes));
        }
        let queued = self.bytes.load(Ordering::Relaxed);
        let extra_bytes = if queued <= OUTBOX_BYTES_MAX { bytes.len() } else { 0 };
        let mut parts = bytes.chunks(MEMBER_BYTES_MAX).peekable();
        while let Some(part) = parts.next() {
            let part = part.to_vec();
            let message = if parts.peek().is_some() { Message::Part(part) } else { last(part) };
            if !self.enqueue(&message, extra_bytes) {
                return false;
            }
        }
        true
    }

    fn enqueue(&self, message: &Message, extra_bytes: usize) -> bool {
        let mut frame = Vec::new();
        if let Err(err) = message.encode_into(self.level, &mut frame) {
            log::error!("dropping a message to another node: {err}");
            return false;
        }
        let length = frame.len();
        let before = self.bytes.fetch_add(length, Ordering::Relaxed);
        let fits = before.saturating_add(length) <= OUTBOX_BYTES_MAX.saturating_add(extra_bytes);
        if fits && self.queue.try_send(frame).is_ok() {
            return true;
        }
        self.bytes.fetch_sub(length, Ordering::Relaxed);
        false
    }
}

impl OutboxReceiver {
    /// Discards queued messages, which are stale after a connection failure.
    pub fn clear(&self) {
        while let Some(frame) = self.try_take() {
            drop(frame);
        }
    }

    /// Whether all producers have been dropped.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.queue.is_closed()
    }

    /// The next frame, if one is there.
    pub(super) fn try_take(&self) -> Option<Vec<u8>> {
        let frame = self.queue.try_recv().ok()?;
        self.bytes.fetch_sub(frame.len(), Ordering::Relaxed);
        Some(frame)
    }

    /// The next frame; `None` when the outbox is gone.
    pub(super) async fn take(&self) -> Option<Vec<u8>> {
        let frame = self.queue.recv().await.ok()?;
        self.bytes.fetch_sub(frame.len(), Ordering::Relaxed);
        Some(frame)
    }
}
