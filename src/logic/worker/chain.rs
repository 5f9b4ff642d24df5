//! Restarts tasks while the worker is disconnected from the managers. The worker creates a
//! successor for a task that exited, and reports the resulting chain of successors in the next
//! session. The base is the last task of the slot that the managers know.
//!
//! The manager's rules apply (`orchestrator::restart`): the policy's condition, delay, attempts and
//! window, and a delay that doubles while tasks exit soon after starting. In-memory counts are lost
//! when the daemon restarts, which can only undercount attempts.
//!
//! A successor has its base's slot, address and mounts, and the id that the managers would also
//! give it ([`TaskId::successor`]). Its record is written before anything else is created. By
//! then, only the log and exit record of its predecessor remain on the host.
//!
//! **Invariants:** only the newest task of a chain can be non-terminal. A base's address is
//! reported as free only when nothing of its chain remains. No successor is created while a session
//! is open, or for a task with on-disconnect=stop.
//!
//! Once a task's address has been reported as free, only the managers may replace the task. The
//! worker persists that fact before it sends the report. It also waits until every earlier task of
//! the chain is recorded as shut down or deleted, because a reboot could otherwise start one of
//! them on the released address.

use std::collections::VecDeque;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_base::id::{ServiceId, TaskId};
use skep_base::time::{Now, Span, Time, Wall};
use skep_model::object::Meta;
use skep_model::service::RestartPolicy;
use skep_model::task::{Task, TaskState, TaskStatus};

use super::Worker;
use super::task_machine::{Desired, TaskMachine};
use crate::data::named_mounts;
use crate::restart_backoff::BACKOFF_MAX;
use crate::restart_backoff::is_early_exit;
use crate::worker_protocol::Adopted;
use crate::worker_protocol::CHAIN_MAX;

/// Exit times kept per chain for the policy's window. The attempts counted in a window are capped
/// at this.
const EXIT_TIMES_MAX: usize = 64;

/// Consecutive early exits that use the policy's delay before backoff starts.
const FAILURES_BEFORE_BACKOFF: u32 = 3;

/// Minimum base delay for the backoff.
const BACKOFF_MIN: Span = Span::from_secs(1);

/// Status message of a successor before it runs.
pub(crate) const MESSAGE_SUCCESSOR: &str = "restarted by its node without a manager";

/// The successors of one task that no manager has adopted or rejected yet.
#[derive(Debug, Default)]
pub(super) struct RestartChain {
    /// Oldest first; all but the last have terminated.
    members: Vec<TaskId>,
    /// Number of successors created since the root task from which their ids derive.
    created: u32,
    /// Number of those that were adopted. The managers count their exits.
    adopted_count: u32,
    /// Consecutive early exits, excluding the newest member.
    failures: u32,
    /// Exit times, excluding the newest member.
    exit_times: VecDeque<Wall>,
    /// What was last reported to the manager in this session.
    reported: Option<Adopted>,
    /// The manager rejected the chain. It is kept until its tasks are removed.
    pub(super) rejected: bool,
}

impl RestartChain {
    /// The only member that can be non-terminal.
    pub(super) fn newest(&self) -> Option<TaskId> {
        self.members.last().copied()
    }
}

/// The tasks of one slot on this node.
#[derive(Default)]
struct Slot {
    /// A task is running or may run.
    busy: bool,
    /// An earlier task of the slot has ended on this node.
    had_task: bool,
    /// A prepared task that waits for the manager to start it.
    ready: Option<TaskId>,
    /// The newest terminated task whose desired state is still running.
    terminated: Option<(u32, Wall, TaskId)>,
}

/// Rebuilds the chains from the tasks recovered at startup. All but the newest member of each count
/// as terminated, regardless of their records.
pub(super) fn recover_chains(
    tasks: &mut BTreeMap<TaskId, TaskMachine>,
    now: Now,
) -> BTreeMap<TaskId, RestartChain> {
    let mut chains: BTreeMap<TaskId, RestartChain> = BTreeMap::new();
    let chain_link =
        |state: &TaskMachine| Some((state.task.adopted_from?, state.chain_index?, state.task.id));
    let mut all: Vec<_> = tasks.values().filter_map(chain_link).collect();
    all.sort_unstable();
    for (base, n, id) in all {
        let chain = chains.entry(base).or_default();
        let before = chain.members.last().copied().unwrap_or(base);
        if let Some(state) = tasks.get_mut(&before) {
            state.supersede(now);
        }
        chain.members.push(id);
        chain.created = n;
    }
    chains
}

