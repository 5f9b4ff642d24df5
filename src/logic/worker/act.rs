//! Issues the next action for each task and handles the outcomes of finished actions.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use super::Worker;
use super::files::Files;
use super::io::{Action, Config, Outcome, Output, Prepare, Record};
use super::machine::{Doing, Host, Machine, Wanted};
use super::next::{Step, next};
use super::writers::LeavingWriters;
use crate::base::id::{NetworkId, TaskId};
use crate::base::time::{Now, Time};
use crate::logic::manager::io::Fence;
use crate::logic::{mesh, template};
use crate::model::network::Network;
use crate::model::resource::Generic;
use crate::model::task::{Task, TaskState};

impl Worker {
    /// Issues each task's next action. Returns true if one could not be issued and another pass is
    /// needed.
    pub(super) fn act(&mut self, now: Now, out: &mut Vec<Output>) -> bool {
        let (mut gone, mut again) = (Vec::new(), false);
        let applied = self.routes.applied();
        let mut holders = holders(&self.tasks);
        let pinned = PinnedAddresses::of(&self.tasks);
        let leaving = LeavingWriters::of(&self.tasks);
        for (id, machine) in &mut self.tasks {
            machine.wake = None;
            match next(machine, now.mono, applied) {
                Step::Idle => {
                    let prepared_in_vain = machine.doing == Some(Doing::Prepare)
                        && machine.wanted() <= Wanted::Stopped;
                    if prepared_in_vain && !std::mem::replace(&mut machine.told_unwanted, true) {
                        out.push(Output::Unwanted { task: *id });
                    }
                }
                // Preparing writes the task's record, from which it would start after a power cut.
                Step::Act(Doing::Prepare | Doing::Start)
                    if machine.wanted() == Wanted::Running && leaving.block(&machine.task) => {}
                Step::Act(Doing::Prepare) if self.files.is_awaited_by(&machine.task) => {
                    if !self.session.is_open() {
                        self.files.explain_wait(machine, now, out);
                    }
                }
                // The previous holder of the address is being removed, which triggers another pass.
                Step::Act(Doing::Prepare) if !take_addresses(&mut holders, *id, machine) => {}
                Step::Wait(at) => machine.wake = Some(at),
                // Reporting the removal would release the addresses.
                Step::Gone if !machine.gone && pinned.blocks_release(machine) => {}
                Step::Gone => gone.push(*id),
                Step::Act(doing) => {
                    let action = match doing {
                        Doing::Prepare => {
                            let (config, files) = (&self.config, &self.files);
                            prepare(machine, now, config, &self.networks, files, self.fence)
                        }
                        Doing::Start => {
                            let by = self.session.lease_over(machine);
                            Some(start(machine, now, by))
                        }
                        Doing::Stop => Some(stop(machine, now)),
                        Doing::Kill => Some(kill(machine, now)),
                        Doing::Clean => Some(Action::Clean),
                        Doing::Remove => Some(Action::Remove),
                        Doing::Remember => Some(Action::Remember),
                    };
                    match action {
                        Some(action) => {
                            machine.doing = Some(doing);
                            machine.told_unwanted = false;
                            machine.kept_before = machine.kept;
                            let record = record(machine, doing, &self.networks, self.fence);
                            out.push(Output::Act { task: *id, action, record });
                        }
                        None => again = true,
                    }
                }
            }
        }
        for id in gone {
            // Do not report tasks that the managers have not assigned to this node. They may be
            // about to assign the task here again, and would treat it as removed.
            let told = self.tasks.remove(&id).is_some_and(|it| it.own.is_none() && !it.gone);
            // The remaining tasks of its chain still hold its addresses.
            if told && !self.chains.contains_key(&id) {
                self.report.removed.push(id);
            }
        }
        again
    }

