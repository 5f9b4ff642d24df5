//! The data plane's route table: the listening ports, their backend tasks and the routes of the
//! overlay networks.
//!
//! Pure data. The messages between the daemon and the proxy are in [`crate::protocol::control`].
//!
//! **Invariants** of a [`RouteTable`]: at most [`LISTENERS_MAX`] listeners and [`OVERLAY_MAX`]
//! overlay routes, at most [`BACKENDS_MAX`] backends each, no port 0, and no task twice behind one
//! listener.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};
use skep_base::id::{NodeId, TaskId};

pub use self::direct::{DirectRoutes, DirectState};
pub use self::overlay::{DNS_SERVERS_PREFIX, NETWORK_NAME_PREFIX, RESOLVER_ADDRESS, caller_name};
pub use self::overlay::{
    FloatingIpRoute, HeldTargets, ISOLATED_TASKS_NAME, MeteredWorkers, OutboundOnlyPeer,
    OverlayKey, OverlayRoute, RelayRole, RelayRoute,
};
use crate::service::{Protocol, PublishMode};

/// Maximum listeners per proxy. More published ports than the dynamic range has indicate a mistake.
pub const LISTENERS_MAX: usize = 4_096;

/// Maximum overlay routes per proxy: enough for 10,000 tasks on a network, each with an address and
/// a name.
pub const OVERLAY_MAX: usize = 65_536;

/// Maximum backends per listener, so that a full listener fits into one control packet.
pub const BACKENDS_MAX: usize = 1_024;

mod direct;
mod overlay;

/// Every IPv4 address of a host, but no IPv6 address. It is the IPv4-mapped form of 0.0.0.0, because
/// stored ports of feature level 13 use the plain form for both families.
pub const ANY_IPV4: IpAddr = IpAddr::V6(Ipv4Addr::UNSPECIFIED.to_ipv6_mapped());

/// A listener's identity. Changing any field closes one socket and opens another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ListenKey {
    /// Only on this address of the host. `None` is every address, IPv4 and IPv6, and [`ANY_IPV4`] is
    /// every IPv4 address.
    pub ip: Option<IpAddr>,
    /// Port on the host, never 0.
    pub port: u16,
    /// TCP or UDP.
    pub protocol: Protocol,
}

/// One task behind a listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Backend {
    /// A task keeps its position and its connection count when the table changes.
    pub task: TaskId,
    /// The address on which the task listens.
    pub addr: SocketAddr,
    /// The task's node, whose proxy accepts connections for it; `None` is this node.
    pub node: Option<NodeId>,
}

/// The source address that a task sees.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Source {
    /// The gateway of its node.
    #[default]
    Gateway,
    /// The client's own address.
    Client,
    /// The gateway, with a PROXY protocol version 1 header that names the client.
    ProxyV1,
    /// The same with version 2.
    ProxyV2,
}

/// One published port and its backends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listener {
    /// Address, port and protocol.
    pub key: ListenKey,
    /// Whether every node listens or only the task's own. The proxy treats both alike.
    pub mode: PublishMode,
    /// The source address that the tasks see.
    pub source: Source,
    /// The tasks that currently accept connections. Without one, the port refuses clients.
    pub backends: Vec<Backend>,
}

/// All routes of one node's proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RouteTable {
    listeners: BTreeMap<ListenKey, Listener>,
    overlay: BTreeMap<OverlayKey, OverlayRoute>,
}

/// The difference between two tables.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RouteDelta {
    /// New listeners and those whose backends or mode differ.
    pub set: Vec<Listener>,
    /// Removed listeners.
    pub remove: Vec<ListenKey>,
    /// Overlay routes that are new or differ.
    pub overlay_set: Vec<OverlayRoute>,
    /// Removed overlay routes.
    pub overlay_remove: Vec<OverlayKey>,
}

