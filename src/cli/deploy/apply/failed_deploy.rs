//! Records a deploy that has failed after it has changed some services for good.
//!
//! The managers keep the files of the last successful deploy, which are then older than those
//! services. After a takeover, a deploy of these files would start old code on migrated data. The
//! record therefore also gets the files of the failed deploy, until the next one succeeds.

use skep_base::collections::BTreeSet;
use skep_model::engine::project::{FILES_BYTES_MAX, FailedDeploy, ProjectFiles};
use skep_model::problem::{Problem, argument};

use super::project_files;
use crate::client::Client;
use crate::context::Context;
use crate::error::{CliError, plain};
use crate::message::own_names;

/// Adds a failed deploy of `files` to the project's record. The `changed` services run its definitions.
pub(super) fn record(
    project: &str,
    files: &ProjectFiles,
    changed: Vec<String>,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let Some(mut record) = project_files::fetch(project, &ctx.client)? else { return Ok(()) };
    let earlier = record.failed_deploy.take().map(|it| it.services).unwrap_or_default();
    let services = Vec::from_iter(BTreeSet::from_iter(earlier.into_iter().chain(changed)));
    if services.is_empty() || record.checksum() == files.checksum() {
        return Ok(());
    }
    let fits = record.size() + files.size() <= FILES_BYTES_MAX;
    record.failed_deploy = Some(FailedDeploy {
        services,
        node_id: ctx.client.brief_info()?.swarm.node_id,
        directory: files.directory.clone(),
        options: files.options.clone(),
        files: if fits { files.files.clone() } else { Vec::new() },
    });
    project_files::store(project, &record, ctx)
}

/// Refuses to use the recorded files in another folder than that of the failed deploy. In that
/// folder, the same files mean that the user has undone the change.
pub(crate) fn check_not_undone(
    project: &str,
    files: &ProjectFiles,
    record: Option<&ProjectFiles>,
    client: &Client,
) -> Result<(), CliError> {
    let Some(record) = record else { return Ok(()) };
    let Some(failed) = &record.failed_deploy else { return Ok(()) };
    if record.checksum() != files.checksum()
        || (failed.directory == files.directory
            && failed.node_id == client.brief_info()?.swarm.node_id)
    {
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
