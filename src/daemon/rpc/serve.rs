//! Accepts connections from other nodes and serves their requests, mostly by passing them to the
//! event loop.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::obey::Tasks;
use super::{RpcEvent, Shared, peer};
use crate::base::error_chain;
use crate::base::id::NodeId;
use crate::host::peers::{
    AuthorizedCall, ConnectionError, FORWARD_IDLE_TIMEOUT, HandshakeError, Incoming, IncomingCall,
    Listener, Outbox,
};
use crate::logic::manager::wire::REPORT_BYTES_MAX;
use crate::model::protocol::peer::{Call, Caller, CloseReason, Message, Refusal, Registration};

/// Limit on the total size of reports queued for the event loop; one report may overshoot it. A
/// node that sends another loses its session and resends its full state in the next one.
const REPORTS_BYTES_MAX: usize = 16 << 20;

/// Limit on one session's messages queued for the event loop, so that a single node cannot fill the
/// shared queue. A node that exceeds it loses its session.
const WORDS_MAX: usize = 512;

/// A token that counts one of a session's queued messages until it is dropped.
#[derive(Clone, Debug, Default)]
pub(in crate::daemon) struct Word(Arc<()>);

impl Word {
    fn waiting(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }
}

/// A report queued for the event loop. Counts against the limits until it is dropped.
#[derive(Debug)]
pub(in crate::daemon) struct Waiting {
    pub(in crate::daemon) bytes: Vec<u8>,
    all: Arc<AtomicUsize>,
    _word: Word,
}

impl Waiting {
    /// Returns `None` if a limit is exceeded.
    fn new(all: &Arc<AtomicUsize>, word: &Word, bytes: Vec<u8>) -> Option<Self> {
        let before = all.fetch_add(bytes.len(), Ordering::Relaxed);
        let waiting = Self { bytes, all: Arc::clone(all), _word: word.clone() };
        (before <= REPORTS_BYTES_MAX && word.waiting() <= WORDS_MAX).then_some(waiting)
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.all.fetch_sub(self.bytes.len(), Ordering::Relaxed);
    }
}

/// Accepts connections until the thread exits and serves each in its own task. The listener's
/// permits limit their number.
pub(super) async fn accept(shared: Arc<Shared>, listener: Listener, tasks: Tasks) {
    loop {
        let incoming = listener.accept().await;
        tasks.spawn(serve(Arc::clone(&shared), incoming, tasks.clone()));
    }
}

async fn serve(shared: Arc<Shared>, incoming: Incoming, tasks: Tasks) {
    let from = incoming.address();
    let accepted = match incoming.handshake().await {
        Ok(accepted) => accepted,
        Err(err) => {
            shared.directory().knock(from.ip().to_canonical());
            if let HandshakeError::FormerManager { node, .. } = err {
                peer::hear_former(&shared, node, from.ip());
            }
            return log::debug!("{from}: {}", error_chain::format(&err));
        }
    };
    let caller = accepted.caller.map(|it| (it.identity.node, it));
    let served = match (accepted.call, caller) {
        (Call::Join, _) => join(&shared, accepted, from).await,
        (Call::Renew, Some((node, _))) => renew(&shared, accepted, node).await,
        (Call::Raft, Some((node, _))) => raft(&shared, accepted, node).await,
        (Call::Session, Some((_, caller))) => session(&shared, accepted, caller, from).await,
        (Call::Forward, Some((node, _))) => forward(&shared, accepted, node).await,
        (Call::Logs | Call::Exec | Call::Images, Some((node, _)))
            if !shared.directory().is_known(node) =>
        {
            accepted.refuse(Refusal::ManagerNeeded).await;
            Ok(())
        }
        (Call::Logs, Some(_)) => super::logs::serve(Arc::clone(&shared), accepted).await,
        (Call::Images, Some(_)) => super::images::serve(&shared, accepted).await,
        (Call::Exec, Some(_)) => super::exec::serve(shared, accepted, &tasks).await,
        (Call::Volumes, Some((node, _))) => super::volumes::serve(&shared, accepted, node).await,
        (_, None) => {
            accepted.refuse(Refusal::CertificateNeeded).await;
            Ok(())
        }
    };
    if let Err(err) = served {
        log::debug!("{from}: {}", error_chain::format(&err));
    }
}

/// Completes the handshake if this manager is the leader, otherwise redirects the caller.
async fn led(
    shared: &Shared,
    accepted: AuthorizedCall,
) -> Result<Option<IncomingCall>, ConnectionError> {
    if shared.directory().leads {
        return accepted.welcome().await.map(Some);
    }
    accepted.refuse(shared.not_leader()).await;
    Ok(None)
}

/// Converts the event loop's response, or its absence, to a message.
fn answered<T>(
    answer: Result<Result<T, Refusal>, async_channel::RecvError>,
    message: impl FnOnce(T) -> Message,
) -> Message {
    match answer {
        Ok(Ok(answer)) => message(answer),
        Ok(Err(refusal)) => Message::Refused(refusal),
        Err(async_channel::RecvError) => {
            Message::Refused(Refusal::Busy("it has just stopped being the leader".to_owned()))
        }
    }
}

async fn join(
    shared: &Shared,
    accepted: AuthorizedCall,
    from: SocketAddr,
) -> Result<(), ConnectionError> {
    let Some(mut welcomed) = led(shared, accepted).await? else { return Ok(()) };
    let Message::Join(join) = welcomed.receive_request().await? else { return Ok(()) };
    let (answer, comes) = async_channel::bounded(1);
    shared
        .send_event(RpcEvent::JoinRequest { join: Box::new(join), from, responder: answer })
        .await;
    welcomed.respond(&answered(comes.recv().await, Message::Joined)).await
}

