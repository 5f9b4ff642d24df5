//! The cluster's PKI: root CA, node keys and certificates, and their verification.
//!
//! `rcgen` creates certificates and `webpki` verifies their chains. [`x509`] parses node, role,
//! cluster and dates. Expiry is decided in `model::security::validity`, so this module never reads
//! a clock. The root key can impersonate any node, so it is stored sealed in the Raft log, on
//! managers only.
//!
//! **Invariant:** a certificate names one node, cluster and role (CN, O, OU), chains to a trusted
//! root, and has an ECDSA P-256 key. **Invariant:** several roots may be trusted at once, and any
//! one suffices. A root is rotated by trusting the new one everywhere, reissuing certificates, and
//! dropping the old one.
//!
//! A node certificate is valid for 90 days. Certificates are never revoked. Instead, the store lists
//! removed nodes, and a demoted manager's certificate loses its authority once the store is newer
//! than the certificate ([`Trust`]).

mod authority;
mod credentials;
mod key;
mod trust;
mod x509;

pub use self::authority::Authority;
pub use self::credentials::{Credentials, CredentialsError};
pub use self::key::{NodeKey, SigningRequest};
pub(crate) use self::trust::VerifiedCertificate;
pub(crate) use self::trust::digest_of;
pub use self::trust::{Root, Trust};
pub use self::x509::subject_and_key;

/// An error creating or verifying a key or certificate.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PkiError {
    /// Creating a key, request or certificate failed.
    #[error("cannot create {what}: {reason}")]
    Create {
        what: &'static str,
        /// The library's error message.
        reason: String,
    },
    /// A key, request or certificate is malformed.
    #[error("not a usable {what}")]
    Malformed {
        /// The expected kind of object.
        what: &'static str,
    },
    /// The request is not signed by the key that it names.
    #[error("the certificate request is not signed by its own key")]
    RequestSignature,
    /// The certificate does not chain to a trusted root.
    #[error("the certificate belongs to another cluster")]
    Untrusted,
    /// The certificate does not chain to the root pinned by the join token.
    #[error("the join token belongs to another cluster")]
    OtherRoot,
}