/// Why a listener or a table is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RouteError {
    /// Port 0 cannot be published.
    #[error("port 0 cannot be published; choose one from 1 to 65535")]
    PortZero,
    /// A task without a port.
    #[error("task {task} behind port {key} has port 0")]
    BackendPortZero {
        /// The listener.
        key: ListenKey,
        task: TaskId,
    },
    /// The same task twice.
    #[error("task {task} is listed twice for port {key}")]
    DuplicateTask {
        /// The listener.
        key: ListenKey,
        task: TaskId,
    },
    /// Over [`BACKENDS_MAX`].
    #[error("port {key} has {count} tasks, at most {BACKENDS_MAX} are possible")]
    TooManyBackends {
        /// The listener.
        key: ListenKey,
        /// How many were given.
        count: usize,
    },
    /// Over [`LISTENERS_MAX`].
    #[error("cannot publish port {key}: a node can publish at most {LISTENERS_MAX} ports")]
    TooManyListeners {
        /// The listener that did not fit.
        key: ListenKey,
    },
    /// A service address has too many backends, or one that is not a plain IPv4 address.
    #[error("service address {0} has invalid or too many backends")]
    Service(Ipv4Addr),
    /// An invalid name, or one with too many addresses.
    #[error("DNS name {0:?} is invalid or has too many addresses")]
    Name(String),
    /// A node without a port.
    #[error("the address of node {0} has port 0")]
    Peer(NodeId),
    /// Over [`OVERLAY_MAX`].
    #[error("more than {OVERLAY_MAX} routes on the cluster's networks")]
    TooManyOverlay,
}

impl ListenKey {
    /// Every address of the host.
    #[must_use]
    pub const fn any(port: u16, protocol: Protocol) -> Self {
        Self { ip: None, port, protocol }
    }

    /// A key that listens on no address. Its tasks receive only what other nodes forward.
    #[must_use]
    pub const fn none(port: u16, protocol: Protocol) -> Self {
        Self { ip: Some(IpAddr::V4(Ipv4Addr::UNSPECIFIED)), port, protocol }
    }

    /// Whether the key stands for every address, or for every IPv4 address.
    #[must_use]
    pub fn is_wildcard(&self) -> bool {
        self.ip.is_none_or(|ip| ip == ANY_IPV4)
    }

    /// Whether the two keys conflict on one host.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        let anywhere = self.is_wildcard() || other.is_wildcard() || self.ip == other.ip;
        anywhere && (self.port, self.protocol) == (other.port, other.protocol)
    }

    /// Whether it is [`ListenKey::none`].
    #[must_use]
    pub fn is_none(&self) -> bool {
        self.ip == Self::none(self.port, self.protocol).ip
    }
}

impl fmt::Display for ListenKey {
    /// `80/tcp`, `127.0.0.1:80/tcp`, `[::1]:80/tcp`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let protocol = self.protocol;
        match self.ip {
            None => write!(f, "{}/{protocol}", self.port),
            Some(ip) => write!(f, "{}/{protocol}", SocketAddr::new(ip.to_canonical(), self.port)),
        }
    }
}

impl Listener {
    /// Validates the listener.
    ///
    /// # Errors
    /// Fails on port 0, a duplicate task or too many backends.
    pub(crate) fn check(&self) -> Result<(), RouteError> {
        let key = self.key;
        if key.port == 0 {
            return Err(RouteError::PortZero);
        }
        if self.backends.len() > BACKENDS_MAX {
            return Err(RouteError::TooManyBackends { key, count: self.backends.len() });
        }
        let mut tasks: Vec<TaskId> = self.backends.iter().map(|b| b.task).collect();
        tasks.sort_unstable();
        if let Some(pair) = tasks.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(RouteError::DuplicateTask { key, task: pair[0] });
        }
        match self.backends.iter().find(|b| b.addr.port() == 0) {
            Some(backend) => Err(RouteError::BackendPortZero { key, task: backend.task }),
            None => Ok(()),
        }
    }
}

impl RouteTable {
    /// A table without listeners.
    #[must_use]
    pub const fn new() -> Self {
        Self { listeners: BTreeMap::new(), overlay: BTreeMap::new() }
    }

