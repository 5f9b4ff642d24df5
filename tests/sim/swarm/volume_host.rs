//! Connects a host's [volumes](super::volume_disk) to its worker, its containers and its leader.

use skep_base::id::TaskId;
use skep_logic::node::io::Input;
use skep_logic::worker::io::Outcome;
use skep_model::data_name::DataName;
use skep_model::volume_copy::Claims;

use super::volume_disk::{DataWrite, Transfer};
use super::volumes::{definition_of, image_owner, volumes_of};
use super::{MachineEvent, World};
use crate::faults::count;
use crate::random::Stream;
use crate::trace::trace;

impl World {
    /// A number that no earlier copy or write has. It is below the ID of every move.
    pub(super) const fn next_serial(&mut self) -> u64 {
        self.last_serial += 1;
        self.last_serial
    }

    /// Applies the claims to every later action, and persists them in the background.
    pub(super) fn set_claims(&mut self, machine: usize, claims: Claims) {
        trace!(self.now, "{machine} has the claims {claims:?}");
        self.record_claims(machine, &claims);
        if self.machines[machine].runtime.volumes.set_claims(claims) {
            self.schedule_on(machine, self.fsync, MachineEvent::PersistClaims);
        }
    }

    pub(super) fn persist_claims(&mut self, machine: usize) {
        self.machines[machine].runtime.volumes.persist_claims();
        self.on_volumes_changed(machine);
    }

    /// Creates the volumes of a prepared task, and lets a started one write to them.
    pub(super) fn use_volumes(&mut self, machine: usize, task: TaskId, outcome: &Outcome) {
        // The action may have removed the last container that used a superseded copy.
        if !self.machines[machine].runtime.volumes.superseded().is_empty() {
            self.schedule_on(machine, self.fsync, MachineEvent::Describe);
        }
        let Some(dir) = self.machines[machine].runtime.task_dirs.get(&task) else { return };
        let names = Vec::from_iter(volumes_of(&dir.record.task));
        let is_held =
            names.iter().any(|it| self.machines[machine].runtime.volumes.is_unconfirmed(it));
        if is_held && matches!(outcome, Outcome::AwaitsData { .. }) {
            return self.count("tasks held after a restart");
        }
        let has_data = !names.is_empty();
        names.into_iter().for_each(|name| self.use_volume(machine, task, name, outcome));
        if self.scenario.standbys && matches!(outcome, Outcome::Started { .. }) {
            if has_data {
                self.start_writer(machine, task);
            } else {
                self.start_migration(machine, task);
            }
        }
    }

    fn use_volume(&mut self, machine: usize, task: TaskId, name: DataName, outcome: &Outcome) {
        let dir = &self.machines[machine].runtime.task_dirs[&task];
        let (definition, serial) = (definition_of(&dir.record.task.spec), self.next_serial());
        let volumes = &mut self.machines[machine].runtime.volumes;
        if let Outcome::AwaitsData { .. } = outcome {
            // A slow prepare can outlast its task, and the next promotion.
            let is_stopped = self.reference.store.task(task).is_none_or(|it| !it.should_run());
            assert!(
                self.scenario.accidents || is_stopped,
                "invariant_a_healthy_cluster_has_its_data: {outcome:?}"
            );
            self.count("prepares without the claimed copy");
        } else if let Outcome::Prepared { .. } = outcome {
            volumes.get_or_create(&name, serial);
        } else if let Outcome::Started { .. } = outcome {
            if let Some((_, state @ Transfer::Frozen)) = volumes.transfers.get_mut(&name) {
                *state = Transfer::Copying;
            }
            let kind = image_owner(&name)
                .map(|_| "starts on an image volume")
                .or(name.is_bind().then_some("starts on a bind"));
            kind.into_iter().for_each(|kind| count(&mut self.counts, kind, 1));
            let write = DataWrite { serial, definition };
            if !self.scenario.standbys {
                volumes.get_or_create(&name, serial).content.push(write);
            }
            if self.scenario.accidents {
                self.check_write(machine, task, &name, write);
            }
        }
        self.on_volumes_changed(machine);
    }

    /// Sends a new description soon. The daemon learns of a change from another thread, so the
    /// description may arrive before or after the status of the task that caused it.
    pub(super) fn on_volumes_changed(&mut self, machine: usize) {
        let delay = skep_base::time::Span(
            [0, 50, 20_000][self.random.index(Stream::VolumeReports(machine), 3)],
        );
        self.schedule_on(machine, delay, MachineEvent::Describe);
    }

    /// Sends the node's description to its leader, if it has changed.
    pub(super) fn send_description(&mut self, machine: usize) {
        self.refresh_binds(machine);
        let it = &mut self.machines[machine];
        let description = it.description();
        if it.process.sent_description.replace(description.clone()).as_ref() == Some(&description) {
            return;
        }
        trace!(self.now, "{machine} reports {:?}", it.runtime.volumes.report());
        self.feed(machine, Input::DescriptionChanged);
    }
}
