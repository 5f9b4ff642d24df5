//! Image endpoints for this node: list, inspect, history, tag, pull, load, remove, prune and
//! registry lookup.
//!
//! A prune without `-a` keeps the current and previous image of every service, if a manager
//! responds. With `-a`, a node that has no task of the service removes them, unless they were
//! loaded or built.

use std::sync::Arc;
use std::time::Instant;

use skep_daemon::engine::Engine;
use skep_model::engine::image::{ImageVariants, ImagesPruneReport, PlatformManifest};
use skep_model::engine::stream::{ErrorDetail, ProgressMessage};
use skep_model::error_code::ErrorCode;
use skep_model::event::{Event, Kind, Scope};
use skep_model::host_error::{ErrorKind, HostError};
use skep_model::image::platform::Platform;
use skep_model::image::record::ImageRecord;
use skep_model::image::reference::{DEFAULT_DOMAIN, Reference};
use skep_model::image::report::{LoadedName, PullEvent, Removed};

use super::image_filter::{CreatedRange, created, filter_references};
use super::present_image::has_fallback;
use super::prune::{self, PruneFilter};
use super::registry_auth;
use crate::errors::ApiError;
use crate::request::ApiRequest;
use crate::respond::{Reply, StreamWriter};
use crate::{Api, convert};

const FILTERS: [&str; 6] = ["before", "dangling", "label", "reference", "since", "until"];
const PRUNE_FILTERS: [&str; 4] = ["dangling", "label", "label!", "until"];

/// `GET /images/json`.
pub(super) fn list(engine: &dyn Engine, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let filters = request.query.filters(&FILTERS)?;
    let find = |name: &str| Ok(engine.images().resolve(name)?.created);
    let created_range = CreatedRange::parse(&filters, jiff::Timestamp::now(), find)?;
    let dangling = filters.boolean("dangling")?;
    let mut images: Vec<_> = engine.images().list();
    images.retain_mut(|image| {
        dangling.is_none_or(|expected| expected == image.repo_tags.is_empty())
            && filters.labels("label", &image.config.labels)
            && filter_references(image, &filters)
            && created_range.contains(&image.created)
    });
    let mut images: Vec<_> = images.iter().map(convert::image::summary).collect();
    images.sort_by(|a, b| b.created.cmp(&a.created).then_with(|| a.repo_tags.cmp(&b.repo_tags)));
    Ok(Reply::json(&images))
}

/// `GET /images/{name}/json`.
pub(super) fn inspect(engine: &dyn Engine, name: &str) -> Result<Reply, ApiError> {
    let store = engine.images();
    let image = store.resolve(name)?;
    let configuration = store.configuration(image.id)?;
    let mut inspect = convert::image::inspect(&image, configuration.as_deref());
    inspect.metadata.is_copy_of_loaded =
        !image.repo_digests.is_empty() && store.has_loaded_root(image.id);
    Ok(Reply::json(&inspect))
}

/// `GET /images/{name}/history`.
pub(super) fn history(
    engine: &dyn Engine,
    name: &str,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let image = engine.images().resolve(name)?;
    let (id, steps) = engine.images().history(name, &image, platforms(request)?.first())?;
    Ok(Reply::json(&convert::image::history(id, &image.repo_tags, steps)))
}

/// `POST /images/{name}/tag?repo=&tag=`.
pub(super) fn tag(
    engine: &dyn Engine,
    name: &str,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let target = match (request.query.text("repo"), request.query.text("tag")) {
        (repository, "") => reference(repository)?,
        (repository, tag) => reference(&format!("{repository}:{tag}"))?,
    };
    let target = target.with_default_tag();
    if target.digest().is_some() {
        return Err(ApiError::invalid("refusing to create a tag with a digest reference"));
    } else if target.is_hello() || target.familiar_name() == "sha256" {
        let name = target.familiar_name();
        return Err(ApiError::invalid(format!("the name {name} is reserved: choose another")));
    }
    let image = engine.images().resolve(name)?;
    engine.images().tag(name, &target)?;
    engine.events().publish([event("tag", &image.id, &target)]);
    Ok(Reply::empty(201))
}

