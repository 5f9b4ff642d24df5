//! Makes the publications of some switchovers fail for good, and follows their rollbacks. The
//! scenario converges only if those switchovers return to the old holder by themselves.

use std::collections::{BTreeMap, BTreeSet};

use skep_logic::standby::io::Operation;
use skep_logic::volume_moves::io::Failure;
use skep_model::standby::{PromotionKind, Standby};
use skep_model::volume_copy::Stamp;

use super::hosts::require;
use crate::random::Stream;
use crate::swarm::World;

/// Both by the step of their phase `Publishing`.
#[derive(Debug, Default)]
pub(super) struct Switchovers {
    publishing: BTreeMap<u64, Standby>,
    rolled_back: BTreeSet<u64>,
}

impl World {
    pub(super) fn record_publication(&mut self, record: &Standby) {
        if record.promotion == PromotionKind::Planned {
            self.standbys.switchovers.publishing.insert(record.step, record.clone());
        }
    }

    pub(super) fn has_rolled_back(&self, step: u64) -> bool {
        self.standbys.switchovers.rolled_back.contains(&step)
    }

    /// Refuses the member at this position in one of four switchovers. There is no way back
    /// without the old holder, or once the user has forced the promotion with `--allow-damaged`, so
    /// the user then repairs the disk. Any publication can fail briefly.
    pub(super) fn check_destination(
        &mut self,
        operation: &Operation,
        position: usize,
    ) -> Result<(), Failure> {
        let is_forced =
            |it: &Standby| it.id == operation.id && it.promotion == PromotionKind::Damaged;
        let is_broken = self.standbys.switchovers.publishing.contains_key(&operation.step)
            && operation.step % 8 == position as u64
            && self.reference.store.node(operation.holder).is_some()
            && !self.reference.store.standbys().iter().any(is_forced);
        let fails_briefly = self.faults_enabled && self.random.one_in(Stream::StandbyOperations, 6);
        require(!is_broken && !fails_briefly, operation.standby, "the disk does not take the files")
    }

    /// The switchovers that have rolled back since the last call.
    pub(super) fn take_rollbacks(&mut self) -> Vec<Standby> {
        if self.standbys.switchovers.publishing.is_empty() {
            return Vec::new();
        }
        let (current, mut rollbacks) = (self.reference.store.standbys(), Vec::new());
        for (step, old) in std::mem::take(&mut self.standbys.switchovers.publishing) {
            let is_successor =
                |it: &Standby| it.id > step && it.name == old.name && it.node == old.node;
            if current.iter().any(|it| it.id == old.id) {
                self.standbys.switchovers.publishing.insert(step, old);
            } else if current.iter().any(is_successor) {
                self.standbys.switchovers.rolled_back.insert(step);
                self.count("switchovers that rolled back");
                if self.has_published_any(&old) {
                    self.count("rollbacks after a partial publication");
                }
                rollbacks.push(old);
            }
        }
        rollbacks
    }

    fn has_published_any(&self, record: &Standby) -> bool {
        self.machine_index(record.node).is_some_and(|machine| {
            let mut copies = self.machines[machine].runtime.volumes.copies.iter();
            copies.any(|(name, copy)| copy.stamp.id == Stamp::of_move(record.step, name).id)
        })
    }
}
