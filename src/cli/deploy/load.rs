//! Runs the Compose loader on this machine's files, and prints its diagnostics.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use skep_compose::diagnostic::{Diagnostic, Diagnostics};
use skep_compose::load::{self as loader, Need, STANDARD_INPUT, limits};
use skep_compose::print::Format;
use skep_compose::project::{Files, Project};
use skep_compose::stack::{Defaults, Stack};
use skep_compose::translate::{clean, translate};
use skep_model::problem::Problem;

use super::restored_copy;
use crate::error::{CliError, error_line, plain};
use crate::message::{Names, with_own_names};

/// The errors, and the warnings, that are printed. A last line says that there are more.
const PRINTED_MAX: usize = 50;

/// Longer diagnostics are shortened to this many bytes.
const LINE_BYTES_MAX: usize = 1000;

/// The variables that every login shell has.
const LOGIN_VARIABLES: [&str; 4] = ["HOME", "PATH", "PWD", "USER"];

/// The flags that select and configure Compose files.
#[derive(Clone, Debug, Default)]
pub(crate) struct LoadOptions {
    /// The files. `-` is standard input.
    pub files: Vec<String>,
    /// The stack's name, which overrides the name in the files.
    pub name: Option<String>,
    /// The values of `--env-file`.
    pub env_files: Vec<String>,
    /// The values of `--profile`.
    pub profiles: Vec<String>,
    /// The services that the command names.
    pub services: Vec<String>,
    /// The value of `--project-directory`.
    pub project_directory: Option<String>,
    /// Replaces the working directory of the process.
    pub working_directory: Option<PathBuf>,
    /// Whether `--skip-interpolation` is given.
    pub skip_interpolation: bool,
    pub skip_consistency: bool,
    /// Of the environment, only [`LOGIN_VARIABLES`] and `COMPOSE_*` count.
    pub skip_shell_variables: bool,
    /// A variable without a value or a default is an error.
    pub needs_all_variables: bool,
    /// The command does not select the dependencies of `services`.
    pub skip_dependencies: bool,
    pub need: Need,
    /// A document that was made from flags, and stands for the file `-`.
    pub document: Option<String>,
    pub host: Rc<HostFiles>,
}

impl LoadOptions {
    /// Whether the load has read the file that an option names from standard input or another pipe.
    pub(crate) fn is_piped(&self, name: &str) -> bool {
        let path = clean(&std::path::absolute(name).unwrap_or_default());
        name == STANDARD_INPUT
            || self.host.piped.borrow().get(&path).is_some_and(|it| !it.is_empty())
    }

    pub(crate) fn has_piped_env_file(&self) -> bool {
        self.env_files.iter().any(|name| self.is_piped(name))
    }

    /// For a second load that sees only what a backup has: no shell variables, and no pipes.
    pub(crate) fn with_saved_input_only(&self) -> Self {
        let empty_pipes =
            self.host.piped.borrow().keys().map(|it| (it.clone(), Vec::new())).collect();
        let host = Rc::new(self.host.for_reload(empty_pipes));
        // Without any `--env-file`, the load reads `.env` instead.
        let env_files =
            self.env_files.iter().filter(|name| !self.is_piped(name)).cloned().collect();
        Self { skip_shell_variables: true, env_files, host, ..self.clone() }
    }
}

/// The file system of this machine.
#[derive(Debug, Default)]
pub(crate) struct HostFiles {
    /// The regular files that were read. A pipe may hold what the user keeps off all disks.
    pub read: RefCell<BTreeMap<PathBuf, Vec<u8>>>,
    /// What standard input and the pipes have delivered. They cannot deliver it to a second load.
    pub piped: Rc<RefCell<BTreeMap<PathBuf, Vec<u8>>>>,
    /// Contents that replace the files at these paths.
    substitutes: BTreeMap<PathBuf, Vec<u8>>,
}

impl HostFiles {
    /// For a second load of the project.
    pub(crate) fn for_reload(&self, substitutes: BTreeMap<PathBuf, Vec<u8>>) -> Self {
        Self { read: RefCell::default(), piped: Rc::clone(&self.piped), substitutes }
    }

    /// Calls `read` only if the pipe has not been read yet.
    fn read_pipe(
        &self,
        path: &Path,
        read: impl FnOnce() -> io::Result<Vec<u8>>,
    ) -> io::Result<Vec<u8>> {
        if let Some(bytes) = self.piped.borrow().get(path) {
            return Ok(bytes.clone());
        }
        read().inspect(|bytes| drop(self.piped.borrow_mut().insert(path.to_owned(), bytes.clone())))
    }
}

impl Files for HostFiles {
    fn read(&self, path: &Path, limit: usize) -> io::Result<Vec<u8>> {
        if let Some(content) = self.substitutes.get(&clean(path)) {
            return Ok(content.clone());
        }
        let read = || read_limited(File::open(path)?, limit);
        if !path.is_file() || path.starts_with("/dev") {
            return self.read_pipe(&clean(path), read);
        }
        let bytes = read()?;
        self.read.borrow_mut().insert(clean(path), bytes.clone());
        Ok(bytes)
    }

    fn is_executable(&self, path: &Path) -> bool {
        path.metadata().is_ok_and(|it| it.is_file() && it.mode() & 0o111 != 0)
    }

    fn is_private(&self, path: &Path) -> bool {
        path.metadata().is_ok_and(|it| it.is_file() && it.mode() & 0o004 == 0)
    }
}

