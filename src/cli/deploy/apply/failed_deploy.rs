//! Records a deploy that has changed services and has not succeeded.
//!
//! The managers keep the files of the last successful deploy, which are then older than those
//! services. After a takeover, a deploy of these files would start old code on migrated data. The
//! record therefore also gets the files of the failed deploy, until the next one succeeds.
//!
//! The content of a file does not show whether it is older or newer than another version. So the
//! record lists the folders that have had the failed deploy's files, and other folders are refused.
//!
//! A deploy that is killed cannot report its failure. Each deploy is therefore recorded as failed
//! before it writes its first service.

use std::collections::BTreeSet;
use std::path::Path;

use skep_model::engine::project::{DeployFolder, FILES_BYTES_MAX, FailedDeploy, ProjectFiles};
use skep_model::problem::{Problem, argument};

use super::project_files;
use crate::client::Client;
use crate::error::{CliError, plain};
use crate::message::own_names;

/// The most entries of [`FailedDeploy::folders`]. A further one replaces the oldest.
const FOLDERS_MAX: usize = 8;

/// A deploy that has begun, and whose files differ from the recorded ones.
pub(super) struct Attempt<'a> {
    project: &'a str,
    files: &'a ProjectFiles,
    /// The record from before the deploy.
    record: ProjectFiles,
}

impl<'a> Attempt<'a> {
    /// Records that the deploy of `files` is about to change the `planned` services. Returns `None`
    /// if the recorded files describe these services as well as `files` do.
    pub(super) fn begin(
        project: &'a str,
        files: &'a ProjectFiles,
        planned: Vec<String>,
        client: &Client,
    ) -> Result<Option<Self>, CliError> {
        if planned.is_empty() {
            return Ok(None);
        }
        let record = project_files::fetch(project, client)?;
        let Some(record) = record.filter(|record| record.checksum() != files.checksum()) else {
            return Ok(None);
        };
        let attempt = Self { project, files, record };
        attempt.add_to(attempt.record.clone(), planned, client)?;
        Ok(Some(attempt))
    }

    /// Replaces the planned services with those that the failed deploy has really changed.
    pub(super) fn fail(self, changed: Vec<String>, client: &Client) -> Result<(), CliError> {
        let Some(current) = project_files::fetch(self.project, client)? else { return Ok(()) };
        // Another deploy may have succeeded meanwhile, and its record must stay.
        let is_replaced = current.checksum() != self.record.checksum();
        self.add_to(if is_replaced { current } else { self.record.clone() }, changed, client)
    }

    /// Stores `record` with this deploy as its failed one, unless `services` is empty.
    fn add_to(
        &self,
        mut record: ProjectFiles,
        services: Vec<String>,
        client: &Client,
    ) -> Result<(), CliError> {
        if !services.is_empty() && record.checksum() != self.files.checksum() {
            let mut earlier = record.failed_deploy.take().unwrap_or_default();
            let checksum = self.files.checksum();
            add_folder(&mut earlier.folders, folder_of(self.files, checksum, client)?);
            let fits = record.size() + self.files.size() <= FILES_BYTES_MAX;
            record.failed_deploy = Some(FailedDeploy {
                services: Vec::from_iter(BTreeSet::from_iter(
                    earlier.services.into_iter().chain(services),
                )),
                folders: earlier.folders,
                directory: self.files.directory.clone(),
                options: self.files.options.clone(),
                checksum,
                files: if fits && !self.files.has_piped_compose_file() {
                    self.files.files.clone()
                } else {
                    Vec::new()
                },
            });
        }
        store(self.project, &record, client)
    }
}

/// The folder at `path` on the machine of this command. A remote client may use any manager, so only
/// the path identifies its folder.
fn own_folder(path: &str, checksum: u32, client: &Client) -> Result<DeployFolder, CliError> {
    let node_id =
        if client.is_remote() { String::new() } else { client.brief_info()?.swarm.node_id };
    Ok(DeployFolder { node_id, path: path.to_owned(), checksum })
}

