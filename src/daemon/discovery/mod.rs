//! Finds other nodes through gossip: their liveness, and hints about manager addresses and the
//! current leader. Gossip also carries each node's load to the scheduler.
//!
//! Gossip runs when there are other nodes and a key. Managers read the keys from the store; workers
//! receive them at join and in their sessions. The keys are persisted so that a restarted node can
//! find managers whose addresses changed. Gossip data is only a hint: an address is verified by the
//! certificate of the peer that answers. A node that is alive in gossip is not Down, and gossip
//! alone never moves a task.
//!
//! A node that was offline during a key rotation cannot decrypt gossip. The leader therefore
//! periodically opens an empty connection to each node without a session. A node that has no
//! manager connects back to that address and verifies the certificate. Managers do the same for the
//! source of a beacon, in case the node's address has changed too.

mod address;
mod beacons;
mod hostnames;
mod keys;
mod load;
mod metering;
mod peers;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;

use skep_base::error_chain;
use skep_base::id::NodeId;
use skep_base::time::{Span, Time};
use skep_host::gossip::{AdmittedNodes, Config, Gossip, Keys, Member, PORT};
use skep_host::net::address::{all_addresses, has_carrier};
use skep_host::peers::Outbox;
use skep_logic::dispatcher::LocalAddress;
use skep_logic::mesh::MeshRecords;
use skep_logic::store::Store;
use skep_logic::worker::Worker;
use skep_model::address::host_of;
use skep_model::load::NodeLoad;
use skep_model::protocol::peer::ManagerAddress;

use self::address::{Detection, Detector};
use self::beacons::BeaconSchedule;
pub(crate) use self::beacons::LeaderContact;
use self::hostnames::HostnameLookups;
use self::keys::{Keyring, key_id};
use self::load::Loads;
use self::metering::Metering;
use crate::host::Host;
use crate::rpc::{Hints, Rpc};
use crate::sink::Sink;
use crate::storage::identity::Identity;
use crate::storage::node_files::{self, StoredGossip};

/// Delay before retrying a failed start.
const START_RETRY_DELAY: Span = Span::from_secs(30);

const STOP_POLL_INTERVAL: Span = Span::from_millis(10);

/// Gossip entry: the `address:port` on which the node accepts connections.
const ADDRESS_ENTRY: &str = "at";

/// Gossip entry: the term in which the node is the leader.
const LEADER_ENTRY: &str = "leader";

/// Gossip entry: the id of the newest key that the node can decrypt with.
const KEY_ID_ENTRY: &str = "key";

/// Gossip entry: the node's [`NodeLoad`].
const LOAD_ENTRY: &str = "load";

/// What this node knows about the others, apart from gossip.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KnownNodes<'a> {
    /// `None` on a worker.
    pub(crate) store: Option<&'a Store>,
    pub(crate) managers: &'a [ManagerAddress],
}

/// This node's gossip state.
#[derive(Debug)]
pub(crate) struct Discovery {
    host: Arc<Host>,
    node: NodeId,
    gossip: Option<Gossip>,
    /// The previous instance. Its thread may be waiting for the disk, and holds the port.
    stopping: Option<Gossip>,
    detector: Detector,
    local: Option<LocalAddress>,
    /// The RPC address at which other nodes reach this one.
    address: Option<SocketAddr>,
    /// The interface that last had the local address. A DHCP client removes it when the carrier is lost.
    interface: Option<String>,
    /// The gossip address advertised to peers.
    advertised: Option<SocketAddr>,
    /// The Raft term, while this node is the leader.
    leader_term: Option<u64>,
    keyring: Keyring,
    /// Last known peer addresses. Managers use their store instead.
    peers: BTreeMap<NodeId, SocketAddr>,
    /// The addresses from the last hostname lookup.
    resolved: Vec<IpAddr>,
    lookups: HostnameLookups,
    beacons: BeaconSchedule,
    retry_at: Option<Time>,
    loads: Loads,
    metering: Metering,
}

