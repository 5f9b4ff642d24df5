//! Suggests an object's name in the cluster to a user who has typed the one in the Compose file.

use skep_compose::load::Need;
use skep_model::problem::argument;

use crate::args::argv::Invocation;
use crate::client::{Client, encode};
use crate::deploy::load::{self, LoadOptions};
use crate::error::{CliError, plain};
use crate::message::command_line;

/// Replaces the error of a command if one of its names exists only in this folder's project.
pub(crate) fn explain(
    error: CliError,
    typed: &[String],
    invocation: &Invocation,
    client: &Client,
) -> CliError {
    match error {
        CliError::Daemon { .. } | CliError::Plain(_) | CliError::Reported => {
            suggest(typed, invocation, client).unwrap_or(error)
        }
        error => error,
    }
}

/// Refuses an import that would create a volume which the project does not use.
pub(crate) fn check_import(
    typed: &[String],
    invocation: &Invocation,
    client: &Client,
) -> Result<(), CliError> {
    let error = is_import(invocation).then(|| suggest(typed, invocation, client));
    error.flatten().map_or(Ok(()), Err)
}

fn is_import(invocation: &Invocation) -> bool {
    invocation.path == ["volume", "import"]
}

fn suggest(typed: &[String], invocation: &Invocation, client: &Client) -> Option<CliError> {
    let kind = match invocation.path[..] {
        [_, "create" | "run" | "ls" | "prune"] => return None,
        ["container", _] | ["exec" | "inspect"] => "container",
        [kind @ ("network" | "service" | "volume"), ..] => kind,
        _ => return None,
    };
    let names = invocation.args.iter().skip_while(|it| *it != "--").skip(1);
    // `cp` and `service scale` have more after the name.
    let names = names.filter_map(|it| it.split([':', '=']).next());
    let names = Vec::from_iter(names.take(if invocation.path.contains(&"exec") { 1 } else { 16 }));
    let renames = renames(kind, &names, is_import(invocation), client)?;
    let (key, full) = renames.first()?;
    let mut pending = renames.clone();
    let words = Vec::from_iter(typed.iter().map(|word| {
        let found = pending.iter().position(|it| word.split([':', '=']).next() == Some(&it.0));
        let found = found.map(|at| pending.remove(at));
        argument(&found.map_or_else(|| word.clone(), |(key, full)| word.replacen(&key, &full, 1)))
            .to_string()
    }));
    let command = command_line(&format!("skep {}", words.join(" ")));
    Some(plain(format!(
        "no such {kind}: {key}\nThe one in this folder's project is {full}:\n{command}"
    )))
}

/// The `names` that the cluster lacks, each with its full name. That must exist, unless it `may_be_new`.
fn renames(
    kind: &str,
    names: &[&str],
    may_be_new: bool,
    client: &Client,
) -> Option<Vec<(String, String)>> {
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
        let is_meant = find(key).is_err_and(|it| it.is_not_found())
            && full != *key
            && (may_be_new || find(&full).is_ok());
        is_meant.then(|| ((*key).to_owned(), full))
    };
    Some(names.iter().filter_map(rename).collect())
}
