//! A node's end of its session with the leader, like swarmkit's agent session.
//!
//! It verifies an unknown leader before applying its updates, caches the manager addresses and
//! node states, and notifies the leader before the daemon stops. While this node's manager is the
//! leader there is no session, and the worker receives its inputs directly.

use std::collections::BTreeMap;

use skep_base::id::NodeId;
use skep_base::time::{Span, Time};
use skep_model::node::NodeState;
use skep_model::protocol::peer::{CloseReason, MANAGERS_MAX, ManagerAddress, SessionUpdate};

use crate::manager::Manager;
use crate::mesh::{self, RecordKey};
use crate::worker::{self, Worker};
use crate::worker_protocol::Assignments;

/// Maximum number of buffered messages. A real leader sends fewer before its assignments.
const BUFFERED_MAX: usize = 64;

/// The time within which a lost session is normally replaced, if there is a leader.
const RECONNECT_GRACE: Span = Span::from_secs(1);

/// How long a stopping daemon waits to transfer leadership and notify the leader.
const SHUTDOWN_TIMEOUT: Span = Span::from_secs(1);

/// The same at host shutdown. Without the notification, replacement tasks start ten seconds later.
const HOST_SHUTDOWN_TIMEOUT: Span = Span::from_secs(4);

/// An input to [`WorkerSession::step`]. The number identifies a session, and inputs from any but
/// the current one are ignored.
#[derive(Debug)]
pub enum Input {
    /// Answered with [`Output::Accept`], unless the daemon has already said that it is stopping.
    Opened {
        number: u64,
        leader: NodeId,
    },
    Assignments(u64, Assignments),
    Message(u64, LeaderMessage),
    /// The connection closed.
    Closed(u64),
    /// Closes the session, because a message could not be sent or decoded, or because this node has
    /// become the leader. The next session starts from the complete state.
    Reset,
    /// The local store has applied new entries, and lists these managers.
    StoredManagers {
        managers: Vec<ManagerAddress>,
        leader: Option<NodeId>,
        is_leader: bool,
    },
}

/// A message from the leader, other than assignments.
#[derive(Debug)]
pub enum LeaderMessage {
    /// The leader acknowledged the heartbeat that was sent at this time.
    HeartbeatAck(Time),
    Mesh(mesh::Update),
    Update(SessionUpdate),
}

/// An effect for the caller to perform, in order.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "the large variant is the common one")]
pub(crate) enum Output {
    /// Keep the connection that was just opened, and close the previous one.
    Accept,
    Close,
    /// Send the reason, close the connection after the queued messages, and open no other.
    CloseGracefully(CloseReason),
    Worker(worker::io::Input),
    /// [`WorkerSession::managers`] has changed. `persist` is false while this node has always been
    /// the only manager: an empty list on disk is how it knows that after a restart.
    ManagersChanged {
        persist: bool,
    },
    /// The trusted roots (DER), the issuing one first.
    Roots(Vec<Vec<u8>>),
    GossipKeys(Vec<[u8; 32]>),
    RenewCertificate,
    /// These nodes were removed, so their certificates must be refused.
    Revoke(Vec<NodeId>),
}

/// Why the daemon is stopping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShutdownReason {
    /// Only the daemon stops. Containers and the proxy keep running.
    DaemonStop,
    /// The host is shutting down, so containers must be stopped.
    HostShutdown,
    /// The node is leaving its swarm, so all swarm state must be removed.
    Leave,
}

/// The session state of one node.
#[derive(Debug)]
pub struct WorkerSession {
    node: NodeId,
    current: Option<Session>,
    /// When the last session was lost.
    lost_at: Option<Time>,
    shutdown: Option<Shutdown>,
    managers: Vec<ManagerAddress>,
    /// The node states last sent by the leader.
    node_states: BTreeMap<NodeId, NodeState>,
}

