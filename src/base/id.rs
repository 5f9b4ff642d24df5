//! Object ids in Docker's form: 128 random bits, shown as 25 digits of base 36.

use std::fmt;
use std::ops::Range;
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

/// Four rounds of a Feistel network (Luby and Rackoff 1988). For each `key` this is a permutation
/// of the numbers with `2 * half` bits.
fn permute(bits: u128, half: u32, key: u32) -> u128 {
    const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;
    let mask = u64::MAX >> (u64::BITS - half);
    let mut high = u64::try_from(bits >> half).unwrap_or(0);
    let mut low = u64::try_from(bits & u128::from(mask)).unwrap_or(0);
    let mut key = u64::from(key);
    for _ in 0..4 {
        key = mix(key.wrapping_add(GOLDEN));
        (high, low) = (low, (high ^ mix(low.wrapping_add(key))) & mask);
    }
    u128::from(high) << half | u128::from(low)
}

/// The digits of a hexadecimal task ID, read in base 16.
const HEX_BITS: u32 = 100;

/// The first digit is `1` to `e`. With `f`, the ID could exceed 128 bits.
const HEX_RANGE: Range<u128> = 1 << (HEX_BITS - 4)..15 << (HEX_BITS - 4);

/// A task's ID is also its container's, and some Docker clients accept only hexadecimal ones. A
/// hexadecimal ID is still a number in base 36, but has only the digits `0` to `f`.
impl TaskId {
    /// A hexadecimal ID from 128 random bits.
    #[must_use]
    pub fn hexadecimal(bits: u128) -> Self {
        let divisor = u128::MAX / (HEX_RANGE.end - HEX_RANGE.start) + 1;
        Self::from_hex(HEX_RANGE.start + bits / divisor)
    }

    fn from_hex(value: u128) -> Self {
        let digits = (0..HEX_BITS).step_by(4).rev().map(|shift| (value >> shift) & 0xf);
        Self::new(digits.fold(0, |id, digit| id * 36 + digit))
    }

    fn to_hex(self) -> Option<u128> {
        let digits = self.0.digits();
        let value = u128::from_str_radix(std::str::from_utf8(&digits).ok()?, 16).ok()?;
        HEX_RANGE.contains(&value).then_some(value)
    }

    /// The ID of this task's `n`th successor, which is hexadecimal if this ID is. It is
    /// deterministic, so a disconnected worker and the managers derive the same ID without
    /// communicating. Two tasks never share an `n`th successor. The formula must not change: the
    /// Raft log depends on it.
    #[must_use]
    pub fn successor(self, n: u32) -> Self {
        let Some(mut value) = self.to_hex() else {
            return Self::new(permute(self.0.0, u64::BITS, n));
        };
        // Cycle walking restricts the permutation to the range.
        loop {
            value = permute(value, HEX_BITS / 2, n);
            if HEX_RANGE.contains(&value) {
                return Self::from_hex(value);
            }
        }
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
    fn hexadecimal_ids_have_distinct_hexadecimal_successors() {
        let bits = (0..200).map(|n| u128::MAX / 199 * n).chain([u128::MAX - (1 << 64)]);
        let ids = bits.map(TaskId::hexadecimal);
        let all: std::collections::BTreeSet<String> = ids
            .flat_map(|id| [id, id.successor(0), id.successor(1), id.successor(0).successor(0)])
            .map(|id| id.to_string())
            .collect();
        assert_eq!(all.len(), 201 * 4);
        assert!(all.iter().all(|id| id.bytes().all(|it| it.is_ascii_hexdigit())), "{all:?}");
        let successor = TaskId::hexadecimal(0).successor(1);
        assert_eq!(successor.to_string(), "62b58a13df7266ec6fbaf937d");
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
        let all: std::collections::BTreeSet<TaskId> = ids
            .into_iter()
            .map(TaskId::new)
            .flat_map(|id| [id, id.successor(0), id.successor(1), id.successor(0).successor(0)])
            .collect();
        assert_eq!(all.len(), ids.len() * 4);
    }
}
