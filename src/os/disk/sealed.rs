//! Authenticated encryption for small node secrets stored in files.
//!
//! A [`Secret`] is a random key that encrypts other keys; the vault decides how it is stored and
//! protected. **Invariant:** every encryption uses a fresh salt, and so a single-use key.

use serde::{Deserialize, Serialize};

use super::crypto::{self, LogKey, SALT_BYTES};

/// A key-encryption key.
#[derive(Clone)]
pub struct Secret(LogKey);

/// An encrypted value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sealed {
    salt: [u8; SALT_BYTES],
    /// Ciphertext and tag.
    bytes: Vec<u8>,
}

impl Secret {
    #[must_use]
    pub const fn new(bytes: [u8; 32]) -> Self {
        Self(LogKey::new(bytes))
    }

    /// Generates a random secret.
    #[must_use]
    pub fn generate() -> Self {
        Self::new(crypto::random())
    }

    /// The raw key, which decrypts everything sealed with it.
    #[must_use]
    pub const fn bytes(&self) -> &[u8; 32] {
        self.0.bytes()
    }

    /// Encrypts `plaintext` for one `purpose`, with `aad` as associated data.
    #[must_use]
    pub fn seal(&self, purpose: &'static [u8], aad: &[u8], plaintext: &[u8]) -> Sealed {
        self.seal_with(crypto::random(), purpose, aad, plaintext)
    }

    pub fn seal_with(
        &self,
        salt: [u8; SALT_BYTES],
        purpose: &'static [u8],
        aad: &[u8],
        plaintext: &[u8],
    ) -> Sealed {
        let mut bytes = plaintext.to_vec();
        self.0.for_file(&salt, purpose).seal(0, aad, &mut bytes);
        Sealed { salt, bytes }
    }

    /// Decrypts `sealed`; `None` unless the secret, purpose and associated data match.
    #[must_use]
    pub fn open(&self, purpose: &'static [u8], aad: &[u8], sealed: &Sealed) -> Option<Vec<u8>> {
        let mut bytes = sealed.bytes.clone();
        let key = self.0.for_file(&sealed.salt, purpose);
        key.open(0, aad, &mut bytes).map(<[u8]>::to_vec)
    }
}

impl_debug!(Secret);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decryption_requires_same_secret_purpose_and_aad() {
        let secret = Secret::new([7; 32]);
        let sealed = secret.seal(b"test", b"beside", b"text");
        assert_eq!(secret.open(b"test", b"beside", &sealed), Some(b"text".to_vec()));
        assert_eq!(secret.open(b"else", b"beside", &sealed), None);
        assert_eq!(secret.open(b"test", b"other", &sealed), None);
        assert_eq!(Secret::generate().open(b"test", b"beside", &sealed), None);
        assert_ne!(secret.seal(b"test", b"beside", b"text"), sealed, "each has its own salt");
        for n in 0..sealed.bytes.len() {
            let mut changed = sealed.clone();
            changed.bytes[n] ^= 1;
            assert_eq!(secret.open(b"test", b"beside", &changed), None, "{n}");
            changed.bytes.truncate(n);
            assert_eq!(secret.open(b"test", b"beside", &changed), None, "{n}");
        }
        assert_eq!(format!("{secret:?}"), "Secret");
    }
}
