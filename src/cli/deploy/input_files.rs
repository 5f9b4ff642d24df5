//! Refuses a deploy or a backup that lacks an input file of the running version.
//!
//! The managers record the files that the last successful deploy has read (`apply::project_files`).
//! A recorded file is *lost* if it is now missing or empty. The loader accepts the loss of an optional
//! file, such as `.env` or an override file, and a password would then silently get its default.
//!
//! A lost file matters only if the project still needs it. To decide that, this module loads the
//! project twice: with the recorded copy of the file, and without it. The project needs the file if the
//! two results differ. The common case has no lost file, and loads nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::path::{Component, Path, PathBuf};
use std::rc::Rc;

use skep_base::base64;
use skep_compose::load::{Need, limits, remove_unused};
use skep_compose::node::Node;
use skep_compose::project::{Files, Project};
use skep_compose::translate::clean;
use skep_model::engine::project::{ProjectFile, ProjectFiles};
use skep_model::problem::{Problem, argument};

use super::apply::{failed_deploy, project_files};
use super::load::{HostFiles, LoadOptions, load_silently};
use super::unsaved_variables;
use crate::HOST_VARIABLE;
use crate::client::Client;
use crate::context::Context;
use crate::defaults::DEFAULT_HOST;
use crate::error::{CliError, plain};

const DELIBERATE: &str = "If the change is deliberate, deploy once with --trust-folder.";

/// The recorded content of files, by their paths on this machine.
type Contents = BTreeMap<PathBuf, Vec<u8>>;

/// Fails if the project lacks a file that it needs. `record` is the record of the project's name.
/// With `is_trusted`, the user has accepted the loss, and the function only warns.
pub(crate) fn check(
    project: &Project,
    options: &LoadOptions,
    record: Option<&ProjectFiles>,
    is_trusted: bool,
    ctx: &mut Context,
) -> Result<(), CliError> {
    match (find_loss(project, options, record, &ctx.client)?, record) {
        (Some(loss), _) if is_trusted => ctx.warn(&loss.cause()),
        (Some(loss), _) => Err(plain(loss.refusal(&ctx.client))),
        (None, Some(record)) if !is_trusted => check_unsaved_variables(project, record),
        (None, _) => Ok(()),
    }
}

/// Fails if the command does not supply a variable that [`unsaved_variables`] requires.
fn check_unsaved_variables(project: &Project, record: &ProjectFiles) -> Result<(), CliError> {
    let missing = unsaved_variables::missing(record, project).join(", ");
    if missing.is_empty() {
        return Ok(());
    }
    let cause = format!(
        "project {} last took {missing} from a shell or a pipe. This command has no value or only a \
         placeholder, so nothing was changed",
        name_of(project)
    );
    let remedy = "Supply each value in the same way, or put it into the project's env file.";
    let problem = Problem::new(cause).single_line().separated_by(". ").advise(remedy);
    Err(plain(problem.followed_by("\n", DELIBERATE.into())))
}

/// Replaces the error of a load if a lost file has caused it, so that the user learns the remedy.
pub(crate) fn explain<T>(
    loaded: Result<T, CliError>,
    options: &LoadOptions,
    client: &Client,
) -> Result<T, CliError> {
    if loaded.is_err() {
        check_unloadable(options, client)?;
    }
    loaded
}

/// Fails if a lost file is the reason why the project does not load. Otherwise the caller reports the
/// loader's error, also if no manager answers.
pub(crate) fn check_unloadable(options: &LoadOptions, client: &Client) -> Result<(), CliError> {
    let names_only = LoadOptions { need: Need::Names, ..options.clone() };
    let (name, directory) = match load_with(&names_only, &Contents::new()) {
        Some((project, _)) => (Some(name_of(&project).to_owned()), project.directory),
        None => (options.name.clone(), expected_directory(options)),
    };
    let record = name.as_ref().and_then(|name| project_files::fetch(name, client).ok().flatten());
    let folder = Folder { options, directory: &directory, unread_files: BTreeSet::new() };
    match folder.find_loss(name.as_deref().zip(record.as_ref()), client) {
        Ok(Some(loss)) => Err(plain(loss.refusal(client))),
        Ok(None) | Err(_) => Ok(()),
    }
}

