//! A node's part in moving a volume. `source` sends and removes it, and `target` stages and
//! publishes it. A manager decides when; see `logic::volume_moves`.
//!
//! ```text
//! volumes/_transfers/NAME/state      the ID and phase of the volume's latest move
//!                         volume/    the staging copy, which one rename turns into volumes/NAME
//!                         links/     scratch space of a pass
//! volumes/_transfers/_KEY/path       the same for a bind source, with its path; see `bind`
//! ```
//!
//! `_transfers` is not a valid volume name, so no listing shows it.
//!
//! **Fencing.** Once the final pass starts, the source refuses the tasks that it knew at that time,
//! because a power cut could restore a stale record of them. Only the leader can assign another
//! task, and it does so only if the move has failed. Such a task may start, so a lost abort request
//! cannot block the volume, and the source then refuses to remove the volume. The target delays
//! every task while it holds a verified copy that is not yet published.

mod bind;
mod rounds;
mod source;
mod state;
mod target;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::io;
use std::os::unix::net::UnixStream;

use skep_archive::open_child_on_same_mount;
use skep_base::collections::BTreeMap;
use skep_base::id::{ClusterId, TaskId};
use skep_model::standby::{FailureKind, NodeRequest};
use skep_model::volume::is_bind;
use skep_model::volume_copy::Stamp;
use skep_os::disk;
use skep_transfer::{Channel, Message, Operation, PassError, Request};

use self::rounds::Memory;
use self::state::{Phase, State};
pub(super) use self::state::{Transfers, sync_dir};
use super::{DATA_DIR, Volumes, check_name};
use crate::runtime::error::RuntimeError;

/// The directory in `volumes` with the states and staging copies.
pub(super) const TRANSFERS_DIR: &str = "_transfers";

/// What a transfer needs to know about this node's tasks.
pub(in crate::runtime) trait Tasks {
    fn all(&self) -> Result<Vec<TaskId>, RuntimeError>;

    /// A task whose container mounts this bind source or a path inside it, even read-only.
    fn mounting(&self, path: &str) -> Result<Option<TaskId>, RuntimeError>;

    /// A task whose container can write to this bind source, also through a directory above it.
    fn reaching(&self, path: &str) -> Result<Option<TaskId>, RuntimeError>;

    /// A task whose container has not exited, and mounts the volume or can write to the bind source.
    fn running_with(&self, volume: &str) -> Result<Option<TaskId>, RuntimeError>;
}

impl From<RuntimeError> for PassError {
    fn from(error: RuntimeError) -> Self {
        let is_full = matches!(&error, RuntimeError::File { source, .. } if disk::is_full(source));
        Self::of_disk(is_full, error.full_text())
    }
}

/// One request of a manager.
struct Session<'a> {
    volumes: &'a Volumes,
    tasks: &'a dyn Tasks,
    cluster: ClusterId,
    id: u64,
    name: &'a str,
}

