//! Chooses the image of a service when the client sends a tag without a digest.
//!
//! **Invariant:** after a failed registry lookup, a service that is pinned to a digest does not
//! move to this node's copy of the same repository unless that copy is newer.
//!
//! A tag that the user has loaded on a node is pinned to that copy (`logic::images::tags`). Any
//! other tag that stays without a digest can name a different image on each node. On an update
//! with an unchanged tag, the manager asks each node whether its tasks still run that image, and
//! raises `ForceUpdate` if one does not. skep's CLI reports a failed registry lookup
//! in the query parameter `imageLookup`; for Docker's client, see `api::failed_lookups`.

use std::collections::BTreeMap;
use std::time::Instant;

use skep_base::id::{NodeId, TaskId};
use skep_daemon::engine::Engine;
use skep_logic::images::ImageCopy;
use skep_logic::images::tags::{self as loaded_tags, Choice};
use skep_logic::view::View;

use skep_model::engine::task::{Platform, TaskSpec};
use skep_model::image::record::ImageRecord;
use skep_model::image::reference::Reference;
use skep_model::image::report::Distribution;
use skep_model::node::NodeState;
use skep_model::problem::Problem;
use skep_model::service::Service;

use crate::Api;
use crate::convert;
use crate::errors::ApiError;
use crate::request::ApiRequest;

/// Why the client has sent a tag without a digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lookup {
    /// The registry did not resolve the tag.
    Failed,
    /// The client did not ask the registry.
    Skipped,
}

/// What became of a service's image after a failed lookup.
enum Outcome {
    /// The template names the chosen image, and the warning reports that choice.
    Chosen { warning: String },
    /// The template keeps the tag, so each node uses its own copy.
    Unpinned,
    /// The request must fail.
    Refused { reason: String },
}

/// What to do with a tag that the registry did not resolve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fallback {
    /// Keep the service's current digest.
    KeepCurrent,
    /// Refuse the update, because it could be a downgrade.
    Refuse,
    /// Pin the digest under which this node pulled the tag, if it did.
    PinLocal,
    /// Let each node use its own copy of the tag.
    Unpinned,
}

/// Adjusts `template` if the user named an image, and returns the warnings for the user.
/// `current` is the service that is being updated.
pub(super) fn resolve(
    api: &Api,
    request: &ApiRequest<'_>,
    view: &View,
    current: Option<&Service>,
    template: &mut TaskSpec,
) -> Result<Vec<Problem>, ApiError> {
    let image = template.container_spec.as_ref().map(|spec| Reference::parse(&spec.image));
    // Validation of the spec reports a missing or invalid image.
    let Some(Ok(requested)) = image else { return Ok(Vec::new()) };
    let requested = requested.with_default_tag();
    let engine = api.engine.as_ref();
    let mut warnings = Vec::new();
    let lookup = if request.is_from_skep() {
        match request.query.text("imageLookup") {
            "" => return Ok(warnings),
            "failed" => Lookup::Failed,
            "skipped" => Lookup::Skipped,
            other => return Err(ApiError::invalid(format!("invalid imageLookup '{other}'"))),
        }
    } else {
        let Some(cause) = api.failed_lookups.take(Instant::now(), &requested) else {
            return Ok(warnings);
        };
        warnings.push(format!("cannot resolve image {requested}: {cause}").into());
        Lookup::Failed
    };
    if requested.digest().is_some() {
        return Ok(warnings);
    }
    if lookup == Lookup::Failed {
        let outcome = use_loaded_image(engine, view, &requested, current, template)
            .unwrap_or_else(|| apply_fallback(engine, &requested, current, template));
        match outcome {
            Outcome::Chosen { warning } => warnings.push(warning.into()),
            // Docker's client prints this by itself.
            Outcome::Unpinned if request.is_from_skep() => warnings.push(format!(
                "Each node will access {requested} independently, possibly leading to different \
                 nodes running different versions of the image."
            ).into()),
            Outcome::Unpinned => {}
            Outcome::Refused { reason } => {
                warnings.push(reason.into());
                return Err(ApiError::new(503, Problem::join(warnings, "\n")));
            }
        }
    }
    if let Some(service) = current {
        warnings.extend(
            force_update_if_image_changed(engine, view, service, template).map(Problem::new),
        );
    }
    Ok(warnings)
}

