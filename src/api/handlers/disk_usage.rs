//! `GET /system/df`: the disk space of this node's images, containers and volumes.
//!
//! Unlike in Docker, older stopped containers do not keep their images from a prune. Those images
//! still count as active here.

use std::collections::{BTreeMap, BTreeSet};

use skep_daemon::engine::Engine;
use skep_model::engine::container::ContainerSummary;
use skep_model::engine::disk_usage::DiskUsage;
use skep_model::engine::image::ImageSummary;
use skep_model::engine::volume::{UsageData, Volume};
use skep_model::image::digest::Digest;
use skep_model::image::record::ImageRecord;

use super::{container, volume};
use crate::convert::{self, int};
use crate::errors::ApiError;
use crate::request::ApiRequest;
use crate::respond::Reply;

/// The values of the `type` parameter.
const TYPES: [&str; 4] = ["build-cache", "container", "image", "volume"];

/// First API version without `VirtualSize`, from which older clients compute their totals.
const NO_VIRTUAL_SIZE_SINCE: u16 = 44;

pub(super) fn get(engine: &dyn Engine, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let types: Vec<&str> = request.query.all("type").collect();
    if let Some(unknown) = types.iter().find(|name| !TYPES.contains(name)) {
        let known = TYPES.join(", ");
        return Err(ApiError::invalid(format!("unknown object type: {unknown} (use {known})")));
    }
    let includes = |name| types.is_empty() || types.contains(&name);
    let mut usage = DiskUsage::default();
    if includes("container") || includes("image") {
        usage.containers = container::list::all(engine)?;
    }
    if includes("image") {
        (usage.images, usage.layers_size) = images(&engine.images().list(), &usage.containers);
        if request.version.0 < NO_VIRTUAL_SIZE_SINCE {
            usage.images.iter_mut().for_each(|image| image.virtual_size = image.size);
        }
    }
    if includes("container") {
        container::list::add_sizes(engine, &mut usage.containers)?;
    } else {
        usage.containers.clear();
    }
    if includes("volume") {
        usage.volumes = volumes(engine)?;
    }
    Ok(Reply::json(&usage))
}

/// The images with their shared sizes and container counts, and the total size of their layers.
fn images(records: &[ImageRecord], containers: &[ContainerSummary]) -> (Vec<ImageSummary>, i64) {
    let layers_of = |image: &ImageRecord| -> BTreeMap<Digest, u64> {
        image.layers.iter().map(|layer| (layer.diff_id, layer.bytes)).collect()
    };
    let (mut all, mut shared) = (BTreeMap::new(), BTreeSet::new());
    for (layer, bytes) in records.iter().flat_map(layers_of) {
        if all.insert(layer, bytes).is_some() {
            shared.insert(layer);
        }
    }
    let summary = |image: &ImageRecord| {
        let summary = convert::image::summary(image);
        let layers = layers_of(image);
        let shared = layers.iter().filter(|(layer, _)| shared.contains(layer));
        ImageSummary {
            size: int(layers.values().sum()),
            shared_size: int(shared.map(|(_, bytes)| bytes).sum()),
            containers: containers.iter().map(|it| i64::from(it.image_id == summary.id)).sum(),
            ..summary
        }
    };
    (records.iter().map(summary).collect(), int(all.values().sum()))
}

/// The volumes with their sizes. Clients count one without references as reclaimable, so a volume
/// that `prune` would keep for a service has one reference.
fn volumes(engine: &dyn Engine) -> Result<Vec<Volume>, ApiError> {
    let usage = engine.volume_data()?.usage()?;
    let unused = usage.iter().filter(|it| it.tasks == 0).map(|it| it.volume.name.as_str().into());
    // Without a manager's response, `prune` removes nothing.
    let prunable = volume::unreferenced(engine, unused.collect()).unwrap_or_default();
    let volumes = usage.into_iter().map(|it| {
        let ref_count =
            if prunable.contains(it.volume.name.as_str()) { 0 } else { int(it.tasks.max(1)) };
        let usage_data = Some(UsageData { size: it.bytes.map_or(-1, int), ref_count });
        Volume { usage_data, ..volume::volume(it.volume) }
    });
    Ok(volumes.collect())
}
