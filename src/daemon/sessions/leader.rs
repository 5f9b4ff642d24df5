//! The leader's duties outside the manager state machine: maintaining node sessions and detecting
//! node failures. Joins and certificates are in `issuing`.
//!
//! **Invariant:** all of this state is dropped when leadership is lost. That closes the sessions,
//! and the workers find the next leader.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::base::error_chain;
use crate::base::id::NodeId;
use crate::base::time::{Now, Span, Time};
use crate::daemon::event_loop::EventLoop;
use crate::daemon::event_loop::node_log::NodeLog;
use crate::daemon::event_loop::proposals::Waiter;
use crate::daemon::event_loop::task_log::TaskLog;
use crate::daemon::rpc::RpcEvent;
use crate::daemon::security::rotation::Rotation;
use crate::daemon::sessions::addresses::{at, call_address, host_of, reached};
use crate::daemon::sessions::clones::{self, Copies};
use crate::host::peers::{Outbox, PORT};
use crate::logic::failure_detector::{FailureDetector, PING_INTERVAL};
use crate::logic::manager::io::{Assignments, Command, Input};
use crate::logic::manager::wire;
use crate::logic::mesh;
use crate::logic::worker;
use crate::model::cluster::FEATURE_LEVEL;
use crate::model::node::{Node, NodeDescription, NodeState, Role};
use crate::model::protocol::peer::{
    CertificateId, CloseReason, ManagerAddress, Message, Refusal, Registration, SessionUpdate,
};

/// Interval for contacting nodes without a session. Such a node may be back but not know the
/// managers' current addresses.
const KNOCK_EVERY: Span = Span::from_secs(15);

/// The session refusal for a node that is not in the store.
const UNKNOWN: &str = "this swarm does not know the node (leave it there, and join again)";

/// Delay before repeating a renewal request to a node whose role changed.
const RENEW_AGAIN: Span = Span::from_secs(5);

/// Delay before repeating a renewal request for a stale certificate.
pub(in crate::daemon) const STALE_AGAIN: Span = Span::from_millis(1_500);

/// State that exists only on the leader.
#[derive(Debug, Default)]
pub(in crate::daemon) struct Leading {
    membership: FailureDetector,
    sessions: BTreeMap<NodeId, Session>,
    /// Each node's latest session number, even if that session has ended.
    numbers: BTreeMap<NodeId, u64>,
    /// The nodes tracked by the failure detector.
    watched: BTreeSet<NodeId>,
    /// The node states last sent to the other managers.
    states: BTreeMap<NodeId, NodeState>,
    /// When to next probe unresponsive nodes.
    probe_at: Time,
    /// When to next contact nodes without a session.
    knock_at: Time,
    /// When to send the local worker its next leader heartbeat.
    hear_at: Time,
    /// The `alone` flag of the last such heartbeat.
    alone: Option<bool>,
    pub(in crate::daemon) rotation: Rotation,
    /// When each node was last asked to renew a stale certificate.
    stale_told: BTreeMap<NodeId, Time>,
    /// A write of this node's address is in flight.
    pub(in crate::daemon) placing: bool,
    /// A write of the cluster's trust is in flight.
    pub(in crate::daemon) trust_asked: bool,
    copies: Copies,
    node_log: NodeLog,
    task_log: TaskLog,
}

/// A node's session.
#[derive(Debug)]
struct Session {
    number: u64,
    role: Role,
    certified: CertificateId,
    /// The connection's source address.
    from: IpAddr,
    /// `host:port` of the node.
    address: String,
    description: NodeDescription,
    outbox: Outbox,
    /// When the node was last asked to renew its certificate.
    renew_told: Option<Time>,
    /// A write of the node's address is in flight.
    address_asked: bool,
}

impl Leading {
    /// The nodes that have a session.
    pub(in crate::daemon) fn in_session(&self) -> impl Iterator<Item = NodeId> {
        self.sessions.keys().copied()
    }

    /// The certificate with which a node opened its session.
    pub(in crate::daemon) fn certified(&self, node: NodeId) -> Option<CertificateId> {
        self.sessions.get(&node).map(|session| session.certified)
    }