/// Finds what the project lacks of the files that its last deploy has read.
pub(crate) fn find_loss(
    project: &Project,
    options: &LoadOptions,
    record: Option<&ProjectFiles>,
    client: &Client,
) -> Result<Option<Loss>, CliError> {
    let unread_files = unread_files(project);
    let folder = Folder { options, directory: &project.directory, unread_files };
    folder.find_loss(record.map(|record| (name_of(project), record)), client)
}

/// Adds the recorded inputs of the services that a deploy does not select, because these services may
/// still run. A file that is lost keeps its recorded content.
pub(crate) fn keep_unread_files(
    files: &mut ProjectFiles,
    record: &ProjectFiles,
    project: &Project,
) {
    if !project.skipped.is_empty() {
        unsaved_variables::keep(files, record);
    }
    let unread_files = unread_files(project);
    for recorded in &record.files {
        let paths = local_paths(&recorded.path, record, &project.directory);
        let Some(path) = paths.iter().find(|path| unread_files.contains(*path)) else { continue };
        let name = path.display().to_string();
        if is_lost(path) {
            files.files.retain(|file| file.path != name);
        }
        if !files.is_empty() && files.files.iter().all(|file| file.path != name) {
            files.files.push(ProjectFile { path: name, ..recorded.clone() });
        }
    }
}

/// The paths at which a project in `directory` may read a recorded file. The project may name a file
/// outside its folder by a relative or by an absolute path.
pub(crate) fn local_paths(
    path: &str,
    record: &ProjectFiles,
    directory: &Path,
) -> BTreeSet<PathBuf> {
    let recorded = clean(&Path::new("/").join(path));
    let relative = relative_path(Path::new(&record.directory), &recorded);
    let mut paths = BTreeSet::from([clean(&directory.join(relative))]);
    if !recorded.starts_with(&record.directory) {
        paths.insert(recorded);
    }
    paths
}

/// The path from `directory` to `path`.
pub(crate) fn relative_path(directory: &Path, path: &Path) -> PathBuf {
    let pairs = directory.components().zip(path.components());
    let common = pairs.take_while(|(one, other)| one == other).count();
    let up = directory.components().skip(common).map(|_| Component::ParentDir);
    up.chain(path.components().skip(common)).collect()
}

/// Whether the file is missing or has only white space. A bind creates a directory in place of a
/// missing file, so a directory counts as missing too.
pub(crate) fn is_lost(path: &Path) -> bool {
    match path.metadata() {
        Ok(found) if found.is_file() => fs::read(path).is_ok_and(|it| it.trim_ascii().is_empty()),
        Ok(found) => found.is_dir(),
        Err(error) => matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory),
    }
}

/// The input files that a command lacks.
pub(crate) struct Loss {
    project: String,
    directory: PathBuf,
    /// The files, relative to `directory` if they are inside it.
    files: Vec<String>,
    kind: LossKind,
    /// A failed deploy has changed services since, and the managers have its newer copy of the files.
    has_newer_copy: bool,
}

enum LossKind {
    /// The files are missing or empty.
    LostFiles,
    /// The files are missing or empty, and they were too large for the record.
    LostLargeFiles,
    /// The last deploy has named the files with `--env-file`, and this command has no such option.
    NoEnvFileOption,
}

