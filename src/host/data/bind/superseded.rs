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

use skep_model::local_data::contains;
use skep_model::volume::argument;

use super::publish::set_aside;
use super::{Obstacle, local_inode, locate};
use crate::data::error::DataError;
use crate::data::tasks::{Mounts, Tasks};
use crate::data::volume::Volumes;
use crate::data::{fs_timeout, status};

/// The file with which the user marks a directory as an outdated copy.
const MARKER: &str = "OUTDATED-COPY";

impl Volumes {
    /// Sets the superseded copies aside. Returns a warning for each one that stays.
    pub fn set_superseded_aside(&self, tasks: &dyn Tasks) -> Vec<String> {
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
    fn explain_outdated(&self, name: &str, error: &DataError) -> Option<String> {
        let arg = argument(name);
        let remedy = match locate(name) {
            Ok((path, Some(status))) if status.is_dir() => {
                if self.is_project_folder(&path) || path.join(MARKER).exists() {
                    return None;
                }
                format!("To keep it, mark it with 'touch {arg}/{MARKER}' on this node")
            }
            Err(DataError::NotMounted { point, .. }) => {
                let point = argument(&point.to_string_lossy());
                format!("Run 'mount {point}' on this node, and skep renames it")
            }
            _ => format!("Rename it with 'mv {arg} {arg}.outdated' on this node"),
        };
        Some(format!(
            "{name:?} is outdated, because its services now use the copy on another node, and skep \
             has not renamed it ({}). {remedy}. Back up the live data with 'skep volume export \
             {arg}' on a manager",
            error.full_text()
        ))
    }

    fn is_project_folder(&self, path: &Path) -> bool {
        matches!(self.obstacle(path), Ok(Some(Obstacle::Project)))
    }

    /// The inode number of the live copy, if this node still has the superseded one.
    pub(in crate::data) fn superseded_by(&self, name: &str) -> Option<u64> {
        let stamp = self.index.stamp(name)?;
        self.claim(name).filter(|it| it.stamp.id == stamp.id)?.superseded_by
    }

    /// Renames the path unless it is empty or shared with the new node, and drops its stamp.
    fn retire(&self, name: &str, tasks: &dyn Tasks) -> Result<(), DataError> {
        if self.superseded_by(name).is_none() {
            return Ok(());
        }
        if let Some(path) = self.outdated_path(name, tasks)? {
            fs_timeout::access(name, move |_| set_aside(&path))?;
        }
        self.set_bind_stamp(name, None)
    }

    /// The path of a superseded copy, unless it is empty or shared with the new node. Fails if the
    /// path has to keep its name.
    pub(in crate::data) fn outdated_path(
        &self,
        name: &str,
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
            let has_tool = live.keys().any(|other| contains(other, name));
            let live = live.into_keys().find(|other| contains(name, other));
            let reason = (self.obstacle(&path)?.map(|it| it.to_string()))
                .or(live.map(|other| format!("a service claims {other:?} on this node")))
                .or(tasks
                    .mounting(&[name.to_owned()], Mounts::WithReadOnly)?
                    .pop()
                    .filter(|_| !has_tool)
                    .map(|task| format!("task {task} uses it")));
            return reason.map_or(Ok(Some(path)), |it| Err(DataError::Volume(it)));
        }
        Ok(None)
    }
}
