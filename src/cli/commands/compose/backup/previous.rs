//! Keeps a backup from replacing the last good one after an accident to the data.
//!
//! The checks compare the project with the previous backup, and store nothing. A refusal therefore
//! holds until the user restores that backup, or replaces it with `--replace`.
//!
//! New data that has taken the mount point of dropped data is compared with that data.
//!
//! `archive::origin` identifies data that a service has recreated. Data also counts as lost if it
//! has become empty or much smaller, or if it has no origin and is on another cluster without a restore.

use std::fs::File;
use std::io::BufReader;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::content::{Content, bind_sources, volume_names};
use super::folder::BackupFolder;
use crate::archive::for_each_file;
use crate::archive::origin::{Files, Summary};
use crate::base::escape;
use crate::base::units::human_size_3;
use crate::cli::args::compose_data::Backup as Args;
use crate::cli::deploy::deployed::Deployed;
use crate::cli::deploy::spec::key_of;
use crate::cli::error::{CliError, plain};
use crate::cli::message::command_line;
use crate::compose::project::Project;
use crate::model::engine::project::ProjectState;
use crate::model::engine::project_backup::{Archive, Manifest};
use crate::model::engine::service::ServiceSpec;
use crate::model::local_data::parse_volume_name;
use crate::model::volume::{argument, is_bind};

/// Data counts as lost if its archive has shrunk by this factor.
const SHRINK_FACTOR: u64 = 10;

/// About what an archive needs for its root and its trailer, and for the headers of each file. They
/// keep a few kilobytes of data from counting as shrunk.
const ARCHIVE_OVERHEAD_BYTES: u64 = 3 << 10;
const FILE_OVERHEAD_BYTES: u64 = 2 << 10;

/// The backup that a new one would replace.
pub(super) struct Previous {
    manifest: Manifest,
    data: Vec<SavedCopy>,
}

/// The previous backup's archive of a volume, a bind source, or a folder that is data itself.
struct SavedCopy {
    /// The name that the data has now. A restore may have put the folder at another path.
    name: String,
    path: PathBuf,
    bytes: u64,
    /// Where services wrote to it.
    targets: Vec<String>,
}

/// Returns nothing for an archive that is missing or damaged, so that a new backup can replace it.
fn summarize(archive: &Path, inner: &Path) -> Option<Summary> {
    Summary::read(&mut BufReader::new(File::open(archive).ok()?), inner).ok()
}

/// Estimates the size that an archive of the bind at `inner` alone would have.
fn inner_bytes(archive: &Path, inner: &Path) -> Option<u64> {
    let mut bytes = ARCHIVE_OVERHEAD_BYTES;
    let listed = for_each_file(File::open(archive).ok()?, &mut |path, entry| {
        if path.starts_with(inner) {
            bytes = bytes.saturating_add(FILE_OVERHEAD_BYTES).saturating_add(entry.size);
        }
    });
    listed.ok().map(|()| bytes)
}

fn shrinkage(old_bytes: u64, bytes: u64) -> Option<String> {
    let [from, to] = [old_bytes, bytes].map(human_size_3);
    (bytes < old_bytes / SHRINK_FACTOR).then(|| format!("has shrunk from {from} to {to}"))
}

/// Says that the data may be half migrated. `specs` includes the services of a project that is down.
pub(super) fn unfinished_update(specs: &[&ServiceSpec]) -> Option<String> {
    let spec = specs.iter().find(|spec| spec.update_labels().is_unfinished())?;
    Some(format!("the update of {} is unfinished, so its data may be half migrated", spec.name))
}

impl Previous {
    /// Call this before the folder begins the new backup.
    pub(super) fn new(
        manifest: Manifest,
        folder: &BackupFolder,
        file: &Project,
        content: &Content,
    ) -> Self {
        let copy = |name: String, archive: &Archive, targets: &[String]| SavedCopy {
            name,
            path: folder.path_of(archive),
            bytes: archive.bytes,
            targets: targets.to_vec(),
        };
        let mut data = Vec::new();
        if manifest.is_folder_data {
            data.push(copy(file.directory.display().to_string(), &manifest.files, &[]));
        }
        for saved in manifest.data.iter().filter(|saved| !saved.is_earlier_folder) {
            let name = if saved.source.is_empty() || content.accounts_for(&saved.archive.name) {
                saved.archive.name.clone()
            } else {
                file.resolve(&saved.source).display().to_string()
            };
            data.push(copy(name, &saved.archive, &saved.targets));
        }
        Self { manifest, data }
    }