    /// Handles the outcome of an action.
    pub(super) fn acted(&mut self, now: Now, id: TaskId, outcome: Outcome) {
        let Some(machine) = self.tasks.get_mut(&id) else { return };
        let Some(doing) = machine.doing.take() else { return };
        match outcome {
            Outcome::Prepared { check } => {
                machine.check = check;
                machine.retry = None;
                machine.host = Host::Made;
                machine.set(TaskState::Ready, now.wall, "prepared", String::new());
            }
            Outcome::Started { pid } => {
                machine.retry = None;
                machine.started(now, pid);
                if machine.exit.is_some() {
                    // The process exited before its start was reported. Report both, in order.
                    if machine.own.is_none() {
                        self.report.statuses.push((id, machine.status.clone()));
                    }
                    machine.host = Host::Ended;
                    machine.end_as_recorded();
                }
            }
            Outcome::Signalled => machine.retry = None,
            Outcome::Cleaned => {
                machine.retry = None;
                machine.host = Host::Cleaned;
                machine.exit = None;
                machine.stopping = None;
            }
            Outcome::Removed => {
                machine.retry = None;
                machine.host = Host::Empty;
                machine.kept = None;
            }
            Outcome::Remembered => machine.retry = None,
            Outcome::Late => {}
            Outcome::AwaitsMount { err, .. } => {
                (machine.host, machine.retry, machine.awaits_mount) = (Host::Parts, None, true);
                // After a reboot the state is already `running`, and states never go back.
                let state = machine.status.state.max(TaskState::Preparing);
                machine.set_err(state, now.wall, "preparing", err);
                machine.status.pid = 0;
            }
            Outcome::Failed { err, temporary, starting } => {
                // Give up only while connected: without a manager, nothing can reschedule the task.
                let enough = self.session.is_open() && machine.is_tried_enough(now.mono);
                failed(machine, now, doing, err, temporary && !enough, starting);
            }
        }
    }
}

/// An address on its network.
type Held = (NetworkId, Ipv4Addr);

fn addresses(machine: &Machine) -> impl Iterator<Item = Held> {
    machine.task.addresses.iter().map(|at| (at.network, at.address))
}

/// Addresses in stale task records, which the worker must not release yet.
///
/// All tasks of a chain have the same addresses, and a worker that restarts without a manager can
/// start a container from the record of any of them. The worker is already rewriting or deleting
/// each stale record, so an address is pinned only until that succeeds.
pub(super) struct PinnedAddresses(BTreeSet<Held>);

impl PinnedAddresses {
    pub(super) fn of(tasks: &BTreeMap<TaskId, Machine>) -> Self {
        let stale = tasks.values().filter(|machine| machine.has_stale_record());
        let recorded = stale.flat_map(|machine| &machine.recorded_addresses);
        Self(recorded.map(|at| (at.network, at.address)).collect())
    }

    /// Whether an address of this task is pinned.
    pub(super) fn blocks_release(&self, machine: &Machine) -> bool {
        addresses(machine).any(|at| self.0.contains(&at))
    }
}

/// Maps each address in use on this host to its task. Managers never allocate an address twice, but
/// after a forced recovery from quorum loss they may not know all earlier allocations.
fn holders(tasks: &BTreeMap<TaskId, Machine>) -> BTreeMap<Held, TaskId> {
    let holds = |machine: &Machine| match machine.host {
        Host::Empty | Host::Cleaned => machine.doing == Some(Doing::Prepare),
        Host::Parts | Host::Made | Host::Running | Host::Ended => true,
    };
    let holding = tasks.iter().filter(|(_, machine)| holds(machine));
    holding.flat_map(|(id, it)| addresses(it).map(|at| (at, *id))).collect()
}

/// Claims the task's addresses. Returns false while another task holds one of them.
fn take_addresses(holders: &mut BTreeMap<Held, TaskId>, id: TaskId, machine: &Machine) -> bool {
    let free = addresses(machine).all(|at| holders.get(&at).is_none_or(|holder| *holder == id));
    if free {
        holders.extend(addresses(machine).map(|at| (at, id)));
    }
    free
}

fn start(machine: &mut Machine, now: Now, by: Option<Time>) -> Action {
    if machine.status.state < TaskState::Starting {
        machine.set(TaskState::Starting, now.wall, "starting", String::new());
    }
    Action::Start { by }
}

fn stop(machine: &mut Machine, now: Now) -> Action {
    if let Some(stopping) = &mut machine.stopping {
        stopping.signalled = Some(now.mono);
    }
    Action::Stop
}

