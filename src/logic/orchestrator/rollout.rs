//! The orchestrator's part of rollouts. [`crate::rollout`] describes the protocol.
//!
//! This file pauses services, and gives their tasks the gates and the trials that a rollout asks for.

use std::collections::BTreeSet;

use skep_base::id::TaskId;
use skep_model::problem::Problem;
use skep_model::rollout::{Gate, HookMoment, LEVEL, Phase, Rollout, Trial};
use skep_model::service::sharing::Share;
use skep_model::task::Task;

use super::transaction::Transaction;
use crate::rollout::{is_intruder, must_complete};
use crate::store::StoredRollout;

/// The rollout that keeps the task from running.
fn pausing<'a>(tx: &Transaction<'a>, task: &Task) -> Option<&'a Rollout> {
    let mut running = tx.store.running_rollouts();
    let found = running.find(|StoredRollout { state, plan }| {
        state.services.paused.contains(&task.service_name)
            || (state.closure.is_some() && is_intruder(&tx.data, (state, plan), task))
    });
    found.map(|stored| &*stored.state)
}

pub(super) fn must_stop(tx: &Transaction<'_>, task: &Task) -> bool {
    task.is_assigned() && pausing(tx, task).is_some()
}

/// Why a task must not be assigned yet.
pub(super) fn blocker(tx: &Transaction<'_>, task: &Task) -> Option<Problem> {
    let project = &pausing(tx, task)?.project;
    Some(Problem::new(format!("waiting for the update of project {project}")))
}

/// Whether a rollout decides what follows a failure of the service, because its new definition may
/// have migrated the data.
pub(super) fn is_supervised(tx: &Transaction<'_>) -> bool {
    let spec = &tx.service().spec;
    let mut unfinished = tx.store.rollouts().filter(|it| !it.state.phase.is_finished());
    unfinished.any(|it| it.state.services.written.contains(&spec.name))
}

/// Writes the gates and the trials of the service's tasks. Call this before and after tasks are
/// placed: a task needs its gate before it has a node, and its peers have addresses only then.
pub(super) fn direct_tasks(tx: &mut Transaction<'_>) {
    let spec = &tx.service().spec;
    let rollout = tx.store.rollout_of(spec).map(|stored| &*stored.state);
    let ids = tx.tasks_of(tx.service().id);
    let tasks = || ids.iter().filter_map(|id| tx.task(*id));
    let closed = rollout.and_then(|it| Some(closed_gate(tx, it.closure?, &it.project, &ids)));
    // A shared network outlives its owner's task, and the gate with it.
    let may_inherit_gate =
        spec.task.sharing().network == Share::Owner && tasks().any(|task| task.gate.is_some());
    let knows_gates = |task: &Task| {
        task.node.and_then(|id| tx.store.node(id)).is_none_or(|node| node.feature_level() >= LEVEL)
    };
    let mut changed = Vec::new();
    for task in tasks().filter(|task| !task.status.state.is_terminal()) {
        let gate = match &closed {
            Some(closed) if task.spec.has_own_network() && knows_gates(task) => {
                Some(closed.clone())
            }
            _ if task.gate.is_some() || may_inherit_gate => Some(Gate::Open),
            _ => None,
        };
        let trial = rollout.and_then(|rollout| trial(tx, rollout, task));
        if gate != task.gate || trial != task.trial {
            changed.push((task.id, gate, trial));
        }
    }
    for (id, gate, trial) in changed {
        if let Some(task) = tx.edit(id) {
            (task.gate, task.trial) = (gate, trial);
        }
    }
}

/// `own` are the tasks of the current service, which may not be in the store yet.
fn closed_gate(tx: &Transaction<'_>, id: u64, project: &str, own: &[TaskId]) -> Gate {
    let services = tx.store.services().filter(|service| service.spec.is_part_of(project));
    let services = Vec::from_iter(services.map(AsRef::as_ref));
    let stored = services.iter().flat_map(|service| tx.store.tasks_of_service(service.id));
    let tasks = stored.map(|task| task.id).chain(own.iter().copied()).filter_map(|id| tx.task(id));
    // A replaced task on an absent node has no gate, and may still have clients. Its replacement may
    // have the same address, so that address stays out until the replaced task has ended.
    let (peers, replaced): (Vec<_>, Vec<_>) = tasks
        .filter(|task| !task.status.state.is_terminal())
        .partition(|task| task.should_run() || task.status.progress.gate == id);
    let placed = replaced.into_iter().filter(|task| task.is_assigned());
    let barred = BTreeSet::from_iter(placed.flat_map(|task| &task.addresses).map(|it| it.address));
    let vips = services.iter().flat_map(|service| &service.vips);
    let leases = peers.into_iter().flat_map(|task| &task.addresses).chain(vips);
    let addresses = leases.map(|it| it.address).filter(|address| !barred.contains(address));
    Gate::Closed {
        id,
        peers: BTreeSet::from_iter(addresses).into_iter().collect(),
        may_connect: must_complete(&tx.service().spec, services.iter().map(|it| &it.spec)),
    }
}

fn trial(tx: &Transaction<'_>, rollout: &Rollout, task: &Task) -> Option<Trial> {
    let (services, name) = (&rollout.services, &task.service_name);
    let is_placed = tx.store.task(task.id).is_some_and(|stored| stored.is_assigned());
    let mut trial = task.trial.unwrap_or_default();
    if services.started.contains(name) && !is_placed {
        trial.attempt = rollout.attempt;
    }
    let is_new = trial.attempt == rollout.attempt;
    trial.awaits_health =
        is_new && rollout.phase == Phase::Applying && services.written.contains(name);
    trial.hooks = if services.stopping.contains(name) && !task.deployment.pre_stop.is_empty() {
        Some(HookMoment::PreStop)
    } else {
        (is_new && !task.deployment.post_start.is_empty()).then_some(HookMoment::PostStart)
    };
    (trial != Trial::default()).then_some(trial)
}
