//! The `node` subcommands.

use std::fmt::{self, Write};
use std::time::Duration;

use skep_base::units::{bytes_size, format_cpus};
use skep_model::engine::Warnings;
use skep_model::engine::diagnosis::Membership;
use skep_model::engine::node::{Node, NodeSpec};
use skep_model::engine::swarm::TlsInfo;
use skep_model::engine::system::SwarmInfo;
use skep_model::engine::task::{LocalTasks, Task};
use skep_model::problem::Problem;

use super::managers::RoleChange;
use super::service::flags::labels;
use super::tasks::{self, NameResolver};
use super::volume_move::Evacuation;
use crate::args::node::{Inspect, Ls, NodeCommand, Ps, Rm, Update};
use crate::client::query::{Filters, resolve_node};
use crate::client::{Client, encode, retry_on_conflict};
use crate::context::Context;
use crate::error::{CliError, error_line, plain};
use crate::node_warnings;
use crate::output::age;
use crate::output::format::{self, Listing, Row, row};
use crate::output::table::natural_cmp;
use crate::poll::Poller;
use crate::tasks::LOCAL_PATH;
use crate::text::{capitalize, write_if_set};

/// How long `node rm` waits for a demoted manager to leave the Raft group.
const DEMOTION_TIMEOUT: Duration = Duration::from_secs(10);
const DEMOTION_POLL_INTERVAL: Duration = Duration::from_millis(100);

const LISTING: Listing<'_> = Listing {
    table: "{{.ID}} {{if .Self}}*{{else}} {{end}}\t{{.Hostname}}\t{{.Status}}\t{{.Availability}}\t{{.ManagerStatus}}\t{{.EngineVersion}}",
    quiet: "{{.ID}}",
    headings: &[("Self", ""), ("TLSStatus", "TLS STATUS")],
};

/// Runs one command.
pub(crate) fn run(command: NodeCommand, ctx: &mut Context) -> Result<(), CliError> {
    match command {
        NodeCommand::Demote(args) => set_role(&args.nodes, "worker", ctx),
        NodeCommand::Promote(args) => set_role(&args.nodes, "manager", ctx),
        NodeCommand::Rm(args) => remove(&args, ctx),
        NodeCommand::Update(args) => update(&args, ctx),
        NodeCommand::Inspect(args) => inspect(&args, ctx),
        NodeCommand::Ls(args) => list(&args, ctx),
        NodeCommand::Ps(args) => ps(&args, ctx),
    }
}

/// Changes a node's spec. Returns the node's id and whether the spec changed.
pub(super) fn update_spec(
    name: &str,
    ctx: &Context,
    edit: impl Fn(&mut NodeSpec) -> Result<(), CliError>,
) -> Result<(String, bool), CliError> {
    let id = resolve_node(&ctx.client, name)?;
    retry_on_conflict(|| {
        let node: Node = ctx.client.get(&format!("/nodes/{}", encode(&id)))?;
        let mut spec = node.spec.clone();
        edit(&mut spec)?;
        if spec == node.spec {
            return Ok((node.id, false));
        }
        let path = format!("/nodes/{}/update?version={}", encode(&node.id), node.version.index);
        print_warnings(&ctx.client.post(&path, &spec)?)?;
        Ok((node.id, true))
    })
}

/// Prints the warnings in the response to an update or a removal, which is empty without any.
pub(super) fn print_warnings(response: &str) -> Result<(), CliError> {
    let response: Warnings = serde_json::from_slice(response.as_bytes()).unwrap_or_default();
    response.warnings.iter().try_for_each(|warning| error_line(&warning.to_string()))
}

fn set_role(nodes: &[String], role: &str, ctx: &mut Context) -> Result<(), CliError> {
    let mut role_change = RoleChange::start(&ctx.client, role);
    let result = nodes.iter().try_for_each(|name| {
        let (id, changed) = update_spec(name, ctx, |spec| {
            role.clone_into(&mut spec.role);
            Ok(())
        })?;
        if changed {
            role_change.record(&id);
        }
        ctx.print_line(&match (role, changed) {
            ("manager", true) => format!("Node {name} promoted to a manager in the swarm."),
            (_, true) => format!("Manager {name} demoted in the swarm."),
            (_, false) => format!("Node {id} is already a {role}."),
        })
    });
    role_change.finish(ctx)?;
    result
}

