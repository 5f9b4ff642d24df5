//! The worker state machine: handles assignments, drives one state machine per task and builds the
//! proxy's route table.
//!
//! **After a daemon restart** running containers are adopted as they are, exited ones are reported
//! and partly created ones are completed. No action is taken on a task until a manager assigns it
//! in this run. If none does within [`START_HOLD`], tasks resume from their records.
//!
//! **After a reboot** no containers remain. A task that should still run is prepared and started
//! again under the same id, with its slot, address and mounts, and without contacting a registry.
//! States never move backwards, so it stays `Running` meanwhile, out of the rotation. It is then
//! reported with its new pid and the message `restarted after reboot`. A task with restart
//! condition `none` fails instead, if it was started before.
//!
//! **While disconnected** from the managers, tasks keep running. The worker first stops tasks that
//! must not run twice (`session`), and after [`AUTONOMY_AFTER`] creates successors itself
//! (`chain`). It never restarts a task while a session is open.
//!
//! **Health.** A container with a health check is `Running` and in the rotation only while it is
//! healthy. An unhealthy one is stopped and marked as failed (`health`).
//!
//! **Temporary failures** (a full disk, no network) are retried indefinitely while disconnected.
//! While connected, the task is rejected after [`GIVE_UP_AFTER`] and the managers decide what
//! follows.
//!
//! **Fencing.** Assignments below the highest accepted fence are rejected, unless this node is the
//! only manager. The fence is stored in each task record, and also separately when the leader
//! changes. The worker does not wait for that write.
//!
//! **Images** are pulled only when missing, because the digest was resolved at service creation.
//!
//! **Invariants:** a task has one action at a time; reported states never move backwards; nothing
//! is sent while nothing changes; no report is sent without a session.

mod act;
mod adopt;
mod chain;
mod files;
#[cfg(test)]
mod files_tests;
mod health;
pub mod io;
mod machine;
mod next;
mod routes;
mod session;
#[cfg(test)]
mod test_words;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod walk_host;
#[cfg(test)]
mod walk_tests;
mod writers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use self::act::PinnedAddresses;
use self::chain::Chain;
use self::files::Files;
use self::io::{Config, Found, Input, Output, RefusedPort};
use self::machine::{Doing, Host, Machine, Stopping, Wanted};
use self::routes::Routes;
use self::session::Session;
use crate::base::id::{NetworkId, TaskId};
use crate::base::time::{Now, Span, Time};
use crate::logic::manager::io::{Assignments, Fence, Report};
use crate::logic::mesh::{Facts, Update};
use crate::model::delivery::Contents;
use crate::model::network::Network;
use crate::model::task::TaskState;

pub use self::chain::{CHAIN_MAX, MESSAGE_SUCCESSOR};
pub use self::health::Check;
pub use self::machine::{ERR_CUT_OFF, GIVE_UP_AFTER, MESSAGE_RESTARTED, RETRY_MAX, RETRY_MIN};
pub use self::next::{KILL_AGAIN, LEAVE_WAIT, LINK_WAIT, PORTS_WAIT, STOP_GRACE};
pub use self::routes::{OPEN_PORTS, OPEN_PORTS_TRIES_MAX};
pub use self::session::{AUTONOMY_AFTER, LEASE_GRACE_MAX, START_HOLD, shim_grace};

/// How long after startup the proxy keeps its existing table while waiting for the first
/// assignments.
pub const TABLE_HOLD: Span = Span::from_secs(1);

/// The worker state machine.
#[derive(Debug)]
pub struct Worker {
    config: Config,
    tasks: BTreeMap<TaskId, Machine>,
    networks: BTreeMap<NetworkId, Arc<Network>>,
    session: Session,
    /// Locally created successors, keyed by the base task that the managers know.
    chains: BTreeMap<TaskId, Chain>,
    /// When the next successor is due.
    succeed_at: Option<Time>,
    fence: Fence,
    /// Epoch and term of the highest persisted fence.
    kept_fence: (u64, u64),
    routes: Routes,
    files: Files,
    /// The table is not sent before this time or the first assignments.
    hold: Option<Time>,
    report: Report,
}

impl Worker {
    /// Creates a worker from the state recovered at startup.
    #[must_use]
    pub fn new(mut config: Config, now: Now) -> Self {
        let found = std::mem::take(&mut config.found);
        let earlier = config.earlier.take();
        let held = !found.is_empty() || earlier.is_some();
        let networks = found.iter().flat_map(|found| &found.networks);
        let networks = networks.map(|network| (network.id, Arc::new(network.clone()))).collect();
        let mut tasks =
            found.iter().map(|found| (found.task.id, Machine::found(found, now.mono))).collect();
        Self {
            session: Session::new(now.mono, config.alone),
            chains: chain::found(&mut tasks, now),
            succeed_at: None,
            fence: config.fence,
            kept_fence: (config.fence.epoch, config.fence.term),
            tasks,
            networks,
            routes: Routes::new(held, earlier.unwrap_or_default()),
            files: Files::new(std::mem::take(&mut config.sealed)),
            hold: held.then(|| now.mono + TABLE_HOLD),
            report: Report::default(),
            config,
        }
    }

