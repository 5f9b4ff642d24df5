//! A node's key pair and certificate signing request (CSR).

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use rcgen::{CertificateParams, DistinguishedName, KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::pki_types::PrivatePkcs8KeyDer;
use skep_base::id::NodeId;

use super::{PkiError, x509};

/// Maximum CSR size in bytes. A node's CSR is about 250.
const REQUEST_BYTES_MAX: usize = 4 << 10;

/// A private key (ECDSA P-256), as PKCS#8.
#[derive(Clone)]
pub struct NodeKey {
    pkcs8: Vec<u8>,
}

impl NodeKey {
    /// Generates a new key.
    pub fn generate() -> Result<Self, PkiError> {
        let key_pair = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
            .map_err(|err| creation_error("a key", &err))?;
        Ok(Self { pkcs8: key_pair.serialize_der() })
    }

    /// Parses the output of [`Self::pkcs8`].
    pub fn from_pkcs8(pkcs8: Vec<u8>) -> Result<Self, PkiError> {
        let key = Self { pkcs8 };
        key.key_pair().map(|_pair| key)
    }

    /// The private key. Its holder can impersonate this node.
    #[must_use]
    pub fn pkcs8(&self) -> &[u8] {
        &self.pkcs8
    }

    /// Creates a CSR (PKCS#10, DER). The subject is empty, because the manager assigns the
    /// identity.
    pub fn create_csr(&self) -> Result<Vec<u8>, PkiError> {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        let request = params.serialize_request(&self.key_pair()?);
        let request = request.map_err(|err| creation_error("a certificate request", &err))?;
        Ok(request.der().to_vec())
    }

    pub(super) fn key_pair(&self) -> Result<KeyPair, PkiError> {
        let pkcs8 = PrivatePkcs8KeyDer::from(&self.pkcs8[..]);
        KeyPair::from_pkcs8_der_and_sign_algo(&pkcs8, &PKCS_ECDSA_P256_SHA256)
            .map_err(|_error| PkiError::Malformed { what: "private key (ECDSA P-256, PKCS#8)" })
    }
}

// Omits the key.
impl_debug!(NodeKey);

/// A CSR with verified proof of possession. Only its public key is used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SigningRequest {
    point: [u8; x509::POINT_BYTES],
}

impl SigningRequest {
    /// Parses a CSR and verifies its signature.
    ///
    /// # Errors
    /// The CSR is malformed, is not for an ECDSA P-256 key, or was signed by another key.
    pub fn parse(bytes: &[u8]) -> Result<Self, PkiError> {
        let raw = (bytes.len() <= REQUEST_BYTES_MAX).then(|| x509::request(bytes)).flatten();
        let raw = raw.ok_or(PkiError::Malformed { what: "certificate request" })?;
        UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, raw.point)
            .verify(&raw.signed, &raw.signature)
            .map_err(|_unspecified| PkiError::RequestSignature)?;
        Ok(Self { point: raw.point })
    }

    /// The node ID, derived from the public key. A joining node therefore cannot claim another
    /// node's ID, and a retry with the same key gets the same ID.
    #[must_use]
    pub fn node(&self) -> NodeId {
        let hash = digest(&SHA256, &self.point);
        let (first, _rest) = hash.as_ref().split_first_chunk().expect("32 bytes");
        NodeId::new(u128::from_be_bytes(*first))
    }
}

impl rcgen::PublicKeyData for SigningRequest {
    fn der_bytes(&self) -> &[u8] {
        &self.point
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

pub(super) fn creation_error(what: &'static str, err: &rcgen::Error) -> PkiError {
    PkiError::Create { what, reason: err.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_proves_its_key() {
        let key = NodeKey::generate().unwrap();
        let request = key.create_csr().unwrap();
        let parsed = SigningRequest::parse(&request).unwrap();
        assert_eq!(&parsed.point[..], key.key_pair().unwrap().public_key_raw());
        let restored = NodeKey::from_pkcs8(key.pkcs8().to_vec()).unwrap();
        let other = NodeKey::generate().unwrap().create_csr().unwrap();
        assert_ne!(SigningRequest::parse(&other).unwrap().node(), parsed.node());
        assert_eq!(SigningRequest::parse(&restored.create_csr().unwrap()).unwrap(), parsed);
        assert_eq!(format!("{key:?}"), "NodeKey");
    }

    #[test]
    fn modified_or_truncated_request_is_rejected() {
        let request = NodeKey::generate().unwrap().create_csr().unwrap();
        for index in 0..request.len() {
            let mut changed = request.clone();
            changed[index] ^= 1;
            // The signature algorithm field is ignored, since only one is supported.
            if let Ok(parsed) = SigningRequest::parse(&changed) {
                assert_eq!(Ok(parsed), SigningRequest::parse(&request), "{index}");
                assert!(changed[..index].windows(4).any(|it| it == [0x2a, 0x86, 0x48, 0xce]));
            }
            assert!(SigningRequest::parse(&request[..index]).is_err(), "{index}");
        }
        assert!(SigningRequest::parse(&[request.clone(), vec![0]].concat()).is_err());
        // Another node's public key with this node's signature.
        let other = NodeKey::generate().unwrap().create_csr().unwrap();
        let (mine, theirs) =
            (SigningRequest::parse(&request).unwrap(), SigningRequest::parse(&other).unwrap());
        let at = request.windows(65).position(|it| it == mine.point).unwrap();
        let mut mixed = request;
        mixed[at..at + 65].copy_from_slice(&theirs.point);
        assert_eq!(SigningRequest::parse(&mixed), Err(PkiError::RequestSignature));
    }

    /// After a rollback, release 0.10.0 reads the keys of this release. It accepts only PKCS#8
    /// version 1, with the public key and without a second name of the curve.
    #[test]
    fn a_new_key_has_the_layout_that_0_10_reads() {
        let key = NodeKey::generate().unwrap();
        let (header, rest) = key.pkcs8().split_at(36);
        assert_eq!(
            skep_base::hex::encode(header),
            "308187020100301306072a8648ce3d020106082a8648ce3d030107046d306b0201010420"
        );
        let public_key = key.key_pair().unwrap().public_key_raw().to_vec();
        assert_eq!(rest[32..], [vec![0xa1, 0x44, 0x03, 0x42, 0x00], public_key].concat());
    }

    #[test]
    fn invalid_key_is_rejected() {
        for bytes in [Vec::new(), vec![0; 64], NodeKey::generate().unwrap().create_csr().unwrap()] {
            assert!(matches!(NodeKey::from_pkcs8(bytes), Err(PkiError::Malformed { .. })));
        }
    }
}
