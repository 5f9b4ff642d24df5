//! Makes a host that is in no swarm the only manager of a cluster from a backup.
//!
//! Everything is checked before the first write. The identity is written first and marked as
//! leaving, then the credentials and the Raft snapshot, and then the mark is cleared. After a crash
//! in between, the next start removes the partial state as it does after an interrupted `leave`.

use std::task::Poll;
use std::time::Duration;

use smol::future::poll_fn;

use crate::base::error_chain;
use crate::base::id::NodeId;
use crate::daemon::error::{Fatal, RequestError};
use crate::daemon::host::Host;
use crate::daemon::node_info;
use crate::daemon::requests::{InitRequest, RestoreRequest};
use crate::daemon::security::{autolock, certificates};
use crate::daemon::storage::identity::{self, Identity};
use crate::daemon::storage::{log_thread, node_files};
use crate::host::os::{clock, entropy};
use crate::host::peers::{Clocks, DialError, Endpoint, ExpectedPeer, resolve, with_timeout};
use crate::host::pki::{Credentials, Trust};
use crate::host::secrets::vault::{Vault, VaultStatus};
use crate::logic::raft::codec;
use crate::logic::raft::io::Members;
use crate::logic::restore;
use crate::logic::store::Store;
use crate::model::address::{host_of, stored_address};
use crate::model::cluster::{Cluster, FEATURE_LEVEL};
use crate::model::encoding::schema;
use crate::model::node::{Node, NodeSpec, Role};
use crate::model::object::Meta;
use crate::model::protocol::peer::Call;

/// How long the nodes of the backup have to respond to the check for a surviving manager.
const MANAGER_TIMEOUT: Duration = Duration::from_secs(2);

/// The term of the restored snapshot. Fences compare the epoch first, so it can start again.
const TERM: u64 = 1;

/// Writes the state of the restored cluster. Returns the node's identity and its open vault.
pub(super) async fn restore(
    host: &Host,
    request: RestoreRequest,
) -> Result<(Identity, Vault), RequestError> {
    let RestoreRequest { mut store, advertise, listen, force } = request;
    let cluster = store.cluster().cloned().ok_or_else(|| unusable("it holds no cluster"))?;
    if cluster.feature_level > FEATURE_LEVEL {
        return Err(unusable("a newer release of skep wrote it; upgrade skep on this host"));
    }
    let addresses = identity::addresses(&InitRequest { advertise, listen, ..Default::default() });
    let (advertise, listen) = addresses.map_err(RequestError::Address)?;
    let id = entropy::u128().map_err(|err| failed(&Fatal::new("cannot generate an id", err)))?;
    let identity = Identity::new(NodeId::new(id), cluster.id, advertise, listen);
    let credentials = certificates::restored_credentials(&store, identity.node)
        .map_err(|err| unusable(&error_chain::format(&err)))?;
    if !force {
        check_managers_are_gone(&store, &credentials).await?;
    }
    // The clock of a host without a network may be far behind.
    let newest = store.nodes().map(|node| node.meta.updated).max().unwrap_or_default();
    let now = clock::wall().max(clock::build_time()).max(newest);
    restore::rebuild(&mut store, &cluster, local_node(host, &identity, &cluster), now)
        .map_err(|err| unusable(&err.to_string()))?;
    host.remove_previous_swarm()?;
    host.persist_identity(&Identity { leaving: true, ..identity.clone() })?;
    let written = write_state(host, &store, identity.node, &credentials);
    let written = written.and_then(|vault| host.persist_identity(&identity).map(|()| vault));
    if written.is_err()
        && let Err(err) = host.remove_swarm()
    {
        log::error!("{} (the next start tries again)", error_chain::format(&err));
    }
    let vault = written?;
    log::warn!("restored swarm {} from a backup; this node is its only manager", cluster.id);
    Ok((identity, vault))
}

fn unusable(reason: &str) -> RequestError {
    RequestError::Invalid(format!("cannot restore this backup: {reason}"))
}

fn failed(err: &Fatal) -> RequestError {
    RequestError::Host(error_chain::format(err))
}

