//! A manager's certificate authority: serves joins, renewals and token requests, and runs key and
//! certificate rotation on the leader.
//!
//! Every manager loads the cluster's trust (root CA and join secrets) from the store. A leader that
//! finds none creates it.

use std::net::SocketAddr;

use super::certificates::{self, Issuer};
use crate::base::error_chain;
use crate::base::id::{ClusterId, NodeId, RequestId};
use crate::base::time::{Now, Span, Time};
use crate::daemon::discovery::Discovery;
use crate::daemon::error::RequestError;
use crate::daemon::requests::{Tokens, TrustChange, check_certificate_lifetime};
use crate::daemon::rpc::{PeerResponder, Rpc};
use crate::host::os::{clock, entropy};
use crate::host::pki::{Authority, Root, SigningRequest, subject_and_key};
use crate::logic::dispatcher::Dispatcher;
use crate::logic::manager::io::{Command, CommandError, Reply};
use crate::logic::manager::{Manager, wire};
use crate::logic::security::admission::{self, Candidate};
use crate::logic::security::rotation::{self, Rotation};
use crate::logic::security::trust::{self, StoredTrust, TrustRecord};
use crate::logic::store::Store;
use crate::model::address::advertised_or_source;
use crate::model::node::{Availability, Role};
use crate::model::protocol::peer::{CertificateId, Join, Joined, ManagerAddress, Refusal, Renewed};
use crate::model::security::join_token::{JoinSecret, JoinToken};
use crate::model::security::validity::CERTIFICATE_LIFETIME;

const NOT_READY: &str = "the swarm's certificates are not ready yet";

/// A join whose node is being added to the store.
#[derive(Debug)]
pub(crate) struct PendingJoin {
    node: NodeId,
    role: Role,
    csr: Vec<u8>,
    availability: Availability,
    responder: PeerResponder<Joined>,
}

/// The CA state of this node. It is empty on a worker.
#[derive(Debug)]
pub(crate) struct ClusterCa {
    node: NodeId,
    cluster: ClusterId,
    /// `None` until the store has the cluster's trust.
    issuer: Option<Issuer>,
    /// The root CA and certificate lifetime of a new cluster, until the store has them.
    bootstrap_root: Option<Authority>,
    bootstrap_lifetime: Span,
    rotation: Rotation,
}

impl ClusterCa {
    pub(crate) fn new(node: NodeId, cluster: ClusterId, bootstrap_root: Option<Authority>) -> Self {
        let (bootstrap_lifetime, rotation) = (CERTIFICATE_LIFETIME, Rotation::default());
        Self { node, cluster, issuer: None, bootstrap_root, bootstrap_lifetime, rotation }
    }

    pub(crate) const fn set_bootstrap_lifetime(&mut self, lifetime: Span) {
        self.bootstrap_lifetime = lifetime;
    }

    pub(crate) fn record(&self) -> Option<&TrustRecord> {
        self.issuer.as_ref().map(|issuer| &issuer.record)
    }

    /// The rotation state, which belongs to one period of leadership.
    pub(crate) const fn rotation(&mut self) -> &mut Rotation {
        &mut self.rotation
    }

    pub(crate) fn deadline(&self, now: Time) -> Option<Time> {
        self.rotation.deadline(now)
    }

    /// Forgets the trust and the root key until the next [`Self::reload`].
    pub(crate) fn unload(&mut self) {
        self.issuer = None;
    }

    /// Applies a new version of the stored trust to `rpc`. Returns whether there was one.
    ///
    /// # Errors
    /// If the stored trust is invalid, which is fatal.
    pub(crate) fn reload(&mut self, manager: &Manager, rpc: &Rpc) -> Result<bool, String> {
        let invalid =
            |err: &dyn std::fmt::Display| format!("the swarm's root CA is invalid: {err}");
        let stored = StoredTrust::read(manager.store(), self.record());
        let Some(stored) = stored.map_err(|err| invalid(&err))? else { return Ok(false) };
        let issuer = Issuer::new(stored).map_err(|err| invalid(&err))?;
        let roots = issuer.roots();
        // While a manager catches up, its store's roots predate its own certificate. The roots
        // that came with the certificate are then newer.
        let is_outdated = |roots: &Vec<Root>| !is_issued_by(&rpc.certificate_id(), roots);
        if !manager.is_leader() && roots.as_ref().is_ok_and(is_outdated) {
            return Ok(false);
        }
        // A follower receives the roots in its session. Its store may replay an older list after a
        // restart, and without the leader's root it could never connect again.
        if manager.is_leader()
            && let Err(err) = roots.and_then(|roots| rpc.set_roots(roots))
        {
            log::error!("cannot use the swarm's root certificates: {}", error_chain::format(&err));
        }
        let trust = rpc.endpoint().trust();
        trust.set_removed(issuer.record.trust().removed.iter().copied().collect());
        self.issuer = Some(issuer);
        // The certificate may come from a root that was lost before it reached the store.
        if trust.verify(rpc.credentials().certificate()).is_err() {
            rpc.renew();
        }
        Ok(true)
    }

