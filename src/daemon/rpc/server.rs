//! Accepts connections from other nodes and serves their requests, mostly by passing them to the
//! event loop.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use skep_base::id::NodeId;
use skep_host::peers::{
    AuthorizedCall, ConnectionError, FORWARD_IDLE_TIMEOUT, HandshakeError, Incoming, IncomingCall,
    Listener, Outbox,
};
use skep_logic::dispatcher::io::SessionId;
use skep_logic::manager::wire::REPORT_BYTES_MAX;
use skep_model::protocol::peer::{Call, Caller, CloseReason, Message, Refusal, Registration};

use super::thread::Tasks;
use super::{IncomingSession, NodeEvent, RpcEvent, Shared, calls, managers};

/// Limit on the total size of reports queued for the event loop; one report may overshoot it. A
/// node that sends another loses its session and resends its full state in the next one.
const REPORTS_BYTES_MAX: usize = 16 << 20;

/// Limit on one session's messages queued for the event loop, so that a single node cannot fill the
/// shared queue. A node that exceeds it loses its session.
const QUEUED_MESSAGES_MAX: usize = 512;

/// A token that counts one of a session's queued messages until it is dropped.
#[derive(Clone, Debug, Default)]
pub(crate) struct QueuePermit(Arc<()>);

impl QueuePermit {
    fn queued(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }
}

/// A report queued for the event loop. Counts against the limits until it is dropped.
#[derive(Debug)]
pub(crate) struct QueuedReport {
    pub(crate) bytes: Vec<u8>,
    total_bytes: Arc<AtomicUsize>,
    _permit: QueuePermit,
}

impl QueuedReport {
    /// Returns `None` if a limit is exceeded.
    fn new(total_bytes: &Arc<AtomicUsize>, permit: &QueuePermit, bytes: Vec<u8>) -> Option<Self> {
        let before = total_bytes.fetch_add(bytes.len(), Ordering::Relaxed);
        let queued = Self { bytes, total_bytes: Arc::clone(total_bytes), _permit: permit.clone() };
        (before <= REPORTS_BYTES_MAX && permit.queued() <= QUEUED_MESSAGES_MAX).then_some(queued)
    }
}

impl Drop for QueuedReport {
    fn drop(&mut self) {
        self.total_bytes.fetch_sub(self.bytes.len(), Ordering::Relaxed);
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
            shared.directory.lock().record_announcement(from.ip().to_canonical());
            if let HandshakeError::FormerManager { node, .. } = err {
                managers::handle_former_manager(&shared, node, from.ip());
            }
            return log_chain!(debug, err, "{from}");
        }
    };
    let caller = accepted.caller.map(|it| (it.identity.node, it));
    let served = match (accepted.call, caller) {
        (Call::Join, _) => join(&shared, accepted, from).await,
        (Call::Renew, Some((node, _))) => renew(&shared, accepted, node).await,
        (Call::Raft, Some((node, _))) => raft(&shared, accepted, node).await,
        (Call::Session, Some((_, caller))) => session(&shared, accepted, caller, from).await,
        (Call::Forward, Some((node, _))) => forward(&shared, accepted, node).await,
        (_, Some((node, _))) => calls::serve(shared, accepted, node, &tasks).await,
        (_, None) => {
            accepted.refuse(Refusal::CertificateNeeded).await;
            Ok(())
        }
    };
    log_err_chain!(debug, served, "{from}");
}

/// Completes the handshake if this manager is the leader, otherwise redirects the caller.
async fn accept_as_leader(
    shared: &Shared,
    accepted: AuthorizedCall,
) -> Result<Option<IncomingCall>, ConnectionError> {
    if shared.directory.lock().is_leader {
        return accepted.welcome().await.map(Some);
    }
    accepted.refuse(shared.not_leader()).await;
    Ok(None)
}

