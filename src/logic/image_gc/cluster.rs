//! A manager's part of image collection: which of a node's images the cluster still needs.

use std::collections::{BTreeMap, BTreeSet};

use skep_base::id::NodeId;
use skep_model::image::collection::{ImageNames, ImageUses};
use skep_model::image::digest::Digest;
use skep_model::image::inventory::{HeldImage, Inventory};
use skep_model::image::reference::Reference;
use skep_model::label;
use skep_model::project_record::ProjectRecord;

use crate::view::View;

/// The IDs of the `images` that the current or previous spec of a service or a rollout refers to, and of
/// those without a tag that a project needs after `down`. With a tag, only disk pressure removes them.
#[must_use]
pub fn referenced(view: &View, images: &[ImageNames]) -> BTreeSet<Digest> {
    let (mut digests, mut tags) = (BTreeSet::new(), BTreeSet::new());
    let specs = view.services.iter().flat_map(|it| [Some(&it.spec), it.previous_spec.as_deref()]);
    let names = specs.flatten().map(|spec| spec.task.container.image.as_str());
    for name in names.chain(view.rollouts.iter().flat_map(|it| it.plan.images())) {
        // A spec may name an image by its ID.
        digests.extend(name.parse().ok().or_else(|| Digest::from_hex(name)));
        let Ok(reference) = Reference::parse(name) else { continue };
        match reference.digest() {
            Some(root) => digests.insert(root),
            None => tags.insert(reference.with_default_tag().canonical()),
        };
    }
    let mut recorded = BTreeSet::new();
    // A project that is up no longer needs the images of the services that have left its file.
    let is_down = |project: &str| {
        view.services.iter().all(|it| {
            label::PROJECT.get(&it.spec.labels) != Some(project) || it.spec.kind().is_one_off()
        })
    };
    for record in view
        .projects
        .iter()
        .filter(|it| is_down(&it.name))
        .flat_map(|it| ProjectRecord::decode(&it.payload))
    {
        recorded.extend(
            record.removed.iter().filter_map(|it| Reference::parse(&it.image).ok()?.digest()),
        );
    }
    let is_referenced = |image: &&ImageNames| {
        digests.contains(&image.id)
            || (image.tags.is_empty() && !image.roots.is_disjoint(&recorded))
            || !image.roots.is_disjoint(&digests)
            || !image.tags.is_disjoint(&tags)
    };
    images.iter().filter(is_referenced).map(|image| image.id).collect()
}

/// Whether the response depends on the inventories of the nodes.
#[must_use]
pub fn needs_inventories(images: &[ImageNames], uses: &ImageUses) -> bool {
    images.iter().any(|image| image.loaded && !uses.referenced.contains(&image.id))
}

/// The IDs of the loaded `images` that `node` may remove, because another node holds them as loaded
/// images with all their platforms and tags. A node relies only on a copy that ranks above its own,
/// so that two nodes never rely on each other: an original ranks above a fetched copy, and then the
/// greater node ID.
#[must_use]
pub fn copied(
    node: NodeId,
    images: &[ImageNames],
    inventories: &BTreeMap<NodeId, Inventory>,
) -> BTreeSet<Digest> {
    let Some(own) = inventories.get(&node) else { return BTreeSet::new() };
    let mut others: BTreeMap<Digest, Vec<(NodeId, &HeldImage)>> = BTreeMap::new();
    for (other, inventory) in inventories {
        for held in inventory.images.iter().filter(|held| held.loaded) {
            others.entry(held.digest).or_default().push((*other, held));
        }
    }
    let own: BTreeMap<Digest, &HeldImage> = own.images.iter().map(|it| (it.digest, it)).collect();
    let has_copy = |held: &HeldImage| {
        others.get(&held.digest).into_iter().flatten().any(|(other, copy)| {
            (copy.original, *other) > (held.original, node)
                && held.platforms.iter().all(|platform| copy.platforms.contains(platform))
                && held.tags.iter().all(|tag| copy.tags.contains(tag))
        })
    };
    let is_copied = |image: &&ImageNames| {
        let is_root_copied = |root| own.get(root).is_some_and(|held| has_copy(held));
        image.loaded && !image.roots.is_empty() && image.roots.iter().all(is_root_copied)
    };
    images.iter().filter(is_copied).map(|image| image.id).collect()
}