fn kill(machine: &mut Machine, now: Now) -> Action {
    if let Some(stopping) = &mut machine.stopping {
        let times = stopping.killed.map_or(0, |(_, times)| times);
        stopping.killed = Some((now.mono, times.saturating_add(1)));
    }
    Action::Kill
}

/// The task record to persist with an action, if it changed. Signals carry no record, so that they
/// never wait for a slow SD card: another task may already have the slot, and a lease can expire at
/// any time. A stopped task is recorded after it exits and before its address is reported as free.
fn record(
    machine: &mut Machine,
    doing: Doing,
    networks: &BTreeMap<NetworkId, Arc<Network>>,
    fence: Fence,
) -> Option<Box<Record>> {
    let along = match doing {
        Doing::Clean | Doing::Remember => true,
        Doing::Start => !machine.is_leased(),
        Doing::Prepare | Doing::Stop | Doing::Kill | Doing::Remove => false,
    };
    let task = along.then(|| machine.record()).flatten()?;
    let networks = networks_of(&task, networks);
    Some(Box::new(Record { networks, own: machine.own, fence, task }))
}

fn networks_of(task: &Task, networks: &BTreeMap<NetworkId, Arc<Network>>) -> Vec<Network> {
    let leased = task.addresses.iter().filter_map(|lease| networks.get(&lease.network));
    leased.map(|network| network.as_ref().clone()).collect()
}

/// Builds the action that creates the container. On failure, rejects the task and returns `None`.
fn prepare(
    machine: &mut Machine,
    now: Now,
    config: &Config,
    networks: &BTreeMap<NetworkId, Arc<Network>>,
    held: &Files,
    fence: Fence,
) -> Option<Action> {
    let task = Arc::clone(&machine.task);
    let context =
        template::Context { task: &task, node: config.node, description: &config.description };
    let expanded = template::expand_container(&task.spec.container, Some(&context));
    let expanded = expanded.and_then(|mut container| {
        container.env.extend(Generic::variables(&task.generic));
        held.denial(&task).map_or(Ok(()), Err)?;
        Ok((template::task_files(&container, &context, held.held())?, container))
    });
    let (files, container) = match expanded {
        Ok(expanded) => expanded,
        Err(err) => {
            machine.set(TaskState::Rejected, now.wall, "preparing", err);
            return None;
        }
    };
    if machine.status.state < TaskState::Preparing {
        machine.set(TaskState::Preparing, now.wall, "preparing", String::new());
    }
    machine.kept = Some(machine.keeps());
    machine.recorded_addresses.clone_from(&task.addresses);
    // From now on, any exit belongs to the new container.
    machine.exit = None;
    let networks = networks_of(&task, networks);
    Some(Action::Prepare(Box::new(Prepare {
        servers: mesh::name_servers(container.dns.as_ref(), networks.iter()),
        networks,
        task: task.as_ref().clone(),
        credentials: held.credentials(&container.image),
        container,
        files,
        fence,
        own: machine.own,
    })))
}

/// Handles a failed action.
fn failed(
    machine: &mut Machine,
    now: Now,
    doing: Doing,
    err: String,
    temporary: bool,
    starting: bool,
) {
    match doing {
        Doing::Prepare => {
            machine.host = Host::Parts;
            if temporary {
                machine.try_again(now);
                machine.set_err(TaskState::Preparing, now.wall, "preparing", err);
            } else if starting {
                machine.set(TaskState::Failed, now.wall, "starting", err);
            } else {
                machine.set(TaskState::Rejected, now.wall, "preparing", err);
            }
        }
        Doing::Start => {
            machine.host = Host::Made;
            if temporary {
                machine.kept = machine.kept_before;
                machine.try_again(now);
                machine.set_err(TaskState::Starting, now.wall, "starting", err);
            } else {
                machine.set(TaskState::Failed, now.wall, "starting", err);
            }
        }
        // A failed stop signal is followed by SIGKILL, which is retried.
        Doing::Stop | Doing::Kill => {}
        // The record write may be what failed, so its content is unknown.
        Doing::Clean | Doing::Remember => {
            machine.kept = machine.kept_before;
            machine.try_again(now);
        }
        Doing::Remove => machine.try_again(now),
    }
}
