//! The health of a task.

use super::{Health, Level, micros, time_until};
use crate::cli::commands::tasks::has_ended;
use crate::cli::deploy::wait::snapshot::is_periodic;
use crate::cli::output::{age, cause};
use crate::cli::text::capitalize;
use crate::model::engine::node::Node;
use crate::model::engine::service::Service;
use crate::model::engine::task::Task;

#[derive(Debug)]
pub(crate) struct RatedTask<'a> {
    pub task: &'a Task,
    /// `web.1`, or the name of a global service.
    pub name: String,
    /// Identifies the slot within its service. A global service has one slot per node.
    pub slot: (u64, &'a str),
    pub health: Health,
    /// The task runs or is meant to.
    pub is_current: bool,
    /// The task had not ended when its node went down.
    pub is_lost: bool,
}

/// Rates those of `tasks` that belong to the service. Returns the newest first.
pub(crate) fn of_service<'a>(
    service: &Service,
    tasks: &'a [Task],
    nodes: &[Node],
    now: i64,
) -> Vec<RatedTask<'a>> {
    let mut rated: Vec<RatedTask<'_>> = Vec::new();
    for task in tasks.iter().filter(|task| task.service_id == service.id) {
        let created = micros(&task.created_at);
        let index = rated.partition_point(|other| micros(&other.task.created_at) > created);
        rated.insert(index, RatedTask::new(task, service, nodes, now));
    }
    rated
}

impl<'a> RatedTask<'a> {
    fn new(task: &'a Task, service: &Service, nodes: &[Node], now: i64) -> Self {
        let node = nodes.iter().find(|node| node.id == task.node_id);
        let down = node.filter(|node| node.status.state == "down" && !has_ended(task));
        let health = match down {
            Some(node) => {
                Health::new(Level::Bad, "Lost", &format!("{} is down", node.description.hostname))
            }
            None => rate(task, service, now),
        };
        let (name, slot) = if is_global(service) {
            (service.spec.name.clone(), (0, task.node_id.as_str()))
        } else {
            (format!("{}.{}", service.spec.name, task.slot), (task.slot, ""))
        };
        let runs = task.status.state == "running" && down.is_none();
        let is_current = runs || (is_wanted(task) && !has_ended(task));
        Self { task, name, slot, health, is_current, is_lost: down.is_some() }
    }

    pub(super) fn has_failed(&self) -> bool {
        matches!(&*self.task.status.state, "failed" | "rejected")
    }

    /// For example `web.1 failed 5 seconds ago: non-zero exit (3)`.
    pub(super) fn describe(&self, now: i64) -> String {
        let (name, Health { label, reason, .. }) = (&self.name, &self.health);
        let age = age::ago(&self.task.status.timestamp, now).to_lowercase();
        let colon = if reason.is_empty() { "" } else { ": " };
        let verb = match &*self.task.status.state {
            "failed" => "failed",
            "rejected" => "was rejected",
            "complete" => "exited",
            _ if has_ended(self.task) => "stopped",
            _ => return format!("{name} is {}{colon}{reason}", label.to_lowercase()),
        };
        format!("{name} {verb} {age}{colon}{reason}")
    }
}

pub(super) const fn is_global(service: &Service) -> bool {
    service.spec.mode.global.is_some() || service.spec.mode.global_job.is_some()
}

fn is_wanted(task: &Task) -> bool {
    !matches!(&*task.desired_state, "shutdown" | "remove")
}

fn rate(task: &Task, service: &Service, now: i64) -> Health {
    let (level, label) = match task.status.state.as_str() {
        state @ ("failed" | "rejected") => (Level::Bad, state),
        state if has_ended(task) => (Level::Idle, state),
        "running" if !is_wanted(task) => (Level::Busy, "Stopping"),
        _ if !is_wanted(task) => (Level::Idle, "Cancelled"),
        _ if task.status.unhealthy => (Level::Warn, "Unhealthy"),
        "running" => (Level::Ok, "Running"),
        _ => return rate_unstarted(task, service, now),
    };
    Health::new(level, label, &error(task))
}

fn rate_unstarted(task: &Task, service: &Service, now: i64) -> Health {
    let status = &task.status;
    match (&status.pull, time_until(&task.not_before, now)) {
        (Some(pull), _) => Health::new(Level::Busy, "Pulling", &capitalize(&pull.to_string())),
        _ if !status.err.is_empty() => Health::new(Level::Warn, &status.state, &error(task)),
        (_, None) => Health::new(Level::Busy, &status.state, ""),
        (_, Some(delay)) if is_periodic(service) => {
            Health::new(Level::Idle, "Waiting", &format!("next run in {delay}"))
        }
        (_, Some(delay)) => Health::new(Level::Busy, "Waiting", &format!("next try in {delay}")),
    }
}

/// An error in a template quotes the template, which may be an environment value or a secret.
fn error(task: &Task) -> String {
    let text = &task.status.err;
    if text.contains("expanding ") || text.contains("failed to expand ") {
        return "cannot expand a template; 'skep service ps --no-trunc' shows why".to_owned();
    }
    cause::lead_with_cause(text).trim_start_matches("task: ").to_owned()
}
