//! What a leader does besides its manager: it keeps the nodes' sessions and concludes which nodes
//! are down. Who joins, and certificates: see `issuing`.
//!
//! **Invariant:** all of it is gone when this manager stops leading; sessions end with it, and the
//! workers find the next leader.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::asking::Waiter;
use super::brain::Brain;
use super::copies::{self, Copies};
use super::links::Heard;
use super::node_log::NodeLog;
use super::rotating::Rotation;
use super::task_log::TaskLog;
use super::whereabouts::{at, call_address, host_of, reached};
use crate::base::chain;
use crate::base::id::NodeId;
use crate::base::time::{Now, Span, Time};
use crate::host::peers::{Outbox, PORT};
use crate::logic::manager::io::{Assignments, Command, Input};
use crate::logic::manager::wire;
use crate::logic::membership::{Membership, PING};
use crate::logic::mesh;
use crate::logic::worker;
use crate::model::cluster::FEATURE_LEVEL;
use crate::model::node::{Node, NodeDescription, NodeState, Role};
use crate::model::peer::{Certified, ManagerAddress, Message, Parting, Present, Refusal, Told};

/// Between two signs to nodes that are away: one may be back and not know where its managers are now.
const KNOCK_EVERY: Span = Span::from_secs(15);

/// What a node is told that is not in the store.
const UNKNOWN: &str = "this swarm does not know the node (leave it there, and join again)";

/// A node that has not renewed its certificate is told again after this long.
const RENEW_AGAIN: Span = Span::from_secs(5);

/// The same for a certificate that is to be replaced before its time.
pub(super) const STALE_AGAIN: Span = Span::from_millis(1_500);

/// What only a leader keeps.
#[derive(Debug, Default)]
pub(super) struct Leading {
    membership: Membership,
    sessions: BTreeMap<NodeId, Session>,
    /// Number of each node's last session, also of one that is over already.
    numbers: BTreeMap<NodeId, u64>,
    /// The nodes that are watched.
    watched: BTreeSet<NodeId>,
    /// What managers were told of the nodes.
    states: BTreeMap<NodeId, NodeState>,
    /// Silent nodes are probed then.
    probe_at: Time,
    /// Nodes without a session are knocked at then.
    knock_at: Time,
    /// The own worker hears its leader then.
    hear_at: Time,
    /// What it heard last.
    alone: Option<bool>,
    pub(super) rotation: Rotation,
    /// When a node was told to renew a certificate that is to be replaced before its time.
    stale_told: BTreeMap<NodeId, Time>,
    /// The own address is on its way to the store.
    pub(super) placing: bool,
    /// The cluster's trust is on its way to the store.
    pub(super) trust_asked: bool,
    copies: Copies,
    node_log: NodeLog,
    task_log: TaskLog,
}

/// A node's session.
#[derive(Debug)]
struct Session {
    number: u64,
    role: Role,
    certified: Certified,
    /// Where it calls from.
    from: IpAddr,
    /// `host:port` of the node.
    address: String,
    description: NodeDescription,
    outbox: Outbox,
    /// When it was told to renew its certificate.
    renew_told: Option<Time>,
    /// Its address is on its way to the store.
    address_asked: bool,
}

impl Leading {
    /// The nodes that have a session.
    pub(super) fn in_session(&self) -> impl Iterator<Item = NodeId> {
        self.sessions.keys().copied()
    }

    /// The certificate that a node began its session with.
    pub(super) fn certified(&self, node: NodeId) -> Option<Certified> {
        self.sessions.get(&node).map(|session| session.certified)
    }

    /// When the leader has to look although nothing is heard.
    pub(super) fn deadline(&self, now: Time) -> Option<Time> {
        let hear = (self.alone == Some(false)).then_some(self.hear_at);
        let probe = self.membership.silent(now).next().map(|_| self.probe_at);
        let rotation = self.rotation.deadline(now);
        let away = self.sessions.len() < self.watched.len();
        let knock = away.then_some(self.knock_at);
        let (membership, task_log) = (self.membership.deadline(now), self.task_log.deadline());
        [membership, hear, probe, knock, rotation, task_log].into_iter().flatten().min()
    }
}

impl Brain {
    /// This manager leads and decides from here on.
    pub(super) fn begin_leading(&mut self, now: Now) {
        log::info!("this node leads the swarm");
        self.end_own_session();
        let index = self.node.seat.as_ref().map_or(0, |seat| seat.manager.store().index());
        self.lead = Some(Leading { task_log: TaskLog::new(index), ..Leading::default() });
        self.own.states.clear();
        self.shared.note_refusal(None);
        self.look_at_addresses();
        self.watch_nodes(now.mono);
        let (node, description) = (self.node.id, self.node.acts.current_description());
        let feature_level = FEATURE_LEVEL;
        self.to_manager.push_back(Input::WorkerJoined { node, description, feature_level });
    }

