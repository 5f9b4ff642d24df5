//! Restarts tasks while the worker is disconnected from the managers. The worker creates a
//! successor for a task that exited, and reports the resulting chain of successors in the next
//! session. The base is the last task of the slot that the managers know.
//!
//! The manager's rules apply (`orchestrator::restart`): the policy's condition, delay, attempts and
//! window, and a delay that doubles while tasks fail soon after starting. In-memory counts are lost
//! when the daemon restarts, which can only undercount attempts.
//!
//! A successor has its base's slot, address and mounts, and the id that the managers would also
//! give it ([`TaskId::successor`]). Its record names its base before anything else is created. By
//! then, only the log and exit record of its predecessor remain on the host.
//!
//! **Invariants:** only the newest task of a chain can be non-terminal. A base's address is
//! reported as free only when nothing of its chain remains. No successor is created while a session
//! is open, or for a task with on-disconnect=stop.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use super::Worker;
use super::machine::{Machine, Wanted};
use crate::base::id::{ServiceId, TaskId};
use crate::base::time::{Now, Span, Time, Wall};
use crate::logic::manager::io::Adopted;
use crate::logic::orchestrator::{BACKOFF_MAX, is_early_end};
use crate::logic::volumes::named_mounts;
use crate::model::object::Meta;
use crate::model::service::{RestartCondition, RestartPolicy};
use crate::model::task::{Task, TaskState, TaskStatus};

/// Terminated successors kept per chain for the report; the oldest are dropped.
pub const CHAIN_MAX: usize = 5;

/// Exit times kept per chain for the policy's window. The attempts counted in a window are capped
/// at this.
const ENDS_MAX: usize = 64;

/// Consecutive failures that use the policy's delay before backoff starts.
const PLAIN_FAILURES: u32 = 3;

/// Minimum base delay for the backoff.
const BACKOFF_MIN: Span = Span::from_secs(1);

/// Status message of a successor before it runs.
pub const MESSAGE_SUCCESSOR: &str = "restarted by its node without a manager";

/// The successors of one task that no manager has adopted or rejected yet.
#[derive(Debug, Default)]
pub(super) struct Chain {
    /// Oldest first; all but the last have terminated.
    members: Vec<TaskId>,
    /// Number of successors created since the root task from which their ids derive.
    made: u32,
    /// Number of those that were adopted. The managers count their exits.
    adopted: u32,
    /// Consecutive early exits, excluding the newest member.
    failures: u32,
    /// Exit times, excluding the newest member.
    ends: VecDeque<Wall>,
    /// What was last reported to the manager in this session.
    told: Option<Adopted>,
    /// The manager rejected the chain. It is kept until its tasks are removed.
    pub(super) refused: bool,
}

impl Chain {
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
    ended: Option<(u32, Wall, TaskId)>,
}

/// Rebuilds the chains from the tasks recovered at startup. All but the newest member of each count
/// as terminated, regardless of their records.
pub(super) fn found(tasks: &mut BTreeMap<TaskId, Machine>, now: Now) -> BTreeMap<TaskId, Chain> {
    let mut chains: BTreeMap<TaskId, Chain> = BTreeMap::new();
    let own = |machine: &Machine| Some((machine.task.adopted_from?, machine.own?, machine.task.id));
    let mut all: Vec<_> = tasks.values().filter_map(own).collect();
    all.sort_unstable();
    for (base, n, id) in all {
        let chain = chains.entry(base).or_default();
        let before = chain.members.last().copied().unwrap_or(base);
        if let Some(machine) = tasks.get_mut(&before) {
            machine.supersede(now);
        }
        chain.members.push(id);
        chain.made = n;
    }
    chains
}

impl Machine {
    /// Drops the task's addresses, which now belong to its successor.
    fn hand_on(&mut self) {
        self.task = Arc::new(Task { addresses: Vec::new(), ..self.task.as_ref().clone() });
    }
}

impl Worker {
    /// While disconnected, creates a successor for each slot whose task has terminated.
    pub(super) fn succeed(&mut self, now: Now) {
        self.succeed_at = None;
        let Some(from) = self.session.autonomous_from() else { return };
        for slot in self.slots().into_values().filter(|slot| !slot.busy) {
            let due = match (slot.ready, slot.ended) {
                (Some(id), _) if self.may_have_a_writer_elsewhere(id, &slot) => None,
                (Some(id), _) => self.promote(now, id, from),
                (None, Some((_, _, id))) => self.replace(now, id, from),
                (None, None) => None,
            };
            self.succeed_at = due.into_iter().chain(self.succeed_at).min();
        }
    }

