//! The transport of sessions: one ordered stream in each direction, with loss, delay, pings and
//! timeouts. Each end closes on its own, and the peer finds out by a close message or a timeout.

use std::collections::VecDeque;

use skep_base::id::NodeId;
use skep_base::time::{Span, Time};
use skep_logic::dispatcher::io::{SessionId, SessionRequest};
use skep_logic::failure_detector::PING_INTERVAL;
use skep_logic::worker_protocol::Assignments;
use skep_logic::worker_protocol::Report;
use skep_logic::worker_session::LeaderMessage;
use skep_model::dispatcher::ping_timeout;
use skep_model::node::NodeDescription;
use skep_model::protocol::peer::CloseReason;

use super::{Event, World};
use crate::random::Stream;

/// Retransmission delay for a lost segment.
const RETRANSMIT_DELAY: Span = Span::from_millis(200);

/// One end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Worker,
    Leader,
}

/// A message on a session's connection.
#[derive(Debug)]
pub(super) enum Message {
    Register(Box<SessionRequest>),
    Report(Report),
    Describe(Box<NodeDescription>),
    Ping(Time),
    PingInterval(Span),
    Assignments(Assignments),
    Leader(LeaderMessage),
    Refused,
    /// The sender closed its end. A timeout is delivered as this message too.
    Close(CloseReason),
}

#[derive(Debug)]
pub(super) struct Connection {
    node: NodeId,
    /// Indexed by [`Side`].
    ends: [End; 2],
    /// When the worker last sent a ping.
    pinged_at: Time,
}

#[derive(Debug)]
struct End {
    machine: usize,
    is_open: bool,
    /// Messages in flight from this end.
    outgoing: VecDeque<Message>,
    received_at: Time,
    /// The ping interval that the worker has announced, as far as this end knows.
    ping_interval: Span,
}

impl Connection {
    /// The random stream for the messages that this side sends.
    fn link(&self, sender: Side) -> Stream {
        let [from, to] = self.hosts(sender);
        Stream::SessionLink { from, to }
    }

    /// The sending and the receiving host of a message from this side.
    pub(super) fn hosts(&self, from: Side) -> [usize; 2] {
        [from, from.peer()].map(|side| self.ends[side as usize].machine)
    }
}

impl Side {
    const fn peer(self) -> Self {
        match self {
            Self::Worker => Self::Leader,
            Self::Leader => Self::Worker,
        }
    }
}

impl World {
    /// Opens a connection and returns its number.
    pub(super) fn open_connection(&mut self, worker: usize, leader: usize) -> u64 {
        self.last_connection += 1;
        let (number, received_at) = (self.last_connection, self.now);
        let end = |machine| End {
            machine,
            is_open: true,
            outgoing: VecDeque::new(),
            received_at,
            ping_interval: PING_INTERVAL,
        };
        let connection = Connection {
            node: self.machines[worker].id,
            ends: [worker, leader].map(end),
            pinged_at: self.now,
        };
        self.connections.insert(number, connection);
        self.schedule(PING_INTERVAL, Event::Ping(number));
        number
    }

    fn open_end(&mut self, number: u64, side: Side) -> Option<&mut End> {
        Some(&mut self.connections.get_mut(&number)?.ends[side as usize]).filter(|end| end.is_open)
    }

    /// Queues a message, unless the sender's end is closed.
    pub(super) fn send_on(&mut self, number: u64, from: Side, message: Message) {
        let Some(end) = self.open_end(number, from) else { return };
        end.outgoing.push_back(message);
        assert!(end.outgoing.len() < 10_000, "invariant_queues_are_bounded: a session");
        if end.outgoing.len() == 1 {
            let link = self.connections[&number].link(from);
            let delay = self.net.delay(self.random.generator(link));
            self.schedule(delay, Event::Stream(number, from));
        }
    }

    /// Closes one end after its queued messages.
    pub(super) fn close_end(&mut self, number: u64, side: Side, reason: CloseReason) {
        self.send_on(number, side, Message::Close(reason));
        if let Some(end) = self.open_end(number, side) {
            end.is_open = false;
        }
    }