    /// The earliest timer deadline.
    pub(in crate::daemon) fn deadline(&self, now: Time) -> Option<Time> {
        let hear = (self.alone == Some(false)).then_some(self.hear_at);
        let probe = self.membership.nodes_to_probe(now).next().map(|_| self.probe_at);
        let rotation = self.rotation.deadline(now);
        let away = self.sessions.len() < self.watched.len();
        let knock = away.then_some(self.knock_at);
        let (membership, task_log) = (self.membership.deadline(now), self.task_log.deadline());
        [membership, hear, probe, knock, rotation, task_log].into_iter().flatten().min()
    }
}

impl EventLoop {
    /// Initializes the leader state after this manager has become the leader.
    pub(in crate::daemon) fn begin_leading(&mut self, now: Now) {
        log::info!("this node leads the swarm");
        self.end_own_session();
        let index = self.node.seat.as_ref().map_or(0, |seat| seat.manager.store().index());
        self.lead = Some(Leading { task_log: TaskLog::new(index), ..Leading::default() });
        self.own.states.clear();
        self.shared.set_session_rejection(None);
        self.refresh_address();
        self.watch_nodes(now.mono);
        let (node, description) = (self.node.id, self.node.acts.current_description());
        let feature_level = FEATURE_LEVEL;
        self.to_manager.push_back(Input::WorkerJoined { node, description, feature_level });
    }

    /// Drops the leader state after leadership is lost.
    pub(in crate::daemon) fn stop_leading(&mut self) {
        log::info!("this node does not lead the swarm any more");
        // Dropping the outboxes closes the sessions.
        self.lead = None;
        self.to_worker.push_back(worker::io::Input::SessionLost);
    }

    /// Whether this is the only manager.
    pub(in crate::daemon) fn is_alone(&self) -> bool {
        let Some(seat) = &self.node.seat else { return false };
        let members = seat.manager.raft().members();
        let managers = seat.manager.store().nodes();
        members.voters.len() == 1
            && members.learners.is_empty()
            && managers.filter(|node| node.spec.role == Role::Manager).count() <= 1
    }

    /// Runs the leader's timers and queues the resulting inputs.
    pub(in crate::daemon) fn attend(&mut self, now: Now) {
        let alone = self.is_alone();
        let (id, links) = (self.node.id, &self.node.links);
        let Some(lead) = &mut self.lead else { return };
        if lead.alone != Some(alone) || (!alone && lead.hear_at <= now.mono) {
            (lead.alone, lead.hear_at) = (Some(alone), now.mono + PING_INTERVAL);
            let heard = worker::io::Input::LeaderResponded { at: now.mono, single_manager: alone };
            self.to_worker.push_back(heard);
            self.to_manager.push_back(Input::WorkerResponded { node: id });
        }
        if lead.membership.nodes_to_probe(now.mono).next().is_some() {
            for (node, at) in self.gossip.last_seen() {
                lead.membership.record_gossip(at, node);
            }
        }
        for (node, state) in lead.membership.evaluate(now.mono) {
            let parting = lead.membership.close_reason(node);
            lead.node_log.record(node, state, parting);
            self.to_manager.push_back(match parting {
                CloseReason::Shutdown => Input::NodeShutDown { node },
                CloseReason::Silent | CloseReason::Restart => Input::Health { node, state },
            });
        }
        if lead.knock_at <= now.mono && lead.sessions.len() < lead.watched.len() {
            lead.knock_at = now.mono + KNOCK_EVERY;
            let Some(seat) = &self.node.seat else { return };
            let away = lead.watched.iter().filter(|node| !lead.sessions.contains_key(node));
            let away = away.filter_map(|node| seat.manager.store().node(*node));
            links.announce(away.map(|node| call_address(node)).collect());
        }
        if lead.probe_at <= now.mono {
            let silent: Vec<NodeId> = lead.membership.nodes_to_probe(now.mono).collect();
            if !silent.is_empty() {
                lead.probe_at = now.mono + PING_INTERVAL;
            }
            let Some(seat) = &self.node.seat else { return };
            for node in silent {
                if let Some(node) = seat.manager.store().node(node) {
                    let session = lead.sessions.get(&node.id).map(|it| it.address.clone());
                    links.probe(node.id, session.unwrap_or_else(|| call_address(node)));
                }
            }
        }
    }

    /// Logs what happened to nodes and tasks. Call it when the manager has processed its inputs.
    pub(in crate::daemon) fn log_changes(&mut self, now: Time) {
        let (Some(lead), Some(seat)) = (&mut self.lead, &self.node.seat) else { return };
        let manager = &seat.manager;
        let is_down = |node| manager.node_state(node) == NodeState::Down;
        let nodes = lead.node_log.lines(now, manager);
        let tasks = lead.task_log.lines(now, manager.store(), manager.feed(), is_down);
        for (level, line) in nodes.into_iter().chain(tasks) {
            log::log!(level, "{line}");
        }
    }

