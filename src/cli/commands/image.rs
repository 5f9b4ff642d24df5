//! `image …`, `pull` and `load`.

use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::fd::AsFd;

use skep_base::duration::human_duration;
use skep_base::units::{human_size, human_size_3};
use skep_model::engine::image::{ImageDelete, ImageSummary, ImagesPruneReport};
use skep_model::problem::Problem;

use super::{image_history, image_patch, image_save};
use crate::args::image::{ImageCommand, Inspect, Load, Ls, Prune, Rm, Tag};
use crate::client::encode;
use crate::client::query::Filters;
use crate::context::{Context, confirm};
use crate::error::{CliError, plain};
use crate::image_archive::Upload;
use crate::images::{Stored, pull};
use crate::json;
use crate::output::format::{self, Listing, Row, row};
use crate::output::{age, pull_progress};
use crate::text::short_id;

const HEADINGS: [(&str, &str); 7] = [
    ("ID", "IMAGE ID"),
    ("Repository", "REPOSITORY"),
    ("Tag", "TAG"),
    ("Digest", "DIGEST"),
    ("CreatedSince", "CREATED"),
    ("CreatedAt", "CREATED AT"),
    ("Size", "SIZE"),
];

const NONE: &str = "<none>";

/// Runs one command.
pub(crate) fn run(command: ImageCommand, ctx: &mut Context) -> Result<(), CliError> {
    match command {
        ImageCommand::History(args) => image_history::run(&args, ctx),
        ImageCommand::Inspect(args) => inspect(&args, ctx),
        ImageCommand::Load(args) => load(&args, ctx),
        ImageCommand::Ls(args) => list(&args, ctx),
        ImageCommand::Patch(args) => image_patch::run(&args, ctx),
        ImageCommand::Prune(args) => prune(&args, ctx),
        ImageCommand::Pull(args) => pull(&args, Stored::Repair, ctx),
        ImageCommand::Rm(args) => remove(&args, ctx),
        ImageCommand::Save(args) => image_save::run(&args, ctx),
        ImageCommand::Tag(args) => tag(&args, ctx),
    }
}

/// The query parameter for `OS/ARCHITECTURE[/VARIANT]`. A bare architecture implies Linux.
pub(super) fn platform_parameter(text: &str) -> Result<String, CliError> {
    let parts: Vec<&str> = text.split('/').collect();
    let (os, architecture, variant) = match parts[..] {
        _ if parts.contains(&"") => None,
        [architecture] => Some(("linux", architecture, "")),
        [os, architecture] => Some((os, architecture, "")),
        [os, architecture, variant] => Some((os, architecture, variant)),
        _ => None,
    }
    .ok_or_else(|| {
        plain(format!("invalid platform {text:?}: expected OS/ARCHITECTURE[/VARIANT]"))
    })?;
    let json = serde_json::json!({ "os": os, "architecture": architecture, "variant": variant });
    Ok(format!("platform={}", encode(&json.to_string())))
}

fn tag(args: &Tag, ctx: &Context) -> Result<(), CliError> {
    let path = format!("/images/{}/tag?repo={}", encode(&args.source), encode(&args.target));
    ctx.client.post_empty(&path).map(drop)
}

/// Loads images from a tar archive.
pub(crate) fn load(args: &Load, ctx: &mut Context) -> Result<(), CliError> {
    let path = args.input.as_deref().filter(|path| !path.is_empty());
    let source_name = path.unwrap_or("standard input");
    let file = match path {
        Some(path) => File::open(path),
        None if io::stdin().is_terminal() => {
            return Err(plain("requested load from stdin, but stdin is empty"));
        }
        None => io::stdin().as_fd().try_clone_to_owned().map(File::from),
    };
    let file = file.map_err(|source| CliError::File { path: source_name.to_owned(), source })?;
    let (is_quiet, lists_layers) = (args.quiet, !args.quiet && ctx.is_terminal);
    let response =
        Upload { client: &ctx.client, source_name, is_quiet, lists_layers }.archive(file)?;
    pull_progress::render(response.body, ctx, false)
}

fn list(args: &Ls, ctx: &mut Context) -> Result<(), CliError> {
    let mut filters = Filters::new(&args.filter);
    if let Some(reference) = &args.reference {
        filters = filters.with("reference", reference);
    }
    let path = if args.all { "/images/json?all=1" } else { "/images/json" };
    let mut images: Vec<ImageSummary> = ctx.client.get(&filters.append_to(path)?)?;
    images.sort_by(|a, b| b.created.cmp(&a.created).then_with(|| a.id.cmp(&b.id)));
    let now = age::now();
    let rows: Vec<Row> = images
        .iter()
        .flat_map(|image| image_rows(image, args.no_trunc, args.digests, now))
        .collect();
    let table = if args.digests {
        "{{.Repository}}\t{{.Tag}}\t{{.Digest}}\t{{.ID}}\t{{.CreatedSince}}\t{{.Size}}"
    } else {
        "{{.Repository}}\t{{.Tag}}\t{{.ID}}\t{{.CreatedSince}}\t{{.Size}}"
    };
    let listing = Listing { table, quiet: "{{.ID}}", headings: &HEADINGS };
    ctx.print(&listing.text(&rows, args.format.as_deref(), args.quiet)?)
}

