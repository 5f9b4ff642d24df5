//! Keeps a task from starting on a missing or outdated copy of its data, also without a manager
//! ([`skep_model::volume_copy`]).
//!
//! ```text
//! volumes/NAME/stamp    the copy's ID and generation; a missing or damaged one gets a new ID
//! node/claims           the claims that the leader last sent, and the copies that the user removed
//! ```
//!
//! The claims are outside `volumes`, so that they outlive the loss of that directory. The leader
//! sends them again in each session. Until then, a node whose file is damaged takes every volume and
//! bind source for a claimed one, and creates none.
//!
//! Data that disappears together with `node/claims` goes unnoticed until the node reaches the
//! leader. A bind source that the node has created again by then stays in use. Otherwise a claimed
//! bind source that has disappeared is not created, and its task starts within a minute of its
//! return.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use serde::{Deserialize, Serialize};
use skep_base::encoding::wire::Kind;
use skep_base::error_chain;
use skep_base::id::NodeId;
use skep_base::sync::Mutex;
use skep_model::data_name::DataName;
use skep_model::label;
use skep_model::volume::{NodeVolume, is_anonymous, is_node_local};
use skep_model::volume_copy::{self, ClaimedCopy, Claims, Mismatch, Stamp};
use skep_os::disk::state_file::{self, StateFileError};
use skep_os::disk::{Disk as _, HostDisk};
use skep_os::file_system::has_recorded_error;

use super::{Volume, Volumes};
use crate::data::error::{DataError, IoContext};
use crate::data::files::failed;
use crate::data::fs_timeout;

const STAMP_FILE: &str = "stamp";
const CLAIMS_FILE: &str = "claims";
const VERSION: u16 = 1;

/// The claims of a node that is in a swarm.
#[derive(Debug, Default)]
pub(super) struct NodeClaims {
    /// Never held during I/O, because the event loop takes it.
    current: Mutex<Record>,
    /// The file and its content. The lock keeps writes in order.
    persisted: Mutex<Option<(PathBuf, Record)>>,
    /// The file is damaged, and the leader has not sent the claims since.
    are_unknown: AtomicBool,
    /// A leader has sent the claims since they were loaded.
    are_confirmed: AtomicBool,
    /// The host has lost power, or could not write to the data root when it shut down.
    has_stopped_uncleanly: AtomicBool,
    /// The data that tasks may use until a leader has sent the claims.
    permitted: Mutex<Vec<DataName>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    /// `None` outside a swarm.
    node: Option<NodeId>,
    claims: Claims,
    removed: Vec<u64>,
}

/// A generation counts only on the node that received it. After `leave`, or if the directory is
/// copied to another node, it could otherwise outrank the copies of an unrelated service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::data) struct StoredStamp {
    pub(in crate::data) stamp: Stamp,
    pub(in crate::data) node: Option<NodeId>,
}

impl StoredStamp {
    /// The stamp as it counts on this node.
    pub(in crate::data) fn on(self, node: Option<NodeId>) -> Stamp {
        let is_own = node.is_some() && node == self.node;
        if is_own { self.stamp } else { Stamp { generation: 0, ..self.stamp } }
    }
}

/// The stamp of a copy that no service has claimed yet.
pub(in crate::data) fn new_stamp() -> Stamp {
    Stamp { id: getrandom::u64().unwrap_or(0), generation: 0 }
}

impl Volumes {
    /// Loads the claims of `node` from `directory`, before any of its tasks starts, and returns them.
    pub fn load_claims(&self, node: NodeId, directory: &Path) -> Claims {
        let path = directory.join(CLAIMS_FILE);
        let stored = state_file::read::<Record>(&path, Kind::NODE_CLAIMS, VERSION);
        let is_damaged = stored.is_err();
        self.claims.are_unknown.store(is_damaged, Ordering::SeqCst);
        let stored = stored.unwrap_or_else(|err| {
            log::error!(
                "{}: no volume or bind source is created until the leader sends the claims again, \
                 or the daemon starts without that file",
                error_chain::format(&err)
            );
            None
        });
        let empty = Record { node: Some(node), ..Record::default() };
        let record = stored.filter(|it| it.node == Some(node)).unwrap_or(empty);
        let persisted = if is_damaged { Record::default() } else { record.clone() };
        self.replace_record(record.clone(), Some((path, persisted)));
        if record.claims.values().any(|it| it.has_standby) {
            skep_transfer::rounds::hint::remove_unused_instances();
        }
        record.claims
    }