#[derive(Debug)]
struct Session {
    number: u64,
    leader: NodeId,
    /// Messages from a previously unknown manager, buffered until its first assignments prove that
    /// its epoch and term are current. A manager left behind by `--force-new-cluster` does not know
    /// that it is stale and still connects.
    unverified: Option<Vec<LeaderMessage>>,
}

#[derive(Clone, Copy, Debug)]
struct Shutdown {
    reason: ShutdownReason,
    deadline: Time,
    was_leader: bool,
    notification: Notification,
}

/// The progress of notifying the leader of a shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Notification {
    NotSent,
    /// Queued on the session with this number, which has not closed yet.
    Sending(u64),
    Sent,
}

impl WorkerSession {
    /// `managers` are the last known addresses. There are none if this node created the cluster.
    #[must_use]
    pub(crate) const fn new(node: NodeId, managers: Vec<ManagerAddress>) -> Self {
        let node_states = BTreeMap::new();
        Self { node, current: None, lost_at: None, shutdown: None, managers, node_states }
    }

    /// Handles one input. `worker` decides whether a leader's epoch and term are current.
    pub(crate) fn step(&mut self, now: Time, input: Input, worker: &Worker, out: &mut Vec<Output>) {
        match input {
            Input::Opened { number, leader } => {
                if self.shutdown.is_none_or(|it| it.notification == Notification::NotSent) {
                    let is_known = self.managers.iter().any(|it| it.node == leader);
                    let unverified = (!is_known).then(Vec::new);
                    self.current = Some(Session { number, leader, unverified });
                    out.push(Output::Accept);
                }
            }
            Input::Assignments(number, assignments) => {
                let Some(session) = self.current.as_mut().filter(|it| it.number == number) else {
                    return;
                };
                let buffered = session.unverified.take();
                if buffered.is_some() && !worker.accepts(&assignments) {
                    log::warn!("closing the session: the leader's epoch or term is outdated");
                    return self.close(now, out);
                }
                out.push(Output::Worker(worker::io::Input::Assignments(assignments)));
                buffered.into_iter().flatten().for_each(|message| self.apply(message, out));
            }
            Input::Message(number, message) => self.receive(now, number, message, out),
            Input::Closed(number) => {
                if self.is_current(number) {
                    self.close(now, out);
                }
                if let Some(shutdown) = &mut self.shutdown
                    && shutdown.notification == Notification::Sending(number)
                {
                    shutdown.notification = Notification::Sent;
                }
            }
            Input::Reset => self.close(now, out),
            Input::StoredManagers { managers, leader, is_leader } => {
                if is_leader {
                    self.node_states.clear();
                }
                // A list without the leader is outdated: the store is still catching up, and the
                // list received at join or in the session is newer.
                if is_leader || leader.is_none_or(|id| managers.iter().any(|it| it.node == id)) {
                    self.set_managers(managers, out);
                }
            }
        }
    }

    /// When [`Self::poll_shutdown`] is next due.
    #[must_use]
    pub(crate) fn deadline(&self, now: Time) -> Option<Time> {
        let deadline = self.shutdown?.deadline;
        Some(self.reconnect_deadline(now).map_or(deadline, |at| at.min(deadline)))
    }

    /// Whether `number` is the current session.
    #[must_use]
    pub fn is_current(&self, number: u64) -> bool {
        self.current.as_ref().is_some_and(|session| session.number == number)
    }