impl TaskMachine {
    /// Drops the task's addresses, which now belong to its successor.
    fn drop_addresses(&mut self) {
        self.task = Arc::new(Task { addresses: Vec::new(), ..self.task.as_ref().clone() });
    }
}

impl Worker {
    /// While disconnected, creates a successor for each slot whose task has terminated.
    pub(super) fn create_successors(&mut self, now: Now) {
        self.next_successor_at = None;
        let Some(autonomous_from) = self.session.autonomous_from() else { return };
        for slot in self.slots().into_values().filter(|slot| !slot.busy) {
            let due = match (slot.ready, slot.terminated) {
                (Some(id), _) if self.may_have_remote_writer(id, &slot) => None,
                (Some(id), _) => self.promote(now, id, autonomous_from),
                (None, Some((_, _, id))) => self.replace(now, id, autonomous_from),
                (None, None) => None,
            };
            self.next_successor_at = due.into_iter().chain(self.next_successor_at).min();
        }
    }

    fn slots(&self) -> BTreeMap<(ServiceId, u64), Slot> {
        let mut slots: BTreeMap<(ServiceId, u64), Slot> = BTreeMap::new();
        for state in self.tasks.values().filter(|state| state.assigned && !state.unassigned) {
            let task = &state.task;
            let slot = slots.entry((task.service, task.slot)).or_default();
            slot.had_task |= state.is_terminal();
            match (state.is_terminal(), state.desired()) {
                (false, Desired::Ready) => slot.ready = slot.ready.or(Some(task.id)),
                (false, Desired::Removed | Desired::Stopped | Desired::Running) => slot.busy = true,
                (true, Desired::Running) => {
                    let this = (state.chain_index.unwrap_or(0), task.meta.created, task.id);
                    slot.terminated = slot.terminated.into_iter().chain([this]).max();
                }
                (true, Desired::Removed | Desired::Stopped | Desired::Ready) => {}
            }
        }
        slots
    }

    /// Whether a prepared task may be an update's successor to a task on another node that still
    /// writes to the same remote volume. Only the leader knows when that one has stopped.
    fn may_have_remote_writer(&self, id: TaskId, slot: &Slot) -> bool {
        let mut mounts = named_mounts(&self.tasks[&id].task.spec);
        mounts.any(|it| it.needs_single_writer() && !(slot.had_task && it.is_node_local()))
    }

    /// Starts a prepared task without the manager, since its predecessors have terminated. Returns
    /// the time to retry if the restart delay has not passed.
    fn promote(&mut self, now: Now, id: TaskId, autonomous_from: Time) -> Option<Time> {
        let state = self.tasks.get_mut(&id).filter(|state| !state.is_leased())?;
        let due = autonomous_from + state.task.spec.restart.delay;
        if now.mono < due {
            return Some(due);
        }
        let task = Task { desired: TaskState::Running, ..state.task.as_ref().clone() };
        state.task = Arc::new(task);
        None
    }