    /// Describes the data that only the previous backup has, but that the user has not removed from
    /// the file.
    pub(super) fn missing_data(
        &self,
        project: &Deployed,
        file: &Project,
        content: &Content,
    ) -> Vec<String> {
        let mut problems = Vec::new();
        for SavedCopy { name, .. } in &self.data {
            if content.is_excluded(name) {
                problems.push(format!("it has {}, which is excluded now", label(name)));
            } else if !content.accounts_for(name)
                && !is_in_folder(name, file)
                && is_mounted(name, project, file)
            {
                problems.push(format!("it has {}, which the project has lost", label(name)));
            }
        }
        problems
    }

    /// Names the data of the previous backup that the new one does not have.
    pub(super) fn dropped_data(&self, file: &Project, content: &Content) -> Vec<String> {
        let is_dropped = |name: &&String| {
            !content.saves(name) && (content.is_excluded(name) || !is_in_folder(name, file))
        };
        let dropped = self.data.iter().map(|saved| &saved.name).filter(is_dropped);
        dropped
            .map(|name| format!("the backup drops {}, which the previous one had", label(name)))
            .collect()
    }

    /// Gives the data of a project that is down the targets that its last backup has recorded.
    pub(super) fn keep_targets(&self, new: &mut Manifest) {
        for data in new.data.iter_mut().filter(|data| data.targets.is_empty()) {
            if let Some(saved) = self.data.iter().find(|saved| saved.name == data.archive.name) {
                data.targets.clone_from(&saved.targets);
            }
        }
    }

    /// Describes the data of the `new` backup that does not descend from that of the previous one.
    pub(super) fn replaced_data(
        &self,
        new: &Manifest,
        folder: &BackupFolder,
        content: &Content,
        state: &ProjectState,
    ) -> Vec<String> {
        let is_redeployed = !self.manifest.cluster_id.is_empty()
            && self.manifest.cluster_id != new.cluster_id
            && !state.is_restored;
        let change = |saved: &SavedCopy, archive: &Archive, inner: &Path| {
            let old = summarize(&saved.path, inner)?;
            let current = summarize(&folder.path_of(archive), inner).unwrap_or_default();
            match compare(&old, &current) {
                Comparison::Emptied => Some("is empty now".to_owned()),
                Comparison::Recreated => Some("has been recreated since".to_owned()),
                _ if old.files == Files::None => None,
                _ if !inner.as_os_str().is_empty() => {
                    let bytes = inner_bytes(&folder.path_of(archive), inner).unwrap_or(0);
                    shrinkage(inner_bytes(&saved.path, inner)?, bytes)
                }
                Comparison::Unknown if is_redeployed => {
                    Some("was not restored on this new cluster".to_owned())
                }
                Comparison::Same | Comparison::Unknown => shrinkage(saved.bytes, archive.bytes),
            }
        };
        let mut problems = Vec::new();
        for saved in &self.data {
            let mut archives = new.data.iter().map(|data| &data.archive).chain([&new.files]);
            if let Some(archive) = archives.find(|archive| archive.name == saved.name) {
                let mut names = Vec::from_iter(state.groups.iter().flat_map(|group| &group.data));
                names.retain(|name| **name != saved.name);
                // One archive also has the binds that are inside its own.
                for name in [&saved.name].into_iter().chain(names) {
                    let Ok(inner) = Path::new(name).strip_prefix(&saved.name) else { continue };
                    if let Some(change) = change(saved, archive, inner) {
                        problems.push(format!("it has {}, which {change}", label(name)));
                    }
                }
            } else if !content.saves(&saved.name) {
                let successors = self.successors(saved, new);
                let is_other = |archive: &&Archive| change(saved, archive, Path::new("")).is_some();
                if let Some(first) = successors.first()
                    && successors.iter().all(is_other)
                {
                    problems.push(format!(
                        "it has {}, in whose place {} has started without that data",
                        label(&saved.name),
                        label(&first.name)
                    ));
                }
            }
        }
        problems
    }

