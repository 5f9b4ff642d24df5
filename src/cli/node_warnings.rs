//! Asks nodes for their warnings, and prints those that affect a service.
//!
//! Warnings are never stored: each node computes them when a manager forwards the request. No
//! failed request makes a command fail, and all requests of a command share one deadline.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use skep_base::escape;
use skep_model::engine::diagnosis::{
    KIND_DATA_ROOT, KIND_MEMORY_LIMIT, KIND_NETWORK, KIND_PORT, KIND_SETUP, KIND_SITE,
    KIND_STORAGE, NodeWarnings, Warning,
};
use skep_model::engine::node::Node;
use skep_model::engine::service::{PortConfig, Service};
use skep_model::engine::task::{Task, TaskSpec};
use skep_model::error_code::ErrorCode;
use skep_model::node::NodeState;
use skep_model::problem::Problem;
use skep_model::service::sharing::SERVICE_PREFIX;

use super::client::nodes::{NodeClient, request_all};
use super::client::query::Filters;
use super::client::{Client, encode};
use super::context::Context;
use super::error::{CliError, plain};
use super::output::table::natural_cmp;
use crate::json;
use crate::message::with_own_names;
use crate::text::{capitalize, ellipsis};

/// How long a command that does not wait for its tasks waits for warnings.
const DETACHED_TIMEOUT_SECS: u64 = 1;

/// How long other commands wait for warnings.
const TIMEOUT_SECS: u64 = 2;

/// How long a command waits for the warnings of a node whose disk may be failing.
const DISK_TIMEOUT_SECS: u64 = 20;

/// How long `init`, `join` and `restore` wait for warnings. A manager first waits for a leader.
const SETUP_TIMEOUT_SECS: u64 = 15;

/// Interval between requests to a node that has not yet tried to open a new port.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A node's further warnings are dropped, and longer text is cut.
const WARNINGS_MAX: usize = 64;
const TEXT_CHARS_MAX: usize = 1_000;

/// Text from a node, as one line of bounded length without control characters.
pub(super) fn sanitize(text: &str) -> String {
    ellipsis(&escape::single_line(text), TEXT_CHARS_MAX)
}

/// As [`sanitize`]. A problem that has to be shortened keeps only its names.
fn sanitize_problem(problem: Problem) -> Problem {
    let problem = problem.single_line();
    let text = problem.to_string();
    if text.chars().count() <= TEXT_CHARS_MAX {
        return problem;
    }
    Problem::new(ellipsis(&text, TEXT_CHARS_MAX)).about_all(&problem.names)
}

/// A name for each of these host names and addresses. A shared host name gets the address added.
pub(super) fn labels(nodes: &[(&str, &str)]) -> Vec<String> {
    let label = |(name, addr): &(&str, &str)| {
        let is_shared = nodes.iter().filter(|(other, _)| other == name).count() > 1;
        sanitize(&if is_shared { format!("{name}@{addr}") } else { (*name).to_owned() })
    };
    nodes.iter().map(label).collect()
}

/// Requests the warnings of the node that `client` is for.
pub(super) fn fetch(client: &Client, timeout_secs: u64) -> Result<NodeWarnings, CliError> {
    let mut response: NodeWarnings = client.get_within("/skep/warnings", timeout_secs)?;
    response.warnings.truncate(WARNINGS_MAX);
    response.warnings.iter_mut().for_each(|it| it.text = sanitize_problem(it.text.clone()));
    Ok(response)
}

