//! Makes an archive the content of a bind source.
//!
//! The archive of a single file has that file as its only entry. A mount point cannot be renamed,
//! so it must be empty, and receives the entries one by one. After a crash, the next import of the
//! path deletes the staging directory.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use skep_base::id::TaskId;
use skep_model::data_name::DataName;
use skep_model::engine::volume::Fingerprint;
use skep_model::problem::Problem;

use super::Obstacle;
use super::merge::Merge;
use super::publish::{Previous, add_missing, create_staging, staging_name, unused_path};
use crate::data::archive::{ImportError, ImportMode, Importer, explain_in_use, extract};
use crate::data::error::{DataError, IoContext};
use crate::data::files::remove_tree;
use crate::data::tasks::Mounts;
use crate::data::volume::DATA_DIR;
use crate::data::volume::claims::new_stamp;
use crate::data::{copyup, status, version};
use crate::fs::create_dir;

impl Importer<'_> {
    /// An [`ImportMode::Update`] that keeps the files which only this node has changed since
    /// `baseline`. Returns the path of the files that it has set aside.
    pub fn merge_bind(
        &self,
        name: &DataName,
        source: &mut dyn Read,
        baseline: Option<&Fingerprint>,
    ) -> Result<Option<PathBuf>, ImportError> {
        self.import_bind(name, source, ImportMode::Update, baseline)
    }

    /// Returns the path of the files that an update has set aside.
    pub(in crate::data) fn import_bind(
        &self,
        name: &DataName,
        source: &mut dyn Read,
        mode: ImportMode,
        baseline: Option<&Fingerprint>,
    ) -> Result<Option<PathBuf>, ImportError> {
        let (path, subject) = (self.volumes.locate_data(name)?.0, format!("import {name}"));
        let turn = self.volumes.transfers.wait_for_turn(&subject);
        let _turn = turn.map_err(|err| ImportError::Conflict(err.problem()))?;
        let is_mount = path.is_dir() && self.volumes.obstacle(&path)? == Some(Obstacle::MountPoint);
        let hidden = staging_name("import", name);
        let staging = if is_mount { path.join(hidden) } else { path.with_file_name(hidden) };
        remove_tree(&staging)?;
        if !is_mount {
            self.volumes.check_replaceable(&path, Obstacle::Home)?;
        }
        self.check_bind_unused(name, mode)?;
        check_content(&path, mode, is_mount)?;
        let imported = stage(source, &staging, &path, is_mount).and_then(|staged| {
            self.check_bind_unused(name, mode)?;
            if mode == ImportMode::Update && !is_mount {
                let trash = staging.join("replaced");
                return Ok(self.update_bind(name, &staged, &path, baseline, &trash)?);
            }
            self.publish_imported(name, &staged, &path, mode)?;
            Ok(None)
        });
        log_err_chain!(warn, remove_tree(&staging), "cannot clean up after an import");
        imported
    }

    /// An update tolerates the tasks that mount the path, but not the writers of data inside it.
    fn check_bind_unused(&self, name: &DataName, mode: ImportMode) -> Result<(), ImportError> {
        let transfers = &self.volumes.transfers;
        if transfers.binds_around(name).iter().any(|bind| transfers.is_moving(bind)) {
            return Err(ImportError::Conflict(
                Problem::new(format!("{name:?} is being moved: try again when the move has ended"))
                    .about(name),
            ));
        }
        let find_user = |counted| -> Result<Option<TaskId>, DataError> {
            Ok(self.tasks.mounting(std::slice::from_ref(name), counted)?.pop())
        };
        let mut user =
            if mode == ImportMode::Update { None } else { find_user(Mounts::WithReadOnly)? };
        for other in self.volumes.current_claims().keys().filter(|it| *it != name) {
            if name.contains(other) {
                user = user.or(self.tasks.running_with(other)?);
            } else if mode != ImportMode::Update && other.contains(name) {
                // A task that mounts only another path below that claim is no user.
                user = user.or(find_user(Mounts::WithParents)?);
            }
        }
        user.map_or(Ok(()), |task| {
            Err(ImportError::Conflict(explain_in_use(&format!("{name:?}"), task).about(name)))
        })
    }

    /// Unless this is an update, the files are a new copy that satisfies the claim on this node.
    fn publish_imported(
        &self,
        name: &DataName,
        staged: &Path,
        path: &Path,
        mode: ImportMode,
    ) -> Result<(), DataError> {
        let is_claimed = self.volumes.claim(name).is_some_and(|it| it.superseded_by.is_none());
        let stamp = if mode == ImportMode::Update {
            self.volumes.index.stamp(name)
        } else if is_claimed {
            // The leader must not see the new stamp without the removal of the old one.
            self.volumes.record_claim_replaced(name);
            self.volumes.persist_claims();
            Some(new_stamp())
        } else {
            None
        };
        if staged.starts_with(path) {
            add_missing(path, staged)?;
            copyup::copy_owner_and_mode(staged, path)?;
            copyup::sync(path)?;
            let inode = path.metadata().context("inspect", path)?.ino();
            return self.volumes.set_bind_stamp(name, stamp.map(|it| (it, inode)));
        }
        self.volumes.publish_bind(name, staged, stamp).map(drop)
    }

    /// Replaces configuration that tasks may have mounted, and returns the path of the files that it
    /// sets aside. The copy that services use keeps no file that still equals the baseline.
    fn update_bind(
        &self,
        name: &DataName,
        staged: &Path,
        path: &Path,
        baseline: Option<&Fingerprint>,
        trash: &Path,
    ) -> Result<Option<PathBuf>, DataError> {
        let is_live = self.volumes.claim(name).is_some_and(|claim| claim.superseded_by.is_none());
        let merge = Merge::new(path, staged, baseline);
        if let Some(merge) = merge.as_ref().filter(|merge| !merge.replaces_root()) {
            return self.volumes.with_bind_locked(name, || {
                let aside = unused_path(path);
                merge.set_replaced_aside(&aside, is_live.then_some(trash))?;
                merge.add_incoming().map(|()| aside.exists().then_some(aside))
            });
        }
        let is_unedited = merge.is_some_and(|merge| merge.edits.conflicts.is_empty());
        match self.volumes.publish_bind(name, staged, self.volumes.index.stamp(name))? {
            Previous::SetAside(aside) if is_live && is_unedited => {
                remove_tree(&aside).map(|()| None)
            }
            Previous::SetAside(aside) => Ok(Some(aside)),
            Previous::Nothing | Previous::Kept => Ok(None),
        }
    }
}

