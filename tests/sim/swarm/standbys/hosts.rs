//! What the operations of a standby do to the hosts' disks. The hosts refuse the same requests as
//! `skep_host::data::standby`.

use std::collections::BTreeMap;

use skep_base::id::NodeId;
use skep_logic::standby::io::Operation;
use skep_logic::volume_moves::io::Failure;
use skep_model::data_name::DataName;
use skep_model::restore_point::Reason;
use skep_model::standby::NodeAction;
use skep_model::volume_copy::Stamp;

use super::invariants::Progress;
use crate::random::Stream;
use crate::swarm::World;
use crate::swarm::volume_disk::{DataWrite, VolumeDisk};

/// The content of each volume.
pub(super) type Files = BTreeMap<DataName, Vec<DataWrite>>;

/// The volumes of a group at one instant.
#[derive(Clone, Debug)]
pub(super) struct Point {
    pub files: Files,
    pub progress: Progress,
    /// Identifies the round.
    pub serial: u64,
}

/// A standby's copy. Its undo log makes a round atomic.
#[derive(Clone, Debug, Default)]
pub(crate) struct Replica {
    pub(super) id: u64,
    /// The number of a point is its position.
    pub(super) points: Vec<Point>,
    /// The round in progress. The next request ends it.
    pub(super) round: Option<u64>,
    /// The step of the promotion that has begun, and the volumes that it has yet to publish.
    pub(super) promotion: Option<u64>,
    pub(super) unpublished: Files,
    /// The history that the old holder has received, and has yet to commit.
    pub(super) received: Vec<Point>,
    /// The history that a promotion keeps.
    pub(super) kept: Vec<Point>,
    /// The points are a kept history that another node has delivered.
    pub(super) awaits_first_round: bool,
    /// A comparison of all files was required after the last promotion.
    pub(super) is_verified: bool,
}

/// The changes of a restore, on the holder.
#[derive(Clone, Debug)]
pub(crate) struct Restore {
    /// The files to which the changes apply, and their results that are not written yet.
    base: Files,
    remaining: Files,
    /// Set once the holder has begun to apply them.
    step: Option<u64>,
}

pub(super) fn refusal(node: NodeId, reason: &str) -> Failure {
    Failure::Refused(node, <_>::default(), reason.into())
}

pub(super) fn require(condition: bool, node: NodeId, reason: &str) -> Result<(), Failure> {
    condition.then_some(()).ok_or_else(|| refusal(node, reason))
}

impl World {
    pub(super) fn capture_round(&mut self, operation: &Operation) -> Result<Point, Failure> {
        let Operation { id, standby, .. } = *operation;
        let serial = self.next_serial();
        let replica = self.take_replica(operation)?;
        if replica.promotion.is_some() {
            require(replica.id != id, standby, "this standby was already promoted")?;
            *replica = Replica::default();
        }
        replica.round = Some(serial);
        replica.received.clear();
        replica.kept.clear();
        self.capture_point(operation, serial)
    }

    /// Reads the holder's files.
    pub(super) fn capture_point(
        &mut self,
        operation: &Operation,
        serial: u64,
    ) -> Result<Point, Failure> {
        let holder = operation.holder;
        // Some failed disks can still be read.
        if self.options.seed.is_multiple_of(2) {
            self.check_writable(holder)?;
        }
        let (disk, mut files) = (self.disk_of(holder)?, Files::new());
        for name in &operation.data {
            require(disk.check_claim(name).is_ok(), holder, "not the claimed copy")?;
            let copy = disk.copies.get(name).ok_or_else(|| refusal(holder, "no such volume"))?;
            files.insert(name.clone(), copy.content.clone());
        }
        Ok(Point { files, progress: self.progress_of(&operation.name), serial })
    }

    pub(super) fn commit_round(
        &mut self,
        operation: &Operation,
        point: Point,
        reason: Reason,
    ) -> Result<(), Failure> {
        self.check_writable(operation.standby)?;
        let replica = self.disk_of(operation.standby)?.replicas.get_mut(&operation.name);
        let replica =
            replica.filter(|it| it.round == Some(point.serial)).ok_or(Failure::Interrupted)?;
        replica.points.pop_if(|newest| newest.files == point.files);
        replica.points.push(point);
        replica.id = operation.id;
        replica.awaits_first_round = false;
        self.count(if reason == Reason::Update {
            "restore points before updates"
        } else {
            "rounds"
        });
        Ok(())
    }

    pub(super) fn stage_restore(
        &mut self,
        operation: &Operation,
        number: u64,
    ) -> Result<(), Failure> {
        let Operation { step, holder, standby, ref name, .. } = *operation;
        self.check_replaceable(holder, operation)?;
        let replica = self.take_replica(operation)?;
        let has_kept = replica.promotion.is_some() && !replica.kept.is_empty();
        let points = if has_kept { &replica.kept } else { &replica.points };
        let both = points.get(number as usize).zip(points.last());
        let (point, newest) = both.ok_or_else(|| refusal(standby, "no such restore point"))?;
        let restore =
            Restore { base: newest.files.clone(), remaining: point.files.clone(), step: None };
        let restores = &mut self.disk_of(holder)?.restores;
        let is_latest = restores.get(name).is_none_or(|it| it.step <= Some(step));
        require(is_latest, holder, "a later restore has begun")?;
        restores.insert(name.clone(), restore.clone());
        self.record_restore_point(operation, restore.remaining);
        Ok(())
    }