impl Discovery {
    /// Loads the persisted keys and peers. Gossip starts in [`Self::reconcile`].
    pub(crate) fn load(host: Arc<Host>, node: NodeId, sink: Sink<NodeLoad>) -> Self {
        let StoredGossip { keys, peers } =
            node_files::read_gossip(&host.data).unwrap_or_else(|err| {
                log_chain!(warn, err, "cannot read the gossip keys");
                StoredGossip::default()
            });
        Self {
            detector: Detector::load(&host),
            local: None,
            host,
            node,
            gossip: None,
            stopping: None,
            address: None,
            interface: None,
            advertised: None,
            leader_term: None,
            keyring: Keyring::new(keys),
            peers,
            resolved: Vec::new(),
            lookups: HostnameLookups::default(),
            beacons: BeaconSchedule::default(),
            retry_at: None,
            loads: Loads::new(sink),
            metering: Metering::default(),
        }
    }

    pub(crate) fn deadline(&self) -> Option<Time> {
        let (key, lookup) = (self.keyring.deadline(), self.lookups.deadline());
        let beacon = self.beacons.deadline();
        [self.retry_at, key, lookup, beacon, self.loads.deadline()].into_iter().flatten().min()
    }

    /// A channel of coalesced change notifications. Call [`Self::apply_changes`] for each.
    pub(crate) fn changes(&self) -> Option<async_channel::Receiver<()>> {
        self.gossip.as_ref().map(Gossip::changes)
    }

    pub(crate) const fn local_address(&self) -> Option<&LocalAddress> {
        self.local.as_ref()
    }

    /// The RPC address at which other nodes reach this one, according to `store`.
    pub(crate) fn reached_at(&self, store: Option<&Store>) -> Option<SocketAddr> {
        let stored = store.and_then(|store| store.node(self.node));
        Some(self.local.as_ref()?.reached_at(stored.map(AsRef::as_ref)))
    }

    /// When each node was last seen. Omits nodes that were never seen, or not for a long time.
    pub(crate) fn last_seen(&self) -> BTreeMap<NodeId, Time> {
        self.members(|member| member.last_seen)
    }

    /// The nodes that advertise this key as their newest.
    pub(crate) fn nodes_with_key(&self, key: &[u8; 32]) -> BTreeSet<NodeId> {
        let id = key_id(key);
        self.members(|it| (it.values.get(KEY_ID_ENTRY) == Some(&id)).then_some(()))
            .into_keys()
            .collect()
    }

    /// The RPC address advertised by a live node.
    pub(crate) fn address_of(&self, node: NodeId) -> Option<SocketAddr> {
        self.values(ADDRESS_ENTRY).remove(&node)
    }

    /// The gossip keys in use.
    pub(crate) fn keys(&self) -> Option<Keys> {
        self.keyring.active()
    }

    /// Installs and persists new gossip keys, primary first.
    pub(crate) fn install_keys(&mut self, now: Time, keys: Vec<[u8; 32]>) {
        if self.keyring.install(now, keys) {
            self.persist(true);
            self.apply_keys();
        }
    }

    /// Advertises the term in which this node is the leader, or that it is not.
    pub(crate) fn set_leader_term(&mut self, term: Option<u64>) {
        self.leader_term = term;
        self.publish(LEADER_ENTRY, term);
    }

    /// Updates which workers are metered. `session` is this node's session with the leader.
    pub(crate) fn set_metered(&mut self, records: &MeshRecords, session: Option<&Outbox>) {
        if self.metering.update(records)
            && let Some(gossip) = &self.gossip
        {
            gossip.avoid(self.metering.addresses.clone());
        }
        self.metering.use_session(self.node, session, self.loads.nodes.get(&self.node));
    }

    pub(crate) fn on_new_session(&mut self) {
        self.metering.sent_load = None;
    }

