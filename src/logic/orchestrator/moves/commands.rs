//! Starts moves and changes their phases. Each command becomes one log entry.

use std::collections::BTreeSet;

use skep_base::id::NodeId;
use skep_model::data_name::DataName;
use skep_model::problem::Problem;
use skep_model::volume_copy::Stamp;
use skep_model::volume_move::ERROR_BYTES_MAX;
use skep_model::volume_move::{
    EPOCH_SHIFT, HISTORY_MAX, MOVES_MAX, MoveCommand, Phase, SERVICES_MAX, VolumeMove,
};

use super::plan;
use crate::command::CommandError;
use crate::data::moves::blocks_final_copy;
use crate::data::moves::lacks_volumes;
use crate::data::{Catalog, Group};
use crate::orchestrator::standby;
use crate::orchestrator::transaction::Transaction;

/// Validates a command, and writes its changes to the transaction.
///
/// # Errors
/// `OutOfSequence` if the move is no longer in the command's phase. `Conflict` has a message for the
/// user.
pub(crate) fn execute(tx: &mut Transaction<'_>, command: MoveCommand) -> Result<(), CommandError> {
    let find = |tx: &Transaction<'_>, id, phase: Option<Phase>| {
        let matches = |record: &&VolumeMove| {
            record.id == id && phase.is_none_or(|phase| record.phase == phase)
        };
        let found = tx.data.moves().iter().find(matches).filter(|it| !it.phase.is_finished());
        found.cloned().ok_or(CommandError::OutOfSequence)
    };
    match command {
        MoveCommand::Start { volume, from, to } => {
            start(tx, &volume, from, to).map_err(|reason| {
                CommandError::Conflict(
                    reason.prefixed(format!("cannot move {}: ", volume.describe())).about(&volume),
                )
            })?
        }
        MoveCommand::Advance { id, phase } => advance(tx, find(tx, id, Some(phase))?)?,
        MoveCommand::Abort { id, phase, error } => abort(tx, find(tx, id, Some(phase))?, error)?,
        MoveCommand::Cancel { id } => {
            let kept = tx.data.moves().iter().find(|it| it.id == id && it.has_kept_source());
            if let Some(kept) = kept.cloned() {
                tx.set_move(id, Some(VolumeMove { error: Problem::default(), ..kept }));
                return Ok(());
            }
            let current = find(tx, id, None)?;
            match current.phase {
                Phase::Published => {
                    return Err(CommandError::Conflict(
                        format!(
                            "the move cannot be cancelled, because the data is already in use on \
                             {}: move it back when the move has completed",
                            current.to_name
                        )
                        .into(),
                    ));
                }
                Phase::Aborting => return Err(CommandError::OutOfSequence),
                _ => abort(tx, current, "it was cancelled".into())?,
            }
        }
    }
    Ok(())
}

fn start(
    tx: &mut Transaction<'_>,
    volume: &DataName,
    from: Option<NodeId>,
    to: Option<NodeId>,
) -> Result<(), Problem> {
    check_unlocked(&tx.data, volume)?;
    if tx.data.moves().iter().filter(|it| !it.phase.is_finished()).count() >= MOVES_MAX {
        return Err(format!("{MOVES_MAX} moves are in progress: wait for one to finish").into());
    }
    let from = plan::find_source(&tx.data, volume, from)?;
    if to == Some(from) {
        return Err(format!("it is already on {}", tx.data.node_name(from)).into());
    }
    let data = &tx.data;
    let group =
        Group::on_node(data, std::slice::from_ref(volume), from).with_removed_services(data, from);
    let to = check_start(data, &group, from, to)?;
    let finished = tx.data.moves().iter().rev().filter(|it| it.phase.is_finished());
    let obsolete = finished.skip(HISTORY_MAX).filter(|it| !names_old_copy(tx, it));
    let obsolete: Vec<u64> = obsolete.map(|it| it.id).collect();
    obsolete.into_iter().for_each(|id| tx.set_move(id, None));
    let services: BTreeSet<_> = group.services().map(|it| it.spec.name.to_string()).collect();
    let id = tx.store.cluster().map_or(0, |cluster| cluster.epoch << EPOCH_SHIFT) | tx.index;
    let new = VolumeMove {
        id,
        volumes: group.roots(),
        services: services.into_iter().take(SERVICES_MAX).collect(),
        from,
        from_name: tx.data.node_name(from),
        to,
        to_name: tx.data.node_name(to),
        phase: Phase::Copying,
        error: Problem::default(),
    };
    new.encode().map_err(|error| error.to_string())?;
    tx.set_move(id, Some(new));
    Ok(())
}

