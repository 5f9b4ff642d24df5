//! How this machine becomes a node of a cluster: it asks a manager, and keeps what it is given.
//!
//! **Invariant:** nothing is written before the answer; the identity, by which the next start knows
//! that the node is in a swarm, last. What fails leaves nothing behind.

use std::cell::Cell;
use std::time::Duration;

use async_io::Timer;

use super::facts;
use super::gossiping::Kept;
use super::handle::{Failure, JoinRequest};
use super::identity::{self, Identity};
use super::node::Host;
use super::papers;
use crate::base::chain;
use crate::host::peers::{self, Clocks, DialError, Endpoint, Expected, PORT, Papers, resolve};
use crate::host::pki::{Credentials, NodeKey, Trust};
use crate::host::{address, clock};
use crate::logic::manager::wire;
use crate::model::join_token::JoinToken;
use crate::model::node::Role;
use crate::model::peer::{Call, ManagerAddress, Message, Refusal};
use crate::model::schema::BASE_LEVEL;

/// The longest that a join may take (Docker's).
const JOIN_MAX: Duration = Duration::from_secs(20);

/// Managers that one may be sent on to before the next one named is asked.
const HOPS_MAX: usize = 4;

/// The longest that telling the cluster of a node that does not begin may take.
const WITHDRAW_MAX: Duration = Duration::from_secs(5);

/// Between two tries while the managers have no leader.
const BUSY_WAIT: Duration = Duration::from_millis(500);

/// What a machine asks with. A manager may have taken it in and its answer been lost: who asks again with
/// the same is the same node, and no other one is left behind there.
#[derive(Debug)]
pub(super) struct Attempt {
    token: String,
    key: NodeKey,
}

impl Attempt {
    /// The one before where it was with this token, else a new one.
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
    /// Joins a cluster. `attempt` is kept from one try to the next.
    ///
    /// # Errors
    /// [`Failure::Invalid`] for what cannot be used, [`Failure::Join`] when no manager lets it join.
    pub(super) async fn join(
        &self,
        request: &JoinRequest,
        attempt: &mut Option<Attempt>,
    ) -> Result<(Identity, Role), Failure> {
        let token: JoinToken =
            request.token.parse().map_err(|err| Failure::Invalid(format!("{err}")))?;
        let chosen = identity::join_addresses(&request.advertise, &request.listen);
        let (advertise, listen) = chosen.map_err(|why| {
            // A board that has just booted waits for its network.
            let mut given = [&request.advertise, &request.listen].into_iter();
            match given.find_map(|text| address::without_address(text)) {
                Some(link) => Failure::Join(format!("interface {link} has no address yet")),
                None => Failure::Invalid(why),
            }
        })?;
        if request.managers.is_empty() {
            return Err(Failure::Invalid("name a manager to join, as HOST:PORT".to_owned()));
        }
        let asks = Attempt::with(&request.token, attempt.take())?;
        let key = &mut attempt.insert(asks).key;
        // Before anybody is asked: the answer would have to be given back.
        self.end_last_swarm()?;
        let asked = peers::JoinRequest {
            advertise: advertise.clone(),
            availability: request.availability,
            // The manager's level is unknown. The first session sends the full description.
            description: wire::encode_description(
                &facts::as_of_now(&self.facts.description, &self.runtime),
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
            if let Err(err) = papers::remove(&self.data) {
                log::warn!("cannot remove the papers of a join: {}", chain::text(&err));
            }
            withdraw(&papers.credentials, &papers.managers).await;
            return Err(failure);
        }
        Ok((made, verified.role))
    }

    /// Tells the cluster that this node, which has just joined, cannot begin.
    pub(super) async fn withdraw(&self) {
        let papers = Credentials::read(self.data.path(), None);
        match (papers, papers::read_managers(&self.data)) {
            (Ok(Some(credentials)), Ok(managers)) => withdraw(&credentials, &managers).await,
            (_, _) => log::warn!("the swarm cannot be told that this node does not join it"),
        }
    }

    fn keep(&self, made: &Identity, papers: &Papers) -> Result<(), Failure> {
        let failed = |err: &dyn std::error::Error| Failure::Host(chain::text(err));
        self.empty_log().map_err(|err| failed(&err))?;
        papers::write_managers(&self.data, &papers.managers).map_err(|err| failed(&err))?;
        let kept = Kept { keys: papers.gossip_keys.clone(), ..Kept::default() };
        papers::write_gossip(&self.data, &kept).map_err(|err| failed(&err))?;
        papers.credentials.write(self.data.path(), None).map_err(|err| failed(&err))?;
        self.keep_identity(made)
    }
}

/// Asks each manager in turn, and whoever they name as the leader; while they have none, again. `last`
/// is why then. The key is another one where the node that it makes was forgotten.
async fn ask_all(
    managers: &[String],
    token: &JoinToken,
    key: &mut NodeKey,
    request: &peers::JoinRequest,
    last: &Cell<String>,
) -> Result<Papers, Failure> {
    loop {
        let (mut failed, mut busy, mut hope) = (None, false, false);
        for manager in managers {
            match ask(manager, token, key, request).await {
                Ok(papers) => return Ok(papers),
                Err(AskError::Resolve(err)) => {
                    hope |= !matches!(err, peers::ResolveError::Form(_));
                    failed = failed.or(Some(chain::text(&err)));
                }
                // An earlier try was taken in and did not hear so, and its node was removed since.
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

/// Another try with the same token at the same address would hear the same.
const fn is_final(err: &DialError) -> bool {
    matches!(
        err,
        DialError::OtherRoot { .. }
            | DialError::NotAManager { .. }
            | DialError::Refused { refusal: Refusal::WrongSecret, .. }
    )
}

/// Tells a leader that a node that has just joined cannot begin, so that nobody misses it. What
/// cannot be told is seen by an operator, who removes the node.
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
        log::warn!("the swarm cannot be told that this node does not join it: remove it there");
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
) -> Result<Papers, AskError> {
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

    /// Its first try was taken in and the answer lost, so that its node was forgotten.
    #[test]
    fn who_was_forgotten_joins_as_another_node() {
        let authority = papers::new_authority(ClusterId::new(1)).unwrap();
        let own = papers::found(&authority, NodeId::new(1)).unwrap();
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
    fn who_asks_again_is_the_same_node() {
        let first = Attempt::with("a", None).unwrap();
        let key = first.key.pkcs8().to_vec();
        let again = Attempt::with("a", Some(first)).unwrap();
        assert_eq!(again.key.pkcs8(), key);
        let other = Attempt::with("b", Some(again)).unwrap();
        assert_ne!(other.key.pkcs8(), key, "another swarm's, perhaps");
    }
}
