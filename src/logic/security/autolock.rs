//! Reconciles a manager's on-disk encryption with the unlock key in the store.
//!
//! The key is a resource in the store, so each manager learns of a change through its Raft log and
//! then re-encrypts its files. A manager that was offline keeps using the old key until it receives
//! the new one.

use skep_base::encoding::wire::WireError;
use skep_base::time::{Span, Time};
use skep_model::security::unlock_key::{Autolock, RESOURCE_KIND, RESOURCE_NAME, UnlockKey};

use crate::command::Command;
use crate::store::Store;

/// Retry delay after the files could not be re-encrypted.
const RESEAL_RETRY_DELAY: Span = Span::from_secs(10);

/// Retry delay after a new cluster's key could not be stored.
const PROPOSAL_RETRY_DELAY: Span = Span::from_secs(5);

/// An effect for the caller to perform.
#[derive(Debug)]
pub(crate) enum Output {
    /// Encrypt the files with `key`, or decrypt them if there is none. Report the result to
    /// [`AutolockReconciler::reseal_ended`].
    Reseal { version: u64, key: Option<UnlockKey> },
    /// Store a new cluster's key. Report the result to [`AutolockReconciler::proposal_ended`].
    Propose(Command),
}

/// The autolock state of one manager.
#[derive(Debug, Default)]
pub(crate) struct AutolockReconciler {
    /// The resource version that the files have, or are being given.
    version: u64,
    resealing: bool,
    retry_at: Option<Time>,
    /// A new cluster's unlock key, until the store has it.
    initial_key: Option<UnlockKey>,
    proposed: bool,
}

impl AutolockReconciler {
    /// Sets the key that `init --autolock` has generated.
    pub(crate) fn set_initial_key(&mut self, key: Option<UnlockKey>) {
        self.initial_key = key;
    }

    /// Returns the next effect, if one is due. `may_propose` is true on a leader whose store has
    /// the cluster's trust, which is written first.
    ///
    /// # Errors
    /// If the stored key is malformed.
    pub(crate) fn step(
        &mut self,
        now: Time,
        store: &Store,
        may_propose: bool,
    ) -> Result<Option<Output>, WireError> {
        let retry = self.retry_at.take_if(|at| *at <= now).is_some();
        let Some(resource) = store.resource_named(RESOURCE_KIND, RESOURCE_NAME) else {
            let is_due = may_propose && !self.proposed && self.retry_at.is_none();
            let Some(key) = self.initial_key.clone().filter(|_| is_due) else { return Ok(None) };
            self.proposed = true;
            return Ok(Some(Output::Propose(set_key(Some(key))?)));
        };
        let version = resource.meta.version;
        if self.resealing || (version == self.version && !retry) {
            return Ok(None);
        }
        let key = Autolock::decode(&resource.payload)?.key;
        *self = Self { version, resealing: true, ..Self::default() };
        Ok(Some(Output::Reseal { version, key }))
    }

    /// When to call [`Self::step`] if the store does not change.
    #[must_use]
    pub(crate) const fn deadline(&self) -> Option<Time> {
        self.retry_at
    }

    /// Handles the result of [`Output::Reseal`].
    pub(crate) fn reseal_ended(&mut self, now: Time, succeeded: bool) {
        self.resealing = false;
        self.retry_at = (!succeeded).then(|| now + RESEAL_RETRY_DELAY);
    }

    /// Handles the result of [`Output::Propose`].
    pub(crate) fn proposal_ended(&mut self, now: Time, committed: bool) {
        self.proposed = committed;
        self.retry_at = (!committed).then(|| now + PROPOSAL_RETRY_DELAY);
    }

    /// Whether a new cluster's key is not yet in the store, or the files are being re-encrypted.
    #[must_use]
    pub(crate) const fn is_pending(&self) -> bool {
        self.initial_key.is_some() || self.resealing
    }
}

/// The cluster's unlock key, or `None` if autolock is off.
pub fn stored_key(store: &Store) -> Result<Option<UnlockKey>, WireError> {
    let Some(resource) = store.resource_named(RESOURCE_KIND, RESOURCE_NAME) else {
        return Ok(None);
    };
    Ok(Autolock::decode(&resource.payload)?.key)
}

/// The command that sets the unlock key, or turns autolock off.
pub fn set_key(key: Option<UnlockKey>) -> Result<Command, WireError> {
    let (kind, name) = (RESOURCE_KIND.to_owned(), RESOURCE_NAME.to_owned());
    Ok(Command::SetResource { kind, name, payload: Autolock { key }.encode()? })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture;

    const KEY: Option<UnlockKey> = Some(UnlockKey([7; 32]));

    fn at(secs: u64) -> Time {
        Time(0) + Span::from_secs(secs)
    }

    #[test]
    fn failed_reseal_is_retried_after_a_delay() {
        let store = fixture::store(vec![fixture::resource(set_key(KEY).unwrap())]);
        let reseals = |autolock: &mut AutolockReconciler, secs| {
            let output = autolock.step(at(secs), &store, false).unwrap();
            matches!(output, Some(Output::Reseal { key, .. }) if key == KEY)
        };
        let mut autolock = AutolockReconciler::default();
        assert!(reseals(&mut autolock, 0) && !reseals(&mut autolock, 1));
        autolock.reseal_ended(at(1), false);
        assert_eq!(autolock.deadline(), Some(at(11)));
        assert!(!reseals(&mut autolock, 10) && reseals(&mut autolock, 11));
        autolock.reseal_ended(at(12), true);
        assert!(!reseals(&mut autolock, 100) && autolock.deadline().is_none());
    }

    #[test]
    fn failed_proposal_of_the_initial_key_is_retried_after_a_delay() {
        let proposes = |autolock: &mut AutolockReconciler, secs, may_propose| {
            let output = autolock.step(at(secs), &Store::default(), may_propose).unwrap();
            matches!(output, Some(Output::Propose(_)))
        };
        let mut autolock = AutolockReconciler::default();
        autolock.set_initial_key(KEY);
        assert!(!proposes(&mut autolock, 0, false));
        assert!(proposes(&mut autolock, 0, true) && !proposes(&mut autolock, 1, true));
        autolock.proposal_ended(at(1), false);
        assert!(!proposes(&mut autolock, 5, true) && proposes(&mut autolock, 6, true));
        assert!(autolock.is_pending());
    }
}
