//! Accidents with data: a disk loses a volume or goes back to an older image, the store goes back
//! ([`super::stale_store`]), and nodes return late. [`super::data_history`] has the invariants.
//!
//! A disk fails only while the current data on it has its generation. Between a copy's first write
//! and the leader's answer, nothing outside that disk identifies the copy.

use std::collections::BTreeMap;

use skep_base::id::NodeId;
use skep_base::time::{Span, Time};
use skep_model::data_name::DataName;

use super::data_user::VOLUMES;
use super::runtime::SimRuntime;
use super::stale_store::{Backup, StoreAccident};
use super::{Event, World};
use crate::net::Partition;
use crate::random::Stream;
use crate::trace::trace;

/// Interval between chances of an accident, and between checks of the exemptions.
const TICK_INTERVAL: Span = Span::from_secs(1);

/// The counters that a run of many seeds must raise.
pub(crate) const REQUIRED_EVENTS: &[&str] = &[
    "renames",
    "refused deploys",
    "choices before a merge",
    "starts on a bind",
    "starts on an image volume",
    "stale files at a bind's path",
    "published moves of binds",
    "binds set aside",
    "ups after a down",
    "relocations with a device",
    "relocations with one platform",
    "published volume moves",
    "imports",
    "volumes removed",
    "releases",
    "releases with a choice",
    "restores",
    "clusters forced",
    "managers from an old image",
    "claims lost with a store",
    "late nodes",
    "volumes lost",
    "workers from an old image",
    "prepares without the claimed copy",
    "held services updated",
    "starts on the current data",
];

#[derive(Default)]
pub(super) struct Accidents {
    images: BTreeMap<NodeId, DiskImage>,
    /// What is yet to happen to the store.
    pub store_accident: Option<StoreAccident>,
    pub backup: Option<Backup>,
}

/// A copy of a host's tasks and volumes, taken while it was off.
pub(super) struct DiskImage {
    taken_at: Time,
    runtime: SimRuntime,
}

impl World {
    pub(super) fn accident_tick(&mut self) {
        self.schedule(TICK_INTERVAL, Event::AccidentTick);
        self.expire_exemptions();
        if !self.faults_enabled {
            return;
        }
        self.step_store_accident();
        let machine = self.random.index(Stream::Accidents, self.machines.len());
        let it = &self.machines[machine];
        if !it.is_up() || !it.has_joined() {
            return;
        }
        let (node, is_worker) = (it.id, !it.can_manage);
        match self.random.below(Stream::Accidents, 60) {
            0 | 1 if is_worker => {
                self.power_off(machine);
                self.accidents.images.insert(node, self.take_image(machine));
            }
            2..=4 if is_worker && self.accidents.images.contains_key(&node) => {
                self.power_off(machine);
                if self.has_only_identified_data(node) {
                    let image = self.accidents.images.remove(&node).unwrap();
                    self.apply_image(machine, image);
                    self.count("workers from an old image");
                    self.maybe_disconnect(machine, 30);
                }
            }
            5 | 6 => self.lose_volume(machine),
            7 if is_worker => self.maybe_disconnect(machine, 60),
            8 | 9 => VOLUMES
                .map(DataName::new)
                .iter()
                .for_each(|name| self.add_stale_files(machine, name)),
            _ => {}
        }
    }

    pub(super) fn power_off(&mut self, machine: usize) {
        let downtime = Span::from_millis(100 + self.random.below(Stream::Accidents, 3_000));
        self.crash(machine, true, downtime);
    }

    /// Cuts a host off from the others for up to this many seconds, in half of the calls.
    fn maybe_disconnect(&mut self, machine: usize, seconds: u64) {
        if self.random.one_in(Stream::Accidents, 2) {
            let span = Span::from_secs(1 + self.random.below(Stream::Accidents, seconds));
            self.disconnect(machine, span);
        }
    }

    pub(super) fn disconnect(&mut self, machine: usize, span: Span) {
        trace!(self.now, "{machine} is disconnected for {span:?}");
        self.last_partition_id += 1;
        self.net.add_partition(self.last_partition_id, Partition::Halves { side: 1 << machine });
        self.schedule(span, Event::Heal(self.last_partition_id));
    }

    pub(super) fn take_image(&self, machine: usize) -> DiskImage {
        trace!(self.now, "the disk of {machine} is copied");
        DiskImage { taken_at: self.now, runtime: self.machines[machine].runtime.clone() }
    }

    pub(super) fn apply_image(&mut self, machine: usize, image: DiskImage) {
        trace!(self.now, "the disk of {machine} goes back to {:?}", image.taken_at);
        let before = self.writes_on(machine);
        self.machines[machine].runtime.roll_back(image.runtime);
        self.record_old_image(machine, image.taken_at, &before);
    }

    fn lose_volume(&mut self, machine: usize) {
        let names: Vec<_> = self.machines[machine].runtime.volumes.copies.keys().cloned().collect();
        let Some(name) = self.random.pick(Stream::Accidents, &names) else { return };
        self.power_off(machine);
        if self.has_only_identified_data(self.machines[machine].id) {
            trace!(self.now, "{machine} loses {name}");
            self.machines[machine].runtime.volumes.lose(&name);
            self.count("volumes lost");
            self.maybe_disconnect(machine, 30);
        }
    }
}
