//! The node's trust store: root CAs, removed nodes and demoted managers. Shared by all connections.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use rustls::pki_types::{CertificateDer, UnixTime};
use skep_base::id::{ClusterId, NodeId};
use skep_base::sync::RwLock;
use skep_base::time::Wall;
use skep_model::node::Role;
use skep_model::protocol::peer::PeerIdentity;
use skep_model::security::cluster_trust::ROOTS_MAX;
use skep_model::security::join_token::RootDigest;
use skep_model::security::validity::Validity;
use webpki::{EndEntityCert, KeyUsage, anchor_from_trusted_cert};

use super::authority::role_unit;
use super::{PkiError, x509};

/// Maximum certificate size in bytes. A node's certificate is about 500.
const CERTIFICATE_BYTES_MAX: usize = 4 << 10;

/// A root certificate of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Root {
    der: Vec<u8>,
    cluster: ClusterId,
    validity: Validity,
}

/// A certificate whose chain is verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VerifiedCertificate {
    pub identity: PeerIdentity,
    /// The validity period, not yet checked against a clock.
    pub validity: Validity,
    /// The issuing root.
    pub root: RootDigest,
}

impl Root {
    /// Reads a root (DER).
    pub fn parse(der: Vec<u8>) -> Result<Self, PkiError> {
        const MALFORMED: PkiError = PkiError::Malformed { what: "root certificate" };
        if der.len() > CERTIFICATE_BYTES_MAX
            || anchor_from_trusted_cert(&CertificateDer::from(&der[..])).is_err()
        {
            return Err(MALFORMED);
        }
        let info = x509::certificate(&der).ok_or(MALFORMED)?;
        let cluster = info.subject.organization.parse().map_err(|_error| MALFORMED)?;
        Ok(Self { der, cluster, validity: info.validity })
    }

    /// The certificate (DER).
    #[must_use]
    pub fn der(&self) -> &[u8] {
        &self.der
    }

    /// Its digest, as in the join token.
    #[must_use]
    pub fn digest(&self) -> RootDigest {
        digest_of(&self.der)
    }

    /// The cluster that this root belongs to.
    #[must_use]
    pub(crate) const fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The validity period. It is not enforced.
    #[must_use]
    pub const fn validity(&self) -> Validity {
        self.validity
    }

    /// Verifies that this root issued the certificate, and parses it. The validity period is
    /// returned but not checked.
    ///
    /// # Errors
    /// This root did not issue it, or it does not name a node of the root's cluster.
    pub fn verify(&self, certificate: &[u8]) -> Result<VerifiedCertificate, PkiError> {
        const MALFORMED: PkiError = PkiError::Malformed { what: "certificate" };
        if certificate.len() > CERTIFICATE_BYTES_MAX {
            return Err(MALFORMED);
        }
        let der = CertificateDer::from(certificate);
        let leaf = EndEntityCert::try_from(&der).map_err(|_error| MALFORMED)?;
        let info = x509::certificate(certificate).ok_or(MALFORMED)?;
        let root = CertificateDer::from(&self.der[..]);
        let anchor = anchor_from_trusted_cert(&root).map_err(|_error| MALFORMED)?;
        // webpki requires a time. Use `not_before`, at which every certificate is valid.
        let first = Duration::from_micros(info.validity.not_before.0);
        leaf.verify_for_usage(
            &[webpki::aws_lc_rs::ECDSA_P256_SHA256],
            &[anchor],
            &[],
            UnixTime::since_unix_epoch(first),
            KeyUsage::client_auth(),
            None,
            None,
        )
        .map_err(|_error| PkiError::Untrusted)?;
        let subject = &info.subject;
        let role =
            [Role::Manager, Role::Worker].into_iter().find(|it| role_unit(*it) == subject.unit);
        let cluster: ClusterId = subject.organization.parse().map_err(|_error| MALFORMED)?;
        if cluster != self.cluster {
            return Err(PkiError::Untrusted);
        }
        let identity = PeerIdentity {
            node: subject.common_name.parse().map_err(|_error| MALFORMED)?,
            role: role.ok_or(MALFORMED)?,
            cluster,
            expires: info.validity.not_after,
        };
        Ok(VerifiedCertificate { identity, validity: info.validity, root: self.digest() })
    }
}