    /// Adds a listener or replaces the one with the same key.
    ///
    /// # Errors
    /// Fails if the listener is invalid or the table is full. The table is then unchanged.
    pub fn insert(&mut self, listener: Listener) -> Result<(), RouteError> {
        listener.check()?;
        let key = listener.key;
        if self.listeners.len() >= LISTENERS_MAX && !self.listeners.contains_key(&key) {
            return Err(RouteError::TooManyListeners { key });
        }
        self.listeners.insert(key, listener);
        Ok(())
    }

    /// Removes and returns a listener.
    pub fn remove(&mut self, key: &ListenKey) -> Option<Listener> {
        self.listeners.remove(key)
    }

    /// Removes all listeners and the floating IP.
    pub fn remove_ingress(&mut self) {
        self.listeners.clear();
        self.overlay.remove(&OverlayKey::FloatingIp(()));
    }

    #[must_use]
    pub fn listener(&self, key: &ListenKey) -> Option<&Listener> {
        self.listeners.get(key)
    }

    /// All listeners in the order of their keys.
    pub fn listeners(&self) -> impl Iterator<Item = &Listener> {
        self.listeners.values()
    }

    /// Adds an overlay route or replaces the one with the same key.
    ///
    /// # Errors
    /// Fails if the route is invalid or the table is full. The table is then unchanged.
    pub fn insert_overlay(&mut self, route: OverlayRoute) -> Result<(), RouteError> {
        route.check()?;
        let key = route.key();
        if self.overlay.len() >= OVERLAY_MAX && !self.overlay.contains_key(&key) {
            return Err(RouteError::TooManyOverlay);
        }
        self.overlay.insert(key, route);
        Ok(())
    }

    #[must_use]
    pub fn overlay(&self, key: &OverlayKey) -> Option<&OverlayRoute> {
        self.overlay.get(key)
    }

    /// The route of the floating IP, if this node can hold one.
    pub fn floating_ip(&self) -> Option<FloatingIpRoute> {
        match self.overlay(&OverlayKey::FloatingIp(())) {
            Some(OverlayRoute::FloatingIp(route)) => Some(*route),
            _ => None,
        }
    }

    /// The destinations whose clients wait for a task.
    pub fn held(&self) -> Option<&HeldTargets> {
        match self.overlay(&OverlayKey::Held(())) {
            Some(OverlayRoute::Held(held)) => Some(held),
            _ => None,
        }
    }

    /// All overlay routes in the order of their keys.
    pub fn overlays(&self) -> impl Iterator<Item = &OverlayRoute> {
        self.overlay.values()
    }

    /// The number of listeners.
    #[must_use]
    pub fn len(&self) -> usize {
        self.listeners.len()
    }

    /// The number of listeners and overlay routes.
    #[must_use]
    pub fn route_count(&self) -> usize {
        self.listeners.len() + self.overlay.len()
    }

    /// Whether the table has no listeners and no overlay routes, so that no proxy is needed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.listeners.is_empty() && self.overlay.is_empty()
    }

    /// The delta from `old` to `self`.
    #[must_use]
    pub fn delta_from(&self, old: &Self) -> RouteDelta {
        let (set, remove) = difference(&old.listeners, &self.listeners);
        let (overlay_set, overlay_remove) = difference(&old.overlay, &self.overlay);
        RouteDelta { set, remove, overlay_set, overlay_remove }
    }

    /// Applies a delta from [`Self::delta_from`].
    ///
    /// # Errors
    /// Fails if a route is invalid or does not fit. The table may then be partly changed, so apply
    /// to a copy.
    pub(crate) fn apply(&mut self, delta: RouteDelta) -> Result<(), RouteError> {
        for key in &delta.remove {
            self.listeners.remove(key);
        }
        for key in &delta.overlay_remove {
            self.overlay.remove(key);
        }
        delta.set.into_iter().try_for_each(|listener| self.insert(listener))?;
        delta.overlay_set.into_iter().try_for_each(|route| self.insert_overlay(route))
    }
}

