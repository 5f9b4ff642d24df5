//! The way to another manager's consensus: dialled anew whenever it breaks. And how any manager is called.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use async_io::Timer;

use super::{Book, Heard, Links, Order, Shared};
use crate::base::chain;
use crate::base::id::NodeId;
use crate::base::time::Span;
use crate::host::peers::{DialError, Dialled, Drain, Expected, PORT, ResolveError, resolve};
use crate::logic::raft::{codec, io as raft};
use crate::model::peer::{Call, ManagerAddress, Message, Refusal};

/// The wait before a manager that could not be called is called again; it doubles.
const RETRY_MIN: Duration = Duration::from_millis(100);

/// The longest.
const RETRY_MAX: Duration = Duration::from_secs(1);

/// Before one that was a manager, and calls as one still, is heard again: its call has failed, or it was told.
const HEAR_AGAIN: Span = Span::from_secs(5);
const TOLD_FOR: Span = Span::from_secs(60);

/// The epoch that a cluster begins with: nobody is of an older one.
const FIRST_EPOCH: u64 = 1;

impl Links {
    /// Tells another manager's consensus something. May be lost.
    pub(in crate::daemon) fn raft(&self, to: NodeId, message: &raft::Message) {
        let bytes = match codec::encode_message(message) {
            Ok(bytes) => bytes,
            Err(err) => return log::error!("a message to node {to}: {}", chain::text(&err)),
        };
        let sent = match self.outboxes.get(&to) {
            Some(outbox) => outbox.push(&Message::Raft(bytes)),
            None if message.body == raft::Body::GivenUp && message.epoch > FIRST_EPOCH => {
                self.order(Order::GivenUp { node: to, bytes })
            }
            None => false,
        };
        if !sent {
            log::trace!("a message to the consensus of node {to} is dropped");
        }
    }
}

/// Carries what the drain gives, until its outbox is gone.
pub(super) async fn keep(shared: Arc<Shared>, node: NodeId, drain: Drain) {
    let (mut wait, mut hurried) = (RETRY_MIN, false);
    while !drain.is_over() {
        let address = shared.book().managers.get(&node).cloned();
        let Some(address) = address else { return };
        let manager = ManagerAddress { node, address };
        let dialled = Box::pin(dial(&shared, &manager, Call::Raft));
        let mut opened = shared.book().incoming(node).opened;
        // An incoming connection shows that the manager is back, so a pending SYN or a retry wait
        // is cut short. Only once: two managers that dial at the same time must both finish.
        let has_called = |book: &Book| !hurried && book.incoming(node).opened != opened;
        let dialled = shared.unless(has_called, dialled).await;
        hurried = dialled.is_none();
        match dialled {
            None => continue,
            Some(Ok(Dialled { connection, .. })) => {
                wait = RETRY_MIN;
                drain.clear();
                log::info!("connected to the manager of node {node}");
                let losses = shared.book().incoming(node).after_loss;
                shared.tell(Heard::Reachable { peer: node }).await;
                let is_stale = |book: &Book| book.incoming(node).after_loss != losses;
                let carried = Box::pin(connection.carry(&drain, |_nothing| {}));
                match shared.unless(is_stale, carried).await {
                    None => continue,
                    Some(Ok(())) => return,
                    Some(Err(err)) => {
                        log::info!("the manager of node {node}: {}", chain::text(&err));
                    }
                }
                opened = shared.book().incoming(node).opened;
            }
            Some(Err(err)) => log::debug!("the manager of node {node}: {}", chain::text(&err)),
        }
        // What waits is old by then.
        drain.clear();
        shared
            .unless(|book| book.incoming(node).opened != opened, async { Timer::after(wait).await })
            .await;
        wait = (wait * 2).min(RETRY_MAX);
    }
}

