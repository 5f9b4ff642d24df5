//! Issues the next action for each task and handles the outcomes of finished actions.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use skep_base::id::{NetworkId, TaskId};
use skep_base::time::Now;
use skep_model::cluster::Fence;
use skep_model::network::Network;
use skep_model::problem::Problem;
use skep_model::resource::Generic;
use skep_model::status::Condition;
use skep_model::task::{Task, TaskState};

use super::Worker;
use super::files::FileCache;
use super::interruptions::is_stopped;
use super::io::{Action, Config, Outcome, Output, PersistedTask, Prepare};
use super::next_step::{DRAIN_POLL_INTERVAL, Step, next_step};
use super::owners::Owners;
use super::session::Session;
use super::task_machine::{ActionKind, DATA_RETRY_MAX, Desired, HostState, TaskMachine};
use super::writers::{LayerHolders, StoppingWriters, report_wait};
use crate::template;

impl Worker {
    /// Issues each task's next action. Returns true if one could not be issued and another pass is
    /// needed.
    pub(super) fn issue_actions(&mut self, now: Now, out: &mut Vec<Output>) -> bool {
        let (mut removed, mut needs_another_pass) = (Vec::new(), false);
        let applied = self.routes.applied();
        let (mut holders, owners) = (address_holders(&self.tasks), Owners::of(&self.tasks));
        let pinned = PinnedAddresses::of(&self.tasks);
        let stopping_writers = StoppingWriters::of(&self.tasks);
        let mut layers = LayerHolders::of(&self.tasks);
        for (id, state) in &mut self.tasks {
            state.wake = None;
            match next_step(state, now.mono, applied) {
                Step::Idle => {
                    let preparing_undesired = state.current_action == Some(ActionKind::Prepare)
                        && state.desired() <= Desired::Stopped;
                    if preparing_undesired && !std::mem::replace(&mut state.cancel_sent, true) {
                        out.push(Output::CancelPrepare { task: *id });
                    }
                }
                Step::Act(ActionKind::Prepare | ActionKind::Start)
                    if is_stopped(&self.local_stops, &state.task) => {}
                // Preparing writes the task's record, from which it would start after a power cut.
                Step::Act(ActionKind::Prepare | ActionKind::Start)
                    if (state.desired() == Desired::Running
                        && stopping_writers.blocks(&state.task))
                        || self.claims.blocks(&state.task) =>
                {
                    report_wait(state, now)
                }
                Step::Act(ActionKind::Prepare | ActionKind::Start)
                    if owners.hold_member(state, now) => {}
                Step::Act(ActionKind::Start)
                    if owners.block_start(&state.task) || self.session.awaits_renewal(state) => {}
                Step::Act(ActionKind::Prepare) if self.files.is_missing_files_for(&state.task) => {
                    if !self.session.is_open() {
                        self.files.report_missing_file(state, now, out);
                    }
                }
                // The previous holder of the address is being removed, which triggers another pass.
                Step::Act(ActionKind::Prepare) if !claim_addresses(&mut holders, *id, state) => {}
                Step::Act(ActionKind::Prepare) if !layers.claim(&state.task) => {}
                Step::Wait(address) => state.wake = Some(address),
                // Reporting the removal would release the addresses.
                Step::Done if !state.unassigned && pinned.blocks_release(state) => {}
                Step::Done => removed.push(*id),
                Step::Act(kind) => {
                    let action = match kind {
                        ActionKind::Prepare => {
                            let (config, files) = (&self.config, &self.files);
                            prepare(state, now, config, &self.networks, files, self.fence, &owners)
                        }
                        ActionKind::Start => Some(start(state, now, &self.session)),
                        ActionKind::SetGate => state.begin_gate().map(Action::SetGate),
                        ActionKind::CheckConnections => {
                            Some(Action::CheckConnections { pid: state.pid })
                        }
                        ActionKind::Stop => Some(stop(state, now)),
                        ActionKind::Kill => Some(kill(state, now)),
                        ActionKind::Clean => Some(Action::Clean),
                        ActionKind::Remove => Some(Action::Remove),
                        ActionKind::Persist => Some(Action::Persist),
                    };
                    let Some(action) = action else {
                        needs_another_pass = true;
                        continue;
                    };
                    (state.current_action, state.cancel_sent) = (Some(kind), false);
                    state.previously_persisted = state.persisted;
                    let task_record = record_to_persist(state, kind, &self.networks, self.fence);
                    out.push(Output::RunAction { task: *id, action, record: task_record });
                }
            }
        }
        self.forget(removed);
        needs_another_pass
    }

