//! The worker state machine: handles assignments, drives one state machine per task and builds the
//! proxy's route table.
//!
//! **After a daemon restart** running containers are adopted as they are, exited ones are reported
//! and partly created ones are completed. No action is taken on a task until a manager assigns it
//! in this run. If none does within [`STARTUP_HOLD`], tasks resume from their records.
//!
//! **After a reboot** no containers remain. A task that should still run is prepared and started
//! again under the same id, with its slot, address and mounts, and without contacting a registry.
//! States never move backwards, so it stays `Running` meanwhile, without a pid and out of the
//! rotation. It is then reported with its new pid and the message `restarted after reboot`. A task
//! with restart condition `none` fails instead, if it was started before. With `on_interruption` it
//! starts again, unless its exit record shows that the program had exited by itself.
//!
//! **While disconnected** from the managers, tasks keep running. The worker first stops tasks that
//! must not run twice (`session`), and after [`LOCAL_RESTART_DELAY`] creates successors itself
//! (`chain`). It never restarts a task while a session is open.
//!
//! **Health.** A container with a health check is `Running` and in the rotation only while it is
//! healthy. An unhealthy one is stopped and marked as failed, unless its spec keeps it (`health`).
//!
//! **Temporary failures** (a full disk, no network) are retried indefinitely while disconnected.
//! While connected, the task is rejected after [`RETRY_TIMEOUT`] and the managers decide what
//! follows. A new session restarts that time and the backoff, because what cut the node off may also
//! have caused the failures.
//!
//! **Fencing.** Assignments below the highest accepted fence are rejected, unless this node is the
//! only manager. The fence is stored in each task record, and also separately when the leader
//! changes. A node with claims also stores it for each new task with a mount and each change of the
//! claims: the data outlives the task's record, and the fence shows that a store is older than the
//! data. The worker does not wait for these writes.
//!
//! **Claims.** The host checks a task's data against the node's claims before each start
//! ([`skep_model::volume_copy`]). A task whose data is missing or outdated waits.
//!
//! **Images** are pulled only when missing, because the digest was resolved at service creation.
//!
//! **Invariants:** a task has one action at a time; reported states never move backwards; nothing
//! is sent while nothing changes; no report is sent without a session.

mod actions;
mod adopt;
mod chain;
mod claims;
mod containers;
mod events;
mod files;
mod health;
mod interruptions;
pub mod io;
mod next_step;
mod owners;
pub mod queue;
mod restarts;
mod rollout;
mod routes;
mod session;
mod task_machine;
#[cfg(test)]
mod tests;
mod writers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_base::id::{NetworkId, TaskId};
use skep_base::time::{Now, Span, Time};
use skep_model::cluster::Fence;
use skep_model::network::Network;
use skep_model::problem::Problem;
use skep_model::protocol::delivery::Contents;
use skep_model::task::TaskState;

use self::actions::PinnedAddresses;
use self::chain::RestartChain;
pub(crate) use self::containers::ContainerExit;
pub use self::containers::{Container, Containers};
use self::files::FileCache;
pub use self::health::{HealthCheck, HealthReport, HealthStatus};
use self::interruptions::Interruption;
pub use self::interruptions::LocalCommand;
pub(crate) use self::interruptions::LocalStops;
use self::io::{Config, Input, Output, RecoveredTask, RefusedPort};
pub use self::next_step::{DRAIN_POLL_INTERVAL, DRAIN_TIMEOUT};
use self::restarts::RestartCounts;
pub(crate) use self::routes::DYNAMIC_PORT_ATTEMPTS_MAX;
use self::routes::Routes;
use self::session::Session;
use self::task_machine::{ActionKind, Desired, HostState, TaskMachine};
use crate::mesh::{MeshRecords, Update};
use crate::worker_protocol::Assignments;
use crate::worker_protocol::Report;

/// How long after startup the proxy keeps its existing table while waiting for the first
/// assignments.
pub(crate) const ROUTE_TABLE_HOLD: Span = Span::from_secs(1);

/// The worker state machine.
#[derive(Debug)]
pub struct Worker {
    config: Config,
    tasks: BTreeMap<TaskId, TaskMachine>,
    networks: BTreeMap<NetworkId, Arc<Network>>,
    session: Session,
    /// Locally created successors, keyed by the base task that the managers know.
    chains: BTreeMap<TaskId, RestartChain>,
    /// When the next successor is due.
    next_successor_at: Option<Time>,
    fence: Fence,
    /// Epoch and term of the highest persisted fence.
    persisted_fence: (u64, u64),
    claims: claims::HostClaims,
    local_stops: LocalStops,
    routes: Routes,
    files: FileCache,
    /// The table is not sent before this time or the first assignments.
    table_hold_until: Option<Time>,
    report: Report,
    restarts: RestartCounts,
}

