//! Disk usage, and the reports of the prune endpoints for containers and the build cache.

use super::container::ContainerSummary;
use super::image::ImageSummary;
use super::volume::Volume;
use super::{Empty, engine};

engine! {
    /// `GET /system/df`.
    DiskUsage {
        always {
            /// The size of all image layers, each counted once.
            layers_size: i64,
            images: Vec<ImageSummary>,
            containers: Vec<ContainerSummary>,
            volumes: Vec<Volume>,
            build_cache: Vec<Empty>,
        }
    }

    /// The response to `POST /containers/prune`.
    ContainersPruneReport {
        always { containers_deleted: Vec<String>, space_reclaimed: u64 }
    }

    /// The response to `POST /build/prune`.
    BuildPruneReport {
        always { caches_deleted: Vec<String>, space_reclaimed: u64 }
    }
}
