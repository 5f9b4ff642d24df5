//! Log encryption keys: one long-lived node key, and one derived key per file.
//!
//! Invariant: a (key, nonce) pair encrypts at most once. Every file derives its key from a fresh
//! salt, and its counter only increases, even across failed writes.

use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use aws_lc_rs::rand::{SecureRandom, SystemRandom};

/// Bytes of a salt.
pub(super) const SALT_BYTES: usize = 32;
/// Size of the authentication tag.
pub(super) const TAG_BYTES: usize = 16;

/// An authentication tag. The next frame in the file is chained to it.
pub(super) type Tag = [u8; TAG_BYTES];

/// The node's key for its log.
#[derive(Clone)]
pub struct LogKey([u8; 32]);

impl LogKey {
    /// From the bytes of a key file.
    #[must_use]
    pub const fn new(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    pub(super) const fn bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Distinguishes keys in tests.
    #[cfg(any(test, feature = "fixtures"))]
    pub fn fingerprint(&self) -> String {
        let mut text = b"fingerprint".to_vec();
        self.for_file(&[0; SALT_BYTES], b"test").seal(0, b"", &mut text);
        format!("{text:?}")
    }

    /// Derives the key for one file.
    pub(super) fn for_file(&self, salt: &[u8; SALT_BYTES], purpose: &'static [u8]) -> FileKey {
        let mut bytes = [0; 32];
        let pseudo_random = Salt::new(HKDF_SHA256, salt).extract(&self.0);
        let info = [purpose];
        // These calls fail only on invalid lengths, which are constants here.
        let key = pseudo_random
            .expand(&info, HKDF_SHA256)
            .and_then(|okm| okm.fill(&mut bytes))
            .and_then(|()| UnboundKey::new(&CHACHA20_POLY1305, &bytes))
            .expect("a 32-byte key from one round of HKDF-SHA256");
        FileKey(LessSafeKey::new(key))
    }
}

impl_debug!(LogKey);

/// The key of one file.
pub(super) struct FileKey(LessSafeKey);

impl FileKey {
    /// Encrypts `text` in place and appends the tag.
    pub(super) fn seal(&self, counter: u64, aad: &[u8], text: &mut Vec<u8>) -> Tag {
        // Only a text of more than 256 GiB is refused.
        let tag = self
            .0
            .seal_in_place_separate_tag(nonce(counter), Aad::from(aad), text)
            .expect("a text below the limit of ChaCha20");
        let mut bytes = [0; TAG_BYTES];
        bytes.copy_from_slice(tag.as_ref());
        text.extend_from_slice(&bytes);
        bytes
    }

    /// Decrypts `sealed` in place; `None` if authentication fails.
    pub(super) fn open<'a>(
        &self,
        counter: u64,
        aad: &[u8],
        sealed: &'a mut [u8],
    ) -> Option<&'a [u8]> {
        match self.0.open_in_place(nonce(counter), Aad::from(aad), sealed) {
            Ok(text) => Some(text),
            Err(aws_lc_rs::error::Unspecified) => None,
        }
    }
}

impl_debug!(FileKey);

fn nonce(counter: u64) -> Nonce {
    let mut bytes = [0; 12];
    bytes[4..].copy_from_slice(&counter.to_le_bytes());
    Nonce::assume_unique_for_key(bytes)
}

/// Random bytes for a salt or key. The kernel's generator cannot fail once initialized.
pub(super) fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the kernel's random number generator works");
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decryption_requires_same_key_counter_and_aad() {
        let node = LogKey::new([7; 32]);
        let key = node.for_file(&[1; 32], b"test");
        let mut sealed = b"text".to_vec();
        key.seal(5, b"context", &mut sealed);
        assert_eq!(key.open(5, b"context", &mut sealed.clone()), Some(&b"text"[..]));
        assert_eq!(key.open(6, b"context", &mut sealed.clone()), None);
        assert_eq!(key.open(5, b"other", &mut sealed.clone()), None);
        for other in [
            node.for_file(&[2; 32], b"test"),
            node.for_file(&[1; 32], b"else"),
            LogKey::new([8; 32]).for_file(&[1; 32], b"test"),
        ] {
            assert_eq!(other.open(5, b"context", &mut sealed.clone()), None);
        }
        assert_eq!(format!("{node:?}"), "LogKey", "a key is never printed");
    }
}
