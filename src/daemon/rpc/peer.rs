//! Outgoing Raft connections, redialled whenever they fail, and the dialling logic for all requests
//! to managers.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use async_io::Timer;

use super::{ManagerDirectory, Order, Rpc, RpcEvent, Shared};
use crate::base::error_chain;
use crate::base::id::NodeId;
use crate::base::time::Span;
use crate::host::peers::{
    DialError, ExpectedPeer, OutboxReceiver, OutgoingCall, PORT, ResolveError, resolve,
};
use crate::logic::raft::{codec, io as raft};
use crate::model::protocol::peer::{Call, ManagerAddress, Message, Refusal};

/// Initial delay of the exponential redial backoff.
const RETRY_MIN: Duration = Duration::from_millis(100);

const RETRY_MAX: Duration = Duration::from_secs(1);

/// How long a former manager's connections are ignored: after an attempt to notify it, and after a
/// successful notification.
const HEAR_AGAIN: Span = Span::from_secs(5);
const TOLD_FOR: Span = Span::from_secs(60);

/// The epoch of a new cluster. No manager can have an older one.
const FIRST_EPOCH: u64 = 1;

impl Rpc {
    /// Sends a Raft message to another manager. Delivery is not guaranteed.
    pub(in crate::daemon) fn raft(&self, to: NodeId, message: &raft::Message) {
        let bytes = match codec::encode_message(message) {
            Ok(bytes) => bytes,
            Err(err) => {
                return log::error!(
                    "cannot send a message to node {to}: {}",
                    error_chain::format(&err)
                );
            }
        };
        let sent = match self.outboxes.get(&to) {
            Some(outbox) => outbox.push(&Message::Raft(bytes)),
            None if message.body == raft::Body::StaleEpoch && message.epoch > FIRST_EPOCH => {
                self.order(Order::GivenUp { node: to, bytes })
            }
            None => false,
        };
        if !sent {
            log::trace!("a message to the consensus of node {to} is dropped");
        }
    }
}

/// Sends the messages from `drain`, redialling as needed, until its outbox is dropped.
pub(super) async fn keep(shared: Arc<Shared>, node: NodeId, drain: OutboxReceiver) {
    let (mut wait, mut hurried) = (RETRY_MIN, false);
    while !drain.is_closed() {
        let address = shared.directory().managers.get(&node).cloned();
        let Some(address) = address else { return };
        let manager = ManagerAddress { node, address };
        let dialled = Box::pin(dial(&shared, &manager, Call::Raft));
        let mut opened = shared.directory().incoming(node).opened;
        // An incoming connection shows that the manager is back, so a pending SYN or a retry wait
        // is cut short. Only once: two managers that dial at the same time must both finish.
        let has_called = |book: &ManagerDirectory| !hurried && book.incoming(node).opened != opened;
        let dialled = shared.unless_obsolete(has_called, dialled).await;
        hurried = dialled.is_none();
        match dialled {
            None => continue,
            Some(Ok(OutgoingCall { connection, .. })) => {
                wait = RETRY_MIN;
                drain.clear();
                log::info!("connected to the manager of node {node}");
                let losses = shared.directory().incoming(node).after_loss;
                shared.send_event(RpcEvent::Reachable { peer: node }).await;
                let is_stale = |book: &ManagerDirectory| book.incoming(node).after_loss != losses;
                let carried = Box::pin(connection.drive(&drain, |_nothing| {}));
                match shared.unless_obsolete(is_stale, carried).await {
                    None => continue,
                    Some(Ok(())) => return,
                    Some(Err(err)) => {
                        log::info!("the manager of node {node}: {}", error_chain::format(&err));
                    }
                }
                opened = shared.directory().incoming(node).opened;
            }
            Some(Err(err)) => {
                log::debug!("the manager of node {node}: {}", error_chain::format(&err))
            }
        }
        // Queued messages would be stale by the time of the next connection.
        drain.clear();
        shared
            .unless_obsolete(|book| book.incoming(node).opened != opened, async {
                Timer::after(wait).await
            })
            .await;
        wait = (wait * 2).min(RETRY_MAX);
    }
}

/// A manager's candidate addresses: its last known one, the gossip hint and the source of the last
/// knock.
pub(super) async fn addresses(
    shared: &Shared,
    manager: &ManagerAddress,
) -> Result<Vec<SocketAddr>, ResolveError> {
    let port = manager.address.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
    let (hint, knocked) = {
        let book = shared.directory();
        (book.hints.addresses.get(&manager.node).copied(), book.knocked)
    };
    let knocked = knocked.map(|ip| SocketAddr::new(ip, port.unwrap_or(PORT)));
    let known = resolve(&manager.address).await;
    if hint.or(knocked).is_none() {
        return known;
    }
    let mut addresses = known.unwrap_or_default();
    for guess in hint.into_iter().chain(knocked) {
        if !addresses.contains(&guess) {
            addresses.push(guess);
        }
    }
    Ok(addresses)
}

