//! The users and managers that wait for the results of commands, and the encoding of forwarded ones.

use std::collections::BTreeMap;

use async_channel::Sender;
use skep_base::encoding::OLDEST_LEVEL;
use skep_base::encoding::wire::CodecError;
use skep_base::encoding::wire::WireError;
use skep_base::error_chain;
use skep_base::id::{NodeId, RequestId};
use skep_base::rng::Rng;
use skep_logic::command::Command;
use skep_logic::command::CommandError;
use skep_logic::command::Reply;
use skep_logic::manager::Manager;
use skep_logic::manager::wire::{self, CommandResponse, ForwardedCommand};
use skep_logic::node::Node;
use skep_logic::node::io::{CommandResult, Input};
use skep_model::problem::Problem;

use crate::error::{RequestError, Responder, reply};
use crate::rpc::{Rpc, respond};

enum Caller {
    User(Responder<Reply>),
    Manager(Sender<Vec<u8>>),
}

/// The node bounds their number, because it refuses further commands at once.
pub(crate) struct Callers {
    request_ids: Rng,
    waiting: BTreeMap<RequestId, Caller>,
}

impl Callers {
    pub(crate) fn new(seed: [u8; 32]) -> Self {
        Self { request_ids: Rng::from_entropy(seed), waiting: BTreeMap::new() }
    }

    pub(crate) fn add_user(&mut self, reply_tx: Responder<Reply>) -> RequestId {
        let request = RequestId::new(self.request_ids.next_u128());
        self.waiting.insert(request, Caller::User(reply_tx));
        request
    }

    /// Decodes a command that another manager has forwarded.
    pub(crate) fn add_manager(
        &mut self,
        node: &Node,
        from: NodeId,
        bytes: &[u8],
        responder: Sender<Vec<u8>>,
    ) -> Option<Input> {
        let invalid = |err| Err(CommandError::Invalid(error_chain::format(&err).into()));
        let refuse = |err| respond_to_manager(&responder, node, invalid(err));
        let ForwardedCommand { request, command } =
            wire::decode_command(bytes).map_err(refuse).ok()?;
        self.waiting.insert(request, Caller::Manager(responder));
        Some(Input::Forwarded { from, request, command })
    }

    /// `advice` tells a user what to do about a missing leader.
    pub(crate) fn respond(
        &mut self,
        request: RequestId,
        result: CommandResult,
        node: &Node,
        advice: impl FnOnce(&Manager) -> Problem,
    ) {
        let explain = |error| match (&error, node.manager()) {
            (CommandError::NotLeader { leader: None }, Some(manager)) => {
                RequestError::NoQuorum(error, advice(manager).prefixed(" "))
            }
            (CommandError::Unavailable, Some(manager)) if manager.raft().leader().is_none() => {
                RequestError::NoQuorum(error, advice(manager).prefixed(". "))
            }
            _ => RequestError::Refused(error),
        };
        match self.waiting.remove(&request) {
            Some(Caller::User(reply_tx)) => reply(&reply_tx, result.map_err(explain)),
            Some(Caller::Manager(responder)) => respond_to_manager(&responder, node, result),
            None => {}
        }
    }

    /// Fails all pending commands because their manager has stopped.
    pub(crate) fn fail_all(&mut self) {
        for caller in std::mem::take(&mut self.waiting).into_values() {
            if let Caller::User(reply_tx) = caller {
                reply(&reply_tx, Err(RequestError::NotManager));
            }
        }
    }
}

/// Sends a command to the leader, at the level of the session with it. Returns the failure, if any.
pub(crate) fn forward(
    request: RequestId,
    command: Command,
    (leader, level): (NodeId, Option<u32>),
    manager: &Manager,
    rpc: &Rpc,
) -> Option<Input> {
    let encoded = wire::encode_command(
        &ForwardedCommand { request, command },
        level.unwrap_or(cluster_level(manager)),
    );
    let not_sent = CommandError::NotLeader { leader: None };
    let error = match encoded.map(|bytes| rpc.forward(request, leader, bytes)) {
        Ok(true) => return None,
        Ok(false) => not_sent,
        // Without a session the leader's level is unknown.
        Err(CodecError::Wire(WireError::Level { .. })) if level.is_none() => not_sent,
        Err(CodecError::Wire(WireError::Level { needed, .. })) => {
            let manager = manager.node_name(leader);
            let problem = Problem::new(format!("this change needs feature level {needed}")).run(
                format!("upgrade skep on manager {manager}, then run"),
                "skep upgrade --finalize",
            );
            CommandError::Precondition(problem)
        }
        Err(err) => CommandError::Invalid(error_chain::format(&err).into()),
    };
    Some(Input::ForwardEnded(request, Some(Err(error))))
}

/// Decodes the leader's response to a forwarded command.
pub(crate) fn decode_response(bytes: &[u8]) -> CommandResult {
    let invalid = |err| error_chain::with_context("cannot decode the leader's response", &err);
    wire::decode_response(bytes)
        .map_err(|err| CommandError::Busy(invalid(err).into()))?
        .into_reply()
}

/// The feature level that every manager supports.
fn cluster_level(manager: &Manager) -> u32 {
    manager.feature_level().max(OLDEST_LEVEL)
}

fn respond_to_manager(responder: &Sender<Vec<u8>>, node: &Node, result: CommandResult) {
    let level = node.manager().map_or(OLDEST_LEVEL, cluster_level);
    match wire::encode_response(&CommandResponse::new(result), level) {
        Ok(bytes) => respond(responder, bytes),
        Err(err) => log_chain!(warn, err, "cannot respond to another manager"),
    }
}