    /// A node's best known address. A follower learns a worker's port only from gossip.
    pub(in crate::daemon) fn address_of(&self, node: NodeId) -> Option<String> {
        let session = self.lead.as_ref().and_then(|lead| lead.sessions.get(&node));
        let stored = self.node.seat.as_ref().and_then(|seat| seat.manager.store().node(node));
        let manager = || stored.and_then(|it| it.manager.clone());
        let told = || self.gossip.address_of(node).map(|it| it.to_string());
        let host = || stored.map(|it| at(&it.address, PORT));
        session.map(|it| it.address.clone()).or_else(manager).or_else(told).or_else(host)
    }

    /// Updates the failure detector after nodes were added to or removed from the store.
    pub(in crate::daemon) fn watch_nodes(&mut self, now: Time) {
        let (Some(lead), Some(seat)) = (&mut self.lead, &self.node.seat) else { return };
        let nodes = seat.manager.store().nodes().map(|node| node.id);
        let nodes: BTreeSet<NodeId> = nodes.filter(|id| *id != self.node.id).collect();
        for gone in lead.watched.difference(&nodes) {
            lead.membership.untrack(*gone);
            lead.rotation.removed();
            lead.states.remove(gone);
            lead.stale_told.remove(gone);
            lead.numbers.remove(gone);
            lead.node_log.forget(*gone);
            lead.sessions.remove(gone);
            log::info!("node {gone} was removed from the swarm");
        }
        let heard = self.gossip.last_seen();
        for new in nodes.difference(&lead.watched) {
            // A node unknown to gossip is assumed alive until it is probed.
            lead.membership.track(now, *new, heard.get(new).copied().unwrap_or(now));
        }
        lead.watched = nodes;
    }

    /// Handles a new session from a node.
    pub(in crate::daemon) fn began(&mut self, now: Time, heard: RpcEvent) {
        let RpcEvent::SessionRequested {
            node,
            number,
            role,
            certificate: certified,
            registration: present,
            from,
            outbox,
        } = heard
        else {
            return;
        };
        let Registration { description, advertise, restarted } = *present;
        let managers = Message::SessionUpdate(SessionUpdate::Managers(self.own.managers.clone()));
        let (Some(lead), Some(seat)) = (&mut self.lead, &self.node.seat) else { return };
        if seat.manager.store().node(node).is_none() {
            // Not `Refusal::Removed`: a swarm restored from a backup may simply not know the node.
            log::warn!(
                "node {node} at {from} requested a session, but is not a member of this swarm"
            );
            return refuse(&outbox, Refusal::Other(UNKNOWN.to_owned()));
        }
        let (description, feature_level) = match wire::decode_description(&description) {
            Ok(said) => said,
            Err(err) => {
                log::warn!("node {node}: {}", error_chain::format(&err));
                return refuse(&outbox, Refusal::Other(err.to_string()));
            }
        };
        if let Some(reason) = seat.manager.session_refusal(node, feature_level) {
            log::warn!("{reason}");
            return refuse(&outbox, Refusal::Other(reason));
        }
        let there = lead.sessions.get(&node).map(|session| session.from);
        if let Some(there) = there.filter(|there| lead.copies.finds(now, node, *there, from.ip())) {
            let text = clones::text(node, there, from.ip());
            log::warn!("{text}");
            return refuse(&outbox, Refusal::Other(text));
        }
        lead.numbers.insert(node, number);
        // Always send the roots and keys: the node may have stopped before it persisted the current
        // ones.
        let trust = self.issuer.as_ref().is_none_or(|issuer| {
            let (roots, keys) = (issuer.trust.roots.clone(), issuer.trust.gossip_keys.clone());
            outbox.push(&Message::SessionUpdate(SessionUpdate::Roots(roots)))
                && outbox.push(&Message::SessionUpdate(SessionUpdate::GossipKeys(keys)))
        });
        let told = trust && outbox.push(&managers);
        let told = told && (role == Role::Worker || outbox.push(&states(&lead.states)));
        if !told {
            return;
        }
        let session = Session {
            number,
            role,
            certified,
            from: from.ip(),
            address: reached(&advertise, from),
            description: description.clone(),
            outbox,
            renew_told: None,
            address_asked: false,
        };
        lead.sessions.insert(node, session);
        lead.membership.session_opened(now, node);
        lead.node_log.record(node, NodeState::Ready, CloseReason::Silent);
        if restarted {
            self.to_manager.push_back(Input::NodeRestarted { node });
        }
        self.to_manager.push_back(Input::WorkerJoined { node, description, feature_level });
        self.look_at_role(now, node);
    }

