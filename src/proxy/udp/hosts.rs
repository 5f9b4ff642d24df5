//! Indexes UDP sessions by client host, so that a host that fills the table evicts its own
//! sessions.

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;

use crate::slab::Key;

/// A host evicts its own sessions once it has more than 1/`SHARE_DIVISOR` of the limit.
const SHARE_DIVISOR: usize = 4;

/// The sessions of each host, oldest first.
#[derive(Debug, Default)]
pub(super) struct SessionsByHost(HashMap<IpAddr, VecDeque<Key>>);

impl SessionsByHost {
    pub(super) fn add(&mut self, host: IpAddr, key: Key) {
        self.0.entry(host).or_default().push_back(key);
    }

    pub(super) fn remove(&mut self, host: IpAddr, key: Key) {
        let Some(sessions) = self.0.get_mut(&host) else { return };
        if let Some(index) = sessions.iter().position(|other| *other == key) {
            sessions.remove(index);
        }
        if sessions.is_empty() {
            self.0.remove(&host);
        }
        if self.0.is_empty() {
            // Free the map's memory while idle.
            self.0 = HashMap::new();
        }
    }

    /// The oldest session of `host`, if it exceeds its share of `limit`.
    pub(super) fn oldest_over_share(&self, host: IpAddr, limit: usize) -> Option<Key> {
        let sessions =
            self.0.get(&host).filter(|sessions| sessions.len() > limit / SHARE_DIVISOR)?;
        sessions.front().copied()
    }
}