impl Worker {
    /// Creates a worker from the state recovered at startup.
    #[must_use]
    pub fn new(mut config: Config, now: Now) -> Self {
        let recovered = std::mem::take(&mut config.recovered);
        let previous_mesh = config.previous_mesh.take();
        let has_previous_table = !recovered.is_empty() || previous_mesh.is_some();
        let networks = recovered.iter().flat_map(|recovered| &recovered.networks);
        let networks = networks.map(|network| (network.id, Arc::new(network.clone()))).collect();
        let mut tasks = recovered
            .iter()
            .map(|recovered| (recovered.task.id, TaskMachine::recovered(recovered, now)))
            .collect();
        let mut worker = Self {
            session: Session::new(now.mono, config.single_manager),
            chains: chain::recover_chains(&mut tasks, now),
            next_successor_at: None,
            fence: config.fence,
            persisted_fence: (config.fence.epoch, config.fence.term),
            claims: claims::HostClaims::new(std::mem::take(&mut config.claims)),
            local_stops: std::mem::take(&mut config.local_stops),
            tasks,
            networks,
            routes: Routes::new(has_previous_table, previous_mesh.unwrap_or_default()),
            files: FileCache::new(std::mem::take(&mut config.sealed)),
            table_hold_until: has_previous_table.then(|| now.mono + ROUTE_TABLE_HOLD),
            report: Report::default(),
            restarts: RestartCounts::default(),
            config,
        };
        worker.restore_local_stops(now);
        worker
    }

    /// Processes one input. Never blocks or fails.
    pub(crate) fn step(&mut self, now: Now, input: Input, out: &mut Vec<Output>) {
        match input {
            Input::Tick => {}
            Input::Assignments(assignments) => self.apply_assignments(now, assignments, out),
            Input::Mesh(update) => {
                self.routes.apply_mesh_update(update, self.config.node);
                self.update_ping_interval(now.mono);
                // Apart from that, only the table depends on the records.
                if !self.routes.is_due(now.mono) {
                    return;
                }
            }
            Input::Interfaces(interfaces) => self.routes.set_interfaces(interfaces),
            Input::Hostname(name) => self.config.description.hostname = name,
            Input::SessionLost => self.session.close(now.mono),
            Input::Removed => self.handle_node_removed(now),
            Input::LeaderResponded { at, single_manager } => {
                if !self.session.record_response(at, single_manager) {
                    return self.publish_lease(out);
                }
            }
            Input::ActionFinished { task, outcome } => self.handle_outcome(now, task, outcome),
            Input::Pulling { task } => {
                if let Some(state) = self.tasks.get_mut(&task) {
                    state.on_pulling();
                }
            }
            Input::Mounted { task } | Input::DeviceReturned { task } => {
                if let Some(state) = self.tasks.get_mut(&task) {
                    state.awaits_hardware = false;
                }
            }
            Input::DiskLost { task } => self.interrupt(now, task, Interruption::LostDisk),
            Input::DeviceLost { task } => self.interrupt(now, task, Interruption::LostDevice),
            Input::Local { task, command } => self.handle_local_command(task, command),
            Input::ProbeFinished { task, result } => self.handle_probe_result(now, task, &result),
            Input::HooksFinished { task, result } => self.handle_hook_result(task, result),
            Input::Exited { task, exit } => {
                if let Some(state) = self.tasks.get_mut(&task) {
                    state.on_exited(exit);
                }
            }
            Input::RoutesApplied { generation, refused } => {
                self.routes.mark_applied(generation);
                self.handle_refused_ports(now, generation, &refused);
            }
        }
        self.update_ping_interval(now.mono);
        self.publish_lease(out);
        self.expire_deadlines(now);
        self.apply_desired_states(now);
        self.create_successors(now);
        self.report_local_stops(now);
        self.release_terminated();
        self.claims.release(&mut self.tasks, out);
        self.files.reconcile(&self.tasks, out);
        self.update_routes(now, out);
        // A task rejected in the first pass is cleaned up in a second one.
        if self.issue_actions(now, out) {
            self.files.reconcile(&self.tasks, out);
            self.update_routes(now, out);
            self.issue_actions(now, out);
        }
        self.issue_probes(now, out);
        self.follow_rollouts(out);
        self.restarts.update(&mut self.tasks);
        self.send_report(out);
    }

