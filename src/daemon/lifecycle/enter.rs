//! Waits for an `init` or `join` request and performs the setup needed before the node starts.

use std::sync::Arc;
use std::sync::mpsc::SyncSender;

use async_channel::Receiver;
use smol::future::or;

use crate::base::chain;
use crate::base::id::NodeId;
use crate::base::time::Span;
use crate::daemon::event_loop::reply;
use crate::daemon::event_loop::wait;
use crate::daemon::handle::{Event, Failure, InitRequest};
use crate::daemon::lifecycle::node::Host;
use crate::daemon::node_info;
use crate::daemon::security::autolock::new_key;
use crate::daemon::storage::identity::Identity;
use crate::host::vault::{Found, Vault, VaultError};
use crate::logic::allocator::subnets;
use crate::model::cluster::BootstrapOptions;
use crate::model::network::Subnet;
use crate::model::node::Role;
use crate::model::unlock_key::UnlockKey;

/// A version lower than any in the store.
const FIRST: u64 = 1;

/// How the node entered the swarm, with the pending response.
pub(in crate::daemon) enum Entry {
    /// The node created the swarm. The response is sent once that is persisted.
    Made {
        founding: BootstrapOptions,
        certificate_life: Option<Span>,
        /// With autolock: the vault, whose keys are already encrypted, and its unlock key.
        unlock: Option<(Vault, UnlockKey)>,
        answer: SyncSender<Result<NodeId, Failure>>,
    },
    /// The node joined with this role. The response is sent once it is running.
    Joined { role: Role, answer: SyncSender<Result<Role, Failure>> },
}

impl Entry {
    /// Fails the request because the node cannot start.
    pub(in crate::daemon) fn refuse(self, failure: Failure) {
        match self {
            Self::Made { answer, .. } => reply(&answer, Err(failure)),
            Self::Joined { answer, .. } => reply(&answer, Err(failure)),
        }
    }
}

/// Rejects address pools that cannot fit the initial networks without overlapping the host's
/// routes.
fn check_pools(founding: &BootstrapOptions, routes: &[Subnet]) -> Result<(), Failure> {
    let prefix = founding.subnet_prefix.unwrap_or(subnets::PREFIX);
    if founding.pools.is_empty() || subnets::first(&founding.pools, prefix, routes).is_some() {
        return Ok(());
    }
    let text =
        |blocks: &[Subnet]| blocks.iter().map(Subnet::to_string).collect::<Vec<_>>().join(", ");
    Err(Failure::Invalid(format!(
        "the default address pool {} has no free /{prefix} subnets outside this \
         host's routes ({}); choose another with --default-addr-pool",
        text(&founding.pools),
        text(routes)
    )))
}

/// Waits until this host has become a node. Returns `None` if the daemon is stopping.
pub(in crate::daemon) async fn enter(
    host: &Arc<Host>,
    events: &Receiver<Event>,
) -> Option<(Identity, Entry)> {
    let mut attempt = None;
    loop {
        match wait::idle(events).await? {
            Event::Init { request, answer } => match make(host, &request) {
                Ok((made, unlock)) => {
                    let InitRequest { founding, certificate_life, .. } = request;
                    let entry = Entry::Made { founding, certificate_life, unlock, answer };
                    return Some((made, entry));
                }
                Err(failure) => reply(&answer, Err(failure)),
            },
            Event::Join { request, answer } => {
                let stopped = async {
                    wait::joining(events).await;
                    None
                };
                match or(async { Some(host.join(&request, &mut attempt).await) }, stopped).await {
                    Some(Ok((made, role))) => return Some((made, Entry::Joined { role, answer })),
                    Some(Err(failure)) => reply(&answer, Err(failure)),
                    // Safe to cancel: nothing is written before a manager responds.
                    None => {
                        reply(&answer, Err(Failure::Stopping));
                        return None;
                    }
                }
            }
            // `wait::idle` returns only the two events above.
            _other => {}
        }
    }
}

/// Creates the identity of a new swarm's first node and, with autolock, its unlock key. With
/// autolock no key is ever on disk in plaintext. The unlock key is not revealed until the store has
/// it, so an `init` interrupted before then must be cleaned up with `leave --force`.
fn make(
    host: &Host,
    request: &InitRequest,
) -> Result<(Identity, Option<(Vault, UnlockKey)>), Failure> {
    check_pools(
        &request.founding,
        &node_info::as_of_now(&host.facts.description, &host.runtime).routes,
    )?;
    let key = request.autolock.then(new_key).transpose()?;
    let made = host.make_identity(request)?;
    let locked = key.map(|key| {
        let vault = match Vault::find(&host.data)? {
            Found::Open(vault) => vault,
            // Not expected: the vault was just removed.
            Found::Locked(_) => return Ok(None),
        };
        vault.turn(FIRST, Some(&key))?;
        Ok::<_, VaultError>(Some((vault, key)))
    });
    match locked.transpose() {
        Ok(unlock) => Ok((made, unlock.flatten())),
        Err(err) => {
            if let Err(err) = host.remove_swarm() {
                log::error!("{} (the next start tries again)", chain::text(&err));
            }
            Err(Failure::Host(chain::text(&err)))
        }
    }
}
