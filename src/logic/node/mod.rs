//! One node of a swarm: connects its worker, its session and, on a manager, everything else. It
//! starts and stops the manager when the node's role changes.
//!
//! The caller passes events to [`Node::step`], which mostly queues them. It then calls
//! [`Node::advance`] until that returns false, and performs the outputs after each call. The work
//! has a fixed order:
//!
//! 1. the manager's inputs, so that a change of a service precedes its container events;
//! 2. the worker's inputs;
//! 3. changes of the role, the leadership, the store and the trust, each of which may cause the next;
//! 4. the shutdown, so that the last reports precede the end of the session.

mod cold_start;
pub mod io;
mod local_manager;
mod local_worker;
mod proposals;
pub mod quorum;
mod role;
mod security;
mod start_alone;
#[cfg(test)]
mod tests;

use skep_base::id::NodeId;
use skep_base::rng::Rng;
use skep_base::time::{Now, Time};
use skep_model::cluster::BootstrapOptions;
use skep_model::node::Role;
use skep_model::protocol::peer::{ManagerAddress, Refusal};
use skep_model::security::unlock_key::UnlockKey;

use self::cold_start::ColdStart;
use self::io::{Environment, Input, Output, StorageResult};
use self::local_manager::LocalManager;
use self::local_worker::LocalWorker;
pub use self::proposals::{BUSY, COMMAND_TIMEOUT_SECS, LEADERLESS_TIMEOUT};
use self::quorum::LeaveRefusal;
use self::role::RoleState;
use crate::command::Command;
use crate::dispatcher::LocalAddress;
use crate::manager::{self, Manager};
use crate::restore::LocalState;
use crate::standby;
use crate::trust::TrustRecord;
use crate::volume_moves::{self, Coordinator};
use crate::worker::queue::{self, WorkerQueue};
use crate::worker::{self, Worker};
use crate::worker_session::WorkerSession;

/// The recovered state that a node starts from.
#[derive(Debug)]
pub struct Config {
    pub node: NodeId,
    pub worker: WorkerQueue,
    /// Present if the node's certificate is a manager's.
    pub manager: Option<Manager>,
    /// The last known manager addresses. Empty if this node created the cluster.
    pub managers: Vec<ManagerAddress>,
    /// Seeds the IDs of the node's own commands.
    pub seed: [u8; 32],
}

#[derive(Debug)]
pub struct Node {
    id: NodeId,
    worker: LocalWorker,
    manager: Option<Box<LocalManager>>,
    role: RoleState,
    /// These two outlive the manager, because their operations do.
    moves: Coordinator,
    standbys: standby::Coordinator,
    address: Option<LocalAddress>,
    rng: Rng,
}

/// What the manager's components use of the rest of the node during one call.
struct Context<'a> {
    now: Now,
    node: NodeId,
    address: Option<&'a LocalAddress>,
    worker: &'a mut LocalWorker,
    role: &'a mut RoleState,
    moves: &'a mut Coordinator,
    standbys: &'a mut standby::Coordinator,
    rng: &'a mut Rng,
    env: &'a dyn Environment,
    out: &'a mut Vec<Output>,
}

impl Context<'_> {
    /// Steps the coordinator of volume moves. Returns the commands that the leader must submit.
    fn step_moves(
        &mut self,
        input: volume_moves::io::Input,
        leader: Option<&Manager>,
    ) -> Vec<(volume_moves::io::Ticket, Command)> {
        use volume_moves::io::Output::{Cancel, Start, Submit};
        let (mut outputs, mut commands) = (Vec::new(), Vec::new());
        self.moves.step(self.now.mono, input, leader, &mut outputs);
        for output in outputs {
            match output {
                Submit(ticket, command) => commands.push((ticket, command)),
                Start(operation) => self.out.push(Output::StartMoveOperation(operation)),
                Cancel(id) => self.out.push(Output::CancelMoveOperation(id)),
            }
        }
        commands
    }

    /// The same for the coordinator of standbys.
    fn step_standbys(
        &mut self,
        input: standby::io::Input,
        leader: Option<&Manager>,
    ) -> Vec<(u64, Command)> {
        use standby::io::Output::{Cancel, Start, Submit};
        let (mut outputs, mut commands) = (Vec::new(), Vec::new());
        self.standbys.step(self.now, input, leader, &mut outputs);
        for output in outputs {
            match output {
                Submit(id, command) => commands.push((id, Command::Standby(command))),
                Start(operation) => self.out.push(Output::StartStandbyOperation(operation)),
                Cancel(id) => self.out.push(Output::CancelStandbyOperation(id)),
            }
        }
        commands
    }
}

