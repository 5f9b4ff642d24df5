//! Resolves a tag that no registry has resolved to an image that a node has.
//!
//! **Invariant:** a worker's copy is used only for a tag that no manager has, only if all workers
//! agree, and never in place of the image that a service already has under that tag.

use skep_base::id::{NodeId, ServiceId};
use skep_model::image::digest::Digest;
use skep_model::image::reference::Reference;
use skep_model::image::tag_record::TagRecord;

use super::platforms::platforms_of;
use super::{ImageCopy, Survey, copies};
use crate::view::View;

/// What a loaded image means for a service that is being created or updated.
#[derive(Debug)]
pub enum Choice<'a> {
    /// No loaded image applies.
    None,
    /// Pin the service to this copy.
    Pin(ImageCopy<'a>),
    /// Keep the service's current image, for this reason.
    Keep(String),
    /// Refuse the request, for this reason.
    Refuse(String),
}

/// Chooses among the loaded copies of `requested`, a tag. `current` is the image of the service that
/// is being updated. `image_setting` is how the user names an image, such as `--image`.
#[must_use]
pub fn choose<'a>(
    view: &'a View,
    survey: &'a Survey,
    requested: &Reference,
    current: Option<&Reference>,
    image_setting: &str,
) -> Choice<'a> {
    let mut all = copies(view, survey, requested);
    let current = current.filter(|it| it.name() == requested.name());
    // Only the node that has loaded an image has its tag, and that node may be lost.
    if all.is_empty() && current.is_none() {
        let pins = view.services.iter().filter_map(|it| super::pulled::pin_of(it, requested));
        all.extend(pins.flat_map(|it| copies(view, survey, &requested.clone().with_digest(it))));
    }
    let same_tag = current.filter(|it| it.tag() == requested.tag());
    let running = current.filter(|it| it.digest().is_some()).map(|it| copies(view, survey, it));
    let digest = current.and_then(Reference::digest);
    let chosen = match pick(view, &all, requested, digest) {
        Ok(Some(chosen)) if chosen.image.loaded => chosen,
        Ok(_) => return Choice::None,
        Err(_) if all.iter().all(|it| !it.image.loaded) => return Choice::None,
        Err(_) if has_copy_per_platform(&all) => return Choice::None,
        Err(reason) if same_tag.is_some() => return Choice::Keep(reason),
        Err(reason) => return Choice::Refuse(reason),
    };
    let is_pinned = same_tag.is_some() && digest.is_some();
    let differs = |it: &ImageCopy<'_>| it.image.digest != chosen.image.digest;
    let covers_all = is_trusted(view, &chosen) && all.iter().all(|it| chosen.runs_on(it.node));
    match (has_copy_per_platform(&all) && !covers_all, is_pinned) {
        (true, false) => return Choice::None,
        (true, true) if digest != Some(chosen.image.digest) => {
            return Choice::Keep(format!(
                "The nodes have a separate {requested} for each architecture. To let each use its \
                 own, run: skep service update --no-resolve-image --image {requested} SERVICE"
            ));
        }
        _ => {}
    }
    // Pinning a service whose nodes agree would only restart it.
    let is_outdated =
        || all.iter().any(differs) || runs_other_image(view, survey, requested, &chosen);
    if same_tag.is_some() && !is_pinned && !is_outdated() {
        return Choice::None;
    }
    let explicit = requested.clone().with_digest(chosen.image.digest);
    let node = chosen.node.display_name();
    if digest == Some(chosen.image.digest) {
        return Choice::Pin(chosen);
    }
    if digest.is_some_and(|it| has_platform(survey, &chosen, it)) {
        return if is_trusted(view, &chosen) { Choice::Pin(chosen) } else { Choice::None };
    }
    if same_tag.is_some() && !is_trusted(view, &chosen) {
        return Choice::Keep(format!(
            "{node} has another image under {requested}, but an image from a worker cannot replace \
             that of a service. Load it on a manager, or name it: {image_setting} {explicit}"
        ));
    }
    let Some(running) = running else { return Choice::Pin(chosen) };
    let is_safe = may_replace(&chosen, &running, same_tag.is_some());
    let reason = format!(
        "The copy of {requested} on {node} may be older than the current image. To use it \
         anyway, name it: {image_setting} {explicit}"
    );
    match (is_safe, same_tag) {
        (true, _) => Choice::Pin(chosen),
        (false, Some(_)) => Choice::Keep(reason),
        (false, None) => Choice::Refuse(reason),
    }
}

/// Whether `copy` is an index, and `manifest` is one of its platforms.
fn has_platform(survey: &Survey, copy: &ImageCopy<'_>, manifest: Digest) -> bool {
    survey.get(&copy.node.id).is_some_and(|inventory| {
        platforms_of(inventory, copy.image.digest).any(|it| it.digest == manifest)
    })
}

