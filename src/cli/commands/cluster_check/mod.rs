//! `check --cluster`: has every node run its probes, evaluates the results and prints them.
//!
//! This module collects the results through the manager. Every request has a timeout, and a node's
//! first failed request is also its last. The other modules are pure.

mod evaluate;
mod findings;
mod ports;
mod problems;
mod remedies;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::Instant;

use skep_model::engine::diagnosis::{Member, Membership, NO_RESPONSE, NodeProbes, Warning};
use skep_model::engine::service::Service;
use skep_model::engine::usage::{NodeUsage, Usage};
use skep_model::error_code::ErrorCode;
use skep_model::label;
use skep_model::problem::Problem;

use self::findings::Verdict;
use self::problems::ClusterState;
use crate::args::host::Check;
use crate::backup_lock::is_held_by_backup;
use crate::client::Client;
use crate::client::nodes::{NodeClient, request_by_node};
use crate::client::project::ProjectClient;
use crate::context::Context;
use crate::error::{CliError, plain};
use crate::node_warnings::{self, labels};
use crate::output::age::{now_micros, parse_micros};
use crate::output::table::natural_cmp;

/// Longer than the manager takes to report that it cannot connect to a node.
const TIMEOUT_SECS: u64 = 8;

/// Longer than a node's probes take, and than a manager waits for a leader.
const PROBE_TIMEOUT_SECS: u64 = 20;

/// A clock is read at most this often, until a round trip is shorter than [`FAST_MICROS`].
const CLOCK_SAMPLES_MAX: usize = 3;
const FAST_MICROS: i64 = 500_000;

/// A node and its results.
#[derive(Clone, Debug)]
struct CheckedNode {
    /// Unique within the cluster, and safe to print.
    name: String,
    member: Member,
    report: Result<Report, Unchecked>,
}

/// Why a node has no results.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Unchecked {
    Unreachable(String),
}

/// The results of one node.
#[derive(Clone, Debug, Default)]
struct Report {
    probes: NodeProbes,
    /// The node was not asked for `probes`, to save its traffic.
    skips_probes: bool,
    warnings: Vec<Warning>,
    usage: NodeUsage,
    clock: ClockSample,
}

/// A node's wall clock at the start of the check, in microseconds.
#[derive(Clone, Copy, Debug, Default)]
struct ClockSample {
    micros: i64,
    /// The maximum error: half of the round-trip time.
    error: i64,
}

/// Checks the cluster. Fails if any check fails.
pub(crate) fn run(args: &Check, ctx: &mut Context) -> Result<(), CliError> {
    if args.data_root.is_some() {
        return Err(plain("--cluster cannot be combined with --data-root"));
    }
    let is_json = match args.format.as_deref() {
        None | Some("table") => false,
        Some("json") => true,
        Some(other) => return Err(plain(format!("invalid --format {other:?}: use table or json"))),
    };
    let response = ctx.client.get_within("/skep/check", PROBE_TIMEOUT_SECS);
    let mut cluster: Membership =
        response.map_err(|error| node_warnings::explain_site(error, &ctx.client))?;
    for project in cluster.projects.iter_mut().filter(|it| is_held_by_backup(&it.name)) {
        project.stopped_by_backup = Problem::default();
    }
    let members = std::mem::take(&mut cluster.members);
    let names: Vec<_> = members.iter().map(|it| (&*it.hostname, &*it.addr)).collect();
    let client = |(member, hostname): (&Member, String)| NodeClient {
        id: member.id.clone(),
        hostname,
        client: ctx.client.on_node(&member.id),
    };
    let clients: Vec<NodeClient> = members.iter().zip(labels(&names)).map(client).collect();
    let start = Instant::now();
    // Cron runs this command every few minutes, and the probes are two thirds of its traffic.
    let skips_probes = |id: &str| {
        !args.metered && members.iter().any(|it| it.id == id && it.is_metered && !it.is_down)
    };
    // A node that is down is asked too: it may only have lost its own connections to the managers.
    let reports =
        request_by_node(&clients, |node| fetch_report(&node.client, start, skips_probes(&node.id)));
    let mut nodes = Vec::new();
    for ((member, client), report) in members.into_iter().zip(clients).zip(reports) {
        let report = match report {
            // The read-only socket does not allow probes.
            Err(error @ CliError::Daemon { status: 403, .. }) if member.is_local => {
                return Err(error);
            }
            report => report.map_err(Unchecked::new),
        };
        nodes.push(CheckedNode { name: client.hostname, member, report });
    }
    nodes.sort_by(|a, b| natural_cmp(&a.name, &b.name));
    let mut findings = evaluate::evaluate(&cluster, &nodes);
    match cluster.has_quorum.then(|| fetch_state(&ctx.client)) {
        Some(Ok(state)) => problems::of_state(&mut findings, &state, &nodes, now_micros()),
        Some(Err(error)) => {
            let text = format!("cannot read their state: {error}");
            let remedy = Problem::default()
                .mention("Run the check again. If this stays, run", "systemctl restart skep")
                .advise(" here.");
            findings.add("services", Verdict::Problem, "", &text, remedy);
        }
        None => {
            let text = "their state is not known without a leader";
            findings.add("services", Verdict::NotChecked, "", text, "");
        }
    }
    if args.strict {
        findings.fail_problems();
    }
    ctx.print(&if is_json { findings.render_json() } else { findings.render() })?;
    if findings.count(Verdict::Failed) > 0 { Err(CliError::Reported) } else { Ok(()) }
}

