//! Finds the Compose files and the `.env` file of a project.

use std::path::{Path, PathBuf};

use super::Options;
use super::environment::Environment;
use super::paths::directory_of;
use super::reader::{Reader, Source};
use super::session::Session;
use crate::diagnostic::COMMAND_LINE;
use crate::node::Location;
use crate::project::is_enabled;

/// The names of a Compose file, in order of preference.
const NAMES: [&str; 4] =
    ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];

/// The names of the file that is merged into the default Compose file.
pub const OVERRIDE_NAMES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];

/// Names that are used if the working directory has none of [`NAMES`].
const STACK_NAMES: [&str; 2] = ["docker-stack.yml", "stack.yml"];

/// The file name that stands for standard input.
pub const STANDARD_INPUT: &str = "-";

/// The inputs of a project.
#[derive(Debug)]
pub(super) struct Inputs {
    /// The directory of the first file.
    pub(super) directory: PathBuf,
    pub(super) files: Vec<Source>,
    pub(super) environment: Environment<'static>,
}

pub(super) fn discover(
    options: &Options,
    reader: &mut Reader<'_>,
    session: &mut Session,
) -> Inputs {
    let working_directory = &options.working_directory;
    let mut environment = Environment::of_process(options.environment.clone());
    let mut env_names: Vec<&str> = options.env_files.iter().map(String::as_str).collect();
    if env_names.is_empty() && !options.is_from_flags {
        let listed = options.environment.get("COMPOSE_ENV_FILES").map_or("", String::as_str);
        env_names.extend(listed.split(',').map(str::trim).filter(|name| !name.is_empty()));
    }
    let read = |name: &&str| reader.required(&working_directory.join(name), None, session);
    let mut env_files: Vec<Source> = env_names.iter().filter_map(read).collect();
    let reads_env = env_names.is_empty()
        && !options.is_from_flags
        && !is_enabled(&options.environment, "COMPOSE_DISABLE_ENV_FILE");
    // The working directory's `.env` may set `COMPOSE_FILE`.
    let reads_local_env = reads_env && options.files.is_empty();
    let start = options.project_directory.as_ref().unwrap_or(working_directory);
    if reads_local_env {
        env_files.extend(reader.optional(&start.join(".env"), session));
    }
    environment.add_files(&env_files, session);

    let mut names: Vec<&str> = options.files.iter().map(String::as_str).collect();
    if names.is_empty() {
        let separator = environment.get("COMPOSE_PATH_SEPARATOR").filter(|text| !text.is_empty());
        let listed = environment.get("COMPOSE_FILE").unwrap_or("").split(separator.unwrap_or(":"));
        names.extend(listed.filter(|name| !name.is_empty()));
    }
    let read = |name: &&str| {
        let path = working_directory.join(name);
        match &options.standard_input {
            Some(bytes) if *name == STANDARD_INPUT => {
                let name = if options.is_from_flags { COMMAND_LINE } else { "standard input" };
                Some(Source::decode(path, name, bytes, session))
            }
            _ => reader.required(&path, None, session),
        }
    };
    let mut files: Vec<Source> = names.iter().filter_map(read).collect();
    if names.is_empty() {
        files = default_files(start, reader, session);
    }

    let directory = files
        .first()
        .filter(|_| options.project_directory.is_none())
        .map_or(start.clone(), |file| directory_of(&file.path));
    if reads_env && !(reads_local_env && directory == *start) {
        let file = reader.optional(&directory.join(".env"), session);
        environment.add_files(file.as_slice(), session);
    }
    Inputs { directory, files, environment }
}

/// Searches the working directory and then its parents.
fn default_files(start: &Path, reader: &mut Reader<'_>, session: &mut Session) -> Vec<Source> {
    for directory in start.ancestors() {
        if let Some(file) = first_of(&NAMES, directory, reader, session) {
            let overrides = first_of(&OVERRIDE_NAMES, directory, reader, session);
            return std::iter::once(file).chain(overrides).collect();
        }
        if directory == start
            && let Some(file) = first_of(&STACK_NAMES, directory, reader, session)
        {
            return vec![file];
        }
    }
    if !session.is_incomplete {
        let message = "no Compose file found; change to the folder with compose.yaml, or name the \
                       file with -f (stack: -c)";
        session.fail(&Location { file: start.display().to_string().into(), line: 0 }, "", message);
        session.diagnostics.found_no_file = true;
    }
    Vec::new()
}

fn first_of(
    names: &[&str],
    directory: &Path,
    reader: &mut Reader<'_>,
    session: &mut Session,
) -> Option<Source> {
    let read = |name: &&str| reader.optional(&directory.join(name), session);
    let mut found = names.iter().filter_map(read).collect::<Vec<_>>().into_iter();
    let first = found.next()?;
    for other in found {
        let message =
            format!("ignored in favour of {}; choose a file with -f (stack: -c)", first.name);
        session.warning(&other.line(0), "", message);
    }
    Some(first)
}
