//! Tracks pending manager commands from users, other managers, joining nodes and the daemon itself.
//!
//! A user's command that this manager cannot execute is forwarded to the leader under the same
//! request id, and is retried while there is no leader. A leader change therefore causes a delay
//! and not an error.

use std::sync::Arc;

use async_channel::Sender;

use super::{LocalManager, quorum};
use crate::base::collections::{BTreeMap, BTreeSet};
use crate::base::error_chain;
use crate::base::id::{NodeId, RequestId};
use crate::base::rng::Rng;
use crate::base::time::{Span, Time};
use crate::daemon::discovery::Discovery;
use crate::daemon::error::{BUSY, RequestError, Responder, reply};
use crate::daemon::requests::{COMMAND_TIMEOUT_SECS, LEADERLESS_TIMEOUT};
use crate::daemon::rpc::Rpc;
use crate::daemon::security::authority::PendingJoin;
use crate::daemon::sessions::worker::WorkerConnection;
use crate::logic::codec::CodecError;
use crate::logic::dispatcher::io::SessionId;
use crate::logic::manager::Manager;
use crate::logic::manager::io::{Command, CommandError, Input, Reply, View};
use crate::logic::manager::wire::{self, CommandResponse, ForwardedCommand};
use crate::logic::volume_moves;
use crate::model::encoding::schema::BASE_LEVEL;
use crate::model::encoding::wire::WireError;

/// Maximum number of pending commands. Further ones from users and managers are refused as busy.
const PENDING_MAX: usize = 1_024;

const RETRY_DELAY: Span = Span::from_millis(200);

/// How long a command is retried in total.
const RETRY_TIMEOUT: Span = Span::from_secs(COMMAND_TIMEOUT_SECS - 2);

pub(crate) type CommandResult = Result<Reply, CommandError>;

/// Why the daemon itself has proposed a command. It selects the component that gets the result.
#[derive(Debug)]
pub(crate) enum Purpose {
    Join(Box<PendingJoin>),
    NodeAddress(SessionId),
    /// The creation of the cluster's CA, or a step of a rotation.
    Rotation,
    /// The write of a new cluster's unlock key.
    Autolock,
    Move(volume_moves::io::Ticket),
    /// A failure is only logged.
    BestEffort,
}

/// The recipient of a command's result.
#[derive(Debug)]
enum Waiter {
    /// A user of this node.
    User {
        command: Box<Command>,
        reply_tx: Responder<Reply>,
        since: Time,
    },
    /// Another manager that forwarded a user's command.
    Manager(Sender<Vec<u8>>),
    Daemon(Purpose),
}

/// What is needed to forward a user's command, and to explain why that failed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Context<'a> {
    pub(crate) now: Time,
    pub(crate) manager: &'a Manager,
    pub(crate) rpc: &'a Rpc,
    pub(crate) connection: &'a WorkerConnection,
    pub(crate) discovery: &'a Discovery,
}

/// The pending commands.
#[derive(Debug)]
pub(crate) struct Proposals {
    node: NodeId,
    request_ids: Rng,
    pending: BTreeMap<RequestId, Waiter>,
    retries: BTreeSet<(Time, RequestId)>,
}

impl Proposals {
    pub(crate) const fn new(node: NodeId, request_ids: Rng) -> Self {
        Self { node, request_ids, pending: BTreeMap::new(), retries: BTreeSet::new() }
    }

    /// Submits a user's command.
    pub(crate) fn submit(
        &mut self,
        now: Time,
        manager: Option<&mut LocalManager>,
        command: Command,
        reply_tx: Responder<Reply>,
    ) {
        let Some(manager) = manager else { return reply(&reply_tx, Err(RequestError::NotManager)) };
        if self.pending.len() >= PENDING_MAX {
            return reply(&reply_tx, Err(RequestError::Refused(busy())));
        }
        let request = self.new_request_id();
        let waiter = Waiter::User { command: Box::new(command.clone()), reply_tx, since: now };
        self.add(manager, request, command, waiter);
    }

