//! The event loop that drives the manager and worker state machines, on the daemon's main thread.
//!
//! Each iteration waits for an event, drains up to [`BATCH_EVENTS_MAX`], steps the state machines
//! and dispatches their outputs: Raft entries go to the log thread as one batch, actions to the
//! thread pool, routing tables to the proxy thread. The loop never blocks on any of them.

pub(super) mod events;
pub(super) mod node_log;
pub(super) mod proposals;
pub(super) mod quorum;
pub(super) mod task_log;
pub(super) mod wait;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;

use async_channel::{Receiver, Sender};

use crate::base::id::NodeId;
use crate::base::rng::Rng;
use crate::base::time::{Now, Span, Time};
use crate::daemon::discovery::gossip::GossipState;
use crate::daemon::event_loop::proposals::Waiting;
use crate::daemon::event_loop::wait::{Sources, Wake, wait};
use crate::daemon::executor::pool::ActionPool;
use crate::daemon::handle::{Event, RequestError, Shared, SwarmState};
use crate::daemon::lifecycle::init::PendingInit;
use crate::daemon::lifecycle::node::Host;
use crate::daemon::proxy_client::ProxyClient;
use crate::daemon::rpc::Rpc;
use crate::daemon::security::autolock::Locking;
use crate::daemon::security::credentials::Issuer;
use crate::daemon::sessions::leader::Leading;
use crate::daemon::sessions::worker::Own;
use crate::daemon::storage::identity::Identity;
use crate::daemon::storage::log_thread::{LogRequest, LogThread, Persist};
use crate::host::net::address;
use crate::host::os::alarm::Alarm;
use crate::host::os::clock::Clock;
use crate::host::pki::Authority;
use crate::host::runtime::ExitEvent;
use crate::host::secrets::vault::Vault;
use crate::logic::manager::{self, Manager};
use crate::logic::worker::{self, Worker};
use crate::model::protocol::peer::ManagerAddress;
use crate::model::security::validity::CERTIFICATE_LIFETIME;

/// Maximum number of events handled before the state machines are stepped.
const BATCH_EVENTS_MAX: usize = 256;

/// How long a stopping daemon waits to transfer leadership and notify the leader.
const GOODBYE_MAX: Span = Span::from_secs(1);

/// Why the event loop exited.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Ended {
    /// The daemon is stopping. Containers and the proxy keep running.
    Stop,
    /// The host is shutting down, so containers must be stopped.
    GoesDown,
    /// The node is leaving its swarm, so all swarm state must be removed.
    Leave,
    /// A fatal error, such as a log that this release cannot read. The daemon must exit; containers
    /// keep running.
    Broken(String),
}

/// A swarm node's state machines and the components that execute their outputs.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) id: NodeId,
    /// None on a worker.
    pub(super) seat: Option<ManagerState>,
    pub(super) worker: Worker,
    pub(super) plane: ProxyClient,
    pub(super) acts: ActionPool,
    pub(super) links: Rpc,
}

/// The manager state machine and its Raft log thread.
#[derive(Debug)]
pub(super) struct ManagerState {
    pub(super) manager: Manager,
    pub(super) log: LogThread,
}

/// The inputs for constructing the event loop, other than the node.
#[derive(Debug)]
pub(super) struct Setting {
    pub(super) host: Arc<Host>,
    pub(super) shared: Arc<Shared>,
    pub(super) identity: Identity,
    pub(super) clock: Clock,
    pub(super) requests: Rng,
    /// Last known manager addresses. Empty if this node created the cluster.
    pub(super) managers: Vec<ManagerAddress>,
    /// The root CA of a new cluster, until the store has it.
    pub(super) founding: Option<Authority>,
    pub(super) vault: Vault,
}