fn local_node(host: &Host, identity: &Identity, cluster: &Cluster) -> Node {
    let description = node_info::current_description(&host.info.description, &host.runtime);
    Node {
        id: identity.node,
        meta: Meta::default(),
        spec: NodeSpec { role: Role::Manager, ..NodeSpec::default() },
        description: schema::downgraded(&description, cluster.feature_level).unwrap_or(description),
        address: host_of(&identity.advertise).to_owned(),
        manager: Some(identity.advertise.clone()),
    }
}

/// Fails if a node of the backup responds as a manager, whatever role it had then. Its state is
/// newer, and a restore would discard it.
async fn check_managers_are_gone(
    store: &Store,
    credentials: &Credentials,
) -> Result<(), RequestError> {
    let endpoint = Trust::new(credentials.roots().to_vec())
        .and_then(|trust| Endpoint::new(credentials, trust, Clocks::default()))
        .map_err(|err| unusable(&error_chain::format(&err)))?;
    let probe = |node| (node, Box::pin(responds_as_manager(&endpoint, node)));
    let mut probes: Vec<_> = store.nodes().map(|node| probe(node.as_ref())).collect();
    let first_manager = poll_fn(|cx| {
        let mut manager = None;
        probes.retain_mut(|(node, probe)| {
            let result = probe.as_mut().poll(cx);
            if result == Poll::Ready(true) {
                manager = Some(*node);
            }
            result.is_pending()
        });
        if manager.is_some() || probes.is_empty() { Poll::Ready(manager) } else { Poll::Pending }
    });
    let Some(node) = with_timeout(MANAGER_TIMEOUT, first_manager).await.flatten() else {
        return Ok(());
    };
    Err(RequestError::Invalid(format!(
        "manager {} of this swarm still runs at {}, and a restore would discard its newer state. \
         If it has no quorum, run 'skep init --force-new-cluster' on it. To restore anyway, add \
         --force",
        node.display_name(),
        stored_address(node)
    )))
}

/// [`ExpectedPeer::Node`] fails the dial unless the peer's certificate has the manager role.
async fn responds_as_manager(endpoint: &Endpoint, node: &Node) -> bool {
    let resolved = resolve(&stored_address(node)).await.unwrap_or_default();
    let Some(address) = resolved.first() else { return false };
    let dial = endpoint.dial(*address, ExpectedPeer::Node(node.id), Call::LocalState);
    matches!(Box::pin(dial).await, Ok(_) | Err(DialError::Refused { .. }))
}

/// With autolock, the keys are never on disk in plaintext.
fn write_state(
    host: &Host,
    store: &Store,
    node: NodeId,
    credentials: &Credentials,
) -> Result<Vault, RequestError> {
    let unlock_key = autolock::unlock_key(store)?;
    let write = || -> Result<Vault, Fatal> {
        // An interrupted join may have left credentials of another cluster.
        node_files::remove(&host.data).map_err(|err| Fatal::new("cannot remove old keys", err))?;
        let VaultStatus::Open(vault) = super::load_vault(host)? else {
            return Err(Fatal::message("found locked keys from another swarm"));
        };
        if let Some(key) = &unlock_key {
            let locked = vault.set_autolock(super::enter::INITIAL_VERSION, Some(key));
            locked.map_err(|err| Fatal::new("cannot lock this node's keys", err))?;
        }
        let persisted = vault.persist_credentials(credentials);
        persisted.map_err(|err| Fatal::new("cannot persist this node's certificate", err))?;
        let state = store.snapshot().map_err(|err| Fatal::new("cannot encode the state", err))?;
        let snapshot = codec::to_snapshot(&Members::sole(node), &state)
            .map_err(|err| Fatal::new("cannot encode the state", err))?;
        let mut wal = log_thread::open(&host.data, node, &vault)?.wal;
        if let Some(cluster) = store.cluster() {
            wal.set_feature_level(cluster.feature_level);
        }
        let saved = wal.save_snapshot(store.index(), TERM, &snapshot);
        saved.map_err(|err| Fatal::new("cannot persist the state", err))?;
        Ok(vault)
    };
    write().map_err(|err| failed(&err))
}
