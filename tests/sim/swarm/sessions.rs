//! Opens and closes sessions, and passes messages between their connections and the nodes.

use skep_base::id::NodeId;
use skep_base::time::Span;
use skep_logic::dispatcher::io::{self as dio, SessionId, SessionRequest};
use skep_logic::node::io::Input;
use skep_logic::worker::io as wio;
use skep_logic::worker_protocol::Assignments;
use skep_logic::worker_protocol::Report;
use skep_logic::worker_session::{self as sio, LeaderMessage};
use skep_model::node::NodeState;
use skep_model::protocol::peer::CloseReason;

use super::connections::{Message, Side};
use super::{MachineEvent, World};
use crate::trace::trace;

/// Interval between a worker's attempts to find the leader.
const CONNECT_INTERVAL: Span = Span::from_millis(300);

/// Delay before the first attempt after a session has ended.
const RECONNECT_DELAY: Span = Span::from_millis(50);

impl World {
    /// Tries to open a session with the leader, if the node needs one.
    pub(super) fn connect(&mut self, machine: usize) {
        let it = &self.machines[machine];
        let Some(credentials) = it.credentials.as_ref().filter(|_| !it.has_session()) else {
            return;
        };
        let (role, certificate) = (credentials.role, credentials.certificate);
        let leader = self.find_leader(machine);
        let Some(leader) = leader.filter(|leader| self.handshake(machine, *leader)) else {
            return self.schedule_on(machine, CONNECT_INTERVAL, MachineEvent::Connect);
        };
        let number = self.open_connection(machine, leader);
        let opened = sio::Input::Opened { number, leader: self.machines[leader].id };
        self.step_node(machine, Input::Session(opened));
        let it = &mut self.machines[machine];
        if !it.node().session().is_current(number) {
            return self.close_end(number, Side::Worker, CloseReason::Silent);
        }
        trace!(self.now, "{machine} has session {number} with {leader}");
        it.process.connection = Some(number);
        it.process.sent_description = Some(it.description());
        let request = SessionRequest {
            id: SessionId { node: it.id, number },
            role,
            certificate,
            source: it.address(),
            advertise: it.advertise(),
            description: it.description(),
            feature_level: it.feature_level,
            instance: 0,
            fence: it.worker().expect("the daemon runs").fence(),
            restarted: !std::mem::replace(&mut it.process.has_registered, true),
        };
        self.send_on(number, Side::Worker, Message::Register(Box::new(request)));
    }

    /// Ends the node's session, so that it opens a new one.
    pub(super) fn reconnect(&mut self, machine: usize) {
        if let Some(number) = self.machines[machine].process.connection {
            self.feed(machine, Input::Session(sio::Input::Closed(number)));
        }
    }

    pub(super) fn worker_receive(&mut self, machine: usize, number: u64, message: Message) {
        let input = match message {
            Message::Assignments(assignments) => sio::Input::Assignments(number, assignments),
            Message::Leader(message) => sio::Input::Message(number, message),
            Message::Refused if self.reference.store.node(self.machines[machine].id).is_none() => {
                return self.leave_and_rejoin(machine);
            }
            Message::Refused | Message::Close(_) => sio::Input::Closed(number),
            Message::Register(_)
            | Message::Report(_)
            | Message::Describe(_)
            | Message::Ping(_)
            | Message::PingInterval(_) => {
                unreachable!()
            }
        };
        self.feed(machine, Input::Session(input));
    }

    pub(super) fn leader_receive(&mut self, leader: usize, id: SessionId, message: Message) {
        let input = match message {
            Message::Register(request) => dio::Input::Open(request),
            Message::Report(report) => dio::Input::Report(id, report),
            Message::Describe(description) => dio::Input::Describe(id, description),
            Message::Ping(sent) => {
                let now = self.machines[leader].clock.now(self.now).mono;
                if now < self.machines[leader].node().renews_leases_until() {
                    let ack = Message::Leader(LeaderMessage::HeartbeatAck(sent));
                    self.send_on(id.number, Side::Leader, ack);
                }
                dio::Input::Heartbeat(id, now)
            }
            Message::PingInterval(interval) => dio::Input::PingInterval(id, interval),
            Message::Close(reason) => dio::Input::Closed(id, reason),
            Message::Assignments(_) | Message::Leader(_) | Message::Refused => unreachable!(),
        };
        self.feed(leader, Input::Dispatcher(input));
    }

    /// Sends a message over the node's accepted session, if it has one.
    pub(super) fn send_to_node(&mut self, leader: usize, node: NodeId, message: Message) {
        if let Some(number) = self.machines[leader].process.sessions.get(&node) {
            self.send_on(*number, Side::Leader, message);
        }
    }

    pub(super) fn send_to_leader(&mut self, machine: usize, message: Message) {
        if let Some(number) = self.machines[machine].process.connection {
            self.send_on(number, Side::Worker, message);
        }
    }

