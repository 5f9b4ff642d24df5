//! The leader's end of the node sessions, like swarmkit's dispatcher.
//!
//! It admits sessions, detects node failures, asks nodes to renew their certificates when their
//! role or the root CA changes, and keeps their stored addresses current. The manager computes the
//! assignments, and the caller sends them over the sessions that were accepted here.
//!
//! A [`Dispatcher`] exists only while its manager is the leader. Dropping it and its connections
//! makes the workers look for the next leader. The leader's own worker has no session.

mod clones;
pub mod io;
mod local_address;
mod node_log;
mod session;
mod task_log;

use std::collections::{BTreeMap, BTreeSet};

use skep_base::id::NodeId;
use skep_base::time::{Span, Time};
use skep_model::address::{advertised_or_source, stored_address};
use skep_model::node::{NodeState, Role};
use skep_model::protocol::peer::{
    CertificateId, CloseReason, ManagerAddress, Refusal, SessionUpdate,
};

use self::clones::{CloneDetector, Machine};
use self::io::{Context, Input, Output, SessionId, SessionRequest};
pub use self::local_address::LocalAddress;
use self::node_log::NodeLog;
use self::session::Session;
use self::task_log::TaskLog;
use crate::command::Command;
use crate::failure_detector::{FailureDetector, PING_INTERVAL};
use crate::manager::Manager;
use crate::manager::io::Input as ManagerInput;
use crate::restore::{self, ReturningNode};
use crate::trust::{STALE_RENEWAL_INTERVAL, TrustRecord};
use crate::worker;

/// Interval for contacting nodes without a session. Such a node may be back but not know the
/// managers' current addresses.
const ANNOUNCE_INTERVAL: Span = Span::from_secs(15);

/// The same while nodes are missing after a restore. They do not know this manager at all, and a
/// former manager must step down before it replaces its workers' tasks.
const RESTORE_ANNOUNCE_INTERVAL: Span = Span::from_secs(2);

/// The session state of the current leader.
#[derive(Debug)]
pub struct Dispatcher {
    local: NodeId,
    sessions: BTreeMap<NodeId, Session>,
    /// Each node's latest session number, even if that session has ended.
    latest_sessions: BTreeMap<NodeId, u64>,
    detector: FailureDetector,
    /// The nodes that `detector` tracks: all in the store except the leader.
    tracked: BTreeSet<NodeId>,
    /// The node states last sent to the other managers.
    sent_states: BTreeMap<NodeId, NodeState>,
    next_probe: Time,
    next_announcement: Time,
    /// A manager from before a restore may still run.
    has_former_managers: bool,
    /// When to send the local worker its next leader heartbeat.
    next_heartbeat: Time,
    /// Whether this was the only manager at the last such heartbeat. If so, none is due.
    sole_manager: Option<bool>,
    /// Whether a quorum followed this leader at the last tick. If not, the fault may be its own
    /// link, or it may be deposed, so it neither judges nodes nor renews its worker's lease.
    is_confirmed: bool,
    /// When each node was last asked to renew a stale certificate.
    stale_renewals: BTreeMap<NodeId, Time>,
    /// A write of the leader's own address is in flight.
    updating_local_address: bool,
    clones: CloneDetector,
    node_log: NodeLog,
    task_log: TaskLog,
}

impl Dispatcher {
    /// Creates the dispatcher of node `local`, whose manager has just become the leader.
    #[must_use]
    pub(crate) fn new(local: NodeId, manager: &Manager) -> Self {
        Self {
            local,
            sessions: BTreeMap::new(),
            latest_sessions: BTreeMap::new(),
            detector: FailureDetector::default(),
            tracked: BTreeSet::new(),
            sent_states: BTreeMap::new(),
            next_probe: Time(0),
            next_announcement: Time(0),
            has_former_managers: !restore::missing_managers(manager.store()).is_empty(),
            next_heartbeat: Time(0),
            sole_manager: None,
            is_confirmed: true,
            stale_renewals: BTreeMap::new(),
            updating_local_address: false,
            clones: CloneDetector::default(),
            node_log: NodeLog::default(),
            task_log: TaskLog::new(manager.store().index()),
        }
    }