    /// Records the load that a metered worker has sent to this leader.
    pub(crate) fn set_load(&mut self, node: NodeId, load: NodeLoad) {
        self.loads.nodes.insert(node, load);
    }

    /// Starts or stops gossip as needed and runs its timers.
    pub(crate) fn reconcile(
        &mut self,
        now: Time,
        identity: &Identity,
        known: KnownNodes<'_>,
        rpc: &Rpc,
    ) {
        if self.keyring.expire(now) {
            self.apply_keys();
        }
        self.look_up_hostnames(now, known, rpc);
        self.address = self.reached_at(known.store);
        let has_peers = known.store.is_none_or(|store| store.nodes().nth(1).is_some());
        let advertise = self.address.map(|it| SocketAddr::new(it.ip(), PORT));
        let advertise = advertise.filter(|_| has_peers && !self.keyring.keys().is_empty());
        self.loads.set_enabled(now, advertise.is_some());
        let advertise = advertise.filter(|_| !self.metering.is_silent);
        if self.gossip.is_some() && advertise == self.advertised {
            return;
        }
        if let Some(gossip) = self.gossip.take() {
            self.stopping = Some(gossip);
            self.beacons = BeaconSchedule::default();
        }
        self.stopping.take_if(|gossip| gossip.poll_stop());
        if self.stopping.is_some() {
            return self.retry_at = Some(now + STOP_POLL_INTERVAL);
        }
        self.advertised = advertise;
        let Some(advertise) = advertise else { return self.retry_at = None };
        if self.retry_at.is_none_or(|at| at <= now) {
            self.start(now, identity, advertise);
            self.update_peers(known);
        }
    }

    /// Broadcasts a beacon if one is due.
    pub(crate) fn send_beacon(&mut self, now: Time, contact: LeaderContact, known: KnownNodes<'_>) {
        let Some(gossip) = &self.gossip else { return };
        let has_missing_nodes = || {
            let alive = gossip.members().iter().filter(|member| member.alive).count();
            known.store.is_some_and(|store| store.nodes().count() > alive + 1)
        };
        if self.beacons.poll(now, contact, has_missing_nodes)
            && let Err(err) = gossip.send_beacon()
        {
            log::debug!("cannot broadcast a beacon: {err}");
        }
    }

    /// False if the interface that has, or last had, this node's address has no carrier.
    pub(crate) fn has_link(&self) -> bool {
        self.interface.as_deref().is_none_or(has_carrier)
    }

    /// Starts a sample of this node's load if one is due. Its result is for [`Self::publish_load`].
    pub(crate) fn sample_load(&mut self, now: Time, worker: &Worker) {
        self.loads.sample(now, &self.host, worker);
    }

    /// Brings the next sample forward, because a task starts, stops or has failed to.
    pub(crate) fn on_task_action(&mut self, now: Time) {
        self.loads.on_task_action(now);
    }

    pub(crate) fn publish_load(&mut self, load: NodeLoad) {
        self.loads.on_sampled();
        self.publish(LOAD_ENTRY, Some(&load));
        self.loads.nodes.insert(self.node, load);
    }

    /// Updates and returns the last known load of each node in the store.
    pub(crate) fn refresh_loads(&mut self, store: &Store) -> &BTreeMap<NodeId, NodeLoad> {
        let mut gossiped = self.members(|member| member.values.get(LOAD_ENTRY)?.parse().ok());
        // Gossip remembers an outdated load for a while after a worker has become silent.
        gossiped.retain(|node, _| !self.metering.workers.contains_key(node));
        self.loads.nodes.extend(gossiped);
        self.loads.nodes.retain(|node, _| store.node(*node).is_some());
        &self.loads.nodes
    }

