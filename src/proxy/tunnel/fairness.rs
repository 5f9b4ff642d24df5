//! Per-client fairness for the tunnel streams to one node.
//!
//! There are at most [`OUTGOING_MAX`] tunnels to a node. Once three quarters are busy, a client
//! that uses a quarter of them waits behind clients that use fewer.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::pool::OUTGOING_MAX;

/// The number of busy tunnels to a node at which the proxy starts to count streams per client.
/// Below it, the proxy saves the system call that looks up the client's address.
pub(super) const COUNT_THRESHOLD: usize = OUTGOING_MAX / 8;

/// The number of busy tunnels to a node at which each client is limited to [`SHARE`] streams.
const LIMIT_THRESHOLD: usize = OUTGOING_MAX / 4 * 3;

/// The streams that one client may have open once [`LIMIT_THRESHOLD`] is reached.
const SHARE: usize = OUTGOING_MAX / 4;

/// Counted streams to one node, by client address.
#[derive(Debug, Default)]
pub(super) struct ClientShares(BTreeMap<IpAddr, usize>);

impl ClientShares {
    /// Counts a stream. `client` is `None` if the stream was opened below [`COUNT_THRESHOLD`].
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
        busy < LIMIT_THRESHOLD || count < SHARE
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
        assert!(shares.permits(greedy, LIMIT_THRESHOLD - 1));
        assert!(!shares.permits(greedy, LIMIT_THRESHOLD));
        assert!(shares.permits(other, OUTGOING_MAX - 1) && shares.permits(None, OUTGOING_MAX - 1));
        shares.remove(greedy);
        assert!(shares.permits(greedy, LIMIT_THRESHOLD));
    }
}
