//! Starts moves and changes their phases. Each command becomes one log entry.

use super::plan::{self, node_name};
use crate::base::collections::BTreeSet;
use crate::base::id::NodeId;
use crate::logic::manager::io::CommandError;
use crate::logic::orchestrator::standby;
use crate::logic::orchestrator::transaction::Transaction;
use crate::logic::volume_moves::{blocks_final_copy, lacks_volumes};
use crate::model::volume_copy::{self, Stamp};
use crate::model::volume_move::{
    EPOCH_SHIFT, ERROR_BYTES_MAX, HISTORY_MAX, MOVES_MAX, MoveCommand, Phase, SERVICES_MAX,
    VolumeMove,
};

/// Validates a command, and writes its changes to the transaction.
///
/// # Errors
/// `OutOfSequence` if the move is no longer in the command's phase. `Conflict` has a message for the
/// user.
pub(crate) fn execute(tx: &mut Transaction<'_>, command: MoveCommand) -> Result<(), CommandError> {
    let find = |tx: &Transaction<'_>, id, phase: Option<Phase>| {
        let matches = |it: &&VolumeMove| it.id == id && phase.is_none_or(|phase| it.phase == phase);
        let found = tx.moves().iter().find(matches).filter(|it| !it.phase.is_finished());
        found.cloned().ok_or(CommandError::OutOfSequence)
    };
    match command {
        MoveCommand::Start { volume, from, to } => {
            start(tx, &volume, from, to).map_err(|reason| {
                CommandError::Conflict(format!("cannot move volume {volume:?}: {reason}"))
            })?
        }
        MoveCommand::Advance { id, phase } => advance(tx, find(tx, id, Some(phase))?)?,
        MoveCommand::Abort { id, phase, error } => abort(tx, find(tx, id, Some(phase))?, error)?,
        MoveCommand::Cancel { id } => {
            let current = find(tx, id, None)?;
            match current.phase {
                Phase::Published => {
                    return Err(CommandError::Conflict(format!(
                        "the move cannot be cancelled, because the data is already in use on {}: \
                         move it back when the move has completed",
                        current.to_name
                    )));
                }
                Phase::Aborting => return Err(CommandError::OutOfSequence),
                _ => abort(tx, current, "it was cancelled".to_owned())?,
            }
        }
    }
    Ok(())
}

fn start(
    tx: &mut Transaction<'_>,
    volume: &str,
    from: Option<NodeId>,
    to: Option<NodeId>,
) -> Result<(), String> {
    check_unlocked(tx, volume)?;
    if tx.moves().iter().filter(|it| !it.phase.is_finished()).count() >= MOVES_MAX {
        return Err(format!("{MOVES_MAX} moves are in progress: wait for one to finish"));
    }
    let from = plan::find_source(tx, volume, from)?;
    if to == Some(from) {
        return Err(format!("it is already on {}", node_name(tx, from)));
    }
    plan::check_node(tx, from)?;
    let mut group = plan::find_group(tx, volume, from)?;
    group.add_data_of_removed_services(tx)?;
    group.volumes.iter().try_for_each(|name| standby::check_intact(tx, name, from))?;
    group.volumes.iter().try_for_each(|name| check_unlocked(tx, name))?;
    group.check_updates(tx)?;
    let to = match to {
        Some(to) => plan::check_node(tx, to).and_then(|()| group.check_target(tx, to)).map(|()| to),
        None => group.choose_target(tx),
    }?;
    let finished = tx.moves().iter().rev().filter(|it| it.phase.is_finished());
    let obsolete: Vec<u64> = finished.skip(HISTORY_MAX).map(|it| it.id).collect();
    obsolete.into_iter().for_each(|id| tx.set_move(id, None));
    let services: BTreeSet<_> = group.tasks.iter().map(|it| it.service_name.to_string()).collect();
    let id = tx.store.cluster().map_or(0, |cluster| cluster.epoch << EPOCH_SHIFT) | tx.index;
    let new = VolumeMove {
        id,
        volumes: group.volumes,
        services: services.into_iter().take(SERVICES_MAX).collect(),
        from,
        from_name: node_name(tx, from),
        to,
        to_name: node_name(tx, to),
        phase: Phase::Copying,
        error: String::new(),
    };
    new.encode().map_err(|error| error.to_string())?;
    tx.set_move(id, Some(new));
    Ok(())
}

fn check_unlocked(tx: &Transaction<'_>, volume: &str) -> Result<(), String> {
    tx.move_of(volume)
        .map_or(Ok(()), |it| Err(format!("{}: see 'skep volume move --list'", it.describe(volume))))
}

