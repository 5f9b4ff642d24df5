//! Node startup: opens the credentials and the Raft log, recovers running tasks and starts the
//! threads.
//!
//! Running tasks ([`TaskRunner`]) needs neither credentials nor the log. A locked manager runs only that
//! part.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use crate::base::error_chain;
use crate::base::id::TaskId;
use crate::base::rng::Rng;
use crate::base::time::Span;
use crate::daemon::Fatal;
use crate::daemon::event_loop::{EventLoop, ManagerState, Node, Setting};
use crate::daemon::executor::actions::{ActionRunner, RecoveredTasks};
use crate::daemon::executor::pool::ActionPool;
use crate::daemon::handle::Shared;
use crate::daemon::lifecycle::node::{Host, empty_dir};
use crate::daemon::proxy_client::ProxyClient;
use crate::daemon::rpc::{Rpc, RpcConfig};
use crate::daemon::security::credentials;
use crate::daemon::sessions::addresses::reached;
use crate::daemon::storage::identity::Identity;
use crate::daemon::storage::log_thread::LogThread;
use crate::host::disk::Wal;
use crate::host::os::clock;
use crate::host::os::entropy;
use crate::host::peers::{Clocks, Endpoint};
use crate::host::pki::{Authority, Credentials, Trust};
use crate::host::secrets::vault::Vault;
use crate::logic::manager::{self, Manager, wire};
use crate::logic::raft::codec;
use crate::logic::raft::io::{Recovered, Snapshot, Timing};
use crate::logic::worker::{self, Worker};
use crate::model::cluster::FEATURE_LEVEL;
use crate::model::node::Role;
use crate::model::protocol::peer::ManagerAddress;
use crate::model::task::Task;

/// Worker status reports are batched for this long before they are appended to the Raft log.
const REPORT_BATCH: Span = Span::from_millis(100);

/// The log is compacted when it has grown by this much since the last snapshot.
const SNAPSHOT_AFTER_BYTES: u64 = 4 << 20;

/// The components that run a node's tasks. They need no credentials and no Raft log.
#[derive(Debug)]
pub(in crate::daemon) struct TaskRunner {
    pub(in crate::daemon) worker: Worker,
    pub(in crate::daemon) proxy: ProxyClient,
    pub(in crate::daemon) actions: ActionPool,
}

/// Node state that is only available once the node is unlocked.
struct UnlockedState {
    credentials: Credentials,
    /// The root CA of a cluster that has none in its store yet.
    bootstrap_ca: Option<Authority>,
    managers: Vec<ManagerAddress>,
    /// None on a worker.
    manager_state: Option<ManagerState>,
    vault: Vault,
}

impl Host {
    /// Recovers the node from its credentials, Raft log and task directories.
    pub(in crate::daemon) fn start_node(
        host: &Arc<Self>,
        identity: &Identity,
        shared: &Arc<Shared>,
        vault: Vault,
    ) -> Result<EventLoop, Fatal> {
        let unlocked = host.open_unlocked_state(identity, shared, vault)?;
        let runner = Self::start_task_runner(host, identity, shared, |id| {
            let store =
                unlocked.manager_state.as_ref().map(|manager_state| manager_state.manager.store());
            store.and_then(|store| store.task(id)).map(|task| (**task).clone())
        })?;
        Self::build_event_loop(host, identity, shared, unlocked, runner).map_err(|failed| failed.0)
    }

    /// Completes the startup of a locked node. The task components in `hands` keep running
    /// unchanged.
    ///
    /// # Errors
    /// Returns `hands` with the error if the credentials or the log cannot be opened, or the
    /// address is in use.
    pub(in crate::daemon) fn unlock_node(
        host: &Arc<Self>,
        identity: &Identity,
        shared: &Arc<Shared>,
        vault: Vault,
        runner: TaskRunner,
    ) -> Result<EventLoop, Box<(Fatal, TaskRunner)>> {
        match host.open_unlocked_state(identity, shared, vault) {
            Ok(unlocked) => Self::build_event_loop(host, identity, shared, unlocked, runner),
            Err(fatal) => Err(Box::new((fatal, runner))),
        }
    }

    fn open_unlocked_state(
        &self,
        identity: &Identity,
        shared: &Arc<Shared>,
        vault: Vault,
    ) -> Result<UnlockedState, Fatal> {
        if let Err(err) = vault.finish_transition() {
            log::error!("{} (will retry)", error_chain::format(&err));
        }
        let (credentials, bootstrap_ca) = self.load_credentials(identity, &vault)?;
        let managers = self.read_managers()?;
        let manager_state = match credentials.verified().identity.role {
            Role::Manager => Some(self.open_manager(identity, shared, &vault)?),
            Role::Worker => {
                self.clear_raft_log()?;
                None
            }
        };
        Ok(UnlockedState { credentials, bootstrap_ca, managers, manager_state, vault })
    }

