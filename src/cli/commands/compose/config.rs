//! `compose config`. It needs no daemon.

use std::collections::BTreeMap;
use std::io::Write;

use skep_base::escape;
use skep_compose::load::{Need, remove_unused};
use skep_compose::node::Node;
use skep_compose::print::{json, print};
use skep_compose::project::Project;
use skep_compose::translate::default_image;

use crate::args::compose::Config;
use crate::context::Context;
use crate::deploy::load::{LoadOptions, parse_format};
use crate::deploy::select::{check_keys, load_project};
use crate::error::CliError;
use crate::output::atomic_file::AtomicFile;
use crate::output::{private_stdout, table};

pub(super) fn run(
    args: &Config,
    mut files: LoadOptions,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let format = parse_format(args.format.as_deref())?;
    files.skip_interpolation = args.no_interpolate || args.variables;
    (files.skip_consistency, files.services) = (args.no_consistency, args.names.clone());
    files.profiles.extend(args.profiles.then(|| "*".to_owned()));
    if args.services
        || args.volumes
        || args.networks
        || args.images
        || args.profiles
        || args.environment
    {
        files.need = Need::Names;
    }
    let mut project = load_project(&files)?;
    project.remove_skipped();
    if !args.names.is_empty() && !files.skip_interpolation {
        remove_unused(&mut project.root);
    }
    if !args.no_path_resolution {
        project.resolve_paths();
    }
    let text = match list(args, &project)? {
        _ if args.quiet => return Ok(()),
        _ if args.variables => variable_table(&project.root),
        Some(lines) => lines.into_iter().map(|line| line + "\n").collect(),
        None => print(project, format, !args.no_interpolate),
    };
    match args.output.clone() {
        // The file is private, because the text has the values of `.env`.
        Some(path) => {
            let output = AtomicFile::create(&path)?;
            let written = output.file().write_all(text.as_bytes());
            written.map_err(|source| CliError::File { path, source })?;
            output.commit()
        }
        None => private_stdout::restrict().and_then(|()| ctx.print(&text)),
    }
}

/// The sorted lines, if a flag asks for a list instead of the document.
fn list(
    args: &Config,
    Project { root, environment, .. }: &Project,
) -> Result<Option<Vec<String>>, CliError> {
    let keys = |section| root.entries_at(section).map(|it| it.0.to_owned()).collect();
    let (services, name) = (root.entries_at("services"), root.str_at("name").unwrap_or_default());
    let mut lines: Vec<String> = match args {
        Config { volumes: true, .. } => keys("volumes"),
        Config { networks: true, .. } => keys("networks"),
        Config { services: true, .. } => keys("services"),
        Config { images: true, .. } => services
            .map(|(key, it)| {
                it.str_at("image").map_or_else(|| default_image(name, key), str::to_owned)
            })
            .collect(),
        Config { profiles: true, .. } => services
            .flat_map(|it| it.1.items_at("profiles"))
            .filter_map(|it| it.as_str().map(str::to_owned))
            .collect(),
        Config { environment: true, .. } => {
            environment.iter().map(|(name, value)| format!("{name}={value}")).collect()
        }
        Config { hash: Some(text), .. } => {
            let named: Vec<_> =
                text.split(',').filter(|it| *it != "*").map(str::to_owned).collect();
            check_keys(&named, &Vec::from_iter(root.entries_at("services").map(|it| it.0)))?;
            let hash = |it: &Node| crc32fast::hash(json(it.clone()).to_string().as_bytes());
            let services =
                services.filter(|entry| named.is_empty() || named.iter().any(|key| key == entry.0));
            services.map(|(key, it)| format!("{key} {:08x}", hash(it))).collect()
        }
        _ => return Ok(None),
    };
    lines.sort_unstable();
    // Compose prints an image once for each service.
    if !args.images {
        lines.dedup();
    }
    Ok(Some(lines))
}

/// Lists the variables in the values of a document that is not interpolated.
fn variable_table(root: &Node) -> String {
    let (mut rows, mut pending) = (BTreeMap::new(), vec![root]);
    while let Some(node) = pending.pop() {
        pending.extend(node.entries().map(|it| it.1).chain(node.items()));
        for reference in node.as_str().unwrap_or("").replace("$$", " ").split('$').skip(1) {
            let braced = reference.strip_prefix('{').and_then(|it| it.split('}').next());
            let text = braced.unwrap_or(reference);
            let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
            let (name, rest) = text.split_at(end.unwrap_or(text.len()));
            let rest = braced.map_or("", |_| rest.trim_start_matches(':'));
            let [default, alternative] =
                ['-', '+'].map(|it| escape::single_line(rest.strip_prefix(it).unwrap_or("")));
            if name.starts_with(|c: char| !c.is_ascii_digit())
                && !(rest.is_empty() && rows.contains_key(name))
            {
                rows.insert(
                    name.to_owned(),
                    format!("{name}\t{}\t{default}\t{alternative}", rest.starts_with('?')),
                );
            }
        }
    }
    let heading = "NAME\tREQUIRED\tDEFAULT VALUE\tALTERNATE VALUE".to_owned();
    table::align(&[heading].into_iter().chain(rows.into_values()).collect::<Vec<_>>())
}
