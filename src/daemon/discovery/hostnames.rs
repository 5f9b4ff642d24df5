//! Looks up nodes by hostname when a manager has started and gossip cannot reach them. This
//! recovers a cluster whose nodes were all powered off and came back with new addresses.
//!
//! Managers know the hostnames and contact the resolved addresses through gossip, which also tells
//! workers where the managers are. A name is only a hint: the peer must have the gossip key, and
//! later authenticates with its certificate. Lookups stop once all nodes are alive, until the next
//! start.

use std::collections::BTreeSet;

use skep_base::time::{Span, Time};

/// Delay before the first lookup. Nodes that kept their address are found by then.
const INITIAL_DELAY: Span = Span::from_secs(10);

/// Initial interval between lookups. It doubles, since a node may be off permanently.
const INTERVAL_MIN: Span = Span::from_secs(20);

const INTERVAL_MAX: Span = Span::from_secs(3_600);

/// Maximum number of names per lookup.
const NAMES_MAX: usize = 64;

/// The schedule of the lookups.
#[derive(Debug, Default)]
pub(super) struct HostnameLookups {
    next_at: Option<Time>,
    interval: Span,
}

impl HostnameLookups {
    /// The schedule after gossip has started.
    pub(super) fn starting_at(now: Time) -> Self {
        Self { next_at: Some(now + INITIAL_DELAY), interval: INTERVAL_MIN }
    }

    pub(super) const fn deadline(&self) -> Option<Time> {
        self.next_at
    }

    /// Returns the names to resolve if a lookup is due. `unreachable` lists the hostnames of the
    /// nodes that are not alive in gossip.
    pub(super) fn poll(
        &mut self,
        now: Time,
        unreachable: impl FnOnce() -> BTreeSet<String>,
    ) -> Option<Vec<String>> {
        self.next_at.take_if(|at| *at <= now)?;
        let names = unreachable().into_iter().filter(|name| !name.is_empty());
        let names: Vec<String> = names.take(NAMES_MAX).collect();
        if names.is_empty() {
            return None;
        }
        log::debug!("resolving the hostnames of unreachable nodes: {}", names.join(", "));
        self.next_at = Some(now + self.interval);
        self.interval = Span(self.interval.0.saturating_mul(2)).min(INTERVAL_MAX);
        Some(names)
    }
}
