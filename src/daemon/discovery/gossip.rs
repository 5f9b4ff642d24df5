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

use crate::base::chain;
use crate::base::id::NodeId;
use crate::base::time::{Span, Time};
use crate::daemon::discovery::hostnames::Names;
use crate::daemon::discovery::memory::MemoryReport;
use crate::daemon::event_loop::EventLoop;
use crate::daemon::event_loop::proposals::Waiter;
use crate::daemon::rpc::Hints;
use crate::daemon::security::credentials;
use crate::daemon::sessions::addresses::host_of;
use crate::host::address;
use crate::host::gossip::{Config, Gossip, Key, Keys, Member, Nodes};
use crate::logic::manager::io::Command;

/// The gossip port, the same on every node.
const PORT: u16 = 7946;

/// Delay before retrying a failed start.
const RETRY: Span = Span::from_secs(30);

/// How long the previous key still decrypts, so that all nodes can learn the new one.
const OLD_KEY: Span = Span::from_secs(60);

/// Maximum number of keys in an update: the primary key and the next one.
const KEYS_MAX: usize = 2;

/// Maximum number of persisted peer addresses. Any one peer is enough to find the others.
const PEERS_MAX: usize = 16;

/// Gossip entry: the `address:port` on which the node accepts connections.
const AT: &str = "at";

/// Gossip entry: the term in which the node is the leader.
const LEADER: &str = "leader";

/// Gossip entry: the id of the newest key that the node can decrypt with.
const KEY: &str = "key";

/// The persisted gossip state, used to find peers after a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::daemon) struct Kept {
    /// The most recently received keys, primary first.
    pub(in crate::daemon) keys: Vec<[u8; 32]>,
    /// Last known peer addresses, at most [`PEERS_MAX`]. Managers use their store instead.
    pub(in crate::daemon) peers: BTreeMap<NodeId, SocketAddr>,
}

/// This node's gossip state.
#[derive(Debug, Default)]
pub(in crate::daemon) struct Gossiping {
    gossip: Option<Gossip>,
    /// This node's best guess at its own reachable address.
    address: Option<SocketAddr>,
    /// The gossip address advertised to peers.
    told: Option<SocketAddr>,
    kept: Kept,
    /// The previous primary key and when it expires.
    before: Option<([u8; 32], Time)>,
    retry_at: Option<Time>,
    pub(in crate::daemon) names: Names,
    pub(in crate::daemon) memory: MemoryReport,
}

impl Gossiping {
    /// The earliest timer deadline.
    pub(in crate::daemon) fn deadline(&self) -> Option<Time> {
        let before = self.before.map(|(_, until)| until);
        [self.retry_at, before, self.names.at, self.memory.at].into_iter().flatten().min()
    }

    /// A channel of coalesced change notifications.
    pub(in crate::daemon) fn changes(&self) -> Option<async_channel::Receiver<()>> {
        self.gossip.as_ref().map(Gossip::changes)
    }

    /// When each node was last seen. Omits nodes that were never seen, or not for a long time.
    pub(in crate::daemon) fn heard(&self) -> BTreeMap<NodeId, Time> {
        let Some(gossip) = &self.gossip else { return BTreeMap::new() };
        let members = gossip.members();
        let heard = members.iter().filter_map(|it| Some((it.node.parse().ok()?, it.heard?)));
        heard.collect()
    }

    /// The nodes that gossip considers alive.
    pub(in crate::daemon) fn alive(&self) -> BTreeSet<NodeId> {
        let Some(gossip) = &self.gossip else { return BTreeSet::new() };
        let members = gossip.members();
        members.iter().filter(|it| it.alive).filter_map(|it| it.node.parse().ok()).collect()
    }

    /// The nodes that advertise this key as their newest.
    pub(in crate::daemon) fn knowing(&self, key: &[u8; 32]) -> BTreeSet<NodeId> {
        let Some(gossip) = &self.gossip else { return BTreeSet::new() };
        let number = number(key);
        let members = gossip.members();
        let known = members.iter().filter(|it| it.values.get(KEY) == Some(&number));
        known.filter_map(|it| it.node.parse().ok()).collect()
    }

    /// The address advertised by a live node.
    pub(in crate::daemon) fn address_of(&self, node: NodeId) -> Option<SocketAddr> {
        self.values(AT).into_iter().find_map(|(id, at)| (id == node).then_some(at))
    }

    /// Each live node's value for `key`. Skips values that do not parse.
    pub(in crate::daemon) fn values<T: FromStr>(&self, key: &str) -> Vec<(NodeId, T)> {
        let Some(gossip) = &self.gossip else { return Vec::new() };
        let members = gossip.members();
        let alive = members.iter().filter(|it| it.alive);
        let read = |it: &Member| Some((it.node.parse().ok()?, it.values.get(key)?.parse().ok()?));
        alive.filter_map(read).collect()
    }