/// The event loop's state.
#[derive(Debug)]
pub(super) struct EventLoop {
    pub(super) host: Arc<Host>,
    pub(super) shared: Arc<Shared>,
    pub(super) identity: Identity,
    pub(super) clock: Clock,
    pub(super) requests: Rng,
    pub(super) waiting: Waiting,
    pub(super) node: Node,
    pub(super) to_manager: VecDeque<manager::io::Input>,
    pub(super) to_worker: VecDeque<worker::io::Input>,
    pub(super) writes: Vec<Persist>,
    /// Present while this node's manager is the leader.
    pub(super) lead: Option<Leading>,
    pub(super) own: Own,
    pub(super) gossip: GossipState,
    /// The certificate issuer, once the store has the cluster's CA state.
    pub(super) issuer: Option<Issuer>,
    pub(super) founding: Option<Authority>,
    /// The certificate lifetime to use when the cluster's CA state is first written.
    pub(super) certificate_life: Span,
    pub(super) lock: Locking,
    /// The last store index that was reconciled.
    pub(super) seen: u64,
    /// The current leader according to this node's manager.
    pub(super) leader: Option<NodeId>,
    /// The shutdown deadline, and whether this manager was the leader when shutdown started.
    pub(super) stopping: Option<(Time, bool)>,
    /// The daemon is stopping because the host is shutting down.
    pub(super) goes_down: bool,
    /// The daemon is stopping because the node is leaving its swarm.
    pub(super) leaves: bool,
    /// When to next persist the cached information about the cluster's services.
    pub(super) keep_known_at: Option<Time>,
    exits: Receiver<ExitEvent>,
    /// The pending `init` request, answered once the cluster is persisted.
    pub(super) init: Option<PendingInit>,
    /// A fatal error that terminates the loop.
    pub(super) broken: Option<String>,
}

impl EventLoop {
    pub(super) fn new(node: Node, setting: Setting, exits: Receiver<ExitEvent>) -> Self {
        let Setting { host, shared, identity, clock, requests, managers, founding, vault } =
            setting;
        Self {
            host,
            shared,
            identity,
            clock,
            requests,
            waiting: Waiting::default(),
            node,
            lead: None,
            own: Own::new(managers),
            gossip: GossipState::default(),
            issuer: None,
            founding,
            certificate_life: CERTIFICATE_LIFETIME,
            lock: Locking::new(vault),
            seen: 0,
            leader: None,
            stopping: None,
            goes_down: false,
            leaves: false,
            keep_known_at: None,
            to_manager: VecDeque::new(),
            to_worker: VecDeque::new(),
            writes: Vec::new(),
            exits,
            init: None,
            broken: None,
        }
    }

    /// Runs until the daemon stops or the node leaves. Returns the node so that the caller can stop
    /// its threads.
    pub(super) async fn run(mut self, events: &Receiver<Event>) -> (Node, Ended) {
        let description = self.node.acts.current_description();
        // A manager that joined receives the cluster's state from the leader and must not
        // bootstrap.
        let founds = self.own.managers.is_empty();
        if let Some(seat) =
            self.node.seat.as_mut().filter(|it| founds && !it.manager.is_bootstrapped())
        {
            let mut outputs = Vec::new();
            seat.manager.bootstrap(self.clock.now(), description, &mut outputs);
            outputs.into_iter().for_each(|output| self.perform_manager(output));
        }
        self.node.links.set_managers(&self.own.managers, self.node.seat.is_some());
        self.tell_api();
        self.load_gossip_state();
        self.to_worker.push_back(worker::io::Input::Interfaces(address::interface_addresses()));
        self.to_worker.push_back(worker::io::Input::Tick);
        self.turn();
        let mut alarm = Alarm::default();
        loop {
            let deadline = self.deadline();
            let gossip = self.gossip.changes();
            let sources = Sources { events, exits: &self.exits, gossip };
            let mut next = match wait(sources, deadline, &self.clock, &mut alarm).await {
                Wake::Event(event) => Some(event),
                Wake::Deadline => None,
                Wake::Closed => return (self.node, Ended::Stop),
            };
            let mut taken = 0;
            while let Some(event) = next.take() {
                if let Some(ended) = self.take(event) {
                    return (self.node, ended);
                }
                taken += 1;
                if taken < BATCH_EVENTS_MAX {
                    next = events.try_recv().ok();
                }
            }
            self.turn();
            if let Some(reason) = self.broken.take() {
                return (self.node, Ended::Broken(reason));
            }
            if self.stopped() {
                let ended = match (self.leaves, self.goes_down) {
                    (true, _) => Ended::Leave,
                    (false, true) => Ended::GoesDown,
                    (false, false) => Ended::Stop,
                };
                return (self.node, ended);
            }
        }
    }