/// sha256 of a certificate.
pub(crate) fn digest_of(der: &[u8]) -> RootDigest {
    let mut bytes = [0; 32];
    bytes.copy_from_slice(digest(&SHA256, der).as_ref());
    RootDigest(bytes)
}

/// A node's trust store. Clones share state, so a change applies to every connection's next check.
#[derive(Clone, Debug)]
pub struct Trust {
    state: Arc<RwLock<State>>,
}

#[derive(Debug)]
struct State {
    roots: Vec<Root>,
    removed: BTreeSet<NodeId>,
    workers: BTreeMap<NodeId, Wall>,
}

impl Trust {
    /// Creates a store with these roots and no removed nodes.
    ///
    /// # Errors
    /// As [`Self::set_roots`].
    pub fn new(roots: Vec<Root>) -> Result<Self, PkiError> {
        check_roots(&roots, None)?;
        let state = State { roots, removed: BTreeSet::new(), workers: BTreeMap::new() };
        Ok(Self { state: Arc::new(RwLock::new(state)) })
    }

    /// The trusted roots. The first issues new certificates.
    #[must_use]
    pub(crate) fn roots(&self) -> Vec<Root> {
        self.read(|state| state.roots.clone())
    }

    /// Replaces the trusted roots.
    ///
    /// # Errors
    /// The list is empty, is longer than [`ROOTS_MAX`], or contains another cluster's root.
    pub fn set_roots(&self, roots: Vec<Root>) -> Result<(), PkiError> {
        check_roots(&roots, self.read(|state| state.roots.first().map(Root::cluster)))?;
        self.write(|state| state.roots = roots);
        Ok(())
    }

    /// Replaces the set of removed nodes, which are refused regardless of their certificates.
    pub fn set_removed(&self, removed: BTreeSet<NodeId>) {
        if self.read(|state| state.removed != removed) {
            self.write(|state| state.removed = removed);
        }
    }

    /// Adds a node to the removed set.
    pub fn add_removed(&self, node: NodeId) {
        self.write(|state| state.removed.extend([node]));
    }

    /// Returns up to `limit` removed nodes.
    #[must_use]
    pub fn removed(&self, limit: usize) -> Vec<NodeId> {
        self.read(|state| state.removed.iter().copied().take(limit).collect())
    }

    /// Whether a node was removed.
    #[must_use]
    pub(crate) fn is_removed(&self, node: NodeId) -> bool {
        self.read(|state| state.removed.contains(&node))
    }

    /// Sets the nodes that are workers, each with the store time as of which that is known. Their
    /// certificates issued up to that time no longer authorise manager calls.
    ///
    /// A newer certificate is accepted, because this store may be behind and that node may be the
    /// leader by now.
    pub fn set_workers(&self, workers: BTreeMap<NodeId, Wall>) {
        if self.read(|state| state.workers != workers) {
            self.write(|state| state.workers = workers);
        }
    }

    /// Whether the node is known to be a worker as of `issued` or later.
    #[must_use]
    pub(crate) fn is_demoted(&self, node: NodeId, issued: Wall) -> bool {
        self.read(|state| state.workers.get(&node).is_some_and(|since| issued <= *since))
    }

    /// Verifies that a trusted root issued the certificate. Expiry and removal are not checked
    /// here, so that the caller can refuse the peer with a reason.
    ///
    /// # Errors
    /// No trusted root issued it, or it does not name a node of the cluster.
    pub fn verify(&self, certificate: &[u8]) -> Result<VerifiedCertificate, PkiError> {
        let mut result = Err(PkiError::Untrusted);
        for root in self.roots() {
            result = root.verify(certificate);
            if result.is_ok() {
                break;
            }
        }
        result
    }

    fn read<T>(&self, reader: impl FnOnce(&State) -> T) -> T {
        reader(&self.state.read())
    }

    fn write(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state.write());
    }
}

fn check_roots(roots: &[Root], cluster: Option<ClusterId>) -> Result<(), PkiError> {
    let cluster = cluster.or_else(|| roots.first().map(Root::cluster));
    let has_foreign_root = roots.iter().any(|root| Some(root.cluster()) != cluster);
    if roots.is_empty() || roots.len() > ROOTS_MAX || has_foreign_root {
        return Err(PkiError::Malformed { what: "set of roots" });
    }
    Ok(())
}
