//! Buffers workers' task reports in memory and writes them to the log in batches.
//!
//! A state before `Running` is logged only after one second, because most tasks pass through faster
//! and the worker resends any state that is lost with the manager. Other states are batched for
//! [`Config::report_batch`](crate::manager::io::Config). A released address is logged with the next write,
//! or after [`CLEANUP_DELAY`]. A state that an update waits for is logged at once, because a delay
//! would add to the downtime.
//!
//! **Invariant:** a report is retained until it is committed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_base::id::{NodeId, TaskId};
use skep_base::time::{Now, Span, Time};
use skep_model::entry::Change;
use skep_model::object::{Object, ObjectId};
use skep_model::task::{Task, TaskState, TaskStatus};

use super::{LeaderState, Leadership, Manager};
use crate::data::mounted_names;
use crate::orchestrator;
use crate::store::{Effect, Store};
use crate::task_status::truncate_status;
use crate::worker_protocol::Report;

/// Delay before a state that precedes `Running` is logged.
pub(super) const EARLY_STATE_DELAY: Span = Span::from_secs(1);

/// Maximum delay for logging a released address when no task is waiting.
pub(super) const CLEANUP_DELAY: Span = Span::from_secs(30);

/// The uncommitted reports for one task.
#[derive(Clone, Debug)]
struct PendingReport {
    status: Option<TaskStatus>,
    cleaned: bool,
    removed: bool,
    due: Time,
    /// In an entry that is in flight.
    proposed: bool,
}

impl PendingReport {
    /// Whether this holds only a short-lived state before `Running`.
    fn is_early(&self) -> bool {
        let early = |status: &TaskStatus| status.state < TaskState::Running;
        !self.cleaned && !self.removed && self.status.as_ref().is_some_and(early)
    }

    /// The reported status, unless the task has since advanced past it, as when orphaned.
    fn newer_status(&self, task: &Task) -> Option<&TaskStatus> {
        self.status.as_ref().filter(|status| status.state >= task.status.state)
    }

    /// The task with the report applied, or `None` if it should be deleted.
    fn apply_to(&self, task: &Task) -> Option<Task> {
        if self.removed && task.desired == TaskState::Remove {
            return None;
        }
        let mut task = task.clone();
        if let Some(status) = self.newer_status(&task) {
            task.status = orchestrator::final_status(&task, status.clone());
        }
        if self.cleaned || self.removed {
            task.addresses.clear();
        }
        Some(task)
    }
}

/// All uncommitted reports.
#[derive(Clone, Debug, Default)]
pub(super) struct Reports {
    pending: BTreeMap<TaskId, PendingReport>,
}

impl Reports {
    /// When the next report is due to be logged.
    pub(super) fn due(&self) -> Option<Time> {
        self.pending.values().filter(|pending| !pending.proposed).map(|pending| pending.due).min()
    }

    fn has_unlogged_exit(&self) -> bool {
        let unlogged = self.pending.values().filter(|pending| !pending.proposed);
        unlogged.flat_map(|pending| &pending.status).any(|status| status.state.is_terminal())
    }

    /// Drops the reports that these effects have committed.
    pub(super) fn on_commit(&mut self, effects: &[Effect]) {
        for effect in effects {
            let Some((id, task)) = effect.task() else { continue };
            let Some(pending) = self.pending.get(&id) else { continue };
            if task.is_none_or(|task| pending.apply_to(task).is_some_and(|it| &it == task.as_ref()))
            {
                self.pending.remove(&id);
            }
        }
    }

    /// Marks all reports for proposing again after a rejected write.
    pub(super) fn retry(&mut self) {
        for pending in self.pending.values_mut() {
            pending.proposed = false;
        }
    }

    /// A task's newest status.
    pub(super) fn status<'a>(&'a self, task: &'a Task) -> &'a TaskStatus {
        self.pending
            .get(&task.id)
            .and_then(|pending| pending.newer_status(task))
            .unwrap_or(&task.status)
    }

    /// The task with its newest status.
    pub(super) fn newest(&self, task: &Arc<Task>) -> Arc<Task> {
        match self.pending.get(&task.id).and_then(|pending| pending.newer_status(task)) {
            Some(status) if status != &task.status => {
                Arc::new(Task { status: status.clone(), ..task.as_ref().clone() })
            }
            Some(_) | None => Arc::clone(task),
        }
    }
}

/// Whether another task of the slot waits for this one to reach `state`: the old task of an update
/// for its successor to be prepared, or the successor for the old task to stop.
fn advances_handover(store: &Store, task: &Task, state: TaskState) -> bool {
    let prepared = state == TaskState::Ready && task.desired == TaskState::Ready;
    let stopped = state.is_terminal() && !task.should_run();
    let waits = |other: &Arc<Task>| other.id != task.id && other.is_active();
    (prepared || stopped)
        && match task.node.filter(|_| task.slot == 0) {
            Some(node) => store.tasks_of_global(task.service, node).any(waits),
            None => store.tasks_of_slot(task.service, task.slot).any(waits),
        }
}