fn read_limited(source: impl Read, limit: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    source.take(limit as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Whether a variable of the environment is one that another shell may lack, and no option of Compose.
pub(crate) fn is_shell_variable(name: &str) -> bool {
    !name.starts_with("COMPOSE_") && !LOGIN_VARIABLES.contains(&name)
}

/// Splits the values of `-c`, each a comma-separated list as in Docker.
pub(crate) fn split_files(lists: &[String]) -> Vec<String> {
    lists.iter().flat_map(|list| list.split(',')).map(str::to_owned).collect()
}

/// Translates a project, prints its warnings, and returns its errors as one.
pub(crate) fn to_stack(
    project: &Project,
    host: &HostFiles,
    defaults: Defaults,
) -> Result<Stack, CliError> {
    let (stack, diagnostics) = translate(project, host, defaults);
    report(diagnostics).map(|()| stack)
}

/// Loads a project, prints its warnings, and returns its errors as one.
pub(crate) fn load(options: &LoadOptions) -> Result<Project, CliError> {
    let (project, diagnostics) = load_silently(options)?;
    report(diagnostics)?;
    let project = project.ok_or_else(|| plain("cannot load the Compose files"))?;
    if options.files.iter().all(|file| file != STANDARD_INPUT) {
        restored_copy::check_is_isolated(&project)?;
    }
    Ok(project)
}

/// Makes the later messages of the command use the names in the project's files.
pub(crate) fn use_names_of(project: &Project) {
    let name = project.root.str_at("name").unwrap_or_default();
    let entries = ["services", "volumes"].into_iter().flat_map(|it| project.root.entries_at(it));
    let named = entries.map(|(key, entry)| (format!("{name}_{key}"), key, entry.str_at("name")));
    let keys = named.filter(|(full, _, own)| own.is_none_or(|it| it == full));
    let is_here =
        std::env::current_dir().is_ok_and(|it| it == project.directory && it.parent().is_some());
    Names {
        keys: keys.map(|(full, key, _)| (full, key.to_owned())).collect(),
        directory: is_here.then(|| format!("{}/", project.directory.display())),
    }
    .install();
}

pub(crate) fn load_silently(
    options: &LoadOptions,
) -> Result<(Option<Project>, Diagnostics), CliError> {
    Ok(loader::load(&loader_options(options)?, &*options.host))
}

/// The variables that the project's regular env files set, without those of the shell and of pipes.
pub(crate) fn variables_in_files(options: &LoadOptions) -> BTreeMap<String, String> {
    let options = options.with_saved_input_only();
    loader_options(&options).map(|it| loader::variables(&it, &*options.host)).unwrap_or_default()
}

fn loader_options(options: &LoadOptions) -> Result<loader::Options, CliError> {
    let files = options.files.clone();
    let standard_input = match files.iter().filter(|file| *file == STANDARD_INPUT).count() {
        0 => None,
        _ if options.document.is_some() => options.document.clone().map(String::into_bytes),
        1 => {
            let read = || read_limited(io::stdin(), limits::FILE_BYTES_MAX);
            Some(options.host.read_pipe(Path::new(STANDARD_INPUT), read).map_err(CliError::Input)?)
        }
        _ => return Err(plain("standard input can be read only once: name the file \"-\" once")),
    };
    let working_directory = options
        .working_directory
        .clone()
        .map_or_else(std::env::current_dir, Ok)
        .map_err(|error| plain(format!("cannot determine the working directory: {error}")))?;
    // A variable that is not UTF-8 counts as unset.
    let environment = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .filter(|(name, _)| !(options.skip_shell_variables && is_shell_variable(name)))
        .collect();
    Ok(loader::Options {
        project_directory: options
            .project_directory
            .as_ref()
            .map(|it| clean(&working_directory.join(it))),
        services: options.services.clone(),
        working_directory,
        environment,
        files,
        standard_input,
        name: options.name.clone(),
        env_files: options.env_files.clone(),
        profiles: options.profiles.clone(),
        skip_interpolation: options.skip_interpolation,
        skip_consistency: options.skip_consistency,
        skip_dependencies: options.skip_dependencies,
        need: options.need,
        needs_all_variables: options.needs_all_variables,
        is_from_flags: options.document.is_some(),
    })
}

/// Prints the warnings to standard error, and returns the errors as one.
pub(crate) fn report(diagnostics: Diagnostics) -> Result<(), CliError> {
    for warning in problems(&diagnostics.warnings, "warnings") {
        error_line(&format!("WARNING: {}", with_own_names(&warning)))?;
    }
    let errors = problems(&diagnostics.errors, "errors");
    let error = if diagnostics.found_no_file { CliError::NoComposeFile } else { CliError::Plain };
    if errors.is_empty() { Ok(()) } else { Err(error(Problem::join(errors, "\n"))) }
}

fn problems(diagnostics: &[Diagnostic], noun: &str) -> Vec<Problem> {
    let line = |diagnostic: &Diagnostic| {
        let mut problem = diagnostic.problem();
        let mut text = problem.to_string();
        if text.len() > LINE_BYTES_MAX {
            text.replace_range(text.floor_char_boundary(LINE_BYTES_MAX).., "...");
            problem = Problem::new(text).about_all(&problem.names);
        }
        problem.single_line()
    };
    let mut lines: Vec<Problem> = diagnostics.iter().take(PRINTED_MAX).map(line).collect();
    if diagnostics.len() > PRINTED_MAX {
        lines.push(format!("only the first {PRINTED_MAX} {noun} are shown").into());
    }
    lines
}

pub(crate) fn parse_format(text: Option<&str>) -> Result<Format, CliError> {
    match text {
        None | Some("yaml") => Ok(Format::Yaml),
        Some("json") => Ok(Format::Json),
        Some(other) => Err(plain(format!("unknown format {other:?}: use yaml or json"))),
    }
}
