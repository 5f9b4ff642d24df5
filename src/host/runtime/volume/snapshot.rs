//! A temporary copy of a volume at one instant, so that an export pauses its writers only briefly.

use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

use super::{DATA_DIR, remove_tree};
use crate::host::images::Limits;
use crate::host::runtime::Runtime;
use crate::host::runtime::error::IoContext;
use crate::host::runtime::overlay::create_dir;
use crate::host::transfer::rounds::{Applier, Index, Source, Tree, links};
use crate::host::transfer::{PassError, Space, Usage};

/// A longer pause fails the snapshot. The watchdog would end it soon afterwards.
const PAUSE_MAX: Duration = Duration::from_secs(20);

/// Dropping it deletes the copy. After a crash, the next daemon does.
#[derive(Debug)]
pub(crate) struct Snapshot(PathBuf);

impl Runtime {
    pub(crate) fn snapshot(&self, name: &str) -> Result<Snapshot, PassError> {
        let (content, root) = (self.volumes.open_content(name)?, &self.volumes.root);
        let tree =
            Tree::default().with(name, content.path.canonicalize().context("open", &content.path)?);
        let (disk, usage) =
            (File::open(root).context("open", root)?, Usage::measure(&content.directory)?);
        // The services need room for their own writes meanwhile.
        let reserve = Limits::default().disk_reserve_bytes + usage.disk_bytes / 4;
        let space = Space::check(&disk, None, usage.disk_bytes, reserve).ok();
        let space =
            space.ok_or_else(|| PassError::Failed("the data root lacks the space".to_owned()))?;
        tree.check_suitable()?;
        let snapshot = Snapshot(self.volumes.trash_path());
        create_dir(&snapshot.0, 0o700)?;
        let copy = Tree::default().with(name, snapshot.0.join(DATA_DIR));
        let while_paused = &|work: &mut dyn FnMut()| self.while_paused(&[name.to_owned()], work);
        let source = Source { tree: &tree, while_paused, pause_max: PAUSE_MAX, spool_dir: root };
        source.run(&mut Index::new()?, &mut Applier::new(&copy, space))?;
        links::join(&copy)?;
        Ok(snapshot)
    }
}

impl Snapshot {
    pub(crate) fn open(&self) -> std::io::Result<File> {
        File::open(self.0.join(DATA_DIR))
    }
}

impl Drop for Snapshot {
    fn drop(&mut self) {
        log_err_chain!(warn, remove_tree(&self.0), "cannot remove the copy of an exported volume");
    }
}
