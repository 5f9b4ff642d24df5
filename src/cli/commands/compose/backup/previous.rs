//! Keeps a backup from replacing the last good one after an accident to the data.
//!
//! The checks compare the project with the previous backup, and store nothing. A refusal therefore
//! holds until the user restores that backup, or replaces it with `--replace`.
//!
//! New data that has taken the mount point of dropped data is compared with that data. Data without an
//! origin counts as lost if it is on another cluster without a restore.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use skep_compose::project::Project;
use skep_model::data_name::DataName;
use skep_model::engine::project::ProjectState;
use skep_model::engine::project_backup::{Archive, Manifest, SavedData};
use skep_model::local_data::parse_volume_name;
use skep_model::problem::{Problem, argument};

use super::archived::{ArchivedCopy, Comparison};
use super::content::{Content, bind_sources, volume_names};
use super::folder::BackupFolder;
use crate::args::compose_data::Backup as Args;
use crate::deploy::deployed::Deployed;
use crate::deploy::spec::key_of;
use crate::error::{CliError, plain};
use crate::message::command_line;

/// The backup that a new one would replace.
pub(super) struct Previous {
    manifest: Manifest,
    data: Vec<SavedCopy>,
    /// The present path of the project's folder, and its archive. `None` if the folder is data, or if
    /// the new backup keeps that archive.
    folder: Option<(DataName, ArchivedCopy)>,
}

/// The previous backup's archive of a volume, a bind source, or a folder that is data itself.
struct SavedCopy {
    /// The name that the data has now. A restore may have put the folder at another path.
    name: DataName,
    copy: ArchivedCopy,
    /// Where services wrote to it.
    targets: Vec<String>,
}

/// The read-only data that the backup in `target` has. It stays in the backup however large it gets.
pub(super) fn saved_read_only(
    target: &Path,
    file: &Project,
    state: &ProjectState,
) -> Vec<DataName> {
    let Some((folder, manifest)) = BackupFolder::peek(target) else { return Vec::new() };
    let names = Vec::from_iter(state.groups.iter().flat_map(|group| &group.read_only));
    let previous = Previous::new(manifest, &folder, file, &|name| names.contains(&name));
    let is_saved = |name: &&DataName| previous.find(name).is_some_and(|copy| copy.has_files());
    names.into_iter().filter(is_saved).cloned().collect()
}

/// Says that the data may be half migrated, also while the update still runs.
pub(super) fn unfinished_update(state: &ProjectState) -> Option<Problem> {
    let rollout = state.rollout.as_ref()?;
    let is_unfinished = !rollout.phase.leaves_one_revision();
    let name = &rollout.written().next().filter(|_| is_unfinished)?.service;
    let cause = format!("the update of {name} is unfinished, so its data may be half migrated");
    Some(Problem::new(cause).about(name))
}

impl Previous {
    /// Call this before the folder begins the new backup. `is_known` says whether the project still
    /// has data of a name.
    pub(super) fn new(
        manifest: Manifest,
        folder: &BackupFolder,
        file: &Project,
        is_known: &dyn Fn(&DataName) -> bool,
    ) -> Self {
        let mut data = Vec::new();
        let files = ArchivedCopy::whole(folder.path_of(&manifest.files), !manifest.is_folder_data);
        let mut project_folder = Some((DataName::from_path(&file.directory), files));
        if let Some((name, copy)) = project_folder.take_if(|_| manifest.is_folder_data) {
            data.push(SavedCopy { name, copy, targets: Vec::new() });
        }
        for saved in manifest.data.iter().filter(|saved| !saved.is_earlier_folder) {
            let name = if saved.source.is_empty() || is_known(&saved.name()) {
                saved.name()
            } else {
                DataName::from_path(&file.resolve(&saved.source))
            };
            let copy = ArchivedCopy::whole(folder.path_of(&saved.archive), false);
            data.push(SavedCopy { name, copy, targets: saved.targets.clone() });
        }
        Self { manifest, data, folder: project_folder }
    }