    /// The earliest timer deadline.
    fn deadline(&self) -> Option<Time> {
        let manager = self.node.seat.as_ref().and_then(|seat| seat.manager.deadline());
        let lead = self.lead.as_ref().and_then(|lead| lead.deadline(self.clock.now().mono));
        let stop = self.stopping.map(|(by, _)| self.next_session_by().unwrap_or(by).min(by));
        let (worker, again) = (self.node.worker.deadline(), self.waiting.deadline());
        let (gossip, lock) = (self.gossip.deadline(), self.lock.deadline());
        let all = [manager, worker, lead, again, stop, gossip, lock, self.keep_known_at];
        all.into_iter().flatten().min()
    }

    /// Whether a requested shutdown can complete now.
    fn stopped(&mut self) -> bool {
        let Some((by, led)) = self.stopping else { return false };
        let said = self.has_said_goodbye(led);
        self.turn();
        said || self.clock.now().mono >= by
    }

    /// Dispatches an event. Returns `Some` if the loop must exit.
    fn take(&mut self, event: Event) -> Option<Ended> {
        match event {
            Event::Command { command, reply_tx: answer } => self.ask(command, answer),
            Event::Init { request, reply_tx: answer } => self.reinit(&request, answer),
            Event::Join { reply_tx: answer, .. } => reply(&answer, Err(RequestError::AlreadySwarm)),
            Event::LocalTasks { reply_tx: answer } => reply(&answer, Ok(self.node.worker.tasks())),
            Event::Tokens { reply_tx: answer } => reply(&answer, self.tokens()),
            Event::ChangeTrust { change, reply_tx: answer } => self.change_trust(change, answer),
            Event::UnlockKey { reply_tx: answer } => reply(&answer, self.unlock_key()),
            Event::ChangeLock { change, reply_tx: answer } => self.change_lock(change, answer),
            Event::Unlock { reply_tx: answer, .. } => reply(&answer, Err(self.not_locked())),
            Event::Leave { force, reply_tx: answer } => {
                if let Some(refused) = self.must_stay().filter(|_| !force) {
                    reply(&answer, Err(refused));
                    return None;
                }
                if self.stopping.is_some() {
                    reply(&answer, Err(RequestError::Stopping));
                    return None;
                }
                // The response is sent after the loop has exited and cleanup is complete.
                self.node.acts.set_leave_reply(answer);
                self.leaves = true;
                self.say_goodbye(GOODBYE_MAX);
            }
            Event::Persisted { ticket } => {
                self.to_manager.push_back(manager::io::Input::Persisted { ticket });
            }
            Event::PersistFailed { ticket, reason } => {
                self.fail_init(&reason);
                self.to_manager.push_back(manager::io::Input::PersistRefused { ticket, reason });
            }
            Event::SnapshotSaved { index } => {
                self.to_manager.push_back(manager::io::Input::SnapshotSaved { index });
            }
            Event::SnapshotFailed { index } => {
                self.to_manager.push_back(manager::io::Input::SnapshotRefused { index });
            }
            Event::ActionFinished { task, outcome } => {
                let outcome = self.node.acts.action_finished(task, outcome);
                self.to_worker.push_back(worker::io::Input::ActionFinished { task, outcome });
            }
            Event::ImageMissing { image, task, work } => {
                self.node.acts.wait_for_image(image, task, work)
            }
            Event::PullFinished { image, pulled } => {
                self.to_worker.extend(self.node.acts.pull_finished(&image, &pulled));
            }
            Event::Mounted { point } => self.to_worker.extend(self.node.acts.mounted(&point)),
            Event::ProbeFinished { task, probed } => {
                self.node.acts.probe_finished();
                self.to_worker.push_back(worker::io::Input::ProbeFinished { task, result: probed });
            }
            Event::Exited { task, exit } => {
                self.to_worker.push_back(worker::io::Input::Exited { task, exit });
            }
            Event::RoutesApplied { generation, refused } => {
                self.shared.set_refused_ports(&refused);
                self.to_worker.push_back(worker::io::Input::RoutesApplied { generation, refused });
            }
            Event::Rpc(heard) => self.heard(heard),
            Event::HostShutdown { reply_tx: answer } => self.go_down(answer),
            Event::Gossip => self.gossip_changed(),
            Event::Logs { node, request: asked, messages: said } => {
                self.ask_logs(node, asked, said)
            }
            Event::CheckImages { node, tasks, reply } => self.check_images(node, tasks, reply),
            Event::Exec { node, work } => self.exec(node, work),
            Event::Volumes(query) => self.node.links.query_volumes(query),
            // Let containers use their grace period. A second signal forces an exit.
            Event::Stop if self.goes_down => {}
            Event::Stop if self.leaves => self.node.acts.stop_after_leaving(),
            // A second stop request takes effect immediately.
            Event::Stop if self.stopping.is_some() => return Some(Ended::Stop),
            Event::Stop => self.say_goodbye(GOODBYE_MAX),
        }
        None
    }

