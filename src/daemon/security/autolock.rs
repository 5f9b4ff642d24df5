//! Reconciles a manager's on-disk encryption with the autolock setting and unlock key in the store.
//!
//! The key is a resource in the store, so each manager learns of a change through its log and
//! re-encrypts its files on a background thread. A manager that was offline keeps using the old key
//! until it receives the new one. The files are handled in `host::vault`, and the locked state in
//! `locked`.

use std::sync::mpsc::SyncSender;

use smol::Task;

use crate::base::error_chain;
use crate::base::time::{Span, Time};
use crate::daemon::event_loop::proposals::Waiter;
use crate::daemon::event_loop::{EventLoop, reply};
use crate::daemon::handle::{LockChange, Reply, RequestError};
use crate::host::os::entropy;
use crate::host::secrets::vault::{AutolockChange, Vault, VaultError};
use crate::logic::manager::io::Command;
use crate::model::security::unlock_key::{Autolock, RESOURCE_KIND, RESOURCE_NAME, UnlockKey};

/// Retry delay after a failed write.
const AGAIN: Span = Span::from_secs(10);

/// Poll interval for the background write.
const LOOK: Span = Span::from_millis(20);

/// The event loop's autolock state.
#[derive(Debug)]
pub(in crate::daemon) struct Locking {
    pub(in crate::daemon) vault: Vault,
    /// The last resource version that was applied.
    seen: u64,
    /// The running re-encryption. It is in the background because its fsyncs would delay
    /// heartbeats.
    turning: Option<Task<Result<AutolockChange, VaultError>>>,
    /// When to poll or retry.
    again: Option<Time>,
    /// A new cluster's unlock key, until the store has it.
    founding: Option<UnlockKey>,
    /// A write of that key to the store is in flight.
    asked: bool,
}

impl Locking {
    pub(in crate::daemon) fn new(vault: Vault) -> Self {
        Self { vault, seen: 0, turning: None, again: None, founding: None, asked: false }
    }

    /// The earliest timer deadline.
    pub(in crate::daemon) fn deadline(&self) -> Option<Time> {
        self.again
    }

    /// Polls the background write and returns its result once it has finished.
    fn turned(&mut self, now: Time) -> Option<Result<AutolockChange, VaultError>> {
        if !self.turning.as_ref()?.is_finished() {
            self.again = Some(now + LOOK);
            return None;
        }
        self.again = None;
        self.turning.take().map(smol::block_on)
    }

    /// Waits for the background write, which must finish before the files are removed.
    fn settle(&mut self) {
        if let Some(Err(err)) = self.turning.take().map(smol::block_on) {
            log::warn!("cannot seal the keys of this manager: {}", error_chain::format(&err));
        }
    }

    /// Whether a new cluster's key is not yet in the store, or the files are still being encrypted.
    pub(in crate::daemon) fn is_founding(&self) -> bool {
        self.founding.is_some() || self.turning.is_some()
    }

    /// Sets a new cluster's unlock key.
    pub(in crate::daemon) fn found(&mut self, key: Option<UnlockKey>) {
        self.founding = key;
    }
}

/// Waits for the background write, since the files may be removed after the event loop exits.
impl Drop for Locking {
    fn drop(&mut self) {
        self.settle();
    }
}

/// Generates a random unlock key.
pub(in crate::daemon) fn new_key() -> Result<UnlockKey, RequestError> {
    let bytes = entropy::bytes32();
    bytes
        .map(UnlockKey)
        .map_err(|err| RequestError::Host(format!("cannot make an unlock key: {err}")))
}

impl EventLoop {
    /// Applies the store's autolock setting, or writes a new cluster's key to the store.
    pub(in crate::daemon) fn look_at_lock(&mut self, now: Time) {
        if let Some(turned) = self.lock.turned(now) {
            self.lock_turned(now, turned);
        }
        let Some(seat) = &self.node.seat else { return };
        let Some(resource) = seat.manager.store().resource_named(RESOURCE_KIND, RESOURCE_NAME)
        else {
            return self.found_lock();
        };
        let version = resource.meta.version;
        let is_done = version == self.lock.seen && self.lock.again.is_none_or(|at| at > now);
        if is_done || self.lock.turning.is_some() {
            return;
        }
        let key = match Autolock::decode(&resource.payload) {
            Ok(Autolock { key }) => key,
            Err(err) => {
                self.broken = Some(format!("the swarm's unlock key cannot be used: {err}"));
                return;
            }
        };
        (self.lock.seen, self.lock.again, self.lock.founding) = (version, Some(now + LOOK), None);
        let vault = self.lock.vault.clone();
        self.lock.turning = Some(smol::unblock(move || vault.set_autolock(version, key.as_ref())));
    }