/// Where a manager was reached last, where gossip says that it is, and who has knocked.
pub(super) async fn addresses(
    shared: &Shared,
    manager: &ManagerAddress,
) -> Result<Vec<SocketAddr>, ResolveError> {
    let port = manager.address.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
    let (hint, knocked) = {
        let book = shared.book();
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

/// Calls a manager where it may be.
pub(super) async fn dial(
    shared: &Shared,
    manager: &ManagerAddress,
    call: Call,
) -> Result<Dialled, CallError> {
    reach(shared, manager, call == Call::Session, async |address, expected| {
        shared.endpoint.dial(address, expected, call).await
    })
    .await
}

/// Makes a call to a manager where it may be. Where another node answers and `any` manager will do, that one is
/// asked: all that were known may have been replaced while this node was off. It may also be of a majority that was
/// given up, so it cannot say that this node was removed.
pub(super) async fn reach<T>(
    shared: &Shared,
    manager: &ManagerAddress,
    any: bool,
    make: impl AsyncFn(SocketAddr, Expected) -> Result<T, DialError>,
) -> Result<T, CallError> {
    let mut failed = CallError::NoAddress;
    let mut places = addresses(shared, manager).await?;
    for expected in [Expected::Node(manager.node), Expected::AnyManager] {
        let mut others = Vec::new();
        for address in places {
            match Box::pin(make(address, expected)).await {
                Ok(made) => return Ok(made),
                Err(DialError::Refused { refusal: Refusal::Removed, .. })
                    if matches!(expected, Expected::AnyManager) => {}
                // It is the right one, and has said where to ask: a guess has nothing to add.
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

/// A manager that is none any more, or was removed, wants to talk with consensus, and is not heard. But it may be of
/// an epoch that is over and not know, and lead what is left of a majority that was given up. Consensus tells that
/// to all who are of an older epoch than its own, so also to who says a word of none.
pub(super) fn hear_former(shared: &Shared, node: NodeId, from: IpAddr) {
    {
        let (mut book, now) = (shared.book(), shared.clock.mono());
        book.callers.insert(node, from);
        book.former.retain(|_, until| now < *until);
        if book.former.contains_key(&node) {
            return;
        }
        book.former.insert(node, now + HEAR_AGAIN);
    }
    let word = raft::Message { epoch: 0, term: 0, body: raft::Body::HeartbeatReply { read: 0 } };
    let Ok(bytes) = codec::encode_message(&word) else { return };
    if !shared.try_tell(Heard::Peer { from: node, bytes }) {
        log::debug!("node {node} is a manager no more, and is told so when it calls again");
    }
}

/// Calls a manager that has called and is none any more, and tells it what consensus has to say: that its epoch
/// is over. Whether that is true for it, its own consensus decides.
pub(super) async fn tell_given_up(shared: Arc<Shared>, node: NodeId, bytes: Vec<u8>) {
    let address = {
        let book = shared.book();
        let Some(ip) = book.callers.get(&node).copied() else { return };
        // Where it listens is not known here any more: at the port of this one, most likely.
        let port = book.advertise.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        SocketAddr::new(ip, port.unwrap_or(PORT))
    };
    let dialled = shared.endpoint.dial(address, Expected::Former(node), Call::Raft);
    match Box::pin(dialled).await {
        Ok(Dialled { mut connection, .. }) => {
            match connection.sender.send(&Message::Raft(bytes)).await {
                Ok(()) => {
                    log::debug!("node {node} was a manager, and is told which epoch this is");
                    shared.book().former.insert(node, shared.clock.mono() + TOLD_FOR);
                    connection.sender.close().await;
                }
                Err(err) => log::debug!("node {node}: {}", chain::text(&err)),
            }
        }
        Err(err) => log::debug!("node {node}, which was a manager: {}", chain::text(&err)),
    }
}

/// Why a manager cannot be called.
#[derive(Debug, thiserror::Error)]
pub(super) enum CallError {
    /// Its address cannot be used.
    #[error(transparent)]
    Resolve(#[from] ResolveError),
    /// The call failed.
    #[error(transparent)]
    Dial(#[from] DialError),
    /// No manager is known.
    #[error("no manager is known that could be called")]
    NoAddress,
}
