//! Maintains this node's session connection: finds the leader and receives its assignments and
//! updates.
//!
//! While this node's manager is the leader there is no session, and the worker receives updates
//! directly.

use std::sync::Arc;
use std::time::Duration;

use async_channel::Receiver;
use async_io::Timer;
use smol::future::or;

use super::peer::{self, CallError};
use super::{ManagerDirectory, RpcEvent, Shared};
use crate::base::error_chain;
use crate::base::id::NodeId;
use crate::base::time::{Span, Time};
use crate::daemon::node_info;
use crate::host::peers::{Connection, ConnectionError, DialError, Outbox, OutgoingCall};
use crate::logic::manager::wire::{self, ASSIGNMENTS_BYTES_MAX};
use crate::model::protocol::peer::{Call, ManagerAddress, Message, Refusal, Registration};

/// Delay between attempts to find the leader.
const RETRY: Duration = Duration::from_millis(300);

/// Reconnect delay after a session closed cleanly.
const RETRY_SOON: Duration = Duration::from_millis(20);

/// Maximum of the exponential backoff after a rejected session. Also the delay after a manager
/// reported this node as removed.
const RETRY_REFUSED: Duration = Duration::from_secs(10);

/// A session that the event loop closes within this time is short. After `SHORT_MAX` short sessions
/// in a row, reconnecting backs off.
const SHORT: Span = Span::from_secs(1);
const SHORT_MAX: u32 = 5;

/// Maximum number of leader redirects per attempt.
const HOPS_MAX: usize = 4;

/// Encodes the node's description for a new session. If it is too long, the leader rejects the
/// session with an error.
fn description(shared: &Shared, level: u32) -> Vec<u8> {
    let description = node_info::current_description(&shared.description, &shared.runtime);
    shared.directory().told = Some(Arc::new(description.clone()));
    wire::encode_description(&description, level).unwrap_or_default()
}

/// Finds the leader and maintains a session with it until the thread exits.
pub(super) async fn keep(shared: Arc<Shared>, changes: Receiver<()>) {
    let (mut turn, mut refused, mut short) = (0, RETRY, 0);
    let (mut restarted, mut hinted) = (true, None);
    loop {
        let book = shared.directory().clone();
        restarted &= !book.leads;
        if book.parting || book.leads || book.managers.is_empty() {
            if changes.recv().await.is_err() {
                return;
            }
            continue;
        }
        // On even turns `find` follows the hint. A new hint is tried first.
        if std::mem::replace(&mut hinted, book.hints.leader) != book.hints.leader {
            turn += turn % 2;
        }
        let (mut wait, found) = (RETRY, find(&shared, &book, &mut turn).await);
        if let Err(refusal @ Refusal::Removed) = found {
            shared.send_event(RpcEvent::Refused { refusal }).await;
            wait = RETRY_REFUSED;
        } else if let Ok((leader, connection)) = found {
            let number = shared.next_session_number();
            let (outbox, drain) = Outbox::new(connection.level());
            let description = description(&shared, outbox.level());
            let present =
                Registration { description, advertise: book.advertise.clone(), restarted };
            restarted = false;
            if outbox.push(&Message::Register(present)) {
                shared.send_event(RpcEvent::Connected { number, leader, outbox }).await;
                let (ended, end) = async_channel::bounded(1);
                let mut ears = Ears::new(&shared, number, ended);
                let carried = async {
                    let ended = connection.drive(&drain, |message| ears.hear(message)).await;
                    ended.map(|()| true)
                };
                let stale = async {
                    let ended = until_stale(&shared, leader, book.renewals, &changes, &end).await;
                    ended.map(|()| false)
                };
                let began = shared.clock.mono();
                match or(carried, stale).await {
                    Ok(by_brain) => {
                        log::info!("the session with the leader is over");
                        let lasted = shared.clock.mono().since(began);
                        short = if by_brain && lasted < SHORT { short + 1 } else { 0 };
                        wait = if short < SHORT_MAX { RETRY_SOON } else { RETRY_REFUSED };
                        refused = RETRY;
                    }
                    Err(ConnectionError::Refused(refusal)) => {
                        log::warn!("the leader refuses this node's session: {refusal}");
                        shared.send_event(RpcEvent::Refused { refusal }).await;
                        wait = refused;
                        refused = (refused * 2).min(RETRY_REFUSED);
                    }
                    Err(err) => {
                        log::info!(
                            "the session with the leader is over: {}",
                            error_chain::format(&err)
                        );
                        refused = RETRY;
                    }
                }
                shared.send_event(RpcEvent::Disconnected { number }).await;
            }
        }
        pause(&shared, &book, &changes, wait).await;
    }
}

/// Waits before the next attempt, unless the leader or the hints differ from those in `book`.
async fn pause(shared: &Shared, book: &ManagerDirectory, changes: &Receiver<()>, wait: Duration) {
    let timeout = async {
        Timer::after(wait).await;
    };
    let changed = async {
        while changes.recv().await.is_ok() {
            let now = shared.directory();
            if now.leads || now.leader != book.leader || now.hints != book.hints {
                return;
            }
        }
    };
    or(timeout, changed).await;
}

