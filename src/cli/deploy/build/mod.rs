//! Builds the images of a stack with a program on this machine, and loads them into the cluster.
//!
//! A loaded image carries the builder's image IDs in a label. If a build returns the same IDs,
//! nothing is exported or sent.
//!
//! All platforms are built under the image's own tag, so the builder keeps no other tags. Docker's
//! containerd store drops an image that loses its tag, so each export directly follows its build.
//! For the same reason, a base image from another service is built again for each platform.
//!
//! skep also sets the image's date, so its ID differs from the builder's. No registry is asked for
//! an image that is named `PROJECT-SERVICE` because its service has no `image`.

mod bases;
mod builder;
mod cache_keys;
mod image;
mod layout;

use std::collections::BTreeMap;

use skep_compose::stack::{Build, ResolveImage, Service, Stack};
use skep_model::engine::node::Node;
use skep_model::engine::service::{ServiceCheck, ServiceSpec};
use skep_model::image::platform::Platform;
use skep_model::image::reference::Reference;

use self::builder::Builder;
use self::image::ImageBuild;
use super::options::{BuildPolicy, DeployOptions};
use super::spec::{container, image_of};
use crate::client::{Client, encode};
use crate::context::Context;
use crate::credentials::registry_auth;
use crate::error::{CliError, plain};
use crate::json_progress::{Action, Resource};
use crate::message::own_name;

/// Builds what `options` asks for, and marks the services whose images come from a build.
pub(crate) fn run(
    ctx: &mut Context,
    stack: &mut Stack,
    options: &DeployOptions,
) -> Result<(), CliError> {
    // A deploy that builds nothing needs no builder.
    let mut found_builder = None;
    let mut built = BTreeMap::new();
    for service in dependencies_first(stack).into_iter().filter(|it| !it.is_skipped) {
        let (image, Some(build)) = (tag(service), &service.build) else { continue };
        if built.get(&image).is_some_and(|first| first != build) {
            let name = own_name(&service.spec.name);
            ctx.print_error(&format!(
                "WARNING: {name} uses another service's build of {image}: give it its own image name"
            ))?;
        }
        if built.contains_key(&image) || !is_due(&ctx.client, service, build, options)? {
            continue;
        }
        let platforms = platforms(&ctx.client, stack, &image, build)?;
        let names: Vec<_> = platforms.iter().map(Platform::to_string).collect();
        let verb = if options.dry_run { "Would build" } else { "Building" };
        ctx.print_line(&format!("{verb} image {image} for {}", names.join(", ")))?;
        ctx.flush()?;
        let resource = Resource::new("image", &image);
        ctx.emit([resource.begin(Action::Build)])?;
        if !options.dry_run {
            let builder = match found_builder.take() {
                Some(builder) => builder,
                None => Builder::find()?,
            };
            found_builder = Some(builder.clone());
            let bases = &bases::of(stack, service);
            ImageBuild { builder, service, build, bases }.run(ctx, &platforms).map_err(
                |error| plain(error.problem().prefixed(format!("cannot build {image}: "))),
            )?;
        }
        ctx.emit([resource.end(Action::Build)])?;
        built.insert(image, build.clone());
    }
    for service in &mut stack.services {
        service.is_rebuilt = built.contains_key(&tag(service));
        service.is_built |= service.is_rebuilt;
    }
    Ok(())
}

/// A Dockerfile may start from the image of a service that it depends on.
fn dependencies_first(stack: &Stack) -> Vec<&Service> {
    let (mut rest, mut sorted): (Vec<&Service>, _) = (stack.services.iter().collect(), Vec::new());
    while !rest.is_empty() {
        let is_left = |name: &String| rest.iter().any(|it| it.spec.name == *name);
        let has_contexts = |service: &&Service| {
            !service.build.iter().flat_map(|build| &build.context_services).any(is_left)
        };
        let is_ready = |service: &&Service| {
            has_contexts(service)
                && !service.depends_on.iter().any(|dependency| is_left(&dependency.service))
        };
        let next = rest.iter().position(is_ready).or_else(|| rest.iter().position(has_contexts));
        sorted.push(rest.remove(next.unwrap_or(0)));
    }
    sorted
}

fn tag(service: &Service) -> String {
    let name = image_of(&service.spec);
    Reference::parse(name).map_or_else(|_| name.to_owned(), |it| it.with_default_tag().to_string())
}

fn is_due(
    client: &Client,
    service: &Service,
    build: &Build,
    options: &DeployOptions,
) -> Result<bool, CliError> {
    let (image, may_build) = (tag(service), options.build != BuildPolicy::Never);
    if options.build == BuildPolicy::Always || (build.is_forced && may_build) {
        if image.contains('@') {
            return Err(plain(format!("cannot build {image}: remove the digest from its name")));
        }
        return Ok(true);
    }
    if image_of(&check(client, service)?.spec).contains('@') {
        return Ok(false);
    }
    if service.is_built && !may_build {
        return Err(plain(format!("no node has the image {image}: omit --no-build")));
    }
    if service.is_built
        || !may_build
        || options.resolve_image.or(service.resolve_image) == Some(ResolveImage::Never)
    {
        return Ok(may_build);
    }
    // As in Compose, a named image is pulled if its registry has it.
    let client = client.with_registry_auth(registry_auth::header(&image)?.as_deref());
    Ok(client.get_text(&format!("/distribution/{}/json", encode(&image))).is_err())
}

/// The nodes that the service's constraints admit, and the cluster's digest for its tag.
fn check(client: &Client, service: &Service) -> Result<ServiceCheck, CliError> {
    let mut spec = ServiceSpec { name: service.spec.name.clone(), ..ServiceSpec::default() };
    spec.task_template.placement.clone_from(&service.spec.task_template.placement);
    container(&mut spec).image = tag(service);
    client.post_json("/skep/services/check?replace=1&presentImage=never", &spec)
}

/// The platforms that the file names, or else those of the nodes that may run the image.
fn platforms(
    client: &Client,
    stack: &Stack,
    image: &str,
    build: &Build,
) -> Result<Vec<Platform>, CliError> {
    let mut platforms = build.platforms.clone();
    let nodes: Vec<Node> = client.get("/nodes")?;
    for service in stack.services.iter().filter(|it| tag(it) == image) {
        let admitted = check(client, service)?.nodes;
        if !build.platforms.is_empty() {
            continue;
        }
        let nodes = nodes.iter().filter(|it| admitted.contains(&it.id));
        platforms
            .extend(nodes.filter_map(|it| Platform::parse(&it.description.platform.architecture)));
    }
    platforms.sort_by_key(Platform::to_string);
    platforms.dedup();
    if platforms.is_empty() {
        return Err(plain(format!(
            "cannot build {image}: no node satisfies its constraints; correct them, or set build.platforms"
        )));
    }
    Ok(platforms)
}
