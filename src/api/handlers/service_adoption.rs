//! Keeps the image volumes of a service that gets its data guards with an update.
//!
//! The running task of such a service has anonymous volumes, which the update would discard. The
//! guard is therefore stored first. The task's node then adopts these volumes, as after a scale-down.

use std::time::{Duration, Instant};

use skep_logic::command::Command;
use skep_logic::view::View;
use skep_model::local_data::is_disposable;
use skep_model::problem::Problem;
use skep_model::service::{Mode, OnDisconnect, Service, ServiceSpec};

use super::service_data;
use crate::Api;
use crate::errors::ApiError;
use crate::request::ApiRequest;

/// How long an update waits for the task's node. The update is then refused.
const ADOPTION_WAIT_MAX: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the version of the service against which the update to `next` has to be written.
pub(super) fn keep_image_volumes(
    api: &Api,
    request: &ApiRequest<'_>,
    view: &View,
    (service, version): (&Service, u64),
    next: &ServiceSpec,
) -> Result<u64, ApiError> {
    let current = &service.spec;
    let starts_keeping = !current.may_keep_image_volumes()
        && next.may_keep_image_volumes()
        && [current.mode, next.mode] == [Mode::Replicated { replicas: 1 }; 2];
    let is_running = view
        .tasks
        .iter()
        .any(|task| task.service == service.id && task.is_active() && task.has_running_container());
    // A node does not rewrite the record of a task with a short lease, so it adopts nothing.
    let can_adopt = is_running && current.task.on_disconnect != OnDisconnect::Stop;
    if !starts_keeping || !can_adopt || version != service.meta.version {
        return Ok(version);
    }
    let mut paths = service_data::image_volumes(api, request, None, current)?;
    paths.retain(|path| !is_disposable(path));
    if paths.is_empty() {
        return Ok(version);
    }
    let mut guarded = current.clone();
    guarded.data_guards.stays_with_volumes = true;
    let spec = guarded.clone().validate().map_err(|error| ApiError::invalid(error.to_string()))?;
    let spec = Some(Box::new(spec));
    api.engine.command(Command::UpdateService { id: service.id, version, spec })?;

    let start = Instant::now();
    while start.elapsed() < ADOPTION_WAIT_MAX {
        let view = api.engine.view()?;
        if paths.iter().all(|path| service_data::is_claimed(&view, current, path)) {
            // The old version makes the leader refuse the update if another client has been quicker.
            let stored = view.services.iter().find(|it| it.id == service.id && it.spec == guarded);
            return Ok(stored.map_or(version, |it| it.meta.version));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    let name = &current.name;
    let cause = format!(
        "service {name} was not updated, because its node has not confirmed that it keeps {}",
        paths.join(" and ")
    );
    let problem = Problem::new(cause)
        .about(name)
        .mention("repeat the update once", "skep volume ls --cluster")
        .advise(" lists the service, or earlier to start with empty data");
    Err(ApiError::new(409, problem))
}
