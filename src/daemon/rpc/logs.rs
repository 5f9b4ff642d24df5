//! Remote task logs: serves this node's logs to managers and requests logs from other nodes.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use async_channel::Sender;

use super::Shared;
use crate::base::error_chain;
use crate::base::id::NodeId;
use crate::daemon::executor::logs::{Batch, BatchStatus, LocalLogs, LogMessage, error_text};
use crate::host::peers::{AuthorizedCall, Connection, ConnectionError, ExpectedPeer, resolve};
use crate::model::protocol::peer::{Call, LOG_TASKS_MAX, LogsRequest, Message, Refusal};

/// Maximum concurrent log streams served. Each occupies a thread while it reads.
const SERVED_MAX: usize = 8;

/// How long one read waits for new lines.
const WAIT: Duration = Duration::from_millis(200);

/// Keepalive interval for an idle stream. Shorter than the client's idle timeout.
const SIGN_EVERY: Duration = Duration::from_secs(1);

/// A permit to serve one stream, released on drop.
struct Permit(Arc<Shared>);

impl Permit {
    fn take(shared: &Arc<Shared>) -> Option<Self> {
        let before = shared.logs_served.fetch_add(1, Ordering::AcqRel);
        let place = Self(Arc::clone(shared));
        (before < SERVED_MAX).then_some(place)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.logs_served.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Streams logs to a manager until they end or it disconnects.
pub(super) async fn serve(
    shared: Arc<Shared>,
    accepted: AuthorizedCall,
) -> Result<(), ConnectionError> {
    let Some(_place) = Permit::take(&shared) else {
        let text = format!("this node reads logs for {SERVED_MAX} users already");
        accepted.refuse(Refusal::Busy(text)).await;
        return Ok(());
    };
    let mut welcomed = accepted.welcome().await?;
    let Message::LogsRequest(asked) = welcomed.receive_request().await? else { return Ok(()) };
    let sender = &mut welcomed.connection.sender;
    if asked.tasks.len() > LOG_TASKS_MAX {
        let text = format!("logs of at most {LOG_TASKS_MAX} tasks are read at once");
        return sender.send(&Message::Refused(Refusal::Other(text))).await;
    }
    let runtime = Arc::clone(&shared.runtime);
    let opened = smol::unblock(move || LocalLogs::open(&runtime, &asked)).await;
    let mut next = opened.map(|logs| (logs, Batch::default()));
    let (mut signed, mut is_live) = (Instant::now(), false);
    loop {
        let (mut logs, _) = match next {
            Ok(next) => next,
            Err(err) => {
                return sender.send(&Message::Refused(Refusal::Other(error_text(&err)))).await;
            }
        };
        next = smol::unblock(move || {
            let batch = logs.batch(WAIT)?;
            Ok((logs, batch))
        })
        .await;
        let Ok((_, Batch { lines, status: then })) = &mut next else { continue };
        if !lines.is_empty() {
            signed = Instant::now();
            sender.send(&Message::Logs(std::mem::take(lines))).await?;
        }
        match then {
            BatchStatus::More => {}
            // The first empty batch marks the end of the backlog. Later ones are keepalives.
            BatchStatus::Idle if is_live && signed.elapsed() < SIGN_EVERY => {}
            BatchStatus::Idle => {
                (is_live, signed) = (true, Instant::now());
                sender.send(&Message::Logs(Vec::new())).await?;
            }
            BatchStatus::Finished => {
                sender.send(&Message::LogsEnd).await?;
                welcomed.connection.sender.close().await;
                return Ok(());
            }
        }
    }
}

/// Requests logs from a node and forwards them to `said` until they end or it is closed.
pub(super) async fn ask(
    shared: Arc<Shared>,
    node: NodeId,
    address: String,
    asked: LogsRequest,
    said: Sender<LogMessage>,
) {
    let heard = async {
        let mut connection = match dial(&shared, node, &address, Call::Logs).await {
            Ok(connection) => connection,
            Err(why) => return LogMessage::Failed(why),
        };
        match pass_on(&mut connection, asked, &said).await {
            Ok(()) => LogMessage::Finished,
            Err(err) => LogMessage::Failed(error_chain::format(&err)),
        }
    };
    let last = heard.await;
    if said.send(last).await.is_err() {
        log::debug!("nobody listens to the logs of node {node} any more");
    }
}

/// Connects to a node, trying each address that `address` resolves to.
pub(super) async fn dial(
    shared: &Shared,
    node: NodeId,
    address: &str,
    call: Call,
) -> Result<Connection, String> {
    let mut failed = "it has no address".to_owned();
    for address in resolve(address).await.map_err(|err| error_chain::format(&err))? {
        let dialled = shared.endpoint.dial(address, ExpectedPeer::Member(node), call);
        match Box::pin(dialled).await {
            Ok(dialled) => return Ok(dialled.connection),
            Err(err) => failed = error_chain::format(&err),
        }
    }
    Err(failed)
}

async fn pass_on(
    connection: &mut Connection,
    asked: LogsRequest,
    said: &Sender<LogMessage>,
) -> Result<(), ConnectionError> {
    connection.sender.send(&Message::LogsRequest(asked)).await?;
    loop {
        match connection.receiver.receive().await? {
            Message::Logs(lines) => {
                if said.send(LogMessage::Lines(lines)).await.is_err() {
                    return Ok(());
                }
            }
            Message::LogsEnd => return Ok(()),
            other => return Err(ConnectionError::Unexpected(other.kind())),
        }
    }
}