/// One line per tag; an image without one has `<none>`.
pub(super) fn image_rows(
    image: &ImageSummary,
    no_trunc: bool,
    digests: bool,
    now: u64,
) -> Vec<Row> {
    let id = image.id.as_str();
    let id = if no_trunc { id.to_owned() } else { short_id(id.trim_start_matches("sha256:")) };
    let created = u64::try_from(image.created).unwrap_or(0);
    let digest_of = |repository: &str| {
        let digests = image.repo_digests.iter().filter_map(|digest| digest.split_once('@'));
        let mut matching = digests.filter(|(name, _)| *name == repository);
        matching.next().map_or(NONE, |(_, digest)| digest).to_owned()
    };
    let build_row = |repository: &str, tag: &str, digest: String| {
        row([
            ("ID", id.clone()),
            ("Repository", repository.to_owned()),
            ("Tag", tag.to_owned()),
            ("Digest", digest),
            ("CreatedSince", human_duration(now.saturating_sub(created)) + " ago"),
            ("CreatedAt", pull_progress::format_date(image.created)),
            ("Size", human_size_3(image.size.unsigned_abs())),
        ])
    };
    let tags = image.repo_tags.iter().filter(|tag| *tag != "<none>:<none>");
    let mut out: Vec<Row> = tags
        .map(|tag| {
            let (repository, tag) = tag.rsplit_once(':').unwrap_or((tag, NONE));
            build_row(repository, tag, digest_of(repository))
        })
        .collect();
    if out.is_empty() {
        let digests = if digests { image.repo_digests.as_slice() } else { &[] };
        out.extend(
            digests
                .iter()
                .filter_map(|digest| digest.split_once('@'))
                .map(|(repository, digest)| build_row(repository, NONE, digest.to_owned())),
        );
    }
    if out.is_empty() {
        let digest = image.repo_digests.first().and_then(|digest| digest.split_once('@'));
        out.push(build_row(digest.map_or(NONE, |(name, _)| name), NONE, NONE.to_owned()));
    }
    out
}

fn inspect(args: &Inspect, ctx: &mut Context) -> Result<(), CliError> {
    let get = |name: &str| ctx.client.get_text(&format!("/images/{}/json", encode(name)));
    let (text, errors) =
        format::inspect_all("ImageInspect", &args.images, args.format.as_deref(), get)?;
    ctx.print(&text)?;
    format::report_errors(ctx, &errors)
}

fn remove(args: &Rm, ctx: &mut Context) -> Result<(), CliError> {
    let mut errors = Vec::new();
    for name in &args.images {
        let mut path = format!("/images/{}?force={}", encode(name), u8::from(args.force));
        if args.no_prune {
            path.push_str("&noprune=1");
        }
        match ctx.client.delete(&path) {
            Ok(text) => {
                let deletions: Vec<ImageDelete> = json::decode(&text)?;
                print_deletions(ctx, &deletions)?;
            }
            Err(error) => errors.push(error.problem()),
        }
    }
    if errors.is_empty() { Ok(()) } else { Err(plain(Problem::join(errors, "\n"))) }
}

fn print_deletions(ctx: &mut Context, deletions: &[ImageDelete]) -> Result<(), CliError> {
    for deletion in deletions {
        if !deletion.deleted.is_empty() {
            ctx.print_line(&format!("Deleted: {}", deletion.deleted))?;
        }
        if !deletion.untagged.is_empty() {
            ctx.print_line(&format!("Untagged: {}", deletion.untagged))?;
        }
    }
    Ok(())
}

fn prune(args: &Prune, ctx: &mut Context) -> Result<(), CliError> {
    let description = if args.all {
        "all images without at least one container associated to them."
    } else {
        "all dangling images."
    };
    if !args.force && !confirm(ctx, &format!("WARNING! This will remove {description}"))? {
        return Ok(());
    }
    let bytes = prune_matching(Filters::new(&args.filter), args.all, ctx)?;
    ctx.print_line(&format!("Total reclaimed space: {}", human_size(bytes)))
}

/// Prunes images, lists them and returns the bytes freed.
pub(super) fn prune_matching(
    filters: Filters,
    all: bool,
    ctx: &mut Context,
) -> Result<u64, CliError> {
    let dangling = if all { "false" } else { "true" };
    let path = filters.with("dangling", dangling).append_to("/images/prune")?;
    let report: ImagesPruneReport = json::decode(&ctx.client.post_empty(&path)?)?;
    if !report.images_deleted.is_empty() {
        ctx.print_line("Deleted Images:")?;
        for deletion in &report.images_deleted {
            let (description, name) = if deletion.untagged.is_empty() {
                ("deleted", &deletion.deleted)
            } else {
                ("untagged", &deletion.untagged)
            };
            ctx.print_line(&format!("{description}: {name}"))?;
        }
        ctx.print_line("")?;
    }
    Ok(report.space_reclaimed)
}