/// Adds the field `Warnings` to the JSON of each node that has any.
pub(super) fn add_to_json(client: &Client, documents: &mut [String]) -> Result<(), CliError> {
    let (mut nodes, mut asked) = (Vec::new(), Vec::new());
    for json in documents {
        let node: Node = json::decode(json)?;
        if node.status.state != NodeState::Down {
            let hostname = node.description.hostname;
            nodes.push(NodeClient { client: client.on_node(&node.id), id: node.id, hostname });
            asked.push(json);
        }
    }
    let responses = request_all(&nodes, |client| fetch(client, TIMEOUT_SECS));
    for (json, response) in asked.into_iter().zip(responses) {
        let texts: Vec<String> = match response {
            Ok(response) => response.warnings.into_iter().map(|it| it.text.to_string()).collect(),
            Err(_) => vec!["this node does not respond: run 'skep check --cluster'".to_owned()],
        };
        // Appended as text, which keeps the order of the other fields.
        if let Some(fields) = json.strip_suffix('}').filter(|_| !texts.is_empty()) {
            let texts = serde_json::to_string(&texts).map_err(CliError::BadJson)?;
            *json = format!("{fields},\"Warnings\":{texts}}}");
        }
    }
    Ok(())
}

/// Prints the warnings that affect the service with this ID. A detached command prints them only
/// for a service with published ports or a memory limit, because its tasks have no nodes yet.
pub(super) fn report_service(ctx: &mut Context, id: &str, detached: bool) -> Result<(), CliError> {
    let Ok(service) = ctx.client.get::<Service>(&format!("/services/{id}")) else { return Ok(()) };
    let is_limited = limits_memory(&service.spec.task_template);
    if detached && !is_limited && ingress_ports(&service).is_empty() {
        return Ok(());
    }
    ctx.flush()?;
    let findings =
        collect(&ctx.client, &[service], &Filters::default().with("service", id), detached);
    findings.iter().try_for_each(|it| ctx.print_error(&it.as_warning()))
}

/// The warning of a node whose data root keeps tasks from starting.
fn data_root_warning(node: &Client, timeout_secs: u64) -> Result<Option<Warning>, CliError> {
    Ok(fetch(node, timeout_secs)?.warnings.into_iter().find(|it| it.kind == KIND_DATA_ROOT))
}

/// Whether a node reports a data root that is read-only or on an overlay. `node` is its name or ID.
pub(super) fn cannot_write(client: &Client, node: &str) -> bool {
    let warning = |node: Node| data_root_warning(&client.on_node(&node.id), DISK_TIMEOUT_SECS);
    let node = client.get(&format!("/nodes/{}", encode(node)));
    matches!(node.and_then(warning), Ok(Some(_)))
}

/// Fails if one of these nodes could not start a task again. A command calls it before it stops
/// services there. `remedy` is the way to do without the stop.
pub(super) fn check_can_restart<'a>(
    client: &Client,
    nodes: impl IntoIterator<Item = &'a str>,
    remedy: Problem,
) -> Result<(), CliError> {
    for id in BTreeSet::from_iter(nodes) {
        let node = match client.get::<Node>(&format!("/nodes/{id}")) {
            Err(error) if error.is_not_found() => continue,
            node => node?,
        };
        if node.status.state != NodeState::Ready {
            continue;
        }
        let host = &node.description.hostname;
        let warning =
            data_root_warning(&client.on_node(id), DISK_TIMEOUT_SECS).map_err(|error| {
                plain(error.problem().prefixed(format!(
                    "nothing was stopped, because node {host} does not respond: "
                )))
            })?;
        let Some(warning) = warning else { continue };
        let mut problem = remedy.separated_by(": ");
        problem.cause = sanitize(&format!(
            "nothing was stopped, because on node {host}, {}",
            warning.text.cause.clone()
        ));
        return Err(plain(problem));
    }
    Ok(())
}

/// Prints the advice for a node that has just entered a swarm.
pub(super) fn report_setup(ctx: &mut Context) -> Result<(), CliError> {
    let response = ctx.client.get_within("/skep/warnings?setup=1", SETUP_TIMEOUT_SECS);
    let NodeWarnings { warnings, .. } = response.unwrap_or_default();
    let mut advice = warnings.iter().filter(|warning| warning.kind == KIND_SETUP);
    advice.try_for_each(|warning| ctx.warn(&sanitize_problem(warning.text.clone())))
}

