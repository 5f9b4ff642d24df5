//! Records a deploy that has failed after it has changed some services for good.
//!
//! The managers keep the files of the last successful deploy, which are then older than those
//! services. After a takeover, a deploy of these files would start old code on migrated data. The
//! record therefore also gets the files of the failed deploy, until the next one succeeds.

use skep_base::collections::BTreeSet;
use skep_model::engine::project::{CheckoutFolder, FILES_BYTES_MAX, FailedDeploy, ProjectFiles};
use skep_model::problem::{Problem, argument};

use super::project_files;
use crate::client::Client;
use crate::context::Context;
use crate::error::{CliError, plain};
use crate::message::own_names;

/// The most older checkouts in a record. A further one replaces the oldest.
const OLDER_CHECKOUTS_MAX: usize = 16;

/// Adds a failed deploy of `files` to the project's record. The `changed` services run its definitions.
pub(super) fn record(
    project: &str,
    files: &ProjectFiles,
    changed: Vec<String>,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let Some(mut record) = project_files::fetch(project, &ctx.client)? else { return Ok(()) };
    let FailedDeploy { services, mut older_checkouts, .. } =
        record.failed_deploy.take().unwrap_or_default();
    let services = Vec::from_iter(BTreeSet::from_iter(services.into_iter().chain(changed)));
    if services.is_empty() || record.checksum() == files.checksum() {
        return Ok(());
    }
    let fits = record.size() + files.size() <= FILES_BYTES_MAX;
    let folder = checkout_folder(&files.directory, &ctx.client)?;
    older_checkouts.retain(|other| *other != folder);
    record.failed_deploy = Some(FailedDeploy {
        services,
        node_id: folder.node_id,
        directory: folder.directory,
        older_checkouts,
        options: files.options.clone(),
        files: if fits { files.files.clone() } else { Vec::new() },
    });
    project_files::store(project, &record, ctx)
}

/// Notes in `record` whether a checkout has given a folder the files from before the failed deploy.
/// Stores the record if that has changed it.
pub(crate) fn record_checkout(
    project: &str,
    record: &mut ProjectFiles,
    directory: &str,
    is_older: bool,
    client: &Client,
) -> Result<(), CliError> {
    let Some(failed) = &mut record.failed_deploy else { return Ok(()) };
    let (folder, checkouts) = (checkout_folder(directory, client)?, &mut failed.older_checkouts);
    if checkouts.contains(&folder) == is_older {
        return Ok(());
    }
    if is_older {
        checkouts.drain(..checkouts.len().saturating_sub(OLDER_CHECKOUTS_MAX - 1));
        checkouts.push(folder);
    } else {
        checkouts.retain(|other| *other != folder);
    }
    client.post(&project_files::path(project), record).map(drop)
}

fn checkout_folder(directory: &str, client: &Client) -> Result<CheckoutFolder, CliError> {
    let node_id = client.brief_info()?.swarm.node_id;
    Ok(CheckoutFolder { node_id, directory: directory.to_owned() })
}

/// Refuses a folder that lacks the changes of the failed deploy. That is a checkout of the older
/// files, even after an edit, and any other copy of them. In the folder of the failed deploy, the
/// older files mean that the user has undone the change by hand.
pub(crate) fn check_not_undone(
    project: &str,
    files: &ProjectFiles,
    record: Option<&ProjectFiles>,
    client: &Client,
) -> Result<(), CliError> {
    let Some(record) = record else { return Ok(()) };
    let Some(failed) = &record.failed_deploy else { return Ok(()) };
    let folder = checkout_folder(&files.directory, client)?;
    let is_failed_folder = failed.directory == folder.directory && failed.node_id == folder.node_id;
    let is_older_copy = record.checksum() == files.checksum() && !is_failed_folder;
    if !is_older_copy && !failed.older_checkouts.contains(&folder) {
        return Ok(());
    }
    let problem = explain(project, failed, &format!(" -o {}", argument(&files.directory)));
    Err(plain(problem.followed_by("\n", "To undo it, deploy once with --trust-folder.".into())))
}

/// Says that the recorded files are older than the services. `output` is the `-o` of the checkout.
pub(crate) fn explain(project: &str, failed: &FailedDeploy, output: &str) -> Problem {
    let cause = Problem::new(format!(
        "these files are from the last successful deploy of project {project}, but a later deploy \
         has changed {} before it failed",
        own_names(&failed.services)
    ));
    if failed.files.is_empty() {
        return cause;
    }
    let command = format!("skep compose checkout --failed --force{output} {}", argument(project));
    cause.separated_by(". ").run("Get the files of that deploy with", command)
}

/// The record with the files of its failed deploy in place of the others.
pub(crate) fn files(project: &str, record: ProjectFiles) -> Result<ProjectFiles, CliError> {
    match record.failed_deploy.filter(|failed| !failed.files.is_empty()) {
        Some(FailedDeploy { directory, options, files, .. }) => Ok(ProjectFiles {
            directory,
            options,
            files,
            failed_deploy: None,
            omitted_files: Vec::new(),
            ..record
        }),
        None => Err(plain(format!(
            "the managers have no files of a failed deploy of project {project}: omit --failed"
        ))),
    }
}