    /// The manager at the other end of the current session.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.current.as_ref().map(|session| session.leader)
    }

    /// The known manager addresses.
    #[must_use]
    pub fn managers(&self) -> &[ManagerAddress] {
        &self.managers
    }

    /// The node states last sent by the leader. Only managers receive them.
    #[must_use]
    pub const fn node_states(&self) -> &BTreeMap<NodeId, NodeState> {
        &self.node_states
    }

    /// Whether this manager must discard its Raft log and rejoin with an empty one: its epoch was
    /// ended by `--force-new-cluster`, and a leader of the new epoch lists it as a manager.
    #[must_use]
    pub(crate) fn must_discard_log(&self, manager: &Manager, worker: &Worker) -> bool {
        let raft = manager.raft();
        raft.is_retired()
            && worker.fence().epoch > raft.epoch()
            && self.managers.iter().any(|it| it.node == self.node)
    }

    /// Starts a graceful shutdown, which [`Self::poll_shutdown`] completes.
    pub(crate) fn start_shutdown(&mut self, now: Time, reason: ShutdownReason, was_leader: bool) {
        let timeout = match reason {
            ShutdownReason::HostShutdown => HOST_SHUTDOWN_TIMEOUT,
            ShutdownReason::DaemonStop | ShutdownReason::Leave => SHUTDOWN_TIMEOUT,
        };
        let (deadline, notification) = (now + timeout, Notification::NotSent);
        self.shutdown = Some(Shutdown { reason, deadline, was_leader, notification });
    }

    /// Advances the shutdown. Returns true once leadership is transferred and the leader is
    /// notified, or at the timeout. `leading` is this node's manager while it is the leader.
    pub(crate) fn poll_shutdown(
        &mut self,
        now: Time,
        leading: Option<&Manager>,
        out: &mut Vec<Output>,
    ) -> bool {
        let may_reconnect = self.reconnect_deadline(now).is_some();
        let Some(shutdown) = &mut self.shutdown else { return false };
        let done = if let Some(manager) = leading {
            super::dispatcher::is_sole_manager(manager)
        } else if shutdown.notification != Notification::NotSent {
            shutdown.notification == Notification::Sent
        } else if let Some(session) = self.current.take() {
            shutdown.notification = Notification::Sending(session.number);
            out.push(Output::CloseGracefully(match shutdown.reason {
                ShutdownReason::DaemonStop => CloseReason::Restart,
                ShutdownReason::HostShutdown | ShutdownReason::Leave => CloseReason::Shutdown,
            }));
            out.push(Output::Worker(worker::io::Input::SessionLost));
            false
        } else {
            // A former leader waits for a session with the next leader.
            !shutdown.was_leader && !may_reconnect
        };
        done || now >= shutdown.deadline
    }

    /// A node whose tasks are about to stop waits until this time to replace a session that it has
    /// just lost, so that it can notify the leader.
    fn reconnect_deadline(&self, now: Time) -> Option<Time> {
        self.shutdown.filter(|shutdown| shutdown.reason != ShutdownReason::DaemonStop)?;
        Some(self.lost_at? + RECONNECT_GRACE).filter(|deadline| now < *deadline)
    }

    /// Applies or buffers a message. Resets the session if the buffer overflows, since no message
    /// may be lost.
    fn receive(&mut self, now: Time, number: u64, message: LeaderMessage, out: &mut Vec<Output>) {
        let Some(session) = self.current.as_mut().filter(|it| it.number == number) else { return };
        let Some(buffer) = &mut session.unverified else { return self.apply(message, out) };
        if matches!(message, LeaderMessage::HeartbeatAck(_)) {
            buffer.retain(|older| !matches!(older, LeaderMessage::HeartbeatAck(_)));
        }
        buffer.push(message);
        if buffer.len() > BUFFERED_MAX {
            log::warn!("closing the session: too many messages before the first assignment");
            self.close(now, out);
        }
    }

    fn apply(&mut self, message: LeaderMessage, out: &mut Vec<Output>) {
        match message {
            LeaderMessage::HeartbeatAck(at) => {
                out.push(Output::Worker(worker::io::Input::LeaderResponded {
                    at,
                    single_manager: false,
                }));
            }
            LeaderMessage::Mesh(update) => {
                // A node's mesh record is deleted only when the node is removed.
                let node = |key: &RecordKey| {
                    if let RecordKey::Node(node) = key { Some(*node) } else { None }
                };
                let removed: Vec<NodeId> = update.removed.iter().filter_map(node).collect();
                if !removed.is_empty() {
                    out.push(Output::Revoke(removed));
                }
                out.push(Output::Worker(worker::io::Input::Mesh(update)));
            }
            LeaderMessage::Update(update) => match update {
                SessionUpdate::Managers(managers) => {
                    if (1..=MANAGERS_MAX).contains(&managers.len()) {
                        self.set_managers(managers, out);
                    }
                }
                SessionUpdate::Roots(roots) => out.push(Output::Roots(roots)),
                SessionUpdate::GossipKeys(keys) => out.push(Output::GossipKeys(keys)),
                // The daemon has already passed the level to the image store, its only user.
                SessionUpdate::FeatureLevel(_) => {}
                SessionUpdate::Renew => out.push(Output::RenewCertificate),
                SessionUpdate::States(states) => self.node_states.extend(states),
            },
        }
    }

    fn set_managers(&mut self, managers: Vec<ManagerAddress>, out: &mut Vec<Output>) {
        if self.managers != managers {
            let persist =
                !self.managers.is_empty() || managers.iter().any(|it| it.node != self.node);
            self.managers = managers;
            out.push(Output::ManagersChanged { persist });
        }
    }

    fn close(&mut self, now: Time, out: &mut Vec<Output>) {
        if self.current.take().is_some() {
            self.lost_at = Some(now);
            out.extend([Output::Close, Output::Worker(worker::io::Input::SessionLost)]);
        }
    }
}

