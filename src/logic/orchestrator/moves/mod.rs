//! The orchestrator's part of volume moves. [`crate::volume_moves`] describes the protocol.
//!
//! This file stops and holds back the tasks of a moving volume. [`plan`] decides what can move
//! where, and [`commands`] changes the records.

mod commands;
mod plan;

use skep_base::time::Span;
use skep_model::problem::Problem;
use skep_model::task::{Task, TaskState};
use skep_model::volume_move::{Phase, VolumeMove};

pub(super) use self::commands::abort_released;
pub(crate) use self::commands::{check_start, execute};
use super::transaction::Transaction;
use super::{rollout, standby};
use crate::data::mounted_names;
use crate::data::moves::mounted_volume;

/// Stops the service's tasks on the source of a move, for a standby or for a rollout, and creates their
/// successors. These do not depend on the restart policy, because the tasks have not failed.
pub(super) fn stop_tasks(tx: &mut Transaction<'_>) {
    let slots = tx.slots();
    for (key, ids) in &slots.occupied {
        let must_stop = |task: &Task| {
            let may_run = task.is_active() || task.may_start(&task.status);
            may_run
                && (is_on_source(tx, task, Phase::blocks_tasks)
                    || standby::must_stop(tx, task)
                    || rollout::must_stop(tx, task))
        };
        let stopped: Vec<_> =
            ids.iter().filter(|id| tx.task(**id).is_some_and(must_stop)).collect();
        if stopped.is_empty() {
            continue;
        }
        stopped.into_iter().for_each(|id| tx.set_desired(*id, TaskState::Shutdown));
        let has_successor = ids.iter().any(|id| tx.task(*id).is_some_and(Task::is_active));
        let spec = &tx.service().spec;
        if !has_successor && !spec.mode.is_global() && !spec.kind().is_one_off() {
            tx.create(*key, TaskState::Ready, Span::ZERO);
        }
    }
}

/// Whether a drain leaves the task running, because a move will stop it after the first copy.
pub(super) fn delays_drain(tx: &Transaction<'_>, task: &Task) -> bool {
    is_on_source(tx, task, |phase| phase <= Phase::Stopping)
}

/// Why a task must not be assigned yet. `task.node` is the node that it would get, if that is known.
pub(super) fn blocker(tx: &Transaction<'_>, task: &Task) -> Option<Problem> {
    let moving = mounted_names(task).find_map(|name| {
        let current = tx.data.move_of(&name)?;
        let is_blocked = if current.phase.blocks_tasks() {
            let claimed =
                tx.data.record(&name).claim_of(task.service_name.as_str()).map(|it| it.node);
            let node = task.node.or(claimed);
            node.is_none_or(|node| node == current.from || node == current.to)
        } else {
            // The source's copy is outdated, and is about to be removed.
            current.phase == Phase::Published && task.node == Some(current.from)
        };
        is_blocked.then(|| current.describe(&name))
    });
    moving.or_else(|| rollout::blocker(tx, task)).or_else(|| standby::blocker(tx, task))
}

/// Whether the task is assigned to the source of a move in a matching phase, and mounts one of its
/// volumes.
fn is_on_source(tx: &Transaction<'_>, task: &Task, matches: fn(Phase) -> bool) -> bool {
    let affects = |it: &VolumeMove| {
        matches(it.phase) && task.node == Some(it.from) && mounted_volume(it, task).is_some()
    };
    task.is_assigned()
        && !task.spec.container.mounts.is_empty()
        && tx.data.moves().iter().any(affects)
}
