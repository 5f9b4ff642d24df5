//! The RPC with which a node under disk pressure asks a manager which of its images are needed.

use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use skep_base::error_chain;
use skep_base::id::NodeId;
use skep_host::peers::{AuthorizedCall, ConnectionError};
use skep_logic::command::Command;
use skep_logic::command::Reply;
use skep_logic::image_gc::cluster;
use skep_model::image::collection::{ImageNames, ImageUses};
use skep_model::protocol::peer::{Call, Message, Refusal};

use super::{dial_manager, inventory};
use crate::rpc::{RpcClient, RpcEvent, Shared};

/// The most queries that a manager serves at once. Further ones wait, because the nodes of a
/// cluster tend to fill their disks during the same update.
pub(crate) const SERVED_MAX: usize = 8;

/// How long a manager waits for its linearizable read.
const READ_TIMEOUT: Duration = Duration::from_secs(4);

/// How long a node waits for the response, which may include a survey of all nodes.
const TIMEOUT: Duration = Duration::from_secs(12);

impl RpcClient {
    /// Asks this node's own manager or, on a worker, the leader. Blocks for at most [`TIMEOUT`].
    pub(crate) fn query_image_uses(&self, images: Vec<ImageNames>) -> Result<ImageUses, String> {
        let (reply_tx, response) = sync_channel(1);
        self.spawn(async move |shared: Arc<Shared>| {
            let is_manager = shared.directory.lock().is_manager;
            let uses = if is_manager {
                evaluate(&shared, shared.node, &images).await
            } else {
                request(&shared, images).await
            };
            let sent = reply_tx.try_send(uses);
            log_unsent!(debug, sent, "the response about images in use came too late");
        });
        response.recv_timeout(TIMEOUT).map_err(|_timeout| "the request timed out".to_owned())?
    }
}

async fn request(shared: &Shared, images: Vec<ImageNames>) -> Result<ImageUses, String> {
    let mut connection = dial_manager(shared, Call::ImageUses).await?;
    match connection.request(&Message::ImageNames(images), TIMEOUT).await {
        Ok(Message::ImageUses(uses)) => Ok(uses),
        Ok(other) => Err(ConnectionError::Unexpected(other.kind()).to_string()),
        Err(error) => Err(error_chain::format(&error)),
    }
}

/// Responds with subsets of the images in the request. A worker can thus confirm a name that it
/// guesses, but cannot list the cluster's images.
pub(super) async fn serve(
    shared: &Shared,
    accepted: AuthorizedCall,
    node: NodeId,
) -> Result<(), ConnectionError> {
    let _permit = shared.image_use_queries.acquire().await;
    let mut call = accepted.welcome().await?;
    let Message::ImageNames(images) = call.receive_request().await? else { return Ok(()) };
    let response = match evaluate(shared, node, &images).await {
        Ok(uses) => Message::ImageUses(uses),
        Err(reason) => Message::Refused(Refusal::Busy(reason)),
    };
    call.respond(&response).await
}

async fn evaluate(
    shared: &Shared,
    node: NodeId,
    images: &[ImageNames],
) -> Result<ImageUses, String> {
    let (reply_tx, read) = sync_channel(1);
    shared.send_event(RpcEvent::Submit { command: Box::new(Command::Read), reply_tx }).await;
    let Ok(Ok(Reply::View(view))) = smol::unblock(move || read.recv_timeout(READ_TIMEOUT)).await
    else {
        return Err("the cluster has no leader".to_owned());
    };
    let mut uses =
        ImageUses { referenced: cluster::referenced(&view, images), ..Default::default() };
    if cluster::needs_inventories(images, &uses) {
        uses.copied = cluster::copied(node, images, &inventory::survey(shared, &view).await);
    }
    Ok(uses)
}
