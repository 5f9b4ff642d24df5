//! Brings the standbys of an older store in line with the copies that a surviving node has.

use super::Merge;
use crate::base::id::{NodeId, ResourceId};
use crate::logic::restore::resource_object;
use crate::model::local_data::overlaps;
use crate::model::standby::{
    Copied, Freshness, LEVEL, Phase, RESOURCE_KIND, ReportedCopy, STANDBYS_MAX, Standby,
};
use crate::model::volume::{self, is_bind};
use crate::model::volume_move::EPOCH_SHIFT;

impl Merge {
    pub(super) fn add_standbys(&mut self, node: NodeId, copies: &[ReportedCopy]) {
        if self.level < LEVEL {
            return;
        }
        for copy in copies.iter().take(STANDBYS_MAX) {
            let mut stored = self.store.standbys().into_iter();
            let known = stored.rfind(|it| it.node == node && it.name == copy.name);
            match (copy.promotion, known) {
                (_, Some(it)) if it.id == copy.id && it.phase == Phase::Publishing => {}
                (_, Some(it)) if it.id > copy.id => {}
                (None, known) => self.add_standby(node, copy, known),
                (Some(step), None) if step % (1 << EPOCH_SHIFT) < self.record.index => {}
                (Some(_), known) => {
                    self.mark_replaced_binds(&copy.data, node);
                    known.into_iter().for_each(|it| self.remove_standby(it));
                }
            }
        }
    }

    /// Stores a copy so that the user can promote it, unless `known` already describes it.
    fn add_standby(&mut self, node: NodeId, copy: &ReportedCopy, known: Option<Standby>) {
        let ReportedCopy { id, name, holder, data, .. } = copy.clone();
        let stored = self.store.standbys();
        let is_described = |it: &Standby| {
            it.id == id
                && (it.phase != Phase::Copying
                    || (it.node, &it.name) != (node, &name)
                    || (it.copied.data == data && it.copied.freshness != Freshness::Incomplete))
        };
        if stored.iter().any(is_described) || (known.is_none() && stored.len() >= STANDBYS_MAX) {
            return;
        }
        self.mark_replaced_binds(&data, holder);
        let settings = stored.iter().find(|it| it.name == name).map(|it| it.settings);
        known.into_iter().filter(|it| it.id != id).for_each(|it| self.remove_standby(it));
        self.put_standby(&Standby {
            id,
            step: id,
            name,
            node,
            settings: settings.unwrap_or_default(),
            copied: Copied { holder, data, images: <_>::default(), freshness: Freshness::Behind },
            phase: Phase::Copying,
            error: String::new(),
            is_unconfirmed: true,
        });
    }

    /// Makes the tasks wait whose bind source was last in use on another node. A volume needs no
    /// mark, because its generation shows that.
    fn mark_replaced_binds(&mut self, data: &[String], holder: NodeId) {
        let is_copied = |path: &str| is_bind(path) && data.iter().any(|it| overlaps(it, path));
        let binds = Vec::from_iter(self.store.volumes().filter(|(path, _)| is_copied(path)));
        for (path, mut record) in binds {
            // A claim that has changed since follows a running task or the user's choice.
            let resource = self.store.resource_named(volume::RESOURCE_KIND, &path);
            if resource.is_some_and(|it| it.meta.version < self.record.index)
                && !record.is_claimed_on(holder)
            {
                record.released.extend(record.claims.iter().map(|it| it.node));
                self.put_volume(&path, &record);
            }
        }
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
