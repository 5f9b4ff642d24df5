//! `compose pull`. It reads only the services' images, and translates nothing.

use std::cmp::Reverse;

use skep_base::collections::BTreeMap;
use skep_compose::load::Need;
use skep_compose::node::Node;
use skep_compose::stack::ResolveImage;
use skep_model::engine::system::SystemVersion;
use skep_model::image::platform::Platform;
use skep_model::image::reference::has_tag;

use crate::args::compose::Pull;
use crate::args::image::Pull as ImagePull;
use crate::client::encode;
use crate::context::{Context, Destination};
use crate::credentials::registry_auth;
use crate::deploy::load::LoadOptions;
use crate::deploy::options::parse_pull_policy;
use crate::deploy::plan::variants::manifest_for;
use crate::deploy::select::load_project;
use crate::error::{self, CliError};
use crate::images::{self, Stored};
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
            && has_tag(image)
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
        let result = pull(name, platform, args.quiet, &mut ctx.for_pull(keys.clone()));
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

/// Pulls what `up` would select for a service with this image and `platform`.
fn pull(
    name: &str,
    platform: Option<Platform>,
    quiet: bool,
    ctx: &mut Context,
) -> Result<(), CliError> {
    if let Some(platform) = platform {
        let login = registry_auth::header_or_warn(ctx, name)?;
        let client = ctx.client.with_registry_auth(login.as_deref());
        let built = client.get::<SystemVersion>("/version")?.arch;
        let host = Platform::for_binary(&built, &client.brief_info()?.architecture);
        if let Some(manifest) = manifest_for(&client, &images::with_tag(name), &host, &platform)? {
            images::pull_pinned(&client, &manifest, ctx)?;
            if !name.contains('@') {
                images::move_tag(&client, &manifest)?;
            }
            return ctx.print_line(&manifest);
        }
    }
    images::pull(&ImagePull { quiet, image: name.to_owned(), ..<_>::default() }, Stored::Trust, ctx)
}
