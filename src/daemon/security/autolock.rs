//! Generates unlock keys, and re-encrypts this manager's keys with them.

use skep_host::secrets::vault::{AutolockChange, Vault};
use skep_logic::command::Command;
use skep_logic::node::io::StorageResult;
use skep_logic::security::autolock;
use skep_logic::store::Store;
use skep_model::security::unlock_key::UnlockKey;
use skep_os::entropy;

use crate::error::RequestError;
use crate::requests::LockChange;

/// Applies a version of the autolock setting to the files. Waits for the disk.
pub(crate) fn reseal(vault: &Vault, version: u64, key: Option<&UnlockKey>) -> StorageResult {
    match vault.set_autolock(version, key) {
        Ok(AutolockChange::Unchanged) => {}
        Ok(AutolockChange::Rotated) => log::info!("this manager now uses the new unlock key"),
        Ok(AutolockChange::Off) => log::info!("this manager needs no unlock key any more"),
        Ok(AutolockChange::On) => {
            log::info!("autolock is on: this manager needs the unlock key after a restart");
            return StorageResult::Resealed { turned_on: true };
        }
        Err(err) => {
            log_chain!(error, err, "cannot seal the keys of this manager");
            return StorageResult::ResealFailed;
        }
    }
    StorageResult::Resealed { turned_on: false }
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
            return Err(RequestError::Invalid(message.into()));
        }
    };
    autolock::set_key(key).map(Some).map_err(|err| RequestError::Host(err.to_string()))
}
