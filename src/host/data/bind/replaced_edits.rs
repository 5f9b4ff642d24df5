//! Reports the edits that a move or a promotion sets aside on this node.
//!
//! The log names each edit. The node also keeps the list of each bind's last publication in memory,
//! so that the command that waits for the publication can print it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use skep_base::sync::Mutex;
use skep_model::data_name::DataName;
use skep_model::engine::volume::ReplacedEdit;
use skep_model::volume_copy::Stamp;

/// The last publication that has set edits aside, by the name of the bind.
#[derive(Debug, Default)]
pub(in crate::data) struct ReplacedEdits {
    publications: Mutex<BTreeMap<DataName, Publication>>,
}

#[derive(Debug)]
struct Publication {
    stamp_id: u64,
    edits: Vec<ReplacedEdit>,
}

impl ReplacedEdits {
    /// Logs and records those of the relative paths `edited` that are now in `aside`. A repeated
    /// publication adds to the list of its earlier attempts.
    pub(super) fn record(&self, name: &DataName, stamp: Stamp, edited: &[PathBuf], aside: &Path) {
        let mut edits = Vec::new();
        for relative in edited {
            let (path, new_path) =
                (join(Path::new(name.as_str()), relative), join(aside, relative));
            if new_path.symlink_metadata().is_ok() {
                log::warn!("this node's own version of {path:?} is set aside as {new_path:?}");
                edits.push(ReplacedEdit {
                    path: path.display().to_string(),
                    new_path: new_path.display().to_string(),
                });
            }
        }
        let mut publications = self.publications.lock();
        let earlier = publications.remove(name).filter(|earlier| earlier.stamp_id == stamp.id);
        edits.extend(earlier.into_iter().flat_map(|earlier| earlier.edits));
        if !edits.is_empty() {
            publications.insert(name.clone(), Publication { stamp_id: stamp.id, edits });
        }
    }

    /// The edits that the publication of the copy with this stamp has set aside.
    pub(in crate::data) fn get(&self, name: &DataName, stamp: Option<Stamp>) -> Vec<ReplacedEdit> {
        let stamp_id = stamp.map(|stamp| stamp.id);
        match self.publications.lock().get(name) {
            Some(publication) if Some(publication.stamp_id) == stamp_id => {
                publication.edits.clone()
            }
            _ => Vec::new(),
        }
    }
}

/// Unlike [`Path::join`], adds no slash for the empty path, which stands for the bind itself.
fn join(root: &Path, relative: &Path) -> PathBuf {
    root.components().chain(relative.components()).collect()
}
