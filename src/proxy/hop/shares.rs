//! Per-client fairness for the tunnel streams to one node.
//!
//! There are at most [`CALLS_MAX`] links to a node. Once three quarters are busy, a client that
//! uses a quarter of them waits behind clients that use fewer.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::call::CALLS_MAX;

/// Streams are only counted per client from this load on, because each costs a system call.
pub(super) const COUNTED_FROM: usize = CALLS_MAX / 8;

/// From this many busy streams on, clients are limited to [`SHARE`].
const SCARCE_FROM: usize = CALLS_MAX / 4 * 3;

const SHARE: usize = CALLS_MAX / 4;

/// Counted streams to one node, by client address.
#[derive(Debug, Default)]
pub(super) struct Shares(BTreeMap<IpAddr, usize>);

impl Shares {
    pub(super) fn begun(&mut self, client: IpAddr) {
        *self.0.entry(client).or_default() += 1;
    }

    pub(super) fn ended(&mut self, client: IpAddr) {
        if let Some(count) = self.0.get_mut(&client) {
            *count -= 1;
            if *count == 0 {
                self.0.remove(&client);
            }
        }
    }

    /// Whether `client` may open another stream when `busy` streams are open in total.
    pub(super) fn permit(&self, client: Option<IpAddr>, busy: usize) -> bool {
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
        let mut shares = Shares::default();
        greedy.into_iter().cycle().take(SHARE).for_each(|client| shares.begun(client));
        assert!(shares.permit(greedy, SCARCE_FROM - 1));
        assert!(!shares.permit(greedy, SCARCE_FROM));
        assert!(shares.permit(other, CALLS_MAX - 1) && shares.permit(None, CALLS_MAX - 1));
        greedy.into_iter().for_each(|client| shares.ended(client));
        assert!(shares.permit(greedy, SCARCE_FROM));
    }
}
