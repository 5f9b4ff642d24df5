//! The event loop's use of gossip: node liveness, and hints about manager addresses and the current
//! leader.
//!
//! Gossip runs when there are other nodes and a key. Managers read the keys from the store; workers
//! receive them at join and in their sessions. The keys are persisted so that a restarted node can
//! find managers whose addresses changed. Gossip data is only a hint: an address is verified by the
//! certificate of the peer that answers. A node that is alive in gossip is not Down, and gossip
//! alone never moves a task.
//!
//! **Invariant:** nothing here blocks, except to join the gossip thread when it stops.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::base::error_chain;
use crate::base::id::NodeId;
use crate::base::time::{Span, Time};
use crate::daemon::discovery::hostnames::HostnameLookups;
use crate::daemon::discovery::memory::MemoryReport;
use crate::daemon::event_loop::EventLoop;
use crate::daemon::event_loop::proposals::Waiter;
use crate::daemon::rpc::Hints;
use crate::daemon::security::credentials;
use crate::daemon::sessions::addresses::host_of;
use crate::host::gossip::{AdmittedNodes, Config, Gossip, Key, Keys, Member};
use crate::host::net::address;
use crate::logic::manager::io::Command;

/// The gossip port, the same on every node.
const PORT: u16 = 7946;

/// Delay before retrying a failed start.
const START_RETRY_DELAY: Span = Span::from_secs(30);

/// How long the previous key still decrypts, so that all nodes can learn the new one.
const OLD_KEY_GRACE: Span = Span::from_secs(60);

/// Maximum number of keys in an update: the primary key and the next one.
const KEYS_MAX: usize = 2;

/// Maximum number of persisted peer addresses. Any one peer is enough to find the others.
const PEERS_MAX: usize = 16;

/// Gossip entry: the `address:port` on which the node accepts connections.
const ADDRESS_ENTRY: &str = "at";

/// Gossip entry: the term in which the node is the leader.
const LEADER_ENTRY: &str = "leader";

/// Gossip entry: the id of the newest key that the node can decrypt with.
const KEY_ID_ENTRY: &str = "key";

/// The persisted gossip state, used to find peers after a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::daemon) struct StoredGossip {
    /// The most recently received keys, primary first.
    pub(in crate::daemon) keys: Vec<[u8; 32]>,
    /// Last known peer addresses, at most [`PEERS_MAX`]. Managers use their store instead.
    pub(in crate::daemon) peers: BTreeMap<NodeId, SocketAddr>,
}

/// This node's gossip state.
#[derive(Debug, Default)]
pub(in crate::daemon) struct GossipState {
    gossip: Option<Gossip>,
    /// This node's best guess at its own reachable address.
    address: Option<SocketAddr>,
    /// The gossip address advertised to peers.
    advertised: Option<SocketAddr>,
    stored: StoredGossip,
    /// The previous primary key and when it expires.
    previous_key: Option<([u8; 32], Time)>,
    retry_at: Option<Time>,
    pub(in crate::daemon) lookups: HostnameLookups,
    pub(in crate::daemon) memory: MemoryReport,
}

impl GossipState {
    /// The earliest timer deadline.
    pub(in crate::daemon) fn deadline(&self) -> Option<Time> {
        let previous = self.previous_key.map(|(_, until)| until);
        [self.retry_at, previous, self.lookups.next_at, self.memory.next_at]
            .into_iter()
            .flatten()
            .min()
    }

    /// A channel of coalesced change notifications.
    pub(in crate::daemon) fn changes(&self) -> Option<async_channel::Receiver<()>> {
        self.gossip.as_ref().map(Gossip::changes)
    }

    /// When each node was last seen. Omits nodes that were never seen, or not for a long time.
    pub(in crate::daemon) fn last_seen(&self) -> BTreeMap<NodeId, Time> {
        let Some(gossip) = &self.gossip else { return BTreeMap::new() };
        let members = gossip.members();
        let last_seen =
            members.iter().filter_map(|it| Some((it.node.parse().ok()?, it.last_seen?)));
        last_seen.collect()
    }

    /// The nodes that gossip considers alive.
    pub(in crate::daemon) fn alive(&self) -> BTreeSet<NodeId> {
        let Some(gossip) = &self.gossip else { return BTreeSet::new() };
        let members = gossip.members();
        members.iter().filter(|it| it.alive).filter_map(|it| it.node.parse().ok()).collect()
    }

