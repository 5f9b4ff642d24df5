//! `container ls`: the containers of all nodes, the newest first.

use skep_model::engine::container::{ContainerSummary, MountPoint, SummaryPort};
use skep_model::image::reference::strip_digest;
use skep_model::problem::Problem;

use crate::args::container::Ls;
use crate::client::nodes::{self, NodeClient};
use crate::client::query::{Filters, resolve_node};
use crate::context::Context;
use crate::error::{CliError, plain};
use crate::output::age;
use crate::output::format::{Listing, Row, report_errors, row, with_labels};
use crate::text::{ellipsis, short_id};

const LISTING: Listing<'_> = Listing {
    table: "{{.ID}}\t{{.Image}}\t{{.Command}}\t{{.RunningFor}}\t{{.Status}}\t{{.Ports}}\t{{.Names}}\t{{.Node}}",
    quiet: "{{.ID}}",
    headings: &[
        ("ID", "CONTAINER ID"),
        ("CreatedAt", "CREATED AT"),
        ("RunningFor", "CREATED"),
        ("State", "STATE"),
        ("Labels", "LABELS"),
        ("Mounts", "MOUNTS"),
        ("Networks", "NETWORKS"),
    ],
};

/// Docker's width of the command column.
pub(crate) const COMMAND_CHARS: usize = 20;

/// Lists the containers of the nodes that respond, and fails afterwards if one did not.
pub(super) fn run(args: &Ls, ctx: &mut Context) -> Result<(), CliError> {
    let mut filters = Filters::new(&args.filter);
    let nodes = select_nodes(&filters.take("node"), ctx)?;
    let last = args.last.and_then(|last| usize::try_from(last).ok()).filter(|last| *last > 0);
    let limit = last.or(args.latest.then_some(1));
    let path = format!("/containers/json?all={}&limit={}", args.all, limit.unwrap_or(0));
    let path = filters.append_to(&path)?;
    let results = nodes::request_all(&nodes, |client| client.get::<Vec<ContainerSummary>>(&path));
    let (mut containers, mut errors) = (Vec::new(), Vec::new());
    for (node, result) in nodes.iter().zip(results) {
        match result {
            Ok(list) => containers.extend(list.into_iter().map(|it| (node, it))),
            // Every node rejects an invalid filter.
            Err(error @ CliError::Daemon { status: 400, .. }) => return Err(error),
            Err(error) => errors.push(error.problem().prefixed(format!("{}: ", node.hostname))),
        }
    }
    containers.sort_by_key(|(_, it)| std::cmp::Reverse(it.created));
    containers.truncate(limit.unwrap_or(usize::MAX));
    let now = age::now_micros();
    let to_row = |(node, it): &(&NodeClient, _)| container_row(it, node, args.no_trunc, now);
    let rows: Vec<Row> = containers.iter().map(to_row).collect();
    ctx.print(&LISTING.text(&rows, args.format.as_deref(), args.quiet)?)?;
    report_errors(ctx, &errors)
}

/// The reachable nodes that `names` select by hostname, ID prefix or `self`; all if it is empty.
fn select_nodes(names: &[String], ctx: &Context) -> Result<Vec<NodeClient>, CliError> {
    let mut nodes = nodes::reachable(&ctx.client)?;
    let names = names.iter().map(|name| resolve_node(&ctx.client, name));
    let names: Vec<String> = names.collect::<Result<_, _>>()?;
    let is_named =
        |node: &NodeClient, name: &str| node.hostname == name || node.id.starts_with(name);
    if let Some(name) = names.iter().find(|name| !nodes.iter().any(|node| is_named(node, name))) {
        return Err(plain(
            Problem::new(format!("no such reachable node: {name}"))
                .separated_by(" ")
                .mention("(see", "skep node ls")
                .advise(" on a manager)"),
        ));
    }
    nodes.retain(|node| names.is_empty() || names.iter().any(|name| is_named(node, name)));
    Ok(nodes)
}

fn container_row(it: &ContainerSummary, node: &NodeClient, no_trunc: bool, now: i64) -> Row {
    let (id, image, command) = if no_trunc {
        (it.id.clone(), it.image.as_str(), it.command.clone())
    } else {
        (short_id(&it.id), strip_digest(&it.image), ellipsis(&it.command, COMMAND_CHARS))
    };
    let names: Vec<&str> = it.names.iter().map(|name| name.trim_start_matches('/')).collect();
    let mut cells = row([
        ("ID", id),
        ("Image", image.to_owned()),
        ("Command", format!("{command:?}")),
        ("State", it.state.to_string()),
        ("Status", it.status.clone()),
        ("Ports", it.ports.iter().map(port).collect::<Vec<_>>().join(", ")),
        ("Names", names.join(",")),
        ("Node", node.hostname.clone()),
    ]);
    cells.extend(details(it, now));
    with_labels(cells, &it.labels)
}

/// The cells that `compose ps` has too.
pub(crate) fn details(it: &ContainerSummary, now: i64) -> Row {
    let created = jiff::Timestamp::from_second(it.created).unwrap_or_default();
    let mount_name =
        |it: &MountPoint| if it.name.is_empty() { &it.source } else { &it.name }.clone();
    let networks: Vec<&str> = it.network_settings.networks.keys().map(String::as_str).collect();
    row([
        ("CreatedAt", created.strftime("%Y-%m-%d %H:%M:%S +0000 UTC").to_string()),
        ("RunningFor", age::ago(&created.to_string(), now)),
        ("Mounts", it.mounts.iter().map(mount_name).collect::<Vec<_>>().join(",")),
        ("Networks", networks.join(",")),
    ])
}

/// `80/tcp`, or `0.0.0.0:8080->80/tcp` if the port is published.
fn port(port: &SummaryPort) -> String {
    let private = format!("{}/{}", port.private_port, port.r#type);
    match port.public_port {
        0 => private,
        public => format!("{}->{private}", super::host_and_port(&port.ip, public)),
    }
}