    /// Whether the assignments pass the fence check. A sole manager always passes: no other can
    /// have superseded it, and after a full disk its term may be lower than one it sent before.
    #[must_use]
    pub(crate) fn accepts(&self, assignments: &Assignments) -> bool {
        assignments.fence >= self.fence || self.session.is_single_manager()
    }

    /// Adds tasks of earlier runs that were recovered late. Call this before passing the
    /// assignments that include them.
    pub(crate) fn add_recovered(&mut self, now: Now, recovered: &[RecoveredTask]) {
        for recovered in recovered {
            let state = || TaskMachine::recovered(recovered, now);
            self.tasks.entry(recovered.task.id).or_insert_with(state);
        }
    }

    /// When to call [`Worker::step`] with [`Input::Tick`] even if nothing happens.
    #[must_use]
    pub(crate) fn deadline(&self) -> Option<Time> {
        let wake = self.tasks.values().filter_map(|state| state.wake);
        let session = self.session.deadline(self.tasks.values());
        let table = self.table_hold_until.or_else(|| self.routes.deadline());
        wake.chain(table).chain(self.next_successor_at).chain(session).min()
    }

    /// The current mesh records.
    #[must_use]
    pub const fn mesh_records(&self) -> &MeshRecords {
        self.routes.records()
    }

    /// Whether the route table names other nodes. Only then does the proxy listen for tunnels.
    #[must_use]
    pub fn has_peer_routes(&self) -> bool {
        self.routes.has_peers()
    }

    /// The ingress ports that the proxy has opened or refused. Empty while it applies a change.
    #[must_use]
    pub fn applied_ingress_ports(&self) -> Vec<skep_model::protocol::route::ListenKey> {
        self.routes.applied_ingress_ports()
    }

    /// The networks of this node's tasks.
    pub(crate) fn networks(&self) -> impl Iterator<Item = &Network> {
        self.networks.values().map(AsRef::as_ref)
    }

    /// The secrets, configs and registry credentials that it holds in memory.
    #[must_use]
    pub const fn cached_files(&self) -> &Contents {
        self.files.contents()
    }

    /// The highest fence that was accepted.
    #[must_use]
    pub const fn fence(&self) -> Fence {
        self.fence
    }

    /// For each service, how many of its tasks ended here and were due for a replacement.
    #[must_use]
    pub fn restart_counts(&self) -> BTreeMap<String, u64> {
        self.restarts.by_service(&self.tasks)
    }

    /// This node's tasks with their current status, including those that no manager knows yet.
    #[must_use]
    pub fn tasks(&self) -> Vec<Arc<skep_model::task::Task>> {
        let current = |state: &TaskMachine| {
            let mut task = state.task.as_ref().clone();
            task.status = state.status.clone();
            // After a boot, the recorded status lasts until the task is resumed.
            task.status.pid = if state.host == HostState::Running { task.status.pid } else { 0 };
            if state.unassigned {
                task.desired = task.desired.max(TaskState::Shutdown);
            }
            Arc::new(task)
        };
        self.tasks.values().map(current).collect()
    }

