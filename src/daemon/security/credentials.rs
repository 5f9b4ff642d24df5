//! Certificate issuance from the cluster's trust (root CA and join secrets), and the node's files
//! for manager addresses and gossip state.
//!
//! A leader that finds no trust in the store creates it with [`new_trust`]; from then on the store
//! is authoritative. A node's own certificate and the manager addresses are in separate files.

use std::path::PathBuf;

use crate::base::id::{ClusterId, NodeId};
use crate::base::time::{Span, Wall};
use crate::daemon::discovery::gossip::StoredGossip;
use crate::host::disk::layout::DataRoot;
use crate::host::disk::state_file::{self, StateFileError};
use crate::host::os::clock;
use crate::host::os::entropy;
use crate::host::pki::{Authority, Credentials, NodeKey, PkiError, Root, SigningRequest};
use crate::host::secrets::vault;
use crate::logic::store::Store;
use crate::model::encoding::wire::Kind;
use crate::model::node::Role;
use crate::model::protocol::peer::{CertificateId, MANAGERS_MAX, ManagerAddress};
use crate::model::security::cluster_trust::{ClusterTrust, RESOURCE_KIND, RESOURCE_NAME};
use crate::model::security::join_token::{JoinSecret, JoinToken, RootDigest};
use crate::model::security::validity::{CERTIFICATE_LIFETIME, TimeSources, Validity};

/// Format version of the manager addresses file.
const MANAGERS_VERSION: u16 = 1;

/// The resolution of certificate timestamps.
const SECOND: Span = Span::from_secs(1);

/// Format version of the gossip file.
const GOSSIP_KEYS_VERSION: u16 = 1;

/// The cluster's trust, with the root key loaded for signing.
#[derive(Debug)]
pub(in crate::daemon) struct Issuer {
    pub(in crate::daemon) trust: ClusterTrust,
    authority: Authority,
    digest: RootDigest,
    /// The version of the store resource that this was loaded from.
    pub(in crate::daemon) version: u64,
    updated: Wall,
}

impl Issuer {
    /// Loads the issuer from the store, unless its version is `had`.
    ///
    /// # Errors
    /// If the stored trust is invalid.
    pub(in crate::daemon) fn newer(
        store: &Store,
        had: Option<u64>,
    ) -> Result<Option<Self>, String> {
        let Some(resource) = store.resource_named(RESOURCE_KIND, RESOURCE_NAME) else {
            return Ok(None);
        };
        let version = resource.meta.version;
        if had == Some(version) {
            return Ok(None);
        }
        let trust = ClusterTrust::decode(&resource.payload).map_err(|err| err.to_string())?;
        let key = NodeKey::from_pkcs8(trust.key.clone()).map_err(|err| err.to_string())?;
        let root = trust.roots.first().cloned().unwrap_or_default();
        let authority = Authority::from_parts(root, key).map_err(|err| err.to_string())?;
        let (digest, updated) = (authority.root().digest(), resource.meta.updated);
        Ok(Some(Self { trust, authority, digest, version, updated }))
    }

    /// The roots that nodes are to trust.
    pub(in crate::daemon) fn roots(&self) -> Result<Vec<Root>, PkiError> {
        self.trust.roots.iter().cloned().map(Root::parse).collect()
    }

    /// Issues a certificate for a CSR.
    pub(in crate::daemon) fn issue(
        &self,
        csr: &[u8],
        node: NodeId,
        role: Role,
        store: &Store,
    ) -> Result<Vec<u8>, PkiError> {
        // Timestamps have whole seconds, so add one to make this later than all earlier
        // certificates.
        let base = Wall(self.base(store).0.saturating_add(SECOND.0));
        let validity = Validity::from_base(base, self.trust.cert_lifetime);
        self.authority.issue(&SigningRequest::parse(csr)?, node, role, validity)
    }

    /// The base time for new certificates, which is never before the store's node and trust
    /// timestamps.
    pub(in crate::daemon) fn base(&self, store: &Store) -> Wall {
        let nodes = store.nodes().map(|node| node.meta.updated);
        let newest = nodes.max().unwrap_or_default().max(self.updated).max(self.renewed_from());
        times(&self.authority, newest).base()
    }

    /// Whether a certificate needs early renewal: another root issued it, or it may predate the
    /// last forced renewal.
    pub(in crate::daemon) fn is_stale(&self, certified: &CertificateId) -> bool {
        certified.root != self.digest || certified.issued <= self.renewed_from()
    }

    /// Certificates issued up to this time must be renewed. New ones are dated later regardless of
    /// the clock, or they would be renewed in a loop.
    fn renewed_from(&self) -> Wall {
        let since = self.trust.renew_since;
        if since > Wall(0) { Wall(since.0.saturating_add(SECOND.0)) } else { since }
    }

    /// Whether the trust has been unchanged for `age`. False if the wall clock is before the build
    /// time.
    pub(in crate::daemon) fn is_older(&self, now: Wall, age: Span) -> bool {
        now >= clock::build_time() && now.0.saturating_sub(self.updated.0) >= age.0
    }

    /// The join token for a role.
    pub(in crate::daemon) fn token(&self, role: Role) -> JoinToken {
        let secret = JoinSecret(self.trust.secret(role));
        JoinToken { root: self.authority.root().digest(), secret }
    }
}