fn fetch_state(client: &Client) -> Result<ClusterState, CliError> {
    let nodes = client.get_within("/nodes", PROBE_TIMEOUT_SECS)?;
    let services: Vec<Service> = client.get_within("/services?status=true", PROBE_TIMEOUT_SECS)?;
    let tasks = client.get_within("/tasks", PROBE_TIMEOUT_SECS)?;
    let failed = services.iter().filter(|it| it.spec.deployment.failed_image.is_some());
    let projects = failed.filter_map(|service| label::STACK.get(&service.spec.labels));
    let mut protected_projects = BTreeSet::from_iter(projects.map(str::to_owned));
    // A halted update that may have migrated the data refuses another restore point.
    protected_projects.retain(|project| {
        let last = ProjectClient::new(client, project, &[]).rollout().ok().flatten();
        last.is_some_and(|it| it.options.restore_data && !(it.is_halted() && it.may_have_migrated))
    });
    Ok(ClusterState { nodes, services, tasks, protected_projects })
}

fn fetch_report(client: &Client, start: Instant, skips_probes: bool) -> Result<Report, CliError> {
    let warnings = node_warnings::fetch(client, TIMEOUT_SECS)?.warnings;
    let elapsed = || i64::try_from(start.elapsed().as_micros()).unwrap_or(i64::MAX);
    let (mut clock, mut node_usage) =
        (ClockSample { micros: 0, error: i64::MAX }, NodeUsage::default());
    for _ in 0..CLOCK_SAMPLES_MAX {
        let sent = elapsed();
        let usage: Usage = client.get_within("/skep/usage?containers=0", TIMEOUT_SECS)?;
        let error = (elapsed() - sent) / 2;
        let time = parse_micros(&usage.read).ok_or_else(|| plain("it sent an invalid time"))?;
        if error < clock.error {
            clock = ClockSample { micros: time - (sent + error), error };
        }
        node_usage = usage.node;
        if 2 * error < FAST_MICROS || skips_probes {
            break;
        }
    }
    let probes = if skips_probes {
        NodeProbes::default()
    } else {
        client.post_within("/skep/check", PROBE_TIMEOUT_SECS)?
    };
    Ok(Report { probes, skips_probes, warnings, usage: node_usage, clock })
}

impl Unchecked {
    /// The usual reasons name no node, so that the report can group the nodes that share one.
    fn new(error: CliError) -> Self {
        let reason = match error {
            CliError::Daemon { code: ErrorCode::NodeTimeout, .. } => {
                "its port does not respond".to_owned()
            }
            CliError::Daemon { code: ErrorCode::NodeUnreachable, .. } => {
                "its port is closed, or has no route".to_owned()
            }
            CliError::Daemon { problem, .. } => problem.to_string(),
            CliError::Connection { .. } => NO_RESPONSE.to_owned(),
            error => error.to_string(),
        };
        Self::Unreachable(reason)
    }
}
