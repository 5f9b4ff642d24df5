//! Node certificates as plain data: issuance, renewal, role changes and the TLS handshake's check.

use skep_base::time::{Span, Wall};
use skep_logic::manager::Manager;
use skep_logic::node::io::Input;
use skep_logic::security::admission;
use skep_logic::trust::TrustRecord;
use skep_model::node::Role;
use skep_model::protocol::peer::CertificateId;
use skep_model::security::join_token::RootDigest;

use super::joins::Caller;
use super::{MachineEvent, World};
use crate::trace::trace;

/// The resolution of certificate timestamps.
const SECOND: Span = Span::from_secs(1);

/// A node's certificate and trusted roots, as persisted.
#[derive(Clone, Debug)]
pub(crate) struct Credentials {
    pub role: Role,
    pub certificate: CertificateId,
    pub roots: Vec<RootDigest>,
}

/// A simulated root certificate is 32 opaque bytes, which are also its digest.
pub(super) fn digest(root: &[u8]) -> RootDigest {
    RootDigest(root.try_into().expect("a root has 32 bytes"))
}

pub(super) fn digests(roots: &[Vec<u8>]) -> Vec<RootDigest> {
    roots.iter().map(|root| digest(root)).collect()
}

impl Credentials {
    /// Issues a certificate from the cluster's current root.
    pub(super) fn issue(record: &TrustRecord, manager: &Manager, role: Role, now: Wall) -> Self {
        let start = record.new_validity(now, manager.store()).not_before;
        let certificate =
            CertificateId { root: record.root(), issued: Wall(start.0 - start.0 % SECOND.0) };
        Self { role, certificate, roots: digests(&record.trust().roots) }
    }

    /// The credentials of a new cluster's first manager.
    pub(super) fn for_first_manager(root: &[u8], now: Wall) -> Self {
        let root = digest(root);
        Self {
            role: Role::Manager,
            certificate: CertificateId { root, issued: now },
            roots: vec![root],
        }
    }
}

impl World {
    /// Whether two nodes trust each other's certificates. Counts the refusal otherwise.
    pub(super) fn handshake(&mut self, a: usize, b: usize) -> bool {
        let both = self.machines[a].credentials.as_ref().zip(self.machines[b].credentials.as_ref());
        let Some((one, other)) = both else { return false };
        let is_trusted = one.roots.contains(&other.certificate.root)
            && other.roots.contains(&one.certificate.root);
        if !is_trusted && a != b {
            trace!(self.now, "{a} and {b} do not trust each other");
            self.count("handshakes refused");
        }
        is_trusted || a == b
    }

    /// Asks the leader for a new certificate. After a failure, the leader repeats its request.
    pub(super) fn request_renewal(&mut self, machine: usize) {
        let it = &self.machines[machine];
        let caller = (machine, it.incarnation);
        let leader = if it.serves_sessions() { Some(machine) } else { self.any_leader(machine) };
        let Some(leader) = leader.filter(|leader| self.handshake(machine, *leader)) else { return };
        if let Some(delay) = self.transit_time(machine, leader) {
            self.schedule_on(leader, delay, MachineEvent::RenewalRequest(caller));
        }
    }

    /// Handles a renewal request on the leader.
    pub(super) fn issue_renewal(&mut self, leader: usize, caller: Caller) {
        let it = &self.machines[leader];
        let Some((manager, record)) = it.issuer() else { return };
        let Ok(role) = admission::renewal_role(manager, self.machines[caller.0].id) else { return };
        let credentials = Credentials::issue(record, manager, role, it.clock.now(self.now).wall);
        let is_stale = record.is_stale(&credentials.certificate);
        assert!(!is_stale, "invariant_a_new_certificate_is_not_stale: {credentials:?}");
        self.respond(leader, caller, MachineEvent::Renewed(Box::new(credentials)));
    }

    /// A certificate may be due at any time, so this does not wait for a request.
    pub(super) fn invariant_raft_members_stay_managers(&self) {
        for (manager, _) in self.machines.iter().filter_map(|it| it.issuer()) {
            for id in &manager.raft().members().voters {
                let role = admission::renewal_role(manager, *id).ok();
                assert_ne!(role, Some(Role::Worker), "invariant_raft_members_stay_managers: {id}");
            }
        }
    }

    /// Installs a renewed certificate.
    pub(super) fn complete_renewal(&mut self, machine: usize, credentials: Credentials) {
        let (role, issued, roots) =
            (credentials.role, credentials.certificate.issued, credentials.roots.len());
        trace!(self.now, "{machine} has a {role:?} certificate of {issued:?}, and {roots} roots");
        self.count("certificates renewed");
        let it = &mut self.machines[machine];
        (it.credentials, it.is_manager) = (Some(credentials), role == Role::Manager);
        self.feed(machine, Input::CertificateRenewed(role));
        self.reconnect(machine);
    }

    /// Whether every node's certificate has the node's role.
    pub(super) fn certificates_match_roles(&self) -> bool {
        self.machines.iter().all(|machine| {
            let stored = self.reference.store.node(machine.id).map(|node| node.spec.role);
            machine.credentials.as_ref().is_some_and(|credentials| Some(credentials.role) == stored)
        })
    }
}