    /// Updates the admitted nodes and the addresses to contact. Managers know all nodes; workers
    /// admit any.
    pub(crate) fn update_peers(&self, known: KnownNodes<'_>) {
        let Some(gossip) = &self.gossip else { return };
        gossip.admit(known.store.map_or(AdmittedNodes::All, |store| {
            AdmittedNodes::Only(store.nodes().map(|node| node.id.to_string()).collect())
        }));
        gossip.set_seeds(self.peer_ips(known).map(|ip| SocketAddr::new(ip, PORT)).collect());
    }

    /// Handles the result of a hostname lookup, ignoring this host's own addresses.
    pub(crate) fn set_resolved(&mut self, mut resolved: Vec<IpAddr>, known: KnownNodes<'_>) {
        resolved.retain(|ip| !ip.is_loopback() && !skep_host::net::address::is_local(*ip));
        if self.resolved != resolved {
            self.resolved = resolved;
            self.update_peers(known);
        }
    }

    /// Passes gossip's hints about the managers to `rpc`. A worker also persists its peers, and a
    /// manager announces itself to the sources of beacons.
    pub(crate) fn apply_changes(&mut self, known: KnownNodes<'_>, rpc: &Rpc) {
        let Some(members) = self.gossip.as_ref().map(Gossip::members) else { return };
        // A worker that has lost its list of managers tries any node that claims to lead.
        let is_manager = |node: &NodeId| {
            known.managers.is_empty() || known.managers.iter().any(|it| it.node == *node)
        };
        let addresses = self.values(ADDRESS_ENTRY).into_iter().filter(|(node, _)| is_manager(node));
        let claims = self.values::<u64>(LEADER_ENTRY).into_iter();
        let claims = claims.filter(|(node, term)| is_manager(node) && *term > 0);
        let leader = claims.max_by_key(|(_, term)| *term).map(|(node, _)| node);
        rpc.set_hints(Hints { addresses: addresses.collect(), leader });
        let sources = self.gossip.as_ref().map(Gossip::take_beacon_sources).unwrap_or_default();
        if known.store.is_none() {
            self.remember_peers(&members);
        } else if !sources.is_empty() {
            rpc.announce(sources.iter().map(ToString::to_string).collect());
        }
    }

    /// Detects this node's address, and resets the connections of `rpc` if it has changed.
    pub(crate) fn refresh_address(
        &mut self,
        identity: &mut Identity,
        known: KnownNodes<'_>,
        rpc: &mut Rpc,
    ) {
        let stored = known.store.and_then(|store| store.node(self.node)?.address.parse().ok());
        let peers = self.peer_ips(known);
        let Some(Detection { local, configured }) = self.detector.detect(identity, stored, peers)
        else {
            return;
        };
        let address = local.reached_at(None);
        let previous = self.local.replace(local).map(|it| it.reached_at(None));
        let owner = all_addresses().into_iter().find(|(_, ip)| *ip == address.ip());
        let last = self.interface.take().filter(|_| previous == Some(address));
        self.interface = owner.map(|(interface, _)| interface).or(last);
        if previous == Some(address) {
            return;
        }
        self.retry_at = None;
        if previous.is_some() || configured.is_some_and(|ip| ip != address.ip()) {
            log::info!("this node's address changed to {address}");
            rpc.address_changed(configured.map(|_| address.to_string()));
            rpc.set_managers(known.managers, known.store.is_some());
        }
    }

