//! Tracks pending manager commands from users, other managers, joining nodes and the node itself.
//!
//! A user's command that this manager cannot execute is forwarded to the leader under the same
//! request id, and is retried while there is no leader. A leader change therefore causes a delay
//! and not an error. A command fails early only if the quorum is lost and no leader has received it.

use std::collections::BTreeMap;
use std::collections::VecDeque;
use std::sync::Arc;

use skep_base::id::{NodeId, RequestId};
use skep_base::time::{Span, Time};
use skep_model::node::{Availability, Role};

use super::Context;
use super::io::{CommandResult, Output};
use crate::command::Command;
use crate::command::CommandError;
use crate::command::Reply;
use crate::dispatcher::io::SessionId;
use crate::manager::io::Input;
use crate::manager::{self, Manager};
use crate::volume_moves::io::Ticket;

/// The message for a request that finds a queue full.
pub const BUSY: &str = "the daemon is busy: too many pending requests, try again";

/// How long a caller waits for the result of a command.
pub const COMMAND_TIMEOUT_SECS: u64 = 30;

/// How long a command is retried without a leader, if the quorum is lost.
pub const LEADERLESS_TIMEOUT: Span = Span::from_secs(6);

/// The quorum counts as lost after this long without its messages. It outlasts a Wi-Fi scan of this
/// manager that is followed by one of the leader.
const QUORUM_TIMEOUT: Span = Span::from_secs(10);

/// Maximum number of pending commands. Further ones from users and managers are refused as busy.
const PENDING_MAX: usize = 1_024;

const RETRY_DELAY: Span = Span::from_millis(200);

/// How long a command is retried in total.
const RETRY_TIMEOUT: Span = Span::from_secs(COMMAND_TIMEOUT_SECS - 2);

/// How often a removal is retried on a full disk. It may use the log's reserve, but not in one batch
/// with the manager's other writes, which pause after the failure.
const REMOVAL_RETRIES: u8 = 3;

/// Why the node itself has proposed a command. It selects the component that gets the result.
#[derive(Clone, Copy, Debug)]
pub(super) enum Purpose {
    Join(NodeId, Role, Availability),
    NodeAddress(SessionId),
    /// The creation of the cluster's CA, or a step of a rotation.
    Rotation,
    /// The write of a new cluster's unlock key.
    Autolock,
    Move(Ticket),
    Standby(u64),
    /// A failure is only logged.
    BestEffort,
}

/// The recipient of a command's result.
#[derive(Debug)]
pub(super) enum Waiter {
    /// A user of this node.
    User(Box<UserCommand>),
    /// Another manager that forwarded a user's command.
    Manager,
    Node(Purpose),
}

#[derive(Debug)]
pub(super) struct UserCommand {
    command: Command,
    since: Time,
    /// A leader may have received an earlier attempt.
    may_be_applied: bool,
    storage_errors: u8,
}

impl Waiter {
    pub(super) fn user(now: Time, command: Command) -> Self {
        Self::User(Box::new(UserCommand {
            command,
            since: now,
            may_be_applied: false,
            storage_errors: 0,
        }))
    }
}

#[derive(Debug, Default)]
pub(super) struct Proposals {
    pending: BTreeMap<RequestId, Waiter>,
    /// In the order of their times.
    retries: VecDeque<(Time, RequestId)>,
}

impl Proposals {
    /// Returns the manager's input, unless the command is refused. A repeated request id replaces
    /// the earlier waiter, whose connection has broken.
    pub(super) fn add(
        &mut self,
        request: RequestId,
        command: Command,
        waiter: Waiter,
        out: &mut Vec<Output>,
    ) -> Option<Input> {
        self.pending.remove(&request);
        if self.pending.len() >= PENDING_MAX && !matches!(waiter, Waiter::Node(_)) {
            out.push(respond(request, Err(CommandError::Busy(BUSY.into()))));
            return None;
        }
        self.pending.insert(request, waiter);
        Some(Input::Command { request, command })
    }

