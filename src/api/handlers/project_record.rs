//! Serves the record of a Compose project to the CLI.

use crate::api::convert;
use crate::api::errors::ApiError;
use crate::api::request::ApiRequest;
use crate::api::respond::Reply;
use crate::daemon::engine::Engine;
use crate::logic::manager::io::{Command, View};
use crate::model::engine::container_spec::ContainerSpec;
use crate::model::engine::service::ServiceSpec;
use crate::model::engine::task::TaskSpec;
use crate::model::project_record::{ProjectRecord, RemovedService};
use crate::model::resource::Resource;

/// `GET /skep/removed-services?project=NAME`: the specs have only what the record keeps.
pub(super) fn list(engine: &dyn Engine, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let view = engine.view()?;
    let mut removed = find(&view, request)?.map(|it| it.1.removed).unwrap_or_default();
    removed.retain(|old| view.services.iter().all(|it| it.spec.name.as_str() != old.name));
    let spec = |RemovedService { name, image, placement, labels, .. }| {
        let container_spec = Some(ContainerSpec { image, ..<_>::default() });
        let placement = Some(convert::container::placement(&placement));
        let task_template = TaskSpec { container_spec, placement, ..<_>::default() };
        ServiceSpec { name, labels, task_template, ..<_>::default() }
    };
    Ok(Reply::json(&Vec::from_iter(removed.into_iter().map(spec))))
}

/// `DELETE /skep/removed-services?project=NAME`: follows the removal of the project's volumes. The
/// record stays if the project has other data.
pub(super) fn forget(engine: &dyn Engine, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let view = engine.view()?;
    if let Some((stored, record)) = find(&view, request)?
        && record.removed.iter().all(|it| !it.has_outside_data)
    {
        engine.command(Command::RemoveResource { id: stored.id })?;
    }
    Ok(Reply::empty(204))
}

fn find<'a>(
    view: &'a View,
    request: &ApiRequest<'_>,
) -> Result<Option<(&'a Resource, ProjectRecord)>, ApiError> {
    let name = request.query.text("project");
    let Some(stored) = view.projects.iter().find(|it| it.name == name) else { return Ok(None) };
    let record = ProjectRecord::decode(&stored.payload).map_err(|error| {
        ApiError::new(500, format!("cannot read the record of project {name:?}: {error}"))
    })?;
    Ok(Some((stored, record)))
}
