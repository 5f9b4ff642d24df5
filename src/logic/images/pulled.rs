//! Resolves a tag to an image that a node has already pulled, as Compose's policy `missing` does on
//! one host.
//!
//! **Invariant:** a service keeps its image unless a manager has a newer one under the tag, or one
//! that the registry confirms. A worker's copy never replaces the image of a service.

use skep_model::image::digest::Digest;
use skep_model::image::reference::Reference;
use skep_model::service::Service;

use super::{ImageCopy, Survey, copies};
use crate::view::View;

/// The pulled copies that apply to one service.
#[derive(Debug, Default)]
pub struct Candidates<'a> {
    /// The copy to use. `None` keeps the service's image, or means that the tag is missing.
    pub newest: Option<ImageCopy<'a>>,
    /// Only a worker claims that `newest` has the tag, so the registry must have its digest.
    pub needs_proof: bool,
    /// Copies that creation times do not order. One applies if the registry resolves the tag to it.
    pub ambiguous: Vec<Digest>,
}

/// The candidates for a service that is pinned to `current` under `tag`, or that needs a pin.
#[must_use]
pub fn candidates<'a>(
    view: &'a View,
    survey: &'a Survey,
    tag: &Reference,
    current: Option<Digest>,
) -> Candidates<'a> {
    let with_digest = |digest| copies(view, survey, &tag.clone().with_digest(digest));
    let is_local = |it: &ImageCopy<'_>| view.node == Some(it.node.id);
    let on_manager = |it: &ImageCopy<'_>| view.voters.contains(&it.node.id);
    let is_deployed = |it: &ImageCopy<'_>| service_with(view, tag, it.image.digest).is_some();
    let mut all = copies(view, survey, tag);
    if current.is_some() {
        all.retain(|it| on_manager(it) && Some(it.image.digest) != current);
    }
    // A new or removed service follows the deployed ones, whose images may lack the tag.
    if current.is_none_or(|digest| service_with(view, tag, digest).is_none()) {
        let pins = view.services.iter().filter_map(|service| pin_of(service, tag));
        all.extend(pins.flat_map(with_digest));
    }
    all.retain(|it| !it.image.loaded);
    let rank =
        |it: &&ImageCopy<'_>| (it.image.created, is_deployed(it), is_local(it), on_manager(it));
    let mut newest = all.iter().max_by_key(rank).copied();
    let mut created = newest.and_then(|it| it.image.created);
    if let Some(current) = current {
        let running = with_digest(current).iter().filter_map(|it| it.image.created).max();
        if running.is_none() || created <= running {
            (newest, created) = (None, running);
        }
    }
    // The user may have pulled an older image on this node, after the registry's tag moved back.
    let is_ambiguous = |copy: &&ImageCopy<'_>| {
        newest.is_none_or(|newest| newest.image.digest != copy.image.digest)
            && (copy.image.created >= created || (newest.is_none() && is_local(copy)))
    };
    Candidates {
        newest,
        needs_proof: newest.is_some_and(|it| !on_manager(&it) && !is_deployed(&it)),
        ambiguous: all.iter().filter(is_ambiguous).map(|it| it.image.digest).collect(),
    }
}

/// A service that is pinned to `digest` under `tag`.
#[must_use]
pub fn service_with<'a>(view: &'a View, tag: &Reference, digest: Digest) -> Option<&'a Service> {
    view.services.iter().map(AsRef::as_ref).find(|service| pin_of(service, tag) == Some(digest))
}

pub(super) fn pin_of(service: &Service, tag: &Reference) -> Option<Digest> {
    let image = Reference::parse(&service.spec.task.container.image).ok()?;
    image.digest().filter(|_| image.without_digest() == *tag)
}

#[cfg(test)]
mod tests {
    use skep_model::image::inventory::HeldImage;

    use super::*;
    use crate::images::fixture::{add_service, image, survey, view};

    #[test]
    fn a_tag_means_its_newest_pulled_copy_and_never_an_older_one() {
        let pulled = |version| HeldImage { loaded: false, ..image(version) };
        let untagged = |version| HeldImage { tags: Vec::new(), ..pulled(version) };
        let as_old_as_5 = |version| HeldImage { created: Some(5), ..pulled(version) };
        // The copies, the version of another service, that of this one, and the candidates.
        for (held, deployed, current, expected) in [
            (vec![], None, None, "- []"),
            (vec![(1, image(1))], None, None, "- []"),
            (vec![(2, pulled(1))], None, None, "1 []"),
            (vec![(3, pulled(1))], None, None, "1? []"),
            (vec![(1, pulled(1)), (3, pulled(2))], None, None, "2? []"),
            (vec![(1, pulled(1)), (3, untagged(2))], Some(2), None, "2 []"),
            (vec![(1, as_old_as_5(1)), (3, as_old_as_5(2))], None, None, "1 [2]"),
            (vec![(1, as_old_as_5(1)), (3, untagged(5))], Some(5), None, "5 [1]"),
            (vec![(1, pulled(5))], None, Some(5), "- []"),
            (vec![(2, pulled(6)), (3, untagged(5))], None, Some(5), "6 []"),
            (vec![(4, pulled(6)), (3, pulled(5))], Some(6), Some(5), "- []"),
            (vec![(2, pulled(4)), (3, pulled(5))], None, Some(5), "- []"),
            (vec![(1, pulled(4)), (3, pulled(5))], None, Some(5), "- [4]"),
            (vec![(2, as_old_as_5(4)), (3, pulled(5))], None, Some(5), "- [4]"),
            (vec![(2, pulled(4))], None, Some(5), "- [4]"),
        ] {
            let (mut view, digest) = (view(&["amd64"; 4]), |version| Digest([version; 32]));
            for (id, version) in (1..).zip(deployed.into_iter().chain(current)) {
                add_service(&mut view, id, &format!("app:1@{}", digest(version)), &[3]);
            }
            let (survey, tag) = (survey(&view, &held), Reference::parse("app:1").unwrap());
            let found = candidates(&view, &survey, &tag, current.map(digest));
            let newest = found.newest.map_or("-".to_owned(), |it| it.image.digest.0[0].to_string());
            let ambiguous: Vec<_> = found.ambiguous.iter().map(|it| it.0[0]).collect();
            let text =
                format!("{newest}{} {ambiguous:?}", if found.needs_proof { "?" } else { "" });
            assert_eq!(text, expected, "{held:?} from {current:?}");
        }
    }

    #[test]
    fn a_removed_service_follows_a_deployed_one_only_to_a_newer_image() {
        let (mut view, tag) = (view(&["amd64"; 4]), Reference::parse("app:1").unwrap());
        add_service(&mut view, 1, &format!("app:1@{}", Digest([6; 32])), &[3]);
        let held =
            [5, 6, 7].map(|it| (3, HeldImage { loaded: false, tags: Vec::new(), ..image(it) }));
        let survey = survey(&view, &held);
        let newest = |last| candidates(&view, &survey, &tag, Some(Digest([last; 32]))).newest;
        assert_eq!([5, 7].map(|last| newest(last).map(|it| it.image.digest.0[0])), [Some(6), None]);
    }
}
