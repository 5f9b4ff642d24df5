//! Brings the standbys of an older store in line with the copies that a surviving node has.
//!
//! After a takeover, the services wait for the node that took over, or for a promotion. The old
//! node's return can hold them once more, so that the user has to deploy again.

use skep_base::id::{NodeId, ResourceId};
use skep_model::data_name::DataName;
use skep_model::node::{Node, NodeDescription};
use skep_model::object::Object;
use skep_model::problem::Problem;
use skep_model::standby::{
    Copied, Freshness, Phase, RESOURCE_KIND, ReportedCopy, STANDBYS_MAX, Standby,
};
use skep_model::standby_history::{self, History};
use skep_model::status::Hold;
use skep_model::task::Task;
use skep_model::volume::{self, NODE_VOLUMES_MAX, NodeVolume};
use skep_model::volume_move::{EPOCH_SHIFT, GROUP_MAX};

use super::Merge;
use super::claims::stamp_on;
use crate::data::mounted_names;
use crate::restore::resource_object;

impl Merge {
    pub(super) fn add_standbys(&mut self, node: NodeId, copies: &[ReportedCopy]) {
        for copy in copies.iter().take(STANDBYS_MAX).filter(|it| it.data.len() <= GROUP_MAX) {
            let Some(record) = self.lost_record(node, copy) else { continue };
            let holder = record.copied.holder;
            if holder != node {
                self.describe_holder(copy);
            }
            self.follow_holder(copy, holder);
            let is_replaced = |it: &Standby| {
                it.id < record.id
                    && it.name == record.name
                    && [record.node, holder].contains(&it.node)
            };
            self.store
                .standbys()
                .into_iter()
                .filter(is_replaced)
                .for_each(|it| self.remove_standby(it));
            self.put_standby(&record);
        }
    }

    /// The record that a copy implies, unless the store has that one or a later one.
    fn lost_record(&self, node: NodeId, copy: &ReportedCopy) -> Option<Standby> {
        let (stored, data) = (self.store.standbys(), Vec::from_iter(copy.data.keys().cloned()));
        let same = stored.iter().find(|it| it.id == copy.id);
        let is_known = match (same, copy.promotion) {
            (Some(it), _) if (it.node, &it.name) != (node, &copy.name) => true,
            (Some(it), Some(_)) => matches!(it.phase, Phase::Publishing | Phase::Removing),
            (Some(it), None) => {
                !it.phase.is_copying()
                    || (it.copied.data == data && it.copied.freshness != Freshness::Incomplete)
            }
            (None, step) => step.unwrap_or(copy.id) % (1 << EPOCH_SHIFT) < self.record.index,
        };
        // After a promotion, the two nodes have swapped their roles.
        let (id, standby, holder, freshness) = match copy.promotion {
            Some(step) => (step, copy.holder, node, Freshness::Incomplete),
            None => (copy.id, node, copy.holder, Freshness::Behind),
        };
        let mut named = stored.iter().filter(|it| it.name == copy.name);
        let is_superseded = named.clone().any(|it| {
            it.id > id && (copy.promotion.is_some() || [it.node, it.copied.holder].contains(&node))
        });
        // The report of the other node has already led to this standby, under another id.
        let is_confirmed = named.clone().any(|it| {
            (it.node, it.copied.holder, &it.copied.data) == (standby, holder, &data)
                && (it.phase, it.copied.freshness) == (Phase::Copying, Freshness::Incomplete)
                && (it.id < id && !it.is_unconfirmed)
        });
        let earlier = named.next();
        let has_kept_history = copy.has_kept_history && self.level >= standby_history::LEVEL;
        (!is_known && !is_superseded && stored.len() < STANDBYS_MAX).then(|| Standby {
            wanted: Vec::new(),
            request: None,
            id,
            step: id,
            name: copy.name.clone(),
            node: standby,
            settings: earlier.map(|it| it.settings).unwrap_or_default(),
            copied: Copied { holder, data, images: <_>::default(), freshness },
            phase: Phase::Copying,
            error: Problem::default(),
            error_kind: None,
            is_unconfirmed: !is_confirmed,
            promotion: <_>::default(),
            history: if has_kept_history { History::kept_on(node) } else { History::default() },
            excluded: earlier
                .iter()
                .flat_map(|it| &it.excluded)
                .filter(|it| !copy.data.contains_key(*it))
                .cloned()
                .collect(),
        })
    }

