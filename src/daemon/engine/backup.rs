//! The API's interface for backups and restores. The CLI encrypts and decrypts the file, so the
//! daemon handles only the store's snapshot and never sees the passphrase.

use skep_base::error_chain;
use skep_base::id::NodeId;
use skep_host::dns::mdns;
use skep_logic::command::CommandError;
use skep_logic::restore;
use skep_logic::store::Store;
use skep_model::engine::restore::RestoreStatus;

use super::reads::CurrentState;
use super::takeover::probe_without_managers;
use crate::error::RequestError;
use crate::handle::Handle;
use crate::requests::{Request, RestoreRequest};

/// Timeout for a restore, which writes the whole store.
const RESTORE_TIMEOUT_SECS: u64 = 120;

/// Takes and restores backups of the cluster state.
#[derive(Clone, Copy, Debug)]
pub struct Backups<'a>(pub(crate) &'a Handle);

/// The committed state of a manager.
pub struct Snapshot {
    /// The encoded store, with all secrets and keys in plaintext.
    pub bytes: Vec<u8>,
    /// A quorum confirmed that no newer change was committed before the request.
    pub confirmed: bool,
}

impl_debug!(Snapshot);

impl Backups<'_> {
    /// Encodes this manager's committed state. Without a quorum, that may lack the newest changes.
    pub fn snapshot(self) -> Result<Snapshot, RequestError> {
        let (store, confirmed) = match self.0.read() {
            Ok(CurrentState::Local(_)) => (self.store()?, true),
            Ok(CurrentState::Leader(store)) => (*store, true),
            Err(
                RequestError::NoQuorum(..)
                | RequestError::Timeout
                | RequestError::Refused(
                    CommandError::NotLeader { .. }
                    | CommandError::Unavailable
                    | CommandError::Storage(_),
                ),
            ) => (self.store()?, false),
            Err(error) => return Err(error),
        };
        if !matches!(skep_logic::trust::StoredTrust::read(&store, None), Ok(Some(_))) {
            let message = "this manager does not have the cluster state yet; use another manager";
            return Err(RequestError::Host(message.to_owned()));
        }
        let bytes = store.snapshot().map_err(RequestError::host)?;
        Ok(Snapshot { bytes, confirmed })
    }

    /// Encodes this manager's own store once it is current, for a manager with a full disk.
    pub fn current_store(self) -> Result<Vec<u8>, RequestError> {
        self.0.read_locally()?;
        self.store()?.snapshot().map_err(RequestError::host)
    }

    /// Makes this host the only manager of the cluster in `snapshot`. Unless `force` is set, fails
    /// if a manager of that cluster still runs.
    pub fn restore(
        self,
        snapshot: Vec<u8>,
        (advertise, listen): (String, String),
        force: bool,
        is_takeover: bool,
    ) -> Result<NodeId, RequestError> {
        let store = decode(&snapshot)?;
        drop(snapshot);
        let advertise = mdns::resolve_advertise_address(&advertise)
            .map_err(|reason| RequestError::Invalid(reason.into()))?;
        self.check_restorable(&store, is_takeover)?;
        let survivor = self.survivor(&store)?;
        if !force {
            probe_without_managers(&store, survivor.id, ". To restore anyway, add --force")?;
        }
        let request = Box::new(RestoreRequest { store, advertise, listen, survivor });
        self.0.send_request_with_timeout(RESTORE_TIMEOUT_SECS, |reply_tx| Request::Restore {
            request,
            reply_tx,
        })
    }

    /// What is left to do after the latest restore. `None` if the cluster was never restored.
    pub fn status(self) -> Result<Option<RestoreStatus>, RequestError> {
        Ok(restore::status(&self.store()?))
    }

    pub(super) fn store(self) -> Result<Store, RequestError> {
        self.0.send_request(|reply_tx| Request::Store { reply_tx })
    }
}

pub(super) fn decode(snapshot: &[u8]) -> Result<Store, RequestError> {
    Store::restore(snapshot).map_err(|err| {
        RequestError::Invalid(
            format!(
                "cannot restore this backup; if a newer release wrote it, upgrade skep on this \
             host: {}",
                error_chain::format(&err)
            )
            .into(),
        )
    })
}
