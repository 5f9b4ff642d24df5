//! A simulated host: its daemon (a worker and optionally a manager), disk, clock and containers.

use std::net::SocketAddr;
use std::sync::Arc;

use skep::base::collections::BTreeMap;
use skep::base::id::{ClusterId, NodeId};
use skep::base::rng::Rng;
use skep::base::time::{Span, Time};
use skep::logic::manager::Manager;
use skep::logic::manager::io as mio;
use skep::logic::mesh::MeshRecords;
use skep::logic::raft::io::{Entry, Timing, Write};
use skep::logic::security::trust::TrustRecord;
use skep::logic::worker::Worker;
use skep::logic::worker::io as wio;
use skep::model::node::{NodeDescription, Platform};
use skep::model::protocol::peer::ManagerAddress;
use skep::model::protocol::route::RouteTable;
use skep::model::volume_copy;

use super::autolock::Seal;
use super::certificates::{Credentials, digests};
use super::event_loop::Daemon;
use super::runtime::SimRuntime;
use crate::clock::Clock;
use crate::disk::Disk;
use crate::faults::ArmedCrash;

/// A manager saves a snapshot after this many bytes of entries.
const SNAPSHOT_BYTES: u64 = 20_000;

pub(super) struct Machine {
    pub id: NodeId,
    /// The workload may make this node a manager.
    pub can_manage: bool,
    /// The certificate has the manager role, or the host will join with a manager token.
    pub is_manager: bool,
    pub manager: Option<Manager>,
    pub worker: Option<Worker>,
    pub daemon: Daemon,
    pub disk: Disk,
    pub runtime: SimRuntime,
    pub clock: Clock,
    /// The host is powered on. Containers may run even without a daemon.
    pub powered_on: bool,
    /// Incarnation of the daemon process.
    pub incarnation: u64,
    pub frozen_until: Time,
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
    pub(crate) fn new(index: usize, is_manager: bool, rng: &mut Rng, fsync: Span) -> Self {
        let id = NodeId::new(index as u128 + 1);
        Self {
            id,
            daemon: Daemon::new(id, Vec::new()),
            can_manage: is_manager,
            is_manager,
            manager: None,
            worker: None,
            disk: Disk::new(fsync),
            runtime: SimRuntime::default(),
            clock: Clock::new(rng, Time(0)),
            powered_on: false,
            incarnation: 0,
            frozen_until: Time(0),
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
            feature_level: 1,
        }
    }

    pub(crate) fn description(&self) -> NodeDescription {
        let platform =
            Platform { os: "linux".to_owned(), arch: "arm64".to_owned(), variant: "v8".to_owned() };
        let report =
            (self.feature_level >= volume_copy::LEVEL).then(|| self.runtime.volumes.report());
        let (volumes, removed_copies) = report.unzip();
        NodeDescription {
            volumes,
            removed_copies: removed_copies.unwrap_or_default(),
            hostname: format!("pi-{:?}", self.id.0.0),
            platform,
            engine_version: "sim".to_owned(),
            nano_cpus: 4_000_000_000,
            memory_bytes: 4 << 30,
            feature_level: Some(self.feature_level).filter(|level| *level > 1),
            ..NodeDescription::default()
        }
    }

    pub(crate) fn address(&self) -> SocketAddr {
        let [.., high, low] = self.id.0.0.to_be_bytes();
        SocketAddr::from(([10, 9, high, low], 2377))
    }

    /// Starts the daemon from its persisted state.
    pub(crate) fn start(&mut self, rng: &mut Rng, now: Time) {
        self.powered_on = true;
        let clock_now = self.clock.now(now);
        self.daemon = Daemon::new(self.id, self.stored_managers.clone());
        self.runtime.volumes.load_claims();
        if self.is_manager && self.has_joined() {
            self.start_manager(rng, now);
        }
        let config = wio::Config {
            node: self.id,
            description: self.description(),
            seed: random_bytes(rng),
            recovered: self.runtime.recover_tasks(),
            fence: self.runtime.fence(),
            single_manager: self.has_joined() && self.stored_managers.is_empty(),
            sealed: self.runtime.sealed.clone(),
            // Mesh records survive only a graceful shutdown.
            previous_mesh: Some(std::mem::take(&mut self.cached_mesh))
                .filter(|_| rng.one_in(2))
                .or_else(|| Some(MeshRecords::default())),
        };
        self.worker = Some(Worker::new(config, clock_now));
        self.daemon.worker_inputs.push_back(wio::Input::Tick);
        self.update_deadline(now);
    }

    /// Starts the manager from its persisted state.
    pub(crate) fn start_manager(&mut self, rng: &mut Rng, now: Time) {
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
        let manager = Manager::new(config, recovered, self.clock.now(now));
        self.manager = Some(manager.expect("the Raft log is readable"));
        self.is_manager = true;
    }

    /// Stops the manager and erases its state after a demotion.
    pub(crate) fn drop_manager(&mut self, fsync: Span) {
        (self.manager, self.leader) = (None, None);
        self.is_manager = false;
        self.disk.wipe(fsync);
        self.seal = Seal::default();
        self.daemon.clear_manager_state();
    }

    /// Kills the daemon. Containers keep running.
    pub(crate) fn stop(&mut self) {
        self.cached_mesh =
            self.worker.as_ref().map(|worker| worker.mesh_records().clone()).unwrap_or_default();
        (self.manager, self.worker) = (None, None);
        (self.wake_at, self.armed_crash, self.leader) = (None, None, None);
        self.incarnation += 1;
        self.frozen_until = Time(0);
        self.synced_since = None;
        self.daemon = Daemon::new(self.id, Vec::new());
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
        self.worker.is_some()
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.manager.is_some() && self.leader == Some(self.id)
    }

    pub(crate) const fn has_joined(&self) -> bool {
        self.credentials.is_some()
    }

    /// Whether the worker is connected to a leader, which may be the local manager.
    pub(crate) const fn has_session(&self) -> bool {
        self.daemon.connection.is_some() || self.daemon.leadership.is_some()
    }

    /// The manager and its trust, if this host is a leader that can issue certificates.
    pub(crate) fn issuer(&self) -> Option<(&Manager, &TrustRecord)> {
        self.daemon.leadership.as_ref()?;
        self.manager.as_ref().zip(self.daemon.trust.as_ref())
    }

    pub(crate) fn set_roots(&mut self, roots: &[Vec<u8>]) {
        if let Some(credentials) = &mut self.credentials {
            credentials.roots = digests(roots);
        }
    }

    pub(crate) fn update_deadline(&mut self, now: Time) {
        let manager = self.manager.as_ref().and_then(Manager::deadline);
        let worker = self.worker.as_ref().and_then(Worker::deadline);
        let daemon = self.daemon.deadline(self.clock.mono(now));
        let first = [manager, worker, daemon].into_iter().flatten().min();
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

pub(super) fn random_bytes(rng: &mut Rng) -> [u8; 32] {
    std::array::from_fn(|_| u8::try_from(rng.below(256)).unwrap())
}
