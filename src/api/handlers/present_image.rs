//! Pins the service of a deploy to an image that the cluster already has, without a pull.
//!
//! `POST /skep/services/check` selects this with `presentImage`. If the service keeps its tag, the
//! client sends the image that the service has now, or had before its removal.

use std::sync::Arc;

use skep_base::sync::Mutex;
use skep_daemon::engine::Engine;
use skep_logic::images::platforms::variants_on_managers;
use skep_logic::images::tags::{self as loaded_tags, Choice};
use skep_logic::images::{ImageCopy, Survey, copies, pulled as pulled_tags};
use skep_logic::view::View;
use skep_model::engine::task::{Platform, TaskSpec};
use skep_model::host_error::{ErrorKind, HostError};
use skep_model::image::digest::Digest;
use skep_model::image::reference::Reference;
use skep_model::image::report::Distribution;
use skep_model::image::variant::ImageVariant;
use skep_model::problem::Problem;
use skep_model::service::Service;

use super::registry_auth;
use super::service_image::{pin, platforms, platforms_of_copy};
use crate::errors::ApiError;
use crate::request::ApiRequest;
use crate::{Api, convert};

/// Which images may replace the tag.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Policy {
    /// Loaded ones, as for `stack deploy` without a lookup.
    Loaded,
    /// Loaded and pulled ones. The registry decides doubtful cases.
    Missing,
    /// Loaded and pulled ones, without any request to the registry.
    Never,
}

impl Policy {
    fn parse(text: &str) -> Result<Option<Self>, ApiError> {
        match text {
            "" => Ok(None),
            "loaded" => Ok(Some(Self::Loaded)),
            "missing" => Ok(Some(Self::Missing)),
            "never" => Ok(Some(Self::Never)),
            other => Err(ApiError::invalid(format!("invalid presentImage '{other}'"))),
        }
    }
}

/// The survey of the latest deploy, so that it asks the nodes once and not once for each service.
#[derive(Default)]
pub(crate) struct LastSurvey(Mutex<(String, Arc<Survey>)>);

impl LastSurvey {
    /// `deploy` is the client's ID for one command, or empty.
    fn get(&self, deploy: &str, collect: impl FnOnce() -> Survey) -> Arc<Survey> {
        let lock = || self.0.lock();
        let (last, mut survey) = lock().clone();
        if deploy.is_empty() || last != deploy {
            survey = Arc::new(collect());
            *lock() = (deploy.to_owned(), Arc::clone(&survey));
        }
        survey
    }

    /// The variants of an index that this survey has found loaded on a manager, or of one of its
    /// manifests. A digest names the same ones at all times, so the survey need not be recent.
    pub(super) fn variants(&self, engine: &dyn Engine, digest: Digest) -> Vec<ImageVariant> {
        let survey = Arc::clone(&self.0.lock().1);
        let Ok(Some(view)) = engine.view_if_quorum() else { return Vec::new() };
        variants_on_managers(&view, &survey, digest)
    }
}

