//! Tracks the variables that a deploy takes from its shell or from a pipe.
//!
//! Neither the managers nor a backup have their values. Without such a variable, a password would
//! silently get its default, or the placeholder in `.env`. The record therefore has each name, and the
//! value that the files alone give it. Any other value that is not empty counts as supplied.
//!
//! A deploy must supply the variables of the last deploy's pipe. As in Compose, it may omit those of
//! the shell. Only the first deploy after a restore needs these too, because it starts the saved version.

use std::collections::BTreeMap;

use skep_compose::project::Project;
use skep_model::engine::project::{ProjectFiles, UnsavedVariable};
use skep_model::engine::service::Service;

use super::load::{LoadOptions, is_shell_variable, variables_in_files};

/// The variables of the project that its files lack.
pub(crate) fn find(project: &Project, options: &LoadOptions) -> Vec<UnsavedVariable> {
    let is_from_shell = |name: &String| project.process_variables.contains(name);
    let has_pipe = options.has_piped_env_file();
    let mut names = Vec::from_iter(&project.used_variables);
    names.retain(|name| is_shell_variable(name) && (has_pipe || is_from_shell(name)));
    if names.is_empty() {
        return Vec::new();
    }
    let in_files = variables_in_files(options);
    let variables = names.into_iter().map(|name| UnsavedVariable {
        name: name.clone(),
        file_value: in_files.get(name).cloned().unwrap_or_default(),
        is_required: has_pipe && !is_from_shell(name),
    });
    variables.filter(|variable| is_supplied(variable, &project.environment)).collect()
}

/// The entries that make the first deploy after a restore supply these variables.
pub(crate) fn require(names: &[String], options: &LoadOptions) -> Vec<UnsavedVariable> {
    let in_files = variables_in_files(options);
    let require = |name: &String| UnsavedVariable {
        name: name.clone(),
        file_value: in_files.get(name).cloned().unwrap_or_default(),
        is_required: true,
    };
    names.iter().map(require).collect()
}

/// The required variables that the project still uses, and that this command does not supply.
pub(crate) fn missing<'a>(record: &'a ProjectFiles, project: &Project) -> Vec<&'a str> {
    let is_missing = |variable: &&UnsavedVariable| {
        variable.is_required
            && project.used_variables.contains(&variable.name)
            && !is_supplied(variable, &project.environment)
    };
    record.unsaved_variables.iter().filter(is_missing).map(|it| it.name.as_str()).collect()
}

/// The variables that a backup lacks. The user may have added some to the files since the deploy. Such
/// a value counts if one of the `deployed` services has it, or if the project is down.
pub(crate) fn not_in_files(
    record: &ProjectFiles,
    options: &LoadOptions,
    deployed: &[Service],
) -> Vec<String> {
    let mut in_files = variables_in_files(options);
    if !deployed.is_empty() {
        in_files.retain(|_, value| deployed.iter().any(|service| has_value(service, value)));
    }
    let is_added = |name: &str| {
        record.unsaved_variables.iter().any(|it| it.name == name && is_supplied(it, &in_files))
    };
    record.unsaved_names().into_iter().filter(|name| !is_added(name)).map(str::to_owned).collect()
}

/// Adds the entries of `record` to the new record `files`, because the services that a deploy does not
/// select keep their values.
pub(crate) fn keep(files: &mut ProjectFiles, record: &ProjectFiles) {
    for old in &record.unsaved_variables {
        match files.unsaved_variables.iter_mut().find(|new| new.name == old.name) {
            Some(new) => new.is_required |= old.is_required,
            None => files.unsaved_variables.push(old.clone()),
        }
    }
    files.unsaved_variables.sort_by(|one, other| one.name.cmp(&other.name));
}

/// Whether the value is part of the service's environment, command, image or mounts.
fn has_value(service: &Service, value: &str) -> bool {
    service.spec.task_template.container_spec.iter().any(|container| {
        let sources = container.mounts.iter().map(|mount| &mount.source);
        let words = container.env.iter().chain(&container.command).chain(&container.args);
        words.chain([&container.image]).chain(sources).any(|text| text.contains(value))
    })
}

fn is_supplied(variable: &UnsavedVariable, values: &BTreeMap<String, String>) -> bool {
    values
        .get(&variable.name)
        .is_some_and(|value| !value.is_empty() && *value != variable.file_value)
}