fn advance(tx: &mut Transaction<'_>, mut current: VolumeMove) -> Result<(), CommandError> {
    if current.phase <= Phase::Stopping
        && let Err(reason) = check_plan(tx, &current)
    {
        return abort(tx, current, reason);
    }
    if current.phase == Phase::Committed && was_aborted(tx, &current) {
        let reason = format!("the copy on {} was used after it was copied", current.from_name);
        return abort(tx, current, reason);
    }
    current.phase = match current.phase {
        Phase::Copying => Phase::Stopping,
        Phase::Stopping => {
            if tx.store.tasks_of_node(current.from).any(|task| blocks_final_copy(&current, task)) {
                return Err(CommandError::OutOfSequence);
            }
            move_claims(tx, &current.volumes, current.from, current.to);
            require_moved_copies(tx, current.id, &current.volumes, current.from, current.to);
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
fn check_plan(tx: &mut Transaction<'_>, current: &VolumeMove) -> Result<(), String> {
    plan::check_node(tx, current.to)?;
    let mut checked = BTreeSet::new();
    for name in &current.volumes {
        if checked.contains(name) {
            continue;
        }
        plan::find_source(tx, name, Some(current.from))?;
        let group = plan::find_group(tx, name, current.from)?;
        if let Some(new) = group.volumes.iter().find(|it| !current.volumes.contains(it)) {
            return Err(format!("a service now also needs volume {new:?}: start the move again"));
        }
        if current.phase == Phase::Copying {
            group.check_updates(tx)?;
        }
        group.check_target(tx, current.to)?;
        checked.extend(group.volumes);
    }
    Ok(())
}

/// Gives up the current phase. Until `Published` no task has started on the target, so the source
/// still has all data. Later phases only remove an unused copy, which then stays.
fn abort(
    tx: &mut Transaction<'_>,
    mut current: VolumeMove,
    mut error: String,
) -> Result<(), CommandError> {
    error.truncate(error.floor_char_boundary(ERROR_BYTES_MAX));
    if current.phase == Phase::Committed && is_only_on_target(tx, &current) {
        tx.set_move(current.id, Some(VolumeMove { phase: Phase::Published, ..current }));
        return Ok(());
    }
    if current.phase == Phase::Committed {
        let has_source = plan::check_node(tx, current.from).is_ok()
            && tx.store.node(current.from).is_some_and(|node| !lacks_volumes(node, &current));
        if !has_source && tx.store.node(current.to).is_some() {
            return Err(CommandError::Conflict(format!(
                "the move cannot be cancelled while {} or its copy is unavailable, because {} \
                 may have the only copy; if both have lost the volume, run 'skep volume release' \
                 for it",
                current.from_name, current.to_name
            )));
        }
        move_claims(tx, &current.volumes, current.to, current.from);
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
    let was_used = |name: &String| {
        let stamp = tx.reported_volume(current.to, name).map(|it| it.stamp);
        stamp.is_some_and(|it| it.id == Stamp::of_move(current.id, name).id && it.generation > 0)
    };
    tx.store.node(current.from).is_none_or(|node| lacks_volumes(node, current))
        && current.volumes.iter().all(was_used)
}

/// Aborts a published move whose new copy the user has released, so that the old copy stays.
pub(in crate::logic::orchestrator) fn abort_released(
    tx: &mut Transaction<'_>,
    current: VolumeMove,
) {
    restore_source(tx, &current);
    let error = format!("the copy on {} was released", current.to_name);
    tx.set_move(current.id, Some(VolumeMove { phase: Phase::Aborting, error, ..current }));
}

/// Lets services find the source's copies again once the target's claims are released.
fn restore_source(tx: &mut Transaction<'_>, current: &VolumeMove) {
    for name in &current.volumes {
        let mut record = tx.volume(name);
        record.released.remove(&current.from);
        tx.set_volume(name, record);
    }
}

/// Ties the claims on the target to the copies that it will publish.
pub(in crate::logic::orchestrator) fn require_moved_copies(
    tx: &mut Transaction<'_>,
    id: u64,
    volumes: &[String],
    from: NodeId,
    to: NodeId,
) {
    let level = tx.store.node(to).map_or(0, |node| node.feature_level());
    if !tx.identifies_copies() || level < volume_copy::LEVEL {
        return;
    }
    for name in volumes {
        let mut record = tx.volume(name);
        let source = tx.reported_volume(from, name).map(|it| it.stamp.generation);
        record.generation = record.generation.max(source.unwrap_or(0));
        record.issue_generation(to, Stamp::of_move(id, name));
        tx.set_volume(name, record);
    }
}

/// Gives the source's copies the generation that the switch issues to the target's. Only one of them
/// is used, so two copies with that generation reveal a store that has lost the abort or the switch.
fn raise_source_copies(tx: &mut Transaction<'_>, current: &VolumeMove) {
    for name in &current.volumes {
        let mut record = tx.volume(name);
        if let Some(claimed) = record.copies.get_mut(&current.from) {
            // A deposed leader may have the switch in its log, which a forced cluster would commit.
            if current.phase == Phase::Stopping {
                record.generation = record.generation.saturating_add(1);
            }
            claimed.generation = record.generation;
            tx.set_volume(name, record);
        }
    }
}

/// Whether the source has a generation that only an abort, which the store has lost, can have issued.
fn was_aborted(tx: &Transaction<'_>, current: &VolumeMove) -> bool {
    current.volumes.iter().any(|name| {
        let recorded = tx.volume(name).copies.get(&current.from).map(|it| it.generation);
        let reported = tx.reported_volume(current.from, name).map(|it| it.stamp.generation);
        recorded.is_some() && reported > recorded
    })
}

/// Makes the copies on `to` authoritative, and releases those on `from`.
pub(in crate::logic::orchestrator) fn move_claims(
    tx: &mut Transaction<'_>,
    volumes: &[String],
    from: NodeId,
    to: NodeId,
) {
    let host = node_name(tx, to);
    for name in volumes {
        let mut record = tx.volume(name);
        for claim in record.claims.iter_mut().filter(|claim| claim.node == from) {
            (claim.node, claim.provisional) = (to, None);
            claim.node_name.clone_from(&host);
        }
        record.released.insert(from);
        record.released.retain(|node| *node != to && tx.store.node(*node).is_some());
        tx.set_volume(name, record);
    }
}
