//! Handles join and certificate renewal requests using the cluster's trust: its root CA and join
//! secrets.
//!
//! Every manager reads the trust from the store. A leader that finds none creates it.
//!
//! **Invariant:** a join response is sent only after the node is committed, and a certificate
//! carries the node's role from the store.

use std::net::SocketAddr;

use crate::base::error_chain;
use crate::base::id::{NodeId, RequestId};
use crate::daemon::event_loop::EventLoop;
use crate::daemon::event_loop::proposals::Waiter;
use crate::daemon::rpc::{PeerResponder, TrustError};
use crate::daemon::security::credentials::{self, Issuer};
use crate::daemon::sessions::addresses::{host_of, reached};
use crate::host::pki::{Root, SigningRequest};
use crate::logic::manager::io::{Command, CommandError, Reply};
use crate::logic::manager::{TooOld, wire};
use crate::model::node::{Availability, NodeDescription, NodeSpec, Role};
use crate::model::protocol::control::{Identity, REMOVED_MAX};
use crate::model::protocol::peer::{CertificateId, Join, Joined, Refusal, Renewed, SessionUpdate};
use crate::model::security::cluster_trust::{RESOURCE_KIND, RESOURCE_NAME};

/// A pending join request.
#[derive(Debug)]
pub(in crate::daemon) struct Joining {
    node: NodeId,
    role: Role,
    csr: Vec<u8>,
    availability: Availability,
    answer: PeerResponder<Joined>,
}

impl EventLoop {
    /// Handles a join request.
    pub(in crate::daemon) fn join_asked(
        &mut self,
        join: Join,
        from: SocketAddr,
        answer: PeerResponder<Joined>,
    ) {
        if self.lead.is_none() {
            let leader = self.node.links.leader();
            return say(&answer, Err(Refusal::NotLeader { leader }));
        }
        let Some(issuer) = &self.issuer else {
            let text = "the swarm's certificates are not ready yet".to_owned();
            return say(&answer, Err(Refusal::Busy(text)));
        };
        let Some(role) = issuer.trust.role_of(join.secret) else {
            log::warn!("a machine at {from} wants to join with a token that is not valid");
            return say(&answer, Err(Refusal::WrongSecret));
        };
        let (description, known) = match wire::decode_description(&join.description) {
            // The version stays empty until the node's first session, which confirms the join.
            Ok((it, known)) => {
                (Box::new(NodeDescription { engine_version: String::new(), ..it }), known)
            }
            Err(err) => return say(&answer, Err(Refusal::Other(error_chain::format(&err)))),
        };
        let cluster = self.node.seat.as_ref().map_or(0, |it| it.manager.feature_level());
        if role == Role::Manager && known < cluster {
            let old = TooOld { cluster, supported: known };
            return say(&answer, Err(Refusal::Other(old.to_string())));
        }
        // The node id derives from the CSR, so a retry maps to the same node and request id.
        let node = match SigningRequest::parse(&join.csr) {
            Ok(request) => request.node(),
            Err(err) => return say(&answer, Err(Refusal::Other(err.to_string()))),
        };
        let address = reached(&join.advertise, from);
        let host = host_of(&address).to_owned();
        let Join { csr, availability, .. } = join;
        // A manager's address is recorded at its first session, once it is running.
        let command =
            Command::AddNode { id: node, description, role, address: host, manager: None };
        let joining = Joining { node, role, csr, availability, answer };
        self.put_as(RequestId(node.0), command, Waiter::Join(Box::new(joining)));
    }