    /// Processes one input. Never blocks or fails.
    pub fn step(&mut self, now: Now, input: Input, out: &mut Vec<Output>) {
        match input {
            Input::Tick => {}
            Input::Assignments(assignments) => self.assignments(now, assignments, out),
            Input::Mesh(update) => self.routes.hear(update),
            Input::Links(links) => self.routes.set_links(links),
            Input::SessionLost => self.session.lose(now.mono),
            Input::Removed => self.removed(now),
            Input::LeaderHeard { at, alone } => {
                self.session.hear(at, alone);
                return self.renew(out);
            }
            Input::Acted { task, outcome } => self.acted(now, task, outcome),
            Input::Mounted { task } => {
                if let Some(machine) = self.tasks.get_mut(&task) {
                    machine.awaits_mount = false;
                }
            }
            Input::Probed { task, probed } => self.probed(now, task, &probed),
            Input::Exited { task, exit } => {
                if let Some(machine) = self.tasks.get_mut(&task) {
                    machine.exited(exit);
                }
            }
            Input::RoutesApplied { generation, refused } => {
                self.routes.note_applied(generation);
                self.refused_ports(now, generation, &refused);
            }
        }
        self.renew(out);
        self.attend(now);
        self.settle(now);
        self.succeed(now);
        self.free_ended();
        self.files.reconcile(&self.tasks, out);
        self.route(now, out);
        // A task rejected in the first pass is cleaned up in a second one.
        if self.act(now, out) {
            self.files.reconcile(&self.tasks, out);
            self.route(now, out);
            self.act(now, out);
        }
        self.probe(now, out);
        self.tell(out);
    }

    /// Whether the assignments pass the fence check. A sole manager always passes: no other can
    /// have superseded it, and after a full disk its term may be lower than one it sent before.
    #[must_use]
    pub fn accepts(&self, assignments: &Assignments) -> bool {
        assignments.fence >= self.fence || self.session.is_alone()
    }

    /// Adds tasks of earlier runs that were recovered late. Call this before passing the
    /// assignments that include them.
    pub fn find(&mut self, now: Now, found: &[Found]) {
        for found in found {
            let machine = || Machine::found(found, now.mono);
            self.tasks.entry(found.task.id).or_insert_with(machine);
        }
    }

    /// When to call [`Worker::step`] with [`Input::Tick`] even if nothing happens.
    #[must_use]
    pub fn deadline(&self) -> Option<Time> {
        let wake = self.tasks.values().filter_map(|machine| machine.wake);
        let session = self.session.deadline(self.tasks.values());
        wake.chain(self.hold).chain(self.succeed_at).chain(session).min()
    }

    /// The current mesh records.
    #[must_use]
    pub const fn facts(&self) -> &Facts {
        self.routes.facts()
    }

    /// The secrets, configs and registry credentials that it holds in memory.
    #[must_use]
    pub const fn held(&self) -> &Contents {
        self.files.held()
    }

    /// The highest fence that was accepted.
    #[must_use]
    pub const fn fence(&self) -> Fence {
        self.fence
    }

    /// This node's tasks with their current status, including those that no manager knows yet.
    #[must_use]
    pub fn tasks(&self) -> Vec<Arc<crate::model::task::Task>> {
        let current = |machine: &Machine| {
            let mut task = machine.task.as_ref().clone();
            task.status = machine.status.clone();
            Arc::new(task)
        };
        self.tasks.values().map(current).collect()
    }

