//! Turns the problems that [`health`] defines into findings. No I/O.

use std::collections::BTreeSet;

use skep_model::engine::node::Node;
use skep_model::engine::service::Service;
use skep_model::engine::task::Task;
use skep_model::label;
use skep_model::problem::{Problem, argument};

use super::CheckedNode;
use super::evaluate::Responder;
use super::findings::{Findings, Verdict};
use crate::commands::health::{self, Health};

/// What a manager reports only with a quorum.
pub(super) struct ClusterState {
    pub nodes: Vec<Node>,
    pub services: Vec<Service>,
    pub tasks: Vec<Task>,
    /// The projects with a failed image whose last update had `--restore-data`.
    pub protected_projects: BTreeSet<String>,
}

pub(super) fn of_usage(findings: &mut Findings, nodes: &[Responder<'_>]) {
    for (node, report) in nodes {
        if let Some(Health { reason, .. }) = health::node::low_memory(&report.usage) {
            let remedy = Problem::default()
                .mention("Find the largest tasks with", "skep stats")
                .mention(
                    ". Move them, or limit them with",
                    "skep service update --limit-memory SIZE SERVICE",
                )
                .advise(".");
            findings.add("memory", Verdict::Problem, &node.name, &reason, remedy);
        }
        if let Some(Health { reason, .. }) = health::node::hot(&report.usage) {
            let remedy = Problem::default()
                .mention("Improve the cooling, or find the busy tasks with", "skep stats")
                .mention(" and limit them with", "skep service update --limit-cpu CPUS SERVICE")
                .advise(".");
            findings.add("temperature", Verdict::Problem, &node.name, &reason, remedy);
        }
    }
}

/// Omits the nodes and services that have already failed a check. `now` is in Unix microseconds.
pub(super) fn of_state(
    findings: &mut Findings,
    state: &ClusterState,
    checked: &[CheckedNode],
    now: i64,
) {
    for CheckedNode { name, member, .. } in checked {
        let node = state.nodes.iter().find(|node| node.id == member.id);
        if let Some(health) = node.map(health::node::of_state).filter(Health::is_problem)
            && !findings.has_failed("nodes", name)
        {
            let remedy = Problem::default()
                .mention("On the node, find the cause with", "journalctl -u skep")
                .mention(", and reconnect it with", "systemctl restart skep")
                .advise(".");
            findings.add("nodes", Verdict::Problem, name, &describe(&health), remedy);
        }
    }
    for service in &state.services {
        let tasks = health::task::of_service(service, &state.tasks, &state.nodes, now);
        let (name, health) = (&service.spec.name, health::service::rate(service, &tasks, now));
        if health.is_problem() && !findings.has_failed("services", name) {
            let text = format!("service {name}: {}", describe(&health));
            // A forced update would only restart the image that the service has.
            let has_failed_update =
                service.has_unfinished_update || service.spec.deployment.failed_image.is_some();
            let retry = match label::STACK.get(&service.spec.labels) {
                Some(project) if has_failed_update => {
                    let is_protected = state.protected_projects.contains(project);
                    let flag = if is_protected { " --restore-data" } else { "" };
                    format!("skep compose -p {} update{flag} --retry", argument(project))
                }
                _ => format!("skep service update --force {name}"),
            };
            let remedy = Problem::default()
                .mention("See", format!("skep service ps --no-trunc {name}"))
                .mention(" and", format!("skep service logs {name}"))
                .mention(". Correct the cause, and then deploy it again or run", retry)
                .advise(".");
            findings.add_named("services", Verdict::Problem, name, &text, remedy);
        }
    }
    findings.pass("services", &format!("{} checked", state.services.len()));
}

fn describe(Health { label, reason, .. }: &Health) -> String {
    let colon = if reason.is_empty() { "" } else { ": " };
    format!("{}{colon}{reason}", label.to_lowercase())
}
