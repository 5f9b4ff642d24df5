//! `POST /skep/services/check`: validates a service spec without writing it.

use super::service_image;
use crate::api::Api;
use crate::api::call::Call;
use crate::api::convert;
use crate::api::errors::ApiError;
use crate::api::respond::Reply;
use crate::daemon::handle::Failure;
use crate::daemon::shown::volume_usage::{ambiguous_copy_warning, start_first_warning};
use crate::daemon::shown::{check_task_spec, preview};
use crate::model::engine::service::{ServiceCheck, ServiceSpec};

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
    let nodes = nodes.iter().map(ToString::to_string).collect();
    Ok(Reply::json(&ServiceCheck { spec: convert::service::spec(&spec), nodes, warnings }))
}
