//! The node's side of its session with the leader: received updates, role changes and shutdown
//! notification.
//!
//! While this node's manager is the leader there is no session, and the worker receives updates
//! directly.

use std::collections::BTreeMap;
use std::sync::mpsc::SyncSender;

use crate::base::error_chain;
use crate::base::id::NodeId;
use crate::base::time::{Span, Time};
use crate::daemon::event_loop::{EventLoop, publish, reply};
use crate::daemon::handle::{RequestError, SwarmState};
use crate::daemon::rpc::TrustError;
use crate::host::peers::Outbox;
use crate::host::pki::Root;
use crate::logic::manager::io::Report;
use crate::logic::manager::wire;
use crate::logic::mesh::{RecordKey, Update};
use crate::logic::worker::io::Input;
use crate::model::node::{NodeDescription, NodeState, Role};
use crate::model::protocol::peer::{MANAGERS_MAX, ManagerAddress, Message, Refusal, SessionUpdate};

/// How long the daemon waits at host shutdown to transfer leadership and notify the leader. Without
/// the notification, replacement tasks start ten seconds later.
const GOODBYE_DOWN_MAX: Span = Span::from_secs(4);

/// The time within which a lost session is normally replaced, if there is a leader.
const SESSION_SOON: Span = Span::from_secs(1);

/// The state of this node's session with the leader.
#[derive(Debug, Default)]
pub(in crate::daemon) struct Own {
    session: Option<(u64, Outbox)>,
    /// The manager at the other end of `session`.
    leader: Option<NodeId>,
    /// Messages from a previously unknown manager, buffered until its first assignments prove that
    /// its epoch and term are current. A manager left behind by `--force-new-cluster` does not know
    /// that it is stale and still connects.
    early: Option<Vec<Early>>,
    /// When the last session was lost.
    lost: Option<Time>,
    /// The session that is closing because the daemon is stopping.
    ending: Option<u64>,
    /// Whether the leader was notified that the daemon is stopping or the node is leaving.
    said_ending: bool,
    /// Known manager addresses.
    pub(in crate::daemon) managers: Vec<ManagerAddress>,
    /// The node states last sent by the leader.
    pub(in crate::daemon) states: BTreeMap<NodeId, NodeState>,
}

/// A session update that may be buffered before it is applied.
#[derive(Debug)]
enum Early {
    Leader(Time),
    Mesh(Vec<u8>),
    SessionUpdate(SessionUpdate),
}

/// Maximum number of buffered updates. A real leader sends fewer before its assignments.
const EARLY_MAX: usize = 64;

impl Own {
    pub(in crate::daemon) fn new(managers: Vec<ManagerAddress>) -> Self {
        Self { managers, ..Self::default() }
    }

    /// The feature level negotiated with `leader`, while this node has a session with it.
    pub(in crate::daemon) fn level_of(&self, leader: NodeId) -> Option<u32> {
        let (_, outbox) = self.session.as_ref().filter(|_| self.leader == Some(leader))?;
        Some(outbox.level())
    }

    fn is(&self, number: u64) -> bool {
        self.session.as_ref().is_some_and(|(it, _)| *it == number)
    }
}

/// Whether a manager list is outdated because it lacks the current leader. This happens to the
/// store's list while a manager catches up; the list received at join or in the session is then
/// newer.
fn is_of_long_ago(managers: &[ManagerAddress], leader: Option<NodeId>) -> bool {
    leader.is_some_and(|leader| managers.iter().all(|it| it.node != leader))
}

impl EventLoop {
    pub(in crate::daemon) fn opened(&mut self, number: u64, leader: NodeId, outbox: Outbox) {
        // Ignore a session that was opened just before this manager became the leader.
        if self.lead.is_none() && !self.own.said_ending {
            let is_known = self.own.managers.iter().any(|it| it.node == leader);
            self.own.session = Some((number, outbox));
            self.own.leader = Some(leader);
            self.own.early = if is_known { None } else { Some(Vec::new()) };
            self.refresh_address();
        }
    }