fn times(authority: &Authority, newest_in_log: Wall) -> TimeSources {
    TimeSources {
        system: clock::wall(),
        build: clock::build_time(),
        root_not_before: authority.root().validity().not_before,
        newest_in_log,
    }
}

/// Generates the root CA for a new cluster.
pub(in crate::daemon) fn new_authority(cluster: ClusterId) -> Result<Authority, PkiError> {
    Authority::generate(cluster, clock::wall().max(clock::build_time()))
}

/// Creates the trust for a new root, with random join secrets and a gossip key.
pub(in crate::daemon) fn new_trust(
    authority: &Authority,
    life: Span,
) -> std::io::Result<ClusterTrust> {
    Ok(ClusterTrust {
        roots: vec![authority.root().der().to_vec()],
        key: authority.key().pkcs8().to_vec(),
        worker_secret: entropy::u128()?,
        manager_secret: entropy::u128()?,
        gossip_keys: vec![entropy::bytes32()?],
        cert_lifetime: life,
        next_key: None,
        renew_since: Wall(0),
        removed: Vec::new(),
    })
}

/// Issues the credentials of a new cluster's first manager.
pub(in crate::daemon) fn found(
    authority: &Authority,
    node: NodeId,
) -> Result<Credentials, PkiError> {
    let key = NodeKey::generate()?;
    let validity = Validity::from_base(times(authority, Wall(0)).base(), CERTIFICATE_LIFETIME);
    let request = SigningRequest::parse(&key.create_csr()?)?;
    let certificate = authority.issue(&request, node, Role::Manager, validity)?;
    Credentials::new(key, certificate, vec![authority.root().clone()], clock::wall())
}

fn managers_path(data: &DataRoot) -> PathBuf {
    data.node().join("managers")
}

/// Reads the last known manager addresses. Empty on a node that created its cluster and is alone in
/// it.
pub(in crate::daemon) fn read_managers(
    data: &DataRoot,
) -> Result<Vec<ManagerAddress>, StateFileError> {
    let kept = state_file::read(&managers_path(data), Kind::MANAGERS, MANAGERS_VERSION)?;
    Ok(kept.unwrap_or_default())
}

/// Persists up to [`MANAGERS_MAX`] manager addresses.
pub(in crate::daemon) fn write_managers(
    data: &DataRoot,
    managers: &[ManagerAddress],
) -> Result<(), StateFileError> {
    let some = &managers[..managers.len().min(MANAGERS_MAX)];
    state_file::write(&managers_path(data), Kind::MANAGERS, MANAGERS_VERSION, some)
}

fn gossip_path(data: &DataRoot) -> PathBuf {
    data.node().join("gossip")
}

/// Reads the persisted gossip state.
pub(in crate::daemon) fn read_gossip(data: &DataRoot) -> Result<StoredGossip, StateFileError> {
    let kept = state_file::read(&gossip_path(data), Kind::GOSSIP_KEYS, GOSSIP_KEYS_VERSION)?;
    Ok(kept.unwrap_or_default())
}

/// Persists the gossip keys and peer addresses.
pub(in crate::daemon) fn write_gossip(
    data: &DataRoot,
    kept: &StoredGossip,
) -> Result<(), StateFileError> {
    state_file::write(&gossip_path(data), Kind::GOSSIP_KEYS, GOSSIP_KEYS_VERSION, kept)
}

/// Like [`write_gossip`] but without syncing, for when only addresses changed.
pub(in crate::daemon) fn write_gossip_lazily(
    data: &DataRoot,
    kept: &StoredGossip,
) -> Result<(), StateFileError> {
    state_file::write_unsynced(&gossip_path(data), Kind::GOSSIP_KEYS, GOSSIP_KEYS_VERSION, kept)
}

/// Removes the credentials, keys and addresses.
pub(in crate::daemon) fn remove(data: &DataRoot) -> Result<(), StateFileError> {
    state_file::remove(&gossip_path(data))?;
    state_file::remove(&managers_path(data))?;
    state_file::remove(&Credentials::path(data.path()))?;
    vault::remove(data)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reissued_certificate_is_not_stale_when_the_clock_is_behind() {
        let authority = new_authority(ClusterId::new(1)).unwrap();
        let mut trust = new_trust(&authority, CERTIFICATE_LIFETIME).unwrap();
        // The leader's clock was ahead when the renewal was forced.
        trust.renew_since = Wall(clock::wall().0 + Span::from_secs(100_000).0 + 999_999);
        let (digest, updated) = (authority.root().digest(), Wall(0));
        let issuer = Issuer { trust, authority, digest, version: 1, updated };
        let csr = NodeKey::generate().unwrap().create_csr().unwrap();
        let issued = issuer.issue(&csr, NodeId::new(1), Role::Worker, &Store::default()).unwrap();
        let issued = issuer.authority.root().verify(&issued).unwrap().validity.not_before;
        let certified = CertificateId { root: digest, issued };
        assert!(!issuer.is_stale(&certified), "{certified:?}");
        let old = CertificateId { issued: issuer.trust.renew_since, ..certified };
        assert!(issuer.is_stale(&old));
    }
}
