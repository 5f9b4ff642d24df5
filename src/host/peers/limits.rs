//! Limits on incoming connections. Each connection holds a `ConnectionPermit`.
//! There is one small pool for unauthenticated connections and a limit per node.
//!
//! Unauthenticated peers cannot lock others out: when their pool is full, a new connection evicts
//! an old one. At a node's own limit the new connection is closed instead, and the node redials.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use async_channel::{Receiver, Sender};
use skep_base::id::NodeId;
use skep_base::sync::Mutex;
use skep_model::protocol::peer::CallOrigin;

/// Maximum concurrent unauthenticated connections.
pub(super) const UNAUTHENTICATED_MAX: usize = 64;

/// Maximum unauthenticated connections per IPv4 address or IPv6 /64, in which a host can use any
/// address.
pub(super) const UNAUTHENTICATED_PER_ADDRESS_MAX: usize = 24;

/// Unauthenticated connections reserved for each known node address, so that others cannot lock
/// that node out.
const RESERVED_PER_NODE: usize = 4;

/// Maximum concurrent connections per node.
pub(super) const NODE_CONNECTIONS_MAX: usize = 32;

/// Separate per-node limit for user calls such as exec and logs. These are long-lived, have their
/// own limits, and must not lock out the node's own calls.
pub(super) const USER_CONNECTIONS_MAX: usize = 384;

/// The connection limiter. Clones share state.
#[derive(Clone, Debug, Default)]
pub struct ConnectionLimits {
    state: Arc<Mutex<LimitsState>>,
}

#[derive(Debug, Default)]
struct LimitsState {
    /// Keyed by sequence number, in arrival order.
    unauthenticated: BTreeMap<u64, Unauthenticated>,
    /// The last sequence number assigned.
    last_sequence: u64,
    /// Known node addresses.
    node_addresses: BTreeSet<IpAddr>,
    nodes: BTreeMap<(NodeId, CallOrigin), usize>,
}

#[derive(Debug)]
struct Unauthenticated {
    address: IpAddr,
    /// Signals eviction.
    evict: Sender<()>,
}

/// A connection permit, released on drop.
#[derive(Debug)]
pub(super) struct ConnectionPermit {
    limits: ConnectionLimits,
    holder: Holder,
}

#[derive(Debug)]
enum Holder {
    /// The sequence number and the eviction signal.
    Unauthenticated(u64, Receiver<()>),
    Node(NodeId, CallOrigin),
}

impl ConnectionLimits {
    /// Sets the known node addresses. Connections from them still have to authenticate.
    pub fn set_node_addresses(&self, nodes: BTreeSet<IpAddr>) {
        self.state.lock().node_addresses = nodes;
    }

    /// Returns a permit for an unauthenticated connection. Fails only if all permits are reserved
    /// for nodes.
    pub(super) fn acquire_unauthenticated(&self, address: IpAddr) -> Option<ConnectionPermit> {
        let mut state = self.state.lock();
        if !state.has_reserved_permit(address) && !state.evict_if_full(address) {
            return None;
        }
        state.last_sequence += 1;
        let (sequence, (evict, eviction)) = (state.last_sequence, async_channel::bounded(1));
        state.unauthenticated.insert(sequence, Unauthenticated { address, evict });
        drop(state);
        Some(ConnectionPermit {
            limits: self.clone(),
            holder: Holder::Unauthenticated(sequence, eviction),
        })
    }
}

impl LimitsState {
    fn count(&self, matches: impl Fn(IpAddr) -> bool) -> usize {
        self.unauthenticated.values().filter(|it| matches(it.address)).count()
    }

    /// Whether a reserved permit is free for this node address.
    fn has_reserved_permit(&self, address: IpAddr) -> bool {
        self.node_addresses.contains(&address) && self.count(|it| it == address) < RESERVED_PER_NODE
    }