    fn in_use(&self) -> Option<Keys> {
        let mut keys = self.kept.keys.iter().copied().map(Key::new);
        let seal = keys.next()?;
        let before = self.before.map(|(key, _)| Key::new(key));
        Some(Keys { also: keys.next().or(before), seal })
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

fn number(key: &[u8; 32]) -> String {
    format!("{:08x}", Key::new(*key).number)
}

impl EventLoop {
    /// Loads the persisted gossip state.
    pub(in crate::daemon) fn begin_gossip(&mut self) {
        match credentials::read_gossip(&self.host.data) {
            Ok(kept) => self.gossip.kept = kept,
            Err(err) => log::warn!("cannot read the gossip keys: {}", chain::text(&err)),
        }
        self.look_at_addresses();
    }

    /// Installs and persists new gossip keys, primary first.
    pub(in crate::daemon) fn take_gossip_keys(&mut self, keys: Vec<[u8; 32]>) {
        if self.gossip.kept.keys == keys {
            return;
        }
        if keys.is_empty() || keys.len() > KEYS_MAX {
            return log::warn!("received an unusable set of {} gossip keys", keys.len());
        }
        let before = std::mem::replace(&mut self.gossip.kept.keys, keys);
        self.host.files.gossip(self.gossip.kept.clone(), true);
        let until = self.clock.mono() + OLD_KEY;
        let gone = before.first().filter(|key| !self.gossip.kept.keys.contains(key));
        if let Some(key) = gone {
            self.gossip.before = Some((*key, until));
        }
        self.use_gossip_keys();
    }

    fn use_gossip_keys(&self) {
        if let (Some(gossip), Some(keys)) = (&self.gossip.gossip, self.gossip.in_use()) {
            gossip.rotate(keys);
        }
        self.gossip.set(KEY, self.gossip.kept.keys.last().map(number));
    }

    /// Starts or stops gossip as needed and runs its timers.
    pub(in crate::daemon) fn look_at_gossip(&mut self, now: Time) {
        if self.gossip.before.is_some_and(|(_, until)| until <= now) {
            self.gossip.before = None;
            self.use_gossip_keys();
        }
        self.look_for_names(now);
        self.look_at_memory(now);
        let others = match &self.node.seat {
            Some(seat) => seat.manager.store().nodes().count() > 1,
            None => true,
        };
        let at = self.gossip.address.map(|it| SocketAddr::new(it.ip(), PORT));
        let at = at.filter(|_| others && !self.gossip.kept.keys.is_empty());
        if self.gossip.gossip.is_some() && at == self.gossip.told {
            return;
        }
        if let Some(gossip) = self.gossip.gossip.take() {
            gossip.stop();
            self.gossip.memory = MemoryReport::default();
        }
        self.gossip.told = at;
        let Some(at) = at else { return self.gossip.retry_at = None };
        if self.gossip.retry_at.is_none_or(|retry| retry <= now) {
            self.start_gossip(now, at);
        }
    }

    fn start_gossip(&mut self, now: Time, advertise: SocketAddr) {
        let (Some(keys), Ok(listen)) = (self.gossip.in_use(), self.identity.listen.parse()) else {
            return;
        };
        let listen: SocketAddr = listen;
        let config = Config {
            node: self.node.id.to_string(),
            cluster: self.identity.cluster.to_string(),
            listen: SocketAddr::new(listen.ip(), PORT),
            advertise,
            seeds: Vec::new(),
            folder: self.host.data.node(),
            clock: self.clock,
        };
        match Gossip::start(config, keys) {
            Ok(gossip) => {
                log::debug!("gossip has started as {advertise}");
                (self.gossip.gossip, self.gossip.retry_at) = (Some(gossip), None);
                self.gossip.names.begin(now);
                self.gossip.memory = MemoryReport::begin(now);
                self.gossip.set(AT, self.gossip.address.map(|it| it.to_string()));
                self.gossip.set(KEY, self.gossip.kept.keys.last().map(number));
                self.tell_gossip_who_leads();
                self.tell_gossip_of_nodes();
            }
            Err(err) => {
                log::warn!("{} (will retry)", chain::text(&err));
                self.gossip.retry_at = Some(now + RETRY);
            }
        }
    }

    /// Advertises whether this manager is the leader.
    pub(in crate::daemon) fn tell_gossip_who_leads(&self) {
        let seat = self.node.seat.as_ref().filter(|_| self.lead.is_some());
        self.gossip.set(LEADER, seat.map(|seat| seat.manager.raft().term().to_string()));
    }

    /// Updates the admitted nodes and the addresses to contact. Managers know all nodes; workers
    /// admit any.
    pub(in crate::daemon) fn tell_gossip_of_nodes(&self) {
        let Some(gossip) = &self.gossip.gossip else { return };
        if let Some(seat) = &self.node.seat {
            let nodes = seat.manager.store().nodes().map(|node| node.id.to_string());
            gossip.admit(Nodes::Only(nodes.collect()));
        } else {
            gossip.admit(Nodes::All);
        }
        gossip.call(self.hosts().map(|ip| SocketAddr::new(ip, PORT)).collect());
    }

    /// The last known addresses of other nodes.
    fn hosts(&self) -> impl Iterator<Item = IpAddr> {
        let me = self.node.id;
        let managers = self.own.managers.iter().filter(move |it| it.node != me);
        let managers = managers.filter_map(|it| host_of(&it.address).parse().ok());
        let store = self.node.seat.as_ref().map(|seat| seat.manager.store());
        let nodes = store.into_iter().flat_map(|store| store.nodes());
        let nodes = nodes.filter(move |node| node.id != me);
        let nodes = nodes.filter_map(|node| node.address.parse().ok());
        let peers = self.gossip.kept.peers.values().map(SocketAddr::ip);
        let peers = peers.filter(|_| self.node.seat.is_none());
        let named = self.gossip.names.found.iter().copied();
        let all: BTreeSet<IpAddr> = managers.chain(nodes).chain(peers).chain(named).collect();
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
            if let Some(at) = member.values.get(AT).and_then(|it| it.parse().ok()) {
                hints.addresses.insert(node, at);
            }
            let leads: Option<u64> = member.values.get(LEADER).and_then(|it| it.parse().ok());
            if let Some(leads) = leads.filter(|leads| *leads > term) {
                (hints.leader, term) = (Some(node), leads);
            }
        }
        self.node.links.set_hints(hints);
        if self.node.seat.is_none() {
            self.keep_peers(&members);
        }
    }

    /// Persists the peer addresses if they have changed.
    fn keep_peers(&mut self, members: &[Member]) {
        let mut peers = self.gossip.kept.peers.clone();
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
        if peers != self.gossip.kept.peers {
            self.gossip.kept.peers = peers;
            self.host.files.gossip(self.gossip.kept.clone(), false);
        }
    }

    /// Determines this node's address. Uses the advertise address while it belongs to this host, or
    /// if it never did (a router's). Otherwise uses the source address of the route to the other
    /// nodes.
    pub(in crate::daemon) fn look_at_addresses(&mut self) {
        let advertise = &self.identity.advertise;
        let port = advertise.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        let port = port.unwrap_or(crate::host::peers::PORT);
        let named: Option<IpAddr> = host_of(advertise).parse().ok();
        let store = self.node.seat.as_ref().map(|seat| seat.manager.store());
        let stored = store.and_then(|it| it.node(self.node.id)?.address.parse().ok());
        let good = named.filter(|ip| self.identity.foreign || address::is_own(*ip));
        let good = good.or_else(|| stored.filter(|ip| named.is_none() && address::is_own(*ip)));
        // A node initialized without a network uses loopback until it has one.
        let begun = named.is_none() && good.is_some_and(|ip| ip.is_loopback());
        let seen = match good {
            Some(_) if begun => address::settled(),
            Some(_) => None,
            None => address::towards(self.hosts()),
        };
        let Some(ip) = seen.or(good) else { return };
        let address = SocketAddr::new(ip, port);
        if begun && !ip.is_loopback() {
            // Persist it as if the user had configured it.
            self.identity.advertise = address.to_string();
            if let Err(err) = self.identity.write(self.host.data.path()) {
                log::error!("cannot persist the address {address}: {}", chain::text(&err));
            }
        }
        if self.gossip.address == Some(address) {
            return self.place_self();
        }
        let before = self.gossip.address.replace(address);
        self.gossip.retry_at = None;
        if before.is_some() || (named.is_some() && named != Some(ip)) {
            log::info!("this node's address changed to {address}");
            self.node.links.moved(named.map(|_| address.to_string()));
            self.node.links.set_managers(&self.own.managers, self.node.seat.is_some());
        }
        self.place_self();
    }

    /// Writes the leader's own address to the store, since it has no session that would report it.
    pub(in crate::daemon) fn place_self(&mut self) {
        let (Some(lead), Some(seat)) = (&mut self.lead, &self.node.seat) else { return };
        let Some(address) = self.gossip.address.filter(|_| !lead.placing) else { return };
        let Some(node) = seat.manager.store().node(self.node.id) else { return };
        let (host, manager) = (address.ip().to_string(), Some(address.to_string()));
        if node.address == host && node.manager == manager {
            return;
        }
        lead.placing = true;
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
