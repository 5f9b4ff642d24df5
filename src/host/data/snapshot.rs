//! A temporary copy of some volumes at one instant, so that an export pauses their writers only briefly.

use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

use skep_model::data_name::DataName;
use skep_transfer::rounds::{Applier, Index, Source, Tree, links};
use skep_transfer::{PassError, Space, Usage};

use super::DataStore;
use super::error::IoContext;
use super::files::remove_tree;
use super::tasks::Tasks;
use crate::fs::create_dir;
use crate::images::Limits;

/// A longer pause fails the snapshot. The watchdog would end it soon afterwards.
const PAUSE_MAX: Duration = Duration::from_secs(20);

/// Dropping it deletes the copy. After a crash, the next daemon does.
#[derive(Debug)]
pub struct Snapshot(PathBuf);

impl DataStore {
    /// Copies these volumes and bind sources, and pauses their writers for the last changes.
    pub fn snapshot(&self, names: &[DataName], tasks: &dyn Tasks) -> Result<Snapshot, PassError> {
        self.copy_to_snapshot(names, tasks).map_err(|error| error.about_all(names))
    }

    fn copy_to_snapshot(
        &self,
        names: &[DataName],
        tasks: &dyn Tasks,
    ) -> Result<Snapshot, PassError> {
        let (snapshot, root) = (Snapshot(self.volumes.trash_path()), &self.volumes.root);
        let (mut tree, mut copy, mut bytes) = (Tree::default(), Tree::default(), 0_u64);
        for name in names {
            let content = self.volumes.open_content(name)?;
            tree = tree.with(name, content.path.canonicalize().context("open", &content.path)?);
            copy = copy.with(name, snapshot.0.join(Tree::key(name)));
            bytes = bytes.saturating_add(Usage::measure(&content.directory)?.disk_bytes);
        }
        let disk = File::open(root).context("open", root)?;
        // The services need room for their own writes meanwhile.
        let reserve = Limits::default().disk_reserve_bytes + bytes / 4;
        let space = Space::check(&disk, None, bytes, reserve).ok();
        let space =
            space.ok_or_else(|| PassError::Failed("the data root lacks the space".into()))?;
        tree.check_suitable()?;
        create_dir(&snapshot.0, 0o700)?;
        let while_paused = &|work: &mut dyn FnMut()| tasks.while_paused(names, work);
        let source = Source { tree: &tree, while_paused, pause_max: PAUSE_MAX, spool_dir: root };
        source.run(&mut Index::new()?, &mut Applier::new(&copy, space))?;
        links::join(&copy)?;
        Ok(snapshot)
    }
}

impl Snapshot {
    pub fn open(&self, name: &DataName) -> std::io::Result<File> {
        File::open(self.0.join(Tree::key(name)))
    }
}

impl Drop for Snapshot {
    fn drop(&mut self) {
        log_err_chain!(warn, remove_tree(&self.0), "cannot remove the copy of an exported volume");
    }
}
