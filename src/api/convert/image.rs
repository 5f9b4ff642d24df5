//! Converts images to Engine API JSON.

use std::collections::BTreeMap;

use skep_model::engine::container_spec::HealthConfig;
use skep_model::engine::image as json;
use skep_model::engine::reflect::json_keys;
use skep_model::engine::stream::{ProgressDetail, ProgressMessage};
use skep_model::engine::{Empty, Labels};
use skep_model::image::digest::Digest;
use skep_model::image::record::ImageRecord;
use skep_model::image::report::{BuildStep, Distribution, PullEvent, Removed};

use super::int;

/// An entry of the image list.
#[must_use]
pub(crate) fn summary(image: &ImageRecord) -> json::ImageSummary {
    json::ImageSummary {
        id: image.id.to_string(),
        parent_id: String::new(),
        repo_tags: image.repo_tags.clone(),
        repo_digests: image.repo_digests.clone(),
        created: unix_seconds(&image.created),
        size: int(image.size),
        shared_size: -1,
        labels: image.config.labels.clone(),
        containers: -1,
        virtual_size: 0,
    }
}

/// Converts an RFC 3339 time to Unix seconds; 0 if it does not parse.
fn unix_seconds(time: &str) -> i64 {
    time.parse::<jiff::Timestamp>().map_or(0, jiff::Timestamp::as_second)
}

/// Fields that are only stored in the image's config blob.
#[derive(Default)]
struct ConfigBlobFields {
    author: Option<String>,
    comment: Option<String>,
    docker_version: Option<String>,
}
json_keys!(ConfigBlobFields {
    author: "author",
    comment: "comment",
    docker_version: "docker_version"
});

/// The response to an image inspect. `configuration` is the raw config blob, if stored.
#[must_use]
pub(crate) fn inspect(image: &ImageRecord, configuration: Option<&[u8]>) -> json::ImageInspect {
    // An unparsable config blob only leaves these fields empty.
    let extra: ConfigBlobFields =
        configuration.and_then(|bytes| serde_json::from_slice(bytes).ok()).unwrap_or_default();
    let config = &image.config;
    let set = |names: &[String]| -> BTreeMap<String, Empty> {
        names.iter().map(|name| (name.clone(), Empty {})).collect()
    };
    json::ImageInspect {
        id: image.id.to_string(),
        repo_tags: image.repo_tags.clone(),
        repo_digests: image.repo_digests.clone(),
        parent: String::new(),
        comment: extra.comment.unwrap_or_default(),
        created: image.created.clone(),
        docker_version: extra.docker_version.unwrap_or_default(),
        author: extra.author.unwrap_or_default(),
        config: json::ImageConfig {
            env: config.env.clone(),
            cmd: config.cmd.clone(),
            entrypoint: config.entrypoint.clone(),
            labels: config.labels.clone(),
            working_dir: config.working_dir.clone(),
            user: config.user.clone(),
            exposed_ports: set(&config.exposed_ports),
            volumes: set(&config.volumes),
            stop_signal: config.stop_signal.clone(),
            healthcheck: config.healthcheck.as_ref().map(|check| HealthConfig {
                test: check.test.clone(),
                interval: int(check.interval_nanos),
                timeout: int(check.timeout_nanos),
                start_period: int(check.start_period_nanos),
                start_interval: int(check.start_interval_nanos),
                retries: i64::from(check.retries),
            }),
        },
        architecture: image.platform.architecture.clone(),
        os: image.platform.os.clone(),
        size: int(image.size),
        graph_driver: json::GraphDriver { name: "overlayfs".to_owned(), data: Labels::new() },
        root_fs: json::RootFs {
            r#type: "layers".to_owned(),
            layers: image.layers.iter().map(|layer| layer.diff_id.to_string()).collect(),
        },
        metadata: json::ImageMetadata {
            last_tag_time: "0001-01-01T00:00:00Z".to_owned(),
            is_copy_of_loaded: false,
        },
        variant: image.platform.variant.clone(),
    }
}

/// The history of the image `id`, newest step first. Only that step has an ID and tags.
#[must_use]
pub(crate) fn history(
    id: Digest,
    tags: &[String],
    steps: Vec<BuildStep>,
) -> Vec<json::HistoryItem> {
    let item = |(position, step): (usize, BuildStep)| json::HistoryItem {
        id: if position == 0 { id.to_string() } else { "<missing>".to_owned() },
        created: unix_seconds(&step.created.unwrap_or_default()),
        created_by: step.created_by.unwrap_or_default(),
        tags: if position == 0 { tags.to_vec() } else { Vec::new() },
        size: int(step.bytes),
        comment: step.comment.unwrap_or_default(),
    };
    steps.into_iter().rev().enumerate().map(item).collect()
}

/// One step of a removal.
#[must_use]
pub(crate) fn removed(step: &Removed) -> json::ImageDelete {
    match step {
        Removed::Untagged(name) => {
            json::ImageDelete { untagged: name.clone(), ..json::ImageDelete::default() }
        }
        Removed::Deleted(digest) => {
            json::ImageDelete { deleted: digest.to_string(), ..json::ImageDelete::default() }
        }
    }
}

/// The response to a distribution inspect: the registry's descriptor and platforms.
#[must_use]
pub(crate) fn distribution(manifest: &Distribution) -> json::DistributionInspect {
    json::DistributionInspect {
        descriptor: json::Descriptor {
            media_type: manifest.media_type.clone(),
            digest: manifest.digest.to_string(),
            size: int(manifest.size),
        },
        platforms: manifest
            .platforms
            .iter()
            .map(|platform| json::OciPlatform {
                architecture: platform.architecture.clone(),
                os: platform.os.clone(),
                variant: platform.variant.clone(),
                os_version: String::new(),
            })
            .collect(),
    }
}

/// One progress message of a pull.
#[must_use]
pub(crate) fn progress(event: &PullEvent) -> ProgressMessage {
    ProgressMessage {
        status: event.status.clone(),
        id: event.id.clone().unwrap_or_default(),
        // Clients draw a progress bar whenever this field is present, even if it is empty.
        progress_detail: event
            .progress
            .filter(|(done, _)| *done > 0)
            .map(|(done, all)| ProgressDetail { current: int(done), total: int(all) }),
        ..ProgressMessage::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn creation_time_converts_to_unix_seconds() {
        assert_eq!(unix_seconds("1970-01-01T00:01:00Z"), 60);
        assert_eq!(unix_seconds("2026-11-22T10:00:00.123456789+01:00"), 1_795_338_000);
        assert_eq!(unix_seconds("yesterday"), 0);
    }
}
