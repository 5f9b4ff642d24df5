//! Reads the fields of certificates and certificate requests that `webpki` does not expose.
//!
//! Nothing here verifies a signature.

use skep_base::time::Wall;
use skep_model::security::validity::Validity;
use x509_cert::der::asn1::ObjectIdentifier;
use x509_cert::der::oid::db::{rfc4519, rfc5912};
use x509_cert::der::{Decode, Encode};
use x509_cert::ext::pkix::name::DirectoryString;
use x509_cert::name::Name;
use x509_cert::request::CertReq;
use x509_cert::time::Time;
use x509_cert::{Certificate, SubjectPublicKeyInfo};

/// Bytes of an uncompressed point on P-256.
pub(super) const POINT_BYTES: usize = 65;

/// The parsed subject and validity of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CertificateInfo {
    pub(super) subject: Subject,
    pub(super) validity: Validity,
}

/// A subject's CN, O and OU. Missing attributes are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Subject {
    pub(super) common_name: String,
    pub(super) organization: String,
    pub(super) unit: String,
}

/// A certificate request whose signature is not checked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RawRequest {
    /// The signed bytes.
    pub(super) signed: Vec<u8>,
    /// The public key: a point on P-256.
    pub(super) point: [u8; POINT_BYTES],
    pub(super) signature: Vec<u8>,
}

pub(super) fn certificate(bytes: &[u8]) -> Option<CertificateInfo> {
    let certificate = Certificate::from_der(bytes).ok()?;
    let fields = certificate.tbs_certificate();
    let wall = |time: Time| Wall(time.to_unix_duration().as_secs() * 1_000_000);
    let dates = fields.validity();
    let validity =
        Validity { not_before: wall(dates.not_before), not_after: wall(dates.not_after) };
    Some(CertificateInfo { subject: subject(fields.subject())?, validity })
}

/// A certificate's public key. `None` unless it is on P-256.
pub(super) fn point(bytes: &[u8]) -> Option<[u8; POINT_BYTES]> {
    point_of(Certificate::from_der(bytes).ok()?.tbs_certificate().subject_public_key_info())
}

/// The subject and the public key of a certificate, each in DER.
#[must_use]
pub fn subject_and_key(bytes: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    let certificate = Certificate::from_der(bytes).ok()?;
    let fields = certificate.tbs_certificate();
    Some((fields.subject().to_der().ok()?, fields.subject_public_key_info().to_der().ok()?))
}

/// Reads a certificate request. `None` unless its key is on P-256.
pub(super) fn request(bytes: &[u8]) -> Option<RawRequest> {
    let request = CertReq::from_der(bytes).ok()?;
    Some(RawRequest {
        signed: request.info.to_der().ok()?,
        point: point_of(&request.info.public_key)?,
        signature: request.signature.as_bytes()?.to_vec(),
    })
}

fn point_of(key: &SubjectPublicKeyInfo) -> Option<[u8; POINT_BYTES]> {
    let curve: ObjectIdentifier = key.algorithm.parameters.as_ref()?.decode_as().ok()?;
    if (key.algorithm.oid, curve) != (rfc5912::ID_EC_PUBLIC_KEY, rfc5912::SECP_256_R_1) {
        return None;
    }
    key.subject_public_key.as_bytes()?.try_into().ok()
}

/// `None` if the name has another attribute, or one twice. skep issues no such certificate.
fn subject(name: &Name) -> Option<Subject> {
    let mut subject = Subject::default();
    for attribute in name.iter() {
        let field = match attribute.oid {
            oid if oid == rfc4519::CN => &mut subject.common_name,
            oid if oid == rfc4519::O => &mut subject.organization,
            oid if oid == rfc4519::OU => &mut subject.unit,
            _ => return None,
        };
        if !field.is_empty() {
            return None;
        }
        *field = DirectoryString::try_from(&attribute.value).ok()?.into();
    }
    Some(subject)
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair, date_time_ymd};

    use super::*;

    fn self_signed(edit: impl FnOnce(&mut CertificateParams)) -> Vec<u8> {
        let mut params = CertificateParams::default();
        edit(&mut params);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        params.self_signed(&key).unwrap().der().to_vec()
    }

    #[test]
    fn dates_from_the_epoch_to_the_end_of_the_calendar() {
        for (year, month, day) in [(1970, 1, 1), (2049, 12, 31), (2050, 1, 1), (9999, 12, 31)] {
            let bytes = self_signed(|params| params.not_after = date_time_ymd(year, month, day));
            let found = certificate(&bytes).unwrap().validity.not_after.to_string();
            assert_eq!(found, format!("{year}-{month:02}-{day:02}T00:00:00Z"));
        }
    }

    #[test]
    fn a_foreign_attribute_or_curve_is_refused() {
        let bytes = self_signed(|params| params.distinguished_name.push(DnType::LocalityName, "a"));
        assert!(certificate(&bytes).is_none() && point(&bytes).is_some());
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).unwrap();
        let params = CertificateParams::default();
        assert_eq!(point(params.self_signed(&key).unwrap().der()), None);
        assert_eq!(request(params.serialize_request(&key).unwrap().der()), None);

        // A P-384 point is also too long. This key has a P-256 point, but it names another curve.
        let mut bytes = self_signed(|_params| {});
        let p256 = rfc5912::SECP_256_R_1;
        let oid = p256.as_bytes();
        let start = bytes.windows(oid.len()).position(|window| window == oid).unwrap();
        bytes[start + oid.len() - 1] ^= 1;
        assert!(certificate(&bytes).is_some());
        assert_eq!(point(&bytes), None);
    }
}