/// Adjusts `template`. Returns a warning if it passes over a loaded image.
pub(super) fn resolve(
    api: &Api,
    request: &ApiRequest<'_>,
    view: &View,
    service: Option<&Service>,
    template: &mut TaskSpec,
) -> Result<Option<String>, ApiError> {
    let Some(policy) = Policy::parse(request.query.text("presentImage"))? else { return Ok(None) };
    let Some(requested) = image_of(template) else { return Ok(None) };
    let tag = requested.clone().without_digest();
    let engine = api.engine.as_ref();
    let survey =
        api.last_survey.get(request.query.text("deploy"), || engine.peers().survey_images(view));
    let survey = with_tag_time(engine, view, &tag, survey);
    let credentials =
        registry_auth::from_header(request)?.or_else(|| registry_auth::stored(engine, &tag));
    let look_up = |reference: &Reference, must_wait: bool| {
        (policy == Policy::Missing)
            .then(|| engine.images().distribution(reference, credentials.as_ref(), &|| must_wait))
    };
    let is_recorded = service.is_none() && requested.digest().is_some();
    if is_recorded && copies(view, &survey, &requested).is_empty() {
        let ask = || look_up(&tag, true);
        let (digest, platforms) = replacement(engine, view, &survey, &requested, &ask)?;
        pin(template, tag.with_digest(digest).to_string(), platforms);
        return Ok(None);
    }
    let current = current_image(service).filter(|it| *it == requested);
    let current = current.or_else(|| is_recorded.then(|| requested.clone()));
    let mut pulled = pulled_tags::candidates(view, &survey, &tag, requested.digest());
    let keeps_own_copies = current.as_ref().is_some_and(|it| it.digest().is_none())
        && pulled.newest.is_none_or(|it| {
            pulled.needs_proof || !loaded_tags::runs_other_image(view, &survey, &tag, &it)
        });
    if policy == Policy::Loaded || keeps_own_copies {
        pulled = Default::default();
    }
    let (image, mut warning) = (|digest| tag.clone().with_digest(digest), None);
    match loaded_tags::choose(view, &survey, &tag, current.as_ref(), "image:") {
        Choice::Pin(copy) if Some(copy.image.digest) == requested.digest() => {}
        // Only the registry's failure makes a worker's image a default.
        Choice::Pin(copy) if policy == Policy::Missing && !loaded_tags::is_trusted(view, &copy) => {
        }
        Choice::Pin(copy)
            if pulled.newest.is_none_or(|it| it.image.created <= copy.image.created) =>
        {
            pin(template, image(copy.image.digest).to_string(), platforms_of_copy(&copy));
            return Ok(None);
        }
        Choice::Keep(reason) => {
            warning = Some(format!("The service keeps its current image. {reason}"));
        }
        Choice::Pin(_) | Choice::Refuse(_) | Choice::None => {}
    }
    let confirmed = (!pulled.ambiguous.is_empty()).then(|| look_up(&tag, false)?.ok()).flatten();
    let chosen = match confirmed.filter(|it| pulled.ambiguous.contains(&it.digest)) {
        Some(found) => Some((found.digest, platforms(found))),
        None => pulled.newest.and_then(|copy| {
            let digest = copy.image.digest;
            let is_undisputed =
                copies(view, &survey, &tag).iter().all(|it| it.image.digest == digest);
            let found = known_platforms(engine, view, &tag, digest).or_else(|| {
                let response = look_up(&image(digest), false);
                checked_platforms(&copy, response, pulled.needs_proof, is_undisputed)
            });
            Some((digest, found?))
        }),
    };
    let Some((digest, platforms)) = chosen else { return Ok(warning) };
    pin(template, image(digest).to_string(), platforms);
    Ok(None)
}

/// The image for a removed service whose `last` one no node has. As on one host, that is this node's
/// loaded image or the registry's. Other copies of the tag may be older than the service's data.
fn replacement(
    engine: &dyn Engine,
    view: &View,
    survey: &Survey,
    last: &Reference,
    ask: &dyn Fn() -> Option<Result<Distribution, HostError>>,
) -> Result<(Digest, Vec<Platform>), ApiError> {
    let tag = last.clone().without_digest();
    let own = copies(view, survey, &tag).into_iter().find(|it| view.node == Some(it.node.id));
    let response = if own.is_some_and(|it| it.image.loaded) { None } else { ask() };
    let (cause, remedy) = match (response, own) {
        (Some(Ok(found)), _) => return Ok((found.digest, platforms(found))),
        (None, Some(copy)) => {
            let known = known_platforms(engine, view, &tag, copy.image.digest);
            return Ok((copy.image.digest, known.unwrap_or_else(|| platforms_of_copy(&copy))));
        }
        (Some(Err(error)), Some(_)) => {
            (error.to_string(), "try later, or accept this node's copy with '--pull never'")
        }
        (Some(Err(error)), None) => {
            (error.to_string(), "try later, or build or load it on this node")
        }
        (None, None) => {
            ("this node has no other".to_owned(), "pull, build or load it on this node")
        }
    };
    Err(ApiError::not_found(format!(
        "no node has {last}, which the service last ran ({cause}): {remedy}"
    )))
}

/// Dates this node's image at the time at which the user gave it the tag.
fn with_tag_time(
    engine: &dyn Engine,
    view: &View,
    tag: &Reference,
    mut survey: Arc<Survey>,
) -> Arc<Survey> {
    if let Some((node, time)) = view.node.zip(engine.images().tag_time(tag))
        && let Some(own) = Arc::make_mut(&mut survey).get_mut(&node)
        && let Some(image) = own.images.iter_mut().find(|it| it.tags.contains(&tag.canonical()))
    {
        (image.created, image.original) = (image.created.max(Some(time)), image.loaded);
        // An image without a date counts as older.
        let all = Arc::make_mut(&mut survey).values_mut().flat_map(|it| &mut it.images);
        all.for_each(|it| it.created = it.created.or(Some(0)));
    }
    survey
}

