//! Keeps a command in the folder of a restored copy from acting on the original project.
//!
//! `compose restore` isolates a copy with an override file, which the copy's `.env` selects. A command
//! with its own `-f`, or in a folder that has lost its `.env`, would load the original's definition.

use std::fs;

use skep_compose::project::Project;
use skep_compose::translate::clean;
use skep_model::problem::{Problem, argument};

use crate::error::{CliError, plain};

/// The name of the override file, without its extension.
pub(crate) const FILE_STEM: &str = "compose.restored";
pub(crate) const FILE_EXTENSION: &str = "yaml";

/// Fails if the project's folder has the override file, and the project was loaded without it.
pub(super) fn check_is_isolated(project: &Project) -> Result<(), CliError> {
    let name = format!("{FILE_STEM}.{FILE_EXTENSION}");
    let path = clean(&project.directory.join(&name));
    if project.files.iter().any(|file| clean(file) == path) {
        return Ok(());
    }
    let Ok(text) = fs::read_to_string(&path) else { return Ok(()) };
    let working_directory = std::env::current_dir().unwrap_or_default();
    let mut flags = Vec::from_iter(copy_name(&text).map(|name| format!("-p {}", argument(&name))));
    for file in project.files.iter().chain([&path]) {
        let file = file.strip_prefix(&working_directory).unwrap_or(file);
        flags.push(format!("-f {}", argument(&file.to_string_lossy())));
    }
    let cause = format!(
        "this folder has a restored copy, but the command does not read {name}, so it could reach \
         the original project"
    );
    Err(plain(Problem::new(cause).separated_by(". ").advise(format!(
        "Use the options {}. If the copy needs no isolation any more, delete that file.",
        flags.join(" ")
    ))))
}

/// The project name in an override file, whose values are JSON.
fn copy_name(text: &str) -> Option<String> {
    serde_json::from_str(text.lines().find_map(|line| line.strip_prefix("name: "))?).ok()
}