    /// Makes the leader trust the stored roots again. A renewal installs the roots that it was
    /// issued with, and a rotation may have removed one of them in the meantime.
    pub(crate) fn restore_roots(&self, rpc: &Rpc) {
        let Some(issuer) = &self.issuer else { return };
        if let Err(err) = issuer.roots().and_then(|roots| rpc.set_roots(roots)) {
            log::error!("cannot use the swarm's root certificates: {}", error_chain::format(&err));
        }
    }

    /// Runs the leader's rotation. Returns the command to propose, if a step is due.
    ///
    /// # Errors
    /// If a new cluster's trust cannot be generated, which is fatal.
    pub(crate) fn rotate(
        &mut self,
        now: Now,
        (store, dispatcher): (&Store, &Dispatcher),
        rpc: &Rpc,
        discovery: &Discovery,
    ) -> Result<Option<Command>, String> {
        let cx = rotation::Context {
            local: (self.node, rpc.certificate_id()),
            store,
            trust: self.issuer.as_ref().map(|issuer| &issuer.record),
            dispatcher,
            nodes_with_key: &|key| discovery.nodes_with_key(key),
            new_key: &|| entropy::bytes32().map_err(|err| err.to_string()),
        };
        let (mut outputs, mut proposal) = (Vec::new(), None);
        self.rotation.step(now, cx, &mut outputs);
        for output in outputs {
            match output {
                rotation::Output::CreateTrust => {
                    let failed = |err| format!("cannot create the swarm's root CA: {err}");
                    proposal = Some(self.create_trust().map_err(failed)?);
                }
                rotation::Output::Propose(command) => proposal = Some(command),
                rotation::Output::RenewCertificate => rpc.renew(),
            }
        }
        Ok(proposal)
    }

    /// Handles a join request. `leader` is this node's manager if it leads. Returns the command to
    /// propose, whose result goes to [`Self::finish_join`].
    pub(crate) fn start_join(
        &self,
        leader: Result<&Manager, Refusal>,
        join: Join,
        source: SocketAddr,
        responder: PeerResponder<Joined>,
    ) -> Option<(RequestId, Command, PendingJoin)> {
        let admitted = leader.and_then(|manager| {
            let candidate = self.authenticate(&join, source)?;
            Ok((candidate.node, candidate.role, admission::admit(manager, candidate)?))
        });
        let (node, role, (request, command)) =
            admitted.map_err(|refusal| respond(&responder, Err(refusal))).ok()?;
        let Join { csr, availability, .. } = join;
        Some((request, command, PendingJoin { node, role, csr, availability, responder }))
    }

    /// Responds to a join after its command has ended. May return a further command to propose.
    pub(crate) fn finish_join(
        &self,
        join: &PendingJoin,
        result: &Result<Reply, CommandError>,
        store: &Store,
        managers: &[ManagerAddress],
    ) -> Option<Command> {
        let PendingJoin { node, role, csr, availability, responder } = join;
        let confirmed = admission::confirm(store, *node, *availability, result);
        let follow_up = confirmed.map_err(|refusal| respond(responder, Err(refusal))).ok()?;
        let joined = self.issue(csr, *node, *role, store).map(|Renewed { certificate, roots }| {
            log::info!("node {node} has joined as a {role:?}");
            let keys = self.record().map(|record| record.trust().gossip_keys.clone());
            let (managers, gossip_keys) = (managers.to_vec(), keys.unwrap_or_default());
            Joined { certificate, roots, managers, gossip_keys }
        });
        respond(responder, joined);
        follow_up
    }

