//! Copies the fields of nodes, services, tasks and volumes that the page shows.
//!
//! **Invariant:** this is an allowlist. It has no environment, command, mount, label, secret or
//! config, because any of them may contain credentials.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use skep_model::engine::node::Node;
use skep_model::engine::service::{PortConfig, Service};
use skep_model::engine::standby::Standby;
use skep_model::engine::task::{Task, TaskSpec};
use skep_model::engine::volume::{ClusterVolume, ClusterVolumeList};
use skep_model::image::reference::strip_digest;
use skep_model::label;
use skep_model::service::UpdateState;
use skep_model::task::TaskState;
use skep_model::verdict::Verdict;

use crate::commands::health::task::RatedTask;
use crate::commands::health::{self, Health};
use crate::commands::service::ls::mode;
use crate::output::age;
use crate::text::ellipsis;

/// Maximum number of stopped tasks per slot. Older ones are omitted.
const SLOT_HISTORY_MAX: usize = 3;

/// Maximum length of an error, in characters. A longer one is truncated.
const ERROR_CHARS_MAX: usize = 1_000;

pub(super) fn health(health: &Health) -> Value {
    json!({ "level": health.level.as_str(), "label": health.label, "reason": health.reason })
}

pub(super) fn nodes(nodes: &[Node]) -> Value {
    nodes.iter().map(node).collect()
}

fn node(node: &Node) -> Value {
    let (description, manager) = (&node.description, node.manager_status.as_ref());
    json!({
        "id": node.id,
        "name": if description.hostname.is_empty() { &node.id } else { &description.hostname },
        "role": if manager.is_some_and(|it| it.leader) { "leader" } else { node.spec.role.as_str() },
        "availability": node.spec.availability,
        "state": node.status.state,
        "health": health(&health::node::of_state(node)),
        "address": node.status.addr,
        "architecture": description.platform.architecture,
        "version": description.engine.engine_version,
    })
}

/// `holder` is `NAME (ADDRESS)`, an address, or empty. The page finds the node by its address.
pub(super) fn floating_ip(address: &str, holder: &str) -> Value {
    let holder = holder.rsplit('(').next().unwrap_or_default().trim_end_matches(')');
    json!({ "address": address, "holder": holder })
}

/// The copies of named volumes and claimed bind sources, and their standbys.
pub(super) fn storage(list: &ClusterVolumeList) -> Value {
    json!({
        "volumes": list.volumes.iter().chain(&list.binds).map(volume).collect::<Value>(),
        "standbys": list.standbys.iter().map(standby).collect::<Value>(),
    })
}

fn volume(copy: &ClusterVolume) -> Value {
    json!({
        "name": copy.name,
        "node": copy.node_id,
        "nodeName": copy.node_label(),
        "nodeState": copy.node_state,
        "claimed": copy.claimed,
        "remote": copy.remote,
        "services": copy.services,
        "movingTo": copy.moving_to,
        "problem": ellipsis(&copy.problem.to_string(), ERROR_CHARS_MAX),
    })
}

fn standby(standby: &Standby) -> Value {
    json!({
        "id": standby.id,
        "data": standby.data,
        "holderId": standby.holder_id,
        "name": standby.name,
        "holder": standby.holder_name,
        "node": standby.node_name,
        "state": standby.state,
        "age": standby.age.map(|nanos| nanos.div_ceil(1_000_000_000)),
        "warning": ellipsis(&standby.warning().unwrap_or_default(), ERROR_CHARS_MAX),
    })
}

/// Whether an update or a rollback is in progress or paused.
pub(super) fn has_unfinished_update(service: &Service) -> bool {
    service.update_status.as_ref().is_some_and(|update| {
        !matches!(update.state, UpdateState::Completed | UpdateState::RollbackCompleted)
    })
}

/// Services and tasks. `up_to_date` has the IDs of the tasks that match their service's spec.
pub(super) fn workload(
    services: &[Service],
    tasks: &[Task],
    nodes: &[Node],
    up_to_date: &BTreeSet<String>,
) -> Value {
    let now = age::now_micros();
    let is_updated =
        |rated: &&RatedTask<'_>| rated.verdict.is_up() && up_to_date.contains(&rated.task.id);
    let (mut service_summaries, mut task_summaries) = (Vec::new(), Vec::new());
    for owner in services {
        let tasks = health::task::of_service(owner, tasks, nodes, now);
        let updated = tasks.iter().filter(is_updated).count();
        service_summaries.push(service(owner, &health::service::rate(owner, &tasks, now), updated));
        task_summaries.extend(recent(tasks).iter().map(task));
    }
    json!({ "services": service_summaries, "tasks": task_summaries })
}

fn service(service: &Service, rating: &Health, updated: usize) -> Value {
    let status = service.service_status.clone().unwrap_or_default();
    let update = service.update_status.as_ref().map(|update| {
        json!({
            "state": update.state,
            "message": ellipsis(&update.message, ERROR_CHARS_MAX),
            "time": update.completed_at.as_deref().or(update.started_at.as_deref()).and_then(millis),
            "updated": updated,
        })
    });
    json!({
        "id": service.id,
        "name": service.spec.name,
        "stack": label::STACK.get(&service.spec.labels).unwrap_or(""),
        "image": image(&service.spec.task_template),
        "mode": mode(service),
        "health": health(rating),
        "running": status.running_tasks,
        "desired": status.desired_tasks,
        "completed": status.completed_tasks,
        "ports": service.endpoint.ports.iter().map(port).collect::<Value>(),
        "update": update,
    })
}

fn port(port: &PortConfig) -> String {
    let protocol =
        if port.protocol == "tcp" { String::new() } else { format!("/{}", port.protocol) };
    match port.published_port {
        0 => format!("{}{protocol}", port.target_port),
        published => format!("{published}→{}{protocol}", port.target_port),
    }
}

/// The tasks that are running or meant to, and the newest others of each slot. Newest first.
fn recent(mut tasks: Vec<RatedTask<'_>>) -> Vec<RatedTask<'_>> {
    let mut history = BTreeMap::<_, usize>::new();
    tasks.retain(|rated| {
        // A task that is lost with its node may still run.
        let may_run = rated.verdict.has_process() || rated.verdict == Verdict::Lost;
        if rated.task.desired_state != TaskState::Shutdown || may_run {
            return true;
        }
        let count = history.entry(rated.slot).or_default();
        *count += 1;
        *count <= SLOT_HISTORY_MAX
    });
    tasks
}

fn task(rated: &RatedTask<'_>) -> Value {
    let task = rated.task;
    json!({
        "id": task.id,
        "service": task.service_id,
        "name": rated.name,
        "node": task.node_id,
        "image": image(&task.spec),
        "state": if rated.verdict == Verdict::Lost { "lost" } else { task.status.state.as_str() },
        "desired": task.desired_state,
        "health": health(&rated.health),
        "isCurrent": rated.is_current,
        "time": millis(&task.status.timestamp),
    })
}

fn image(spec: &TaskSpec) -> &str {
    spec.container_spec.as_ref().map_or("", |container| strip_digest(&container.image))
}

/// Converts an RFC 3339 time to Unix milliseconds.
pub(super) fn millis(time: &str) -> Option<i64> {
    age::parse_micros(time).map(|micros| micros / 1_000)
}