    /// Handles one input.
    pub(crate) fn step(&mut self, now: Time, input: Input, cx: Context<'_>, out: &mut Vec<Output>) {
        match input {
            Input::Open(request) if cx.manager.needs_merge(request.id.node, request.fence) => {
                defer_until_merged(*request, out);
            }
            Input::Open(request) => match self.admit(now, &request, cx.manager, out) {
                Ok(()) => self.open(now, *request, cx, out),
                Err(reason) => out.push(Output::Refuse(request.id, Refusal::Other(reason))),
            },
            Input::Heartbeat(id, at) => {
                if self.touch(at, id).is_some() {
                    out.push(Output::Manager(ManagerInput::WorkerResponded { node: id.node, at }));
                    self.reconcile_session(now, id.node, cx, out);
                }
            }
            Input::PingInterval(id, interval) => self.set_ping_interval(now, id, interval),
            Input::Report(id, report) => {
                if self.touch(now, id).is_some() {
                    out.push(Output::Manager(ManagerInput::Report { node: id.node, report }));
                }
            }
            Input::Describe(id, description) => {
                if let Some(session) = self.touch(now, id) {
                    let (node, description) = (id.node, *description);
                    session.description = description.clone();
                    out.push(Output::Manager(ManagerInput::DescriptionChanged {
                        node,
                        description,
                    }));
                }
            }
            Input::Closed(id, reason) => self.close(id, reason, out),
            Input::ProbeAnswered(node) => self.detector.record_probe_response(now, node),
            Input::StoreChanged => {
                self.track_nodes(now, cx, out);
                self.update_access(cx.manager);
            }
            Input::LateNodes(nodes, until) => {
                self.track_nodes(now, cx, out);
                nodes.into_iter().for_each(|node| self.detector.set_late(node, until));
            }
            Input::ManagersChanged => {
                self.broadcast(&SessionUpdate::Managers(cx.managers.to_vec()), None, out);
            }
            Input::TrustChanged => {
                for update in cx.trust.into_iter().flat_map(trust_updates) {
                    self.broadcast(&update, None, out);
                }
            }
            Input::LocalAddress(address) => self.update_local_address(&address, cx.manager, out),
            Input::AddressUpdated(id) => {
                self.updating_local_address &= id.node != self.local;
                if let Some(session) = self.session(id) {
                    session.updating_address = false;
                }
            }
            Input::Tick => {
                self.is_confirmed = now < cx.manager.raft().confirmed_until();
                if self.is_confirmed {
                    self.heartbeat_local_worker(now, cx.manager, out);
                    self.detect_failures(now, cx, out);
                }
                self.contact_missing_nodes(now, cx.manager, out);
                self.send_node_states(cx.manager, out);
            }
        }
    }

    /// When [`Input::Tick`] is next due.
    #[must_use]
    pub(crate) fn deadline(&self, now: Time) -> Option<Time> {
        let heartbeat = (self.sole_manager == Some(false)).then_some(self.next_heartbeat);
        let probe = self.detector.nodes_to_probe(now).next().map(|_| self.next_probe);
        let announce = self.has_missing_nodes().then_some(self.next_announcement);
        let (detector, task_log) = (self.detector.deadline(now), self.task_log.deadline());
        let [detector, heartbeat] =
            [detector, heartbeat].map(|at| at.filter(|_| self.is_confirmed));
        [detector, heartbeat, probe, announce, task_log].into_iter().flatten().min()
    }

    /// The certificate with which each connected node opened its session.
    pub(crate) fn certificates(&self) -> impl Iterator<Item = (NodeId, CertificateId)> {
        self.sessions.iter().map(|(node, session)| (*node, session.certificate))
    }

    /// The `host:port` of a node that has a session.
    #[must_use]
    pub(crate) fn address_of(&self, node: NodeId) -> Option<&str> {
        self.sessions.get(&node).map(|session| session.address.as_str())
    }

    /// Logs what happened to nodes and tasks. Call it when the manager has processed its inputs.
    pub(crate) fn log_changes(&mut self, now: Time, manager: &Manager) {
        let is_down = |node| manager.node_state(node) == NodeState::Down;
        let nodes = self.node_log.lines(now, manager);
        let tasks = self.task_log.lines(now, manager.store(), manager.feed(), is_down);
        for (level, line) in nodes.into_iter().chain(tasks) {
            log::log!(level, "{line}");
        }
    }

