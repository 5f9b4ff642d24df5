//! Tracks pending manager commands from users, other managers, joining nodes and the daemon itself.
//!
//! A user's command that this manager cannot execute is forwarded to the leader under the same
//! request id, and is retried while there is no leader. A leader change therefore causes a delay
//! and not an error.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::mpsc::SyncSender;

use async_channel::Sender;

use crate::base::error_chain;
use crate::base::id::{NodeId, RequestId, TaskId};
use crate::base::time::{Span, Time};
use crate::daemon::event_loop::{EventLoop, reply};
use crate::daemon::executor::execs::ExecServer;
use crate::daemon::executor::logs::LogMessage;
use crate::daemon::handle::{COMMAND_TIMEOUT_SECS, RequestError};
use crate::daemon::security::admission::Joining;
use crate::logic::codec::CodecError;
use crate::logic::manager::io::{Command, CommandError, Input, Reply};
use crate::logic::manager::wire::{self, CommandResponse, ForwardedCommand};
use crate::model::encoding::schema::BASE_LEVEL;
use crate::model::encoding::wire::WireError;
use crate::model::protocol::peer::LogsRequest;

/// Maximum number of pending commands.
const WAITING_MAX: usize = 1_024;

/// Delay between retries.
const AGAIN: Span = Span::from_millis(200);

/// How long a command is retried without a leader. Longer than an election takes.
pub(in crate::daemon) const LEADERLESS: Span = Span::from_secs(6);

/// How long a command is retried in total.
const TRIES: Span = Span::from_secs(COMMAND_TIMEOUT_SECS - 2);

/// The recipient of a command's result.
#[derive(Debug)]
pub(in crate::daemon) enum Waiter {
    /// A user of this node.
    User { command: Box<Command>, answer: SyncSender<Result<Reply, RequestError>>, since: Time },
    /// Another manager that forwarded a user's command.
    Manager { answer: Sender<Vec<u8>> },
    /// A joining node.
    Join(Box<Joining>),
    /// An update of a node's address or manager address.
    Address { node: NodeId, number: u64 },
    /// An update of the cluster's CA state.
    Trust,
    /// The write of a new cluster's unlock key.
    Lock,
    /// A step of a rotation.
    Rotation,
    /// No recipient. The command is reissued if it is still needed.
    Nobody,
}

/// The pending commands.
#[derive(Debug, Default)]
pub(in crate::daemon) struct Waiting {
    all: BTreeMap<RequestId, Waiter>,
    /// Scheduled retries.
    again: BTreeSet<(Time, RequestId)>,
}

impl Waiting {
    /// The time of the next retry.
    pub(in crate::daemon) fn deadline(&self) -> Option<Time> {
        self.again.first().map(|(at, _)| *at)
    }

    fn is_full(&self) -> bool {
        self.all.len() >= WAITING_MAX
    }
}

impl EventLoop {
    /// Handles a user's command.
    pub(in crate::daemon) fn ask(
        &mut self,
        command: Command,
        answer: SyncSender<Result<Reply, RequestError>>,
    ) {
        if self.node.seat.is_none() {
            return reply(&answer, Err(RequestError::NotManager));
        }
        if self.waiting.is_full() {
            return reply(&answer, Err(RequestError::Refused(CommandError::Busy(BUSY.to_owned()))));
        }
        let since = self.clock.now().mono;
        let waiter = Waiter::User { command: Box::new(command.clone()), answer, since };
        self.put(command, waiter);
    }

    /// Submits a command to this node's manager.
    pub(in crate::daemon) fn put(&mut self, command: Command, waiter: Waiter) {
        let request = RequestId::new(self.requests.next_u128());
        self.put_as(request, command, waiter);
    }

    /// Submits a command under the caller's request id.
    pub(in crate::daemon) fn put_as(
        &mut self,
        request: RequestId,
        command: Command,
        waiter: Waiter,
    ) {
        self.waiting.all.insert(request, waiter);
        self.to_manager.push_back(Input::Command { request, command });
    }

