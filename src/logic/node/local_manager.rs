//! The part of a node that only a manager has. It passes the [`Manager`]'s outputs, and changes of
//! its leadership and store, to the other components. A demotion drops all of it.

use std::collections::VecDeque;

use skep_base::id::{NodeId, RequestId};
use skep_base::time::Time;
use skep_model::node::{Availability, Role};

use super::Context;
use super::cold_start::ColdStart;
use super::io::{CommandResult, Input, Output, SecurityOutput, StorageResult};
use super::proposals::{Proposals, Purpose, Waiter};
use super::security::Security;
use super::start_alone::StartAlone;
use crate::cluster_events::{self, ClusterEvents};
use crate::command::Command;
use crate::command::CommandError;
use crate::dispatcher::io::Input as Dispatch;
use crate::dispatcher::{self, Dispatcher};
use crate::manager::{self, Manager};
use crate::security::admission::{self, Candidate};
use crate::security::rotation::Rotation;
use crate::{standby, volume_moves, worker, worker_session};

#[derive(Debug)]
pub(super) struct LocalManager {
    pub(super) state: Manager,
    pub(super) inputs: VecDeque<manager::io::Input>,
    pub(super) security: Security,
    /// Present while this manager is the leader.
    pub(super) dispatcher: Option<Dispatcher>,
    pub(super) cold_start: ColdStart,
    start_alone: Option<StartAlone>,
    proposals: Proposals,
    events: ClusterEvents,
    /// The leader and the store index that the components last saw.
    leader: Option<NodeId>,
    store_index: u64,
    /// The manager has been a follower since the last reconcile.
    was_follower: bool,
}

impl LocalManager {
    pub(super) fn new(node: NodeId, state: Manager, cold_start: ColdStart) -> Self {
        Self {
            state,
            inputs: VecDeque::new(),
            security: Security::default(),
            dispatcher: None,
            cold_start,
            start_alone: None,
            proposals: Proposals::default(),
            events: ClusterEvents::new(node),
            leader: None,
            store_index: 0,
            was_follower: false,
        }
    }

    pub(super) const fn is_leader(&self) -> bool {
        self.dispatcher.is_some()
    }

