//! Indexes UDP sessions by client host, so that a host that fills the table evicts its own
//! sessions.

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;

use crate::proxy::slab::Key;

/// A host evicts its own sessions once it has more than 1/`PART` of the limit.
const PART: usize = 4;

/// The sessions of each host, the earliest first.
#[derive(Debug, Default)]
pub(super) struct Hosts(HashMap<IpAddr, VecDeque<Key>>);

impl Hosts {
    pub(super) fn add(&mut self, host: IpAddr, key: Key) {
        self.0.entry(host).or_default().push_back(key);
    }

    pub(super) fn remove(&mut self, host: IpAddr, key: Key) {
        let Some(own) = self.0.get_mut(&host) else { return };
        if let Some(at) = own.iter().position(|it| *it == key) {
            own.remove(at);
        }
        if own.is_empty() {
            self.0.remove(&host);
        }
        if self.0.is_empty() {
            // Free the map's memory while idle.
            self.0 = HashMap::new();
        }
    }

    /// The oldest session of `host`, if it exceeds its share of `limit`.
    pub(super) fn surplus(&self, host: IpAddr, limit: usize) -> Option<Key> {
        let own = self.0.get(&host).filter(|own| own.len() > limit / PART)?;
        own.front().copied()
    }
}
