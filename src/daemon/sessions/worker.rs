//! This node's connection to the leader: decodes what the leader sends, and sends reports and the
//! shutdown notification. A method that sends returns the session's input if it fails.

use skep_base::error_chain;
use skep_host::peers::Outbox;
use skep_logic::manager::wire;
use skep_logic::worker_protocol::Report;
use skep_logic::worker_session::{Input, LeaderMessage};
use skep_model::protocol::peer::{CloseReason, Message};

use crate::rpc::{LeaderEvent, Rpc};

/// Session numbers and send queues. Dropping a queue closes its connection after its messages.
#[derive(Default)]
pub(crate) struct WorkerConnection {
    current: Option<(u64, Outbox)>,
    unaccepted: Option<(u64, Outbox)>,
}

impl WorkerConnection {
    pub(crate) fn outbox(&self) -> Option<&Outbox> {
        self.current.as_ref().map(|(_, outbox)| outbox)
    }

    /// The level that was negotiated with the leader.
    pub(crate) fn feature_level(&self) -> Option<u32> {
        self.outbox().map(Outbox::level)
    }

    /// Decodes an event from session `number`.
    pub(crate) fn decode(&mut self, number: u64, event: LeaderEvent) -> Option<Input> {
        let message = |message| Input::Message(number, message);
        let decoded = match event {
            LeaderEvent::Connected { leader, outbox } => {
                self.unaccepted = Some((number, outbox));
                Ok(Input::Opened { number, leader })
            }
            LeaderEvent::Disconnected => Ok(Input::Closed(number)),
            _ if self.current.as_ref()?.0 != number => return None,
            LeaderEvent::Assignments(bytes) => {
                wire::decode_assignments(&bytes).map(|it| Input::Assignments(number, it))
            }
            LeaderEvent::Mesh(bytes) => {
                wire::decode_mesh(&bytes).map(LeaderMessage::Mesh).map(message)
            }
            LeaderEvent::HeartbeatAck(at) => Ok(message(LeaderMessage::HeartbeatAck(at))),
            LeaderEvent::Update(update) => Ok(message(LeaderMessage::Update(update))),
        };
        Some(decoded.unwrap_or_else(|err| {
            log_chain!(error, err, "cannot decode a message from the leader");
            Input::Reset
        }))
    }

    pub(crate) fn accept(&mut self) {
        self.current = self.unaccepted.take();
    }

    pub(crate) fn drop_unaccepted(&mut self) {
        self.unaccepted = None;
    }

    pub(crate) fn close(&mut self) {
        self.current = None;
    }

    pub(crate) fn send_report(&mut self, report: &Report) -> Option<Input> {
        let outbox = self.outbox()?;
        let is_sent = wire::encode_report(report, outbox.level())
            .inspect_err(|err| log::error!("cannot encode a report: {}", error_chain::format(err)))
            .is_ok_and(|bytes| outbox.push_chunked(bytes, Message::Report));
        self.current.take_if(|_| !is_sent).map(|_| Input::Reset)
    }

    /// Tells the leader why the daemon stops, and closes the last session.
    pub(crate) fn end(&mut self, reason: CloseReason, rpc: &Rpc) -> Option<Input> {
        rpc.stop_reconnecting();
        let message = match reason {
            CloseReason::Shutdown => Message::ShuttingDown,
            CloseReason::Restart | CloseReason::Silent => Message::Restarting,
        };
        let (number, outbox) = self.current.take()?;
        (!outbox.push(&message)).then_some(Input::Closed(number))
    }
}
