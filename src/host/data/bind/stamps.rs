//! The stamps of this node's bind sources, and the check before a task uses one.
//!
//! All stamps are in `node/bind-stamps` in the data root. A stamp
//! belongs to the path, so it stays when the user edits, replaces or deletes the files.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;

use skep_base::encoding::wire::Kind;
use skep_base::id::TaskId;
use skep_model::data_name::DataName;
use skep_model::host_path::may_hold_data;
use skep_model::service::{Mount, MountKind, Propagation};
use skep_model::volume::{NODE_VOLUMES_MAX, NodeVolume};
use skep_model::volume_copy::{Mismatch, Stamp};
use skep_model::volume_options::MountOptions;
use skep_os::disk::state_file;

use super::{local_inode, locate};
use crate::data::error::DataError;
use crate::data::files::failed;
use crate::data::volume::Volumes;
use crate::data::volume::claims::{StoredStamp, new_stamp};
use crate::data::{fs_timeout, status};

const FILE: &str = "node/bind-stamps";
const VERSION: u16 = 1;

/// The stamp and the inode number of each path. Beyond [`NODE_VOLUMES_MAX`], the unclaimed ones are
/// dropped.
type Stamps = BTreeMap<DataName, (StoredStamp, u64)>;

impl Volumes {
    /// Fails unless a task may use its bind sources now. Those that its service claims must be the
    /// claimed copies. Those that another service claims only have to exist. All must be on the
    /// disks that held them.
    pub fn check_binds(
        &self,
        task: TaskId,
        mounts: &[Mount],
        claimed: &[DataName],
    ) -> Result<(), DataError> {
        for mount in mounts {
            let Some(name) = mount.host_path() else { continue };
            let is_claimed = claimed.contains(&name);
            if is_claimed || !mount.read_only {
                self.transfers.admit_task(task, &self.transfers.binds_around(&name))?;
            }
            if follows_host_mounts(mount) {
                self.check_outer_disk(&name)?;
            } else if is_bind_source(mount) {
                self.check_disks_for_task(&name)?;
            }
            self.check_bind(&name, is_claimed)?;
        }
        Ok(())
    }

    /// Fails if a claimed path is gone, because a short-syntax bind would create an empty one.
    fn check_bind(&self, name: &DataName, needs_stamp: bool) -> Result<(), DataError> {
        let may_be_claimed = self.are_claims_unknown() && may_hold_data(name.as_str());
        if self.claim(name).is_none() && !may_be_claimed {
            return Ok(());
        }
        self.check_confirmed(name)?;
        if locate(name)?.1.is_none() {
            return Err(DataError::WrongData { name: name.clone(), mismatch: Mismatch::Missing });
        }
        if needs_stamp { self.check_stamps(std::slice::from_ref(name)) } else { Ok(()) }
    }

    /// Gives a stamp to those of these paths that exist, and stores the generations that their
    /// claims issue. Writes nothing if the stamps are current.
    pub(crate) fn stamp_binds(&self, names: &[DataName]) {
        for name in names {
            let Ok((_, Some(status))) = locate(name) else { continue };
            let found = fs_timeout::access(name, |path| status::inspect(path, false));
            let inode = if found.is_ok_and(|it| !it.is_network) {
                local_inode(&status)
            } else {
                status.ino()
            };
            let stored = self.edit_bind_stamps(&|stamps| {
                let (claim, node) = (self.claim(name).unwrap_or_default(), self.node_id());
                if claim.superseded_by.is_none() {
                    let found = stamps.get(name).map_or_else(new_stamp, |it| it.0.on(node));
                    let stamp = claim.raise(found).unwrap_or(found);
                    stamps.insert(name.clone(), (StoredStamp { stamp, node }, inode));
                }
            });
            log_err_chain!(warn, stored, "cannot store the stamp of {name:?}");
        }
    }

