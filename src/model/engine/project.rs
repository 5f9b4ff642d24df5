//! A Compose project in the API: its stored files, and the state of its data.

use super::engine;
use super::project_backup::SavedService;
use super::rollout::RolloutStatus;
use crate::data_name::DataName;
use crate::problem::Problem;
use crate::revision::{Revisions, RevisionsSwap};

/// The kind of the store resources. Their name is the project's, and their payload is JSON.
pub const RESOURCE_KIND: &str = "project-files";

/// The most projects with stored files. The files of a further one are refused.
pub const PROJECTS_MAX: usize = 128;

/// The total size of one project's files. The CLI omits the largest files of a larger project.
pub const FILES_BYTES_MAX: usize = 512 << 10;

engine! {
    /// `/skep/project-files?name=NAME`: what the project's last successful deploy has read.
    ProjectFiles {
        always {
            /// The absolute project directory.
            directory: String,
            /// The options of `compose` with which these files load in that directory.
            options: Vec<String>,
            files: Vec<ProjectFile>,
        }
        omit {
            /// The names of the variables that came from the shell. Release 0.9.0 stored none.
            shell_variables: Vec<String>,
            /// The command was `stack deploy`. A manager of release 0.10.0 drops this field.
            is_stack: bool,
            failed_deploy: Option<FailedDeploy>,
            /// The files that did not fit into [`FILES_BYTES_MAX`].
            omitted_files: Vec<OmittedFile>,
            piped: Option<PipedInput>,
            unsaved_variables: Vec<UnsavedVariable>,
        }
    }

    /// A variable whose value has come from the shell or from a pipe. The managers do not keep it.
    UnsavedVariable {
        always {
            name: String,
            /// What the recorded files give it instead, such as a placeholder in `.env`.
            file_value: String,
            /// The next deploy must supply it. That is so for a pipe, and after a restore.
            is_required: bool,
        }
    }

    /// What a deploy has read from standard input and other pipes. The managers keep no content.
    PipedInput {
        always {
            /// Its share of [`ProjectFiles::checksum`].
            checksum: u32,
            has_compose_file: bool,
            has_env_file: bool,
        }
    }

    /// A deploy after the last successful one, which has changed services and has not succeeded.
    /// It has failed, was killed, or is still running.
    FailedDeploy {
        always {
            /// The full names of the services that run its definitions.
            services: Vec<String>,
            /// The folders that have had its files, or those of a failed deploy before it, and have
            /// not got older ones from a checkout.
            folders: Vec<DeployFolder>,
            directory: String,
            options: Vec<String>,
            /// The [`ProjectFiles::checksum`] of its input.
            checksum: u32,
            /// Empty if they do not fit beside the files of the successful deploy, or if the Compose
            /// file has come from a pipe.
            files: Vec<ProjectFile>,
        }
    }

    DeployFolder {
        always {
            /// The manager that has the folder. Empty for a remote client or a piped Compose file.
            node_id: String = "NodeID",
            path: String,
            /// Of the failed deploy whose files it has had.
            checksum: u32,
        }
    }

    /// An input file whose content the managers do not keep.
    OmittedFile {
        always {
            /// An absolute path.
            path: String,
            /// The file's share of [`ProjectFiles::checksum`].
            checksum: u32,
        }
    }

    ProjectFile {
        always {
            /// An absolute path.
            path: String,
            /// In base64.
            data: String,
        }
        omit {
            is_executable: bool,
            /// It is the source of a secret or config, and its mode lets other users read it.
            /// Release 0.10.0 did not record that.
            is_world_readable: bool,
        }
    }

    /// `GET /skep/project?name=NAME`. The parameter `service` names each service of the file, so that
    /// the data of removed ones counts. With `to`, the manager checks a move to that node.
    ProjectState {
        omit {
            groups: Vec<ProjectGroup>,
            /// A task has yet to claim its data.
            has_pending_claims: bool,
            /// The mounts that may hold data, but belong to no group.
            unclaimed: Vec<LeftOut>,
            /// With `to`: the single replicas without data that may run there.
            followers: Vec<String>,
            /// With `to`: why the move cannot begin.
            move_problems: Vec<Problem>,
            standby: ProjectStandby,
            /// The last one has the current files.
            folders: Vec<ProjectFolder>,
            /// The backup whose restore has not ended.
            restoring: String,
            /// The full names of the services that `compose backup --stop` has not started again.
            stopped_by_backup: Vec<String>,
            /// `compose restore` has brought the project's data to this cluster.
            is_restored: bool,
            revisions: Option<Revisions>,
            /// As in `7 (8 failed)`.
            revision_summary: String,
            /// The project's last rollout.
            rollout: Option<RolloutStatus>,
        }
        problems { move_problems }
    }

    /// Data that moves as one.
    ProjectGroup {
        omit {
            node_id: String = "NodeID",
            node_name: String,
            /// The volumes and bind sources that the project mounts.
            data: Vec<DataName>,
            /// What moves, which includes the data of other projects in the group.
            roots: Vec<DataName>,
            /// The data to which no service writes.
            read_only: Vec<DataName>,
            /// The volumes with driver options, whose files skep does not store.
            with_options: Vec<DataName>,
            services: Vec<String>,
            /// Why it has to stay on its node.
            obstacle: Problem,
            /// Why its data cannot be read now.
            problem: Problem,
        }
        problems { obstacle, problem }
    }

    LeftOut {
        always { name: DataName, reason: Problem }
        problems { reason }
    }

    ProjectStandby {
        omit {
            /// `compose standby add` has asked for one.
            is_wanted: bool,
            /// Of the standbys that keep some of the project's data.
            ids: Vec<String> = "IDs",
            /// The data that these are meant to copy.
            covered: Vec<DataName>,
            left_out: Vec<LeftOut>,
            /// Why the project is only partly protected, with the remedy.
            problem: Problem,
        }
        problems { problem }
    }

    ProjectFolder {
        omit {
            /// Empty if the folder is not known to be on a node.
            node_name: String,
            is_on_other_node: bool,
            path: String,
            /// Of the files that were last deployed from it.
            checksum: u32,
        }
    }

    /// The body of `POST /skep/project?name=NAME`. An absent field changes nothing.
    ProjectChange {
        omit {
            home: Option<String>,
            forget_standby: bool,
            /// The data for which the file asks for a standby.
            pending_standbys: Option<Vec<DataName>>,
            restoring: Option<String>,
            /// The next deploy starts these images.
            restored: Vec<SavedService>,
            /// The keys of those among them whose tags that deploy must not move.
            shared_tags: Vec<String>,
            /// The folder into which a restore or a checkout has written the project's files.
            current_folder: String,
            /// The full names of the services that a backup is about to stop.
            stopped_by_backup: Option<Vec<String>>,
            /// A mismatch fails the whole request with status 409.
            revisions: Option<RevisionsSwap>,
        }
    }

    /// What the cluster check says about a project. Each text includes its command.
    ProjectNotice {
        omit {
            name: String,
            problem: Problem,
            hint: Problem,
            /// A problem, unless a backup of the project is still running.
            stopped_by_backup: Problem,
            /// As in `compose ls`.
            revision: String,
            /// A revision has failed, or the first one does not work yet.
            revision_problem: Problem,
        }
        problems { problem, hint, stopped_by_backup, revision_problem }
    }
}

