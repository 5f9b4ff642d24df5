//! Loads Compose files into a [`Project`].
//!
//! 1. `discover` finds the files and the variables.
//! 2. `yaml` parses each file, `document` interpolates it, and `convert` checks it against `schema`
//!    and expands its short syntax.
//! 3. `assemble` merges the files and resolves `include` and `extends`.
//! 4. `finish` and `normalise` fill in defaults.
//! 5. `reduce` leaves out what the command does not need, and `consistency` checks the rest.
//!
//! Every step continues after an error, so that one run reports all errors. A step must therefore
//! accept values of any type. No diagnostic quotes a value, other than a name or a path.
//!
//! Files may be UTF-8 or UTF-16, with any line ending. Variables are substituted in values, not in
//! keys. An including file can override what it includes. A network, volume, secret or config that
//! no service uses is ignored with a warning.

mod assemble;
mod command;
mod consistency;
mod convert;
mod discover;
mod document;
mod dotenv;
mod environment;
mod extends;
mod finish;
mod interpolate;
mod kind;
pub mod limits;
mod merge;
mod normalise;
mod paths;
mod ports;
mod reader;
mod reduce;
pub(super) mod scalar;
mod schema;
mod session;
mod short;
#[cfg(test)]
mod tests;
mod yaml;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use assemble::{Assembler, ParsedFile};
use discover::Inputs;
pub use discover::{OVERRIDE_NAMES, STANDARD_INPUT};
use environment::Environment;
use reader::Reader;
pub use reduce::Need;
use reduce::Reduction;
pub use reduce::remove_unused;
use session::Session;
use yaml::Content;

use super::diagnostic::Diagnostics;
use super::node::{Location, Node};
use super::project::{Files, Project, is_enabled};

/// The variable that holds the project's name.
const NAME_VARIABLE: &str = "COMPOSE_PROJECT_NAME";

/// What to load.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The absolute directory against which `files` and `env_files` resolve.
    pub working_directory: PathBuf,
    /// The environment of the process.
    pub environment: BTreeMap<String, String>,
    /// The Compose files in merge order. If there are none, the default files are searched for.
    pub files: Vec<String>,
    /// The content of the file [`STANDARD_INPUT`].
    pub standard_input: Option<Vec<u8>>,
    /// The project's name. It is used unchanged and overrides the name in the files.
    pub name: Option<String>,
    /// The files to read instead of `.env`.
    pub env_files: Vec<String>,
    /// The active profiles. If there are none, `COMPOSE_PROFILES` lists them.
    pub profiles: Vec<String>,
    /// The services that the command selects, or none for all. Their profiles are active too.
    pub services: Vec<String>,
    /// Replaces the directory of the first file.
    pub project_directory: Option<PathBuf>,
    /// Leaves variables and `env_file` unresolved, and references unchecked.
    pub skip_interpolation: bool,
    /// Leaves references unchecked.
    pub skip_consistency: bool,
    /// The command does not select the dependencies of `services`.
    pub skip_dependencies: bool,
    pub need: Need,
    /// A variable without a value or a default is an error, as in a folder whose copy may be partial.
    pub needs_all_variables: bool,
    /// `standard_input` was made from a command's flags, and no `.env` applies to it.
    pub is_from_flags: bool,
}

/// Loads a project. It is `None` exactly if the diagnostics contain an error.
pub fn load(options: &Options, files: &dyn Files) -> (Option<Project>, Diagnostics) {
    let mut session = Session::new(options.skip_interpolation, options.needs_all_variables);
    let mut reader = Reader::new(files, &options.working_directory);
    let project = load_project(options, &mut reader, &mut session);
    let diagnostics = session.into_diagnostics();
    (project.filter(|_| diagnostics.errors.is_empty()), diagnostics)
}

/// The variables for interpolation. Unlike [`load`], this also works if a required one is missing.
pub fn variables(options: &Options, files: &dyn Files) -> BTreeMap<String, String> {
    let mut session = Session::new(false, false);
    let mut reader = Reader::new(files, &options.working_directory);
    discover::discover(options, &mut reader, &mut session).environment.variables
}

