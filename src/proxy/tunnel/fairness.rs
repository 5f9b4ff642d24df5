//! Per-client fairness for the tunnel streams to one node.
//!
//! There are at most [`OUTGOING_MAX`] tunnels to a node. Once three quarters are busy, a client
//! that uses a quarter of them waits behind clients that use fewer.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::pool::OUTGOING_MAX;

/// Streams are only counted per client from this load on, because each costs a system call.
pub(super) const COUNTED_FROM: usize = OUTGOING_MAX / 8;

/// From this many busy streams on, clients are limited to [`SHARE`].
const SCARCE_FROM: usize = OUTGOING_MAX / 4 * 3;

const SHARE: usize = OUTGOING_MAX / 4;

/// Counted streams to one node, by client address.
#[derive(Debug, Default)]
pub(super) struct ClientShares(BTreeMap<IpAddr, usize>);

impl ClientShares {
    /// Counts a stream. `client` is `None` for a stream that was opened below [`COUNTED_FROM`].
    pub(super) fn add(&mut self, client: Option<IpAddr>) {
        if let Some(client) = client {
            *self.0.entry(client).or_default() += 1;
        }
    }

    pub(super) fn remove(&mut self, client: Option<IpAddr>) {
        if let Some(client) = client
            && let Some(count) = self.0.get_mut(&client)
        {
            *count -= 1;
            if *count == 0 {
                self.0.remove(&client);
            }
        }
    }

    /// Whether `client` may open another stream when `busy` streams are open in total.
    pub(super) fn permits(&self, client: Option<IpAddr>, busy: usize) -> bool {
        let count = client.and_then(|client| self.0.get(&client)).copied().unwrap_or(0);
        busy < SCARCE_FROM || count < SHARE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_at_its_share_leaves_the_last_quarter_to_others() {
        let [greedy, other] = [1, 2].map(|host| Some(IpAddr::from([10, 0, 0, host])));
        let mut shares = ClientShares::default();
        (0..SHARE).for_each(|_| shares.add(greedy));
        assert!(shares.permits(greedy, SCARCE_FROM - 1));
        assert!(!shares.permits(greedy, SCARCE_FROM));
        assert!(shares.permits(other, OUTGOING_MAX - 1) && shares.permits(None, OUTGOING_MAX - 1));
        shares.remove(greedy);
        assert!(shares.permits(greedy, SCARCE_FROM));
    }
}