    /// Handles a command forwarded by another manager.
    pub(in crate::daemon) fn forward_asked(
        &mut self,
        from: NodeId,
        bytes: &[u8],
        answer: Sender<Vec<u8>>,
    ) {
        let refuse = |error| self.respond_to_manager(&answer, Err(error));
        let member = self.node.seat.as_ref().is_some_and(|seat| {
            let node = seat.manager.store().node(from);
            node.is_some_and(|node| node.manager.is_some())
        });
        if !member {
            return refuse(CommandError::Precondition("this node is not a manager".to_owned()));
        }
        let asked = match wire::decode_command(bytes) {
            Ok(asked) => asked,
            Err(err) => return refuse(CommandError::Invalid(error_chain::format(&err))),
        };
        // A repeated request id replaces the earlier waiter, whose connection has broken.
        if self.waiting.is_full() {
            return refuse(CommandError::Busy(BUSY.to_owned()));
        }
        self.put_as(asked.request, asked.command, Waiter::Manager { answer });
    }

    /// The feature level that every manager supports.
    fn cluster_level(&self) -> u32 {
        self.node.seat.as_ref().map_or(0, |seat| seat.manager.feature_level()).max(BASE_LEVEL)
    }

    /// Sends the response to a forwarded command.
    fn respond_to_manager(&self, to: &Sender<Vec<u8>>, result: Result<Reply, CommandError>) {
        match wire::encode_response(&CommandResponse::new(result), self.cluster_level()) {
            Ok(bytes) => tell(to, bytes),
            Err(err) => {
                log::warn!("cannot respond to another manager: {}", error_chain::format(&err))
            }
        }
    }

    /// Handles the leader's response to a forwarded command. `None` means that it was unreachable.
    pub(in crate::daemon) fn forwarded(&mut self, request: RequestId, answer: Option<&[u8]>) {
        let result = match answer.map(wire::decode_response) {
            Some(Ok(answer)) => answer.into_reply(),
            Some(Err(err)) => Err(CommandError::Busy(format!(
                "the leader's answer cannot be used: {}",
                error_chain::format(&err)
            ))),
            None => Err(CommandError::NotLeader { leader: None }),
        };
        if let Some(waiter) = self.waiting.all.remove(&request) {
            // Ignore the other manager's leader hint.
            let result = match result {
                Err(CommandError::NotLeader { .. }) => {
                    Err(CommandError::NotLeader { leader: None })
                }
                result => result,
            };
            self.settle(request, waiter, result);
        }
    }

    /// Handles a response from this node's manager.
    pub(in crate::daemon) fn answered(
        &mut self,
        request: RequestId,
        result: Result<Reply, CommandError>,
    ) {
        if let Some(waiter) = self.waiting.all.remove(&request) {
            self.settle(request, waiter, result);
        }
    }

    fn settle(&mut self, request: RequestId, waiter: Waiter, result: Result<Reply, CommandError>) {
        match waiter {
            Waiter::User { command, answer, since } => {
                let result = match result {
                    Err(error @ (CommandError::NotLeader { .. } | CommandError::Unavailable)) => {
                        match self.try_elsewhere(request, &command, since, error) {
                            None => {
                                let waiter = Waiter::User { command, answer, since };
                                self.waiting.all.insert(request, waiter);
                                return;
                            }
                            Some(error) => Err(error),
                        }
                    }
                    Ok(Reply::View(view)) => Ok(Reply::View(self.with_states(view))),
                    result => result,
                };
                let failure = |error| match error {
                    CommandError::NotLeader { leader: None } => {
                        RequestError::NoQuorum(format!("{error} {}", self.quorum_advice()))
                    }
                    error => RequestError::Refused(error),
                };
                reply(&answer, result.map_err(failure));
            }
            Waiter::Manager { answer } => self.respond_to_manager(&answer, result),
            Waiter::Join(joining) => self.joined(*joining, result),
            Waiter::Address { node, number } => self.addressed(node, number, result.is_ok()),
            Waiter::Trust => self.trust_written(result.is_ok()),
            Waiter::Lock => self.lock_written(result.is_ok()),
            Waiter::Rotation => self.rotated(result.is_ok()),
            Waiter::Nobody => {
                if let Err(err) = result {
                    log::warn!("{err}");
                }
            }
        }
    }

