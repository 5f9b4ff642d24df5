//! Secrets and configs, and the references through which containers mount them as files.

use serde::{Deserialize, Serialize};
use skep_base::encoding::schema::{Advisory, Since};
use skep_base::id::{ConfigId, SecretId};

use super::as_written::AsWritten;
use super::object::Meta;
use super::service::Labels;
use crate::label;

/// Size limit of a secret (swarmkit `api/validation/secrets.go`).
pub const SECRET_BYTES_MAX: usize = 500 << 10;

/// Size limit of a config (swarmkit `manager/controlapi/config.go`).
pub const CONFIG_BYTES_MAX: usize = 1_000 << 10;

/// The longest name of a secret or config (swarmkit `manager/controlapi/common.go`).
pub const NAME_CHARS_MAX: usize = 64;

/// Checks the name of a secret or config.
///
/// # Errors
/// Returns swarmkit's message for an invalid name.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let is_valid_end = |c: char| c.is_ascii_alphanumeric();
    let has_valid_ends = name.starts_with(is_valid_end) && name.ends_with(is_valid_end);
    if has_valid_ends && name.len() <= NAME_CHARS_MAX && name.chars().all(is_allowed) {
        return Ok(());
    }
    Err(format!(
        "invalid name, only {NAME_CHARS_MAX} [a-zA-Z0-9-_.] characters allowed, and the start and \
         end character must be [a-zA-Z0-9]"
    ))
}

crate::named_enum! {
    /// Selects secrets or configs where both are handled alike. `Display` gives the lowercase noun.
    PayloadKind {
        /// A [`Secret`].
        #[default]
        Secret = "secret",
        /// A [`Config`].
        Config = "config",
    }
}

impl PayloadKind {
    /// The data must be smaller than this many bytes.
    #[must_use]
    pub const fn size_limit(self) -> usize {
        match self {
            Self::Secret => SECRET_BYTES_MAX,
            Self::Config => CONFIG_BYTES_MAX,
        }
    }

    /// Checks the size of the data.
    ///
    /// # Errors
    /// Returns swarmkit's message if the data is empty or too large.
    pub fn check_size(self, bytes: usize) -> Result<(), String> {
        let limit = self.size_limit();
        if (1..limit).contains(&bytes) {
            return Ok(());
        }
        Err(format!("{self} data must be larger than 0 and less than {limit} bytes"))
    }

    /// Like [`Self::check_size`], but an object of a stack may be empty, as in Docker Compose.
    pub fn check_data(self, data: &[u8], labels: &Labels) -> Result<(), String> {
        if data.is_empty() && label::STACK.is_set(labels) {
            return Ok(());
        }
        self.check_size(data.len())
    }
}

/// What describes a secret or a config, besides its name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct Annotations {
    pub labels: Labels,
    /// On a later version that a deploy has created: the name of the first. Otherwise it is empty.
    #[serde(with = "Since::<14>")]
    pub version_of: String,
}

impl From<Labels> for Annotations {
    fn from(labels: Labels) -> Self {
        Self { labels, version_of: String::new() }
    }
}

/// A secret as the store holds it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret {
    pub id: SecretId,
    /// Version and timestamps.
    pub meta: Meta,
    /// Unique among the secrets.
    pub name: String,
    pub annotations: Annotations,
    /// At most [`SECRET_BYTES_MAX`] bytes. The API never returns it.
    pub data: Vec<u8>,
    /// The data is a template (driver `golang`).
    pub templating: bool,
    /// The written values that the other fields do not preserve.
    #[serde(with = "Advisory::<4>")]
    pub as_written: AsWritten,
}

// Omits the data, to keep it out of logs.
impl_debug!(Secret { id, name, .. });

/// A config as the store holds it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Config {
    pub id: ConfigId,
    /// Version and timestamps.
    pub meta: Meta,
    /// Unique among the configs.
    pub name: String,
    pub annotations: Annotations,
    /// At most [`CONFIG_BYTES_MAX`].
    pub data: Vec<u8>,
    /// The data is a template (driver `golang`).
    pub templating: bool,
    /// The written values that the other fields do not preserve.
    #[serde(with = "Advisory::<4>")]
    pub as_written: AsWritten,
}

// Omits the data, which can be large.
impl_debug!(Config { id, name, .. });

/// A secret or config that is mounted as a file in a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileRef<Id> {
    pub id: Id,
    /// Its name when the spec was created.
    pub name: String,
    /// The file: an absolute path, or one below `/run/secrets` (secrets) or `/` (configs).
    pub file: String,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Permissions, as in `chmod`.
    pub mode: u32,
    /// The container's user owns the file, whatever `uid` says.
    #[serde(with = "Since::<14>")]
    pub is_owned_by_user: bool,
}

/// The feature level of [`FileRef::is_owned_by_user`].
pub const USER_OWNER_LEVEL: u32 = 14;

#[cfg(test)]
mod tests {
    use crate::fixture as sample;
    use crate::object::Object;

    #[test]
    fn debug_output_omits_secret_data() {
        let secret = sample::objects().remove(5);
        assert!(matches!(&secret, Object::Secret(it) if it.data == b"secret"));
        let text = format!("{secret:?}");
        assert_eq!(text, "Secret(Secret { id: 0000000000000000000000006, name: \"key\", .. })");
    }
}