    fn slots(&self) -> BTreeMap<(ServiceId, u64), Slot> {
        let mut slots: BTreeMap<(ServiceId, u64), Slot> = BTreeMap::new();
        for machine in self.tasks.values().filter(|machine| machine.assigned && !machine.gone) {
            let task = &machine.task;
            let slot = slots.entry((task.service, task.slot)).or_default();
            slot.had_task |= machine.is_over();
            match (machine.is_over(), machine.wanted()) {
                (false, Wanted::Ready) => slot.ready = slot.ready.or(Some(task.id)),
                (false, Wanted::Gone | Wanted::Stopped | Wanted::Running) => slot.busy = true,
                (true, Wanted::Running) => {
                    let this = (machine.own.unwrap_or(0), task.meta.created, task.id);
                    slot.ended = slot.ended.into_iter().chain([this]).max();
                }
                (true, Wanted::Gone | Wanted::Stopped | Wanted::Ready) => {}
            }
        }
        slots
    }

    /// Whether a prepared task may be an update's successor to a task on another node that still
    /// writes to the same remote volume. Only the leader knows when that one has stopped.
    fn may_have_a_writer_elsewhere(&self, id: TaskId, slot: &Slot) -> bool {
        let mut mounts = named_mounts(&self.tasks[&id].task.spec);
        mounts.any(|it| it.needs_single_writer() && !(slot.had_task && it.is_node_local()))
    }

    /// Starts a prepared task without the manager, since its predecessors have terminated. Returns
    /// the time to retry if the restart delay has not passed.
    fn promote(&mut self, now: Now, id: TaskId, from: Time) -> Option<Time> {
        let machine = self.tasks.get_mut(&id).filter(|machine| !machine.is_leased())?;
        let due = from + machine.task.spec.restart.delay;
        if now.mono < due {
            return Some(due);
        }
        let task = Task { desired: TaskState::Running, ..machine.task.as_ref().clone() };
        machine.task = Arc::new(task);
        None
    }

    /// Creates the successor of a terminated task. Returns the time to retry if it is not due yet.
    fn replace(&mut self, now: Now, id: TaskId, from: Time) -> Option<Time> {
        let machine = self.tasks.get(&id).filter(|machine| !machine.is_leased())?;
        // Ids derive from the root of the chain, even after some members were adopted.
        let root = machine.own.and(machine.task.adopted_from).unwrap_or(id);
        let of = self.chains.iter().find(|(_, chain)| chain.members.contains(&id));
        let (base, chain) = of.map_or((id, None), |(base, chain)| (*base, Some(chain)));
        let refused = chain.is_some_and(|chain| chain.refused);
        if refused || !self.allowed(now, machine, chain) {
            return None;
        }
        let failures = failures(machine, chain);
        let ended = machine.ended_at.unwrap_or(now.mono);
        let due = (ended + delay(&machine.task.spec.restart, failures)).max(from);
        if now.mono < due {
            return Some(due);
        }
        if !machine.is_out() {
            return None;
        }
        let end = machine.own.is_some().then_some(machine.status.timestamp);
        let chain = self.chains.entry(base).or_default();
        chain.made = chain.made.saturating_add(1);
        chain.failures = failures;
        chain.ends.extend(end);
        if chain.ends.len() > ENDS_MAX {
            chain.ends.pop_front();
        }
        let task = Arc::new(successor(&machine.task, &machine.status, root, chain.made, now));
        chain.members.push(task.id);
        if chain.members.len() > CHAIN_MAX + 1 {
            let oldest = chain.members.remove(0);
            if let Some(machine) = self.tasks.get_mut(&oldest) {
                machine.gone = true;
            }
        }
        let made = chain.made;
        let machine = self.tasks.entry(task.id).or_insert_with(|| Machine::assigned(&task));
        machine.own = Some(made);
        None
    }

    /// Whether the restart policy allows a successor.
    fn allowed(&self, now: Now, machine: &Machine, chain: Option<&Chain>) -> bool {
        let task = &machine.task;
        let policy = &task.spec.restart;
        let failed = match machine.status.state {
            TaskState::Complete => false,
            TaskState::Failed | TaskState::Rejected => true,
            TaskState::New
            | TaskState::Pending
            | TaskState::Assigned
            | TaskState::Accepted
            | TaskState::Preparing
            | TaskState::Ready
            | TaskState::Starting
            | TaskState::Running
            | TaskState::Shutdown
            | TaskState::Remove
            | TaskState::Orphaned => return false,
        };
        let condition = match policy.condition {
            // A completed job task is not restarted.
            RestartCondition::Any => failed || task.desired != TaskState::Complete,
            RestartCondition::OnFailure => failed,
            RestartCondition::None => false,
        };
        if !condition || policy.max_attempts == 0 {
            return condition;
        }
        let recent =
            |at: Wall| policy.window == Span::ZERO || now.wall.0.abs_diff(at.0) <= policy.window.0;
        let mut ended = 0u64;
        for other in self.tasks.values().filter(|other| other.own.is_none() && other.is_over()) {
            let same = other.task.service == task.service && other.task.slot == task.slot;
            let counts = same && other.task.spec == task.spec && recent(other.status.timestamp);
            ended = ended.saturating_add(u64::from(counts));
        }
        let own = chain.map_or(0, |chain| {
            if policy.window == Span::ZERO {
                return u64::from(chain.made.saturating_sub(chain.adopted));
            }
            let last = recent(machine.status.timestamp);
            let before = chain.ends.iter().filter(|at| recent(**at)).count();
            u64::from(last).saturating_add(u64::try_from(before).unwrap_or(u64::MAX))
        });
        ended.saturating_add(own) <= policy.max_attempts
    }

