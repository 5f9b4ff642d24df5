//! The `network` subcommands.

use skep_model::engine::network::{
    Ipam, IpamConfig, NetworkCreate, NetworkCreated, NetworkResource, NetworksPruneReport,
};
use skep_model::problem::Problem;

use crate::args::network::{Create, Inspect, Ls, NetworkCommand, Prune, Rm};
use crate::client::encode;
use crate::client::query::Filters;
use crate::commands::service::flags::labels;
use crate::context::{Context, confirm};
use crate::error::{CliError, plain};
use crate::json;
use crate::output::format;
use crate::output::format::{Listing, Row, row, with_labels};
use crate::output::table::natural_cmp;

/// Length of a truncated ID in the list.
const ID_CHARS: usize = 12;

const LISTING: Listing<'_> = Listing {
    table: "{{.ID}}\t{{.Name}}\t{{.Driver}}\t{{.Scope}}",
    quiet: "{{.ID}}",
    headings: &[
        ("ID", "NETWORK ID"),
        ("IPv4", "IPV4"),
        ("IPv6", "IPV6"),
        ("Internal", "INTERNAL"),
        ("Labels", "LABELS"),
        ("Label", ""),
        ("CreatedAt", "CREATED AT"),
    ],
};

/// Shown before removing the ingress network. The text is Docker's, including its typo.
const INGRESS_WARNING: &str = "WARNING! Before removing the routing-mesh network, make sure all the \
    nodes in your swarm run the same docker engine version. Otherwise, removal may not be effective \
    and functionality of newly create ingress networks will be impaired.";

/// Runs one command.
pub(crate) fn run(command: NetworkCommand, ctx: &mut Context) -> Result<(), CliError> {
    match command {
        NetworkCommand::Create(args) => create(args, ctx),
        NetworkCommand::Inspect(args) => inspect(&args, ctx),
        NetworkCommand::Ls(args) => list(&args, ctx),
        NetworkCommand::Prune(args) => prune(&args, ctx),
        NetworkCommand::Rm(args) => remove(&args, ctx),
    }
}

fn path(name: &str) -> String {
    format!("/networks/{}", encode(name))
}

fn create(args: Create, ctx: &mut Context) -> Result<(), CliError> {
    let pool = IpamConfig {
        ip_range: args.ip_range.unwrap_or_default(),
        gateway: args.gateway.unwrap_or_default(),
        ..IpamConfig::default()
    };
    let pools = args.subnet.into_iter().map(|subnet| IpamConfig { subnet, ..pool.clone() });
    let mut config: Vec<IpamConfig> = pools.collect();
    if config.is_empty() && pool != IpamConfig::default() {
        config.push(pool);
    }
    let request = NetworkCreate {
        name: args.name,
        driver: args.driver.unwrap_or_else(|| "overlay".to_owned()),
        ipam: Some(Ipam { driver: "default".to_owned(), config, ..Ipam::default() }),
        internal: args.internal,
        enable_ipv6: args.ipv6.then_some(true),
        attachable: args.attachable,
        ingress: args.ingress,
        options: labels(&args.opt),
        labels: labels(&args.label),
        ..NetworkCreate::default()
    };
    let created: NetworkCreated = ctx.client.post_json("/networks/create", &request)?;
    if !created.warning.is_empty() {
        ctx.print_error(&format!("WARNING: {}", created.warning))?;
    }
    ctx.print_line(&created.id)
}

fn inspect(args: &Inspect, ctx: &mut Context) -> Result<(), CliError> {
    let verbose = if args.verbose { "?verbose=true" } else { "" };
    let get = |name: &str| ctx.client.get_text(&format!("{}{verbose}", path(name)));
    let (mut found, mut missing) = (Vec::new(), Vec::new());
    for name in &args.networks {
        match get(name) {
            Ok(text) => found.push(text.trim().to_owned()),
            Err(error) => missing.push(error_message(error, name)?),
        }
    }
    ctx.print(&format::inspect("NetworkResource", &found, args.format.as_deref())?)?;
    format::report_errors(ctx, &missing)
}

/// The message for a daemon error about a network. Other errors are propagated.
fn error_message(error: CliError, name: &str) -> Result<Problem, CliError> {
    match error {
        error if error.is_not_found() => Ok(format!("Error: No such network: {name}").into()),
        error @ CliError::Daemon { .. } => Ok(error.problem()),
        error => Err(error),
    }
}

fn list(args: &Ls, ctx: &mut Context) -> Result<(), CliError> {
    let filters = Filters::new(&args.filter).append_to("/networks")?;
    let mut networks: Vec<NetworkResource> = ctx.client.get(&filters)?;
    networks.sort_by(|a, b| natural_cmp(&a.name, &b.name));
    let rows: Vec<Row> =
        networks.iter().map(|network| network_row(network, args.no_trunc)).collect();
    ctx.print(&LISTING.text(&rows, args.format.as_deref(), args.quiet)?)
}

fn network_row(network: &NetworkResource, no_trunc: bool) -> Row {
    let length = if no_trunc { usize::MAX } else { ID_CHARS };
    let cells = row([
        ("ID", network.id.chars().take(length).collect()),
        ("Name", network.name.clone()),
        ("Driver", network.driver.clone()),
        ("Scope", network.scope.clone()),
        ("IPv4", network.enable_ipv4.to_string()),
        ("IPv6", network.enable_ipv6.to_string()),
        ("Internal", network.internal.to_string()),
        ("CreatedAt", network.created.clone()),
    ]);
    with_labels(cells, &network.labels)
}

fn prune(args: &Prune, ctx: &mut Context) -> Result<(), CliError> {
    let warning =
        "WARNING! This will remove all custom networks not used by at least one container.";
    if !args.force && !confirm(ctx, warning)? {
        return Ok(());
    }
    prune_matching(&Filters::new(&args.filter), ctx)
}

/// Prunes networks and lists them.
pub(super) fn prune_matching(filters: &Filters, ctx: &mut Context) -> Result<(), CliError> {
    let path = filters.append_to("/networks/prune")?;
    let report: NetworksPruneReport = json::decode(&ctx.client.post_empty(&path)?)?;
    if report.networks_deleted.is_empty() {
        return Ok(());
    }
    ctx.print_line("Deleted Networks:")?;
    report.networks_deleted.iter().try_for_each(|name| ctx.print_line(name))?;
    ctx.print_line("")
}

fn remove(args: &Rm, ctx: &mut Context) -> Result<(), CliError> {
    let mut errors = Vec::new();
    for name in &args.networks {
        let found = ctx.client.get::<NetworkResource>(&path(name));
        if found.is_ok_and(|network| network.ingress) && !confirm(ctx, INGRESS_WARNING)? {
            continue;
        }
        match ctx.client.delete(&path(name)) {
            Ok(_) => ctx.print_line(name)?,
            Err(error) if args.force && error.is_not_found() => {}
            Err(error) => errors.push(error_message(error, name)?),
        }
    }
    if errors.is_empty() { Ok(()) } else { Err(plain(Problem::join(errors, "\n"))) }
}