    /// Decides whether a node may open a session. The error is the reason for its user.
    fn admit(
        &mut self,
        now: Time,
        request: &SessionRequest,
        manager: &Manager,
        out: &mut Vec<Output>,
    ) -> Result<(), String> {
        let (node, source) = (request.id.node, request.source);
        if manager.store().node(node).is_none() {
            // Not `Refusal::Removed`: a data root copied from an older state may not know the node.
            log::warn!(
                "node {node} at {source} requested a session, but is not a member of this swarm"
            );
            return Err("this swarm does not know the node (leave it there, and join again)".into());
        }
        if request.fence.epoch > manager.raft().epoch() {
            log::warn!(
                "node {node} ignores this manager, because it has followed a later recovery of the \
                 swarm; if no other manager runs, run 'skep init --force-new-cluster' here"
            );
        }
        let refusal = manager.session_refusal(node, request.feature_level).or_else(|| {
            let (stored, new) = (manager.store().node(node)?, Machine::of(request));
            // The leader has no session, so any machine that opens one for it is a clone.
            let original = if node == self.local {
                stored.address.clone()
            } else {
                let current = self.sessions.get(&node)?.machine;
                self.clones
                    .is_clone(now, node, current, new)
                    .then(|| current.address.to_string())?
            };
            let problem = clones::problem(stored, &original, new.address);
            out.push(Output::CloneRefused(node, problem.clone()));
            Some(problem.to_string())
        });
        refusal.map_or(Ok(()), |reason| {
            log::warn!("{reason}");
            Err(reason)
        })
    }

    fn open(&mut self, now: Time, request: SessionRequest, cx: Context<'_>, out: &mut Vec<Output>) {
        let (id, node) = (request.id, request.id.node);
        self.latest_sessions.insert(node, id.number);
        self.sessions.insert(node, Session::new(&request));
        self.detector.session_opened(now, node);
        self.node_log.record(node, NodeState::Ready, CloseReason::Silent);
        out.push(Output::Accept(id));
        let SessionRequest { role, description, feature_level, restarted, .. } = request;
        if restarted {
            out.push(Output::Manager(ManagerInput::NodeRestarted { node }));
        }
        out.push(Output::Manager(ManagerInput::WorkerJoined { node, description, feature_level }));
        // Always send the roots and keys: the node may have stopped before it persisted them.
        let trust = cx.trust.into_iter().flat_map(trust_updates);
        let managers = SessionUpdate::Managers(cx.managers.to_vec());
        let states = self.sent_states.iter().map(|(node, state)| (*node, *state));
        let states = (role == Role::Manager).then(|| SessionUpdate::States(states.collect()));
        out.extend(trust.chain([managers]).chain(states).map(|update| Output::Send(id, update)));
        self.reconcile_session(now, node, cx, out);
    }

    fn close(&mut self, id: SessionId, reason: CloseReason, out: &mut Vec<Output>) {
        let node = id.node;
        if self.latest_sessions.get(&node) != Some(&id.number) {
            return;
        }
        // Apply the node's close reason even if the session was dropped before it arrived.
        self.detector.session_closed(node, reason);
        if self.sessions.remove(&node).is_some() {
            log::debug!("the session of node {node} ended");
            out.extend([Output::Close(node), Output::Manager(ManagerInput::WorkerLeft { node })]);
        }
    }

    fn session(&mut self, id: SessionId) -> Option<&mut Session> {
        self.sessions.get_mut(&id.node).filter(|session| session.id == id)
    }

    /// Records activity in a session and returns it, unless it has been replaced or closed.
    fn touch(&mut self, at: Time, id: SessionId) -> Option<&mut Session> {
        let session = self.sessions.get_mut(&id.node).filter(|session| session.id == id)?;
        self.detector.record_message(at, id.node);
        Some(session)
    }

    /// Reconciles a node's certificate with its desired role and the current root, and its stored
    /// address with its session.
    fn reconcile_session(&mut self, now: Time, id: NodeId, cx: Context<'_>, out: &mut Vec<Output>) {
        let Some(session) = self.sessions.get_mut(&id) else { return };
        let Some(node) = cx.manager.store().node(id) else { return };
        // A demoted manager keeps its certificate until it has left the Raft group.
        let is_leaving_raft =
            node.spec.role == Role::Worker && cx.manager.raft().is_participant(id);
        if node.spec.role != session.role && !is_leaving_raft {
            return session.request_new_role(now, out);
        }
        // Rate-limited across sessions, since a certificate issued in the same second as the
        // rotation may also be stale.
        if cx.trust.is_some_and(|trust| trust.is_stale(&session.certificate))
            && self
                .stale_renewals
                .get(&id)
                .is_none_or(|at| now.since(*at) >= STALE_RENEWAL_INTERVAL)
        {
            self.stale_renewals.insert(id, now);
            out.push(Output::Send(session.id, SessionUpdate::Renew));
        }
        session.update_address(node, out);
    }

