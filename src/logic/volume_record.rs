//! The stored record of a volume or bind source, and the transitions that change it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

use serde::{Deserialize, Serialize};
use skep_base::encoding::schema::Since;
use skep_base::encoding::wire::{self, Kind, WireError};
use skep_base::id::{NodeId, TaskId};
use skep_model::node::Node;
use skep_model::volume::{CLAIMS_MAX, Claim, NodeVolume};
use skep_model::volume_copy::{ClaimedCopy, Stamp};

const RECORD_BYTES_MAX: usize = 256 << 10;
const VERSION: u16 = 1;

/// Where the data of one name is. It outlives tasks and services. Other modules can read its
/// [`RecordFields`], but not write them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VolumeRecord(RecordFields);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordFields {
    /// At most one for each service name, oldest first. They name different nodes only where
    /// constraints placed the services apart.
    pub claims: Vec<Claim>,
    /// The stored form of both [`VolumeRecord::is_released`] and [`VolumeRecord::is_missing`].
    pub released: BTreeSet<NodeId>,
    /// The copy that the claims on each node refer to, once a task may have used it.
    #[serde(with = "Since::<7>")]
    pub copies: BTreeMap<NodeId, ClaimedCopy>,
    /// The highest generation that this store has issued or taken into account.
    #[serde(with = "Since::<7>")]
    pub generation: u64,
    /// As in [`NodeVolume::image_path`].
    #[serde(with = "Since::<7>")]
    pub image_path: String,
    /// The highest generation of a copy whose history this store has lost. No generation that the
    /// store issues outranks that copy until the user has released it.
    #[serde(with = "Since::<7>")]
    pub lost_generation: u64,
    /// A service writes data to this bind source, so a copy that it leaves becomes outdated.
    #[serde(with = "Since::<11>")]
    pub is_written: bool,
    /// The released nodes that have to set their copy of this bind source aside.
    #[serde(with = "Since::<11>")]
    pub superseded: BTreeSet<NodeId>,
    /// The log index at which the user last chose a copy, or 0. A merge does not undo that choice.
    #[serde(with = "Since::<11>")]
    pub chosen_at: u64,
}

impl Deref for VolumeRecord {
    type Target = RecordFields;

    fn deref(&self) -> &RecordFields {
        &self.0
    }
}

impl VolumeRecord {
    /// Whether a service has claimed this node's copy.
    #[must_use]
    pub fn is_claimed_on(&self, node: NodeId) -> bool {
        self.claims.iter().any(|claim| claim.node == node)
    }

    #[must_use]
    pub fn claim_of(&self, service: &str) -> Option<&Claim> {
        self.claims.iter().find(|claim| claim.service == service)
    }

    /// Whether this node's copy was given up. It no longer attracts or holds up tasks.
    #[must_use]
    pub fn is_released(&self, node: NodeId) -> bool {
        self.released.contains(&node) && !self.is_claimed_on(node)
    }

    /// Whether a restore found that the claim's node no longer has the volume. Tasks then wait
    /// until the user releases the claim or the node reports the volume again.
    #[must_use]
    pub(crate) fn is_missing(&self, claim: &Claim) -> bool {
        self.released.contains(&claim.node)
    }

    /// Replaces a service's claim. If the record is full, the service follows the others.
    pub(crate) fn claim(&mut self, service: &str, node: &Node, provisional: Option<TaskId>) {
        self.drop_claims(|claim| claim.service == service);
        if self.claims.len() < CLAIMS_MAX {
            let (service, node_name) = (service.to_owned(), node.display_name());
            self.0.claims.push(Claim { service, node: node.id, node_name, provisional });
            self.reinstate(|other| other == node.id);
        }
    }

    /// Makes provisional claims permanent, because their tasks may have written.
    pub(crate) fn confirm(&mut self, matches: impl Fn(&Claim) -> bool) {
        self.0.claims.iter_mut().filter(|it| matches(it)).for_each(|it| it.provisional = None);
    }

    /// Drops claims that protect no data.
    pub(crate) fn drop_claims(&mut self, matches: impl Fn(&Claim) -> bool) {
        self.0.claims.retain(|claim| !matches(claim));
    }

    /// Gives the claims on `from` to `to`, for a move, a promotion or the user's choice.
    pub(crate) fn transfer(&mut self, from: NodeId, to: NodeId, to_name: &str) {
        for claim in self.0.claims.iter_mut().filter(|claim| claim.node == from) {
            (claim.node, claim.node_name, claim.provisional) = (to, to_name.to_owned(), None);
        }
        self.0.released.insert(from);
        self.reinstate(|node| node == to);
    }

    /// Gives up a node's copy, with the claims on it.
    pub(crate) fn release(&mut self, node: NodeId) {
        self.drop_claims(|claim| claim.node == node);
        self.0.copies.remove(&node);
        self.0.released.insert(node);
    }

    /// Has a node set its released copy of a written bind source aside.
    pub(crate) fn supersede(&mut self, node: NodeId) {
        if self.is_written && self.is_released(node) {
            self.0.superseded.insert(node);
        }
    }

    /// Records that a claimed node lacks the volume ([`Self::is_missing`]).
    pub(crate) fn mark_missing(&mut self, node: NodeId) {
        self.0.released.insert(node);
    }

