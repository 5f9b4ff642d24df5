//! A manager's certificate authority: signs the certificates of joins and renewals, and serves the
//! users' requests for tokens and roots.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;

use skep_base::error_chain;
use skep_base::id::{ClusterId, NodeId};
use skep_base::time::Span;
use skep_host::pki::{Authority, SigningRequest, subject_and_key};
use skep_logic::command::Command;
use skep_logic::manager::{Manager, wire};
use skep_logic::node::Node;
use skep_logic::node::io::Input;
use skep_logic::security::admission::{self, Candidate};
use skep_logic::store::Store;
use skep_logic::trust::TrustRecord;
use skep_model::address::advertised_or_source;
use skep_model::node::Role;
use skep_model::protocol::peer::{Join, Joined, Refusal, Renewed};
use skep_model::security::cluster_trust::ClusterTrust;
use skep_model::security::join_token::{JoinSecret, JoinToken};
use skep_model::security::validity::CERTIFICATE_LIFETIME;
use skep_os::{clock, entropy};

use super::certificates;
use crate::error::RequestError;
use crate::requests::{Tokens, TrustChange, check_certificate_lifetime};
use crate::rpc::{PeerResponder, respond};

const NOT_READY: &str = "the swarm's certificates are not ready yet";

pub(crate) struct ClusterCa {
    cluster: ClusterId,
    /// The root CA and certificate lifetime of a new cluster.
    bootstrap_root: OnceCell<Authority>,
    bootstrap_lifetime: Span,
    /// The CSR and the caller of each node that is being added to the store.
    joins: BTreeMap<NodeId, (Vec<u8>, PeerResponder<Joined>)>,
}

impl ClusterCa {
    pub(crate) fn new(cluster: ClusterId, root: Option<Authority>) -> Self {
        let (bootstrap_root, joins) =
            (root.map(OnceCell::from).unwrap_or_default(), BTreeMap::new());
        Self { cluster, bootstrap_root, bootstrap_lifetime: CERTIFICATE_LIFETIME, joins }
    }

    pub(crate) const fn set_bootstrap_lifetime(&mut self, lifetime: Span) {
        self.bootstrap_lifetime = lifetime;
    }

    /// Generates a new cluster's trust. A retry uses the same root.
    pub(crate) fn new_trust(&self) -> Result<ClusterTrust, Box<dyn std::error::Error>> {
        let generated = certificates::new_authority(self.cluster)?;
        let root = self.bootstrap_root.get_or_init(|| generated);
        Ok(certificates::new_trust(root, self.bootstrap_lifetime)?)
    }

    /// Authenticates a join request. The node's decision goes to [`Self::finish_join`].
    pub(crate) fn start_join(
        &mut self,
        leader: Result<&Node, Refusal>,
        join: Join,
        source: SocketAddr,
        responder: PeerResponder<Joined>,
    ) -> Option<Input> {
        let candidate = leader.and_then(|leader| authenticate(issuer(leader)?.1, &join, source));
        let candidate = candidate.map_err(|refusal| respond(&responder, Err(refusal))).ok()?;
        self.joins.insert(candidate.node, (join.csr, responder));
        Some(Input::Join(Box::new(candidate), join.availability))
    }

    pub(crate) fn finish_join(&mut self, leader: &Node, node: NodeId, role: Result<Role, Refusal>) {
        let Some((csr, responder)) = self.joins.remove(&node) else { return };
        let joined = role.and_then(|role| {
            let Renewed { certificate, roots } = issue(leader, &csr, node, role)?;
            log::info!("node {node} has joined as a {role:?}");
            let managers = leader.session().managers().to_vec();
            let gossip_keys = issuer(leader)?.1.trust().gossip_keys.clone();
            Ok(Joined { certificate, roots, managers, gossip_keys })
        });
        respond(&responder, joined);
    }

    pub(crate) fn cancel_joins(&mut self) {
        self.joins.clear();
    }