impl Loss {
    fn cause(&self) -> Problem {
        let (project, files) = (&self.project, self.files.join(", "));
        let change = match (&self.kind, self.files.len()) {
            (LossKind::LostFiles | LossKind::LostLargeFiles, 1) => {
                "that file is now missing or empty"
            }
            (LossKind::LostFiles | LossKind::LostLargeFiles, _) => {
                "those files are now missing or empty"
            }
            (LossKind::NoEnvFileOption, _) => "this command has no --env-file",
        };
        Problem::new(format!("the last deploy of project {project} read {files}, but {change}"))
            .single_line()
    }

    pub(crate) fn refusal(&self, client: &Client) -> Problem {
        let cause = self.cause().suffixed(", so nothing was changed").separated_by(". ");
        let problem = match self.kind {
            // As in Docker Compose, the first Compose file's directory is the project's.
            LossKind::LostFiles if self.directory.starts_with("/dev") => cause.advise(
                "The Compose file is a pipe, so add --project-directory with the project's folder.",
            ),
            LossKind::LostFiles => {
                cause.run("Get the managers' copy with", self.checkout_command(client))
            }
            LossKind::LostLargeFiles => cause.advise(
                "The managers have no copy of such a large file: take it from a backup or from \
                 another copy of the folder.",
            ),
            LossKind::NoEnvFileOption => {
                let paths = self.files.iter().map(|file| self.directory.join(file));
                let flags = paths.map(|path| format!("--env-file {}", path_argument(&path)));
                cause.advise(format!("Add {}.", Vec::from_iter(flags).join(" ")))
            }
        };
        problem.followed_by("\n", DELIBERATE.into())
    }

    fn checkout_command(&self, client: &Client) -> String {
        let mut words = vec!["skep".to_owned()];
        let implicit_host = std::env::var(HOST_VARIABLE).unwrap_or_else(|_| DEFAULT_HOST.into());
        if client.host() != implicit_host {
            words.push(format!("-H {}", argument(client.host())));
        }
        words.push("compose checkout".to_owned());
        if self.has_newer_copy {
            words.push("--failed".to_owned());
        }
        words.extend(self.files.iter().map(|file| format!("--only {}", argument(file))));
        words.push(format!("-o {} {}", path_argument(&self.directory), argument(&self.project)));
        words.join(" ")
    }
}

/// An absolute path as an argument of a command in the working directory.
fn path_argument(path: &Path) -> String {
    let working_directory = std::env::current_dir().unwrap_or_default();
    match path.strip_prefix(working_directory) {
        Ok(inner) if inner.as_os_str().is_empty() => ".".to_owned(),
        Ok(inner) => argument(&inner.to_string_lossy()),
        Err(_) => argument(&path.to_string_lossy()),
    }
}

/// The folder from which a command loads its project.
struct Folder<'a> {
    options: &'a LoadOptions,
    directory: &'a Path,
    /// The files of the services that the command does not select.
    unread_files: BTreeSet<PathBuf>,
}

