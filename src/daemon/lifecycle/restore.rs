//! Makes a host the only manager of a cluster from a backup.
//!
//! Everything is checked before the first write. On a host that is in no swarm, the identity is
//! written first and marked as leaving, then the Raft snapshot and the credentials, and then the mark
//! is cleared. After a crash in between, the next start removes the partial state as it does after an
//! interrupted `leave`. A worker stays a worker, and discards the snapshot, until it has the credentials.

use skep_base::error_chain;
use skep_base::id::NodeId;
use skep_host::pki::Credentials;
use skep_host::secrets::vault::{Vault, VaultStatus};
use skep_logic::restore::{ReturningNode, takeover};
use skep_logic::store::Store;
use skep_os::clock;
use skep_raft::codec;
use skep_raft::io::Members;

use crate::error::{Fatal, OrFatal, RequestError};
use crate::host::Host;
use crate::requests::{InitRequest, RestoreRequest};
use crate::security::{autolock, certificates};
use crate::storage::identity::{self, Identity};
use crate::storage::{log_thread, node_files};

/// The term of the restored snapshot. Fences compare the epoch first, so it can start again.
const TERM: u64 = 1;

/// Writes the state of the restored cluster. Returns the node's identity and its open vault.
pub(super) fn restore(
    host: &Host,
    request: RestoreRequest,
) -> Result<(Identity, Vault), RequestError> {
    let RestoreRequest { mut store, advertise, listen, mut survivor } = request;
    let options = InitRequest { advertise, listen, ..Default::default() };
    let (advertise, listen) = identity::addresses(&options).map_err(RequestError::Address)?;
    survivor.address.clone_from(&advertise);
    let credentials = prepare(&mut store, &survivor)?;
    let cluster = credentials.verified().identity.cluster;
    let identity =
        Identity::new(survivor.id, cluster, advertise, listen).with_listen_option(&options.listen);

    host.remove_previous_swarm()?;
    host.persist_identity(&Identity { leaving: true, ..identity.clone() }, None)?;
    let written = write_state(host, &store, identity.node, &credentials);
    let written = written.and_then(|vault| host.persist_identity(&identity, None).map(|()| vault));
    if written.is_err()
        && let Err(err) = host.remove_swarm()
    {
        log::error!("{} (the next start tries again)", error_chain::format(&err));
    }
    Ok((identity, written?))
}

/// The same for a worker of that cluster. Like a promoted one, it turns on autolock once it runs.
pub(super) fn restore_in_place(
    host: &Host,
    request: RestoreRequest,
    vault: &Vault,
) -> Result<(), RequestError> {
    let RestoreRequest { mut store, survivor, .. } = request;
    let credentials = prepare(&mut store, &survivor)?;
    host.clear_raft_log()
        .and_then(|()| write_manager(host, &store, survivor.id, &credentials, vault))
        .map_err(RequestError::host)
}

/// Rebuilds the store, and issues the manager's certificate.
fn prepare(store: &mut Store, node: &ReturningNode) -> Result<Credentials, RequestError> {
    let now = clock::wall().max(clock::build_time());
    takeover::restore_on(store, node, now).map_err(RequestError::Backup)?;
    certificates::restored_credentials(store, node.id)
        .map_err(|err| RequestError::Backup(error_chain::format(&err).into()))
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
        node_files::remove(&host.data).or_fatal("cannot remove old keys")?;
        let VaultStatus::Open(vault) = super::load_vault(host)? else {
            return Err(Fatal::message("found locked keys from another swarm"));
        };
        if let Some(key) = &unlock_key {
            let locked = vault.set_autolock(super::enter::INITIAL_VERSION, Some(key));
            locked.or_fatal("cannot lock this node's keys")?;
        }
        write_manager(host, store, node, credentials, &vault)?;
        Ok(vault)
    };
    write().map_err(RequestError::host)
}

fn write_manager(
    host: &Host,
    store: &Store,
    node: NodeId,
    credentials: &Credentials,
    vault: &Vault,
) -> Result<(), Fatal> {
    let state = store.snapshot().or_fatal("cannot encode the state")?;
    let snapshot =
        codec::to_snapshot(&Members::sole(node), &state).or_fatal("cannot encode the state")?;
    let mut wal = log_thread::open(&host.data, node, vault)?.wal;
    if let Some(cluster) = store.cluster() {
        wal.set_feature_level(cluster.feature_level);
    }
    let saved = wal.save_snapshot(store.index(), TERM, &snapshot);
    saved.or_fatal("cannot persist the state")?;
    let persisted = vault.persist_credentials(credentials);
    persisted.or_fatal("cannot persist this node's certificate")?;
    log::warn!("restored the swarm from a backup; this node is its only manager");
    Ok(())
}
