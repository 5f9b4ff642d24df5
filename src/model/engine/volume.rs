//! Volumes as the Engine API shows them.

use std::collections::BTreeMap;

use super::standby::Standby;
use super::state::CopyNodeState;
use super::{Labels, engine};
use crate::data_name::DataName;
use crate::edits::Edits;
use crate::problem::Problem;
use crate::volume::NodeVolume;
use crate::volume_copy::Stamp;
use crate::volume_move::Phase;

/// The response header with the estimated size of a volume's archive.
pub const EXPORT_SIZE_HEADER: &str = "X-Skep-Archive-Size";

/// The same for each archive of the response, separated by commas.
pub const EXPORT_SIZES_HEADER: &str = "X-Skep-Archive-Sizes";

/// Maximum payload of a frame in an export, a multiple of tar's block size. The CLI refuses more.
pub const EXPORT_FRAME_BYTES_MAX: u32 = 64 << 10;

/// The key in [`Volume::status`] that names the node, if a manager describes another node's volume.
pub const STATUS_NODE: &str = "Node";

/// The values of [`DataStatus::kind`]. A named pipe counts as a socket.
pub const KIND_DIRECTORY: &str = "directory";
pub const KIND_FILE: &str = "file";
pub const KIND_SOCKET: &str = "socket";
pub const KIND_DEVICE: &str = "device";
/// The path does not exist, because it leads through a symbolic link whose target is missing.
pub const KIND_BROKEN_LINK: &str = "broken-link";