    /// Applies a description that a node sent in the middle of its session.
    pub(in crate::daemon) fn update_description(
        &mut self,
        now: Time,
        node: NodeId,
        number: u64,
        bytes: &[u8],
    ) {
        if !self.session_heard(now, node, number) {
            return;
        }
        let description = match wire::decode_description(bytes) {
            Ok((description, _level)) => description,
            Err(err) => {
                return log::warn!("the description of node {node}: {}", error_chain::format(&err));
            }
        };
        if let Some(session) = self.lead.as_mut().and_then(|lead| lead.sessions.get_mut(&node)) {
            session.description = description.clone();
        }
        self.to_manager.push_back(Input::DescriptionChanged { node, description });
    }

    /// Records activity in a session. Returns false if it is not the node's current session.
    pub(in crate::daemon) fn session_heard(
        &mut self,
        now: Time,
        node: NodeId,
        number: u64,
    ) -> bool {
        let Some(lead) = &mut self.lead else { return false };
        if lead.sessions.get(&node).is_none_or(|session| session.number != number) {
            return false;
        }
        lead.membership.record_message(now, node);
        true
    }

    /// Records that a node's host responded to a probe.
    pub(in crate::daemon) fn host_heard(&mut self, now: Time, node: NodeId) {
        if let Some(lead) = &mut self.lead {
            lead.membership.record_probe_response(now, node);
        }
    }

    /// Handles the end of a node's session.
    pub(in crate::daemon) fn session_ended(
        &mut self,
        node: NodeId,
        number: u64,
        parting: CloseReason,
    ) {
        let Some(lead) = &mut self.lead else { return };
        if lead.numbers.get(&node) != Some(&number) {
            return;
        }
        // Apply the node's parting message even if its session was dropped before the message
        // arrived.
        lead.membership.session_closed(node, parting);
        if lead.sessions.remove(&node).is_some() {
            log::debug!("the session of node {node} ended");
            self.to_manager.push_back(Input::WorkerLeft { node });
        }
    }

    /// Sends a node its assignments.
    pub(in crate::daemon) fn assign(&mut self, node: NodeId, assignments: Assignments) {
        if node == self.node.id {
            let input = worker::io::Input::Assignments(assignments);
            return self.to_worker.push_back(input);
        }
        let Some(lead) = &mut self.lead else { return };
        let Some(session) = lead.sessions.get(&node) else { return };
        let said = match wire::encode_assignments(&assignments, session.outbox.level()) {
            Ok(bytes) => session.outbox.push_chunked(bytes, Message::Assign),
            Err(err) => {
                log::error!("the assignments of node {node}: {}", error_chain::format(&err));
                false
            }
        };
        if !said {
            // Reset the session. The next one starts with the complete assignments.
            let number = session.number;
            self.session_ended(node, number, CloseReason::Silent);
        }
    }

    /// Sends a node a mesh update.
    pub(in crate::daemon) fn tell_mesh(&mut self, node: NodeId, update: mesh::Update) {
        if node == self.node.id {
            return self.to_worker.push_back(worker::io::Input::Mesh(update));
        }
        let Some(lead) = &mut self.lead else { return };
        let Some(session) = lead.sessions.get(&node) else { return };
        match wire::encode_mesh(&update, session.outbox.level()) {
            Ok(bytes) => {
                if !session.outbox.push_chunked(bytes, Message::Mesh) {
                    let number = session.number;
                    self.session_ended(node, number, CloseReason::Silent);
                }
            }
            // A new session would not make the update smaller, so the node keeps its current
            // records.
            Err(err) => {
                log::error!(
                    "cannot encode the mesh update for node {node}: {}",
                    error_chain::format(&err)
                )
            }
        }
    }

