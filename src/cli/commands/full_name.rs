//! Suggests an object's name in the cluster to a user who has typed the one in the Compose file.

use crate::cli::args::argv::Invocation;
use crate::cli::client::{Client, encode};
use crate::cli::deploy::load::{self, LoadOptions};
use crate::cli::error::{CliError, plain};
use crate::cli::message::command_line;
use crate::compose::load::Need;
use crate::model::volume::argument;

/// Replaces the error of a command if one of its names exists only in this folder's project.
pub(in crate::cli) fn explain(
    error: CliError,
    typed: &[String],
    invocation: &Invocation,
    client: &Client,
) -> CliError {
    let kind = match invocation.path[..] {
        [_, "create" | "run" | "ls" | "prune"] => return error,
        ["container", _] | ["exec" | "inspect"] => "container",
        [kind @ ("network" | "service" | "volume"), ..] => kind,
        _ => return error,
    };
    if !matches!(error, CliError::Daemon { .. } | CliError::Plain(_) | CliError::Reported) {
        return error;
    }
    let names = invocation.args.iter().skip_while(|it| *it != "--").skip(1);
    // `cp` and `service scale` have more after the name.
    let names = names.filter_map(|it| it.split([':', '=']).next());
    let names = Vec::from_iter(names.take(if invocation.path.contains(&"exec") { 1 } else { 16 }));
    let renames = renames(kind, &names, client).unwrap_or_default();
    let Some((key, full)) = renames.first() else { return error };
    let mut pending = renames.clone();
    let words = Vec::from_iter(typed.iter().map(|word| {
        let found = pending.iter().position(|it| word.split([':', '=']).next() == Some(&it.0));
        let found = found.map(|at| pending.remove(at));
        argument(&found.map_or_else(|| word.clone(), |(key, full)| word.replacen(&key, &full, 1)))
            .to_string()
    }));
    let command = command_line(&format!("skep {}", words.join(" ")));
    plain(format!("the {kind} {key} of this folder's project has the name {full}\nRun:\n{command}"))
}

/// The `names` that the cluster has only under their full names, each with that name.
fn renames(kind: &str, names: &[&str], client: &Client) -> Option<Vec<(String, String)>> {
    let options = LoadOptions { need: Need::Names, skip_consistency: true, ..<_>::default() };
    let project = load::load_silently(&options).ok()?.0?;
    let (root, is_container) = (&project.root, kind == "container");
    let section =
        root.get(&if is_container { "services".to_owned() } else { format!("{kind}s") })?;
    let project = root.str_at("name")?;
    let find = |name: &str| {
        let suffix = if is_container { "/json" } else { "" };
        client.get_text(&format!("/{kind}s/{}{suffix}", encode(name)))
    };
    let rename = |key: &&str| {
        let entry = section.get(key)?;
        let full = match entry.str_at(if is_container { "container_name" } else { "name" }) {
            Some(name) => name.to_owned(),
            None if is_container => format!("{project}-{key}-1"),
            None => format!("{project}_{key}"),
        };
        let is_meant = find(key).is_err_and(|it| it.is_not_found()) && find(&full).is_ok();
        is_meant.then(|| ((*key).to_owned(), full))
    };
    Some(names.iter().filter_map(rename).collect())
}