engine! {
    /// A named directory of this node.
    Volume {
        always {
            name: String,
            driver: String,
            mountpoint: String,
            labels: Labels,
            scope: String,
            options: Labels,
        }
        omit { created_at: String, status: Labels, usage_data: Option<UsageData> }
    }

    /// A volume's size and the number of containers that use it; −1 means unknown.
    UsageData {
        always { size: i64, ref_count: i64 }
    }

    /// `GET /volumes`.
    VolumeList {
        always { volumes: Vec<Volume>, warnings: Vec<String> }
    }

    /// One node's copy of a named volume, or a claimed bind source with its path as the name.
    ClusterVolume {
        always {
            name: DataName,
            node_id: String = "NodeID",
            node_name: String,
            node_state: CopyNodeState,
            claimed: bool,
            services: Vec<String>,
        }
        omit {
            remote: bool,
            moving_to: String,
            /// The services with a claim on this copy, including those that do not exist.
            claimed_by: Vec<String>,
            /// A task has used this claimed copy, so its node does not create it again.
            used: bool,
            /// Services write data to this bind source.
            written: bool,
            /// The user has given up this copy.
            released: bool,
            generation: u64,
            /// The path that the volume keeps because an image declares it as `VOLUME`.
            image_path: String,
            /// Why no task may use this claimed copy, with the remedy.
            problem: Problem,
        }
        problems { problem }
    }

    /// `GET /skep/data`: what one node has at a host path or in a volume.
    DataStatus {
        always {
            exists: bool,
            /// It is a file, or a directory that is not empty.
            has_content: bool,
            /// Empty or [`KIND_BROKEN_LINK`] if it does not exist.
            kind: String,
            /// It is on a network file system, or would be created on one.
            is_network: bool,
        }
        omit {
            /// The disk that held the data is not mounted, or another one has hidden or replaced it.
            is_on_other_disk: bool,
            /// It is a host path that cannot be renamed. Sent for `size=true`.
            is_mount_point: bool,
            size: Option<DataSize>,
            version: Option<DataVersion>,
            /// What this copy last had in common with the one that services use. Sent with `version`.
            baseline: Option<Fingerprint>,
            /// The bytes that the node can spare for standby copies. Sent for `size=true`.
            standby_space: u64,
            /// The file system that has the data, or would get it. Sent for `size=true`.
            free_space: Option<FreeSpace>,
            /// Why that file system or the data root must not get the data. Sent for `size=true`.
            obstacle: String,
            /// The type of that file system, such as `ext4`.
            file_system: String,
            /// All volumes and bind sources of which the node has a detached standby copy.
            detached: Vec<DataName>,
            /// A host path without its symbolic links, if it has any.
            real_path: String,
            /// The stamp that the node stores for a host path, even if the path no longer exists.
            stamp: Option<DataStamp>,
            /// The edits that the node set aside when a move or a promotion brought this copy.
            /// Absent after a restart of the daemon.
            replaced_edits: Vec<ReplacedEdit>,
        }
    }

    /// As [`crate::volume_copy::Stamp`]. Both fields are 0 for a path without a stamp.
    DataStamp {
        always { id: u64, generation: u64 }
    }

    /// A file or directory that a node has renamed, and that was not known to be unedited.
    ReplacedEdit {
        always { path: String, new_path: String }
    }

    FreeSpace {
        always { device: u64, bytes: u64 }
    }

    /// Identifies the content of a small file or directory. A node sends it for `version=true`.
    DataVersion {
        always {
            /// Covers the names, types, link targets and content, but no times or owners.
            digest: String,
            /// The latest modification time, in microseconds since 1970.
            modified: u64,
            /// The same for the change time, which a file gets also when it is renamed.
            changed: u64,
        }
        omit {
            /// As [`Fingerprint::entries`].
            entries: BTreeMap<String, String>,
        }
    }

    /// The content of a [`DataVersion`] without its times.
    Fingerprint {
        always { digest: String }
        omit {
            /// The digest of each file, link and directory, by relative path. That of the root is empty.
            entries: BTreeMap<String, String>,
        }
    }

    /// The first line of `PUT /skep/configuration`.
    MergeRequest {
        omit {
            /// Without it, the archive wins every difference.
            baseline: Option<Fingerprint>,
        }
    }

    MergeResponse {
        omit {
            /// The path of the files that the archive has replaced, if the node has kept any.
            set_aside: String,
        }
    }

    /// The total size of some files, and the time of their last change.
    DataSize {
        always {
            bytes: u64,
            modified_at: String,
            /// There were more files than the node could measure in time.
            is_partial: bool,
        }
    }

    /// The body of `POST /skep/bind-claims`. Without a node, it drops the service's claim.
    BindClaim {
        always { path: DataName, service: String }
        omit { node_id: String = "NodeID" }
    }

    /// The body of `POST /skep/volume-moves`. The leader chooses a node that is not named.
    VolumeMoveRequest {
        omit { volume: DataName, from: String, to: String }
    }

    /// A move of volumes between two nodes. Only the leader fills in the bytes and `Waiting`.
    VolumeMove {
        always {
            id: u64 = "ID",
            volumes: Vec<DataName>,
            services: Vec<String>,
            from: String,
            to: String,
            phase: Phase,
        }
        omit {
            bytes_done: u64,
            bytes_total: u64,
            waiting: Problem,
            error: Problem,
            /// A service whose task does not run on the target yet.
            starting: String,
            /// Why a task was rejected or has failed on the target.
            task_error: Problem,
        }
        problems { waiting, error, task_error }
    }

    /// `GET /skep/volume-moves`, oldest first. `LeaderID` is empty on the leader itself.
    VolumeMoveList {
        always { moves: Vec<VolumeMove> }
        omit { leader_id: String = "LeaderID" }
    }

    /// `GET /skep/volumes`.
    ClusterVolumeList {
        always { volumes: Vec<ClusterVolume>, warnings: Vec<Problem> }
        omit { binds: Vec<ClusterVolume>, standbys: Vec<Standby> }
        problems { warnings }
    }

    /// The body of `POST /volumes/create`.
    VolumeCreate {
        omit { name: String, driver: String, driver_opts: Labels, labels: Labels }
    }

    /// The response to `POST /volumes/prune`.
    VolumesPruneReport {
        always { volumes_deleted: Vec<String>, space_reclaimed: u64 }
    }
}

impl ClusterVolume {
    /// The node's name for a message. A removed node may share its name with its replacement.
    #[must_use]
    pub fn node_label(&self) -> String {
        let suffix = if self.node_state == CopyNodeState::Removed { " (removed)" } else { "" };
        format!("{}{suffix}", self.node_name)
    }
}

impl DataStamp {
    /// The stamp of `path` among the bind sources that a node reports.
    #[must_use]
    pub fn find(binds: &[NodeVolume], path: &DataName) -> Self {
        let bind = binds.iter().find(|bind| bind.name == *path);
        let Stamp { id, generation } = bind.map(|bind| bind.stamp).unwrap_or_default();
        Self { id, generation }
    }
}

impl DataStatus {
    /// Compares this copy, as ours, with another one by this copy's baseline. `None` if a copy has no
    /// version.
    #[must_use]
    pub fn edits(&self, other: &Self) -> Option<Edits> {
        let ours = self.version.as_ref()?.fingerprint();
        let theirs = other.version.as_ref()?.fingerprint();
        Some(Edits::between(&ours, &theirs, self.baseline.as_ref()))
    }
}

impl Fingerprint {}

impl DataVersion {
    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint { digest: self.digest.clone(), entries: self.entries.clone() }
    }
}
