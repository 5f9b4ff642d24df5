//! Tracks which parts of the Raft log and hard state are durable, and which writes are in flight.
//!
//! It holds only indexes, not the entries.
//!
//! **Invariant:** `durable` <= `queued` <= the last log index. Truncating the log also lowers the
//! index that each in-flight write covers.

use std::collections::VecDeque;

use super::io::Ticket;
use crate::base::time::{Span, Time};
use crate::model::wire::HardState;

/// An in-flight write.
#[derive(Debug)]
struct UnderWay {
    ticket: Ticket,
    /// The last log index that this write makes durable.
    through: u64,
    hard: HardState,
    heals: bool,
    since: Time,
}

/// Durable state and in-flight writes.
#[derive(Debug)]
pub(super) struct Writes {
    next: Ticket,
    durable: u64,
    queued: u64,
    hard: HardState,
    under_way: VecDeque<UnderWay>,
}

/// The result of completed writes.
#[derive(Debug, Default)]
pub(super) struct Done {
    /// One of them had `heals` set.
    pub(super) healed: bool,
    /// The newest ticket.
    pub(super) ticket: Ticket,
}

impl Writes {
    pub(super) const fn new(durable: u64, hard: HardState) -> Self {
        Self { next: Ticket(1), durable, queued: durable, hard, under_way: VecDeque::new() }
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
    pub(super) const fn hard(&self) -> HardState {
        self.hard
    }

    /// The most recently submitted hard state.
    pub(super) fn queued_hard(&self) -> HardState {
        self.under_way.back().map_or(self.hard, |last| last.hard)
    }

    /// Whether a write that clears the truncation marker is in flight.
    pub(super) fn is_healing(&self) -> bool {
        self.under_way.iter().any(|write| write.heals)
    }

    /// Age of the oldest in-flight write.
    pub(super) fn stalled_for(&self, now: Time) -> Span {
        self.under_way.front().map_or(Span::ZERO, |oldest| now.since(oldest.since))
    }

    /// Records a write of the log through `through`.
    pub(super) fn put(&mut self, now: Time, through: u64, hard: HardState, heals: bool) -> Ticket {
        let ticket = self.next;
        self.next = Ticket(ticket.0 + 1);
        self.queued = through;
        self.under_way.push_back(UnderWay { ticket, through, hard, heals, since: now });
        ticket
    }

    /// Marks all writes through `ticket` as durable.
    pub(super) fn persisted(&mut self, ticket: Ticket) -> Done {
        let mut done = Done::default();
        while let Some(write) = self.under_way.pop_front_if(|write| write.ticket <= ticket) {
            self.durable = self.durable.max(write.through);
            self.hard = write.hard;
            done.healed |= write.heals;
            done.ticket = write.ticket;
        }
        done
    }

    /// Discards the writes from `ticket` on. Returns false if none was in flight.
    pub(super) fn refused(&mut self, ticket: Ticket) -> bool {
        let before = self.under_way.len();
        while self.under_way.pop_back_if(|write| write.ticket >= ticket).is_some() {}
        self.queued = self.under_way.back().map_or(self.durable, |last| last.through);
        self.under_way.len() < before
    }

    /// The log was truncated after `through`.
    pub(super) fn truncate(&mut self, through: u64) {
        self.durable = self.durable.min(through);
        self.queued = self.queued.min(through);
        for write in &mut self.under_way {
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
        let hard = HardState::default();
        let mut writes = Writes::new(4, hard);
        let old = writes.put(Time(1), 7, hard, false);
        writes.truncate(5);
        let new = writes.put(Time(2), 6, hard, false);
        writes.persisted(old);
        assert_eq!((writes.durable(), writes.queued()), (5, 6), "6 and 7 were replaced");
        writes.persisted(new);
        assert_eq!(writes.durable(), 6);
    }

    #[test]
    fn refused_writes_are_no_longer_in_flight() {
        let hard = |term| HardState { term, vote: None, commit: 0 };
        let mut writes = Writes::new(0, hard(1));
        let first = writes.put(Time(1), 2, hard(2), false);
        let second = writes.put(Time(3), 5, hard(3), true);
        assert!(writes.is_healing());
        assert_eq!(writes.stalled_for(Time(8)), Span(7));
        assert!(writes.refused(second));
        assert!(!writes.refused(second), "the write is no longer in flight");
        assert_eq!((writes.queued(), writes.queued_hard()), (2, hard(2)));
        assert!(!writes.is_healing());
        writes.persisted(first);
        assert_eq!((writes.durable(), writes.hard()), (2, hard(2)));
        assert_eq!(writes.stalled_for(Time(9)), Span::ZERO);
    }
}
