//! Records the result of a run with its folder. Nobody may read the output of a timer, so the cluster
//! check has to report a refusal.

use std::path::Path;

use skep_model::engine::rollout::FolderReport;
use skep_model::problem::{Problem, argument};

use super::folder::Folder;
use crate::client::{Client, encode};
use crate::error::{CliError, plain, report};

const PATH: &str = "/skep/folder-result";

/// A failure is only reported, because the caller has a result of its own.
fn send(client: &Client, result: &FolderReport) {
    match client.post(PATH, result) {
        // Only a manager of this release that has a leader can record it.
        Err(CliError::Daemon { status: 404 | 503, .. }) => {}
        result => report(result.map(drop)),
    }
}

fn report_of(folder: &Folder) -> FolderReport {
    FolderReport {
        path: folder.directory.to_string_lossy().into_owned(),
        project: folder.stack.name.clone(),
        number: folder.revision.number,
        ..FolderReport::default()
    }
}

/// Records a folder whose files do not load.
pub(super) fn record_invalid(client: &Client, directory: &Path) {
    let path = directory.to_string_lossy().into_owned();
    send(client, &FolderReport { path, is_refused: true, ..FolderReport::default() });
}

pub(super) fn record_refused(client: &Client, folder: &Folder) {
    send(client, &FolderReport { is_refused: true, ..report_of(folder) });
}

/// `--retry` also ends the alarms of folders that may no longer exist.
pub(super) fn record_accepted(client: &Client, folder: &Folder, is_retry: bool) {
    send(client, &FolderReport { forgets_others: is_retry, ..report_of(folder) });
}

/// Refuses to start a new project from a folder that has deployed another, as after a typo in its name.
pub(super) fn check_same_project(client: &Client, folder: &Folder) -> Result<(), CliError> {
    let path = folder.directory.to_string_lossy();
    let deployed: Vec<String> = match client.get(&format!("{PATH}?path={}", encode(&path))) {
        Err(error) if error.is_not_found() => Vec::new(),
        result => result?,
    };
    let name = &folder.stack.name;
    let Some(other) = deployed.first().filter(|_| !deployed.contains(name)) else { return Ok(()) };
    let cause = format!(
        "{} has deployed project {other}, and would now start the new project {name}",
        argument(&path)
    );
    Err(plain(Problem::new(cause).advise("correct its 'name:', or add --trust-folder")))
}
