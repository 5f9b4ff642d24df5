//! Identifies the revision of a folder, and keeps `compose up` in agreement with the project's record.
//! `compose update --from` applies revisions.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use skep_compose::node::Value;
use skep_compose::project::Project;
use skep_compose::stack::Stack;
use skep_model::engine::project::{ProjectFiles, ProjectState};
use skep_model::engine::rollout::{ActionKind, FolderReport, RolloutAction, RolloutStatus};
use skep_model::problem::{Problem, argument};
use skep_model::revision::{AttemptPhase, Revision, Revisions};

use crate::client::Client;
use crate::client::project::ProjectClient;
use crate::error::{CliError, plain};

const ARCHIVE_SUFFIXES: [&str; 5] = [".tar", ".tar.gz", ".tgz", ".tar.zst", ".patch"];

/// How often a change of the record starts again after a concurrent one. It then fails.
const ATTEMPTS_MAX: usize = 8;

/// The size of each entry of a folder's `images`.
pub(crate) type ImageFiles = BTreeMap<PathBuf, u64>;

pub(crate) fn image_files(directory: &Path) -> Result<ImageFiles, CliError> {
    let images = directory.join("images");
    let error = |path: &Path, source| CliError::File { path: path.display().to_string(), source };
    let entries = match images.read_dir() {
        Err(it) if matches!(it.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(ImageFiles::new());
        }
        entries => entries.map_err(|source| error(&images, source))?,
    };
    let mut files = ImageFiles::new();
    for entry in entries {
        let path = entry.map_err(|source| error(&images, source))?.path();
        let size = path.metadata().map_err(|source| error(&path, source))?.len();
        files.insert(path, size);
    }
    Ok(files)
}

/// Hidden files do not count, because macOS and rsync create some beside an archive.
pub(crate) fn is_archive(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    !name.starts_with('.') && ARCHIVE_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
}

/// `None` if the file has no revision. `files` are those from which `stack` was loaded.
pub(crate) fn of_folder(stack: &Stack, files: &ProjectFiles) -> Result<Option<Revision>, CliError> {
    let Some(number) = stack.revision else { return Ok(None) };
    let mut archives: Option<u32> = None;
    for (path, size) in image_files(Path::new(&files.directory))? {
        if is_archive(&path) {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let hash = crc32fast::hash(format!("{name}\0{size}").as_bytes());
            archives = Some(archives.unwrap_or_default().wrapping_add(hash));
        }
    }
    // The values of one site are no part of the revision. Only a file outside has an absolute path.
    let is_of_site = |path: &String| {
        files.options.array_windows().any(|[flag, value]| flag == "--env-file" && value == path)
    };
    let mut own = files.clone();
    own.files.retain(|file| !is_of_site(&file.path));
    Ok(Some(Revision { number, checksum: own.checksum(), archives }))
}

/// Refuses an `up` that would downgrade the project, repeat a failure or disturb a rollout.
pub(crate) fn check_deploy(
    project: &str,
    wanted: Option<Revision>,
    state: &ProjectState,
) -> Result<(), CliError> {
    check_not_running(project, state.rollout.as_ref())?;
    let (name, revisions) = (argument(project), state.revisions.clone().unwrap_or_default());
    let halted = state.rollout.as_ref().and_then(RolloutStatus::unfinished_revision);
    let newest = revisions.first().or(revisions.current).map_or(0, |it| it.number);
    let problem = match (halted, wanted) {
        (Some(halted), _) => Problem::new(format!("revision {} is unfinished", halted.number))
            .mention("run", format!("skep compose -p {name} update --rollback")),
        (None, Some(wanted)) if wanted.number < newest => Problem::new(format!(
            "this folder has revision {}, and project {project} has {newest}",
            wanted.number
        ))
        .mention("get its files with", format!("skep compose checkout --force -o . {name}")),
        // The checksum depends on the options, and `up` has no rollback. So the number alone counts.
        (None, Some(wanted)) if revisions.failed.iter().any(|it| it.number == wanted.number) => {
            Problem::new(format!("revision {} has failed", wanted.number))
                .mention("try it again with", "skep compose update --from . --retry")
        }
        (None, _) => return Ok(()),
    };
    Err(plain(problem.advise(", or add --trust-folder")))
}

