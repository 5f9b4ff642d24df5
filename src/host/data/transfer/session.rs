//! The context of one request of a move, and the steps that the source and the target share.

use std::fs::File;
use std::io;

use skep_base::id::ClusterId;
use skep_model::data_name::DataName;
use skep_model::problem::Problem;
use skep_transfer::{Channel, Operation, PassError};

use super::rounds::Memory;
use super::state::{Phase, State, Table};
use super::target::discard_staging;
use crate::data::tasks::Tasks;
use crate::data::volume::Volumes;

/// One request of the leader. No other request works on the same volume while it exists.
pub(super) struct Session<'a> {
    pub(super) volumes: &'a Volumes,
    pub(super) tasks: &'a dyn Tasks,
    pub(super) cluster: ClusterId,
    /// The ID of the move, which is unique within `cluster`.
    pub(super) id: u64,
    /// The volume's name, or the path of the bind source.
    pub(super) name: &'a DataName,
}

impl Session<'_> {
    pub(super) fn run(
        &self,
        operation: Operation,
        channel: &mut Channel<'_>,
    ) -> Result<(), PassError> {
        match operation {
            Operation::Send { is_final } => self.send(is_final, channel),
            Operation::Receive { is_final } => self.receive(is_final, channel),
            Operation::Publish => self.publish(),
            Operation::RemoveSource => self.remove_source(),
            Operation::Abort => self.abort(),
        }
    }

    /// Unfreezes the volume on the source, and removes the staging copy on the target.
    ///
    /// Refuses a move that has published or removed the data. The exception is a published bind
    /// source that no task has used yet, whose previous files return.
    fn abort(&self) -> Result<(), PassError> {
        if let Some(Memory::Published(previous)) = self.take_memory() {
            self.unpublish_bind(&previous)?;
        } else if matches!(self.phase(), Some(Phase::Published | Phase::Removed { .. })) {
            return Err(refusal("the move is already complete"));
        }
        let table = self.volumes.transfers.lock();
        discard_staging(self.volumes, table, self.name, self.state(Phase::Aborted))?;
        Ok(())
    }

    /// Returns the phase of this move, or `None` if the node has no state for it.
    pub(super) fn phase(&self) -> Option<Phase> {
        self.phase_in(&self.volumes.transfers.lock())
    }

    /// Like [`Self::phase`], for a caller that has locked the table.
    pub(super) fn phase_in(&self, table: &Table) -> Option<Phase> {
        let state = table.states.get(self.name)?;
        let is_this_move = state.cluster == self.cluster && state.id == self.id;
        is_this_move.then(|| state.phase.clone())
    }

    /// Returns the state to store when this move enters `phase`.
    pub(super) fn state(&self, phase: Phase) -> State {
        State::new(self.cluster, self.id, phase)
    }

    /// Opens the volume's data. Refuses a mount point or a symbolic link, because removing it would
    /// empty another disk, and replacing it would put the data on the wrong one.
    pub(super) fn open_data(&self) -> Result<File, PassError> {
        self.volumes.open_plain_data(self.name).map_err(|error| match error.kind() {
            io::ErrorKind::CrossesDevices | io::ErrorKind::NotADirectory => refusal(
                Problem::new("the volume's directory is a mount point or a symbolic link")
                    .separated_by("; ")
                    .mention("use", "skep volume export")
                    .mention(" and", "skep volume import")
                    .advise(" instead"),
            ),
            _ => refusal(format!("cannot open the volume: {error}")),
        })
    }

    /// Fails if a container that has not exited uses the data.
    pub(super) fn check_unused(&self) -> Result<(), PassError> {
        match self.tasks.running_with(self.name)? {
            Some(task) => Err(refusal(format!("the container of task {task} uses the volume"))),
            None => Ok(()),
        }
    }
}

/// An error that fails the move. The leader does not retry the request.
pub(super) fn refusal(reason: impl Into<Problem>) -> PassError {
    PassError::Failed(reason.into())
}