    fn apply_assignments(&mut self, now: Now, mut assignments: Assignments, out: &mut Vec<Output>) {
        if !self.accepts(&assignments) {
            return;
        }
        self.fence = assignments.fence;
        self.files.receive(&mut assignments);
        let mut added = assignments.tasks.iter().filter(|it| !self.tasks.contains_key(&it.id));
        let changes_data = added.any(|task| !task.spec.container.mounts.is_empty())
            || (assignments.claims.is_some() && !assignments.complete);
        // The list is complete. Keep removed networks only while a local task still uses them.
        let networks = assignments.networks.into_iter().map(|network| (network.id, network));
        let tasks = self.tasks.values();
        let in_use: BTreeSet<_> =
            tasks.flat_map(|it| &it.task.addresses).map(|lease| lease.network).collect();
        self.networks.retain(|id, _| in_use.contains(id));
        self.networks.extend(networks);
        if assignments.complete {
            if !self.session.is_open() {
                self.tasks.values_mut().for_each(TaskMachine::reset_start_backoff);
            }
            self.session.start();
            self.table_hold_until = None;
            for state in self.tasks.values_mut().filter(|state| state.chain_index.is_none()) {
                state.unassigned = true;
            }
        }
        for task in &assignments.tasks {
            match self.tasks.get_mut(&task.id) {
                Some(state) => state.assign(now, task, assignments.complete),
                None => {
                    self.tasks.insert(task.id, TaskMachine::assigned(task));
                }
            }
        }
        if assignments.complete {
            for state in self.tasks.values_mut().filter(|state| state.chain_index.is_none()) {
                state.assigned = true;
            }
        }
        for id in assignments.removed {
            match self.tasks.get_mut(&id) {
                Some(state) => state.unassigned = true,
                // Reject its chain too. The addresses are reported once the chain is removed.
                None => match self.chains.get_mut(&id) {
                    Some(chain) => chain.rejected = true,
                    None => self.report.removed.push(id),
                },
            }
        }
        self.update_chains(now, assignments.complete);
        self.confirm_leases(now);
        // The same message can stop a task and drop its claim, so the tasks come first.
        if let Some(claims) = assignments.claims {
            self.claims.receive(claims, &mut self.tasks, out);
        }
        let leader = (self.fence.epoch, self.fence.term);
        // A sole manager has no other leader to fence off.
        let is_due = leader > self.persisted_fence || (changes_data && !self.claims.is_empty());
        if is_due && !self.session.is_single_manager() {
            self.persisted_fence = leader;
            out.push(Output::PersistFence { fence: self.fence });
        }
    }

    /// Stops all tasks after the node is removed from the cluster, since no session will request
    /// it. Their logs and exit records are kept for inspection.
    fn handle_node_removed(&mut self, now: Now) {
        self.session.start_without_leader();
        self.table_hold_until = None;
        self.files.clear();
        self.routes
            .apply_mesh_update(Update { complete: true, ..Update::default() }, self.config.node);
        // Skip recovered tasks that are unassigned and not running: stopping them would remove
        // them.
        let should_stop = |it: &&mut TaskMachine| it.assigned || it.host == HostState::Running;
        self.tasks.values_mut().filter(should_stop).for_each(TaskMachine::retire);
        self.confirm_leases(now);
    }

    /// Handles ports that the proxy could not bind.
    fn handle_refused_ports(&mut self, now: Now, generation: u64, refused: &[RefusedPort]) {
        for state in self.tasks.values_mut() {
            let in_table = state.ports_generation.is_some_and(|(first, _)| first <= generation);
            if !in_table || !routes::holds_ports(state) {
                continue;
            }
            let refused_port = self
                .routes
                .keys(state)
                .into_iter()
                .find_map(|key| refused.iter().find(|refused| refused.key == key));
            let awaiting_health = state.host == HostState::Running
                && (state.status.state < TaskState::Running || state.status.is_unhealthy());
            let is_starting = awaiting_health || state.current_action == Some(ActionKind::Start);
            let is_dynamic =
                |number: u16| state.dynamic_ports.iter().any(|(_, taken)| *taken == number);
            match refused_port {
                None if state.host == HostState::Running && !awaiting_health => {
                    state.status.err = Problem::default();
                }
                None => state.port_err = Problem::default(),
                Some(port) if state.host == HostState::Running && !awaiting_health => {
                    state.status.err = routes::bind_error(port).into();
                }
                // The container may already be running, or the proxy is only slow. Report the error
                // when the task becomes `Running`.
                Some(port) if is_starting || port.is_temporary => {
                    state.port_err = routes::bind_error(port).into()
                }
                Some(port)
                    if is_dynamic(port.key.port)
                        && state.dynamic_port_attempts < DYNAMIC_PORT_ATTEMPTS_MAX =>
                {
                    state.dynamic_ports.retain(|(_, taken)| *taken != port.key.port);
                    state.dynamic_port_attempts += 1;
                    state.ports_generation = None;
                }
                Some(port) => {
                    let err = Problem::new(routes::bind_error(port));
                    state.set_state(TaskState::Rejected, now.wall, "preparing", err);
                }
            }
        }
    }

