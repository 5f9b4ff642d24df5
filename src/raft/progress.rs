//! The leader's replication progress and flow control for one follower.
//!
//! There are three modes: *probe* (the match point is unknown: one message at a time), *replicate*
//! (pipelined appends, up to a limit) and *snapshot* (the needed entries are compacted).

use std::collections::VecDeque;

use skep_base::time::{Span, Time};

/// Limit on in-flight appends per follower, in addition to the byte limit.
pub(super) const IN_FLIGHT_MAX: usize = 256;

/// The replication mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReplicationMode {
    /// One message at a time.
    Probe {
        /// A probe is in flight.
        awaiting_response: bool,
        /// Send no entries: the follower may still be processing an earlier probe's.
        omit_payload: bool,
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
        omit_payload: bool,
    },
}

/// The leader's state for one follower.
#[derive(Debug)]
pub(super) struct Progress {
    /// The follower's log is durable and matches the leader's through this index.
    pub(super) matched: u64,
    /// The next entry to send.
    pub(super) next: u64,
    pub(super) mode: ReplicationMode,
    /// Time of its last response; initially, when tracking started.
    last_response: Time,
    /// It has responded since tracking started.
    responded: bool,
    /// A new member must hold the entry that added it, at this index, before it can be promoted.
    added_at: u64,
    /// It has sent a heartbeat response since it connected.
    has_heartbeat_response: bool,
    /// The leader's last index at the follower's first acknowledgement after that response. An
    /// upper bound on what a follower with a truncated log must hold before it votes. The response
    /// alone gives no bound, because a follower also sends one when it has confirmed its leader.
    recovery_index: Option<u64>,
    /// It has since acknowledged `recovery_index`.
    recovered: bool,
    /// Newest read that it has confirmed.
    pub(super) read: u64,
    /// `CaughtUp` was already emitted.
    pub(super) caught_up: bool,
    /// It was removed and is still being notified.
    pub(super) leaving: bool,
    in_flight: VecDeque<(u64, u64, Time)>,
    in_flight_bytes: u64,
}

impl Progress {
    /// Assumes that the follower's log matches before `next`.
    pub(super) const fn new(now: Time, next: u64) -> Self {
        Self {
            matched: 0,
            next,
            mode: ReplicationMode::Probe { awaiting_response: false, omit_payload: false },
            last_response: now,
            responded: false,
            added_at: next - 1,
            has_heartbeat_response: false,
            recovery_index: None,
            recovered: false,
            read: 0,
            caught_up: false,
            leaving: false,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
        }
    }

    /// Records a response.
    pub(super) const fn record_response(&mut self, now: Time) {
        (self.last_response, self.responded) = (now, true);
    }

    pub(super) const fn last_response(&self) -> Time {
        self.last_response
    }

    /// Time since its last response.
    pub(super) const fn idle_for(&self, now: Time) -> Span {
        now.since(self.last_response)
    }

    /// Whether it has responded to the last heartbeat and everything before it.
    pub(super) fn is_idle_since(&self, last_heartbeat: Time) -> bool {
        self.last_response > last_heartbeat
            && self.mode == ReplicationMode::Replicate
            && self.in_flight.is_empty()
    }

    /// Whether it has responded to this leader since it became a member.
    pub(super) const fn has_responded(&self) -> bool {
        self.responded
    }

    /// Whether its log holds the entry that added it.
    pub(super) const fn has_add_entry(&self) -> bool {
        self.matched >= self.added_at
    }

    pub(super) const fn record_heartbeat_response(&mut self) {
        self.has_heartbeat_response = true;
    }

    /// Records an acknowledgement while the leader's log ends at `last`. One that reaches
    /// `recovery_index` proves that the follower has recovered from any truncation
    /// ([`Raft::flush_acks`]).
    ///
    /// [`Raft::flush_acks`]: super::Raft::flush_acks
    pub(super) fn update_recovered(&mut self, acked: u64, last: u64) {
        if self.has_heartbeat_response {
            self.recovered |= acked >= *self.recovery_index.get_or_insert(last);
        }
    }

    pub(super) const fn is_recovered(&self) -> bool {
        self.recovered
    }