impl Input {
    /// The manager addresses in the local store. `None` until the store has a cluster.
    #[must_use]
    pub(crate) fn stored_managers(manager: &Manager) -> Option<Self> {
        manager.store().cluster()?;
        let managers = manager.store().nodes().filter_map(|node| {
            Some(ManagerAddress { node: node.id, address: node.manager.clone()? })
        });
        let (leader, is_leader) = (manager.raft().leader(), manager.is_leader());
        Some(Self::StoredManagers { managers: managers.collect(), leader, is_leader })
    }
}

#[cfg(test)]
mod tests {
    use skep_base::time::{Now, Wall};
    use skep_model::cluster::Fence;

    use super::*;

    const KNOWN_LEADER: u128 = 2;
    const UNKNOWN_LEADER: u128 = 9;

    /// The session of node 1, whose worker has seen term 5.
    struct Node {
        session: WorkerSession,
        worker: Worker,
    }

    fn at(millis: u64) -> Time {
        Time(0) + Span::from_millis(millis)
    }

    fn addresses(nodes: &[u128]) -> Vec<ManagerAddress> {
        let address = |id: &u128| ManagerAddress { node: NodeId::new(*id), address: String::new() };
        nodes.iter().map(address).collect()
    }

    fn assignments(term: u64) -> Input {
        let assignments = Assignments {
            fence: Fence { epoch: 1, term, index: 1 },
            complete: true,
            tasks: Vec::new(),
            removed: Vec::new(),
            networks: Vec::new(),
            delivery: Default::default(),
            claims: None,
        };
        Input::Assignments(1, assignments)
    }

    fn renew() -> Input {
        Input::Message(1, LeaderMessage::Update(SessionUpdate::Renew))
    }

    fn opened(number: u64, leader: u128) -> Input {
        Input::Opened { number, leader: NodeId::new(leader) }
    }

    impl Node {
        fn connected_to(leader: u128) -> Self {
            let config = worker::io::Config {
                node: NodeId::new(1),
                description: Default::default(),
                seed: [0; 32],
                recovered: Vec::new(),
                fence: Fence { epoch: 1, term: 5, index: 1 },
                single_manager: false,
                previous_mesh: None,
                local_stops: <_>::default(),
                claims: Default::default(),
                sealed: Default::default(),
            };
            let session = WorkerSession::new(config.node, addresses(&[KNOWN_LEADER]));
            let worker = Worker::new(config, Now { mono: at(0), wall: Wall(0) });
            let mut node = Self { session, worker };
            assert!(matches!(node.step(opened(1, leader))[..], [Output::Accept]));
            node
        }