    /// Creates the successor of a terminated task. Returns the time to retry if it is not due yet.
    fn replace(&mut self, now: Now, id: TaskId, autonomous_from: Time) -> Option<Time> {
        let state = self.tasks.get(&id).filter(|state| !state.is_leased())?;
        // Ids derive from the root of the chain, even after some members were adopted.
        let root = state.chain_index.and(state.task.adopted_from).unwrap_or(id);
        let owning_chain = self.chains.iter().find(|(_, chain)| chain.members.contains(&id));
        let (base, chain) = owning_chain.map_or((id, None), |(base, chain)| (*base, Some(chain)));
        let rejected = chain.is_some_and(|chain| chain.rejected);
        if rejected || !self.should_restart(now, state, chain) {
            return None;
        }
        let failures = failures(state, chain);
        let exited_at = state.ended_at.unwrap_or(now.mono);
        let due = (exited_at + delay(&state.task.spec.restart, failures)).max(autonomous_from);
        if now.mono < due {
            return Some(due);
        }
        if !state.is_cleaned_up() {
            return None;
        }
        let exit_time = state.chain_index.is_some().then_some(state.status.timestamp);
        let chain = self.chains.entry(base).or_default();
        chain.created = chain.created.saturating_add(1);
        chain.failures = failures;
        chain.exit_times.extend(exit_time);
        if chain.exit_times.len() > EXIT_TIMES_MAX {
            chain.exit_times.pop_front();
        }
        let task = Arc::new(successor(&state.task, &state.status, root, chain.created, now));
        chain.members.push(task.id);
        if chain.members.len() > CHAIN_MAX + 1 {
            let oldest = chain.members.remove(0);
            if let Some(state) = self.tasks.get_mut(&oldest) {
                state.unassigned = true;
            }
        }
        let created = chain.created;
        let state = self.tasks.entry(task.id).or_insert_with(|| TaskMachine::assigned(&task));
        state.chain_index = Some(created);
        None
    }

    /// Whether the restart policy allows a successor.
    fn should_restart(&self, now: Now, state: &TaskMachine, chain: Option<&RestartChain>) -> bool {
        let task = &state.task;
        let policy = &task.spec.restart;
        let has_exited = match state.status.state {
            TaskState::Complete | TaskState::Failed | TaskState::Rejected => true,
            // An earlier daemon has stopped it.
            TaskState::Shutdown => policy.on_interruption,
            _ => false,
        };
        let condition = has_exited && task.may_start(&state.status);
        if !condition || policy.max_attempts == 0 {
            return condition;
        }
        let recent = |time: Wall| {
            policy.window == Span::ZERO || now.wall.0.abs_diff(time.0) <= policy.window.0
        };
        let mut exits = 0u64;
        for other in
            self.tasks.values().filter(|other| other.chain_index.is_none() && other.is_terminal())
        {
            let same = other.task.service == task.service && other.task.slot == task.slot;
            let counts = same && other.task.spec == task.spec && recent(other.status.timestamp);
            exits = exits.saturating_add(u64::from(counts));
        }
        let local_exits = chain.map_or(0, |chain| {
            if policy.window == Span::ZERO {
                return u64::from(chain.created.saturating_sub(chain.adopted_count));
            }
            let last = recent(state.status.timestamp);
            let before = chain.exit_times.iter().filter(|time| recent(**time)).count();
            u64::from(last).saturating_add(u64::try_from(before).unwrap_or(u64::MAX))
        });
        exits.saturating_add(local_exits) <= policy.max_attempts
    }

    /// Handles chains that grew between being reported and being adopted. The last adopted member
    /// now holds the addresses and becomes the base of the newer ones.
    fn rebase(&mut self, now: Now) {
        let Self { tasks, chains, .. } = self;
        let is_adopted = |id: &TaskId| tasks.get(id).is_some_and(|it| it.chain_index.is_none());
        let adoption = |(base, chain): (&TaskId, &RestartChain)| {
            let position = chain.members.iter().rposition(is_adopted)?;
            (position + 1 < chain.members.len()).then_some((*base, position))
        };
        let adoption: Vec<(TaskId, usize)> = chains.iter().filter_map(adoption).collect();
        for (old, position) in adoption {
            let Some(mut chain) = chains.remove(&old) else { continue };
            let unadopted = chain.members.split_off(position + 1);
            let mut base = old;
            for id in std::mem::replace(&mut chain.members, unadopted) {
                if let Some(state) = tasks.get_mut(&id).filter(|state| state.chain_index.is_some())
                {
                    state.unassigned = true;
                    state.resume(now);
                }
                base = id;
            }
            let remaining = chain.members.len();
            chain.adopted_count =
                chain.created.saturating_sub(u32::try_from(remaining).unwrap_or(u32::MAX));
            // Drop the exits that the managers now count.
            let counted = chain.exit_times.len().saturating_sub(remaining - 1);
            chain.exit_times.drain(..counted);
            if let Some(state) = tasks.get_mut(&old) {
                state.drop_addresses();
            }
            chains.insert(base, chain);
        }
    }

