//! Delays the TCP handshake of a task that dials a service until a backend has accepted. Otherwise
//! a client that waits for a port to open would always see it as open.
//!
//! Netfilter rules hold back the SYN and copy it to the proxy, which dials a backend. On success
//! the proxy reinjects (releases) the SYN and accepts the client; otherwise it resets the client.
//! Retransmitted SYNs change nothing meanwhile. If the proxy is down or overloaded, the client
//! retransmits after a second, as for any lost packet.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};

use crate::net::injector::Injector;
use crate::slab::Key;

/// Maximum held SYNs per source address. The total is limited to 1/`TOTAL_DIVISOR` of the flow
/// limit. Excess SYNs are dropped and retransmitted, so a task that keeps abandoning connections
/// cannot starve others.
const PER_SOURCE_MAX: usize = 1_024;
const TOTAL_DIVISOR: usize = 8;

/// The client's address and the address that it dialled.
pub(super) type Endpoints = (SocketAddrV4, SocketAddrV4);

/// The connections whose client has not been accepted yet.
#[derive(Debug, Default)]
pub(super) struct HeldSyns(BTreeMap<Endpoints, HeldSyn>);

#[derive(Debug)]
struct HeldSyn {
    packet: Vec<u8>,
    /// The flow, once its backend is connected and it waits for the client.
    released_for: Option<Key>,
}

impl HeldSyns {
    /// Whether another SYN from `from` can be held, given the flow limit.
    pub(super) fn has_capacity(&self, from: Ipv4Addr, flows_max: usize) -> bool {
        let first = (SocketAddrV4::new(from, 0), SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0));
        let last =
            (SocketAddrV4::new(from, u16::MAX), SocketAddrV4::new(Ipv4Addr::BROADCAST, u16::MAX));
        self.0.len() < flows_max.div_ceil(TOTAL_DIVISOR)
            && self.0.range(first..=last).nth(PER_SOURCE_MAX - 1).is_none()
    }

    pub(super) fn hold(&mut self, endpoints: Endpoints, packet: &[u8]) {
        self.0.insert(endpoints, HeldSyn { packet: packet.to_vec(), released_for: None });
    }

    /// Returns true if a SYN with these endpoints is already held. Reinjects it again if it was
    /// released, because that copy may have been lost.
    pub(super) fn handle_retransmission(&self, injector: &Injector, endpoints: Endpoints) -> bool {
        let Some(syn) = self.0.get(&endpoints) else { return false };
        if syn.released_for.is_some() {
            injector.release_syn(&syn.packet);
        }
        true
    }

    /// Whether the SYN was released; `None` if it is unknown.
    pub(super) fn is_released(&self, endpoints: Endpoints) -> Option<bool> {
        self.0.get(&endpoints).map(|syn| syn.released_for.is_some())
    }

    /// Lets the client's handshake proceed, because a backend has accepted `flow`.
    pub(super) fn release(&mut self, injector: &Injector, endpoints: Endpoints, flow: Key) {
        if let Some(syn) = self.0.get_mut(&endpoints) {
            syn.released_for = Some(flow);
            injector.release_syn(&syn.packet);
        }
    }

    /// Removes the SYN of an accepted client. Returns the flow that waits for that client.
    pub(super) fn complete(&mut self, endpoints: Endpoints) -> Option<Key> {
        self.0.remove(&endpoints)?.released_for
    }

    /// Removes the SYN of a closed flow. Resets the client if no backend accepted.
    pub(super) fn cancel(&mut self, injector: &mut Injector, endpoints: Endpoints) {
        if let Some(HeldSyn { packet, released_for: None }) = self.0.remove(&endpoints) {
            injector.reset_syn(&packet);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn held_syns_are_limited_per_source_and_in_total() {
        const FLOWS: usize = 4 * PER_SOURCE_MAX * TOTAL_DIVISOR;
        let [greedy, other] = [1, 2].map(|host| Ipv4Addr::new(10, 0, 0, host));
        let to = SocketAddrV4::new(Ipv4Addr::new(10, 0, 0, 9), 80);
        let mut syns = HeldSyns::default();
        let mut ports = 1..=u16::MAX;
        while syns.has_capacity(greedy, FLOWS) {
            syns.hold((SocketAddrV4::new(greedy, ports.next().unwrap()), to), &[]);
        }
        assert_eq!(syns.0.len(), PER_SOURCE_MAX);
        assert!(syns.has_capacity(other, FLOWS));
        assert!(
            !syns.has_capacity(other, PER_SOURCE_MAX * TOTAL_DIVISOR),
            "the total is limited too"
        );
        assert!(HeldSyns::default().has_capacity(greedy, 1), "the first SYN is always held");
    }
}
