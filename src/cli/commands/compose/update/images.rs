//! Looks up and pulls the images of an update.

use super::change::Change;
use crate::base::collections::BTreeSet;
use crate::cli::client::{Client, Payload, encode, nodes};
use crate::cli::context::Context;
use crate::cli::credentials::registry_auth;
use crate::cli::deploy::spec::{container, image_of};
use crate::cli::deploy::wait::snapshot::Snapshot;
use crate::cli::error::{CliError, plain};
use crate::cli::images::{Lookup, pin};
use crate::cli::output::pull_progress;
use crate::compose::stack::LABEL_IMAGE;
use crate::model::engine::image::ImageInspect;
use crate::model::engine::service::{Service, ServiceSpec};
use crate::model::image::reference::{has_tag, strip_digest};
use crate::model::verdict::Verdict;

/// A node that is silent for this long counts as unreachable.
pub(super) const NODE_TIMEOUT_SECS: u64 = 10;

const WATCHTOWER: &str = "com.centurylinklabs.watchtower.enable";

/// Why the service does not follow a tag in a registry.
pub(super) fn exemption(
    client: &Client,
    service: &Service,
    snapshot: &Snapshot,
) -> Option<&'static str> {
    let (image, labels) = (image_of(&service.spec), &service.spec.labels);
    let is_loaded = || {
        let on_node = |node| inspect(&client.on_node(node), image);
        let found = inspect(client, image)
            .or_else(|| nodes_of(&service.id, snapshot).into_iter().find_map(on_node));
        found.is_some_and(|found| found.repo_digests.is_empty())
    };
    let mut container_labels =
        service.spec.task_template.container_spec.iter().map(|it| &it.labels);
    if service.spec.update_labels().is_disabled {
        Some("its pull_policy allows no pull")
    } else if container_labels
        .any(|labels| labels.get(WATCHTOWER).is_some_and(|value| value == "false"))
    {
        Some("its label excludes it from Watchtower's updates")
    } else if labels.get(LABEL_IMAGE).is_some_and(|name| name.contains('@'))
        || !has_tag(strip_digest(image))
    {
        Some("its image is pinned to a digest")
    } else if is_loaded() {
        Some("its image was built or loaded")
    } else if !image.contains('@') {
        Some("it has no digest to roll back to; 'up -d --pull always' records one")
    } else {
        None
    }
}

pub(super) fn inspect(node: &Client, image: &str) -> Option<ImageInspect> {
    node.get_within(&format!("/images/{}/json", encode(image)), NODE_TIMEOUT_SECS).ok()
}

/// Pins `spec` to the digest that its tag has now.
pub(super) fn look_up(spec: &mut ServiceSpec, ctx: &mut Context) -> Result<(), CliError> {
    let tag = strip_digest(image_of(spec)).to_owned();
    let login = registry_auth::header_or_warn(ctx, &tag)?;
    container(spec).image.clone_from(&tag);
    match pin(ctx, &mut spec.task_template, true, login.as_deref())? {
        Lookup::Done => Ok(()),
        Lookup::Skipped | Lookup::NotFound | Lookup::Failed => Err(plain(format!(
            "cannot look up {tag} for service {}, so nothing was updated: try again later, or name \
             the other services",
            spec.name
        ))),
    }
}

/// Pulls by digest on the nodes of the services, so that the update needs no registry once it has
/// begun. This manager pulls for a node that cannot, such as a worker without the stored login.
pub(super) fn pull(
    changes: &[Change],
    before: &Snapshot,
    ctx: &mut Context,
) -> Result<(), CliError> {
    for change in changes.iter().filter(|change| change.has_new_image()) {
        let (image, manager) = (image_of(&change.new), ctx.client.clone());
        ctx.print_line(&format!("Pulling {} for service {}", strip_digest(image), change.name()))?;
        let nodes = nodes_of(&change.id, before);
        if nodes.is_empty()
            || nodes.iter().any(|node| pull_on(&manager.on_node(node), image, ctx).is_err())
        {
            pull_on(&manager, image, ctx).map_err(|error| {
                plain(format!("cannot pull {image}, so nothing was updated: {error}"))
            })?;
        }
    }
    Ok(())
}

/// Pulls the previous images that no node has any more, as after `image prune --all`.
pub(super) fn pull_previous(changes: &[Change], ctx: &mut Context) -> Result<(), CliError> {
    let (nodes, manager) = (nodes::reachable(&ctx.client)?, ctx.client.clone());
    for image in changes.iter().map(|change| image_of(&change.old)) {
        if nodes.iter().all(|node| inspect(&node.client, image).is_none()) {
            pull_on(&manager, image, ctx).map_err(|error| {
                plain(format!("no node has {image}, and its pull has failed: {error}"))
            })?;
        }
    }
    Ok(())
}

fn pull_on(node: &Client, image: &str, ctx: &mut Context) -> Result<(), CliError> {
    if inspect(node, image).is_some() {
        return Ok(());
    }
    let node = node.with_registry_auth(registry_auth::header_or_warn(ctx, image)?.as_deref());
    let path = format!("/images/create?fromImage={}&storedAuth=1", encode(image));
    let quiet = !ctx.is_terminal;
    pull_progress::render(node.stream("POST", &path, Payload::None)?.body, ctx, quiet)
}

/// The IDs of the nodes on which the service with this ID runs or has completed.
fn nodes_of<'a>(service: &'a str, snapshot: &'a Snapshot) -> BTreeSet<&'a str> {
    let tasks = snapshot.tasks_of(service).filter(|task| !task.node_id.is_empty());
    let tasks = tasks.filter(|task| !task.has_ended() || task.verdict == Verdict::Completed);
    tasks.map(|task| task.node_id.as_str()).collect()
}
