//! Object ids in Docker's form: 128 random bits, shown as 25 digits of base 36.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Length of a formatted ID.
pub const ID_CHARS: usize = 25;

/// Length of a truncated ID in tables.
pub(crate) const ID_CHARS_SHORT: usize = 12;

/// An untyped ID of 128 random bits. The newtypes below say what it identifies.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Id(pub u128);

/// The text is not an id of 25 digits of base 36.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not an id: 25 characters of 0-9 and a-z are needed")]
pub struct BadId;

impl Id {
    /// The digits, most significant first, padded with `0`.
    fn digits(self) -> [u8; ID_CHARS] {
        const DIGITS: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";
        // A 128-bit division is slow, so each one yields as many digits as fit in 64 bits.
        const CHUNK_DIGITS: u8 = 12;
        const CHUNK: u128 = 36_u128.pow(CHUNK_DIGITS as u32);
        let mut rest = self.0;
        let mut out = [b'0'; ID_CHARS];
        for digits in out.rchunks_mut(CHUNK_DIGITS.into()) {
            let mut chunk = u64::try_from(rest % CHUNK).unwrap_or(0);
            rest /= CHUNK;
            for digit in digits.iter_mut().rev() {
                *digit = DIGITS[usize::try_from(chunk % 36).unwrap_or(0)];
                chunk /= 36;
            }
        }
        out
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(std::str::from_utf8(&self.digits()).unwrap_or(""))
    }
}

impl fmt::Debug for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for Id {
    type Err = BadId;

    fn from_str(text: &str) -> Result<Self, BadId> {
        if text.len() != ID_CHARS {
            return Err(BadId);
        }
        let mut value = 0u128;
        for byte in text.bytes() {
            let digit = match byte {
                b'0'..=b'9' => byte - b'0',
                b'a'..=b'z' => byte - b'a' + 10,
                _ => return Err(BadId),
            };
            let next = value.checked_mul(36).and_then(|v| v.checked_add(u128::from(digit)));
            value = next.ok_or(BadId)?;
        }
        Ok(Self(value))
    }
}

macro_rules! id_kind {
    ($($(#[$doc:meta])* $name:ident),* $(,)?) => { $(
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub struct $name(pub Id);

        impl $name {
            /// From 128 random bits.
            #[must_use]
            pub const fn new(bits: u128) -> Self {
                Self(Id(bits))
            }

            /// The first 12 digits, as tables show them.
            #[must_use]
            pub fn short(self) -> String {
                let mut text = self.to_string();
                text.truncate(ID_CHARS_SHORT);
                text
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }

        impl FromStr for $name {
            type Err = BadId;
            fn from_str(text: &str) -> Result<Self, BadId> {
                text.parse().map(Self)
            }
        }
    )* };
}

id_kind! {
    /// Identifies a cluster.
    ClusterId,
    /// Identifies a node.
    NodeId,
    /// Identifies a service.
    ServiceId,
    /// Identifies a task. Also the name of its container.
    TaskId,
    /// Identifies a network.
    NetworkId,
    /// Identifies a secret.
    SecretId,
    /// Identifies a config.
    ConfigId,
    /// Identifies a resource: an object of a kind that is opaque to the store.
    ResourceId,
    /// Identifies a request to the manager. A retry reuses the ID.
    RequestId,
}

/// The splitmix64 finalizer (Steele, Lea and Flood 2014): every output bit depends on every bit of
/// `x`.
const fn mix(x: u64) -> u64 {
    let x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

impl TaskId {
    /// The ID of this task's `n`th successor. It is deterministic, so a disconnected worker and the
    /// managers derive the same ID without communicating.
    ///
    /// Four rounds of a Feistel network (Luby and Rackoff 1988). For each `n` this is a permutation
    /// of all IDs, so two tasks never share an `n`th successor. The formula must not change: the
    /// Raft log depends on it.
    #[must_use]
    pub fn successor(self, n: u32) -> Self {
        const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;
        const HALF: u32 = u64::BITS;
        let bits = self.0.0;
        let mut high = u64::try_from(bits >> HALF).unwrap_or(0);
        let mut low = u64::try_from(bits & u128::from(u64::MAX)).unwrap_or(0);
        let mut key = u64::from(n);
        for _ in 0..4 {
            key = mix(key.wrapping_add(GOLDEN));
            (high, low) = (low, high ^ mix(low.wrapping_add(key)));
        }
        Self::new(u128::from(high) << HALF | u128::from(low))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_round_trip() {
        for bits in [0, 1, 35, 36, u128::MAX, 0x1234_5678_9abc_def0] {
            let id = TaskId::new(bits);
            assert_eq!(id.to_string().len(), ID_CHARS);
            assert_eq!(id.to_string().parse(), Ok(id));
        }
        assert_eq!(TaskId::new(36).short().len(), ID_CHARS_SHORT);
    }

    #[test]
    fn invalid_ids_are_rejected() {
        for text in ["", "abc", "zzzzzzzzzzzzzzzzzzzzzzzzz", "ABCDEFGHIJKLMNOPQRSTUVWXY"] {
            assert_eq!(text.parse::<Id>(), Err(BadId), "{text}");
        }
    }

    #[test]
    fn successor_ids_are_stable_and_distinct() {
        for (id, n, successor) in [
            (0, 0, "1pcy0la3d4nvhd7hkhnxn0rrh"),
            (0, 1, "9nf8ky7mmdo4ykkuhqnnzl2xm"),
            (1, 0, "f1acsylujqd985v28ndmeg3re"),
            (u128::MAX, u32::MAX, "c4uilks3w32wfaj3z0y0bf83j"),
        ] {
            assert_eq!(TaskId::new(id).successor(n).to_string(), successor, "{id} {n}");
        }
        let ids = [0, 1, 2, 1 << 64, 1 << 127, u128::MAX];
        let all: crate::base::collections::BTreeSet<TaskId> = ids
            .into_iter()
            .map(TaskId::new)
            .flat_map(|id| [id, id.successor(0), id.successor(1), id.successor(0).successor(0)])
            .collect();
        assert_eq!(all.len(), ids.len() * 4);
    }
}