    /// Completes a join after its `AddNode` command has been committed or has failed.
    pub(in crate::daemon) fn joined(
        &mut self,
        joining: Joining,
        result: Result<Reply, CommandError>,
    ) {
        let Joining { node, role, csr, availability, answer } = joining;
        if let Err(err) = result {
            return say(&answer, Err(Refusal::Busy(err.to_string())));
        }
        let stored = self.node.seat.as_ref().and_then(|it| it.manager.store().node(node));
        let Some(stored) = stored else {
            // An earlier attempt added the node, its response was lost, and a user has since
            // removed it.
            return say(&answer, Err(Refusal::Removed));
        };
        let papers = self.papers(node, role, &csr);
        let papers = papers.map(|(certificate, roots)| Joined {
            certificate,
            roots,
            managers: self.own.managers.clone(),
            gossip_keys: self.issuer.as_ref().map_or(Vec::new(), |it| it.trust.gossip_keys.clone()),
        });
        if papers.is_ok() {
            log::info!("node {node} has joined as a {role:?}");
        }
        say(&answer, papers);
        if stored.spec.availability != availability {
            let spec = NodeSpec { availability, ..stored.spec.clone() };
            let (id, version) = (node, stored.meta.version);
            self.put(Command::UpdateNode { id, version, spec }, Waiter::Nobody);
        }
    }

    /// Removes a node that joined but could not persist its credentials or start.
    pub(in crate::daemon) fn withdraw(&mut self, id: NodeId) {
        let store = self.node.seat.as_ref().filter(|_| self.lead.is_some());
        let Some(node) = store.and_then(|seat| seat.manager.store().node(id)) else { return };
        log::info!("removing node {id}, which joined but never started");
        if node.spec.role == Role::Manager {
            let spec = NodeSpec { role: Role::Worker, ..node.spec.clone() };
            let version = node.meta.version;
            self.put(Command::UpdateNode { id, version, spec }, Waiter::Nobody);
        }
        self.put(Command::RemoveNode { id, force: true }, Waiter::Nobody);
    }

    /// Handles a renewal request. The new certificate carries the node's desired role.
    pub(in crate::daemon) fn renew_asked(
        &mut self,
        node: NodeId,
        csr: &[u8],
        answer: &PeerResponder<Renewed>,
    ) {
        let Some(seat) = self.node.seat.as_ref().filter(|_| self.lead.is_some()) else {
            let leader = self.node.links.leader();
            return say(answer, Err(Refusal::NotLeader { leader }));
        };
        let Some(stored) = seat.manager.store().node(node) else {
            return say(answer, Err(Refusal::Removed));
        };
        // A demoted manager keeps its role until it has left the Raft group.
        let member = seat.manager.raft().is_participant(node);
        let role = if member { Role::Manager } else { stored.spec.role };
        let papers = self.papers(node, role, csr);
        say(answer, papers.map(|(certificate, roots)| Renewed { certificate, roots }));
    }

    fn papers(
        &self,
        node: NodeId,
        role: Role,
        csr: &[u8],
    ) -> Result<(Vec<u8>, Vec<Vec<u8>>), Refusal> {
        let (Some(issuer), Some(seat)) = (&self.issuer, &self.node.seat) else {
            return Err(Refusal::Busy("the swarm's certificates are not ready yet".to_owned()));
        };
        let issued = issuer.issue(csr, node, role, seat.manager.store());
        let certificate = issued.map_err(|err| Refusal::Other(err.to_string()))?;
        Ok((certificate, issuer.trust.roots.clone()))
    }

    /// Applies the trust from the store. A leader that finds none creates it.
    pub(in crate::daemon) fn look_at_trust(&mut self) {
        let Some(seat) = &self.node.seat else { return };
        let had = self.issuer.as_ref().map(|issuer| issuer.version);
        match Issuer::newer(seat.manager.store(), had) {
            Ok(Some(issuer)) if self.lead.is_none() && self.is_of_long_ago(&issuer) => {}
            Ok(Some(issuer)) => self.trust(issuer),
            Ok(None) if self.issuer.is_none() => self.make_trust(),
            Ok(None) => {}
            Err(err) => self.broken = Some(format!("the swarm's root cannot be used: {err}")),
        }
    }