/// Pins the service to an image that was loaded on some node. Returns `None` if no loaded image
/// applies.
fn use_loaded_image(
    engine: &dyn Engine,
    view: &View,
    requested: &Reference,
    service: Option<&Service>,
    template: &mut TaskSpec,
) -> Option<Outcome> {
    let current = service.and_then(|it| Reference::parse(&it.spec.task.container.image).ok());
    let current = current.map(Reference::with_default_tag);
    let survey = engine.peers().survey_images(view);
    match (loaded_tags::choose(view, &survey, requested, current.as_ref(), "--image"), service) {
        (Choice::Pin(copy), _) => {
            let image = requested.clone().with_digest(copy.image.digest).to_string();
            pin(template, image.clone(), platforms_of_copy(&copy));
            let host = copy.node.display_name();
            let warning = format!("The service uses {image}, which was loaded on {host}.");
            Some(Outcome::Chosen { warning })
        }
        (Choice::Keep(reason), Some(service)) => {
            keep_image(template, service);
            let warning = format!("The service keeps its current image. {reason}");
            Some(Outcome::Chosen { warning })
        }
        (Choice::Keep(reason) | Choice::Refuse(reason), _) => Some(Outcome::Refused { reason }),
        (Choice::None, _) => None,
    }
}

fn keep_image(template: &mut TaskSpec, service: &Service) {
    let placement = convert::container::task_spec(&service.spec.task).placement;
    let image = service.spec.task.container.image.clone();
    pin(template, image, placement.unwrap_or_default().platforms);
}

/// Chooses the [`Fallback`] and applies it to `template`.
fn apply_fallback(
    engine: &dyn Engine,
    requested: &Reference,
    service: Option<&Service>,
    template: &mut TaskSpec,
) -> Outcome {
    let store = engine.images();
    let current = service.map_or("", |service| service.spec.task.container.image.as_str());
    let local = store.resolve_for_task(&requested.canonical());
    let running = store.resolve_for_task(current);
    match choose_fallback(requested, current, local.as_ref(), running.as_ref()) {
        Fallback::KeepCurrent => {
            service.into_iter().for_each(|service| keep_image(template, service));
            let warning = format!(
                "The service keeps its current image {current}. Try again when the registry can \
                 resolve the tag."
            );
            Outcome::Chosen { warning }
        }
        Fallback::Refuse => {
            let copy = store.local_distribution(requested).map(|pulled| {
                let image = requested.clone().with_digest(pulled.digest);
                format!(
                    " This node's copy may be older than the current image {current}. To use it \
                     anyway, name it: {image}"
                )
            });
            let reason = format!(
                "the service was not updated: the registry did not resolve {requested}. Correct \
                 the tag, or fix the cause above and try again.{}",
                copy.unwrap_or_default()
            );
            Outcome::Refused { reason }
        }
        Fallback::PinLocal => {
            let Some(pulled) = store.local_distribution(requested) else {
                return Outcome::Unpinned;
            };
            let image = requested.clone().with_digest(pulled.digest).to_string();
            pin(template, image.clone(), platforms(pulled));
            let warning = format!("The service uses {image}, which this node pulled earlier.");
            Outcome::Chosen { warning }
        }
        Fallback::Unpinned => Outcome::Unpinned,
    }
}

/// `local` is this node's copy of `requested`, and `running` its copy of the `current` image.
fn choose_fallback(
    requested: &Reference,
    current: &str,
    local: Option<&ImageRecord>,
    running: Option<&ImageRecord>,
) -> Fallback {
    let current = Reference::parse(current).map(Reference::with_default_tag);
    let Some(current) = current.ok().filter(|current| current.name() == requested.name()) else {
        return Fallback::PinLocal;
    };
    let same_tag = current.tag() == requested.tag();
    if current.digest().is_none() {
        return if same_tag { Fallback::Unpinned } else { Fallback::PinLocal };
    }
    let created = |image: Option<&ImageRecord>| image?.created.parse::<jiff::Timestamp>().ok();
    if created(local).zip(created(running)).is_some_and(|(local, running)| local > running) {
        Fallback::PinLocal
    } else if same_tag {
        Fallback::KeepCurrent
    } else if local.is_none_or(|local| running.is_none_or(|running| running.id != local.id)) {
        Fallback::Refuse
    } else {
        Fallback::PinLocal
    }
}

pub(super) fn pin(template: &mut TaskSpec, image: String, platforms: Vec<Platform>) {
    template.container_spec.get_or_insert_default().image = image;
    template.placement.get_or_insert_default().platforms = platforms;
}

pub(super) fn platforms_of_copy(copy: &ImageCopy<'_>) -> Vec<Platform> {
    let platforms = copy.image.platforms.iter().cloned();
    platforms.map(|it| Platform::for_placement(it.os, it.arch)).collect()
}

