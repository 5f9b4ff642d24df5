//! Both ends of [`Call::Images`]: a manager asks a node whether its tasks run a stale image.

use std::sync::Arc;
use std::sync::mpsc::SyncSender;

use super::dial;
use crate::base::error_chain;
use crate::base::id::{NodeId, TaskId};
use crate::daemon::rpc::{RpcClient, Shared};
use crate::host::peers::{AuthorizedCall, ConnectionError};
use crate::model::protocol::peer::{Call, Message, Refusal};

/// Responds to one request.
pub(super) async fn serve(
    shared: &Shared,
    accepted: AuthorizedCall,
) -> Result<(), ConnectionError> {
    let mut call = accepted.welcome().await?;
    let Message::CheckImages(tasks) = call.receive_request().await? else { return Ok(()) };
    let stale_images = shared.stale_images.clone();
    let response = match smol::unblock(move || stale_images.any(&tasks)).await {
        Ok(stale) => Message::ImagesStale(stale),
        Err(text) => Message::Refused(Refusal::Other(text)),
    };
    call.respond(&response).await
}

impl RpcClient {
    /// Asks a node whether `tasks` run a stale image. `reply` receives nothing if that fails.
    pub(crate) fn check_images(
        &self,
        node: NodeId,
        tasks: Vec<TaskId>,
        reply: SyncSender<(NodeId, bool)>,
    ) {
        self.spawn(move |shared| request(shared, node, tasks, reply));
    }
}

async fn request(
    shared: Arc<Shared>,
    node: NodeId,
    tasks: Vec<TaskId>,
    reply: SyncSender<(NodeId, bool)>,
) {
    let exchange = async {
        let text = |err: ConnectionError| error_chain::format(&err);
        let mut connection = dial(&shared, node, Call::Images).await?;
        connection.sender.send(&Message::CheckImages(tasks)).await.map_err(text)?;
        let response = connection.receiver.receive().await.map_err(text)?;
        let Message::ImagesStale(stale) = response else {
            return Err(text(ConnectionError::Unexpected(response.kind())));
        };
        reply.try_send((node, stale)).map_err(|_closed| "the response came too late".to_owned())
    };
    if let Err(reason) = exchange.await {
        log::warn!("cannot check the images of node {node}: {reason}");
    }
}
