//! Runs the leader's [`Dispatcher`]: decodes what nodes send, and sends its outputs and the
//! manager's assignments over their connections.
//!
//! Dropping [`LeaderSessions`] closes all sessions, and the workers find the next leader.

use std::collections::VecDeque;

use crate::base::collections::BTreeMap;
use crate::base::error_chain;
use crate::base::id::NodeId;
use crate::base::time::Time;
use crate::daemon::rpc::{IncomingSession, NodeEvent, Rpc};
use crate::host::peers::Outbox;
use crate::logic::dispatcher::Dispatcher;
use crate::logic::dispatcher::io::{Context, Input, Output, SessionId, SessionRequest};
use crate::logic::manager::io::{Assignments, Command};
use crate::logic::manager::{self, Manager, wire};
use crate::logic::{mesh, worker};
use crate::model::protocol::peer::{CloseReason, Message, Refusal, Registration};

/// A dispatcher output that concerns another component.
#[derive(Debug)]
pub(crate) enum Effect {
    Manager(manager::io::Input),
    Worker(worker::io::Input),
    UpdateAddress(SessionId, Command),
    NodeRemoved,
}

/// The dispatcher and the send queues of its sessions.
#[derive(Debug)]
pub(crate) struct LeaderSessions {
    dispatcher: Dispatcher,
    inputs: VecDeque<Input>,
    /// Connections that the dispatcher has not accepted or refused yet, by session number.
    requested: BTreeMap<u64, Outbox>,
    outboxes: BTreeMap<NodeId, (SessionId, Outbox)>,
}

impl LeaderSessions {
    pub(crate) fn new(local: NodeId, manager: &Manager) -> Self {
        Self {
            dispatcher: Dispatcher::new(local, manager),
            inputs: VecDeque::new(),
            requested: BTreeMap::new(),
            outboxes: BTreeMap::new(),
        }
    }

    pub(crate) const fn dispatcher(&self) -> &Dispatcher {
        &self.dispatcher
    }

    pub(crate) fn log_changes(&mut self, now: Time, manager: &Manager) {
        self.dispatcher.log_changes(now, manager);
    }

    /// Queues an input for [`Self::step`].
    pub(crate) fn push(&mut self, input: Input) {
        self.inputs.push_back(input);
    }

    /// Decodes and queues an event from a node's session.
    pub(crate) fn receive(&mut self, id: SessionId, event: NodeEvent) {
        let decoded = match event {
            NodeEvent::Opened(session) => return self.request_session(id, *session),
            NodeEvent::Heartbeat { .. } => Ok(Input::Heartbeat(id)),
            NodeEvent::Report(report) => {
                wire::decode_report(&report.bytes).map(|report| Input::Report(id, report))
            }
            NodeEvent::Description(bytes) => wire::decode_description(&bytes)
                .map(|(description, _level)| Input::Describe(id, Box::new(description))),
            NodeEvent::Closed(reason) => Ok(Input::Closed(id, reason)),
        };
        match decoded {
            Ok(input) => self.push(input),
            Err(err) => {
                let err = error_chain::format(&err);
                log::warn!("cannot decode a message from node {}: {err}", id.node);
            }
        }
    }

    /// Handles all queued inputs.
    pub(crate) fn step(&mut self, now: Time, cx: Context<'_>, rpc: &Rpc) -> Vec<Effect> {
        let (mut outputs, mut effects) = (Vec::new(), Vec::new());
        while let Some(input) = self.inputs.pop_front() {
            self.dispatcher.step(now, input, cx, &mut outputs);
            for output in outputs.drain(..) {
                match output {
                    Output::Accept(id) => {
                        let outbox = self.requested.remove(&id.number);
                        self.outboxes.extend(outbox.map(|outbox| (id.node, (id, outbox))));
                    }
                    Output::Refuse(id, refusal) => {
                        if let Some(outbox) = self.requested.remove(&id.number) {
                            refuse(&outbox, refusal);
                        }
                    }
                    Output::Send(id, update) => {
                        self.send(id.node, |outbox| outbox.push(&Message::SessionUpdate(update)));
                    }
                    Output::Close(node) => drop(self.outboxes.remove(&node)),
                    Output::Probe(node, address) => rpc.probe(node, address),
                    Output::Announce(addresses) => rpc.announce(addresses),
                    Output::FetchLocalState(node) => {
                        rpc.client().fetch_local_state(node, cx.manager.raft().epoch());
                    }
                    Output::RetireManager(it) => rpc.retire_manager(&it, cx.manager.raft().epoch()),
                    Output::Manager(input) => effects.push(Effect::Manager(input)),
                    Output::Worker(input) => effects.push(Effect::Worker(input)),
                    Output::UpdateAddress(id, command) => {
                        effects.push(Effect::UpdateAddress(id, command));
                    }
                    Output::NodeRemoved => effects.push(Effect::NodeRemoved),
                }
            }
        }
        effects
    }

    pub(crate) fn send_assignments(&mut self, node: NodeId, assignments: &Assignments) {
        self.send(node, |outbox| match wire::encode_assignments(assignments, outbox.level()) {
            Ok(bytes) => outbox.push_chunked(bytes, Message::Assign),
            Err(err) => {
                let err = error_chain::format(&err);
                log::error!("cannot encode the assignments of node {node}: {err}");
                false
            }
        });
    }

    pub(crate) fn send_mesh_update(&mut self, node: NodeId, update: &mesh::Update) {
        self.send(node, |outbox| match wire::encode_mesh(update, outbox.level()) {
            Ok(bytes) => outbox.push_chunked(bytes, Message::Mesh),
            // A new session would not make the update smaller, so the node keeps its current
            // records.
            Err(err) => {
                let err = error_chain::format(&err);
                log::error!("cannot encode the mesh update for node {node}: {err}");
                true
            }
        });
    }

    /// Calls `push` on a node's send queue, and resets the session if it returns false. The next
    /// session starts with the complete state.
    fn send(&mut self, node: NodeId, push: impl FnOnce(&Outbox) -> bool) {
        if let Some((id, outbox)) = self.outboxes.get(&node)
            && !push(outbox)
        {
            self.inputs.push_back(Input::Closed(*id, CloseReason::Silent));
            self.outboxes.remove(&node);
        }
    }

    fn request_session(&mut self, id: SessionId, session: IncomingSession) {
        let IncomingSession { role, certificate, registration, source, outbox } = session;
        let Registration { description, advertise, restarted, fence } = registration;
        let (description, feature_level) = match wire::decode_description(&description) {
            Ok(decoded) => decoded,
            Err(err) => {
                log::warn!("node {}: {}", id.node, error_chain::format(&err));
                return refuse(&outbox, Refusal::Other(err.to_string()));
            }
        };
        self.requested.insert(id.number, outbox);
        self.push(Input::Open(Box::new(SessionRequest {
            id,
            role,
            certificate,
            source,
            advertise,
            description,
            feature_level,
            restarted,
            fence,
        })));
    }
}

fn refuse(outbox: &Outbox, refusal: Refusal) {
    if !outbox.push(&Message::Refused(refusal)) {
        log::debug!("cannot send a session refusal");
    }
}
