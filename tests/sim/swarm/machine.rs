//! A simulated host: its daemon (a worker and optionally a manager), disk, clock and containers.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use skep_base::encoding::OLDEST_LEVEL;
use skep_base::id::{ClusterId, NodeId};
use skep_base::rng::Rng;
use skep_base::time::{Span, Time};
use skep_logic::dispatcher::LocalAddress;
use skep_logic::manager::Manager;
use skep_logic::manager::io as mio;
use skep_logic::mesh::MeshRecords;
use skep_logic::node::{self, Node};
use skep_logic::trust::TrustRecord;
use skep_logic::worker::Worker;
use skep_logic::worker::io as wio;
use skep_logic::worker::queue::WorkerQueue;
use skep_model::network::Subnet;
use skep_model::node::NodeDescription;
use skep_model::protocol::peer::ManagerAddress;
use skep_model::protocol::route::RouteTable;
use skep_raft::io::{Entry, Timing, Write};

use super::certificates::{Credentials, digests};
use super::hardware::Hardware;
use super::process::Process;
use super::runtime::SimRuntime;
use super::storage::Seal;
use crate::clock::Clock;
use crate::disk::Disk;
use crate::faults::ArmedCrash;
use crate::random::{Random, Stream, random_bytes};

/// A manager saves a snapshot after this many bytes of entries.
const SNAPSHOT_BYTES: u64 = 20_000;

/// The subnet of each host behind NAT. No other host can reach it.
pub(super) const PRIVATE_SUBNET: Subnet = Subnet { base: Ipv4Addr::new(172, 31, 0, 0), prefix: 24 };

fn private_address() -> SocketAddr {
    SocketAddr::from((PRIVATE_SUBNET.nth(2).unwrap(), 2377))
}

pub(super) struct Machine {
    pub id: NodeId,
    /// The workload may make this node a manager.
    pub can_manage: bool,
    /// The certificate has the manager role, or the host will join with a manager token.
    pub is_manager: bool,
    /// No other host can connect to this one.
    pub is_outbound_only: bool,
    /// `None` while the daemon is down, and during a call of the node.
    pub node: Option<Box<Node>>,
    pub process: Process,
    pub disk: Disk,
    pub runtime: SimRuntime,
    pub clock: Clock,
    pub hardware: Hardware,
    /// The host is powered on. Containers may run even without a daemon.
    pub powered_on: bool,
    /// Incarnation of the daemon process.
    pub incarnation: u64,
    pub frozen_until: Time,
    /// Until then the shims and containers are frozen too.
    pub paused_until: Time,
    pub wake_at: Option<Time>,
    /// The daemon's mesh records when it last exited.
    pub cached_mesh: MeshRecords,
    /// The route table last sent to the proxy, which outlives the daemon.
    pub table: Arc<RouteTable>,
    pub armed_crash: Option<ArmedCrash>,
    /// The manager's log, including entries not yet persisted.
    pub log: BTreeMap<u64, Entry>,
    /// Highest commit index observed.
    pub seen_commit: u64,
    /// The host does not join before this time, unless the faults have stopped.
    pub join_at: Time,
    /// `None` until the node has joined.
    pub credentials: Option<Credentials>,
    /// The manager addresses on disk.
    pub stored_managers: Vec<ManagerAddress>,
    pub gossip_keys: Vec<[u8; 32]>,
    pub seal: Seal,
    /// The leader according to this host's manager.
    pub leader: Option<NodeId>,
    /// Since when the worker has been fully synchronized with its session's leader.
    pub synced_since: Option<Time>,
    /// When a leader last considered this node not ready.
    pub last_not_ready: Option<Time>,
    pub replacement_count: u128,
    /// The highest feature level that this host's release supports.
    pub feature_level: u32,
}

