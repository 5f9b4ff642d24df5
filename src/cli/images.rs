//! Pulls an image, or pins a service's image to the digest of its tag as Docker's client does.

use std::collections::BTreeSet;

use skep_model::engine::image::{DistributionInspect, ImageInspect, ImageVariants};
use skep_model::engine::task::{Placement, Platform, TaskSpec};
use skep_model::error_code::ErrorCode;
use skep_model::image::reference::{Reference, has_tag, strip_digest};

use crate::args::image::Pull;
use crate::client::{Client, Payload, encode, nodes};
use crate::context::{Context, Destination};
use crate::credentials::registry_auth;
use crate::error::{CliError, report};
use crate::output::pull_progress;

/// The image that each node builds from its own skep binary. It differs between nodes, so it is
/// never pinned.
const BUILTIN_IMAGE: &str = "skep/hello";

/// A node that is silent for this long counts as unreachable.
pub(crate) const NODE_TIMEOUT_SECS: u64 = 10;

/// The outcome of [`pin`]. The daemon needs it to choose an image for a tag without a digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lookup {
    /// The image has a digest, or the user named no image.
    Done,
    /// The registry was not asked.
    Skipped,
    /// The registry does not have the image, or denies access to it.
    NotFound,
    /// The registry returned another error or could not be reached.
    Failed,
}

impl Lookup {
    /// The query parameter for a create or update request, after `separator`.
    #[must_use]
    pub(crate) fn parameter(self, separator: char) -> String {
        match self {
            Self::Done => String::new(),
            Self::Skipped => format!("{separator}imageLookup=skipped"),
            Self::NotFound | Self::Failed => format!("{separator}imageLookup=failed"),
        }
    }
}

/// When a lookup waits for a slow registry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RegistryWait {
    /// The command can continue with an image that a node has.
    UnlessPresent,
    /// The command is useless without the registry's response.
    Always,
}

impl RegistryWait {
    /// The query parameter for a lookup, after `separator`.
    #[must_use]
    pub(crate) fn parameter(self, separator: char) -> String {
        match self {
            Self::UnlessPresent => String::new(),
            Self::Always => format!("{separator}waitForRegistry=1"),
        }
    }
}

/// Adds `:latest` if there is no tag and, if `resolve`, the image's digest and platforms. A failed
/// registry lookup is a warning, not an error.
///
/// `auth` is the `X-Registry-Auth` value that the create or update request will carry, if any.
pub(crate) fn pin(
    ctx: &mut Context,
    template: &mut TaskSpec,
    resolve: bool,
    auth: Option<&str>,
) -> Result<Lookup, CliError> {
    pin_with_wait(ctx, template, resolve.then_some(RegistryWait::UnlessPresent), auth)
}

/// As [`pin`]. Without `wait`, it does not ask the registry.
pub(crate) fn pin_with_wait(
    ctx: &mut Context,
    template: &mut TaskSpec,
    wait: Option<RegistryWait>,
    auth: Option<&str>,
) -> Result<Lookup, CliError> {
    let Some(container) = &mut template.container_spec else { return Ok(Lookup::Skipped) };
    if Reference::parse(&container.image).is_err() {
        // The daemon reports the invalid reference.
        return Ok(Lookup::Skipped);
    }
    container.image = with_tag(&container.image);
    // The previous image's platforms do not apply to this one.
    if let Some(placement) = &mut template.placement {
        placement.platforms.clear();
    }
    let name = container.image.split([':', '@']).next();
    let is_in_registry = name != Some(BUILTIN_IMAGE) && !container.image.is_empty();
    let Some(wait) = wait.filter(|_| is_in_registry) else { return Ok(Lookup::Skipped) };
    let distribution = match query_registry(ctx, &container.image, wait, auth) {
        Ok(distribution) => distribution,
        Err(error) if error.code() == ErrorCode::LoadedImage => return Ok(Lookup::NotFound),
        Err(CliError::Daemon { status, problem, .. }) => {
            warn(ctx, &container.image, &problem.to_string())?;
            return Ok(if status == 404 { Lookup::NotFound } else { Lookup::Failed });
        }
        Err(error @ CliError::BadJson(_)) => {
            warn(ctx, &container.image, &error.to_string())?;
            return Ok(Lookup::Failed);
        }
        Err(error) => return Err(error),
    };
    if !container.image.contains('@') && !distribution.descriptor.digest.is_empty() {
        container.image = format!("{}@{}", container.image, distribution.descriptor.digest);
    }
    let placement = template.placement.get_or_insert_with(Placement::default);
    placement.platforms = distribution
        .platforms
        .into_iter()
        .filter(|platform| platform.os != "unknown")
        .map(|platform| Platform::for_placement(platform.os, platform.architecture))
        .collect();
    Ok(Lookup::Done)
}

