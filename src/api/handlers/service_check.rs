//! `POST /skep/services/check`: validates a service spec without writing it.

use super::{registry_auth, service_image};
use crate::api::Api;
use crate::api::convert;
use crate::api::errors::ApiError;
use crate::api::request::ApiRequest;
use crate::api::respond::Reply;
use crate::daemon::exports::volume_usage::{ambiguous_copy_warning, start_first_warning};
use crate::daemon::exports::{check_task_spec, preview};
use crate::daemon::handle::RequestError;
use crate::model::engine::service::{ServiceCheck, ServiceSpec};
use crate::model::image::reference::Reference;
use crate::model::protocol::delivery::clean_path;
use crate::model::service::ContainerSpec;

/// Treats the spec as an update if a service has its name, and otherwise as a new service.
pub(super) fn check(api: &Api, http_request: &mut ApiRequest<'_>) -> Result<Reply, ApiError> {
    let mut requested_spec: ServiceSpec = http_request.json()?;
    let view = api.engine.view()?;
    let current = view.services.iter().find(|it| it.spec.name.as_str() == requested_spec.name);
    let (current, template) = (current.map(AsRef::as_ref), &mut requested_spec.task_template);
    let mut warnings = service_image::resolve(api, http_request, &view, current, template)?;
    let spec = convert::service_request::parse(requested_spec, &view, &mut warnings)?.into_spec();
    check_task_spec(&spec.task).map_err(|error| ApiError::invalid(error.to_string()))?;
    let nodes = preview(&view, &spec).map_err(RequestError::Refused)?;
    warnings.extend(start_first_warning(&spec));
    warnings.extend(ambiguous_copy_warning(&view, &spec));
    let container = &spec.task.container;
    let current_container = current.map(|service| &service.spec.task.container);
    if current_container
        .is_none_or(|it| it.image != container.image || it.mounts != container.mounts)
    {
        warnings.extend(unmounted_volumes_warning(api, http_request, container)?);
    }
    let nodes = nodes.iter().map(ToString::to_string).collect();
    let normalised_container = convert::container::task_spec(&spec.task).container_spec;
    let spec = convert::service::spec(&spec, http_request.version);
    Ok(Reply::json(&ServiceCheck { spec, nodes, warnings, normalised_container }))
}

/// Docker Compose carries an image's anonymous volumes over to the next container, but every task
/// gets new ones. An image that cannot be inspected gets no warning.
fn unmounted_volumes_warning(
    api: &Api,
    http_request: &ApiRequest<'_>,
    container: &ContainerSpec,
) -> Result<Option<String>, ApiError> {
    let Ok(image) = Reference::parse(&container.image) else { return Ok(None) };
    let credentials = registry_auth::from_header(http_request)?
        .or_else(|| registry_auth::stored(api.engine.as_ref(), &image));
    let declared = api.engine.images().declared_volumes(&image, credentials.as_ref());
    let mut paths = declared.unwrap_or_default();
    paths.retain(|path| {
        container.mounts.iter().all(|it| clean_path(&it.target) != clean_path(path))
    });
    Ok((!paths.is_empty()).then(|| {
        format!(
            "image {} stores data in {}, which starts empty after every restart: to keep it, mount \
             a volume at exactly that path",
            image.familiar_name(),
            paths.join(" and ")
        )
    }))
}
