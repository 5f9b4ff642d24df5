//! `compose pull`. It reads only the services' images, and translates nothing.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use skep_compose::load::Need;
use skep_compose::node::Node;
use skep_compose::stack::ResolveImage;
use skep_model::engine::image::DistributionInspect;
use skep_model::engine::system::SystemVersion;
use skep_model::image::platform::Platform;
use skep_model::image::reference::has_tag;

use crate::args::compose::Pull;
use crate::args::image::Pull as ImagePull;
use crate::client::{Client, encode};
use crate::context::{Context, Destination};
use crate::credentials::registry_auth;
use crate::deploy::load::LoadOptions;
use crate::deploy::options::parse_pull_policy;
use crate::deploy::plan::variants::manifest_for;
use crate::deploy::select::load_project;
use crate::error::{self, CliError};
use crate::images::{self, RegistryWait, Stored};
use crate::json_progress::{Action, Resource};
use crate::live_view::{self, Mark};

pub(super) fn run(args: &Pull, mut files: LoadOptions, ctx: &mut Context) -> Result<(), CliError> {
    (files.services, files.skip_dependencies) = (args.services.clone(), !args.include_deps);
    (files.need, files.skip_consistency) = (Need::Names, true);
    let (project, flag) = (load_project(&files)?, parse_pull_policy(args.policy.as_deref())?);
    let services = || project.root.entries_at("services");
    let is_needed = |service: &Node, image: &str| {
        let policy = service.str_at("pull_policy").and_then(ResolveImage::from_policy);
        // Compose pulls `latest` even if it is present.
        let may_skip = flag.or(policy) == Some(ResolveImage::Changed)
            && (has_tag(image) || image.contains('@'))
            && !image.ends_with(":latest");
        let is_present = || ctx.client.get_text(&format!("/images/{}/json", encode(image))).is_ok();
        let is_ignored = args.ignore_buildable && service.get("build").is_some();
        !(policy == Some(ResolveImage::Never) || is_ignored || (may_skip && is_present()))
    };
    let mut images: BTreeMap<_, Vec<String>> = BTreeMap::new();
    let ctx = &mut ctx.redirected(if args.quiet { Destination::Nowhere } else { ctx.progress });
    for (key, service) in services().filter(|(key, _)| !project.skipped.contains(*key)) {
        let Some(name) = service.str_at("image").filter(|name| is_needed(service, name)) else {
            ctx.show(key, Mark::Done, "Skipped");
            continue;
        };
        ctx.show(key, Mark::Working, "Waiting");
        // The tag ends at the index if any service needs that.
        images.entry((name, Reverse(service.str_at("platform")))).or_default().push(key.to_owned());
    }
    let mut has_failed = false;
    for ((name, Reverse(platform)), keys) in images {
        let platform = platform.and_then(Platform::parse);
        let result = match args.dry_run {
            true => preview(name, platform, ctx),
            false => pull_with_events(name, platform, args.quiet, &mut ctx.for_pull(keys.clone())),
        };
        let (mark, state) =
            if result.is_ok() { (Mark::Done, "Pulled") } else { (Mark::Failed, "Failed") };
        keys.iter().for_each(|key| live_view::advance(key, mark, state));
        if let Err(error) = result {
            error::print(&error.problem().prefixed(format!("{name}: ")))?;
            has_failed |= !services()
                .any(|(_, it)| it.get("build").is_some() && it.str_at("image") == Some(name));
        }
    }
    if has_failed && !args.ignore_pull_failures { Err(CliError::Reported) } else { Ok(()) }
}

/// Asks the registry whether a pull would change the node's image.
fn preview(name: &str, platform: Option<Platform>, ctx: &mut Context) -> Result<(), CliError> {
    let client = with_login(name, ctx)?;
    let manifest = platform.map(|it| select_manifest(&client, name, &it)).transpose()?.flatten();
    let digest = match manifest {
        Some(manifest) => manifest.rsplit('@').next().unwrap_or_default().to_owned(),
        None => {
            let (image, wait) =
                (encode(&images::with_tag(name)), RegistryWait::Always.parameter('?'));
            let path = format!("/distribution/{image}/json{wait}");
            client.get::<DistributionInspect>(&path)?.descriptor.digest
        }
    };
    let own = images::inspect(&client, name).unwrap_or_default().repo_digests;
    if own.iter().any(|it| it.ends_with(&digest)) {
        return ctx.print_line(&format!("Image {name} is up to date"));
    }
    ctx.print_line(&format!("Would pull image {name}"))?;
    ctx.emit(Resource::new("image", name).change(Action::Pull))
}

/// Compose announces every pull. Here, that of a present image has only the events of what changes.
fn pull_with_events(
    name: &str,
    platform: Option<Platform>,
    quiet: bool,
    ctx: &mut Context,
) -> Result<(), CliError> {
    if !ctx.has_events() {
        return pull(name, platform, quiet, ctx);
    }
    let image = Resource::new("image", name);
    let image_id = |ctx: &Context| images::inspect(&ctx.client, name).map(|it| it.id);
    let old_id = image_id(ctx);
    ctx.emit(old_id.is_none().then(|| image.begin(Action::Pull)))?;
    ctx.pulled_image = Some(image.clone());
    pull(name, platform, quiet, ctx)?;
    // The node may have had all layers of the new image.
    if let Some(id) = image_id(ctx).filter(|id| old_id.as_ref() != Some(id)) {
        let id = format!("{:.12}", id.trim_start_matches("sha256:"));
        ctx.emit([
            image.part(&id, Mark::Working, "Downloading"),
            image.part(&id, Mark::Done, "Download complete"),
        ])?;
    }
    ctx.emit([image.end(Action::Pull)])
}

/// Pulls what `up` would select for a service with this image and `platform`.
fn pull(
    name: &str,
    platform: Option<Platform>,
    quiet: bool,
    ctx: &mut Context,
) -> Result<(), CliError> {
    if let Some(platform) = platform {
        let client = with_login(name, ctx)?;
        if let Some(manifest) = select_manifest(&client, name, &platform)? {
            images::pull_pinned(&client, &manifest, ctx)?;
            if !name.contains('@') {
                images::move_tag(&client, &manifest)?;
            }
            return ctx.print_line(&manifest);
        }
    }
    images::pull(&ImagePull { quiet, image: name.to_owned(), ..<_>::default() }, Stored::Trust, ctx)
}

fn with_login(image: &str, ctx: &mut Context) -> Result<Client, CliError> {
    let login = registry_auth::header_or_warn(ctx, image)?;
    Ok(ctx.client.with_registry_auth(login.as_deref()))
}

/// The manifest for `platform`, if a plain pull would give the node another one.
fn select_manifest(
    client: &Client,
    name: &str,
    platform: &Platform,
) -> Result<Option<String>, CliError> {
    let built = client.get::<SystemVersion>("/version")?.arch;
    let host = Platform::for_binary(&built, &client.brief_info()?.architecture);
    manifest_for(client, &images::with_tag(name), &host, platform)
}