    /// Drops the tasks of which nothing is left on the host.
    fn forget(&mut self, removed: Vec<TaskId>) {
        for id in removed {
            // Do not report tasks that the managers have not assigned to this node. They may be
            // about to assign the task here again, and would treat it as removed.
            let should_report =
                self.tasks.remove(&id).is_some_and(|it| it.chain_index.is_none() && !it.unassigned);
            // The remaining tasks of its chain still hold its addresses.
            if should_report && !self.chains.contains_key(&id) {
                self.report.removed.push(id);
            }
        }
    }

    /// Handles the outcome of an action.
    pub(super) fn handle_outcome(&mut self, now: Now, id: TaskId, outcome: Outcome) {
        let Some(task_machine) = self.tasks.get_mut(&id) else { return };
        let Some(kind) = task_machine.current_action.take() else { return };
        match outcome {
            Outcome::Prepared { check } => {
                task_machine.check = check;
                task_machine.retry = None;
                task_machine.host = HostState::Created;
                task_machine.set_state(TaskState::Ready, now.wall, "prepared", Problem::default());
            }
            Outcome::Started { pid } => {
                task_machine.retry = None;
                task_machine.end_gate();
                task_machine.on_started(now, pid);
                if task_machine.exit.is_some() {
                    // The process exited before its start was reported. Report both, in order.
                    if task_machine.chain_index.is_none() {
                        self.report.statuses.push((id, task_machine.status.clone()));
                    }
                    task_machine.host = HostState::Exited;
                    task_machine.apply_exit();
                }
            }
            Outcome::ConnectionsChecked { has_clients } => {
                on_connections_checked(task_machine, now, has_clients);
            }
            Outcome::GateSet => {
                task_machine.retry = None;
                task_machine.end_gate();
            }
            Outcome::Signalled => task_machine.retry = None,
            Outcome::Cleaned => {
                task_machine.retry = None;
                task_machine.host = HostState::Cleaned;
                task_machine.exit = None;
                (task_machine.stopping, task_machine.interruption) = (None, None);
                task_machine.health.take_if(|_| !task_machine.status.state.is_terminal());
            }
            Outcome::Removed => {
                task_machine.retry = None;
                task_machine.host = HostState::Empty;
                task_machine.persisted = None;
            }
            Outcome::Persisted => task_machine.retry = None,
            Outcome::LeaseExpired => {}
            Outcome::Discarded => task_machine.host = HostState::Partial,
            Outcome::AwaitsMount { err, .. } | Outcome::AwaitsDevice { err, .. } => {
                await_hardware(task_machine, now, err);
            }
            Outcome::AwaitsData { name, mismatch } => {
                let host = &self.config.description.hostname;
                let err = mismatch.explain_with(&name, host, self.claims.has_standby(&name));
                task_machine.host = HostState::Partial;
                task_machine.schedule_retry_within(now, DATA_RETRY_MAX);
                task_machine.set_blocked(now.wall, Condition::AwaitsData { name, mismatch }, err);
                task_machine.status.pid = 0;
            }
            Outcome::Failed { err, temporary, starting } => {
                // Give up only while connected: without a manager, nothing can reschedule the task.
                let retries_exhausted =
                    self.session.is_open() && task_machine.is_retry_timeout_reached(now.mono);
                handle_failure(
                    task_machine,
                    now,
                    kind,
                    err,
                    temporary && !retries_exhausted,
                    starting,
                );
            }
        }
    }
}

/// An address on its network.
type NetworkAddress = (NetworkId, Ipv4Addr);

fn addresses(state: &TaskMachine) -> impl Iterator<Item = NetworkAddress> {
    state.task.addresses.iter().map(|address| (address.network, address.address))
}