    fn lock_turned(&mut self, now: Time, turned: Result<AutolockChange, VaultError>) {
        match turned {
            Ok(AutolockChange::Unchanged) => {}
            Ok(AutolockChange::On) => {
                log::info!("autolock is on: this manager needs the unlock key after a restart");
                // The current private key has been on disk in plaintext, so replace it.
                self.node.links.renew();
            }
            Ok(AutolockChange::Rotated) => log::info!("this manager now uses the new unlock key"),
            Ok(AutolockChange::Off) => log::info!("this manager needs no unlock key any more"),
            Err(err) => {
                log::error!("cannot seal the keys of this manager: {}", error_chain::format(&err));
                self.lock.again = Some(now + AGAIN);
            }
        }
    }

    /// Puts the key of a new cluster into its store.
    fn found_lock(&mut self) {
        // Written after the cluster's trust, to which it belongs.
        let now = self.clock.mono();
        let waits = self.lead.as_ref().is_none_or(|lead| lead.rotation.waits(now));
        if waits || self.issuer.is_none() || self.lock.asked {
            return;
        }
        let Some(key) = &self.lock.founding else { return };
        match set(Some(key.clone())) {
            Ok(command) => {
                self.lock.asked = true;
                self.put(command, Waiter::Lock);
            }
            Err(failure) => self.broken = Some(failure.to_string()),
        }
    }

    /// Handles the result of writing a new cluster's key to the store.
    pub(in crate::daemon) fn lock_written(&mut self, done: bool) {
        self.lock.asked = done;
        let now = self.clock.mono();
        if let Some(lead) = &mut self.lead {
            lead.rotation.refused(now, !done);
        }
    }

    /// Decrypts this node's keys permanently because it is no longer a manager.
    pub(in crate::daemon) fn give_up_lock(&mut self) {
        self.lock.settle();
        (self.lock.seen, self.lock.again) = (0, None);
        if let Err(err) = self.lock.vault.disable_after_demotion() {
            log::error!("cannot store this node's keys unlocked: {}", error_chain::format(&err));
        }
    }

    /// The cluster's unlock key, or `None` if autolock is off.
    pub(in crate::daemon) fn unlock_key(&self) -> Result<Option<UnlockKey>, RequestError> {
        let seat = self.node.seat.as_ref().ok_or(RequestError::NotManager)?;
        match seat.manager.store().resource_named(RESOURCE_KIND, RESOURCE_NAME) {
            None => Ok(None),
            Some(resource) => Autolock::decode(&resource.payload)
                .map(|autolock| autolock.key)
                .map_err(|err| RequestError::Host(err.to_string())),
        }
    }

    /// The error for `unlock` on a node that is not locked.
    pub(in crate::daemon) fn not_locked(&self) -> RequestError {
        if self.node.seat.is_some() { RequestError::NotLocked } else { RequestError::NotManager }
    }

    /// Handles a request to turn autolock on or off or to rotate the key.
    pub(in crate::daemon) fn change_lock(
        &mut self,
        change: LockChange,
        answer: SyncSender<Result<Reply, RequestError>>,
    ) {
        let key = self.unlock_key().and_then(|key| match (change, key) {
            (LockChange::On, None) | (LockChange::Rotate, Some(_)) => new_key().map(Some).map(Some),
            (LockChange::Off, Some(_)) => Ok(Some(None)),
            (LockChange::On, Some(_)) | (LockChange::Off, None) => Ok(None),
            (LockChange::Rotate, None) => Err(RequestError::Invalid(
                "cannot rotate because autolock is not turned on".to_owned(),
            )),
        });
        match key.and_then(|key| key.map(set).transpose()) {
            Ok(Some(command)) => self.ask(command, answer),
            Ok(None) => reply(&answer, Ok(Reply::Done)),
            Err(failure) => reply(&answer, Err(failure)),
        }
    }
}

fn set(key: Option<UnlockKey>) -> Result<Command, RequestError> {
    let payload = Autolock { key }.encode().map_err(|err| RequestError::Host(err.to_string()))?;
    let (kind, name) = (RESOURCE_KIND.to_owned(), RESOURCE_NAME.to_owned());
    Ok(Command::SetResource { kind, name, payload })
}
