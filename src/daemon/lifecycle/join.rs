//! The client side of `join`: requests credentials from a manager and persists them.
//!
//! **Invariant:** nothing is written before the manager responds. The identity, which tells the
//! next start that the node is in a swarm, is written last. A failed join leaves no state behind.

use std::cell::Cell;
use std::time::Duration;

use async_io::Timer;

use crate::base::chain;
use crate::daemon::discovery::gossip::Kept;
use crate::daemon::handle::{Failure, JoinRequest};
use crate::daemon::lifecycle::node::Host;
use crate::daemon::node_info;
use crate::daemon::security::credentials;
use crate::daemon::storage::identity::{self, Identity};
use crate::host::address;
use crate::host::os::clock;
use crate::host::peers::{
    self, Clocks, DialError, Endpoint, Expected, JoinCredentials, PORT, resolve,
};
use crate::host::pki::{Credentials, NodeKey, Trust};
use crate::logic::manager::wire;
use crate::model::join_token::JoinToken;
use crate::model::node::Role;
use crate::model::peer::{Call, ManagerAddress, Message, Refusal};
use crate::model::schema::BASE_LEVEL;

/// Join timeout, the same as Docker's.
const JOIN_MAX: Duration = Duration::from_secs(20);

/// Maximum number of leader redirects to follow per manager.
const HOPS_MAX: usize = 4;

/// Timeout for notifying the cluster that the node failed to start.
const WITHDRAW_MAX: Duration = Duration::from_secs(5);

/// Retry delay while the managers have no leader.
const BUSY_WAIT: Duration = Duration::from_millis(500);

/// The token and key of a join, reused across retries. If a manager added the node but its response
/// was lost, a retry with the same key maps to the same node and leaves no orphan.
#[derive(Debug)]
pub(in crate::daemon) struct Attempt {
    token: String,
    key: NodeKey,
}

impl Attempt {
    /// Reuses `before` if it has the same token, otherwise generates a new key.
    fn with(token: &str, before: Option<Self>) -> Result<Self, Failure> {
        if let Some(before) = before.filter(|it| it.token == token) {
            return Ok(before);
        }
        Ok(Self { token: token.to_owned(), key: new_key()? })
    }
}

fn new_key() -> Result<NodeKey, Failure> {
    NodeKey::generate().map_err(|err| Failure::Host(err.to_string()))
}

impl Host {
    /// Joins a cluster. `attempt` carries state from one try to the next.
    ///
    /// # Errors
    /// [`Failure::Invalid`] for invalid input, [`Failure::Join`] if no manager admits the node.
    pub(in crate::daemon) async fn join(
        &self,
        request: &JoinRequest,
        attempt: &mut Option<Attempt>,
    ) -> Result<(Identity, Role), Failure> {
        let token: JoinToken =
            request.token.parse().map_err(|err| Failure::Invalid(format!("{err}")))?;
        let chosen = identity::join_addresses(&request.advertise, &request.listen);
        let (advertise, listen) = chosen.map_err(|why| {
            // Just after boot the interface may have no address yet, so that error is retryable.
            let mut given = [&request.advertise, &request.listen].into_iter();
            match given.find_map(|text| address::without_address(text)) {
                Some(link) => Failure::Join(format!("interface {link} has no address yet")),
                None => Failure::Invalid(why),
            }
        })?;
        if request.managers.is_empty() {
            return Err(Failure::Invalid("specify a manager to join, as HOST:PORT".to_owned()));
        }
        let asks = Attempt::with(&request.token, attempt.take())?;
        let key = &mut attempt.insert(asks).key;
        // Clean up first: a failure after the join would require withdrawing the node.
        self.end_last_swarm()?;
        let asked = peers::JoinRequest {
            advertise: advertise.clone(),
            availability: request.availability,
            // The manager's level is unknown. The first session sends the full description.
            description: wire::encode_description(
                &node_info::as_of_now(&self.facts.description, &self.runtime),
                BASE_LEVEL,
            )
            .map_err(|err| Failure::Host(err.to_string()))?,
        };
        let last = Cell::new(String::new());
        let ask = async { Ok(ask_all(&request.managers, &token, key, &asked, &last).await) };
        let late = async {
            Timer::after(JOIN_MAX).await;
            Err(Failure::Join(format!(
                "Timeout was reached before node joined{}. Nothing was changed on this machine: try \
                 again",
                last.take()
            )))
        };
        let answer = smol::future::or(ask, late).await.flatten();
        if !matches!(answer, Err(Failure::Join(_))) {
            *attempt = None;
        }
        let papers = answer?;
        let verified = papers.credentials.verified().identity;
        let made = Identity {
            node: verified.node,
            cluster: verified.cluster,
            listen,
            leaving: false,
            foreign: identity::is_foreign(&advertise),
            advertise,
        };
        if let Err(failure) = self.keep(&made, &papers) {
            if let Err(err) = credentials::remove(&self.data) {
                log::warn!(
                    "cannot remove node credentials after a failed join: {}",
                    chain::text(&err)
                );
            }
            withdraw(&papers.credentials, &papers.managers).await;
            return Err(failure);
        }
        Ok((made, verified.role))
    }

