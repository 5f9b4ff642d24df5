//! Records a folder that the command refuses before it claims an attempt. Nobody may read the output
//! of a timer, so the cluster check has to report the refusal.

use std::path::{Path, PathBuf};

use skep_base::collections::{BTreeMap, BTreeSet};
use skep_model::engine::service::Service;
use skep_model::label;
use skep_model::revision::{LEVEL, Refusal, Revisions};

use super::folder::Folder;
use crate::client::Client;
use crate::client::data::feature_level;
use crate::client::project::ProjectClient;
use crate::error::{CliError, report};

/// Records a folder that does not load, if `files` still show its project or its number. `name` is
/// the value of `-p`.
pub(super) fn record_invalid(
    client: &Client,
    directory: &Path,
    name: Option<&str>,
    files: &BTreeMap<PathBuf, Vec<u8>>,
) {
    let own = files.iter().filter(|(path, _)| path.starts_with(directory));
    let texts = Vec::from_iter(own.map(|(_, bytes)| String::from_utf8_lossy(bytes)));
    let number = texts.iter().find_map(|text| scan_number(text));
    // A config may have a line `name:` too.
    let mut named = texts.iter().filter(|text| number.is_none() || scan_number(text).is_some());
    let from_variable = texts.iter().find_map(|text| scan_name(text, "COMPOSE_PROJECT_NAME="));
    let name = name.or(from_variable).or_else(|| named.find_map(|text| scan_name(text, "name:")));
    if name.is_none() && number.is_none() || !feature_level(client).is_ok_and(|it| it >= LEVEL) {
        return;
    }
    report(projects_for(client, name).and_then(|projects| {
        let node = client.brief_info()?.swarm.node_id;
        for project in projects {
            edit(client, &project, &|revisions| {
                // Without both lines, only a project that has revisions can be meant.
                let current = revisions.current.map(|it| it.number);
                let number = number.filter(|_| name.is_some() || current.is_some()).or(current);
                if let Some(number) = number {
                    revisions.add_refused(new_refusal(number, &node, directory));
                }
            });
        }
        Ok(())
    }));
}

/// A folder without a name may be meant for any deployed project.
fn projects_for(client: &Client, name: Option<&str>) -> Result<BTreeSet<String>, CliError> {
    if let Some(name) = name {
        return Ok([name.to_owned()].into());
    }
    let services: Vec<Service> = client.get("/services")?;
    let names = services.iter().filter_map(|service| label::STACK.get(&service.spec.labels));
    Ok(names.map(str::to_owned).collect())
}

/// Records a refused folder that loads.
pub(super) fn record(client: &Client, folder: &Folder) {
    report(client.brief_info().map(|info| {
        let refusal = of_folder(folder, &info.swarm.node_id);
        edit(client, &folder.stack.name, &|revisions| revisions.add_refused(refusal.clone()));
    }));
}

pub(super) fn of_folder(folder: &Folder, node: &str) -> Refusal {
    new_refusal(folder.revision.number, node, &folder.directory)
}

fn new_refusal(number: u64, node: &str, directory: &Path) -> Refusal {
    Refusal { number, node: node.to_owned(), directory: directory.to_string_lossy().into_owned() }
}

/// Changes the record, unless an attempt or a concurrent write is under way. The next run then does
/// it. A failure is only reported, because the caller has an error of its own.
pub(super) fn edit(client: &Client, project: &str, change: &dyn Fn(&mut Revisions)) {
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
    text.trim_start_matches('\u{feff}').lines().map(without_comment)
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
            ("\u{feff}name: 'shop' # x\r\nx-skep:\r\n\r\n\trevision: \"8\"", Some("shop"), Some(8)),
            ("x-skep:\n  # revision: 7\n  revision: 8 # new\n  name: shop", None, Some(8)),
            ("name: ${SITE}\nx-skep: {revision: 8.1}", None, None),
            ("name:\nx-skep:\nservices:\n  web:\n    labels: {revision: 8}", None, None),
            ("services:\n  x-skep: {revision: 8}", None, None),
        ] {
            assert_eq!((scan_name(text, "name:"), scan_number(text)), (name, number), "{text}");
        }
    }
}
