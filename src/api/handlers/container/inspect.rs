//! `GET /containers/{id}/json`.
//!
//! The health log has only the latest probe.

use std::sync::Arc;

use serde::Serialize;
use serde_json::Value;
use skep_daemon::engine::Engine;
use skep_daemon::executor::inspect::ContainerDetails;
use skep_logic::view::View;
use skep_logic::worker::Containers;
use skep_model::engine::container::ContainerInspect;
use skep_model::task::Task;

use super::{Container, find_in, lookup, no_container, search_view};
use crate::convert::{self, container_inspect};
use crate::errors::ApiError;
use crate::respond::Reply;

/// A container together with the fields of its task.
#[derive(Serialize)]
struct WithTask {
    #[serde(flatten)]
    container: ContainerInspect,
    #[serde(flatten)]
    task: Value,
}

/// Inspects a container. If its node is unreachable, the response is built from its task.
///
/// `docker inspect ID` tries containers before tasks, and both have the same ID. A lookup by ID
/// therefore returns the fields of both, so that templates for either work.
pub(in crate::handlers) fn get(engine: &dyn Engine, name_or_id: &str) -> Result<Reply, ApiError> {
    let Containers { containers, networks } = engine.containers()?;
    let (container, details, view) = match find_in(containers, name_or_id) {
        Ok(container) => {
            let details = engine.container_details(&container.task);
            (container, details, Arc::new(View { networks, ..View::default() }))
        }
        Err(error) if error.status == 404 => {
            let view = search_view(engine, name_or_id)?;
            let task = Arc::new(lookup(&view, name_or_id)?.clone());
            let has_container = task.status.pid != 0 || task.status.exit_code.is_some();
            let is_created = task.container.is_some() && task.node.is_none();
            if !has_container && !is_created && is_id(&task, name_or_id) {
                return Err(no_container(name_or_id));
            }
            let details = ContainerDetails::from_task(&task);
            (Container::from_status(task), details, view)
        }
        Err(error) => return Err(error),
    };
    let inspection = container_inspect::inspect(&container, &details, &view.networks);
    if !is_id(&container.task, name_or_id) {
        return Ok(Reply::json(&inspection));
    }
    let mut task = serde_json::to_value(convert::task::task(&container.task, &view))
        .map_err(|error| ApiError::new(500, format!("encoding the response: {error}")))?;
    // Docker's CLI evaluates a task's template on the raw JSON, where a missing key is an error.
    task["Slot"] = container.task.slot.into();
    task["Status"]["Err"] = container.task.status.err.to_string().into();
    // Go ignores the case of keys, so the task's `ID` would replace the container's `Id`.
    if inspection.id.starts_with(name_or_id) {
        task["ID"] = inspection.id.as_str().into();
    }
    Ok(Reply::json(&WithTask { container: inspection, task }))
}

fn is_id(task: &Task, name_or_id: &str) -> bool {
    [task.id, task.container_id()].iter().any(|id| id.to_string().starts_with(name_or_id))
}