    /// The archives of the data that has taken a mount point of `dropped` since the previous backup.
    fn successors<'a>(&self, dropped: &SavedCopy, new: &'a Manifest) -> Vec<&'a Archive> {
        let had_target = |name: &String, target: &String| {
            self.data.iter().any(|saved| saved.name == *name && saved.targets.contains(target))
        };
        let successors = new.data.iter().filter(|data| {
            let mut targets = data.targets.iter();
            targets.any(|target| {
                dropped.targets.contains(target) && !had_target(&data.archive.name, target)
            })
        });
        successors.map(|data| &data.archive).collect()
    }

    /// Fails if there are `problems` and no `--replace`, and lists the ways forward. `options` are
    /// those of the deploy.
    pub(super) fn refuse(
        &self,
        problems: &[String],
        args: &Args,
        target: &Path,
        options: &[String],
    ) -> Result<(), CliError> {
        if problems.is_empty() || args.replace {
            return Ok(());
        }
        let Manifest { project, created, .. } = &self.manifest;
        let words = |words: &[String]| String::from_iter(words.iter().map(|it| argument(it) + " "));
        let backup = format!("skep compose {}backup {}", words(options), words(&flags_of(args)));
        let is_named = |options: &[String]| options.iter().any(|option| option == "-p");
        let name = if is_named(options) { format!("-p {project} ") } else { String::new() };
        let up_name = if is_named(&self.manifest.options) { "" } else { &name };
        let folder = argument(&target.to_string_lossy());
        let cause = format!(
            "the backup of {created} in {} was kept: {}.",
            target.display(),
            problems.join("; ")
        );
        let lines = [
            escape::single_line(&cause).into_owned(),
            "To return to that backup, run in the project's folder:".to_owned(),
            command_line(&format!("skep compose -p {project} down")),
            command_line(&format!("skep compose {name}restore {folder}")),
            command_line(&format!("skep compose {up_name}{}up -d", words(&self.manifest.options))),
            "To save the current data too, use another folder:".to_owned(),
            command_line(&format!("{backup}{}", argument(&other_folder(target).to_string_lossy()))),
            "If the current data is right, replace that backup for good:".to_owned(),
            command_line(&format!("{backup}--replace {folder}")),
        ];
        Err(plain(lines.join("\n")))
    }
}

enum Comparison {
    /// The current data descends from the old, or the old has nothing to lose.
    Same,
    Emptied,
    Recreated,
    /// Neither has an origin.
    Unknown,
}

fn compare(old: &Summary, current: &Summary) -> Comparison {
    if old.files == Files::None {
        Comparison::Same
    } else if !old.has_origin_of(current) {
        Comparison::Recreated
    } else if current.files < old.files {
        Comparison::Emptied
    } else if old.origin.is_empty() {
        Comparison::Unknown
    } else {
        Comparison::Same
    }
}

/// The archive of the folder has the binds in it that no service claims.
fn is_in_folder(name: &str, file: &Project) -> bool {
    let path = Path::new(name);
    path.starts_with(&file.directory)
        && path.read_dir().map_or(path.is_file(), |mut entries| entries.next().is_some())
}

/// Without quotes, so that the message gets the names in the user's file.
pub(super) fn label(name: &str) -> String {
    if is_bind(name) { name.to_owned() } else { format!("volume {name}") }
}

/// Whether a service of the file would use this data. Otherwise the user has dropped it.
pub(super) fn is_mounted(name: &str, project: &Deployed, file: &Project) -> bool {
    if is_bind(name) {
        return bind_sources(file).any(|source| file.resolve(source) == Path::new(name));
    }
    // A deployed service has all the unnamed volumes that its image and its replicas need.
    let is_unnamed = file.root.entries_at("services").any(|(key, _)| {
        parse_volume_name(name, &format!("{}_{key}", project.name)).is_some()
            && project.services.iter().all(|service| key_of(&service.spec) != key)
    });
    is_unnamed || volume_names(file).any(|other| other == name)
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