/// The queued input that [`Node::advance`] handles next.
#[derive(Debug)]
pub enum Queued<'a> {
    Manager(&'a manager::io::Input),
    Worker(&'a worker::io::Input),
}

impl Node {
    #[must_use]
    pub fn new(config: Config) -> Self {
        let Config { node: id, worker, manager, managers, seed } = config;
        Self {
            id,
            worker: LocalWorker::new(worker, WorkerSession::new(id, managers)),
            role: RoleState::new(manager.is_some()),
            manager: manager
                .map(|manager| Box::new(LocalManager::new(id, manager, ColdStart::new()))),
            moves: Coordinator::default(),
            standbys: standby::Coordinator::default(),
            address: None,
            rng: Rng::from_entropy(seed),
        }
    }

    /// Sets the options of the cluster that [`Self::start`] creates.
    pub fn configure_cluster(&mut self, options: BootstrapOptions, unlock_key: Option<UnlockKey>) {
        if let Some(manager) = &mut self.manager {
            manager.state.set_bootstrap_options(options);
            manager.security.autolock.set_initial_key(unlock_key);
        }
    }

    /// Creates the cluster, unless the log has one or the node has joined one.
    pub fn start(&mut self, now: Now, env: &dyn Environment, out: &mut Vec<Output>) {
        if let (Some(manager), cx) = &mut self.split(now, env, out)
            && cx.worker.session.managers().is_empty()
            && !manager.state.is_bootstrapped()
        {
            manager.run(cx, |state, out| state.bootstrap(now, env.description(), out));
        }
    }

    /// Makes this manager the only voter of a new epoch, and returns the epoch. `None` if it lacks
    /// the cluster's state.
    pub fn force_new_cluster(
        &mut self,
        now: Now,
        env: &dyn Environment,
        out: &mut Vec<Output>,
    ) -> Option<u64> {
        let (Some(manager), cx) = &mut self.split(now, env, out) else { return None };
        let epoch = manager.state.raft().epoch() + 1;
        manager.cold_start = ColdStart::none();
        manager.run(cx, |state, out| state.force_new_cluster(now, out));
        manager.state.raft().members().is_sole_voter(cx.node).then_some(epoch)
    }

    pub fn step(&mut self, now: Now, input: Input, env: &dyn Environment, out: &mut Vec<Output>) {
        let is_leader = self.is_leader();
        match &input {
            Input::Tick => self.worker.queue.run_timers(now.mono),
            Input::CertificateRenewed(role) => self.role.certified = *role,
            Input::LocalAddress(address) => self.address = Some(address.clone()),
            Input::Storage(_) => self.role.job_ended(),
            Input::Stop(reason) => self.worker.session.start_shutdown(now.mono, *reason, is_leader),
            // Managers that were removed together could otherwise elect a leader of their own.
            Input::SessionRefused(Refusal::Removed) if self.manager.is_some() => {
                self.role.retire(out);
                self.stop_manager(now, env, out);
            }
            _ => {}
        }
        let (manager, mut cx) = self.split(now, env, out);
        match (input, manager) {
            (Input::Worker(input), _) => cx.worker.queue.receive(now, input),
            (Input::SessionRefused(refusal), _) => cx.worker.set_refusal(Some(refusal), cx.out),
            (Input::DescriptionChanged, _) if !is_leader => {
                out.push(Output::Describe(Box::new(env.description())));
            }
            (Input::Storage(StorageResult::LogCreated(Ok(manager))), _) => {
                // The node may have been demoted while the job ran.
                if self.role.certified == Role::Manager {
                    log::info!("this node is a manager now");
                    let manager = LocalManager::new(self.id, *manager, ColdStart::none());
                    self.manager = Some(Box::new(manager));
                    out.push(Output::RoleChanged);
                }
            }
            (Input::Storage(StorageResult::LogCreated(Err(reason))), _) => {
                out.push(Output::fatal(reason))
            }
            // A demotion takes effect at once, because a promotion may follow in the same batch.
            (Input::CertificateRenewed(Role::Worker), _) => self.stop_manager(now, env, out),
            (input, Some(manager)) => manager.step(input, &mut cx),
            (Input::Session(input), None) => {
                cx.worker.step_session(now.mono, input, Role::Worker, cx.out);
            }
            (Input::Command(request, _) | Input::Forwarded { request, .. }, None) => {
                out.push(proposals::refuse_non_manager(request));
            }
            (Input::Move(input), None) => drop(cx.step_moves(input, None)),
            (Input::Standby(input), None) => drop(cx.step_standbys(input, None)),
            (_, None) => {}
        }
    }

    /// Does the next piece of work. Returns false if there was none left after it.
    pub fn advance(&mut self, now: Now, env: &dyn Environment, out: &mut Vec<Output>) -> bool {
        if let (Some(manager), cx) = &mut self.split(now, env, out)
            && manager.advance(cx)
        {
            return true;
        }
        if let Some(outputs) = self.worker.queue.advance(now) {
            let mut leader = self.manager.as_mut().filter(|it| it.is_leader());
            for output in outputs {
                match (output, &mut leader) {
                    (queue::Output::Worker(worker::io::Output::Report(report)), Some(leader)) => {
                        leader.push(manager::io::Input::Report { node: self.id, report });
                    }
                    (output, _) => out.push(Output::Worker(output)),
                }
            }
            return true;
        }
        if self.manager().is_some_and(|it| self.session().must_discard_log(it, self.worker())) {
            log::info!(
                "a new cluster was forced while this manager was disconnected; discarding its Raft log"
            );
            self.stop_manager(now, env, out);
        }
        match &mut self.split(now, env, out) {
            (Some(manager), cx) => manager.reconcile(cx),
            (None, cx) => {
                cx.role.reconcile_log(cx.out);
                cx.step_moves(volume_moves::io::Input::Tick, None);
                cx.step_standbys(standby::io::Input::Tick, None);
            }
        }
        if self.peek().is_none() {
            let leader = self.manager.as_ref().filter(|it| it.is_leader());
            self.worker.poll_shutdown(now.mono, leader.map(|it| &it.state), out);
        }
        self.peek().is_some()
    }

    /// When to step with [`Input::Tick`] if nothing else happens.
    #[must_use]
    pub fn deadline(&self, now: Time) -> Option<Time> {
        let manager = self.manager.as_ref().and_then(|it| it.deadline(now));
        let (worker, session) = (self.worker.queue.deadline(), self.session().deadline(now));
        [manager, worker, session, self.moves.deadline(), self.standbys.deadline()]
            .into_iter()
            .flatten()
            .min()
    }

    #[must_use]
    pub fn peek(&self) -> Option<Queued<'_>> {
        let manager = self.manager.as_ref().and_then(|it| it.inputs.front());
        manager.map(Queued::Manager).or_else(|| self.worker.queue.peek().map(Queued::Worker))
    }

    #[must_use]
    pub const fn worker(&self) -> &Worker {
        self.worker.queue.state()
    }

    #[must_use]
    pub const fn session(&self) -> &WorkerSession {
        &self.worker.session
    }

    #[must_use]
    pub fn manager(&self) -> Option<&Manager> {
        self.manager.as_ref().map(|it| &it.state)
    }

    #[must_use]
    pub const fn moves(&self) -> &Coordinator {
        &self.moves
    }

    #[must_use]
    pub const fn standbys(&self) -> &standby::Coordinator {
        &self.standbys
    }

    /// This node's tasks, for a leader whose store may be older, unless its epoch has ended.
    pub fn local_state(&self, epoch: u64) -> Result<LocalState, Refusal> {
        let outdated = "the node has followed a later restore or takeover. If \
            the clock of the restored manager is behind, set it, leave the swarm and restore again";
        LocalState::is_disclosed(self.worker().fence(), epoch)
            .then(|| LocalState::new(self.worker(), self.session().managers()))
            .ok_or_else(|| Refusal::Other(outdated.to_owned()))
    }

    /// Whether this node accepts sessions and issues certificates.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.manager.as_ref().is_some_and(|it| it.is_leader())
    }

    /// Until when this node may respond to the pings of sessions, which renews the workers' leases.
    #[must_use]
    pub fn renews_leases_until(&self) -> Time {
        self.manager().map_or(Time(0), |it| it.raft().confirmed_until())
    }

    /// Whether the node needs [`Input::Tick`] after a step of the wall clock.
    #[must_use]
    pub fn follows_wall_clock(&self) -> bool {
        self.manager.as_ref().is_some_and(|it| it.state.follows_wall_clock())
    }

    /// `None` on a worker, and until the store has the cluster's CA.
    #[must_use]
    pub fn trust(&self) -> Option<&TrustRecord> {
        self.manager.as_ref()?.security.trust.as_ref()
    }

    /// The address that a node has advertised in its session with this leader.
    #[must_use]
    pub fn session_address(&self, node: NodeId) -> Option<&str> {
        self.manager.as_ref()?.dispatcher.as_ref()?.address_of(node)
    }

    /// Whether the store has reached this epoch, and the keys on disk match its autolock setting.
    #[must_use]
    pub fn has_persisted_epoch(&self, epoch: u64) -> bool {
        let manager = self.manager.as_ref().filter(|it| !it.security.autolock.is_pending());
        manager.and_then(|it| it.state.store().cluster()).is_some_and(|it| epoch <= it.epoch)
    }

    /// Why this node may not leave without `--force`.
    #[must_use]
    pub fn leave_refusal(&self) -> Option<LeaveRefusal> {
        match self.manager() {
            Some(manager) => quorum::leave_refusal(self.id, manager, self.session().node_states()),
            None => {
                (self.role.certified == Role::Manager).then(|| LeaveRefusal::Manager(String::new()))
            }
        }
    }

    #[must_use]
    pub fn into_worker(self) -> WorkerQueue {
        self.worker.queue
    }

    /// Drops the manager. [`RoleState`] decides what becomes of its log.
    fn stop_manager(&mut self, now: Now, env: &dyn Environment, out: &mut Vec<Output>) {
        let Some(mut manager) = self.manager.take() else { return };
        manager.set_leading(false, &mut self.split(now, env, out).1);
        log::info!("this node is a worker now");
        out.extend([Output::RoleChanged, Output::LeaderChanged(None)]);
    }

    fn split<'a>(
        &'a mut self,
        now: Now,
        env: &'a dyn Environment,
        out: &'a mut Vec<Output>,
    ) -> (Option<&'a mut LocalManager>, Context<'a>) {
        let Self { id, worker, manager, role, moves, standbys, address, rng } = self;
        (
            manager.as_deref_mut(),
            Context {
                now,
                node: *id,
                address: address.as_ref(),
                worker,
                role,
                moves,
                standbys,
                rng,
                env,
                out,
            },
        )
    }
}
