//! The `volume` subcommands.

use skep_base::units::human_size;
use skep_model::data_name::DataName;
use skep_model::engine::node::Node;
use skep_model::engine::standby::Standby;
use skep_model::engine::system::Info;
use skep_model::engine::volume::{
    ClusterVolume, ClusterVolumeList, STATUS_NODE, Volume, VolumeCreate, VolumeList,
    VolumesPruneReport,
};
use skep_model::problem::Problem;

use super::service::flags::labels;
use super::service::update::warn;
use crate::args::volume::{AcceptDisk, Create, Inspect, Ls, Prune, Rm, VolumeCommand};
use crate::client::query::Filters;
use crate::client::{Client, encode};
use crate::context::{Context, confirm};
use crate::error::{CliError, error_line, plain};
use crate::json;
use crate::output::format::{self, Listing, Row, row, with_labels};
use crate::output::table::natural_cmp;
use crate::text::capitalize;

/// How long a note waits for the list of other nodes' volumes, as without a quorum.
const LOOKUP_TIMEOUT_SECS: u64 = 2;

pub(super) const LISTING: Listing<'_> = Listing {
    table: "{{.Driver}}\t{{.Name}}",
    quiet: "{{.Name}}",
    headings: &[
        ("Name", "VOLUME NAME"),
        ("Mountpoint", "MOUNTPOINT"),
        ("Scope", "SCOPE"),
        ("Labels", "LABELS"),
        ("Label", ""),
        ("Size", "SIZE"),
    ],
};

const CLUSTER_LISTING: Listing<'_> = Listing {
    table: "{{.Name}}\t{{.Node}}\t{{.NodeState}}\t{{.Claimed}}\t{{.Services}}",
    quiet: "{{.Name}}",
    headings: &[
        ("Name", "VOLUME NAME"),
        ("NodeID", "NODE ID"),
        ("MovingTo", "MOVING TO"),
        ("Generation", "GENERATION"),
        ("Problem", "PROBLEM"),
        ("Standby", "STANDBY"),
    ],
};

pub(crate) fn run(command: VolumeCommand, ctx: &mut Context) -> Result<(), CliError> {
    match command {
        VolumeCommand::AcceptDisk(args) => accept_disk(&args, ctx),
        VolumeCommand::ClearAlarm(args) => super::standby::alarm::clear(&args, ctx),
        VolumeCommand::Create(args) => create(args, ctx),
        VolumeCommand::Export(args) => super::volume_archive::export(&args, ctx),
        VolumeCommand::Import(args) => super::volume_archive::import(&args, ctx),
        VolumeCommand::Inspect(args) => inspect(&args, ctx),
        VolumeCommand::Ls(args) if args.cluster || args.binds => list_cluster(&args, ctx),
        VolumeCommand::Ls(args) => list(&args, ctx),
        VolumeCommand::Move(args) => super::volume_move::run(&args, ctx),
        VolumeCommand::Prune(args) => prune(&args, ctx),
        VolumeCommand::Release(args) => super::volume_release::run(&args, ctx),
        VolumeCommand::History(args) => super::standby::history::list(&args, ctx),
        VolumeCommand::Promote(args) => super::standby::promote(&args, ctx),
        VolumeCommand::Restore(args) => super::standby::history::restore(&args, ctx),
        VolumeCommand::Standby(args) => super::standby::run(args.command, ctx),
        VolumeCommand::Synchronize(args) => super::volume_sync::run(&args, ctx),
        VolumeCommand::Rm(args) => remove(&args, ctx),
    }
}

fn accept_disk(args: &AcceptDisk, ctx: &mut Context) -> Result<(), CliError> {
    let client = match &args.node {
        Some(node) => client_for(&ctx.client, node)?,
        None => ctx.client.clone(),
    };
    let name = super::standby::normalize(&args.volume);
    let path = format!("/skep/accept-disk?name={}", encode(name.as_str()));
    let accepted: Vec<DataName> = client.post_json(&path, &())?;
    accepted.iter().try_for_each(|name| ctx.print_line(name.as_str()))?;
    ctx.print_error("The services that wait for this data start within a minute.")
}

fn create(args: Create, ctx: &mut Context) -> Result<(), CliError> {
    if args.name.is_some() && args.volume.is_some() {
        return Err(plain("the volume has two names: omit --name or the argument"));
    }
    let request = VolumeCreate {
        name: args.volume.or(args.name).unwrap_or_default(),
        driver: args.driver.unwrap_or_else(|| "local".to_owned()),
        driver_opts: labels(&args.opt),
        labels: labels(&args.label),
    };
    let volume: Volume = ctx.client.post_json("/volumes/create", &request)?;
    ctx.print_line(&volume.name)
}

