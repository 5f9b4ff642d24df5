//! Finds the services that a command names, and those that they need.

use super::load::{self, LoadOptions};
use super::spec::key_of;
use crate::base::collections::BTreeSet;
use crate::base::nearest::nearest;
use crate::cli::error::{CliError, plain};
use crate::compose::project::Project;
use crate::compose::stack::{Defaults, Stack};
use crate::compose::translate::translate;

/// Loads and translates the files, which must have the services `keys`.
pub(crate) fn load_stack(
    files: LoadOptions,
    keys: &[String],
) -> Result<(Project, Stack), CliError> {
    let files = LoadOptions { services: keys.to_vec(), ..files };
    let mut project = load::load(&files)?;
    // A secret that only other services use may be unavailable. If it is there, `up` stores it.
    if !keys.is_empty() && !translate(&project, &*files.host, Defaults::Compose).1.errors.is_empty()
    {
        project.drop_unneeded_files(keys);
    }
    let stack = load::to_stack(&project, &files.host, Defaults::Compose)?;
    keys.iter().try_for_each(|key| position(&stack, key).map(drop))?;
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
    let hint = nearest(key, known.iter().copied()).map(|it| format!(" (did you mean {it}?)"));
    plain(format!("no such service: {key}{}", hint.unwrap_or_default()))
}

/// `names`, and all that they lead to through `next`.
pub(crate) fn closure(
    mut names: Vec<String>,
    next: &dyn Fn(&str) -> Vec<String>,
) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    while let Some(name) = names.pop() {
        if found.insert(name.clone()) {
            names.extend(next(&name));
        }
    }
    found
}

/// The full names of the services that `keys` names, or of all if it is empty.
pub(crate) fn full_names(stack: &Stack, keys: &[String]) -> Vec<String> {
    let specs = stack.services.iter().map(|it| &it.spec);
    let named = specs.filter(|spec| keys.is_empty() || keys.iter().any(|it| it == key_of(spec)));
    named.map(|spec| spec.name.clone()).collect()
}

/// The services of the stack other than `names` and, optionally, their dependencies.
pub(crate) fn others(
    stack: &Stack,
    names: Vec<String>,
    with_dependencies: bool,
) -> BTreeSet<String> {
    let selected = closure(names, &|name| {
        let service = stack.services.iter().filter(|it| with_dependencies && it.spec.name == name);
        service.flat_map(|it| &it.depends_on).map(|it| it.service.clone()).collect()
    });
    full_names(stack, &[]).into_iter().filter(|name| !selected.contains(name)).collect()
}