/// A warning, and the nodes that have it, as in `node pi1`.
pub(super) struct Finding {
    pub problem: Problem,
    /// Why a published port is closed. It is empty for other findings.
    pub reason: Problem,
    pub nodes: String,
    /// The services with a task on such a node, if the warning is about one of their ports.
    pub closed_for: Vec<String>,
}

impl Finding {
    pub(super) fn as_warning(&self) -> String {
        format!("WARNING: {}: {}", self.nodes, with_own_names(&self.problem))
    }

    /// For a closed port: the cause, and the remedy on the next line.
    pub(super) fn as_failure(&self) -> Problem {
        if self.reason.remedy.is_empty() {
            return self.problem.clone().prefixed(format!("{}: ", self.nodes));
        }
        let remedy = String::from_iter(self.reason.remedy.iter().map(ToString::to_string));
        Problem::new(format!("on {}, {}\n{}.", self.nodes, self.reason.cause, capitalize(&remedy)))
    }
}

/// The warnings that affect these services, whose tasks `tasks` selects.
pub(super) fn collect(
    client: &Client,
    services: &[Service],
    tasks: &Filters,
    detached: bool,
) -> Vec<Finding> {
    try_collect(client, services, tasks, detached).unwrap_or_default()
}

/// Prints the warnings of a member, or those about the kill switch of an owner.
pub(super) fn report_shared_network(
    ctx: &mut Context,
    service: &Service,
    task: &Task,
) -> Result<(), CliError> {
    let Some(container) = &task.spec.container_spec else { return Ok(()) };
    if container.network_mode.starts_with(SERVICE_PREFIX) {
        for text in &service.warnings {
            let name = &service.spec.name;
            let problem = sanitize_problem(text.clone());
            ctx.warn(&problem.prefixed(format!("{name}: ")).about(name))?;
        }
    }
    if !container.kill_switch {
        return Ok(());
    }
    let response = fetch(&ctx.client.on_node(&task.node_id), TIMEOUT_SECS).unwrap_or_default();
    let mut own = response.warnings.iter().filter(|it| it.service == service.spec.name);
    own.try_for_each(|warning| ctx.warn(&warning.text.clone().about(&warning.service)))
}

fn try_collect(
    client: &Client,
    services: &[Service],
    tasks: &Filters,
    detached: bool,
) -> Result<Vec<Finding>, CliError> {
    let timeout_secs = if detached { DETACHED_TIMEOUT_SECS } else { TIMEOUT_SECS };
    let ports: BTreeSet<String> = services.iter().flat_map(ingress_ports).collect();
    let tasks = tasks.clone().with("desired-state", "running").append_to("/tasks")?;
    let tasks: Vec<Task> = client.get_within(&tasks, timeout_secs)?;
    // The tasks of a detached command may still go to any node.
    let limits_any_node =
        detached && services.iter().any(|it| limits_memory(&it.spec.task_template));
    let kinds = |id: &str| -> Vec<&str> {
        let local = || tasks.iter().filter(|task| task.node_id == id);
        let has_limit = limits_any_node || local().any(|task| limits_memory(&task.spec));
        let of_any_task = local().next().map(|_| [KIND_NETWORK, KIND_DATA_ROOT, KIND_STORAGE]);
        of_any_task.into_iter().flatten().chain(has_limit.then_some(KIND_MEMORY_LIMIT)).collect()
    };
    let all: Vec<Node> = client.get_within("/nodes", timeout_secs)?;
    let names: Vec<_> =
        all.iter().map(|it| (&*it.description.hostname, &*it.status.addr)).collect();
    let mut nodes = Vec::new();
    for (node, hostname) in all.iter().zip(labels(&names)) {
        if node.status.state == NodeState::Ready
            && !(ports.is_empty() && kinds(&node.id).is_empty())
        {
            let (id, client) = (node.id.clone(), client.on_node(&node.id));
            nodes.push(NodeClient { id, hostname, client });
        }
    }
    nodes.sort_by(|a, b| natural_cmp(&a.hostname, &b.hostname));
    let deadline = Instant::now() + Duration::from_secs(timeout_secs);
    let responses = request_all(&nodes, |client| fetch_when_applied(client, &ports, deadline));
    let mut by_text: BTreeMap<String, (Warning, Vec<&str>, Vec<String>)> = BTreeMap::new();
    for (node, response) in nodes.iter().zip(responses) {
        for (text, warning) in relevant(response, &ports, &kinds(&node.id)) {
            let is_about = |service: &Service| service.spec.name == warning.service;
            if !warning.service.is_empty() && !services.iter().any(is_about) {
                continue;
            }
            let is_closed = |service: &&Service| {
                ingress_ports(service).contains(&warning.port)
                    && tasks.iter().any(|it| it.service_id == service.id && it.node_id == node.id)
            };
            let (first, hosts, closed_for) = by_text.entry(text).or_default();
            hosts.push(&node.hostname);
            closed_for.extend(services.iter().filter(is_closed).map(|it| it.spec.name.clone()));
            if hosts.len() == 1 {
                *first = warning;
            }
        }
    }
    let finding = |(warning, nodes, closed_for): (Warning, Vec<&str>, _)| {
        let noun = if nodes.len() == 1 { "node" } else { "nodes" };
        Finding {
            problem: warning.text.clone(),
            reason: sanitize_problem(warning.reason.clone()),
            nodes: format!("{noun} {}", nodes.join(", ")),
            closed_for,
        }
    };
    Ok(by_text.into_values().map(finding).collect())
}

