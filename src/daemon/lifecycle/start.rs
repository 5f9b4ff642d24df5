//! Node startup: opens the credentials and the Raft log, recovers running tasks and starts the
//! threads.

use std::sync::Arc;

use skep_base::encoding::FEATURE_LEVEL;
use skep_base::error_chain;
use skep_host::peers::{Clocks, Endpoint};
use skep_host::pki::{Authority, Credentials, CredentialsError, Trust};
use skep_host::secrets::vault::Vault;
use skep_logic::manager::{Manager, wire};
use skep_logic::store::Store;
use skep_model::node::Role;

use crate::error::{Fatal, OrFatal};
use crate::event_loop::{EventLoop, NodeConfig, Threads};
use crate::executor::local_worker::LocalWorker;
use crate::handle::Shared;
use crate::host::{Host, random_seed};
use crate::manager::ManagerStorage;
use crate::options::PEER_SOCKET;
use crate::rpc::{Rpc, RpcConfig};
use crate::security::certificates;
use crate::sink::Sink;
use crate::storage::damage::{ReadError as _, Remedy};
use crate::storage::identity::Identity;
use crate::storage::node_files;
use crate::upgrade_guard;

/// The state that a node can read only while it is unlocked.
pub(super) struct UnlockedState {
    config: NodeConfig,
    credentials: Credentials,
    storage: ManagerStorage,
}

/// Recovers the node from its credentials, Raft log and task directories.
pub(super) fn start_node(
    host: &Arc<Host>,
    shared: &Arc<Shared>,
    identity: &Identity,
    vault: Vault,
) -> Result<EventLoop, Fatal> {
    let state = UnlockedState::open(host, shared, identity, vault)?;
    let worker = LocalWorker::start(host, identity, Sink::new(&shared.events), |id| {
        state.config.manager.as_ref()?.store().task(id).map(|task| (**task).clone())
    })?;
    state.into_event_loop(host, shared, worker).map_err(|failed| failed.0)
}

impl UnlockedState {
    pub(super) fn open(
        host: &Arc<Host>,
        shared: &Shared,
        identity: &Identity,
        vault: Vault,
    ) -> Result<Self, Fatal> {
        if let Err(err) = vault.finish_transition() {
            log::error!("{} (will retry)", error_chain::format(&err));
        }
        let (managers, seeds) = (host.read_managers()?, [random_seed()?, random_seed()?]);
        let events = Sink::new(&shared.events);
        let mut storage = ManagerStorage::new(Arc::clone(host), vault.clone(), events);
        let mut open_manager = || open_manager(host, identity, &mut storage);
        let (credentials, bootstrap_ca, manager) = match load_credentials(host, identity, &vault)? {
            Ok(credentials) if credentials.verified().identity.role == Role::Worker => {
                host.clear_raft_log()?;
                (credentials, None, None)
            }
            Ok(credentials) if node_files::is_log_retired(&host.data) => (credentials, None, None),
            Ok(credentials) => (credentials, None, Some(open_manager()?)),
            // Only a manager can issue a certificate.
            Err(problem)
                if node_files::has_seen_cluster(&host.data)
                    && (!host.has_raft_log() || node_files::is_log_retired(&host.data)) =>
            {
                return Err(Remedy::ResetNode.refuse(&host.data, problem));
            }
            Err(problem) => {
                let manager = open_manager()?;
                let (credentials, bootstrap_ca) =
                    issue_credentials(host, identity, manager.store(), &problem)?;
                vault
                    .persist_credentials(&credentials)
                    .or_fatal("cannot persist this node's certificate")?;
                (credentials, bootstrap_ca, Some(manager))
            }
        };
        if let Err(refusal) = upgrade_guard::check_nodes(&host.data, manager.as_ref()) {
            storage.stop();
            return Err(refusal);
        }
        let config =
            NodeConfig { identity: identity.clone(), seeds, manager, managers, bootstrap_ca };
        Ok(Self { config, credentials, storage })
    }

    /// Starts the RPC thread and assembles the event loop.
    ///
    /// # Errors
    /// Returns the worker with the error, so that a locked node can keep running its tasks.
    pub(super) fn into_event_loop(
        self,
        host: &Arc<Host>,
        shared: &Arc<Shared>,
        worker: LocalWorker,
    ) -> Result<EventLoop, Box<(Fatal, LocalWorker)>> {
        let Self { config, credentials, storage } = self;
        match start_rpc(host, shared, &config, storage.vault(), credentials) {
            Ok(rpc) => {
                let threads = Threads { worker, storage, rpc };
                Ok(EventLoop::new(Arc::clone(host), Arc::clone(shared), threads, config))
            }
            Err(fatal) => {
                storage.stop();
                Err(Box::new((fatal, worker)))
            }
        }
    }
}

