//! A sliding anti-replay window: accepts each counter of a sender once.

/// Window size. Larger than the fragment count of two messages, so that reordered datagrams are not
/// lost.
const WIDTH: u64 = 128;

/// The highest counter of a sender, and which of the [`WIDTH`] up to it were seen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ReplayWindow {
    /// One more than the highest that was seen.
    next: u64,
    /// Bit i: `next - 1 - i` was seen.
    seen: u128,
}

impl ReplayWindow {
    /// Whether a counter is unseen and not older than the window.
    pub(super) const fn is_fresh(&self, counter: u64) -> bool {
        if counter >= self.next {
            return true;
        }
        let behind = self.next - 1 - counter;
        behind < WIDTH && self.seen >> behind & 1 == 0
    }

    /// Marks a counter as seen. Returns false for a duplicate or expired one.
    pub(super) fn accept(&mut self, counter: u64) -> bool {
        if !self.is_fresh(counter) {
            return false;
        }
        if counter >= self.next {
            let ahead = counter - self.next + 1;
            self.seen = if ahead < WIDTH { self.seen << ahead } else { 0 };
            self.next = counter + 1;
        }
        self.seen |= 1 << (self.next - 1 - counter);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_duplicate_and_expired_counters() {
        let mut window = ReplayWindow::default();
        for counter in [0, 5, 3, 4, 130, 128] {
            assert!(window.accept(counter), "{counter}");
            assert!(!window.accept(counter), "{counter} again");
        }
        // 130 is the highest: 3 is 127 behind it, 2 is 128.
        assert_eq!(
            (window.is_fresh(2), window.is_fresh(3), window.is_fresh(6)),
            (false, false, true)
        );
        assert!(window.accept(10_000) && !window.accept(130) && window.accept(9_999));
        assert!(window.accept(10_000 - 127) && !window.accept(10_000 - 128));
    }

    #[test]
    fn matches_a_reference_set() {
        let mut rng = skep_base::rng::Rng::new(1);
        let mut window = ReplayWindow::default();
        let (mut seen, mut highest) = (std::collections::BTreeSet::new(), 0);
        for _ in 0..20_000 {
            let counter = highest / 2 + rng.below(highest / 2 + 200);
            let expected = counter + WIDTH > highest && !seen.contains(&counter);
            assert_eq!(window.accept(counter), expected, "{counter} of {highest}");
            seen.insert(counter);
            highest = highest.max(counter);
        }
    }
}
