//! The leader's replication progress and flow control for one follower.
//!
//! There are three modes: *probe* (the match point is unknown: one message at a time), *replicate*
//! (pipelined appends, up to a limit) and *snapshot* (the needed entries are compacted).

use std::collections::VecDeque;

use crate::base::time::{Span, Time};

/// Limit on in-flight appends per follower, in addition to the byte limit.
pub(super) const IN_FLIGHT_MAX: usize = 256;

/// The replication mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flow {
    /// One message at a time.
    Probe {
        /// A probe is in flight.
        waits: bool,
        /// Send no entries: the follower may still be processing an earlier probe's.
        bare: bool,
    },
    /// Pipelined appends.
    Replicate,
    /// Sending snapshot chunks.
    Snapshot {
        /// Last index of the snapshot; 0 if none was requested from the caller yet.
        index: u64,
        /// The next byte that the follower expects.
        offset: u64,
        /// When the last chunk was sent; `None` if nothing is in flight.
        sent: Option<Time>,
        /// Only query progress: the follower may still be processing the last chunk.
        bare: bool,
    },
}

/// The leader's state for one follower.
#[derive(Debug)]
pub(super) struct Progress {
    /// The follower's log is durable and matches the leader's through this index.
    pub(super) matched: u64,
    /// The next entry to send.
    pub(super) next: u64,
    pub(super) flow: Flow,
    /// Time of its last response; initially, when tracking started.
    heard: Time,
    /// It has responded since tracking started.
    answered: bool,
    /// A new member must hold the entry that added it, at this index, before it can be promoted.
    since: u64,
    /// The leader's last index at the follower's first heartbeat response since it connected. An
    /// upper bound on what a follower with a truncated log must hold before it votes.
    owes: Option<u64>,
    /// It has since acknowledged `owes`.
    sure: bool,
    /// Newest read that it has confirmed.
    pub(super) read: u64,
    /// `CaughtUp` was already emitted.
    pub(super) caught_up: bool,
    /// It was removed and is still being notified.
    pub(super) leaving: bool,
    under_way: VecDeque<(u64, u64, Time)>,
    under_way_bytes: u64,
}

impl Progress {
    /// Assumes that the follower's log matches before `next`.
    pub(super) const fn new(now: Time, next: u64) -> Self {
        Self {
            matched: 0,
            next,
            flow: Flow::Probe { waits: false, bare: false },
            heard: now,
            answered: false,
            since: next - 1,
            owes: None,
            sure: false,
            read: 0,
            caught_up: false,
            leaving: false,
            under_way: VecDeque::new(),
            under_way_bytes: 0,
        }
    }

    /// Records a response.
    pub(super) const fn hear(&mut self, now: Time) {
        (self.heard, self.answered) = (now, true);
    }

    /// Time since its last response.
    pub(super) const fn silent_for(&self, now: Time) -> Span {
        now.since(self.heard)
    }

    /// Whether it has responded to the last heartbeat and everything before it.
    pub(super) fn has_settled(&self, beaten: Time) -> bool {
        self.heard > beaten && self.flow == Flow::Replicate && self.under_way.is_empty()
    }

    /// Whether it has responded to this leader since it became a member.
    pub(super) const fn has_answered(&self) -> bool {
        self.answered
    }

    /// Whether its log holds the entry that added it.
    pub(super) const fn holds_its_beginning(&self) -> bool {
        self.matched >= self.since
    }

    /// Records a heartbeat response while the leader's log ends at `last`.
    pub(super) fn beat(&mut self, last: u64) {
        self.owes.get_or_insert(last);
    }

    /// Records an acknowledgement. One that reaches `owes` proves that the follower has recovered
    /// from any truncation ([`Raft::settle_acks`]).
    ///
    /// [`Raft::settle_acks`]: super::Raft::settle_acks
    pub(super) fn assure(&mut self, acked: u64) {
        self.sure |= self.owes.is_some_and(|owes| acked >= owes);
    }

    pub(super) const fn is_sure(&self) -> bool {
        self.sure
    }

    /// Treats all in-flight appends as lost.
    pub(super) fn forget_sent(&mut self) {
        self.under_way.clear();
        self.under_way_bytes = 0;
    }

    /// Starts probing before `next`, with entries unless `bare`.
    pub(super) fn probe(&mut self, next: u64, bare: bool) {
        self.forget_sent();
        self.next = next.max(self.matched + 1);
        self.flow = Flow::Probe { waits: false, bare };
    }

    /// Starts pipelining after the entries of the last probe.
    pub(super) fn replicate(&mut self) {
        let sent = self.under_way.back().map_or(0, |(last, ..)| *last);
        self.next = self.matched.max(sent) + 1;
        self.flow = Flow::Replicate;
    }

    /// Starts waiting for a snapshot.
    pub(super) fn want_snapshot(&mut self) {
        self.forget_sent();
        self.flow = Flow::Snapshot { index: 0, offset: 0, sent: None, bare: false };
    }

    /// Handles a reconnect: in-flight messages may be lost.
    pub(super) fn resume(&mut self) {
        // It may have restarted, and then determines again what it must hold.
        (self.owes, self.sure) = (None, false);
        match &mut self.flow {
            Flow::Probe { waits, bare } => (*waits, *bare) = (false, *bare || *waits),
            Flow::Snapshot { sent, bare, .. } => (*sent, *bare) = (None, *bare || sent.is_some()),
            // A restarted follower does not know its match point. Without a probe it would apply
            // nothing and serve no reads until there is a new entry.
            Flow::Replicate if self.under_way.is_empty() => self.probe(self.matched + 1, false),
            Flow::Replicate => {
                for (.., at) in &mut self.under_way {
                    *at = Time(0);
                }
            }
        }
    }

    /// Whether the in-flight window has capacity.
    pub(super) fn has_room(&self, bytes_max: u64) -> bool {
        self.under_way.len() < IN_FLIGHT_MAX && self.under_way_bytes < bytes_max
    }

    /// Records that entries through `last` were sent. A probe does not advance `next`.
    pub(super) fn sent(&mut self, now: Time, last: u64, bytes: u64) {
        match &mut self.flow {
            Flow::Probe { waits, .. } => *waits = true,
            Flow::Replicate | Flow::Snapshot { .. } => self.next = last + 1,
        }
        self.under_way_bytes += bytes;
        self.under_way.push_back((last, bytes, now));
    }

    /// Records an acknowledgement through `index`. Returns whether `matched` advanced.
    pub(super) fn acked(&mut self, index: u64) -> bool {
        while let Some((_, bytes, _)) = self.under_way.pop_front_if(|(last, ..)| *last <= index) {
            self.under_way_bytes -= bytes;
        }
        let news = index > self.matched;
        self.matched = self.matched.max(index);
        self.next = self.next.max(self.matched + 1);
        news
    }

    /// Whether an append sent before `limit` is still unacknowledged. If so, resets all send times
    /// to `now`, so each timeout is reported once.
    pub(super) fn take_overdue(&mut self, now: Time, limit: Time) -> bool {
        let overdue = self.under_way.front().is_some_and(|(.., at)| *at <= limit);
        if overdue {
            for (.., at) in &mut self.under_way {
                *at = now;
            }
        }
        overdue
    }
}
