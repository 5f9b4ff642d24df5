//! The tasks of this node, which are available without a quorum.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_base::id::ServiceId;
use skep_daemon::engine::Engine;
use skep_daemon::error::RequestError;
use skep_daemon::handle::SwarmState;
use skep_logic::view::View;
use skep_model::container::ContainerStanding;
use skep_model::engine::task::LocalTasks;
use skep_model::node::{Node, NodeState};
use skep_model::service::{Mode, Service, ServiceSpec};
use skep_model::task::{Task, TaskState};

use crate::Api;
use crate::convert;
use crate::errors::ApiError;
use crate::lookup::{Candidate, find};
use crate::request::ApiRequest;
use crate::respond::Reply;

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
        hostname: engine.hostname(),
        services: view.tasks.iter().map(service).collect(),
        tasks,
    }))
}

/// The cluster, or only what this node's tasks reveal of it if the client asks for that.
pub(super) fn view_for(
    engine: &dyn Engine,
    request: &ApiRequest<'_>,
) -> Result<Arc<View>, RequestError> {
    if !request.has_local_view() {
        return engine.view();
    }
    let mut view = view(engine)?;
    view.tasks.retain(|it| {
        it.desired != TaskState::Remove && it.standing != ContainerStanding::Superseded
    });
    let description = engine.host_info().description.clone();
    let (meta, spec, address) = <_>::default();
    let node = view.node.map(|id| Node {
        id,
        meta,
        spec,
        description,
        address,
        manager: None,
        successor: None,
    });
    view.nodes.extend(node.map(|it| (Arc::new(it), NodeState::Ready)));
    view.networks = engine.containers()?.networks;
    let ids = BTreeSet::from_iter(view.tasks.iter().map(|it| it.service));
    view.services = ids.into_iter().filter_map(|id| service_of(&view.tasks, id)).collect();
    Ok(Arc::new(view))
}

/// The service as its newest task shows it.
fn service_of(tasks: &[Arc<Task>], id: ServiceId) -> Option<Arc<Service>> {
    let own = || tasks.iter().filter(|it| it.service == id);
    let task = own().max_by_key(|it| it.spec_version)?;
    let replicas = BTreeSet::from_iter(own().map(|it| it.slot)).len() as u64;
    let spec = ServiceSpec {
        name: task.service_name.clone(),
        labels: task.service_labels.clone(),
        task: task.spec.clone(),
        mode: if task.slot == 0 { Mode::Global } else { Mode::Replicated { replicas } },
        update: None,
        rollback: None,
        endpoint: <_>::default(),
        as_written: <_>::default(),
        stopped: false,
        schedule: None,
        data_guards: Default::default(),
        deployment: task.deployment.clone(),
    };
    let (previous_spec, update_status, job, vips) = <_>::default();
    let (meta, spec_version, ports) = (task.meta, task.spec_version, task.ports.clone());
    Some(Arc::new(Service {
        id,
        meta,
        spec,
        previous_spec,
        spec_version,
        ports,
        update_status,
        job,
        vips,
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
