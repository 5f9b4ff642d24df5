//! Looks up nodes by hostname when a manager has started and gossip cannot reach them. This
//! recovers a cluster whose nodes were all powered off and came back with new addresses.
//!
//! Managers know the hostnames and contact the resolved addresses through gossip, which also tells
//! workers where the managers are. A name is only a hint: the peer must have the gossip key, and
//! later authenticates with its certificate. Lookups stop once all nodes are alive, until the next
//! start.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::base::time::{Span, Time};
use crate::daemon::event_loop::EventLoop;
use crate::host::net::address;

/// Delay before the first lookup. Nodes that kept their address are found by then.
const INITIAL_DELAY: Span = Span::from_secs(10);

/// Initial interval between lookups. It doubles, since a node may be off permanently.
const INTERVAL_MIN: Span = Span::from_secs(20);

const INTERVAL_MAX: Span = Span::from_secs(3_600);

/// Maximum number of names per lookup.
const NAMES_MAX: usize = 64;

/// The state of the hostname lookups.
#[derive(Debug, Default)]
pub(in crate::daemon) struct HostnameLookups {
    /// When to look up next.
    pub(in crate::daemon) next_at: Option<Time>,
    interval: Span,
    /// The addresses from the last lookup.
    pub(in crate::daemon) resolved: Vec<IpAddr>,
}

impl HostnameLookups {
    /// Schedules the first lookup after gossip has started.
    pub(in crate::daemon) fn start(&mut self, now: Time) {
        (self.next_at, self.interval) = (Some(now + INITIAL_DELAY), INTERVAL_MIN);
    }
}

impl EventLoop {
    /// When due, looks up the hostnames of nodes that are not alive in gossip.
    pub(in crate::daemon) fn poll_hostname_lookup(&mut self, now: Time) {
        if self.gossip.lookups.next_at.is_none_or(|at| at > now) {
            return;
        }
        self.gossip.lookups.next_at = None;
        let Some(manager_state) = &self.node.seat else { return };
        let alive = self.gossip.alive();
        let unreachable = manager_state.manager.store().nodes();
        let unreachable =
            unreachable.filter(|node| node.id != self.node.id && !alive.contains(&node.id));
        let names = unreachable.map(|node| node.description.hostname.clone());
        let names: BTreeSet<String> = names.filter(|name| !name.is_empty()).collect();
        if names.is_empty() {
            return;
        }
        let names: Vec<String> = names.into_iter().take(NAMES_MAX).collect();
        log::debug!("resolving the hostnames of unreachable nodes: {}", names.join(", "));
        self.node.links.resolve(names);
        let interval = self.gossip.lookups.interval;
        self.gossip.lookups.next_at = Some(now + interval);
        self.gossip.lookups.interval = Span(interval.0.saturating_mul(2)).min(INTERVAL_MAX);
    }

    /// Handles a lookup result, ignoring this host's own addresses.
    pub(in crate::daemon) fn on_hostnames_resolved(&mut self, mut resolved: Vec<IpAddr>) {
        resolved.retain(|ip| !address::is_local(*ip));
        if self.gossip.lookups.resolved != resolved {
            self.gossip.lookups.resolved = resolved;
            self.update_gossip_peers();
        }
    }
}