    /// Compares nothing with the archive of the folder, because the new backup keeps it.
    pub(super) fn ignore_folder(&mut self) {
        self.folder = None;
    }

    fn find(&self, name: &DataName) -> Option<ArchivedCopy> {
        let data = self.data.iter().map(|saved| (&saved.name, &saved.copy));
        let folder = self.folder.iter().map(|(name, copy)| (name, copy));
        ArchivedCopy::find(name, data.chain(folder))
    }

    /// The excluded paths of which the archive of the folder has files.
    fn excluded_from_folder<'a>(&self, content: &'a Content) -> impl Iterator<Item = &'a DataName> {
        let had_files = |copy: ArchivedCopy| copy.is_in_folder() && copy.has_files();
        content.excluded.iter().filter(move |name| self.find(name).is_some_and(had_files))
    }

    /// Describes the data that only the previous backup has, but that the user has not removed from
    /// the file.
    pub(super) fn missing_data(
        &self,
        project: &Deployed,
        file: &Project,
        content: &Content,
    ) -> Vec<Problem> {
        let mut problems = Vec::new();
        for name in self.data.iter().map(|it| &it.name).chain(self.excluded_from_folder(content)) {
            if content.is_excluded(name) {
                problems.push(had(name, "which is excluded now"));
            } else if !content.accounts_for(name)
                && !is_in_folder(name, file)
                && is_mounted(name, project, file)
            {
                problems.push(had(name, "which the project has lost"));
            }
        }
        problems
    }

    /// Names the data of the previous backup that the new one does not have.
    pub(super) fn dropped_data(&self, file: &Project, content: &Content) -> Vec<Problem> {
        let is_dropped = |name: &&DataName| {
            !content.saves(name) && (content.is_excluded(name) || !is_in_folder(name, file))
        };
        let dropped = self.data.iter().map(|saved| &saved.name).filter(is_dropped);
        let removed = self.removed_configuration(file, content);
        dropped
            .chain(self.excluded_from_folder(content))
            .chain(&removed)
            .chain(&self.removed_variables(file))
            .map(|name| {
                Problem::new(format!(
                    "the backup drops {}, which the previous one had",
                    label(name)
                ))
                .about(name)
            })
            .collect()
    }

    /// The `.env` of the previous backup, if it is gone or empty now.
    fn removed_variables(&self, file: &Project) -> Option<DataName> {
        let path = file.directory.join(".env");
        let name = DataName::from_path(&path);
        let is_removed = !path.metadata().is_ok_and(|it| it.len() > 0);
        (is_removed && self.find(&name)?.bytes()? > 0).then_some(name)
    }

    /// The read-only binds that had files in the archive of the folder, and are gone from it.
    fn removed_configuration(&self, file: &Project, content: &Content) -> Vec<DataName> {
        let paths = self.manifest.configuration.iter().map(|inner| file.directory.join(inner));
        let names = paths.map(|path| DataName::from_path(&path));
        names
            .filter(|name| !content.accounts_for(name) && !is_in_folder(name, file))
            .filter(|name| self.find(name).is_some_and(|copy| copy.has_files()))
            .collect()
    }

    /// Gives the data of a project that is down the targets that its last backup has recorded.
    pub(super) fn keep_targets(&self, new: &mut Manifest) {
        for data in new.data.iter_mut().filter(|data| data.targets.is_empty()) {
            if let Some(saved) = self.data.iter().find(|saved| saved.name == data.name()) {
                data.targets.clone_from(&saved.targets);
            }
        }
    }

    /// Describes the data of the `new` backup that does not descend from that of the previous one.
    /// `read_files` are the files that the last deploy has read, and the sources of the binds.
    pub(super) fn replaced_data(
        &self,
        new: &Manifest,
        folder: &BackupFolder,
        content: &Content,
        state: &ProjectState,
        read_files: &[DataName],
    ) -> Vec<Problem> {
        let is_redeployed = !self.manifest.cluster_id.is_empty()
            && self.manifest.cluster_id != new.cluster_id
            && !state.is_restored;
        let loss = |old: &ArchivedCopy, new: &ArchivedCopy| match old.compare(new) {
            Comparison::Lost(change) => Some(change),
            Comparison::Unknown if is_redeployed => {
                Some("was not restored on this new cluster".to_owned())
            }
            Comparison::Same | Comparison::Unknown => None,
        };
        let whole = |archive: &Archive| ArchivedCopy::whole(folder.path_of(archive), false);
        let files = ArchivedCopy::whole(folder.path_of(&new.files), !new.is_folder_data);
        let data = new.data.iter().map(|data| (data.name(), whole(&data.archive)));
        let archives = Vec::from_iter(data.chain([(DataName::new(&new.folder), files)]));

        let claimed = state.groups.iter().flat_map(|group| &group.data);
        let mut names = BTreeSet::from_iter(claimed.chain(read_files));
        names.extend(self.data.iter().map(|saved| &saved.name).filter(|name| content.saves(name)));
        let mut problems = Vec::new();
        for name in names.into_iter().filter(|name| !content.leaves_out(name)) {
            let current = ArchivedCopy::find(name, archives.iter().map(|(it, copy)| (it, copy)));
            let Some((old, current)) = self.find(name).zip(current) else { continue };
            let is_plain_folder = *name == *new.folder && current.is_in_folder();
            if !is_plain_folder && let Some(change) = loss(&old, &current) {
                let is_missing =
                    current.is_in_folder() && !name.bind_path().is_some_and(Path::exists);
                let change = if is_missing { "is missing now" } else { &change };
                let command = old.extract_command().filter(|_| current.is_in_folder());
                let problem = had(name, &format!("which {change}"));
                problems.push(match command {
                    Some(command) => problem
                        .separated_by(" ")
                        .mention("(", command)
                        .advise(" brings back only that)"),
                    None => problem,
                });
            }
        }
        for saved in self.data.iter().filter(|saved| !content.saves(&saved.name)) {
            let successors = self.successors(saved, new);
            if let Some(first) = successors.first()
                && successors.iter().all(|data| loss(&saved.copy, &whole(&data.archive)).is_some())
            {
                let change = format!(
                    "in whose place {} has started without that data. If that name is a mistake, \
                     correct the file and deploy it again: the old data may still exist, with \
                     changes that a restore would delete",
                    label(&first.name())
                );
                problems.push(had(&saved.name, &change).about(first.name()));
            }
        }
        problems
    }

    /// The archives of the data that has taken a mount point of `dropped` since the previous backup.
    fn successors<'a>(&self, dropped: &SavedCopy, new: &'a Manifest) -> Vec<&'a SavedData> {
        let had_target = |name: &DataName, target: &String| {
            self.data.iter().any(|saved| saved.name == *name && saved.targets.contains(target))
        };
        let successors = new.data.iter().filter(|data| {
            let mut targets = data.targets.iter();
            targets
                .any(|target| dropped.targets.contains(target) && !had_target(&data.name(), target))
        });
        successors.collect()
    }

    /// Fails if there are `problems` and no `--replace`, and lists the ways forward. `options` are
    /// those of the deploy.
    pub(super) fn refuse(
        &self,
        problems: Vec<Problem>,
        args: &Args,
        target: &Path,
        options: &[String],
    ) -> Result<(), CliError> {
        if problems.is_empty() || args.replace {
            return Ok(());
        }
        let backup = format!("skep compose {}backup {}", words(options), words(&flags_of(args)));
        let folder = argument(&target.to_string_lossy());
        let lines = [
            "To save the current data too, use another folder:".to_owned(),
            command_line(&format!("{backup}{}", argument(&other_folder(target).to_string_lossy()))),
            restore_steps(&self.manifest, target, options),
            "If the current data is right, replace that backup for good:".to_owned(),
            command_line(&format!("{backup}--replace {folder}")),
        ];
        Err(plain(refusal(&self.manifest, target, Problem::join(problems, "; "), &lines)))
    }
}