    /// The nodes that advertise this key as their newest.
    pub(in crate::daemon) fn nodes_with_key(&self, key: &[u8; 32]) -> BTreeSet<NodeId> {
        let Some(gossip) = &self.gossip else { return BTreeSet::new() };
        let key_id = key_id(key);
        let members = gossip.members();
        let with_key = members.iter().filter(|it| it.values.get(KEY_ID_ENTRY) == Some(&key_id));
        with_key.filter_map(|it| it.node.parse().ok()).collect()
    }

    /// The address advertised by a live node.
    pub(in crate::daemon) fn address_of(&self, node: NodeId) -> Option<SocketAddr> {
        self.values(ADDRESS_ENTRY).into_iter().find_map(|(id, at)| (id == node).then_some(at))
    }

    /// Each live node's value for `key`. Skips values that do not parse.
    pub(in crate::daemon) fn values<T: FromStr>(&self, key: &str) -> Vec<(NodeId, T)> {
        let Some(gossip) = &self.gossip else { return Vec::new() };
        let members = gossip.members();
        let alive = members.iter().filter(|it| it.alive);
        let read = |it: &Member| Some((it.node.parse().ok()?, it.values.get(key)?.parse().ok()?));
        alive.filter_map(read).collect()
    }

    fn active_keys(&self) -> Option<Keys> {
        let mut keys = self.stored.keys.iter().copied().map(Key::new);
        let seal = keys.next()?;
        let previous = self.previous_key.map(|(key, _)| Key::new(key));
        Some(Keys { secondary: keys.next().or(previous), primary: seal })
    }

    pub(in crate::daemon) fn set(&self, key: &str, value: Option<String>) {
        let Some(gossip) = &self.gossip else { return };
        match value {
            None => gossip.remove(key),
            Some(value) => {
                if let Err(err) = gossip.set(key, &value) {
                    log::warn!("cannot set the gossip value {key}: {err}");
                }
            }
        }
    }
}

fn key_id(key: &[u8; 32]) -> String {
    format!("{:08x}", Key::new(*key).number)
}

impl EventLoop {
    /// Loads the persisted gossip state.
    pub(in crate::daemon) fn load_gossip_state(&mut self) {
        match credentials::read_gossip(&self.host.data) {
            Ok(stored) => self.gossip.stored = stored,
            Err(err) => log::warn!("cannot read the gossip keys: {}", error_chain::format(&err)),
        }
        self.refresh_address();
    }

    /// Installs and persists new gossip keys, primary first.
    pub(in crate::daemon) fn install_gossip_keys(&mut self, keys: Vec<[u8; 32]>) {
        if self.gossip.stored.keys == keys {
            return;
        }
        if keys.is_empty() || keys.len() > KEYS_MAX {
            return log::warn!("received an unusable set of {} gossip keys", keys.len());
        }
        let previous = std::mem::replace(&mut self.gossip.stored.keys, keys);
        self.host.state_writer.queue_gossip(self.gossip.stored.clone(), true);
        let until = self.clock.mono() + OLD_KEY_GRACE;
        let retired = previous.first().filter(|key| !self.gossip.stored.keys.contains(key));
        if let Some(key) = retired {
            self.gossip.previous_key = Some((*key, until));
        }
        self.apply_gossip_keys();
    }

    fn apply_gossip_keys(&self) {
        if let (Some(gossip), Some(keys)) = (&self.gossip.gossip, self.gossip.active_keys()) {
            gossip.rotate(keys);
        }
        self.gossip.set(KEY_ID_ENTRY, self.gossip.stored.keys.last().map(key_id));
    }

    /// Starts or stops gossip as needed and runs its timers.
    pub(in crate::daemon) fn reconcile_gossip(&mut self, now: Time) {
        if self.gossip.previous_key.is_some_and(|(_, until)| until <= now) {
            self.gossip.previous_key = None;
            self.apply_gossip_keys();
        }
        self.poll_hostname_lookup(now);
        self.poll_memory_usage(now);
        let has_peers = match &self.node.seat {
            Some(manager_state) => manager_state.manager.store().nodes().count() > 1,
            None => true,
        };
        let at = self.gossip.address.map(|it| SocketAddr::new(it.ip(), PORT));
        let at = at.filter(|_| has_peers && !self.gossip.stored.keys.is_empty());
        if self.gossip.gossip.is_some() && at == self.gossip.advertised {
            return;
        }
        if let Some(gossip) = self.gossip.gossip.take() {
            gossip.stop();
            self.gossip.memory = MemoryReport::default();
        }
        self.gossip.advertised = at;
        let Some(at) = at else { return self.gossip.retry_at = None };
        if self.gossip.retry_at.is_none_or(|retry| retry <= now) {
            self.start_gossip(now, at);
        }
    }

