//! Turns a standby copy into volumes and bind sources. Files that are in the way get another name.
//!
//! A bind source that is a mount point on this node is refused. One on another disk is copied once
//! more. Those copies come first, so that their failure leaves the standby and its history intact.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use skep_base::id::TaskId;
use skep_model::data_name::DataName;
use skep_model::problem::Problem;
use skep_model::standby::{NodeAction, NodeRequest};
use skep_model::volume_copy::Stamp;
use skep_transfer::replica::Replica;
use skep_transfer::rounds::{self, Applier, Tree, links};
use skep_transfer::{PassError, Space};

use super::Standbys;
use crate::data::bind::publish::{create_staging, staging_name, unused_name};
use crate::data::bind::{Obstacle, locate};
use crate::data::error::{DataError, IoContext};
use crate::data::files::{remove_tree, sync_dir};
use crate::data::tasks::{Mounts, Tasks};
use crate::data::volume::claims::new_stamp;
use crate::data::volume::{DATA_DIR, VolumeMetadata};

impl Standbys {
    /// Fails unless this node can publish a complete round of the standby.
    pub(super) fn check_copy(
        &self,
        request: &NodeRequest,
        tasks: &dyn Tasks,
    ) -> Result<Replica, PassError> {
        let replica = self.complete_replica(self.replica_dir(&request.name))?;
        if request.action == NodeAction::CheckCopy
            && replica.state.summary.source_clock < request.last_change
        {
            let cause =
                "the copy was older than its last round, as after a disk image was restored";
            return Err(PassError::Failed(
                Problem::new(cause).run("see its age in", "skep volume standby ls"),
            ));
        }
        super::check_writable(&replica.directory)?;
        // A mount of a parent directory keeps working when the files are replaced.
        check_unused(&tasks.mounting(&request.data, Mounts::Writable)?)?;
        for name in &request.data {
            if replica.state.id != request.id || !replica.state.members.contains_key(name) {
                return Err(PassError::Failed(
                    Problem::new(format!(
                        "this standby has no complete copy of {}",
                        name.describe()
                    ))
                    .about(name),
                ));
            }
            if name.is_bind() {
                self.volumes.check_replaceable(&locate(name)?.0, Obstacle::MountPoint)?;
            }
        }
        Ok(replica)
    }

    pub(super) fn publish_copy(
        &self,
        request: &NodeRequest,
        tasks: &dyn Tasks,
    ) -> Result<(), PassError> {
        let mut replica = Replica::open(self.replica_dir(&request.name))?;
        if replica.state.promotion != Some(request.step) {
            replica = self.check_copy(request, tasks)?;
        }
        let mut staging = BTreeMap::new();
        let published = stage_binds(&replica, request, &mut staging)
            .and_then(|()| self.take_members(request, replica, &staging));
        for directory in staging.values() {
            log_err_chain!(warn, remove_tree(directory), "cannot clean up after a promotion");
        }
        published
    }

    /// Renames the members into their places. `staging` has the directories of [`stage_binds`].
    fn take_members(
        &self,
        request: &NodeRequest,
        mut replica: Replica,
        staging: &BTreeMap<DataName, PathBuf>,
    ) -> Result<(), PassError> {
        let volumes = &self.volumes;
        if replica.state.promotion != Some(request.step) {
            replica.state.promotion = Some(request.step);
            replica.save()?;
        }
        for name in &request.data {
            let (staged, tree) =
                (replica.member_dir(name), replica.tree(std::slice::from_ref(name)));
            // An earlier attempt has published those that are gone.
            if !staged.join(DATA_DIR).try_exists().context("inspect", &staged)? {
                continue;
            }
            links::join(&tree)?;
            tree.sync()?;
            if name.is_bind() {
                let files = staging.get(name).unwrap_or(&staged).join(DATA_DIR);
                volumes.publish_moved_bind(name, &files, Stamp::of_move(request.step, name))?;
                remove_tree(&volumes.move_to_trash(&staged)?)?;
            } else {
                let member = replica.state.members.get(name).cloned().unwrap_or_default();
                VolumeMetadata { labels: member.labels, created_us: member.created_us }
                    .write(&staged)?;
                tree.sync()?;
                let _guard = volumes.lock.lock();
                self.set_aside(name)?;
                self.install(&staged, name, Stamp::of_move(request.step, name))?;
            }
        }
        self.verify_rest_in_background(request, &replica);
        // An unfinished restore concerned the files that were set aside.
        remove_tree(&self.restore_dir(request))?;
        sync_dir(&volumes.root)?;
        if request.action == NodeAction::PublishWithHistory {
            log_err!(warn, replica.keep_history(), "cannot keep the history of a promoted copy");
            return Ok(());
        }
        log_err!(warn, replica.clear(), "cannot delete the history of a promoted copy");
        Ok(())
    }
}

