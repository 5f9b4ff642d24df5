//! Brings the claims of an older store in line with the data that a surviving node uses.
//!
//! No copy is removed. A returning copy that is newer than the claimed one takes the claim. Its
//! service is held if the user had released it or a task ran on the other copy, and such a task
//! stops. If another service has claimed the returning copy, each service keeps its own, and a new
//! service uses the one that was claimed first.
//!
//! A copy that the user has chosen since the store went back keeps the claim, and the hold names the
//! returning one. If the choice may also be older than that, tasks wait until the user repeats it.

use std::sync::Arc;

use skep_base::id::{NodeId, ResourceId, TaskId};
use skep_model::data_name::DataName;
use skep_model::name::Name;
use skep_model::node::Node;
use skep_model::object::Object;
use skep_model::service::{Service, ServiceSpec};
use skep_model::status::{Condition, Hold};
use skep_model::task::{Task, TaskState};
use skep_model::volume::Claim;
use skep_model::volume_copy::{Mismatch, Stamp};

use super::{Merge, claimed_data};
use crate::restore::volume_object;
use crate::scheduler::constraint::satisfies_constraints;
use crate::volume_record::VolumeRecord;

impl Merge {
    /// Records the generations that the node's copies got at a time that the store has lost. `known`
    /// is the node as the store last saw it.
    pub(super) fn record_lost_generations(&mut self, node: &Node, known: Option<&Node>) {
        for (name, mut record) in self.store.volumes().collect::<Vec<_>>() {
            let generation = stamp_on(node, &name).generation;
            let seen = known.map_or(0, |it| stamp_on(it, &name).generation);
            let issued = record.copies.get(&node.id).map_or(0, |it| it.generation);
            if generation <= seen.max(issued) || generation < record.lost_generation {
                continue;
            }
            record.observe_lost_generation(generation);
            // A release applied to the copy as the store knew it.
            if record.is_released(node.id) {
                record.reinstate(|id| id == node.id);
                self.given_up.insert(name.clone());
            }
            if self.is_chosen_elsewhere(&record, node.id) {
                self.keep_choice(&name, &mut record, node);
            }
            self.put_volume(&name, &record);
        }
    }

    /// Whether the user may have chosen another node's copy since the store went back.
    pub(super) fn is_chosen_elsewhere(&self, record: &VolumeRecord, node: NodeId) -> bool {
        record.chosen_at >= self.shared_before
            && !record.claims.is_empty()
            && !record.is_claimed_on(node)
    }

    /// Reports the node's newer copy, and lets the chosen one outrank it.
    fn keep_choice(&mut self, name: &DataName, record: &mut VolumeRecord, node: &Node) {
        for claim in &record.claims {
            if let Some(service) = self.claiming_service(claim).map(|it| it.id) {
                self.set_hold(service, Some(newer_than_chosen(name, node, &claim.node_name)));
            }
        }
        if record.chosen_at >= self.own_from {
            record.release(node.id);
            record.observe_generation(stamp_on(node, name).generation);
            for (holder, copy) in record.copies.clone() {
                record.issue_generation(holder, copy.stamp);
            }
        }
    }

    pub(super) fn claiming_service(&self, claim: &Claim) -> Option<&Arc<Service>> {
        self.store.service_named(&Name::new(&claim.service).ok()?)
    }