    fn read_managers(&self) -> Result<Vec<ManagerAddress>, Fatal> {
        credentials::read_managers(&self.data)
            .map_err(|err| Fatal::new("cannot read the manager addresses", err))
    }

    /// Recovers existing tasks and starts the worker. `stored_task` looks up a task in the store when its
    /// record is unreadable.
    pub(in crate::daemon) fn start_task_runner(
        host: &Arc<Self>,
        identity: &Identity,
        shared: &Arc<Shared>,
        stored_task: impl Fn(TaskId) -> Option<Task>,
    ) -> Result<TaskRunner, Fatal> {
        let events = shared.event_loop.clone();
        let boot = clock::boot_id().map_err(|err| Fatal::new("cannot read the boot id", err))?;
        let steps = Arc::new(ActionRunner::new(host, boot));
        let now = host.clock.now();
        let RecoveredTasks { tasks: found, unrecorded, fence } =
            steps.recover_tasks(stored_task)?;
        let retained: BTreeSet<TaskId> = found.iter().map(|found| found.task.id).collect();
        let retained = &retained | &unrecorded;
        match host.net.retain(&retained) {
            Ok(removed) => removed.iter().for_each(|what| log::info!("removed leftover {what}")),
            Err(err) => log::warn!("cannot remove leftovers: {}", error_chain::format(&err)),
        }
        let worker = Worker::new(
            worker::io::Config {
                node: identity.node,
                description: host.info.description.clone(),
                seed: seed()?,
                recovered: found,
                fence,
                // A node that joined a cluster has peers that can take over its tasks.
                single_manager: host.read_managers()?.is_empty(),
                previous_mesh: host.take_mesh_cache(),
                sealed: host.sealed.load(),
            },
            now,
        );
        let proxy = ProxyClient::start(host.proxy_config.clone(), events.clone())
            .map_err(|err| spawn_error("proxy", err))?;
        Ok(TaskRunner { worker, proxy, actions: ActionPool::new(steps, unrecorded, events) })
    }

    fn build_event_loop(
        host: &Arc<Self>,
        identity: &Identity,
        shared: &Arc<Shared>,
        unlocked: UnlockedState,
        runner: TaskRunner,
    ) -> Result<EventLoop, Box<(Fatal, TaskRunner)>> {
        let UnlockedState { credentials, bootstrap_ca, managers, manager_state, vault } = unlocked;
        let started = host
            .start_rpc(identity, credentials, managers.clone(), shared, &vault)
            .and_then(|rpc| Ok((rpc, Rng::from_entropy(seed()?))));
        let (rpc, requests) = match started {
            Ok(started) => started,
            Err(fatal) => {
                if let Some(manager_state) = manager_state {
                    manager_state.log.stop();
                }
                return Err(Box::new((fatal, runner)));
            }
        };
        let TaskRunner { worker, proxy, actions } = runner;
        let node = Node {
            id: identity.node,
            seat: manager_state,
            worker,
            plane: proxy,
            acts: actions,
            links: rpc,
        };
        let config = Setting {
            host: Arc::clone(host),
            shared: Arc::clone(shared),
            identity: identity.clone(),
            clock: host.clock,
            requests,
            managers,
            founding: bootstrap_ca,
            vault,
        };
        Ok(EventLoop::new(node, config, host.runtime.events()))
    }

    /// Loads the node's credentials. A node that created its cluster and has none yet (including
    /// one upgraded from a release without certificates) generates them, along with a root CA for
    /// the store.
    fn load_credentials(
        &self,
        identity: &Identity,
        vault: &Vault,
    ) -> Result<(Credentials, Option<Authority>), Fatal> {
        let found = vault
            .credentials()
            .map_err(|err| Fatal::new("cannot read this node's certificate", err))?;
        if let Some(found) = found.filter(|it| it.verified().identity.node == identity.node) {
            return Ok((found, None));
        }
        let failed = |err| Fatal::new("cannot create this node's certificate", err);
        let authority = credentials::new_authority(identity.cluster).map_err(failed)?;
        let generated = credentials::found(&authority, identity.node).map_err(failed)?;
        vault
            .persist_credentials(&generated)
            .map_err(|err| Fatal::new("cannot persist this node's certificate", err))?;
        Ok((generated, Some(authority)))
    }

