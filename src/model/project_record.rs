//! What the managers remember of a Compose project, also after its services are removed.
//!
//! The record is passive: only a later command or the cluster check reads it. The leader adds the
//! removed services and the outcomes of revisions, and the API writes the rest.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skep_base::encoding::schema::Since;
use skep_base::encoding::wire::{self, Kind, WireError};
use skep_base::id::{NodeId, ResourceId, ServiceId};

use super::resource::{PAYLOAD_BYTES_MAX, Resource};
use super::revision::Revisions;
use super::service::{Labels, Mount, MountKind, Placement, Service, ServiceSpec};
use super::standby::Settings;
use crate::data_name::DataName;
use crate::deployment::{FailedImage, RestoredTag};
use crate::kind::ServiceKind;
use crate::{label, migration};

/// The kind of the store resources. Their name is the project's.
pub const RESOURCE_KIND: &str = "project";

/// The most records. A further one replaces the one that [`evicted`] names.
pub const RECORDS_MAX: usize = 256;

/// The most services in a record. A further one replaces the oldest.
const SERVICES_MAX: usize = 200;

/// The most folders in a record. A further one replaces the oldest.
const FOLDERS_MAX: usize = 16;

const VERSION: u16 = 1;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectRecord {
    /// Oldest first. An entry does not count while a service has its name.
    pub removed: Vec<RemovedService>,
    /// The folders from which the project was deployed. The last one has the current files.
    pub folders: Vec<Folder>,
    /// The name of the node of its first folder, or of its last `compose move`. It is only a hint.
    pub home: String,
    pub standby: Option<StandbyWish>,
    /// The data for which the file asks for a standby, until a deploy has created that.
    pub pending_standbys: Vec<DataName>,
    /// The backup that `compose restore` has not finished writing, or an empty string.
    pub restoring: String,
    #[serde(with = "Since::<13>")]
    pub history: History,
}

/// What earlier commands have done to a project, for the next backup and the cluster check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The services that `compose backup --stop` is about to stop, by ID, with their `ForceUpdate`.
    /// Every start changes that, so an entry does not apply to a later stop.
    pub stopped_by_backup: BTreeMap<ServiceId, u64>,
    /// `compose restore` has brought the project's data to this cluster.
    pub is_restored: bool,
    /// `compose down --volumes` has run since the last removal of a service.
    pub is_retired: bool,
    pub revisions: Revisions,
}

impl History {
    /// Whether a backup has stopped this service, and nothing has started it since.
    #[must_use]
    pub fn is_stopped_by_backup(&self, service: &Service) -> bool {
        service.spec.stopped
            && self.stopped_by_backup.get(&service.id) == Some(&service.spec.task.force_update)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Folder {
    /// `None` if the folder is not known to be on a node.
    pub node: Option<NodeId>,
    pub path: String,
    /// Of the files that were last deployed from it.
    pub checksum: u32,
}

/// What `compose standby add` has asked for. Each deploy applies it to the data that is new.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyWish {
    pub node: Option<NodeId>,
    pub settings: Settings,
    pub excluded: Vec<DataName>,
}

/// The record that has to make room for a new one: the oldest, if possible without a wish or a
/// revision.
pub fn evicted<'a>(records: impl Iterator<Item = &'a Resource> + Clone) -> Option<ResourceId> {
    let is_valuable = |it: &Resource| {
        ProjectRecord::decode(&it.payload)
            .is_ok_and(|it| it.standby.is_some() || it.history.revisions.current.is_some())
    };
    let is_full = records.clone().count() >= RECORDS_MAX;
    records.filter(|_| is_full).min_by_key(|it| (is_valuable(it), it.meta.version)).map(|it| it.id)
}

/// The part of a service's last spec that decides its next image.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct RemovedService {
    pub name: String,
    pub image: String,
    pub placement: Placement,
    /// Those that name the service, its image and its files.
    pub labels: Labels,
    /// It wrote to a bind or an external volume, which `down --volumes` does not delete.
    pub has_outside_data: bool,
    #[serde(with = "Since::<14>")]
    pub kind: ServiceKind,
    /// Its image comes from a backup. The next deploy takes no other.
    #[serde(with = "Since::<14>")]
    pub restored: Option<RestoredTag>,
    #[serde(with = "Since::<14>")]
    pub failed_image: Option<Box<FailedImage>>,
}

