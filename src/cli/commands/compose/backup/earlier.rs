//! Keeps the previous backup's archive of the folder if a new folder lacks some of its files.
//!
//! After a takeover, `compose checkout` writes only the files that `up` reads. The sources and notes
//! of the old folder are then only in the previous backup.
//!
//! A folder is *new* if it is on another node or has another inode, or if none of its files has the
//! modification time that the archive shows. Mounted data does not count, because standbys copy its
//! times. In any other folder, the user has deleted the missing files.
//!
//! A restore unpacks a kept archive into a subdirectory, so that no outdated override or `.env` file
//! changes the project.

use std::fs::{File, Metadata};
use std::io::{self, BufReader};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use skep_archive::{copy_backup, for_each_file};
use skep_compose::project::Project;
use skep_model::data_name::DataName;
use skep_model::engine::project::ProjectState;
use skep_model::engine::project_backup::{Archive, Manifest, SavedData};

use super::content::Content;
use super::failed;
use super::folder::BackupFolder;
use crate::client::Client;
use crate::commands::compose::stale_files::implicit_names;
use crate::error::CliError;

/// An archive of the folder that the new backup takes over from the previous one.
pub(super) struct EarlierFolder {
    /// Where a restore unpacks it, such as `./folder-20270103T033000Z`.
    source: String,
    path: PathBuf,
    pub bytes: u64,
    /// It is the folder of the previous backup, and not one that this has kept.
    pub is_last: bool,
    /// Its files that the project's folder lacks.
    missing: Missing,
}

#[derive(Default)]
struct Missing {
    count: u64,
    first: PathBuf,
    /// Another file has the time that the archive shows.
    is_same_folder: bool,
}

impl EarlierFolder {
    /// Call this before `backup` begins the new backup.
    pub(super) fn find(
        previous: &Manifest,
        new: &Manifest,
        backup: &BackupFolder,
        file: &Project,
        content: &Content,
        state: &ProjectState,
    ) -> Vec<Self> {
        let folder = &file.directory;
        let data =
            state.groups.iter().flat_map(|group| &group.data).filter_map(DataName::bind_path);
        let mut ignored =
            Vec::from_iter(data.filter(|path| !folder.starts_with(path)).map(Path::to_owned));
        ignored.extend(content.skipped.iter().cloned());
        let inspect = |archive: &Archive, source: String, ignored: &[PathBuf]| {
            let path = backup.path_of(archive);
            let missing = find_missing(&path, folder, &source, ignored)?;
            let (bytes, is_last) = (archive.bytes, archive.file == previous.files.file);
            (missing.count > 0).then_some(Self { source, path, bytes, is_last, missing })
        };
        let kept = previous.data.iter().filter(|saved| saved.is_earlier_folder);
        let kept = kept.filter_map(|saved| inspect(&saved.archive, saved.source.clone(), &ignored));
        let mut found = Vec::from_iter(kept);
        if !(previous.is_folder_data && content.is_folder_data) {
            let time = previous.created.replace(|it: char| !it.is_ascii_alphanumeric(), "");
            let is_copy = !previous.folder_id.is_empty() && previous.folder_id != new.folder_id;
            // The managers' record of the input files decides whether the project may lose these.
            ignored.extend(implicit_names(&new.options, &[]).iter().map(|it| folder.join(it)));
            let last = inspect(&previous.files, format!("./folder-{time}"), &ignored);
            found.extend(last.filter(|earlier| is_copy || !earlier.missing.is_same_folder));
        }
        // A damaged archive would make every later backup unusable.
        found.retain(|earlier| {
            File::open(&earlier.path)
                .is_ok_and(|file| copy_backup(&mut BufReader::new(file), &mut io::sink()).is_ok())
        });
        found
    }

    fn describe_missing(&self) -> String {
        let Missing { count, first, .. } = &self.missing;
        format!("{count} in all, such as {}", first.display())
    }

    /// The warning of a backup with `--replace`.
    pub(super) fn dropped_warning(&self) -> String {
        format!(
            "the backup drops the files of an earlier folder that this one lacks: {}",
            self.describe_missing()
        )
    }

    pub(super) fn kept_warning(&self) -> String {
        format!(
            "this folder lacks files of an earlier one: {}. The backup keeps them, and a restore \
             puts them in {}. To end this warning, copy them here, or drop them with --replace",
            self.describe_missing(),
            self.source
        )
    }

    /// Copies the archive into the new backup.
    pub(super) fn keep(
        &self,
        backup: &mut BackupFolder,
        manifest: &mut Manifest,
    ) -> Result<(), CliError> {
        let name = format!("{}{}", manifest.folder, self.source.trim_start_matches('.'));
        let archive = backup.add(&name, &mut |output| {
            let copied = File::open(&self.path).and_then(|mut file| io::copy(&mut file, output));
            copied.map(drop).map_err(|error| error.to_string())
        })?;
        manifest.data.push(SavedData {
            archive,
            group: super::save::next_group(manifest),
            source: self.source.clone(),
            is_earlier_folder: true,
            ..SavedData::default()
        });
        Ok(())
    }
}

/// The value of [`Manifest::folder_id`] for a folder on this node.
pub(super) fn folder_id(folder: &Path, client: &Client) -> Result<String, CliError> {
    let inode = folder.metadata().map_err(failed(folder))?.ino();
    Ok(format!("{}:{inode}", client.brief_info()?.swarm.node_id))
}

/// Returns nothing for an archive that cannot be read. A restore may have put its files in `source`.
fn find_missing(
    archive: &Path,
    folder: &Path,
    source: &str,
    ignored: &[PathBuf],
) -> Option<Missing> {
    let mut missing = Missing::default();
    let restored = folder.join(source);
    let listed = for_each_file(File::open(archive).ok()?, &mut |inner, entry| {
        let path = folder.join(inner);
        if ignored.iter().any(|outer| path.starts_with(outer)) {
            return;
        }
        // An empty file does not replace a saved one that has content.
        let is_emptied = |found: &Metadata| found.len() == 0 && entry.size > 0;
        let found = path.symlink_metadata().ok();
        if let Some(found) = found.filter(|it| !is_emptied(it)) {
            let (seconds, nanoseconds) = entry.mtime;
            missing.is_same_folder |=
                found.mtime() == seconds && found.mtime_nsec() == i64::from(nanoseconds);
        } else if restored.join(inner).symlink_metadata().is_err() {
            if missing.count == 0 {
                missing.first = inner.to_owned();
            }
            missing.count += 1;
        }
    });
    listed.ok().map(|()| missing)
}
