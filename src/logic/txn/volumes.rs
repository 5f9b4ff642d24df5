//! Releases, claims and moves data, and changes standbys.
//!
//! Their rules are in [`crate::orchestrator`], because they also stop and start tasks. Each function
//! takes that module's view of the planned store.

use skep_base::id::NodeId;
use skep_model::data_name::DataName;
use skep_model::standby::StandbyCommand;
use skep_model::volume::ClaimCommand;
use skep_model::volume_move::MoveCommand;

use super::{Txn, TxnResult};
use crate::command::CommandError;
use crate::orchestrator::{self, Transaction};

pub(crate) fn release(
    mut planned: Transaction<'_>,
    name: &DataName,
    is_down: impl Fn(NodeId) -> bool,
) -> TxnResult {
    orchestrator::release_volume(&mut planned, name, is_down).map_err(CommandError::Conflict)?;
    Ok(Txn::unconditional(planned.into_changes()))
}

pub(crate) fn claim(
    mut planned: Transaction<'_>,
    command: &ClaimCommand,
    is_down: impl Fn(NodeId) -> bool,
) -> TxnResult {
    orchestrator::execute_claim_command(&mut planned, command, is_down)
        .map_err(CommandError::Conflict)?;
    Ok(Txn::unconditional(planned.into_changes()))
}

pub(crate) fn change_move(mut planned: Transaction<'_>, command: MoveCommand) -> TxnResult {
    orchestrator::execute_move_command(&mut planned, command)?;
    Ok(Txn::unconditional(planned.into_changes()))
}

pub(crate) fn change_standby(mut planned: Transaction<'_>, command: StandbyCommand) -> TxnResult {
    orchestrator::execute_standby_command(&mut planned, command)?;
    Ok(Txn::unconditional(planned.into_changes()))
}
