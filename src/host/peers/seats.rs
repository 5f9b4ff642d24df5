//! Limits on incoming connections. Each connection holds a `ConnectionPermit`.
//! There is one small pool for unauthenticated connections and a limit per node.
//!
//! Unauthenticated peers cannot lock others out: when their pool is full, a new connection evicts
//! an old one. At a node's own limit the new connection is closed instead, and the node redials.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, PoisonError};

use async_channel::{Receiver, Sender};

use crate::base::id::NodeId;

/// Maximum concurrent unauthenticated connections.
pub(super) const STRANGERS_MAX: usize = 64;

/// Maximum unauthenticated connections per IPv4 address or IPv6 /64, in which a host can use any
/// address.
pub(super) const STRANGERS_OF_ADDRESS_MAX: usize = 24;

/// Unauthenticated connections reserved for each known node address, so that others cannot lock
/// that node out.
const STRANGERS_OF_NODE: usize = 4;

/// Maximum concurrent connections per node.
pub(super) const OF_NODE_MAX: usize = 32;

/// Separate per-node limit for user calls such as exec and logs. These are long-lived, have their
/// own limits, and must not lock out the node's own calls.
pub(super) const OF_USERS_MAX: usize = 384;

/// The connection limiter. Clones share state.
#[derive(Clone, Debug, Default)]
pub struct ConnectionLimits {
    taken: Arc<Mutex<Taken>>,
}

#[derive(Debug, Default)]
struct Taken {
    /// Keyed by sequence number, in arrival order.
    strangers: BTreeMap<u64, Stranger>,
    /// The last sequence number assigned.
    last: u64,
    /// Known node addresses.
    expected: BTreeSet<IpAddr>,
    nodes: BTreeMap<(NodeId, For), usize>,
}

#[derive(Debug)]
struct Stranger {
    address: IpAddr,
    /// Signals eviction.
    give_up: Sender<()>,
}

/// A connection permit, released on drop.
#[derive(Debug)]
pub(super) struct ConnectionPermit {
    seats: ConnectionLimits,
    holder: Holder,
}

#[derive(Debug)]
enum Holder {
    /// The sequence number and the eviction signal.
    Stranger(u64, Receiver<()>),
    Node(NodeId, For),
}

/// On whose behalf a node calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum For {
    Itself,
    Users,
}

impl ConnectionLimits {
    /// Sets the known node addresses. Connections from them still have to authenticate.
    pub fn expect(&self, nodes: BTreeSet<IpAddr>) {
        self.lock().expected = nodes;
    }

