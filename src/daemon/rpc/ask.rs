//! One-off outgoing requests: forwarded commands, certificate renewal and host probes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_io::Timer;
use smol::future::or;

use super::peer::{self, CallError};
use super::{RpcEvent, Shared};
use crate::base::error_chain;
use crate::base::id::{NodeId, RequestId};
use crate::base::time::Span;
use crate::host::os::clock;
use crate::host::peers::{self, DialError, is_host_up, resolve};
use crate::host::pki::{Credentials, CredentialsError, NodeKey, PkiError, Root};
use crate::model::protocol::peer::{ManagerAddress, Refusal};
use crate::model::protocol::tunnel;
use crate::model::security::validity::{CurrentCertificate, TimeSources, is_renewal_due};

/// Timeout for a forwarded command. The event loop retries it.
const FORWARD_MAX: Duration = Duration::from_secs(10);

/// Timeout for a host probe.
const PROBE_MAX: Duration = Duration::from_millis(400);

/// Interval for checking whether the certificate is due for renewal.
const RENEWAL_EVERY: Duration = Duration::from_secs(600);

/// Retry delay after a failed renewal, by which time there may be a leader.
const RENEWAL_AGAIN: Duration = Duration::from_secs(10);

/// Maximum number of leader redirects to follow.
const HOPS_MAX: usize = 4;

/// Forwards a command to the leader.
pub(super) async fn forward(
    shared: Arc<Shared>,
    request: RequestId,
    leader: NodeId,
    bytes: Vec<u8>,
) {
    let address = shared.directory().managers.get(&leader).cloned();
    let mut answer = None;
    if let Some(address) = address {
        let manager = ManagerAddress { node: leader, address };
        match peer::addresses(&shared, &manager).await {
            Ok(addresses) => {
                for address in addresses {
                    let call = shared.forwarder.call(leader, address, bytes.clone(), FORWARD_MAX);
                    match shared
                        .unless_obsolete(|book| book.has_other_leader(leader), Box::pin(call))
                        .await
                    {
                        Some(Ok(bytes)) => {
                            answer = Some(bytes);
                            break;
                        }
                        Some(Err(err)) => log::debug!("a command: {}", error_chain::format(&err)),
                        // The event loop sends the command again, to the new leader.
                        None => break,
                    }
                }
            }
            Err(err) => log::debug!("a command: {}", error_chain::format(&err)),
        }
    }
    shared.send_event(RpcEvent::ForwardResponse { request, response: answer }).await;
}

/// Checks whether a node's host responds. Tries both the control port and the mesh port, since a
/// firewall may drop packets to one of them.
pub(super) async fn probe(shared: Arc<Shared>, node: NodeId, address: String) {
    let Ok(addresses) = resolve(&address).await else { return };
    let Some(calls) = addresses.first() else { return };
    let mesh = SocketAddr::new(calls.ip(), tunnel::PORT);
    let answered = async |address| {
        if !is_host_up(address, PROBE_MAX).await {
            std::future::pending::<()>().await;
        }
        true
    };
    let late = async {
        Timer::after(PROBE_MAX).await;
        false
    };
    if or(or(answered(*calls), answered(mesh)), late).await {
        shared.send_event(RpcEvent::ProbeAnswered { node }).await;
    }
}

/// Connects to each address without sending anything. A node without a session treats the source as
/// a possible manager and connects back. Gossip cannot help a node that was offline during a gossip
/// key rotation.
pub(super) async fn knock(addresses: Vec<String>) {
    for address in addresses {
        let Ok(found) = resolve(&address).await else { continue };
        if let Some(address) = found.first()
            && is_host_up(*address, PROBE_MAX).await
        {
            log::trace!("knocked at {address}");
        }
    }
}

/// Resolves these hostnames, reports the addresses and calls `knock` on them.
pub(super) async fn find(shared: Arc<Shared>, names: Vec<String>) {
    let mut addresses = Vec::new();
    for name in names {
        match resolve(&name).await {
            Ok(found) => addresses.extend(found.iter().map(SocketAddr::ip)),
            Err(err) => log::debug!("{}", error_chain::format(&err)),
        }
    }
    let all = addresses.iter().map(ToString::to_string).collect();
    shared.send_event(RpcEvent::Resolved { addresses }).await;
    knock(all).await;
}

/// Renews the certificate whenever enough of its lifetime has passed. Runs until the thread exits.
pub(super) async fn renew_in_time(shared: Arc<Shared>) {
    let began = shared.clock.mono();
    let mut had = None;
    loop {
        let held = {
            let credentials = shared.credentials();
            let (validity, received) = (credentials.verified().validity, credentials.received());
            CurrentCertificate { validity, received, elapsed: Span::ZERO }
        };
        let now = shared.clock.mono();
        let since = match had {
            Some((last, since)) if last == held => since,
            Some(_) => now,
            None => began,
        };
        had = Some((held, since));
        let times = TimeSources {
            system: clock::wall(),
            build: clock::build_time(),
            ..TimeSources::default()
        };
        let seed = u64::try_from(shared.node.0.0 & u128::from(u64::MAX)).unwrap_or_default();
        if is_renewal_due(&CurrentCertificate { elapsed: now.since(since), ..held }, seed, &times) {
            let renewed = renew_now(&shared, Whom::Known).await;
            Timer::after(if renewed { RENEWAL_EVERY } else { RENEWAL_AGAIN }).await;
        } else {
            Timer::after(RENEWAL_EVERY).await;
        }
    }
}