    /// Points the claims at the node on which a newer task uses the data. A move or a release changes
    /// all claims on a node, so those of other services, such as an earlier name, follow.
    pub(super) fn move_claims(&mut self, node: &Node, task: &Task, spec: &ServiceSpec) {
        for name in claimed_data(spec, task) {
            let mut record = self.store.volume(&name);
            let stamp = stamp_on(node, &name);
            let Some(claim) = self.superseded_claim(&record, task, node.id, stamp) else {
                continue;
            };
            if self.is_chosen_elsewhere(&record, node.id)
                || self.was_taken_over(&name, node, claim.node)
            {
                continue;
            }
            let is_own = claim.service == task.service_name.as_str();
            let is_newer = !is_own || stamp.generation > record.generation;
            let (old, other, host) = (claim.node, claim.node_name, node.display_name());
            let is_writer = |task: &&Arc<Task>| {
                let service = self.store.service(task.service).filter(|_| task.is_active());
                service.is_some_and(|service| claimed_data(&service.spec, task).contains(&name))
            };
            let mut writers: Vec<_> =
                self.store.tasks_of_node(old).filter(is_writer).cloned().collect();
            // The merge of the other node ends the tasks that it no longer runs.
            writers.retain(|_| !self.record.pending.contains(&old));
            let data = name.describe();
            if !writers.is_empty() && !is_newer {
                let reason = format!("{data} is in use on both {other} and {host}");
                self.set_hold(task.service, Some(Hold::TwoCopies(reason)));
                continue;
            }
            if self.given_up.contains(&name) {
                self.set_hold(task.service, Some(newer_than_chosen(&name, node, &other)));
            }
            let reason =
                format!("{data} is on {host}, but an older copy on {other} was in use too");
            for writer in &writers {
                self.set_hold(task.service, Some(Hold::TwoCopies(reason.clone())));
                self.set_hold(writer.service, Some(Hold::TwoCopies(reason.clone())));
                self.stop_task(writer.id);
            }
            let replaced = record.copies.get(&old).copied().filter(|it| it.stamp.id != 0);
            let was_missing = record.released.contains(&old);
            record.transfer(old, node.id, &host);
            record.forget_copies(|id| id == old);
            match replaced.map(|it| it.stamp.generation) {
                // The generations do not order the two copies, so the user has to choose.
                Some(generation @ 1..) if stamp.id != 0 && stamp.generation <= generation => {
                    record.observe_lost_generation(generation);
                    record.reinstate(|id| id == old && !was_missing);
                }
                Some(generation) if stamp.generation > generation && writers.is_empty() => {
                    record.supersede(old)
                }
                Some(_) => {}
                None => record.reinstate(|id| id == old && !was_missing),
            }
            // A held service is not reconciled, so nothing else would record the copy.
            let is_usable = stamp.id != 0 && self.is_usable(node, mismatch(node, task, &name));
            if is_usable && !record.copies.contains_key(&node.id) {
                record.issue_generation(node.id, stamp);
            }
            self.put_volume(&name, &record);
        }
    }

    /// Gives a task that the merge keeps a claim on its node. The node replaces its own claims with
    /// those of the store, and would otherwise start the task on whatever copy it finds.
    pub(super) fn ensure_claims(&mut self, node: &Node, reported: &Task) {
        let Some(service) = self.service_of(reported) else { return };
        let task = Task { service_name: service.spec.name.clone(), ..reported.clone() };
        for (index, name) in (0..).zip(claimed_data(&service.spec, &task)) {
            let mut record = self.store.volume(&name);
            let (stamp, mismatch) = (stamp_on(node, &name), mismatch(node, &task, &name));
            let is_awaited = mismatch.is_some();
            let is_remote = node.volume(&name).is_some_and(|it| !it.local);
            let is_claimed = record.is_claimed_on(node.id);
            if let Some(claim) =
                self.followed_claim(&record, &task, |_| true).filter(|_| !is_claimed)
            {
                let is_old = is_given_up(&record, claim, stamp)
                    || self.is_chosen_elsewhere(&record, node.id)
                    || self.was_taken_over(&name, node, claim.node);
                if !is_remote && (is_awaited || is_old) {
                    self.stop_task(task.id);
                    self.hold_if_stateful(&task);
                }
                continue;
            }
            if is_remote || !(is_awaited || task.status.state >= TaskState::Starting) {
                continue;
            }
            if !is_claimed {
                record.claim(task.service_name.as_str(), node, None);
            }
            let generation = record.generation.max(stamp.generation);
            let unused_id = task.id.0.0.wrapping_add(index);
            if record.is_claimed_on(node.id) && !record.copies.contains_key(&node.id) {
                // A missing bind source keeps its stamp.
                if name.is_bind() && stamp.generation == 0 && mismatch != Some(Mismatch::Outdated) {
                    record.require_path(node.id);
                } else if !(self.is_usable(node, mismatch)
                    || (name.is_bind() && mismatch == Some(Mismatch::Missing)))
                {
                    // The store has lost the ID of the awaited copy. Any unused one takes its place.
                    let id = u64::try_from(unused_id % u128::from(u64::MAX)).map_or(1, |it| it + 1);
                    record.require_copy(node.id, Stamp { id, generation }, generation);
                } else if stamp.generation > 0 {
                    record.require_copy(node.id, stamp, generation);
                }
            }
            let object =
                volume_object(&self.store, &name, &record, Some(ResourceId::new(unused_id)));
            if let Some(object) = object.filter(|_| record != self.store.volume(&name)) {
                self.put(object);
            }
        }
    }

    /// A takeover confirms the copies of the node that it makes the only manager. A wait because of a
    /// disk says nothing against the stamp of the copy.
    fn is_usable(&self, node: &Node, mismatch: Option<Mismatch>) -> bool {
        let managers = self.store.nodes().filter(|it| it.manager.is_some());
        match mismatch {
            None | Some(Mismatch::OtherDisk | Mismatch::Covered | Mismatch::AfterDiskError) => true,
            Some(Mismatch::Unconfirmed) => managers.map(|manager| manager.id).eq([node.id]),
            Some(Mismatch::Missing | Mismatch::Outdated) => false,
        }
    }