    /// Drops the claims of a node that leaves its swarm.
    pub fn forget_claims(&self, directory: &Path) {
        self.replace_record(Record::default(), None);
        self.sent_indexes.clear();
        log_err_chain!(warn, state_file::remove(&directory.join(CLAIMS_FILE)));
    }

    fn replace_record(&self, record: Record, persisted: Option<(PathBuf, Record)>) {
        self.claims.are_confirmed.store(false, Ordering::SeqCst);
        self.claims.permitted.lock().clear();
        *self.claims.persisted.lock() = persisted;
        *self.claims.current.lock() = record;
        log_err_chain!(error, self.reindex_all());
    }

    /// Replaces the claims in memory. Returns whether [`Self::persist_claims`] has work to do.
    pub fn set_claims(&self, claims: Claims) -> bool {
        let has_work = !claims.is_empty() || !self.index.binds().is_empty();
        let previous = std::mem::replace(&mut self.claims.current.lock().claims, claims);
        self.claims.are_confirmed.store(true, Ordering::SeqCst);
        self.claims.are_unknown.swap(false, Ordering::SeqCst) || has_work || !previous.is_empty()
    }

    /// Notes that the previous boot has not ended with a recorded shutdown.
    pub(crate) fn note_unclean_stop(&self) {
        self.claims.has_stopped_uncleanly.store(true, Ordering::SeqCst);
    }

    /// Lets tasks use this data before a leader confirms the claims. Unlike a confirmation, it sets
    /// no superseded bind source aside.
    pub fn permit_unconfirmed(&self, data: Vec<DataName>) {
        self.claims.permitted.lock().extend(data);
    }

    /// Writes the claims and the generations that they issue, if they have changed. After a failure,
    /// the next session tries again.
    pub fn persist_claims(&self) {
        if self.are_claims_unknown() {
            return;
        }
        let mut persisted = self.claims.persisted.lock();
        let record = self.claims.current.lock().clone();
        if let Some((path, stored)) = persisted.as_mut().filter(|(_, stored)| *stored != record) {
            match state_file::write(path, Kind::NODE_CLAIMS, VERSION, &record) {
                Ok(()) => *stored = record.clone(),
                Err(err) => log_chain!(warn, err, "cannot persist the claims"),
            }
        }
        drop(persisted);
        self.sent_indexes.retain(&|name| record.claims.get(name).is_some_and(|it| it.has_standby));
        for volume in self.index.named() {
            if record.claims.get(&volume.name).and_then(|it| it.raise(volume.stamp)).is_some() {
                let _guard = self.lock.lock();
                self.refresh(&volume.name);
            }
        }
        if self.are_claims_confirmed() {
            self.refresh_bind_stamps();
            // The tasks that an upgrade has left running have no records yet.
            let used = record.claims.iter().filter(|(_, claim)| claim.superseded_by.is_none());
            self.record_disks(&Vec::from_iter(used.map(|(name, _)| name.clone())));
        }
    }

    /// The IDs of the copies that the user has recently removed or replaced.
    #[must_use]
    pub fn removed_copies(&self) -> Vec<u64> {
        self.claims.current.lock().removed.clone()
    }

    /// Fails unless each of these names is unclaimed, or has the stamp of the claimed copy.
    pub(crate) fn check_claims(&self, names: &[DataName]) -> Result<(), DataError> {
        for name in names {
            self.check_confirmed(name)?;
            if !is_anonymous(name.as_str()) {
                self.check_recorded_disk(name)?;
            }
        }
        self.check_stamps(names)
    }

