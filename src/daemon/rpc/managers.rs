//! Outgoing Raft connections, redialled whenever they fail, and the dialling logic for all requests
//! to managers.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use async_io::Timer;
use skep_base::id::NodeId;
use skep_base::time::Span;
use skep_host::peers::{
    DialError, ExpectedPeer, OutboxReceiver, OutgoingCall, PORT, ResolveError, resolve,
};
use skep_model::protocol::peer::{Call, ManagerAddress, Message, Refusal};
use skep_raft::{codec, io as raft};

use super::{ManagerDirectory, RpcEvent, Shared};

/// Initial delay of the exponential redial backoff.
const RETRY_MIN: Duration = Duration::from_millis(100);

const RETRY_MAX: Duration = Duration::from_secs(1);

/// How long a former manager's connections are ignored: after an attempt to notify it, and after a
/// successful notification.
const FORMER_RETRY_DELAY: Span = Span::from_secs(5);
const FORMER_NOTIFIED_DELAY: Span = Span::from_secs(60);

/// Sends the messages from `outbox_rx`, redialling as needed, until its outbox is dropped.
pub(super) async fn maintain_raft_connection(
    shared: Arc<Shared>,
    node: NodeId,
    outbox_rx: OutboxReceiver,
) {
    let (mut wait, mut redialled_early) = (RETRY_MIN, false);
    while !outbox_rx.is_closed() {
        let address = shared.directory.lock().managers.get(&node).cloned();
        let Some(address) = address else { return };
        let manager = ManagerAddress { node, address };
        let dialled = Box::pin(dial(&shared, &manager, Call::Raft));
        let mut opened = shared.directory.lock().incoming(node).opened;
        // An incoming connection shows that the manager is back, so a pending SYN or a retry wait
        // is cut short. Only once: two managers that dial at the same time must both finish.
        let has_connected = |directory: &ManagerDirectory| {
            !redialled_early && directory.incoming(node).opened != opened
        };
        let dialled = shared.unless_obsolete(has_connected, dialled).await;
        redialled_early = dialled.is_none();
        match dialled {
            None => continue,
            Some(Ok(OutgoingCall { connection, .. })) => {
                wait = RETRY_MIN;
                outbox_rx.clear();
                log::info!("connected to the manager of node {node}");
                let losses = shared.directory.lock().incoming(node).after_loss;
                shared.send_event(RpcEvent::Reachable { peer: node }).await;
                let is_stale =
                    |directory: &ManagerDirectory| directory.incoming(node).after_loss != losses;
                let result = Box::pin(connection.drive(&outbox_rx, |_nothing| {}));
                match shared.unless_obsolete(is_stale, result).await {
                    None => continue,
                    Some(Ok(())) => return,
                    Some(Err(err)) => log_chain!(info, err, "the manager of node {node}"),
                }
                opened = shared.directory.lock().incoming(node).opened;
            }
            Some(Err(err)) => {
                log_chain!(debug, err, "the manager of node {node}")
            }
        }
        // Queued messages would be stale by the time of the next connection.
        outbox_rx.clear();
        shared
            .unless_obsolete(|directory| directory.incoming(node).opened != opened, async {
                Timer::after(wait).await
            })
            .await;
        wait = (wait * 2).min(RETRY_MAX);
    }
}