    /// Responds to a renewal request. `leader` is this node's manager if it leads.
    pub(crate) fn renew(
        &self,
        leader: Result<&Manager, Refusal>,
        node: NodeId,
        csr: &[u8],
        responder: &PeerResponder<Renewed>,
    ) {
        let renewed = leader.and_then(|manager| {
            self.issue(csr, node, admission::renewal_role(manager, node)?, manager.store())
        });
        respond(responder, renewed);
    }

    /// Returns the join tokens and the root CA.
    pub(crate) fn tokens(&self) -> Result<Tokens, RequestError> {
        let record = self.record_for_user()?;
        let trust = record.trust();
        let [worker, manager] = [Role::Worker, Role::Manager].map(|role| {
            JoinToken { root: record.root(), secret: JoinSecret(trust.secret(role)) }.to_string()
        });
        let root = if trust.next_key.is_some() { trust.roots.last() } else { trust.roots.first() };
        let root = root.cloned().unwrap_or_default();
        let (subject, public_key) = subject_and_key(&root).unwrap_or_default();
        Ok(Tokens {
            worker,
            manager,
            root_subject: subject.to_owned(),
            root_public_key: public_key.to_owned(),
            root,
            rotating: trust.is_rotating(),
            validity: trust.cert_lifetime,
        })
    }

    /// Returns the command for a user's change to the join tokens or the CA.
    pub(crate) fn change(
        &self,
        change: TrustChange,
        store: &Store,
    ) -> Result<Command, RequestError> {
        let failed = |err: &dyn std::fmt::Display| RequestError::Host(err.to_string());
        let record = self.record_for_user()?;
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
                                .to_owned(),
                        ));
                    }
                }
            }
        }
        record.replace_with(&trust).map_err(|err| failed(&err))
    }

    fn record_for_user(&self) -> Result<&TrustRecord, RequestError> {
        self.record().ok_or_else(|| RequestError::Host(format!("{NOT_READY}, try again")))
    }

    fn issuer_for_peer(&self) -> Result<&Issuer, Refusal> {
        self.issuer.as_ref().ok_or_else(|| Refusal::Busy(NOT_READY.to_owned()))
    }

    /// Checks the join secret, and only then parses the rest of the request.
    fn authenticate(&self, join: &Join, source: SocketAddr) -> Result<Candidate, Refusal> {
        let role = admission::authenticate(&self.issuer_for_peer()?.record, join.secret)
            .inspect_err(|_| {
                log::warn!("a host at {source} tried to join with an invalid token")
            })?;
        let (description, feature_level) = wire::decode_description(&join.description)
            .map_err(|err| Refusal::Other(error_chain::format(&err)))?;
        let csr =
            SigningRequest::parse(&join.csr).map_err(|err| Refusal::Other(err.to_string()))?;
        let address = advertised_or_source(&join.advertise, source);
        Ok(Candidate { node: csr.node(), role, address, description, feature_level })
    }

    fn issue(
        &self,
        csr: &[u8],
        node: NodeId,
        role: Role,
        store: &Store,
    ) -> Result<Renewed, Refusal> {
        let issuer = self.issuer_for_peer()?;
        let certificate =
            issuer.issue(csr, node, role, store).map_err(|err| Refusal::Other(err.to_string()))?;
        Ok(Renewed { certificate, roots: issuer.record.trust().roots.clone() })
    }

    fn create_trust(&mut self) -> Result<Command, Box<dyn std::error::Error>> {
        let root = self.bootstrap_root.take();
        let root = root.map_or_else(|| certificates::new_authority(self.cluster), Ok)?;
        // A retry uses the same root.
        let root = self.bootstrap_root.insert(root);
        Ok(trust::create(&certificates::new_trust(root, self.bootstrap_lifetime)?)?)
    }
}

fn is_issued_by(certificate: &CertificateId, roots: &[Root]) -> bool {
    roots.iter().any(|root| root.digest() == certificate.root)
}

fn respond<T>(responder: &PeerResponder<T>, result: Result<T, Refusal>) {
    if responder.try_send(result).is_err() {
        log::debug!("a node disconnected before its response");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::time::Wall;

    #[test]
    fn detects_roots_that_predate_the_node_certificate() {
        let root = || certificates::new_authority(ClusterId::new(1)).unwrap().root().clone();
        let (old, new) = (root(), root());
        let local = CertificateId { root: new.digest(), issued: Wall(0) };
        assert!(!is_issued_by(&local, std::slice::from_ref(&old)), "a manager that catches up");
        assert!(is_issued_by(&local, &[old, new.clone()]) && is_issued_by(&local, &[new]));
    }
}
