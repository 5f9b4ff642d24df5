//! `compose config`. It needs no daemon.

use super::project::{check_keys, closure};
use crate::cli::args::compose::Config;
use crate::cli::commands::stack::config::parse_format;
use crate::cli::commands::stack::load::{LoadOptions, load};
use crate::cli::context::Context;
use crate::cli::error::CliError;
use crate::compose::node::{Node, Value};
use crate::compose::print::print;
use crate::compose::translate::default_image;

pub(super) fn run(
    args: &Config,
    mut files: LoadOptions,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let format = parse_format(args.format.as_deref())?;
    (files.skip_interpolation, files.services) = (args.no_interpolate, args.names.clone());
    files.profiles.extend(args.profiles.then(|| "*".to_owned()));
    let mut project = load(&files)?;
    if !args.names.is_empty() {
        select(&mut project.root, &args.names)?;
    }
    let entries = project.root.entries_at(if args.volumes { "volumes" } else { "services" });
    let entries: Vec<_> = entries.collect();
    let name = project.root.str_at("name").unwrap_or_default();
    let defaults: Vec<_> = entries.iter().map(|it| default_image(name, it.0)).collect();
    let mut lines: Vec<&str> = match args {
        Config { quiet: true, .. } => return Ok(()),
        Config { services: true, .. } | Config { volumes: true, .. } => {
            entries.iter().map(|it| it.0).collect()
        }
        Config { images: true, .. } => entries
            .iter()
            .zip(&defaults)
            .map(|(it, built)| it.1.str_at("image").unwrap_or(built))
            .collect(),
        Config { profiles: true, .. } => entries
            .iter()
            .flat_map(|it| it.1.items_at("profiles"))
            .filter_map(Node::as_str)
            .collect(),
        _ => return ctx.print(&print(project, format, !args.no_interpolate)),
    };
    lines.sort_unstable();
    // Compose prints an image once for each service.
    if !args.images {
        lines.dedup();
    }
    lines.iter().try_for_each(|line| ctx.print_line(line))
}

/// Keeps the services `keys` and their dependencies.
fn select(root: &mut Node, keys: &[String]) -> Result<(), CliError> {
    check_keys(keys, &root.entries_at("services").map(|it| it.0).collect::<Vec<_>>())?;
    let kept = closure(keys.to_vec(), &|key| {
        let service = root.entries_at("services").filter(|it| it.0 == key);
        service.flat_map(|it| it.1.entries_at("depends_on")).map(|it| it.0.to_owned()).collect()
    });
    if let Value::Map(sections) = &mut root.value
        && let Some(Node { value: Value::Map(services), .. }) = sections.get_mut("services")
    {
        services.retain(|key, _| kept.contains(key));
    }
    Ok(())
}
