//! Reads and changes the cluster's state, and calls other nodes.

use std::sync::Arc;

use skep_logic::command::Command;
use skep_logic::command::Reply;
use skep_logic::standby;
use skep_logic::view::View;
use skep_logic::volume_moves::io::Progress;
use skep_model::security::unlock_key::UnlockKey;
use skep_model::volume_move::Phase;

use super::backup::Backups;
use super::reads::CurrentState;
use crate::error::RequestError;
use crate::handle::Handle;
use crate::requests::{LockChange, Request, Tokens, TrustChange};
use crate::rpc::RpcClient;

/// The cluster, as this node sees it.
pub trait Cluster {
    /// Sends a write command to the manager.
    ///
    /// # Errors
    /// If the manager rejects the command or no manager is available.
    fn command(&self, command: Command) -> Result<Reply, RequestError>;

    /// A current snapshot of the cluster's objects.
    ///
    /// # Errors
    /// As [`command`](Self::command).
    fn view(&self) -> Result<Arc<View>, RequestError>;

    /// As [`view`](Self::view), but `None` without a quorum. Does not wait for an election if the
    /// quorum has been lost for a while.
    ///
    /// # Errors
    /// As [`view`](Self::view).
    fn view_if_quorum(&self) -> Result<Option<Arc<View>>, RequestError>;

    /// The join tokens and the root CA certificate.
    ///
    /// # Errors
    /// If this node is not a manager.
    fn tokens(&self) -> Result<Tokens, RequestError>;

    /// Rotates join tokens or changes the CA settings.
    ///
    /// # Errors
    /// As [`command`](Self::command), or if the certificate lifetime is too short.
    fn change_trust(&self, change: TrustChange) -> Result<(), RequestError>;

    /// The managers' unlock key, if autolock is on.
    ///
    /// # Errors
    /// As [`tokens`](Self::tokens).
    fn unlock_key(&self) -> Result<Option<UnlockKey>, RequestError>;

    /// Turns autolock on or off, or rotates the unlock key.
    ///
    /// # Errors
    /// As [`command`](Self::command), or if there is no key to rotate.
    fn change_lock(&self, change: LockChange) -> Result<(), RequestError>;

    /// Takes and restores backups. `None` if the engine has no cluster state.
    fn backups(&self) -> Option<Backups<'_>>;

    /// The id, phase and progress of each volume move that this node coordinates.
    fn move_progress(&self) -> Vec<(u64, Phase, Progress)>;

    /// The standbys that this node coordinates.
    fn standby_status(&self) -> Vec<standby::io::Status>;

    /// The client for calls to other nodes.
    fn peers(&self) -> RpcClient;
}

impl Cluster for Handle {
    fn command(&self, command: Command) -> Result<Reply, RequestError> {
        self.send_request(|reply_tx| Request::Command { command, reply_tx })
    }

    fn view(&self) -> Result<Arc<View>, RequestError> {
        match self.read()? {
            CurrentState::Local(view) => Ok(view),
            CurrentState::Leader(store) => {
                self.send_request(|reply_tx| Request::ViewOf { store, reply_tx })
            }
        }
    }

    fn view_if_quorum(&self) -> Result<Option<Arc<View>>, RequestError> {
        if self.lacks_quorum() {
            return Ok(None);
        }
        match self.view() {
            Err(RequestError::NoQuorum(..)) => Ok(None),
            view => view.map(Some),
        }
    }

    fn tokens(&self) -> Result<Tokens, RequestError> {
        self.send_request(|reply_tx| Request::Tokens { reply_tx })
    }

    fn change_trust(&self, change: TrustChange) -> Result<(), RequestError> {
        self.send_request(|reply_tx| Request::ChangeTrust { change, reply_tx }).map(drop)
    }

    fn unlock_key(&self) -> Result<Option<UnlockKey>, RequestError> {
        self.send_request(|reply_tx| Request::UnlockKey { reply_tx })
    }

    fn change_lock(&self, change: LockChange) -> Result<(), RequestError> {
        self.send_request(|reply_tx| Request::ChangeLock { change, reply_tx }).map(drop)
    }

    fn backups(&self) -> Option<Backups<'_>> {
        Some(Backups(self))
    }

    fn move_progress(&self) -> Vec<(u64, Phase, Progress)> {
        self.send_request(|reply_tx| Request::MoveProgress { reply_tx }).unwrap_or_default()
    }

    fn standby_status(&self) -> Vec<standby::io::Status> {
        self.send_request(|reply_tx| Request::StandbyStatus { reply_tx }).unwrap_or_default()
    }

    fn peers(&self) -> RpcClient {
        self.rpc().unwrap_or_default()
    }
}