/// Opens the manager, unless it has lost its cluster's state and no other manager can send it. It
/// would then lead an empty cluster in place of its own.
fn open_manager(
    host: &Host,
    identity: &Identity,
    storage: &mut ManagerStorage,
) -> Result<Manager, Fatal> {
    let manager = storage.open(identity)?;
    let (raft, remedy) = (manager.raft(), Remedy::for_log(&host.data, identity.node));
    let is_alone = raft.is_sole_voter() || raft.members().is_empty() && remedy == Remedy::ResetNode;
    if is_alone && !manager.is_bootstrapped() && node_files::has_seen_cluster(&host.data) {
        let log = host.data.raft().join("wal-*.seg");
        let problem = format!("the Raft log {} is missing, empty or zeroed", log.display());
        return Err(remedy.refuse(&host.data, problem));
    }
    Ok(manager)
}

/// Loads the node's credentials. The inner error says why the node needs new ones.
fn load_credentials(
    host: &Host,
    identity: &Identity,
    vault: &Vault,
) -> Result<Result<Credentials, String>, Fatal> {
    let path = Credentials::path(host.data.path());
    Ok(match vault.credentials() {
        Ok(Some(found)) if found.verified().identity.node == identity.node => Ok(found),
        Ok(Some(_)) => Err(format!("{} belongs to another node", path.display())),
        Ok(None) => Err(format!("{} is missing", path.display())),
        // Without the vault, the log with the cluster's CA is unreadable too.
        Err(err) if err.is_damage() && !matches!(err, CredentialsError::Sealed { .. }) => {
            Err(error_chain::format(&err))
        }
        Err(err) => {
            let operation = "cannot read this node's certificate";
            return Err(Remedy::ResetNode.wrap(&host.data, operation, err));
        }
    })
}

/// Issues credentials to a manager that has none, with the CA in its store. A node that creates its
/// cluster, or comes from a release without certificates, also generates the root CA for the store.
fn issue_credentials(
    host: &Host,
    identity: &Identity,
    store: &Store,
    problem: &str,
) -> Result<(Credentials, Option<Authority>), Fatal> {
    if let Ok(credentials) = certificates::restored_credentials(store, identity.node) {
        log::warn!("{problem}: issuing a new certificate");
        return Ok((credentials, None));
    }
    if node_files::has_seen_cluster(&host.data) {
        return Err(Remedy::ResetNode.refuse(&host.data, problem));
    }
    let failed = |err| Fatal::new("cannot create this node's certificate", err);
    let authority = certificates::new_authority(identity.cluster).map_err(failed)?;
    let generated =
        certificates::bootstrap_credentials(&authority, identity.node).map_err(failed)?;
    Ok((generated, Some(authority)))
}

fn start_rpc(
    host: &Host,
    shared: &Shared,
    config: &NodeConfig,
    vault: &Vault,
    credentials: Credentials,
) -> Result<Rpc, Fatal> {
    let failed = |err| Fatal::new("cannot use this node's certificate", err);
    let trust = Trust::new(credentials.roots().to_vec()).map_err(failed)?;
    let endpoint = Endpoint::new(&credentials, trust, Clocks::default()).map_err(failed)?;
    let (identity, description) = (&config.identity, host.info.description.clone());
    wire::encode_description(&description, FEATURE_LEVEL)
        .or_fatal("cannot encode this node's description")?;
    let listen = identity.listen.parse().map_err(|err| {
        Fatal::new(format!("cannot listen at {}", identity.listen), std::io::Error::other(err))
    })?;
    Rpc::start(RpcConfig {
        endpoint,
        credentials,
        listen,
        events: Sink::new(&shared.events),
        clock: host.clock,
        vault: vault.clone(),
        description,
        provisional: Arc::clone(&host.provisional),
        advertise: identity.advertise.clone(),
        managers: config.managers.clone(),
        join_names: node_files::read_join(&host.data).map(|it| it.names).unwrap_or_default(),
        outage: Arc::clone(&host.outage),
        runtime: Arc::clone(&host.runtime),
        data_store: Arc::clone(&host.data_store),
        stale_images: host.stale_images(),
        fetcher: Arc::clone(&host.fetcher),
        api_socket: host.proxy_config.exec_root.join(PEER_SOCKET),
    })
    .map_err(|err| Fatal::new(format!("cannot listen at {listen} for other nodes"), err))
}