    /// Steps both state machines until their input queues are empty, then submits the log writes.
    fn turn(&mut self) {
        let now = self.clock.now();
        self.ask_again(now.mono);
        if let Some(seat) = &self.node.seat
            && seat.manager.deadline().is_some_and(|deadline| deadline <= now.mono)
        {
            self.to_manager.push_back(manager::io::Input::Tick);
        }
        if self.node.worker.deadline().is_some_and(|deadline| deadline <= now.mono) {
            self.to_worker.push_back(worker::io::Input::Tick);
        }
        let (mut managed, mut worked) = (Vec::new(), Vec::new());
        loop {
            if let Some(input) = self.to_manager.pop_front() {
                let Some(seat) = &mut self.node.seat else { continue };
                if matches!(input, manager::io::Input::PersistRefused { .. }) {
                    // The manager is about to roll back its proposals, so discard their writes.
                    self.writes.clear();
                    seat.log.write(LogRequest::Resume);
                }
                seat.manager.step(now, input, &mut managed);
                for output in managed.drain(..) {
                    self.perform_manager(output);
                }
            } else if let Some(input) = self.to_worker.pop_front() {
                self.find_late(now, &input);
                self.node.worker.step(now, input, &mut worked);
                for output in worked.drain(..) {
                    self.perform_worker(output);
                }
            } else {
                self.look(now);
                if self.to_manager.is_empty() && self.to_worker.is_empty() {
                    break;
                }
            }
        }
        self.log_changes(now.mono);
        self.reconcile_gossip(now.mono);
        self.hand_over_writes();
        self.complete_init();
        self.poll_mesh_cache(now.mono);
    }

    /// Passes tasks found without a record to the worker before the assignments that name them.
    fn find_late(&mut self, now: Now, input: &worker::io::Input) {
        let worker::io::Input::Assignments(assignments) = input else { return };
        if self.node.worker.accepts(assignments) {
            self.node
                .worker
                .add_recovered(now, &self.node.acts.recover_from_assignments(assignments));
        }
    }

    /// Reconciles the daemon with the manager's current state.
    fn look(&mut self, now: Now) {
        self.leave_old_epoch();
        let Some(seat) = &self.node.seat else { return };
        let (leads, index) = (seat.manager.is_leader(), seat.manager.store().index());
        let leader = seat.manager.raft().leader();
        if leads != self.lead.is_some() {
            if leads {
                self.begin_leading(now)
            } else {
                self.stop_leading()
            }
            self.publish_leadership();
            self.node.links.set_leader(leader, leads);
        } else if leader != self.leader {
            self.node.links.set_leader(leader, leads);
        }
        self.leader = leader;
        self.shared.set_leaderless(leader.is_none());
        if index != self.seen {
            self.seen = index;
            self.watch_nodes(now.mono);
            if let Some(managers) = self.new_managers() {
                self.note_managers(managers.clone());
                self.tell_all(
                    crate::model::protocol::peer::SessionUpdate::Managers(managers),
                    false,
                );
            }
            self.update_gossip_peers();
            self.tell_trust_of_nodes();
            self.store_leader_address();
        }
        self.look_at_trust();
        self.look_at_rotation(now);
        self.look_at_lock(now.mono);
        self.attend(now);
        self.tell_states();
    }

