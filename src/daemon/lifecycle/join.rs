//! The client side of `join`: requests credentials from a manager and persists them.
//!
//! **Invariant:** nothing is written before the manager responds. The identity, which tells the
//! next start that the node is in a swarm, is written last. A failed join leaves no state behind.

use std::cell::Cell;
use std::time::{Duration, Instant};

use async_io::Timer;
use skep_base::encoding::schema::BASE_LEVEL;
use skep_base::error_chain;
use skep_host::net::{address, path_mtu};
use skep_host::peers::{self, DialError, JoinCredentials, PORT, resolve};
use skep_host::pki::{Credentials, NodeKey};
use skep_logic::manager::wire;
use skep_model::host_network::small_path_mtu;
use skep_model::node::Role;
use skep_model::problem::Problem;
use skep_model::protocol::peer::{MANAGERS_MAX, Refusal};
use skep_model::security::join_token::JoinToken;
use skep_os::clock;

use super::join_checks::{check_addresses, withdraw};
use crate::error::RequestError;
use crate::host::Host;
use crate::node_info;
use crate::requests::JoinRequest;
use crate::storage::identity::{self, Identity};
use crate::storage::node_files::{self, StoredGossip, StoredJoin};

/// Join timeout, the same as Docker's.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum number of leader redirects to follow per manager.
const REDIRECTS_MAX: usize = 4;

/// The shortest retry delay while the managers have no leader or no vacancy. It grows with the wait.
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(500);

/// The token and key of a join, reused across retries. If a manager added the node but its response
/// was lost, a retry with the same key maps to the same node and leaves no orphan.
#[derive(Debug)]
pub(crate) struct JoinAttempt {
    token: String,
    key: NodeKey,
}

impl JoinAttempt {
    /// Reuses `previous` if it has the same token, otherwise generates a new key.
    fn reuse_or_new(token: &str, previous: Option<Self>) -> Result<Self, RequestError> {
        if let Some(previous) = previous.filter(|it| it.token == token) {
            return Ok(previous);
        }
        Ok(Self { token: token.to_owned(), key: new_key()? })
    }
}

fn new_key() -> Result<NodeKey, RequestError> {
    NodeKey::generate().map_err(|err| RequestError::Host(err.to_string()))
}

impl Host {
    /// Joins a cluster. `attempt` carries state from one try to the next.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] for invalid input, [`RequestError::Join`] if no manager admits the node.
    pub(crate) async fn join(
        &self,
        request: &JoinRequest,
        attempt: &mut Option<JoinAttempt>,
    ) -> Result<(Identity, Role), RequestError> {
        let token: JoinToken =
            request.token.parse().map_err(|err| RequestError::Invalid(format!("{err}").into()))?;
        let chosen = identity::join_addresses(&request.advertise, &request.listen);
        let (advertise, listen) = chosen.map_err(|reason| {
            // Just after boot the interface may not be ready, so that error is retryable.
            let mut given = [&request.advertise, &request.listen].into_iter();
            match given.find_map(|text| address::missing_interface(text)) {
                Some(cause) => RequestError::Join(cause.into()),
                None => RequestError::Invalid(reason.into()),
            }
        })?;
        if request.managers.is_empty() {
            return Err(RequestError::Invalid("specify a manager to join, as HOST:PORT".into()));
        }
        let current = JoinAttempt::reuse_or_new(&request.token, attempt.take())?;
        let key = &mut attempt.insert(current).key;
        // Clean up first: a failure after the join would require withdrawing the node.
        self.remove_previous_swarm()?;
        let peer_request = peers::JoinRequest {
            advertise: advertise.clone(),
            availability: request.availability,
            // The manager's level is unknown. The first session sends the full description.
            description: wire::encode_description(
                &node_info::current_description(&self.info.description, &self.data_store),
                BASE_LEVEL,
            )
            .map_err(|err| RequestError::Host(err.to_string()))?,
        };
        let last_error = Cell::new(String::new());
        let joining =
            async { Ok(join_any(request, &token, key, &peer_request, &last_error).await) };
        let timeout = async {
            Timer::after(JOIN_TIMEOUT).await;
            Err(RequestError::Join(format!(
                "Timeout was reached before node joined{}. Nothing was changed on this machine: try \
                 again",
                last_error.take()
            ).into()))
        };
        let response = smol::future::or(joining, timeout).await.flatten();
        if !matches!(response, Err(RequestError::Join(_))) {
            *attempt = None;
        }
        let issued = response?;
        if let Err(reason) = Box::pin(check_addresses(&issued, &advertise, &listen)).await {
            withdraw(&issued.credentials, std::slice::from_ref(&issued.leader)).await;
            // Not retryable, because each attempt would add a node and remove it again.
            return Err(RequestError::JoinRefused(reason));
        }
        let verified = issued.credentials.verified().identity;
        let node_identity = Identity::new(verified.node, verified.cluster, advertise, listen)
            .with_listen_option(&request.listen);
        let names = request.managers.iter().filter(|it| peers::is_host_name(it));
        let stored =
            StoredJoin { root: token.root.0, names: names.take(MANAGERS_MAX).cloned().collect() };
        if let Err(failure) =
            self.persist_join(&node_identity, &issued, &stored, request.provisional)
        {
            let result = node_files::remove(&self.data);
            log_err_chain!(warn, result, "cannot remove node credentials after a failed join");
            withdraw(&issued.credentials, &issued.managers).await;
            return Err(failure);
        }
        Ok((node_identity, verified.role))
    }

