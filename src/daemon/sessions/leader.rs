//! The leader's connections to other nodes: decodes what they send, and sends the outputs of the
//! dispatcher and the manager. A method that sends returns the dispatcher's input if it fails.
//!
//! Dropping [`LeaderSessions`] closes all sessions, and the workers find the next leader.

use std::collections::BTreeMap;

use skep_base::error_chain;
use skep_base::id::NodeId;
use skep_host::peers::Outbox;
use skep_logic::dispatcher::io::{Input, Output, SessionId, SessionRequest};
use skep_logic::manager::wire;
use skep_logic::mesh;
use skep_logic::worker_protocol::Assignments;
use skep_model::protocol::peer::{
    CloseReason, LAYER_PATCH_LEVEL, Message, Refusal, Registration, SessionUpdate,
};

use crate::rpc::{IncomingSession, NodeEvent, Rpc};

/// The send queues of the sessions.
#[derive(Default)]
pub(crate) struct LeaderSessions {
    /// The connection that the dispatcher is about to accept or refuse.
    requested: Option<Outbox>,
    outboxes: BTreeMap<NodeId, (SessionId, Outbox)>,
    /// The cluster's feature level, as the sessions have received it.
    feature_level: Option<u32>,
}

/// A queue that is full resets its session at the next message, and the new session gets the level.
fn send_feature_level(outbox: &Outbox, level: Option<u32>) {
    if let Some(level) = level
        && outbox.level() >= LAYER_PATCH_LEVEL
        && !outbox.push(&Message::SessionUpdate(SessionUpdate::FeatureLevel(level)))
    {
        log::debug!("cannot send the feature level to a node");
    }
}

impl LeaderSessions {
    pub(crate) fn decode(&mut self, id: SessionId, event: NodeEvent) -> Option<Input> {
        let decoded = match event {
            NodeEvent::Opened(session) => return self.request_session(id, *session),
            NodeEvent::PingsPending { .. } | NodeEvent::Load(_) => return None,
            NodeEvent::PingInterval(interval) => Ok(Input::PingInterval(id, interval)),
            NodeEvent::Report(report) => {
                wire::decode_report(&report.bytes).map(|report| Input::Report(id, report))
            }
            NodeEvent::Description(bytes) => wire::decode_description(&bytes)
                .map(|(description, _level)| Input::Describe(id, Box::new(description))),
            NodeEvent::Closed(reason) => Ok(Input::Closed(id, reason)),
        };
        let warn = |err| log::warn!("cannot decode a message from node {}: {err}", id.node);
        decoded.map_err(|err| warn(error_chain::format(&err))).ok()
    }

    pub(crate) fn set_feature_level(&mut self, level: u32) {
        if self.feature_level.replace(level) != Some(level) {
            self.outboxes.values().for_each(|(_, outbox)| send_feature_level(outbox, Some(level)));
        }
    }

    /// Whether the session has been accepted, and not replaced since.
    pub(crate) fn is_current(&self, id: SessionId) -> bool {
        self.outboxes.get(&id.node).is_some_and(|(current, _)| *current == id)
    }

    /// `epoch` is the leader's.
    pub(crate) fn perform(&mut self, output: Output, epoch: u64, rpc: &Rpc) -> Option<Input> {
        match output {
            Output::Accept(id) => {
                let outbox = self.requested.take()?;
                send_feature_level(&outbox, self.feature_level);
                self.outboxes.insert(id.node, (id, outbox));
            }
            Output::Refuse(_, refusal) => refuse(&self.requested.take()?, refusal),
            Output::Send(id, update) => {
                return self.send(id.node, |outbox| outbox.push(&Message::SessionUpdate(update)));
            }
            Output::Close(node) => drop(self.outboxes.remove(&node)),
            Output::Probe(node, address) => rpc.probe(node, address),
            Output::Announce(addresses) => rpc.announce(addresses),
            Output::FetchLocalState(node) => rpc.client().fetch_local_state(node, epoch),
            Output::CompareEpochs(it) => rpc.compare_epochs(&it, epoch),
            // The node and the event loop keep these.
            Output::Manager(_)
            | Output::CloneRefused(..)
            | Output::Worker(_)
            | Output::UpdateAddress(..)
            | Output::NodeRemoved => {}
        }
        None
    }

    pub(crate) fn send_assignments(
        &mut self,
        node: NodeId,
        assignments: &Assignments,
    ) -> Option<Input> {
        self.send(node, |outbox| match wire::encode_assignments(assignments, outbox.level()) {
            Ok(bytes) => outbox.push_chunked(bytes, Message::Assign),
            Err(err) => {
                log_chain!(error, err, "cannot encode the assignments of node {node}");
                false
            }
        })
    }

    pub(crate) fn send_mesh_update(
        &mut self,
        node: NodeId,
        update: &mesh::Update,
    ) -> Option<Input> {
        self.send(node, |outbox| match wire::encode_mesh(update, outbox.level()) {
            Ok(bytes) => outbox.push_chunked(bytes, Message::Mesh),
            // A new session would not make the update smaller, so the node keeps its current
            // records.
            Err(err) => {
                log_chain!(error, err, "cannot encode the mesh update for node {node}");
                true
            }
        })
    }

    /// Calls `push` on a node's send queue, and resets the session if it returns false. The next
    /// session starts with the complete state.
    fn send(&mut self, node: NodeId, push: impl FnOnce(&Outbox) -> bool) -> Option<Input> {
        if push(&self.outboxes.get(&node)?.1) {
            return None;
        }
        self.outboxes.remove(&node).map(|(id, _)| Input::Closed(id, CloseReason::Silent))
    }

    fn request_session(&mut self, id: SessionId, session: IncomingSession) -> Option<Input> {
        let IncomingSession { role, certificate, registration, source, outbox } = session;
        let Registration { description, advertise, restarted, fence, instance } = registration;
        let (description, feature_level) = match wire::decode_description(&description) {
            Ok(decoded) => decoded,
            Err(err) => {
                log_chain!(warn, err, "node {}", id.node);
                refuse(&outbox, Refusal::Other(err.to_string()));
                return None;
            }
        };
        self.requested = Some(outbox);
        Some(Input::Open(Box::new(SessionRequest {
            id,
            role,
            certificate,
            source,
            advertise,
            description,
            feature_level,
            restarted,
            fence,
            instance,
        })))
    }
}

fn refuse(outbox: &Outbox, refusal: Refusal) {
    if !outbox.push(&Message::Refused(refusal)) {
        log::debug!("cannot send a session refusal");
    }
}