pub(super) fn platforms(image: Distribution) -> Vec<Platform> {
    let platforms = image.platforms.into_iter();
    platforms.map(|it| Platform::for_placement(it.os, it.architecture)).collect()
}

/// Forces an update if the service keeps its unpinned tag, and a node that runs one of its tasks
/// now has another image under that tag. Returns a warning about nodes that may keep the old image.
fn force_update_if_image_changed(
    engine: &dyn Engine,
    view: &View,
    service: &Service,
    template: &mut TaskSpec,
) -> Option<String> {
    let image = &service.spec.task.container.image;
    if image.contains('@') || template.container_spec.as_ref()?.image != *image {
        return None;
    }
    let mut tasks: BTreeMap<NodeId, Vec<TaskId>> = BTreeMap::new();
    for task in view.tasks.iter().filter(|task| task.service == service.id && task.is_active()) {
        if let Some(node) = task.node {
            tasks.entry(node).or_default().push(task.id);
        }
    }
    let nodes = view.nodes.iter().filter(|(node, _)| tasks.contains_key(&node.id));
    let nodes: Vec<_> = nodes.collect();
    for (node, _) in nodes.iter().filter(|(_, state)| *state == NodeState::Down) {
        tasks.remove(&node.id);
    }
    let stale = engine.peers().stale_images(tasks);
    let names = |result: Option<bool>| {
        let nodes = nodes.iter().filter(|(node, _)| stale.get(&node.id).copied() == result);
        let names: Vec<String> = nodes.map(|(node, _)| node.display_name()).collect();
        (!names.is_empty()).then(|| names.join(", "))
    };
    let (changed, unchanged, unknown) = (names(Some(true)), names(Some(false)), names(None));
    let is_forced = template.force_update != service.spec.task.force_update;
    if changed.is_some() {
        if !is_forced {
            template.force_update = template.force_update.wrapping_add(1);
        }
        if service.spec.keeps_containers() {
            template.container_spec.as_mut()?.mark_recreated();
        }
        let unchanged = unchanged?;
        return Some(format!(
            "Image {image} has not changed on {unchanged}. Load it there too, or load it on a manager \
             and repeat this update without --no-resolve-image."
        ));
    }
    let unknown = unknown.filter(|_| !is_forced)?;
    Some(format!(
        "Cannot check whether image {image} has changed on {unknown}. If it has, restart the tasks \
         with 'service update --force'."
    ))
}

#[cfg(test)]
mod tests {
    use skep_model::image::digest::Digest;

    use super::*;

    fn image(id: u8, year: u32) -> ImageRecord {
        ImageRecord {
            id: Digest([id; 32]),
            repo_tags: Vec::new(),
            repo_digests: Vec::new(),
            created: format!("{year}-01-01T00:00:00Z"),
            size: 0,
            platform: skep_model::image::platform::Platform::linux("amd64", ""),
            config: Default::default(),
            layers: Vec::new(),
        }
    }

    #[test]
    fn a_pinned_service_moves_only_to_a_newer_local_image() {
        use Fallback::{KeepCurrent, PinLocal, Refuse, Unpinned};
        let (old, running, same_age, new) =
            (image(1, 2020), image(2, 2021), image(3, 2021), image(4, 2022));
        let pinned = format!("app:2@{}", Digest([9; 32]));
        let pinned = pinned.as_str();
        for (requested, current, local, running, expected) in [
            ("app:2", pinned, Some(&old), Some(&running), KeepCurrent),
            ("app:2", pinned, Some(&same_age), Some(&running), KeepCurrent),
            ("app:2", pinned, Some(&new), None, KeepCurrent),
            ("app:2", pinned, None, None, KeepCurrent),
            ("app:2", pinned, Some(&new), Some(&running), PinLocal),
            ("app:latest", pinned, Some(&old), Some(&running), Refuse),
            ("app:latest", pinned, Some(&new), None, Refuse),
            ("app:latest", pinned, Some(&running), Some(&running), PinLocal),
            ("app:latest", pinned, Some(&new), Some(&running), PinLocal),
            ("app:latest", pinned, None, Some(&running), Refuse),
            ("other:2", pinned, Some(&old), Some(&running), PinLocal),
            ("app:latest", "app", Some(&old), Some(&old), Unpinned),
            ("app:1", "app:2", Some(&old), Some(&running), PinLocal),
            ("app:1", "", Some(&old), None, PinLocal),
        ] {
            let chosen =
                choose_fallback(&Reference::parse(requested).unwrap(), current, local, running);
            assert_eq!(chosen, expected, "{current} to {requested}: {local:?}, {running:?}");
        }
    }
}