    fn start(&mut self, now: Time, identity: &Identity, advertise: SocketAddr) {
        let (Some(keys), Ok(listen)) =
            (self.keyring.active(), identity.listen.parse::<SocketAddr>())
        else {
            return;
        };
        let config = Config {
            node: self.node.to_string(),
            cluster: identity.cluster.to_string(),
            listen: SocketAddr::new(listen.ip(), PORT),
            advertise,
            seeds: Vec::new(),
            state_dir: self.host.data.node(),
            clock: self.host.clock,
        };
        match Gossip::start(config, keys) {
            Ok(gossip) => {
                log::debug!("gossip has started as {advertise}");
                gossip.avoid(self.metering.addresses.clone());
                (self.gossip, self.retry_at) = (Some(gossip), None);
                self.lookups = HostnameLookups::starting_at(now);
                self.beacons = BeaconSchedule::starting_at(now);
                self.loads.sample_at(now);
                self.publish(ADDRESS_ENTRY, self.address);
                self.publish(KEY_ID_ENTRY, self.keyring.newest_id());
                self.publish(LEADER_ENTRY, self.leader_term);
            }
            Err(err) => {
                log::warn!("{} (will retry)", error_chain::format(&err));
                self.retry_at = Some(now + START_RETRY_DELAY);
            }
        }
    }

    fn look_up_hostnames(&mut self, now: Time, known: KnownNodes<'_>, rpc: &Rpc) {
        let mut lookups = std::mem::take(&mut self.lookups);
        let names = lookups.poll(now, || {
            let alive = self.members(|member| member.alive.then_some(()));
            let nodes = known.store.into_iter().flat_map(Store::nodes);
            let nodes = nodes.filter(|it| !self.metering.workers.contains_key(&it.id));
            let unreachable = nodes.filter(|it| it.id != self.node && !alive.contains_key(&it.id));
            unreachable.map(|node| node.description.hostname.clone()).collect()
        });
        self.lookups = lookups;
        if let Some(names) = names {
            rpc.resolve(names);
        }
    }

    /// Each member for which `read` returns a value.
    fn members<T>(&self, read: impl Fn(&Member) -> Option<T>) -> BTreeMap<NodeId, T> {
        let Some(gossip) = &self.gossip else { return BTreeMap::new() };
        gossip.members().iter().filter_map(|it| Some((it.node.parse().ok()?, read(it)?))).collect()
    }

    /// Each live node's value for `key`. Skips values that do not parse.
    fn values<T: FromStr>(&self, key: &str) -> BTreeMap<NodeId, T> {
        self.members(|member| member.values.get(key).filter(|_| member.alive)?.parse().ok())
    }

    fn publish(&self, key: &str, value: Option<impl ToString>) {
        let Some(gossip) = &self.gossip else { return };
        let Some(value) = value else { return gossip.remove(key) };
        log_err!(warn, gossip.set(key, &value.to_string()), "cannot set the gossip value {key}");
    }

    fn apply_keys(&self) {
        if let (Some(gossip), Some(keys)) = (&self.gossip, self.keyring.active()) {
            gossip.rotate(keys);
        }
        self.publish(KEY_ID_ENTRY, self.keyring.newest_id());
    }

    /// The last known addresses of other nodes.
    fn peer_ips(&self, known: KnownNodes<'_>) -> impl Iterator<Item = IpAddr> + use<> {
        let managers = known.managers.iter().filter(|it| it.node != self.node);
        let managers = managers.filter_map(|it| host_of(&it.address).parse().ok());
        let nodes = known.store.into_iter().flat_map(Store::nodes).filter(|it| it.id != self.node);
        let nodes = nodes.filter_map(|node| node.address.parse().ok());
        let peers = self.peers.values().map(SocketAddr::ip).filter(|_| known.store.is_none());
        let all = managers.chain(nodes).chain(peers).chain(self.resolved.iter().copied());
        all.collect::<BTreeSet<IpAddr>>().into_iter()
    }

    /// Persists the peer addresses if they have changed.
    fn remember_peers(&mut self, members: &[Member]) {
        let peers = peers::updated(self.peers.clone(), members);
        if peers != self.peers {
            self.peers = peers;
            self.persist(false);
        }
    }

    fn persist(&self, keys_changed: bool) {
        let stored = StoredGossip { keys: self.keyring.keys().to_vec(), peers: self.peers.clone() };
        self.host.state_writer.queue_gossip(stored, keys_changed);
    }
}
