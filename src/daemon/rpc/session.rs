//! Maintains this node's session connection: finds the leader and receives its assignments and
//! updates.
//!
//! While this node's manager is the leader there is no session, and the worker receives updates
//! directly.
//!
//! A node that the managers reject as removed stops its tasks, which already run elsewhere, and
//! keeps their data until the user runs `leave`. A node that the store does not know stops nothing,
//! because the store may have been restored from an older backup.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use async_channel::Receiver;
use async_io::Timer;
use skep_base::error_chain;
use skep_base::id::NodeId;
use skep_base::time::{Span, Time};
use skep_host::peers::{
    Connection, ConnectionError, DialError, Outbox, OutboxReceiver, OutgoingCall, with_timeout,
};
use skep_logic::manager::wire::{self, ASSIGNMENTS_BYTES_MAX};
use skep_model::protocol::peer::{Call, ManagerAddress, Message, Refusal, Registration};
use smol::future::or;

use super::calls::{local_state, reachability};
use super::directory::SessionLeader;
use super::managers::{self, CallError};
use super::renewal;
use super::{LeaderEvent, ManagerDirectory, RpcEvent, Shared};
use crate::node_info;
use crate::outage::ELECTION_TIME;

/// Delay between attempts to find the leader.
const RETRY_DELAY: Duration = Duration::from_millis(300);

/// The fewest attempts to find the leader in one ping interval.
const METERED_ATTEMPTS_PER_PING: u32 = 5;

/// Reconnect delay after a session closed cleanly.
const RECONNECT_DELAY: Duration = Duration::from_millis(20);

/// Maximum of the exponential backoff after a rejected session. Also the delay after a manager
/// reported this node as removed.
const REFUSED_DELAY_MAX: Duration = Duration::from_secs(10);

/// A session that the event loop closes within this time is short. After `SHORT_SESSIONS_MAX` short sessions
/// in a row, reconnecting backs off.
const SHORT_SESSION: Span = Span::from_secs(1);
const SHORT_SESSIONS_MAX: u32 = 5;

/// Limit on the reachability probe before the first registration, which the leader awaits for 5 s.
const FIRST_PROBE_TIMEOUT: Duration = Duration::from_millis(4_200);

/// Maximum number of leader redirects per attempt.
const REDIRECTS_MAX: usize = 4;

/// Encodes the node's description for a new session. If it is too long, the leader rejects the
/// session with an error.
fn description(shared: &Shared, level: u32) -> Vec<u8> {
    let mut description = node_info::cached_description(&shared.description, &shared.data_store);
    description.outbound_only = shared.directory.lock().outbound_only;
    description.provisional = shared.provisional.get();
    shared.directory.lock().sent_description = Some(Arc::new(description.clone()));
    wire::encode_description(&description, level).unwrap_or_default()
}

impl Shared {
    /// Passes the current ping interval to the session.
    pub(super) fn announce_ping_interval(&self) {
        let interval = self.ping_interval.lock();
        log_unsent!(
            trace,
            self.ping_intervals.0.force_send(*interval),
            "the RPC thread has stopped"
        );
    }
}

/// Finds the leader and maintains a session with it until the thread exits.
pub(super) async fn maintain(shared: Arc<Shared>, changes: Receiver<()>) {
    let (mut attempt, mut backoff) = (0, Backoff::default());
    let (mut restarted, mut hinted) = (true, None);
    loop {
        let directory = shared.directory.lock().clone();
        restarted &= !directory.is_leader;
        let is_only_manager = directory.is_manager && directory.managers.is_empty();
        if directory.shutting_down || directory.is_leader || is_only_manager {
            shared.outage.end();
            if changes.recv().await.is_err() {
                return;
            }
            continue;
        }
        // On even attempts `connect_to_leader` follows the hint. A new hint is tried first.
        if std::mem::replace(&mut hinted, directory.hints.leader) != directory.hints.leader {
            attempt += attempt % 2;
        }
        shared.outage.record_attempt();
        let wait = match connect_to_leader(&shared, &directory, &mut attempt).await {
            Ok(leader) => {
                let restarted = std::mem::take(&mut restarted);
                backoff.after(run(&shared, &directory, &changes, leader, restarted).await)
            }
            Err(refusal @ Refusal::Removed) => {
                shared.outage.end();
                shared.send_event(RpcEvent::SessionRefused(refusal)).await;
                REFUSED_DELAY_MAX
            }
            Err(_) => retry_delay(&shared),
        };
        pause(&shared, &directory, &changes, wait).await;
    }
}

