//! A simulated host's volumes and bind sources: their stamps and content, the claims, and moves.
//! It calls `model::volume_copy` at the same points as `skep_host::data::volume::claims`.

use std::collections::BTreeMap;

use skep_model::data_name::DataName;
use skep_model::volume::NodeVolume;
use skep_model::volume_copy::{Claims, Mismatch, Stamp, record_removal};

use super::standbys::hosts::{Replica, Restore};
use super::volumes::{IMAGE_PATH, image_owner};

/// What one container wrote to a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DataWrite {
    /// Unique in a run, and higher for later writes.
    pub serial: u64,
    /// The number of the service definition that the container had.
    pub definition: u64,
}

/// A host's copy of a volume.
#[derive(Clone, Debug)]
pub(crate) struct VolumeCopy {
    /// The default for a host path without a stamp.
    pub stamp: Stamp,
    /// Oldest first. The production code never sees it.
    pub content: Vec<DataWrite>,
}

/// A host's part in the latest move of a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Transfer {
    Copying,
    /// On the source: no container has used the volume since the final copy.
    Frozen,
    /// On the target: the final copy, which is not a volume yet.
    Staged(Vec<DataWrite>),
    Published,
    Removed,
    Aborted,
}

#[derive(Clone, Debug, Default)]
struct ClaimsFile {
    claims: Claims,
    removed: Vec<u64>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct VolumeDisk {
    pub copies: BTreeMap<DataName, VolumeCopy>,
    /// The stamps of bind sources whose files are gone.
    missing_binds: BTreeMap<DataName, Stamp>,
    last_bind_id: u64,
    /// With the ID of the move.
    pub transfers: BTreeMap<DataName, (u64, Transfer)>,
    /// Both by the name of the standby.
    pub replicas: BTreeMap<DataName, Replica>,
    pub restores: BTreeMap<DataName, Restore>,
    /// A leader has sent the claims since the daemon started.
    are_claims_confirmed: bool,
    /// The data that tasks may use before that.
    pub permitted: Vec<DataName>,
    /// In the daemon's memory.
    current: ClaimsFile,
    persisted: ClaimsFile,
}

impl VolumeDisk {
    /// Reads the claims when the daemon starts. No stamp has an ID just above `unused_id`.
    pub(crate) fn load_claims(&mut self, unused_id: u64) {
        (self.last_bind_id, self.permitted) = (unused_id, Vec::new());
        (self.current, self.are_claims_confirmed) = (self.persisted.clone(), false);
    }

    /// Replaces the claims in memory. Returns whether [`Self::persist_claims`] has work to do.
    pub(crate) fn set_claims(&mut self, claims: Claims) -> bool {
        self.are_claims_confirmed = true;
        let previous = std::mem::replace(&mut self.current.claims, claims);
        !(previous.is_empty() && self.current.claims.is_empty())
    }

    /// Writes the claims and the generations that they issue.
    pub(crate) fn persist_claims(&mut self) {
        self.persisted = self.current.clone();
        for name in self.persisted.claims.clone().keys().filter(|name| !name.is_bind()) {
            self.refresh(name);
        }
    }

    pub(crate) const fn persisted_claims(&self) -> &Claims {
        &self.persisted.claims
    }

    /// Whether a standby may have taken the claim while the daemon was down.
    pub(crate) fn is_unconfirmed(&self, name: &DataName) -> bool {
        let claim = self.current.claims.get(name);
        !self.permitted.contains(name)
            && claim.is_some_and(|it| it.is_unconfirmed(self.are_claims_confirmed))
    }

    /// Whether services may use this copy. `None` until a leader has sent the claims.
    pub(crate) fn is_claimed(&self, name: &DataName) -> Option<bool> {
        let claim = self.current.claims.get(name);
        self.are_claims_confirmed.then(|| claim.is_some_and(|it| it.superseded_by.is_none()))
    }

    /// Fails unless the volume is unclaimed, or is the claimed copy.
    pub(crate) fn check_claim(&mut self, name: &DataName) -> Result<(), Mismatch> {
        if self.is_unconfirmed(name) {
            let found = self.copies.get(name).map(|it| it.stamp);
            return Err(self.current.claims[name].while_unconfirmed(found, &self.current.removed));
        }
        if name.is_bind()
            && self.current.claims.contains_key(name)
            && !self.copies.contains_key(name)
        {
            return Err(Mismatch::Missing);
        }
        let found = self.refresh(name);
        self.current.claims.get(name).map_or(Ok(()), |it| it.check(found, &self.current.removed))
    }

    /// Reads a volume's stamp, after storing the generation that its claim issues.
    fn refresh(&mut self, name: &DataName) -> Option<Stamp> {
        let stamp = &mut self.copies.get_mut(name)?.stamp;
        let claim = self.current.claims.get(name).copied().unwrap_or_default();
        if stamp.id == 0 && claim.superseded_by.is_none() {
            self.last_bind_id += 1;
            stamp.id = self.last_bind_id;
        }
        *stamp = claim.raise(*stamp).unwrap_or(*stamp);
        Some(*stamp)
    }