    pub(super) fn close_session(&mut self, machine: usize) {
        let Some(number) = self.machines[machine].process.connection.take() else { return };
        trace!(self.now, "{machine} loses session {number}");
        self.close_end(number, Side::Worker, CloseReason::Silent);
        self.schedule_on(machine, RECONNECT_DELAY, MachineEvent::Connect);
    }

    pub(super) fn end_session(&mut self, machine: usize, reason: CloseReason) {
        let Some(number) = self.machines[machine].process.connection.take() else { return };
        self.close_end(number, Side::Worker, reason);
        self.schedule_on(machine, Span(100), MachineEvent::SessionFlushed(number));
        self.count("sessions closed gracefully");
    }

    pub(super) fn set_leading(&mut self, machine: usize, is_leader: bool) {
        let it = &mut self.machines[machine];
        it.process.sessions.clear();
        if is_leader {
            (it.process.ready, it.process.has_registered) = (vec![it.id], true);
            it.process.sent_description = Some(it.description());
        } else {
            self.close_ends_of(machine, Side::Leader, false);
            self.schedule_on(machine, RECONNECT_DELAY, MachineEvent::Connect);
        }
    }

    pub(super) fn dispatcher_output(&mut self, leader: usize, output: dio::Output) {
        let sessions = &mut self.machines[leader].process.sessions;
        match output {
            dio::Output::Accept(id) => {
                if let Some(previous) = sessions.insert(id.node, id.number) {
                    self.close_end(previous, Side::Leader, CloseReason::Silent);
                }
                self.record_node_state(leader, id.node, NodeState::Ready);
                self.count("sessions");
            }
            dio::Output::Refuse(id, refusal) => {
                trace!(self.now, "{leader} refuses {id:?}: {refusal}");
                self.send_on(id.number, Side::Leader, Message::Refused);
                self.close_end(id.number, Side::Leader, CloseReason::Silent);
                self.count("sessions refused");
            }
            dio::Output::Send(id, update) => {
                trace!(self.now, "{leader} sends {update:?} in session {}", id.number);
                self.send_on(
                    id.number,
                    Side::Leader,
                    Message::Leader(LeaderMessage::Update(update)),
                );
            }
            dio::Output::Close(node) => {
                if let Some(number) = sessions.remove(&node) {
                    self.close_end(number, Side::Leader, CloseReason::Silent);
                }
            }
            dio::Output::Probe(node, _) => self.probe_kernel(leader, node),
            dio::Output::Manager(_)
            | dio::Output::Worker(_)
            | dio::Output::UpdateAddress(..)
            | dio::Output::NodeRemoved => unreachable!("the node keeps these"),
            dio::Output::CloneRefused(..) => {}
            dio::Output::FetchLocalState(node) => self.fetch_local_state(leader, node),
            // Simulated nodes can always find the managers, and those of a backup never return.
            dio::Output::Announce(_) | dio::Output::CompareEpochs(_) => {}
        }
    }

    /// Records a leader's verdict on a node, for the invariants that tolerate unstable nodes.
    pub(super) fn record_node_state(&mut self, leader: usize, node: NodeId, state: NodeState) {
        trace!(self.now, "{leader} marks {node} as {state:?}");
        let ready = &mut self.machines[leader].process.ready;
        ready.retain(|other| *other != node);
        ready.extend((state == NodeState::Ready).then_some(node));
        if let Some(machine) = self.machine_index(node) {
            self.machines[machine].last_not_ready = Some(self.now);
        }
    }

    /// Records whether a worker is synchronized with a leader, given its next input.
    pub(super) fn record_sync(&mut self, machine: usize, input: &wio::Input) {
        if let wio::Input::Assignments(assignments) = input {
            trace!(self.now, "{machine} is assigned {}", format_assignments(assignments));
            if assignments.complete {
                self.machines[machine].synced_since = Some(self.now);
            }
        } else if let wio::Input::Mesh(update) = input {
            trace!(self.now, "{machine} receives {update:?}");
        } else if matches!(input, wio::Input::SessionLost) {
            self.machines[machine].synced_since = None;
        }
    }
}

fn format_assignments(assignments: &Assignments) -> String {
    let tasks: Vec<String> =
        assignments.tasks.iter().map(|task| format!("{}:{:?}", task.id, task.desired)).collect();
    let fence = assignments.fence;
    format!(
        "({},{},{}) complete {} {tasks:?} removed {:?}",
        fence.epoch, fence.term, fence.index, assignments.complete, assignments.removed
    )
}

pub(super) fn format_report(report: &Report) -> String {
    let statuses: Vec<String> =
        report.statuses.iter().map(|(id, status)| format!("{id}:{:?}", status.state)).collect();
    let adopted: Vec<String> = report
        .adopted
        .iter()
        .map(|adoption| {
            let base = adoption.status.as_ref().map(|status| status.state);
            format!(
                "{} ({base:?}) -> {} {:?}",
                adoption.base, adoption.task.id, adoption.task.status.state
            )
        })
        .collect();
    let (cleaned, removed) = (&report.cleaned, &report.removed);
    format!("{statuses:?} cleaned {cleaned:?} removed {removed:?} adopted {adopted:?}")
}
