//! A simulated host's volumes: their stamps and content, the node's claims, and the state of moves.
//! It calls `model::volume_copy` at the same points as `host::runtime::volume::claims`.

use skep::base::collections::BTreeMap;
use skep::model::volume::NodeVolume;
use skep::model::volume_copy::{Claims, Mismatch, Stamp, record_removal};

use super::standbys::hosts::{Replica, Restore};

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
    pub copies: BTreeMap<String, VolumeCopy>,
    /// With the ID of the move.
    pub transfers: BTreeMap<String, (u64, Transfer)>,
    /// Both by the name of the standby.
    pub replicas: BTreeMap<String, Replica>,
    pub restores: BTreeMap<String, Restore>,
    /// A leader has sent the claims since the daemon started.
    are_claims_confirmed: bool,
    /// In the daemon's memory.
    current: ClaimsFile,
    persisted: ClaimsFile,
}

impl VolumeDisk {
    /// Reads the claims when the daemon starts.
    pub(crate) fn load_claims(&mut self) {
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
        for name in self.persisted.claims.clone().keys() {
            self.refresh(name);
        }
    }

    pub(crate) const fn persisted_claims(&self) -> &Claims {
        &self.persisted.claims
    }

    /// Whether a standby may have taken the claim while the daemon was down.
    pub(crate) fn is_unconfirmed(&self, name: &str) -> bool {
        !self.are_claims_confirmed && self.current.claims.get(name).is_some_and(|it| it.has_standby)
    }

    /// Fails unless the volume is unclaimed, or is the claimed copy.
    pub(crate) fn check_claim(&mut self, name: &str) -> Result<(), Mismatch> {
        if self.is_unconfirmed(name) {
            return Err(Mismatch::Unconfirmed);
        }
        let found = self.refresh(name);
        self.current.claims.get(name).map_or(Ok(()), |it| it.check(found, &self.current.removed))
    }

    /// Reads a volume's stamp, after storing the generation that its claim issues.
    fn refresh(&mut self, name: &str) -> Option<Stamp> {
        let stamp = &mut self.copies.get_mut(name)?.stamp;
        *stamp = self.current.claims.get(name).and_then(|it| it.raise(*stamp)).unwrap_or(*stamp);
        Some(*stamp)
    }

    /// The host's copy, which is a new one with this ID if there is none.
    pub(crate) fn get_or_create(&mut self, name: &str, id: u64) -> &mut VolumeCopy {
        let empty = VolumeCopy { stamp: Stamp { id, generation: 0 }, content: Vec::new() };
        self.copies.entry(name.to_owned()).or_insert(empty)
    }

    /// `skep volume rm`.
    pub(crate) fn remove(&mut self, name: &str) {
        if let Some(copy) = self.copies.remove(name) {
            record_removal(&mut self.current.removed, &self.current.claims, name, copy.stamp);
        }
        self.persist_claims();
    }

    /// `skep volume import --replace`.
    pub(crate) fn import(&mut self, name: &str, id: u64, content: Vec<DataWrite>) {
        self.remove(name);
        let ClaimsFile { claims, removed } = &mut self.current;
        if let Some(claimed) = claims.get(name) {
            record_removal(removed, claims, name, claimed.stamp);
        }
        self.get_or_create(name, id).content = content;
        self.persist_claims();
    }

    /// What the node reports: its volumes, and the IDs of the copies that the user has removed.
    pub(crate) fn report(&self) -> (Vec<NodeVolume>, Vec<u64>) {
        let describe = |(name, copy): (&String, &VolumeCopy)| NodeVolume {
            name: name.clone(),
            local: true,
            stamp: copy.stamp,
            ..<_>::default()
        };
        (self.copies.iter().map(describe).collect(), self.current.removed.clone())
    }
}