    /// Whether the token is for the cluster that this node is in. Its secret may be outdated.
    pub(crate) fn is_own_token(&self, token: &str) -> bool {
        let Ok(JoinToken { root, .. }) = token.parse() else { return false };
        let credentials = Credentials::read_summary(self.data.path()).ok().flatten();
        credentials.is_some_and(|it| it.verified.root == root)
            || node_files::read_join(&self.data).is_some_and(|it| it.root == root.0)
    }

    /// Notifies the cluster that this node, which has just joined, cannot start.
    pub(crate) async fn withdraw(&self) {
        let issued = Credentials::read(self.data.path(), None);
        match (issued, node_files::read_managers(&self.data)) {
            (Ok(Some(credentials)), Ok(managers)) => withdraw(&credentials, &managers).await,
            (_, _) => log::warn!("cannot notify the swarm that this node abandoned its join"),
        }
    }

    fn persist_join(
        &self,
        node_identity: &Identity,
        issued: &JoinCredentials,
        join: &StoredJoin,
        provisional: Option<u8>,
    ) -> Result<(), RequestError> {
        self.clear_raft_log().map_err(RequestError::host)?;
        node_files::write_join(&self.data, join).map_err(RequestError::host)?;
        node_files::write_managers(&self.data, &issued.managers).map_err(RequestError::host)?;
        let gossip = StoredGossip { keys: issued.gossip_keys.clone(), ..StoredGossip::default() };
        node_files::write_gossip(&self.data, &gossip, true).map_err(RequestError::host)?;
        issued.credentials.write(self.data.path(), None).map_err(RequestError::host)?;
        self.persist_identity(node_identity, provisional)
    }
}

/// Tries each manager in turn and follows leader redirects. Retries while there is no leader,
/// recording the reason in `last_error`. Replaces `key` if its node has been removed.
async fn join_any(
    JoinRequest { managers, tries_once, .. }: &JoinRequest,
    token: &JoinToken,
    key: &mut NodeKey,
    request: &peers::JoinRequest,
    last_error: &Cell<String>,
) -> Result<JoinCredentials, RequestError> {
    let start = Instant::now();
    loop {
        let (mut failed, mut busy, mut retryable) = (None, false, false);
        for manager in managers {
            match join_via(manager, token, key, request).await {
                Ok(issued) => return Ok(issued),
                Err(JoinError::Resolve(err)) => {
                    retryable |= !matches!(err, peers::ResolveError::InvalidAddress(_));
                    failed = failed.or(Some(Problem::from_error(&err)));
                }
                // An earlier attempt succeeded but its response was lost, and its node has since
                // been removed.
                Err(JoinError::Dial(
                    err @ DialError::Refused { refusal: Refusal::Removed, .. },
                )) => {
                    *key = new_key()?;
                    busy = true;
                    failed = Some(Problem::from_error(&err));
                }
                Err(JoinError::PathMtu(problem)) => {
                    retryable = true;
                    failed = Some(problem);
                }
                Err(JoinError::Redirected(err)) => {
                    retryable = true;
                    failed = Some(
                        format!(
                            "{manager} redirects to the leader, but {}. Each manager needs an \
                         --advertise-addr that this node can reach",
                            error_chain::format(&err)
                        )
                        .into(),
                    );
                }
                Err(JoinError::Dial(err)) => {
                    busy |= matches!(
                        err,
                        DialError::Refused {
                            refusal: Refusal::Busy(_) | Refusal::NotLeader { .. },
                            ..
                        }
                    );
                    retryable |= !is_final(&err);
                    failed = Some(Problem::from_error(&err));
                }
            }
        }
        if !busy || *tries_once {
            let reason = failed.unwrap_or_default();
            return Err(if retryable || busy {
                RequestError::Join(reason)
            } else {
                RequestError::JoinRefused(reason)
            });
        }
        last_error.set(failed.map_or_else(String::new, |reason| format!(" ({reason})")));
        Timer::after((start.elapsed() / 3).max(BUSY_RETRY_DELAY)).await;
    }
}

/// Whether a retry with the same token and address would fail the same way.
const fn is_final(err: &DialError) -> bool {
    matches!(
        err,
        DialError::OtherRoot { .. }
            | DialError::NotAManager { .. }
            | DialError::Refused { refusal: Refusal::WrongSecret, .. }
    )
}

enum JoinError {
    Resolve(peers::ResolveError),
    Dial(DialError),
    /// The leader is unreachable at the address that another manager has named.
    Redirected(DialError),
    /// The connection stalled, because large packets do not reach the manager.
    PathMtu(Problem),
}

