//! A node's part in moving a volume or a bind source to another node.
//!
//! The leader drives a move (`skep_logic::volume_moves`). It opens one connection for each request:
//!
//! | Request | Node | Effect |
//! |---|---|---|
//! | `Send`, `Receive` | source, target | Copies the files to a staging copy while tasks run |
//! | The same, with `is_final` | source, target | Freezes the source, and copies the last changes |
//! | `Publish` | target | Turns the staging copy into the volume |
//! | `RemoveSource` | source | Deletes the old volume |
//! | `Abort` | either | Unfreezes the source, or deletes the staging copy |
//!
//! `session` dispatches a request to `source` or `target`. Those use `rounds` to copy files, and
//! `bind` for the steps that differ for a bind source. `state` persists the phase of each move, and
//! `fence` keeps tasks and users from changing data that is being moved.
//!
//! ```text
//! volumes/_transfers/NAME/state      the ID and phase of the volume's latest move
//!                         volume/    the staging copy, which one rename turns into volumes/NAME
//!                         links/     scratch space of a pass
//! volumes/_transfers/_KEY/path       the same for a bind source, with its path; see `bind`
//! ```
//!
//! `_transfers` is not a valid volume name, so no listing shows it.

mod bind;
mod fence;
mod rounds;
mod session;
mod source;
mod state;
mod target;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use skep_base::id::ClusterId;
use skep_model::data_name::DataName;
use skep_model::volume_copy::Stamp;
use skep_transfer::{Channel, PassError, Request};

use self::session::Session;
use self::state::Phase;
pub(crate) use self::state::Transfers;
use super::error::DataError;
use super::tasks::Tasks;
use super::volume::{Volumes, check_name};

/// The directory in `volumes` with the states and staging copies.
pub(super) const TRANSFERS_DIR: &str = "_transfers";

/// Performs the steps of the moves to and from this node.
#[derive(Debug)]
pub struct Moves {
    volumes: Arc<Volumes>,
}

impl Moves {
    pub(super) const fn new(volumes: Arc<Volumes>) -> Self {
        Self { volumes }
    }

    /// Performs one request of the leader, after ending any earlier request for the same volume.
    /// `channel` reads and writes `socket`, which a later request may shut down in turn.
    pub(super) fn serve(
        &self,
        request: &Request,
        cluster: ClusterId,
        socket: &UnixStream,
        channel: &mut Channel<'_>,
        tasks: &dyn Tasks,
    ) -> Result<(), PassError> {
        if !request.volume.is_bind() {
            check_name(&request.volume)?;
        }
        let _turn = self.volumes.transfers.take_turn(cluster, request, socket)?;
        let session = Session {
            volumes: &self.volumes,
            tasks,
            cluster,
            id: request.id,
            name: &request.volume,
        };
        session.run(request.operation, channel)
    }

    /// Returns the stamp ID of each copy that a move has published on this node or may still
    /// publish, by the name of its volume or bind source.
    pub fn moved_copies(&self) -> BTreeMap<DataName, u64> {
        let states = self.volumes.transfers.lock().states.clone();
        let mut copies = BTreeMap::new();
        for (name, state) in states {
            let copy_id = Stamp::of_move(state.id, &name).id;
            let is_staged = matches!(state.phase, Phase::Verified { .. });
            let current_stamp = self.volumes.index.stamp(&name);
            let is_published = current_stamp.is_some_and(|stamp| stamp.id == copy_id);
            if is_staged || is_published {
                copies.insert(name, copy_id);
            }
        }
        copies
    }

    /// Deletes the staging copy that a move has left on this node, unless a request is using it.
    ///
    /// # Errors
    /// If the copy cannot be deleted.
    pub fn remove_staging_copy(&self, name: &DataName) -> Result<(), DataError> {
        let transfers = &self.volumes.transfers;
        let table = transfers.lock();
        let Some(state) = table.states.get(name) else { return Ok(()) };
        if table.requests.contains_key(name.as_str()) || !transfers.staging(name).exists() {
            return Ok(());
        }
        let aborted = state.with(Phase::Aborted);
        target::discard_staging(&self.volumes, table, name, aborted)
    }
}