impl Volumes {
    /// Serves one request of a manager. Returns that of a move if it succeeded.
    pub(in crate::runtime) fn serve_transfer(
        &self,
        socket: &UnixStream,
        cluster: ClusterId,
        tasks: &dyn Tasks,
        serve_standby: &dyn Fn(&NodeRequest, &mut Channel<'_>) -> Result<(), PassError>,
    ) -> Option<Request> {
        let (mut input, mut output) = (socket, socket);
        let mut channel = Channel::new(&mut input, &mut output);
        let result = channel.receive().and_then(|message| {
            let request = match message {
                Message::Request(request) => request,
                Message::Standby(request) => {
                    return serve_standby(&request, &mut channel).map(|()| None);
                }
                _ => return Err(PassError::protocol("no request")),
            };
            if !is_bind(&request.volume) {
                check_name(&request.volume)?;
            }
            let turn = self.transfers.take_turn(cluster, &request, socket)?;
            Session { volumes: self, tasks, cluster, id: request.id, name: &request.volume }
                .run(request.operation, &mut channel)?;
            drop(turn);
            Ok(Some(request))
        });
        let failed =
            |kind: FailureKind, text: &String| (Message::Failed(text.clone()), kind.as_str());
        let (response, kind) = match &result {
            Ok(_) => (Message::Done, ""),
            Err(PassError::Failed(reason)) => failed(FailureKind::Other, reason),
            Err(PassError::FailedWith(kind, reason)) => failed(*kind, reason),
            Err(error) => (Message::Busy(error.to_string()), ""),
        };
        if let Err(error) =
            channel.send_data(&response, kind.as_bytes()).and_then(|()| channel.flush())
        {
            log::debug!("cannot respond to a volume transfer request: {error}");
        }
        result.inspect_err(|error| log::debug!("a volume transfer request failed: {error}")).ok()?
    }

    /// The IDs of the copies that moves have published here or may still publish, by volume or bind
    /// source.
    pub fn moved_copies(&self) -> BTreeMap<String, u64> {
        let states = self.transfers.lock().states.clone();
        let moved_copy = |(name, state): (String, State)| {
            let id = Stamp::of_move(state.id, &name).id;
            let is_staged = matches!(state.phase, Phase::Verified { .. });
            let is_published = self.index().stamp(&name).is_some_and(|stamp| stamp.id == id);
            (is_staged || is_published).then_some((name, id))
        };
        states.into_iter().filter_map(moved_copy).collect()
    }

    /// Opens a volume's data, unless it is behind a mount point or a symbolic link.
    pub(super) fn open_plain_data(&self, name: &str) -> io::Result<File> {
        File::open(&self.root)
            .and_then(|root| open_child_on_same_mount(&root, name.as_bytes()))
            .and_then(|volume| open_child_on_same_mount(&volume, DATA_DIR.as_bytes()))
            .and_then(|data| {
                let is_dir = data.metadata()?.is_dir();
                if is_dir { Ok(data) } else { Err(io::ErrorKind::NotADirectory.into()) }
            })
    }

    /// Fails if a move is working on the volume right now.
    pub(in crate::runtime) fn check_not_moving(&self, name: &str) -> Result<(), RuntimeError> {
        if self.transfers.lock().requests.contains_key(name) {
            return Err(RuntimeError::VolumeInUse(format!("{name}: volume is in use by a move")));
        }
        Ok(())
    }

    /// Fails if this node's copy is frozen, because the move may still fall back to it.
    pub fn check_not_frozen(&self, name: &str) -> Result<(), RuntimeError> {
        let table = self.transfers.lock();
        let state = table.states.get(name).filter(|state| !state.is_abandoned());
        if state.is_some_and(|state| matches!(state.phase, Phase::Frozen { .. })) {
            return Err(RuntimeError::VolumeInUse(format!(
                "remove {name}: volume is in use by a move; if 'skep volume move --list' shows \
                 that the move has ended, use --force with --node"
            )));
        }
        Ok(())
    }

    /// Fails if a move forbids that `task` uses one of these volumes now.
    pub(in crate::runtime) fn check_transfers(
        &self,
        task: TaskId,
        names: &[String],
    ) -> Result<(), RuntimeError> {
        for name in names {
            let mut table = self.transfers.lock();
            let Some(state) = table.states.get(name) else { continue };
            match &state.phase {
                Phase::Frozen { fenced, .. } | Phase::Removed { fenced }
                    if fenced.contains(&task) =>
                {
                    return Err(RuntimeError::Volume(format!(
                        "volume {name} was handed over to another node after this task was created"
                    )));
                }
                Phase::Frozen { .. } if table.requests.contains_key(name) => {
                    let reason = format!("volume {name} is being moved to another node");
                    return Err(RuntimeError::Unavailable(reason));
                }
                Phase::Frozen { .. } => {
                    let state = state.with(Phase::Sending);
                    self.transfers.force(&mut table, name, state);
                }
                Phase::Verified { .. } => {
                    return Err(RuntimeError::Unavailable(format!(
                        "volume {name} is being moved to this node; if that move was cancelled, \
                         run 'skep volume rm --force --node self {name}' on this node"
                    )));
                }
                Phase::Published => drop(table.memories.remove(name)),
                _ => {}
            }
        }
        Ok(())
    }
}

impl Session<'_> {
    fn run(&self, operation: Operation, channel: &mut Channel<'_>) -> Result<(), PassError> {
        match operation {
            Operation::Send { is_final } => self.send(is_final, channel),
            Operation::Receive { is_final } => self.receive(is_final, channel),
            Operation::Publish => self.publish(),
            Operation::RemoveSource => self.remove_source(),
            Operation::Abort => self.abort(),
        }
    }

    /// Lifts the fence on the source, and removes the staging copy on the target.
    fn abort(&self) -> Result<(), PassError> {
        if let Some(Memory::Published(previous)) = self.take_memory() {
            self.unpublish_bind(&previous)?;
        } else if matches!(self.phase(), Some(Phase::Published | Phase::Removed { .. })) {
            return Err(refusal("the move is already complete"));
        }
        let table = self.volumes.transfers.lock();
        Ok(self.volumes.discard_staging(table, self.name, self.state(Phase::Aborted))?)
    }

    /// The phase of this move; `None` if the node has not seen it.
    fn phase(&self) -> Option<Phase> {
        self.phase_in(&self.volumes.transfers.lock())
    }

    fn phase_in(&self, table: &state::Table) -> Option<Phase> {
        let state = table.states.get(self.name)?;
        ((state.cluster, state.id) == (self.cluster, self.id)).then(|| state.phase.clone())
    }

    fn state(&self, phase: Phase) -> State {
        State::new(self.cluster, self.id, phase)
    }

    /// Opens the volume's data. Refuses a mount point or a symbolic link, because removing it would
    /// empty another disk, and replacing it would put the data on the wrong one.
    fn open_data(&self) -> Result<File, PassError> {
        self.volumes.open_plain_data(self.name).map_err(|error| match error.kind() {
            io::ErrorKind::CrossesDevices | io::ErrorKind::NotADirectory => refusal(
                "the volume's directory is a mount point or a symbolic link; use 'skep volume \
                 export' and 'skep volume import' instead",
            ),
            _ => refusal(&format!("cannot open the volume: {error}")),
        })
    }

    fn check_unused(&self) -> Result<(), PassError> {
        match self.tasks.running_with(self.name)? {
            Some(task) => Err(refusal(&format!("the container of task {task} uses the volume"))),
            None => Ok(()),
        }
    }
}

fn refusal(reason: &str) -> PassError {
    PassError::Failed(reason.to_owned())
}
