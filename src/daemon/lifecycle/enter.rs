//! Waits for an `init`, `join` or `restore` request and prepares the node's start.

use std::sync::Arc;

use async_channel::Receiver;
use skep_base::error_chain;
use skep_base::id::NodeId;
use skep_base::time::Span;
use skep_host::secrets::vault::{Vault, VaultError, VaultStatus};
use skep_logic::allocator::subnets;
use skep_model::cluster::BootstrapOptions;
use skep_model::network::Subnet;
use skep_model::node::Role;
use skep_model::security::unlock_key::UnlockKey;
use smol::future::or;

use crate::error::{RequestError, Responder, reply};
use crate::event::Event;
use crate::host::Host;
use crate::node_info;
use crate::requests::{InitRequest, Request};
use crate::security::autolock::new_key;
use crate::storage::identity::Identity;

/// A version lower than any in the store.
pub(super) const INITIAL_VERSION: u64 = 1;

/// How the node entered the swarm, with the pending response.
pub(super) enum SwarmEntry {
    /// The node created the swarm. The response is sent once that is persisted.
    Created {
        bootstrap: BootstrapOptions,
        certificate_validity: Option<Span>,
        /// With autolock: the vault, whose keys are already encrypted, and its unlock key.
        unlock: Option<(Vault, UnlockKey)>,
        reply_tx: Responder<NodeId>,
    },
    /// The node restored the swarm from a backup.
    Restored { vault: Vault, reply_tx: Responder<NodeId> },
    /// The node joined with this role. The response is sent once it is running.
    Joined { role: Role, reply_tx: Responder<Role> },
}

impl SwarmEntry {
    /// Fails the request because the node cannot start.
    pub(super) fn fail(self, failure: RequestError) {
        match self {
            Self::Created { reply_tx, .. } | Self::Restored { reply_tx, .. } => {
                reply(&reply_tx, Err(failure))
            }
            Self::Joined { reply_tx, .. } => reply(&reply_tx, Err(failure)),
        }
    }
}

/// Rejects address pools that cannot fit the initial networks without overlapping the host's
/// routes.
fn check_pools(bootstrap: &BootstrapOptions, routes: &[Subnet]) -> Result<(), RequestError> {
    let prefix = bootstrap.subnet_prefix.unwrap_or(subnets::PREFIX);
    if bootstrap.pools.is_empty()
        || subnets::initial_subnets(&bootstrap.pools, prefix, routes).is_some()
    {
        return Ok(());
    }
    let text =
        |blocks: &[Subnet]| blocks.iter().map(Subnet::to_string).collect::<Vec<_>>().join(", ");
    Err(RequestError::Invalid(
        format!(
            "the default address pool {} has no free /{prefix} subnets outside this \
         host's routes ({}); choose another with --default-addr-pool",
            text(&bootstrap.pools),
            text(routes)
        )
        .into(),
    ))
}

/// Waits until this host has become a node. Returns `None` if the daemon is stopping.
pub(super) async fn wait_for_swarm(
    host: &Arc<Host>,
    events: &Receiver<Event>,
) -> Option<(Identity, SwarmEntry)> {
    let mut attempt = None;
    loop {
        match next_init_or_join(events).await? {
            Request::Init { request, reply_tx } => match create_identity(host, &request) {
                Ok((identity, unlock)) => {
                    let InitRequest { bootstrap, certificate_validity, .. } = request;
                    let entry =
                        SwarmEntry::Created { bootstrap, certificate_validity, unlock, reply_tx };
                    return Some((identity, entry));
                }
                Err(failure) => reply(&reply_tx, Err(failure)),
            },
            Request::Restore { request, reply_tx } => {
                match super::restore::restore(host, *request) {
                    Ok((identity, vault)) => {
                        return Some((identity, SwarmEntry::Restored { vault, reply_tx }));
                    }
                    Err(failure) => reply(&reply_tx, Err(failure)),
                }
            }
            Request::Join { request, reply_tx } => {
                let stopped = async {
                    while let Some(request) = next_init_or_join(events).await {
                        request.fail(RequestError::Joining);
                    }
                    None
                };
                match or(async { Some(host.join(&request, &mut attempt).await) }, stopped).await {
                    Some(Ok((identity, role))) => {
                        return Some((identity, SwarmEntry::Joined { role, reply_tx }));
                    }
                    Some(Err(failure)) => reply(&reply_tx, Err(failure)),
                    // Safe to cancel: nothing is written before a manager responds.
                    None => {
                        reply(&reply_tx, Err(RequestError::Stopping));
                        return None;
                    }
                }
            }
            other => other.fail_without_swarm(),
        }
    }
}

/// Answers other requests until one to enter a swarm arrives. Returns `None` at a stop signal.
async fn next_init_or_join(events: &Receiver<Event>) -> Option<Request> {
    loop {
        match events.recv().await.ok()? {
            Event::Request(request) => match *request {
                Request::Init { .. } | Request::Join { .. } | Request::Restore { .. } => {
                    return Some(*request);
                }
                // No tasks run here.
                Request::HostShutdown { reply_tx } => reply(&reply_tx, Ok(())),
                other => other.fail_without_swarm(),
            },
            Event::Stop => return None,
            // Late events from a previous swarm.
            Event::Executor(_)
            | Event::Log(_)
            | Event::Rpc(_)
            | Event::Move(_)
            | Event::Gossip
            | Event::LastRoundsEnded
            | Event::Load(_) => {}
        }
    }
}

/// Creates the identity of a new swarm's first node and, with autolock, its unlock key. With
/// autolock no key is ever on disk in plaintext. The unlock key is not revealed until the store has
/// it, so an `init` interrupted before then must be cleaned up with `leave --force`.
fn create_identity(
    host: &Host,
    request: &InitRequest,
) -> Result<(Identity, Option<(Vault, UnlockKey)>), RequestError> {
    check_pools(
        &request.bootstrap,
        &node_info::current_description(&host.info.description, &host.data_store).routes,
    )?;
    let key = request.autolock.then(new_key).transpose()?;
    let identity = host.create_identity(request)?;
    let locked = key.map(|key| {
        let vault = match Vault::load(&host.data)? {
            VaultStatus::Open(vault) => vault,
            // Not expected: the vault was just removed.
            VaultStatus::Locked(_) => return Ok(None),
        };
        vault.set_autolock(INITIAL_VERSION, Some(&key))?;
        Ok::<_, VaultError>(Some((vault, key)))
    });
    match locked.transpose() {
        Ok(unlock) => Ok((identity, unlock.flatten())),
        Err(err) => {
            if let Err(err) = host.remove_swarm() {
                log::error!("{} (the next start tries again)", error_chain::format(&err));
            }
            Err(RequestError::host(err))
        }
    }
}
