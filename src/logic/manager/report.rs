//! Buffers workers' task reports in memory and writes them to the log in batches.
//!
//! A state before `Running` is logged only after one second, because most tasks pass through faster
//! and the worker resends any state that is lost with the manager. Other states are batched for
//! [`Config::report_batch`](super::io::Config). A released address is logged with the next write,
//! or after [`CLEANED_WAIT`]. A state that an update waits for is logged at once, because a delay
//! would add to the downtime.
//!
//! **Invariant:** a report is retained until it is committed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::io::Report;
use super::{Lead, Leads, Manager};
use crate::base::id::{NodeId, TaskId};
use crate::base::time::{Now, Span, Time};
use crate::logic::orchestrator;
use crate::logic::store::{Effect, Store};
use crate::model::entry::Change;
use crate::model::object::{Object, ObjectId};
use crate::model::task::{Task, TaskState, TaskStatus};

/// Delay before a state that precedes `Running` is logged.
pub(super) const EARLY_STATE_WAIT: Span = Span::from_secs(1);

/// Maximum delay for logging a released address when no task is waiting.
pub(super) const CLEANED_WAIT: Span = Span::from_secs(30);

/// Size limit in bytes for a status's message and for its error.
const STATUS_TEXT_MAX: usize = 4 << 10;

/// Maximum number of ports in a status.
const STATUS_PORTS_MAX: usize = 1_024;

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
    fn news(&self, task: &Task) -> Option<&TaskStatus> {
        self.status.as_ref().filter(|status| status.state >= task.status.state)
    }

    /// The task with the report applied, or `None` if it should be deleted.
    fn on(&self, task: &Task) -> Option<Task> {
        if self.removed && task.desired == TaskState::Remove {
            return None;
        }
        let mut task = task.clone();
        if let Some(status) = self.news(&task) {
            task.status = orchestrator::ended(&task, status.clone());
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
    told: BTreeMap<TaskId, PendingReport>,
}

impl Reports {
    /// When the next report is due to be logged.
    pub(super) fn due(&self) -> Option<Time> {
        self.told.values().filter(|told| !told.proposed).map(|told| told.due).min()
    }

    /// Drops the reports that these effects have committed.
    pub(super) fn committed(&mut self, effects: &[Effect]) {
        for effect in effects {
            let Some((id, task)) = effect.task() else { continue };
            let Some(told) = self.told.get(&id) else { continue };
            if task.is_none_or(|task| told.on(task).is_some_and(|it| &it == task.as_ref())) {
                self.told.remove(&id);
            }
        }
    }

    /// Marks all reports for proposing again after a rejected write.
    pub(super) fn retry(&mut self) {
        for told in self.told.values_mut() {
            told.proposed = false;
        }
    }

    /// A task's newest status.
    pub(super) fn status<'a>(&'a self, task: &'a Task) -> &'a TaskStatus {
        self.told.get(&task.id).and_then(|told| told.news(task)).unwrap_or(&task.status)
    }

    /// The task with its newest status.
    pub(super) fn newest(&self, task: &Arc<Task>) -> Arc<Task> {
        match self.told.get(&task.id).and_then(|told| told.news(task)) {
            Some(status) if status != &task.status => {
                Arc::new(Task { status: status.clone(), ..task.as_ref().clone() })
            }
            Some(_) | None => Arc::clone(task),
        }
    }
}

/// Truncates a status for the store, because a worker may send any size.
pub(super) fn bounded(mut status: TaskStatus) -> TaskStatus {
    for text in [&mut status.message, &mut status.err] {
        text.truncate(text.floor_char_boundary(STATUS_TEXT_MAX));
    }
    status.ports.truncate(STATUS_PORTS_MAX);
    status
}

/// Whether another task of the slot waits for this one to reach `state`: the old task of an update
/// for its successor to be prepared, or the successor for the old task to stop.
fn advances_handover(store: &Store, task: &Task, state: TaskState) -> bool {
    let prepared = state == TaskState::Ready && task.desired == TaskState::Ready;
    let stopped = state.is_terminal() && !task.is_wanted();
    let waits = |other: &Arc<Task>| other.id != task.id && other.is_active();
    (prepared || stopped)
        && match task.node.filter(|_| task.slot == 0) {
            Some(node) => store.tasks_of_global(task.service, node).any(waits),
            None => store.tasks_of_slot(task.service, task.slot).any(waits),
        }
}

impl Manager {
    /// Handles a worker's report.
    pub(super) fn report(&mut self, now: Now, node: NodeId, report: Report) {
        if self.leads != Leads::Yes {
            // The worker resends everything when it opens a session with the leader.
            return;
        }
        self.lead.heard.insert(node, now.mono);
        // Adopt successors first, so that their statuses are accepted.
        for chain in report.adopted {
            self.adopt(now, node, chain);
        }
        for (id, status) in report.statuses {
            self.observe(now, node, id, status);
        }
        self.returned(now, node);
        let batch = self.config.report_batch;
        let cleaned = if self.lead.waiting.is_empty() { CLEANED_WAIT } else { batch };
        for id in report.cleaned {
            if let Some(told) = self.tell(now, node, id, cleaned) {
                told.cleaned = true;
            }
        }
        for id in report.removed {
            if let Some(told) = self.tell(now, node, id, batch) {
                told.removed = true;
            }
        }
    }

    /// Records a status. States only advance, but a status with the same state replaces the old
    /// one.
    pub(super) fn observe(&mut self, now: Now, node: NodeId, id: TaskId, status: TaskStatus) {
        let status = bounded(status);
        let Some(task) = self.lead.planned.task(id) else { return };
        let known = self.lead.reports.status(task);
        if status.state < known.state || &status == known {
            return;
        }
        let early = status.state < TaskState::Running;
        let wait = match early {
            _ if advances_handover(&self.lead.planned, task, status.state) => Span::ZERO,
            true => EARLY_STATE_WAIT,
            false => self.config.report_batch,
        };
        if let Some(told) = self.tell(now, node, id, wait) {
            if told.is_early() {
                told.due = now.mono + wait;
            }
            told.status = Some(status);
        }
    }

    fn tell(
        &mut self,
        now: Now,
        node: NodeId,
        id: TaskId,
        wait: Span,
    ) -> Option<&mut PendingReport> {
        self.lead.planned.task(id).filter(|task| task.node == Some(node))?;
        let due = now.mono + wait;
        let new =
            PendingReport { status: None, cleaned: false, removed: false, due, proposed: false };
        let told = self.lead.reports.told.entry(id).or_insert(new);
        told.due = told.due.min(due);
        told.proposed = false;
        Some(told)
    }

    /// Logs the due reports, together with all others except early states. With `along`, flushes
    /// even if nothing is due, because another write is going out. Returns whether anything was
    /// written.
    pub(super) fn flush_reports(&mut self, now: Now, along: bool) -> bool {
        let due = self.lead.reports.due().is_some_and(|at| along || at <= now.mono);
        if self.lead.flight.is_full() || !self.raft.takes_proposals() || !due {
            return false;
        }
        let mut services = BTreeSet::new();
        let mut changes = Vec::new();
        let (Lead { planned, reports, .. }, committed) = (&mut self.lead, &self.committed);
        reports.told.retain(|id, told| {
            if told.proposed || (told.is_early() && told.due > now.mono) {
                return true;
            }
            told.proposed = true;
            let Some(task) = planned.task(*id) else { return committed.task(*id).is_some() };
            match told.on(task) {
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
        if !self.write_own(now, changes) {
            self.lead.reports.retry();
            return false;
        }
        self.lead.dirty.extend(services);
        any
    }
}
