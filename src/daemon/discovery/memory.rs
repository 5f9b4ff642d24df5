//! Samples the memory usage that a node shares by gossip. Among otherwise equal nodes, the scheduler
//! prefers the one with the lowest usage.
//!
//! The value is only a hint. It is in tenths, so that small changes cause no traffic.

use crate::base::time::Span;

pub(super) const SAMPLE_INTERVAL: Span = Span::from_secs(60);

/// This host's memory usage, in tenths of the total.
pub(super) fn sample() -> Option<u8> {
    used_tenths(&std::fs::read_to_string("/proc/meminfo").ok()?)
}

/// Computes the unavailable share of memory, in tenths, from the contents of `/proc/meminfo`.
fn used_tenths(text: &str) -> Option<u8> {
    let value = |name: &str| -> Option<u64> {
        let line = text.lines().find_map(|line| line.strip_prefix(name));
        line?.trim_end_matches("kB").trim().parse().ok()
    };
    let (total, free) = (value("MemTotal:")?, value("MemAvailable:")?);
    u8::try_from(total.saturating_sub(free).checked_mul(10)?.checked_div(total)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_usage_is_computed_in_tenths() {
        let text = "MemTotal:        1000 kB\nMemFree:    1 kB\nMemAvailable:     250 kB\n";
        assert_eq!(used_tenths(text), Some(7));
        for text in ["", "MemTotal: 0 kB\nMemAvailable: 0 kB\n", "MemTotal: x kB"] {
            assert_eq!(used_tenths(text), None, "{text}");
        }
    }
}