/// Repeats the request until the node has tried to open all `ports`, or until the deadline.
fn fetch_when_applied(
    client: &Client,
    ports: &BTreeSet<String>,
    deadline: Instant,
) -> Result<NodeWarnings, CliError> {
    let mut last = Err(plain("timeout"));
    while let Some(left) = deadline.checked_duration_since(Instant::now()) {
        let response = fetch(client, left.as_secs() + 1)?;
        if is_applied(&response, ports) {
            return Ok(response);
        }
        last = Ok(response);
        std::thread::sleep(POLL_INTERVAL);
    }
    last
}

fn is_applied(response: &NodeWarnings, ports: &BTreeSet<String>) -> bool {
    ports.iter().all(|port| response.applied_ports.contains(port))
}

fn limits_memory(spec: &TaskSpec) -> bool {
    spec.resources.iter().flat_map(|it| &it.limits).any(|limit| limit.memory_bytes > 0)
}

/// What to print about one node for services that publish `ports` and are affected by warnings of
/// these `kinds`. The keys are the texts of the warnings.
fn relevant(
    response: Result<NodeWarnings, CliError>,
    ports: &BTreeSet<String>,
    kinds: &[&str],
) -> BTreeMap<String, Warning> {
    const UNCONFIRMED: &str =
        "no confirmation yet that the published ports are open; run 'skep check --cluster'";
    let (is_confirmed, warnings) = match response {
        Ok(response) => (is_applied(&response, ports), response.warnings),
        Err(_) => (ports.is_empty(), Vec::new()),
    };
    let warnings = warnings.into_iter().filter(|it| match it.kind.as_str() {
        KIND_PORT => ports.contains(&it.port),
        kind => kinds.contains(&kind),
    });
    let unconfirmed =
        (!is_confirmed).then(|| Warning { text: UNCONFIRMED.into(), ..Warning::default() });
    warnings.chain(unconfirmed).map(|warning| (warning.text.to_string(), warning)).collect()
}

/// The ports that a service publishes on every node. A refused host-mode port fails its task
/// instead. The endpoint lags behind the spec, so it only supplies the numbers of dynamic ports.
fn ingress_ports(service: &Service) -> Vec<String> {
    let specified = service.spec.endpoint_spec.iter().flat_map(|spec| &spec.ports);
    let name = |port: &PortConfig| {
        let is_same =
            |it: &&PortConfig| (it.target_port, &it.protocol) == (port.target_port, &port.protocol);
        let number = match port.published_port {
            0 => service.endpoint.ports.iter().find(is_same)?.published_port,
            number => number,
        };
        Some(format!("{number}/{}", port.protocol))
    };
    specified
        .filter(|port| port.publish_mode != "host" && !service.spec.stopped)
        .filter_map(name)
        .collect()
}