    /// Refuses a command from a node that is no manager. If the node repeats a command from before
    /// its demotion that is pending or applied, it gets that command's result instead.
    pub(super) fn refuse_sender(
        &self,
        request: RequestId,
        manager: &Manager,
        out: &mut Vec<Output>,
    ) {
        if !self.pending.contains_key(&request) {
            out.push(match manager.cached_reply(request) {
                Some(reply) => respond(request, reply),
                None => refuse_non_manager(request),
            });
        }
    }

    /// Handles a command's result. Returns it if the node itself proposed the command.
    pub(super) fn complete(
        &mut self,
        request: RequestId,
        mut result: CommandResult,
        manager: &Manager,
        cx: &mut Context<'_>,
    ) -> Option<(Purpose, CommandResult)> {
        if result.as_mut().is_err_and(|error| self.forward_or_retry(request, error, manager, cx)) {
            return None;
        }
        if let Waiter::Node(purpose) = self.pending.remove(&request)? {
            return Some((purpose, result));
        }
        // A follower does not track node liveness, so it fills in the states from the leader.
        if let Ok(Reply::View(view)) = &mut result
            && !manager.is_leader()
        {
            Arc::make_mut(view).set_node_states(cx.worker.session.node_states());
        }
        cx.out.push(respond(request, result));
        None
    }

    /// When [`Self::retry`] is next due.
    pub(super) fn deadline(&self) -> Option<Time> {
        self.retries.front().map(|(at, _)| *at)
    }

    /// Resubmits the commands whose retry is due.
    pub(super) fn retry(&mut self, now: Time, inputs: &mut VecDeque<Input>) {
        while let Some((_, request)) = self.retries.pop_front_if(|(at, _)| *at <= now) {
            if let Some(Waiter::User(user)) = self.pending.get(&request) {
                inputs.push_back(Input::Command { request, command: user.command.clone() });
            }
        }
    }

    /// Forwards a user's command to the leader or schedules a retry. Otherwise returns false, and
    /// leaves the final error in `error`.
    fn forward_or_retry(
        &mut self,
        request: RequestId,
        error: &mut CommandError,
        manager: &Manager,
        cx: &mut Context<'_>,
    ) -> bool {
        let Some(Waiter::User(user)) = self.pending.get_mut(&request) else { return false };
        let leader = match error {
            // Reads are never forwarded; they are retried locally.
            CommandError::NotLeader { .. } if matches!(user.command, Command::Read) => None,
            CommandError::NotLeader { leader } => leader.filter(|it| *it != cx.node),
            CommandError::Unavailable => {
                user.may_be_applied = true;
                None
            }
            CommandError::Storage(_)
                if is_removal(&user.command) && user.storage_errors < REMOVAL_RETRIES =>
            {
                user.storage_errors += 1;
                None
            }
            _ => return false,
        };
        let (now, raft) = (cx.now.mono, manager.raft());
        let expects_leader =
            leader.or(raft.leader()).is_some() || raft.is_electing(now, QUORUM_TIMEOUT);
        // Only a retry with this request id can determine whether the command was applied.
        let timeout =
            if expects_leader || user.may_be_applied { RETRY_TIMEOUT } else { LEADERLESS_TIMEOUT };
        if now >= user.since + timeout {
            if user.may_be_applied {
                *error = CommandError::Unavailable;
            }
            return false;
        }
        match leader {
            Some(leader) => {
                cx.out.push(Output::Forward { leader, request, command: user.command.clone() })
            }
            None => self.retries.push_back((now + RETRY_DELAY, request)),
        }
        true
    }
}

const fn is_removal(command: &Command) -> bool {
    matches!(
        command,
        Command::RemoveService { .. }
            | Command::RemoveNode { .. }
            | Command::RemoveSecret { .. }
            | Command::RemoveConfig { .. }
            | Command::RemoveNetwork { .. }
            | Command::RemoveResource { .. }
    )
}

pub(super) fn refuse_non_manager(request: RequestId) -> Output {
    respond(request, Err(CommandError::Precondition("this node is not a manager".into())))
}

const fn respond(request: RequestId, reply: CommandResult) -> Output {
    Output::Manager(manager::io::Output::Reply { request, reply })
}
