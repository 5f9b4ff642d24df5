//! `system df`: the disk space that this node's images, containers and volumes use.

use serde_json::{Value, json};
use skep_base::units::{human_size, human_size_3};
use skep_model::engine::container::ContainerSummary;
use skep_model::engine::disk_usage::DiskUsage;
use skep_model::engine::image::ImageSummary;
use skep_model::engine::state::RunState;
use skep_model::engine::volume::Volume;
use skep_model::image::reference::strip_digest;

use super::image::image_rows;
use crate::args::system::Df;
use crate::context::{Context, Rendered};
use crate::error::CliError;
use crate::output::age;
use crate::output::format::{Listing, Row, row};
use crate::output::template::Template;
use crate::text::{ellipsis, short_id};

const SUMMARY: Listing<'_> = Listing {
    table: "{{.Type}}\t{{.TotalCount}}\t{{.Active}}\t{{.Size}}\t{{.Reclaimable}}",
    quiet: "",
    headings: &[("TotalCount", "TOTAL")],
};

const IMAGES: Listing<'_> = Listing {
    table: "{{.Repository}}\t{{.Tag}}\t{{.ID}}\t{{.CreatedSince}}\t{{.Size}}\t{{.SharedSize}}\t\
            {{.UniqueSize}}\t{{.Containers}}",
    quiet: "",
    headings: &[("ID", "IMAGE ID"), ("CreatedSince", "CREATED")],
};

const CONTAINERS: Listing<'_> = Listing {
    table: "{{.ID}}\t{{.Image}}\t{{.Command}}\t{{.LocalVolumes}}\t{{.Size}}\t{{.RunningFor}}\t\
            {{.Status}}\t{{.Names}}",
    quiet: "",
    headings: &[("ID", "CONTAINER ID"), ("RunningFor", "CREATED")],
};

const VOLUMES: Listing<'_> = Listing {
    table: "{{.Name}}\t{{.Links}}\t{{.Size}}",
    quiet: "",
    headings: &[("Name", "VOLUME NAME")],
};

/// Docker's width of the command column.
const COMMAND_CHARS: usize = 20;

pub(crate) fn run(args: &Df, ctx: &mut Context) -> Result<(), CliError> {
    let usage: DiskUsage = ctx.client.get("/system/df")?;
    let format = args.format.as_deref();
    if !args.verbose {
        return ctx.print(&SUMMARY.text(&summary_rows(&usage), format, false)?);
    }
    let images: Vec<Row> = usage.images.iter().flat_map(sized_image_rows).collect();
    let containers: Vec<Row> = usage.containers.iter().map(container_row).collect();
    let volumes: Vec<Row> = usage.volumes.iter().map(volume_row).collect();
    if let Some(format) = format.filter(|format| !matches!(*format, "" | "table")) {
        let all = json!({
            "Images": images, "Containers": containers, "Volumes": volumes, "BuildCache": [],
        });
        let template = Template::parse(if format == "json" { "{{json .}}" } else { format })?;
        return ctx.print(&Rendered(template.execute(all, "")? + "\n"));
    }
    for (title, listing, rows) in [
        ("Images", IMAGES, images),
        ("\nContainers", CONTAINERS, containers),
        ("\nLocal Volumes", VOLUMES, volumes),
    ] {
        ctx.print(&format!("{title} space usage:\n\n"))?;
        ctx.print(&listing.text(&rows, None, false)?)?;
    }
    Ok(())
}

/// One row for each type of object. The build cache is always empty, but scripts expect its row.
fn summary_rows(usage: &DiskUsage) -> [Row; 4] {
    let images = usage.images.iter().map(|it| (it.containers > 0, it.size - it.shared_size));
    let containers = usage.containers.iter().map(|it| (it.state == RunState::Running, it.size_rw));
    let volumes = usage.volumes.iter().filter_map(|it| it.usage_data.as_ref());
    [
        summary_row("Images", images, Some(usage.layers_size)),
        summary_row("Containers", containers, None),
        summary_row("Local Volumes", volumes.map(|it| (it.ref_count > 0, it.size)), None),
        summary_row("Build Cache", std::iter::empty(), None),
    ]
}

/// `objects` has, for each object, whether it is in use and the bytes that only it uses. `total`
/// replaces their sum if objects share space.
fn summary_row(name: &str, objects: impl Iterator<Item = (bool, i64)>, total: Option<i64>) -> Row {
    let (mut count, mut active, mut sum, mut reclaimable) = (0u64, 0u64, 0, 0);
    for (is_active, size) in objects {
        count += 1;
        active += u64::from(is_active);
        sum += bytes(size);
        reclaimable += if is_active { 0 } else { bytes(size) };
    }
    let total = total.map_or(sum, bytes);
    let share = reclaimable.saturating_mul(100).checked_div(total);
    let share = share.map(|percent| format!(" ({percent}%)")).unwrap_or_default();
    row([
        ("Type", name.to_owned()),
        ("TotalCount", count.to_string()),
        ("Active", active.to_string()),
        ("Size", human_size(total)),
        ("Reclaimable", human_size(reclaimable) + &share),
    ])
}

/// The API has −1 for an unknown size.
fn bytes(size: i64) -> u64 {
    u64::try_from(size).unwrap_or(0)
}

fn sized_image_rows(image: &ImageSummary) -> Vec<Row> {
    let cells = [
        ("SharedSize", human_size(bytes(image.shared_size))),
        ("UniqueSize", human_size(bytes(image.size - image.shared_size))),
        ("Containers", image.containers.to_string()),
    ];
    let mut rows = image_rows(image, false, false, age::now());
    for image_row in &mut rows {
        image_row.extend(cells.clone().map(|(name, text)| (name.to_owned(), Value::from(text))));
    }
    rows
}

fn container_row(container: &ContainerSummary) -> Row {
    let created = jiff::Timestamp::from_second(container.created).unwrap_or_default();
    let volumes = container.mounts.iter().filter(|mount| !mount.name.is_empty());
    row([
        ("ID", short_id(&container.id)),
        ("Image", strip_digest(&container.image).to_owned()),
        ("Command", format!("{:?}", ellipsis(&container.command, COMMAND_CHARS))),
        ("LocalVolumes", volumes.count().to_string()),
        ("Size", human_size_3(bytes(container.size_rw))),
        ("RunningFor", age::ago(&created.to_string(), age::now_micros())),
        ("Status", container.status.clone()),
        ("Names", container.names.concat().trim_start_matches('/').to_owned()),
    ])
}

fn volume_row(volume: &Volume) -> Row {
    let usage = volume.usage_data.clone().unwrap_or_default();
    row([
        ("Name", volume.name.clone()),
        ("Links", usage.ref_count.to_string()),
        ("Size", u64::try_from(usage.size).map_or_else(|_| "N/A".to_owned(), human_size)),
    ])
}