/// `POST /skep/pinned-tag?image=NAME:TAG@DIGEST`: makes this node's tag agree with a service. With
/// `loaded=1`, that includes the tag of a loaded image.
pub(super) fn follow_pin(engine: &dyn Engine, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let pinned = reference(request.query.text("image"))?;
    engine.images().follow_pin(&pinned, request.query.flag("loaded"))?;
    Ok(Reply::empty(204))
}

/// Parses the `platform` parameters, each an OCI platform in JSON.
pub(super) fn platforms(request: &ApiRequest<'_>) -> Result<Vec<Platform>, ApiError> {
    let parse = |text: &str| {
        let Platform { os, architecture, variant } =
            serde_json::from_slice(text.as_bytes()).ok()?;
        Platform::parse(format!("{os}/{architecture}/{variant}").trim_end_matches('/'))
            .filter(|_| !architecture.is_empty())
    };
    let invalid = |text: &str| {
        ApiError::invalid(format!(
            "invalid platform {text:?}: expected JSON with os and architecture"
        ))
    };
    let values = request.query.all("platform").filter(|text| !text.is_empty());
    values.map(|text| parse(text).ok_or_else(|| invalid(text))).collect()
}

/// `DELETE /images/{name}`.
pub(super) fn remove(
    engine: &dyn Engine,
    name: &str,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let before = engine.images().list();
    let removed = engine.images().remove(name, request.query.flag("force"))?;
    publish_removals(engine, &before, &removed);
    Ok(Reply::json(&removed.iter().map(convert::image::removed).collect::<Vec<_>>()))
}

/// `POST /images/prune`. Removes only untagged images unless `dangling=false`.
pub(super) fn prune(engine: &dyn Engine, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let filters = request.query.filters(&PRUNE_FILTERS)?;
    let filter = PruneFilter::parse(&filters, jiff::Timestamp::now())?;
    let all = filters.boolean("dangling")? == Some(false);
    let selects = |it: &ImageRecord| filter.selects(&it.config.labels, created(&it.created));
    let before = engine.images().list();
    let report = engine.images().prune(all, &selects)?;
    publish_removals(engine, &before, &report.removed);
    prune::publish(engine, Kind::Image, report.bytes);
    Ok(Reply::json(&ImagesPruneReport {
        images_deleted: report.removed.iter().map(convert::image::removed).collect(),
        space_reclaimed: report.bytes,
    }))
}

pub(super) fn event(action: &str, id: &impl ToString, name: &impl ToString) -> Event {
    Event::new(Kind::Image, Scope::Local, action, id).with("name", name)
}

/// Publishes the removals of names and images, but not of layers. `before` has the earlier images.
fn publish_removals(engine: &dyn Engine, before: &[ImageRecord], removed: &[Removed]) {
    let events = removed.iter().filter_map(|step| match step {
        Removed::Untagged(name) => {
            let image = before.iter().find(|image| image.repo_tags.contains(name))?;
            Some(event("untag", &image.id, name))
        }
        Removed::Deleted(id) => {
            before.iter().any(|it| it.id == *id).then(|| event("delete", id, id))
        }
    });
    engine.events().publish(events);
}

/// `POST /images/create?fromImage=&tag=`: pulls an image and streams the progress. It repairs the
/// stored layers, unless the query has `trustStored`.
pub(super) fn pull(api: &Arc<Api>, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let platform = match request.query.text("platform") {
        "" => None,
        text => Some(Platform::parse(text).ok_or_else(|| {
            ApiError::invalid(format!(
                "invalid platform {text:?}: expected OS/ARCHITECTURE[/VARIANT]"
            ))
        })?),
    };
    let (name, tag) = (request.query.text("fromImage"), request.query.text("tag"));
    if !request.query.text("fromSrc").is_empty() || name.is_empty() {
        return Err(ApiError::unimplemented("importing a file system as an image"));
    }
    let text = match tag {
        "" => name.to_owned(),
        digest if digest.contains(':') => format!("{name}@{digest}"),
        tag => format!("{name}:{tag}"),
    };
    let reference = reference(&text)?;
    let mut credentials = registry_auth::from_header(request)?;
    if credentials.is_none() && request.query.flag("storedAuth") {
        credentials = registry_auth::stored(api.engine.as_ref(), &reference);
    }
    let verify_stored = !request.query.flag("trustStored");
    let (api, disconnected) = (Arc::clone(api), api.clients.disconnected(request.connection));
    Ok(Reply::json_lines(move |out| {
        let mut lines = ProgressWriter { out, error: None };
        let (images, source) = (api.engine.images(), (&reference, platform.as_ref()));
        let on_event = &mut |event| lines.event(event);
        match images.pull(source, credentials.as_ref(), verify_stored, &disconnected, on_event) {
            Ok(()) => {
                let tagged = reference.clone().with_default_tag();
                api.engine.events().publish([event("pull", &tagged, &reference.familiar_name())]);
                lines.finish()
            }
            Err(error) => lines.fail(&ApiError::from(error)),
        }
    }))
}