/// The refusal for a project of which the cluster has nothing left, if `target` has its backup.
pub(super) fn lost_project(name: &str, target: &Path, options: &[String]) -> Option<Problem> {
    let (_, manifest) = BackupFolder::peek(target).filter(|it| it.1.project == name)?;
    let cause = Problem::new(format!("the cluster has no services and no data of project {name}"));
    Some(refusal(&manifest, target, cause, &[restore_steps(&manifest, target, options)]))
}

fn refusal(manifest: &Manifest, target: &Path, cause: Problem, remedies: &[String]) -> Problem {
    let kept = format!("the backup of {} in {} was kept: ", manifest.created, target.display());
    let cause = cause.prefixed(kept).about(target.display()).single_line();
    cause.suffixed(&format!(".\n{}", remedies.join("\n")))
}

/// The lines that say how to return to a backup. `options` are those of the deploy.
fn restore_steps(manifest: &Manifest, target: &Path, options: &[String]) -> String {
    let project = &manifest.project;
    let is_named = |options: &[String]| options.iter().any(|option| option == "-p");
    let name = if is_named(options) { format!("-p {project} ") } else { String::new() };
    let up_name = if is_named(&manifest.options) { "" } else { &name };
    let folder = argument(&target.to_string_lossy());
    [
        "To return to that backup, and lose all later changes, run in the project's folder:"
            .to_owned(),
        command_line(&format!("skep compose -p {project} down")),
        command_line(&format!("skep compose {name}restore {folder}")),
        command_line(&format!("skep compose {up_name}{}up -d", words(&manifest.options))),
    ]
    .join("\n")
}

