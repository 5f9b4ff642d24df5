//! The tasks of this node, which are available without a quorum.

use std::sync::Arc;

use crate::api::Api;
use crate::api::convert;
use crate::api::errors::ApiError;
use crate::api::lookup::{Candidate, find};
use crate::api::respond::Reply;
use crate::daemon::engine::Engine;
use crate::daemon::error::RequestError;
use crate::daemon::handle::SwarmState;
use crate::logic::manager::io::View;
use crate::model::engine::task::LocalTasks;
use crate::model::task::Task;

/// `GET /skep/tasks`.
pub(super) fn list(api: &Api) -> Result<Reply, ApiError> {
    let engine = api.engine.as_ref();
    let view = match engine.swarm() {
        // The list shows which tasks wait for the unlock.
        SwarmState::Locked => View { tasks: engine.local_tasks()?, ..View::default() },
        SwarmState::Active { .. } | SwarmState::Inactive => view(engine)?,
    };
    let service = |task: &Arc<Task>| (task.service.to_string(), task.service_name.to_string());
    let mut tasks = convert::task::tasks(view.tasks.iter(), &view);
    api.pull_progress.annotate(engine, &view, &mut tasks);
    Ok(Reply::json(&LocalTasks {
        hostname: engine.host_info().description.hostname.clone(),
        services: view.tasks.iter().map(service).collect(),
        tasks,
    }))
}

/// A view that contains only this node's ID and tasks.
pub(super) fn view(engine: &dyn Engine) -> Result<View, RequestError> {
    match engine.swarm() {
        SwarmState::Active { node, .. } => {
            Ok(View { node: Some(node), tasks: engine.local_tasks()?, ..View::default() })
        }
        SwarmState::Inactive => Err(RequestError::NotInSwarm),
        SwarmState::Locked => Err(RequestError::Locked),
    }
}

/// The newest task of the service that `name_or_id` names, by ID, name or a unique prefix of the ID.
pub(super) fn task_of_service<'a>(tasks: &'a [Arc<Task>], name_or_id: &str) -> Option<&'a Task> {
    let mut newest: Vec<&Task> = tasks.iter().map(Arc::as_ref).collect();
    newest.sort_by_key(|task| (task.service, std::cmp::Reverse(task.meta.created)));
    newest.dedup_by_key(|task| task.service);
    let candidates = newest.into_iter().map(|it| Candidate::new(&it.service, &it.service_name, it));
    find("service", name_or_id, candidates).ok()
}