fn remove(args: &Rm, ctx: &mut Context) -> Result<(), CliError> {
    let mut errors = Vec::new();
    for name in &args.nodes {
        let id = resolve_node(&ctx.client, name)?;
        wait_for_demotion(&ctx.client, &id)?;
        match ctx.client.delete(&format!("/nodes/{}?force={}", encode(&id), u8::from(args.force))) {
            Ok(response) => {
                print_warnings(&response)?;
                ctx.print_line(name)?;
            }
            Err(error @ CliError::Daemon { .. }) => errors.push(error.problem()),
            Err(error) => return Err(error),
        }
    }
    if errors.is_empty() { Ok(()) } else { Err(plain(Problem::join(errors, "\n"))) }
}

/// The leader refuses to remove a demoted manager until a second log entry has taken it out of the
/// Raft group. Ignores a failed request, because the removal reports the cause.
fn wait_for_demotion(client: &Client, id: &str) -> Result<(), CliError> {
    let is_leaving = |node: Node| node.spec.role == "worker" && node.manager_status.is_some();
    let poller = Poller::every(DEMOTION_POLL_INTERVAL).with_timeout(DEMOTION_TIMEOUT);
    let path = format!("/nodes/{}", encode(id));
    poller.until_true(|| Ok(!client.get(&path).is_ok_and(is_leaving))).map(drop)
}

fn update(args: &Update, ctx: &mut Context) -> Result<(), CliError> {
    if args.move_to.is_some() && !args.move_volumes {
        return Err(plain("--move-to needs --move-volumes"));
    }
    if !args.move_volumes {
        apply_update(args, ctx)?;
        let is_back = args.availability.as_deref() == Some("active");
        let cluster = is_back.then(|| ctx.client.get::<Membership>("/skep/check").ok()).flatten();
        let mut hints = cluster.iter().flat_map(|it| &it.projects).filter(|it| !it.hint.is_empty());
        return hints.try_for_each(|it| ctx.print_error(&capitalize(&it.hint.to_string())));
    }
    if args.availability.as_deref() != Some("drain") {
        return Err(plain("--move-volumes needs --availability drain"));
    }
    // The moves start first, so that the drain leaves their tasks running during the first copy.
    let evacuation = Evacuation::start(&args.node, args.move_to.as_deref(), ctx)?;
    apply_update(args, ctx)?;
    evacuation.finish(ctx)
}

fn apply_update(args: &Update, ctx: &mut Context) -> Result<(), CliError> {
    let role_change = args.role.as_ref().map(|role| RoleChange::start(&ctx.client, role));
    let (id, changed) = update_spec(&args.node, ctx, |spec| {
        if let Some(role) = &args.role {
            role.clone_into(&mut spec.role);
        }
        if let Some(availability) = &args.availability {
            availability.clone_into(&mut spec.availability);
        }
        spec.labels.extend(labels(&args.label_add));
        for label in &args.label_rm {
            if spec.labels.remove(label).is_none() {
                return Err(plain(format!("key {label} doesn't exist in node's labels")));
            }
        }
        Ok(())
    })?;
    ctx.print_line(&args.node)?;
    let Some(mut role_change) = role_change.filter(|_| changed) else { return Ok(()) };
    role_change.record(&id);
    role_change.finish(ctx)
}

fn list(args: &Ls, ctx: &mut Context) -> Result<(), CliError> {
    let mut nodes: Vec<Node> = ctx.client.get(&Filters::new(&args.filter).append_to("/nodes")?)?;
    let swarm = if nodes.is_empty() || args.quiet {
        SwarmInfo::default()
    } else {
        ctx.client.brief_info()?.swarm
    };
    nodes.sort_by(|a, b| natural_cmp(&a.description.hostname, &b.description.hostname));
    let rows: Vec<Row> = nodes.iter().map(|node| node_row(node, &swarm)).collect();
    ctx.print(&LISTING.text(&rows, args.format.as_deref(), args.quiet)?)
}