/// A metered worker slows down as its outage lasts.
fn retry_delay(shared: &Shared) -> Duration {
    let longest = shared.ping_interval.lock().as_std() / METERED_ATTEMPTS_PER_PING;
    (shared.outage.duration() / 8).min(longest).max(RETRY_DELAY)
}

/// How a session ended.
#[derive(Clone, Copy)]
enum SessionEnd {
    /// This node closed it. `short` if the event loop did so within [`SHORT_SESSION`].
    Closed {
        short: bool,
    },
    Refused,
    Failed,
}

/// Counts the sessions in a row that were refused or short.
#[derive(Default)]
struct Backoff {
    refused: u32,
    short: u32,
}

impl Backoff {
    /// The delay before the next session.
    fn after(&mut self, end: SessionEnd) -> Duration {
        let refused = std::mem::take(&mut self.refused);
        match end {
            SessionEnd::Closed { short } => {
                self.short = if short { self.short + 1 } else { 0 };
                if self.short < SHORT_SESSIONS_MAX { RECONNECT_DELAY } else { REFUSED_DELAY_MAX }
            }
            SessionEnd::Refused => {
                self.refused = refused.saturating_add(1);
                (RETRY_DELAY * 2_u32.saturating_pow(refused)).min(REFUSED_DELAY_MAX)
            }
            SessionEnd::Failed => RETRY_DELAY,
        }
    }
}

/// Registers with the leader and passes its messages to the event loop until the session ends.
async fn run(
    shared: &Shared,
    directory: &ManagerDirectory,
    changes: &Receiver<()>,
    (peer, connection): (SessionLeader, Connection),
    restarted: bool,
) -> SessionEnd {
    let leader = peer.node;
    // A redirect leads back here if this node won the election during the dial. The end of such a
    // session would make the leader mark its own node as lost.
    if leader == shared.node && shared.directory.lock().is_leader {
        return SessionEnd::Failed;
    }
    let number = shared.next_session_number();
    let (outbox, outbox_rx) = Outbox::new(connection.level());
    let can_probe = !directory.is_manager;
    if !can_probe {
        shared.directory.lock().outbound_only = None;
    }
    // Without an earlier result, the first description awaits one. Otherwise the managers would
    // stop relaying for a moment after each reboot.
    let is_outbound_only = reachability::refresh_lan_address(shared, peer);
    let has_probed =
        can_probe && restarted && !is_outbound_only && probe_before_registering(shared, peer).await;
    let (description, advertise) =
        (description(shared, outbox.level()), directory.advertise.clone());
    let (fence, instance) = (shared.directory.lock().fence, shared.instance);
    let registration = Registration { description, advertise, restarted, fence, instance };
    if !outbox.push(&Message::Register(registration)) {
        return SessionEnd::Failed;
    }
    shared.directory.lock().session_leader = Some(leader);
    shared.send_event(RpcEvent::Leader(number, LeaderEvent::Connected { leader, outbox })).await;
    let (reset_tx, reset) = async_channel::bounded(1);
    let mut receiver = SessionReceiver::new(shared, number, reset_tx);
    let started_at = shared.clock.mono();
    let closed = async {
        Box::pin(receiver.drive(connection, &outbox_rx)).await?;
        Ok(shared.clock.mono().since(started_at) < SHORT_SESSION)
    };
    let stale = async {
        until_stale(shared, leader, directory.renewals, changes, &reset).await.map(|()| false)
    };
    let probes = async {
        if can_probe {
            reachability::monitor(shared, peer, has_probed).await
        } else {
            pending().await
        }
    };
    let end = match or(or(closed, stale), Box::pin(probes)).await {
        Ok(short) => {
            log::info!("the session with the leader ended");
            SessionEnd::Closed { short }
        }
        Err(ConnectionError::Refused(refusal)) => {
            shared.outage.end();
            log::warn!("the leader refuses this node's session: {refusal}");
            shared.send_event(RpcEvent::SessionRefused(refusal)).await;
            if can_probe {
                Box::pin(offer_local_state(shared, peer)).await;
            }
            SessionEnd::Refused
        }
        Err(err) => {
            log_chain!(info, err, "the session with the leader ended");
            let context = format!("the session with {} ended", peer.address);
            shared.outage.record_failure(&peer.address, error_chain::with_context(&context, &err));
            SessionEnd::Failed
        }
    };
    shared.send_event(RpcEvent::Leader(number, LeaderEvent::Disconnected)).await;
    end
}

