//! Routes messages and outputs between the connections and the production `Dispatcher` and
//! `WorkerSession`.

use skep::base::id::NodeId;
use skep::base::time::Span;
use skep::logic::dispatcher::io::{self as dio, SessionId, SessionRequest};
use skep::logic::manager::io as mio;
use skep::logic::worker::io as wio;
use skep::logic::worker_session::{self as sio, LeaderMessage};
use skep::model::node::NodeState;
use skep::model::protocol::peer::CloseReason;

use super::connections::{Message, Side};
use super::event_loop::Waiter;
use super::{MachineEvent, World};
use crate::trace::trace;

/// Interval between a worker's attempts to find the leader.
const CONNECT_INTERVAL: Span = Span::from_millis(300);

/// Delay before the first attempt after a session has ended.
pub(super) const RECONNECT_DELAY: Span = Span::from_millis(50);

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
        self.step_session(machine, sio::Input::Opened { number, leader: self.machines[leader].id });
        let it = &mut self.machines[machine];
        if !it.daemon.session.is_current(number) {
            return self.close_end(number, Side::Worker, CloseReason::Silent);
        }
        trace!(self.now, "{machine} has session {number} with {leader}");
        it.daemon.connection = Some(number);
        it.daemon.sent_description = Some(it.description());
        let request = SessionRequest {
            id: SessionId { node: it.id, number },
            role,
            certificate,
            source: it.address(),
            advertise: it.address().to_string(),
            description: it.description(),
            feature_level: it.feature_level,
            fence: it.worker.as_ref().expect("the daemon runs").fence(),
            restarted: !std::mem::replace(&mut it.daemon.has_registered, true),
        };
        self.send_on(number, Side::Worker, Message::Register(Box::new(request)));
    }

    /// Ends the node's session, so that it opens a new one.
    pub(super) fn reconnect(&mut self, machine: usize) {
        if let Some(number) = self.machines[machine].daemon.connection {
            self.step_session(machine, sio::Input::Closed(number));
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
            Message::Register(_) | Message::Report(_) | Message::Describe(_) | Message::Ping(_) => {
                unreachable!()
            }
        };
        self.step_session(machine, input);
    }

    pub(super) fn leader_receive(&mut self, leader: usize, id: SessionId, message: Message) {
        let input = match message {
            Message::Register(request) => dio::Input::Open(request),
            Message::Report(report) => dio::Input::Report(id, report),
            Message::Describe(description) => dio::Input::Describe(id, description),
            Message::Ping(sent) => {
                let ack = Message::Leader(LeaderMessage::HeartbeatAck(sent));
                self.send_on(id.number, Side::Leader, ack);
                dio::Input::Heartbeat(id)
            }
            Message::Close(reason) => dio::Input::Closed(id, reason),
            Message::Assignments(_) | Message::Leader(_) | Message::Refused => unreachable!(),
        };
        self.step_dispatcher(leader, input);
    }

    /// Sends a message over the node's accepted session, if it has one.
    pub(super) fn send_to_node(&mut self, leader: usize, node: NodeId, message: Message) {
        let leadership = self.machines[leader].daemon.leadership.as_ref();
        if let Some(number) = leadership.and_then(|it| it.connections.get(&node)) {
            self.send_on(*number, Side::Leader, message);
        }
    }

    /// Sends a worker's report to the leader, which may be the local manager.
    pub(super) fn send_report(&mut self, machine: usize, report: mio::Report) {
        trace!(self.now, "{machine} reports {}", format_report(&report));
        let it = &mut self.machines[machine];
        if it.daemon.leadership.is_some() {
            it.daemon.manager_inputs.push_back(mio::Input::Report { node: it.id, report });
        } else if let Some(number) = it.daemon.connection {
            self.send_on(number, Side::Worker, Message::Report(report));
        }
    }

    pub(super) fn step_session(&mut self, machine: usize, input: sio::Input) {
        let it = &mut self.machines[machine];
        let Some(worker) = &it.worker else { return };
        let mut out = Vec::new();
        it.daemon.session.step(it.clock.mono(self.now), input, worker, &mut out);
        self.session_outputs(machine, out);
    }

    pub(super) fn session_outputs(&mut self, machine: usize, out: Vec<sio::Output>) {
        for output in out {
            let it = &mut self.machines[machine];
            match output {
                sio::Output::Worker(input) => it.daemon.worker_inputs.push_back(input),
                sio::Output::Close => {
                    let Some(number) = it.daemon.connection.take() else { continue };
                    trace!(self.now, "{machine} loses session {number}");
                    self.close_end(number, Side::Worker, CloseReason::Silent);
                    self.schedule_on(machine, RECONNECT_DELAY, MachineEvent::Connect);
                }
                sio::Output::CloseGracefully(reason) => {
                    let Some(number) = it.daemon.connection.take() else { continue };
                    self.close_end(number, Side::Worker, reason);
                    self.schedule_on(machine, Span(100), MachineEvent::SessionFlushed(number));
                    self.count("sessions closed gracefully");
                }
                sio::Output::ManagersChanged { persist } => {
                    if persist {
                        it.stored_managers = it.daemon.session.managers().to_vec();
                    }
                    self.step_dispatcher(machine, dio::Input::ManagersChanged);
                }
                sio::Output::Roots(roots) => it.set_roots(&roots),
                // A manager takes the keys from its store.
                sio::Output::GossipKeys(keys) if it.manager.is_none() => it.gossip_keys = keys,
                sio::Output::RenewCertificate => self.request_renewal(machine),
                // `connect` checks for acceptance, and a removed node never runs again.
                sio::Output::Accept | sio::Output::Revoke(_) | sio::Output::GossipKeys(_) => {}
            }
        }
    }

    /// Steps the host's `Dispatcher`, if it is the leader.
    pub(super) fn step_dispatcher(&mut self, leader: usize, input: dio::Input) {
        let Some(mut leadership) = self.machines[leader].daemon.leadership.take() else { return };
        let it = &self.machines[leader];
        let cx = dio::Context {
            manager: it.manager.as_ref().expect("a leader has a manager"),
            trust: it.daemon.trust.as_ref(),
            managers: it.daemon.session.managers(),
            gossip_heartbeats: &|| self.gossip_heartbeats(leader),
        };
        let mut out = Vec::new();
        leadership.dispatcher.step(it.clock.mono(self.now), input, cx, &mut out);
        self.machines[leader].daemon.leadership = Some(leadership);
        for output in out {
            self.dispatcher_output(leader, output);
        }
    }

    fn dispatcher_output(&mut self, leader: usize, output: dio::Output) {
        let daemon = &mut self.machines[leader].daemon;
        let leadership = daemon.leadership.as_mut().expect("a dispatcher exists only on a leader");
        match output {
            dio::Output::Accept(id) => {
                if let Some(previous) = leadership.connections.insert(id.node, id.number) {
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
                if let Some(number) = leadership.connections.remove(&node) {
                    self.close_end(number, Side::Leader, CloseReason::Silent);
                }
            }
            dio::Output::Manager(input) => {
                if let mio::Input::Health { node, state } = input {
                    self.record_node_state(leader, node, state);
                }
                self.machines[leader].daemon.manager_inputs.push_back(input);
            }
            dio::Output::Worker(input) => daemon.worker_inputs.push_back(input),
            dio::Output::UpdateAddress(id, command) => {
                self.propose(leader, command, Waiter::Address(id))
            }
            dio::Output::Probe(node, _) => self.probe_kernel(leader, node),
            dio::Output::NodeRemoved => leadership.rotation.node_removed(),
            dio::Output::FetchLocalState(node) => self.fetch_local_state(leader, node),
            // Simulated nodes can always find the managers, and those of a backup never return.
            dio::Output::Announce(_) | dio::Output::RetireManager(_) => {}
        }
    }

    /// Records a leader's verdict on a node, for the invariants that tolerate unstable nodes.
    fn record_node_state(&mut self, leader: usize, node: NodeId, state: NodeState) {
        trace!(self.now, "{leader} marks {node} as {state:?}");
        if let Some(leadership) = &mut self.machines[leader].daemon.leadership {
            leadership.ready.retain(|other| *other != node);
            leadership.ready.extend((state == NodeState::Ready).then_some(node));
        }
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

fn format_assignments(assignments: &mio::Assignments) -> String {
    let tasks: Vec<String> =
        assignments.tasks.iter().map(|task| format!("{}:{:?}", task.id, task.desired)).collect();
    let fence = assignments.fence;
    format!(
        "({},{},{}) complete {} {tasks:?} removed {:?}",
        fence.epoch, fence.term, fence.index, assignments.complete, assignments.removed
    )
}

fn format_report(report: &mio::Report) -> String {
    let statuses: Vec<String> =
        report.statuses.iter().map(|(id, status)| format!("{id}:{:?}", status.state)).collect();
    let adopted: Vec<String> = report
        .adopted
        .iter()
        .map(|it| {
            let base = it.status.as_ref().map(|status| status.state);
            format!("{} ({base:?}) -> {} {:?}", it.base, it.task.id, it.task.status.state)
        })
        .collect();
    let (cleaned, removed) = (&report.cleaned, &report.removed);
    format!("{statuses:?} cleaned {cleaned:?} removed {removed:?} adopted {adopted:?}")
}
