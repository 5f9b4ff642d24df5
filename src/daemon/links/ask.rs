//! What is asked of other nodes once: a command passed on, a certificate, whether a kernel answers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_io::Timer;
use smol::future::or;

use super::peer::{self, CallError};
use super::{Heard, Shared};
use crate::base::chain;
use crate::base::id::{NodeId, RequestId};
use crate::base::time::Span;
use crate::host::clock;
use crate::host::peers::{self, DialError, answers, resolve};
use crate::host::pki::{Credentials, CredentialsError, NodeKey, PkiError, Root};
use crate::model::hop;
use crate::model::peer::{ManagerAddress, Refusal};
use crate::model::validity::{Held, Times, renewal_due};

/// The longest that a command may take on its way to the leader and back. The brain repeats it.
const FORWARD_MAX: Duration = Duration::from_secs(10);

/// The longest that a kernel may take to answer.
const PROBE_MAX: Duration = Duration::from_millis(400);

/// Between two looks at whether the certificate is to be renewed.
const RENEWAL_EVERY: Duration = Duration::from_secs(600);

/// After a renewal that failed: there may be a leader by then.
const RENEWAL_AGAIN: Duration = Duration::from_secs(10);

/// Managers that one may be sent on to.
const HOPS_MAX: usize = 4;

/// Passes a command on.
pub(super) async fn forward(
    shared: Arc<Shared>,
    request: RequestId,
    leader: NodeId,
    bytes: Vec<u8>,
) {
    let address = shared.book().managers.get(&leader).cloned();
    let mut answer = None;
    if let Some(address) = address {
        let manager = ManagerAddress { node: leader, address };
        match peer::addresses(&shared, &manager).await {
            Ok(addresses) => {
                for address in addresses {
                    let call = shared.forwarder.call(leader, address, bytes.clone(), FORWARD_MAX);
                    match shared.unless(|book| book.has_other_leader(leader), Box::pin(call)).await
                    {
                        Some(Ok(bytes)) => {
                            answer = Some(bytes);
                            break;
                        }
                        Some(Err(err)) => log::debug!("a command: {}", chain::text(&err)),
                        // The event loop sends the command again, to the new leader.
                        None => break,
                    }
                }
            }
            Err(err) => log::debug!("a command: {}", chain::text(&err)),
        }
    }
    shared.tell(Heard::Forwarded { request, answer }).await;
}

/// Looks whether a kernel answers, at the port for calls or that of the mesh: a firewall may be silent
/// about one of them.
pub(super) async fn probe(shared: Arc<Shared>, node: NodeId, address: String) {
    let Ok(addresses) = resolve(&address).await else { return };
    let Some(calls) = addresses.first() else { return };
    let mesh = SocketAddr::new(calls.ip(), hop::PORT);
    let answered = async |address| {
        if !answers(address, PROBE_MAX).await {
            std::future::pending::<()>().await;
        }
        true
    };
    let late = async {
        Timer::after(PROBE_MAX).await;
        false
    };
    if or(or(answered(*calls), answered(mesh)), late).await {
        shared.tell(Heard::Host { node }).await;
    }
}

/// Connects to each of these and says nothing. A node that hears no manager takes that for a sign of one,
/// and calls back: gossip cannot tell it where that is now when it was away for a change of gossip's key.
pub(super) async fn knock(addresses: Vec<String>) {
    for address in addresses {
        let Ok(found) = resolve(&address).await else { continue };
        if let Some(address) = found.first()
            && answers(*address, PROBE_MAX).await
        {
            log::trace!("knocked at {address}");
        }
    }
}

/// Looks up where machines of these names are, and knocks there.
pub(super) async fn find(shared: Arc<Shared>, names: Vec<String>) {
    let mut addresses = Vec::new();
    for name in names {
        match resolve(&name).await {
            Ok(found) => addresses.extend(found.iter().map(SocketAddr::ip)),
            Err(err) => log::debug!("{}", chain::text(&err)),
        }
    }
    let all = addresses.iter().map(ToString::to_string).collect();
    shared.tell(Heard::Found { addresses }).await;
    knock(all).await;
}