impl Folder<'_> {
    /// `own` has the name under which the project loads now, and the record of that name.
    fn find_loss(
        &self,
        own: Option<(&str, &ProjectFiles)>,
        client: &Client,
    ) -> Result<Option<Loss>, CliError> {
        if let Some((name, record)) = own {
            let loss = self.compare(name, record);
            if loss.is_some() || Path::new(&record.directory) == self.directory {
                return Ok(loss);
            }
        }
        if self.options.name.is_some() {
            return Ok(None);
        }
        // A lost file may have set the project's name, so the folder's record may have another name.
        for name in project_files::list(client)? {
            let Some(record) = project_files::fetch(&name, client)? else { continue };
            if Path::new(&record.directory) == self.directory
                && let Some(loss) = self.compare(&name, &record)
            {
                return Ok(Some(loss));
            }
        }
        Ok(None)
    }

    /// Compares the folder with the record of the project `name`.
    fn compare(&self, name: &str, record: &ProjectFiles) -> Option<Loss> {
        let lost = self.lost_files(record);
        let mut kind = LossKind::LostFiles;
        let mut paths = self.needed_files(name, &lost);
        if paths.is_empty() {
            kind = LossKind::LostLargeFiles;
            paths = self.lost_large_files(record);
        }
        if paths.is_empty() {
            kind = LossKind::NoEnvFileOption;
            paths = self.omitted_env_files(name, record, &lost);
        }
        if paths.is_empty() {
            return None;
        }
        let has_newer_copy = failed_deploy::files(name, record).is_ok_and(|newer| {
            let lost = self.lost_files(&newer);
            paths.iter().all(|path| lost.contains_key(path))
        });
        let files = paths.iter().map(|path| path.strip_prefix(self.directory).unwrap_or(path));
        let files = files.map(|path| path.display().to_string()).collect();
        Some(Loss {
            project: name.to_owned(),
            directory: self.directory.to_owned(),
            files,
            kind,
            has_newer_copy,
        })
    }

    fn lost_files(&self, record: &ProjectFiles) -> Contents {
        let mut lost = Contents::new();
        for file in &record.files {
            let content = base64::decode(&file.data).unwrap_or_default();
            for path in local_paths(&file.path, record, self.directory) {
                if !content.trim_ascii().is_empty() && is_lost(&path) {
                    lost.insert(path, content.clone());
                }
            }
        }
        lost
    }

    /// The lost files that the record has omitted and that the project would still read. The project
    /// reads a file if it loads differently with invalid text in that file's place.
    fn lost_large_files(&self, record: &ProjectFiles) -> Vec<PathBuf> {
        let omitted = record.omitted_files.iter();
        let paths = omitted.flat_map(|file| local_paths(&file.path, record, self.directory));
        let is_read = |path: &PathBuf| {
            let invalid = Contents::from([(path.clone(), b"\"\0".to_vec())]);
            Outcome::of(self.options, &invalid) != Outcome::of(self.options, &Contents::new())
        };
        paths.filter(|path| is_lost(path) && is_read(path)).collect()
    }

    /// The `lost` files without which the project `name` would change.
    fn needed_files(&self, name: &str, lost: &Contents) -> Vec<PathBuf> {
        if lost.is_empty() {
            return Vec::new();
        }
        let mut needed = needed_by(self.options, name, lost, &BTreeSet::new());
        // The deploy replaces the whole record, so it must not drop a file that another service needs.
        // It must not drop a file that only this shell's variables replace, either.
        for skip_shell_variables in [self.options.skip_shell_variables, true] {
            let all_services = LoadOptions {
                services: Vec::new(),
                profiles: vec!["*".to_owned()],
                skip_shell_variables,
                ..self.options.clone()
            };
            needed.extend(needed_by(&all_services, name, lost, &self.unread_files));
        }
        needed.into_iter().collect()
    }

    /// The files of the last deploy's `--env-file`, if the command needs them but names none.
    fn omitted_env_files(
        &self,
        name: &str,
        record: &ProjectFiles,
        lost: &Contents,
    ) -> Vec<PathBuf> {
        let options = record.options.as_chunks::<2>().0.iter();
        let values = options.filter(|[flag, _]| flag == "--env-file");
        let paths = Vec::from_iter(values.map(|[_, path]| clean(&self.directory.join(path))));
        // A pipe cannot be read again, and the record does not have its content.
        let is_available = |path: &PathBuf| path.is_file() || lost.contains_key(path);
        if !self.options.env_files.is_empty() || paths.is_empty() || !paths.iter().all(is_available)
        {
            return Vec::new();
        }
        let env_files = paths.iter().map(|path| path.display().to_string()).collect();
        let complete = Outcome::of(&LoadOptions { env_files, ..self.options.clone() }, lost);
        match complete {
            Some(complete)
                if complete.name == name
                    && Outcome::of(self.options, lost).as_ref() != Some(&complete) =>
            {
                paths
            }
            _ => Vec::new(),
        }
    }
}

