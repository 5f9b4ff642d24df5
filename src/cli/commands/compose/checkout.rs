//! `compose checkout`. It checks all files before it writes the first.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, fchown, lchown};
use std::path::{Path, PathBuf};

use skep_base::{base64, escape};
use skep_compose::translate::clean;
use skep_model::engine::project::{ProjectChange, ProjectFile, ProjectFiles};
use skep_model::engine::service::Service;
use skep_model::problem::{Problem, argument};

use super::stale_files::{implicit_names, set_aside};
use crate::args::compose::Checkout;
use crate::client::project::ProjectClient;
use crate::context::Context;
use crate::deploy::apply::failed_deploy;
use crate::deploy::apply::project_files;
use crate::deploy::cluster;
use crate::deploy::input_files::{is_lost, local_paths};
use crate::error::{CliError, plain, report};
use crate::output::atomic_file::AtomicFile;

/// The subfolder for files from outside the project directory. Only `--only` writes elsewhere.
const OUTSIDE: &str = "outside";

pub(super) fn run(args: &Checkout, ctx: &mut Context) -> Result<(), CliError> {
    if args.project.is_empty() {
        return Err(plain(Problem::new("name a project").run("see", "skep compose ls")));
    }
    let route = project_files::path(&args.project);
    let mut record: ProjectFiles = ctx.client.get(&route)?;
    if args.forget {
        ctx.client.post(&route, &ProjectFiles::default())?;
        return ctx.print_line(&args.project);
    }
    let failed_files =
        args.failed.then(|| failed_deploy::files(&args.project, &record)).transpose()?;
    if let Some(failed) = record.failed_deploy.as_ref().filter(|_| !args.failed) {
        let output = args.output.as_ref().map(|it| format!(" -o {}", argument(it)));
        let (subject, output) = ("the recorded files lack", output.unwrap_or_default());
        ctx.warn(&failed_deploy::explain(&args.project, failed, subject, &output))?;
    }
    if record.failed_deploy.is_none() {
        warn_of_rollbacks(&args.project, ctx)?;
    }
    let folder =
        args.output.as_ref().unwrap_or(&failed_files.as_ref().unwrap_or(&record).directory);
    let folder = clean(&std::path::absolute(folder).map_err(failed(Path::new(folder)))?);
    // An interrupted checkout may leave older files, so the folder loses its entry before it gets any.
    if !args.failed {
        failed_deploy::record_checkout(&args.project, &mut record, &folder, false, &ctx.client)?;
    }
    let project = failed_files.as_ref().unwrap_or(&record);
    if !args.only.is_empty() {
        return write_named_files(args, project, &folder, ctx);
    }
    write_all_files(args, project, &folder, ctx)?;
    if args.failed {
        failed_deploy::record_checkout(&args.project, &mut record, &folder, true, &ctx.client)?;
    }
    Ok(())
}

/// A deploy that does not wait is recorded at once, and may be rolled back later.
fn warn_of_rollbacks(project: &str, ctx: &mut Context) -> Result<(), CliError> {
    let services: Vec<Service> = cluster::list(&ctx.client, "/services", project)?;
    for service in services.iter().filter(|service| service.was_rolled_back()) {
        let name = &service.spec.name;
        let cause = format!(
            "service {name} was rolled back, and the recorded files may be those that failed"
        );
        ctx.warn(&Problem::new(cause).about(name))?;
    }
    Ok(())
}