    /// Serves a request that involves only one node.
    pub(super) fn serve_standby(
        &mut self,
        node: NodeId,
        operation: &Operation,
        action: NodeAction,
    ) -> Result<(), Failure> {
        match action {
            NodeAction::CheckDisk | NodeAction::CheckDestination => self.check_writable(node),
            NodeAction::CheckCopy => self.check_copy(operation).map(drop),
            NodeAction::Publish => self.publish_copy(operation),
            NodeAction::PublishWithHistory => {
                let replica = self.take_replica(operation)?;
                assert!(
                    replica.is_verified || replica.id != operation.id,
                    "invariant_a_switchover_verifies_the_copy: {operation:?}"
                );
                self.publish_copy(operation)
            }
            NodeAction::RequireComparison => {
                self.take_replica(operation).map(|it| it.is_verified = true)
            }
            // Simulated copies lose no files.
            NodeAction::AcceptDamage => self.check_writable(node),
            NodeAction::ReuseFiles { .. } => self.reuse_files(operation),
            NodeAction::History(action) => self.serve_history(operation, action),
            NodeAction::ApplyRestore => self.apply_restore(operation),
            NodeAction::Discard => {
                self.check_writable(node)?;
                if self.take_replica(operation)?.id <= operation.id {
                    self.disk_of(node)?.replicas.remove(&operation.name);
                }
                Ok(())
            }
            _ => unreachable!("{action:?} involves two nodes"),
        }
    }

    fn check_copy(&mut self, operation: &Operation) -> Result<Point, Failure> {
        self.check_replaceable(operation.standby, operation)?;
        let replica = self.take_replica(operation)?;
        let is_complete = |point: &&Point| {
            (replica.id, replica.promotion) == (operation.id, None)
                && operation.data.iter().all(|it| point.files.contains_key(it))
        };
        let point = replica.points.last().filter(is_complete).cloned();
        point.ok_or_else(|| refusal(operation.standby, "no complete copy"))
    }

    fn publish_copy(&mut self, operation: &Operation) -> Result<(), Failure> {
        let Operation { step, standby, .. } = *operation;
        if self.take_replica(operation)?.promotion != Some(step) {
            let point = self.check_copy(operation)?;
            self.check_destination(operation, 0)?;
            // The old holder's tasks may have written since the rollback.
            if !self.has_rolled_back(step) {
                self.check_publication(operation, &point);
            }
            let replica = self.take_replica(operation)?;
            (replica.promotion, replica.unpublished) = (Some(step), point.files);
        }
        self.check_writable(standby)?;
        for (position, name) in operation.data.iter().enumerate() {
            self.check_destination(operation, position)?;
            let Some(content) = self.take_replica(operation)?.unpublished.remove(name) else {
                continue;
            };
            let disk = self.disk_of(standby)?;
            disk.discard(name);
            disk.get_or_create(name, Stamp::of_move(step, name).id).content = content;
            self.on_volumes_changed(self.transfer_host(standby)?);
            self.stop_between_volumes(standby)?;
        }
        Ok(())
    }

    fn apply_restore(&mut self, operation: &Operation) -> Result<(), Failure> {
        let Operation { step, holder, .. } = *operation;
        for name in &operation.data {
            let is_read_only = self.is_read_only(holder);
            let disk = self.disk_of(holder)?;
            let restore = disk.restores.get_mut(&operation.name);
            let restore =
                restore.filter(|restore| restore.step.is_none_or(|current| current == step));
            let restore = restore.ok_or_else(|| refusal(holder, "the changes are missing"))?;
            if is_read_only {
                return Err(Failure::Unavailable(holder, "read-only file system".into()));
            }
            restore.step = Some(step);
            let Some(restored) = restore.remaining.remove(name) else { continue };
            let content =
                &mut disk.copies.get_mut(name).expect("the holder has the volume").content;
            assert!(
                *content == restore.base[name],
                "invariant_a_restore_starts_from_the_newest_point: {operation:?}"
            );
            let replaced = std::mem::replace(content, restored.clone());
            self.invariant_a_rollback_loses_no_write(&replaced, &restored);
            self.stop_between_volumes(holder)?;
        }
        Ok(())
    }

    /// Sometimes ends a request early, with or without a power loss.
    pub(super) fn stop_between_volumes(&mut self, node: NodeId) -> Result<(), Failure> {
        if !self.faults_enabled || !self.random.one_in(Stream::StandbyOperations, 5) {
            return Ok(());
        }
        self.count("stops between volumes");
        if self.random.one_in(Stream::StandbyOperations, 2) {
            let downtime = self.random.delay(Stream::StandbyOperations, 15_000);
            self.crash(self.transfer_host(node)?, true, downtime);
        }
        Err(Failure::Disconnected(node))
    }

    pub(super) fn check_writable(&self, node: NodeId) -> Result<(), Failure> {
        require(!self.is_read_only(node), node, "read-only file system")
    }

    pub(super) fn check_replaceable(
        &self,
        node: NodeId,
        operation: &Operation,
    ) -> Result<(), Failure> {
        let is_used = self
            .writers(self.transfer_host(node)?)
            .any(|it| it.1 == super::group_of(&operation.name));
        require(!is_used, node, "a task can write to the files")?;
        self.check_writable(node)
    }

    pub(super) fn take_replica(&mut self, operation: &Operation) -> Result<&mut Replica, Failure> {
        let replica =
            self.disk_of(operation.standby)?.replicas.entry(operation.name.clone()).or_default();
        replica.round = None;
        Ok(replica)
    }

    pub(super) fn disk_of(&mut self, node: NodeId) -> Result<&mut VolumeDisk, Failure> {
        let host = self.transfer_host(node)?;
        Ok(&mut self.machines[host].runtime.volumes)
    }
}