    /// The part of [`Self::check_claims`] that follows the checks of the confirmations and the disks.
    pub(in crate::data) fn check_stamps(&self, names: &[DataName]) -> Result<(), DataError> {
        let are_unknown = self.are_claims_unknown();
        for name in names {
            if are_unknown
                && !is_anonymous(name.as_str())
                && !name.is_bind()
                && self.get(name).is_none()
            {
                return Err(DataError::WrongData {
                    name: name.clone(),
                    mismatch: Mismatch::Missing,
                });
            }
            if !self.claims.current.lock().claims.contains_key(name) {
                continue;
            }
            let _guard = (!name.is_bind()).then(|| self.lock.lock());
            let found = if name.is_bind() {
                self.stamp_binds(std::slice::from_ref(name));
                Some(self.index.stamp(name).unwrap_or_default())
            } else {
                self.refresh(name)
            };
            let record = self.claims.current.lock();
            let checked = record.claims.get(name).map(|it| it.check(found, &record.removed));
            drop(record);
            if let Some(Err(mismatch)) = checked {
                let is_gone = name.is_bind() && self.has_lost(name);
                let mismatch = if is_gone { Mismatch::Missing } else { mismatch };
                return Err(DataError::WrongData { name: name.clone(), mismatch });
            }
        }
        Ok(())
    }

    pub(in crate::data) fn claim(&self, name: &DataName) -> Option<ClaimedCopy> {
        self.claims.current.lock().claims.get(name).copied()
    }

    pub(in crate::data) fn current_claims(&self) -> Claims {
        self.claims.current.lock().claims.clone()
    }

    pub(in crate::data) fn are_claims_unknown(&self) -> bool {
        self.claims.are_unknown.load(Ordering::SeqCst)
    }

    pub(in crate::data) fn are_claims_confirmed(&self) -> bool {
        self.claims.are_confirmed.load(Ordering::SeqCst)
    }

    pub(in crate::data) fn node_id(&self) -> Option<NodeId> {
        self.claims.current.lock().node
    }

    /// Whether claimed data is gone although the user has not removed it through skep.
    pub(in crate::data) fn has_lost(&self, name: &DataName) -> bool {
        if let Some(path) = name.bind_path() {
            let is_claimed = self.claims.current.lock().claims.contains_key(name);
            return is_claimed && matches!(path.try_exists(), Ok(false));
        }
        matches!(
            self.check_claims(std::slice::from_ref(name)),
            Err(DataError::WrongData { mismatch: Mismatch::Missing, .. })
        )
    }

    /// Whether a claimed volume has lost its `_data`, but not its stamp.
    pub(in crate::data) fn lacks_only_files(&self, name: &DataName) -> bool {
        !name.is_bind()
            && self.get(name).is_none()
            && self.claim(name).is_some_and(|it| it.check(self.read_stamp(name), &[]).is_ok())
    }

    /// Whether this node would wait for a leader after a restart, before it uses a group's data.
    pub(in crate::data) fn has_persisted_standby(&self, data: &[DataName]) -> bool {
        let is_stored = || {
            let persisted = self.claims.persisted.lock();
            let claims = data.iter().filter_map(|name| persisted.as_ref()?.1.claims.get(name));
            // A new member gets the flag only after its first round.
            claims.map(|it| it.has_standby).max().unwrap_or(true)
        };
        is_stored() || {
            self.persist_claims();
            is_stored()
        }
    }

    /// Fails if a standby may have taken the claim while this node was off, or if the node may have
    /// been unable to record a move.
    pub(in crate::data) fn check_confirmed(&self, name: &DataName) -> Result<(), DataError> {
        if self.claims.permitted.lock().contains(name) {
            return Ok(());
        }
        let is_from_leader = self.are_claims_confirmed();
        let mismatch = match self.claim(name) {
            Some(claim) if claim.is_unconfirmed(is_from_leader) => {
                claim.while_unconfirmed(self.index.stamp(name), &self.removed_copies())
            }
            Some(_) if !is_from_leader && self.has_stopped_after_disk_error(name) => {
                Mismatch::AfterDiskError
            }
            Some(_) | None => return Ok(()),
        };
        Err(DataError::WrongData { name: name.clone(), mismatch })
    }

