//! The steps of a move that differ for a bind source.
//!
//! Its staging copy is beside its path. The staging directory in the data root shows that the
//! copy exists, also while that disk is not mounted. The source keeps its files until the leader
//! marks them as superseded.

use std::path::PathBuf;

use skep_model::data_name::DataName;
use skep_model::volume_copy::Stamp;
use skep_transfer::PassError;

use super::rounds::Memory;
use super::session::{Session, refusal};
use super::state::Phase;
use super::target::discard_staging;
use crate::data::bind::locate;
use crate::data::bind::publish::{Previous, rename, set_aside, staging_name};
use crate::data::error::{DataError, IoContext};
use crate::data::status;
use crate::data::volume::DATA_DIR;

/// The directory with the staging copy and the scratch space.
pub(super) fn staging(name: &DataName) -> Result<PathBuf, DataError> {
    Ok(locate(name)?.0.with_file_name(staging_name("move", name)))
}

impl Session<'_> {
    pub(super) fn publish_bind(&self) -> Result<(), PassError> {
        let (volumes, stamp) = (self.volumes, Stamp::of_move(self.id, self.name));
        // After a reboot, the disk may be mounted later.
        let staging = staging(self.name).map_err(|err| PassError::Busy(err.problem()))?;
        let data = staging.join(DATA_DIR);
        if data.try_exists().context("inspect", &data)? {
            self.check_name_is_free()?;
            self.remember(Memory::Published(volumes.publish_moved_bind(self.name, &data, stamp)?));
        } else if volumes.index.stamp(self.name).is_none_or(|it| it.id != stamp.id) {
            return Err(refusal(format!("the verified copy in {staging:?} was deleted")));
        }
        let removed = discard_staging(
            volumes,
            volumes.transfers.lock(),
            self.name,
            self.state(Phase::Published),
        );
        log_err_chain!(warn, removed, "cannot clean up after a move");
        Ok(())
    }

    /// Sets a published copy aside that no task has used, and brings back what it has replaced.
    pub(super) fn unpublish_bind(&self, previous: &Previous) -> Result<(), DataError> {
        self.volumes.with_bind_locked(self.name, || {
            let path = locate(self.name)?.0;
            // On a shared file system, the source's tasks use the published files.
            if *previous != Previous::Kept && !status::inspect(&path, false)?.is_network {
                set_aside(&path)?;
                if let Previous::SetAside(aside) = previous {
                    rename(aside, &path)?;
                }
            }
            self.volumes.set_bind_stamp(self.name, None)
        })
    }
}