fn node_row(node: &Node, swarm: &SwarmInfo) -> Row {
    let manager = node.manager_status.as_ref().map_or(String::new(), |status| {
        if status.leader { "Leader".to_owned() } else { capitalize(status.reachability.as_str()) }
    });
    let mut cells = row([
        ("ID", node.id.clone()),
        ("Hostname", node.description.hostname.clone()),
        ("Status", capitalize(node.status.state.as_str())),
        ("Availability", capitalize(&node.spec.availability)),
        ("ManagerStatus", manager),
        ("EngineVersion", node.description.engine.engine_version.clone()),
        ("TLSStatus", tls_status(&node.description.tls_info, swarm).to_owned()),
    ]);
    cells.insert("Self".to_owned(), (node.id == swarm.node_id).into());
    cells
}

/// Whether a node's certificate was issued by the swarm's current root CA.
fn tls_status(node: &TlsInfo, swarm: &SwarmInfo) -> &'static str {
    match swarm.cluster.as_ref().map(|cluster| &cluster.tls_info) {
        Some(root) if *root != TlsInfo::default() && *node != TlsInfo::default() => {
            if root == node { "Ready" } else { "Needs Rotation" }
        }
        Some(_) | None => "Unknown",
    }
}

fn inspect(args: &Inspect, ctx: &mut Context) -> Result<(), CliError> {
    let is_pretty = format::is_pretty(args.pretty, args.format.as_deref())?;
    let (mut found, mut missing) = (Vec::new(), Vec::new());
    for name in &args.nodes {
        let id = resolve_node(&ctx.client, name)?;
        match ctx.client.get_text(&format!("/nodes/{}", encode(&id))) {
            Ok(text) => found.push(text.trim().to_owned()),
            Err(error) if error.is_not_found() => missing.push(format!("No such node: {name}")),
            Err(error) => return Err(error),
        }
    }
    // Scripts that read one field do not wait for the nodes.
    let shows_warnings =
        |template: &str| ["Warnings", "json"].iter().any(|word| template.contains(word));
    if is_pretty || args.format.as_deref().is_none_or(shows_warnings) {
        node_warnings::add_to_json(&ctx.client, &mut found)?;
    }
    if is_pretty {
        if let Some(first) = missing.first() {
            return Err(plain(format!("Error: {first}")));
        }
        for (index, text) in found.iter().enumerate() {
            let node: Node = format::decode_for_display(text)?;
            let mut out = if index == 0 { String::new() } else { "\n".to_owned() };
            // Writing to a `String` cannot fail.
            if write_pretty(&mut out, &node).is_ok() {
                ctx.print(&out)?;
            }
        }
    } else {
        ctx.print(&format::inspect("Node", &found, args.format.as_deref())?)?;
    }
    if missing.is_empty() {
        return Ok(());
    }
    Err(plain(format!("Status: Error: {}, Code: 1", missing.join("\nError: "))))
}

fn write_pretty(out: &mut String, node: &Node) -> fmt::Result {
    let description = &node.description;
    writeln!(out, "ID:\t\t\t{}", node.id)?;
    write_if_set(out, "Name:\t\t\t", &node.spec.name)?;
    if !node.spec.labels.is_empty() {
        writeln!(out, "Labels:")?;
        for (key, value) in &node.spec.labels {
            writeln!(out, " - {key}={value}")?;
        }
    }
    writeln!(out, "Hostname:              \t{}", description.hostname)?;
    writeln!(out, "Joined at:             \t{}", age::format_date(&node.created_at))?;
    writeln!(out, "Status:\n State:\t\t\t{}", capitalize(node.status.state.as_str()))?;
    write_if_set(out, " Message:\t\t", &capitalize(&node.status.message))?;
    writeln!(out, " Availability:         \t{}", capitalize(&node.spec.availability))?;
    write_if_set(out, " Address:\t\t", &node.status.addr)?;
    if !node.warnings.is_empty() {
        writeln!(out, "Warnings:\n - {}", node.warnings.join("\n - "))?;
    }
    if let Some(status) = &node.manager_status {
        writeln!(out, "Manager Status:\n Address:\t\t{}", status.addr)?;
        writeln!(out, " Raft Status:\t\t{}", capitalize(status.reachability.as_str()))?;
        writeln!(out, " Leader:\t\t{}", if status.leader { "Yes" } else { "No" })?;
    }
    let platform = &description.platform;
    writeln!(out, "Platform:\n Operating System:\t{}", platform.os)?;
    writeln!(out, " Architecture:\t\t{}", platform.architecture)?;
    let resources = &description.resources;
    writeln!(out, "Resources:\n CPUs:\t\t\t{}", format_cpus(resources.nano_cpus))?;
    writeln!(out, " Memory:\t\t{}", bytes_size(resources.memory_bytes.unsigned_abs()))?;
    write_plugins(out, node)?;
    writeln!(out, "Engine Version:\t\t{}", description.engine.engine_version)?;
    if !description.engine.labels.is_empty() {
        writeln!(out, "Engine Labels:")?;
        for (key, value) in &description.engine.labels {
            writeln!(out, " - {key}={value}")?;
        }
    }
    let tls = &description.tls_info;
    if !tls.trust_root.is_empty() {
        writeln!(out, "TLS Info:\n TrustRoot:\n{}", tls.trust_root)?;
        writeln!(out, " Issuer Subject:\t{}", tls.cert_issuer_subject)?;
        writeln!(out, " Issuer Public Key:\t{}", tls.cert_issuer_public_key)?;
    }
    Ok(())
}