impl Machine {
    pub(crate) fn new(index: usize, is_manager: bool, random: &mut Random, fsync: Span) -> Self {
        let id = NodeId::new(index as u128 + 1);
        Self {
            id,
            process: Process::default(),
            can_manage: is_manager,
            is_manager,
            is_outbound_only: false,
            node: None,
            disk: Disk::new(fsync),
            runtime: SimRuntime::default(),
            clock: Clock::new(random.generator(Stream::Clock(index)), Time(0)),
            hardware: Hardware::Complete,
            powered_on: false,
            incarnation: 0,
            frozen_until: Time(0),
            paused_until: Time(0),
            wake_at: None,
            cached_mesh: MeshRecords::default(),
            table: Arc::default(),
            armed_crash: None,
            log: BTreeMap::new(),
            seen_commit: 0,
            join_at: Time(0),
            credentials: None,
            stored_managers: Vec::new(),
            gossip_keys: Vec::new(),
            seal: Seal::default(),
            leader: None,
            synced_since: None,
            last_not_ready: None,
            replacement_count: 0,
            feature_level: OLDEST_LEVEL,
        }
    }

    pub(crate) fn description(&self) -> NodeDescription {
        let (copies, removed_copies) = self.runtime.volumes.report();
        let (binds, volumes) = copies.into_iter().partition(|it| it.name.is_bind());
        NodeDescription {
            volumes: Some(volumes),
            binds,
            removed_copies,
            hostname: format!("pi-{:?}", self.id.0.0),
            platform: self.hardware.platform(),
            devices: self.hardware.devices(),
            engine_version: "sim".to_owned(),
            nano_cpus: 4_000_000_000,
            memory_bytes: 4 << 30,
            feature_level: Some(self.feature_level),
            outbound_only: self.is_outbound_only.then(private_address),
            ..NodeDescription::default()
        }
    }

    /// Every host but the first is behind 1:1 NAT, and has joined without an advertise address.
    fn local_address(&self) -> LocalAddress {
        if self.id == NodeId::new(1) {
            return LocalAddress::Configured(self.address());
        }
        LocalAddress::Detected { address: private_address(), subnets: vec![PRIVATE_SUBNET] }
    }

    /// The `host:port` that the node registers with.
    pub(crate) fn advertise(&self) -> String {
        match self.local_address() {
            LocalAddress::Configured(address) => address.to_string(),
            LocalAddress::Detected { address, .. } => format!(":{}", address.port()),
        }
    }

    /// The address at which the other hosts reach this one.
    pub(crate) fn address(&self) -> SocketAddr {
        let [.., high, low] = self.id.0.0.to_be_bytes();
        SocketAddr::from(([10, 9, high, low], 2377))
    }

    /// Starts the daemon from its persisted state.
    pub(crate) fn start(&mut self, rng: &mut Rng, now: Time) {
        self.powered_on = true;
        let clock_now = self.clock.now(now);
        self.process = Process::default();
        (self.process.is_running, self.process.initial_root) = (true, random_bytes(rng));
        self.runtime.volumes.load_claims(((self.id.0.0 as u64) << 40) + now.0);
        let config = wio::Config {
            node: self.id,
            description: self.description(),
            seed: random_bytes(rng),
            recovered: self.runtime.recover_tasks(),
            fence: self.runtime.fence(),
            single_manager: self.has_joined() && self.stored_managers.is_empty(),
            sealed: self.runtime.sealed.clone(),
            claims: self.runtime.volumes.persisted_claims().clone(),
            local_stops: <_>::default(),
            // Mesh records survive only a graceful shutdown.
            previous_mesh: rng
                .one_in(2)
                .then_some(std::mem::take(&mut self.cached_mesh))
                .or_else(|| Some(MeshRecords::default())),
        };
        let mut worker = WorkerQueue::new(Worker::new(config, clock_now), false);
        worker.push(wio::Input::Tick);
        self.start_node(worker, rng, now);
    }

    /// Starts the node with the role in its certificate.
    pub(crate) fn start_node(&mut self, worker: WorkerQueue, rng: &mut Rng, now: Time) {
        let manager = (self.is_manager && self.has_joined()).then(|| self.open_manager(rng, now));
        let (node, managers, seed) = (self.id, self.stored_managers.clone(), random_bytes(rng));
        self.node =
            Some(Box::new(Node::new(node::Config { node, worker, manager, managers, seed })));
        self.process.inputs.push_back(node::io::Input::LocalAddress(self.local_address()));
    }

