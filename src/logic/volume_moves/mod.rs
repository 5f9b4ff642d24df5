//! The protocol of a volume move, and the next step of its coordinator.
//!
//! A move is a record in the store. The leader's coordinator does the work of the record's phase,
//! then sends a command that names that phase. The leader refuses the command if the phase has
//! changed, so a repeated step or a deposed coordinator changes nothing.
//!
//! ```text
//! phase      tasks           claims   the coordinator's work
//! Copying    on the source   source   has the target fetch the images, and stages the files there
//! Stopping   stop and wait   source   waits for the tasks, copies the changes, verifies
//! Committed  wait            target   turns the staging directory into the volume
//! Published  on the target   target   removes the source's copy
//! Aborting   on the source   source   removes the staging directory
//! ```
//!
//! **Invariants:** no task writes to either copy from the final copy until `Published`, so every
//! earlier phase can abort. `Committed` does so only while the source has its copy. The source's
//! copy is removed only after the target has reported the volume. The copy without the claims is
//! marked as released, so it attracts no task.

mod coordinator;
pub mod io;
mod phase;

use std::collections::BTreeSet;

use skep_base::id::NodeId;
use skep_base::time::Span;
use skep_model::container::ContainerStanding;
use skep_model::data_name::DataName;
use skep_model::node::{Node, NodeState};
use skep_model::problem::Problem;
use skep_model::service::{Mode, Service};
use skep_model::task::{Task, TaskState};
use skep_model::verdict::Verdict;
use skep_model::volume_move::{Phase, VolumeMove};

pub(crate) use self::coordinator::Coordinator;
use crate::data::moves::{blocks_final_copy, lacks_volumes, mounted_volume};
use crate::view::View;

/// How long a task may take to stop and be cleaned up, in addition to its stop grace period.
const STOP_MARGIN: Span = Span::from_secs(60);

/// What the coordinator does next for a move.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Does the work of the phase, then advances the move.
    Work,
    /// Waits without a time limit, for this reason.
    Wait(Problem),
    /// Waits for this reason, and aborts the phase after this time.
    WaitUpTo(Problem, Span),
    /// Waits for this reason, and aborts the phase after its `retry_limit`.
    Retry(Problem),
    /// Aborts the phase for this reason.
    Abort(Problem),
}

/// How long a phase may fail without progress before it is aborted.
const fn retry_limit(phase: Phase) -> Span {
    match phase {
        // Long enough for a node to reboot. The services are not affected.
        Phase::Copying | Phase::Aborting => Span::from_secs(300),
        // The services are down, and an abort lets them run again.
        _ => Span::from_secs(30),
    }
}

/// The next step of an unfinished move.
#[must_use]
pub(crate) fn next_step(view: &View, current: &VolumeMove) -> Step {
    let find = |id: NodeId| view.nodes.iter().find(|(node, _)| node.id == id);
    let source = (find(current.from), &current.from_name);
    let target = (find(current.to), &current.to_name);
    let required = match current.phase {
        Phase::Copying | Phase::Stopping | Phase::Published => vec![source, target],
        _ => vec![target],
    };
    if let Some((_, name)) = required.iter().find(|(node, _)| node.is_none()) {
        return Step::Abort(Problem::new(format!("{name} was removed from the swarm")));
    }
    let is_absent = |node: Option<&(_, NodeState)>| node.is_some_and(|it| it.1 != NodeState::Ready);
    if let Some((_, name)) = required.iter().find(|(node, _)| is_absent(*node)) {
        let reason = Problem::new(format!("{name} is not connected"));
        let has_source = source.0.is_some_and(|(node, state)| {
            *state == NodeState::Ready && !lacks_volumes(node, current)
        });
        let may_abort =
            current.phase < Phase::Committed || (current.phase == Phase::Committed && has_source);
        return if may_abort { Step::Retry(reason) } else { Step::Wait(reason) };
    }
    match current.phase {
        Phase::Copying if view.volume_moves.iter().any(|other| precedes(other, current)) => {
            Step::Wait(Problem::new(format!(
                "an earlier move from {} is in progress",
                current.from_name
            )))
        }
        Phase::Stopping => {
            let grace = |task: &Task| task.spec.container.stop_grace.unwrap_or(Span::ZERO);
            let blockers = view.tasks.iter().filter(|task| blocks_final_copy(current, task));
            blockers.max_by_key(|task| grace(task)).map_or(Step::Work, |task| {
                let reason = Problem::new(format!("service {} is stopping", task.service_name))
                    .about(&task.service_name);
                Step::WaitUpTo(reason, grace(task) + STOP_MARGIN)
            })
        }
        Phase::Published if target.0.is_some_and(|it| !reports_copies(view, &it.0, current)) => {
            Step::Retry(Problem::new(format!("{} does not report the volume", current.to_name)))
        }
        _ => Step::Work,
    }
}

