//! Reads and changes the record of a Compose project.

use skep_daemon::engine::Engine;
use skep_daemon::error::RequestError;
use skep_logic::command::Command;
use skep_logic::command::CommandError;
use skep_logic::view::View;
use skep_model::engine::container_spec::ContainerSpec;
use skep_model::engine::deployment::Deployment;
use skep_model::engine::service::ServiceSpec;
use skep_model::engine::task::TaskSpec;
use skep_model::project_record::{History, ProjectRecord, RESOURCE_KIND, RemovedService, evicted};
use skep_model::resource::Resource;

use crate::convert;
use crate::errors::ApiError;
use crate::request::ApiRequest;
use crate::respond::Reply;

/// How often a change starts again after a concurrent one. It then fails.
const ATTEMPTS_MAX: usize = 8;

/// `GET /skep/removed-services?project=NAME`: the specs have only what the record keeps.
pub(super) fn list(engine: &dyn Engine, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let view = engine.view()?;
    let mut removed =
        find(&view, request.query.text("project"))?.map(|it| it.1.removed).unwrap_or_default();
    removed.retain(|old| view.services.iter().all(|it| it.spec.name.as_str() != old.name));
    let spec =
        |RemovedService {
             name, image, placement, labels, kind, restored, failed_image, ..
         }| {
            let container_spec = Some(ContainerSpec { image, kind, ..<_>::default() });
            let placement = Some(convert::container::placement(&placement));
            let task_template = TaskSpec { container_spec, placement, ..<_>::default() };
            let deployment = Deployment {
                restored,
                failed_image: failed_image.map(|failed| *failed),
                ..<_>::default()
            };
            ServiceSpec { name, labels, task_template, deployment, ..<_>::default() }
        };
    Ok(Reply::json(&Vec::from_iter(removed.into_iter().map(spec))))
}

/// `DELETE /skep/removed-services?project=NAME`: follows the removal of the project's volumes. Its
/// services stay in the record if the project has other data.
pub(super) fn forget(engine: &dyn Engine, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let name = request.query.text("project");
    edit(engine, name, &|record| {
        if record.removed.iter().all(|it| !it.has_outside_data) {
            record.removed.clear();
        }
        record.restoring.clear();
        let old = std::mem::take(&mut record.history);
        // An older revision must not start on the data that is left.
        if !record.removed.is_empty() {
            record.history =
                History { is_retired: true, revisions: old.revisions, ..<_>::default() };
        }
    })?;
    if find(&*engine.view()?, name)?.is_none_or(|(_, record)| record.removed.is_empty()) {
        super::rollout::dismiss_halted(engine, name)?;
    }
    Ok(Reply::empty(204))
}

/// Writes the record if `change` changes it.
pub(super) fn edit(
    engine: &dyn Engine,
    name: &str,
    change: &dyn Fn(&mut ProjectRecord),
) -> Result<(), ApiError> {
    if !(1..=255).contains(&name.len()) {
        return Err(ApiError::invalid("the name of a project must have 1 to 255 bytes"));
    }
    for _ in 0..ATTEMPTS_MAX {
        let view = engine.view()?;
        let (stored, old) = find(&view, name)?.unzip();
        let old = old.unwrap_or_default();
        let mut record = old.clone();
        change(&mut record);
        if record == old {
            return Ok(());
        }
        let payload = record.encode().map_err(|error| ApiError::invalid(error.to_string()))?;
        let (kind, name) = (RESOURCE_KIND.to_owned(), name.to_owned());
        let command = match stored {
            Some(it) => Command::ReplaceResource { kind, name, version: it.meta.version, payload },
            None => {
                let oldest = evicted(view.projects.iter().map(AsRef::as_ref));
                oldest.map(|id| engine.command(Command::RemoveResource { id })).transpose()?;
                Command::ReplaceResource { kind, name, version: 0, payload }
            }
        };
        match engine.command(command) {
            Err(RequestError::Refused(CommandError::OutOfSequence)) => {}
            result => return Ok(result.map(drop)?),
        }
    }
    Err(ApiError::new(409, format!("the record of project {name:?} keeps changing: try again")))
}

fn find<'a>(view: &'a View, name: &str) -> Result<Option<(&'a Resource, ProjectRecord)>, ApiError> {
    let Some(stored) = view.projects.iter().find(|it| it.name == name) else { return Ok(None) };
    let record = ProjectRecord::decode(&stored.payload).map_err(|error| {
        ApiError::new(500, format!("cannot read the record of project {name:?}: {error}"))
    })?;
    Ok(Some((stored, record)))
}
