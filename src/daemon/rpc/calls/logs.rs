//! Remote task logs: serves this node's logs to managers and requests logs from other nodes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use async_channel::Sender;
use skep_base::error_chain;
use skep_base::id::NodeId;
use skep_host::peers::{AuthorizedCall, Connection, ConnectionError};
use skep_model::protocol::peer::{Call, LOG_TASKS_MAX, LogsRequest, Message, Refusal};

use super::dial;
use crate::executor::logs::{Batch, BatchStatus, LocalLogs, LogMessage, error_text};
use crate::rpc::{RpcClient, Shared};

/// Maximum concurrent log streams served. Each occupies a thread while it reads.
pub(crate) const SERVED_MAX: usize = 8;

/// How long one read waits for new lines.
const READ_TIMEOUT: Duration = Duration::from_millis(200);

/// Keepalive interval for an idle stream. Shorter than the client's idle timeout.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Streams logs to a manager until they end or it disconnects.
pub(super) async fn serve(
    shared: Arc<Shared>,
    accepted: AuthorizedCall,
) -> Result<(), ConnectionError> {
    let Some(_permit) = shared.logs_served.try_acquire() else {
        let text = format!("this node reads logs for {SERVED_MAX} users already");
        accepted.refuse(Refusal::Busy(text)).await;
        return Ok(());
    };
    let mut call = accepted.welcome().await?;
    let Message::LogsRequest(request) = call.receive_request().await? else { return Ok(()) };
    let sender = &mut call.connection.sender;
    if request.tasks.len() > LOG_TASKS_MAX {
        let text = format!("logs of at most {LOG_TASKS_MAX} tasks are read at once");
        return sender.send(&Message::Refused(Refusal::Other(text))).await;
    }
    let runtime = Arc::clone(&shared.runtime);
    let opened = smol::unblock(move || LocalLogs::open(&runtime, &request)).await;
    let mut next = opened.map(|logs| (logs, Batch::default()));
    let (mut last_sent, mut is_live) = (Instant::now(), false);
    loop {
        let (mut logs, _) = match next {
            Ok(next) => next,
            Err(err) => {
                return sender.send(&Message::Refused(Refusal::Other(error_text(&err)))).await;
            }
        };
        next = smol::unblock(move || {
            let batch = logs.batch(READ_TIMEOUT)?;
            Ok((logs, batch))
        })
        .await;
        let Ok((_, Batch { lines, status: then })) = &mut next else { continue };
        if !lines.is_empty() {
            last_sent = Instant::now();
            sender.send(&Message::Logs(std::mem::take(lines))).await?;
        }
        match then {
            BatchStatus::More => {}
            // The first empty batch marks the end of the backlog. Later ones are keepalives.
            BatchStatus::Idle if is_live && last_sent.elapsed() < KEEPALIVE_INTERVAL => {}
            BatchStatus::Idle => {
                (is_live, last_sent) = (true, Instant::now());
                sender.send(&Message::Logs(Vec::new())).await?;
            }
            BatchStatus::Finished => {
                sender.send(&Message::LogsEnd).await?;
                call.connection.sender.close().await;
                return Ok(());
            }
        }
    }
}

impl RpcClient {
    /// Requests logs from a node and forwards them to `messages` until they end or it is closed.
    pub(crate) fn logs(&self, node: NodeId, request: LogsRequest, messages: Sender<LogMessage>) {
        self.spawn(move |shared| fetch(shared, node, request, messages));
    }
}

async fn fetch(
    shared: Arc<Shared>,
    node: NodeId,
    request: LogsRequest,
    messages: Sender<LogMessage>,
) {
    let outcome = async {
        let mut connection = match dial(&shared, node, Call::Logs).await {
            Ok(connection) => connection,
            Err(error) => return LogMessage::Failed(error.to_string()),
        };
        match relay(&mut connection, request, &messages).await {
            Ok(()) => LogMessage::Finished,
            Err(err) => LogMessage::Failed(error_chain::format(&err)),
        }
    };
    let last = outcome.await;
    let sent = messages.send(last).await;
    log_unsent!(debug, sent, "the reader of the logs of node {node} has disconnected");
}

async fn relay(
    connection: &mut Connection,
    request: LogsRequest,
    messages: &Sender<LogMessage>,
) -> Result<(), ConnectionError> {
    connection.sender.send(&Message::LogsRequest(request)).await?;
    loop {
        match connection.receiver.receive().await? {
            Message::Logs(lines) => {
                if messages.send(LogMessage::Lines(lines)).await.is_err() {
                    return Ok(());
                }
            }
            Message::LogsEnd => return Ok(()),
            other => return Err(ConnectionError::Unexpected(other.kind())),
        }
    }
}