/// Connects to the leader, as named by this node's manager or by a redirect from any manager.
async fn find(
    shared: &Shared,
    book: &ManagerDirectory,
    turn: &mut usize,
) -> Result<(NodeId, Connection), Refusal> {
    let none = || Refusal::NotLeader { leader: None };
    let any = || {
        let (node, address) = book.managers.iter().nth(*turn % book.managers.len().max(1))?;
        Some(ManagerAddress { node: *node, address: address.clone() })
    };
    // Follow the gossip hint only on every other attempt, since it may be false or unreachable.
    let said = book.hints.leader.filter(|_| turn.is_multiple_of(2));
    let said = said
        .and_then(|node| Some(ManagerAddress { node, address: book.managers.get(&node)?.clone() }));
    let mut next = book.leader().or(said).or_else(any);
    *turn = turn.wrapping_add(1);
    for _hop in 0..HOPS_MAX {
        let manager = next.take().ok_or_else(none)?;
        let dial = peer::dial(shared, &manager, Call::Session);
        let dialled = shared.unless_obsolete(|now| now.has_new_leader(book), Box::pin(dial)).await;
        match dialled.ok_or_else(none)? {
            Ok(OutgoingCall { server: answerer, connection }) => {
                let leader = answerer.identity.node;
                log::info!("a session with the leader, node {leader}");
                return Ok((leader, connection));
            }
            Err(CallError::Dial(DialError::Refused {
                refusal: Refusal::NotLeader { leader },
                ..
            })) => next = leader.filter(|it| *it != manager && it.node != shared.node),
            Err(CallError::Dial(DialError::Refused { refusal: Refusal::Expired, .. })) => {
                log::warn!("this node's certificate has expired; renewing it");
                super::ask::renew_now(shared, super::ask::Whom::Any).await;
            }
            Err(CallError::Dial(DialError::Refused { refusal: Refusal::Removed, .. })) => {
                return Err(Refusal::Removed);
            }
            Err(err) => log::debug!("node {}: {}", manager.node, error_chain::format(&err)),
        }
    }
    Err(none())
}

/// Returns when the session must be replaced by a new one.
async fn until_stale(
    shared: &Shared,
    with: NodeId,
    renewals: u64,
    changes: &Receiver<()>,
    end: &Receiver<()>,
) -> Result<(), ConnectionError> {
    let stale = async {
        while changes.recv().await.is_ok() {
            let book = shared.directory();
            let other = book.is_manager && book.leader.is_some_and(|leader| leader != with);
            if book.leads || book.renewals != renewals || other {
                return;
            }
        }
    };
    let overrun = async {
        if end.recv().await.is_ok() {
            log::warn!("the event queue is full; restarting the session");
        }
    };
    or(stale, overrun).await;
    Ok(())
}

/// Handles a session's incoming messages.
struct Ears<'a> {
    shared: &'a Shared,
    number: u64,
    /// The origin of ping timestamps.
    began: Time,
    /// The chunks received so far of a multi-part assignment or mesh update.
    parts: Vec<u8>,
    /// Signals that the session must be reset.
    ended: async_channel::Sender<()>,
}

impl<'a> Ears<'a> {
    fn new(shared: &'a Shared, number: u64, ended: async_channel::Sender<()>) -> Self {
        Self { shared, number, began: shared.clock.mono(), parts: Vec::new(), ended }
    }

    fn hear(&mut self, message: Message) {
        let number = self.number;
        let heard = match message {
            Message::Pong(asked) => {
                let at = self.began + Span::from_millis(asked);
                Some(RpcEvent::HeartbeatAck { number, at: at.min(self.shared.clock.mono()) })
            }
            Message::Part(bytes) => {
                if self.parts.len() + bytes.len() > ASSIGNMENTS_BYTES_MAX {
                    return self.end();
                }
                self.parts.extend_from_slice(&bytes);
                None
            }
            Message::Assign(bytes) => {
                let mut whole = std::mem::take(&mut self.parts);
                whole.extend_from_slice(&bytes);
                Some(RpcEvent::Assigned { number, bytes: whole })
            }
            Message::Mesh(bytes) => {
                let mut whole = std::mem::take(&mut self.parts);
                whole.extend_from_slice(&bytes);
                Some(RpcEvent::Mesh { number, bytes: whole })
            }
            Message::SessionUpdate(told) => Some(RpcEvent::SessionUpdate { number, update: told }),
            // These messages are not valid in this direction of a session.
            Message::Hello(_)
            | Message::Welcome(_)
            | Message::Refused(_)
            | Message::Join(_)
            | Message::Joined(_)
            | Message::Renew(_)
            | Message::Renewed(_)
            | Message::Raft(_)
            | Message::Register(_)
            | Message::Report(_)
            | Message::Restarting
            | Message::ShuttingDown
            | Message::Ping(_)
            | Message::Forward(_)
            | Message::Forwarded(_)
            | Message::LogsRequest(_)
            | Message::Logs(_)
            | Message::LogsEnd
            | Message::CheckImages(_)
            | Message::ImagesStale(_)
            | Message::ExecRequest(_)
            | Message::VolumeNames(_)
            | Message::Exec(_) => None,
        };
        if heard.is_some_and(|heard| !self.shared.try_send_event(heard)) {
            self.end();
        }
    }

    fn end(&self) {
        if self.ended.try_send(()).is_err() {
            log::trace!("the session ends already");
        }
    }
}
