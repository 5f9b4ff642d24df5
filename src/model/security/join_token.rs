//! The join token: `SWMTKN-1-<root CA digest>-<secret>`, in Swarm's format.
//!
//! The digest pins the cluster's root certificate, so that a joining node authenticates the manager
//! before it sends the secret. The secret authorizes the join and determines the role. Both are
//! fixed-width base 36 (50 and 25 digits).

use std::fmt;
use std::str::FromStr;

use skep_base::id::{ID_CHARS, Id};

/// The prefix of every token; the 1 is the format version.
const PREFIX: &str = "SWMTKN-1-";

/// Digits of the root's digest.
const DIGEST_CHARS: usize = 50;

/// Digits of the secret.
const SECRET_CHARS: usize = ID_CHARS;

/// Length of a token.
pub(crate) const JOIN_TOKEN_CHARS: usize = PREFIX.len() + DIGEST_CHARS + 1 + SECRET_CHARS;

/// sha256 of the root certificate (DER).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RootDigest(pub [u8; 32]);

/// The secret that authorizes a join: 128 random bits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct JoinSecret(pub u128);

// Omits the secret, to keep it out of logs.
impl_debug!(JoinSecret);

/// A join token. Only `Display` reveals the secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JoinToken {
    /// The root that issued the managers' certificates.
    pub root: RootDigest,
    pub secret: JoinSecret,
}

/// Why a string is not a valid join token. The messages include a remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JoinTokenError {
    /// The prefix is wrong.
    #[error("invalid join token: it does not begin with {PREFIX} ({HELP})")]
    Prefix,
    /// The token is too short.
    #[error(
        "invalid join token: {length} characters, expected {JOIN_TOKEN_CHARS}: its end is missing ({HELP})"
    )]
    Truncated {
        /// The actual length.
        length: usize,
    },
    /// The token has trailing characters.
    #[error(
        "invalid join token: {length} characters, expected {JOIN_TOKEN_CHARS}: trailing characters ({HELP})"
    )]
    TooLong {
        /// The actual length.
        length: usize,
    },
    /// An invalid character.
    #[error(
        "invalid join token: {character:?} at position {position}: expected two groups of 0-9 and a-z ({HELP})"
    )]
    Character {
        /// The first invalid character.
        character: char,
        /// Its position, counted from 1.
        position: usize,
    },
    /// The digest or secret is out of range.
    #[error("invalid join token: value out of range ({HELP})")]
    Range,
}

/// What to do about a bad token.
const HELP: &str = "copy the whole token that `skep join-token worker` or `skep join-token manager` \
                    prints on a manager";

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(PREFIX)?;
        for digit in digest_digits(self.root.0) {
            fmt::Write::write_char(f, char::from(digit))?;
        }
        write!(f, "-{}", Id(self.secret.0))
    }
}

impl FromStr for JoinToken {
    type Err = JoinTokenError;

    fn from_str(text: &str) -> Result<Self, JoinTokenError> {
        let Some(rest) = text.strip_prefix(PREFIX) else {
            // Input that ends within the prefix also counts as truncated.
            let is_truncated = !text.is_empty() && PREFIX.starts_with(text);
            return Err(if is_truncated {
                JoinTokenError::Truncated { length: text.len() }
            } else {
                JoinTokenError::Prefix
            });
        };
        let first_invalid =
            rest.chars().enumerate().find(|(position, character)| match *position {
                DIGEST_CHARS => *character != '-',
                _ => !matches!(character, '0'..='9' | 'a'..='z'),
            });
        let length = text.chars().count();
        match first_invalid {
            Some((position, character)) if position < JOIN_TOKEN_CHARS - PREFIX.len() => {
                let position = PREFIX.len() + position + 1;
                return Err(JoinTokenError::Character { character, position });
            }
            Some(_) | None => {}
        }
        if length > JOIN_TOKEN_CHARS {
            return Err(JoinTokenError::TooLong { length });
        }
        let (Some(digest), Some(secret)) = (rest.get(..DIGEST_CHARS), rest.get(DIGEST_CHARS + 1..))
        else {
            return Err(JoinTokenError::Truncated { length });
        };
        if secret.len() < SECRET_CHARS {
            return Err(JoinTokenError::Truncated { length });
        }
        let root = parse_digest(digest).map(RootDigest).ok_or(JoinTokenError::Range)?;
        let Id(secret) = secret.parse().map_err(|_too_large| JoinTokenError::Range)?;
        Ok(Self { root, secret: JoinSecret(secret) })
    }
}

