//! Records a folder that the command refuses before it claims an attempt. Nobody may read the output
//! of a timer, so the cluster check has to report the refusal.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use skep_base::text_file;
use skep_model::engine::diagnosis::Membership;
use skep_model::engine::project::ProjectNotice;
use skep_model::revision::{Refusal, Revisions};

use super::folder::Folder;
use crate::client::Client;
use crate::client::project::ProjectClient;
use crate::error::{CliError, report};

/// Records a folder that does not load, if `files` still show its project or its number.
pub(super) fn record_invalid(
    client: &Client,
    directory: &Path,
    name_option: Option<&str>,
    files: &BTreeMap<PathBuf, Vec<u8>>,
) -> Result<(), CliError> {
    let own = files.iter().filter(|(path, _)| path.starts_with(directory));
    // The encoding of a file may be the reason for the refusal.
    let texts = Vec::from_iter(own.map(|(_, bytes)| text_file::decode_lossy(bytes)));
    let number = texts.iter().find_map(|text| scan_number(text));
    // A config may have a line `name:` too.
    let mut named = texts.iter().filter(|text| number.is_none() || scan_number(text).is_some());
    let from_variable = texts.iter().find_map(|text| scan_name(text, "COMPOSE_PROJECT_NAME="));
    let name =
        name_option.or(from_variable).or_else(|| named.find_map(|text| scan_name(text, "name:")));
    // Only a manager with a quorum can record the refusal.
    if client.get_text("/swarm").is_err() {
        return Ok(());
    }
    let found = match (name, number) {
        (Some(name), Some(number)) => Some((name.to_owned(), number)),
        (Some(name), None) => current_number(client, name)?.map(|it| (name.to_owned(), it)),
        (None, Some(number)) => {
            guess_project(client, number, &texts.join("\n"))?.map(|it| (it, number))
        }
        (None, None) => None,
    };
    let Some((project, number)) = found else { return Ok(()) };
    let node = client.brief_info()?.swarm.node_id;
    let directory = directory.to_string_lossy().into_owned();
    let refusal = Refusal { number, node, directory, is_project_guessed: name.is_none() };
    record(client, &project, &refusal);
    Ok(())
}

fn current_number(client: &Client, project: &str) -> Result<Option<u64>, CliError> {
    Ok(ProjectClient::new(client, project, &[]).revisions()?.current.map(|it| it.number))
}

fn notices(client: &Client) -> Result<Vec<ProjectNotice>, CliError> {
    Ok(client.get::<Membership>("/skep/check")?.projects)
}

/// Prefers a project that `text` mentions, and then the one with the closest revision. A wrong guess
/// still names the right folder, and ends with [`withdraw_misnamed`].
fn guess_project(client: &Client, number: u64, text: &str) -> Result<Option<String>, CliError> {
    let mut candidates = Vec::new();
    for ProjectNotice { name, .. } in notices(client)? {
        if let Some(current) = current_number(client, &name)? {
            let is_mentioned = text.split_whitespace().any(|word| word == name);
            candidates.push((!is_mentioned, current.abs_diff(number), name));
        }
    }
    Ok(candidates.into_iter().min().map(|(.., name)| name))
}

/// Withdraws the refusals that `folder` has caused under a guessed or mistyped name, now that its own
/// is known. With `is_retry`, it withdraws all those under a name without a revision, because their
/// folders may no longer exist.
pub(super) fn withdraw_misnamed(
    client: &Client,
    folder: &Folder,
    node: &str,
    is_retry: bool,
) -> Result<(), CliError> {
    let own = of_folder(folder, node);
    for notice in notices(client)?.iter().filter(|notice| notice.name != folder.stack.name) {
        let Some(refusal) = &notice.refusal else { continue };
        let is_own = refusal.has_folder_of(&own);
        // One path may serve several projects in turn, so a project that exists keeps its refusal.
        if (is_own && refusal.is_project_guessed)
            || ((is_own || is_retry) && current_number(client, &notice.name)?.is_none())
        {
            withdraw(client, &notice.name, refusal);
        }
    }
    Ok(())
}

pub(super) fn of_folder(folder: &Folder, node: &str) -> Refusal {
    Refusal {
        number: folder.revision.number,
        node: node.to_owned(),
        directory: folder.directory.to_string_lossy().into_owned(),
        is_project_guessed: false,
    }
}

pub(super) fn record(client: &Client, project: &str, refusal: &Refusal) {
    edit(client, project, &|revisions| revisions.add_refused(refusal.clone()));
}

pub(super) fn withdraw(client: &Client, project: &str, refusal: &Refusal) {
    edit(client, project, &|revisions| drop(revisions.refused.take_if(|it| it == refusal)));
}

/// Changes the record, unless an attempt or a concurrent write is under way. The next run then does
/// it. A failure is only reported, because the caller has an error of its own.
fn edit(client: &Client, project: &str, change: &dyn Fn(&mut Revisions)) {
    let record = ProjectClient::new(client, project, &[]);
    let swap = |old: Revisions| -> Result<(), CliError> {
        let mut new = old.clone();
        change(&mut new);
        if old.attempt.is_none() && new != old {
            record.swap_revisions(old, new)?;
        }
        Ok(())
    };
    report(record.revisions().and_then(swap));
}

fn lines(text: &str) -> impl Iterator<Item = &str> {
    let without_comment = |line| str::split(line, '#').next().unwrap_or_default();
    text.lines().map(without_comment)
}

/// The project name on the first line with this prefix.
fn scan_name<'a>(text: &'a str, prefix: &str) -> Option<&'a str> {
    let value = lines(text).find_map(|line| line.strip_prefix(prefix))?;
    let name = value.trim().trim_matches(['"', '\'']);
    let is_valid = |it: char| matches!(it, 'a'..='z' | '0'..='9' | '-' | '_');
    (!name.is_empty() && name.chars().all(is_valid)).then_some(name)
}

/// The top-level `x-skep.revision` of a text that need not be valid YAML.
fn scan_number(text: &str) -> Option<u64> {
    let mut rest = lines(text).skip_while(|line| !line.starts_with("x-skep:"));
    let first = rest.next()?;
    let indented = rest.take_while(|line| line.is_empty() || line.starts_with([' ', '\t']));
    let (_, value) =
        [first].into_iter().chain(indented).find_map(|line| line.split_once("revision:"))?;
    value.split([',', '}']).next()?.trim().trim_matches(['"', '\'']).parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_file_still_shows_its_name_and_number() {
        for (text, name, number) in [
            ("name: shop\nx-skep: {revision: 8}\nservices: [", Some("shop"), Some(8)),
            ("name: 'shop' # x\r\nx-skep:\r\n\r\n\trevision: \"8\"", Some("shop"), Some(8)),
            ("x-skep:\n  # revision: 7\n  revision: 8 # new\n  name: shop", None, Some(8)),
            ("name: ${SITE}\nx-skep: {revision: 8.1}", None, None),
            ("name:\nx-skep:\nservices:\n  web:\n    labels: {revision: 8}", None, None),
            ("services:\n  x-skep: {revision: 8}", None, None),
        ] {
            assert_eq!((scan_name(text, "name:"), scan_number(text)), (name, number), "{text}");
        }
    }
}