fn load_project(
    options: &Options,
    reader: &mut Reader<'_>,
    session: &mut Session,
) -> Option<Project> {
    let Inputs { directory, files, mut environment } = discover::discover(options, reader, session);
    let files: Vec<_> = files.into_iter().map(|file| ParsedFile::new(file, session)).collect();
    let first_file = files.first()?.source.line(0);
    let given_name = options.name.clone().or_else(|| declared_name(&files, &environment));
    let is_named_after_directory = given_name.is_none();
    let name = given_name
        .or_else(|| normalised_name(&directory.file_name()?.to_string_lossy()))
        .unwrap_or_else(|| "default".to_owned());
    if name.len() > limits::NAME_BYTES_MAX {
        let message = format!("the name exceeds the limit of {} bytes", limits::NAME_BYTES_MAX);
        session.fail(&first_file, "name", message);
    }
    environment.variables.insert(NAME_VARIABLE.to_owned(), name.clone());

    let (including, content_variables) = (Vec::new(), BTreeMap::new());
    let mut assembler =
        Assembler { directory: &directory, reader, session, including, content_variables };
    let mut root = assembler.assemble(&files, Path::new("."), &environment);
    let mut variables = assembler.content_variables;
    if session.is_incomplete {
        return None;
    }
    if root.entries().next().is_none() {
        session.error(&first_file, "", "the file is empty; define services under \"services:\"");
    }
    finish::finish(&mut root, session);
    let named = options.services.iter().filter_map(|name| root.get("services")?.get(name));
    let implied: Vec<Node> = named.flat_map(|it| it.items_at("profiles")).cloned().collect();
    let mut active = active_profiles(options, &environment);
    active.extend(implied.iter().filter_map(Node::as_str));
    let inactive = normalise::apply_profiles(&mut root, &active);
    normalise::normalise(&mut root, &name, session);
    warn_of_unknown_profiles(options, &root, &first_file, session);
    let inactive_files = inactive.values().flat_map(|service| reduce::files_of(service, &root));
    let inactive_files =
        inactive_files.map(|it| directory.join(environment.expand_home(it))).collect();
    let Reduction { skipped, unread_files } = reduce::reduce(&mut root, options);
    if !options.skip_interpolation {
        environment.read_service_files(&mut root, &directory, reader, session);
    }
    if !options.skip_interpolation && !options.skip_consistency {
        consistency::check(&mut root, &inactive, &skipped, session);
    }
    for name in ["COMPOSE_COMPATIBILITY", "COMPOSE_CONVERT_WINDOWS_PATHS"] {
        if is_enabled(&environment.variables, name) {
            session.warning(&first_file, "", format!("the variable {name} has no effect"));
        }
    }
    let unread_files =
        unread_files.iter().map(|it| directory.join(environment.expand_home(it))).collect();
    let used_variables = environment.used_variables(&root);
    let process_variables = environment.process_variables(&used_variables);
    variables.extend(environment.variables);
    let files = files.into_iter().map(|file| file.source.path).collect();
    Some(Project {
        directory,
        is_named_after_directory,
        files,
        environment: variables,
        used_variables,
        process_variables,
        root,
        inactive,
        skipped,
        unread_files,
        inactive_files,
    })
}

/// The name from the environment, or from the last file that has one.
fn declared_name(files: &[ParsedFile], environment: &Environment<'_>) -> Option<String> {
    let in_files = files.iter().flat_map(|file| &file.documents).rev().find_map(|document| {
        let Content::Map(root) = &*document.content else { return None };
        let (Content::Plain(text) | Content::Quoted(text)) = &*root.get("name")?.content else {
            return None;
        };
        // Converting the document reports the errors.
        let (at, mut discarded) = (Location::default(), Session::default());
        let lookup = |name: &str| environment.get(name);
        Some(
            interpolate::interpolate(text, &lookup, (&at, ""), &mut discarded)
                .unwrap_or_default()
                .text,
        )
    });
    [environment.get(NAME_VARIABLE), in_files.as_deref()]
        .into_iter()
        .flatten()
        .find_map(normalised_name)
}

/// The name in Compose's normal form. `None` if nothing is left of it.
fn normalised_name(name: &str) -> Option<String> {
    let mut name = name.to_ascii_lowercase();
    name.retain(|c| c.is_ascii_alphanumeric() || c == '_' || c == '-');
    Some(name.trim_start_matches(['_', '-']).to_owned()).filter(|name| !name.is_empty())
}

fn active_profiles<'a>(
    options: &'a Options,
    environment: &'a Environment<'_>,
) -> BTreeSet<&'a str> {
    if options.profiles.is_empty() {
        environment.get("COMPOSE_PROFILES").unwrap_or("").split(',').map(str::trim).collect()
    } else {
        options.profiles.iter().map(String::as_str).collect()
    }
}

fn warn_of_unknown_profiles(
    options: &Options,
    root: &Node,
    file: &Location,
    session: &mut Session,
) {
    let profiles =
        root.entries_at("services").flat_map(|(_, service)| service.items_at("profiles"));
    let known: BTreeSet<&str> = profiles.filter_map(Node::as_str).chain(["*"]).collect();
    for profile in options.profiles.iter().filter(|profile| !known.contains(profile.as_str())) {
        session.warning(file, "", format!("no service is in the profile \"{profile}\""));
    }
}
