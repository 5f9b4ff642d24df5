//! The health of a task.

use skep_model::engine::node::Node;
use skep_model::engine::service::Service;
use skep_model::engine::task::Task;
use skep_model::node::NodeState;
use skep_model::redaction::may_quote_template;
use skep_model::task::TaskState;
use skep_model::verdict::Verdict;

use super::{Health, Level, micros, time_until};
use crate::deploy::wait::snapshot::is_periodic;
use crate::output::{age, cause};
use crate::text::capitalize;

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
    pub verdict: Verdict,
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
        let verdict = task.verdict(node.is_some_and(|node| node.status.state == NodeState::Down));
        let host = node.map_or("", |node| &node.description.hostname);
        let health = rate(task, verdict, service, host, now);
        let (name, slot) = if service.spec.mode.is_global() {
            (service.spec.name.clone(), (0, task.node_id.as_str()))
        } else {
            (format!("{}.{}", service.spec.name, task.slot), (task.slot, ""))
        };
        let is_current = verdict.is_up() || (task.should_run() && !task.has_ended());
        Self { task, name, slot, health, is_current, verdict }
    }

    /// For example `web.1 failed 5 seconds ago: non-zero exit (3)`.
    pub(super) fn describe(&self, now: i64) -> String {
        let (name, Health { label, reason, .. }) = (&self.name, &self.health);
        let age = age::ago(&self.task.status.timestamp, now).to_lowercase();
        let colon = if reason.is_empty() { "" } else { ": " };
        let verb = match self.verdict {
            Verdict::Failed if self.task.status.state == TaskState::Rejected => "was rejected",
            Verdict::Failed => "failed",
            Verdict::Completed => "exited",
            Verdict::Stopped => "stopped",
            _ => return format!("{name} is {}{colon}{reason}", label.to_lowercase()),
        };
        format!("{name} {verb} {age}{colon}{reason}")
    }
}

fn rate(task: &Task, verdict: Verdict, service: &Service, host: &str, now: i64) -> Health {
    let (level, label) = match verdict {
        Verdict::Lost => return Health::new(Level::Bad, "Lost", &format!("{host} is down")),
        Verdict::Failed => (Level::Bad, task.status.state.as_str()),
        Verdict::Stopped if !task.has_ended() => (Level::Idle, "Stopped"),
        Verdict::Completed | Verdict::Stopped => (Level::Idle, task.status.state.as_str()),
        _ if !task.should_run() && verdict.is_up() => (Level::Busy, "Stopping"),
        _ if !task.should_run() => (Level::Idle, "Cancelled"),
        Verdict::Unhealthy => (Level::Warn, "Unhealthy"),
        Verdict::Running => (Level::Ok, "Running"),
        Verdict::Waiting | Verdict::Blocked | Verdict::Starting => {
            return rate_unstarted(task, service, now);
        }
    };
    Health::new(level, label, &error(task))
}

fn rate_unstarted(task: &Task, service: &Service, now: i64) -> Health {
    let status = &task.status;
    // After a reboot, a task is listed as running before it has started again.
    let state = status.state.min(TaskState::Starting).as_str();
    match (&status.pull, time_until(&task.not_before, now)) {
        (Some(pull), _) => Health::new(Level::Busy, "Pulling", &capitalize(&pull.to_string())),
        _ if !status.err.is_empty() => Health::new(Level::Warn, state, &error(task)),
        (_, None) => Health::new(Level::Busy, state, ""),
        (_, Some(delay)) if is_periodic(service) => {
            Health::new(Level::Idle, "Waiting", &format!("next run in {delay}"))
        }
        (_, Some(delay)) => Health::new(Level::Busy, "Waiting", &format!("next try in {delay}")),
    }
}

/// An error in a template quotes the template, which may be an environment value or a secret.
fn error(task: &Task) -> String {
    let text = task.status.err.to_string();
    if may_quote_template(&text) {
        return "cannot expand a template; 'skep service ps --no-trunc' shows why".to_owned();
    }
    cause::lead_with_cause(&text).trim_start_matches("task: ").to_owned()
}