    /// Records the copies of a holder that has not returned, as it would have reported them.
    fn describe_holder(&mut self, copy: &ReportedCopy) {
        let known = self.store.node(copy.holder).filter(|it| self.record.pending.contains(&it.id));
        let Some(known) = known.cloned() else { return };
        let mut holder = Node::clone(&known);
        for (name, stamp) in &copy.data {
            let is_valid = if name.is_bind() {
                name.as_str().len() <= 4_096
            } else {
                name.as_str().len() < 256
            };
            if is_valid && stamp.generation > stamp_on(&known, name).generation {
                let NodeDescription { binds, volumes, .. } = &mut holder.description;
                let volumes = if name.is_bind() { binds } else { volumes.get_or_insert_default() };
                volumes.retain(|it| it.name != *name);
                let volume =
                    NodeVolume { name: name.clone(), local: true, stamp: *stamp, ..<_>::default() };
                volumes.insert(volumes.partition_point(|it| it.name < *name), volume);
                volumes.truncate(NODE_VOLUMES_MAX);
            }
        }
        if holder != *known {
            self.record_lost_generations(&holder, Some(&known));
            self.put(Object::Node(Box::new(holder)));
        }
    }

    /// Repeats the switch of the claims that the store has lost.
    fn follow_holder(&mut self, copy: &ReportedCopy, holder: NodeId) {
        let node = self.store.node(holder).cloned();
        let host = node.as_ref().map_or_else(|| holder.to_string(), |it| it.display_name());
        for (name, mut record) in Vec::from_iter(self.store.volumes()) {
            let is_copied = copy.data.keys().any(|it| it.contains(&name));
            let Some(old) = record.claims.first().filter(|_| is_copied).map(|it| it.node) else {
                continue;
            };
            let copied = copy.data.get(&name).copied().unwrap_or_default();
            let stamp = node.as_ref().map_or(copied, |it| stamp_on(it, &name));
            let is_newer = if name.is_bind() && stamp.generation == 0 {
                // A claim that has changed since follows a running task or the user's choice.
                let resource = self.store.resource_named(volume::RESOURCE_KIND, name.as_str());
                resource.is_some_and(|it| it.meta.version < self.record.index)
            } else {
                stamp.generation > record.generation && stamp.generation >= record.lost_generation
            };
            if !is_newer
                || record.is_claimed_on(holder)
                || self.is_chosen_elsewhere(&record, holder)
            {
                continue;
            }
            for claim in record.claims.iter().filter(|it| it.node == old) {
                let service = self.claiming_service(claim);
                if let Some(id) = service.filter(|it| it.hold().is_none()).map(|it| it.id) {
                    self.set_hold(id, Some(Hold::TaskEnded));
                }
            }
            record.transfer(old, holder, &host);
            record.release(old);
            record.require_copy(holder, stamp, stamp.generation);
            // Only the holder itself reports the inode number that reveals a shared file system.
            if stamp.generation > 0
                && node.iter().filter_map(|it| it.volume(&name)).any(|it| it.inode != 0)
            {
                record.supersede(old);
            }
            self.put_volume(&name, &record);
        }
    }

    /// Whether a promotion since the restore has given `holder` a bind source that has no
    /// generation on `node`.
    pub(super) fn was_taken_over(&self, name: &DataName, node: &Node, holder: NodeId) -> bool {
        let epoch = self.store.cluster().map(|it| it.epoch);
        let has_swapped = |it: &Standby| {
            (it.node, it.copied.holder) == (node.id, holder) && Some(it.id >> EPOCH_SHIFT) == epoch
        };
        name.is_bind()
            && stamp_on(node, name).generation == 0
            && self.store.standbys().iter().any(|it| it.covers(name) && has_swapped(it))
    }

    /// Whether the user has promoted a standby of the node's data since the store went back.
    pub(super) fn is_promoted_away(&self, name: &DataName, node: NodeId) -> bool {
        let record = self.store.volume(name);
        record.chosen_at >= self.own_from
            && self.is_chosen_elsewhere(&record, node)
            && record.is_released(node)
            && self.store.standbys().iter().any(|it| it.covers(name) && it.node == node)
    }

    /// Whether a task that the store lacks uses such data. Its node then stops it.
    pub(super) fn is_taken_over(&self, node: NodeId, task: &Task) -> bool {
        self.store.task(task.id).is_none()
            && self.service_of(task).is_some()
            && mounted_names(task).any(|name| self.is_promoted_away(&name, node))
    }

    /// Its node deletes no files of a later standby, and none that a promotion has taken.
    fn remove_standby(&mut self, record: Standby) {
        self.put_standby(&Standby { phase: Phase::Removing, ..record });
    }

    fn put_standby(&mut self, record: &Standby) {
        let name = record.id.to_string();
        let unused = ResourceId::new(record.node.0.0 ^ (u128::from(record.id) << 64) ^ 1);
        let id = self.store.resource_named(RESOURCE_KIND, &name).map_or(unused, |it| it.id);
        match record.encode() {
            Ok(payload) => self.put(resource_object(id, RESOURCE_KIND, &name, payload)),
            Err(error) => log::warn!("cannot keep a standby of node {}: {error}", record.node),
        }
    }
}
