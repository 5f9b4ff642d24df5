//! Task endpoints: list and inspect.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_base::id::{NodeId, ServiceId};
use skep_logic::view::View;
use skep_model::node::NodeState;
use skep_model::service::Service;
use skep_model::task::{Task, TaskState};

use super::{node, service};
use crate::Api;
use crate::convert;
use crate::errors::ApiError;
use crate::lookup::{Candidate, find};
use crate::query::Filters;
use crate::request::ApiRequest;
use crate::respond::Reply;

const FILTERS: [&str; 8] =
    ["_up-to-date", "desired-state", "id", "label", "name", "node", "runtime", "service"];

/// `GET /tasks`.
pub(super) fn list(api: &Api, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let filters = request.query.filters(&FILTERS)?;
    let view = shut_down_replaced(super::local::view_for(api.engine.as_ref(), request)?);
    let services = resolve_ids(&filters, "service", |name_or_id| {
        service::lookup(&view, name_or_id).map(|service| service.id)
    })?;
    let nodes: Vec<NodeId> = resolve_ids(&filters, "node", |name_or_id| {
        node::lookup(&view, name_or_id).map(|node| node.id)
    })?;
    for state in filters.values("desired-state") {
        if TaskState::from_name(&state.to_ascii_lowercase()).is_none() {
            return Err(ApiError::invalid(format!("invalid filter 'desired-state=[{state}]'")));
        }
    }
    let up_to_date = filters.boolean("_up-to-date")?;
    let by_id: BTreeMap<ServiceId, &Service> =
        view.services.iter().map(|service| (service.id, service.as_ref())).collect();
    let tasks = view.tasks.iter().filter(|task| {
        let is_current = by_id.get(&task.service).is_some_and(|it| !task.is_outdated(it));
        (services.is_empty() || services.contains(&task.service))
            && (nodes.is_empty() || task.node.is_some_and(|node| nodes.contains(&node)))
            && up_to_date.is_none_or(|expected| expected == is_current)
            && filters.prefix("id", &task.id.to_string())
            && filters.prefix("name", &task.container_name())
            && filters.labels("label", &task.service_labels)
            && filters.exact("runtime", "container")
            && filters
                .any("desired-state", |state| state.eq_ignore_ascii_case(task.desired.as_str()))
    });
    let mut tasks = convert::task::tasks(tasks, &view);
    api.pull_progress.annotate(api.engine.as_ref(), &view, &mut tasks);
    Ok(Reply::json(&tasks))
}

/// Shows a task on an unreachable node as shut down once its replacement runs, as Docker does. The
/// store keeps it desired in case it returns, but programs such as Traefik would send it requests.
fn shut_down_replaced(mut view: Arc<View>) -> Arc<View> {
    let away = view.nodes.iter().filter(|(_, state)| *state != NodeState::Ready);
    let away: BTreeSet<NodeId> = away.map(|(node, _)| node.id).collect();
    if away.is_empty() {
        return view;
    }
    let is_away = |task: &Task| task.node.is_some_and(|node| away.contains(&node));
    let runs =
        |task: &Task| task.slot > 0 && task.is_active() && task.status.state == TaskState::Running;
    let serving = view.tasks.iter().filter(|task| runs(task) && !is_away(task));
    let served: BTreeSet<_> = serving.map(|task| (task.service, task.slot)).collect();
    for task in &mut Arc::make_mut(&mut view).tasks {
        if runs(task) && is_away(task) && served.contains(&(task.service, task.slot)) {
            Arc::make_mut(task).desired = TaskState::Shutdown;
        }
    }
    view
}

/// Resolves a filter's values to IDs.
fn resolve_ids<T>(
    filters: &Filters,
    name: &str,
    mut lookup: impl FnMut(&str) -> Result<T, ApiError>,
) -> Result<Vec<T>, ApiError> {
    filters.values(name).iter().map(|name_or_id| lookup(name_or_id)).collect()
}

/// `GET /tasks/{id}`.
pub(super) fn inspect(api: &Api, name_or_id: &str) -> Result<Reply, ApiError> {
    let view = shut_down_replaced(api.engine.view()?);
    let mut task = convert::task::task(lookup_in(&view.tasks, name_or_id)?, &view);
    api.pull_progress.annotate(api.engine.as_ref(), &view, std::slice::from_mut(&mut task));
    Ok(Reply::json(&task))
}

/// Like `lookup`, but searches `tasks`.
pub(super) fn lookup_in<'a>(
    tasks: &'a [Arc<Task>],
    name_or_id: &str,
) -> Result<&'a Task, ApiError> {
    let candidates =
        tasks.iter().map(|it| Candidate::new(&it.id, &it.container_name(), it.as_ref()));
    find("task", name_or_id, candidates)
}