    /// Whether the last stop was unclean, and the data root or the data is on a file system that has
    /// recorded an error.
    fn has_stopped_after_disk_error(&self, name: &DataName) -> bool {
        if !self.claims.has_stopped_uncleanly.load(Ordering::SeqCst) {
            return false;
        }
        let (path, description) = (self.location(name), format!("the file system of {name}"));
        let check_data = move || Ok(has_recorded_error(&path));
        has_recorded_error(&self.mounter.data_root)
            || fs_timeout::run(&self.location(name), name, &description, check_data)
                .unwrap_or(false)
    }

    /// Notes in memory that the user removes a volume. The caller holds the lock.
    pub(super) fn record_removal(&self, name: &DataName) {
        if let Some(stamp) = self.read_stamp(name) {
            let record = &mut *self.claims.current.lock();
            volume_copy::record_removal(&mut record.removed, &record.claims, name, stamp);
        }
    }

    /// Notes in memory that the user replaces the claimed copy, which this node may have lost.
    pub(in crate::data) fn record_claim_replaced(&self, name: &DataName) {
        let record = &mut *self.claims.current.lock();
        if let Some(claimed) = record.claims.get(name) {
            volume_copy::record_removal(&mut record.removed, &record.claims, name, claimed.stamp);
        }
    }

    /// Makes a volume that was just imported a new copy, which satisfies the claim on this node. The
    /// caller holds the lock, and calls [`Self::persist_claims`] afterwards.
    pub(in crate::data) fn restamp_imported(&self, name: &DataName) {
        self.record_removal(name);
        self.record_claim_replaced(name);
        log_err_chain!(warn, self.write_stamp(&self.volume_dir(name), new_stamp()));
        self.reindex(name);
        self.index.notify_urgent();
    }

    /// Reads a volume's stamp, after storing the generation that its claim issues.
    fn refresh(&self, name: &DataName) -> Option<Stamp> {
        let found = self.reindex(name)?;
        let raised = self.claims.current.lock().claims.get(name).and_then(|it| it.raise(found));
        let Some(raised) = raised else { return Some(found) };
        let result = self.write_stamp(&self.volume_dir(name), raised);
        log_err_chain!(warn, result, "cannot store the generation of volume {name}");
        self.reindex(name)
    }

    /// Updates the index from the disk. Returns the stamp if a named volume exists.
    pub(in crate::data) fn reindex(&self, name: &DataName) -> Option<Stamp> {
        let Some(volume) = self.get(name).and_then(|volume| self.describe(volume)) else {
            self.index.remove(name);
            return None;
        };
        self.index.insert(&volume);
        Some(volume.stamp)
    }

    pub(super) fn reindex_all(&self) -> Result<(), DataError> {
        self.reindex_binds();
        let _guard = self.lock.lock();
        self.index.load(self.list()?.into_iter().filter_map(|it| self.describe(it)).collect());
        Ok(())
    }

    /// What the node reports about a named volume. Gives the volume a stamp if it has none.
    fn describe(&self, Volume { name, labels, options, .. }: Volume) -> Option<NodeVolume> {
        if is_anonymous(&name) {
            return None;
        }
        let name = DataName::new(name);
        let stamp = self.read_stamp(&name).unwrap_or_else(|| {
            let stamp = new_stamp();
            // A claim on a volume that a power cut has undone would make its task wait.
            let written = self.write_stamp(&self.volume_dir(&name), stamp);
            let synced =
                written.and_then(|()| HostDisk.sync_dir(&self.root).context("sync", &self.root));
            synced.map(|()| stamp).unwrap_or_else(|err| {
                log_chain!(warn, err, "cannot store the ID of volume {name}");
                Stamp::default()
            })
        });
        let image_path = label::IMAGE_PATH.get(&labels).unwrap_or_default().to_owned();
        Some(NodeVolume { name, local: is_node_local(&options), stamp, image_path, inode: 0 })
    }

