//! Records a deploy that has changed services and has not succeeded.
//!
//! The managers keep the files of the last successful deploy, which are then older than those
//! services. After a takeover, a deploy of these files would start old code on migrated data. The
//! record therefore also gets the files of the failed deploy, until the next one succeeds.
//!
//! A deploy that is killed cannot report its failure. Each deploy is therefore recorded as failed
//! before it writes its first service.

use std::path::Path;

use skep_base::base64;
use skep_base::collections::{BTreeMap, BTreeSet};
use skep_model::engine::project::{FILES_BYTES_MAX, FailedDeploy, ProjectFile, ProjectFiles};
use skep_model::problem::{Problem, argument};

use super::project_files;
use crate::client::Client;
use crate::error::{CliError, plain};
use crate::message::own_names;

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
            let earlier = record.failed_deploy.take().map(|it| it.services).unwrap_or_default();
            let fits = record.size() + self.files.size() <= FILES_BYTES_MAX;
            record.failed_deploy = Some(FailedDeploy {
                services: Vec::from_iter(BTreeSet::from_iter(earlier.into_iter().chain(services))),
                node_id: client.brief_info()?.swarm.node_id,
                directory: self.files.directory.clone(),
                options: self.files.options.clone(),
                files: if fits { self.files.files.clone() } else { Vec::new() },
            });
        }
        store(self.project, &record, client)
    }
}

/// Records that a checkout writes older files into `folder`. If that is the folder of the failed
/// deploy, its older files no longer mean that the user has undone the change.
pub(crate) fn record_older_checkout(
    project: &str,
    record: &mut ProjectFiles,
    folder: &Path,
    client: &Client,
) -> Result<(), CliError> {
    match &mut record.failed_deploy {
        Some(failed) if folder == Path::new(&failed.directory) => failed.node_id.clear(),
        _ => return Ok(()),
    }
    store(project, record, client)
}

/// Replaces the record, and leaves the project's current folder as it is.
fn store(project: &str, record: &ProjectFiles, client: &Client) -> Result<(), CliError> {
    client.post(&format!("{}&keep-folder=1", project_files::path(project)), record).map(drop)
}

/// Refuses files that lack the changes of the failed deploy. In the folder of that deploy, such files
/// mean that the user has undone the change.
pub(crate) fn check_not_undone(
    project: &str,
    files: &ProjectFiles,
    record: Option<&ProjectFiles>,
    client: &Client,
) -> Result<(), CliError> {
    let Some(record) = record else { return Ok(()) };
    let Some(failed) = &record.failed_deploy else { return Ok(()) };
    if failed.directory == files.directory && failed.node_id == client.brief_info()?.swarm.node_id {
        return Ok(());
    }
    let subject = match find_older_file(record, failed, files) {
        Some(name) => format!("{name} lacks"),
        None if record.checksum() == files.checksum() => "these files lack".to_owned(),
        None => return Ok(()),
    };
    let problem =
        explain(project, failed, &subject, &format!(" -o {}", argument(&files.directory)));
    let escape = "To use your files as they are, deploy once with --trust-folder.";
    Err(plain(problem.followed_by("\n", escape.into())))
}

/// The distinct lines of each file. A file inside the project's directory has its relative path.
type Lines = BTreeMap<String, BTreeSet<Vec<u8>>>;

fn lines_of(directory: &str, files: &[ProjectFile]) -> Lines {
    let entry = |file: &ProjectFile| {
        let path = Path::new(&file.path);
        let content = base64::decode(&file.data).unwrap_or_default();
        let lines = content.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii_end);
        let lines = lines.filter(|line| !line.is_empty()).map(<[u8]>::to_vec);
        (path.strip_prefix(directory).unwrap_or(path).display().to_string(), lines.collect())
    };
    files.iter().map(entry).collect()
}

/// A file that the failed deploy has changed, and that has none of those changes in `files`. It
/// has no line that the deploy has added. If the deploy has removed lines, it still has one of them.
fn find_older_file(
    record: &ProjectFiles,
    failed: &FailedDeploy,
    files: &ProjectFiles,
) -> Option<String> {
    let before = lines_of(&record.directory, &record.files);
    let after = lines_of(&failed.directory, &failed.files);
    let now = lines_of(&files.directory, &files.files);
    let no_lines = BTreeSet::new();
    let is_older = |name: &&String| {
        let [before, after, now] =
            [&before, &after, &now].map(|version| version.get(*name).unwrap_or(&no_lines));
        let has_added_line = after.difference(before).any(|added| now.contains(added));
        let has_removed_line = before.difference(after).any(|removed| now.contains(removed));
        before != after && !has_added_line && (has_removed_line || before.is_subset(after))
    };
    after.keys().find(is_older).cloned()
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

#[cfg(test)]
mod tests {
    use super::*;

    /// An empty text is a missing file.
    fn folder(directory: &str, [compose, env]: [&str; 2]) -> ProjectFiles {
        let file = |(name, text): (&str, &str)| ProjectFile {
            path: format!("{directory}/{name}"),
            data: base64::encode(text.as_bytes()),
            ..<_>::default()
        };
        let texts = [("compose.yaml", compose), (".env", env)].into_iter();
        let files = texts.filter(|(_, text)| !text.is_empty()).map(file).collect();
        ProjectFiles { directory: directory.to_owned(), files, ..<_>::default() }
    }

    #[test]
    fn a_file_is_older_if_it_has_none_of_the_failed_changes() {
        let record = folder("/app", ["db\napp:1\nweb\n", ""]);
        let ProjectFiles { directory, files, .. } = folder("/new", ["db\napp:2\nwbe\n", "A=1"]);
        let failed = FailedDeploy { directory, files, ..<_>::default() };
        for (case, texts, expected) in [
            ("the failed files", ["db\napp:2\nwbe\n", "A=1"], None),
            ("the typo is fixed", ["db\napp:2\nweb\n", "A=1"], None),
            ("a later version", ["db\napp:3\nweb:3\n", "A=1"], None),
            ("with an edit of a changed line", ["db\napp:1\nweb:3\n", "A=1"], Some("compose.yaml")),
            ("the older file", ["db\napp:1\nweb\n", "A=1"], Some("compose.yaml")),
            ("with other line ends", ["db\r\napp:1\r\nweb", "A=1"], Some("compose.yaml")),
            ("with an unrelated edit", ["db2\napp:1\nweb\n# x\n", "A=1"], Some("compose.yaml")),
            ("a new file is missing", ["db\napp:2\nweb\n", ""], Some(".env")),
        ] {
            let found = find_older_file(&record, &failed, &folder("/clone", texts));
            assert_eq!(found.as_deref(), expected, "{case}");
        }
    }
}
