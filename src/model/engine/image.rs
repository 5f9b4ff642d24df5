//! Images as the Engine API shows them.

use std::collections::BTreeMap;

use super::container_spec::HealthConfig;
use super::{Empty, Labels, engine};

/// The response header of `GET /images/get` that has the archive's size. Docker does not send it.
pub const ARCHIVE_SIZE_HEADER: &str = "X-Skep-Archive-Size";

/// The most samples of one [`LayerQuery`]. The response to each may have 2 MB.
pub const LAYER_SAMPLES_MAX: usize = 16;

engine! {
    /// An element of `GET /images/json`.
    ImageSummary {
        always {
            id: String,
            parent_id: String,
            repo_tags: Vec<String>,
            repo_digests: Vec<String>,
            /// Seconds since 1970.
            created: i64,
            size: i64,
            shared_size: i64,
            labels: Labels,
            containers: i64,
        }
        omit { virtual_size: i64 }
    }

    /// An element of `GET /images/{name}/history`.
    HistoryItem {
        always {
            id: String,
            /// Seconds since 1970.
            created: i64,
            created_by: String,
            tags: Vec<String>,
            size: i64,
            comment: String,
        }
    }

    /// `GET /images/{name}/json`.
    ImageInspect {
        always {
            id: String,
            repo_tags: Vec<String>,
            repo_digests: Vec<String>,
            parent: String,
            comment: String,
            created: String,
            docker_version: String,
            author: String,
            config: ImageConfig,
            architecture: String,
            os: String,
            size: i64,
            graph_driver: GraphDriver,
            root_fs: RootFs = "RootFS",
            metadata: ImageMetadata,
        }
        omit { variant: String }
    }

    /// An image's defaults for its containers.
    ImageConfig {
        always {
            env: Vec<String>,
            cmd: Vec<String>,
            entrypoint: Vec<String>,
            labels: Labels,
            working_dir: String,
            user: String,
        }
        omit {
            exposed_ports: BTreeMap<String, Empty>,
            volumes: BTreeMap<String, Empty>,
            stop_signal: String,
            healthcheck: Option<HealthConfig>,
        }
    }

    /// The storage driver.
    GraphDriver {
        always { name: String, data: Labels }
    }

    /// The uncompressed layers' digests.
    RootFs {
        always { r#type: String }
        omit { layers: Vec<String> }
    }

    /// Local metadata that is not part of the image.
    ImageMetadata {
        always { last_tag_time: String as time }
        omit {
            /// It has a digest name like a pulled image, but comes from an archive.
            is_copy_of_loaded: bool,
        }
    }

    /// One step of a removal.
    ImageDelete {
        omit { untagged: String, deleted: String }
    }

    /// The response to `POST /images/prune`.
    ImagesPruneReport {
        always { images_deleted: Vec<ImageDelete>, space_reclaimed: u64 }
    }

    /// `GET /distribution/{name}/json`.
    DistributionInspect {
        always { descriptor: Descriptor, platforms: Vec<OciPlatform> }
    }

    /// `GET /skep/image-variants?image=NAME`. Docker does not have it.
    ImageVariants {
        always {
            /// Of the index, or of the only manifest.
            digest: String,
            /// The digest of the manifest for each platform, such as `linux/arm/v7`.
            manifests: Vec<PlatformManifest>,
        }
        omit {
            /// With `created=built`: when the manifest for this node's platform was built. With
            /// `created=tagged`: when the user gave it the tag instead, if that is so.
            created: String,
        }
    }

    PlatformManifest {
        always { platform: String, digest: String }
    }

    /// An OCI content descriptor.
    Descriptor {
        always { media_type: String = "mediaType", digest: String = "digest", size: i64 = "size" }
    }

    /// An OCI platform.
    OciPlatform {
        always { architecture: String = "architecture", os: String = "os" }
        omit { variant: String = "variant", os_version: String = "os.version" }
    }

    /// The response of `/skep/registry-auth`.
    RegistryAuthResponse {
        always {
            /// The repositories whose credentials were stored or removed.
            repositories: Vec<String>,
        }
    }

    /// The content of `X-Registry-Auth`, base64url-encoded. docker-py sends whatever its credential
    /// store returns.
    AuthConfig {
        omit {
            username: String = "username",
            password: String = "password",
            auth: String = "auth",
            serveraddress: String = "serveraddress",
            identitytoken: String = "identitytoken",
            registrytoken: String = "registrytoken",
            /// skep's extension: the user has not asked to store this login, so the cluster stores it
            /// only if the registry refuses an anonymous pull.
            store_if_needed: bool,
        }
    }
}

engine! {
    /// The body of `POST /skep/layers`, with which a client prepares a patch archive.
    LayerQuery {
        omit {
            /// Digests of the archive's files, and diff IDs.
            digests: Vec<String>,
            /// A few files of each new layer, by its diff ID.
            samples: BTreeMap<String, Vec<SampleFile>>,
        }
    }

    SampleFile {
        omit {
            path: String,
            size: u64,
        }
    }

    LayerReport {
        omit {
            /// False until the cluster has the feature level for that.
            accepts_patches: bool,
            /// The diff ID of each queried digest whose layer the node has.
            known: BTreeMap<String, String>,
            /// The most similar stored layer for each sample.
            bases: BTreeMap<String, BaseLayer>,
        }
    }

    BaseLayer {
        omit {
            diff_id: String = "DiffID",
            /// A little-endian number of eight bytes for each of its files, in base64.
            file_keys: String,
        }
    }
}