    fn update_local_address(
        &mut self,
        local: &LocalAddress,
        manager: &Manager,
        out: &mut Vec<Output>,
    ) {
        let Some(node) = manager.store().node(self.local) else { return };
        let to = local.reached_at(Some(node));
        let (address, manager) = (to.ip().to_string(), Some(to.to_string()));
        if self.updating_local_address || (node.address == address && node.manager == manager) {
            return;
        }
        self.updating_local_address = true;
        let (id, role, description) = (node.id, node.spec.role, Box::new(node.description.clone()));
        let command = Command::AddNode { id, description, role, address, manager };
        out.push(Output::UpdateAddress(SessionId { node: id, number: 0 }, command));
    }

    fn set_ping_interval(&mut self, now: Time, id: SessionId, interval: Span) {
        if self.touch(now, id).is_some() {
            self.detector.set_ping_interval(id.node, interval);
        }
    }

    /// Tells the failure detector which workers are outbound-only or metered.
    fn update_access(&mut self, manager: &Manager) {
        for node in manager.store().nodes() {
            self.detector.set_outbound_only(node.id, node.description.outbound_only.is_some());
            // The worker notices a change of leader only with its next ping.
            if let Some(interval) = manager.store().metered_ping_interval(node)
                && !self.latest_sessions.contains_key(&node.id)
            {
                self.detector.set_ping_interval(node.id, interval);
            }
        }
    }

    /// Updates the failure detector after nodes were added to or removed from the store.
    fn track_nodes(&mut self, now: Time, cx: Context<'_>, out: &mut Vec<Output>) {
        let nodes = cx.manager.store().nodes().map(|node| node.id);
        let nodes: BTreeSet<NodeId> = nodes.filter(|id| *id != self.local).collect();
        if nodes == self.tracked {
            return;
        }
        for removed in self.tracked.difference(&nodes) {
            self.detector.untrack(*removed);
            self.sent_states.remove(removed);
            self.stale_renewals.remove(removed);
            self.latest_sessions.remove(removed);
            self.node_log.forget(*removed);
            self.sessions.remove(removed);
            out.extend([Output::Close(*removed), Output::NodeRemoved]);
            log::info!("node {removed} was removed from the swarm");
        }
        let heartbeats = (cx.gossip_heartbeats)();
        for added in nodes.difference(&self.tracked) {
            // A node unknown to gossip is assumed alive until it is probed.
            self.detector.track(now, *added, heartbeats.get(added).copied().unwrap_or(now));
        }
        self.tracked = nodes;
    }

    fn heartbeat_local_worker(&mut self, now: Time, manager: &Manager, out: &mut Vec<Output>) {
        let alone = is_sole_manager(manager);
        if self.sole_manager != Some(alone) || (!alone && self.next_heartbeat <= now) {
            (self.sole_manager, self.next_heartbeat) = (Some(alone), now + PING_INTERVAL);
            out.push(Output::Worker(worker::io::Input::LeaderResponded {
                at: now,
                single_manager: alone,
            }));
            out.push(Output::Manager(ManagerInput::WorkerResponded { node: self.local, at: now }));
        }
    }

    fn detect_failures(&mut self, now: Time, cx: Context<'_>, out: &mut Vec<Output>) {
        if self.detector.nodes_to_probe(now).next().is_some() {
            for (node, at) in (cx.gossip_heartbeats)() {
                self.detector.record_gossip(at, node);
            }
        }
        self.detector.check_link(now, cx.has_link);
        for (node, state) in self.detector.evaluate(now) {
            if let (NodeState::Down, Some(until)) = (state, self.detector.awaited_until(node)) {
                out.push(Output::Manager(ManagerInput::NodeLate { node, until }));
            }
            let reason = self.detector.close_reason(node);
            self.node_log.record(node, state, reason);
            out.push(Output::Manager(match reason {
                CloseReason::Shutdown => ManagerInput::NodeShutDown { node },
                CloseReason::Silent | CloseReason::Restart => ManagerInput::Health { node, state },
            }));
        }
    }