    /// Returns a permit for an unauthenticated connection. Fails only if all permits are reserved
    /// for nodes.
    pub(super) fn stranger(&self, address: IpAddr) -> Option<ConnectionPermit> {
        let mut taken = self.lock();
        if !taken.has_own_seat(address) && !taken.make_room(address) {
            return None;
        }
        taken.last += 1;
        let (number, (give_up, told)) = (taken.last, async_channel::bounded(1));
        taken.strangers.insert(number, Stranger { address, give_up });
        drop(taken);
        Some(ConnectionPermit { seats: self.clone(), holder: Holder::Stranger(number, told) })
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Taken> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Taken {
    fn count(&self, is_meant: impl Fn(IpAddr) -> bool) -> usize {
        self.strangers.values().filter(|it| is_meant(it.address)).count()
    }

    /// Whether a reserved permit is free for this node address.
    fn has_own_seat(&self, address: IpAddr) -> bool {
        self.expected.contains(&address) && self.count(|it| it == address) < STRANGERS_OF_NODE
    }

    /// Frees a permit for `address` if necessary. Evicts the oldest connection of the address that
    /// has the most, so that a flood from one host does not evict others. Addresses within their
    /// node reservation are neither evicted nor counted towards their network. Returns false if
    /// nothing can be evicted.
    fn make_room(&mut self, address: IpAddr) -> bool {
        let is_kept = |it: IpAddr| {
            self.expected.contains(&it) && self.count(|other| other == it) <= STRANGERS_OF_NODE
        };
        let others = self.strangers.iter().map(|(number, it)| (*number, it.address));
        let others: Vec<(u64, IpAddr)> = others.filter(|(_, it)| !is_kept(*it)).collect();
        let is_near = |one: IpAddr, other: IpAddr| network(one) == network(other);
        let near = |it: IpAddr| others.iter().filter(|(_, other)| is_near(it, *other)).count();
        let is_crowd = near(address) >= STRANGERS_OF_ADDRESS_MAX;
        if !is_crowd && self.strangers.len() < STRANGERS_MAX {
            return true;
        }
        let who = others.iter().filter(|(_, it)| !is_crowd || is_near(*it, address));
        let who = who.max_by_key(|(number, it)| (near(*it), Reverse(*number)));
        let gone = who.map(|(number, _)| *number).and_then(|it| self.strangers.remove(&it));
        gone.is_some_and(|gone| gone.give_up.try_send(()).is_ok())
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
    pub(super) fn given_up(&self) -> impl Future<Output = ()> + use<> {
        let told = match &self.holder {
            Holder::Stranger(_, told) => Some(told.clone()),
            Holder::Node(..) => None,
        };
        async move {
            let told = async { told?.recv().await.ok() };
            if told.await.is_none() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Exchanges an unauthenticated permit for one of the authenticated node's permits, if any is
    /// free.
    pub(super) fn known(self, node: NodeId, what_for: For) -> Option<Self> {
        let seats = self.seats.clone();
        drop(self);
        let mut taken = seats.lock();
        let of_node = taken.nodes.entry((node, what_for)).or_default();
        let most = match what_for {
            For::Itself => OF_NODE_MAX,
            For::Users => OF_USERS_MAX,
        };
        if *of_node >= most {
            return None;
        }
        *of_node += 1;
        drop(taken);
        Some(Self { seats, holder: Holder::Node(node, what_for) })
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut taken = self.seats.lock();
        match &self.holder {
            Holder::Stranger(number, _) => drop(taken.strangers.remove(number)),
            Holder::Node(node, what_for) => {
                let key = (*node, *what_for);
                if let Some(count) = taken.nodes.get_mut(&key) {
                    *count -= 1;
                    if *count == 0 {
                        taken.nodes.remove(&key);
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

    fn has_to_go(seat: &ConnectionPermit) -> bool {
        let is_in = |number| seat.seats.lock().strangers.contains_key(number);
        matches!(&seat.holder, Holder::Stranger(number, _) if !is_in(number))
    }

    #[test]
    fn unauthenticated_flood_does_not_evict_other_addresses() {
        let seats = ConnectionLimits::default();
        let many = |last| (0..1_000).filter_map(|_| seats.stranger(address(last))).collect();
        let kept =
            |held: &Vec<ConnectionPermit>| held.iter().filter(|seat| !has_to_go(seat)).count();
        let mut first: Vec<ConnectionPermit> = many(1);
        assert_eq!((first.len(), kept(&first)), (1_000, STRANGERS_OF_ADDRESS_MAX));
        assert!(has_to_go(&first[0]) && !has_to_go(&first[999]), "the oldest are evicted");
        let others: [Vec<ConnectionPermit>; 2] = [many(2), many(3)];
        assert_eq!(kept(&first) + kept(&others[0]) + kept(&others[1]), STRANGERS_MAX);
        // A joining host gets a permit and keeps it.
        let joins = seats.stranger(address(4)).unwrap();
        first.extend::<Vec<ConnectionPermit>>(many(1));
        assert!(!has_to_go(&joins));
        assert_eq!(seats.lock().strangers.len(), STRANGERS_MAX);
        // Reserved permits neither evict nor are evicted.
        seats.expect([address(5)].into());
        let own: Vec<ConnectionPermit> =
            (0..STRANGERS_OF_NODE).filter_map(|_| seats.stranger(address(5))).collect();
        assert_eq!(seats.lock().strangers.len(), STRANGERS_MAX + STRANGERS_OF_NODE);
        first.extend::<Vec<ConnectionPermit>>(many(1));
        assert_eq!((kept(&own), has_to_go(&joins)), (STRANGERS_OF_NODE, false));
        // An authenticated connection leaves the pool and cannot be evicted.
        let known = joins.known(NodeId::new(1), For::Itself).unwrap();
        assert!(!has_to_go(&known));
        drop((first, others, own));
        assert!(seats.lock().strangers.is_empty());
        drop(known);
        assert!(seats.lock().nodes.is_empty());
    }

    #[test]
    fn ipv6_addresses_in_one_64_share_a_limit() {
        let seats = ConnectionLimits::default();
        let from = |net: u16, host: u16| {
            seats.stranger(IpAddr::from([0xfd00, 0, 0, net, 0, 0, 0, host])).unwrap()
        };
        let other = from(2, 1);
        let held: Vec<ConnectionPermit> = (0..1_000).map(|host| from(1, host)).collect();
        let kept = held.iter().filter(|seat| !has_to_go(seat)).count();
        assert_eq!((kept, has_to_go(&other)), (STRANGERS_OF_ADDRESS_MAX, false));
        // A known node in the same /64 is admitted and not evicted.
        seats.expect([IpAddr::from([0xfd00, 0, 0, 1, 0, 0, 0, 0xffff])].into());
        let node = from(1, 0xffff);
        let more: Vec<ConnectionPermit> = (0..1_000).map(|host| from(1, host)).collect();
        assert!(!has_to_go(&node) && has_to_go(&more[0]));
    }

    #[test]
    fn each_node_has_its_own_limits() {
        let seats = ConnectionLimits::default();
        let take = |node, what_for| {
            seats.stranger(address(1)).and_then(|seat| seat.known(NodeId::new(node), what_for))
        };
        let all = |what_for| std::iter::from_fn(move || take(1, what_for)).take(1_000);
        let users: Vec<ConnectionPermit> = all(For::Users).collect();
        assert_eq!(users.len(), OF_USERS_MAX);
        let held: Vec<ConnectionPermit> = all(For::Itself).collect();
        assert_eq!(held.len(), OF_NODE_MAX, "user calls have a separate limit");
        assert!(take(2, For::Itself).is_some());
        drop(held);
        assert!(take(1, For::Itself).is_some());
    }
}