    /// Notifies the cluster that this node, which has just joined, cannot start.
    pub(in crate::daemon) async fn withdraw(&self) {
        let papers = Credentials::read(self.data.path(), None);
        match (papers, credentials::read_managers(&self.data)) {
            (Ok(Some(credentials)), Ok(managers)) => withdraw(&credentials, &managers).await,
            (_, _) => log::warn!("cannot notify the swarm that this node abandoned its join"),
        }
    }

    fn keep(&self, made: &Identity, papers: &JoinCredentials) -> Result<(), Failure> {
        let failed = |err: &dyn std::error::Error| Failure::Host(chain::text(err));
        self.empty_log().map_err(|err| failed(&err))?;
        credentials::write_managers(&self.data, &papers.managers).map_err(|err| failed(&err))?;
        let kept = Kept { keys: papers.gossip_keys.clone(), ..Kept::default() };
        credentials::write_gossip(&self.data, &kept).map_err(|err| failed(&err))?;
        papers.credentials.write(self.data.path(), None).map_err(|err| failed(&err))?;
        self.keep_identity(made)
    }
}

/// Tries each manager in turn and follows leader redirects. Retries while there is no leader,
/// recording the reason in `last`. Replaces `key` if its node has been removed.
async fn ask_all(
    managers: &[String],
    token: &JoinToken,
    key: &mut NodeKey,
    request: &peers::JoinRequest,
    last: &Cell<String>,
) -> Result<JoinCredentials, Failure> {
    loop {
        let (mut failed, mut busy, mut hope) = (None, false, false);
        for manager in managers {
            match ask(manager, token, key, request).await {
                Ok(papers) => return Ok(papers),
                Err(AskError::Resolve(err)) => {
                    hope |= !matches!(err, peers::ResolveError::Form(_));
                    failed = failed.or(Some(chain::text(&err)));
                }
                // An earlier attempt succeeded but its response was lost, and its node has since
                // been removed.
                Err(AskError::Dial(err @ DialError::Refused { refusal: Refusal::Removed, .. })) => {
                    *key = new_key()?;
                    busy = true;
                    failed = Some(chain::text(&err));
                }
                Err(AskError::Dial(err)) => {
                    busy |= matches!(
                        err,
                        DialError::Refused {
                            refusal: Refusal::Busy(_) | Refusal::NotLeader { .. },
                            ..
                        }
                    );
                    hope |= !is_final(&err);
                    failed = Some(chain::text(&err));
                }
            }
        }
        if !busy {
            let why = failed.unwrap_or_default();
            return Err(if hope { Failure::Join(why) } else { Failure::JoinRefused(why) });
        }
        last.set(failed.map_or_else(String::new, |why| format!(" ({why})")));
        Timer::after(BUSY_WAIT).await;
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

/// Asks the leader to remove a node that joined but cannot start. If this fails, an operator must
/// remove the node.
async fn withdraw(credentials: &Credentials, managers: &[ManagerAddress]) {
    let told = async {
        for manager in managers {
            match tell_leaving(credentials, manager).await {
                Ok(()) => return true,
                Err(err) => log::debug!("node {}: {err}", manager.node),
            }
        }
        false
    };
    let late = async {
        Timer::after(WITHDRAW_MAX).await;
        false
    };
    if !smol::future::or(told, late).await {
        log::warn!("cannot notify the swarm that this node abandoned its join: remove it there");
    }
}

async fn tell_leaving(credentials: &Credentials, manager: &ManagerAddress) -> Result<(), String> {
    let trust = Trust::new(credentials.roots().to_vec()).map_err(|err| chain::text(&err))?;
    let endpoint = Endpoint::new(credentials, trust, Clocks::default());
    let endpoint = endpoint.map_err(|err| chain::text(&err))?;
    let addresses = resolve(&manager.address).await.map_err(|err| chain::text(&err))?;
    let address = addresses.first().ok_or("no address")?;
    let dialled = endpoint.dial(*address, Expected::Node(manager.node), Call::Session);
    let mut connection = Box::pin(dialled).await.map_err(|err| chain::text(&err))?.connection;
    let sent = connection.sender.send(&Message::GoingDown).await;
    sent.map_err(|err| chain::text(&err))?;
    connection.sender.close().await;
    Ok(())
}

enum AskError {
    Resolve(peers::ResolveError),
    Dial(DialError),
}

async fn ask(
    manager: &str,
    token: &JoinToken,
    key: &NodeKey,
    request: &peers::JoinRequest,
) -> Result<JoinCredentials, AskError> {
    let mut addresses = resolve(manager).await.map_err(AskError::Resolve)?;
    let mut hops = 0;
    loop {
        let mut failed = None;
        let mut next = None;
        for address in &addresses {
            let joining = peers::join(*address, token, key, request.clone(), clock::wall());
            match Box::pin(joining).await {
                Ok(papers) => return Ok(papers),
                Err(DialError::Refused {
                    refusal: Refusal::NotLeader { leader: Some(leader) },
                    ..
                }) if hops < HOPS_MAX => {
                    next = Some(leader.address);
                    break;
                }
                Err(err @ DialError::Refused { refusal: Refusal::Removed, .. }) => {
                    return Err(AskError::Dial(err));
                }
                Err(err) => failed = Some(err),
            }
        }
        match (next, failed) {
            (Some(leader), _) => {
                hops += 1;
                addresses = resolve(&leader).await.map_err(AskError::Resolve)?;
            }
            (None, Some(err)) => return Err(AskError::Dial(err)),
            (None, None) => {
                let name = format!("{manager} (port {PORT})");
                return Err(AskError::Resolve(peers::ResolveError::Form(name)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::base::id::{ClusterId, NodeId};
    use crate::host::peers::Listener;
    use crate::host::pki::Request;
    use crate::model::join_token::JoinSecret;
    use crate::model::node::Availability;
    use crate::model::peer::Joined;

    /// The first attempt succeeded but its response was lost, and the node was then removed.
    #[test]
    fn removed_node_rejoins_with_a_new_id() {
        let authority = credentials::new_authority(ClusterId::new(1)).unwrap();
        let own = credentials::found(&authority, NodeId::new(1)).unwrap();
        let trust = Trust::new(own.roots().to_vec()).unwrap();
        let endpoint = Endpoint::new(&own, trust, Clocks::default()).unwrap();
        let listener = Listener::bind((Ipv4Addr::LOCALHOST, 0).into(), endpoint).unwrap();
        let answers = async {
            let mut nodes = Vec::new();
            while nodes.len() < 2 {
                let accepted = listener.accept().await.greet().await.unwrap();
                let mut welcomed = accepted.welcome().await.unwrap();
                let Message::Join(join) = welcomed.question().await.unwrap() else { continue };
                let request = Request::parse(&join.csr).unwrap();
                let (node, validity) = (request.node(), own.verified().validity);
                let issued = authority.issue(&request, node, Role::Worker, validity).unwrap();
                let joined = Joined {
                    certificate: issued,
                    roots: vec![authority.root().der().to_vec()],
                    managers: Vec::new(),
                    gossip_keys: Vec::new(),
                };
                let forgotten = nodes.is_empty();
                nodes.push(node);
                let answer = Some(Message::Refused(Refusal::Removed)).filter(|_| forgotten);
                welcomed.answer(&answer.unwrap_or(Message::Joined(joined))).await.unwrap();
            }
            nodes
        };
        let managers = [listener.address().unwrap().to_string()];
        let token = JoinToken { root: authority.root().digest(), secret: JoinSecret(5) };
        let asked = peers::JoinRequest {
            advertise: String::new(),
            availability: Availability::Active,
            description: Vec::new(),
        };
        let (mut key, last) = (new_key().unwrap(), Cell::new(String::new()));
        let joins = ask_all(&managers, &token, &mut key, &asked, &last);
        let (nodes, papers) = smol::future::block_on(smol::future::zip(answers, joins));
        assert_eq!(papers.unwrap().credentials.verified().identity.node, nodes[1]);
        assert_ne!(nodes[0], nodes[1]);
    }

    #[test]
    fn retry_with_the_same_token_reuses_the_key() {
        let first = Attempt::with("a", None).unwrap();
        let key = first.key.pkcs8().to_vec();
        let again = Attempt::with("a", Some(first)).unwrap();
        assert_eq!(again.key.pkcs8(), key);
        let other = Attempt::with("b", Some(again)).unwrap();
        assert_ne!(other.key.pkcs8(), key, "the token may belong to another swarm");
    }
}
