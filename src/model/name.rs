//! Service names: one DNS label.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Longest service name, in bytes (RFC 1035 section 2.3.4).
pub const NAME_BYTES_MAX: usize = 63;

/// A service name: letters, digits and hyphens, starting and ending with a letter or digit. As in
/// Swarm, inner dots and underscores are also allowed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Name(String);

/// Why a name is invalid. The messages match Docker's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    #[error("meta: name must be provided")]
    Empty,
    #[error("name must be 63 characters or fewer")]
    Long,
    /// The name is not a valid DNS label.
    #[error("name must be valid as a DNS name component")]
    Characters,
}

impl Name {
    /// Parses a name.
    ///
    /// # Errors
    /// Fails if the name is empty, longer than [`NAME_BYTES_MAX`] or not a DNS label.
    pub fn new(text: &str) -> Result<Self, NameError> {
        if text.is_empty() {
            return Err(NameError::Empty);
        }
        let alnum = |byte: &u8| byte.is_ascii_alphanumeric();
        let bytes = text.as_bytes();
        let inner = bytes.iter().all(|byte| alnum(byte) || matches!(byte, b'-' | b'_' | b'.'));
        if !inner || !bytes.first().is_some_and(alnum) || !bytes.last().is_some_and(alnum) {
            return Err(NameError::Characters);
        }
        if bytes.len() > NAME_BYTES_MAX {
            return Err(NameError::Long);
        }
        Ok(Self(text.to_owned()))
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for Name {
    type Error = NameError;
    fn try_from(text: String) -> Result<Self, NameError> {
        Self::new(&text)
    }
}

impl From<Name> for String {
    fn from(name: Name) -> Self {
        name.0
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names() {
        for good in ["a", "web", "web-1", "a_b", "A.b", &"x".repeat(63)] {
            assert!(Name::new(good).is_ok(), "{good}");
        }
        assert_eq!(Name::new(""), Err(NameError::Empty));
        assert_eq!(Name::new(&"x".repeat(64)), Err(NameError::Long));
        for bad in ["-a", "a-", "a b", "a/b", "ä", "a\n"] {
            assert_eq!(Name::new(bad), Err(NameError::Characters), "{bad}");
        }
    }
}