    /// Whether the store's roots predate this node's certificate, as happens while a manager
    /// catches up. The roots received with the certificate are then newer.
    fn is_of_long_ago(&self, issuer: &Issuer) -> bool {
        let own = self.node.links.certificate_id();
        issuer.roots().is_ok_and(|roots| !is_issued_by(&own, &roots))
    }

    fn trust(&mut self, issuer: Issuer) {
        let links = &self.node.links;
        let roots = issuer.roots().map_err(TrustError::from);
        if let Err(err) = roots.and_then(|roots| links.set_roots(roots)) {
            log::error!("the swarm's roots cannot be used: {}", error_chain::format(&err));
        }
        links.endpoint().trust().set_removed(issuer.trust.removed.iter().copied().collect());
        let roots = issuer.trust.roots.clone();
        let keys = issuer.trust.gossip_keys.clone();
        self.issuer = Some(issuer);
        // The certificate may come from a root that was lost before it reached the store.
        let own = links.credentials();
        if links.endpoint().trust().verify(own.certificate()).is_err() {
            links.renew();
        }
        self.identify_proxy();
        self.install_gossip_keys(keys.clone());
        self.tell_all(SessionUpdate::Roots(roots), false);
        self.tell_all(SessionUpdate::GossipKeys(keys), false);
    }

    fn make_trust(&mut self) {
        let now = self.clock.mono();
        let Some(lead) = &mut self.lead else { return };
        if lead.rotation.waits(now) || std::mem::replace(&mut lead.trust_asked, true) {
            return;
        }
        let made = match self.founding.take() {
            Some(authority) => Ok(authority),
            None => credentials::new_authority(self.identity.cluster),
        };
        let made = made.map_err(|err| err.to_string());
        let life = self.certificate_life;
        let made = made.and_then(|authority| {
            let trust = credentials::new_trust(&authority, life).map_err(|err| err.to_string())?;
            self.founding = Some(authority);
            trust.encode().map_err(|err| err.to_string())
        });
        match made {
            Ok(payload) => {
                let (kind, name) = (RESOURCE_KIND.to_owned(), RESOURCE_NAME.to_owned());
                self.put(Command::SetResource { kind, name, payload }, Waiter::Trust);
            }
            Err(err) => self.broken = Some(format!("cannot make the swarm's root: {err}")),
        }
    }

    /// Sends the proxy this node's credentials, the trusted roots and the removed nodes. Must be
    /// called whenever any of them may have changed.
    pub(in crate::daemon) fn identify_proxy(&self) {
        let links = &self.node.links;
        let own = links.credentials();
        self.node.plane.set_identity(Identity {
            certificate: own.certificate().to_vec(),
            key: own.key().pkcs8().to_vec(),
            roots: own.roots().iter().map(|root| root.der().to_vec()).collect(),
            removed: links.endpoint().trust().removed(REMOVED_MAX),
        });
    }

    /// Handles the result of writing the cluster's trust to the store.
    pub(in crate::daemon) fn trust_written(&mut self, done: bool) {
        let now = self.clock.mono();
        if let Some(lead) = &mut self.lead {
            lead.trust_asked = done;
            lead.rotation.refused(now, !done);
        }
    }
}

fn is_issued_by(certified: &CertificateId, roots: &[Root]) -> bool {
    roots.iter().any(|root| root.digest() == certified.root)
}

fn say<T>(answer: &PeerResponder<T>, result: Result<T, Refusal>) {
    if answer.try_send(result).is_err() {
        log::debug!("who asked went away before the answer");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::ClusterId;
    use crate::base::time::Wall;

    #[test]
    fn detects_roots_that_predate_the_node_certificate() {
        let root = || credentials::new_authority(ClusterId::new(1)).unwrap().root().clone();
        let (old, new) = (root(), root());
        let own = CertificateId { root: new.digest(), issued: Wall(0) };
        assert!(!is_issued_by(&own, std::slice::from_ref(&old)), "a manager that catches up");
        assert!(is_issued_by(&own, &[old, new.clone()]) && is_issued_by(&own, &[new]));
    }
}