    /// Closes a host's ends on one side. After a power loss the peers receive nothing more.
    pub(super) fn close_ends_of(&mut self, machine: usize, side: Side, power_loss: bool) {
        let all =
            self.connections.iter().filter(|(_, it)| it.ends[side as usize].machine == machine);
        for number in all.map(|(number, _)| *number).collect::<Vec<_>>() {
            self.close_end(number, side, CloseReason::Silent);
            if let Some(connection) = self.connections.get_mut(&number).filter(|_| power_loss) {
                connection.ends[side as usize].outgoing.clear();
            }
        }
    }

    /// Delivers the next message of a stream, or schedules its retransmission.
    pub(super) fn deliver_next(&mut self, number: u64, from: Side) {
        let Some(connection) = self.connections.get_mut(&number) else { return };
        let [sender, receiver] = [from, from.peer()].map(|side| &connection.ends[side as usize]);
        if !receiver.is_open {
            return;
        }
        let next = Event::Stream(number, from);
        let frozen_until = self.machines[receiver.machine].frozen_until;
        if frozen_until > self.now {
            return self.queue.push(frozen_until, next);
        }
        let link = connection.link(from);
        let is_lost = self.net.is_lost(self.random.generator(link));
        if is_lost || !self.net.can_reach(sender.machine, receiver.machine) {
            return self.schedule(RETRANSMIT_DELAY, next);
        }
        let stream = &mut connection.ends[from as usize].outgoing;
        let Some(message) = stream.pop_front() else { return };
        if !stream.is_empty() {
            let delay = self.net.delay(self.random.generator(link));
            self.schedule(delay, next);
        }
        self.receive(number, from.peer(), message);
    }

    fn receive(&mut self, number: u64, side: Side, message: Message) {
        let Some(connection) = self.connections.get_mut(&number) else { return };
        let end = &mut connection.ends[side as usize];
        end.received_at = self.now;
        if let Message::PingInterval(interval) = message {
            end.ping_interval = interval;
        }
        let (machine, id) = (end.machine, SessionId { node: connection.node, number });
        if matches!(message, Message::Close(_)) {
            self.close_end(number, side, CloseReason::Silent);
        }
        match side {
            Side::Worker => self.worker_receive(machine, number, message),
            Side::Leader => self.leader_receive(machine, id, message),
        }
        self.run_node(machine);
    }

    /// Sends the worker's ping if its interval has passed. Announces a new interval first, and then
    /// pings at once.
    fn ping_if_due(&mut self, number: u64) {
        let connection = self.connections.get_mut(&number).expect("the connection is open");
        let end = &mut connection.ends[Side::Worker as usize];
        let machine = &self.machines[end.machine];
        let interval = machine.worker().map_or(end.ping_interval, |it| it.ping_interval());
        let has_changed = std::mem::replace(&mut end.ping_interval, interval) != interval;
        // The next check must not be too late for this ping.
        if !has_changed && self.now + PING_INTERVAL <= connection.pinged_at + interval {
            return;
        }
        connection.pinged_at = self.now;
        let sent = machine.clock.mono(self.now);
        if has_changed {
            self.record_ping_interval(interval);
            self.send_on(number, Side::Worker, Message::PingInterval(interval));
        }
        self.send_on(number, Side::Worker, Message::Ping(sent));
    }

    /// Checks both ends for a timeout and sends the worker's ping.
    pub(super) fn ping(&mut self, number: u64) {
        for side in [Side::Worker, Side::Leader] {
            let Some(end) = self.open_end(number, side) else { continue };
            let (machine, received_at) = (end.machine, end.received_at);
            let timeout = ping_timeout(end.ping_interval);
            if self.machines[machine].frozen_until > self.now {
                continue;
            }
            if self.now.since(received_at) > timeout {
                self.count("session timeouts");
                self.receive(number, side, Message::Close(CloseReason::Silent));
            } else if side == Side::Worker {
                self.ping_if_due(number);
            }
        }
        if self.connections[&number].ends.iter().any(|end| end.is_open) {
            self.schedule(PING_INTERVAL, Event::Ping(number));
        } else {
            self.connections.remove(&number);
        }
    }
}