impl ProjectRecord {
    pub fn add(&mut self, spec: &ServiceSpec) {
        let mut labels = spec.labels.clone();
        labels.retain(|key, _| {
            [
                label::STACK.name,
                label::FILE_IMAGE.name,
                label::PROJECT.name,
                label::SERVICE.name,
                label::ONE_OFF.name,
                label::CONFIG_FILES.name,
            ]
            .contains(&key.as_str())
                || migration::is_progress_label(key)
        });
        let is_outside = |mount: &Mount| match &mount.kind {
            MountKind::Bind { .. } | MountKind::BindReadOnly { .. } => true,
            MountKind::Volume { labels, .. } => !label::STACK.is_set(labels),
            MountKind::Tmpfs { .. } => false,
        };
        let container = &spec.task.container;
        self.add_removed(RemovedService {
            name: spec.name.to_string(),
            image: container.image.clone(),
            placement: spec.task.placement.clone(),
            labels,
            has_outside_data: container.mounts.iter().any(|it| !it.read_only && is_outside(it)),
            kind: spec.kind(),
            restored: None,
            failed_image: spec.deployment.failed_image.clone(),
        });
    }

    pub fn add_removed(&mut self, service: RemovedService) {
        self.removed.retain(|it| it.name != service.name);
        self.removed.drain(..self.removed.len().saturating_sub(SERVICES_MAX - 1));
        self.removed.push(service);
        self.history.is_retired = false;
    }

    pub fn add_folder(&mut self, folder: Folder) {
        self.folders.retain(|it| (it.node, &it.path) != (folder.node, &folder.path));
        self.folders.drain(..self.folders.len().saturating_sub(FOLDERS_MAX - 1));
        self.folders.push(folder);
    }

    /// Treats a folder as if it had the files of the last deploy. It may then deploy any files.
    pub fn mark_folder_current(&mut self, node: Option<NodeId>, path: &str) {
        let Some(checksum) = self.folders.last().map(|last| last.checksum) else { return };
        if let Some(known) = self.folders.iter_mut().find(|it| it.node == node && it.path == path) {
            known.checksum = checksum;
        } else {
            self.folders.drain(..self.folders.len().saturating_sub(FOLDERS_MAX - 1));
            self.folders.insert(0, Folder { node, path: path.to_owned(), checksum });
        }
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
    use skep_base::hex;

    use super::*;
    use crate::revision::{Attempt, AttemptPhase, Refusal, Revision};

    #[test]
    fn the_record_has_golden_bytes() {
        let constraints = vec!["node.platform.arch!=amd64".to_owned()];
        let service = RemovedService {
            name: "shop_db".to_owned(),
            image: "db:1".to_owned(),
            placement: Placement { constraints, ..Placement::default() },
            labels: [(label::SERVICE.name.to_owned(), "db".to_owned())].into(),
            has_outside_data: true,
            ..RemovedService::default()
        };
        let (node, excluded) = (Some(NodeId::new(2)), vec!["shop_cache".into()]);
        let record = ProjectRecord {
            removed: vec![service],
            folders: vec![Folder { node, path: "/shop".to_owned(), checksum: 7 }],
            home: "pi1".to_owned(),
            standby: Some(StandbyWish { node, settings: Settings::default(), excluded }),
            pending_standbys: vec!["shop_data".into()],
            restoring: "/backup".to_owned(),
            history: History::default(),
        };
        let bytes = record.encode().unwrap();
        let text = hex::encode(&bytes);
        expect_test::expect_file!["../../tests/data/wire/project-record-1.hex"]
            .assert_eq(&format!("{text}\n"));
        assert_eq!(ProjectRecord::decode(&bytes), Ok(record));
    }

    #[test]
    fn the_history_has_golden_bytes() {
        let revision = |number| Revision { number, checksum: 300, archives: Some(4) };
        let history = History {
            stopped_by_backup: [(ServiceId::new(5), 3)].into(),
            is_restored: true,
            is_retired: true,
            revisions: Revisions {
                current: Some(revision(7)),
                failed: vec![revision(8)],
                attempt: Some(Attempt {
                    revision: revision(9),
                    phase: AttemptPhase::Applying,
                    node: "n".to_owned(),
                    created: vec!["secret s".to_owned()],
                }),
                lacks_files: true,
                refused: Some(Refusal {
                    number: 10,
                    node: "m".to_owned(),
                    directory: "/d".to_owned(),
                    is_project_guessed: true,
                }),
                is_edited: true,
            },
        };
        let record = ProjectRecord { history, ..ProjectRecord::default() };
        let bytes = record.encode().unwrap();
        let text = hex::encode(&bytes);
        expect_test::expect_file!["../../tests/data/wire/project-record-level-13.hex"]
            .assert_eq(&format!("{text}\n"));
        assert_eq!(ProjectRecord::decode(&bytes), Ok(record));
    }
}