    /// Frees a permit for `address` if necessary. Evicts the oldest connection of the address that
    /// has the most, so that a flood from one host does not evict others. Addresses within their
    /// node reservation are neither evicted nor counted towards their network. Returns false if
    /// nothing can be evicted.
    fn evict_if_full(&mut self, address: IpAddr) -> bool {
        let is_reserved = |ip: IpAddr| {
            self.node_addresses.contains(&ip)
                && self.count(|other| other == ip) <= RESERVED_PER_NODE
        };
        let others = self.unauthenticated.iter().map(|(sequence, it)| (*sequence, it.address));
        let others: Vec<(u64, IpAddr)> = others.filter(|(_, it)| !is_reserved(*it)).collect();
        let same_network = |one: IpAddr, other: IpAddr| network(one) == network(other);
        let count_in_network =
            |ip: IpAddr| others.iter().filter(|(_, other)| same_network(ip, *other)).count();
        let is_over_address_limit = count_in_network(address) >= UNAUTHENTICATED_PER_ADDRESS_MAX;
        if !is_over_address_limit && self.unauthenticated.len() < UNAUTHENTICATED_MAX {
            return true;
        }
        let candidates =
            others.iter().filter(|(_, it)| !is_over_address_limit || same_network(*it, address));
        let candidates =
            candidates.max_by_key(|(sequence, it)| (count_in_network(*it), Reverse(*sequence)));
        let victim = candidates
            .map(|(sequence, _)| *sequence)
            .and_then(|it| self.unauthenticated.remove(&it));
        victim.is_some_and(|victim| victim.evict.try_send(()).is_ok())
    }
}

/// The key for per-address limits: the /64 for IPv6, since one host can use all of it.
fn network(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(ip) => IpAddr::V6(Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64)),
    }
}