        fn step(&mut self, input: Input) -> Vec<Output> {
            let mut out = Vec::new();
            self.session.step(at(0), input, &self.worker, &mut out);
            out
        }

        fn is_stopped(&mut self, millis: u64) -> bool {
            self.session.poll_shutdown(at(millis), None, &mut Vec::new())
        }
    }

    #[test]
    fn unknown_leader_is_followed_only_after_current_assignments() {
        let mut node = Node::connected_to(KNOWN_LEADER);
        assert!(matches!(node.step(renew())[..], [Output::RenewCertificate]));

        let mut node = Node::connected_to(UNKNOWN_LEADER);
        assert!(node.step(renew()).is_empty());
        let out = node.step(assignments(5));
        assert!(matches!(out[..], [Output::Worker(_), Output::RenewCertificate]), "{out:?}");

        let mut node = Node::connected_to(UNKNOWN_LEADER);
        node.step(renew());
        let out = node.step(assignments(4));
        assert!(matches!(out[..], [Output::Close, Output::Worker(_)]), "{out:?}");
    }

    #[test]
    fn buffer_overflow_resets_the_session() {
        let mut node = Node::connected_to(UNKNOWN_LEADER);
        // Heartbeat acknowledgements replace each other, so they take one place.
        let acks = (0..200).map(|n| Input::Message(1, LeaderMessage::HeartbeatAck(at(n))));
        for input in acks.chain((1..BUFFERED_MAX).map(|_| renew())) {
            assert!(node.step(input).is_empty());
        }
        assert!(matches!(node.step(renew())[..], [Output::Close, Output::Worker(_)]));
        assert!(node.step(assignments(5)).is_empty());
    }

    #[test]
    fn stored_manager_list_without_the_leader_is_ignored() {
        for (leader, expected) in [(Some(KNOWN_LEADER), KNOWN_LEADER), (Some(3), 3), (None, 3)] {
            let mut node = Node::connected_to(KNOWN_LEADER);
            let (managers, leader) = (addresses(&[3]), leader.map(NodeId::new));
            node.step(Input::StoredManagers { managers, leader, is_leader: false });
            assert_eq!(node.session.managers(), addresses(&[expected]), "{leader:?}");
        }
    }

    #[test]
    fn shutdown_ends_once_the_leader_is_notified() {
        for (reason, expected) in [
            (ShutdownReason::DaemonStop, CloseReason::Restart),
            (ShutdownReason::HostShutdown, CloseReason::Shutdown),
            (ShutdownReason::Leave, CloseReason::Shutdown),
        ] {
            let (mut node, mut out) = (Node::connected_to(KNOWN_LEADER), Vec::new());
            node.session.start_shutdown(at(0), reason, false);
            assert!(!node.session.poll_shutdown(at(0), None, &mut out));
            assert!(matches!(out[0], Output::CloseGracefully(sent) if sent == expected));
            assert!(node.step(opened(2, KNOWN_LEADER)).is_empty(), "no further session");
            assert!(!node.is_stopped(1));
            node.step(Input::Closed(1));
            assert!(node.is_stopped(1));
        }
    }

    #[test]
    fn shutdown_without_a_session_waits_only_if_one_is_expected() {
        for (reason, was_leader, millis) in [
            (ShutdownReason::DaemonStop, false, 0),
            (ShutdownReason::DaemonStop, true, 1_000),
            (ShutdownReason::HostShutdown, false, 1_000),
            (ShutdownReason::HostShutdown, true, 4_000),
        ] {
            let mut node = Node::connected_to(KNOWN_LEADER);
            node.step(Input::Closed(1));
            node.session.start_shutdown(at(0), reason, was_leader);
            assert_eq!((0..5_000).find(|n| node.is_stopped(*n)), Some(millis), "{reason:?}");
        }
    }
}
