//! Service endpoints: list, inspect, create, update, remove.

use skep_base::encoding::schema::required_level;
use skep_daemon::engine::Engine;
use skep_daemon::engine::containers::check_task_spec;
use skep_logic::command;
use skep_logic::command::Command;
use skep_logic::view::View;
use skep_logic::volume_usage::{problems, start_first_warning};
use skep_model::engine::Created;
use skep_model::engine::service::{ServiceSpec, ServiceUpdateResponse};
use skep_model::label;
use skep_model::service::{DataGuards, MountKind, RESTRICT_EGRESS_LEVEL, Service, TaskSpec};

use super::deploy_plan::update_warnings;
use super::{registry_auth, service_adoption, service_data, service_image, service_plan};
use crate::Api;
use crate::convert;
use crate::errors::ApiError;
use crate::lookup::{Candidate, find};
use crate::random_name;
use crate::request::{ApiRequest, decode_json};
use crate::respond::Reply;

const FILTERS: [&str; 5] = ["id", "label", "mode", "name", "runtime"];

/// `GET /services`.
pub(super) fn list(engine: &dyn Engine, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let filters = request.query.filters(&FILTERS)?;
    let with_status = request.query.flag("status");
    let view = super::local::view_for(engine, request)?;
    let services = view.services.iter().filter(|service| {
        filters.prefix("id", &service.id.to_string())
            && filters.prefix("name", service.spec.name.as_str())
            && filters.labels("label", &service.spec.labels)
            && filters.exact("mode", convert::service::mode_name(service.spec.mode))
            && filters.exact("runtime", "container")
    });
    let mut problems = problems::by_service(&view);
    let services: Vec<_> = services
        .map(|service| {
            let mut json = convert::service::service(service, &view, request.version);
            let own = problems.remove(json.spec.name.as_str()).unwrap_or_default();
            json.warnings = own;
            if with_status {
                json.service_status = Some(convert::service::status(service, &view));
            }
            json
        })
        .collect();
    Ok(Reply::json(&services))
}

/// `GET /services/{id}`.
pub(super) fn inspect(
    engine: &dyn Engine,
    name_or_id: &str,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let view = engine.view()?;
    let mut json = convert::service::service(lookup(&view, name_or_id)?, &view, request.version);
    let own = problems::by_service(&view).remove(json.spec.name.as_str()).unwrap_or_default();
    json.warnings = own;
    if request.query.flag("insertDefaults") {
        convert::service::insert_defaults(&mut json.spec);
    }
    Ok(Reply::json(&json))
}

/// `POST /services/create`.
pub(super) fn create(api: &Api, request: &mut ApiRequest<'_>) -> Result<Reply, ApiError> {
    let engine = api.engine.as_ref();
    let mut requested_spec: ServiceSpec = request.json()?;
    let view = engine.view()?;
    if requested_spec.name.is_empty() {
        let taken = view.services.iter().map(|service| service.spec.name.as_str()).collect();
        let bits = getrandom::u64().unwrap_or(view.index);
        requested_spec.name = random_name::pick(bits, &taken);
    }
    let mut warnings =
        service_image::resolve(api, request, &view, None, &mut requested_spec.task_template)?;
    let spec = convert::service_request::parse(requested_spec, &view, &mut warnings)?;
    check_task(&spec.as_spec().task, None)?;
    super::detached_copy::check_new_service(engine, &view, spec.as_spec())?;
    let spec = service_plan::claim_data(engine, request, &view, None, spec, &mut warnings)?;
    warnings.extend(start_first_warning(&view, spec.as_spec()));
    warnings.extend(service_data::warnings(api, request, &view, None, spec.as_spec())?);
    let image = spec.as_spec().task.container.image.clone();
    let command = Command::CreateService { spec: Box::new(spec) };
    match registry_auth::write_service(engine, request, &view, &image, command)? {
        command::Reply::Created { id } => Ok(Reply::json_with(
            201,
            &Created { id: id.to_string(), warnings, details: Vec::new() },
        )),
        command::Reply::Done | command::Reply::View(_) => Err(unexpected_reply()),
    }
}

fn is_rollback(request: &ApiRequest<'_>) -> Result<bool, ApiError> {
    match request.query.text("rollback") {
        "" | "none" => Ok(false),
        "previous" => Ok(true),
        other => Err(ApiError::invalid(format!("unrecognized rollback option {other}"))),
    }
}

/// Copies the settings that the client does not know from `service` into the spec of its `body`.
///
/// # Errors
/// If the client is an older skep command that would remove one.
fn preserve_unknown_settings(
    request: &ApiRequest<'_>,
    body: &[u8],
    view: &View,
    service: &Service,
    requested: &mut ServiceSpec,
) -> Result<(), ApiError> {
    // skep's own CLI knows the extensions and removes one by omitting it.
    if !request.is_from_skep() {
        let sent = decode_json(body)?;
        convert::extensions::preserve(requested, &sent, &service.spec, request.version);
        convert::extensions::preserve_addresses(requested, &sent, &service.spec, &view.networks);
    } else if client_level_for(service) > request.client_level() {
        return Err(ApiError::invalid(
            "the service has settings that this older skep command would remove: upgrade it",
        ));
    } else if request.client_level() < RESTRICT_EGRESS_LEVEL
        && let Some(container) = &mut requested.task_template.container_spec
    {
        container.allow_link_local = convert::egress::allow_link_local(&service.spec.task);
    }
    Ok(())
}