    fn start_gossip(&mut self, now: Time, advertise: SocketAddr) {
        let (Some(keys), Ok(listen)) = (self.gossip.active_keys(), self.identity.listen.parse())
        else {
            return;
        };
        let listen: SocketAddr = listen;
        let config = Config {
            node: self.node.id.to_string(),
            cluster: self.identity.cluster.to_string(),
            listen: SocketAddr::new(listen.ip(), PORT),
            advertise,
            seeds: Vec::new(),
            state_dir: self.host.data.node(),
            clock: self.clock,
        };
        match Gossip::start(config, keys) {
            Ok(gossip) => {
                log::debug!("gossip has started as {advertise}");
                (self.gossip.gossip, self.gossip.retry_at) = (Some(gossip), None);
                self.gossip.lookups.start(now);
                self.gossip.memory = MemoryReport::starting_at(now);
                self.gossip.set(ADDRESS_ENTRY, self.gossip.address.map(|it| it.to_string()));
                self.gossip.set(KEY_ID_ENTRY, self.gossip.stored.keys.last().map(key_id));
                self.publish_leadership();
                self.update_gossip_peers();
            }
            Err(err) => {
                log::warn!("{} (will retry)", error_chain::format(&err));
                self.gossip.retry_at = Some(now + START_RETRY_DELAY);
            }
        }
    }

    /// Advertises whether this manager is the leader.
    pub(in crate::daemon) fn publish_leadership(&self) {
        let manager_state = self.node.seat.as_ref().filter(|_| self.lead.is_some());
        self.gossip.set(
            LEADER_ENTRY,
            manager_state.map(|manager_state| manager_state.manager.raft().term().to_string()),
        );
    }

    /// Updates the admitted nodes and the addresses to contact. Managers know all nodes; workers
    /// admit any.
    pub(in crate::daemon) fn update_gossip_peers(&self) {
        let Some(gossip) = &self.gossip.gossip else { return };
        if let Some(manager_state) = &self.node.seat {
            let nodes = manager_state.manager.store().nodes().map(|node| node.id.to_string());
            gossip.admit(AdmittedNodes::Only(nodes.collect()));
        } else {
            gossip.admit(AdmittedNodes::All);
        }
        gossip.set_seeds(self.peer_ips().map(|ip| SocketAddr::new(ip, PORT)).collect());
    }

    /// The last known addresses of other nodes.
    fn peer_ips(&self) -> impl Iterator<Item = IpAddr> {
        let me = self.node.id;
        let managers = self.own.managers.iter().filter(move |it| it.node != me);
        let managers = managers.filter_map(|it| host_of(&it.address).parse().ok());
        let store = self.node.seat.as_ref().map(|manager_state| manager_state.manager.store());
        let nodes = store.into_iter().flat_map(|store| store.nodes());
        let nodes = nodes.filter(move |node| node.id != me);
        let nodes = nodes.filter_map(|node| node.address.parse().ok());
        let peers = self.gossip.stored.peers.values().map(SocketAddr::ip);
        let peers = peers.filter(|_| self.node.seat.is_none());
        let resolved = self.gossip.lookups.resolved.iter().copied();
        let all: BTreeSet<IpAddr> = managers.chain(nodes).chain(peers).chain(resolved).collect();
        all.into_iter()
    }

