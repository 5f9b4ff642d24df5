//! Converts tasks to Engine API JSON.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_base::id::ServiceId;
use skep_logic::view::View;
use skep_model::container::ContainerStanding;
use skep_model::engine::{Version, task as json};
use skep_model::service::Service;
use skep_model::task::{Task, TaskState};

use super::{container, network, node, service};
use crate::version::API_VERSION;

/// The written task templates that were already restored, which is slow.
type Templates = BTreeMap<ServiceId, json::TaskSpec>;

/// The task's spec, in its written form while it is the service's current one.
fn template(task: &Task, service: Option<&Service>, templates: &mut Templates) -> json::TaskSpec {
    match service.map(|service| &service.spec) {
        Some(spec) if !spec.as_written.is_empty() && spec.task == task.spec => {
            let restore = || service::spec(spec, API_VERSION).task_template;
            templates.entry(task.service).or_insert_with(restore).clone()
        }
        Some(_) | None => container::task_spec(&task.spec),
    }
}

#[must_use]
pub(crate) fn task(task: &Task, view: &View) -> json::Task {
    convert(task, view, &mut Templates::new())
}

#[must_use]
pub(crate) fn tasks<'a>(
    tasks: impl Iterator<Item = &'a Arc<Task>>,
    view: &View,
) -> Vec<json::Task> {
    let mut templates = Templates::new();
    tasks.map(|task| convert(task, view, &mut templates)).collect()
}

fn convert(task: &Task, view: &View, templates: &mut Templates) -> json::Task {
    let status = &task.status;
    // A running task has no pid between a reboot and its restart.
    let started = status.pid != 0
        || status.exit_code.is_some()
        || status.state == TaskState::Running
        || (task.container.is_some() && task.has_running_container());
    let service = view.services.iter().find(|service| service.id == task.service);
    let is_job = service.is_some_and(|service| service.job.is_some());
    json::Task {
        id: task.id.to_string(),
        version: Version { index: task.meta.version },
        created_at: task.meta.created.to_string(),
        updated_at: task.meta.updated.to_string(),
        spec: template(task, service.map(AsRef::as_ref), templates),
        service_id: task.service.to_string(),
        slot: task.slot,
        node_id: task.node.map(|node| node.to_string()).unwrap_or_default(),
        desired_state: task.desired,
        status: json::TaskStatus {
            timestamp: status.timestamp.to_string(),
            state: status.state,
            message: status.message.clone(),
            err: status.err.clone(),

            unhealthy: status.is_unhealthy(),
            condition: status.condition_kind(),
            container_status: started.then(|| json::ContainerStatus {
                container_id: task.container_id().to_string(),
                pid: i64::from(status.pid),
                exit_code: i64::from(status.exit_code.unwrap_or(0)),
            }),
            port_status: json::PortStatus {
                ports: status.ports.iter().map(service::port).collect(),
            },
            ..json::TaskStatus::default()
        },
        networks_attachments: task
            .addresses
            .iter()
            .filter_map(|address| network::attachment(address, view))
            .collect(),
        generic_resources: task.generic.iter().map(node::generic).collect(),
        job_iteration: is_job.then_some(Version { index: task.job_iteration }),
        not_before: task
            .not_before
            .filter(|_| task.desired < TaskState::Running)
            .map(|time| time.to_string())
            .unwrap_or_default(),
        superseded: task.standing == ContainerStanding::Superseded,
        ..json::Task::default()
    }
}