    /// Returns the command for a user's change to the join tokens or the CA.
    pub(crate) fn change(
        &self,
        change: TrustChange,
        trust: Option<&TrustRecord>,
        store: &Store,
    ) -> Result<Command, RequestError> {
        let failed = |err: &dyn std::fmt::Display| RequestError::Host(err.to_string());
        let record = record_for_user(trust)?;
        let mut trust = record.trust().clone();
        match change {
            TrustChange::Tokens(roles) => {
                for role in roles {
                    let secret = entropy::u128().map_err(|err| failed(&err))?;
                    match role {
                        Role::Worker => trust.worker_secret = secret,
                        Role::Manager => trust.manager_secret = secret,
                    }
                }
            }
            TrustChange::Certificates { validity, new_root } => {
                if let Some(lifetime) = validity {
                    check_certificate_lifetime(lifetime)?;
                    trust.cert_lifetime = lifetime;
                }
                if new_root {
                    let root =
                        certificates::new_authority(self.cluster).map_err(|err| failed(&err))?;
                    let (der, key) = (root.root().der().to_vec(), root.key().pkcs8().to_vec());
                    if !trust.start_rotation(der, key, record.base_time(clock::wall(), store)) {
                        return Err(RequestError::Invalid(
                            "earlier CA rotations are in progress, and some nodes still use an old \
                             root: wait until they reconnect (skep node ls), or remove them from \
                             the swarm"
                                .into(),
                        ));
                    }
                }
            }
        }
        record.replace_with(&trust).map_err(|err| failed(&err))
    }
}

/// Returns the join tokens and the root CA.
pub(crate) fn tokens(trust: Option<&TrustRecord>) -> Result<Tokens, RequestError> {
    let record = record_for_user(trust)?;
    let trust = record.trust();
    let [worker, manager] = [Role::Worker, Role::Manager].map(|role| {
        JoinToken { root: record.root(), secret: JoinSecret(trust.secret(role)) }.to_string()
    });
    let root = if trust.next_key.is_some() { trust.roots.last() } else { trust.roots.first() };
    let root = root.cloned().unwrap_or_default();
    let (root_subject, root_public_key) = subject_and_key(&root).unwrap_or_default();
    Ok(Tokens {
        worker,
        manager,
        root_subject,
        root_public_key,
        root,
        rotating: trust.is_rotating(),
        validity: trust.cert_lifetime,
    })
}

pub(crate) fn renew(leader: &Node, node: NodeId, csr: &[u8]) -> Result<Renewed, Refusal> {
    issue(leader, csr, node, admission::renewal_role(issuer(leader)?.0, node)?)
}

fn record_for_user(trust: Option<&TrustRecord>) -> Result<&TrustRecord, RequestError> {
    trust.ok_or_else(|| RequestError::Host(format!("{NOT_READY}, try again")))
}

fn issuer(leader: &Node) -> Result<(&Manager, &TrustRecord), Refusal> {
    leader.manager().zip(leader.trust()).ok_or_else(|| Refusal::Busy(NOT_READY.to_owned()))
}

/// Checks the join secret, and only then parses the rest of the request.
fn authenticate(
    record: &TrustRecord,
    join: &Join,
    source: SocketAddr,
) -> Result<Candidate, Refusal> {
    let role = admission::authenticate(record, join.secret)
        .inspect_err(|_| log::warn!("a host at {source} tried to join with an invalid token"))?;
    let (description, feature_level) = wire::decode_description(&join.description)
        .map_err(|err| Refusal::Other(error_chain::format(&err)))?;
    let csr = SigningRequest::parse(&join.csr).map_err(|err| Refusal::Other(err.to_string()))?;
    let address = advertised_or_source(&join.advertise, source);
    Ok(Candidate { node: csr.node(), role, address, description, feature_level })
}

fn issue(leader: &Node, csr: &[u8], node: NodeId, role: Role) -> Result<Renewed, Refusal> {
    let (manager, record) = issuer(leader)?;
    let certificate = certificates::issue(record, manager.store(), csr, node, role)
        .map_err(|err| Refusal::Other(err.to_string()))?;
    Ok(Renewed { certificate, roots: record.trust().roots.clone() })
}