/// Where a standby stages the bind source `name`, whose resolved path is `path`. Two standbys on one
/// node can have the same bind source, so each has its own directory.
pub(super) fn staging_dir(request: &NodeRequest, name: &DataName, path: &Path) -> PathBuf {
    let qualified = DataName::new(format!("{}:{name}", request.name));
    path.with_file_name(staging_name("standby", &qualified))
}

/// Copies the unpublished bind sources that belong on another mount to a hidden directory beside
/// their paths. Adds each directory to `staging`, also if its copy fails.
fn stage_binds(
    replica: &Replica,
    request: &NodeRequest,
    staging: &mut BTreeMap<DataName, PathBuf>,
) -> Result<(), PassError> {
    for name in request.data.iter().filter(|it| it.is_bind()) {
        let member = replica.member_dir(name);
        if !member.join(DATA_DIR).try_exists().context("inspect", &member)? {
            continue;
        }
        let beside = staging_dir(request, name, &locate(name)?.0);
        let probe = member.join("probe");
        remove_tree(&beside)?;
        create_staging(&beside)?;
        // Two mounts of one file system have the same device number, but allow no rename.
        if fs::rename(&beside, &probe).is_ok() {
            remove_tree(&probe)?;
            continue;
        }
        staging.insert(name.clone(), beside.clone());
        let (tree, copy) = (
            replica.tree(std::slice::from_ref(name)),
            Tree::default().with(name, beside.join(DATA_DIR)),
        );
        let disk = File::open(&beside).context("open", &beside)?;
        rounds::copy(&tree, &mut Applier::new(&copy, Space::unsized_copy(&disk, 0)))?;
        links::join(&copy)?;
        copy.sync()?;
    }
    Ok(())
}

impl Standbys {
    /// Makes a directory with `_data` the volume `name`. The caller holds the lock.
    pub(super) fn install(
        &self,
        staged: &Path,
        name: &DataName,
        stamp: Stamp,
    ) -> Result<(), DataError> {
        let volume_dir = self.volumes.volume_dir(name);
        self.volumes.write_stamp(staged, stamp)?;
        fs::set_permissions(staged, fs::Permissions::from_mode(0o701))
            .and_then(|()| fs::rename(staged, &volume_dir))
            .context("create the volume", &volume_dir)?;
        let synced = sync_dir(&self.volumes.root);
        self.volumes.reindex(name);
        synced
    }

    /// Renames an existing volume. Without its labels, no project removes or adopts it.
    fn set_aside(&self, name: &DataName) -> Result<(), DataError> {
        let volume_dir = self.volumes.volume_dir(name);
        if volume_dir.symlink_metadata().is_err() {
            return Ok(());
        }
        let aside = DataName::new(unused_name(&volume_dir));
        log::warn!("keeping the previous volume {name} of this node as {aside}");
        VolumeMetadata::default().write(&volume_dir)?;
        self.install(&volume_dir, &aside, new_stamp())
    }
}

pub(super) fn check_unused(writers: &[TaskId]) -> Result<(), PassError> {
    writers.first().map_or(Ok(()), |task| {
        Err(PassError::Failed(
            format!("task {task} can write to the files that would be replaced: stop its service")
                .into(),
        ))
    })
}