    /// Updates each chain from the assignments: adopted, rejected or still undecided.
    pub(super) fn update_chains(&mut self, now: Now, complete: bool) {
        self.rebase(now);
        let Self { tasks, chains, .. } = self;
        chains.retain(|base, chain| {
            // The base had no local record, but a task with a successor must have terminated.
            if let Some(base) = tasks.get_mut(base).filter(|base| !base.is_terminal()) {
                base.supersede(now);
            }
            let head = chain.members.last().and_then(|id| tasks.get(id));
            let adoption = head.is_some_and(|head| head.chain_index.is_none());
            let desired = match tasks.get(base) {
                Some(base) => base.desired() > Desired::Stopped,
                None => !complete,
            };
            chain.rejected |= !desired || head.is_none_or(|head| head.unassigned);
            for id in &chain.members {
                if let Some(state) = tasks.get_mut(id).filter(|state| state.chain_index.is_some()) {
                    state.unassigned |= adoption || chain.rejected;
                    state.resume(now);
                }
            }
            if adoption && let Some(base) = tasks.get_mut(base) {
                base.drop_addresses();
            }
            if complete {
                chain.reported = None;
            }
            !adoption
        });
    }

    /// Reports the chains that changed since the last report.
    pub(super) fn report_chains(&mut self) {
        let Self { tasks, chains, report, .. } = self;
        chains.retain(|base, chain| {
            let remaining = chain.members.iter().any(|id| tasks.contains_key(id));
            if !chain.rejected && chain.reported != chain_report(*base, chain, tasks) {
                chain.reported = chain_report(*base, chain, tasks);
                report.adopted.extend(chain.reported.clone());
            }
            if !remaining && !tasks.contains_key(base) {
                report.removed.push(*base);
            }
            remaining
        });
    }

    /// The base tasks. Their chains report their exit and hold their addresses.
    pub(super) fn bases(&self) -> BTreeSet<TaskId> {
        self.chains.keys().copied().collect()
    }
}

/// Builds the report for a chain.
fn chain_report(
    base: TaskId,
    chain: &RestartChain,
    tasks: &BTreeMap<TaskId, TaskMachine>,
) -> Option<Adopted> {
    let (head, before) = chain.members.split_last()?;
    let head = tasks.get(head)?;
    let ended = before.iter().filter_map(|id| Some((*id, tasks.get(id)?.status.clone())));
    Some(Adopted {
        base,
        status: tasks.get(&base).map(|base| base.status.clone()),
        ended: ended.collect(),
        task: Task {
            status: head.status.clone(),
            adopted_from: Some(base),
            ..head.task.as_ref().clone()
        },
    })
}

fn successor(task: &Task, status: &TaskStatus, root: TaskId, n: u32, now: Now) -> Task {
    Task {
        id: root.successor(n),
        meta: Meta { version: 0, created: now.wall, updated: now.wall },
        adopted_from: Some(root),
        not_before: None,
        status: TaskStatus {
            state: TaskState::Assigned,
            timestamp: now.wall,
            message: MESSAGE_SUCCESSOR.to_owned(),
            err: Default::default(),
            pid: 0,
            exit_code: None,
            // Reuse the dynamically assigned host ports.
            ports: status.ports.clone(),
            condition: None,
            is_final_exit: false,
            progress: <_>::default(),
        },
        ..task.clone()
    }
}

/// Number of consecutive early exits, including this task's.
fn failures(state: &TaskMachine, chain: Option<&RestartChain>) -> u32 {
    let ran = state.started_at.map(|time| state.ended_at.unwrap_or(time).since(time));
    let early = is_early_exit(&state.task, state.status.state, ran);
    if early { chain.map_or(0, |chain| chain.failures).saturating_add(1) } else { 0 }
}

/// The restart delay after this many consecutive early exits.
fn delay(policy: &RestartPolicy, failures: u32) -> Span {
    let doublings = failures.saturating_sub(FAILURES_BEFORE_BACKOFF).min(u64::BITS - 1);
    if doublings == 0 {
        return policy.delay;
    }
    let base_delay = policy.delay.max(BACKOFF_MIN);
    Span(base_delay.0.saturating_mul(1 << doublings)).min(BACKOFF_MAX.max(policy.delay))
}