/// Renews the certificate when a good part of its life is over, as long as the thread runs.
pub(super) async fn renew_in_time(shared: Arc<Shared>) {
    let began = shared.clock.mono();
    let mut had = None;
    loop {
        let held = {
            let credentials = shared.credentials();
            let (validity, received) = (credentials.verified().validity, credentials.received());
            Held { validity, received, elapsed: Span::ZERO }
        };
        let now = shared.clock.mono();
        let since = match had {
            Some((last, since)) if last == held => since,
            Some(_) => now,
            None => began,
        };
        had = Some((held, since));
        let times = Times { system: clock::wall(), build: clock::build(), ..Times::default() };
        let seed = u64::try_from(shared.node.0.0 & u128::from(u64::MAX)).unwrap_or_default();
        if renewal_due(&Held { elapsed: now.since(since), ..held }, seed, &times) {
            let renewed = renew_now(&shared, Whom::Known).await;
            Timer::after(if renewed { RENEWAL_EVERY } else { RENEWAL_AGAIN }).await;
        } else {
            Timer::after(RENEWAL_EVERY).await;
        }
    }
}

/// Who may renew a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Whom {
    /// A manager that this node knows.
    Known,
    /// Any: the certificate has expired, and all that were known may have been replaced meanwhile. One of a majority
    /// that was given up would give it that one's papers.
    Any,
}

/// Renews the certificate.
pub(super) async fn renew(shared: Arc<Shared>) {
    renew_now(&shared, Whom::Known).await;
}

/// Writes the certificate and the roots as they are now.
pub(super) async fn keep(shared: Arc<Shared>) {
    let _one_at_a_time = shared.writing.lock().await;
    let (vault, kept) = (shared.vault.clone(), shared.credentials().clone());
    if let Err(err) = smol::unblock(move || vault.keep(&kept)).await {
        log::error!("the swarm's roots cannot be kept: {}", chain::text(&err));
    }
}

/// Renews the certificate; what goes wrong is told in the log, and tried again by who wants it.
/// Whether there is a new one.
pub(super) async fn renew_now(shared: &Shared, whom: Whom) -> bool {
    match Box::pin(renewed(shared, whom)).await {
        Ok(role) => {
            log::info!("this node has a new certificate");
            shared.book().renewals += 1;
            shared.wake();
            shared.tell(Heard::Renewed { role }).await;
            true
        }
        Err(err) => {
            log::warn!("cannot renew the certificate: {}", chain::text(&err));
            false
        }
    }
}

async fn renewed(shared: &Shared, whom: Whom) -> Result<crate::model::node::Role, RenewError> {
    let key = NodeKey::generate()?;
    let leads = shared.book().leads;
    let credentials = if leads {
        let csr = key.request()?;
        let (answer, comes) = async_channel::bounded(1);
        shared.tell(Heard::RenewAsked { node: shared.node, csr, answer }).await;
        let renewed = comes.recv().await.map_err(|_gone| RenewError::Gone)??;
        let roots = renewed.roots.into_iter().map(Root::parse).collect::<Result<_, _>>()?;
        Credentials::new(key, renewed.certificate, roots, clock::wall())?
    } else {
        called(shared, &key, whom).await?
    };
    // Durable first: the old one may be refused from the next moment on.
    // The other connections of this thread do not wait for the disk.
    let _one_at_a_time = shared.writing.lock().await;
    let (vault, kept) = (shared.vault.clone(), credentials.clone());
    smol::unblock(move || vault.keep(&kept)).await?;
    shared.endpoint.trust().set_roots(credentials.roots().to_vec())?;
    shared.endpoint.replace(&credentials)?;
    let role = credentials.verified().identity.role;
    *shared.credentials() = credentials;
    Ok(role)
}

/// Asks the leader, or any manager for it.
async fn called(shared: &Shared, key: &NodeKey, whom: Whom) -> Result<Credentials, RenewError> {
    let book = shared.book().clone();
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

/// Why there is no other certificate.
#[derive(Debug, thiserror::Error)]
enum RenewError {
    /// The leader cannot be called, or refuses.
    #[error(transparent)]
    Call(#[from] CallError),
    /// This node's own manager refuses.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// It leads no more.
    #[error("the manager of this node has just stopped being the leader")]
    Gone,
    /// A key or a certificate cannot be used.
    #[error(transparent)]
    Pki(#[from] PkiError),
    /// It cannot be written.
    #[error(transparent)]
    Write(#[from] CredentialsError),
}