    pub(in crate::daemon) fn assigned(&mut self, number: u64, bytes: &[u8]) {
        if !self.own.is(number) {
            return;
        }
        self.shared.set_session_rejection(None);
        match wire::decode_assignments(bytes) {
            Ok(it) if self.own.early.is_some() && !self.node.worker.accepts(&it) => {
                log::warn!("closing the session: the leader's epoch or term is outdated");
                self.end_own_session();
            }
            Ok(assignments) => {
                self.to_worker.push_back(Input::Assignments(assignments));
                self.own.early.take().into_iter().flatten().for_each(|early| self.believe(early));
            }
            Err(err) => {
                log::error!(
                    "cannot decode the leader's assignments: {}",
                    error_chain::format(&err)
                );
                self.end_own_session();
            }
        }
    }

    /// Applies or buffers an update. Resets the session if the buffer overflows, since no update
    /// may be lost.
    fn hear(&mut self, said: Early) {
        let Some(held) = &mut self.own.early else { return self.believe(said) };
        if matches!(said, Early::Leader(_)) {
            held.retain(|early| !matches!(early, Early::Leader(_)));
        }
        held.push(said);
        if held.len() > EARLY_MAX {
            log::warn!("closing the session: too many messages before the first assignment");
            self.end_own_session();
        }
    }

    fn believe(&mut self, early: Early) {
        match early {
            Early::Leader(at) => {
                self.to_worker.push_back(Input::LeaderResponded { at, single_manager: false })
            }
            Early::Mesh(bytes) => self.take_mesh(&bytes),
            Early::SessionUpdate(told) => self.take_told(told),
        }
    }

    pub(in crate::daemon) fn mesh_told(&mut self, number: u64, bytes: Vec<u8>) {
        if self.own.is(number) {
            self.hear(Early::Mesh(bytes));
        }
    }

    fn take_mesh(&mut self, bytes: &[u8]) {
        match wire::decode_mesh(bytes) {
            Ok(update) => {
                self.note_removed(&update);
                self.to_worker.push_back(Input::Mesh(update));
            }
            Err(err) => {
                log::error!(
                    "cannot decode a mesh update from the leader: {}",
                    error_chain::format(&err)
                );
                self.end_own_session();
            }
        }
    }

    /// A node's mesh record is deleted only when the node is removed. Marks such nodes as removed,
    /// so that the proxy closes their streams.
    fn note_removed(&self, update: &Update) {
        let node =
            |key: &RecordKey| if let RecordKey::Node(node) = key { Some(*node) } else { None };
        let mut removed = update.removed.iter().filter_map(node).peekable();
        if removed.peek().is_some() {
            let endpoint = self.node.links.endpoint();
            removed.for_each(|node| endpoint.trust().add_removed(node));
            self.identify_proxy();
        }
    }

    pub(in crate::daemon) fn leader_heard(&mut self, number: u64, at: Time) {
        if self.own.is(number) {
            self.hear(Early::Leader(at));
        }
    }

    pub(in crate::daemon) fn lost(&mut self, number: u64) {
        if self.own.is(number) {
            self.end_own_session();
        }
        self.own.ending = self.own.ending.filter(|ending| *ending != number);
    }

    /// Handles a rejected session. A removed node stops its tasks, because they now run elsewhere
    /// and must not run twice. Their data and logs remain until the user runs `leave`.
    pub(in crate::daemon) fn refused_by_leader(&mut self, refusal: &Refusal) {
        if self.shared.set_session_rejection(Some(refusal.to_string()))
            && *refusal == Refusal::Removed
        {
            log::error!("{refusal}; its tasks are stopped");
            self.to_worker.push_back(Input::Removed);
        }
    }

    /// Closes the session and notifies the worker.
    pub(in crate::daemon) fn end_own_session(&mut self) {
        if self.own.session.take().is_some() {
            self.own.lost = Some(self.clock.now().mono);
            self.to_worker.push_back(Input::SessionLost);
        }
    }

    /// Sends the node's description to the leader if it has changed.
    pub(in crate::daemon) fn send_description(&self, description: NodeDescription) {
        self.node.links.describe(description, self.own.session.as_ref().map(|(_, outbox)| outbox));
    }

