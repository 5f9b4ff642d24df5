//! Gives the managers the files that a deploy has read, so that a project outlives its machine.
//! `input_files` compares later deploys and backups with this record.

use std::path::Path;

use skep_base::base64;
use skep_compose::load::STANDARD_INPUT;
use skep_compose::project::{Files, Project};
use skep_compose::translate::clean;
use skep_model::engine::project::{
    FILES_BYTES_MAX, PipedInput, ProjectFile, ProjectFiles, ProjectFolder, ProjectState,
};
use skep_model::problem::{Problem, argument};

use crate::client::{Client, encode};
use crate::context::Context;
use crate::deploy::load::{LoadOptions, is_shell_variable};
use crate::deploy::unsaved_variables;
use crate::error::{CliError, plain};

pub(crate) fn path(project: &str) -> String {
    format!("/skep/project-files?name={}", encode(project))
}

/// The files of the last deploy. The managers keep none after `down --volumes`.
pub(crate) fn fetch(project: &str, client: &Client) -> Result<Option<ProjectFiles>, CliError> {
    match client.get(&path(project)) {
        Err(error) if error.is_not_found() => Ok(None),
        result => result.map(Some),
    }
}

/// The names of the projects whose files the managers have.
pub(crate) fn list(client: &Client) -> Result<Vec<String>, CliError> {
    client.get(&path(""))
}

/// The regular files that the loader has read.
pub(crate) fn collect(project: &Project, load: &LoadOptions) -> ProjectFiles {
    let relative = |name: &String| {
        if name == STANDARD_INPUT {
            return name.clone();
        }
        let path = clean(&std::path::absolute(name).unwrap_or_default());
        path.strip_prefix(&project.directory).unwrap_or(&path).display().to_string()
    };
    let flags = [
        ("-p", Vec::from_iter(load.name.clone())),
        ("-f", load.files.iter().map(relative).collect()),
        (
            "--env-file",
            load.env_files.iter().filter(|name| !load.is_piped(name)).map(relative).collect(),
        ),
        ("--profile", load.profiles.clone()),
        ("--project-directory", load.project_directory.iter().map(|_| ".".to_owned()).collect()),
    ];
    let mut options = Vec::new();
    for (flag, values) in flags {
        values.into_iter().for_each(|value| options.extend([flag.to_owned(), value]));
    }
    let payloads = project.root.entries_at("secrets").chain(project.root.entries_at("configs"));
    let sources = payloads.filter_map(|(_, payload)| payload.str_at("file"));
    let sources = Vec::from_iter(sources.map(|file| clean(&project.resolve(file))));
    let file = |path: &Path, bytes: &[u8]| ProjectFile {
        path: path.display().to_string(),
        data: base64::encode(bytes),
        is_executable: load.host.is_executable(path),
        is_world_readable: sources.iter().any(|it| it == path) && !load.host.is_private(path),
    };
    // The services that the command does not select need their files after a checkout. The host
    // remembers each file that it reads, and `input_files::keep_unread_files` handles a missing one.
    for path in &project.unread_files {
        load.host.read(path, FILES_BYTES_MAX).unwrap_or_default();
    }
    let files = load.host.read.borrow().iter().map(|(path, bytes)| file(path, bytes)).collect();
    let shell_variables = project.process_variables.iter().filter(|name| is_shell_variable(name));
    ProjectFiles {
        directory: project.directory.display().to_string(),
        options,
        files,
        shell_variables: shell_variables.cloned().collect(),
        is_stack: false,
        failed_deploy: None,
        omitted_files: Vec::new(),
        piped: piped_input(load),
        unsaved_variables: unsaved_variables::find(project, load),
    }
}

fn piped_input(load: &LoadOptions) -> Option<PipedInput> {
    let piped = load.host.piped.borrow();
    let input = PipedInput {
        // The path of a pipe may differ in each run.
        checksum: piped.values().map(|bytes| crc32fast::hash(bytes)).fold(0, u32::wrapping_add),
        has_compose_file: load.files.iter().any(|name| load.is_piped(name)),
        has_env_file: load.has_piped_env_file(),
    };
    (input.has_compose_file || input.has_env_file).then_some(input)
}

