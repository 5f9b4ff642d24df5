//! Credentials for a private registry.
//!
//! The store keeps them as resources of kind [`KIND`], named by the image's repository. Two services
//! can therefore use different tokens on one registry.

use std::fmt;

use serde::{Deserialize, Serialize};
use skep_base::encoding::wire;
use skep_base::encoding::wire::{Kind, WireError};

use crate::image::reference::Reference;
use crate::service::Service;

/// The resource's kind in the store.
pub const KIND: &str = "registry-auth";

/// The largest record, in bytes. Cloud registries issue tokens of a few KiB.
const RECORD_BYTES_MAX: usize = 64 << 10;

const VERSION: u16 = 1;

/// What a registry accepts as a login. `Debug` shows only the variant.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RegistryAuth {
    /// A user name with a password or an access token.
    Basic {
        /// The user's name.
        username: String,
        /// The password.
        password: String,
    },
    /// A refresh token for the registry's token service.
    IdentityToken(String),
    /// A bearer token for the registry itself.
    RegistryToken(String),
}

impl fmt::Debug for RegistryAuth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self {
            Self::Basic { .. } => "Basic",
            Self::IdentityToken(_) => "Identity",
            Self::RegistryToken(_) => "Registry",
        };
        write!(f, "RegistryAuth::{kind}(…)")
    }
}

impl RegistryAuth {
    /// Encodes the resource's payload.
    ///
    /// # Errors
    /// When the record exceeds 64 KiB.
    pub fn encode(&self) -> Result<Vec<u8>, WireError> {
        wire::encode(Kind::REGISTRY_AUTH, VERSION, self, RECORD_BYTES_MAX)
    }

    /// Decodes the resource's payload.
    ///
    /// # Errors
    /// When the payload is malformed or has an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        let (frame, _rest) = wire::split(bytes, RECORD_BYTES_MAX)?;
        frame.decode(Kind::REGISTRY_AUTH, VERSION)
    }
}

/// The name of the resource that holds the credentials for `image`: `docker.io/library/nginx`.
#[must_use]
pub fn resource_name(image: &str) -> Option<String> {
    Reference::parse(image).ok().map(|reference| reference.name())
}

/// The resource names for a service's current and previous image. A rollback needs the latter.
pub fn used_by(service: &Service) -> impl Iterator<Item = String> {
    let specs = std::iter::once(&service.spec).chain(service.previous_spec.as_deref());
    specs.filter_map(|spec| resource_name(&spec.task.container.image))
}

#[cfg(test)]
mod tests {
    use skep_base::hex;

    use super::*;

    #[test]
    fn the_record_is_frozen_and_debug_hides_it() {
        let mut text = String::new();
        for record in [
            RegistryAuth::Basic { username: "ann".to_owned(), password: "pw1".to_owned() },
            RegistryAuth::IdentityToken("pw2".to_owned()),
            RegistryAuth::RegistryToken("pw3".to_owned()),
        ] {
            let bytes = record.encode().unwrap();
            text += &hex::encode(&bytes);
            text.push('\n');
            assert!(!format!("{record:?}").contains("pw"));
            assert_eq!(RegistryAuth::decode(&bytes), Ok(record));
        }
        expect_test::expect_file!["../../../tests/data/wire/registry-auth-1.hex"].assert_eq(&text);
    }
}
