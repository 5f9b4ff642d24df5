//! Everything that writes to the shop's database. A write succeeds if the gates on the hosts admit
//! it, whatever the store or the proxies say.

use skep_base::id::TaskId;
use skep_model::rollout::Gate;
use skep_model::task::Task;

use super::TICK;
use super::user::{APP, DATABASE, MIGRATION};
use crate::swarm::volumes::definition_of;
use crate::swarm::{Event, World};
use crate::trace::trace;

impl World {
    /// The host and the task of a running database.
    pub(super) fn database(&self) -> Option<(usize, TaskId)> {
        let mut containers = self.containers();
        containers.find(|it| it.1.service_name.as_str() == DATABASE).map(|it| (it.0, it.1.id))
    }

    pub(super) fn containers(&self) -> impl Iterator<Item = (usize, &Task)> {
        let hosts = self.machines.iter().enumerate();
        hosts.flat_map(|(machine, host)| host.runtime.running().map(move |it| (machine, it.1)))
    }

    pub(super) fn gate(&self, machine: usize, task: TaskId) -> &Gate {
        &self.machines[machine].runtime.task_dirs[&task].gate
    }

    /// Lets each writer try once: a customer of each application, a task of another project that
    /// uses the database, and each of the shop's workers.
    pub(in crate::swarm) fn rollout_tick(&mut self) {
        if !self.faults_enabled {
            return;
        }
        self.schedule(TICK, Event::RolloutTick);
        let revision = self.rollout().and_then(|it| it.revision).map(|it| it.number);
        for (machine, task) in Vec::from_iter(self.containers().map(|it| (it.0, it.1.clone()))) {
            let is_open = *self.gate(machine, task.id) == Gate::Open;
            let is_unchanged = Some(definition_of(&task.spec)) != revision;
            let has_client = match task.service_name.as_str() {
                MIGRATION => continue,
                APP | DATABASE => is_open,
                _ => is_open || is_unchanged,
            };
            if !has_client {
                self.count("sales kept out by a gate");
            } else if let Some(serial) = self.write_to_database(machine, &task, 0) {
                self.rollouts.acknowledged.insert(serial);
                self.count("acknowledged sales");
            }
        }
    }

    /// A migration writes its definition's number when it starts.
    pub(in crate::swarm) fn start_migration(&mut self, machine: usize, task: TaskId) {
        let task = self.machines[machine].runtime.task_dirs[&task].record.task.clone();
        let definition = definition_of(&task.spec);
        if task.service_name.as_str() == MIGRATION
            && let Some(serial) = self.write_to_database(machine, &task, definition)
        {
            trace!(self.now, "{machine} migrates to {definition} with write {serial}");
            self.count("migrations");
        }
    }

    /// Returns the serial number of the write, if the database has accepted it.
    fn write_to_database(&mut self, machine: usize, from: &Task, definition: u64) -> Option<u64> {
        let (host, database) = self.database()?;
        let is_admitted = match self.gate(host, database) {
            Gate::Open => true,
            Gate::Closed { peers, .. } => {
                from.addresses.iter().any(|it| peers.contains(&it.address))
            }
        };
        if !is_admitted || !(machine == host || self.are_connected(machine, host)) {
            return None;
        }
        self.write_group(host, database, definition)
    }
}
