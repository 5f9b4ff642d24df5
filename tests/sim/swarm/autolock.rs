//! Drives the production `AutolockReconciler` against a model of a manager's encrypted files. A
//! user unlocks a restarted manager immediately.

use skep::logic::manager::io::Command;
use skep::logic::security::autolock::{self, Output};
use skep::model::security::unlock_key::UnlockKey;

use super::event_loop::Waiter;
use super::machine::random_bytes;
use super::{MachineEvent, World};
use crate::trace::trace;

/// The key that a manager's files are encrypted with, and its version in the store.
#[derive(Default)]
pub(super) struct Seal {
    version: u64,
    key: Option<UnlockKey>,
}

impl World {
    pub(super) fn random_unlock_key(&mut self, one_in: u64) -> Option<UnlockKey> {
        self.extra_rng.one_in(one_in).then(|| UnlockKey(random_bytes(&mut self.extra_rng)))
    }

    /// The command that turns autolock on or off, or rotates its key.
    pub(super) fn autolock_command(&mut self) -> Command {
        self.count("autolock changes");
        autolock::set_key(self.random_unlock_key(2)).unwrap()
    }

    pub(super) fn step_autolock(&mut self, machine: usize) {
        let it = &mut self.machines[machine];
        let Some(manager) = &it.manager else { return };
        let may_propose = it.daemon.leadership.is_some() && it.daemon.trust.is_some();
        let output = it.daemon.autolock.step(it.clock.mono(self.now), manager.store(), may_propose);
        match output.expect("the stored unlock key decodes") {
            Some(Output::Reseal { version, key }) => {
                let running = it.daemon.resealing.replace(Seal { version, key });
                assert!(running.is_none(), "invariant_one_reseal_at_a_time: {machine}");
                let duration = self.random_delay(300);
                self.schedule_on(machine, duration, MachineEvent::Resealed);
            }
            Some(Output::Propose(command)) => self.propose(machine, command, Waiter::Autolock),
            None => {}
        }
    }

    /// Ends a re-encryption, which fails on a full disk.
    pub(super) fn finish_reseal(&mut self, machine: usize) {
        let it = &mut self.machines[machine];
        let Some(seal) = it.daemon.resealing.take() else { return };
        trace!(
            self.now,
            "{machine} reseals for version {}, disk full {}", seal.version, it.disk.full
        );
        it.daemon.autolock.reseal_ended(it.clock.mono(self.now), !it.disk.full);
        if it.disk.full {
            return self.count("reseals failed");
        }
        // The vault ignores the older versions that a restarted manager replays.
        if seal.version > it.seal.version {
            let is_turned_on = it.seal.key.is_none() && seal.key.is_some();
            it.seal = seal;
            self.count("reseals");
            if is_turned_on {
                // The node's private key has been on disk in plaintext.
                self.request_renewal(machine);
            }
        }
    }

    /// Whether every manager is sealed with the stored key, and no worker is sealed.
    pub(super) fn managers_are_sealed(&self) -> bool {
        let stored = autolock::stored_key(&self.reference.store).unwrap();
        self.machines
            .iter()
            .all(|it| it.seal.key.as_ref() == stored.as_ref().filter(|_| it.is_manager))
    }
}