    /// Whether a node has returned with a newer copy of the task's data. Such a task does not show
    /// which definition wrote last.
    pub(super) fn is_outranked(&self, node: &Node, task: &Task, spec: &ServiceSpec) -> bool {
        let mut names = claimed_data(spec, task).into_iter();
        names
            .any(|name| stamp_on(node, &name).generation < self.store.volume(&name).lost_generation)
    }

    pub(super) fn stop_task(&mut self, id: TaskId) {
        if let Some(task) = self.store.task(id).filter(|it| it.is_active()) {
            let desired = TaskState::Shutdown;
            self.put(Object::Task(Box::new(Task { desired, ..Task::clone(task) })));
        }
    }

    /// The claim of the task's service, or else the first one that passes `filter` and that the task's
    /// constraints let it follow.
    fn followed_claim<'a>(
        &self,
        record: &'a VolumeRecord,
        task: &Task,
        filter: impl Fn(&Claim) -> bool,
    ) -> Option<&'a Claim> {
        let constraints = &task.spec.placement.constraints;
        let is_allowed = |claim: &Claim| {
            let node = self.store.node(claim.node);
            node.map_or(constraints.is_empty(), |it| satisfies_constraints(it, constraints))
        };
        let own = record.claim_of(task.service_name.as_str());
        own.or_else(|| record.claims.iter().find(|it| is_allowed(it) && filter(it)))
    }

    /// The claim on another node that a task's copy, with this stamp, has replaced.
    fn superseded_claim(
        &self,
        record: &VolumeRecord,
        task: &Task,
        node: NodeId,
        stamp: Stamp,
    ) -> Option<Claim> {
        let claim = self.followed_claim(record, task, |claim| {
            !record.is_claimed_on(node) && stamp.generation >= generation_of(record, claim).max(1)
        })?;
        (claim.node != node && !is_given_up(record, claim, stamp)).then(|| claim.clone())
    }

    /// Marks the claimed volumes that have left the node since the backup. Unlike a hold, the mark
    /// survives an update of the service ([`VolumeRecord::is_missing`]).
    pub(super) fn mark_missing_volumes(&mut self, node: &Node) {
        let missing = self.store.volumes().filter(|(name, _)| node.lacks_volume(name));
        for (name, mut record) in missing.collect::<Vec<_>>() {
            // The task of a provisional claim may have written before it ended.
            let has_ended = |id| self.store.task(id).is_none_or(|it| !it.is_active());
            let had_data =
                |claim: &Claim| claim.node == node.id && claim.provisional.is_none_or(has_ended);
            if !record.claims.iter().any(had_data) {
                continue;
            }
            // The claim of a removed service still protects a renamed one from a known loss.
            // Without a record of the copy, a new service goes to a node that has the volume.
            let removed = &node.description.removed_copies;
            let is_lost =
                record.copies.get(&node.id).is_some_and(|it| !it.was_removed(None, removed));
            let exists = |claim: &Claim| self.claiming_service(claim).is_some();
            record.drop_claims(|claim| had_data(claim) && !is_lost && !exists(claim));
            record.confirm(had_data);
            if record.claims.iter().any(had_data) {
                record.mark_missing(node.id);
            }
            self.put_volume(&name, &record);
        }
    }

    pub(super) fn put_volume(&mut self, name: &DataName, record: &VolumeRecord) {
        if let Some(object) = volume_object(&self.store, name, record, None) {
            self.put(object);
        }
    }
}

pub(super) fn stamp_on(node: &Node, name: &DataName) -> Stamp {
    node.volume(name).map_or_else(Stamp::default, |it| it.stamp)
}

fn newer_than_chosen(name: &DataName, node: &Node, chosen: &str) -> Hold {
    let (data, host) = (name.describe(), node.display_name());
    Hold::TwoCopies(format!("{data} is newer on {host} than the chosen copy on {chosen}"))
}

fn generation_of(record: &VolumeRecord, claim: &Claim) -> u64 {
    record.copies.get(&claim.node).map_or(0, |it| it.generation)
}

/// Whether a copy is older than the claimed one. A node that was away, or has an old disk image,
/// may still run a task on it.
fn is_given_up(record: &VolumeRecord, claim: &Claim, stamp: Stamp) -> bool {
    (1..generation_of(record, claim)).contains(&stamp.generation)
}

/// Why the task waits for the node's copy of this data. Its status names only the first such copy.
fn mismatch(node: &Node, task: &Task, name: &DataName) -> Option<Mismatch> {
    let Some(Condition::AwaitsData { name: first, mismatch }) = task.status.condition.clone()
    else {
        return None;
    };
    node.lacks_volume(name).then_some(Mismatch::Missing).or((first == *name).then_some(mismatch))
}
