//! Renames the copy of a bind source that services have left, so that no backup or user mistakes it
//! for live data.
//!
//! The node acts only on claims that a leader has sent since the daemon started, because the user
//! may have chosen this copy again while the node was off.
//!
//! A project folder stays without a warning, because the user keeps working in it, and each deploy
//! from it says that its files have no effect. Any other directory that has to keep its name raises
//! a warning until it contains [`MARKER`].

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use skep_model::data_name::DataName;
use skep_model::problem::{Problem, argument};

use super::publish::set_aside;
use super::{Obstacle, local_inode, locate};
use crate::data::defect::Defect;
use crate::data::error::DataError;
use crate::data::tasks::{Mounts, Tasks};
use crate::data::volume::Volumes;
use crate::data::{fs_timeout, status};

/// The file with which the user marks a directory as an outdated copy.
const MARKER: &str = "OUTDATED-COPY";

impl Volumes {
    /// Sets the superseded copies aside. Returns a warning for each one that stays.
    pub fn set_superseded_aside(&self, tasks: &dyn Tasks) -> Vec<Problem> {
        let mut warnings = Vec::new();
        // A directory sorts before the paths inside it, which it takes along.
        for name in self.index.binds().iter().map(|it| &it.name) {
            if self.are_claims_confirmed()
                && self.superseded_by(name).is_some()
                && self.claim(name).is_some_and(|it| !it.has_standby)
                && let Err(err) = locate(name)
                    .and_then(|_| self.with_bind_locked(name, || self.retire(name, tasks)))
            {
                warnings.extend(self.explain_outdated(name, &err));
            }
        }
        warnings
    }

    /// The warning about a superseded copy that `error` has left in place, if it needs one.
    fn explain_outdated(&self, name: &DataName, error: &DataError) -> Option<Problem> {
        // The node's own warning covers all copies on a failed card.
        if Defect::of_data_root(&self.mounter.data_root) == Some(Defect::ReadOnly) {
            return None;
        }
        let arg = name.argument();
        let reason = error.problem();
        let warning = Problem::new(format!(
            "{name:?} is outdated, because its services now use the copy on another node, and skep \
             has not renamed it ({reason})"
        ))
        .about(name)
        .about_all(&reason.names)
        .separated_by(". ");
        let warning = match locate(name) {
            Ok(_) if self.defect(name) == Some(Defect::ReadOnly) => warning
                .mention("Its disk is read-only: replace it, or detach it with", "umount DISK")
                .advise(" on this node"),
            Ok((path, Some(status))) if status.is_dir() => {
                if self.is_project_folder(&path) || path.join(MARKER).exists() {
                    return None;
                }
                warning
                    .mention("To keep it, mark it with", format!("touch {arg}/{MARKER}"))
                    .advise(" on this node")
            }
            Err(DataError::NotMounted { point, .. }) => {
                let command = format!("mount {}", argument(&point.to_string_lossy()));
                warning.mention("Run", command).advise(" on this node, and skep renames it")
            }
            _ => warning
                .mention("Rename it with", format!("mv {arg} {arg}.outdated"))
                .advise(" on this node"),
        };
        let export = format!("skep volume export {arg}");
        Some(warning.mention(". Back up the live data with", export).advise(" on a manager"))
    }

    fn is_project_folder(&self, path: &Path) -> bool {
        matches!(self.obstacle(path), Ok(Some(Obstacle::Project)))
    }

    /// The inode number of the live copy, if this node still has the superseded one.
    pub(in crate::data) fn superseded_by(&self, name: &DataName) -> Option<u64> {
        let stamp = self.index.stamp(name)?;
        self.claim(name).filter(|it| it.stamp.id == stamp.id)?.superseded_by
    }

    /// Renames the path unless it is empty or shared with the new node, and drops its stamp.
    fn retire(&self, name: &DataName, tasks: &dyn Tasks) -> Result<(), DataError> {
        if self.superseded_by(name).is_none() {
            return Ok(());
        }
        if let Some(path) = self.outdated_path(name, tasks)? {
            fs_timeout::access(name, move |_| set_aside(&path))?;
        }
        self.forget_disk(name)?;
        self.set_bind_stamp(name, None)
    }

    /// The path of a superseded copy, unless it is empty or shared with the new node. Fails if the
    /// path has to keep its name.
    pub(in crate::data) fn outdated_path(
        &self,
        name: &DataName,
        tasks: &dyn Tasks,
    ) -> Result<Option<PathBuf>, DataError> {
        let Some(live_inode) = self.superseded_by(name) else { return Ok(None) };
        let (path, status) = locate(name)?;
        let found = fs_timeout::access(name, |path| status::inspect(path, false))?;
        let is_outdated = status.is_some_and(|it| {
            ![it.ino(), local_inode(&it)].contains(&live_inode) && (it.is_dir() || it.len() > 0)
        });
        if is_outdated && found.has_content && !found.is_network {
            let mut live = self.current_claims();
            live.retain(|_, it| it.superseded_by.is_none());
            // Only a tool that mounts the folders of projects stays behind with a parent directory.
            let has_tool = live.keys().any(|other| other.contains(name));
            let live = live.into_keys().find(|other| name.contains(other));
            let reason = (self.obstacle(&path)?.map(|it| Problem::new(it.to_string())))
                .or(live.map(|other| {
                    Problem::new(format!("a service uses {other:?} on this node")).about(other)
                }))
                .or(tasks
                    .mounting(std::slice::from_ref(name), Mounts::WithReadOnly)?
                    .pop()
                    .filter(|_| !has_tool)
                    .map(|task| format!("task {task} uses it").into()));
            return reason.map_or(Ok(Some(path)), |it| Err(DataError::Volume(it)));
        }
        Ok(None)
    }
}