    /// Recovers the manager from its log.
    pub(crate) fn open_manager(&mut self, rng: &mut Rng, now: Time) -> Manager {
        let config = mio::Config {
            node: self.id,
            cluster: ClusterId::new(1),
            seed: random_bytes(rng),
            report_batch: Span::from_millis(100),
            snapshot_after_bytes: SNAPSHOT_BYTES,
            advertise: self.address().to_string(),
            feature_level: self.feature_level,
            timing: Timing::default(),
        };
        let recovered = self.disk.recover();
        self.log = recovered.entries.iter().map(|e| (e.index, e.clone())).collect();
        self.seen_commit = recovered.snapshot.as_ref().map_or(0, |snapshot| snapshot.index);
        Manager::new(config, recovered, self.clock.now(now)).expect("the Raft log is readable")
    }

    pub(crate) fn node(&self) -> &Node {
        self.node.as_ref().expect("the daemon runs")
    }

    pub(crate) fn manager(&self) -> Option<&Manager> {
        self.node.as_ref()?.manager()
    }

    pub(crate) fn worker(&self) -> Option<&Worker> {
        self.node.as_deref().map(Node::worker)
    }

    pub(crate) fn trust(&self) -> Option<&TrustRecord> {
        self.node.as_ref()?.trust()
    }

    /// Whether this host is a leader that has applied its first entry.
    pub(crate) fn serves_sessions(&self) -> bool {
        self.node.as_deref().is_some_and(Node::is_leader)
    }

    /// Kills the daemon. Containers keep running.
    pub(crate) fn stop(&mut self) {
        self.cached_mesh =
            self.worker().map(|worker| worker.mesh_records().clone()).unwrap_or_default();
        self.node = None;
        (self.wake_at, self.armed_crash, self.leader) = (None, None, None);
        self.incarnation += 1;
        self.frozen_until = Time(0);
        self.synced_since = None;
        self.process = Process::default();
        self.runtime.probing.clear();
    }

    /// How long the node has had a fully synchronized session without a leader considering it not
    /// ready. A session alone is not enough: a leader whose log is stalled sends and repairs
    /// nothing.
    pub(crate) fn stable_for(&self, now: Time) -> Option<Span> {
        let since = self.synced_since?;
        Some(
            now.since(
                self.last_not_ready.map_or(since, |last_not_ready| since.max(last_not_ready)),
            ),
        )
    }

    pub(crate) const fn is_up(&self) -> bool {
        self.process.is_running
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.manager().is_some() && self.leader == Some(self.id)
    }

    pub(crate) const fn has_joined(&self) -> bool {
        self.credentials.is_some()
    }

    /// Whether the daemon gossips. A metered worker does so only while it has no session.
    pub(crate) fn gossips(&self) -> bool {
        let is_metered = |worker: &Worker| worker.mesh_records().ping_interval(self.id).is_some();
        !(self.has_session() && self.worker().is_some_and(is_metered))
    }

    /// Whether the worker is connected to a leader, which may be the local manager.
    pub(crate) fn has_session(&self) -> bool {
        self.process.connection.is_some() || self.serves_sessions()
    }

    /// The manager and its trust, if this host is a leader that can issue certificates.
    pub(crate) fn issuer(&self) -> Option<(&Manager, &TrustRecord)> {
        self.manager().zip(self.trust()).filter(|_| self.serves_sessions())
    }

    pub(crate) fn set_roots(&mut self, roots: &[Vec<u8>]) {
        if let Some(credentials) = &mut self.credentials {
            credentials.roots = digests(roots);
        }
    }

    pub(crate) fn update_deadline(&mut self, now: Time) {
        let first = self.node.as_ref().and_then(|node| node.deadline(self.clock.mono(now)));
        self.wake_at =
            first.map(|local| self.clock.true_time_at(local).max(now).max(self.frozen_until));
    }

    /// Mirrors a write requested by the manager into `log`.
    pub(crate) fn mirror_write(&mut self, write: &Write) {
        match write {
            Write::Log { entries, .. } => {
                if let Some(first) = entries.first() {
                    self.log.split_off(&first.index);
                }
                self.log.extend(entries.iter().map(|entry| (entry.index, entry.clone())));
            }
            Write::Snapshot { snapshot, .. } => {
                let matches_log =
                    self.log.get(&snapshot.index).is_some_and(|e| e.term == snapshot.term);
                self.log.retain(|index, _| matches_log && *index > snapshot.index);
            }
        }
    }
}