    fn assignments(&mut self, now: Now, mut assignments: Assignments, out: &mut Vec<Output>) {
        if !self.accepts(&assignments) {
            return;
        }
        self.fence = assignments.fence;
        self.files.receive(&mut assignments);
        let leader = (self.fence.epoch, self.fence.term);
        // A sole manager has no other leader to fence off.
        if leader > self.kept_fence && !self.session.is_alone() {
            self.kept_fence = leader;
            out.push(Output::KeepFence { fence: self.fence });
        }
        // The list is complete. Keep removed networks only while a local task still uses them.
        let networks = assignments.networks.into_iter().map(|network| (network.id, network));
        let tasks = self.tasks.values();
        let held: BTreeSet<_> =
            tasks.flat_map(|it| &it.task.addresses).map(|lease| lease.network).collect();
        self.networks.retain(|id, _| held.contains(id));
        self.networks.extend(networks);
        if assignments.complete {
            self.session.begin();
            self.hold = None;
            for machine in self.tasks.values_mut().filter(|machine| machine.own.is_none()) {
                machine.gone = true;
            }
        }
        for task in &assignments.tasks {
            match self.tasks.get_mut(&task.id) {
                Some(machine) => machine.assign(now, task, assignments.complete),
                None => {
                    self.tasks.insert(task.id, Machine::assigned(task));
                }
            }
        }
        if assignments.complete {
            for machine in self.tasks.values_mut().filter(|machine| machine.own.is_none()) {
                machine.assigned = true;
            }
        }
        for id in assignments.removed {
            match self.tasks.get_mut(&id) {
                Some(machine) => machine.gone = true,
                // Reject its chain too. The addresses are reported once the chain is removed.
                None => match self.chains.get_mut(&id) {
                    Some(chain) => chain.refused = true,
                    None => self.report.removed.push(id),
                },
            }
        }
        self.decide(now, assignments.complete);
        self.cover(now);
    }

    /// Stops all tasks after the node is removed from the cluster, since no session will request
    /// it. Their logs and exit records are kept for inspection.
    fn removed(&mut self, now: Now) {
        self.session.begin();
        self.hold = None;
        self.files.clear();
        self.routes.hear(Update { complete: true, ..Update::default() });
        // Skip recovered tasks that are unassigned and not running: stopping them would remove
        // them.
        let of_use = |it: &&mut Machine| it.assigned || it.host == Host::Running;
        self.tasks.values_mut().filter(of_use).for_each(Machine::retire);
        self.cover(now);
    }

    /// Handles ports that the proxy could not bind.
    fn refused_ports(&mut self, now: Now, generation: u64, refused: &[RefusedPort]) {
        for machine in self.tasks.values_mut() {
            let asked = machine.ports_in.is_some_and(|(first, _)| first <= generation);
            if !asked || !routes::holds_ports(machine) {
                continue;
            }
            let hit = self
                .routes
                .keys(machine)
                .into_iter()
                .find_map(|key| refused.iter().find(|refused| refused.key == key));
            let early = machine.host == Host::Running && machine.status.state < TaskState::Running;
            let starts = early || machine.doing == Some(Doing::Start);
            let open = |number: u16| machine.open_ports.iter().any(|(_, taken)| *taken == number);
            match hit {
                None if machine.host == Host::Running && !early => machine.status.err.clear(),
                None => machine.port_err.clear(),
                Some(port) if machine.host == Host::Running && !early => {
                    machine.status.err = routes::refusal(port);
                }
                // The container may already be running. Report the error when the task becomes
                // `Running`.
                Some(port) if starts => machine.port_err = routes::refusal(port),
                Some(port)
                    if open(port.key.port) && machine.open_ports_tried < OPEN_PORTS_TRIES_MAX =>
                {
                    machine.open_ports.retain(|(_, taken)| *taken != port.key.port);
                    machine.open_ports_tried += 1;
                    machine.ports_in = None;
                }
                Some(port) => {
                    let err = routes::refusal(port);
                    machine.set(TaskState::Rejected, now.wall, "preparing", err);
                }
            }
        }
    }

    /// Applies the state changes that follow from the desired state alone.
    fn settle(&mut self, now: Now) {
        for machine in self.tasks.values_mut().filter(|machine| machine.assigned) {
            machine.end_unstarted();
            if machine.is_over() && machine.ended_at.is_none() {
                machine.ended_at = Some(now.mono);
            }
            let early = machine.host == Host::Running && machine.status.state < TaskState::Running;
            let starts = early || machine.doing == Some(Doing::Start);
            let stops = machine.wanted() <= Wanted::Stopped || machine.is_over();
            if machine.host == Host::Running {
                if stops && machine.stopping.is_none() {
                    machine.stopping = Some(Stopping {
                        since: now.mono,
                        generation: None,
                        signalled: None,
                        killed: None,
                    });
                }
            } else if stops && !machine.is_over() && !starts {
                let err = machine.stop_err();
                machine.set(TaskState::Shutdown, now.wall, "shutdown", err);
            } else if machine.host == Host::Empty
                && machine.status.state >= TaskState::Running
                && !machine.is_over()
            {
                let err = "task directory is missing on the node".to_owned();
                machine.set(TaskState::Failed, now.wall, "started", err);
            }
        }
    }

