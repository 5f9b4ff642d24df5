//! A node's credentials and the file that persists them.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use skep_base::encoding::wire::{Frame, Kind};
use skep_base::time::Wall;
use skep_model::node::Role;
use skep_os::disk::sealed::{Sealed, Secret};
use skep_os::disk::state_file::{self, StateFileError};

use super::{NodeKey, PkiError, Root, Trust, VerifiedCertificate};

/// File version with a plaintext private key.
const VERSION_PLAINTEXT: u16 = 1;

/// File version with an encrypted (sealed) private key.
const VERSION_SEALED: u16 = 2;

const PURPOSE: &[u8] = b"skep node key 1";

/// A node's private key, certificate and trusted roots. They share one file, so that a crash cannot
/// leave a mismatched key and certificate.
#[derive(Clone, Debug)]
pub struct Credentials {
    key: NodeKey,
    certificate: Vec<u8>,
    roots: Vec<Root>,
    received: Wall,
    verified: VerifiedCertificate,
}

/// An error reading or writing the credentials file.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    #[error("cannot use the node's certificate")]
    StateFile(#[from] StateFileError),
    /// The file is intact, but its key, certificate and roots do not match.
    #[error("{} holds no certificate of this node", path.display())]
    Unusable { path: PathBuf, source: PkiError },
    /// The private key is sealed, and no available secret decrypts it.
    #[error("the key in {} is sealed, and node/vault is missing or does not decrypt it", path.display())]
    Sealed { path: PathBuf },
}

#[derive(Serialize, Deserialize)]
struct CredentialsFile<K> {
    key: K,
    certificate: Vec<u8>,
    roots: Vec<Vec<u8>>,
    received: Wall,
}

/// The decoded credentials file.
enum StoredCredentials {
    Plaintext(CredentialsFile<Vec<u8>>),
    /// The certificate is in plaintext and is bound to the sealed key.
    Sealed(CredentialsFile<Sealed>),
}

/// The part of the file that can be read without the secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CredentialsSummary {
    /// The verified certificate.
    pub verified: VerifiedCertificate,
    /// The private key is sealed.
    pub sealed: bool,
}

impl Credentials {
    /// Validates and combines the parts. `received` is the system time at which the certificate
    /// arrived.
    ///
    /// # Errors
    /// The certificate does not match the key, or none of the roots issued it.
    pub fn new(
        key: NodeKey,
        certificate: Vec<u8>,
        roots: Vec<Root>,
        received: Wall,
    ) -> Result<Self, PkiError> {
        let verified = Trust::new(roots.clone())?.verify(&certificate)?;
        let point = key.key_pair()?;
        let point = rcgen::PublicKeyData::der_bytes(&point);
        if super::x509::point(&certificate).is_none_or(|it| &it[..] != point) {
            return Err(PkiError::Malformed { what: "certificate of this key" });
        }
        Ok(Self { key, certificate, roots, received, verified })
    }

    /// Returns a copy with different roots.
    ///
    /// # Errors
    /// None of the roots issued the certificate.
    pub fn with_trusted_roots(&self, roots: Vec<Root>) -> Result<Self, PkiError> {
        Self::new(self.key.clone(), self.certificate.clone(), roots, self.received)
    }

    /// Returns a copy with different roots, without validation.
    #[cfg(test)]
    pub(crate) fn with_roots(&self, roots: Vec<Root>) -> Self {
        Self { roots, ..self.clone() }
    }

    /// Path of the credentials file, which only its owner can read.
    #[must_use]
    pub fn path(data_root: &Path) -> PathBuf {
        data_root.join("node/certificate")
    }

    /// Reads the credentials, decrypting a sealed key with `secret`. Returns `None` if there are
    /// none.
    ///
    /// # Errors
    /// The file cannot be read or decrypted, or its parts do not match.
    pub fn read(
        data_root: &Path,
        secret: Option<&Secret>,
    ) -> Result<Option<Self>, CredentialsError> {
        let path = Self::path(data_root);
        let file = match load(&path)? {
            None => return Ok(None),
            Some(StoredCredentials::Plaintext(file)) => file,
            Some(StoredCredentials::Sealed(file)) => {
                let decrypted =
                    secret.and_then(|secret| secret.open(PURPOSE, &file.certificate, &file.key));
                let Some(key) = decrypted else { return Err(CredentialsError::Sealed { path }) };
                let CredentialsFile { certificate, roots, received, .. } = file;
                CredentialsFile { key, certificate, roots, received }
            }
        };
        let assemble = || {
            let key = NodeKey::from_pkcs8(file.key)?;
            Self::new(key, file.certificate, parse_roots(file.roots)?, file.received)
        };
        assemble().map(Some).map_err(|source| CredentialsError::Unusable { path, source })
    }