    /// Submits a command of the daemon itself, under a new request id unless one is given.
    pub(crate) fn propose(
        &mut self,
        manager: &mut LocalManager,
        request: Option<RequestId>,
        command: Command,
        purpose: Purpose,
    ) {
        let request = request.unwrap_or_else(|| self.new_request_id());
        self.add(manager, request, command, Waiter::Daemon(purpose));
    }

    /// Submits a command that another manager has forwarded.
    pub(crate) fn submit_forwarded(
        &mut self,
        manager: Option<&mut LocalManager>,
        from: NodeId,
        bytes: &[u8],
        responder: Sender<Vec<u8>>,
    ) {
        let level = manager.as_ref().map_or(BASE_LEVEL, |it| cluster_level(it.state()));
        let refuse = |error| respond_to_manager(&responder, level, Err(error));
        let is_manager =
            |it: &Manager| it.store().node(from).is_some_and(|it| it.manager.is_some());
        let Some(manager) = manager.filter(|it| is_manager(it.state())) else {
            return refuse(CommandError::Precondition("this node is not a manager".to_owned()));
        };
        let ForwardedCommand { request, command } = match wire::decode_command(bytes) {
            Ok(forwarded) => forwarded,
            Err(err) => return refuse(CommandError::Invalid(error_chain::format(&err))),
        };
        if self.pending.len() >= PENDING_MAX {
            return refuse(busy());
        }
        // A repeated request id replaces the earlier waiter, whose connection has broken.
        self.add(manager, request, command, Waiter::Manager(responder));
    }

    /// Handles a command's result. Returns it if the daemon itself proposed the command.
    pub(crate) fn complete(
        &mut self,
        request: RequestId,
        result: CommandResult,
        cx: Context<'_>,
    ) -> Option<(Purpose, CommandResult)> {
        match self.pending.remove(&request)? {
            Waiter::User { command, reply_tx, since } => {
                let result = match result {
                    Err(error @ (CommandError::NotLeader { .. } | CommandError::Unavailable)) => {
                        let Err(error) = self.forward_or_retry(request, &command, since, error, cx)
                        else {
                            self.pending.insert(request, Waiter::User { command, reply_tx, since });
                            return None;
                        };
                        Err(error)
                    }
                    Ok(Reply::View(view)) => Ok(Reply::View(with_leader_states(view, cx))),
                    result => result,
                };
                reply(&reply_tx, result.map_err(|error| self.explain(error, cx)));
            }
            Waiter::Manager(responder) => {
                respond_to_manager(&responder, cluster_level(cx.manager), result);
            }
            Waiter::Daemon(purpose) => return Some((purpose, result)),
        }
        None
    }

    /// When [`Self::retry`] is next due.
    pub(crate) fn deadline(&self) -> Option<Time> {
        self.retries.first().map(|(at, _)| *at)
    }

    /// Resubmits the commands whose retry is due.
    pub(crate) fn retry(&mut self, now: Time, manager: &mut LocalManager) {
        while let Some((_, request)) = self.retries.first().copied().filter(|(at, _)| *at <= now) {
            self.retries.pop_first();
            if let Some(Waiter::User { command, .. }) = self.pending.get(&request) {
                manager.push(Input::Command { request, command: command.as_ref().clone() });
            }
        }
    }

    /// Fails all pending commands because this node is no longer a manager.
    pub(crate) fn fail_all(&mut self) {
        self.retries.clear();
        for waiter in std::mem::take(&mut self.pending).into_values() {
            if let Waiter::User { reply_tx, .. } = waiter {
                reply(&reply_tx, Err(RequestError::NotManager));
            }
        }
    }

    fn new_request_id(&mut self) -> RequestId {
        RequestId::new(self.request_ids.next_u128())
    }

    fn add(&mut self, to: &mut LocalManager, request: RequestId, command: Command, waiter: Waiter) {
        self.pending.insert(request, waiter);
        to.push(Input::Command { request, command });
    }

