//! Tracks which parts of the Raft log and hard state are durable, and which writes are in flight.
//!
//! It holds only indexes, not the entries.
//!
//! **Invariant:** `durable` <= `queued` <= the last log index. Truncating the log also lowers the
//! index that each in-flight write covers.
//!
//! When the disk rejects a write, Raft rolls back its non-durable state in memory. A leader with
//! peers steps down. A sole voter continues in a new term, which distinguishes its next entries
//! from the rejected ones.

use std::collections::VecDeque;

use skep_base::encoding::wire::HardState;
use skep_base::time::{Span, Time};

use super::io::Ticket;

/// An in-flight write.
#[derive(Debug)]
struct InFlightWrite {
    ticket: Ticket,
    /// The last log index that this write makes durable.
    through: u64,
    hard_state: HardState,
    clears_truncation: bool,
    since: Time,
}

/// Durable state and in-flight writes.
#[derive(Debug)]
pub(super) struct Writes {
    next: Ticket,
    durable: u64,
    queued: u64,
    hard_state: HardState,
    in_flight: VecDeque<InFlightWrite>,
}

/// The result of completed writes.
#[derive(Debug, Default)]
pub(super) struct CompletedWrites {
    /// One of them had `clears_truncation` set.
    pub(super) truncation_cleared: bool,
    /// The newest ticket.
    pub(super) ticket: Ticket,
}

impl Writes {
    pub(super) const fn new(durable: u64, hard_state: HardState) -> Self {
        Self { next: Ticket(1), durable, queued: durable, hard_state, in_flight: VecDeque::new() }
    }

    /// The log is durable through this index.
    pub(super) const fn durable(&self) -> u64 {
        self.durable
    }

    /// The last index submitted to the disk.
    pub(super) const fn queued(&self) -> u64 {
        self.queued
    }

    /// The durable hard state.
    pub(super) const fn hard_state(&self) -> HardState {
        self.hard_state
    }

    /// The most recently submitted hard state.
    pub(super) fn queued_hard_state(&self) -> HardState {
        self.in_flight.back().map_or(self.hard_state, |last| last.hard_state)
    }

    /// Whether a write that clears the truncation marker is in flight.
    pub(super) fn is_clearing_truncation(&self) -> bool {
        self.in_flight.iter().any(|write| write.clears_truncation)
    }

    /// Age of the oldest in-flight write.
    pub(super) fn stalled_for(&self, now: Time) -> Span {
        self.in_flight.front().map_or(Span::ZERO, |oldest| now.since(oldest.since))
    }

    /// Records a write of the log through `through`.
    pub(super) fn submit(
        &mut self,
        now: Time,
        through: u64,
        hard_state: HardState,
        clears_truncation: bool,
    ) -> Ticket {
        let ticket = self.next;
        self.next = Ticket(ticket.0 + 1);
        self.queued = through;
        self.in_flight.push_back(InFlightWrite {
            ticket,
            through,
            hard_state,
            clears_truncation,
            since: now,
        });
        ticket
    }

    /// Marks all writes through `ticket` as durable.
    pub(super) fn mark_persisted(&mut self, ticket: Ticket) -> CompletedWrites {
        let mut done = CompletedWrites::default();
        while let Some(write) = self.in_flight.pop_front_if(|write| write.ticket <= ticket) {
            self.durable = self.durable.max(write.through);
            self.hard_state = write.hard_state;
            done.truncation_cleared |= write.clears_truncation;
            done.ticket = write.ticket;
        }
        done
    }

    /// Discards the writes from `ticket` on. Returns false if none was in flight.
    pub(super) fn discard_from(&mut self, ticket: Ticket) -> bool {
        let before = self.in_flight.len();
        while self.in_flight.pop_back_if(|write| write.ticket >= ticket).is_some() {}
        self.queued = self.in_flight.back().map_or(self.durable, |last| last.through);
        self.in_flight.len() < before
    }

    /// The log was truncated after `through`.
    pub(super) fn truncate(&mut self, through: u64) {
        self.durable = self.durable.min(through);
        self.queued = self.queued.min(through);
        for write in &mut self.in_flight {
            write.through = write.through.min(through);
        }
    }

    /// A durable snapshot covers everything through `index`.
    pub(super) fn skip_to(&mut self, index: u64) {
        (self.durable, self.queued) = (self.durable.max(index), self.queued.max(index));
    }

    /// The log restarts after a durable snapshot.
    pub(super) fn reset(&mut self, index: u64) {
        self.truncate(index);
        (self.durable, self.queued) = (index, index);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncation_limits_in_flight_writes() {
        let hard_state = HardState::default();
        let mut writes = Writes::new(4, hard_state);
        let old = writes.submit(Time(1), 7, hard_state, false);
        writes.truncate(5);
        let new = writes.submit(Time(2), 6, hard_state, false);
        writes.mark_persisted(old);
        assert_eq!((writes.durable(), writes.queued()), (5, 6), "6 and 7 were replaced");
        writes.mark_persisted(new);
        assert_eq!(writes.durable(), 6);
    }

    #[test]
    fn refused_writes_are_no_longer_in_flight() {
        let hard_state = |term| HardState { term, vote: None, commit: 0 };
        let mut writes = Writes::new(0, hard_state(1));
        let first = writes.submit(Time(1), 2, hard_state(2), false);
        let second = writes.submit(Time(3), 5, hard_state(3), true);
        assert!(writes.is_clearing_truncation());
        assert_eq!(writes.stalled_for(Time(8)), Span(7));
        assert!(writes.discard_from(second));
        assert!(!writes.discard_from(second), "the write is no longer in flight");
        assert_eq!((writes.queued(), writes.queued_hard_state()), (2, hard_state(2)));
        assert!(!writes.is_clearing_truncation());
        writes.mark_persisted(first);
        assert_eq!((writes.durable(), writes.hard_state()), (2, hard_state(2)));
        assert_eq!(writes.stalled_for(Time(9)), Span::ZERO);
    }
}