/// Addresses in stale task records, which the worker must not release yet.
///
/// All tasks of a chain have the same addresses, and a worker that restarts without a manager can
/// start a container from the record of any of them. The worker is already rewriting or deleting
/// each stale record, so an address is pinned only until that succeeds.
pub(super) struct PinnedAddresses(BTreeSet<NetworkAddress>);

impl PinnedAddresses {
    pub(super) fn of(tasks: &BTreeMap<TaskId, TaskMachine>) -> Self {
        let stale = tasks.values().filter(|state| state.has_stale_record());
        let recorded = stale.flat_map(|state| &state.recorded_addresses);
        Self(recorded.map(|address| (address.network, address.address)).collect())
    }

    /// Whether an address of this task is pinned.
    pub(super) fn blocks_release(&self, state: &TaskMachine) -> bool {
        addresses(state).any(|address| self.0.contains(&address))
    }
}

/// Maps each address in use on this host to its task. Managers never allocate an address twice, but
/// after a forced recovery from quorum loss they may not know all earlier allocations.
fn address_holders(tasks: &BTreeMap<TaskId, TaskMachine>) -> BTreeMap<NetworkAddress, TaskId> {
    let holds = |state: &TaskMachine| match state.host {
        HostState::Empty | HostState::Cleaned => state.current_action == Some(ActionKind::Prepare),
        HostState::Partial | HostState::Created | HostState::Running | HostState::Exited => true,
    };
    let holding = tasks.iter().filter(|(_, state)| holds(state));
    // A store that is older or newer than this host may already have taken a task's addresses away.
    let recorded = holding.clone().flat_map(|(id, state)| {
        state.recorded_addresses.iter().map(|it| ((it.network, it.address), *id))
    });
    recorded
        .chain(holding.flat_map(|(id, task)| addresses(task).map(|address| (address, *id))))
        .collect()
}

/// Claims the task's addresses. Returns false while another task holds one of them.
fn claim_addresses(
    owners: &mut BTreeMap<NetworkAddress, TaskId>,
    id: TaskId,
    state: &TaskMachine,
) -> bool {
    // A borrowed address changes hands only at the start.
    let own = state.task.addresses.iter().filter(|it| !state.task.borrows(it));
    let own = own.map(|it| (it.network, it.address));
    let free = own.clone().all(|address| owners.get(&address).is_none_or(|holder| *holder == id));
    if free {
        owners.extend(own.map(|address| (address, id)));
    }
    free
}

fn start(state: &mut TaskMachine, now: Now, session: &Session) -> Action {
    if state.status.state < TaskState::Starting {
        state.set_state(TaskState::Starting, now.wall, "starting", Problem::default());
    }
    Action::Start { deadline: session.start_deadline(state), gate: state.begin_gate() }
}

fn await_hardware(state: &mut TaskMachine, now: Now, err: Problem) {
    (state.host, state.retry, state.awaits_hardware) = (HostState::Partial, None, true);
    // After a reboot or an interruption the state is already `running`, and states never go back.
    state.set_err(state.status.state.max(TaskState::Preparing), now.wall, "preparing", err);
    state.status.pid = 0;
}

fn on_connections_checked(state: &mut TaskMachine, now: Now, has_clients: bool) {
    if let Some(stopping) = &mut state.stopping {
        let keeps_waiting = has_clients && stopping.check_connections_at.is_some();
        stopping.check_connections_at = keeps_waiting.then_some(now.mono + DRAIN_POLL_INTERVAL);
    }
}

fn stop(state: &mut TaskMachine, now: Now) -> Action {
    if let Some(stopping) = &mut state.stopping {
        stopping.check_connections_at = None;
        stopping.signalled = Some(now.mono);
    }
    Action::Stop
}

fn kill(state: &mut TaskMachine, now: Now) -> Action {
    if let Some(stopping) = &mut state.stopping {
        let times = stopping.killed.map_or(0, |(_, times)| times);
        stopping.killed = Some((now.mono, times.saturating_add(1)));
    }
    Action::Kill
}