impl LeftOut {
    #[must_use]
    pub fn new(name: DataName, reason: impl Into<Problem>) -> Self {
        Self { name, reason: reason.into(), details: Vec::new() }
    }
}

impl ProjectFiles {
    /// The same for equal files in any directory.
    #[must_use]
    pub fn checksum(&self) -> u32 {
        let kept = self.files.iter().map(|file| self.checksum_of(file));
        let omitted = self.omitted_files.iter().map(|file| file.checksum);
        kept.chain(omitted)
            .chain(self.piped.iter().map(|it| it.checksum))
            .fold(0, u32::wrapping_add)
    }

    /// Whether it describes no deploy. Storing such a value deletes the project's record.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.files.is_empty() && self.piped.is_none() && self.unsaved_variables.is_empty()
    }

    #[must_use]
    pub fn has_piped_compose_file(&self) -> bool {
        self.piped.as_ref().is_some_and(|piped| piped.has_compose_file)
    }

    #[must_use]
    pub fn has_piped_env_file(&self) -> bool {
        self.piped.as_ref().is_some_and(|piped| piped.has_env_file)
    }

    /// The sorted names of all variables whose values the files lack.
    #[must_use]
    pub fn unsaved_names(&self) -> Vec<&str> {
        let recorded = self.unsaved_variables.iter().map(|variable| &variable.name);
        // Release 0.10.0 stored only `shell_variables`.
        let mut names = Vec::from_iter(recorded.chain(&self.shell_variables).map(String::as_str));
        names.sort_unstable();
        names.dedup();
        names
    }

    fn checksum_of(&self, ProjectFile { path, data, .. }: &ProjectFile) -> u32 {
        let path = path.strip_prefix(&self.directory).unwrap_or(path);
        crc32fast::hash(format!("{path}\0{data}").as_bytes())
    }

    /// The bytes of the files, without those of a failed deploy.
    #[must_use]
    pub fn size(&self) -> usize {
        self.files.iter().map(|file| file.data.len() / 4 * 3).sum()
    }

    /// Omits the largest files until the others fit into [`FILES_BYTES_MAX`]. The checksum stays.
    pub fn omit_largest_files(&mut self) {
        while self.size() > FILES_BYTES_MAX
            && let Some(largest) = (0..self.files.len()).max_by_key(|it| self.files[*it].data.len())
        {
            let file = self.files.remove(largest);
            let checksum = self.checksum_of(&file);
            self.omitted_files.push(OmittedFile { path: file.path, checksum });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omitting_the_largest_files_keeps_the_checksum() {
        let file = |(name, kibibytes): (&str, usize)| ProjectFile {
            path: format!("/app/{name}"),
            data: "AAAA".repeat((kibibytes << 10) / 3),
            ..<_>::default()
        };
        let files = [("a", 300), ("b", 1), ("c", 600), ("d", 400)].map(file).to_vec();
        let whole = ProjectFiles { directory: "/app".into(), files, ..<_>::default() };
        let mut kept = whole.clone();
        kept.omit_largest_files();
        assert_eq!(kept.files, whole.files[..2]);
        assert!(kept.omitted_files.iter().map(|it| &it.path).eq(["/app/c", "/app/d"]));
        assert_eq!(kept.checksum(), whole.checksum());
    }

    #[test]
    fn the_files_of_a_stack_have_a_golden_text() {
        let file = ProjectFile {
            path: "/app/.env".into(),
            data: "QT0x".into(),
            is_executable: false,
            is_world_readable: true,
        };
        let failed_deploy = Some(FailedDeploy {
            services: vec!["shop_web".into()],
            folders: vec![DeployFolder { node_id: "n1".into(), path: "/app".into(), checksum: 8 }],
            directory: "/app".into(),
            options: Vec::new(),
            checksum: 8,
            files: vec![file.clone()],
        });
        let files = ProjectFiles {
            directory: "/app".into(),
            options: vec!["-p".into(), "shop".into()],
            files: vec![file],
            shell_variables: Vec::new(),
            is_stack: true,
            failed_deploy,
            omitted_files: vec![OmittedFile { path: "/app/large.json".into(), checksum: 7 }],
            piped: Some(PipedInput { checksum: 9, has_compose_file: false, has_env_file: true }),
            unsaved_variables: vec![UnsavedVariable {
                name: "KEY".into(),
                file_value: "changeme".into(),
                is_required: true,
            }],
        };
        expect_test::expect_file!["../../../tests/data/wire/project-files-level-14.json"]
            .assert_eq(&(serde_json::to_string(&files).unwrap() + "\n"));
    }
}