    /// Reads the identity without decrypting the key. Returns `None` if there are no credentials.
    pub fn read_summary(data_root: &Path) -> Result<Option<CredentialsSummary>, CredentialsError> {
        let path = Self::path(data_root);
        let (certificate, roots, sealed) = match load(&path)? {
            None => return Ok(None),
            Some(StoredCredentials::Plaintext(file)) => (file.certificate, file.roots, false),
            Some(StoredCredentials::Sealed(file)) => (file.certificate, file.roots, true),
        };
        let verified = parse_roots(roots).and_then(Trust::new);
        let verified = verified.and_then(|trust| trust.verify(&certificate));
        match verified {
            Ok(verified) => Ok(Some(CredentialsSummary { verified, sealed })),
            Err(source) => Err(CredentialsError::Unusable { path, source }),
        }
    }

    /// Durably replaces the stored credentials. `secret` seals a manager's key. A worker's key is
    /// never sealed, because a worker cannot be unlocked.
    ///
    /// # Errors
    /// The write failed. The previous credentials are then unchanged.
    pub fn write(&self, data_root: &Path, secret: Option<&Secret>) -> Result<(), CredentialsError> {
        let (certificate, received) = (self.certificate.clone(), self.received);
        let roots = self.roots.iter().map(|root| root.der().to_vec()).collect();
        let path = Self::path(data_root);
        match secret.filter(|_| self.verified.identity.role == Role::Manager) {
            Some(secret) => {
                let key = secret.seal(PURPOSE, &certificate, self.key.pkcs8());
                let file = CredentialsFile { key, certificate, roots, received };
                state_file::write(&path, Kind::CREDENTIALS, VERSION_SEALED, &file)?;
            }
            None => {
                let file = CredentialsFile { key: self.key.pkcs8(), certificate, roots, received };
                state_file::write(&path, Kind::CREDENTIALS, VERSION_PLAINTEXT, &file)?;
            }
        }
        Ok(())
    }

    /// Seals or unseals the stored key. Idempotent.
    pub(crate) fn reseal(
        data_root: &Path,
        secret: Option<&Secret>,
        seal: bool,
    ) -> Result<(), CredentialsError> {
        let Some(summary) = Self::read_summary(data_root)? else { return Ok(()) };
        let seal = seal && summary.verified.identity.role == Role::Manager;
        if summary.sealed != seal
            && let Some(stored) = Self::read(data_root, secret)?
        {
            stored.write(data_root, secret.filter(|_| seal))?;
        }
        Ok(())
    }

    #[must_use]
    pub const fn key(&self) -> &NodeKey {
        &self.key
    }

    /// The certificate (DER).
    #[must_use]
    pub fn certificate(&self) -> &[u8] {
        &self.certificate
    }

    #[must_use]
    pub fn roots(&self) -> &[Root] {
        &self.roots
    }

    /// The system time at which the certificate arrived.
    #[must_use]
    pub const fn received(&self) -> Wall {
        self.received
    }

    /// The certificate's identity and validity period.
    #[must_use]
    pub const fn verified(&self) -> VerifiedCertificate {
        self.verified
    }
}

fn load(path: &Path) -> Result<Option<StoredCredentials>, CredentialsError> {
    let Some((version, payload)) = state_file::load(path, Kind::CREDENTIALS)? else {
        return Ok(None);
    };
    let frame = Frame { kind: Kind::CREDENTIALS, version, payload: &payload };
    let stored = if version == VERSION_SEALED {
        frame.decode(Kind::CREDENTIALS, VERSION_SEALED).map(StoredCredentials::Sealed)
    } else {
        frame.decode(Kind::CREDENTIALS, VERSION_PLAINTEXT).map(StoredCredentials::Plaintext)
    };
    stored
        .map(Some)
        .map_err(|source| StateFileError::Decode { path: path.to_owned(), source }.into())
}

