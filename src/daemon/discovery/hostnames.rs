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
use crate::host::address;

/// Delay before the first lookup. Nodes that kept their address are found by then.
const FIRST: Span = Span::from_secs(10);

/// Initial interval between lookups. It doubles, since a node may be off permanently.
const WAIT_MIN: Span = Span::from_secs(20);

const WAIT_MAX: Span = Span::from_secs(3_600);

/// Maximum number of names per lookup.
const NAMES_MAX: usize = 64;

/// The state of the hostname lookups.
#[derive(Debug, Default)]
pub(in crate::daemon) struct Names {
    /// When to look up next.
    pub(in crate::daemon) at: Option<Time>,
    wait: Span,
    /// The addresses from the last lookup.
    pub(in crate::daemon) found: Vec<IpAddr>,
}

impl Names {
    /// Schedules the first lookup after gossip has started.
    pub(in crate::daemon) fn begin(&mut self, now: Time) {
        (self.at, self.wait) = (Some(now + FIRST), WAIT_MIN);
    }
}

impl EventLoop {
    /// When due, looks up the hostnames of nodes that are not alive in gossip.
    pub(in crate::daemon) fn look_for_names(&mut self, now: Time) {
        if self.gossip.names.at.is_none_or(|at| at > now) {
            return;
        }
        self.gossip.names.at = None;
        let Some(seat) = &self.node.seat else { return };
        let alive = self.gossip.alive();
        let silent = seat.manager.store().nodes();
        let silent = silent.filter(|node| node.id != self.node.id && !alive.contains(&node.id));
        let names = silent.map(|node| node.description.hostname.clone());
        let names: BTreeSet<String> = names.filter(|name| !name.is_empty()).collect();
        if names.is_empty() {
            return;
        }
        let names: Vec<String> = names.into_iter().take(NAMES_MAX).collect();
        log::debug!("resolving the hostnames of unreachable nodes: {}", names.join(", "));
        self.node.links.find(names);
        let wait = self.gossip.names.wait;
        self.gossip.names.at = Some(now + wait);
        self.gossip.names.wait = Span(wait.0.saturating_mul(2)).min(WAIT_MAX);
    }

    /// Handles a lookup result, ignoring this host's own addresses.
    pub(in crate::daemon) fn found_names(&mut self, mut found: Vec<IpAddr>) {
        found.retain(|ip| !address::is_own(*ip));
        if self.gossip.names.found != found {
            self.gossip.names.found = found;
            self.tell_gossip_of_nodes();
        }
    }
}