impl ConnectionPermit {
    /// Resolves when the connection is evicted. Never resolves for an authenticated one.
    pub(super) fn evicted(&self) -> impl Future<Output = ()> + use<> {
        let eviction = match &self.holder {
            Holder::Unauthenticated(_, eviction) => Some(eviction.clone()),
            Holder::Node(..) => None,
        };
        async move {
            let eviction = async { eviction?.recv().await.ok() };
            if eviction.await.is_none() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Exchanges an unauthenticated permit for one of the authenticated node's permits, if any is
    /// free.
    pub(super) fn authenticate(self, node: NodeId, origin: CallOrigin) -> Option<Self> {
        let limits = self.limits.clone();
        drop(self);
        let mut state = limits.state.lock();
        let count = state.nodes.entry((node, origin)).or_default();
        let limit = match origin {
            CallOrigin::Daemon => NODE_CONNECTIONS_MAX,
            CallOrigin::User => USER_CONNECTIONS_MAX,
        };
        if *count >= limit {
            return None;
        }
        *count += 1;
        drop(state);
        Some(Self { limits, holder: Holder::Node(node, origin) })
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut state = self.limits.state.lock();
        match &self.holder {
            Holder::Unauthenticated(sequence, _) => drop(state.unauthenticated.remove(sequence)),
            Holder::Node(node, origin) => {
                let key = (*node, *origin);
                if let Some(count) = state.nodes.get_mut(&key) {
                    *count -= 1;
                    if *count == 0 {
                        state.nodes.remove(&key);
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(last: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last])
    }

    fn is_evicted(permit: &ConnectionPermit) -> bool {
        let is_tracked =
            |sequence| permit.limits.state.lock().unauthenticated.contains_key(sequence);
        matches!(&permit.holder, Holder::Unauthenticated(sequence, _) if !is_tracked(sequence))
    }

    #[test]
    fn unauthenticated_flood_does_not_evict_other_addresses() {
        let limits = ConnectionLimits::default();
        let many = |last| {
            (0..1_000).filter_map(|_| limits.acquire_unauthenticated(address(last))).collect()
        };
        let surviving =
            |held: &Vec<ConnectionPermit>| held.iter().filter(|permit| !is_evicted(permit)).count();
        let mut first: Vec<ConnectionPermit> = many(1);
        assert_eq!((first.len(), surviving(&first)), (1_000, UNAUTHENTICATED_PER_ADDRESS_MAX));
        assert!(is_evicted(&first[0]) && !is_evicted(&first[999]), "the oldest are evicted");
        let others: [Vec<ConnectionPermit>; 2] = [many(2), many(3)];
        assert_eq!(
            surviving(&first) + surviving(&others[0]) + surviving(&others[1]),
            UNAUTHENTICATED_MAX
        );
        // A joining host gets a permit and keeps it.
        let joining = limits.acquire_unauthenticated(address(4)).unwrap();
        first.extend::<Vec<ConnectionPermit>>(many(1));
        assert!(!is_evicted(&joining));
        assert_eq!(limits.state.lock().unauthenticated.len(), UNAUTHENTICATED_MAX);
        // Reserved permits neither evict nor are evicted.
        limits.set_node_addresses([address(5)].into());
        let reserved: Vec<ConnectionPermit> = (0..RESERVED_PER_NODE)
            .filter_map(|_| limits.acquire_unauthenticated(address(5)))
            .collect();
        assert_eq!(
            limits.state.lock().unauthenticated.len(),
            UNAUTHENTICATED_MAX + RESERVED_PER_NODE
        );
        first.extend::<Vec<ConnectionPermit>>(many(1));
        assert_eq!((surviving(&reserved), is_evicted(&joining)), (RESERVED_PER_NODE, false));
        // An authenticated connection leaves the pool and cannot be evicted.
        let authenticated = joining.authenticate(NodeId::new(1), CallOrigin::Daemon).unwrap();
        assert!(!is_evicted(&authenticated));
        drop((first, others, reserved));
        assert!(limits.state.lock().unauthenticated.is_empty());
        drop(authenticated);
        assert!(limits.state.lock().nodes.is_empty());
    }

    #[test]
    fn ipv6_addresses_in_one_64_share_a_limit() {
        let limits = ConnectionLimits::default();
        let from = |net: u16, host: u16| {
            limits
                .acquire_unauthenticated(IpAddr::from([0xfd00, 0, 0, net, 0, 0, 0, host]))
                .unwrap()
        };
        let other = from(2, 1);
        let held: Vec<ConnectionPermit> = (0..1_000).map(|host| from(1, host)).collect();
        let surviving = held.iter().filter(|permit| !is_evicted(permit)).count();
        assert_eq!((surviving, is_evicted(&other)), (UNAUTHENTICATED_PER_ADDRESS_MAX, false));
        // A known node in the same /64 is admitted and not evicted.
        limits.set_node_addresses([IpAddr::from([0xfd00, 0, 0, 1, 0, 0, 0, 0xffff])].into());
        let node = from(1, 0xffff);
        let more: Vec<ConnectionPermit> = (0..1_000).map(|host| from(1, host)).collect();
        assert!(!is_evicted(&node) && is_evicted(&more[0]));
    }

    #[test]
    fn each_node_has_its_own_limits() {
        let limits = ConnectionLimits::default();
        let take = |node, origin| {
            limits
                .acquire_unauthenticated(address(1))
                .and_then(|permit| permit.authenticate(NodeId::new(node), origin))
        };
        let all = |origin| std::iter::from_fn(move || take(1, origin)).take(1_000);
        let users: Vec<ConnectionPermit> = all(CallOrigin::User).collect();
        assert_eq!(users.len(), USER_CONNECTIONS_MAX);
        let held: Vec<ConnectionPermit> = all(CallOrigin::Daemon).collect();
        assert_eq!(held.len(), NODE_CONNECTIONS_MAX, "user calls have a separate limit");
        assert!(take(2, CallOrigin::Daemon).is_some());
        drop(held);
        assert!(take(1, CallOrigin::Daemon).is_some());
    }
}