/// Queries the registry with the credentials that nodes will have. If the registry refuses, tries
/// the user's login and warns that nodes lack it.
fn query_registry(
    ctx: &mut Context,
    image: &str,
    wait: RegistryWait,
    auth: Option<&str>,
) -> Result<DistributionInspect, CliError> {
    let path = format!("/distribution/{}/json{}", encode(image), wait.parameter('?'));
    let denied = match ctx.client.with_registry_auth(auth).get(&path) {
        Err(error) if auth.is_none() && registry_auth::may_need_login(&error) => error,
        result => return result,
    };
    let Some(login) = registry_auth::header_or_warn(ctx, image)? else {
        return Err(registry_auth::with_advice(denied, image));
    };
    let distribution = ctx.client.with_registry_auth(Some(&login)).get(&path)?;
    ctx.print_error(&format!(
        "warning: {image} needs your login, so nodes cannot pull it; add --with-registry-auth to \
         store the login in the cluster"
    ))?;
    Ok(distribution)
}

/// Copies an earlier [`pin`] result into a refetched spec, so that a retry neither queries the
/// registry nor warns again.
pub(crate) fn copy_pin(template: &mut TaskSpec, previous: &TaskSpec) {
    if let (Some(container), Some(pinned)) =
        (&mut template.container_spec, &previous.container_spec)
    {
        container.image.clone_from(&pinned.image);
    }
    if let Some(pinned) = &previous.placement {
        let placement = template.placement.get_or_insert_default();
        placement.platforms.clone_from(&pinned.platforms);
    }
}

/// `nginx` is `nginx:latest`; a digest needs no tag.
pub(crate) fn with_tag(image: &str) -> String {
    if image.is_empty() || image.contains('@') || has_tag(image) || image.ends_with('/') {
        image.to_owned()
    } else {
        format!("{image}:latest")
    }
}

/// Prints the start of Docker's warning and the cause. The daemon's response adds the consequence.
fn warn(ctx: &mut Context, image: &str, cause: &str) -> Result<(), CliError> {
    if ctx.has_live_view() || ctx.has_events() {
        return ctx.print_error(&format!("WARNING: cannot look up {image}: {cause}"));
    }
    ctx.print_error(&format!(
        "image {image} could not be accessed on a registry to record\nits digest: {cause}"
    ))
}

/// What a pull does with the layers that the node already has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stored {
    /// It reads all of them, and replaces damaged files.
    Repair,
    Trust,
}

/// Pulls `NAME:TAG@DIGEST` on a node that lacks it, with the user's login or else the cluster's.
pub(crate) fn pull_pinned(node: &Client, image: &str, ctx: &mut Context) -> Result<(), CliError> {
    if inspect(node, image).is_some() {
        return Ok(());
    }
    let node = node.with_registry_auth(registry_auth::header_or_warn(ctx, image)?.as_deref());
    let path = format!("/images/create?fromImage={}&storedAuth=1&trustStored=1", encode(image));
    let quiet = !ctx.is_terminal;
    pull_progress::render(node.stream("POST", &path, Payload::None)?.body, ctx, quiet)
}

/// The platforms of an image that the node has, under a digest or as a loaded tag. This also finds
/// one platform of a loaded archive, which [`inspect`] finds only after [`pull_pinned`].
pub(crate) fn stored_variants(node: &Client, image: &str) -> Option<ImageVariants> {
    let path = format!("/skep/image-variants?stored=1&image={}", encode(image));
    node.get_within(&path, NODE_TIMEOUT_SECS).ok()
}

pub(crate) fn inspect(node: &Client, image: &str) -> Option<ImageInspect> {
    node.get_within(&format!("/images/{}/json", encode(image)), NODE_TIMEOUT_SECS).ok()
}

/// Asks the image's registry for it. The inner error is the registry's.
pub(crate) fn look_up(image: &str, ctx: &mut Context) -> Result<Result<(), CliError>, CliError> {
    let login = registry_auth::header_or_warn(ctx, image)?;
    let client = ctx.client.with_registry_auth(login.as_deref());
    Ok(client.get_text(&format!("/distribution/{}/json", encode(image))).map(drop))
}

/// Whether a node has built or loaded an image under this image's tag. A pulled image that a restore
/// has loaded has no tag, and still follows its registry.
pub(crate) fn has_loaded_tag<'a>(mut nodes: impl Iterator<Item = &'a Client>, image: &str) -> bool {
    nodes.any(|node| inspect(node, strip_digest(image)).as_ref().is_some_and(is_loaded))
}

/// Whether the image was built or loaded, on this node or on the one that it was copied from.
pub(crate) fn is_loaded(image: &ImageInspect) -> bool {
    image.repo_digests.is_empty() || image.metadata.is_copy_of_loaded
}