    fn has_missing_nodes(&self) -> bool {
        self.sessions.len() < self.tracked.len() || self.has_former_managers
    }

    /// Announces this leader to nodes without a session, and probes the unresponsive ones.
    fn contact_missing_nodes(&mut self, now: Time, manager: &Manager, out: &mut Vec<Output>) {
        let store = manager.store();
        if self.next_announcement <= now && self.has_missing_nodes() {
            let is_restoring = restore::has_missing_nodes(store);
            self.next_announcement =
                now + if is_restoring { RESTORE_ANNOUNCE_INTERVAL } else { ANNOUNCE_INTERVAL };
            let missing = self.tracked.iter().filter(|node| !self.sessions.contains_key(node));
            let missing = missing.filter_map(|node| store.node(*node));
            out.push(Output::Announce(missing.clone().map(|node| stored_address(node)).collect()));
            let former_managers = restore::missing_managers(store);
            self.has_former_managers = !former_managers.is_empty();
            // A standby's node may have taken over while this manager was off.
            let standbys = store.standbys();
            let successors = missing.filter(|node| {
                manager.raft().is_sole_voter()
                    && standbys.iter().any(|it| it.node == node.id)
                    && former_managers.iter().all(|it| it.node != node.id)
            });
            let successors =
                successors.map(|it| ManagerAddress { node: it.id, address: stored_address(it) });
            out.extend(successors.chain(former_managers.clone()).map(Output::CompareEpochs));
        }
        if self.next_probe > now {
            return;
        }
        for id in self.detector.nodes_to_probe(now) {
            self.next_probe = now + PING_INTERVAL;
            let Some(node) = store.node(id) else { continue };
            let session = self.sessions.get(&id).map(|session| session.address.clone());
            out.push(Output::Probe(id, session.unwrap_or_else(|| stored_address(node))));
        }
    }

    /// Sends changed node states to the other managers, which show them to their users.
    fn send_node_states(&mut self, manager: &Manager, out: &mut Vec<Output>) {
        if self.sessions.is_empty() {
            return;
        }
        let states = manager.node_states().into_iter();
        let changed: Vec<(NodeId, NodeState)> =
            states.filter(|(node, state)| self.sent_states.get(node) != Some(state)).collect();
        if !changed.is_empty() {
            self.sent_states.extend(changed.iter().copied());
            self.broadcast(&SessionUpdate::States(changed), Some(Role::Manager), out);
        }
    }

    /// Sends an update to all sessions, or only to those with the given role.
    fn broadcast(&self, update: &SessionUpdate, only: Option<Role>, out: &mut Vec<Output>) {
        let sessions =
            self.sessions.values().filter(|session| only.is_none_or(|role| role == session.role));
        out.extend(sessions.map(|session| Output::Send(session.id, update.clone())));
    }
}

/// Whether the cluster has no other manager, not even one that is being promoted.
#[must_use]
pub(crate) fn is_sole_manager(manager: &Manager) -> bool {
    let members = manager.raft().members();
    members.voters.len() == 1
        && members.learners.is_empty()
        && manager.store().nodes().filter(|node| node.spec.role == Role::Manager).count() <= 1
}

/// Refuses the session of a node that may be ahead of the store, and fetches its tasks. The node
/// then retries.
fn defer_until_merged(request: SessionRequest, out: &mut Vec<Output>) {
    let SessionRequest { id, advertise, source, description, fence, .. } = request;
    let address = advertised_or_source(&advertise, source);
    let node = ReturningNode { id: id.node, address, description, state: None, fence };
    let reason = "the swarm's state may be older than this node, as after a restore, so its leader \
        must first read this node's tasks";
    out.push(Output::FetchLocalState(Box::new(node)));
    out.push(Output::Refuse(id, Refusal::Other(reason.to_owned())));
}

fn trust_updates(record: &TrustRecord) -> [SessionUpdate; 2] {
    let trust = record.trust();
    [
        SessionUpdate::Roots(trust.roots.clone()),
        SessionUpdate::GossipKeys(trust.gossip_keys.clone()),
    ]
}