    /// Handles a change in gossip state.
    pub(in crate::daemon) fn gossip_changed(&mut self) {
        let Some(gossip) = &self.gossip.gossip else { return };
        let members = gossip.members();
        let (mut hints, mut term) = (Hints::default(), 0);
        let is_manager = |node: NodeId| self.own.managers.iter().any(|it| it.node == node);
        for member in members.iter().filter(|it| it.alive) {
            let Some(node) = member.node.parse().ok().filter(|node| is_manager(*node)) else {
                continue;
            };
            if let Some(at) = member.values.get(ADDRESS_ENTRY).and_then(|it| it.parse().ok()) {
                hints.addresses.insert(node, at);
            }
            let leader_term: Option<u64> =
                member.values.get(LEADER_ENTRY).and_then(|it| it.parse().ok());
            if let Some(leader_term) = leader_term.filter(|leader_term| *leader_term > term) {
                (hints.leader, term) = (Some(node), leader_term);
            }
        }
        self.node.links.set_hints(hints);
        if self.node.seat.is_none() {
            self.persist_peers(&members);
        }
    }

    /// Persists the peer addresses if they have changed.
    fn persist_peers(&mut self, members: &[Member]) {
        let mut peers = self.gossip.stored.peers.clone();
        for member in members.iter().filter(|it| it.alive) {
            let Ok(node) = member.node.parse() else { continue };
            if peers.len() >= PEERS_MAX && !peers.contains_key(&node) {
                // Evict peers that are no longer members.
                peers.retain(|id, _| members.iter().any(|it| it.node == id.to_string()));
            }
            if peers.len() < PEERS_MAX || peers.contains_key(&node) {
                peers.insert(node, member.address);
            }
        }
        if peers != self.gossip.stored.peers {
            self.gossip.stored.peers = peers;
            self.host.state_writer.queue_gossip(self.gossip.stored.clone(), false);
        }
    }

    /// Determines this node's address. Uses the advertise address while it belongs to this host, or
    /// if it never did (a router's). Otherwise uses the source address of the route to the other
    /// nodes.
    pub(in crate::daemon) fn refresh_address(&mut self) {
        let advertise = &self.identity.advertise;
        let port = advertise.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        let port = port.unwrap_or(crate::host::peers::PORT);
        let configured: Option<IpAddr> = host_of(advertise).parse().ok();
        let store = self.node.seat.as_ref().map(|manager_state| manager_state.manager.store());
        let stored = store.and_then(|it| it.node(self.node.id)?.address.parse().ok());
        let usable =
            configured.filter(|ip| self.identity.external_address || address::is_local(*ip));
        let usable =
            usable.or_else(|| stored.filter(|ip| configured.is_none() && address::is_local(*ip)));
        // A node initialized without a network uses loopback until it has one.
        let is_provisional = configured.is_none() && usable.is_some_and(|ip| ip.is_loopback());
        let detected = match usable {
            Some(_) if is_provisional => address::detect_advertise_ip(),
            Some(_) => None,
            None => address::source_ip_for(self.peer_ips()),
        };
        let Some(ip) = detected.or(usable) else { return };
        let address = SocketAddr::new(ip, port);
        if is_provisional && !ip.is_loopback() {
            // Persist it as if the user had configured it.
            self.identity.advertise = address.to_string();
            if let Err(err) = self.identity.write(self.host.data.path()) {
                log::error!("cannot persist the address {address}: {}", error_chain::format(&err));
            }
        }
        if self.gossip.address == Some(address) {
            return self.store_leader_address();
        }
        let previous = self.gossip.address.replace(address);
        self.gossip.retry_at = None;
        if previous.is_some() || (configured.is_some() && configured != Some(ip)) {
            log::info!("this node's address changed to {address}");
            self.node.links.address_changed(configured.map(|_| address.to_string()));
            self.node.links.set_managers(&self.own.managers, self.node.seat.is_some());
        }
        self.store_leader_address();
    }

    /// Writes the leader's own address to the store, since it has no session that would report it.
    pub(in crate::daemon) fn store_leader_address(&mut self) {
        let (Some(leader), Some(manager_state)) = (&mut self.lead, &self.node.seat) else { return };
        let Some(address) = self.gossip.address.filter(|_| !leader.placing) else { return };
        let Some(node) = manager_state.manager.store().node(self.node.id) else { return };
        let (host, manager) = (address.ip().to_string(), Some(address.to_string()));
        if node.address == host && node.manager == manager {
            return;
        }
        leader.placing = true;
        let command = Command::AddNode {
            id: node.id,
            description: Box::new(node.description.clone()),
            role: node.spec.role,
            address: host,
            manager,
        };
        self.put(command, Waiter::Address { node: self.node.id, number: 0 });
    }
}