/// Whether the cluster check needs this move to report a copy that is still on its source.
fn names_old_copy(tx: &Transaction<'_>, ended: &VolumeMove) -> bool {
    let source = tx.store.node(ended.from).filter(|_| ended.has_kept_source());
    source.is_some_and(|node| ended.volumes.iter().any(|name| !node.lacks_volume(name)))
}

/// Checks that a group can move now, and returns its target.
pub(crate) fn check_start(
    data: &Catalog<'_>,
    group: &Group<'_>,
    from: NodeId,
    to: Option<NodeId>,
) -> Result<NodeId, Problem> {
    plan::check_node(data, from)?;
    plan::check_source(data, group, from)?;
    group.names.iter().try_for_each(|name| standby::check_intact(data, name, from))?;
    group.names.iter().try_for_each(|name| check_unlocked(data, name))?;
    group.check_updates(data)?;
    let to = to.map_or_else(|| plan::choose_target(data, group, from), Ok)?;
    plan::check_target(data, group, to).map(|()| to)
}

fn check_unlocked(data: &Catalog<'_>, volume: &DataName) -> Result<(), Problem> {
    data.move_of(volume)
        .map_or(Ok(()), |it| Err(it.describe(volume).run("see", "skep volume move --list")))
}

fn advance(tx: &mut Transaction<'_>, mut current: VolumeMove) -> Result<(), CommandError> {
    if current.phase <= Phase::Stopping
        && let Err(reason) = check_plan(tx, &current)
    {
        return abort(tx, current, reason);
    }
    if current.phase == Phase::Committed && was_aborted(tx, &current) {
        let reason =
            Problem::new(format!("the copy on {} was used after it was copied", current.from_name));
        return abort(tx, current, reason);
    }
    current.phase = match current.phase {
        Phase::Copying => Phase::Stopping,
        Phase::Stopping => {
            if tx.store.tasks_of_node(current.from).any(|task| blocks_final_copy(&current, task)) {
                return Err(CommandError::OutOfSequence);
            }
            tx.data.switch(&current.volumes, current.from, current.to, Some(current.id));
            Phase::Committed
        }
        Phase::Committed => Phase::Published,
        Phase::Published | Phase::Completed => Phase::Completed,
        Phase::Aborting | Phase::Failed => Phase::Failed,
    };
    tx.set_move(current.id, Some(current));
    Ok(())
}

/// Checks that changes of services and nodes since the start have not invalidated the move.
fn check_plan(tx: &Transaction<'_>, current: &VolumeMove) -> Result<(), Problem> {
    let (data, from) = (&tx.data, current.from);
    current.volumes.iter().try_for_each(|it| plan::find_source(data, it, Some(from)).map(drop))?;
    let group = Group::on_node(data, &current.volumes, from);
    plan::check_source(data, &group, from)?;
    if let Some(new) = group.names.iter().find(|name| !current.covers(name)) {
        return Err(Problem::new(format!(
            "a service now also needs {}: start the move again",
            new.describe()
        ))
        .about(new));
    }
    if current.phase == Phase::Copying {
        group.check_updates(data)?;
    }
    plan::check_target(data, &group, current.to)
}