/// Refuses to save an older or a failed revision, which a restore would start on the current data.
pub(crate) fn check_backup(
    project: &str,
    saved: Option<Revision>,
    state: &ProjectState,
) -> Result<(), CliError> {
    let Some((saved, revisions)) = saved.zip(state.revisions.as_ref()) else { return Ok(()) };
    let is_wrong =
        |current: &Revision| saved.number < current.number || revisions.has_failed(saved);
    let Some(current) = revisions.current.filter(is_wrong) else { return Ok(()) };
    let cause = format!(
        "no backup was written: this folder has revision {}, and project {project} runs {}",
        saved.number, current.number
    );
    let command = format!("skep compose checkout -o NEW_FOLDER {}", argument(project));
    let problem = Problem::new(cause).mention("get the running files with", command);
    Err(plain(problem.advise(", and run the backup there")))
}

pub(crate) fn check_not_running(
    project: &str,
    rollout: Option<&RolloutStatus>,
) -> Result<(), CliError> {
    if !rollout.is_some_and(|rollout| rollout.phase.is_running()) {
        return Ok(());
    }
    let problem = Problem::new(format!("an update of project {project} is running"));
    let command = format!("skep compose -p {} update", argument(project));
    Err(plain(problem.run("wait until it ends, or follow it with", command)))
}

/// Ends an unfinished revision without a rollback, because the user deploys other files.
pub(crate) fn abandon(client: &Client, project: &str) -> Result<(), CliError> {
    let record = ProjectClient::new(client, project, &[]);
    let rollout = record.rollout()?;
    check_not_running(project, rollout.as_ref())?;
    if let Some(RolloutStatus { id, .. }) = rollout.filter(|it| it.unfinished_revision().is_some())
    {
        record.act_on_rollout(&RolloutAction {
            id,
            kind: ActionKind::Dismiss,
            ..<_>::default()
        })?;
    }
    edit(client, project, &|revisions| {
        drop(revisions.attempt.take_if(|it| it.phase == AttemptPhase::First))
    })
}

/// Ends the alarms of the project's refused folders, because the user has taken it down.
pub(crate) fn forget_refusals(client: &Client, project: &str) -> Result<(), CliError> {
    let report = FolderReport { project: project.to_owned(), ..FolderReport::default() };
    match client.post("/skep/folder-result", &report) {
        // A daemon of release 0.10.0 has no such record.
        Err(error) if error.is_not_found() => Ok(()),
        result => result.map(drop),
    }
}

/// The `x-skep.revision` of a file that is not translated yet.
pub(crate) fn number_of(file: &Project) -> Option<u64> {
    match &file.root.get("x-skep")?.get("revision")?.value {
        Value::Int(number) => u64::try_from(*number).ok(),
        Value::String(text) => text.parse().ok(),
        _ => None,
    }
}

/// Lets `up` start a restored revision that is older than the project's. A newer one is then applied
/// as an update, with its rollback.
pub(crate) fn record_restore(client: &Client, file: &Project) -> Result<(), CliError> {
    let Some((project, number)) = file.root.str_at("name").zip(number_of(file)) else {
        return Ok(());
    };
    edit(client, project, &|revisions| {
        if let Some(current) = revisions.current.as_mut().filter(|it| it.number > number) {
            current.number = number;
        }
    })
}

/// Records that `up` has deployed this revision.
pub(crate) fn record_deploy(client: &Client, project: &str, new: Revision) -> Result<(), CliError> {
    edit(client, project, &|revisions| {
        revisions.set_current(revisions.current.filter(|it| new.is_copy_of(*it)).unwrap_or(new));
        revisions.lacks_files = false;
    })
}

pub(crate) fn edit(
    client: &Client,
    project: &str,
    change: &dyn Fn(&mut Revisions),
) -> Result<(), CliError> {
    let record = ProjectClient::new(client, project, &[]);
    for _ in 0..ATTEMPTS_MAX {
        let old = record.revisions()?;
        let mut new = old.clone();
        change(&mut new);
        if new == old || record.swap_revisions(old, new)? {
            return Ok(());
        }
    }
    Err(plain(format!("the revisions of project {project} keep changing: try again")))
}