    /// Handles chains that grew between being reported and being adopted. The last adopted member
    /// now holds the addresses and becomes the base of the newer ones.
    fn rebase(&mut self, now: Now) {
        let Self { tasks, chains, .. } = self;
        let known = |id: &TaskId| tasks.get(id).is_some_and(|it| it.own.is_none());
        let adopted = |(base, chain): (&TaskId, &Chain)| {
            let at = chain.members.iter().rposition(known)?;
            (at + 1 < chain.members.len()).then_some((*base, at))
        };
        let adopted: Vec<(TaskId, usize)> = chains.iter().filter_map(adopted).collect();
        for (old, at) in adopted {
            let Some(mut chain) = chains.remove(&old) else { continue };
            let own = chain.members.split_off(at + 1);
            let mut base = old;
            for id in std::mem::replace(&mut chain.members, own) {
                if let Some(machine) = tasks.get_mut(&id).filter(|machine| machine.own.is_some()) {
                    machine.gone = true;
                    machine.release(now);
                }
                base = id;
            }
            let left = chain.members.len();
            chain.adopted = chain.made.saturating_sub(u32::try_from(left).unwrap_or(u32::MAX));
            // Drop the exits that the managers now count.
            let counted = chain.ends.len().saturating_sub(left - 1);
            chain.ends.drain(..counted);
            if let Some(machine) = tasks.get_mut(&old) {
                machine.hand_on();
            }
            chains.insert(base, chain);
        }
    }

    /// Updates each chain from the assignments: adopted, rejected or still undecided.
    pub(super) fn decide(&mut self, now: Now, complete: bool) {
        self.rebase(now);
        let Self { tasks, chains, .. } = self;
        chains.retain(|base, chain| {
            // The base had no local record, but a task with a successor must have terminated.
            if let Some(base) = tasks.get_mut(base).filter(|base| !base.is_over()) {
                base.supersede(now);
            }
            let head = chain.members.last().and_then(|id| tasks.get(id));
            let adopted = head.is_some_and(|head| head.own.is_none());
            let wanted = match tasks.get(base) {
                Some(base) => base.wanted() > Wanted::Stopped,
                None => !complete,
            };
            chain.refused |= !wanted || head.is_none_or(|head| head.gone);
            for id in &chain.members {
                if let Some(machine) = tasks.get_mut(id).filter(|machine| machine.own.is_some()) {
                    machine.gone |= adopted || chain.refused;
                    machine.release(now);
                }
            }
            if adopted && let Some(base) = tasks.get_mut(base) {
                base.hand_on();
            }
            if complete {
                chain.told = None;
            }
            !adopted
        });
    }

    /// Reports the chains that changed since the last report.
    pub(super) fn tell_chains(&mut self) {
        let Self { tasks, chains, report, .. } = self;
        chains.retain(|base, chain| {
            let left = chain.members.iter().any(|id| tasks.contains_key(id));
            if !chain.refused && chain.told != adopted(*base, chain, tasks) {
                chain.told = adopted(*base, chain, tasks);
                report.adopted.extend(chain.told.clone());
            }
            if !left && !tasks.contains_key(base) {
                report.removed.push(*base);
            }
            left
        });
    }

    /// The base tasks. Their chains report their exit and hold their addresses.
    pub(super) fn bases(&self) -> BTreeSet<TaskId> {
        self.chains.keys().copied().collect()
    }
}

/// Builds the report for a chain.
fn adopted(base: TaskId, chain: &Chain, tasks: &BTreeMap<TaskId, Machine>) -> Option<Adopted> {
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
            err: String::new(),
            pid: 0,
            exit_code: None,
            // Reuse the dynamically assigned host ports.
            ports: status.ports.clone(),
        },
        ..task.clone()
    }
}

/// Number of consecutive early exits, including this task's.
fn failures(machine: &Machine, chain: Option<&Chain>) -> u32 {
    let ran = machine.started_at.map(|at| machine.ended_at.unwrap_or(at).since(at));
    let early = is_early_end(machine.status.state, ran);
    if early { chain.map_or(0, |chain| chain.failures).saturating_add(1) } else { 0 }
}

/// The restart delay after this many consecutive failures.
fn delay(policy: &RestartPolicy, failures: u32) -> Span {
    let doublings = failures.saturating_sub(PLAIN_FAILURES).min(u64::BITS - 1);
    if doublings == 0 {
        return policy.delay;
    }
    let least = policy.delay.max(BACKOFF_MIN);
    Span(least.0.saturating_mul(1 << doublings)).min(BACKOFF_MAX.max(policy.delay))
}