impl Manager {
    /// Handles a worker's report.
    pub(super) fn handle_report(&mut self, now: Now, node: NodeId, report: Report) {
        if self.leadership != Leadership::Active {
            // The worker resends everything when it opens a session with the leader.
            return;
        }
        self.leader.last_contact.insert(node, now.mono);
        // Adopt successors first, so that their statuses are accepted.
        for chain in report.adopted {
            self.adopt(now, node, chain);
        }
        let mut changed = BTreeSet::new();
        for (id, status) in report.statuses {
            let is_same_container = |task: &Arc<Task>| {
                let known = &task.status;
                status.state == TaskState::Running
                    && !status.is_unhealthy()
                    && (known.pid, known.state) == (status.pid, status.state)
            };
            if !self.leader.planned.task(id).is_some_and(is_same_container) {
                changed.insert(id);
            }
            self.record_status(now, node, id, status);
        }
        self.on_node_returned(now, node, &changed);
        let batch = self.config.report_batch;
        for id in report.cleaned {
            // A restore, a switchover or a move waits until the tasks on its data have no address.
            let has_data = |task: &Arc<Task>| mounted_names(task).next().is_some();
            let is_awaited = !self.leader.waiting.is_empty()
                || self.leader.planned.task(id).is_some_and(has_data);
            let wait = if is_awaited { batch } else { CLEANUP_DELAY };
            if let Some(pending) = self.pending_report(now, node, id, wait) {
                pending.cleaned = true;
            }
        }
        for id in report.removed {
            if let Some(pending) = self.pending_report(now, node, id, batch) {
                pending.removed = true;
            }
        }
    }

    /// Records a status. States only advance, but a status with the same state replaces the old
    /// one.
    pub(super) fn record_status(&mut self, now: Now, node: NodeId, id: TaskId, status: TaskStatus) {
        // The report stays pending until the store has exactly this status.
        let status = truncate_status(status);
        let Some(task) = self.leader.planned.task(id) else { return };
        let current = self.leader.reports.status(task);
        if status.state < current.state || &status == current {
            return;
        }
        let starts = status.state == TaskState::Running && current.state < status.state;
        let early = status.state < TaskState::Running;
        let wait = match early {
            _ if advances_handover(&self.leader.planned, task, status.state) => Span::ZERO,
            // A rollout waits for this, and its project's clients with it.
            _ if status.progress != current.progress => self.config.report_batch,
            // Other nodes may route to such a task as soon as it starts.
            true if status.state == TaskState::Starting && task.keeps_unhealthy() => {
                self.config.report_batch
            }
            true => EARLY_STATE_DELAY,
            false => self.config.report_batch,
        };
        if let Some(pending) = self.pending_report(now, node, id, wait) {
            if pending.is_early() {
                pending.due = now.mono + wait;
            }
            pending.status = Some(status);
            if starts {
                self.leader.end_backoffs_if_task_has_waited(now.wall, id);
            }
        }
    }

    fn pending_report(
        &mut self,
        now: Now,
        node: NodeId,
        id: TaskId,
        wait: Span,
    ) -> Option<&mut PendingReport> {
        self.leader.planned.task(id).filter(|task| task.node == Some(node))?;
        let due = now.mono + wait;
        let new =
            PendingReport { status: None, cleaned: false, removed: false, due, proposed: false };
        let pending = self.leader.reports.pending.entry(id).or_insert(new);
        pending.due = pending.due.min(due);
        pending.proposed = false;
        Some(pending)
    }

    /// Logs the buffered exits and reconciles their services. A client sees an exit at once, so its
    /// next command must find the task's ports and data free.
    pub(super) fn log_exits(&mut self, now: Now) {
        if self.leader.reports.has_unlogged_exit() && self.flush_reports(now, true) {
            self.reconcile_services(now);
        }
    }

    /// Logs the due reports, together with all others except early states. With `piggyback`, flushes
    /// even if nothing is due, because another write is going out. Returns whether anything was
    /// written. While the disk is full, logs only the reports that free space.
    pub(super) fn flush_reports(&mut self, now: Now, piggyback: bool) -> bool {
        let due = self.leader.reports.due().is_some_and(|at| piggyback || at <= now.mono);
        if self.leader.in_flight.is_full() || !self.raft.accepts_proposals() || !due {
            return false;
        }
        let blocked = self.is_blocked(now);
        let mut services = BTreeSet::new();
        let mut changes = Vec::new();
        let (LeaderState { planned, reports, .. }, committed) = (&mut self.leader, &self.committed);
        reports.pending.retain(|id, pending| {
            if pending.proposed || (pending.is_early() && pending.due > now.mono) {
                return true;
            }
            if blocked && planned.task(*id).is_some_and(|task| task.should_run()) {
                return true;
            }
            pending.proposed = true;
            let Some(task) = planned.task(*id) else { return committed.task(*id).is_some() };
            match pending.apply_to(task) {
                Some(new) if &new == task.as_ref() => {
                    return committed.task(*id).is_none_or(|it| !Arc::ptr_eq(it, task));
                }
                Some(new) => changes.push(Change::Put(Object::Task(Box::new(new)))),
                None => changes.push(Change::Remove(ObjectId::Task(*id))),
            }
            services.insert(task.service);
            true
        });
        let any = !changes.is_empty();
        if !self.write_internal(now, changes) {
            self.leader.reports.retry();
            return false;
        }
        self.leader.dirty.extend(services);
        any
    }
}