/// The digest's digits, most significant first, by long division.
fn digest_digits(mut number: [u8; 32]) -> [u8; DIGEST_CHARS] {
    const DIGITS: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";
    let mut out = [b'0'; DIGEST_CHARS];
    for digit in out.iter_mut().rev() {
        let mut rest = 0u16;
        for byte in &mut number {
            let value = rest << 8 | u16::from(*byte);
            *byte = u8::try_from(value / 36).unwrap_or(u8::MAX);
            rest = value % 36;
        }
        *digit = DIGITS[usize::from(rest)];
    }
    out
}

/// Parses base 36 digits. Returns `None` if the number exceeds 256 bits.
fn parse_digest(digits: &str) -> Option<[u8; 32]> {
    let mut number = [0u8; 32];
    for digit in digits.chars() {
        let mut carry = digit.to_digit(36)?;
        for byte in number.iter_mut().rev() {
            let value = u32::from(*byte) * 36 + carry;
            *byte = u8::try_from(value & 0xff).unwrap_or(u8::MAX);
            carry = value >> 8;
        }
        if carry != 0 {
            return None;
        }
    }
    Some(number)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// An example token from Docker's documentation.
    const DOCKER_EXAMPLE: &str =
        "SWMTKN-1-3pu6hszjas19xyp7ghgosyx9k8atbfcr8p2is99znpy26u2lkl-1awxwuwd3z9j1z3puu7rcgdbx";

    #[test]
    fn tokens_are_frozen() {
        for (root, secret, text) in [
            ([0; 32], 0, format!("SWMTKN-1-{}-{}", "0".repeat(50), "0".repeat(25))),
            (
                [0xff; 32],
                u128::MAX,
                "SWMTKN-1-6dp5qcb22im238nr3wvp0ic7q99w035jmy2iw7i6n43d37jtof-f5lxx1zz5pnorynqglhzmsp33".into(),
            ),
        ] {
            let token = JoinToken { root: RootDigest(root), secret: JoinSecret(secret) };
            assert_eq!(token.to_string(), text);
            assert_eq!(text.parse(), Ok(token));
        }
        let token: JoinToken = DOCKER_EXAMPLE.parse().unwrap();
        assert_eq!(token.to_string(), DOCKER_EXAMPLE);
        assert_eq!(DOCKER_EXAMPLE.len(), JOIN_TOKEN_CHARS);
        assert_eq!(format!("{token:?}").matches("JoinSecret").count(), 1);
        assert!(!format!("{token:?}").contains(&token.secret.0.to_string()));
    }

    #[test]
    fn each_malformed_token_has_a_specific_error() {
        let with = |from: &str, to: &str| DOCKER_EXAMPLE.replacen(from, to, 1);
        for (text, error) in [
            (String::new(), JoinTokenError::Prefix),
            ("pi-1:2377".into(), JoinTokenError::Prefix),
            (with("SWMTKN-1", "SWMTKN-2-1"), JoinTokenError::Prefix),
            (with("SWMTKN", "swmtkn"), JoinTokenError::Prefix),
            ("SWMTK".into(), JoinTokenError::Truncated { length: 5 }),
            (
                DOCKER_EXAMPLE[..JOIN_TOKEN_CHARS - 1].into(),
                JoinTokenError::Truncated { length: 84 },
            ),
            (DOCKER_EXAMPLE[..59].into(), JoinTokenError::Truncated { length: 59 }),
            (format!("{DOCKER_EXAMPLE}x"), JoinTokenError::TooLong { length: 86 }),
            (format!("{DOCKER_EXAMPLE}\n"), JoinTokenError::TooLong { length: 86 }),
            (with("3pu", "3pU"), JoinTokenError::Character { character: 'U', position: 12 }),
            (with("kl-1a", "kl_1a"), JoinTokenError::Character { character: '_', position: 60 }),
            (with("3pu", "3é"), JoinTokenError::Character { character: 'é', position: 11 }),
            (format!("SWMTKN-1-{}-{}", "z".repeat(50), "0".repeat(25)), JoinTokenError::Range),
            (format!("SWMTKN-1-{}-{}", "0".repeat(50), "z".repeat(25)), JoinTokenError::Range),
        ] {
            assert_eq!(text.parse::<JoinToken>(), Err(error), "{text}");
            assert!(error.to_string().contains("join-token worker"), "{error}");
        }
    }

    proptest! {
        #[test]
        fn tokens_round_trip(root in any::<[u8; 32]>(), secret in any::<u128>()) {
            let token = JoinToken { root: RootDigest(root), secret: JoinSecret(secret) };
            prop_assert_eq!(token.to_string().parse(), Ok(token));
        }

        #[test]
        fn arbitrary_text_is_rejected_or_round_trips(text in "(SWMTKN-1-)?[0-9a-z-]{0,80}") {
            if let Ok(token) = text.parse::<JoinToken>() {
                prop_assert_eq!(token.to_string(), text);
            }
        }
    }
}