    /// Another one leads, or nobody.
    pub(super) fn stop_leading(&mut self) {
        log::info!("this node does not lead the swarm any more");
        // Their outboxes go, and so do the sessions.
        self.lead = None;
        self.to_worker.push_back(worker::io::Input::SessionLost);
    }

    /// Whether nobody else could lead.
    pub(super) fn is_alone(&self) -> bool {
        let Some(seat) = &self.node.seat else { return false };
        let members = seat.manager.raft().members();
        let managers = seat.manager.store().nodes();
        members.voters.len() == 1
            && members.learners.is_empty()
            && managers.filter(|node| node.spec.role == Role::Manager).count() <= 1
    }

    /// Looks at what is due; what follows is queued.
    pub(super) fn attend(&mut self, now: Now) {
        let alone = self.is_alone();
        let (id, links) = (self.node.id, &self.node.links);
        let Some(lead) = &mut self.lead else { return };
        if lead.alone != Some(alone) || (!alone && lead.hear_at <= now.mono) {
            (lead.alone, lead.hear_at) = (Some(alone), now.mono + PING);
            let heard = worker::io::Input::LeaderHeard { at: now.mono, alone };
            self.to_worker.push_back(heard);
            self.to_manager.push_back(Input::Heard { node: id });
        }
        if lead.membership.silent(now.mono).next().is_some() {
            for (node, at) in self.gossip.heard() {
                lead.membership.gossip_heard(at, node);
            }
        }
        for (node, state) in lead.membership.judge(now.mono) {
            let parting = lead.membership.parting(node);
            lead.node_log.record(node, state, parting);
            self.to_manager.push_back(match parting {
                Parting::GoesDown => Input::NodeShutDown { node },
                Parting::Silent | Parting::Restarts => Input::Health { node, state },
            });
        }
        if lead.knock_at <= now.mono && lead.sessions.len() < lead.watched.len() {
            lead.knock_at = now.mono + KNOCK_EVERY;
            let Some(seat) = &self.node.seat else { return };
            let away = lead.watched.iter().filter(|node| !lead.sessions.contains_key(node));
            let away = away.filter_map(|node| seat.manager.store().node(*node));
            links.knock(away.map(|node| call_address(node)).collect());
        }
        if lead.probe_at <= now.mono {
            let silent: Vec<NodeId> = lead.membership.silent(now.mono).collect();
            if !silent.is_empty() {
                lead.probe_at = now.mono + PING;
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
    pub(super) fn log_changes(&mut self, now: Time) {
        let (Some(lead), Some(seat)) = (&mut self.lead, &self.node.seat) else { return };
        let manager = &seat.manager;
        let is_down = |node| manager.node_state(node) == NodeState::Down;
        let nodes = lead.node_log.lines(now, manager);
        let tasks = lead.task_log.lines(now, manager.store(), manager.feed(), is_down);
        for (level, line) in nodes.into_iter().chain(tasks) {
            log::log!(level, "{line}");
        }
    }

    /// Where a node takes calls, as far as is known. A follower has a worker's port by gossip alone.
    pub(super) fn address_of(&self, node: NodeId) -> Option<String> {
        let session = self.lead.as_ref().and_then(|lead| lead.sessions.get(&node));
        let stored = self.node.seat.as_ref().and_then(|seat| seat.manager.store().node(node));
        let manager = || stored.and_then(|it| it.manager.clone());
        let told = || self.gossip.address_of(node).map(|it| it.to_string());
        let host = || stored.map(|it| at(&it.address, PORT));
        session.map(|it| it.address.clone()).or_else(manager).or_else(told).or_else(host)
    }

    /// The store has changed: nodes came or went.
    pub(super) fn watch_nodes(&mut self, now: Time) {
        let (Some(lead), Some(seat)) = (&mut self.lead, &self.node.seat) else { return };
        let nodes = seat.manager.store().nodes().map(|node| node.id);
        let nodes: BTreeSet<NodeId> = nodes.filter(|id| *id != self.node.id).collect();
        for gone in lead.watched.difference(&nodes) {
            lead.membership.forget(*gone);
            lead.rotation.removed();
            lead.states.remove(gone);
            lead.stale_told.remove(gone);
            lead.numbers.remove(gone);
            lead.node_log.forget(*gone);
            lead.sessions.remove(gone);
            log::info!("node {gone} was removed from the swarm");
        }
        let heard = self.gossip.heard();
        for new in nodes.difference(&lead.watched) {
            // What gossip knows nothing of is taken to be there until it is probed.
            lead.membership.watch(now, *new, heard.get(new).copied().unwrap_or(now));
        }
        lead.watched = nodes;
    }

    /// A node begins a session.
    pub(super) fn began(&mut self, now: Time, heard: Heard) {
        let Heard::Began { node, number, role, certified, present, from, outbox } = heard else {
            return;
        };
        let Present { description, advertise, restarted } = *present;
        let managers = Message::Told(Told::Managers(self.own.managers.clone()));
        let (Some(lead), Some(seat)) = (&mut self.lead, &self.node.seat) else { return };
        if seat.manager.store().node(node).is_none() {
            // Not as one that was removed: a swarm that was restored from an older state may have forgotten it.
            log::warn!("node {node} at {from} wants a session, and this swarm does not know it");
            return refuse(&outbox, Refusal::Other(UNKNOWN.to_owned()));
        }
        let (description, feature_level) = match wire::decode_description(&description) {
            Ok(said) => said,
            Err(err) => {
                log::warn!("node {node}: {}", chain::text(&err));
                return refuse(&outbox, Refusal::Other(err.to_string()));
            }
        };
        if let Some(reason) = seat.manager.session_refusal(node, feature_level) {
            log::warn!("{reason}");
            return refuse(&outbox, Refusal::Other(reason));
        }
        let there = lead.sessions.get(&node).map(|session| session.from);
        if let Some(there) = there.filter(|there| lead.copies.finds(now, node, *there, from.ip())) {
            let text = copies::text(node, there, from.ip());
            log::warn!("{text}");
            return refuse(&outbox, Refusal::Other(text));
        }
        lead.numbers.insert(node, number);
        // Its disk may have the roots of before: it went away before it could write those of now.
        let trust = self.issuer.as_ref().is_none_or(|issuer| {
            let (roots, keys) = (issuer.trust.roots.clone(), issuer.trust.gossip_keys.clone());
            outbox.push(&Message::Told(Told::Roots(roots)))
                && outbox.push(&Message::Told(Told::GossipKeys(keys)))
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
        lead.membership.begin(now, node);
        lead.node_log.record(node, NodeState::Ready, Parting::Silent);
        if restarted {
            self.to_manager.push_back(Input::NodeRestarted { node });
        }
        self.to_manager.push_back(Input::WorkerJoined { node, description, feature_level });
        self.look_at_role(now, node);
    }

    /// Applies a description that a node sent in the middle of its session.
    pub(super) fn update_description(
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
            Err(err) => return log::warn!("the description of node {node}: {}", chain::text(&err)),
        };
        if let Some(session) = self.lead.as_mut().and_then(|lead| lead.sessions.get_mut(&node)) {
            session.description = description.clone();
        }
        self.to_manager.push_back(Input::Described { node, description });
    }

    /// A node spoke in its session; false when that is not the one it has.
    pub(super) fn session_heard(&mut self, now: Time, node: NodeId, number: u64) -> bool {
        let Some(lead) = &mut self.lead else { return false };
        if lead.sessions.get(&node).is_none_or(|session| session.number != number) {
            return false;
        }
        lead.membership.hear(now, node);
        true
    }

    /// A node's kernel answered.
    pub(super) fn host_heard(&mut self, now: Time, node: NodeId) {
        if let Some(lead) = &mut self.lead {
            lead.membership.host_heard(now, node);
        }
    }

    /// A node's session is over.
    pub(super) fn session_ended(&mut self, node: NodeId, number: u64, parting: Parting) {
        let Some(lead) = &mut self.lead else { return };
        if lead.numbers.get(&node) != Some(&number) {
            return;
        }
        // What it said last counts, also where its session was given up before that was heard.
        lead.membership.end(node, parting);
        if lead.sessions.remove(&node).is_some() {
            log::debug!("the session of node {node} ended");
            self.to_manager.push_back(Input::WorkerLeft { node });
        }
    }

    /// Tells a node what it is to run.
    pub(super) fn assign(&mut self, node: NodeId, assignments: Assignments) {
        if node == self.node.id {
            let input = worker::io::Input::Assignments(assignments);
            return self.to_worker.push_back(input);
        }
        let Some(lead) = &mut self.lead else { return };
        let Some(session) = lead.sessions.get(&node) else { return };
        let said = match wire::encode_assignments(&assignments, session.outbox.level()) {
            Ok(bytes) => session.outbox.push_long(bytes, Message::Assign),
            Err(err) => {
                log::error!("the assignments of node {node}: {}", chain::text(&err));
                false
            }
        };
        if !said {
            // It begins anew, and is told everything.
            let number = session.number;
            self.session_ended(node, number, Parting::Silent);
        }
    }

    /// Tells a node of the cluster's services.
    pub(super) fn tell_mesh(&mut self, node: NodeId, update: mesh::Update) {
        if node == self.node.id {
            return self.to_worker.push_back(worker::io::Input::Mesh(update));
        }
        let Some(lead) = &mut self.lead else { return };
        let Some(session) = lead.sessions.get(&node) else { return };
        match wire::encode_mesh(&update, session.outbox.level()) {
            Ok(bytes) => {
                if !session.outbox.push_long(bytes, Message::Mesh) {
                    let number = session.number;
                    self.session_ended(node, number, Parting::Silent);
                }
            }
            // Nor would it be shorter in a new session: the node goes on with what it knows.
            Err(err) => log::error!("what node {node} is to know: {}", chain::text(&err)),
        }
    }

    /// Whether a node is what it should be, and where the store says it is.
    pub(super) fn look_at_role(&mut self, now: Time, id: NodeId) {
        let (Some(lead), Some(seat)) = (&mut self.lead, &self.node.seat) else { return };
        let Some(session) = lead.sessions.get_mut(&id) else { return };
        let Some(node) = seat.manager.store().node(id) else { return };
        let member = seat.manager.raft().takes_part(id);
        let should = match node.spec.role {
            Role::Manager => Role::Manager,
            Role::Worker if member => session.role,
            Role::Worker => Role::Worker,
        };
        let stale = self.issuer.as_ref().is_some_and(|it| it.is_stale(&session.certified));
        if should != session.role {
            if session.renew_told.is_none_or(|at| now.since(at) >= RENEW_AGAIN)
                && session.outbox.push(&Message::Told(Told::Renew))
            {
                session.renew_told = Some(now);
            }
            return;
        }
        // Over sessions: what a node gets in the second in which it was asked for may be stale, too.
        if stale
            && lead.stale_told.get(&id).is_none_or(|at| now.since(*at) >= STALE_AGAIN)
            && session.outbox.push(&Message::Told(Told::Renew))
        {
            lead.stale_told.insert(id, now);
        }
        if let Some(command) = (!session.address_asked).then(|| placed(node, session)).flatten() {
            session.address_asked = true;
            let number = session.number;
            self.put(command, Waiter::Address { node: id, number });
        }
    }

    /// The address of a node is in the store, or could not be put there.
    pub(super) fn addressed(&mut self, node: NodeId, number: u64, _done: bool) {
        let Some(lead) = &mut self.lead else { return };
        lead.placing &= node != self.node.id;
        if let Some(session) = lead.sessions.get_mut(&node)
            && session.number == number
        {
            session.address_asked = false;
        }
    }

    /// Tells all sessions something.
    pub(super) fn tell_all(&mut self, told: Told, managers_only: bool) {
        let Some(lead) = &mut self.lead else { return };
        let message = Message::Told(told);
        let mut failed = Vec::new();
        for (node, session) in &lead.sessions {
            let wanted = !managers_only || session.role == Role::Manager;
            if wanted && !session.outbox.push(&message) {
                failed.push((*node, session.number));
            }
        }
        for (node, number) in failed {
            self.session_ended(node, number, Parting::Silent);
        }
    }

    /// Tells the other managers how the nodes are, where that has changed.
    pub(super) fn tell_states(&mut self) {
        let (Some(lead), Some(seat)) = (&mut self.lead, &self.node.seat) else { return };
        if lead.sessions.is_empty() {
            return;
        }
        let now = seat.manager.node_states();
        let changed: Vec<(NodeId, NodeState)> =
            now.into_iter().filter(|(id, state)| lead.states.get(id) != Some(state)).collect();
        if !changed.is_empty() {
            lead.states.extend(changed.iter().copied());
            self.tell_all(Told::States(changed), true);
        }
    }

    /// Where managers are, by the store.
    pub(super) fn managers(&self) -> Option<Vec<ManagerAddress>> {
        let store = self.node.seat.as_ref()?.manager.store();
        store.cluster()?;
        let managers = store.nodes().filter_map(|node| {
            Some(ManagerAddress { node: node.id, address: node.manager.clone()? })
        });
        Some(managers.collect())
    }
}

/// What the store has to say of a node whose session tells something else.
fn placed(node: &Node, session: &Session) -> Option<Command> {
    let host = host_of(&session.address);
    let manager = match (session.role, node.spec.role) {
        (Role::Manager, Role::Manager) => Some(session.address.clone()),
        // Until it is no member, others have to find it.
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
    Message::Told(Told::States(states.iter().map(|(id, state)| (*id, *state)).collect()))
}

fn refuse(outbox: &Outbox, refusal: Refusal) {
    if !outbox.push(&Message::Refused(refusal)) {
        log::debug!("cannot tell a refusal");
    }
}