/// Returns whether the probe had a result in time.
async fn probe_before_registering(shared: &Shared, leader: SessionLeader) -> bool {
    with_timeout(FIRST_PROBE_TIMEOUT, reachability::probe(shared, leader)).await.flatten().is_some()
}

/// The leader of a restored cluster refuses a session until it has read the node's tasks. It cannot
/// connect to an outbound-only worker to do so.
async fn offer_local_state(shared: &Shared, leader: SessionLeader) {
    reachability::probe(shared, leader).await;
    if shared.directory.lock().outbound_only.is_some()
        && let Err(err) = local_state::offer(shared, leader).await
    {
        log::debug!("the leader has not read this node's tasks: {err}");
    }
}

/// Waits before the next attempt, unless the leader or the hints differ from those in `directory`.
async fn pause(
    shared: &Shared,
    directory: &ManagerDirectory,
    changes: &Receiver<()>,
    wait: Duration,
) {
    let timeout = async {
        Timer::after(wait).await;
    };
    let changed = async {
        while changes.recv().await.is_ok() {
            let now = shared.directory.lock();
            if now.is_leader || now.leader != directory.leader || now.hints != directory.hints {
                return;
            }
        }
    };
    or(timeout, changed).await;
}

/// Connects to the leader, as named by this node's manager or by a redirect from any manager.
async fn connect_to_leader(
    shared: &Shared,
    directory: &ManagerDirectory,
    attempt: &mut usize,
) -> Result<(SessionLeader, Connection), Refusal> {
    let none = || Refusal::NotLeader { leader: None };
    let any = || {
        let (node, address) =
            directory.managers.iter().nth(*attempt % directory.managers.len().max(1))?;
        Some(ManagerAddress { node: *node, address: address.clone() })
    };
    // Follow the gossip hint only on every other attempt, since it may be false or unreachable.
    let hinted = directory.hints.leader.filter(|_| attempt.is_multiple_of(2));
    let hinted = hinted.and_then(|node| {
        Some(ManagerAddress { node, address: directory.managers.get(&node)?.clone() })
    });
    let mut next = directory.leader().or(hinted).or_else(any);
    if directory.managers.is_empty() {
        next = directory.guess_manager(shared.node, attempt.is_multiple_of(2));
    }
    *attempt = attempt.wrapping_add(1);
    for _redirect in 0..REDIRECTS_MAX {
        let manager = next.take().ok_or_else(none)?;
        let dial = managers::call_any_address(shared, &manager, true, async |address, expected| {
            let record =
                |err: &DialError| shared.outage.record_failure(&address, error_chain::format(err));
            let call = shared.endpoint.dial(address, expected, Call::Session).await;
            Ok((address, call.inspect_err(record)?))
        });
        let dialled =
            shared.unless_obsolete(|now| now.has_new_leader(directory), Box::pin(dial)).await;
        match dialled.ok_or_else(none)? {
            Ok((address, OutgoingCall { server, connection })) => {
                let node = server.identity.node;
                log::info!("opened a session with the leader, node {node}");
                return Ok((SessionLeader { node, address }, connection));
            }
            Err(CallError::Dial(DialError::Refused {
                refusal: Refusal::NotLeader { leader },
                ..
            })) => {
                // If this node stays the leader for the others, it is a clone of the leader. The
                // refused session lets the leader report that.
                let may_be_clone = shared.outage.duration() >= ELECTION_TIME;
                next =
                    leader.filter(|it| *it != manager && (it.node != shared.node || may_be_clone));
            }
            Err(CallError::Dial(DialError::Refused { refusal: Refusal::Expired, .. })) => {
                log::warn!("this node's certificate has expired; renewing it");
                renewal::renew_now(shared, renewal::Issuers::Any).await;
            }
            Err(CallError::Dial(DialError::Refused { refusal: Refusal::Removed, .. })) => {
                return Err(Refusal::Removed);
            }
            Err(CallError::Resolve(err)) => {
                shared.outage.record_failure(&manager.address, error_chain::format(&err));
            }
            Err(err) => log_chain!(debug, err, "node {}", manager.node),
        }
    }
    Err(none())
}

