//! The RPC with which the leader of a restored cluster reads the tasks of a returning node.
//!
//! The caller is a new manager that the node does not know yet. As in a session, the node trusts it
//! only if its epoch is newer than any that the node has followed.

use std::sync::Arc;

use crate::base::error_chain;
use crate::daemon::rpc::{RpcClient, RpcEvent, Shared};
use crate::host::peers::{
    AuthorizedCall, ConnectionError, DialError, ExpectedPeer, RESPONSE_TIMEOUT, resolve,
};
use crate::logic::restore::{LOCAL_STATE_BYTES_MAX, LocalState, ReturningNode};
use crate::model::protocol::peer::{Call, Message, Refusal};

/// The size of each part of the response.
const PART_BYTES: usize = 1 << 20;

impl RpcClient {
    /// Reads a node's state. The result arrives as [`RpcEvent::NodeReturned`]. After a failure, the
    /// node's next request for a session starts another attempt.
    pub(crate) fn fetch_local_state(&self, mut node: Box<ReturningNode>, epoch: u64) {
        self.spawn(async move |shared: Arc<Shared>| match fetch(&shared, &node, epoch).await {
            Ok(state) => {
                node.state = state;
                shared.send_event(RpcEvent::NodeReturned(node)).await;
            }
            Err(err) => {
                log::warn!("cannot read the tasks of node {} at {}: {err}", node.id, node.address);
            }
        });
    }
}

/// Returns `None` if the node's release does not have this call.
async fn fetch(
    shared: &Shared,
    node: &ReturningNode,
    epoch: u64,
) -> Result<Option<LocalState>, String> {
    let text = |err: ConnectionError| error_chain::format(&err);
    let addresses = resolve(&node.address).await.map_err(|err| error_chain::format(&err))?;
    let address = *addresses.first().ok_or("it has no address")?;
    let dial = shared.endpoint.dial(address, ExpectedPeer::Member(node.id), Call::LocalState);
    let mut connection = match Box::pin(dial).await {
        Ok(dialled) => dialled.connection,
        Err(DialError::Refused { refusal: Refusal::NoSuchCall, .. }) => {
            log::warn!("node {} runs an older release; it gets the tasks in the backup", node.id);
            return Ok(None);
        }
        Err(err) => return Err(error_chain::format(&err)),
    };
    connection.sender.send(&Message::LocalStateRequest(epoch)).await.map_err(text)?;
    let mut bytes = Vec::new();
    while bytes.len() <= LOCAL_STATE_BYTES_MAX {
        match connection.receiver.receive_within(RESPONSE_TIMEOUT).await.map_err(text)? {
            Message::Part(part) if part.is_empty() => break,
            Message::Part(part) => bytes.extend(part),
            Message::Refused(refusal) => return Err(refusal.to_string()),
            other => return Err(text(ConnectionError::Unexpected(other.kind()))),
        }
    }
    LocalState::decode(&bytes).map(Some).map_err(|err| error_chain::format(&err))
}

/// Responds with the encoded state in parts, the last of which is empty.
pub(super) async fn serve(
    shared: &Shared,
    accepted: AuthorizedCall,
) -> Result<(), ConnectionError> {
    let mut call = accepted.welcome().await?;
    let Message::LocalStateRequest(epoch) = call.receive_request().await? else { return Ok(()) };
    let (responder, response) = async_channel::bounded(1);
    shared.send_event(RpcEvent::LocalStateRequest { epoch, responder }).await;
    let Ok(state) = response.recv().await else { return Ok(()) };
    let encode = |state: LocalState| {
        let encoded = state.encode(call.connection.level());
        encoded.map_err(|err| Refusal::Other(error_chain::format(&err)))
    };
    let bytes = match state.and_then(encode) {
        Ok(bytes) => bytes,
        Err(refusal) => return call.respond(&Message::Refused(refusal)).await,
    };
    for part in bytes.chunks(PART_BYTES) {
        call.connection.sender.send(&Message::Part(part.to_vec())).await?;
    }
    call.respond(&Message::Part(Vec::new())).await
}
