//! Keeps tasks and users from changing data that is being moved.
//!
//! The source *freezes* a volume when the final pass starts, and records the tasks that it knows at
//! that time. These tasks are *fenced*: they may not use the volume while it is frozen or after it
//! is removed, because a power cut could restore a stale record of them.
//!
//! Any other task was assigned later, which the leader does only if the move has failed. The source
//! lets such a task start, so that a lost `Abort` request cannot block the volume. The volume is
//! then no longer frozen, and the source refuses to remove it.
//!
//! The target delays every task while it has a verified copy that is not yet published.

use skep_base::id::TaskId;
use skep_model::data_name::DataName;
use skep_model::problem::Problem;

use super::state::{Phase, Transfers};
use crate::data::error::DataError;

impl Transfers {
    /// Fails if a request of a move is working on the volume.
    pub(in crate::data) fn check_not_moving(&self, name: &DataName) -> Result<(), DataError> {
        if self.lock().requests.contains_key(name.as_str()) {
            return Err(DataError::VolumeInUse(
                Problem::new(format!("{name}: volume is in use by a move")).about(name),
            ));
        }
        Ok(())
    }

    /// Fails if this node's copy is frozen. The services return to that copy if the move fails.
    pub fn check_not_frozen(&self, name: &DataName) -> Result<(), DataError> {
        let table = self.lock();
        let Some(state) = table.states.get(name) else { return Ok(()) };
        if matches!(state.phase, Phase::Frozen { .. }) && !state.is_abandoned() {
            return Err(DataError::VolumeInUse(
                Problem::new(format!("remove {name}: volume is in use by a move"))
                    .about(name)
                    .separated_by("; ")
                    .mention("if", "skep volume move --list")
                    .advise(" shows that the move has ended, use --force with --node"),
            ));
        }
        Ok(())
    }

    /// Fails if a move forbids `task` to use one of these volumes or bind sources now. Otherwise
    /// records that the task may change them.
    pub(crate) fn admit_task(&self, task: TaskId, names: &[DataName]) -> Result<(), DataError> {
        names.iter().try_for_each(|name| self.admit_task_to(task, name))
    }

    fn admit_task_to(&self, task: TaskId, name: &DataName) -> Result<(), DataError> {
        let mut table = self.lock();
        let Some(state) = table.states.get(name) else { return Ok(()) };
        match &state.phase {
            Phase::Frozen { fenced, .. } | Phase::Removed { fenced } if fenced.contains(&task) => {
                Err(DataError::Volume(
                    Problem::new(format!(
                        "volume {name} was handed over to another node after this task was created"
                    ))
                    .about(name),
                ))
            }
            Phase::Frozen { .. } if table.requests.contains_key(name.as_str()) => {
                Err(DataError::Unavailable(
                    Problem::new(format!("volume {name} is being moved to another node"))
                        .about(name),
                ))
            }
            Phase::Frozen { .. } => {
                // The task is not fenced, so the leader has given up the move.
                let unfrozen = state.with(Phase::Sending);
                self.force(&mut table, name, unfrozen);
                Ok(())
            }
            Phase::Verified { .. } => Err(DataError::Unavailable(
                Problem::new(format!("volume {name} is being moved to this node"))
                    .about(name)
                    .separated_by("; ")
                    .mention(
                        "if that move was cancelled, run",
                        format!("skep volume rm --force --node self {name}"),
                    )
                    .advise(" on this node"),
            )),
            Phase::Published => {
                // The task may write to the published files, so an abort must no longer undo them.
                table.memories.remove(name);
                Ok(())
            }
            Phase::Sending | Phase::Receiving | Phase::Removed { .. } | Phase::Aborted => Ok(()),
        }
    }
}