/// Which managers may renew a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Whom {
    /// A manager that this node knows.
    Known,
    /// Any manager. Used only for an expired certificate, when all known managers may have been
    /// replaced, because a manager left behind by `--force-new-cluster` would issue credentials for
    /// its stale cluster.
    Any,
}

pub(super) async fn renew(shared: Arc<Shared>) {
    renew_now(&shared, Whom::Known).await;
}

/// Persists the current certificate and roots.
pub(super) async fn keep(shared: Arc<Shared>) {
    let _one_at_a_time = shared.writing.lock().await;
    let (vault, kept) = (shared.vault.clone(), shared.credentials().clone());
    if let Err(err) = smol::unblock(move || vault.persist_credentials(&kept)).await {
        log::error!("cannot persist the swarm's root certificates: {}", error_chain::format(&err));
    }
}

/// Renews the certificate and returns whether that succeeded. Failures are logged; retrying is up
/// to the caller.
pub(super) async fn renew_now(shared: &Shared, whom: Whom) -> bool {
    match Box::pin(renewed(shared, whom)).await {
        Ok(role) => {
            log::info!("this node has a new certificate");
            shared.directory().renewals += 1;
            shared.wake();
            shared.send_event(RpcEvent::Renewed { role }).await;
            true
        }
        Err(err) => {
            log::warn!("cannot renew the certificate: {}", error_chain::format(&err));
            false
        }
    }
}

async fn renewed(shared: &Shared, whom: Whom) -> Result<crate::model::node::Role, RenewError> {
    let key = NodeKey::generate()?;
    let leads = shared.directory().leads;
    let credentials = if leads {
        let csr = key.create_csr()?;
        let (answer, comes) = async_channel::bounded(1);
        shared
            .send_event(RpcEvent::RenewRequest { node: shared.node, csr, responder: answer })
            .await;
        let renewed = comes.recv().await.map_err(|_gone| RenewError::Gone)??;
        let roots = renewed.roots.into_iter().map(Root::parse).collect::<Result<_, _>>()?;
        Credentials::new(key, renewed.certificate, roots, clock::wall())?
    } else {
        called(shared, &key, whom).await?
    };
    // Persist first, because the old certificate may be rejected from now on. The write runs on the
    // pool so that it does not block this thread's other connections.
    let _one_at_a_time = shared.writing.lock().await;
    let (vault, kept) = (shared.vault.clone(), credentials.clone());
    smol::unblock(move || vault.persist_credentials(&kept)).await?;
    shared.endpoint.trust().set_roots(credentials.roots().to_vec())?;
    shared.endpoint.replace_credentials(&credentials)?;
    let role = credentials.verified().identity.role;
    *shared.credentials() = credentials;
    Ok(role)
}

/// Requests a certificate from the leader, using any manager to find it.
async fn called(shared: &Shared, key: &NodeKey, whom: Whom) -> Result<Credentials, RenewError> {
    let book = shared.directory().clone();
    let all = book.managers.iter();
    let all = all.map(|(node, address)| ManagerAddress { node: *node, address: address.clone() });
    let mut failed = RenewError::Call(CallError::NoAddress);
    for first in book.leader().into_iter().chain(all) {
        let mut next = Some(first);
        for _hop in 0..HOPS_MAX {
            let Some(manager) = next.take() else { break };
            match call(shared, &manager, key, whom).await {
                Ok(credentials) => return Ok(credentials),
                Err(CallError::Dial(DialError::Refused {
                    refusal: Refusal::NotLeader { leader },
                    ..
                })) => next = leader,
                Err(err) => failed = err.into(),
            }
        }
    }
    Err(failed)
}

async fn call(
    shared: &Shared,
    manager: &ManagerAddress,
    key: &NodeKey,
    whom: Whom,
) -> Result<Credentials, CallError> {
    peer::reach(shared, manager, whom == Whom::Any, async |address, expected| {
        peers::renew(&shared.endpoint, address, expected, key, clock::wall()).await
    })
    .await
}

/// Why a renewal failed.
#[derive(Debug, thiserror::Error)]
enum RenewError {
    /// The leader is unreachable or rejected the request.
    #[error(transparent)]
    Call(#[from] CallError),
    /// This node's own manager rejected the request.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// This node's manager lost leadership.
    #[error("the manager of this node has just stopped being the leader")]
    Gone,
    #[error(transparent)]
    Pki(#[from] PkiError),
    /// The credentials could not be persisted.
    #[error(transparent)]
    Write(#[from] CredentialsError),
}
