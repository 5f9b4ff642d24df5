//! The send window of a relayed stream. It shrinks when chunks queue up on their way.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use skep_model::protocol::peer::EXEC_UNACKED_CHUNKS_MAX;

/// The delay that a stream may add to the shortest round trip that it has seen.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(100);

/// Limits the chunks in flight to between 1 and [`EXEC_UNACKED_CHUNKS_MAX`].
#[derive(Debug, Default)]
pub(super) struct Window {
    /// For each unacknowledged chunk, when it was sent and how many were then in flight.
    in_flight: VecDeque<(Instant, usize)>,
    /// The chunks that may be in flight in addition to one.
    extra: usize,
    shortest_round_trip: Option<Duration>,
}

impl Window {
    /// Counts a chunk as sent, unless the window is full.
    pub(super) fn try_send(&mut self, now: Instant) -> bool {
        let has_room = self.in_flight.len() <= self.extra;
        if has_room {
            self.in_flight.push_back((now, self.in_flight.len() + 1));
        }
        has_room
    }

    /// Records the acknowledgement of the oldest chunk.
    pub(super) fn acknowledge(&mut self, now: Instant) {
        let Some((sent, chunks)) = self.in_flight.pop_front() else { return };
        let round_trip = now.duration_since(sent);
        let shortest = self.shortest_round_trip.map_or(round_trip, |it| it.min(round_trip));
        self.shortest_round_trip = Some(shortest);
        // The link delivered `chunks` in this round trip. Allow what it delivers in the longest
        // acceptable one.
        let acceptable = (shortest + QUEUE_DELAY_MAX).as_micros();
        let allowed = (chunks as u128 * acceptable).div_ceil(round_trip.as_micros().max(1));
        self.extra =
            usize::try_from(allowed).unwrap_or(usize::MAX).min(EXEC_UNACKED_CHUNKS_MAX) - 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends 400 chunks over a link with an unlimited queue. Returns the share of the time in
    /// which the link was busy, in percent, and the longest time that a chunk was queued.
    fn transfer(chunk_micros: u64, round_trip_millis: u64) -> (u128, Duration) {
        let (chunk, start) = (Duration::from_micros(chunk_micros), Instant::now());
        let (mut window, mut acknowledgements) = (Window::default(), VecDeque::new());
        let (mut now, mut link_free, mut queued) = (start, start, Duration::ZERO);
        for _ in 0..400 {
            while !window.try_send(now) {
                now = acknowledgements.pop_front().unwrap();
                window.acknowledge(now);
            }
            assert!(acknowledgements.len() < EXEC_UNACKED_CHUNKS_MAX);
            queued = queued.max(link_free.saturating_duration_since(now));
            link_free = link_free.max(now) + chunk;
            acknowledgements.push_back(link_free + Duration::from_millis(round_trip_millis));
        }
        (chunk.as_micros() * 400 * 100 / (link_free - start).as_micros(), queued)
    }

    #[test]
    fn a_stream_fills_its_link_but_not_the_queue() {
        // 100, 10 and 1 Mbit/s.
        for (chunk_micros, round_trip_millis) in [(2_600, 2), (26_000, 80), (260_000, 20)] {
            let (busy, queued) = transfer(chunk_micros, round_trip_millis);
            assert!(
                busy >= 95 && queued < Duration::from_millis(300),
                "{chunk_micros}: {busy} {queued:?}"
            );
        }
    }
}