    /// Applies the state changes that follow from the desired state alone.
    fn apply_desired_states(&mut self, now: Now) {
        for state in self.tasks.values_mut().filter(|state| state.assigned) {
            state.finish_unstarted();
            if state.is_terminal() && state.ended_at.is_none() {
                state.ended_at = Some(now.mono);
            }
            let awaiting_health =
                state.host == HostState::Running && state.status.state < TaskState::Running;
            let is_starting = awaiting_health || state.current_action == Some(ActionKind::Start);
            let should_stop = state.desired() <= Desired::Stopped || state.is_terminal();
            if state.host == HostState::Running {
                if should_stop {
                    state.begin_stop(now);
                }
            } else if should_stop && !state.is_terminal() && !is_starting {
                if state.host == HostState::Partial && state.status.state == TaskState::Running {
                    // The container ended with its host.
                    state.status.exit_code.get_or_insert(ContainerExit::UNKNOWN_CODE);
                }
                let err = Problem::new(state.stop_err());
                state.set_state(TaskState::Shutdown, now.wall, "shutdown", err);
            } else if state.host == HostState::Empty
                && state.status.state >= TaskState::Running
                && !state.is_terminal()
            {
                let err = Problem::new("task directory is missing on the node");
                state.set_state(TaskState::Failed, now.wall, "started", err);
            }
        }
    }

    /// Updates the route table and records which generation each task waits for.
    fn update_routes(&mut self, now: Now, out: &mut Vec<Output>) {
        if self.table_hold_until.is_some_and(|until| now.mono < until) {
            return;
        }
        self.table_hold_until = None;
        for state in self.tasks.values_mut().filter(|state| routes::holds_ports(state)) {
            self.routes.assign_dynamic_ports(state);
            self.routes.await_interface(state, now);
        }
        self.routes.set_connected(self.session.is_open());
        self.routes.update(now.mono, &self.config, &self.tasks, &self.networks, &self.chains, out);
        let generation = self.routes.generation();
        self.routes.skip_needless_draining(self.config.node, &mut self.tasks);
        for state in self.tasks.values_mut() {
            let is_routable = state.is_routable();
            if let Some(stopping) = &mut state.stopping
                && stopping.generation.is_none()
            {
                stopping.generation = Some(if is_routable { generation } else { 0 });
            }
            if state.ports_generation.is_none()
                && state.awaiting_interface_since.is_none()
                && !state.task.ports.is_empty()
                && routes::holds_ports(state)
            {
                state.ports_generation = Some((generation, now.mono));
            }
        }
    }

    /// Hands terminated tasks that no longer hold their addresses over to the manager for
    /// replacement.
    fn release_terminated(&mut self) {
        if !self.session.is_open() || self.session.is_single_manager() {
            return;
        }
        let Self { tasks, chains, .. } = self;
        for (id, state) in tasks.iter_mut() {
            let is_reportable =
                state.assigned && state.chain_index.is_none() && !chains.contains_key(id);
            if is_reportable && state.is_cleaned() {
                state.mark_released();
            }
        }
    }

    /// Reports changes to the manager, if a session is open.
    fn send_report(&mut self, out: &mut Vec<Output>) {
        if !self.session.is_open() {
            // The next session reports everything anyway.
            self.report = Report::default();
            return;
        }
        self.report_chains();
        self.report.requested = self.files.request(&self.tasks);
        let is_reportable = |state: &TaskMachine| {
            state.assigned && state.chain_index.is_none() && state.desired() != Desired::Removed
        };
        let bases = self.bases();
        let pinned = PinnedAddresses::of(&self.tasks);
        for (id, state) in self.tasks.iter_mut().filter(|(_, state)| is_reportable(state)) {
            if bases.contains(id) {
                continue;
            }
            // Clients take `starting` to mean that the container runs.
            let is_early = state.status.state == TaskState::Starting
                && state.current_action == Some(ActionKind::Start);
            let is_reported = state.reported_status.as_ref() == Some(&state.status);
            if !is_early && !is_reported {
                state.reported_status = Some(state.status.clone());
                self.report.statuses.push((*id, state.status.clone()));
            }
            // Persist the record first, so that a crash after the report cannot revive the task.
            let persisted = !state.needs_persist() && !pinned.blocks_release(state);
            if state.is_cleaned() && !state.reported_cleaned && persisted {
                state.reported_cleaned = true;
                self.report.cleaned.push(*id);
            }
        }
        // A session always starts with a report, even an empty one. After it, the manager can
        // assume that unreported tasks are unchanged.
        if self.session.take_first_report() || self.report != Report::default() {
            out.push(Output::Report(std::mem::take(&mut self.report)));
        }
    }
}