/// Quotes each argument, and puts a space after it.
fn words(arguments: &[String]) -> String {
    arguments.iter().map(|it| argument(it) + " ").collect()
}

/// Says that the previous backup has this data, and the `change` since then.
fn had(name: &DataName, change: &str) -> Problem {
    Problem::new(format!("it has {}, {change}", label(name))).about(name)
}

/// The archive of the folder has the binds in it that no service claims.
fn is_in_folder(name: &DataName, file: &Project) -> bool {
    let Some(path) = name.bind_path() else { return false };
    path.starts_with(&file.directory)
        && path.read_dir().map_or(path.is_file(), |mut entries| entries.next().is_some())
}

/// Without quotes, so that the message gets the names in the user's file.
pub(super) fn label(name: &DataName) -> String {
    if name.is_bind() { name.to_string() } else { format!("volume {name}") }
}

/// Whether a service of the file would use this data. Otherwise the user has dropped it.
pub(super) fn is_mounted(name: &DataName, project: &Deployed, file: &Project) -> bool {
    if let Some(path) = name.bind_path() {
        return bind_sources(file).any(|source| file.resolve(source) == path);
    }
    // A deployed service has all the unnamed volumes that its image and its replicas need.
    let is_unnamed = file.root.entries_at("services").any(|(key, _)| {
        parse_volume_name(name.as_str(), &format!("{}_{key}", project.name)).is_some()
            && project.services.iter().all(|service| key_of(&service.spec) != key)
    });
    is_unnamed || volume_names(file).any(|other| other == *name)
}

/// The flags with which a printed command saves the same data as this one.
fn flags_of(args: &Args) -> Vec<String> {
    let mut flags = Vec::new();
    for (flag, names) in [("--exclude", &args.exclude), ("--include", &args.include)] {
        flags.extend(names.iter().flat_map(|name| [flag.to_owned(), name.clone()]));
    }
    for (flag, is_set) in [("--stop", args.stop), ("--with-images", args.with_images)] {
        flags.extend(is_set.then(|| flag.to_owned()));
    }
    flags
}

/// A path that does not exist, on the disk of `target`.
fn other_folder(target: &Path) -> PathBuf {
    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    let is_mount_point = target.parent().and_then(device) != device(target);
    let stem = if is_mount_point { target.join("new") } else { target.to_owned() };
    let mut paths =
        (2..u32::MAX).map(|number| PathBuf::from(format!("{}-{number}", stem.display())));
    paths.find(|path| !path.exists()).unwrap_or(stem)
}