async fn renew(
    shared: &Shared,
    accepted: AuthorizedCall,
    node: NodeId,
) -> Result<(), ConnectionError> {
    let Some(mut welcomed) = led(shared, accepted).await? else { return Ok(()) };
    let Message::Renew(csr) = welcomed.receive_request().await? else { return Ok(()) };
    let (answer, comes) = async_channel::bounded(1);
    shared.send_event(RpcEvent::RenewRequest { node, csr, responder: answer }).await;
    welcomed.respond(&answered(comes.recv().await, Message::Renewed)).await
}

async fn raft(
    shared: &Shared,
    accepted: AuthorizedCall,
    from: NodeId,
) -> Result<(), ConnectionError> {
    if !shared.directory().is_manager {
        let text = "this node is not a manager".to_owned();
        accepted.refuse(Refusal::Other(text)).await;
        return Ok(());
    }
    shared.directory().callers.insert(from, accepted.address.ip());
    let welcomed = accepted.welcome().await?;
    let number = shared.directory().incoming.entry(from).or_default().open();
    shared.watch.notify();
    // Nothing is sent in this direction. The outbox only keeps the connection open.
    let (outbox, drain) = Outbox::new(welcomed.connection.level());
    let carried = welcomed.connection.drive(&drain, |message| {
        if let Message::Raft(bytes) = message
            && !shared.try_send_event(RpcEvent::Raft { from, bytes })
        {
            log::debug!("what the consensus of node {from} says is dropped: too much waits");
        }
    });
    let carried = carried.await;
    drop(outbox);
    if !matches!(carried, Err(ConnectionError::Timeout(_))) {
        shared.directory().incoming.entry(from).or_default().close(number);
    }
    carried
}

async fn session(
    shared: &Shared,
    accepted: AuthorizedCall,
    caller: Caller,
    from: SocketAddr,
) -> Result<(), ConnectionError> {
    let (node, role) = (caller.identity.node, caller.identity.role);
    let certified = caller.certificate;
    let Some(mut welcomed) = led(shared, accepted).await? else { return Ok(()) };
    let present = match welcomed.connection.receiver.receive().await? {
        Message::Register(present) => Box::new(present),
        Message::ShuttingDown => {
            shared.send_event(RpcEvent::Withdrawn { node }).await;
            return Ok(());
        }
        _other => return Ok(()),
    };
    let number = shared.next_session_number();
    let (outbox, drain) = Outbox::new(welcomed.connection.level());
    // The event loop owns the only outbox and closes the session by dropping it.
    shared
        .send_event(RpcEvent::SessionRequested {
            node,
            number,
            role,
            certificate: certified,
            registration: present,
            from,
            outbox,
        })
        .await;
    let (ended, end) = async_channel::bounded(1);
    let end_now = |why: &str| {
        log::warn!("closing the session of node {node}: {why}");
        if ended.try_send(()).is_err() {
            log::trace!("it ends already");
        }
    };
    let (mut parts, mut parting, word) = (Vec::new(), CloseReason::Silent, Word::default());
    let carried = welcomed.connection.drive(&drain, |message| {
        let heard = match message {
            // A queued message already proves liveness.
            Message::Ping(_) if word.waiting() > 0 => return,
            Message::Ping(_) => RpcEvent::Heartbeat { node, number, _permit: word.clone() },
            Message::Part(bytes) if parts.len() + bytes.len() <= REPORT_BYTES_MAX => {
                return parts.extend_from_slice(&bytes);
            }
            Message::Report(bytes) => {
                parts.extend_from_slice(&bytes);
                match Waiting::new(&shared.reports, &word, std::mem::take(&mut parts)) {
                    Some(report) => RpcEvent::Report { node, number, report },
                    None => return end_now("its reports wait already"),
                }
            }
            Message::Register(Registration { description, .. }) => {
                RpcEvent::Described { node, number, description }
            }
            Message::Restarting => return parting = CloseReason::Restart,
            Message::ShuttingDown => return parting = CloseReason::Shutdown,
            other => return end_now(&format!("it says what it may not, kind {}", other.kind().0)),
        };
        if !shared.try_send_event(heard) {
            end_now("too much waits");
        }
    });
    let overrun = async {
        if end.recv().await.is_err() {
            std::future::pending::<()>().await;
        }
        Ok(())
    };
    let carried = smol::future::or(carried, overrun).await;
    shared.send_event(RpcEvent::SessionClosed { node, number, reason: parting }).await;
    carried
}

async fn forward(
    shared: &Shared,
    accepted: AuthorizedCall,
    from: NodeId,
) -> Result<(), ConnectionError> {
    let mut welcomed = accepted.welcome().await?;
    loop {
        let connection = &mut welcomed.connection;
        let Message::Forward(bytes) =
            connection.receiver.receive_within(FORWARD_IDLE_TIMEOUT).await?
        else {
            return Ok(());
        };
        let (answer, comes) = async_channel::bounded(1);
        shared.send_event(RpcEvent::ForwardRequest { from, bytes, responder: answer }).await;
        let Ok(bytes) = comes.recv().await else { return Ok(()) };
        connection.sender.send(&Message::Forwarded(bytes)).await?;
    }
}