/// A machine that waits for its site must not get the usual advice, which is `init` or `join`.
pub(crate) fn explain_site(error: CliError, client: &Client) -> CliError {
    if error.code() != ErrorCode::NotInSwarm {
        return error;
    }
    let warnings = fetch(client, TIMEOUT_SECS).unwrap_or_default().warnings;
    let of_site = warnings.into_iter().find(|warning| warning.kind == KIND_SITE);
    of_site.map_or(error, |it| plain(format!("this machine is in no cluster yet: {}", it.text)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_warnings_that_affect_the_service_are_printed() {
        let response = || {
            let warnings = json!([
                {"Kind": "port", "Port": "80/tcp", "Text": "tcp"},
                {"Kind": "port", "Port": "80/udp", "Text": "udp"},
                {"Kind": "network", "Text": "firewall"},
                {"Kind": "other", "Text": "other"},
            ]);
            let json =
                json!({"Warnings": warnings, "AppliedPorts": ["80/tcp", "80/udp", "81/tcp"]});
            Ok(serde_json::from_value(json).unwrap())
        };
        let error = |status| {
            Err(CliError::Daemon { status, code: ErrorCode::Other, problem: Problem::default() })
        };
        for (response, port, has_tasks, expected) in [
            (response(), Some("80/tcp"), false, "tcp"),
            (response(), Some("80/udp"), true, "firewall udp"),
            (response(), Some("81/tcp"), false, ""),
            (response(), Some("82/tcp"), false, "no"),
            (response(), None, true, "firewall"),
            (error(503), Some("80/tcp"), true, "no"),
            (error(503), None, true, ""),
        ] {
            let kinds = Vec::from_iter(has_tasks.then_some(KIND_NETWORK));
            let texts = relevant(response, &port.map(str::to_owned).into_iter().collect(), &kinds);
            let first_words: Vec<_> = texts.keys().filter_map(|it| it.split(' ').next()).collect();
            assert_eq!(first_words.join(" "), expected, "{port:?} {has_tasks}");
        }
    }

    #[test]
    fn ingress_ports_include_dynamic_but_not_host_mode_or_removed_ports() {
        let port = |target, published, mode| json!({"Protocol": "tcp", "TargetPort": target, "PublishedPort": published, "PublishMode": mode});
        let specified = [port(1, 80, "ingress"), port(2, 0, "ingress"), port(3, 81, "host")];
        let service = json!({
            "Spec": {"EndpointSpec": {"Ports": specified}},
            "Endpoint": {"Ports": [port(1, 79, "ingress"), port(2, 30_000, "ingress")]},
        });
        assert_eq!(
            ingress_ports(&serde_json::from_value(service).unwrap()),
            ["80/tcp", "30000/tcp"]
        );
    }

    #[test]
    fn a_closed_port_fails_with_its_reason_if_the_node_sends_one() {
        let reason = Problem::new("port 80/tcp is in use").separated_by("; ").advise("free it");
        let problem = Problem::new(format!("port 80/tcp is not published: {reason}"));
        let mut finding =
            Finding { problem, reason, nodes: "node pi".to_owned(), closed_for: Vec::new() };
        assert_eq!(finding.as_failure().to_string(), "on node pi, port 80/tcp is in use\nFree it.");
        finding.reason = Problem::default();
        assert_eq!(finding.as_failure().to_string(), format!("node pi: {}", finding.problem));
    }

    #[test]
    fn labels_are_distinct_and_escaped() {
        let nodes = [("pi", "10.0.0.1"), ("pi", "10.0.0.2"), ("a\x1b[2J\n", "10.0.0.3")];
        assert_eq!(labels(&nodes), ["pi@10.0.0.1", "pi@10.0.0.2", r"a\u001b[2J\n"]);
    }
}
