//! Linearizable reads of the cluster state. A follower that has fallen behind because its disk is
//! full fetches the leader's store for each read.

use std::sync::Arc;

use skep_base::error_chain;
use skep_logic::command::Command;
use skep_logic::command::CommandError;
use skep_logic::command::Reply;
use skep_logic::store::Store;
use skep_logic::view::View;

use super::cluster::Cluster;
use crate::error::RequestError;
use crate::handle::Handle;
use crate::requests::Request;

/// How often the leader is asked. Each attempt first waits for a leader, which may be a new one.
const ATTEMPTS_MAX: u32 = 3;

/// A state with every change that was committed before the read.
pub(super) enum CurrentState {
    /// This manager's own store is current.
    Local(Arc<View>),
    Leader(Box<Store>),
}

impl Handle {
    pub(super) fn read(&self) -> Result<CurrentState, RequestError> {
        let mut attempts = 0;
        loop {
            let disk_error = match self.read_locally() {
                Err(RequestError::Refused(CommandError::Storage(reason))) => reason,
                result => return result.map(CurrentState::Local),
            };
            attempts += 1;
            match self.fetch_leader_store() {
                Ok(store) => return Ok(CurrentState::Leader(Box::new(store))),
                Err(_) if attempts < ATTEMPTS_MAX => {}
                Err(reason) => {
                    return Err(RequestError::Refused(CommandError::Storage(format!(
                        "{disk_error}; reading from the leader failed too ({reason}), so run the \
                         command on another manager"
                    ).into())));
                }
            }
        }
    }

    /// Waits until this manager's own store is current.
    pub(super) fn read_locally(&self) -> Result<Arc<View>, RequestError> {
        match self.command(Command::Read)? {
            Reply::View(view) => Ok(view),
            Reply::Created { .. } | Reply::Done => {
                Err(RequestError::Host("unexpected response from the manager to a read".to_owned()))
            }
        }
    }

    fn fetch_leader_store(&self) -> Result<Store, String> {
        let status = self.send_request(|reply_tx| Request::Status { reply_tx });
        let manager = status.map_err(|error| error.to_string())?.manager;
        let leader = manager.and_then(|it| it.view.leader).ok_or("there is no leader")?;
        let bytes = self.peers().store(leader).map_err(|error| error.to_string())?;
        Store::restore(&bytes).map_err(|error| error_chain::format(&error))
    }
}
