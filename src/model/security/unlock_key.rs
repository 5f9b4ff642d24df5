//! The manager unlock key in swarm's format, `SWMKEY-1-<base64 of 32 bytes>`, and its record in the
//! store.
//!
//! The record is a resource of the same kind as the cluster trust, so every manager receives
//! changes through the Raft log. `host::secrets::vault` does the encryption.
//!
//! **Invariant:** only `Display` reveals a key.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use skep_base::encoding::wire;
use skep_base::encoding::wire::{Kind, WireError};

/// The resource kind, shared with the cluster trust.
pub const RESOURCE_KIND: &str = super::cluster_trust::RESOURCE_KIND;

pub const RESOURCE_NAME: &str = "unlock-key";

/// The 1 is the format version.
const PREFIX: &str = "SWMKEY-1-";

/// Digits of 32 bytes in base64 without padding.
const DIGITS: usize = 43;

/// The base64 alphabet (RFC 4648 section 4).
const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

const VERSION: u16 = 1;

/// The largest record, in bytes.
const RECORD_BYTES_MAX: usize = 1 << 10;

/// The key that unlocks an autolocked manager.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnlockKey(pub [u8; 32]);

/// The text is not an unlock key. Like Docker, skep gives no details.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid key provided")]
pub struct BadUnlockKey;

// Omits the key, to keep it out of logs.
impl_debug!(UnlockKey);

impl fmt::Display for UnlockKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(PREFIX)?;
        for index in 0..DIGITS {
            fmt::Write::write_char(f, char::from(ALPHABET[usize::from(self.digit(index))]))?;
        }
        Ok(())
    }
}

impl UnlockKey {
    /// The base64 digit at `index`: six bits, most significant first, zero-padded at the end.
    fn digit(&self, index: usize) -> u8 {
        let (byte, bit) = (index * 6 / 8, index * 6 % 8);
        let at = |n: usize| u16::from(self.0.get(n).copied().unwrap_or(0));
        let both = at(byte) << 8 | at(byte + 1);
        u8::try_from(both >> (10 - bit) & 63).unwrap_or(0)
    }
}

impl FromStr for UnlockKey {
    type Err = BadUnlockKey;

    /// Accepts only what `Display` produces.
    fn from_str(text: &str) -> Result<Self, BadUnlockKey> {
        let digits = text.strip_prefix(PREFIX).ok_or(BadUnlockKey)?.as_bytes();
        let mut key = Self([0; 32]);
        for (index, digit) in digits.iter().enumerate().take(DIGITS) {
            let value = ALPHABET.iter().position(|it| it == digit).ok_or(BadUnlockKey)?;
            let value = u16::try_from(value).map_err(|_range| BadUnlockKey)?;
            let (byte, bit) = (index * 6 / 8, index * 6 % 8);
            for (at, bits) in [(byte, value << (10 - bit) >> 8), (byte + 1, value << (10 - bit))] {
                if let Some(target) = key.0.get_mut(at) {
                    *target |= bits.to_le_bytes()[0];
                }
            }
        }
        // The last digit has two unused bits. Reject non-canonical encodings.
        if key.to_string() == text { Ok(key) } else { Err(BadUnlockKey) }
    }
}

/// The cluster's autolock setting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Autolock {
    /// The key shared by all managers; `None` if autolock is off.
    pub key: Option<UnlockKey>,
}

impl Autolock {
    /// Encodes the record for the store.
    pub fn encode(&self) -> Result<Vec<u8>, WireError> {
        wire::encode(Kind::AUTOLOCK, VERSION, self, RECORD_BYTES_MAX)
    }

    /// Decodes a record from the store.
    ///
    /// # Errors
    /// Fails if the version is unknown or the record is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        let (frame, _rest) = wire::split(bytes, RECORD_BYTES_MAX)?;
        frame.decode(Kind::AUTOLOCK, VERSION)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use skep_base::hex;

    use super::*;

    /// A key printed by Docker.
    const DOCKER_EXAMPLE: &str = "SWMKEY-1-nDSDeJjKkoYYdXVXNylmKZJHMJ4bS4SWNORlzLujPU4";

    #[test]
    fn key_format_is_stable() {
        let key: UnlockKey = DOCKER_EXAMPLE.parse().unwrap();
        assert_eq!(key.0[..6], [0x9c, 0x34, 0x83, 0x78, 0x98, 0xca]);
        assert_eq!(key.0[30..], [0x3d, 0x4e]);
        assert_eq!(key.to_string(), DOCKER_EXAMPLE);
        let ones = format!("SWMKEY-1-{}8", "/".repeat(42));
        assert_eq!(UnlockKey([0xff; 32]).to_string(), ones);
        assert_eq!(format!("{key:?}"), "UnlockKey");
    }

    #[test]
    fn invalid_keys_are_rejected() {
        for text in [
            "",
            "SWMKEY-1-",
            "SWMTKN-1-nDSDeJjKkoYYdXVXNylmKZJHMJ4bS4SWNORlzLujPU4",
            "SWMKEY-2-nDSDeJjKkoYYdXVXNylmKZJHMJ4bS4SWNORlzLujPU4",
            &DOCKER_EXAMPLE[..DOCKER_EXAMPLE.len() - 1],
            &format!("{DOCKER_EXAMPLE}A"),
            &format!("{DOCKER_EXAMPLE}="),
            &format!("{DOCKER_EXAMPLE}\n"),
            &DOCKER_EXAMPLE.replace('Y', "_"),
            // A non-canonical encoding of the same bytes.
            &DOCKER_EXAMPLE.replace("PU4", "PU5"),
        ] {
            assert_eq!(text.parse::<UnlockKey>(), Err(BadUnlockKey), "{text}");
        }
    }

    #[test]
    fn record_format_is_stable() {
        let records = [Autolock { key: None }, Autolock { key: Some(UnlockKey([0x11; 32])) }];
        let mut text = String::new();
        for record in records {
            let bytes = record.encode().unwrap();
            text += &hex::encode(&bytes);
            text.push('\n');
            assert_eq!(Autolock::decode(&bytes), Ok(record));
            assert!(Autolock::decode(&bytes[..bytes.len() - 1]).is_err());
        }
        expect_test::expect_file!["../../../tests/data/wire/autolock-1.hex"].assert_eq(&text);
    }

    proptest! {
        #[test]
        fn keys_round_trip(bytes in any::<[u8; 32]>()) {
            let key = UnlockKey(bytes);
            prop_assert_eq!(key.to_string().parse(), Ok(key));
        }

        #[test]
        fn parser_accepts_only_canonical_text(text in "(SWMKEY-1-)?[0-9A-Za-z+/=é]{0,50}") {
            if let Ok(key) = text.parse::<UnlockKey>() {
                prop_assert_eq!(key.to_string(), text);
            }
        }
    }
}