/// Whether `chosen` is new enough to replace the image of which `running` has the copies.
fn may_replace(chosen: &ImageCopy<'_>, running: &[ImageCopy<'_>], is_same_tag: bool) -> bool {
    let was_loaded = running.iter().any(|it| it.image.loaded);
    let created = running.iter().filter_map(|it| it.image.created).max();
    let age = chosen.image.created.zip(created).map(|(chosen, running)| chosen.cmp(&running));
    // A registry that fails for a moment must not bring back an image that was loaded long ago.
    if was_loaded {
        !is_same_tag || age.is_none_or(std::cmp::Ordering::is_ge)
    } else {
        age.is_some_and(std::cmp::Ordering::is_gt)
    }
}

/// Whether a node runs a task with the unpinned `tag`, although it lacks the image of `copy`.
#[must_use]
pub fn runs_other_image(
    view: &View,
    survey: &Survey,
    tag: &Reference,
    copy: &ImageCopy<'_>,
) -> bool {
    let mut tasks = view.tasks.iter().filter(|task| task.should_run() && task.has_run());
    tasks.any(|task| {
        let inventory = task.node.and_then(|node| survey.get(&node));
        Reference::parse(&task.spec.container.image).is_ok_and(|it| it.with_default_tag() == *tag)
            && inventory.is_some_and(|inventory| {
                inventory.images.iter().all(|image| image.digest != copy.image.digest)
            })
    })
}

/// Whether the user has loaded a separate image for each architecture under one tag.
fn has_copy_per_platform(copies: &[ImageCopy<'_>]) -> bool {
    let usable = || copies.iter().filter(|it| it.runs_on(it.node));
    usable().any(|one| {
        usable().any(|other| one.image.digest != other.image.digest && !one.runs_on(other.node))
    })
}

/// Whether the copy is on a manager, and did not come from a node that may be a worker.
#[must_use]
pub fn is_trusted(view: &View, copy: &ImageCopy<'_>) -> bool {
    view.voters.contains(&copy.node.id) && (copy.image.original || !copy.image.loaded)
}

/// The newest copy on a manager, or else the copy on which all workers agree. Among managers' copies
/// of equal age, this manager's own wins, and then one that is not the `current` image.
fn pick<'a>(
    view: &View,
    copies: &[ImageCopy<'a>],
    tag: &Reference,
    current: Option<Digest>,
) -> Result<Option<ImageCopy<'a>>, String> {
    let rank = |it: &&ImageCopy<'_>| {
        (it.image.created, view.node == Some(it.node.id), Some(it.image.digest) != current)
    };
    if let Some(best) = copies.iter().filter(|it| is_trusted(view, it)).max_by_key(rank) {
        return Ok(Some(*best));
    }
    let Some(first) = copies.first() else { return Ok(None) };
    let Some(other) = copies.iter().find(|it| it.image.digest != first.image.digest) else {
        return Ok(Some(*first));
    };
    Err(format!(
        "The nodes {} and {} have different images under {tag}. Load the right one on a manager.",
        first.node.display_name(),
        other.node.display_name()
    ))
}

/// Whether the node has a task with this image, which entitles it to the image.
#[must_use]
pub fn is_assigned(view: &View, node: NodeId, image: &str) -> bool {
    let mut tasks = view.tasks.iter().filter(|task| task.node == Some(node) && task.should_run());
    tasks.any(|task| task.spec.container.image == image)
}

/// The digest for a node that lacks the image of a service that is not pinned.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Resolution {
    /// `None` if the node should ask the registry, or if no node has the image.
    pub digest: Option<Digest>,
    /// The record to store before the digest is used.
    pub record: Option<TagRecord>,
}

/// Resolves the tag `name` for `reader`. An image that a manager has loaded takes precedence over
/// the registry, and the registry over all other copies.
///
/// # Errors
/// The workers disagree, or the name or the stored record is invalid.
pub fn resolve(
    view: &View,
    survey: &Survey,
    (reader, name): (NodeId, &str),
    registry_failed: bool,
) -> Result<Resolution, String> {
    let tag = Reference::parse(name).map_err(|err| err.to_string())?.with_default_tag();
    let reader = view.nodes.iter().map(|(node, _)| node).find(|node| node.id == reader);
    let mut all = copies(view, survey, &tag);
    all.retain(|copy| !copy.image.loaded || reader.is_some_and(|node| copy.runs_on(node)));
    let found = |digest| Ok(Resolution { digest, record: None });
    let picked = pick(view, &all, &tag, None);
    if let Ok(Some(copy)) = &picked
        && is_trusted(view, copy)
        && (copy.image.loaded || registry_failed)
    {
        return found(Some(copy.image.digest));
    }
    if !registry_failed {
        return found(None);
    }
    let stored = view.image_tags.as_ref().map(|it| TagRecord::decode(&it.payload)).transpose();
    let mut record = stored.map_err(|err| err.to_string())?.unwrap_or_default();
    let is_used = |service: ServiceId, name: &str| {
        view.services.iter().any(|it| it.id == service && it.spec.task.container.image == name)
    };
    record.0.retain(|(service, name), _| is_used(*service, name));
    let recorded = record.0.iter().find(|((_, it), _)| it == name).map(|(_, digest)| *digest);
    let digest = match recorded {
        Some(digest) => digest,
        None => match picked? {
            Some(copy) => copy.image.digest,
            None => return found(None),
        },
    };
    let entries = record.0.len();
    for service in view.services.iter().filter(|it| is_used(it.id, name)) {
        record.0.insert((service.id, name.to_owned()), digest);
    }
    Ok(Resolution { digest: Some(digest), record: (record.0.len() > entries).then_some(record) })
}