/// Returns when the session must be replaced by a new one.
async fn until_stale(
    shared: &Shared,
    leader_id: NodeId,
    renewals: u64,
    changes: &Receiver<()>,
    reset: &Receiver<()>,
) -> Result<(), ConnectionError> {
    let stale = async {
        while changes.recv().await.is_ok() {
            let directory = shared.directory.lock();
            let other =
                directory.is_manager && directory.leader.is_some_and(|leader| leader != leader_id);
            if directory.is_leader || directory.renewals != renewals || other {
                return;
            }
        }
    };
    let overrun = async {
        if reset.recv().await.is_ok() {
            log::warn!("the event queue is full; restarting the session");
        }
    };
    or(stale, overrun).await;
    Ok(())
}

/// Handles a session's incoming messages.
struct SessionReceiver<'a> {
    shared: &'a Shared,
    number: u64,
    /// The origin of ping timestamps.
    started_at: Time,
    has_received: bool,
    /// The chunks received so far of a multi-part assignment or mesh update.
    parts: Vec<u8>,
    /// Signals that the session must be reset.
    ended: async_channel::Sender<()>,
}

impl<'a> SessionReceiver<'a> {
    fn new(shared: &'a Shared, number: u64, ended: async_channel::Sender<()>) -> Self {
        Self {
            shared,
            number,
            started_at: shared.clock.mono(),
            has_received: false,
            parts: Vec::new(),
            ended,
        }
    }

    async fn drive(
        &mut self,
        connection: Connection,
        outbox: &OutboxReceiver,
    ) -> Result<(), ConnectionError> {
        let shared = self.shared;
        let receive = |message| self.receive(message);
        shared.announce_ping_interval();
        connection.drive_with_intervals(outbox, &shared.ping_intervals.1, receive).await
    }

    fn receive(&mut self, message: Message) {
        let number = self.number;
        if !std::mem::replace(&mut self.has_received, true) {
            self.shared.outage.end();
        }
        let event = match message {
            Message::Pong(sent_ms) => {
                let at = self.started_at + Span::from_millis(sent_ms);
                Some(LeaderEvent::HeartbeatAck(at.min(self.shared.clock.mono())))
            }
            Message::Part(bytes) => {
                if self.parts.len() + bytes.len() > ASSIGNMENTS_BYTES_MAX {
                    return self.reset();
                }
                self.parts.extend_from_slice(&bytes);
                None
            }
            Message::Assign(bytes) => {
                let mut payload = std::mem::take(&mut self.parts);
                payload.extend_from_slice(&bytes);
                Some(LeaderEvent::Assignments(payload))
            }
            Message::Mesh(bytes) => {
                let mut payload = std::mem::take(&mut self.parts);
                payload.extend_from_slice(&bytes);
                Some(LeaderEvent::Mesh(payload))
            }
            Message::SessionUpdate(update) => Some(LeaderEvent::Update(update)),
            // The connection has already rejected every kind that a leader may not send.
            _ => None,
        };
        if event.is_some_and(|event| !self.shared.try_send_event(RpcEvent::Leader(number, event))) {
            self.reset();
        }
    }

    fn reset(&self) {
        log_unsent!(trace, self.ended.try_send(()), "the session is already closing");
    }
}
