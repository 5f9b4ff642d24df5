//! Shares each node's memory usage through gossip. Among otherwise equal nodes, the scheduler
//! prefers the one with the lowest usage.
//!
//! The value is only a hint. It is in tenths, so that small changes cause no traffic.

use crate::base::time::{Span, Time};
use crate::daemon::event_loop::EventLoop;
use crate::logic::manager::io::Input;

/// Sampling interval.
const SAMPLE_INTERVAL: Span = Span::from_secs(60);

/// Gossip entry: memory in use, in tenths of the total.
const MEMORY_ENTRY: &str = "memory";

/// The memory usage that this node last published.
#[derive(Debug, Default)]
pub(in crate::daemon) struct MemoryReport {
    /// When to sample next. `None` until gossip has started.
    pub(in crate::daemon) next_at: Option<Time>,
    tenths: Option<u8>,
}

impl MemoryReport {
    /// The state after gossip has started, with nothing published yet.
    pub(in crate::daemon) const fn starting_at(now: Time) -> Self {
        Self { next_at: Some(now), tenths: None }
    }
}

impl EventLoop {
    /// Publishes this node's usage when due. The leader also passes every node's usage to its
    /// manager.
    pub(in crate::daemon) fn poll_memory_usage(&mut self, now: Time) {
        if self.gossip.memory.next_at.is_none_or(|at| now < at) {
            return;
        }
        self.gossip.memory.next_at = Some(now + SAMPLE_INTERVAL);
        let text = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
        let tenths = used_tenths(&text);
        if tenths != self.gossip.memory.tenths {
            self.gossip.memory.tenths = tenths;
            self.gossip.set(MEMORY_ENTRY, tenths.map(|it| it.to_string()));
        }
        if self.lead.is_none() {
            return;
        }
        let local = tenths.map(|tenths| (self.node.id, tenths));
        let loads = self.gossip.values(MEMORY_ENTRY).into_iter().chain(local);
        let loads: Vec<Input> = loads.map(|(node, tenths)| Input::Load { node, tenths }).collect();
        self.to_manager.extend(loads);
    }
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