    /// Sends a status report to the leader.
    pub(in crate::daemon) fn report(&mut self, report: &Report) {
        let Some((_, outbox)) = &self.own.session else { return };
        let said = match wire::encode_report(report, outbox.level()) {
            Ok(bytes) => outbox.push_chunked(bytes, Message::Report),
            Err(err) => {
                log::error!("cannot encode a report: {}", error_chain::format(&err));
                false
            }
        };
        // An unsent report is resent at the start of the next session.
        if !said {
            self.end_own_session();
        }
    }

    pub(in crate::daemon) fn told(&mut self, number: u64, told: SessionUpdate) {
        if self.own.is(number) {
            self.hear(Early::SessionUpdate(told));
        }
    }

    fn take_told(&mut self, told: SessionUpdate) {
        match told {
            SessionUpdate::Managers(managers) => {
                if managers.len() <= MANAGERS_MAX && !managers.is_empty() {
                    self.note_managers(managers);
                }
            }
            SessionUpdate::Roots(roots) => {
                let roots: Result<Vec<Root>, _> = roots.into_iter().map(Root::parse).collect();
                let set = roots.map_err(TrustError::from);
                if let Err(err) = set.and_then(|roots| self.node.links.set_roots(roots)) {
                    let err = error_chain::format(&err);
                    log::warn!("cannot use the root certificates from the leader: {err}");
                }
                self.identify_proxy();
            }
            // A manager takes the keys from its store.
            SessionUpdate::GossipKeys(_) if self.node.seat.is_some() => {}
            SessionUpdate::GossipKeys(keys) => self.install_gossip_keys(keys),
            SessionUpdate::Renew => self.node.links.renew(),
            SessionUpdate::States(states) => self.own.states.extend(states),
        }
    }

    /// Returns the store's manager addresses if they have changed and are not outdated.
    pub(in crate::daemon) fn new_managers(&self) -> Option<Vec<ManagerAddress>> {
        let managers = self.managers().filter(|it| *it != self.own.managers)?;
        let leader = self.node.seat.as_ref()?.manager.raft().leader();
        (self.lead.is_some() || !is_of_long_ago(&managers, leader)).then_some(managers)
    }

    /// Updates the known manager addresses.
    pub(in crate::daemon) fn note_managers(&mut self, managers: Vec<ManagerAddress>) {
        if self.own.managers == managers {
            return;
        }
        let alone = managers.iter().all(|it| it.node == self.node.id);
        if !(alone && self.own.managers.is_empty()) {
            self.host.state_writer.queue_managers(managers.clone());
        }
        self.own.managers = managers;
        self.update_gossip_peers();
        self.gossip_changed();
        self.node.links.set_managers(&self.own.managers, self.node.seat.is_some());
    }

    /// Handles a renewed certificate, which may carry a new role.
    pub(in crate::daemon) fn renewed(&mut self, role: Role) {
        self.identify_proxy();
        match (role, self.node.seat.is_some()) {
            (Role::Manager, false) => self.take_seat(),
            (Role::Worker, true) => self.give_up_seat(),
            (Role::Manager, true) | (Role::Worker, false) => {}
        }
    }

    /// Discards the Raft log of a manager whose epoch has ended, since it is meaningless in the new
    /// epoch. If a new leader that the worker already follows lists this node as a manager, it
    /// rejoins with an empty log.
    pub(in crate::daemon) fn leave_old_epoch(&mut self) {
        let Some(seat) = &self.node.seat else { return };
        let raft = seat.manager.raft();
        let is_over = raft.is_retired() && self.node.worker.fence().epoch > raft.epoch();
        if is_over && self.own.managers.iter().any(|it| it.node == self.node.id) {
            log::info!(
                "a new cluster was forced while this manager was disconnected; discarding its Raft log"
            );
            self.give_up_seat();
            self.take_seat();
        }
    }

