//! Runs the [`AutolockReconciler`], and re-encrypts this manager's keys on a background thread when
//! it asks. The fsyncs would otherwise delay heartbeats.

use smol::Task;

use crate::base::error_chain;
use crate::base::time::{Span, Time};
use crate::daemon::error::RequestError;
use crate::daemon::requests::LockChange;
use crate::daemon::rpc::Rpc;
use crate::host::os::entropy;
use crate::host::secrets::vault::{AutolockChange, Vault, VaultError};
use crate::logic::manager::io::Command;
use crate::logic::security::autolock::{self, AutolockReconciler, Output};
use crate::logic::store::Store;
use crate::model::security::unlock_key::UnlockKey;

/// Poll interval for the background write.
const POLL_INTERVAL: Span = Span::from_millis(20);

/// This node's key files and their autolock state.
#[derive(Debug)]
pub(crate) struct KeyStore {
    vault: Vault,
    reconciler: AutolockReconciler,
    resealing: Option<Task<Result<AutolockChange, VaultError>>>,
}

impl KeyStore {
    pub(crate) fn new(vault: Vault) -> Self {
        Self { vault, reconciler: AutolockReconciler::default(), resealing: None }
    }

    pub(crate) const fn vault(&self) -> &Vault {
        &self.vault
    }

    pub(crate) const fn reconciler(&mut self) -> &mut AutolockReconciler {
        &mut self.reconciler
    }

    pub(crate) fn deadline(&self, now: Time) -> Option<Time> {
        self.resealing.as_ref().map(|_| now + POLL_INTERVAL).or(self.reconciler.deadline())
    }

    /// Applies the store's autolock setting. Returns the command that stores a new cluster's key,
    /// if `may_propose` and that is due.
    ///
    /// # Errors
    /// If the stored key is malformed, which is fatal.
    pub(crate) fn reconcile(
        &mut self,
        now: Time,
        store: &Store,
        may_propose: bool,
        rpc: &Rpc,
    ) -> Result<Option<Command>, String> {
        if self.resealing.as_ref().is_some_and(Task::is_finished) {
            let change = self.wait_for_reseal();
            self.reconciler.reseal_ended(now, change.is_some());
            match change {
                None | Some(AutolockChange::Unchanged) => {}
                Some(AutolockChange::On) => {
                    log::info!("autolock is on: this manager needs the unlock key after a restart");
                    // The current private key has been on disk in plaintext, so replace it.
                    rpc.renew();
                }
                Some(AutolockChange::Rotated) => {
                    log::info!("this manager now uses the new unlock key");
                }
                Some(AutolockChange::Off) => {
                    log::info!("this manager needs no unlock key any more")
                }
            }
        }
        let output = self.reconciler.step(now, store, may_propose);
        match output.map_err(|err| format!("the swarm's unlock key is invalid: {err}"))? {
            None => Ok(None),
            Some(Output::Propose(command)) => Ok(Some(command)),
            Some(Output::Reseal { version, key }) => {
                let vault = self.vault.clone();
                self.resealing =
                    Some(smol::unblock(move || vault.set_autolock(version, key.as_ref())));
                Ok(None)
            }
        }
    }

    /// Decrypts this node's keys permanently because it is no longer a manager.
    pub(crate) fn demote(&mut self) {
        self.wait_for_reseal();
        self.reconciler = AutolockReconciler::default();
        if let Err(err) = self.vault.disable_after_demotion() {
            log::error!("cannot store this node's keys unlocked: {}", error_chain::format(&err));
        }
    }

    /// Blocks until the background write has ended. `None` if there is none, or if it failed.
    fn wait_for_reseal(&mut self) -> Option<AutolockChange> {
        let log = |err: &VaultError| {
            log::error!("cannot seal the keys of this manager: {}", error_chain::format(err));
        };
        smol::block_on(self.resealing.take()?).inspect_err(log).ok()
    }
}

/// Waits for the background write, since the files may be removed after the event loop exits.
impl Drop for KeyStore {
    fn drop(&mut self) {
        self.wait_for_reseal();
    }
}

/// Generates a random unlock key.
pub(crate) fn new_key() -> Result<UnlockKey, RequestError> {
    let failed = |err| RequestError::Host(format!("cannot generate an unlock key: {err}"));
    entropy::bytes32().map(UnlockKey).map_err(failed)
}

/// The cluster's unlock key, or `None` if autolock is off.
pub(crate) fn unlock_key(store: &Store) -> Result<Option<UnlockKey>, RequestError> {
    autolock::stored_key(store).map_err(|err| RequestError::Host(err.to_string()))
}

/// Returns the command for a user's change to autolock, or `None` if it changes nothing.
pub(crate) fn change(change: LockChange, store: &Store) -> Result<Option<Command>, RequestError> {
    let key = match (change, unlock_key(store)?) {
        (LockChange::On, None) | (LockChange::Rotate, Some(_)) => Some(new_key()?),
        (LockChange::Off, Some(_)) => None,
        (LockChange::On, Some(_)) | (LockChange::Off, None) => return Ok(None),
        (LockChange::Rotate, None) => {
            let message = "cannot rotate because autolock is not turned on";
            return Err(RequestError::Invalid(message.to_owned()));
        }
    };
    autolock::set_key(key).map(Some).map_err(|err| RequestError::Host(err.to_string()))
}
