//! Generates root CAs and signs node certificates.

use skep_base::id::{ClusterId, NodeId};
use skep_base::time::{Span, Wall};
use skep_host::pki::{Authority, Credentials, NodeKey, PkiError, Root, SigningRequest};
use skep_logic::store::Store;
use skep_logic::trust::{StoredTrust, TrustRecord};
use skep_model::node::Role;
use skep_model::security::cluster_trust::ClusterTrust;
use skep_model::security::validity::{CERTIFICATE_LIFETIME, TimeSources, Validity};
use skep_os::{clock, entropy};

use crate::error::{Fatal, OrFatal};

/// Parses the issuing root and checks its key.
pub(crate) fn parse_trust(stored: StoredTrust) -> Result<TrustRecord, PkiError> {
    let authority = issuer(&stored.trust)?;
    let root = authority.root();
    Ok(TrustRecord::new(stored, root.digest(), root.validity().not_before, clock::build_time()))
}

/// Issues a certificate for a CSR.
pub(super) fn issue(
    record: &TrustRecord,
    store: &Store,
    csr: &[u8],
    node: NodeId,
    role: Role,
) -> Result<Vec<u8>, PkiError> {
    let validity = record.new_validity(clock::wall(), store);
    issuer(record.trust())?.issue(&SigningRequest::parse(csr)?, node, role, validity)
}

fn issuer(trust: &ClusterTrust) -> Result<Authority, PkiError> {
    let root = trust.roots.first().cloned().unwrap_or_default();
    Authority::from_parts(root, NodeKey::from_pkcs8(trust.key.clone())?)
}

/// Generates a root CA.
pub(crate) fn new_authority(cluster: ClusterId) -> Result<Authority, PkiError> {
    Authority::generate(cluster, clock::wall().max(clock::build_time()))
}

/// Creates the trust for a new root, with random join secrets and a gossip key.
pub(super) fn new_trust(
    authority: &Authority,
    cert_lifetime: Span,
) -> std::io::Result<ClusterTrust> {
    Ok(ClusterTrust {
        roots: vec![authority.root().der().to_vec()],
        key: authority.key().pkcs8().to_vec(),
        worker_secret: entropy::u128()?,
        manager_secret: entropy::u128()?,
        gossip_keys: vec![entropy::bytes32()?],
        cert_lifetime,
        next_key: None,
        renew_since: Wall(0),
        removed: Vec::new(),
    })
}

/// Issues the credentials of a new cluster's first manager.
pub(crate) fn bootstrap_credentials(
    authority: &Authority,
    node: NodeId,
) -> Result<Credentials, PkiError> {
    let times = TimeSources {
        system: clock::wall(),
        build: clock::build_time(),
        root_not_before: authority.root().validity().not_before,
        newest_in_log: Wall(0),
    };
    let key = NodeKey::generate()?;
    let validity = Validity::from_base(times.base(), CERTIFICATE_LIFETIME);
    let request = SigningRequest::parse(&key.create_csr()?)?;
    let certificate = authority.issue(&request, node, Role::Manager, validity)?;
    Credentials::new(key, certificate, vec![authority.root().clone()], clock::wall())
}

/// Issues the credentials of a restored cluster's manager, with the CA in its store.
pub(crate) fn restored_credentials(store: &Store, node: NodeId) -> Result<Credentials, Fatal> {
    let stored = StoredTrust::read(store, None).or_fatal("its CA is invalid")?;
    let stored = stored.ok_or_else(|| Fatal::message("it holds no CA"))?;
    let issue = || {
        let (record, key) = (parse_trust(stored)?, NodeKey::generate()?);
        let certificate = issue(&record, store, &key.create_csr()?, node, Role::Manager)?;
        let roots = record.trust().roots.iter().cloned().map(Root::parse);
        Credentials::new(key, certificate, roots.collect::<Result<_, _>>()?, clock::wall())
    };
    issue().or_fatal("its CA cannot issue a certificate")
}

#[cfg(test)]
mod tests {
    use skep_model::protocol::peer::CertificateId;

    use super::*;

    #[test]
    fn reissued_certificate_is_not_stale_when_the_clock_is_behind() {
        let authority = new_authority(ClusterId::new(1)).unwrap();
        let mut trust = new_trust(&authority, CERTIFICATE_LIFETIME).unwrap();
        // The leader's clock was ahead when the renewal was forced.
        let renew_since = Wall(clock::wall().0 + Span::from_secs(100_000).0 + 999_999);
        trust.renew_since = renew_since;
        let record = parse_trust(StoredTrust { trust, version: 1, updated: Wall(0) }).unwrap();
        let csr = NodeKey::generate().unwrap().create_csr().unwrap();
        let issued = issue(&record, &Store::default(), &csr, NodeId::new(1), Role::Worker).unwrap();
        let issued = authority.root().verify(&issued).unwrap().validity.not_before;
        let new = CertificateId { root: authority.root().digest(), issued };
        assert!(!record.is_stale(&new), "{new:?}");
        assert!(record.is_stale(&CertificateId { issued: renew_since, ..new }));
    }
}