    /// Reconciles a node's certificate with its desired role, and its stored address with its
    /// session.
    pub(in crate::daemon) fn look_at_role(&mut self, now: Time, id: NodeId) {
        let (Some(lead), Some(seat)) = (&mut self.lead, &self.node.seat) else { return };
        let Some(session) = lead.sessions.get_mut(&id) else { return };
        let Some(node) = seat.manager.store().node(id) else { return };
        let member = seat.manager.raft().is_participant(id);
        let should = match node.spec.role {
            Role::Manager => Role::Manager,
            Role::Worker if member => session.role,
            Role::Worker => Role::Worker,
        };
        let stale = self.issuer.as_ref().is_some_and(|it| it.is_stale(&session.certified));
        if should != session.role {
            if session.renew_told.is_none_or(|at| now.since(at) >= RENEW_AGAIN)
                && session.outbox.push(&Message::SessionUpdate(SessionUpdate::Renew))
            {
                session.renew_told = Some(now);
            }
            return;
        }
        // Rate-limited across sessions, since a certificate issued in the same second as the
        // rotation may also be stale.
        if stale
            && lead.stale_told.get(&id).is_none_or(|at| now.since(*at) >= STALE_AGAIN)
            && session.outbox.push(&Message::SessionUpdate(SessionUpdate::Renew))
        {
            lead.stale_told.insert(id, now);
        }
        if let Some(command) = (!session.address_asked).then(|| placed(node, session)).flatten() {
            session.address_asked = true;
            let number = session.number;
            self.put(command, Waiter::Address { node: id, number });
        }
    }

    /// Handles the result of writing a node's address to the store.
    pub(in crate::daemon) fn addressed(&mut self, node: NodeId, number: u64, _done: bool) {
        let Some(lead) = &mut self.lead else { return };
        lead.placing &= node != self.node.id;
        if let Some(session) = lead.sessions.get_mut(&node)
            && session.number == number
        {
            session.address_asked = false;
        }
    }

    /// Broadcasts an update to all sessions, or only to managers.
    pub(in crate::daemon) fn tell_all(&mut self, told: SessionUpdate, managers_only: bool) {
        let Some(lead) = &mut self.lead else { return };
        let message = Message::SessionUpdate(told);
        let mut failed = Vec::new();
        for (node, session) in &lead.sessions {
            let wanted = !managers_only || session.role == Role::Manager;
            if wanted && !session.outbox.push(&message) {
                failed.push((*node, session.number));
            }
        }
        for (node, number) in failed {
            self.session_ended(node, number, CloseReason::Silent);
        }
    }

    /// Sends changed node states to the other managers.
    pub(in crate::daemon) fn tell_states(&mut self) {
        let (Some(lead), Some(seat)) = (&mut self.lead, &self.node.seat) else { return };
        if lead.sessions.is_empty() {
            return;
        }
        let now = seat.manager.node_states();
        let changed: Vec<(NodeId, NodeState)> =
            now.into_iter().filter(|(id, state)| lead.states.get(id) != Some(state)).collect();
        if !changed.is_empty() {
            lead.states.extend(changed.iter().copied());
            self.tell_all(SessionUpdate::States(changed), true);
        }
    }

    /// The manager addresses according to the store.
    pub(in crate::daemon) fn managers(&self) -> Option<Vec<ManagerAddress>> {
        let store = self.node.seat.as_ref()?.manager.store();
        store.cluster()?;
        let managers = store.nodes().filter_map(|node| {
            Some(ManagerAddress { node: node.id, address: node.manager.clone()? })
        });
        Some(managers.collect())
    }
}

/// Returns the command that updates a node's stored addresses, if its session has different ones.
fn placed(node: &Node, session: &Session) -> Option<Command> {
    let host = host_of(&session.address);
    let manager = match (session.role, node.spec.role) {
        (Role::Manager, Role::Manager) => Some(session.address.clone()),
        // Other managers must be able to reach it until it has left the Raft group.
        (Role::Manager, Role::Worker) => node.manager.clone(),
        (Role::Worker, Role::Manager | Role::Worker) => None,
    };
    if node.address == host && node.manager == manager {
        return None;
    }
    Some(Command::AddNode {
        id: node.id,
        description: Box::new(session.description.clone()),
        role: session.role,
        address: host.to_owned(),
        manager,
    })
}

fn states(states: &BTreeMap<NodeId, NodeState>) -> Message {
    Message::SessionUpdate(SessionUpdate::States(
        states.iter().map(|(id, state)| (*id, *state)).collect(),
    ))
}

fn refuse(outbox: &Outbox, refusal: Refusal) {
    if !outbox.push(&Message::Refused(refusal)) {
        log::debug!("cannot tell a refusal");
    }
}
