//! `compose down`.

use std::collections::BTreeSet;
use std::time::Duration;

use skep_compose::project::is_enabled;
use skep_compose::translate::default_image;
use skep_model::engine::service::Service;
use skep_model::image::reference::Reference;
use skep_model::label;
use skep_model::problem::Problem;

use crate::args::compose::Down;
use crate::client::{Client, encode, nodes};
use crate::context::Context;
use crate::deploy::apply::{project_files, stop, volumes};
use crate::deploy::cluster;
use crate::deploy::deployed::Deployed;
use crate::deploy::removal::{Removal, list_removals};
use crate::deploy::revision;
use crate::deploy::spec::{image_of, key_of, stack_of};
use crate::deploy::wait::wait_until_stopped;
use crate::error::{CliError, plain};
use crate::images;
use crate::json_progress::{Action, Resource};
use crate::poll::Poller;

/// How long the node may take to delete the removed containers of an image.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) fn run(args: &Down, project: &Deployed, ctx: &mut Context) -> Result<(), CliError> {
    let images = images(&ctx.client, project, args.rmi.as_deref())?;
    let is_restored = !images.is_empty() && project.client(&ctx.client).state()?.is_restored;
    let remove_orphans = args.remove_orphans
        || project.file.iter().any(|it| is_enabled(&it.environment, "COMPOSE_REMOVE_ORPHANS"));
    let mut removed = Vec::new();
    for service in &project.services {
        let key = key_of(&service.spec);
        let is_inactive = project.file.iter().any(|it| it.inactive.contains_key(key));
        let is_orphan = !is_inactive
            && project
                .file
                .iter()
                .any(|file| file.root.entries_at("services").all(|entry| entry.0 != key));
        // `run` enables the profile of its service, which this command may not have.
        let is_run = project.keys.is_empty() && is_inactive && service.spec.kind().is_one_off();
        if project.selects(key) || is_run || (is_orphan && remove_orphans) {
            removed.push(service);
        } else if project.keys.is_empty() {
            let flag = if is_inactive { "--profile" } else { "--remove-orphans" };
            let name = &service.spec.name;
            ctx.print_note(
                &Problem::new(format!("Keeping service {name}: {flag} removes it")).about(name),
            )?;
        }
    }
    if args.dry_run {
        preview(args, project, &removed, ctx)?;
    } else {
        remove(args, project, &removed, ctx)?;
    }
    let images = without_shared(images, &project.name, is_restored, ctx)?;
    remove_images(ctx, &images, args.dry_run)
}

/// Removes the services, the objects that only they use, and their volumes if the user asks for that.
fn remove(
    args: &Down,
    project: &Deployed,
    removed: &[&Service],
    ctx: &mut Context,
) -> Result<(), CliError> {
    stop::remove(ctx, &project.name, removed, args.timeout)?;
    // An interrupted command may have removed services whose containers still run.
    wait_until_stopped(ctx, &project.name, |id| project.services.iter().all(|it| it.id != id))?;
    let objects = list_removals(&ctx.client, &project.name)?;
    objects.iter().filter(|it| it.kind != "service").try_for_each(|it| it.apply_if_unused(ctx))?;
    if removed.len() == project.services.len() {
        revision::forget_refusals(&ctx.client, &project.name)?;
    }
    if args.volumes {
        volumes::remove(ctx, project, removed, false)?;
    }
    if args.volumes && removed.len() == project.services.len() {
        project_files::store(&project.name, &<_>::default(), ctx)?;
        // The volumes of a service that an earlier command has removed may remain.
        let recorded = cluster::removed_services(&ctx.client, &project.name)?;
        if recorded.iter().all(|it| project.selects(key_of(it))) {
            ctx.client.delete(&cluster::record_path(&project.name))?;
        }
    }
    Ok(())
}

/// Says what [`remove`] would change.
fn preview(
    args: &Down,
    project: &Deployed,
    removed: &[&Service],
    ctx: &mut Context,
) -> Result<(), CliError> {
    removed.iter().try_for_each(|service| Removal::of_service(service).preview(ctx))?;
    let mut remaining: Vec<Service> = ctx.client.get("/services")?;
    remaining.retain(|service| removed.iter().all(|it| it.id != service.id));
    for object in list_removals(&ctx.client, &project.name)? {
        if object.kind != "service" && !remaining.iter().any(|it| object.is_used_by(it)) {
            object.preview(ctx)?;
        }
    }
    if args.volumes { volumes::remove(ctx, project, removed, true) } else { Ok(()) }
}