/// The task record to persist with an action, if it changed. Signals carry no record, so that they
/// never wait for a slow SD card: another task may already have the slot, and a lease can expire at
/// any time. A stopped task is recorded at the latest after it exits, and before its address is
/// reported as free.
fn record_to_persist(
    state: &mut TaskMachine,
    kind: ActionKind,
    networks: &BTreeMap<NetworkId, Arc<Network>>,
    fence: Fence,
) -> Option<Box<PersistedTask>> {
    let writes_record = match kind {
        ActionKind::Clean | ActionKind::Persist => true,
        ActionKind::Start => !state.is_leased(),
        ActionKind::Prepare
        | ActionKind::SetGate
        | ActionKind::CheckConnections
        | ActionKind::Stop
        | ActionKind::Kill
        | ActionKind::Remove => false,
    };
    let task = writes_record.then(|| state.take_record()).flatten()?;
    let networks = networks_of(&task, networks);
    Some(Box::new(PersistedTask { networks, chain_index: state.chain_index, fence, task }))
}

fn networks_of(task: &Task, networks: &BTreeMap<NetworkId, Arc<Network>>) -> Vec<Network> {
    let leased = task.addresses.iter().filter_map(|lease| networks.get(&lease.network));
    leased.map(|network| network.as_ref().clone()).collect()
}

/// Builds the action that creates the container. On failure, rejects the task and returns `None`.
fn prepare(
    state: &mut TaskMachine,
    now: Now,
    config: &Config,
    networks: &BTreeMap<NetworkId, Arc<Network>>,
    task_files: &FileCache,
    fence: Fence,
    owners: &Owners,
) -> Option<Action> {
    let task = Arc::clone(&state.task);
    let context =
        template::Context { task: &task, node: config.node, description: &config.description };
    let expanded = template::expand_container(&task.spec.container, Some(&context));
    let expanded = expanded.map_err(Problem::new).and_then(|mut container| {
        container.env.extend(Generic::env_vars(&task.generic));
        task_files.denial(&task).map_or(Ok(()), Err)?;
        Ok((template::task_files(&container, &context, task_files.contents())?, container))
    });
    let (files, container) = match expanded {
        Ok(expanded) => expanded,
        Err(err) => {
            state.set_state(TaskState::Rejected, now.wall, "preparing", err);
            return None;
        }
    };
    if state.status.state < TaskState::Preparing {
        state.set_state(TaskState::Preparing, now.wall, "preparing", Problem::default());
    }
    state.persisted = Some(state.state_to_persist());
    state.recorded_addresses.clone_from(&task.addresses);
    // From now on, any exit belongs to the new container.
    (state.exit, state.status.exit_code) = (None, None);
    let networks = networks_of(&task, networks);
    Some(Action::Prepare(Box::new(Prepare {
        networks,
        task: task.as_ref().clone(),
        credentials: task_files.credentials(&container.image),
        pid_owner: owners.pid_owner(&task),
        container,
        files,
        fence,
        chain_index: state.chain_index,
    })))
}

/// Handles a failed action.
fn handle_failure(
    state: &mut TaskMachine,
    now: Now,
    kind: ActionKind,
    err: Problem,
    temporary: bool,
    starting: bool,
) {
    match kind {
        ActionKind::Prepare => {
            state.host = HostState::Partial;
            if temporary {
                state.schedule_retry(now);
                state.set_err(TaskState::Preparing, now.wall, "preparing", err);
            } else if starting {
                state.set_state(TaskState::Failed, now.wall, "starting", err);
            } else {
                state.set_state(TaskState::Rejected, now.wall, "preparing", err);
            }
        }
        ActionKind::Start => {
            state.host = HostState::Created;
            if temporary {
                state.persisted = state.previously_persisted;
                state.schedule_retry(now);
                state.set_err(TaskState::Starting, now.wall, "starting", err);
            } else {
                state.set_state(TaskState::Failed, now.wall, "starting", err);
            }
        }
        ActionKind::CheckConnections => on_connections_checked(state, now, false),
        // A failed stop signal is followed by SIGKILL, which is retried.
        ActionKind::Stop | ActionKind::Kill => {}
        // The record write may be what failed, so its content is unknown.
        ActionKind::Clean | ActionKind::Persist => {
            state.persisted = state.previously_persisted;
            state.schedule_retry(now);
        }
        ActionKind::Remove | ActionKind::SetGate => state.schedule_retry(now),
    }
}
