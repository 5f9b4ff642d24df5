//! Loads what a `compose` command needs, and finds the services that it names.

use skep_base::nearest::nearest;
use skep_compose::project::Project;
use skep_compose::stack::{Defaults, Stack};

use super::load::{self, LoadOptions};
use super::spec::key_of;
use crate::error::{CliError, plain};

/// Loads the project, reduced to the services that `files` selects. These must be in it.
pub(crate) fn load_project(files: &LoadOptions) -> Result<Project, CliError> {
    let project = load::load(files)?;
    check_keys(
        &files.services,
        &Vec::from_iter(project.root.entries_at("services").map(|it| it.0)),
    )?;
    if files.document.is_none() {
        load::use_names_of(&project);
    }
    Ok(project)
}

/// Also translates it with Compose's defaults.
pub(crate) fn load_stack(files: &LoadOptions) -> Result<(Project, Stack), CliError> {
    let project = load_project(files)?;
    let stack = load::to_stack(&project, &files.host, Defaults::Compose)?;
    Ok((project, stack))
}

/// The index of the service that the file calls `key`.
pub(crate) fn position(stack: &Stack, key: &str) -> Result<usize, CliError> {
    let known: Vec<_> = stack.services.iter().map(|it| key_of(&it.spec)).collect();
    known.iter().position(|it| *it == key).ok_or_else(|| unknown_service(key, &known))
}

pub(crate) fn check_keys(keys: &[String], known: &[&str]) -> Result<(), CliError> {
    let unknown = keys.iter().find(|key| !known.contains(&key.as_str()));
    unknown.map_or(Ok(()), |key| Err(unknown_service(key, known)))
}

fn unknown_service(key: &str, known: &[&str]) -> CliError {
    // The user may have typed the name of the service in the cluster, or that of its container.
    let is_inside =
        |it: &&str| key.ends_with(&format!("_{it}")) || key.contains(&format!("-{it}-"));
    let similar =
        known.iter().copied().find(is_inside).or_else(|| nearest(key, known.iter().copied()));
    let hint = similar.map(|it| format!(" (did you mean {it}?)"));
    plain(format!("no such service: {key}{}", hint.unwrap_or_default()))
}

/// The full names of the services that `keys` names, or of all if it is empty.
pub(crate) fn full_names(stack: &Stack, keys: &[String]) -> Vec<String> {
    let specs = stack.services.iter().map(|it| &it.spec);
    let named = specs.filter(|spec| keys.is_empty() || keys.iter().any(|it| it == key_of(spec)));
    named.map(|spec| spec.name.clone()).collect()
}