fn inspect(args: &Inspect, ctx: &mut Context) -> Result<(), CliError> {
    let get = |name: &str| {
        let path = super::standby::normalize(name);
        let text = match path.is_bind() {
            true => inspect_bind(&path, &ctx.client)?,
            false => ctx
                .client
                .get_text(&format!("/volumes/{}", encode(name)))
                .map_err(|error| suggest_bind(error, &path, &ctx.client))?,
        };
        let volume: Volume = json::decode(&text)?;
        if let Some(node) = volume.status.get(STATUS_NODE) {
            error_line(&format!("Volume {name} and its mount point are on {node}."))?;
        }
        Ok(text)
    };
    let (text, errors) = format::inspect_all("Volume", &args.volumes, args.format.as_deref(), get)?;
    ctx.print(&text)?;
    format::report_errors(ctx, &errors)
}

/// The volumes of all nodes. A worker, and a manager without a quorum, have no such list.
fn cluster_volumes(client: &Client) -> Result<ClusterVolumeList, CliError> {
    client.get_within("/skep/volumes", LOOKUP_TIMEOUT_SECS)
}

/// Adds the spelling `./NAME` to the error for a missing volume, if services use that path.
fn suggest_bind(error: CliError, name: &DataName, client: &Client) -> CliError {
    let listed = error.is_not_found().then(|| cluster_volumes(client).ok()).flatten();
    if listed.is_none_or(|listed| super::binds::check_not_meant(name, &listed).is_ok()) {
        return error;
    }
    error.with_suffix(&format!(": write ./{name} for the bind source in this directory"))
}

/// A bind source in the form of a volume, on the node on which services use it.
fn inspect_bind(path: &DataName, client: &Client) -> Result<String, CliError> {
    let mut binds = cluster_volumes(client)?.binds.into_iter();
    let Some(bind) = binds.find(|bind| bind.name == *path && bind.claimed) else {
        let problem = Problem::new(format!("no service stores data in {path}"))
            .run("see", "skep volume ls --binds");
        return Err(CliError::Daemon { status: 404, code: <_>::default(), problem });
    };
    let volume = Volume {
        name: path.to_string(),
        driver: "local".to_owned(),
        mountpoint: path.to_string(),
        scope: "local".to_owned(),
        status: [(STATUS_NODE.to_owned(), bind.node_label())].into(),
        ..Volume::default()
    };
    serde_json::to_string(&volume).map_err(CliError::BadJson)
}

fn list(args: &Ls, ctx: &mut Context) -> Result<(), CliError> {
    let listed: VolumeList = ctx.client.get(&Filters::new(&args.filter).append_to("/volumes")?)?;
    warn(ctx, &listed.warnings)?;
    let mut volumes = listed.volumes;
    volumes.sort_by(|a, b| natural_cmp(&a.name, &b.name));
    let rows: Vec<Row> = volumes.iter().map(volume_row).collect();
    ctx.print(&LISTING.text(&rows, args.format.as_deref(), args.quiet)?)?;
    mention_other_nodes(ctx)
}

pub(super) fn volume_row(volume: &Volume) -> Row {
    let cells = row([
        ("Driver", volume.driver.clone()),
        ("Name", volume.name.clone()),
        ("Mountpoint", volume.mountpoint.clone()),
        ("Scope", volume.scope.clone()),
        ("Size", "N/A".to_owned()),
    ]);
    with_labels(cells, &volume.labels)
}

fn list_cluster(args: &Ls, ctx: &mut Context) -> Result<(), CliError> {
    let listed: ClusterVolumeList =
        ctx.client.get(&Filters::new(&args.filter).append_to("/skep/volumes")?)?;
    warn(ctx, &listed.warnings)?;
    let mut volumes = if args.cluster { listed.volumes } else { Vec::new() };
    volumes.extend(listed.binds.into_iter().filter(|_| args.binds));
    volumes.sort_by(|a, b| {
        natural_cmp(a.name.as_str(), b.name.as_str()).then(natural_cmp(&a.node_name, &b.node_name))
    });
    if args.quiet {
        volumes.dedup_by(|a, b| a.name == b.name);
    }
    let rows: Vec<Row> =
        volumes.iter().map(|it| cluster_volume_row(it, &listed.standbys)).collect();
    let has_moves = volumes.iter().any(|volume| !volume.moving_to.is_empty());
    let moves = if has_moves { "\t{{.MovingTo}}" } else { "" };
    let standbys = if listed.standbys.is_empty() { "" } else { "\t{{.Standby}}" };
    let table = &[CLUSTER_LISTING.table, moves, standbys].concat();
    ctx.print(&Listing { table, ..CLUSTER_LISTING }.text(
        &rows,
        args.format.as_deref(),
        args.quiet,
    )?)
}