/// Fails if the path has content that this import may not replace.
fn check_content(path: &Path, mode: ImportMode, is_mount: bool) -> Result<(), ImportError> {
    let explain = |reason: &str| Problem::new(format!("{path:?} {reason}")).about(path.display());
    let problem = match mode {
        _ if !status::inspect(path, false)?.has_content => return Ok(()),
        _ if is_mount => explain("is a mount point and is not empty: move its content away first"),
        ImportMode::Create => {
            explain("is not empty: add --replace, which keeps its content under another name")
        }
        ImportMode::Update if version::read(path).is_none() => {
            explain("is too large for configuration files")
                .run("replace it with", "skep volume import --replace")
        }
        ImportMode::Update | ImportMode::Replace => return Ok(()),
    };
    Err(ImportError::Conflict(problem))
}

/// Extracts the archive below `staging`, and returns the file or directory that replaces `path`.
fn stage(
    source: &mut dyn Read,
    staging: &Path,
    path: &Path,
    is_mount: bool,
) -> Result<PathBuf, ImportError> {
    let data = staging.join(DATA_DIR);
    create_staging(staging)?;
    create_dir(&data, 0o755)?;
    let extracted = extract(source, File::open(&data).context("open", &data)?)?;
    if !extracted.has_root && path.is_dir() {
        copyup::copy_owner_and_mode(path, &data)?;
    }
    copyup::sync(staging)?;
    let is_single = extracted.entries == 1 && !extracted.has_root && !is_mount;
    let file = fs::read_dir(&data).context("list", &data)?.flatten().next().filter(|entry| {
        // Another program's archive of a directory with one file looks the same.
        let has_name = !path.exists() && path.ends_with(entry.file_name());
        is_single
            && entry.file_type().is_ok_and(|it| it.is_file())
            && (extracted.is_backup || path.is_file() || has_name)
    });
    Ok(file.map_or(data, |it| it.path()))
}