    /// Starts the peer connection thread.
    fn start_rpc(
        &self,
        identity: &Identity,
        credentials: Credentials,
        managers: Vec<ManagerAddress>,
        shared: &Arc<Shared>,
        vault: &Vault,
    ) -> Result<Rpc, Fatal> {
        let failed = |err| Fatal::new("cannot use this node's certificate", err);
        let trust = Trust::new(credentials.roots().to_vec()).map_err(failed)?;
        let endpoint = Endpoint::new(&credentials, trust, Clocks::default()).map_err(failed)?;
        let description = self.info.description.clone();
        wire::encode_description(&description, FEATURE_LEVEL)
            .map_err(|err| Fatal::new("cannot encode this node's description", err))?;
        let listen = identity.listen.parse().map_err(|err| {
            Fatal::new(format!("cannot listen at {}", identity.listen), std::io::Error::other(err))
        })?;
        Rpc::start(RpcConfig {
            endpoint,
            credentials,
            listen,
            events: shared.event_loop.clone(),
            clock: self.clock,
            vault: vault.clone(),
            description,
            advertise: identity.advertise.clone(),
            managers,
            runtime: Arc::clone(&self.runtime),
            stale_images: shared.stale_images(),
        })
        .map_err(|err| Fatal::new(format!("cannot listen at {listen} for other nodes"), err))
    }

    /// Recovers a manager from its Raft log.
    fn open_manager(
        &self,
        identity: &Identity,
        shared: &Arc<Shared>,
        vault: &Vault,
    ) -> Result<ManagerState, Fatal> {
        let (wal, recovered) = self.open_log(vault)?;
        let manager = Manager::new(
            manager::io::Config {
                node: identity.node,
                cluster: identity.cluster,
                seed: seed()?,
                report_batch: REPORT_BATCH,
                snapshot_after_bytes: SNAPSHOT_AFTER_BYTES,
                advertise: reached(&identity.advertise, (Ipv4Addr::LOCALHOST, 0).into()),
                feature_level: FEATURE_LEVEL,
                timing: Timing::default(),
            },
            recovered,
            self.clock.now(),
        )
        .map_err(|err| Fatal::new("cannot decode the Raft log", err))?;
        let log = LogThread::start(wal, self.data.raft(), shared.event_loop.clone())
            .map_err(|err| spawn_error("log", err))?;
        Ok(ManagerState { manager, log })
    }

    /// Creates a manager with an empty log. The leader replicates the full state to it.
    pub(in crate::daemon) fn new_manager(
        &self,
        identity: &Identity,
        shared: &Arc<Shared>,
        vault: &Vault,
    ) -> Result<ManagerState, Fatal> {
        self.clear_raft_log()?;
        self.open_manager(identity, shared, vault)
    }

    /// Deletes this node's Raft log.
    pub(in crate::daemon) fn clear_raft_log(&self) -> Result<(), Fatal> {
        empty_dir(&self.data.raft())
    }

    fn open_log(&self, vault: &Vault) -> Result<(Wal, Recovered), Fatal> {
        let raft = self.data.raft();
        let key =
            vault.log_key().map_err(|err| Fatal::new("cannot load the Raft log's key", err))?;
        let (wal, found) =
            Wal::open(&raft, &key).map_err(|err| Fatal::new("cannot open the log", err))?;
        if let Some(truncation) = &found.torn_tail {
            log::warn!("{truncation}");
        }
        for damaged in &found.damaged_snapshots {
            log::warn!("{damaged}");
        }
        let unreadable = |err| Fatal::new("cannot decode the Raft log", err);
        let snapshot = found.snapshot.map(|found| {
            let (members, data) = codec::from_snapshot(&found.data)?;
            Ok(Snapshot { index: found.index, term: found.term, members, data })
        });
        let entries = found.entries.into_iter().map(codec::from_record);
        let recovered = Recovered {
            hard_state: found.hard_state,
            snapshot: snapshot.transpose().map_err(unreadable)?,
            entries: entries.collect::<Result<_, _>>().map_err(unreadable)?,
            truncated_after: found.truncated_after,
        };
        Ok((wal, recovered))
    }
}

fn seed() -> Result<[u8; 32], Fatal> {
    entropy::bytes32().map_err(|err| Fatal::new("cannot read the system's entropy", err))
}

fn spawn_error(what: &str, err: std::io::Error) -> Fatal {
    Fatal::new(format!("cannot start the {what} thread"), err)
}