    /// `None` if the stamp is missing or damaged.
    fn read_stamp(&self, name: &DataName) -> Option<Stamp> {
        let path = self.volume_dir(name).join(STAMP_FILE);
        let stored = state_file::read::<StoredStamp>(&path, Kind::VOLUME_STAMP, VERSION);
        let stored = match stored {
            Ok(stored) => stored?,
            Err(err) => {
                log::error!("{}", error_chain::format(&err));
                // A file that cannot be read now may be intact, so it must not be replaced.
                let known = || self.index.stamp(name).unwrap_or_default();
                return matches!(err, StateFileError::Io(_)).then(known);
            }
        };
        Some(stored.on(self.node_id()))
    }

    pub(in crate::data) fn write_stamp(
        &self,
        volume_dir: &Path,
        stamp: Stamp,
    ) -> Result<(), DataError> {
        let (path, node) = (volume_dir.join(STAMP_FILE), self.claims.current.lock().node);
        state_file::write(&path, Kind::VOLUME_STAMP, VERSION, &StoredStamp { stamp, node })
            .map_err(|err| failed(&path, err))
    }
}

#[cfg(test)]
mod tests {
    use skep_base::encoding::wire;
    use skep_base::hex;
    use skep_base::id::TaskId;
    use skep_model::service::{Mount, MountKind};

    use super::*;

    #[test]
    fn nothing_is_created_until_damaged_claims_are_sent_again() {
        let root = std::env::temp_dir().join(format!("skep-claims-{}", std::process::id()));
        let volumes = Volumes::for_test(root.join("volumes"));
        let (source, propagation) = ("/srv/skep-test-missing".to_owned(), <_>::default());
        let kind = MountKind::Bind { source, propagation, non_recursive: false };
        let (names, binds) = (["data".into()], [Mount::new("/data".to_owned(), false, kind)]);
        let passes = || {
            [
                volumes.check_claims(&names).is_ok(),
                volumes.check_binds(TaskId::new(1), &binds, &[]).is_ok(),
            ]
        };
        std::fs::write(root.join(CLAIMS_FILE), "").unwrap();
        volumes.load_claims(NodeId::new(2), &root);
        volumes.persist_claims();
        volumes.load_claims(NodeId::new(2), &root);
        assert_eq!(passes(), [false; 2]);
        assert!(volumes.set_claims(Claims::new()));
        assert_eq!(passes(), [true; 2]);
        volumes.persist_claims();
        volumes.load_claims(NodeId::new(2), &root);
        assert_eq!(passes(), [true; 2]);
        std::fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn a_standby_counts_only_once_its_flag_is_on_the_disk() {
        let root = std::env::temp_dir().join(format!("skep-claims-flag-{}", std::process::id()));
        let (volumes, data) = (Volumes::for_test(root.join("volumes")), [DataName::new("data")]);
        let (directory, away) = (root.join("node"), root.join("away"));
        let claim = |has_standby| {
            volumes.set_claims(
                [(data[0].clone(), ClaimedCopy { has_standby, ..<_>::default() })].into(),
            );
            volumes.persist_claims();
        };
        std::fs::create_dir(&directory).unwrap();
        volumes.load_claims(NodeId::new(2), &directory);
        claim(false);
        std::fs::rename(&directory, &away).unwrap();
        claim(true);
        assert!(!volumes.has_persisted_standby(&data));
        std::fs::rename(away, directory).unwrap();
        assert!(volumes.has_persisted_standby(&data));
        std::fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn file_formats_are_stable() {
        let (stamp, node) = (Stamp { id: 300, generation: 2 }, Some(NodeId::new(2)));
        let claims =
            Claims::from([("data".into(), ClaimedCopy { stamp, generation: 3, ..<_>::default() })]);
        let record = Record { node, claims, removed: vec![299] };
        let hex = |bytes: Vec<u8>| -> String { hex::encode(&bytes) };
        let stamp = StoredStamp { stamp, node };
        let stamp = hex(wire::encode(Kind::VOLUME_STAMP, VERSION, &stamp, 99).unwrap());
        let claims = hex(wire::encode(Kind::NODE_CLAIMS, VERSION, &record, 99).unwrap());
        expect_test::expect_file!["../../../../tests/data/wire/volume-claims-1.txt"]
            .assert_eq(&format!("stamp {stamp}\nclaims {claims}\n"));
    }
}