    /// Forwards a command to the leader or schedules a retry. Fails if neither is possible.
    fn forward_or_retry(
        &mut self,
        request: RequestId,
        command: &Command,
        since: Time,
        error: CommandError,
        cx: Context<'_>,
    ) -> Result<(), CommandError> {
        let leader = match &error {
            // Reads are never forwarded; they are retried locally.
            CommandError::NotLeader { .. } if matches!(command, Command::Read) => None,
            CommandError::NotLeader { leader } => leader.filter(|it| *it != self.node),
            _other => None,
        };
        if let Some(leader) = leader.filter(|_| cx.now < since + RETRY_TIMEOUT)
            && forward(ForwardedCommand { request, command: command.clone() }, leader, cx)?
        {
            return Ok(());
        }
        let has_leader = cx.manager.raft().leader().is_some();
        if cx.now >= since + if has_leader { RETRY_TIMEOUT } else { LEADERLESS_TIMEOUT } {
            return Err(error);
        }
        self.retries.insert((cx.now + RETRY_DELAY, request));
        Ok(())
    }

    fn explain(&self, error: CommandError, cx: Context<'_>) -> RequestError {
        if !matches!(error, CommandError::NotLeader { leader: None }) {
            return RequestError::Refused(error);
        }
        let (managers, last_seen) = (cx.connection.session().managers(), cx.discovery.last_seen());
        let advice = quorum::advice(cx.now, self.node, cx.manager, managers, &last_seen);
        RequestError::NoQuorum(format!("{error} {advice}"))
    }
}

/// Decodes the leader's response to a forwarded command. `None` means that it was unreachable.
pub(crate) fn decode_forwarded(response: Option<&[u8]>) -> CommandResult {
    match response.map(|bytes| wire::decode_response(bytes).map(CommandResponse::into_reply)) {
        // Ignore the other manager's leader hint.
        None | Some(Ok(Err(CommandError::NotLeader { .. }))) => {
            Err(CommandError::NotLeader { leader: None })
        }
        Some(Ok(result)) => result,
        Some(Err(err)) => Err(CommandError::Busy(format!(
            "cannot decode the leader's response: {}",
            error_chain::format(&err)
        ))),
    }
}

/// Sends a command to the leader. Returns false if it has to be retried later.
fn forward(
    command: ForwardedCommand,
    leader: NodeId,
    cx: Context<'_>,
) -> Result<bool, CommandError> {
    let negotiated = cx.connection.feature_level_of(leader);
    match wire::encode_command(&command, negotiated.unwrap_or(cluster_level(cx.manager))) {
        Ok(bytes) => Ok(cx.rpc.forward(command.request, leader, bytes)),
        // Without a session the leader's level is unknown.
        Err(CodecError::Wire(WireError::Level { .. })) if negotiated.is_none() => Ok(false),
        Err(CodecError::Wire(WireError::Level { needed, .. })) => {
            Err(CommandError::Precondition(format!(
                "this change needs feature level {needed}: upgrade skep on manager {}, then run \
                 'skep upgrade --finalize'",
                cx.manager.node_name(leader)
            )))
        }
        Err(err) => Err(CommandError::Invalid(error_chain::format(&err))),
    }
}

/// A follower does not track node liveness, so it fills in the states last sent by the leader.
fn with_leader_states(view: Arc<View>, cx: Context<'_>) -> Arc<View> {
    if cx.manager.is_leader() {
        return view;
    }
    let mut view = view.as_ref().clone();
    view.set_node_states(cx.connection.session().node_states());
    Arc::new(view)
}

/// The feature level that every manager supports.
fn cluster_level(manager: &Manager) -> u32 {
    manager.feature_level().max(BASE_LEVEL)
}

fn respond_to_manager(responder: &Sender<Vec<u8>>, level: u32, result: CommandResult) {
    match wire::encode_response(&CommandResponse::new(result), level) {
        Ok(bytes) => {
            if responder.try_send(bytes).is_err() {
                log::debug!("another manager disconnected before its response");
            }
        }
        Err(err) => log::warn!("cannot respond to another manager: {}", error_chain::format(&err)),
    }
}

fn busy() -> CommandError {
    CommandError::Busy(BUSY.to_owned())
}
