//! The cluster's certificate authority, which managers use to issue node certificates.

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, SerialNumber, date_time_ymd,
};
use skep_base::id::{ClusterId, NodeId};
use skep_base::time::Wall;
use skep_model::node::Role;
use skep_model::security::validity::{NO_EXPIRY, Validity};
use skep_os::entropy;

use super::key::creation_error;
use super::{NodeKey, PkiError, Root, SigningRequest};

/// The common name of every root (swarmkit `ca/certificates.go`).
const ROOT_NAME: &str = "swarm-ca";

/// A root certificate and its private key.
pub struct Authority {
    root: Root,
    key: NodeKey,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    /// Generates a root CA that is valid from `not_before` and never expires. Otherwise a board
    /// whose clock says 1970 would create one that has already expired for all other nodes.
    pub fn generate(cluster: ClusterId, not_before: Wall) -> Result<Self, PkiError> {
        let key = NodeKey::generate()?;
        let pair = key.key_pair()?;
        let mut params = root_params(cluster);
        set_validity(&mut params, Validity { not_before, not_after: NO_EXPIRY });
        params.serial_number = Some(serial()?);
        let certificate =
            params.self_signed(&pair).map_err(|err| creation_error("a root", &err))?;
        Self::from_parts(certificate.der().to_vec(), key)
    }

    /// Restores an authority from the certificate and key stored in the Raft log.
    ///
    /// # Errors
    /// When the bytes are not a root of a cluster.
    pub fn from_parts(certificate: Vec<u8>, key: NodeKey) -> Result<Self, PkiError> {
        let root = Root::parse(certificate)?;
        let issuer = Issuer::new(root_params(root.cluster()), key.key_pair()?);
        let authority = Self { root, key, issuer };
        authority.check_key()?;
        Ok(authority)
    }

    /// The root certificate.
    #[must_use]
    pub const fn root(&self) -> &Root {
        &self.root
    }

    /// The root's private key. Its holder can impersonate any node.
    #[must_use]
    pub const fn key(&self) -> &NodeKey {
        &self.key
    }

    /// Issues a certificate (DER) for the key of `request`.
    pub fn issue(
        &self,
        request: &SigningRequest,
        node: NodeId,
        role: Role,
        validity: Validity,
    ) -> Result<Vec<u8>, PkiError> {
        let mut name = DistinguishedName::new();
        name.push(DnType::OrganizationName, self.root.cluster().to_string());
        name.push(DnType::OrganizationalUnitName, role_unit(role));
        name.push(DnType::CommonName, node.to_string());
        self.issue_to(name, request, validity)
    }

    fn issue_to(
        &self,
        name: DistinguishedName,
        request: &SigningRequest,
        validity: Validity,
    ) -> Result<Vec<u8>, PkiError> {
        let mut params = CertificateParams::default();
        params.distinguished_name = name;
        set_validity(&mut params, validity);
        params.serial_number = Some(serial()?);
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let issued = params.signed_by(request, &self.issuer);
        Ok(issued.map_err(|err| creation_error("a certificate", &err))?.der().to_vec())
    }

    /// Rejects a key that does not match the root, since its certificates would not verify.
    fn check_key(&self) -> Result<(), PkiError> {
        let request = SigningRequest::parse(&self.key.create_csr()?)?;
        let validity = Validity { not_before: Wall(0), not_after: NO_EXPIRY };
        let probe = self.issue(&request, NodeId::new(0), Role::Worker, validity)?;
        match self.root.verify(&probe) {
            Ok(_) => Ok(()),
            Err(_) => Err(PkiError::Malformed { what: "key of this root" }),
        }
    }
}

// Omits the key.
impl_debug!(Authority { root, .. });

/// The organizational unit that encodes a role (swarmkit `ca/config.go`).
pub(super) const fn role_unit(role: Role) -> &'static str {
    match role {
        Role::Manager => "swarm-manager",
        Role::Worker => "swarm-worker",
    }
}

fn root_params(cluster: ClusterId) -> CertificateParams {
    let mut name = DistinguishedName::new();
    name.push(DnType::OrganizationName, cluster.to_string());
    name.push(DnType::CommonName, ROOT_NAME);
    let mut params = CertificateParams::default();
    params.distinguished_name = name;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}

/// 127 random bits: positive, as serial numbers are (RFC 5280 section 4.1.2.2).
fn serial() -> Result<SerialNumber, PkiError> {
    let random = entropy::u128();
    let random = random
        .map_err(|err| PkiError::Create { what: "a serial number", reason: err.to_string() })?;
    Ok(SerialNumber::from_slice(&(random >> 1 | 1).to_be_bytes()))
}

/// Sets the validity period. Certificates store whole seconds.
fn set_validity(params: &mut CertificateParams, validity: Validity) {
    // Add to an epoch value, because rcgen's date type cannot be named here.
    let epoch = date_time_ymd(1970, 1, 1);
    params.not_before = epoch + Duration::from_micros(validity.not_before.min(NO_EXPIRY).0);
    params.not_after = epoch + Duration::from_micros(validity.not_after.min(NO_EXPIRY).0);
}

#[cfg(test)]
mod tests {
    use skep_model::protocol::peer::PeerIdentity;
    use skep_model::security::validity::CERTIFICATE_LIFETIME;

    use super::*;
    use crate::pki::Trust;

    const CLUSTER: ClusterId = ClusterId::new(7);
    const NODE: NodeId = NodeId::new(9);
    /// 2026-11-22T10:30:45Z.
    const START: Wall = Wall(1_795_343_445_000_000);

    fn authority() -> Authority {
        Authority::generate(CLUSTER, START).unwrap()
    }