    pub(super) fn deadline(&self, now: Time) -> Option<Time> {
        let deadlines = [
            self.state.deadline(),
            self.proposals.deadline(),
            self.start_alone.as_ref().and_then(StartAlone::deadline),
            self.dispatcher.as_ref().and_then(|it| it.deadline(now)),
            self.security.rotation.deadline(now),
            self.security.autolock.deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }

    pub(super) fn push(&mut self, input: manager::io::Input) {
        self.inputs.push_back(input);
    }

    pub(super) fn step(&mut self, input: Input, cx: &mut Context<'_>) {
        let now = cx.now.mono;
        match input {
            Input::Tick => {
                self.proposals.retry(now, &mut self.inputs);
                if self.state.deadline().is_some_and(|deadline| deadline <= now)
                    || (self.state.has_clock_stepped(cx.now) && self.state.follows_wall_clock())
                {
                    self.push(manager::io::Input::Tick);
                }
            }
            Input::Manager(input) => self.push(input),
            // The session was opened just before this manager became the leader.
            Input::Session(worker_session::Input::Opened { .. }) if self.is_leader() => {}
            Input::Session(input) => self.step_session(input, cx),
            Input::Dispatcher(input) => self.dispatch(input, cx),
            Input::Standby(input) => self.step_standbys(input, cx),
            Input::Move(input) => self.step_moves(input, cx),
            Input::Command(request, command) => {
                let waiter = Waiter::user(now, command.clone());
                self.submit(request, command, waiter, cx);
            }
            Input::Forwarded { from, request, command } => {
                // A new manager forwards commands before it is a member of the Raft group.
                let sender = self.state.store().node(from);
                if sender.is_some_and(|it| it.manager.is_some() || it.spec.role == Role::Manager) {
                    self.submit(request, command, Waiter::Manager, cx);
                } else {
                    self.proposals.refuse_sender(request, &self.state, cx.out);
                }
            }
            // The other manager's leader hint is ignored.
            Input::ForwardEnded(request, Some(Err(CommandError::NotLeader { .. }))) => {
                self.complete(request, Err(CommandError::NotLeader { leader: None }), cx);
            }
            Input::ForwardEnded(request, result) => {
                self.complete(request, result.unwrap_or(Err(CommandError::Unavailable)), cx);
            }
            Input::Join(candidate, availability) => self.admit(*candidate, availability, cx),
            Input::Withdrawn(node) if self.is_leader() => {
                for command in admission::withdraw(self.state.store(), node) {
                    self.propose(Some(command), Purpose::BestEffort, cx);
                }
            }
            // A renewal installs the roots that it was issued with, and a rotation may have removed
            // one of them in the meantime.
            Input::CertificateRenewed(_) => {
                let trust = self.security.trust.as_ref().filter(|_| self.is_leader());
                cx.out.extend(
                    trust.map(|it| {
                        Output::Security(SecurityOutput::Roots(it.trust().roots.clone()))
                    }),
                );
            }
            Input::LocalAddress(address) => self.dispatch(Dispatch::LocalAddress(address), cx),
            // The store may have a change pending, so the manager does the comparison.
            Input::DescriptionChanged => {
                let (node, description) = (cx.node, cx.env.description());
                self.push(manager::io::Input::DescriptionChanged { node, description });
            }
            Input::Storage(StorageResult::Resealed { turned_on }) => {
                self.security.autolock.reseal_ended(now, true);
                // The private key has been on disk in plain text, so the node replaces it.
                cx.out.extend(
                    turned_on.then_some(Output::Security(SecurityOutput::RenewCertificate)),
                );
            }
            Input::Storage(StorageResult::ResealFailed) => {
                self.security.autolock.reseal_ended(now, false)
            }
            Input::Stop(_) => self.push(manager::io::Input::Stopping),
            Input::Worker(_)
            | Input::SessionRefused(_)
            | Input::Withdrawn(_)
            | Input::Storage(_) => {}
        }
    }

    /// Handles the next queued input. If there is none, reports what has changed and returns false.
    pub(super) fn advance(&mut self, cx: &mut Context<'_>) -> bool {
        let Some(input) = self.inputs.pop_front() else {
            self.report_changes(cx);
            return false;
        };
        if matches!(input, manager::io::Input::PersistFailed { .. }) {
            cx.out.push(Output::ResumeLog);
        }
        let now = cx.now;
        self.run(cx, |state, out| state.step(now, input, out));
        true
    }

    /// Calls the manager and routes its outputs.
    pub(super) fn run(
        &mut self,
        cx: &mut Context<'_>,
        call: impl FnOnce(&mut Manager, &mut Vec<manager::io::Output>),
    ) {
        let mut outputs = Vec::new();
        call(&mut self.state, &mut outputs);
        self.was_follower |= outputs.iter().any(|output| {
            matches!(output, manager::io::Output::Leader { leader, .. } if *leader != Some(cx.node))
        });
        outputs.into_iter().for_each(|output| self.route(output, cx));
    }

    /// Passes changes of the leadership and the store on to the other components.
    pub(super) fn reconcile(&mut self, cx: &mut Context<'_>) {
        let (leader, index) = (self.state.raft().leader(), self.state.store().index());
        let session = &cx.worker.session;
        let has_states = session.leader().is_some() && !session.node_states().is_empty();
        self.cold_start.observe(cx.now.mono, leader.is_some(), has_states);
        let has_leader = leader.is_some() || cx.worker.queue.state().has_reached_leader();
        if (has_leader && !self.state.awaits_standbys()) || self.state.raft().is_retired() {
            self.start_alone = None;
        } else {
            self.start_alone.get_or_insert_with(|| StartAlone::new(&self.state, cx)).poll(cx);
        }
        // A sole voter is elected again as soon as it is deposed, but has forgotten its workers.
        if std::mem::take(&mut self.was_follower) && self.state.is_leader() {
            self.set_leading(false, cx);
        }
        let has_changed = self.set_leading(self.state.is_leader(), cx);
        if std::mem::replace(&mut self.leader, leader) != leader || has_changed {
            cx.out.push(Output::LeaderChanged(leader));
        }
        if std::mem::replace(&mut self.store_index, index) != index || has_changed {
            self.dispatch(Dispatch::StoreChanged, cx);
            if let Some(input) = worker_session::Input::stored_managers(&self.state) {
                self.step_session(input, cx);
            }
            cx.out.push(Output::StoreChanged);
            if let Some(address) = cx.address {
                self.dispatch(Dispatch::LocalAddress(address.clone()), cx);
            }
        }
        if let Err(reason) = self.reconcile_security(cx) {
            cx.out.push(Output::fatal(reason));
        }
        self.dispatch(Dispatch::Tick, cx);
        self.step_moves(volume_moves::io::Input::Tick, cx);
        self.step_standbys(standby::io::Input::Tick, cx);
    }

    /// Creates or drops the state that only the leader has. Returns whether that was necessary.
    pub(super) fn set_leading(&mut self, is_leader: bool, cx: &mut Context<'_>) -> bool {
        if is_leader == self.is_leader() {
            return false;
        }
        self.security.rotation = Rotation::default();
        self.dispatcher = is_leader.then(|| Dispatcher::new(cx.node, &self.state));
        cx.out.push(Output::Leading(is_leader));
        if is_leader {
            log::info!("this node leads the swarm");
            let nodes = self.state.store().nodes().map(|node| node.id);
            let states = cx.worker.session.node_states();
            let (late, until) = self.cold_start.late_nodes(cx.now.mono, nodes, states);
            self.dispatch(Dispatch::LateNodes(late, until), cx);
            // Forces a reload, because a follower does not apply the stored roots.
            self.security.trust = None;
            self.step_session(worker_session::Input::Reset, cx);
            cx.worker.set_refusal(None, cx.out);
            let worker = cx.worker.queue.state();
            self.inputs.extend(self.state.admit_own_worker(worker, cx.env.description()));
        } else {
            log::info!("this node is no longer the leader");
            cx.worker.queue.push(worker::io::Input::SessionLost);
        }
        true
    }

    fn reconcile_security(&mut self, cx: &mut Context<'_>) -> Result<(), String> {
        if self.security.reload(&self.state, cx)? {
            self.dispatch(Dispatch::TrustChanged, cx);
        }
        if let Some(dispatcher) = &self.dispatcher {
            let command = self.security.rotate(self.state.store(), dispatcher, cx)?;
            self.propose(command, Purpose::Rotation, cx);
        }
        let command = self.security.lock(&self.state, cx)?;
        self.propose(command, Purpose::Autolock, cx);
        Ok(())
    }

    fn route(&mut self, output: manager::io::Output, cx: &mut Context<'_>) {
        use manager::io::Output::{Assign, Mesh, Removed, Reply};
        match output {
            Reply { request, reply } => self.complete(request, reply, cx),
            Assign { node, assignments } if node == cx.node => {
                cx.worker.queue.push(worker::io::Input::Assignments(assignments));
            }
            Mesh { node, update } if node == cx.node => {
                cx.worker.queue.push(worker::io::Input::Mesh(update))
            }
            // Any other removal is only a hint, because a manager that was added again replays it.
            Removed if self.state.raft().is_retired() => cx.out.push(Output::Retired),
            output => cx.out.push(Output::Manager(output)),
        }
    }

    fn step_session(&mut self, input: worker_session::Input, cx: &mut Context<'_>) {
        if cx.worker.step_session(cx.now.mono, input, Role::Manager, cx.out) {
            self.dispatch(Dispatch::ManagersChanged, cx);
        }
    }

    fn step_moves(&mut self, input: volume_moves::io::Input, cx: &mut Context<'_>) {
        let leader = Some(&self.state).filter(|it| it.is_leader());
        for (ticket, command) in cx.step_moves(input, leader) {
            self.propose(Some(command), Purpose::Move(ticket), cx);
        }
    }

    fn step_standbys(&mut self, input: standby::io::Input, cx: &mut Context<'_>) {
        let leader = Some(&self.state).filter(|it| it.is_leader());
        for (id, command) in cx.step_standbys(input, leader) {
            self.propose(Some(command), Purpose::Standby(id), cx);
        }
    }

    /// Steps the dispatcher, if this manager is the leader.
    fn dispatch(&mut self, input: Dispatch, cx: &mut Context<'_>) {
        use dispatcher::io::Output::{Manager, NodeRemoved, UpdateAddress, Worker};
        let Some(dispatcher) = &mut self.dispatcher else { return };
        let state = dispatcher::io::Context {
            manager: &self.state,
            trust: self.security.trust.as_ref(),
            managers: cx.worker.session.managers(),
            gossip_heartbeats: &|| cx.env.gossip_heartbeats(),
            has_link: &|| cx.env.has_link(),
        };
        let mut outputs = Vec::new();
        dispatcher.step(cx.now.mono, input, state, &mut outputs);
        for output in outputs {
            match output {
                Manager(input) => self.push(input),
                Worker(input) => cx.worker.queue.push(input),
                UpdateAddress(id, command) => {
                    self.propose(Some(command), Purpose::NodeAddress(id), cx)
                }
                NodeRemoved => self.security.rotation.node_removed(),
                output => cx.out.push(Output::Dispatcher(output)),
            }
        }
    }

    fn admit(&mut self, candidate: Candidate, availability: Availability, cx: &mut Context<'_>) {
        let node = candidate.node;
        let waiter = Waiter::Node(Purpose::Join(node, candidate.role, availability));
        match admission::admit(&self.state, candidate) {
            Ok((request, command)) => self.submit(request, command, waiter, cx),
            Err(refusal) => cx.out.push(Output::JoinEnded(node, Err(refusal))),
        }
    }

    fn propose(&mut self, command: Option<Command>, purpose: Purpose, cx: &mut Context<'_>) {
        if let Some(command) = command {
            self.submit(RequestId::new(cx.rng.next_u128()), command, Waiter::Node(purpose), cx);
        }
    }

    fn submit(
        &mut self,
        request: RequestId,
        command: Command,
        waiter: Waiter,
        cx: &mut Context<'_>,
    ) {
        self.inputs.extend(self.proposals.add(request, command, waiter, cx.out));
    }

    fn complete(&mut self, request: RequestId, result: CommandResult, cx: &mut Context<'_>) {
        let own = self.proposals.complete(request, result, &self.state, cx);
        let Some((purpose, result)) = own else { return };
        match purpose {
            Purpose::Join(node, role, availability) => {
                let update = admission::confirm(self.state.store(), node, availability, &result);
                let admitted = update.map(|it| self.propose(it, Purpose::BestEffort, cx));
                cx.out.push(Output::JoinEnded(node, admitted.map(|()| role)));
            }
            Purpose::NodeAddress(id) => self.dispatch(Dispatch::AddressUpdated(id), cx),
            Purpose::Rotation => self.security.rotation.proposal_ended(cx.now.mono, result.is_ok()),
            Purpose::Autolock => self.security.autolock.proposal_ended(cx.now.mono, result.is_ok()),
            Purpose::Move(ticket) => {
                self.step_moves(volume_moves::io::Input::Reply(ticket, result), cx)
            }
            Purpose::Standby(id) => {
                self.step_standbys(standby::io::Input::Reply { id, result: result.map(drop) }, cx)
            }
            Purpose::BestEffort => result.err().iter().for_each(|err| log::warn!("{err}")),
        }
    }

    /// Lets both readers of the feed catch up, so that it need not keep old objects in memory.
    fn report_changes(&mut self, cx: &mut Context<'_>) {
        if let Some(dispatcher) = &mut self.dispatcher {
            dispatcher.log_changes(cx.now.mono, &self.state);
        }
        self.report_events(cx);
        self.state.clear_feed();
    }

    fn report_events(&mut self, cx: &mut Context<'_>) {
        let manager = &self.state;
        // A follower takes the node states from the leader.
        let node_state = |node| match cx.worker.session.node_states().get(&node) {
            Some(state) if !manager.is_leader() => *state,
            _ => manager.node_state(node),
        };
        let events = self.events.poll(cluster_events::Context {
            store: manager.store(),
            feed: manager.feed(),
            last_index: manager.raft().last_index(),
            leader: manager.raft().leader(),
            node_state: &node_state,
        });
        cx.out.extend((!events.is_empty()).then_some(Output::ClusterEvents(events)));
    }
}
