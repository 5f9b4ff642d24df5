//! Publishes the copy of a move or a promotion on a node that may still have the user's originals.
//!
//! Files that no service writes to stay if only this node has changed them since their baseline, or
//! if the copy is only the empty directory that stood in for them. A project folder keeps its name
//! and its own files. Whatever is set aside is reported, unless the baseline shows that it is unedited.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use skep_model::data_name::DataName;
use skep_model::edits::Edits;
use skep_model::volume_copy::Stamp;

use super::merge::Merge;
use super::publish::{Previous, add_missing, entries, set_differences_aside, unused_path};
use super::{Obstacle, locate};
use crate::data::error::DataError;
use crate::data::status;
use crate::data::volume::Volumes;

/// The leader sends the claim just before its request, on another connection. Without the claim
/// after this many polls, the node treats the copy as data that services write.
const CLAIM_POLLS_MAX: usize = 50;
const CLAIM_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How the names of the files begin that belong to a project folder itself.
const PROJECT_FILES: [&str; 4] = ["compose.", "docker-compose.", ".env", ".git"];

impl Volumes {
    /// Like [`Self::publish_bind`].
    pub(in crate::data) fn publish_moved_bind(
        &self,
        name: &DataName,
        staged: &Path,
        stamp: Stamp,
    ) -> Result<Previous, DataError> {
        let (path, Some(status)) = locate(name)? else {
            return self.publish_bind(name, staged, Some(stamp));
        };
        let store_stamp = || self.set_bind_stamp(name, Some((stamp, status.ino())));
        let (baseline, own_stamp) = (self.baselines.get(name), self.index.stamp(name));
        let has_content = status::inspect(&path, false)?.has_content;
        // Without a stamp or a baseline, the files have never been those of the service.
        let is_stand_in = has_content
            && !status::inspect(staged, false)?.has_content
            && (own_stamp.is_some() || baseline.is_some());
        if is_stand_in && self.is_unwritten(name, stamp) {
            return store_stamp().map(|()| Previous::Kept);
        }
        let merge = has_content.then(|| Merge::new(&path, staged, baseline.as_ref())).flatten();
        // `None` if the copies are too large to compare.
        let edited = merge.as_ref().map(Merge::own_edits);
        // The stamp separates the two steps of a merge, so that both are safe to repeat.
        let is_stamped = || self.index.stamp(name).is_some_and(|it| it.id == stamp.id);
        if let Some(merge) = merge.filter(|merge| !merge.replaces_root())
            && (baseline.is_some() || merge.edits == Edits::default())
            && self.is_unwritten(name, stamp)
        {
            return self.with_bind_locked(name, || {
                if !is_stamped() {
                    let aside = unused_path(&path);
                    // A step that fails may have moved some of the files.
                    let result = merge.set_replaced_aside(&aside, None);
                    self.replaced_edits.record(name, stamp, &merge.own_edits(), &aside);
                    result?;
                    store_stamp()?;
                }
                merge.add_incoming().map(|()| Previous::Kept)
            });
        }
        if !staged.is_dir() || self.obstacle(&path)? != Some(Obstacle::Project) {
            let previous = self.publish_bind(name, staged, Some(stamp))?;
            if has_content && let Previous::SetAside(aside) = &previous {
                // Without a baseline, one line for the whole bind says as much as one for each file.
                let edited = edited.filter(|files| baseline.is_some() || files.is_empty());
                let edited = edited.unwrap_or_else(|| vec![PathBuf::new()]);
                self.replaced_edits.record(name, stamp, &edited, aside);
            }
            return Ok(previous);
        }
        let edited = match edited {
            Some(files) => files,
            None => entries(&path)?.into_iter().map(PathBuf::from).collect(),
        };
        self.with_bind_locked(name, || {
            if !is_stamped() {
                let aside = unused_path(&path);
                let result = set_differences_aside(&path, staged, &aside, &PROJECT_FILES);
                self.replaced_edits.record(name, stamp, &edited, &aside);
                result?;
                store_stamp()?;
            }
            add_missing(&path, staged)?;
            Ok(Previous::Kept)
        })
    }

    fn is_unwritten(&self, name: &DataName, stamp: Stamp) -> bool {
        for _ in 0..CLAIM_POLLS_MAX {
            if let Some(claim) = self.claim(name).filter(|it| it.stamp.id == stamp.id) {
                return claim.is_unwritten;
            }
            std::thread::sleep(CLAIM_POLL_INTERVAL);
        }
        false
    }
}
