//! What is done to tasks: the next action of each, and what an action that ended means.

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
    /// Issues what is to be done next to each task; true when one could not be issued.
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
                // What had the address is on its way out, and its end comes back here.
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
            // Of what the managers do not have on this node they are told nothing: they may be about to
            // give it to this node anew, and would take that for removed.
            let told = self.tasks.remove(&id).is_some_and(|it| it.own.is_none() && !it.gone);
            // While something of its chain is left, that has its addresses.
            if told && !self.chains.contains_key(&id) {
                self.report.removed.push(id);
            }
        }
        again
    }

    /// An action ended.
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
                    // It ended before its start was told: both are told, in order.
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
                // Without a manager there is nobody who could do better.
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

/// Whose addresses are on this machine. The managers give none out twice, but those that go on after
/// a majority was given up do not know of all that was given out before.
fn holders(tasks: &BTreeMap<TaskId, Machine>) -> BTreeMap<Held, TaskId> {
    let holds = |machine: &Machine| match machine.host {
        Host::Empty | Host::Cleaned => machine.doing == Some(Doing::Prepare),
        Host::Parts | Host::Made | Host::Running | Host::Ended => true,
    };
    let holding = tasks.iter().filter(|(_, machine)| holds(machine));
    holding.flat_map(|(id, it)| addresses(it).map(|at| (at, *id))).collect()
}

/// False while another task has one of them.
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

/// The record that goes along with an action, where it says something new. No signal waits for a
/// slow card: another may have the slot already, and a lease may run out at any time. What is stopped
/// is recorded when it has ended, before its address is told to be free.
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

/// What is needed to make the container, or the reason why it cannot be made.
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
    // From here on an end is that of the container that is made now.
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

/// An action did not work.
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
        // The signal that was not sent is followed by SIGKILL, which is tried again.
        Doing::Stop | Doing::Kill => {}
        // Perhaps it was the record that could not be written: what it says is not known.
        Doing::Clean | Doing::Remember => {
            machine.kept = machine.kept_before;
            machine.try_again(now);
        }
        Doing::Remove => machine.try_again(now),
    }
}
