//! Checks that a lease stops a task only after an outage as long as its failover delay allows.

use std::collections::BTreeMap;

use skep_base::id::TaskId;
use skep_base::time::Span;
use skep_model::service::OnDisconnect;
use skep_model::standby::Standby;
use skep_model::task::{LEASE, LEASE_MARGIN};

use super::group_of;
use crate::faults::count;
use crate::swarm::World;
use crate::swarm::volumes::volume_of;

/// The stop grace period of a spec that has none.
const DEFAULT_GRACE: Span = Span::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Leases {
    /// The shortest failover delay of each task's data since the task was created.
    delays: BTreeMap<TaskId, Span>,
    /// The longest time that each task has run without contact with a leader, on its host's clock.
    outages: BTreeMap<TaskId, Span>,
}

impl World {
    /// Follows the committed settings. `replaced` has the records that the new entries changed.
    pub(super) fn record_failover_delays(&mut self, replaced: Vec<Standby>) {
        let store = &self.reference.store;
        let records = [store.standbys(), replaced].concat();
        for task in store.tasks().filter(|it| it.is_active()) {
            let group = volume_of(task).map(|it| group_of(&it));
            let records = records.iter().filter(|it| Some(group_of(&it.name)) == group);
            for delay in records.filter_map(|it| it.settings.failover_after) {
                let shortest = self.standbys.leases.delays.entry(task.id).or_insert(delay);
                *shortest = delay.min(*shortest);
            }
        }
    }

    /// Measures the host's current outage. Call this before its lease is renewed.
    pub(in crate::swarm) fn record_outage(&mut self, machine: usize) {
        let host = &self.machines[machine];
        let Some(until) = host.runtime.lease.filter(|_| self.scenario.standbys) else { return };
        let outage = (host.clock.mono(self.now) + LEASE).since(until);
        for (id, task) in host.runtime.running() {
            let longest = self.standbys.leases.outages.entry(id).or_default();
            let is_first_long_outage =
                *longest <= LEASE + LEASE_MARGIN && outage > LEASE + LEASE_MARGIN;
            *longest = outage.max(*longest);
            let survives = task.lease().is_some_and(|it| outage < it.stop_after());
            let survives = u64::from(survives && is_first_long_outage);
            count(&mut self.counts, "outages that an extended lease outlasted", survives);
        }
    }

    /// Checks a stop signal from a worker or a shim.
    pub(in crate::swarm) fn invariant_a_short_outage_stops_no_task(
        &mut self,
        machine: usize,
        id: TaskId,
    ) {
        if !self.scenario.standbys || self.machines[machine].runtime.pid(id).is_none() {
            return;
        }
        self.record_outage(machine);
        let (store, leases) = (&self.reference.store, &self.standbys.leases);
        let is_member = store.node(self.machines[machine].id).is_some();
        let task = store.task(id).filter(|it| is_member && it.is_active());
        let Some(task) = task.filter(|it| it.spec.on_disconnect == OnDisconnect::Keep) else {
            return;
        };
        let Some(delay) = leases.delays.get(&id) else { return };
        let grace = task.spec.container.stop_grace.unwrap_or(DEFAULT_GRACE);
        let tolerated = Span(delay.0.saturating_sub(grace.0).max(delay.0 / 2));
        let outage = leases.outages.get(&id).copied().unwrap_or_default();
        assert!(
            outage >= tolerated,
            "invariant_a_short_outage_stops_no_task: {id} on {machine} after {outage:?} of {delay:?}"
        );
        self.count("stops by an extended lease");
    }
}