/// The platforms of a pulled image, from a service that uses it or from this node's copy.
fn known_platforms(
    engine: &dyn Engine,
    view: &View,
    tag: &Reference,
    digest: Digest,
) -> Option<Vec<Platform>> {
    if let Some(service) = pulled_tags::service_with(view, tag, digest) {
        let placement = convert::container::task_spec(&service.spec.task).placement;
        return Some(placement.unwrap_or_default().platforms);
    }
    engine.images().local_distribution(tag).filter(|it| it.digest == digest).map(platforms)
}

/// The platforms of another node's copy, or `None` if that copy must not be used. Without a
/// `response` from the registry, a worker's copy counts only if no node has another one.
fn checked_platforms(
    copy: &ImageCopy<'_>,
    response: Option<Result<Distribution, HostError>>,
    needs_proof: bool,
    is_undisputed: bool,
) -> Option<Vec<Platform>> {
    let is_usable = match response {
        Some(Ok(found)) => return Some(platforms(found)),
        Some(Err(error))
            if !matches!(error.kind, ErrorKind::Unavailable | ErrorKind::RateLimited) =>
        {
            !needs_proof
        }
        Some(Err(_)) | None => !needs_proof || is_undisputed,
    };
    is_usable.then(|| platforms_of_copy(copy))
}

/// Whether a node has an image that a deploy can use if the registry does not resolve `image`: that
/// image, or the one to which a service with this tag is pinned.
pub(super) fn has_fallback(engine: &dyn Engine, image: &Reference) -> bool {
    let image = image.clone().with_default_tag();
    let is_local = |name: &Reference| engine.images().resolve_for_task(&name.canonical()).is_some();
    if is_local(&image) {
        return true;
    }
    let Ok(Some(view)) = engine.view_if_quorum() else { return false };
    let used = view.services.iter().filter_map(|service| current_image(Some(service)));
    let mut names = Vec::from_iter(used.filter(|it| it.clone().without_digest() == image));
    if names.iter().any(is_local) {
        return true;
    }
    names.push(image);
    let survey = engine.peers().survey_images(&view);
    names.iter().any(|name| !copies(&view, &survey, name).is_empty())
}

/// With `requireImage`, refuses a new tag that the registry has not resolved and no node has.
/// `registryFailed` means that the lookup did not show whether the image exists.
pub(super) fn require(
    engine: &dyn Engine,
    request: &ApiRequest<'_>,
    view: &View,
    service: Option<&Service>,
    template: &TaskSpec,
) -> Result<(), ApiError> {
    let tag = image_of(template).filter(|it| it.digest().is_none());
    let Some(tag) = tag.filter(|_| request.query.flag("requireImage")) else { return Ok(()) };
    if current_image(service).as_ref() == Some(&tag)
        || !copies(view, &engine.peers().survey_images(view), &tag).is_empty()
    {
        return Ok(());
    }
    let absent = |reason: &str| Problem::new(format!("no node has the image {tag}, and {reason}"));
    Err(ApiError::not_found(if request.query.flag("registryFailed") {
        absent("its registry failed or cannot be reached")
            .mention("fix the cause above, try later, or use", "skep image load")
    } else {
        absent("it was not pulled")
            .mention("correct its name, or use", "skep pull")
            .mention(" or", "skep image load")
    }))
}

/// The warning for a deploy that pins another image than the one loaded under the tag on this node.
pub(super) fn loaded_image_warning(engine: &dyn Engine, template: &TaskSpec) -> Option<String> {
    let image = image_of(template)?;
    let (digest, tag) = (image.digest()?, image.without_digest());
    let loaded = engine.images().loaded_here(tag.canonical())?;
    let is_platform =
        || engine.images().stored_variants(loaded).iter().any(|it| it.manifest == digest);
    (loaded != digest && !is_platform()).then(|| {
        format!(
            "The service does not use the image that was loaded as {tag} on this node. Name it as \
             {tag}@{}, or remove it with 'skep image rm {tag}'.",
            loaded
        )
    })
}

/// `None` for an invalid name, which validation reports, and for the built-in image.
fn image_of(template: &TaskSpec) -> Option<Reference> {
    let image = Reference::parse(&template.container_spec.as_ref()?.image).ok()?;
    Some(image.with_default_tag()).filter(|it| !it.is_hello())
}

fn current_image(service: Option<&Service>) -> Option<Reference> {
    Reference::parse(&service?.spec.task.container.image).ok().map(Reference::with_default_tag)
}