    fn issue(authority: &Authority, role: Role, validity: Validity) -> Vec<u8> {
        let request = NodeKey::generate().unwrap().create_csr().unwrap();
        authority.issue(&SigningRequest::parse(&request).unwrap(), NODE, role, validity).unwrap()
    }

    #[test]
    fn certificate_carries_identity_and_validity() {
        let authority = authority();
        let validity = Validity::from_base(START, CERTIFICATE_LIFETIME);
        for role in [Role::Manager, Role::Worker] {
            let verified = authority.root().verify(&issue(&authority, role, validity)).unwrap();
            let expires = validity.not_after;
            let identity = PeerIdentity { node: NODE, role, cluster: CLUSTER, expires };
            assert_eq!((verified.identity, verified.validity), (identity, validity));
        }
    }

    #[test]
    fn any_dates_can_be_issued_and_are_verified_without_a_clock() {
        let authority = Authority::generate(CLUSTER, Wall(0)).unwrap();
        let root = authority.root().validity();
        assert_eq!((root.not_before, root.not_after), (Wall(0), NO_EXPIRY));
        let years = |n: u64| Wall(n * 365 * 86_400 * 1_000_000);
        for (not_before, not_after) in
            [(Wall(0), Wall(1_000_000)), (years(70), years(71)), (years(100), NO_EXPIRY)]
        {
            let validity = Validity { not_before, not_after };
            let verified = authority.root().verify(&issue(&authority, Role::Worker, validity));
            assert_eq!(verified.unwrap().validity, validity);
        }
    }

    #[test]
    fn only_certificates_of_trusted_roots_are_accepted() {
        let (old, new) = (authority(), authority());
        let foreign = Authority::generate(ClusterId::new(8), START).unwrap();
        let validity = Validity::from_base(START, CERTIFICATE_LIFETIME);
        let [by_old, by_new, by_foreign] =
            [&old, &new, &foreign].map(|it| issue(it, Role::Worker, validity));
        let trust = Trust::new(vec![old.root().clone()]).unwrap();
        assert!(trust.verify(&by_old).is_ok());
        assert_eq!(trust.verify(&by_new), Err(PkiError::Untrusted));
        assert_eq!(trust.verify(&by_foreign), Err(PkiError::Untrusted));
        // A root certificate is not a valid node certificate.
        assert_eq!(trust.verify(old.root().der()), Err(PkiError::Untrusted));
        // Rotation: trust both roots, then only the new one.
        trust.set_roots(vec![new.root().clone(), old.root().clone()]).unwrap();
        assert!(trust.verify(&by_old).is_ok() && trust.verify(&by_new).is_ok());
        trust.clone().set_roots(vec![new.root().clone()]).unwrap();
        assert_eq!(trust.verify(&by_old), Err(PkiError::Untrusted));
        assert!(trust.verify(&by_new).is_ok());
        for refused in [
            Vec::new(),
            vec![foreign.root().clone()],
            vec![new.root().clone(), foreign.root().clone()],
            vec![new.root().clone(); 4],
        ] {
            assert!(trust.set_roots(refused).is_err());
        }
    }

    #[test]
    fn invalid_subject_is_rejected() {
        let authority = authority();
        let request = NodeKey::generate().unwrap().create_csr().unwrap();
        let request = SigningRequest::parse(&request).unwrap();
        let (node, ours, theirs) =
            (NODE.to_string(), CLUSTER.to_string(), ClusterId::new(8).to_string());
        let named = |cluster: &str, role_name: &str, node: &str| {
            let mut name = DistinguishedName::new();
            name.push(DnType::OrganizationName, cluster);
            name.push(DnType::OrganizationalUnitName, role_name);
            name.push(DnType::CommonName, node);
            let validity = Validity::from_base(START, CERTIFICATE_LIFETIME);
            let issued = authority.issue_to(name, &request, validity).unwrap();
            authority.root().verify(&issued).map(|_verified| ())
        };
        let malformed = Err(PkiError::Malformed { what: "certificate" });
        assert_eq!(named(&ours, "swarm-worker", &node), Ok(()));
        assert_eq!(named(&theirs, "swarm-worker", &node), Err(PkiError::Untrusted));
        assert_eq!(named(&ours, "swarm-ca", &node), malformed);
        assert_eq!(named(&ours, "", &node), malformed);
        assert_eq!(named(&ours, "swarm-worker", "swarm-ca"), malformed);
        assert_eq!(named("", "swarm-worker", &node), malformed);
    }

    #[test]
    fn modified_or_truncated_certificate_is_rejected() {
        let authority = authority();
        let validity = Validity::from_base(START, CERTIFICATE_LIFETIME);
        let original = issue(&authority, Role::Worker, validity);
        for index in 0..original.len() {
            let mut changed = original.clone();
            changed[index] ^= 1;
            assert!(authority.root().verify(&changed).is_err(), "{index}");
            assert!(authority.root().verify(&original[..index]).is_err(), "{index}");
            assert!(Root::parse(original[..index].to_vec()).is_err(), "{index}");
        }
    }

    #[test]
    fn from_parts_requires_the_matching_key() {
        let first = authority();
        let (der, key) = (first.root().der().to_vec(), first.key().clone());
        let restored = Authority::from_parts(der.clone(), key).unwrap();
        let validity = Validity::from_base(START, CERTIFICATE_LIFETIME);
        assert!(first.root().verify(&issue(&restored, Role::Worker, validity)).is_ok());
        assert_eq!(restored.root().digest(), first.root().digest());
        assert!(Authority::from_parts(der, NodeKey::generate().unwrap()).is_err());
    }
}
