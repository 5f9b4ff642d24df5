//! The `volume` subcommands.

use crate::base::units::human_size;
use crate::cli::args::volume::{Create, Inspect, Ls, Prune, Release, Rm, VolumeCommand};
use crate::cli::client::encode;
use crate::cli::client::query::{Filters, capitalize};
use crate::cli::context::{Context, confirm};
use crate::cli::error::{CliError, plain};
use crate::cli::output::format;
use crate::cli::output::format::{Listing, Row, row, with_labels};
use crate::cli::output::table::natural_cmp;
use crate::cli::service::create::labels;
use crate::cli::service::update::warn;
use crate::model::engine::volume::{
    ClusterVolume, ClusterVolumeList, Volume, VolumeCreate, VolumeList, VolumesPruneReport,
};

const LISTING: Listing<'_> = Listing {
    table: "{{.Driver}}\t{{.Name}}",
    quiet: "{{.Name}}",
    headings: &[
        ("Driver", "DRIVER"),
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
        ("Node", "NODE"),
        ("NodeID", "NODE ID"),
        ("NodeState", "NODE STATE"),
        ("Claimed", "CLAIMED"),
        ("Services", "SERVICES"),
        ("MovingTo", "MOVING TO"),
    ],
};

pub(crate) fn run(command: VolumeCommand, ctx: &mut Context) -> Result<(), CliError> {
    match command {
        VolumeCommand::Create(args) => create(args, ctx),
        VolumeCommand::Export(args) => super::volume_archive::export(&args, ctx),
        VolumeCommand::Import(args) => super::volume_archive::import(&args, ctx),
        VolumeCommand::Inspect(args) => inspect(&args, ctx),
        VolumeCommand::Ls(args) if args.cluster => list_cluster(&args, ctx),
        VolumeCommand::Ls(args) => list(&args, ctx),
        VolumeCommand::Move(args) => super::volume_move::run(&args, ctx),
        VolumeCommand::Prune(args) => prune(&args, ctx),
        VolumeCommand::Release(args) => release(&args, ctx),
        VolumeCommand::Rm(args) => remove(&args, ctx),
    }
}

fn create(args: Create, ctx: &mut Context) -> Result<(), CliError> {
    let request = VolumeCreate {
        name: args.name.unwrap_or_default(),
        driver: args.driver.unwrap_or_else(|| "local".to_owned()),
        driver_opts: labels(&args.opt),
        labels: labels(&args.label),
    };
    let volume: Volume = ctx.client.post_json("/volumes/create", &request)?;
    ctx.print_line(&volume.name)
}

fn inspect(args: &Inspect, ctx: &mut Context) -> Result<(), CliError> {
    let get = |name: &str| ctx.client.get_text(&format!("/volumes/{}", encode(name)));
    let (text, errors) = format::inspect_all("Volume", &args.volumes, args.format.as_deref(), get)?;
    ctx.print(&text)?;
    format::report_errors(ctx, &errors)
}

fn list(args: &Ls, ctx: &mut Context) -> Result<(), CliError> {
    let listed: VolumeList = ctx.client.get(&Filters::new(&args.filter).append_to("/volumes")?)?;
    warn(ctx, &listed.warnings)?;
    let mut volumes = listed.volumes;
    volumes.sort_by(|a, b| natural_cmp(&a.name, &b.name));
    let rows: Vec<Row> = volumes.iter().map(volume_row).collect();
    ctx.print(&LISTING.text(&rows, args.format.as_deref(), args.quiet)?)
}

fn volume_row(volume: &Volume) -> Row {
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
    let mut volumes = listed.volumes;
    volumes.sort_by(|a, b| {
        natural_cmp(&a.name, &b.name).then(natural_cmp(&a.node_name, &b.node_name))
    });
    if args.quiet {
        volumes.dedup_by(|a, b| a.name == b.name);
    }
    let rows: Vec<Row> = volumes.iter().map(cluster_volume_row).collect();
    let with_moves = format!("{}\t{{{{.MovingTo}}}}", CLUSTER_LISTING.table);
    let has_moves = volumes.iter().any(|volume| !volume.moving_to.is_empty());
    let table = if has_moves { &with_moves } else { CLUSTER_LISTING.table };
    ctx.print(&Listing { table, ..CLUSTER_LISTING }.text(
        &rows,
        args.format.as_deref(),
        args.quiet,
    )?)
}

fn cluster_volume_row(volume: &ClusterVolume) -> Row {
    row([
        ("Name", volume.name.clone()),
        ("Node", volume.node_name.clone()),
        ("NodeID", volume.node_id.clone()),
        ("NodeState", capitalize(&volume.node_state)),
        ("Claimed", if volume.claimed { "yes" } else { "no" }.to_owned()),
        ("Services", volume.services.join(",")),
        ("MovingTo", volume.moving_to.clone()),
    ])
}

fn release(args: &Release, ctx: &mut Context) -> Result<(), CliError> {
    let name = &args.volume;
    let listed: ClusterVolumeList = ctx.client.get("/skep/volumes")?;
    let copies = || listed.volumes.iter().filter(|volume| volume.name == *name);
    let unavailable =
        |copy: &ClusterVolume| matches!(copy.node_state.as_str(), "down" | "drained" | "removed");
    // If some claims are on unavailable nodes, the manager keeps the others.
    let keeps_others = copies().any(|copy| copy.claimed && unavailable(copy));
    let copies = copies().filter(|copy| unavailable(copy) || (copy.claimed && !keeps_others));
    let nodes: Vec<_> = copies.map(|copy| copy.node_name.as_str()).collect();
    if nodes.is_empty() {
        return Err(plain(format!(
            "no service has claimed a volume {name:?}: 'skep volume ls --cluster' lists the claims"
        )));
    }
    let warning = format!(
        "WARNING! The data of volume {name:?} stays behind on {}. Its services may then start on \
         another node, with an empty volume or an older copy.",
        nodes.join(", ")
    );
    if args.force {
        ctx.print_error(&warning)?;
    } else if !confirm(ctx, &warning)? {
        return Err(plain(format!("volume {name:?} was not released")));
    }
    ctx.client.post_empty(&format!("/skep/volumes/{}/release", encode(name)))?;
    ctx.print_line(name)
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
    ctx.print_line(&format!("Total reclaimed space: {}", human_size(bytes)))
}

/// Prunes volumes, lists them and returns the bytes freed.
pub(super) fn prune_matching(filters: &Filters, ctx: &mut Context) -> Result<u64, CliError> {
    let path = filters.append_to("/volumes/prune")?;
    let report: VolumesPruneReport =
        serde_json::from_str(&ctx.client.post_empty(&path)?).map_err(CliError::BadJson)?;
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
    let mut errors = Vec::new();
    for name in &args.volumes {
        let force = if args.force { "?force=1" } else { "" };
        match ctx.client.delete(&format!("/volumes/{}{force}", encode(name))) {
            Ok(_) => ctx.print_line(name)?,
            Err(error) => errors.push(error.to_string()),
        }
    }
    if errors.is_empty() { Ok(()) } else { Err(plain(errors.join("\n"))) }
}
