//! Warns about data that a service does not keep: the paths that its image declares as `VOLUME`,
//! and writable binds without a claim.

use skep_logic::view::View;
use skep_logic::volume_usage::unclaimed_bind_warning;
use skep_model::image::reference::Reference;
use skep_model::problem::Problem;
use skep_model::protocol::delivery::clean_path;
use skep_model::service::{Mode, OnDisconnect, ServiceSpec, TaskSpec};

use super::present_image::has_fallback;
use super::registry_auth;
use crate::Api;
use crate::errors::ApiError;
use crate::request::ApiRequest;

/// The warnings for a service that is created, or updated from `current`.
pub(super) fn warnings(
    api: &Api,
    request: &ApiRequest<'_>,
    view: &View,
    current: Option<&ServiceSpec>,
    spec: &ServiceSpec,
) -> Result<Vec<Problem>, ApiError> {
    let mut warnings = Vec::from_iter(unclaimed_bind_warning(current, spec));
    if !keeps_image_volumes(spec) || prevents_adoption(current, spec) {
        let paths = image_volumes(api, request, current, spec)?;
        warnings.extend(image_volumes_warning(view, current, spec, &paths));
    }
    Ok(warnings)
}

/// Whether the service keeps its image volumes.
pub(super) fn keeps_image_volumes(spec: &ServiceSpec) -> bool {
    spec.may_keep_image_volumes() && matches!(spec.mode, Mode::Replicated { replicas: 0 | 1 })
}

/// The paths that the image declares and no mount covers. Empty if the image cannot be inspected,
/// or if the change cannot affect them, because the lookup may need the registry.
pub(super) fn image_volumes(
    api: &Api,
    request: &ApiRequest<'_>,
    current: Option<&ServiceSpec>,
    spec: &ServiceSpec,
) -> Result<Vec<String>, ApiError> {
    let is_single = |spec: &ServiceSpec| matches!(spec.mode, Mode::Replicated { replicas: 0 | 1 });
    let starts_keeping = spec.may_keep_image_volumes() && is_single(spec);
    let current = current.filter(|it| is_single(it) || !starts_keeping);
    let (container, current) = (&spec.task.container, current.map(|it| &it.task.container));
    let is_same =
        current.is_some_and(|it| it.image == container.image && it.mounts == container.mounts);
    let Some(image) = Reference::parse(&container.image).ok().filter(|_| !is_same) else {
        return Ok(Vec::new());
    };
    let credentials = registry_auth::from_header(request)?
        .or_else(|| registry_auth::stored(api.engine.as_ref(), &image));
    let must_wait = || !has_fallback(api.engine.as_ref(), &image);
    let declared = api.engine.images().declared_volumes(&image, credentials.as_ref(), &must_wait);
    let paths = declared.iter().flatten().map(|path| clean_path(path));
    let is_unmounted =
        |path: &String| container.mounts.iter().all(|it| clean_path(&it.target) != *path);
    Ok(paths.filter(is_unmounted).collect())
}

/// Whether a scale-down leaves a replica whose node cannot adopt its anonymous volumes: the same
/// update replaces it, or it has a lease, so that its record is not written while it runs.
fn prevents_adoption(current: Option<&ServiceSpec>, spec: &ServiceSpec) -> bool {
    current.is_some_and(|current| {
        let task = TaskSpec { placement: spec.task.placement.clone(), ..current.task.clone() };
        let is_replaced = task != spec.task || current.endpoint.ports != spec.endpoint.ports;
        matches!(current.mode, Mode::Replicated { replicas: 2.. })
            && spec.mode == Mode::Replicated { replicas: 1 }
            && (is_replaced || spec.task.on_disconnect == OnDisconnect::Stop)
    })
}

/// Whether the service has claimed a volume that keeps this path of its image.
pub(super) fn is_claimed(view: &View, spec: &ServiceSpec, path: &str) -> bool {
    let records = view.volumes.values().filter(|record| record.image_path == path);
    records.flat_map(|it| &it.claims).any(|claim| claim.service == spec.name.as_str())
}

/// The warning for those of the image's `paths` that will start empty.
pub(super) fn image_volumes_warning(
    view: &View,
    current: Option<&ServiceSpec>,
    spec: &ServiceSpec,
    paths: &[String],
) -> Option<Problem> {
    let image = Reference::parse(&spec.task.container.image).ok().filter(|_| !paths.is_empty())?;
    if spec.kind().is_one_off() {
        return None;
    }
    if !keeps_image_volumes(spec) {
        return Some(format!(
            "image {} stores data in {}, which starts empty after every restart: to keep it, mount \
             a volume at exactly that path",
            image.familiar_name(),
            paths.join(" and ")
        ).into());
    }
    let path = paths
        .iter()
        .find(|path| prevents_adoption(current, spec) && !is_claimed(view, spec, path))?;
    let service = &spec.name;
    let cause = format!(
        "the next task of service {service} starts with an empty {path}, and keeps it from then on"
    );
    Some(
        Problem::new(cause)
            .about(service)
            .mention(
                "what the replicas stored there is in anonymous volumes, which",
                "skep volume ls",
            )
            .advise(" lists on their nodes"),
    )
}