fn write_all_files(
    args: &Checkout,
    project: &ProjectFiles,
    folder: &Path,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let (mut missing, mut notes) = (Vec::new(), Vec::new());
    for file in &project.files {
        let original = clean(&Path::new("/").join(&file.path));
        let bytes = content_of(file)?;
        let path = match original.strip_prefix(&project.directory) {
            Ok(inside) => folder.join(inside),
            Err(_) if fs::read(&original).is_ok_and(|it| it == bytes) => continue,
            Err(_) => {
                let path = folder.join(OUTSIDE).join(original.iter().skip(1).collect::<PathBuf>());
                notes.push(format!(
                    "WARNING: move {path:?} to {original:?}, where the project reads it."
                ));
                path
            }
        };
        match fs::read(&path) {
            Ok(found) if found == bytes => {}
            Ok(_) if !args.force => {
                return Err(plain(format!(
                    "{path:?} differs from the managers' copy, so nothing was written: add --force \
                     to replace it, or name another folder with --output"
                )));
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(failed(&path)(error));
            }
            _ => missing.push((check_inside(path, folder)?, bytes, file)),
        }
    }
    for (path, bytes, file) in missing {
        write(&path, &bytes, file)?;
        ctx.print_line(&escape::single_line(&format!("Wrote {}", path.display())))?;
    }
    for path in stale_files(project, folder) {
        notes.push(match args.force {
            true => format!("Renamed {path:?} to {:?}: the project lacks it.", set_aside(&path)?),
            false => format!("WARNING: {path:?} changes the project: add --force to set it aside."),
        });
    }
    let remedy = "take the current version from a backup or another folder";
    project_files::warn_of_omitted_files(project, remedy, ctx)?;
    mark_current(args, project, folder, ctx)?;
    let (command, directory) = (deploy_command(project), &project.directory);
    notes.push(format!("The project was deployed with '{command}' in {directory}."));
    let names = project.unsaved_names().join(", ");
    if !names.is_empty() {
        notes.push(format!(
            "WARNING: that deploy took {names} from a shell or a pipe: set each one."
        ));
    }
    if folder != Path::new(&project.directory) {
        notes.push("From another folder, its relative binds have other paths, and it may have another name.".to_owned());
    }
    notes.iter().try_for_each(|it| ctx.print_error(&escape::single_line(it)))
}

/// Records that the folder has the project's current files.
fn mark_current(
    args: &Checkout,
    project: &ProjectFiles,
    folder: &Path,
    ctx: &Context,
) -> Result<(), CliError> {
    if args.force && !args.failed && folder == Path::new(&project.directory) {
        // The folder is current again, so a deploy from it replaces no newer files.
        ctx.client.post(&project_files::path(&args.project), project)?;
    } else {
        // A later deploy from elsewhere then makes this folder outdated.
        let change =
            ProjectChange { current_folder: folder.display().to_string(), ..<_>::default() };
        report(ProjectClient::new(&ctx.client, &args.project, &[]).change(&change));
    }
    Ok(())
}

fn content_of(file: &ProjectFile) -> Result<Vec<u8>, CliError> {
    base64::decode(&file.data).ok_or_else(|| plain("the stored files are damaged"))
}

fn deploy_command(project: &ProjectFiles) -> String {
    if !project.is_stack {
        let options = String::from_iter(project.options.iter().map(|it| argument(it) + " "));
        return format!("skep compose {options}up");
    }
    let (mut flags, mut name) = (String::new(), String::new());
    for [flag, value] in project.options.as_chunks::<2>().0 {
        match flag.as_str() {
            "-p" => name = format!(" {}", argument(value)),
            "-f" => flags += &format!(" -c {}", argument(value)),
            _ => flags += &format!(" {flag} {}", argument(value)),
        }
    }
    format!("skep stack deploy{flags}{name}")
}

/// Writes the files of `--only`, and leaves the rest of the folder and the project's current folder as
/// they are. The user has typed these paths, so they may be outside the folder.
fn write_named_files(
    args: &Checkout,
    project: &ProjectFiles,
    folder: &Path,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let mut writes = Vec::new();
    for name in &args.only {
        let mut path = clean(&folder.join(name));
        let is_named =
            |file: &&ProjectFile| local_paths(&file.path, project, folder).contains(&path);
        let Some(file) = project.files.iter().find(is_named) else {
            let stored = Vec::from_iter(project.files.iter().map(|file| file.path.as_str()));
            let cause = format!("the managers have no copy of {name}, so nothing was written");
            let remedy = format!("name one of {}", stored.join(", "));
            return Err(plain(Problem::new(cause).advise(remedy).single_line()));
        };
        let bytes = content_of(file)?;
        if fs::read(&path).is_ok_and(|found| found == bytes) {
            continue;
        }
        if !is_lost(&path) && !args.force {
            return Err(plain(format!(
                "{path:?} differs from the managers' copy, so nothing was written: add --force to \
                 replace it"
            )));
        }
        if path.starts_with(folder) {
            path = check_inside(path, folder)?;
        }
        writes.push((path, bytes, file));
    }
    for (path, bytes, file) in writes {
        if path.is_dir() {
            ctx.print_error(&format!(
                "Renamed the directory {path:?} to {:?}.",
                set_aside(&path)?
            ))?;
        }
        write(&path, &bytes, file)?;
        ctx.print_line(&escape::single_line(&format!("Wrote {}", path.display())))?;
    }
    Ok(())
}