    /// Forwards a command to the leader or schedules a retry. Returns the error if neither is
    /// possible.
    fn try_elsewhere(
        &mut self,
        request: RequestId,
        command: &Command,
        since: Time,
        error: CommandError,
    ) -> Option<CommandError> {
        let now = self.clock.now().mono;
        let leader = match &error {
            // Reads are never forwarded; they are retried locally.
            CommandError::NotLeader { .. } if matches!(command, Command::Read) => None,
            CommandError::NotLeader { leader } => leader.filter(|it| *it != self.node.id),
            _other => None,
        };
        if let Some(leader) = leader.filter(|_| now < since + TRIES) {
            let asked = ForwardedCommand { request, command: command.clone() };
            let negotiated = self.own.level_of(leader);
            match wire::encode_command(&asked, negotiated.unwrap_or(self.cluster_level())) {
                Ok(bytes) => {
                    if self.node.links.forward(request, leader, bytes) {
                        return None;
                    }
                }
                Err(CodecError::Wire(WireError::Level { needed, .. })) => {
                    // Without a session the leader's level is unknown, so the command is retried.
                    if let (Some(_), Some(seat)) = (negotiated, &self.node.seat) {
                        return Some(CommandError::Precondition(format!(
                            "this change needs feature level {needed}: upgrade skep on manager {}, \
                             then run 'skep upgrade --finalize'",
                            seat.manager.node_name(leader)
                        )));
                    }
                }
                Err(err) => return Some(CommandError::Invalid(error_chain::format(&err))),
            }
        }
        let known = self.node.seat.as_ref().is_some_and(|it| it.manager.raft().leader().is_some());
        let patience = if known { TRIES } else { LEADERLESS };
        if now >= since + patience {
            return Some(error);
        }
        self.waiting.again.insert((now + AGAIN, request));
        None
    }

    /// Resubmits the commands whose retry is due.
    pub(in crate::daemon) fn ask_again(&mut self, now: Time) {
        while let Some((at, request)) = self.waiting.again.first().copied() {
            if at > now {
                return;
            }
            self.waiting.again.pop_first();
            if let Some(Waiter::User { command, .. }) = self.waiting.all.get(&request) {
                let command = command.as_ref().clone();
                self.to_manager.push_back(Input::Command { request, command });
            }
        }
    }

    /// Fails all pending commands because this node is no longer a manager.
    pub(in crate::daemon) fn give_up_waiting(&mut self) {
        let waiting = std::mem::take(&mut self.waiting);
        for waiter in waiting.all.into_values() {
            if let Waiter::User { answer, .. } = waiter {
                reply(&answer, Err(RequestError::NotManager));
            }
        }
    }

    /// Requests logs from a node at its known address.
    pub(in crate::daemon) fn ask_logs(
        &self,
        node: NodeId,
        asked: LogsRequest,
        said: Sender<LogMessage>,
    ) {
        // Without an address `said` is dropped, which the requester sees as a closed channel.
        if let Some(address) = self.address_of(node) {
            self.node.links.ask_logs(node, address, asked, said);
        }
    }

    /// Asks a node whether `tasks` run a stale image. `reply` is dropped if it has no address.
    pub(in crate::daemon) fn check_images(
        &self,
        node: NodeId,
        tasks: Vec<TaskId>,
        reply: SyncSender<(NodeId, bool)>,
    ) {
        if let Some(address) = self.address_of(node) {
            self.node.links.check_images(node, address, tasks, reply);
        }
    }

    /// Runs a process in a container of a node.
    pub(in crate::daemon) fn exec(&self, node: NodeId, work: Box<ExecServer>) {
        // A worker knows no node addresses, and a local exec needs none.
        let here = (node == self.node.id).then(String::new);
        if let Some(address) = here.or_else(|| self.address_of(node)) {
            self.node.links.exec(node, address, work);
        }
    }

    /// A follower does not track node liveness, so it fills in the states last sent by the leader.
    fn with_states(
        &self,
        view: Arc<crate::logic::manager::io::View>,
    ) -> Arc<crate::logic::manager::io::View> {
        if self.lead.is_some() {
            return view;
        }
        let mut view = view.as_ref().clone();
        for (node, state) in &mut view.nodes {
            if let Some(told) = self.own.states.get(&node.id) {
                *state = *told;
            }
        }
        Arc::new(view)
    }
}

const BUSY: &str = "the daemon is busy: too many pending requests, try again";

fn tell(answer: &Sender<Vec<u8>>, bytes: Vec<u8>) {
    if answer.try_send(bytes).is_err() {
        log::debug!("another manager went away before its answer");
    }
}