/// Connects to a manager, trying each candidate address.
pub(super) async fn dial(
    shared: &Shared,
    manager: &ManagerAddress,
    call: Call,
) -> Result<OutgoingCall, CallError> {
    reach(shared, manager, call == Call::Session, async |address, expected| {
        shared.endpoint.dial(address, expected, call).await
    })
    .await
}

/// Sends a request to a manager, trying each candidate address. If a different node answers and
/// `any` is set, that manager is used, because all known managers may have been replaced while this
/// node was offline. Its claim that this node was removed is ignored, since it may have been left
/// behind by `--force-new-cluster`.
pub(super) async fn reach<T>(
    shared: &Shared,
    manager: &ManagerAddress,
    any: bool,
    make: impl AsyncFn(SocketAddr, ExpectedPeer) -> Result<T, DialError>,
) -> Result<T, CallError> {
    let mut failed = CallError::NoAddress;
    let mut places = addresses(shared, manager).await?;
    for expected in [ExpectedPeer::Node(manager.node), ExpectedPeer::AnyManager] {
        let mut others = Vec::new();
        for address in places {
            match Box::pin(make(address, expected)).await {
                Ok(made) => return Ok(made),
                Err(DialError::Refused { refusal: Refusal::Removed, .. })
                    if matches!(expected, ExpectedPeer::AnyManager) => {}
                // The manager itself responded, so the other candidate addresses are irrelevant.
                Err(err @ DialError::Refused { .. }) => return Err(err.into()),
                Err(err) => {
                    if any && matches!(err, DialError::OtherNode { .. }) {
                        others.push(address);
                    }
                    failed = err.into();
                }
            }
        }
        places = others;
    }
    Err(failed)
}

/// Handles a rejected Raft connection from a demoted or removed manager. It may be unaware that its
/// epoch has ended and still lead the managers left behind by `--force-new-cluster`. Raft notifies
/// any sender from an older epoch, so this injects a message from it with epoch 0.
pub(super) fn hear_former(shared: &Shared, node: NodeId, from: IpAddr) {
    {
        let (mut book, now) = (shared.directory(), shared.clock.mono());
        book.callers.insert(node, from);
        book.former.retain(|_, until| now < *until);
        if book.former.contains_key(&node) {
            return;
        }
        book.former.insert(node, now + HEAR_AGAIN);
    }
    let word = raft::Message { epoch: 0, term: 0, body: raft::Body::HeartbeatReply { read: 0 } };
    let Ok(bytes) = codec::encode_message(&word) else { return };
    if !shared.try_send_event(RpcEvent::Raft { from: node, bytes }) {
        log::debug!("node {node} is a manager no more, and is told so when it calls again");
    }
}

/// Connects to a former manager and delivers Raft's notice that its epoch has ended. The
/// recipient's Raft decides whether that applies to it.
pub(super) async fn tell_given_up(shared: Arc<Shared>, node: NodeId, bytes: Vec<u8>) {
    let address = {
        let book = shared.directory();
        let Some(ip) = book.callers.get(&node).copied() else { return };
        // Its port is no longer known, so assume the same as this node's.
        let port = book.advertise.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        SocketAddr::new(ip, port.unwrap_or(PORT))
    };
    let dialled = shared.endpoint.dial(address, ExpectedPeer::Former(node), Call::Raft);
    match Box::pin(dialled).await {
        Ok(OutgoingCall { mut connection, .. }) => {
            match connection.sender.send(&Message::Raft(bytes)).await {
                Ok(()) => {
                    log::debug!("node {node} was a manager, and is told which epoch this is");
                    shared.directory().former.insert(node, shared.clock.mono() + TOLD_FOR);
                    connection.sender.close().await;
                }
                Err(err) => log::debug!("node {node}: {}", error_chain::format(&err)),
            }
        }
        Err(err) => log::debug!("node {node}, which was a manager: {}", error_chain::format(&err)),
    }
}

/// Why a manager could not be reached.
#[derive(Debug, thiserror::Error)]
pub(super) enum CallError {
    #[error(transparent)]
    Resolve(#[from] ResolveError),
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error("no manager is known that could be called")]
    NoAddress,
}