/// The folder from which `files` were read. A piped Compose file is on no node either.
fn folder_of(
    files: &ProjectFiles,
    checksum: u32,
    client: &Client,
) -> Result<DeployFolder, CliError> {
    if files.has_piped_compose_file() {
        return Ok(DeployFolder {
            node_id: String::new(),
            path: files.directory.clone(),
            checksum,
        });
    }
    own_folder(&files.directory, checksum, client)
}

fn remove_folder(folders: &mut Vec<DeployFolder>, folder: &DeployFolder) {
    folders.retain(|other| (&other.node_id, &other.path) != (&folder.node_id, &folder.path));
}

fn add_folder(folders: &mut Vec<DeployFolder>, folder: DeployFolder) {
    remove_folder(folders, &folder);
    folders.drain(..folders.len().saturating_sub(FOLDERS_MAX - 1));
    folders.push(folder);
}

/// Records whether a checkout gives `folder` the files of the failed deploy, or older ones.
pub(crate) fn record_checkout(
    project: &str,
    record: &mut ProjectFiles,
    folder: &Path,
    has_failed_files: bool,
    client: &Client,
) -> Result<(), CliError> {
    let Some(failed) = &mut record.failed_deploy else { return Ok(()) };
    let folder = own_folder(&folder.to_string_lossy(), failed.checksum, client)?;
    if has_failed_files {
        add_folder(&mut failed.folders, folder);
    } else {
        remove_folder(&mut failed.folders, &folder);
    }
    store(project, record, client)
}

/// Replaces the record, and leaves the project's current folder as it is.
fn store(project: &str, record: &ProjectFiles, client: &Client) -> Result<(), CliError> {
    client.post(&format!("{}&keep-folder=1", project_files::path(project)), record).map(drop)
}

/// Refuses files that may be older than those of the failed deploy. In a folder that has had the
/// files of that deploy, any difference is the user's own edit.
pub(crate) fn check_not_older(
    project: &str,
    own_files: &ProjectFiles,
    record: Option<&ProjectFiles>,
    client: &Client,
) -> Result<(), CliError> {
    let Some(failed) = record.and_then(|it| it.failed_deploy.as_ref()) else { return Ok(()) };
    if failed.checksum == own_files.checksum()
        || failed.folders.contains(&folder_of(own_files, failed.checksum, client)?)
    {
        return Ok(());
    }
    let output = format!(" -o {}", argument(&own_files.directory));
    let problem = explain(project, failed, "this folder may lack", &output);
    let escape = "If your files are newer, or to undo that deploy, pass --trust-folder to one 'up' or \
        'stack deploy'.";
    Err(plain(problem.followed_by("\n", escape.into())))
}

/// Says that some files are older than the services. `subject` names the files and has the verb
/// "lack". `output` is the `-o` of the checkout.
pub(crate) fn explain(
    project: &str,
    failed: &FailedDeploy,
    subject: &str,
    output: &str,
) -> Problem {
    let cause = Problem::new(format!(
        "{subject} the changes of the last deploy of project {project}, which has changed {} and has \
         not succeeded",
        own_names(&failed.services)
    ));
    if failed.files.is_empty() {
        return cause;
    }
    let command = format!("skep compose checkout --failed --force{output} {}", argument(project));
    cause.separated_by(". ").run("To overwrite your files with those of that deploy, run", command)
}

/// The record with the files of its failed deploy in place of the others.
pub(crate) fn files(project: &str, record: &ProjectFiles) -> Result<ProjectFiles, CliError> {
    match record.failed_deploy.clone().filter(|failed| !failed.files.is_empty()) {
        Some(FailedDeploy { directory, options, files, .. }) => Ok(ProjectFiles {
            directory,
            options,
            files,
            failed_deploy: None,
            omitted_files: Vec::new(),
            ..record.clone()
        }),
        None => Err(plain(format!(
            "the managers have no files of a failed deploy of project {project}: omit --failed"
        ))),
    }
}