/// The values that are new or changed in `new`, and the keys that it lacks.
fn difference<K: Ord + Clone, V: PartialEq + Clone>(
    old: &BTreeMap<K, V>,
    new: &BTreeMap<K, V>,
) -> (Vec<V>, Vec<K>) {
    let (mut old, mut set, mut removed) = (old.iter().peekable(), Vec::new(), Vec::new());
    for (key, value) in new {
        while let Some((skipped, _)) = old.next_if(|it| it.0 < key) {
            removed.push(skipped.clone());
        }
        if old.next_if(|it| it.0 == key).is_none_or(|it| it.1 != value) {
            set.push(value.clone());
        }
    }
    removed.extend(old.map(|it| it.0.clone()));
    (set, removed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listener(port: u16, tasks: &[u128]) -> Listener {
        let backend = |t: &u128| Backend {
            task: TaskId::new(*t),
            addr: SocketAddr::from(([10, 0, 0, 2], 80)),
            node: None,
        };
        Listener {
            key: ListenKey::any(port, Protocol::Tcp),
            mode: PublishMode::Ingress,
            source: Source::Gateway,
            backends: tasks.iter().map(backend).collect(),
        }
    }

    #[test]
    fn a_delta_turns_the_old_table_into_the_new_one() {
        let (mut old, mut new) = (RouteTable::new(), RouteTable::new());
        for (port, tasks) in [(80, &[1, 2][..]), (81, &[1]), (82, &[])] {
            old.insert(listener(port, tasks)).unwrap();
        }
        for (port, tasks) in [(80, &[1, 2][..]), (81, &[1, 3]), (90, &[4])] {
            new.insert(listener(port, tasks)).unwrap();
        }
        let delta = new.delta_from(&old);
        assert_eq!(delta.set.iter().map(|l| l.key.port).collect::<Vec<_>>(), [81, 90]);
        assert_eq!(delta.remove, [ListenKey::any(82, Protocol::Tcp)]);
        old.apply(delta).unwrap();
        assert_eq!(old, new);
        assert_eq!(new.delta_from(&old), RouteDelta::default());
    }

    #[test]
    fn invalid_listeners_are_rejected() {
        let mut table = RouteTable::new();
        assert_eq!(table.insert(listener(0, &[])), Err(RouteError::PortZero));
        let twice = table.insert(listener(80, &[7, 8, 7])).unwrap_err();
        assert!(matches!(twice, RouteError::DuplicateTask { task, .. } if task == TaskId::new(7)));
        let many: Vec<u128> = (0..=BACKENDS_MAX as u128).collect();
        assert!(matches!(
            table.insert(listener(80, &many)),
            Err(RouteError::TooManyBackends { count: 1_025, .. })
        ));
        let mut no_port = listener(80, &[7]);
        no_port.backends[0].addr.set_port(0);
        assert!(matches!(table.insert(no_port), Err(RouteError::BackendPortZero { .. })));
        assert!(table.is_empty());
    }

    #[test]
    fn the_table_is_bounded() {
        let mut table = RouteTable::new();
        for port in 1..=u16::try_from(LISTENERS_MAX).unwrap() {
            table.insert(listener(port, &[])).unwrap();
        }
        assert!(matches!(
            table.insert(listener(50_000, &[])),
            Err(RouteError::TooManyListeners { .. })
        ));
        table.insert(listener(80, &[1])).unwrap();
        assert_eq!(table.len(), LISTENERS_MAX);
    }

    #[test]
    fn listen_keys_display_as_address_port_and_protocol() {
        let key = |ip: Option<&str>| ListenKey {
            ip: ip.map(|text| text.parse().unwrap()),
            port: 80,
            protocol: Protocol::Udp,
        };
        assert_eq!(key(None).to_string(), "80/udp");
        assert_eq!(key(Some("127.0.0.1")).to_string(), "127.0.0.1:80/udp");
        assert_eq!(key(Some("::ffff:0.0.0.0")).to_string(), "0.0.0.0:80/udp");
        assert_eq!(key(Some("::1")).to_string(), "[::1]:80/udp");
    }
}
