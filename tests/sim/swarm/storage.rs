//! Performs a node's storage jobs on a model of a manager's log and encrypted files. A user unlocks
//! a restarted manager immediately.

use skep_logic::command::Command;
use skep_logic::node::io::{Input, StorageJob, StorageResult};
use skep_logic::security::autolock;
use skep_model::security::unlock_key::UnlockKey;

use super::{Event, MachineEvent, World};
use crate::random::{Stream, random_bytes};
use crate::trace::trace;

/// The key that a manager's files are encrypted with, and its version in the store.
#[derive(Default)]
pub(super) struct Seal {
    version: u64,
    key: Option<UnlockKey>,
}

impl World {
    pub(super) fn random_unlock_key(&mut self, one_in: u64) -> Option<UnlockKey> {
        let rng = self.random.generator(Stream::AutolockWorkload);
        rng.one_in(one_in).then(|| UnlockKey(random_bytes(rng)))
    }

    /// The command that turns autolock on or off, or rotates its key.
    pub(super) fn autolock_command(&mut self) -> Command {
        self.count("autolock changes");
        autolock::set_key(self.random_unlock_key(2)).unwrap()
    }

    pub(super) fn start_storage_job(&mut self, machine: usize, job: StorageJob) {
        trace!(self.now, "{machine} starts {job:?}");
        let running = self.machines[machine].process.storage_job.replace(job);
        assert!(running.is_none(), "invariant_one_storage_job_at_a_time: {machine}");
        let is_slow = self.faults_enabled && self.random.one_in(Stream::StorageJobs(machine), 4);
        let duration =
            self.random.delay(Stream::StorageJobs(machine), if is_slow { 5_000 } else { 300 });
        self.schedule_on(machine, duration, MachineEvent::StorageJobDone);
    }

    pub(super) fn finish_storage_job(&mut self, machine: usize) {
        let it = &mut self.machines[machine];
        let result = match it.process.storage_job.take().expect("a job runs") {
            StorageJob::CreateLog => {
                assert!(it.disk.is_new(), "invariant_a_stopped_manager_loses_its_log: {machine}");
                let manager =
                    it.open_manager(self.random.generator(Stream::NodeSeed(machine)), self.now);
                self.count("logs created");
                StorageResult::LogCreated(Ok(Box::new(manager)))
            }
            StorageJob::DeleteLog => {
                let is_old = it.is_manager && self.is_superseded(machine);
                self.count(if is_old { "logs of an old epoch discarded" } else { "logs deleted" });
                self.delete_log(machine);
                StorageResult::LogDeleted
            }
            StorageJob::Reseal { .. } if it.disk.full => {
                self.count("reseals failed");
                StorageResult::ResealFailed
            }
            // The vault ignores the older versions that a restarted manager replays.
            StorageJob::Reseal { version, .. } if version <= it.seal.version => {
                StorageResult::Resealed { turned_on: false }
            }
            StorageJob::Reseal { version, key } => {
                let turned_on = it.seal.key.is_none() && key.is_some();
                it.seal = Seal { version, key };
                self.count("reseals");
                StorageResult::Resealed { turned_on }
            }
        };
        self.feed(machine, Input::Storage(result));
    }

    /// Erases the log with its writes in flight, and unlocks the keys.
    pub(super) fn delete_log(&mut self, machine: usize) {
        use MachineEvent::{DiskDone, DiskRefused};
        self.queue.take_matching(|event| matches!(event, Event::Machine(it, _, DiskDone | DiskRefused(_)) if *it == machine));
        self.machines[machine].disk.wipe(self.fsync);
        self.machines[machine].seal = Seal::default();
        self.clear_superseded(machine);
    }

    /// Whether only managers have a log, which holds the cluster's secrets.
    pub(super) fn workers_have_no_log(&self) -> bool {
        self.machines.iter().all(|it| it.is_manager || it.disk.is_new())
    }

    /// Whether every manager is sealed with the stored key, and no worker is sealed.
    pub(super) fn managers_are_sealed(&self) -> bool {
        let stored = autolock::stored_key(&self.reference.store).unwrap();
        self.machines
            .iter()
            .all(|it| it.seal.key.as_ref() == stored.as_ref().filter(|_| it.is_manager))
    }
}