    /// Promotes this node to manager. It starts with an empty log and receives the state from the
    /// leader.
    fn take_seat(&mut self) {
        match self.host.new_manager(&self.identity, &self.shared, &self.lock.vault) {
            Ok(seat) => self.node.seat = Some(seat),
            Err(err) => {
                self.broken = Some(error_chain::format(&err));
                return;
            }
        }
        log::info!("this node is a manager now");
        self.node.links.set_managers(&self.own.managers, true);
        self.tell_api();
    }

    /// Demotes this node: stops the manager and deletes its log.
    fn give_up_seat(&mut self) {
        let Some(seat) = self.node.seat.take() else { return };
        if self.lead.is_some() {
            self.stop_leading();
        }
        self.writes.clear();
        self.to_manager.clear();
        seat.log.stop();
        if let Err(err) = self.host.clear_raft_log() {
            // Not fatal: the log is also cleared before the next promotion.
            log::warn!("{}", error_chain::format(&err));
        }
        self.give_up_lock();
        log::info!("this node is a worker now");
        self.give_up_waiting();
        self.issuer = None;
        (self.seen, self.leader) = (0, None);
        self.tell_trust_of_nodes();
        self.node.links.set_managers(&self.own.managers, false);
        self.node.links.set_leader(None, false);
        self.tell_api();
    }

    pub(in crate::daemon) fn tell_api(&self) {
        let manager = self.node.seat.is_some();
        let (node, cluster) = (self.identity.node, self.identity.cluster);
        publish(&self.shared, SwarmState::Active { node, cluster, manager });
    }

    /// Handles host shutdown: notifies the leader first, then stops the containers.
    pub(in crate::daemon) fn go_down(&mut self, answer: SyncSender<Result<(), RequestError>>) {
        if self.stopping.is_some() {
            return reply(&answer, Err(RequestError::Stopping));
        }
        log::info!("the host is shutting down; notifying the swarm");
        self.goes_down = true;
        self.node.acts.set_leave_reply(answer);
        self.say_goodbye(GOODBYE_DOWN_MAX);
    }

    /// Starts a graceful shutdown that completes once the leader is notified, or after `max`.
    pub(in crate::daemon) fn say_goodbye(&mut self, max: Span) {
        self.stopping = Some((self.clock.now().mono + max, self.lead.is_some()));
        self.to_manager.push_back(crate::logic::manager::io::Input::Stopping);
    }

    /// How long a node that is leaving or shutting down waits for a new session in which to notify
    /// the leader.
    pub(in crate::daemon) fn next_session_by(&self) -> Option<Time> {
        let lost = self.own.lost.filter(|_| self.goes_down || self.leaves)?;
        Some(lost + SESSION_SOON).filter(|by| self.clock.now().mono < *by)
    }

    /// Advances the graceful shutdown. Returns true once leadership is transferred and the leader
    /// knows that this node is restarting, shutting down or leaving. `led` is whether this manager
    /// was the leader when shutdown started.
    pub(in crate::daemon) fn has_said_goodbye(&mut self, led: bool) -> bool {
        if self.lead.is_some() {
            return self.is_alone();
        }
        if self.own.said_ending {
            return self.own.ending.is_none();
        }
        let Some((number, outbox)) = self.own.session.take() else {
            // A former leader waits for a session with the next leader. A node that is leaving or
            // shutting down waits briefly to replace a session that it just lost.
            return !led && self.next_session_by().is_none();
        };
        self.node.links.stop_reconnecting();
        let word =
            if self.goes_down || self.leaves { Message::ShuttingDown } else { Message::Restarting };
        if outbox.push(&word) {
            self.own.ending = Some(number);
        }
        // Dropping the outbox closes the session after the queued messages are sent.
        self.own.said_ending = true;
        self.to_worker.push_back(Input::SessionLost);
        self.own.ending.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manager_list_without_the_leader_is_outdated() {
        let address = |id| ManagerAddress { node: NodeId::new(id), address: String::new() };
        let stored = [address(1), address(2)];
        assert!(is_of_long_ago(&stored, Some(NodeId::new(3))));
        assert!(!is_of_long_ago(&stored, Some(NodeId::new(2))));
        assert!(!is_of_long_ago(&stored, None), "nobody can tell");
    }
}
