//! The single platforms of a loaded index, as they appear in a node's inventory.
//!
//! A node lists each of them as an image, under the digest of its manifest. The entry has the digest
//! of its index among its tags, which no reference can name and earlier releases therefore ignore.

use skep_model::image::digest::Digest;
use skep_model::image::inventory::{HeldImage, Inventory};
use skep_model::image::platform::Platform;
use skep_model::image::variant::ImageVariant;

use super::Survey;
use crate::view::View;

/// Adds a platform of `index` to a node's `images`, which may already have it.
pub fn add_platform(images: &mut Vec<HeldImage>, index: Digest, platform: HeldImage) {
    match images.iter_mut().find(|it| it.digest == platform.digest) {
        Some(listed) => listed.tags.push(index.to_string()),
        None => images.push(HeldImage { tags: vec![index.to_string()], ..platform }),
    }
}

/// The platforms of `index` that a node has.
pub(super) fn platforms_of(
    inventory: &Inventory,
    index: Digest,
) -> impl Iterator<Item = &HeldImage> {
    let tag = index.to_string();
    inventory.images.iter().filter(move |image| image.tags.contains(&tag))
}

/// The variants of an index that was loaded on a manager, or of one of its manifests. Empty for any
/// other digest. A worker's report does not count, because it could name any manifest.
#[must_use]
pub fn variants_on_managers(view: &View, survey: &Survey, digest: Digest) -> Vec<ImageVariant> {
    let variant = |image: &HeldImage| {
        let platform = image.platforms.first()?;
        let platform = Platform::linux(&platform.arch, &platform.variant);
        Some(ImageVariant { platform, manifest: image.digest })
    };
    for (_, inventory) in survey.iter().filter(|(node, _)| view.voters.contains(node)) {
        for index in inventory.images.iter().filter(|image| image.original) {
            let platforms = platforms_of(inventory, index.digest);
            let selected = platforms.filter(|it| index.digest == digest || it.digest == digest);
            let variants = Vec::from_iter(selected.filter_map(variant));
            if !variants.is_empty() {
                return variants;
            }
        }
    }
    Vec::new()
}