/// Moves this node's tag to `pinned`, if it has pulled another image under the tag. Creation times
/// need not order the two, so a later command could go back to the other one.
pub(crate) fn move_own_tag(ctx: &Context, pinned: &str) -> Result<(), CliError> {
    let Some((tag, digest)) = pinned.split_once('@') else { return Ok(()) };
    let own = inspect(&ctx.client, tag).unwrap_or_default().repo_digests;
    if own.is_empty() || own.iter().any(|it| it.ends_with(digest)) {
        return Ok(());
    }
    let pulled = pull_pinned(&ctx.client, pinned, &mut ctx.for_progress());
    move_tag(&ctx.client, pinned).and(pulled)
}

/// Makes the tags of these pinned images mean the same on all nodes. A failure is only a warning,
/// because the services name their digests.
pub(crate) fn move_tags(images: &BTreeSet<&str>, ctx: &Context) {
    if images.is_empty() {
        return;
    }
    let nodes = nodes::reachable(&ctx.client).unwrap_or_default();
    for image in images {
        let own = move_own_tag(&ctx.redirected(Destination::Nowhere), image);
        let others = nodes.iter().map(|node| move_tag(&node.client, image));
        if let Err(error) = others.fold(own, Result::and) {
            report(ctx.for_progress().print_error(&format!(
                "WARNING: cannot move the tag {} on a node: {error}",
                strip_digest(image)
            )));
        }
    }
}

/// Gives the tag of `pinned` to that image on a node, or removes the tag if the node lacks the image.
pub(crate) fn move_tag(node: &Client, pinned: &str) -> Result<(), CliError> {
    node.post_empty(&format!("/skep/pinned-tag?image={}", encode(pinned))).map(drop)
}

/// Downloads an image from a registry.
pub(crate) fn pull(args: &Pull, stored: Stored, ctx: &mut Context) -> Result<(), CliError> {
    let image = &args.image;
    let (name, tag) = match image.split_once('@') {
        Some((name, digest)) => (name.to_owned(), digest.to_owned()),
        None if has_tag(image) => {
            let (name, tag) = image.rsplit_once(':').unwrap_or((image, "latest"));
            (name.to_owned(), tag.to_owned())
        }
        None => {
            if !args.quiet {
                ctx.print_line("Using default tag: latest")?;
                ctx.flush()?;
            }
            (image.clone(), "latest".to_owned())
        }
    };
    let mut path = format!("/images/create?fromImage={}&tag={}", encode(&name), encode(&tag));
    if stored == Stored::Trust {
        path.push_str("&trustStored=1");
    }
    if let Some(platform) = &args.platform {
        path.push_str(&format!("&platform={}", encode(platform)));
    }
    let login = registry_auth::header_or_warn(ctx, image)?;
    let client = ctx.client.with_registry_auth(login.as_deref());
    let response = client.stream("POST", &path, Payload::None)?;
    pull_progress::render(response.body, ctx, args.quiet).map_err(|error| match login {
        Some(_) => error,
        None => registry_auth::with_advice(error, image),
    })?;
    let separator = if tag.contains(':') { '@' } else { ':' };
    ctx.print_line(&pull_progress::canonical(&format!("{name}{separator}{tag}")))
}

#[cfg(test)]
mod tests {
    use skep_model::engine::container_spec::ContainerSpec;

    use super::*;

    #[test]
    fn pinned_image_is_copied_into_a_refetched_spec() {
        let task = |image: &str, platform: &str, constraint: &str| TaskSpec {
            container_spec: Some(ContainerSpec {
                image: image.to_owned(),
                ..ContainerSpec::default()
            }),
            placement: Some(Placement {
                constraints: vec![constraint.to_owned()],
                platforms: vec![Platform {
                    architecture: platform.to_owned(),
                    os: "linux".to_owned(),
                }],
                ..Placement::default()
            }),
            ..TaskSpec::default()
        };
        let mut refetched = task("web:2", "arm64", "new");
        copy_pin(&mut refetched, &task("web:2@sha256:ab", "amd64", "old"));
        assert_eq!(refetched, task("web:2@sha256:ab", "amd64", "new"));
    }

    #[test]
    fn the_tag_is_latest_where_none_is_given() {
        for (image, full) in [
            ("nginx", "nginx:latest"),
            ("nginx:alpine", "nginx:alpine"),
            ("h:5000/nginx", "h:5000/nginx:latest"),
            ("h:5000/nginx:1", "h:5000/nginx:1"),
            ("nginx@sha256:ab", "nginx@sha256:ab"),
            ("", ""),
        ] {
            assert_eq!(with_tag(image), full);
        }
    }
}
