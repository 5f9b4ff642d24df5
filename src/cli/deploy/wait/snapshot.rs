//! The state of a stack's services and tasks at one time.

use crate::base::collections::{BTreeMap, BTreeSet};
use crate::cli::client::Client;
use crate::cli::client::query::Filters;
use crate::cli::deploy::cluster;
use crate::cli::error::CliError;
use crate::cli::output::age::parse_micros;
use crate::model::engine::node::Node;
use crate::model::engine::service::Service;
use crate::model::engine::task::Task;

/// A service with a longer restart delay than this default runs periodically, so it may exit.
const RESTART_DELAY_NANOS: i64 = 5_000_000_000;

/// Why a replica of a service does not run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Outage {
    /// It has ended without an error, and is not replaced.
    Exited,
    /// It has failed and is not replaced, or it waits out the delay of a crash loop.
    Failed,
}

/// The services of a stack, and their tasks that have the current spec.
#[derive(Debug, Default)]
pub(crate) struct Snapshot {
    pub services: Vec<Service>,
    pub tasks: Vec<Task>,
    /// The tasks of earlier specs that should still run.
    pub outdated: Vec<Task>,
}

impl Snapshot {
    pub(crate) fn fetch(client: &Client, stack: &str) -> Result<Self, CliError> {
        let label = cluster::label_filter(stack);
        let filters = Filters::default().with("label", &label);
        let outdated =
            filters.clone().with("_up-to-date", "false").with("desired-state", "running");
        let mut snapshot = Self {
            services: cluster::list(client, "/services", stack)?,
            outdated: client.get(&outdated.append_to("/tasks")?)?,
            tasks: client.get(&filters.with("_up-to-date", "true").append_to("/tasks")?)?,
        };
        let nodes: Vec<Node> = client.get("/nodes")?;
        // A global service needs no task on a node that is down.
        for service in snapshot.services.iter().filter(|it| it.spec.mode.global.is_some()) {
            snapshot
                .tasks
                .retain(|it| it.service_id != service.id || down_node(it, &nodes).is_none());
        }
        correct_states(&mut snapshot.tasks, &nodes);
        Ok(snapshot)
    }

    /// The worst outage among the service's replicas.
    pub(crate) fn outage(&self, service: &Service) -> Option<Outage> {
        let outage = |tasks: &Vec<&Task>| match tasks.as_slice() {
            // A global service keeps the history of nodes on which it no longer runs.
            [.., last]
                if last.slot == 0
                    && service.job_status.is_none()
                    && !is_restart_limited(service)
                    && has_ended(last) =>
            {
                None
            }
            [.., last] if has_failed(last) => Some(Outage::Failed),
            [.., last]
                if last.status.state == "complete"
                    || (has_ended(last)
                        && (last.slot != 0 || service.spec.mode.replicated_job.is_some())) =>
            {
                Some(Outage::Exited)
            }
            [.., previous, last] if !last.not_before.is_empty() => {
                (has_failed(previous) || !is_periodic(service)).then_some(Outage::Failed)
            }
            _ => None,
        };
        self.slots(service).values().filter_map(outage).max()
    }

    pub(crate) fn has_outdated(&self, service: &Service) -> bool {
        self.outdated.iter().any(|task| task.service_id == service.id)
    }

    /// A global service wants at least one task, and one on each node that the manager has given
    /// one. `latest` is the newest task of each slot.
    pub(crate) fn desired_tasks(&self, service: &Service, latest: &[&Task]) -> u64 {
        let mode = &service.spec.mode;
        let replicas = mode.replicated.as_ref().and_then(|it| it.replicas);
        let total = mode.replicated_job.as_ref().and_then(|it| it.total_completions);
        replicas.or(total).unwrap_or_else(|| {
            let outdated = self.outdated.iter().filter(|task| task.service_id == service.id);
            let is_stopped = |task: &Task| matches!(&*task.status.state, "shutdown" | "orphaned");
            let tasks = latest.iter().copied().chain(outdated).filter(|task| !is_stopped(task));
            let nodes: BTreeSet<&str> = tasks.map(|task| task.node_id.as_str()).collect();
            nodes.len().max(1) as u64
        })
    }

    /// The tasks of each slot, oldest first. For a job, those of its latest run.
    pub(crate) fn slots(&self, service: &Service) -> BTreeMap<(u64, &str), Vec<&Task>> {
        let run = service.job_status.as_ref().map(|job| job.job_iteration.index);
        let is_global =
            service.spec.mode.global.is_some() || service.spec.mode.global_job.is_some();
        let mut slots: BTreeMap<_, Vec<&Task>> = BTreeMap::new();
        for task in self.tasks.iter().filter(|task| task.service_id == service.id) {
            let task_run = task.job_iteration.as_ref().map_or(0, |run| run.index);
            let is_leaving = task.desired_state == "remove"
                || (task.desired_state == "shutdown" && !has_ended(task));
            if run.is_none_or(|run| run == task_run) && !is_leaving {
                let node = if is_global { task.node_id.as_str() } else { "" };
                slots.entry((task.slot, node)).or_default().push(task);
            }
        }
        for tasks in slots.values_mut() {
            tasks.sort_by_key(|task| (!has_ended(task), parse_micros(&task.created_at)));
        }
        slots
    }
}

pub(crate) fn has_ended(task: &Task) -> bool {
    has_failed(task) || matches!(task.status.state.as_str(), "complete" | "shutdown" | "orphaned")
}

pub(crate) fn is_running(task: &Task) -> bool {
    matches!(task.status.state.as_str(), "starting" | "running")
}

pub(crate) fn has_failed(task: &Task) -> bool {
    matches!(task.status.state.as_str(), "failed" | "rejected")
}

pub(crate) fn is_periodic(service: &Service) -> bool {
    let policy = service.spec.task_template.restart_policy.as_ref();
    policy.is_some_and(|it| it.delay > Some(RESTART_DELAY_NANOS))
}

/// Marks as pending the tasks whose last reported state hides that they do not serve.
pub(crate) fn correct_states(tasks: &mut [Task], nodes: &[Node]) {
    let slot = |task: &Task| (task.service_id.clone(), task.slot);
    let others = tasks.iter().filter(|task| !has_ended(task) && down_node(task, nodes).is_none());
    let replaced: BTreeSet<_> = others.map(slot).collect();
    for task in tasks.iter_mut().filter(|task| !has_ended(task)) {
        if let Some(node) = down_node(task, nodes) {
            let host = &node.description.hostname;
            task.status.err = format!("node {host} is down");
            if task.slot > 0 && task.desired_state == "running" && !replaced.contains(&slot(task)) {
                task.status.err += &format!(
                    ", and the manager still waits for it: if it is dead, run 'skep node update \
                     --availability drain {host}'"
                );
            }
        } else if !task.status.awaits_data() {
            continue;
        }
        "pending".clone_into(&mut task.status.state);
    }
}

fn down_node<'a>(task: &Task, nodes: &'a [Node]) -> Option<&'a Node> {
    nodes.iter().find(|node| node.id == task.node_id && node.status.state == "down")
}

fn is_restart_limited(service: &Service) -> bool {
    let policy = service.spec.task_template.restart_policy.as_ref();
    policy.is_some_and(|it| it.condition != "any" || it.max_attempts > Some(0))
}
