//! Both ends of [`Call::Images`]: a manager asks a node whether its tasks run a stale image.

use std::collections::BTreeMap;
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};

use skep_base::error_chain;
use skep_base::id::{NodeId, TaskId};
use skep_host::peers::{AuthorizedCall, ConnectionError};
use skep_model::protocol::peer::{Call, Message, Refusal};

use super::dial;
use crate::rpc::{RpcClient, Shared};

/// How long a service update waits for nodes to check their images.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Responds to one request.
pub(super) async fn serve(
    shared: &Shared,
    accepted: AuthorizedCall,
) -> Result<(), ConnectionError> {
    let mut call = accepted.welcome().await?;
    let Message::CheckImages(tasks) = call.receive_request().await? else { return Ok(()) };
    let response = match check_locally(shared, tasks).await {
        Ok(stale) => Message::ImagesStale(stale),
        Err(text) => Message::Refused(Refusal::Other(text)),
    };
    call.respond(&response).await
}

impl RpcClient {
    /// Asks each node whether one of its `tasks` runs an image that its tag no longer refers to.
    /// Blocks. The result omits nodes that fail or do not respond in time.
    pub fn stale_images(&self, tasks: BTreeMap<NodeId, Vec<TaskId>>) -> BTreeMap<NodeId, bool> {
        let deadline = Instant::now() + TIMEOUT;
        let (reply, replies) = sync_channel(tasks.len());
        for (node, tasks) in tasks {
            let reply = reply.clone();
            self.spawn(move |shared| async move {
                match request(&shared, node, tasks).await {
                    Ok(is_stale) if reply.try_send((node, is_stale)).is_ok() => {}
                    Ok(_) => log::warn!("node {node} checked its images too late"),
                    Err(reason) => log::warn!("cannot check the images of node {node}: {reason}"),
                }
            });
        }
        drop(reply);
        let next = || replies.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok();
        std::iter::from_fn(next).collect()
    }
}

async fn request(shared: &Shared, node: NodeId, tasks: Vec<TaskId>) -> Result<bool, String> {
    if node == shared.node {
        return check_locally(shared, tasks).await;
    }
    let text = |err: ConnectionError| error_chain::format(&err);
    let mut connection = dial(shared, node, Call::Images).await?;
    connection.sender.send(&Message::CheckImages(tasks)).await.map_err(text)?;
    match connection.receiver.receive().await.map_err(text)? {
        Message::ImagesStale(is_stale) => Ok(is_stale),
        other => Err(text(ConnectionError::Unexpected(other.kind()))),
    }
}

async fn check_locally(shared: &Shared, tasks: Vec<TaskId>) -> Result<bool, String> {
    let stale_images = shared.stale_images.clone();
    smol::unblock(move || stale_images.any(&tasks)).await
}
