//! Gossip traffic counters, including drops by reason.

use std::sync::atomic::{AtomicU64, Ordering};

/// A gossip counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Counter {
    /// Datagrams sent.
    Sent,
    /// Bytes sent, excluding UDP and IP headers.
    SentBytes,
    /// Datagrams that the kernel rejected: queue full or no route.
    SendFailed,
    /// Datagrams received.
    Received,
    /// Bytes received.
    ReceivedBytes,
    /// Dropped: too short, too long, wrong version or an invalid fragment.
    Malformed,
    /// Dropped: addressed to another member, or to this one before a restart.
    WrongReceiver,
    /// Dropped: encrypted with a key that is not in use.
    UnknownKey,
    /// Dropped: authentication failed.
    Forged,
    /// Dropped: a duplicate, or older than the replay window.
    Replayed,
    /// Authenticated messages that violate the protocol.
    ProtocolViolation,
    /// Message items dropped for exceeding a limit or referring to a node that is not admitted.
    ItemsDropped,
    /// The gossip loop exited and was restarted.
    Restarted,
    /// A new generation was started because peers had newer state for the current one.
    GenerationRenewed,
}

const COUNT: usize = 14;

/// All counters since startup.
#[derive(Debug, Default)]
pub struct Counters([AtomicU64; COUNT]);

impl Counters {
    #[must_use]
    pub fn get(&self, counter: Counter) -> u64 {
        self.0[counter as usize].load(Ordering::Relaxed)
    }

    pub(super) fn add(&self, counter: Counter) {
        self.add_many(counter, 1);
    }

    pub(super) fn add_many(&self, counter: Counter, count: usize) {
        self.0[counter as usize].fetch_add(count as u64, Ordering::Relaxed);
    }
}

const _: () = assert!(Counter::GenerationRenewed as usize + 1 == COUNT);