/// Whether the source can receive the abort of the move, whatever the state of the target.
fn can_abort_source(view: &View, current: &VolumeMove) -> bool {
    current.phase == Phase::Aborting
        && view.nodes.iter().any(|(it, state)| it.id == current.from && *state == NodeState::Ready)
}

/// The images of the running tasks that the move will stop. The target needs them beforehand.
fn required_images<'a>(view: &'a View, current: &VolumeMove) -> BTreeSet<&'a str> {
    let running = view.tasks.iter().filter(|task| task.status.state == TaskState::Running);
    let stopped = running.filter(|task| task.should_run() && blocks_final_copy(current, task));
    stopped.map(|task| task.spec.container.image.as_str()).collect()
}

/// The state of the tasks that replace those that a move has stopped.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Successors {
    /// A service whose task does not exist or does not run on the target yet.
    pub starting: Option<String>,
    /// The error of a task that was rejected or has failed on the target.
    pub error: Option<Problem>,
}

/// Empty until the move is published.
#[must_use]
pub fn successors(view: &View, current: &VolumeMove) -> Successors {
    let mut found = Successors::default();
    if !matches!(current.phase, Phase::Published | Phase::Completed) {
        return found;
    }
    let is_recent = |task: &Task| task.meta.version > current.start_index();
    let is_on_target = |task: &Task| task.node == Some(current.to);
    // A task that shares namespaces follows its group, also without a mount of its own.
    let follows = |task: &Task| task.spec.sharing().is_used();
    let has_moved = |task: &Task| {
        current.services.iter().any(|name| name == task.service_name.as_str())
            && (mounted_volume(current, task).is_some() || follows(task))
    };
    // The slot is empty, and the orchestrator has yet to fill it.
    let lacks_successor = |task: &Task| {
        let refills =
            |it: &Service| matches!(it.spec.mode, Mode::Replicated { .. }) && !it.spec.stopped;
        let mut slot =
            view.tasks.iter().filter(|it| (it.service, it.slot) == (task.service, task.slot));
        (task.desired, task.status.state) == (TaskState::Shutdown, TaskState::Shutdown)
            && task.standing != ContainerStanding::Stopped
            && task.spec.restart.restarts_interrupted()
            && is_recent(task)
            && view.services.iter().any(|it| it.id == task.service && refills(it))
            && !slot
                .any(|it| it.should_run() || (is_on_target(it) && is_recent(it) && it.has_run()))
    };
    for task in view.tasks.iter().filter(|task| has_moved(task)) {
        let service = &task.service_name;
        let runs = is_on_target(task) && task.status.verdict(false).is_up();
        let is_expected = is_on_target(task) || task.node.is_none() || follows(task);
        if task.status.verdict(false) == Verdict::Failed && is_on_target(task) && is_recent(task) {
            let context = format!("service {service} has failed on {}: ", current.to_name);
            found.error = Some(task.status.err.clone().prefixed(context).about(service));
        } else if (is_expected && task.may_start(&task.status) && !runs) || lacks_successor(task) {
            found.starting = Some(service.to_string());
        }
    }
    found
}

/// Whether `other` has to finish its transfer first. Moves from one node run one at a time, so that
/// a first copy does not slow down a final one, during which a service is down.
fn precedes(other: &VolumeMove, current: &VolumeMove) -> bool {
    other.from == current.from && other.id < current.id && other.phase <= Phase::Stopping
}

/// Whether the target's report has the published copies. An earlier report may list the files or
/// the empty volume that they have replaced.
fn reports_copies(view: &View, target: &Node, current: &VolumeMove) -> bool {
    let is_other_copy = |name: &DataName| {
        let claimed = view.volumes.get(name).and_then(|record| record.copies.get(&target.id));
        let both = claimed.zip(target.volume(name));
        both.is_some_and(|(claimed, found)| claimed.check(Some(found.stamp), &[]).is_err())
    };
    !lacks_volumes(target, current) && !current.volumes.iter().any(is_other_copy)
}
