//! Lengthens timeouts while a link or a disk is slow, for the elections of the leader and of the
//! floating IP's holder.
//!
//! A delay raises the margin whether or not it caused a false alarm. The margin is a multiple of the
//! delay, because the next delay may be longer. It is zero again at most two [`WINDOW`]s after the
//! last delay.

use crate::time::{Span, Time};

/// A delay up to this long adds no margin. It covers the longest heartbeat interval.
const NORMAL_DELAY: Span = Span::from_millis(350);

/// The margin is this multiple of what a delay exceeds [`NORMAL_DELAY`] by.
const FACTOR: u64 = 4;

/// Longer delays add no further margin.
pub const MARGIN_MAX: Span = Span::from_millis(7_500);

/// A longer gap is an outage. This exceeds the longest election timeout, and so two Wi-Fi scans of
/// 4 s that follow each other.
const GAP_MAX: Span = Span(MARGIN_MAX.0 + Span::from_secs(1).0);

/// A delay counts for one to two windows. Wi-Fi scans recur after up to 90 s.
pub const WINDOW: Span = Span::from_secs(120);

/// Limit on the senders that are awaited. Further ones are not measured.
const SENDERS_MAX: usize = 32;

/// The time to add to a timeout, from the longest recent delay.
#[derive(Clone, Copy, Debug, Default)]
pub struct Margin {
    /// The number of the window with the last delay.
    window: u64,
    /// The margins from that window and from the one before it.
    current: Span,
    previous: Span,
}

impl Margin {
    pub fn record(&mut self, now: Time, delay: Span) {
        let margin = Span(delay.0.saturating_sub(NORMAL_DELAY.0).saturating_mul(FACTOR));
        *self = self.aged(now);
        self.current = self.current.max(margin.min(MARGIN_MAX));
    }

    pub fn get(self, now: Time) -> Span {
        let Self { current, previous, .. } = self.aged(now);
        current.max(previous)
    }

    const fn aged(self, now: Time) -> Self {
        let window = now.0 / WINDOW.0;
        match window.saturating_sub(self.window) {
            0 => self,
            1 => Self { window, current: Span::ZERO, previous: self.current },
            _ => Self { window, current: Span::ZERO, previous: Span::ZERO },
        }
    }
}

/// A [`Margin`] from the gaps between the periodic messages of each sender. A gap counts when it
/// ends, so a dead sender adds nothing. Nor does an outage that no margin would have covered.
#[derive(Debug)]
pub struct Gaps<Sender> {
    margin: Margin,
    /// Since when each sender's next message has been awaited.
    awaited: Vec<(Sender, Time)>,
}

impl<Sender> Default for Gaps<Sender> {
    fn default() -> Self {
        Self { margin: Margin::default(), awaited: Vec::new() }
    }
}

impl<Sender: Copy + PartialEq> Gaps<Sender> {
    /// Starts a gap.
    pub fn expect(&mut self, now: Time, sender: Sender) {
        self.awaited.retain(|(it, since)| *it != sender && now.since(*since) <= GAP_MAX);
        if self.awaited.len() < SENDERS_MAX {
            self.awaited.push((sender, now));
        }
    }

    /// Ends the sender's gap, if one has started.
    pub fn received(&mut self, now: Time, sender: Sender) {
        let gap = self.forget(sender).map(|since| now.since(since));
        if let Some(gap) = gap.filter(|gap| *gap <= GAP_MAX) {
            self.margin.record(now, gap);
        }
    }

    /// Discards the sender's gap, and returns its start.
    pub fn forget(&mut self, sender: Sender) -> Option<Time> {
        let index = self.awaited.iter().position(|(it, _)| *it == sender)?;
        Some(self.awaited.swap_remove(index).1)
    }

    pub fn margin(&self, now: Time) -> Span {
        self.margin.get(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Time {
        Time(0) + Span::from_millis(millis)
    }

    #[test]
    fn the_margin_grows_with_the_gap_and_ignores_outages() {
        for (gap, margin) in
            [(250, 0), (350, 0), (450, 400), (1_350, 4_000), (8_250, 7_500), (9_000, 0)]
        {
            let mut gaps = Gaps::default();
            gaps.expect(at(0), 'a');
            gaps.received(at(gap), 'b');
            assert_eq!(gaps.margin(at(gap)), Span::ZERO, "a gap counts only when it ends");
            gaps.received(at(gap), 'a');
            assert_eq!(gaps.margin(at(gap)), Span::from_millis(margin), "{gap} ms");
        }
    }

    #[test]
    fn a_shorter_delay_still_counts_after_a_longer_one_has_expired() {
        let mut margin = Margin::default();
        margin.record(at(119_000), Span::from_millis(1_350));
        margin.record(at(200_000), Span::from_millis(600));
        let millis = [239_999, 240_000, 359_999, 360_000].map(|it| margin.get(at(it)).0 / 1_000);
        assert_eq!(millis, [4_000, 1_000, 1_000, 0]);
    }
}
