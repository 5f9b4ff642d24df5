//! Publishes the copy of a move or a promotion on a node that may still have the user's originals.
//!
//! Files that no service writes to stay if only this node has changed them since their baseline, or
//! if the copy is only the empty directory that stood in for them. A project folder keeps its name
//! and its own files.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use super::merge::Merge;
use super::publish::{Previous, add_missing, set_differences_aside};
use super::{Obstacle, locate};
use crate::host::runtime::data_status;
use crate::host::runtime::error::RuntimeError;
use crate::host::runtime::volume::Volumes;
use crate::model::edits::Edits;
use crate::model::volume_copy::Stamp;

/// The leader sends the claim just before its request, on another connection. Without the claim
/// after this many polls, the node treats the copy as data that services write.
const CLAIM_POLLS_MAX: usize = 50;
const CLAIM_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How the names of the files begin that belong to a project folder itself.
const PROJECT_FILES: [&str; 4] = ["compose.", "docker-compose.", ".env", ".git"];

impl Volumes {
    /// Like [`Self::publish_bind`].
    pub(in crate::host::runtime::volume) fn publish_moved_bind(
        &self,
        name: &str,
        staged: &Path,
        stamp: Stamp,
    ) -> Result<Previous, RuntimeError> {
        let (path, Some(status)) = locate(name)? else {
            return self.publish_bind(name, staged, Some(stamp));
        };
        let store_stamp = || self.set_bind_stamp(name, Some((stamp, status.ino())));
        let (baseline, own_stamp) = (self.baseline(name), self.index.stamp(name));
        let has_content = data_status::inspect(&path, false)?.has_content;
        // Without a stamp or a baseline, the files have never been those of the service.
        let is_stand_in = has_content
            && !data_status::inspect(staged, false)?.has_content
            && (own_stamp.is_some() || baseline.is_some());
        if is_stand_in && self.is_unwritten(name, stamp) {
            return store_stamp().map(|()| Previous::Kept);
        }
        let merge = has_content.then(|| Merge::new(&path, staged, baseline.as_ref())).flatten();
        // The stamp separates the two steps of a merge, so that both are safe to repeat.
        let is_stamped = || self.index.stamp(name).is_some_and(|it| it.id == stamp.id);
        if let Some(merge) = merge.filter(|merge| !merge.replaces_root())
            && (baseline.is_some() || merge.edits == Edits::default())
            && self.is_unwritten(name, stamp)
        {
            return self.with_bind_locked(name, || {
                if !is_stamped() {
                    merge.set_replaced_aside(None)?;
                    store_stamp()?;
                }
                merge.add_incoming().map(|()| Previous::Kept)
            });
        }
        if !staged.is_dir() || self.obstacle(&path)? != Some(Obstacle::Project) {
            return self.publish_bind(name, staged, Some(stamp));
        }
        self.with_bind_locked(name, || {
            if !is_stamped() {
                set_differences_aside(&path, staged, &PROJECT_FILES)?;
                store_stamp()?;
            }
            add_missing(&path, staged)?;
            Ok(Previous::Kept)
        })
    }

    fn is_unwritten(&self, name: &str, stamp: Stamp) -> bool {
        for _ in 0..CLAIM_POLLS_MAX {
            if let Some(claim) = self.claim(name).filter(|it| it.stamp.id == stamp.id) {
                return claim.is_unwritten;
            }
            std::thread::sleep(CLAIM_POLL_INTERVAL);
        }
        false
    }
}
