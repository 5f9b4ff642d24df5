//! Volumes as the Engine API shows them.

use super::{Labels, engine};

/// The response header with the estimated size of a volume's archive.
pub(crate) const EXPORT_SIZE_HEADER: &str = "X-Skep-Archive-Size";

/// Maximum payload of a frame in an export, a multiple of tar's block size. The CLI refuses more.
pub(crate) const EXPORT_FRAME_BYTES_MAX: u32 = 64 << 10;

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
        omit { created_at: String, usage_data: Option<UsageData> }
    }

    /// A volume's size and the number of containers that use it; −1 means unknown.
    UsageData {
        always { size: i64, ref_count: i64 }
    }

    /// `GET /volumes`.
    VolumeList {
        always { volumes: Vec<Volume>, warnings: Vec<String> }
    }

    /// One node's copy of a named volume.
    ClusterVolume {
        always {
            name: String,
            node_id: String = "NodeID",
            node_name: String,
            node_state: String,
            claimed: bool,
            services: Vec<String>,
        }
        omit { remote: bool, moving_to: String }
    }

    /// The body of `POST /skep/volume-moves`. The leader chooses a node that is not named.
    VolumeMoveRequest {
        omit { volume: String, from: String, to: String }
    }

    /// A move of volumes between two nodes. Only the leader fills in the bytes and `Waiting`.
    VolumeMove {
        always {
            id: u64 = "ID",
            volumes: Vec<String>,
            services: Vec<String>,
            from: String,
            to: String,
            phase: String,
        }
        omit {
            bytes_done: u64,
            bytes_total: u64,
            waiting: String,
            error: String,
            /// A service whose task does not run on the target yet.
            starting: String,
            /// Why a task was rejected or has failed on the target.
            task_error: String,
        }
    }

    /// `GET /skep/volume-moves`, oldest first. `LeaderID` is empty on the leader itself.
    VolumeMoveList {
        always { moves: Vec<VolumeMove> }
        omit { leader_id: String = "LeaderID" }
    }

    /// `GET /skep/volumes`.
    ClusterVolumeList {
        always { volumes: Vec<ClusterVolume>, warnings: Vec<String> }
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