    /// Stamps the claimed paths, and forgets unclaimed ones that are gone.
    pub(in crate::data) fn refresh_bind_stamps(&self) {
        let claimed = Vec::from_iter(self.current_claims().into_keys().filter(DataName::is_bind));
        self.stamp_binds(&claimed);
        self.record_standby_baselines(&claimed);
        let known = self.index.binds();
        for NodeVolume { name, .. } in known.iter().filter(|it| self.claim(&it.name).is_none()) {
            let is_unused =
                || known.len() > NODE_VOLUMES_MAX || matches!(locate(name), Ok((_, None)));
            // A publication stores the stamp just before the path appears.
            let forget = || if is_unused() { self.set_bind_stamp(name, None) } else { Ok(()) };
            if is_unused() {
                log_err_chain!(warn, self.with_bind_locked(name, forget), "cannot forget {name:?}");
            }
        }
    }

    /// Stores a stamp with the path's inode number, or drops the stamp.
    pub(in crate::data) fn set_bind_stamp(
        &self,
        name: &DataName,
        new: Option<(Stamp, u64)>,
    ) -> Result<(), DataError> {
        self.edit_bind_stamps(&|stamps| {
            stamps.remove(name);
            if let Some((stamp, inode)) = new {
                stamps.insert(name.clone(), (StoredStamp { stamp, node: self.node_id() }, inode));
            }
        })
    }

    pub(in crate::data) fn reindex_binds(&self) {
        log_err_chain!(
            error,
            self.edit_bind_stamps(&|_| {}),
            "cannot read the stamps of bind sources"
        );
    }

    /// Reads the stamps, writes them if `edit` changes them, and updates the index.
    fn edit_bind_stamps(&self, edit: &dyn Fn(&mut Stamps)) -> Result<(), DataError> {
        let (_guard, path) = (self.bind_stamps_lock.lock(), self.mounter.data_root.join(FILE));
        let stored: Stamps = match state_file::read(&path, Kind::BIND_STAMPS, VERSION) {
            Err(err) if err.is_damage() => {
                log_chain!(error, err, "the bind sources get new stamps");
                Stamps::new()
            }
            result => result.map_err(|err| failed(&path, err))?.unwrap_or_default(),
        };
        let mut stamps = stored.clone();
        edit(&mut stamps);
        if stamps != stored {
            state_file::write(&path, Kind::BIND_STAMPS, VERSION, &stamps)
                .map_err(|err| failed(&path, err))?;
        }
        let describe = |(name, (stored, inode)): (DataName, (StoredStamp, u64))| NodeVolume {
            name,
            local: true,
            stamp: stored.on(self.node_id()),
            inode,
            ..<_>::default()
        };
        self.index.set_binds(stamps.into_iter().map(describe).collect());
        Ok(())
    }
}

/// The device of a volume is a host path only with `o=bind`.
fn is_bind_source(mount: &Mount) -> bool {
    MountOptions::parse(&mount.driver_options).is_ok_and(|it| it.is_none_or(|it| it.is_bind()))
}

/// Whether the user expects mounts below the source to come and go. The task may even create them, as
/// rclone does, so it must not wait for them.
const fn follows_host_mounts(mount: &Mount) -> bool {
    match mount.kind {
        MountKind::Bind { propagation, .. } | MountKind::BindReadOnly { propagation, .. } => {
            !matches!(propagation, Propagation::Private | Propagation::Rprivate)
        }
        MountKind::Volume { .. } | MountKind::Tmpfs { .. } => false,
    }
}

#[cfg(test)]
mod tests {
    use skep_base::encoding::wire;

    use super::*;

    #[test]
    fn the_file_format_is_stable() {
        let stamp = StoredStamp { stamp: Stamp { id: 3, generation: 2 }, node: None };
        let bytes = wire::encode(
            Kind::BIND_STAMPS,
            VERSION,
            &Stamps::from([("/a".into(), (stamp, 7))]),
            99,
        );
        assert_eq!(bytes.unwrap(), [113, 0, 1, 0, 8, 0, 0, 0, 1, 2, b'/', b'a', 3, 2, 0, 7]);
    }
}
