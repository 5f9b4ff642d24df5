//! Runs this node's [`WorkerSession`]: decodes what the leader sends, and sends reports and the
//! shutdown notification over the connection.
//!
//! When the node's role changes, the leader asks it to renew its certificate. The node then starts
//! or stops its manager, without a restart and without affecting tasks.

use crate::base::error_chain;
use crate::base::id::NodeId;
use crate::base::time::Time;
use crate::daemon::rpc::{LeaderEvent, Rpc};
use crate::host::peers::Outbox;
use crate::logic::manager::io::Report;
use crate::logic::manager::{Manager, wire};
use crate::logic::restore::LocalState;
use crate::logic::worker::Worker;
use crate::logic::worker_session::{Input, LeaderMessage, Output, ShutdownReason, WorkerSession};
use crate::model::node::NodeDescription;
use crate::model::protocol::peer::{CloseReason, ManagerAddress, Message, Refusal};

/// The session state machine and the send queue of its connection.
///
/// Methods that return outputs have already performed those that open or close the connection.
#[derive(Debug)]
pub(crate) struct WorkerConnection {
    session: WorkerSession,
    outbox: Option<Outbox>,
}

impl WorkerConnection {
    pub(crate) const fn new(node: NodeId, managers: Vec<ManagerAddress>) -> Self {
        Self { session: WorkerSession::new(node, managers), outbox: None }
    }

    pub(crate) const fn session(&self) -> &WorkerSession {
        &self.session
    }

    /// The feature level negotiated with `leader`, while this node has a session with it.
    pub(crate) fn feature_level_of(&self, leader: NodeId) -> Option<u32> {
        self.outbox.as_ref().filter(|_| self.session.leader() == Some(leader)).map(Outbox::level)
    }

    /// Decodes and handles an event from session `number`.
    pub(crate) fn receive(
        &mut self,
        now: Time,
        number: u64,
        event: LeaderEvent,
        worker: &Worker,
    ) -> Vec<Output> {
        let message = |message| Input::Message(number, message);
        let decoded = match event {
            LeaderEvent::Connected { leader, outbox } => {
                let outputs = self.step(now, Input::Opened { number, leader }, worker);
                if self.session.is_current(number) {
                    self.outbox = Some(outbox);
                }
                return outputs;
            }
            LeaderEvent::Disconnected => Ok(Input::Closed(number)),
            _ if !self.session.is_current(number) => return Vec::new(),
            LeaderEvent::Assignments(bytes) => {
                wire::decode_assignments(&bytes).map(|it| Input::Assignments(number, it))
            }
            LeaderEvent::Mesh(bytes) => {
                wire::decode_mesh(&bytes).map(LeaderMessage::Mesh).map(message)
            }
            LeaderEvent::HeartbeatAck(at) => Ok(message(LeaderMessage::HeartbeatAck(at))),
            LeaderEvent::Update(update) => Ok(message(LeaderMessage::Update(update))),
        };
        let input = decoded.unwrap_or_else(|err| {
            log::error!("cannot decode a message from the leader: {}", error_chain::format(&err));
            Input::Reset
        });
        self.step(now, input, worker)
    }

    pub(crate) fn step(&mut self, now: Time, input: Input, worker: &Worker) -> Vec<Output> {
        let mut outputs = Vec::new();
        self.session.step(now, input, worker, &mut outputs);
        if outputs.iter().any(|output| matches!(output, Output::Close)) {
            self.outbox = None;
        }
        outputs
    }

    /// Sends a status report. Returns false if the session must be reset. Without a session the
    /// report is dropped: every session starts with a complete one.
    pub(crate) fn send_report(&self, report: &Report) -> bool {
        let Some(outbox) = &self.outbox else { return true };
        match wire::encode_report(report, outbox.level()) {
            Ok(bytes) => outbox.push_chunked(bytes, Message::Report),
            Err(err) => {
                log::error!("cannot encode a report: {}", error_chain::format(&err));
                false
            }
        }
    }

    /// Sends the node's description to the leader if it has changed.
    pub(crate) fn send_description(&self, description: NodeDescription, rpc: &Rpc) {
        rpc.describe(description, self.outbox.as_ref());
    }

    pub(crate) fn start_shutdown(&mut self, now: Time, reason: ShutdownReason, is_leader: bool) {
        self.session.start_shutdown(now, reason, is_leader);
    }

    /// Advances a shutdown. Also returns whether it is complete.
    pub(crate) fn poll_shutdown(
        &mut self,
        now: Time,
        leading: Option<&Manager>,
        rpc: &Rpc,
    ) -> (Vec<Output>, bool) {
        let mut outputs = Vec::new();
        let mut done = self.session.poll_shutdown(now, leading, &mut outputs);
        for output in &outputs {
            let Output::CloseGracefully(reason) = output else { continue };
            rpc.stop_reconnecting();
            let message = match reason {
                CloseReason::Shutdown => Message::ShuttingDown,
                CloseReason::Restart | CloseReason::Silent => Message::Restarting,
            };
            // Dropping the outbox closes the connection after the queued messages are sent. There
            // is nothing to wait for if the message cannot be queued.
            done |= !self.outbox.take().is_some_and(|outbox| outbox.push(&message));
        }
        (outputs, done)
    }

    /// Reports this node's tasks to a leader whose store may be older, unless its epoch has ended.
    pub(crate) fn report_local_state(
        &self,
        epoch: u64,
        worker: &Worker,
        responder: &async_channel::Sender<Result<LocalState, Refusal>>,
    ) {
        let outdated = "the node has followed a newer epoch, such as that of a later restore. If \
            the clock of the restored manager is behind, set it, leave the swarm and restore again";
        let response = LocalState::is_disclosed(worker.fence(), epoch)
            .then(|| LocalState::new(worker, self.session().managers()))
            .ok_or_else(|| Refusal::Other(outdated.to_owned()));
        if responder.try_send(response).is_err() {
            log::debug!("a request for this node's tasks was cancelled");
        }
    }
}
