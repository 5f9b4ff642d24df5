//! `compose pull`. It reads only the services' images, and translates nothing.

use crate::base::collections::BTreeSet;
use crate::cli::args::compose::Pull;
use crate::cli::args::image::Pull as ImagePull;
use crate::cli::client::encode;
use crate::cli::context::{Context, Destination};
use crate::cli::deploy::load::LoadOptions;
use crate::cli::deploy::options::parse_pull_policy;
use crate::cli::deploy::select::load_project;
use crate::cli::error::CliError;
use crate::cli::images::{self, Stored};
use crate::compose::load::Need;
use crate::compose::node::Node;
use crate::compose::stack::ResolveImage;
use crate::model::image::reference::has_tag;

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
    let selected = services().filter(|(key, _)| !project.skipped.contains(*key));
    let names =
        selected.filter_map(|(_, it)| it.str_at("image").filter(|name| is_needed(it, name)));
    let mut has_failed = false;
    for name in BTreeSet::from_iter(names) {
        let request = ImagePull { quiet: args.quiet, image: name.to_owned(), ..<_>::default() };
        let destination = if args.quiet { Destination::Nowhere } else { ctx.progress };
        if let Err(error) = images::pull(&request, Stored::Trust, &mut ctx.redirected(destination))
        {
            ctx.print_error(&format!("{name}: {error}"))?;
            has_failed |= !services()
                .any(|(_, it)| it.get("build").is_some() && it.str_at("image") == Some(name));
        }
    }
    if has_failed && !args.ignore_pull_failures { Err(CliError::Reported) } else { Ok(()) }
}