/// `POST /images/load`: the body is an archive.
pub(super) fn load(engine: &dyn Engine, request: &mut ApiRequest<'_>) -> Result<Reply, ApiError> {
    if !platforms(request)?.is_empty() {
        return Err(ApiError::unimplemented("loading selected platforms; select them when saving"));
    }
    let quiet = request.query.flag("quiet");
    let mut events = Vec::new();
    let loaded = engine.images().load(request.body(), &mut |event| {
        // Buffer progress until the upload ends: a client does not read while it is still sending.
        let is_notice = event.id.is_none();
        if (is_notice || !quiet) && event.progress.is_none() && events.len() < LOAD_EVENTS_MAX {
            events.push(event);
        }
    })?;
    for name in &loaded {
        engine.events().publish(match name {
            LoadedName::Tag(tag) => {
                engine.images().resolve(tag).ok().map(|it| event("load", &it.id, tag))
            }
            LoadedName::Id(id) => Some(event("load", id, id)),
        });
    }
    Ok(Reply::json_lines(move |out| {
        for event in &events {
            out.line(&convert::image::progress(event))?;
        }
        for name in loaded {
            let stream = format!("{name}\n");
            out.line(&ProgressMessage { stream, ..ProgressMessage::default() })?;
        }
        Ok(())
    }))
}

/// Maximum number of layer progress lines in a load response.
const LOAD_EVENTS_MAX: usize = 1_000;

/// `GET /distribution/{name}/json`. A registry error is returned as it is; `service_image` decides
/// what it means for the service. Without credentials in the request, the cluster's are used.
///
/// It waits for a slow registry if no node has the image, or if the client sets `waitForRegistry`.
pub(super) fn distribution(
    api: &Api,
    name: &str,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let reference = reference(name)?;
    if reference.is_hello() {
        // Each node builds this image itself, so its digest is meaningless on other nodes.
        return Err(ApiError::not_found(format!("{name} is built locally on each node")));
    }
    if let Some(stored) = reference.digest().and_then(|it| api.engine.images().loaded_platform(it))
    {
        return Ok(Reply::json(&convert::image::distribution(&stored)));
    }
    let credentials = registry_auth::from_header(request)?
        .or_else(|| registry_auth::stored(api.engine.as_ref(), &reference));
    let must_wait =
        || request.query.flag("waitForRegistry") || !has_fallback(api.engine.as_ref(), &reference);
    let manifest = api.engine.images().distribution(&reference, credentials.as_ref(), &must_wait);
    // The user wants to see the error of a registry that the name spells out, and may have a login
    // for a repository of their own.
    let is_expected = |error: &HostError| {
        reference.domain() == DEFAULT_DOMAIN
            && (error.kind != ErrorKind::Denied || reference.path().starts_with("library/"))
    };
    if manifest.as_ref().is_err_and(is_expected) && request.is_from_skep() {
        let tag = reference.clone().with_default_tag().canonical();
        if api.engine.images().is_loaded(tag) {
            let message = "the image was loaded, and is not in a registry";
            return Err(ApiError::new(409, message).with_code(ErrorCode::LoadedImage));
        }
    }
    let manifest = manifest.map_err(ApiError::from).inspect_err(|error| {
        // skep's CLI reports the failure in its next request.
        if !request.is_from_skep() {
            let image = reference.with_default_tag();
            api.failed_lookups.record(Instant::now(), image, error.to_string());
        }
    })?;
    Ok(Reply::json(&convert::image::distribution(&manifest)))
}