/// The files in `folder` that a command would read, although the last deploy had none of that name.
fn stale_files(project: &ProjectFiles, folder: &Path) -> Vec<PathBuf> {
    let stored = |name: &str| {
        let path = Path::new(&project.directory).join(name);
        project.files.iter().find(|file| Path::new(&file.path) == path)
    };
    let variables = stored(".env").and_then(|file| base64::decode(&file.data)).unwrap_or_default();
    let mut names = implicit_names(&project.options, &variables);
    let is_omitted = |name: &str| {
        let path = Path::new(&project.directory).join(name);
        project.omitted_files.iter().any(|file| Path::new(&file.path) == path)
    };
    names.retain(|name| stored(name).is_none() && !is_omitted(name));
    names.iter().map(|name| folder.join(name)).filter(|path| path.is_file()).collect()
}

/// Refuses a path that a symbolic link leads out of the folder.
fn check_inside(path: PathBuf, folder: &Path) -> Result<PathBuf, CliError> {
    let existing = path
        .ancestors()
        .take_while(|it| it.starts_with(folder))
        .find(|it| it.symlink_metadata().is_ok());
    let is_inside = |it: &Path| {
        it.canonicalize().is_ok_and(|it| folder.canonicalize().is_ok_and(|own| it.starts_with(own)))
    };
    match existing.filter(|it| !is_inside(it)) {
        Some(link) => Err(plain(format!(
            "{link:?} leads out of the folder, so nothing was written: remove that symbolic link, or \
             name another folder with --output"
        ))),
        None => Ok(path),
    }
}

/// Only the owner can read the file, because it may hold passwords. Inside a private directory, a
/// file stays world-readable if it was, because the copy of a secret depends on that.
fn write(path: &Path, bytes: &[u8], file: &ProjectFile) -> Result<(), CliError> {
    let (user, group) = create_parent(path).map_err(failed(path))?.unzip();
    let target = AtomicFile::create(&path.to_string_lossy())?;
    let directory = path.parent().and_then(|parent| parent.metadata().ok());
    let is_open = file.is_world_readable && directory.is_some_and(|it| it.mode() & 0o077 == 0);
    let widest = if file.is_executable { 0o755 } else { 0o644 };
    let mode = fs::Permissions::from_mode(if is_open { widest } else { widest & 0o700 });
    (target.file().write_all(bytes))
        .and_then(|()| fchown(target.file(), user, group))
        .and_then(|()| target.file().set_permissions(mode))
        .map_err(failed(path))?;
    target.commit()
}

/// Creates the missing directories above a file. They are private, because the original folder may
/// have been. For root, returns the owner of the nearest existing directory, who gets the new ones.
fn create_parent(path: &Path) -> io::Result<Option<(u32, u32)>> {
    let parent = path.parent().unwrap_or(path);
    if let Ok(found) = parent.metadata() {
        return Ok(nix::unistd::geteuid().is_root().then(|| (found.uid(), found.gid())));
    }
    let owner = create_parent(parent)?;
    fs::DirBuilder::new().mode(0o700).create(parent)?;
    lchown(parent, owner.map(|it| it.0), owner.map(|it| it.1)).map(|()| owner)
}

fn failed(path: &Path) -> impl Fn(io::Error) -> CliError {
    |source| CliError::File { path: path.display().to_string(), source }
}