    /// Stamps the claimed paths, and forgets unclaimed ones that are gone.
    pub(crate) fn refresh_binds(&mut self) {
        if self.are_claims_confirmed && self.persisted.claims == self.current.claims {
            for path in self.current.claims.clone().keys().filter(|name| name.is_bind()) {
                self.refresh(path);
            }
            self.missing_binds.retain(|path, _| self.current.claims.contains_key(path));
        }
    }

    /// The bind sources that the leader has told this host to set aside.
    pub(crate) fn superseded(&self) -> Vec<DataName> {
        let is_due = |(name, stamp): &(&DataName, Stamp)| {
            let claim = self.current.claims.get(*name).filter(|_| self.are_claims_confirmed);
            claim.is_some_and(|it| {
                it.superseded_by.is_some() && !it.has_standby && it.stamp.id == stamp.id
            })
        };
        self.stamps().filter(is_due).map(|(name, _)| name.clone()).collect()
    }

    fn stamps(&self) -> impl Iterator<Item = (&DataName, Stamp)> {
        let present = self.copies.iter().map(|(name, copy)| (name, copy.stamp));
        present
            .chain(self.missing_binds.iter().map(|(path, stamp)| (path, *stamp)))
            .filter(|(_, stamp)| stamp.id != 0)
    }

    /// Whether the host has files, a stamp or a claim under this name.
    pub(crate) fn knows(&self, name: &DataName) -> bool {
        self.copies.contains_key(name)
            || self.missing_binds.contains_key(name)
            || self.current.claims.contains_key(name)
    }

    /// The host's copy, which is an empty one if there is none. A new stamp has this ID.
    pub(crate) fn get_or_create(&mut self, name: &DataName, id: u64) -> &mut VolumeCopy {
        let stamp = self.missing_binds.remove(name).unwrap_or(Stamp { id, generation: 0 });
        self.copies.entry(name.clone()).or_insert(VolumeCopy { stamp, content: Vec::new() })
    }

    /// Deletes the files without telling the daemon. A bind source keeps its stamp.
    pub(crate) fn lose(&mut self, name: &DataName) {
        let lost = self.copies.remove(name).filter(|copy| name.is_bind() && copy.stamp.id != 0);
        self.missing_binds.extend(lost.map(|copy| (name.clone(), copy.stamp)));
    }

    /// Drops a copy and its stamp. No service mounts the name under which a real host keeps the files.
    pub(crate) fn discard(&mut self, name: &DataName) {
        self.copies.remove(name);
        self.missing_binds.remove(name);
    }

    /// `skep volume rm`, or `rm -rf` and `mkdir` for a bind source.
    pub(crate) fn remove(&mut self, name: &DataName) {
        if name.is_bind() {
            self.get_or_create(name, 0).content.clear();
        } else if let Some(copy) = self.copies.remove(name) {
            record_removal(&mut self.current.removed, &self.current.claims, name, copy.stamp);
        }
        self.persist_claims();
    }

    /// `skep volume import --replace`.
    pub(crate) fn import(&mut self, name: &DataName, id: u64, content: Vec<DataWrite>) {
        self.remove(name);
        self.discard(name);
        let ClaimsFile { claims, removed } = &mut self.current;
        let claimed = claims.get(name).filter(|it| it.superseded_by.is_none());
        let id = if name.is_bind() && claimed.is_none() { 0 } else { id };
        if let Some(claimed) = claimed {
            record_removal(removed, claims, name, claimed.stamp);
        }
        self.get_or_create(name, id).content = content;
        self.persist_claims();
    }

    /// The IDs of the copies that moves have published here or may still publish.
    pub(crate) fn moved_copies(&self) -> BTreeMap<DataName, u64> {
        let moved_copy = |(name, (move_id, transfer)): (&DataName, &(u64, Transfer))| {
            let id = Stamp::of_move(*move_id, name).id;
            let is_published = self.copies.get(name).is_some_and(|copy| copy.stamp.id == id);
            (matches!(transfer, Transfer::Staged(_)) || is_published).then(|| (name.clone(), id))
        };
        self.transfers.iter().filter_map(moved_copy).collect()
    }

    /// What the node reports: its volumes, and the IDs of the copies that the user has removed.
    pub(crate) fn report(&self) -> (Vec<NodeVolume>, Vec<u64>) {
        let describe = |(name, stamp): (&DataName, Stamp)| NodeVolume {
            name: name.clone(),
            local: true,
            stamp,
            image_path: image_owner(name).map_or("", |_| IMAGE_PATH).to_owned(),
            inode: if name.is_bind() { stamp.id } else { 0 },
        };
        (self.stamps().map(describe).collect(), self.current.removed.clone())
    }
}