/// Leaves out the images of other projects' services. A node refuses only to remove the image of a
/// container, but a service may need its image on any node. For a restored project, the services of
/// projects that are down count too, because one of them may be its original.
fn without_shared(
    mut names: BTreeSet<String>,
    project: &str,
    is_restored: bool,
    ctx: &mut Context,
) -> Result<BTreeSet<String>, CliError> {
    if names.is_empty() {
        return Ok(names);
    }
    let services: Vec<Service> = ctx.client.get("/services")?;
    let mut others = Vec::from_iter(services.into_iter().map(|service| service.spec));
    others.retain(|spec| stack_of(&spec.labels) != Some(project));
    if is_restored {
        let projects = project_files::list(&ctx.client)?;
        for other in projects.iter().filter(|other| *other != project) {
            others.extend(cluster::removed_services(&ctx.client, other)?);
        }
    }
    for other in &others {
        let Some(tag) = tag_of(image_of(other)) else { continue };
        let is_shared = |name: &String| tag_of(name).is_some_and(|own| own == tag);
        if let Some(name) = names.iter().find(|name| is_shared(name)) {
            ctx.print_line(&format!("Keeping image {name}: service {} uses it", other.name))?;
        }
        names.retain(|name| !is_shared(name));
    }
    Ok(names)
}

fn tag_of(image: &str) -> Option<String> {
    Reference::parse(image).ok().map(|it| it.without_digest().with_default_tag().canonical())
}

/// The images that `--rmi` selects, and the digests that the services had under their tags.
fn images(
    client: &Client,
    project: &Deployed,
    kind: Option<&str>,
) -> Result<BTreeSet<String>, CliError> {
    let is_all = match kind {
        None => return Ok(BTreeSet::new()),
        Some(kind @ ("all" | "local")) => kind == "all",
        Some(other) => return Err(plain(format!("invalid --rmi {other:?}: use all or local"))),
    };
    let in_file = project.file.iter().flat_map(|it| it.root.entries_at("services"));
    let in_file = in_file.filter(|it| project.selects(it.0)).map(|it| (it.0, it.1.str_at("image")));
    let deployed = project
        .selected()
        .into_iter()
        .map(|it| (key_of(&it.spec), label::FILE_IMAGE.get(&it.spec.labels)));
    let select = |(key, image): (&str, Option<&str>)| {
        let built = default_image(&project.name, key);
        Some(image.unwrap_or(&built).to_owned()).filter(|it| is_all || *it == built)
    };
    let mut names: BTreeSet<_> = in_file.chain(deployed).filter_map(select).collect();
    let removed = cluster::removed_services(client, &project.name)?;
    for spec in project.selected().into_iter().map(|it| &it.spec).chain(&removed) {
        if is_all && label::FILE_IMAGE.get(&spec.labels).is_some_and(|it| names.contains(it)) {
            names.insert(image_of(spec).to_owned());
        }
    }
    Ok(names)
}

/// Acts on all nodes, because the next `up` would use any copy that remains.
fn remove_images(
    ctx: &mut Context,
    names: &BTreeSet<String>,
    is_dry_run: bool,
) -> Result<(), CliError> {
    if names.is_empty() {
        return Ok(());
    }
    let own = ctx.client.brief_info()?.swarm.node_id;
    for node in nodes::reachable(&ctx.client)? {
        let place = if node.id == own { String::new() } else { format!(" on {}", node.hostname) };
        let mut reported = BTreeSet::new();
        for name in names {
            let result = match is_dry_run {
                true if images::inspect(&node.client, name).is_none() => continue,
                true => Ok(()),
                false => remove_image(&node.client, name),
            };
            let (verb, reason) = match result {
                Ok(()) => {
                    ctx.emit(Resource::new("image", name).change(Action::Remove))?;
                    (if is_dry_run { "Would remove" } else { "Removing" }, Problem::default())
                }
                Err(CliError::Daemon { status: 403 | 409, problem, .. }) => {
                    ("Keeping", problem.prefixed(": "))
                }
                Err(error) if error.is_not_found() => continue,
                Err(error) => return Err(error),
            };
            if reported.insert(tag_of(name)) {
                ctx.print_note(&reason.prefixed(format!("{verb} image {name}{place}")))?;
            }
        }
    }
    Ok(())
}

/// As in Compose, an image that is still in use is no error for the command.
fn remove_image(node: &Client, name: &str) -> Result<(), CliError> {
    let poller = Poller::every(POLL_INTERVAL).with_timeout(CLEANUP_TIMEOUT);
    poller.until_some(|| match node.delete(&format!("/images/{}", encode(name))) {
        Err(CliError::Daemon { status: 409, .. }) if !poller.is_expired() => Ok(None),
        result => result.map(|_response| Some(())),
    })
}
