//! Autolock: encrypts a manager's Raft log key and certificate key at rest.
//!
//! Both keys are sealed with a random secret generated when autolock is enabled. `node/vault` holds
//! that secret, sealed with the unlock key, so rotating the unlock key replaces one file. The
//! autolock setting and the unlock key come from a resource in the store, whose version the file
//! also records.
//!
//! ```text
//! on    vault: secret sealed with the key      then both keys are sealed with the secret
//! key   vault: secret sealed with the new key
//! off   vault: secret open                     then both keys are opened, then vault: no secret
//! ```
//! **Invariant:** after a crash at any step, the vault's content opens both keys, sealed or not.
//! The next start or store update completes the remaining steps.

use std::path::PathBuf;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use skep_base::encoding::wire::Kind;
use skep_base::sync::Mutex;
use skep_model::node::Role;
use skep_model::security::unlock_key::UnlockKey;
use skep_os::disk::LogKey;
use skep_os::disk::key;
use skep_os::disk::key::KeyError;
use skep_os::disk::layout::DataRoot;
use skep_os::disk::sealed::{Sealed, Secret};
use skep_os::disk::state_file;
use skep_os::disk::state_file::StateFileError;

use crate::pki::{Credentials, CredentialsError};

const VERSION: u16 = 1;

const PURPOSE: &[u8] = b"skep vault 1";

/// The content of `node/vault`.
#[derive(Serialize, Deserialize)]
enum VaultFile {
    /// Autolock is off as of this resource version. The secret is retained while keys may still be
    /// sealed.
    Off {
        version: u64,
        secret: Option<[u8; 32]>,
    },
    On {
        version: u64,
        secret: Sealed,
    },
}

/// Why keys cannot be read or persisted.
#[derive(Debug, thiserror::Error)]
pub enum VaultError {
    /// The vault's own file.
    #[error("cannot access this node's key vault")]
    StateFile(#[from] StateFileError),
    /// The log's key.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The certificate and its key.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
}

/// The state of the vault at startup.
#[derive(Debug)]
pub enum VaultStatus {
    /// Its keys can be read.
    Open(Vault),
    /// The unlock key is needed.
    Locked(Locked),
}

/// A vault that waits for its key.
#[derive(Debug)]
pub struct Locked {
    data: DataRoot,
    version: u64,
    secret: Sealed,
}

/// How the autolock setting changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutolockChange {
    /// Unchanged.
    Unchanged,
    /// The node will need its key after a restart.
    On,
    /// The node no longer needs an unlock key.
    Off,
    /// The unlock key changed.
    Rotated,
}

/// An unlocked vault. Clones share state.
#[derive(Clone, Debug)]
pub struct Vault {
    data: DataRoot,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    version: u64,
    /// The secret that keys may be sealed with.
    secret: Option<Secret>,
    /// The unlock key, if autolock is on.
    key: Option<UnlockKey>,
    /// A transition may be incomplete.
    transition_pending: bool,
}

impl State {
    /// The secret for sealing newly written keys, if autolock is on.
    fn sealing_secret(&self) -> Option<&Secret> {
        self.secret.as_ref().filter(|_| self.key.is_some())
    }
}

fn path(data: &DataRoot) -> PathBuf {
    data.node().join("vault")
}

/// Deletes the vault file, which makes any sealed keys unreadable.
///
/// # Errors
/// When the file cannot be removed.
pub fn remove(data: &DataRoot) -> Result<(), StateFileError> {
    state_file::remove(&path(data))
}

impl Vault {
    /// Loads the vault of a node that is in a swarm. A damaged file counts as none: the store has
    /// the autolock setting, and a key that is sealed reports the loss when it is read.
    ///
    /// # Errors
    /// When a file cannot be read.
    pub fn load(data: &DataRoot) -> Result<VaultStatus, VaultError> {
        let open = |state| {
            VaultStatus::Open(Self { data: data.clone(), state: Arc::new(Mutex::new(state)) })
        };
        let file = match state_file::read(&path(data), Kind::VAULT, VERSION) {
            Err(err) if err.is_damage() => {
                log::warn!("{err}");
                None
            }
            read => read?,
        };
        match file {
            None => Ok(open(State::default())),
            Some(VaultFile::Off { version, secret: None }) => {
                Ok(open(State { version, ..State::default() }))
            }
            Some(VaultFile::Off { version, secret: Some(bytes) }) => {
                let secret = Some(Secret::new(bytes));
                Ok(open(State { version, secret, key: None, transition_pending: true }))
            }
            Some(VaultFile::On { version, secret }) => {
                // An unreadable certificate is replaced or reported after the unlock.
                let summary = Credentials::read_summary(data.path()).ok().flatten();
                let worker = summary
                    .is_some_and(|it| !it.sealed && it.verified.identity.role == Role::Worker);
                if worker {
                    // The node was demoted. Its log is discarded, so nothing sealed remains.
                    remove(data)?;
                    return Ok(open(State::default()));
                }
                Ok(VaultStatus::Locked(Locked { data: data.clone(), version, secret }))
            }
        }
    }