fn write_plugins(out: &mut String, node: &Node) -> fmt::Result {
    let installed = &node.description.engine.plugins;
    if installed.is_empty() {
        return Ok(());
    }
    writeln!(out, "Plugins:")?;
    for kind in ["Log", "Network", "Volume"] {
        let names: Vec<&str> =
            installed.iter().filter(|p| p.r#type == kind).map(|p| p.name.as_str()).collect();
        if !names.is_empty() {
            writeln!(out, " {kind}:\t\t{}", names.join(", "))?;
        }
    }
    Ok(())
}

/// `node ps --local`.
fn local_ps(args: &Ps, ctx: &mut Context) -> Result<(), CliError> {
    let list = &args.list;
    if !args.nodes.is_empty() || !list.filter.is_empty() {
        return Err(plain("--local cannot be combined with node names or --filter"));
    }
    let client = ctx.client.clone();
    let local: LocalTasks = client.get(LOCAL_PATH)?;
    let mut names = NameResolver::new(&client, !list.no_resolve);
    names.add_local(&local);
    let is_table = list.format.as_deref().is_none_or(|format| format.starts_with("table"));
    let rows = tasks::rows(local.tasks, &mut names, !list.no_trunc, !list.no_trunc, is_table);
    ctx.print(&tasks::LISTING.text(&rows, list.format.as_deref(), list.quiet)?)
}

fn ps(args: &Ps, ctx: &mut Context) -> Result<(), CliError> {
    let list = &args.list;
    if args.local {
        return local_ps(args, ctx);
    }
    let local_node = ["self".to_owned()];
    let node_names = if args.nodes.is_empty() { &local_node[..] } else { &args.nodes };
    let mut errors = Vec::new();
    let mut found: Vec<Task> = Vec::new();
    for name in node_names {
        let id = resolve_node(&ctx.client, name)?;
        match ctx.client.get::<Node>(&format!("/nodes/{}", encode(&id))) {
            Ok(node) => {
                let filters = Filters::new(&list.filter).with("node", &node.id);
                found.extend(ctx.client.get::<Vec<Task>>(&filters.append_to("/tasks")?)?);
            }
            Err(error) if error.is_not_found() => {
                errors.push(format!("Error: No such node: {name}"));
            }
            Err(error) => return Err(error),
        }
    }
    if errors.len() < node_names.len() {
        let client = ctx.client.clone();
        let mut names = NameResolver::new(&client, !list.no_resolve);
        let is_table = list.format.as_deref().is_none_or(|format| format.starts_with("table"));
        let rows = tasks::rows(found, &mut names, !list.no_trunc, !list.no_trunc, is_table);
        ctx.print(&tasks::LISTING.text(&rows, list.format.as_deref(), list.quiet)?)?;
    }
    if errors.is_empty() { Ok(()) } else { Err(plain(errors.join("\n"))) }
}