fn parse_roots(roots: Vec<Vec<u8>>) -> Result<Vec<Root>, PkiError> {
    roots.into_iter().map(Root::parse).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use skep_base::hex;
    use skep_base::id::{ClusterId, NodeId};
    use skep_model::security::validity::{CERTIFICATE_LIFETIME, Validity};

    use super::*;
    use crate::pki::{Authority, SigningRequest};

    #[test]
    fn file_encoding_is_frozen() {
        let file = CredentialsFile {
            key: vec![1, 2],
            certificate: vec![3],
            roots: vec![vec![4, 5], vec![6]],
            received: Wall(300),
        };
        let bytes = postcard::to_vec(&file).unwrap();
        let hex = hex::encode(&bytes);
        expect_test::expect_file!["../../../tests/data/wire/credentials-1.hex"]
            .assert_eq(&(hex + "\n"));
        let CredentialsFile { key, certificate, roots, received } = file;
        let secret = Secret::new([7; 32]);
        let key = secret.seal_with([0x22; 32], PURPOSE, &certificate, &key);
        let bytes =
            postcard::to_vec(&CredentialsFile { key, certificate, roots, received }).unwrap();
        let hex = hex::encode(&bytes);
        expect_test::expect_file!["../../../tests/data/wire/credentials-2.hex"]
            .assert_eq(&(hex + "\n"));
    }

    fn credentials(node: NodeId, role: Role) -> Credentials {
        let authority = Authority::generate(ClusterId::new(1), Wall(5_000_000)).unwrap();
        let key = NodeKey::generate().unwrap();
        let request = SigningRequest::parse(&key.create_csr().unwrap()).unwrap();
        let validity = Validity::from_base(Wall(7_000_000), CERTIFICATE_LIFETIME);
        let der = authority.issue(&request, node, role, validity).unwrap();
        Credentials::new(key, der, vec![authority.root().clone()], Wall(9)).unwrap()
    }

    #[test]
    fn a_sealed_key_needs_its_secret_and_a_workers_is_never_sealed() {
        let dir = std::env::temp_dir().join(format!("skep-sealed-{}", std::process::id()));
        std::fs::create_dir_all(dir.join("node")).unwrap();
        let (secret, other) = (Secret::generate(), Secret::generate());
        let node = NodeId::new(3);
        let created = credentials(node, Role::Manager);
        let is_plaintext = || {
            let file = std::fs::read(Credentials::path(&dir)).unwrap();
            file.windows(created.key().pkcs8().len()).any(|it| it == created.key().pkcs8())
        };
        created.write(&dir, Some(&secret)).unwrap();
        let summary = Credentials::read_summary(&dir).unwrap().unwrap();
        assert_eq!(
            (summary.verified.identity.node, summary.sealed, is_plaintext()),
            (node, true, false)
        );
        for wrong in [None, Some(&other)] {
            let refused = Credentials::read(&dir, wrong).unwrap_err();
            assert!(matches!(refused, CredentialsError::Sealed { .. }), "{refused}");
            assert!(Credentials::reseal(&dir, wrong, false).is_err());
        }
        for seal in [true, false, false, true] {
            Credentials::reseal(&dir, Some(&secret), seal).unwrap();
            assert_eq!(is_plaintext(), !seal);
            let read = Credentials::read(&dir, Some(&secret)).unwrap().unwrap();
            assert_eq!(read.key().pkcs8(), created.key().pkcs8());
        }
        credentials(node, Role::Worker).write(&dir, Some(&secret)).unwrap();
        Credentials::reseal(&dir, Some(&secret), true).unwrap();
        assert!(!Credentials::read_summary(&dir).unwrap().unwrap().sealed);
        assert!(Credentials::read(&dir, None).unwrap().is_some());
        std::fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn credentials_round_trip_with_mode_0600() {
        let dir = std::env::temp_dir().join(format!("skep-credentials-{}", std::process::id()));
        std::fs::create_dir_all(dir.join("node")).unwrap();
        assert!(Credentials::read(&dir, None).unwrap().is_none());
        let authority = Authority::generate(ClusterId::new(1), Wall(5_000_000)).unwrap();
        let key = NodeKey::generate().unwrap();
        let request = SigningRequest::parse(&key.create_csr().unwrap()).unwrap();
        let validity = Validity::from_base(Wall(7_000_000), CERTIFICATE_LIFETIME);
        let node = NodeId::new(3);
        let der = authority.issue(&request, node, Role::Worker, validity).unwrap();
        let roots = vec![authority.root().clone()];
        let created = Credentials::new(key, der.clone(), roots.clone(), Wall(9)).unwrap();
        created.write(&dir, None).unwrap();
        let mode = std::fs::metadata(Credentials::path(&dir)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let read = Credentials::read(&dir, None).unwrap().unwrap();
        assert_eq!(read.key().pkcs8(), created.key().pkcs8());
        assert_eq!((read.certificate(), read.roots()), (created.certificate(), created.roots()));
        assert_eq!((read.received(), read.verified().identity.node), (Wall(9), node));
        std::fs::remove_dir_all(&dir).unwrap();

        let other = NodeKey::generate().unwrap();
        assert!(Credentials::new(other, der.clone(), roots, Wall(9)).is_err());
        let foreign = Authority::generate(ClusterId::new(1), Wall(5_000_000)).unwrap();
        let roots = vec![foreign.root().clone()];
        let untrusted = Credentials::new(created.key().clone(), der, roots, Wall(9));
        assert_eq!(untrusted.unwrap_err(), PkiError::Untrusted);
    }
}
