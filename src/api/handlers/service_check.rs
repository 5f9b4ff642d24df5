//! `POST /skep/services/check`: validates a service spec without writing it.

use super::{registry_auth, service_image};
use crate::api::Api;
use crate::api::call::Call;
use crate::api::convert;
use crate::api::errors::ApiError;
use crate::api::respond::Reply;
use crate::daemon::exports::volume_usage::{ambiguous_copy_warning, start_first_warning};
use crate::daemon::exports::{check_task_spec, preview};
use crate::daemon::handle::Failure;
use crate::model::delivery::clean_path;
use crate::model::engine::service::{ServiceCheck, ServiceSpec};
use crate::model::image_ref::Reference;
use crate::model::service::ContainerSpec;

/// Treats the spec as an update if a service has its name, and otherwise as a new service.
pub(super) fn check(api: &Api, call: &mut Call<'_>) -> Result<Reply, ApiError> {
    let mut request: ServiceSpec = call.json()?;
    let view = api.engine.view()?;
    let current = view.services.iter().find(|it| it.spec.name.as_str() == request.name);
    let (current, template) = (current.map(AsRef::as_ref), &mut request.task_template);
    let mut warnings = service_image::resolve(api, call, &view, current, template)?;
    let spec = convert::service_spec::parse(request, &view.networks)?.into_spec();
    check_task_spec(&spec.task).map_err(|error| ApiError::invalid(error.to_string()))?;
    let nodes = preview(&view, &spec).map_err(Failure::Refused)?;
    warnings.extend(start_first_warning(&spec));
    warnings.extend(ambiguous_copy_warning(&view, &spec));
    let container = &spec.task.container;
    let earlier = current.map(|service| &service.spec.task.container);
    if earlier.is_none_or(|it| it.image != container.image || it.mounts != container.mounts) {
        warnings.extend(unmounted_volumes_warning(api, call, container)?);
    }
    let nodes = nodes.iter().map(ToString::to_string).collect();
    Ok(Reply::json(&ServiceCheck { spec: convert::service::spec(&spec), nodes, warnings }))
}

/// Docker Compose carries an image's anonymous volumes over to the next container, but every task
/// gets new ones. An image that cannot be inspected gets no warning.
fn unmounted_volumes_warning(
    api: &Api,
    call: &Call<'_>,
    container: &ContainerSpec,
) -> Result<Option<String>, ApiError> {
    let Ok(image) = Reference::parse(&container.image) else { return Ok(None) };
    let credentials = registry_auth::from_header(call)?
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