/// Gives up the current phase. Until `Published` no task has started on the target, so the source
/// still has all data. Later phases only remove an unused copy, which then stays.
fn abort(
    tx: &mut Transaction<'_>,
    mut current: VolumeMove,
    error: Problem,
) -> Result<(), CommandError> {
    let error = error.truncated(ERROR_BYTES_MAX);
    if current.phase == Phase::Committed && is_only_on_target(tx, &current) {
        tx.set_move(current.id, Some(VolumeMove { phase: Phase::Published, ..current }));
        return Ok(());
    }
    if current.phase == Phase::Committed {
        let has_source = plan::check_node(&tx.data, current.from).is_ok()
            && tx.store.node(current.from).is_some_and(|node| !lacks_volumes(node, &current));
        if !has_source && tx.store.node(current.to).is_some() {
            return Err(CommandError::Conflict(
                Problem::new(format!(
                    "the move cannot be cancelled while {} or its copy is unavailable, because {} \
                     may have the only copy",
                    current.from_name, current.to_name
                ))
                .separated_by("; ")
                .mention("if both have lost the volume, run", "skep volume release")
                .advise(" for it"),
            ));
        }
        tx.data.switch(&current.volumes, current.to, current.from, None);
    }
    if current.phase.blocks_tasks() {
        raise_source_copies(tx, &current);
    }
    if current.phase == Phase::Published && tx.store.node(current.to).is_none() {
        restore_source(tx, &current);
    }
    (current.phase, current.error) = match current.phase {
        Phase::Copying | Phase::Stopping | Phase::Committed => (Phase::Aborting, error),
        Phase::Published | Phase::Completed => (Phase::Completed, error),
        Phase::Aborting | Phase::Failed => (Phase::Failed, current.error),
    };
    tx.set_move(current.id, Some(current));
    Ok(())
}

/// Whether the source has lost its copies, and the target has used those of this move. The store has
/// then lost the end of the move, which the target can no longer repeat.
fn is_only_on_target(tx: &Transaction<'_>, current: &VolumeMove) -> bool {
    let was_used = |name: &DataName| {
        let stamp = tx.data.reported(current.to, name).map(|it| it.stamp);
        stamp.is_some_and(|it| it.id == Stamp::of_move(current.id, name).id && it.generation > 0)
    };
    tx.store.node(current.from).is_none_or(|node| lacks_volumes(node, current))
        && current.volumes.iter().all(was_used)
}

/// Aborts a published move whose new copy the user has released, so that the old copy stays.
pub(in crate::orchestrator) fn abort_released(tx: &mut Transaction<'_>, current: VolumeMove) {
    restore_source(tx, &current);
    let error = Problem::new(format!("the copy on {} was released", current.to_name));
    tx.set_move(current.id, Some(VolumeMove { phase: Phase::Aborting, error, ..current }));
}

/// Lets services find the source's copies again once the target's claims are released.
fn restore_source(tx: &mut Transaction<'_>, current: &VolumeMove) {
    current.volumes.iter().for_each(|name| tx.data.edit(name).reinstate(|it| it == current.from));
}

/// Gives the source's copies the generation that the switch issues to the target's. Only one of them
/// is used, so two copies with that generation reveal a store that has lost the abort or the switch.
fn raise_source_copies(tx: &mut Transaction<'_>, current: &VolumeMove) {
    for name in &current.volumes {
        let record = tx.data.edit(name);
        if let Some(claimed) = record.copies.get(&current.from).copied() {
            // A deposed leader may have the switch in its log, which a forced cluster would commit.
            let next = record.generation.saturating_add((current.phase == Phase::Stopping).into());
            record.require_copy(current.from, claimed.stamp, next);
        }
    }
}

/// Whether the source has a generation that only an abort, which the store has lost, can have issued.
fn was_aborted(tx: &Transaction<'_>, current: &VolumeMove) -> bool {
    current.volumes.iter().any(|name| {
        let recorded = tx.data.record(name).copies.get(&current.from).map(|it| it.generation);
        let reported = tx.data.reported(current.from, name).map(|it| it.stamp.generation);
        recorded.is_some() && reported > recorded
    })
}