fn cluster_volume_row(volume: &ClusterVolume, standbys: &[Standby]) -> Row {
    let standbys =
        standbys.iter().filter(|it| it.holder_id == volume.node_id && it.covers(&volume.name));
    row([
        ("Standby", standbys.map(super::standby::summary).collect::<Vec<_>>().join("; ")),
        ("Name", volume.name.to_string()),
        ("Node", volume.node_name.clone()),
        ("NodeID", volume.node_id.clone()),
        ("NodeState", capitalize(volume.node_state.as_str())),
        ("Claimed", if volume.claimed { "yes" } else { "no" }.to_owned()),
        ("Services", volume.services.join(",")),
        ("MovingTo", volume.moving_to.clone()),
        ("Generation", volume.generation.to_string()),
        ("Problem", volume.problem.to_string()),
    ])
}

fn prune(args: &Prune, ctx: &mut Context) -> Result<(), CliError> {
    let scope = if args.all { "all" } else { "anonymous" };
    let warning = format!(
        "WARNING! This will remove {scope} local volumes not used by a container or a service."
    );
    if !args.force && !confirm(ctx, &warning)? {
        return Ok(());
    }
    let mut filters = Filters::new(&args.filter);
    if args.all {
        filters = filters.with("all", "true");
    }
    let bytes = prune_matching(&filters, ctx)?;
    ctx.print_line(&format!("Total reclaimed space: {}", human_size(bytes)))?;
    mention_other_nodes(ctx)
}

/// Prunes volumes, lists them and returns the bytes freed.
pub(super) fn prune_matching(filters: &Filters, ctx: &mut Context) -> Result<u64, CliError> {
    let path = filters.append_to("/volumes/prune")?;
    let report: VolumesPruneReport = json::decode(&ctx.client.post_empty(&path)?)?;
    if !report.volumes_deleted.is_empty() {
        ctx.print_line("Deleted Volumes:")?;
        for name in &report.volumes_deleted {
            ctx.print_line(name)?;
        }
        ctx.print_line("")?;
    }
    Ok(report.space_reclaimed)
}

fn remove(args: &Rm, ctx: &mut Context) -> Result<(), CliError> {
    let client = match &args.node {
        Some(node) => client_for(&ctx.client, node)?,
        None => ctx.client.clone(),
    };
    let query = format!("force={}&local={}", args.force, args.node.is_some());
    let mut errors = Vec::new();
    for name in &args.volumes {
        match client.delete(&format!("/volumes/{}?{query}", encode(name))) {
            Ok(_) => ctx.print_line(name)?,
            Err(error) => errors.push(error.problem()),
        }
    }
    if errors.is_empty() { Ok(()) } else { Err(plain(Problem::join(errors, "\n"))) }
}

/// A client for the named node. A worker can name only itself.
fn client_for(client: &Client, node: &str) -> Result<Client, CliError> {
    let Info { name, swarm, .. } = client.brief_info()?;
    if node == "self" || node == swarm.node_id || (node == name && !swarm.control_available) {
        return Ok(client.clone());
    }
    Ok(client.on_node(&client.get::<Node>(&format!("/nodes/{}", encode(node)))?.id))
}

/// Names the other nodes that have volumes, if the daemon is a manager and has a leader.
fn mention_other_nodes(ctx: &mut Context) -> Result<(), CliError> {
    ctx.flush()?;
    let listed = ctx.client.get_within::<ClusterVolumeList>("/skep/volumes", LOOKUP_TIMEOUT_SECS);
    let Ok((listed, info)) = listed.and_then(|it| Ok((it, ctx.client.brief_info()?))) else {
        return Ok(());
    };
    let others = listed.volumes.iter().filter(|it| it.node_id != info.swarm.node_id);
    let mut nodes: Vec<_> = others.map(ClusterVolume::node_label).collect();
    if nodes.is_empty() {
        return Ok(());
    }
    nodes.sort();
    nodes.dedup();
    let nodes = nodes.join(", ");
    ctx.print_error(&format!(
        "The volumes on {nodes} are not included: see 'skep volume ls --cluster'."
    ))
}