/// `POST /services/{id}/update`.
pub(super) fn update(
    api: &Api,
    name_or_id: &str,
    request: &mut ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let engine = api.engine.as_ref();
    let version = request.query.text("version");
    let mut version = version.parse().map_err(|_nan| {
        ApiError::invalid(format!("invalid service version '{version}': not a whole number"))
    })?;
    let rollback = is_rollback(request)?;
    let body = request.json_bytes()?;
    let mut requested_spec: ServiceSpec = decode_json(&body)?;
    let view = engine.view()?;
    let service = lookup(&view, name_or_id)?;
    let mut warnings = Vec::new();
    let spec = if rollback {
        None
    } else {
        preserve_unknown_settings(request, &body, &view, service, &mut requested_spec)?;
        let template = &mut requested_spec.task_template;
        warnings = service_image::resolve(api, request, &view, Some(service), template)?;
        let spec = convert::service_request::parse(requested_spec, &view, &mut warnings)?;
        let current = Some(&service.spec);
        let spec = service_plan::claim_data(engine, request, &view, current, spec, &mut warnings)?;
        Some(Box::new(spec))
    };
    let next = spec.as_ref().map(|spec| spec.as_spec()).or(service.previous_spec.as_deref());
    warnings.extend(next.and_then(|spec| start_first_warning(&view, spec)));
    warnings.extend(next.iter().flat_map(|it| update_warnings(engine, &view, &service.spec, it)));
    if let Some(next) = spec.as_ref().map(|spec| spec.as_spec()) {
        check_task(&next.task, Some(&service.spec.task))?;
        warnings.extend(service_data::warnings(api, request, &view, Some(&service.spec), next)?);
        version =
            service_adoption::keep_image_volumes(api, request, &view, (service, version), next)?;
    }
    if service.spec.stopped && spec.as_ref().is_none_or(|it| it.as_spec().stopped) {
        let stack = label::STACK.get(&service.spec.labels).unwrap_or("PROJECT");
        warnings.push(
            format!("the service stays stopped until 'skep compose -p {stack} start'").into(),
        );
    }
    let image = next.unwrap_or(&service.spec).task.container.image.clone();
    let command = Command::UpdateService { id: service.id, version, spec };
    match registry_auth::write_service(engine, request, &view, &image, command)? {
        command::Reply::Done => {
            Ok(Reply::json(&ServiceUpdateResponse { warnings, details: Vec::new() }))
        }
        command::Reply::Created { .. } | command::Reply::View(_) => Err(unexpected_reply()),
    }
}

/// `DELETE /services/{id}`.
pub(super) fn remove(engine: &dyn Engine, name_or_id: &str) -> Result<Reply, ApiError> {
    let view = engine.view()?;
    let id = lookup(&view, name_or_id)?.id;
    match engine.command(Command::RemoveService { id })? {
        command::Reply::Done => Ok(Reply::empty(200)),
        command::Reply::Created { .. } | command::Reply::View(_) => Err(unexpected_reply()),
    }
}

/// Refuses settings with which every task would be rejected. An error that the `current` spec has
/// too is allowed, so that a service that an older release accepted can still be scaled or stopped.
pub(super) fn check_task(next: &TaskSpec, current: Option<&TaskSpec>) -> Result<(), ApiError> {
    let error_of = |task| check_task_spec(task).and_then(|()| check_volume_labels(task)).err();
    match error_of(next) {
        Some(error) if current.and_then(error_of).as_ref() != Some(&error) => {
            Err(ApiError::invalid(error))
        }
        _ => Ok(()),
    }
}

fn check_volume_labels(task: &TaskSpec) -> Result<(), String> {
    task.container.mounts.iter().try_for_each(|mount| match &mount.kind {
        MountKind::Volume { labels, .. } => super::volume::check_labels(labels),
        _ => Ok(()),
    })
}

/// The feature level that a client needs to send the service's spec back whole. The data guards do
/// not count, because no client sends them. Neither does the default restriction of egress.
fn client_level_for(service: &Service) -> u32 {
    let mut spec = service.spec.clone();
    spec.data_guards = DataGuards::default();
    spec.task.container.options.restrict_egress = false;
    required_level(&spec)
}

fn unexpected_reply() -> ApiError {
    ApiError::new(500, "unexpected response from the manager")
}

/// Resolves a service by ID, name or ID prefix.
pub(super) fn lookup<'a>(view: &'a View, name_or_id: &str) -> Result<&'a Service, ApiError> {
    let candidates =
        view.services.iter().map(|it| Candidate::new(&it.id, &it.spec.name, it.as_ref()));
    find("service", name_or_id, candidates)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_update_may_keep_an_invalid_setting_but_not_add_one() {
        let [valid, invalid, other] = ["TERM", "NOPE", "OTHER"].map(|signal| {
            let mut task = skep_model::fixture::service().spec.task;
            (task.container, task.log) = Default::default();
            task.container.stop_signal = signal.to_owned();
            task
        });
        let current = [None, Some(&valid), Some(&other), Some(&invalid)];
        assert_eq!(current.map(|it| check_task(&invalid, it).is_ok()), [false, false, false, true]);
        assert_eq!(current.map(|it| check_task(&valid, it).is_ok()), [true; 4]);
    }
}
