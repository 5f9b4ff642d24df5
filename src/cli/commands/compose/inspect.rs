//! The `compose` commands that show a project's events, images, usage, processes and volumes.

use serde_json::{Value, json};
use skep_base::units::human_size_3;
use skep_model::compose_labels::COMPOSE_VERSION;
use skep_model::engine::event::EventMessage;
use skep_model::engine::image::ImageInspect;
use skep_model::engine::state::RunState;
use skep_model::engine::volume::VolumeList;
use skep_model::image::reference::Reference;
use skep_model::label;
use skep_model::local_data::parse_volume_name;

use crate::args::compose_containers::{Events, Images, Stats, Version, Volumes};
use crate::args::container::ContainerCommand;
use crate::args::{system, usage};
use crate::client::nodes;
use crate::commands::{container, events, volume};
use crate::context::Context;
use crate::deploy::cluster;
use crate::deploy::deployed::{Deployed, name_of};
use crate::deploy::spec::{mounts, stack_of};
use crate::error::{CliError, plain};
use crate::output::age;
use crate::output::format::{Listing, row};
use crate::text::short_id;

const IMAGES: Listing<'_> = Listing {
    table: "{{.ContainerName}}\t{{.Repository}}\t{{.Tag}}\t{{.Platform}}\t{{.ID}}\t{{.Size}}\t{{.Created}}",
    quiet: "{{.ID}}",
    headings: &[
        ("ContainerName", "CONTAINER"),
        ("Repository", "REPOSITORY"),
        ("Tag", "TAG"),
        ("Platform", "PLATFORM"),
        ("ID", "IMAGE ID"),
        ("Size", "SIZE"),
        ("Created", "CREATED"),
    ],
};

pub(super) fn events(args: &Events, project: &Deployed, ctx: &mut Context) -> Result<(), CliError> {
    let filter =
        [("type", "container".to_owned()), ("label", cluster::label_filter(&project.name))];
    let filter = filter.map(|(key, value)| (key.to_owned(), value)).into();
    let (since, until, zone) = (args.since.clone(), args.until.clone(), age::local_zone());
    events::subscribe(&system::Events { filter, format: None, since, until }, ctx, &|line, ctx| {
        let mut event: EventMessage = crate::json::decode(line)?;
        let attributes = &mut event.actor.attributes;
        let service = label::SERVICE.get(attributes).unwrap_or_default().to_owned();
        if label::ONE_OFF.get(attributes) == Some(label::OneOff(true))
            || !(project.keys.is_empty() || project.selects(&service))
        {
            return Ok(());
        }
        attributes.retain(|key, _| !key.starts_with("com.docker.") && !key.starts_with("skep."));
        let text = events::default_line(&event, &zone);
        let object = json!({
            "action": event.action,
            "attributes": event.actor.attributes,
            "id": event.actor.id,
            "service": service,
            "time": text.split(' ').next(),
            "type": event.kind,
        });
        ctx.print_line(&if args.json { object.to_string() } else { text })
    })
}

pub(super) fn images(args: &Images, project: &Deployed, ctx: &mut Context) -> Result<(), CliError> {
    let (mut rows, mut ids) = (Vec::new(), Vec::new());
    for (container, node) in project.containers(&ctx.client)? {
        // A container that has never started has no image yet.
        let Some(id) = container.image_id.strip_prefix("sha256:") else { continue };
        let image: ImageInspect = node.get(&format!("/images/sha256:{id}/json"))?;
        let name = Reference::parse(&container.image).map_err(|it| plain(it.to_string()))?;
        rows.push(row([
            ("ContainerName", name_of(&container)),
            ("Repository", name.familiar_name()),
            ("Tag", name.tag().unwrap_or("latest").to_owned()),
            ("Platform", format!("{}/{}", image.os, image.architecture)),
            ("ID", short_id(id)),
            ("Size", human_size_3(image.size.unsigned_abs())),
            ("Created", age::ago(&image.created, age::now_micros())),
        ]));
        if !ids.iter().any(|it| it == id) {
            ids.push(id.to_owned());
        }
    }
    match args.format.as_deref() {
        _ if args.quiet => ids.iter().try_for_each(|id| ctx.print_line(id)),
        Some("json") => ctx.print_line(&Value::from(rows).to_string()),
        format => ctx.print(&IMAGES.text(&rows, format, false)?),
    }
}

pub(super) fn stats(args: &Stats, project: &Deployed, ctx: &mut Context) -> Result<(), CliError> {
    let containers =
        project.container_names(&ctx.client, &[RunState::Running, RunState::Paused])?;
    if containers.is_empty() {
        return ctx.print_error(&format!("No running container in project: {}", project.name));
    }
    let (format, no_stream, no_trunc) = (args.format.clone(), args.no_stream, args.no_trunc);
    container::run(
        ContainerCommand::Stats(usage::Stats { format, no_stream, no_trunc, containers }),
        ctx,
    )
}

pub(super) fn top(project: &Deployed, ctx: &mut Context) -> Result<(), CliError> {
    for container in project.container_names(&ctx.client, &[RunState::Running, RunState::Paused])? {
        ctx.print_line(&container)?;
        container::run(
            ContainerCommand::Top(usage::Top { container, ps_options: Vec::new() }),
            ctx,
        )?;
        ctx.print("\n")?;
    }
    Ok(())
}

pub(super) fn volumes(
    args: &Volumes,
    project: &Deployed,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let used: Vec<_> = project.selected().into_iter().flat_map(|it| mounts(&it.spec)).collect();
    let mut volumes = Vec::new();
    for node in nodes::reachable(&ctx.client)? {
        volumes.extend(node.client.get::<VolumeList>("/volumes")?.volumes);
    }
    volumes.retain(|volume| {
        stack_of(&volume.labels) == Some(&project.name)
            && project
                .services
                .iter()
                .all(|it| parse_volume_name(&volume.name, &it.spec.name).is_none())
            && (project.keys.is_empty() || used.iter().any(|it| it.source == volume.name))
    });
    volumes.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    volumes.dedup_by(|a, b| a.name == b.name);
    let rows: Vec<_> = volumes.iter().map(volume::volume_row).collect();
    ctx.print(&volume::LISTING.text(&rows, args.format.as_deref(), args.quiet)?)
}

pub(super) fn version(args: &Version, ctx: &mut Context) -> Result<(), CliError> {
    let own = env!("CARGO_PKG_VERSION");
    ctx.print_line(&match args.format.as_deref() {
        _ if args.short => COMPOSE_VERSION.to_owned(),
        None | Some("pretty") => {
            format!("Compose version v{COMPOSE_VERSION}, as provided by skep {own}")
        }
        Some("json") => json!({ "version": format!("v{COMPOSE_VERSION}") }).to_string(),
        Some(other) => {
            return Err(plain(format!("invalid --format {other:?}: use pretty or json")));
        }
    })
}