    /// Undoes [`Self::release`], [`Self::supersede`] and [`Self::mark_missing`] for these nodes.
    pub(crate) fn reinstate(&mut self, matches: impl Fn(NodeId) -> bool) {
        self.0.released.retain(|node| !matches(*node));
        self.0.superseded.retain(|node| !matches(*node));
    }

    /// Requires the copy with this stamp on a node, and has the node store `generation` with it.
    pub(crate) fn require_copy(&mut self, node: NodeId, stamp: Stamp, generation: u64) {
        self.0.copies.insert(node, ClaimedCopy { stamp, generation, ..<_>::default() });
        self.observe_generation(generation);
    }

    /// Requires the copy with this stamp on a node, and gives it the next generation.
    pub(crate) fn issue_generation(&mut self, node: NodeId, stamp: Stamp) {
        self.require_copy(node, stamp, self.generation.max(stamp.generation).saturating_add(1));
    }

    /// Requires a bind source to exist on a node, until the node reports its stamp.
    pub(crate) fn require_path(&mut self, node: NodeId) {
        self.0.copies.entry(node).or_default();
    }

    /// Stops requiring a certain copy on these nodes. A claim takes the next one that is reported.
    pub(crate) fn forget_copies(&mut self, matches: impl Fn(NodeId) -> bool) {
        self.0.copies.retain(|node, _| !matches(*node));
    }

    /// Makes the next generation higher than one that a node has.
    pub(crate) fn observe_generation(&mut self, generation: u64) {
        self.0.generation = self.generation.max(generation);
    }

    /// Records a generation that was issued at a time which the store has lost.
    pub(crate) fn observe_lost_generation(&mut self, generation: u64) {
        self.0.lost_generation = self.lost_generation.max(generation);
    }

    pub(crate) const fn set_chosen_at(&mut self, index: u64) {
        self.0.chosen_at = index;
    }

    pub(crate) const fn set_written(&mut self, is_written: bool) {
        self.0.is_written = is_written;
    }

    /// Records the image's path that the volume keeps, unless one is known.
    pub(crate) fn observe_image_path(&mut self, path: &str) {
        if self.image_path.is_empty() {
            path.clone_into(&mut self.0.image_path);
        }
    }

    /// Follows what a claimed node reports: a first copy, a raised generation, or a removal.
    pub(crate) fn follow_report(&mut self, node: &Node, copy: Option<&NodeVolume>) {
        let (found, removed) = (copy.map(|it| it.stamp), &node.description.removed_copies);
        self.0.copies.retain(|id, it| *id != node.id || !it.was_removed(found, removed));
        let Some(NodeVolume { stamp, image_path, .. }) = copy else { return };
        self.observe_image_path(image_path);
        match self.copies.get(&node.id).copied().filter(|it| it.stamp.id != 0) {
            None => self.issue_generation(node.id, *stamp),
            Some(claimed) if claimed.check(found, removed).is_ok() => {
                if stamp.generation > claimed.generation {
                    self.observe_lost_generation(stamp.generation);
                }
                self.require_copy(node.id, *stamp, claimed.generation.max(stamp.generation));
            }
            Some(_) => {}
        }
    }

    /// Forgets data that has neither a claim nor a copy. An old disk image may bring a copy back,
    /// which must not outrank new data of that name. A first generation cannot, so it is forgotten
    /// if the user has just removed the data.
    pub(crate) fn forget_data(&mut self, was_removed: bool) {
        (self.0.image_path, self.0.is_written, self.0.chosen_at) = (String::new(), false, 0);
        if was_removed && self.generation == 1 {
            (self.0.generation, self.0.lost_generation) = (0, 0);
        }
    }

    /// The payload of the store resource.
    ///
    /// # Errors
    /// When the record is too large.
    pub(crate) fn encode(&self) -> Result<Vec<u8>, WireError> {
        wire::encode(Kind::VOLUME_RECORD, VERSION, &self.0, RECORD_BYTES_MAX)
    }

    /// Reads the payload of a store resource.
    ///
    /// # Errors
    /// When the payload is malformed or of an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        wire::split(bytes, RECORD_BYTES_MAX)?.0.decode(Kind::VOLUME_RECORD, VERSION).map(Self)
    }
}

#[cfg(test)]
mod tests {
    use skep_base::hex;

    use super::*;

    impl From<RecordFields> for VolumeRecord {
        fn from(fields: RecordFields) -> Self {
            Self(fields)
        }
    }

    #[test]
    fn the_record_has_golden_bytes() {
        let claim = |service: &str, provisional| Claim {
            service: service.to_owned(),
            node: NodeId::new(2),
            node_name: "pi2".to_owned(),
            provisional,
        };
        let claims = vec![claim("db", None), claim("backup", Some(TaskId::new(7)))];
        let record = VolumeRecord(RecordFields {
            claims,
            released: [NodeId::new(3)].into(),
            ..<_>::default()
        });
        let bytes = record.encode().unwrap();
        let text = hex::encode(&bytes);
        expect_test::expect_file!["../../tests/data/wire/volume-record-1.hex"]
            .assert_eq(&format!("{text}\n"));
        assert_eq!(VolumeRecord::decode(&bytes), Ok(record));
    }
}