/// Keeps the copies of `digest` that a node which is entitled to `name` may read. A node resolves a
/// tag at the registry by itself, so its word is not enough: the holder must have the tag too.
pub fn retain_readable(view: &View, copies: &mut Vec<ImageCopy<'_>>, name: &str, digest: Digest) {
    let Ok(reference) = Reference::parse(name) else { return copies.clear() };
    let record = view.image_tags.as_ref().and_then(|it| TagRecord::decode(&it.payload).ok());
    let mut recorded = record.into_iter().flat_map(|it| it.0);
    let is_resolved = reference.digest() == Some(digest)
        || recorded.any(|((_, it), recorded)| it == name && recorded == digest);
    let tag = reference.with_default_tag().canonical();
    copies.retain(|it| it.image.digest == digest && (is_resolved || it.image.tags.contains(&tag)));
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use skep_base::id::ResourceId;
    use skep_model::image::inventory::HeldImage;
    use skep_model::resource::Resource;

    use super::*;
    use crate::images::fixture::{add_service, image, platform, survey, view};

    fn untagged(version: u8) -> HeldImage {
        HeldImage { tags: Vec::new(), ..image(version) }
    }

    fn pulled(image: HeldImage) -> HeldImage {
        HeldImage { loaded: false, ..image }
    }

    fn choice(view: &View, held: &[(u128, HeldImage)], current: &str) -> String {
        let (survey, requested) = (survey(view, held), Reference::parse("app:1").unwrap());
        match choose(view, &survey, &requested, Reference::parse(current).ok().as_ref(), "--image")
        {
            Choice::None => "none".to_owned(),
            Choice::Pin(copy) => format!("pin {}", copy.image.digest.0[0]),
            Choice::Keep(_) => "keep".to_owned(),
            Choice::Refuse(_) => "refuse".to_owned(),
        }
    }

    #[test]
    fn a_service_is_pinned_to_a_loaded_image_that_it_can_trust() {
        let view = view(&["amd64", "amd64", "amd64", "amd64", "arm64"]);
        let (same, other) =
            (format!("app:1@{}", Digest([5; 32])), format!("app:2@{}", Digest([5; 32])));
        let (same, other) = (same.as_str(), other.as_str());
        let undated = |version| HeldImage { created: None, ..image(version) };
        let arm = HeldImage { platforms: vec![platform("arm64")], ..image(2) };
        let both = HeldImage { platforms: vec![platform("amd64"), platform("arm64")], ..image(3) };
        let fetched = |version| HeldImage { original: false, ..image(version) };
        for (held, current, expected) in [
            (vec![], "", "none"),
            (vec![(1, pulled(image(1))), (3, image(2))], "", "none"),
            (vec![(2, image(1))], "", "pin 1"),
            (vec![(3, image(1)), (4, image(1))], "", "pin 1"),
            (vec![(3, image(1)), (4, image(2))], "", "refuse"),
            (vec![(2, image(1)), (3, image(2))], "", "pin 1"),
            (vec![(1, image(1)), (2, image(2))], "", "pin 2"),
            (vec![(1, undated(1)), (2, undated(2))], "", "pin 1"),
            (vec![(1, image(1)), (5, arm.clone())], "", "none"),
            (vec![(1, arm.clone())], "", "pin 2"),
            (vec![(1, both), (5, arm.clone())], "", "pin 3"),
            (vec![(1, image(6)), (5, arm)], same, "keep"),
            (vec![(1, fetched(6)), (4, untagged(5))], same, "keep"),
            (vec![(3, image(5))], same, "pin 5"),
            (vec![(3, image(6)), (4, untagged(5))], same, "keep"),
            (vec![(3, image(6)), (4, image(5))], same, "keep"),
            (vec![(3, image(6)), (4, untagged(5))], other, "pin 6"),
            (vec![(1, image(6)), (4, untagged(5))], same, "pin 6"),
            (vec![(1, undated(4)), (4, untagged(5))], same, "pin 4"),
            (vec![(1, image(4)), (4, untagged(5))], same, "keep"),
            (vec![(1, image(4)), (4, untagged(5))], other, "pin 4"),
            (vec![(1, image(6)), (4, pulled(untagged(5)))], same, "pin 6"),
            (vec![(1, undated(4)), (4, pulled(untagged(5)))], same, "keep"),
            (vec![(1, image(4)), (4, pulled(untagged(5)))], other, "refuse"),
            (vec![(1, image(1)), (3, image(1))], "app:1", "none"),
            (vec![(1, image(2)), (3, image(1))], "app:1", "pin 2"),
        ] {
            assert_eq!(choice(&view, &held, current), expected, "{held:?} from {current:?}");
        }
    }

    #[test]
    fn a_new_build_replaces_the_untagged_copy_of_an_unpinned_service() {
        let mut view = view(&["amd64"; 3]);
        add_service(&mut view, 1, "app:1", &[3]);
        assert_eq!(choice(&view, &[(1, image(1)), (3, untagged(1))], "app:1"), "none");
        assert_eq!(choice(&view, &[(1, image(2)), (3, untagged(1))], "app:1"), "pin 2");
    }

    #[test]
    fn a_tag_that_no_node_has_means_the_loaded_image_of_another_service() {
        let mut view = view(&["amd64"; 3]);
        assert_eq!(choice(&view, &[(3, untagged(5))], ""), "none");
        add_service(&mut view, 1, &format!("app:1@{}", Digest([5; 32])), &[3]);
        assert_eq!(choice(&view, &[(3, untagged(5))], ""), "pin 5");
    }

    #[test]
    fn a_worker_cannot_change_a_resolved_tag() {
        let mut view = view(&["amd64"; 5]);
        add_service(&mut view, 1, "app:1", &[5]);
        let resolve = |view: &View, held: &[(u128, HeldImage)], registry_failed| {
            resolve(view, &survey(view, held), (NodeId::new(5), "app:1"), registry_failed)
        };
        let version = |found: Result<Resolution, String>| found.unwrap().digest.map(|it| it.0[0]);
        assert_eq!(version(resolve(&view, &[(2, image(1))], false)), Some(1));
        assert_eq!(version(resolve(&view, &[(2, pulled(image(1)))], false)), None);
        assert_eq!(version(resolve(&view, &[(2, pulled(image(1)))], true)), Some(1));
        assert_eq!(version(resolve(&view, &[(3, image(1))], false)), None);
        assert!(resolve(&view, &[(3, image(1)), (4, image(2))], true).is_err());

        let record = resolve(&view, &[(3, image(1))], true).unwrap().record.unwrap();
        view.image_tags = Some(Arc::new(Resource {
            id: ResourceId::new(1),
            meta: Default::default(),
            kind: String::new(),
            name: String::new(),
            labels: Default::default(),
            payload: record.encode().unwrap(),
        }));
        let unchanged = Resolution { digest: Some(Digest([1; 32])), record: None };
        assert_eq!(resolve(&view, &[(3, image(2))], true), Ok(unchanged));
        let without_tag = untagged(1);
        let mut copies = vec![ImageCopy { node: &view.nodes[3].0, image: &without_tag }];
        retain_readable(&view, &mut copies, "app:1", Digest([1; 32]));
        assert_eq!(copies.len(), 1);
        assert_eq!(version(resolve(&view, &[(1, image(2))], true)), Some(2));

        view.services.clear();
        add_service(&mut view, 2, "app:1", &[5]);
        assert_eq!(version(resolve(&view, &[(3, image(2))], true)), Some(2));
    }

    #[test]
    fn a_node_is_entitled_only_to_the_images_of_its_tasks() {
        let mut view = view(&["amd64"; 3]);
        add_service(&mut view, 1, "app:1", &[3]);
        for (node, name, assigned) in [(3, "app:1", true), (2, "app:1", false), (3, "app:2", false)]
        {
            assert_eq!(is_assigned(&view, NodeId::new(node), name), assigned);
        }
        // The reader itself may claim to have the private image under its tag.
        let (tagged, private, claimed) = (image(1), untagged(2), image(2));
        let copy = |node: usize, image| ImageCopy { node: &view.nodes[node].0, image };
        let copies = [copy(0, &tagged), copy(0, &private), copy(2, &claimed)];
        let pinned = format!("app:1@{}", Digest([2; 32]));
        for (name, version, allowed) in
            [("app:1", 1, true), ("app:1", 2, false), (&pinned, 2, true), (&pinned, 1, false)]
        {
            let mut copies = copies.to_vec();
            retain_readable(&view, &mut copies, name, Digest([version; 32]));
            assert_eq!(copies.iter().any(|it| it.node.id == NodeId::new(1)), allowed, "{name}");
        }
    }
}
