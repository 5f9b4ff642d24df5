//! A simulated host: its daemon (a worker and optionally a manager), disk, clock and containers.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep::base::id::{ClusterId, NodeId, RequestId};
use skep::base::rng::Rng;
use skep::base::time::{Span, Time};
use skep::logic::failure_detector::FailureDetector;
use skep::logic::manager::Manager;
use skep::logic::manager::io as mio;
use skep::logic::mesh::MeshRecords;
use skep::logic::raft::io::{Entry, Timing, Write};
use skep::logic::worker::Worker;
use skep::logic::worker::io as wio;
use skep::model::node::{NodeDescription, Platform};
use skep::model::protocol::route::RouteTable;

use super::runtime::SimRuntime;
use super::session::Session;
use crate::clock::Clock;
use crate::disk::Disk;
use crate::faults::ArmedCrash;

/// A manager saves a snapshot after this many bytes of entries.
const SNAPSHOT_BYTES: u64 = 20_000;

pub(crate) struct Machine {
    pub id: NodeId,
    /// The workload may make this node a manager.
    pub can_manage: bool,
    /// The certificate has the manager role, so the daemon starts a manager.
    pub is_manager: bool,
    pub manager: Option<Manager>,
    pub worker: Option<Worker>,
    pub disk: Disk,
    pub runtime: SimRuntime,
    pub clock: Clock,
    /// The host is powered on. Containers may run even without a daemon.
    pub powered_on: bool,
    /// Incarnation of the daemon process.
    pub incarnation: u64,
    /// Number of times its manager lost leadership.
    pub leadership_generation: u64,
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
    /// The node has joined the cluster.
    pub joined: bool,
    /// The leader according to this host's manager.
    pub leader: Option<NodeId>,
    /// Its worker's session.
    pub session: Option<Session>,
    /// Since when the worker has been fully synchronized with its session's leader.
    pub synced_since: Option<Time>,
    /// When a leader last considered this node not ready.
    pub last_not_ready: Option<Time>,
    /// The manager's view of the workers while it is the leader.
    pub membership: FailureDetector,
    /// Clients waiting for this manager: request → client.
    pub waiting: BTreeMap<RequestId, usize>,
    pub saving: bool,
    pub replacement_count: u128,
    /// The highest feature level that this host's release supports.
    pub feature_level: u32,
}

impl Machine {
    pub(crate) fn new(index: usize, is_manager: bool, rng: &mut Rng, fsync: Span) -> Self {
        Self {
            id: NodeId::new(index as u128 + 1),
            can_manage: is_manager,
            is_manager,
            manager: None,
            worker: None,
            disk: Disk::new(fsync),
            runtime: SimRuntime::default(),
            clock: Clock::new(rng, Time(0)),
            powered_on: false,
            incarnation: 0,
            leadership_generation: 0,
            frozen_until: Time(0),
            wake_at: None,
            cached_mesh: MeshRecords::default(),
            table: Arc::default(),
            armed_crash: None,
            log: BTreeMap::new(),
            seen_commit: 0,
            joined: false,
            leader: None,
            session: None,
            synced_since: None,
            last_not_ready: None,
            membership: FailureDetector::default(),
            waiting: BTreeMap::new(),
            saving: false,
            replacement_count: 0,
            feature_level: 1,
        }
    }

    pub(crate) fn description(&self) -> NodeDescription {
        let platform =
            Platform { os: "linux".to_owned(), arch: "arm64".to_owned(), variant: "v8".to_owned() };
        NodeDescription {
            hostname: format!("pi-{:?}", self.id.0.0),
            platform,
            nano_cpus: 4_000_000_000,
            memory_bytes: 4 << 30,
            feature_level: Some(self.feature_level).filter(|level| *level > 1),
            ..NodeDescription::default()
        }
    }

    pub(crate) fn advertise(&self) -> String {
        format!("10.9.0.{}:2377", self.id.0.0 % 200)
    }

    /// Starts the daemon from its persisted state.
    pub(crate) fn start(&mut self, rng: &mut Rng, now: Time, single_manager: bool) {
        self.powered_on = true;
        let clock_now = self.clock.now(now);
        if self.is_manager {
            self.start_manager(rng, now);
        }
        let config = wio::Config {
            node: self.id,
            description: self.description(),
            seed: seed(rng),
            recovered: self.runtime.recover_tasks(),
            fence: self.runtime.fence(),
            single_manager,
            sealed: self.runtime.sealed.clone(),
            // Mesh records survive only a graceful shutdown.
            previous_mesh: Some(std::mem::take(&mut self.cached_mesh))
                .filter(|_| rng.one_in(2))
                .or_else(|| Some(MeshRecords::default())),
        };
        self.worker = Some(Worker::new(config, clock_now));
        self.saving = false;
        self.update_deadline(now);
    }

    /// Starts the manager from its persisted state.
    pub(crate) fn start_manager(&mut self, rng: &mut Rng, now: Time) {
        let config = mio::Config {
            node: self.id,
            cluster: ClusterId::new(1),
            seed: seed(rng),
            report_batch: Span::from_millis(100),
            snapshot_after_bytes: SNAPSHOT_BYTES,
            advertise: self.advertise(),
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
        self.membership = FailureDetector::default();
        self.waiting.clear();
    }

    /// Kills the daemon. Containers keep running.
    pub(crate) fn stop(&mut self) {
        self.cached_mesh =
            self.worker.as_ref().map(|worker| worker.mesh_records().clone()).unwrap_or_default();
        (self.manager, self.worker, self.session) = (None, None, None);
        (self.wake_at, self.armed_crash, self.leader) = (None, None, None);
        self.incarnation += 1;
        self.frozen_until = Time(0);
        self.synced_since = None;
        self.membership = FailureDetector::default();
        self.waiting.clear();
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

    /// Whether this host's manager is the only voter.
    pub(crate) fn is_sole_manager(&self) -> bool {
        let members = self.manager.as_ref().map(|manager| manager.raft().members());
        members.is_some_and(|it| it.voters.len() == 1 && it.voters.contains(&self.id))
    }

    pub(crate) fn update_deadline(&mut self, now: Time) {
        let manager = self.manager.as_ref().and_then(Manager::deadline);
        let worker = self.worker.as_ref().and_then(Worker::deadline);
        let first = [manager, worker].into_iter().flatten().min();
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

fn seed(rng: &mut Rng) -> [u8; 32] {
    std::array::from_fn(|_| u8::try_from(rng.below(256)).unwrap())
}
