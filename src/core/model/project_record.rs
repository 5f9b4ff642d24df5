//! What the managers remember of a Compose project after its services are removed.
//!
//! The record is passive: the leader writes it, and only a later deploy reads it.

use serde::{Deserialize, Serialize};

use super::compose_labels::{ONE_OFF, PROJECT, SERVICE};
use super::encoding::wire::{self, Kind, WireError};
use super::local_data::{LABEL_IMAGE, LABEL_NAMESPACE};
use super::resource::PAYLOAD_BYTES_MAX;
use super::service::{Labels, Mount, MountKind, Placement, ServiceSpec};
use super::update_labels;

/// The kind of the store resources. Their name is the project's.
pub const RESOURCE_KIND: &str = "project";

/// The feature level from which the leader writes records.
pub const LEVEL: u32 = 12;

/// The most records. A further one replaces the one that was written longest ago.
pub const RECORDS_MAX: usize = 256;

/// The most services in a record. A further one replaces the oldest.
const SERVICES_MAX: usize = 200;

const VERSION: u16 = 1;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectRecord {
    /// Oldest first. An entry does not count while a service has its name.
    pub removed: Vec<RemovedService>,
}

/// The part of a service's last spec that decides its next image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedService {
    pub name: String,
    pub image: String,
    pub placement: Placement,
    /// Those that name the service and its image, and those of `compose update`.
    pub labels: Labels,
    /// It wrote to a bind or an external volume, which `down --volumes` does not delete.
    pub has_outside_data: bool,
}

impl ProjectRecord {
    pub fn add(&mut self, spec: &ServiceSpec) {
        let mut labels = spec.labels.clone();
        labels.retain(|key, _| {
            [LABEL_NAMESPACE, LABEL_IMAGE, PROJECT, SERVICE, ONE_OFF].contains(&key.as_str())
                || key.starts_with(update_labels::PREFIX)
        });
        let is_outside = |mount: &Mount| match &mount.kind {
            MountKind::Bind { .. } | MountKind::BindReadOnly { .. } => true,
            MountKind::Volume { labels, .. } => !labels.contains_key(LABEL_NAMESPACE),
            MountKind::Tmpfs { .. } => false,
        };
        let container = &spec.task.container;
        self.removed.retain(|it| it.name != spec.name.as_str());
        self.removed.drain(..self.removed.len().saturating_sub(SERVICES_MAX - 1));
        self.removed.push(RemovedService {
            name: spec.name.to_string(),
            image: container.image.clone(),
            placement: spec.task.placement.clone(),
            labels,
            has_outside_data: container.mounts.iter().any(|it| !it.read_only && is_outside(it)),
        });
    }

    /// The payload of the store resource.
    ///
    /// # Errors
    /// When the record is too large.
    pub fn encode(&self) -> Result<Vec<u8>, WireError> {
        wire::encode(Kind::PROJECT_RECORD, VERSION, self, PAYLOAD_BYTES_MAX)
    }

    /// Reads the payload of the store resource.
    ///
    /// # Errors
    /// When the payload is malformed or of an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        wire::split(bytes, PAYLOAD_BYTES_MAX)?.0.decode(Kind::PROJECT_RECORD, VERSION)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_has_golden_bytes() {
        let constraints = vec!["node.platform.arch!=amd64".to_owned()];
        let service = RemovedService {
            name: "shop_db".to_owned(),
            image: "db:1".to_owned(),
            placement: Placement { constraints, ..Placement::default() },
            labels: [(SERVICE.to_owned(), "db".to_owned())].into(),
            has_outside_data: true,
        };
        let record = ProjectRecord { removed: vec![service] };
        let bytes = record.encode().unwrap();
        let text: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        expect_test::expect_file!["../../../tests/data/wire/project-record-1.hex"]
            .assert_eq(&format!("{text}\n"));
        assert_eq!(ProjectRecord::decode(&bytes), Ok(record));
    }
}
