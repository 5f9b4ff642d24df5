//! Node startup: opens the credentials and the Raft log, recovers running tasks and starts the
//! threads.

use std::sync::Arc;

use crate::base::error_chain;
use crate::base::rng::Rng;
use crate::daemon::error::Fatal;
use crate::daemon::event_loop::{EventLoop, Node, NodeConfig};
use crate::daemon::executor::local_worker::LocalWorker;
use crate::daemon::handle::Shared;
use crate::daemon::host::{Host, random_seed};
use crate::daemon::manager::LocalManager;
use crate::daemon::options::PEER_SOCKET;
use crate::daemon::rpc::{Rpc, RpcConfig};
use crate::daemon::security::certificates;
use crate::daemon::sink::Sink;
use crate::daemon::storage::identity::Identity;
use crate::host::peers::{Clocks, Endpoint};
use crate::host::pki::{Authority, Credentials, Trust};
use crate::host::secrets::vault::Vault;
use crate::logic::manager::wire;
use crate::model::cluster::FEATURE_LEVEL;
use crate::model::node::Role;

/// The state that a node can read only while it is unlocked.
pub(super) struct UnlockedState {
    config: NodeConfig,
    credentials: Credentials,
    /// `None` on a worker.
    manager: Option<LocalManager>,
}

/// Recovers the node from its credentials, Raft log and task directories.
pub(super) fn start_node(
    host: &Arc<Host>,
    shared: &Arc<Shared>,
    identity: &Identity,
    vault: Vault,
) -> Result<EventLoop, Fatal> {
    let state = UnlockedState::open(host, shared, identity, vault)?;
    let worker = LocalWorker::start(host, identity.node, Sink::new(&shared.events), |id| {
        state.manager.as_ref()?.state().store().task(id).map(|task| (**task).clone())
    })?;
    state.into_event_loop(host, shared, worker).map_err(|failed| failed.0)
}

impl UnlockedState {
    pub(super) fn open(
        host: &Host,
        shared: &Shared,
        identity: &Identity,
        vault: Vault,
    ) -> Result<Self, Fatal> {
        if let Err(err) = vault.finish_transition() {
            log::error!("{} (will retry)", error_chain::format(&err));
        }
        let (credentials, bootstrap_ca) = load_credentials(identity, &vault)?;
        let (managers, request_ids) = (host.read_managers()?, Rng::from_entropy(random_seed()?));
        let manager = match credentials.verified().identity.role {
            Role::Manager => {
                Some(LocalManager::open(host, identity, &vault, Sink::new(&shared.events))?)
            }
            Role::Worker => {
                host.clear_raft_log()?;
                None
            }
        };
        let config =
            NodeConfig { identity: identity.clone(), request_ids, managers, bootstrap_ca, vault };
        Ok(Self { config, credentials, manager })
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
        let Self { config, credentials, manager } = self;
        match start_rpc(host, shared, &config, credentials) {
            Ok(rpc) => {
                let node = Node { worker, manager, rpc };
                Ok(EventLoop::new(Arc::clone(host), Arc::clone(shared), node, config))
            }
            Err(fatal) => {
                manager.into_iter().for_each(LocalManager::stop);
                Err(Box::new((fatal, worker)))
            }
        }
    }
}

/// Loads the node's credentials. A node that created its cluster and has none yet (including
/// one upgraded from a release without certificates) generates them, along with a root CA for
/// the store.
fn load_credentials(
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
    let authority = certificates::new_authority(identity.cluster).map_err(failed)?;
    let generated =
        certificates::bootstrap_credentials(&authority, identity.node).map_err(failed)?;
    vault
        .persist_credentials(&generated)
        .map_err(|err| Fatal::new("cannot persist this node's certificate", err))?;
    Ok((generated, Some(authority)))
}

fn start_rpc(
    host: &Host,
    shared: &Shared,
    config: &NodeConfig,
    credentials: Credentials,
) -> Result<Rpc, Fatal> {
    let failed = |err| Fatal::new("cannot use this node's certificate", err);
    let trust = Trust::new(credentials.roots().to_vec()).map_err(failed)?;
    let endpoint = Endpoint::new(&credentials, trust, Clocks::default()).map_err(failed)?;
    let (identity, description) = (&config.identity, host.info.description.clone());
    wire::encode_description(&description, FEATURE_LEVEL)
        .map_err(|err| Fatal::new("cannot encode this node's description", err))?;
    let listen = identity.listen.parse().map_err(|err| {
        Fatal::new(format!("cannot listen at {}", identity.listen), std::io::Error::other(err))
    })?;
    Rpc::start(RpcConfig {
        endpoint,
        credentials,
        listen,
        events: Sink::new(&shared.events),
        clock: host.clock,
        vault: config.vault.clone(),
        description,
        advertise: identity.advertise.clone(),
        managers: config.managers.clone(),
        runtime: Arc::clone(&host.runtime),
        stale_images: host.stale_images(),
        fetcher: Arc::clone(&host.fetcher),
        api_socket: host.proxy_config.exec_root.join(PEER_SOCKET),
    })
    .map_err(|err| Fatal::new(format!("cannot listen at {listen} for other nodes"), err))
}
