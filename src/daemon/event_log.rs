//! The node's recent events, in a bounded ring that API threads read.
//!
//! A subscriber is only a [`Cursor`] into the ring. Publishing never waits for one, and a slow one
//! holds no more than one batch. A subscriber whose next event was evicted gets [`Lagged`].

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, PoisonError};
use std::time::Duration;

use jiff::Timestamp;
use skep_base::sync::Mutex;
use skep_model::event::Event;

/// Maximum number of retained events; the oldest are evicted.
pub const EVENTS_MAX: usize = 1_024;

/// Maximum total text of the retained events; the oldest are evicted, but never the newest.
const TEXT_BYTES_MAX: usize = 1 << 20;

/// Maximum number of events that one read returns. The next read returns the rest.
const BATCH_MAX: usize = 32;

/// An event with the time at which this node published it.
#[derive(Debug)]
pub struct Record {
    pub time: Timestamp,
    pub event: Event,
}

/// The sequence number of a subscriber's next event.
#[derive(Clone, Copy, Debug)]
pub enum Cursor {
    /// Whichever event is the oldest at the first read.
    Oldest,
    At(u64),
}

/// Events were evicted before the subscriber read them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("an event subscriber fell behind and missed {missed} events")]
pub struct Lagged {
    missed: u64,
}

/// The ring, shared between threads.
#[derive(Debug, Default)]
pub struct EventLog {
    ring: Mutex<Ring>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Ring {
    records: VecDeque<Arc<Record>>,
    /// The sequence number of the first record.
    first: u64,
    text_bytes: usize,
}

impl Ring {
    fn end(&self) -> u64 {
        self.first + self.records.len() as u64
    }

    fn push(&mut self, event: Event) {
        self.text_bytes += event.text_bytes();
        while self.records.len() >= EVENTS_MAX || self.text_bytes > TEXT_BYTES_MAX {
            let Some(oldest) = self.records.pop_front() else { break };
            self.text_bytes -= oldest.event.text_bytes();
            self.first += 1;
        }
        self.records.push_back(Arc::new(Record { time: Timestamp::now(), event }));
    }
}

impl EventLog {
    /// Appends events and wakes the subscribers.
    pub fn publish(&self, events: impl IntoIterator<Item = Event>) {
        let mut events = events.into_iter().peekable();
        if events.peek().is_some() {
            let mut ring = self.ring.lock();
            events.for_each(|event| ring.push(event));
            self.changed.notify_all();
        }
    }

    /// A cursor that skips the retained events.
    pub fn end(&self) -> Cursor {
        Cursor::At(self.ring.lock().end())
    }

    /// Returns the next events and advances `cursor`. If there are none, waits for one, for the
    /// `timeout`, or until `cancelled` returns true.
    pub fn read(
        &self,
        cursor: &mut Cursor,
        timeout: Duration,
        cancelled: &dyn Fn() -> bool,
    ) -> Result<Vec<Arc<Record>>, Lagged> {
        let ring = self.ring.lock();
        let next = match *cursor {
            Cursor::Oldest => ring.first,
            Cursor::At(next) => next,
        };
        let is_idle = |ring: &mut Ring| ring.end() == next && !cancelled();
        let waited = self.changed.wait_timeout_while(ring, timeout, is_idle);
        let (ring, _) = waited.unwrap_or_else(PoisonError::into_inner);
        if next < ring.first {
            return Err(Lagged { missed: ring.first - next });
        }
        let skipped = usize::try_from(next - ring.first).unwrap_or(usize::MAX);
        let batch: Vec<_> = ring.records.iter().skip(skipped).take(BATCH_MAX).cloned().collect();
        *cursor = Cursor::At(next + batch.len() as u64);
        Ok(batch)
    }

    /// Makes waiting subscribers check whether they were cancelled.
    pub fn wake(&self) {
        // With the lock held, no subscriber is between its check and its wait.
        let _ring = self.ring.lock();
        self.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use skep_model::event::{Kind, Scope};

    use super::*;

    fn event(id: usize) -> Event {
        Event::new(Kind::Volume, Scope::Local, "create", &id)
    }

    fn read(log: &EventLog, cursor: &mut Cursor) -> Result<Vec<String>, Lagged> {
        let batch = log.read(cursor, Duration::ZERO, &|| false)?;
        Ok(batch.iter().map(|record| record.event.id.clone()).collect())
    }

    #[test]
    fn slow_subscriber_lags_and_the_ring_stays_bounded() {
        let log = EventLog::default();
        log.publish([event(0)]);
        let (mut fast, mut slow) = (log.end(), log.end());
        for id in 1..EVENTS_MAX + 3 {
            log.publish([event(id)]);
            assert_eq!(read(&log, &mut fast), Ok(vec![id.to_string()]));
        }
        assert_eq!(read(&log, &mut fast), Ok(Vec::new()));
        assert_eq!(read(&log, &mut slow), Err(Lagged { missed: 2 }));
        let oldest = read(&log, &mut Cursor::Oldest).unwrap();
        assert_eq!((oldest.len(), oldest[0].as_str()), (BATCH_MAX, "3"));
    }

    #[test]
    fn large_events_count_towards_the_byte_limit() {
        let log = EventLog::default();
        let large = |id, bytes| event(id).with("label", &"x".repeat(bytes));
        log.publish((0..5).map(|id| large(id, TEXT_BYTES_MAX / 3)));
        assert_eq!(read(&log, &mut Cursor::Oldest).unwrap(), ["3", "4"]);
        log.publish([large(5, TEXT_BYTES_MAX)]);
        assert_eq!(read(&log, &mut Cursor::Oldest).unwrap(), ["5"]);
        log.publish([event(6), event(7)]);
        assert_eq!(read(&log, &mut Cursor::Oldest).unwrap(), ["6", "7"]);
    }
}