    /// Treats all in-flight appends as lost.
    pub(super) fn clear_in_flight(&mut self) {
        self.in_flight.clear();
        self.in_flight_bytes = 0;
    }

    /// Starts probing before `next`, with entries unless `omit_payload`.
    pub(super) fn become_probe(&mut self, next: u64, omit_payload: bool) {
        self.clear_in_flight();
        self.next = next.max(self.matched + 1);
        self.mode = ReplicationMode::Probe { awaiting_response: false, omit_payload };
    }

    /// Starts pipelining after the entries of the last probe.
    pub(super) fn become_replicate(&mut self) {
        let sent = self.in_flight.back().map_or(0, |(last, ..)| *last);
        self.next = self.matched.max(sent) + 1;
        self.mode = ReplicationMode::Replicate;
    }

    /// Starts waiting for a snapshot.
    pub(super) fn become_snapshot(&mut self) {
        self.clear_in_flight();
        self.mode =
            ReplicationMode::Snapshot { index: 0, offset: 0, sent: None, omit_payload: false };
    }

    /// Handles a reconnect: in-flight messages may be lost.
    pub(super) fn resume(&mut self) {
        // It may have restarted, and then determines again what it must hold.
        (self.has_heartbeat_response, self.recovery_index, self.recovered) = (false, None, false);
        match &mut self.mode {
            ReplicationMode::Probe { awaiting_response, omit_payload } => {
                (*awaiting_response, *omit_payload) = (false, *omit_payload || *awaiting_response)
            }
            ReplicationMode::Snapshot { sent, omit_payload, .. } => {
                (*sent, *omit_payload) = (None, *omit_payload || sent.is_some())
            }
            // A restarted follower does not know its match point. Without a probe it would apply
            // nothing and serve no reads until there is a new entry.
            ReplicationMode::Replicate if self.in_flight.is_empty() => {
                self.become_probe(self.matched + 1, false)
            }
            ReplicationMode::Replicate => {
                for (.., at) in &mut self.in_flight {
                    *at = Time(0);
                }
            }
        }
    }

    /// Whether the in-flight window has capacity.
    pub(super) fn has_capacity(&self, bytes_max: u64) -> bool {
        self.in_flight.len() < IN_FLIGHT_MAX && self.in_flight_bytes < bytes_max
    }

    /// Records that entries through `last` were sent. A probe does not advance `next`.
    pub(super) fn record_sent(&mut self, now: Time, last: u64, bytes: u64) {
        match &mut self.mode {
            ReplicationMode::Probe { awaiting_response, .. } => *awaiting_response = true,
            ReplicationMode::Replicate | ReplicationMode::Snapshot { .. } => self.next = last + 1,
        }
        self.in_flight_bytes += bytes;
        self.in_flight.push_back((last, bytes, now));
    }

    /// Records an acknowledgement through `index`. Returns whether `matched` advanced.
    pub(super) fn record_ack(&mut self, index: u64) -> bool {
        while let Some((_, bytes, _)) = self.in_flight.pop_front_if(|(last, ..)| *last <= index) {
            self.in_flight_bytes -= bytes;
        }
        let advanced = index > self.matched;
        self.matched = self.matched.max(index);
        self.next = self.next.max(self.matched + 1);
        advanced
    }

    /// Whether an append sent before `limit` is still unacknowledged. If so, resets all send times
    /// to `now`, so each timeout is reported once.
    pub(super) fn take_overdue(&mut self, now: Time, limit: Time) -> bool {
        let overdue = self.in_flight.front().is_some_and(|(.., at)| *at <= limit);
        if overdue {
            for (.., at) in &mut self.in_flight {
                *at = now;
            }
        }
        overdue
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The learner has confirmed its leader, and then received a heartbeat with a longer log.
    #[test]
    fn an_acknowledgement_that_withholds_the_last_entry_proves_no_recovery() {
        let mut progress = Progress::new(Time(0), 1);
        progress.record_heartbeat_response();
        progress.update_recovered(300, 301);
        assert!(!progress.is_recovered());
        progress.update_recovered(301, 305);
        assert!(progress.is_recovered());
    }
}