/// Refuses a project whose restore has not ended. `escape` is that of [`check_folder`].
pub(crate) fn check_not_restoring(
    name: &str,
    state: &ProjectState,
    escape: &str,
) -> Result<(), CliError> {
    if state.restoring.is_empty() {
        return Ok(());
    }
    let command = format!("skep compose -p {name} restore {}", argument(&state.restoring));
    Err(plain(
        Problem::new(format!(
            "the restore of project {name} has not ended, so its data may be a mixture"
        ))
        .mention("run", command)
        .advise(format!(" again{escape}")),
    ))
}

/// Refuses a folder whose files another one has replaced since, or whose restore has not ended.
/// `escape` ends the error, and says how to overrule it.
pub(crate) fn check_folder(
    name: &str,
    files: &ProjectFiles,
    state: &ProjectState,
    escape: &str,
    ctx: &mut Context,
) -> Result<(), CliError> {
    check_not_restoring(name, state, escape)?;
    // No checkout could bring such a folder up to date.
    if files.has_piped_compose_file() {
        return Ok(());
    }
    let is_here = |it: &ProjectFolder| !it.is_on_other_node && it.path == files.directory;
    let checksum = files.checksum();
    let Some(last) = state.folders.last().filter(|it| !is_here(it) && it.checksum != checksum)
    else {
        return Ok(());
    };
    let place =
        if last.node_name.is_empty() { String::new() } else { format!(" on {}", last.node_name) };
    let cause = Problem::new(format!(
        "project {name} was last deployed with other files, from {}{place}",
        last.path
    ))
    .about(&last.path);
    if state.folders.iter().any(|it| it.checksum == checksum && is_here(it)) {
        let output = if last.path == files.directory { "" } else { " -o ." };
        return Err(plain(
            cause
                .prefixed("this folder is outdated: ")
                .separated_by(". ")
                .mention("Get those with", format!("skep compose checkout --force{output} {name}"))
                .advise(escape),
        ));
    }
    if state.folders.iter().any(|it| is_here(it) && it.checksum != last.checksum) {
        ctx.warn(&cause.suffixed(", whose changes this folder may lack"))?;
    }
    Ok(())
}

/// Whether the last deploy came from this folder on this node, and had these files.
pub(crate) fn is_last_folder(files: &ProjectFiles, state: &ProjectState) -> bool {
    state.folders.last().is_some_and(|last| {
        let is_on_this_node = !last.is_on_other_node && !last.node_name.is_empty();
        is_on_this_node && last.path == files.directory && last.checksum == files.checksum()
    })
}

/// Names the files that the record lacks, if there are any.
pub(crate) fn warn_of_omitted_files(
    project: &ProjectFiles,
    remedy: &str,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let paths = Vec::from_iter(project.omitted_files.iter().map(|file| file.path.as_str()));
    if paths.is_empty() {
        return Ok(());
    }
    let cause = format!(
        "the project's files exceed {} KiB, so the managers have no copy of {}",
        FILES_BYTES_MAX >> 10,
        paths.join(", ")
    );
    ctx.warn(&Problem::new(cause).single_line().advise(remedy))
}

/// Replaces the stored files. A failure is only a warning, because the services do not need them.
pub(crate) fn store(name: &str, project: &ProjectFiles, ctx: &mut Context) -> Result<(), CliError> {
    let project = within_limit(project, ctx)?;
    match ctx.client.post(&path(name), &project) {
        Err(error) => ctx.print_error(&format!(
            "WARNING: cannot update the managers' copy of the project's files: {error}"
        )),
        Ok(_) => Ok(()),
    }
}

/// The files that the managers can keep. Warns of the others.
pub(crate) fn within_limit(
    project: &ProjectFiles,
    ctx: &mut Context,
) -> Result<ProjectFiles, CliError> {
    let mut project = project.clone();
    project.omit_largest_files();
    warn_of_omitted_files(&project, "keep one on another machine", ctx).map(|()| project)
}