/// `GET /skep/image-variants?image=NAME`. It asks the registry unless this node has the digest or
/// another manager has loaded it, and waits for it as [`distribution`] does. With `stored`, it
/// describes only an image of this node, and a tag stands for the image that was loaded here. With
/// `anyOrigin`, the node may also have fetched that image before the load.
pub(super) fn variants(api: &Api, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let engine = api.engine.as_ref();
    let (image, store) = (reference(request.query.text("image"))?, engine.images());
    let is_stored_only = request.query.flag("stored");
    let name = image.clone().with_default_tag().canonical();
    let loaded = || match request.query.flag("anyOrigin") {
        true => store.root_of_tag(name),
        false => store.loaded_here(name),
    };
    let digest = image.digest().or_else(|| is_stored_only.then(loaded).flatten());
    let stored = digest.map(|digest| {
        let mut variants = store.stored_variants(digest);
        if variants.is_empty() && !is_stored_only {
            variants = api.last_survey.variants(engine, digest);
        }
        (digest, variants)
    });
    let login = registry_auth::from_header(request)?;
    let login = login.or_else(|| registry_auth::stored(engine, &image));
    // This is the image that a deploy replaces. Its absence must not delay an offline deploy.
    let is_optional = request.query.text("created") == "built";
    let must_wait =
        || request.query.flag("waitForRegistry") || !(is_optional || has_fallback(engine, &image));
    let (digest, variants) = match stored.filter(|it| !it.1.is_empty()) {
        Some(stored) => stored,
        None if is_stored_only => {
            return Err(ApiError::not_found(format!("No such image: {image}")));
        }
        None => {
            let found = store.distribution(&image, login.as_ref(), &must_wait)?;
            (found.digest, found.variants)
        }
    };
    let tag = image.clone().without_digest();
    let has_tag = || {
        store.local_distribution(&tag).is_some_and(|it| it.digest == digest)
            || store.loaded_here(tag.canonical()) == Some(digest)
    };
    let tagged = store.tag_time(&tag).filter(|_| has_tag());
    let created = match (
        request.query.text("created"),
        tagged.and_then(|it| jiff::Timestamp::from_second(it).ok()),
    ) {
        ("", _) => String::new(),
        ("tagged", Some(time)) => time.to_string(),
        _ => store.created(&image.clone().with_digest(digest), login.as_ref(), &must_wait)?,
    };
    let manifests = variants.iter().filter(|it| it.platform.os == "linux").map(|it| {
        PlatformManifest { platform: it.platform.to_string(), digest: it.manifest.to_string() }
    });
    Ok(Reply::json(&ImageVariants {
        digest: digest.to_string(),
        manifests: manifests.collect(),
        created,
    }))
}

pub(super) fn reference(text: &str) -> Result<Reference, ApiError> {
    Reference::parse(text).map_err(|bad| ApiError::invalid(bad.to_string()))
}

/// Writes progress lines and keeps the first write error, since the client may disconnect.
struct ProgressWriter<'a> {
    out: &'a mut StreamWriter,
    error: Option<std::io::Error>,
}

impl ProgressWriter<'_> {
    fn event(&mut self, event: PullEvent) {
        self.line(&convert::image::progress(&event));
    }

    fn line(&mut self, message: &ProgressMessage) {
        if self.error.is_none()
            && let Err(error) = self.out.line(message)
        {
            self.error = Some(error);
        }
    }

    fn finish(self) -> std::io::Result<()> {
        self.error.map_or(Ok(()), Err)
    }

    fn fail(mut self, error: &ApiError) -> std::io::Result<()> {
        self.line(&ProgressMessage {
            error_detail: Some(ErrorDetail {
                code: 0,
                message: error.to_string(),
                skep_code: error.code.as_str().to_owned(),
            }),
            error: error.to_string(),
            ..ProgressMessage::default()
        });
        self.finish()
    }
}