/// The `lost` files without which the project loads differently with these options. The record keeps
/// the `kept` files in any case, so the result has none of them.
fn needed_by(
    options: &LoadOptions,
    name: &str,
    lost: &Contents,
    kept: &BTreeSet<PathBuf>,
) -> BTreeSet<PathBuf> {
    let mut needed = BTreeSet::new();
    let Some(complete) = Outcome::of(options, lost).filter(|it| it.name == name) else {
        return needed;
    };
    let mut substitutes = lost.clone();
    for (path, content) in lost.iter().filter(|(path, _)| !kept.contains(*path)) {
        substitutes.remove(path);
        let without = Outcome::of(options, &substitutes);
        // The user has renamed the Compose file if another one in the folder takes its place.
        if complete.first_file.as_ref() == Some(path)
            && without.as_ref().is_some_and(|it| it.directory == complete.directory)
        {
            return needed_by(options, name, &lost_without(lost, path), kept);
        }
        if without.as_ref() != Some(&complete) {
            substitutes.insert(path.clone(), content.clone());
            needed.insert(path.clone());
        }
    }
    needed
}

fn lost_without(lost: &Contents, path: &Path) -> Contents {
    let mut rest = lost.clone();
    rest.remove(path);
    rest
}

/// Everything that a deploy takes from the input files.
#[derive(PartialEq)]
struct Outcome {
    name: String,
    directory: PathBuf,
    first_file: Option<PathBuf>,
    root: Node,
    inactive_services: BTreeMap<String, Node>,
    /// The content of each secret and config that comes from a file or a variable.
    payloads: Vec<Option<Vec<u8>>>,
}

impl Outcome {
    /// Returns `None` if the project does not load.
    fn of(options: &LoadOptions, substitutes: &Contents) -> Option<Self> {
        let (mut project, host) = load_with(options, substitutes)?;
        remove_unused(&mut project.root);
        let content = |payload: &Node| match payload.str_at("file") {
            Some(file) => host.read(&project.resolve(file), limits::FILE_BYTES_MAX).ok(),
            None => Some(project.environment.get(payload.str_at("environment")?)?.clone().into()),
        };
        let payloads = project.root.entries_at("secrets").chain(project.root.entries_at("configs"));
        Some(Self {
            payloads: payloads.map(|(_, payload)| content(payload)).collect(),
            name: name_of(&project).to_owned(),
            first_file: project.files.first().cloned(),
            directory: project.directory,
            root: project.root,
            inactive_services: project.inactive,
        })
    }
}

/// Loads the project again, with the `substitutes` in place of the files on the disk.
fn load_with(options: &LoadOptions, substitutes: &Contents) -> Option<(Project, Rc<HostFiles>)> {
    let host = Rc::new(options.host.for_reload(substitutes.clone()));
    let options = LoadOptions { host: Rc::clone(&host), skip_consistency: true, ..options.clone() };
    let (project, _) = load_silently(&options).ok()?;
    Some((project?, host))
}

/// The env, label, secret and config files of the services that the command does not select.
fn unread_files(project: &Project) -> BTreeSet<PathBuf> {
    let mut paths = BTreeSet::from_iter(project.unread_files.iter().map(|path| clean(path)));
    paths.extend(project.inactive_files.iter().map(|path| clean(path)));
    paths
}

fn name_of(project: &Project) -> &str {
    project.root.str_at("name").unwrap_or_default()
}

/// The directory that a project would have if it loaded with these options.
fn expected_directory(options: &LoadOptions) -> PathBuf {
    let working_directory = match &options.working_directory {
        Some(directory) => directory.clone(),
        None => std::env::current_dir().unwrap_or_default(),
    };
    match (&options.project_directory, options.files.first()) {
        (Some(directory), _) => clean(&working_directory.join(directory)),
        (None, Some(file)) => clean(&working_directory.join(file).join("..")),
        (None, None) => working_directory,
    }
}
