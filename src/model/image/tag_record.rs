//! The digests to which the leader has resolved the tags of services that are not pinned.
//!
//! The leader records a digest when it takes an image from a worker. A worker that later loads
//! another image under the tag therefore does not change what other nodes run.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skep_base::encoding::wire::{self, Kind, WireError};
use skep_base::id::ServiceId;

use super::digest::Digest;
use crate::resource::PAYLOAD_BYTES_MAX;

/// The resource's kind in the store.
pub const RESOURCE_KIND: &str = "image-tags";

/// The resource's name.
pub const RESOURCE_NAME: &str = "cluster";

const VERSION: u16 = 1;

/// The digest for each service and image name. Each write drops the entries that no service uses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TagRecord(pub BTreeMap<(ServiceId, String), Digest>);

impl TagRecord {
    /// The payload of the store resource.
    ///
    /// # Errors
    /// When the record is too large.
    pub fn encode(&self) -> Result<Vec<u8>, WireError> {
        wire::encode(Kind::IMAGE_TAGS, VERSION, self, PAYLOAD_BYTES_MAX)
    }

    /// Reads the payload of the store resource.
    ///
    /// # Errors
    /// When the payload is malformed or of an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        let (frame, _rest) = wire::split(bytes, PAYLOAD_BYTES_MAX)?;
        frame.decode(Kind::IMAGE_TAGS, VERSION)
    }
}

#[cfg(test)]
mod tests {
    use skep_base::hex;

    use super::*;

    #[test]
    fn the_record_has_golden_bytes() {
        let record = TagRecord([((ServiceId::new(7), "app:1".to_owned()), Digest([3; 32]))].into());
        let bytes = record.encode().unwrap();
        let text = hex::encode(&bytes);
        expect_test::expect_file!["../../../tests/data/wire/image-tags-1.hex"]
            .assert_eq(&format!("{text}\n"));
        assert_eq!(TagRecord::decode(&bytes), Ok(record));
    }
}