/// Converts the event loop's response, or its absence, to a message.
fn to_message<T>(
    responder: Result<Result<T, Refusal>, async_channel::RecvError>,
    message: impl FnOnce(T) -> Message,
) -> Message {
    match responder {
        Ok(Ok(responder)) => message(responder),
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
    let Some(mut call) = accept_as_leader(shared, accepted).await? else { return Ok(()) };
    let Message::Join(join) = call.receive_request().await? else { return Ok(()) };
    let request = |responder| RpcEvent::JoinRequest { join: Box::new(join), from, responder };
    call.respond(&to_message(shared.ask(request).await, Message::Joined)).await
}

async fn renew(
    shared: &Shared,
    accepted: AuthorizedCall,
    node: NodeId,
) -> Result<(), ConnectionError> {
    let Some(mut call) = accept_as_leader(shared, accepted).await? else { return Ok(()) };
    let Message::Renew(csr) = call.receive_request().await? else { return Ok(()) };
    let request = |responder| RpcEvent::RenewRequest { node, csr, responder };
    call.respond(&to_message(shared.ask(request).await, Message::Renewed)).await
}

async fn raft(
    shared: &Shared,
    accepted: AuthorizedCall,
    from: NodeId,
) -> Result<(), ConnectionError> {
    if !shared.directory.lock().is_manager {
        let text = "this node is not a manager".to_owned();
        accepted.refuse(Refusal::Other(text)).await;
        return Ok(());
    }
    shared.directory.lock().callers.insert(from, accepted.address.ip());
    let call = accepted.welcome().await?;
    let number = shared.directory.lock().incoming.entry(from).or_default().open();
    shared.watch.notify();
    // Nothing is sent in this direction. The outbox only keeps the connection open.
    let (outbox, outbox_rx) = Outbox::new(call.connection.level());
    let result = call.connection.drive(&outbox_rx, |message| {
        if let Message::Raft(bytes) = message
            && !shared.try_send_event(RpcEvent::Raft { from, bytes })
        {
            log::debug!("dropped a Raft message from node {from}: the event queue is full");
        }
    });
    let result = result.await;
    drop(outbox);
    if !matches!(result, Err(ConnectionError::Timeout(_))) {
        shared.directory.lock().incoming.entry(from).or_default().close(number);
    }
    result
}

async fn session(
    shared: &Shared,
    accepted: AuthorizedCall,
    caller: Caller,
    from: SocketAddr,
) -> Result<(), ConnectionError> {
    let (node, role) = (caller.identity.node, caller.identity.role);
    let certificate = caller.certificate;
    let Some(mut call) = accept_as_leader(shared, accepted).await? else { return Ok(()) };
    let registration = match call.connection.receiver.receive().await? {
        // This daemon has dialled itself around an election.
        Message::Register(own) if own.instance == shared.instance => return Ok(()),
        Message::Register(registration) => registration,
        Message::ShuttingDown => {
            shared.send_event(RpcEvent::Withdrawn { node }).await;
            return Ok(());
        }
        _other => return Ok(()),
    };
    let id = SessionId { node, number: shared.next_session_number() };
    let (outbox, outbox_rx) = Outbox::new(call.connection.level());
    // The event loop owns the only outbox and closes the session by dropping it.
    let session = IncomingSession { role, certificate, registration, source: from, outbox };
    shared.send_event(RpcEvent::Node(id, NodeEvent::Opened(Box::new(session)))).await;
    let (close_tx, close_rx) = async_channel::bounded(1);
    let close = |reason: &str| {
        log::warn!("closing the session of node {node}: {reason}");
        log_unsent!(trace, close_tx.try_send(()), "the session is already closing");
    };
    let (mut parts, mut close_reason, permit) =
        (Vec::new(), CloseReason::Silent, QueuePermit::default());
    let renews_leases = || shared.clock.mono() < *shared.renews_leases_until.lock();
    let result = call.connection.drive_with_pongs_if(&outbox_rx, renews_leases, |message| {
        let event = match message {
            Message::Ping(_) => {
                let untaken = shared.pings.lock().insert(node, (id, shared.clock.mono()));
                // A queued message already wakes the event loop.
                if untaken.is_none() || permit.queued() > 0 {
                    return;
                }
                NodeEvent::PingsPending { _permit: permit.clone() }
            }
            Message::Part(bytes) if parts.len() + bytes.len() <= REPORT_BYTES_MAX => {
                return parts.extend_from_slice(&bytes);
            }
            Message::Report(bytes) => {
                parts.extend_from_slice(&bytes);
                match QueuedReport::new(&shared.reports, &permit, std::mem::take(&mut parts)) {
                    Some(report) => NodeEvent::Report(report),
                    None => return close("too many of its reports are queued"),
                }
            }
            Message::Register(Registration { description, .. }) => {
                NodeEvent::Description(description)
            }
            Message::PingInterval(interval) => NodeEvent::PingInterval(interval),
            Message::Load(text) => NodeEvent::Load(text),
            Message::Restarting => return close_reason = CloseReason::Restart,
            Message::ShuttingDown => return close_reason = CloseReason::Shutdown,
            other => {
                return close(&format!("it sent an unexpected message of kind {}", other.kind().0));
            }
        };
        if !shared.try_send_event(RpcEvent::Node(id, event)) {
            close("the event queue is full");
        }
    });
    let overrun = async {
        if close_rx.recv().await.is_err() {
            std::future::pending::<()>().await;
        }
        Ok(())
    };
    let result = smol::future::or(result, overrun).await;
    shared.send_event(RpcEvent::Node(id, NodeEvent::Closed(close_reason))).await;
    result
}

async fn forward(
    shared: &Shared,
    accepted: AuthorizedCall,
    from: NodeId,
) -> Result<(), ConnectionError> {
    let mut call = accepted.welcome().await?;
    loop {
        let connection = &mut call.connection;
        let Message::Forward(bytes) =
            connection.receiver.receive_within(FORWARD_IDLE_TIMEOUT).await?
        else {
            return Ok(());
        };
        let request = |responder| RpcEvent::ForwardRequest { from, bytes, responder };
        let Ok(bytes) = shared.ask(request).await else { return Ok(()) };
        connection.sender.send(&Message::Forwarded(bytes)).await?;
    }
}