    /// Updates the route table and records which generation each task waits for.
    fn route(&mut self, now: Now, out: &mut Vec<Output>) {
        if self.hold.is_some_and(|until| now.mono < until) {
            return;
        }
        self.hold = None;
        for machine in self.tasks.values_mut().filter(|machine| routes::holds_ports(machine)) {
            self.routes.take_open_ports(machine);
            self.routes.await_link(machine, now);
        }
        self.routes.update(self.config.node, &self.tasks, &self.networks, &self.chains, out);
        let generation = self.routes.generation();
        for machine in self.tasks.values_mut() {
            if let Some(stopping) = &mut machine.stopping
                && stopping.generation.is_none()
            {
                let task = &machine.task;
                let is_reached = !task.ports.is_empty() || !task.spec.networks.is_empty();
                stopping.generation = Some(if is_reached { generation } else { 0 });
            }
            if machine.ports_in.is_none()
                && machine.no_link.is_none()
                && !machine.task.ports.is_empty()
                && routes::holds_ports(machine)
            {
                machine.ports_in = Some((generation, now.mono));
            }
        }
    }

    /// Hands terminated tasks that no longer hold their addresses over to the manager for
    /// replacement.
    fn free_ended(&mut self) {
        if !self.session.is_open() || self.session.is_alone() {
            return;
        }
        let Self { tasks, chains, .. } = self;
        for (id, machine) in tasks.iter_mut() {
            let told = machine.assigned && machine.own.is_none() && !chains.contains_key(id);
            if told && machine.is_cleaned() {
                machine.free();
            }
        }
    }

    /// Reports changes to the manager, if a session is open.
    fn tell(&mut self, out: &mut Vec<Output>) {
        if !self.session.is_open() {
            // The next session reports everything anyway.
            self.report = Report::default();
            return;
        }
        self.tell_chains();
        self.report.requested = self.files.request(&self.tasks);
        let told = |machine: &Machine| {
            machine.assigned && machine.own.is_none() && machine.wanted() != Wanted::Gone
        };
        let bases = self.bases();
        let pinned = PinnedAddresses::of(&self.tasks);
        for (id, machine) in self.tasks.iter_mut().filter(|(_, machine)| told(machine)) {
            if bases.contains(id) {
                continue;
            }
            if machine.told.as_ref() != Some(&machine.status) {
                machine.told = Some(machine.status.clone());
                self.report.statuses.push((*id, machine.status.clone()));
            }
            // Persist the record first, so that a crash after the report cannot revive the task.
            let persisted = !machine.is_to_remember() && !pinned.blocks_release(machine);
            if machine.is_cleaned() && !machine.told_cleaned && persisted {
                machine.told_cleaned = true;
                self.report.cleaned.push(*id);
            }
        }
        // A session always starts with a report, even an empty one. After it, the manager can
        // assume that unreported tasks are unchanged.
        if self.session.take_fresh() || self.report != Report::default() {
            out.push(Output::Report(std::mem::take(&mut self.report)));
        }
    }
}

#[cfg(test)]
mod network_tests {
    use super::*;
    use crate::base::id::NodeId;
    use crate::base::time::Wall;
    use crate::logic::fixture;
    use crate::model::node::NodeDescription;
    use crate::model::task::{Address, Task};

    #[test]
    fn removed_network_is_kept_while_a_local_task_uses_it() {
        let (node, description) = (NodeId::new(1), NodeDescription::default());
        let (found, fence) = (Vec::new(), Fence::default());
        let (alone, earlier, sealed) = (false, None, Contents::new());
        let config =
            Config { node, description, seed: [0; 32], found, fence, alone, earlier, sealed };
        let now = Now { mono: Time(1), wall: Wall(1) };
        let mut worker = Worker::new(config, now);
        let mut assign = |networks: &[u128], tasks: Vec<Task>| {
            let networks = networks.iter().map(|id| fixture::network(*id, "net", 24));
            worker.step(
                now,
                Input::Assignments(Assignments {
                    fence,
                    complete: true,
                    tasks: tasks.into_iter().map(Arc::new).collect(),
                    removed: Vec::new(),
                    networks: networks.map(Arc::new).collect(),
                    delivery: Default::default(),
                }),
                &mut Vec::new(),
            );
            worker.networks.keys().map(|id| id.0.0).collect::<Vec<_>>()
        };
        let mut task = fixture::task(1, 2);
        let address = Address { network: NetworkId::new(3), address: [10, 0, 0, 3].into() };
        // A task that should not run has nothing on the host, so it is removed immediately.
        (task.desired, task.addresses) = (TaskState::Shutdown, vec![address]);
        assert_eq!(assign(&[3, 4], vec![task]), [3, 4]);
        assert_eq!(assign(&[5], Vec::new()), [3, 5], "the task is not gone yet");
        assert_eq!(assign(&[5], Vec::new()), [5]);
    }
}