    fn hand_over_writes(&mut self) {
        let Some(seat) = &mut self.node.seat else { return };
        if let Some(cluster) = seat.manager.store().cluster() {
            seat.log.set_feature_level(cluster.feature_level);
        }
        if !self.writes.is_empty() {
            seat.log.write(LogRequest::Batch(std::mem::take(&mut self.writes)));
        }
    }

    pub(super) fn perform_manager(&mut self, output: manager::io::Output) {
        match output {
            manager::io::Output::Persist { ticket, write, urgent } => {
                self.writes.push(Persist { ticket, write, urgent });
            }
            manager::io::Output::SaveSnapshot { snapshot } => {
                self.hand_over_writes();
                if let Some(seat) = &self.node.seat {
                    seat.log.write(LogRequest::Snapshot(snapshot));
                }
            }
            manager::io::Output::Reply { request, reply } => self.answered(request, reply),
            manager::io::Output::Assign { node, assignments } => self.assign(node, assignments),
            manager::io::Output::Mesh { node, update } => self.tell_mesh(node, update),
            manager::io::Output::Leader { term, leader } => {
                log::debug!("term {term}: leader {leader:?}");
            }
            manager::io::Output::Fatal { reason } => self.broken = Some(reason),
            manager::io::Output::Send { to, message } => self.node.links.raft(to, &message),
            // Not authoritative: a re-added manager replays its earlier removal. The session
            // decides.
            manager::io::Output::Removed => log::debug!("this manager was removed once"),
        }
    }

    fn perform_worker(&mut self, output: worker::io::Output) {
        match output {
            worker::io::Output::RunAction { task, action, record } => {
                self.node.acts.submit(task, action, record);
            }
            worker::io::Output::CancelPrepare { task } => {
                self.to_worker.extend(self.node.acts.cancel_prepare(task));
            }
            worker::io::Output::Probe { task, probe } => self.node.acts.probe(task, probe),
            worker::io::Output::Lease { until } => self.node.acts.renew_lease(until),
            worker::io::Output::Seal(contents) => self.node.acts.seal(contents),
            worker::io::Output::Waiting { task, reason } => log::warn!("task {task}: {reason}"),
            worker::io::Output::PersistFence { fence } => self.node.acts.persist_fence(fence),
            worker::io::Output::Routes { generation, table, first_error: left_out } => {
                self.identify_proxy();
                self.node.plane.set_routes(generation, table, left_out);
                self.schedule_mesh_cache_write();
            }
            worker::io::Output::Report(report) => {
                if self.lead.is_some() {
                    let node = self.node.id;
                    self.to_manager.push_back(manager::io::Input::Report { node, report });
                } else {
                    self.report(&report);
                }
            }
        }
    }
}

/// Publishes the node's swarm state to the API.
pub(super) fn publish(shared: &Arc<Shared>, state: SwarmState) {
    shared.set_leaderless(false);
    if state == SwarmState::Inactive {
        shared.set_session_rejection(None);
    }
    match shared.swarm.write() {
        Ok(mut swarm) => *swarm = state,
        Err(poisoned) => *poisoned.into_inner() = state,
    }
}

/// Sends a response. A caller that has disconnected is not an error.
pub(super) fn reply<T>(
    answer: &SyncSender<Result<T, RequestError>>,
    result: Result<T, RequestError>,
) {
    if answer.try_send(result).is_err() {
        log::debug!("a caller went away before its answer");
    }
}

/// The channel on which other threads send events to the event loop.
pub(super) type Events = Sender<Event>;
