//! Renews this node's certificate: when it ages, when the leader asks, and after it has expired.

use std::sync::Arc;
use std::time::Duration;

use async_io::Timer;
use skep_base::time::Span;
use skep_host::peers::{self, DialError};
use skep_host::pki::{Credentials, CredentialsError, NodeKey, PkiError, Root};
use skep_model::protocol::peer::{ManagerAddress, Refusal};
use skep_model::security::validity::{CurrentCertificate, TimeSources, is_renewal_due};
use skep_os::clock;

use super::managers::{self, CallError};
use super::{RpcEvent, Shared};

/// Interval for checking whether the certificate is due for renewal.
const CHECK_INTERVAL: Duration = Duration::from_secs(600);

/// Retry delay after a failed renewal, by which time there may be a leader.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Maximum number of leader redirects to follow.
const REDIRECTS_MAX: usize = 4;

/// Renews the certificate whenever enough of its lifetime has passed. Runs until the thread exits.
pub(super) async fn renew_periodically(shared: Arc<Shared>) {
    let started_at = shared.clock.mono();
    let mut previous = None;
    loop {
        let current = {
            let credentials = shared.credentials.lock();
            let (validity, received) = (credentials.verified().validity, credentials.received());
            CurrentCertificate { validity, received, elapsed: Span::ZERO }
        };
        let now = shared.clock.mono();
        let since = match previous {
            Some((last, since)) if last == current => since,
            Some(_) => now,
            None => started_at,
        };
        previous = Some((current, since));
        let times = TimeSources {
            system: clock::wall(),
            build: clock::build_time(),
            ..TimeSources::default()
        };
        let seed = u64::try_from(shared.node.0.0 & u128::from(u64::MAX)).unwrap_or_default();
        if is_renewal_due(
            &CurrentCertificate { elapsed: now.since(since), ..current },
            seed,
            &times,
        ) {
            let renewed = renew_now(&shared, Issuers::Known).await;
            Timer::after(if renewed { CHECK_INTERVAL } else { RETRY_DELAY }).await;
        } else {
            Timer::after(CHECK_INTERVAL).await;
        }
    }
}

/// Which managers may renew a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Issuers {
    /// A manager that this node knows.
    Known,
    /// Any manager. Used only for an expired certificate, when all known managers may have been
    /// replaced, because a manager left behind by `--force-new-cluster` would issue credentials for
    /// its stale cluster.
    Any,
}

pub(super) async fn renew(shared: Arc<Shared>) {
    renew_now(&shared, Issuers::Known).await;
}

/// Persists the current certificate and roots.
pub(super) async fn persist_credentials(shared: Arc<Shared>) {
    let _guard = shared.writing.lock().await;
    let (vault, to_store) = (shared.vault.clone(), shared.credentials.lock().clone());
    let stored = smol::unblock(move || vault.persist_credentials(&to_store)).await;
    log_err_chain!(error, stored, "cannot persist the swarm's root certificates");
}

/// Renews the certificate and returns whether that succeeded. Failures are logged; retrying is up
/// to the caller.
pub(super) async fn renew_now(shared: &Shared, issuers: Issuers) -> bool {
    match Box::pin(renewed(shared, issuers)).await {
        Ok(role) => {
            log::info!("this node has a new certificate");
            shared.directory.lock().renewals += 1;
            shared.wake();
            shared.send_event(RpcEvent::Renewed { role }).await;
            true
        }
        Err(err) => {
            log_chain!(warn, err, "cannot renew the certificate");
            false
        }
    }
}

async fn renewed(shared: &Shared, issuers: Issuers) -> Result<skep_model::node::Role, RenewError> {
    let key = NodeKey::generate()?;
    let is_leader = shared.directory.lock().is_leader;
    let credentials = if is_leader {
        let csr = key.create_csr()?;
        let request = |responder| RpcEvent::RenewRequest { node: shared.node, csr, responder };
        let renewed = shared.ask(request).await.map_err(|_closed| RenewError::LostLeadership)??;
        let roots = renewed.roots.into_iter().map(Root::parse).collect::<Result<_, _>>()?;
        Credentials::new(key, renewed.certificate, roots, clock::wall())?
    } else {
        request_from_leader(shared, &key, issuers).await?
    };
    // Persist first, because the old certificate may be rejected from now on. The write runs on the
    // pool so that it does not block this thread's other connections.
    let _guard = shared.writing.lock().await;
    let (vault, to_store) = (shared.vault.clone(), credentials.clone());
    smol::unblock(move || vault.persist_credentials(&to_store)).await?;
    shared.endpoint.trust().set_roots(credentials.roots().to_vec())?;
    shared.endpoint.replace_credentials(&credentials)?;
    let role = credentials.verified().identity.role;
    *shared.credentials.lock() = credentials;
    Ok(role)
}

/// Requests a certificate from the leader, using any manager to find it.
async fn request_from_leader(
    shared: &Shared,
    key: &NodeKey,
    issuers: Issuers,
) -> Result<Credentials, RenewError> {
    let directory = shared.directory.lock().clone();
    let all = directory.managers.iter();
    let all = all.map(|(node, address)| ManagerAddress { node: *node, address: address.clone() });
    let mut failed = RenewError::Call(CallError::NoAddress);
    for first in directory.leader().into_iter().chain(all) {
        let mut next = Some(first);
        for _redirect in 0..REDIRECTS_MAX {
            let Some(manager) = next.take() else { break };
            match call(shared, &manager, key, issuers).await {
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
    issuers: Issuers,
) -> Result<Credentials, CallError> {
    managers::call_any_address(
        shared,
        manager,
        issuers == Issuers::Any,
        async |address, expected| {
            peers::renew(&shared.endpoint, address, expected, key, clock::wall()).await
        },
    )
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
    LostLeadership,
    #[error(transparent)]
    Pki(#[from] PkiError),
    /// The credentials could not be persisted.
    #[error(transparent)]
    Write(#[from] CredentialsError),
}
