//! `POST /skep/services/check`: validates a service spec without writing it.

use std::borrow::Cow;

use skep_base::id::ServiceId;
use skep_daemon::engine::containers::check_task_spec;
use skep_daemon::error::RequestError;
use skep_logic::manager::preview;
use skep_logic::view::View;
use skep_logic::volume_usage::start_first_warning;
use skep_model::engine::service::{ServiceCheck, ServiceSpec};
use skep_model::problem::Problem;

use super::{present_image, service_data, service_image};
use crate::Api;
use crate::convert;
use crate::errors::ApiError;
use crate::request::ApiRequest;
use crate::respond::Reply;

/// Treats the spec as an update if a service has its name, and otherwise as a new service. With
/// `replace`, the client will remove that service first, so the mode may change. `removed` lists the
/// IDs of other services that it will remove or detach, which frees their addresses.
pub(super) fn check(api: &Api, http_request: &mut ApiRequest<'_>) -> Result<Reply, ApiError> {
    let mut requested_spec: ServiceSpec = http_request.json()?;
    let view = api.engine.view()?;
    let current = view.services.iter().find(|it| it.spec.name.as_str() == requested_spec.name);
    let (current, template) = (current.map(AsRef::as_ref), &mut requested_spec.task_template);
    let engine = api.engine.as_ref();
    let kept = present_image::resolve(api, http_request, &view, current, template)?;
    let mut warnings = service_image::resolve(api, http_request, &view, current, template)?;
    present_image::require(engine, http_request, &view, current, template)?;
    let is_explained = !warnings.is_empty();
    let passed_over = || present_image::loaded_image_warning(engine, template);
    warnings.extend(kept.or_else(|| passed_over().filter(|_| !is_explained)).map(Problem::new));
    let spec = convert::service_request::parse(requested_spec, &view, &mut warnings)?.into_spec();
    check_task_spec(&spec.task).map_err(ApiError::invalid)?;
    let mut update = spec.clone();
    if let Some(replaced) = current.filter(|_| http_request.query.flag("replace")) {
        update.mode = replaced.spec.mode;
    }
    let (mut remaining, removed) =
        (Cow::<View>::Borrowed(&view), http_request.query.text("removed"));
    for id in removed.split(',').filter_map(|it| it.parse::<ServiceId>().ok()) {
        remaining.to_mut().services.retain(|it| it.id != id);
        remaining.to_mut().tasks.retain(|it| it.service != id);
    }
    let nodes = preview(&remaining, &update).map_err(RequestError::Refused)?;
    warnings.extend(start_first_warning(&view, &spec));
    let current = current.map(|service| &service.spec);
    let mut image_volumes = service_data::image_volumes(api, http_request, current, &spec)?;
    warnings.extend(service_data::image_volumes_warning(&view, current, &spec, &image_volumes));
    if !service_data::keeps_image_volumes(&spec) {
        image_volumes.clear();
    }
    let nodes = nodes.iter().map(ToString::to_string).collect();
    let normalised_container = convert::container::task_spec(&spec.task).container_spec;
    let spec = convert::service::spec(&spec, http_request.version);
    Ok(Reply::json(&ServiceCheck {
        spec,
        nodes,
        warnings,
        normalised_container,
        image_volumes,
        details: Vec::new(),
    }))
}