    /// Applies the store's autolock setting at `version`. Ignores versions that are not newer than
    /// the last.
    ///
    /// # Errors
    /// If a file cannot be written. The next call completes the remaining steps.
    pub fn set_autolock(
        &self,
        version: u64,
        key: Option<&UnlockKey>,
    ) -> Result<AutolockChange, VaultError> {
        let mut state = self.state.lock();
        if state.transition_pending {
            self.reseal_keys(&mut state)?;
        }
        if version <= state.version {
            return Ok(AutolockChange::Unchanged);
        }
        let file = match key {
            Some(key) => {
                let secret = state.secret.clone().unwrap_or_else(Secret::generate);
                let sealed = Secret::new(key.0).seal(PURPOSE, b"", secret.bytes());
                state.secret = Some(secret);
                VaultFile::On { version, secret: sealed }
            }
            None => VaultFile::Off { version, secret: state.secret.as_ref().map(|it| *it.bytes()) },
        };
        state_file::write(&path(&self.data), Kind::VAULT, VERSION, &file)?;
        let change = match (&state.key, key) {
            (None, None) => AutolockChange::Unchanged,
            (None, Some(_)) => AutolockChange::On,
            (Some(_), None) => AutolockChange::Off,
            (Some(old), Some(new)) if old == new => AutolockChange::Unchanged,
            (Some(_), Some(_)) => AutolockChange::Rotated,
        };
        (state.version, state.key, state.transition_pending) = (version, key.cloned(), true);
        self.reseal_keys(&mut state)?;
        Ok(change)
    }

    /// Completes an interrupted transition.
    ///
    /// # Errors
    /// As [`Self::set_autolock`].
    pub fn finish_transition(&self) -> Result<(), VaultError> {
        let mut state = self.state.lock();
        if state.transition_pending { self.reseal_keys(&mut state) } else { Ok(()) }
    }

    fn reseal_keys(&self, state: &mut State) -> Result<(), VaultError> {
        let seal = state.key.is_some();
        key::reseal_key(&self.data.raft(), state.secret.as_ref(), seal)?;
        Credentials::reseal(self.data.path(), state.secret.as_ref(), seal)?;
        if !seal && state.secret.is_some() {
            let file = VaultFile::Off { version: state.version, secret: None };
            state_file::write(&path(&self.data), Kind::VAULT, VERSION, &file)?;
            state.secret = None;
        }
        state.transition_pending = false;
        Ok(())
    }

    /// Unseals the credentials and removes the vault after a demotion.
    ///
    /// # Errors
    /// When a file cannot be written; then the node needs its key after a restart.
    pub fn disable_after_demotion(&self) -> Result<(), VaultError> {
        let mut state = self.state.lock();
        // The node may have been promoted again by now.
        Credentials::reseal(self.data.path(), state.secret.as_ref(), false)?;
        remove(&self.data)?;
        *state = State::default();
        Ok(())
    }

    /// The Raft log key, which is created if there is no log.
    ///
    /// # Errors
    /// When it cannot be read or written.
    pub fn log_key(&self) -> Result<LogKey, VaultError> {
        let state = self.state.lock();
        let seal = state.sealing_secret().is_some();
        Ok(key::open_key(&self.data.raft(), state.secret.as_ref(), seal)?)
    }

    /// The node's certificate and key.
    ///
    /// # Errors
    /// As [`Credentials::read`].
    pub fn credentials(&self) -> Result<Option<Credentials>, CredentialsError> {
        Credentials::read(self.data.path(), self.state.lock().secret.as_ref())
    }

    /// Persists the credentials, sealed if autolock is on.
    ///
    /// # Errors
    /// As [`Credentials::write`].
    pub fn persist_credentials(&self, credentials: &Credentials) -> Result<(), CredentialsError> {
        credentials.write(self.data.path(), self.state.lock().sealing_secret())
    }

    /// Waits for what [`Vault::persist_credentials`] writes in another thread.
    pub fn wait_for_writes(&self) {
        drop(self.state.lock());
    }
}

impl Locked {
    /// Unlocks the vault if `key` is the latest unlock key.
    #[must_use]
    pub fn unlock(&self, key: &UnlockKey) -> Option<Vault> {
        let decrypted = Secret::new(key.0).open(PURPOSE, b"", &self.secret)?;
        let secret = Some(Secret::new(decrypted.try_into().ok()?));
        let (version, key) = (self.version, Some(key.clone()));
        let state = State { version, secret, key, transition_pending: true };
        Some(Vault { data: self.data.clone(), state: Arc::new(Mutex::new(state)) })
    }
}

#[cfg(test)]
mod tests;
