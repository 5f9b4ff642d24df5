//! Volumes as the Engine API shows them.

use super::{Labels, engine};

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
