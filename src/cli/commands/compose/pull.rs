//! `compose pull`.

use crate::base::collections::BTreeSet;
use crate::cli::args::compose::Pull;
use crate::cli::args::image::Pull as ImagePull;
use crate::cli::client::encode;
use crate::cli::context::{Context, Destination};
use crate::cli::deploy::load::LoadOptions;
use crate::cli::deploy::options::parse_pull_policy;
use crate::cli::deploy::select::{full_names, load_stack, others};
use crate::cli::deploy::spec::image_of;
use crate::cli::error::CliError;
use crate::cli::images;
use crate::compose::stack::{ResolveImage, Service};
use crate::model::image::reference::has_tag;

pub(super) fn run(args: &Pull, files: LoadOptions, ctx: &mut Context) -> Result<(), CliError> {
    let (_, stack) = load_stack(files, &args.services)?;
    let skipped = others(&stack, full_names(&stack, &args.services), args.include_deps);
    let services = stack.services.iter().filter(|it| !skipped.contains(&it.spec.name));
    let services =
        services.filter(|it| !it.is_built && it.resolve_image != Some(ResolveImage::Never));
    let policy = parse_pull_policy(args.policy.as_deref())?;
    let is_needed = |service: &&Service| {
        let image = image_of(&service.spec);
        // Compose pulls `latest` even if it is present.
        let may_skip = policy.or(service.resolve_image) == Some(ResolveImage::Changed)
            && has_tag(image)
            && !image.ends_with(":latest");
        let is_present = || ctx.client.get_text(&format!("/images/{}/json", encode(image))).is_ok();
        !((args.ignore_buildable && service.build.is_some()) || (may_skip && is_present()))
    };
    let mut has_failed = false;
    for name in services.filter(is_needed).map(|it| image_of(&it.spec)).collect::<BTreeSet<_>>() {
        let request = ImagePull { quiet: args.quiet, image: name.to_owned(), ..<_>::default() };
        if let Err(error) = images::pull(
            &request,
            &mut ctx.redirected(if args.quiet { Destination::Nowhere } else { ctx.progress }),
        ) {
            ctx.print_error(&format!("{name}: {error}"))?;
            has_failed |=
                !stack.services.iter().any(|it| it.build.is_some() && image_of(&it.spec) == name);
        }
    }
    if has_failed && !args.ignore_pull_failures { Err(CliError::Reported) } else { Ok(()) }
}