/// A manager's candidate addresses: its last known one, the gossip hint, the source of the last
/// announcement, and those of the names by which this node has joined.
pub(super) async fn addresses(
    shared: &Shared,
    manager: &ManagerAddress,
) -> Result<Vec<SocketAddr>, ResolveError> {
    let port = manager.address.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
    let guesses: Vec<SocketAddr> = {
        let directory = shared.directory.lock();
        let hint = directory.hints.addresses.get(&manager.node).copied();
        let announced =
            directory.announced_from.map(|ip| SocketAddr::new(ip, port.unwrap_or(PORT)));
        hint.into_iter().chain(announced).chain(directory.named.iter().copied()).collect()
    };
    let known = resolve(&manager.address).await;
    if guesses.is_empty() {
        return known;
    }
    let mut addresses = known.unwrap_or_default();
    for guess in guesses {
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
    call_any_address(shared, manager, false, async |address, expected| {
        shared.endpoint.dial(address, expected, call).await
    })
    .await
}

/// Sends a request to a manager, trying each candidate address. If a different node answers and
/// `any` is set, that manager is used, because all known managers may have been replaced while this
/// node was offline. Its claim that this node was removed is ignored, since it may have been left
/// behind by `--force-new-cluster`.
pub(super) async fn call_any_address<T>(
    shared: &Shared,
    manager: &ManagerAddress,
    any: bool,
    send: impl AsyncFn(SocketAddr, ExpectedPeer) -> Result<T, DialError>,
) -> Result<T, CallError> {
    let mut failed = CallError::NoAddress;
    let mut candidates = addresses(shared, manager).await?;
    for expected in [ExpectedPeer::Node(manager.node), ExpectedPeer::AnyManager] {
        let mut others = Vec::new();
        for address in candidates {
            match Box::pin(send(address, expected)).await {
                Ok(response) => return Ok(response),
                Err(DialError::Refused { refusal: Refusal::Removed, .. })
                    if matches!(expected, ExpectedPeer::AnyManager) => {}
                // A manager without a leader may be left over from before a restore, and the other
                // node that has answered may be the new leader.
                Err(
                    err @ DialError::Refused {
                        refusal: Refusal::NotLeader { leader: None }, ..
                    },
                ) => {
                    failed = err.into();
                    if !matches!(expected, ExpectedPeer::AnyManager) {
                        break;
                    }
                }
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
        candidates = others;
    }
    Err(failed)
}

/// Handles a rejected Raft connection from a demoted or removed manager. It may be unaware that its
/// epoch has ended and still lead the managers left behind by `--force-new-cluster`. Raft notifies
/// any sender from an older epoch, so this injects a message from it with epoch 0.
pub(super) fn handle_former_manager(shared: &Shared, node: NodeId, from: IpAddr) {
    {
        let (mut directory, now) = (shared.directory.lock(), shared.clock.mono());
        directory.callers.insert(node, from);
        directory.former.retain(|_, until| now < *until);
        if directory.former.contains_key(&node) {
            return;
        }
        directory.former.insert(node, now + FORMER_RETRY_DELAY);
    }
    let heartbeat =
        raft::Message { epoch: 0, term: 0, body: raft::Body::HeartbeatReply { read: 0 } };
    let Ok(bytes) = codec::encode_message(&heartbeat) else { return };
    if !shared.try_send_event(RpcEvent::Raft { from: node, bytes }) {
        log::debug!("former manager {node} will be notified when it connects again");
    }
}

/// Connects to a former manager and delivers Raft's notice that its epoch has ended. The
/// recipient's Raft decides whether that applies to it.
pub(super) async fn send_stale_epoch(shared: Arc<Shared>, node: NodeId, bytes: Vec<u8>) {
    let address = {
        let directory = shared.directory.lock();
        let Some(ip) = directory.callers.get(&node).copied() else { return };
        // Its port is no longer known, so assume the same as this node's.
        let port = directory.advertise.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        SocketAddr::new(ip, port.unwrap_or(PORT))
    };
    let dialled = shared.endpoint.dial(address, ExpectedPeer::Former(node), Call::Raft);
    match Box::pin(dialled).await {
        Ok(OutgoingCall { mut connection, .. }) => {
            match connection.sender.send(&Message::Raft(bytes)).await {
                Ok(()) => {
                    log::debug!("notified former manager {node} of the current epoch");
                    shared
                        .directory
                        .lock()
                        .former
                        .insert(node, shared.clock.mono() + FORMER_NOTIFIED_DELAY);
                    connection.sender.close().await;
                }
                Err(err) => log_chain!(debug, err, "node {node}"),
            }
        }
        Err(err) => log_chain!(debug, err, "node {node}, which was a manager"),
    }
}

/// Why a manager could not be reached.
#[derive(Debug, thiserror::Error)]
pub(super) enum CallError {
    #[error(transparent)]
    Resolve(#[from] ResolveError),
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error("no manager address is known")]
    NoAddress,
}