/// Tests the path MTU if the manager accepted the connection and the call then broke.
async fn diagnose(err: DialError) -> JoinError {
    if let DialError::Connection { address, .. }
    | DialError::ResponseTimeout { address }
    | DialError::NotANode { address, .. } = err
        && let Some(mtu) = path_mtu::find_black_hole(address).await
    {
        return JoinError::PathMtu(small_path_mtu(&address.ip().to_string(), mtu));
    }
    JoinError::Dial(err)
}

async fn join_via(
    manager: &str,
    token: &JoinToken,
    key: &NodeKey,
    request: &peers::JoinRequest,
) -> Result<JoinCredentials, JoinError> {
    let mut addresses = resolve(manager).await.map_err(JoinError::Resolve)?;
    let mut redirects = 0;
    loop {
        let mut failed = None;
        let mut next = None;
        for address in &addresses {
            let joining = peers::join(*address, token, key, request.clone(), clock::wall());
            match Box::pin(joining).await {
                Ok(issued) => return Ok(issued),
                Err(DialError::Refused {
                    refusal: Refusal::NotLeader { leader: Some(leader) },
                    ..
                }) if redirects < REDIRECTS_MAX => {
                    next = Some(leader.address);
                    break;
                }
                Err(err @ DialError::Refused { refusal: Refusal::Removed, .. }) => {
                    return Err(JoinError::Dial(err));
                }
                Err(err) => failed = Some(err),
            }
        }
        match (next, failed) {
            (Some(leader), _) => {
                redirects += 1;
                addresses = resolve(&leader).await.map_err(JoinError::Resolve)?;
            }
            (None, Some(err @ (DialError::ConnectTimeout { .. } | DialError::Connect { .. })))
                if redirects > 0 =>
            {
                return Err(JoinError::Redirected(err));
            }
            (None, Some(err)) => return Err(diagnose(err).await),
            (None, None) => {
                let name = format!("{manager} (port {PORT})");
                return Err(JoinError::Resolve(peers::ResolveError::InvalidAddress(name)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use skep_base::id::{ClusterId, NodeId};
    use skep_host::peers::{Clocks, Endpoint, Listener};
    use skep_host::pki::{SigningRequest, Trust};
    use skep_model::node::Availability;
    use skep_model::protocol::peer::{Joined, Message};
    use skep_model::security::join_token::JoinSecret;

    use super::*;

    /// The first attempt succeeded but its response was lost, and the node was then removed.
    #[test]
    fn removed_node_rejoins_with_a_new_id() {
        let authority = crate::security::certificates::new_authority(ClusterId::new(1)).unwrap();
        let manager_credentials =
            crate::security::certificates::bootstrap_credentials(&authority, NodeId::new(1))
                .unwrap();
        let trust = Trust::new(manager_credentials.roots().to_vec()).unwrap();
        let endpoint = Endpoint::new(&manager_credentials, trust, Clocks::default()).unwrap();
        let listener = Listener::bind((Ipv4Addr::LOCALHOST, 0).into(), endpoint).unwrap();
        let server = async {
            let mut nodes = Vec::new();
            while nodes.len() < 2 {
                let accepted = listener.accept().await.handshake().await.unwrap();
                let mut welcomed = accepted.welcome().await.unwrap();
                let Message::Join(join) = welcomed.receive_request().await.unwrap() else {
                    continue;
                };
                let request = SigningRequest::parse(&join.csr).unwrap();
                let (node, validity) = (request.node(), manager_credentials.verified().validity);
                let issued = authority.issue(&request, node, Role::Worker, validity).unwrap();
                let joined = Joined {
                    certificate: issued,
                    roots: vec![authority.root().der().to_vec()],
                    managers: Vec::new(),
                    gossip_keys: Vec::new(),
                };
                let is_removed = nodes.is_empty();
                nodes.push(node);
                let response = is_removed.then_some(Message::Refused(Refusal::Removed));
                welcomed.respond(&response.unwrap_or(Message::Joined(joined))).await.unwrap();
            }
            nodes
        };
        let managers = vec![listener.address().unwrap().to_string()];
        let request = JoinRequest { managers, ..JoinRequest::default() };
        let token = JoinToken { root: authority.root().digest(), secret: JoinSecret(5) };
        let peer_request = peers::JoinRequest {
            advertise: String::new(),
            availability: Availability::Active,
            description: Vec::new(),
        };
        let (mut key, last_error) = (new_key().unwrap(), Cell::new(String::new()));
        let client = join_any(&request, &token, &mut key, &peer_request, &last_error);
        let (nodes, issued) = smol::future::block_on(smol::future::zip(server, client));
        assert_eq!(issued.unwrap().credentials.verified().identity.node, nodes[1]);
        assert_ne!(nodes[0], nodes[1]);
    }

    #[test]
    fn retry_with_the_same_token_reuses_the_key() {
        let first = JoinAttempt::reuse_or_new("a", None).unwrap();
        let key = first.key.pkcs8().to_vec();
        let retried = JoinAttempt::reuse_or_new("a", Some(first)).unwrap();
        assert_eq!(retried.key.pkcs8(), key);
        let other = JoinAttempt::reuse_or_new("b", Some(retried)).unwrap();
        assert_ne!(other.key.pkcs8(), key, "the token may belong to another swarm");
    }
}
