//! Marks the data on which a task starts afresh. `archive::origin` describes the mark.

use skep_archive::origin::renew_if_empty;
use skep_model::data_name::DataName;
use skep_model::service::Mount;

use super::{Volumes, has_options};
use crate::data::error::IoContext;
use crate::data::fs_timeout;

impl Volumes {
    /// Renews the origin of a task's empty volumes, and of the empty bind sources that it claims and
    /// may write. Call this before the volumes get the image's files. A failure does not stop the task.
    pub(crate) fn renew_origins(
        &self,
        volumes: &[DataName],
        mounts: &[Mount],
        claimed_binds: &[DataName],
    ) {
        for name in volumes.iter().filter(|name| !has_options(&self.volume_dir(name))) {
            let path = self.data_dir(name);
            // The list also has the image's volumes whose place another mount has taken.
            if path.exists() {
                log_err_chain!(warn, renew_if_empty(&path).context("set the origin of", &path));
            }
        }
        let writable = mounts.iter().filter(|mount| !mount.read_only).filter_map(Mount::host_path);
        for name in writable.filter(|name| claimed_binds.contains(name)) {
            let renewed = fs_timeout::access(&name, |path| {
                renew_if_empty(path).context("set the origin of", path)
            });
            log_err_chain!(warn, renewed);
        }
    }
}
