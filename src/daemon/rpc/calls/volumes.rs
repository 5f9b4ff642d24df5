//! The RPC with which a worker asks a manager which of its volumes services refer to.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use skep_base::error_chain;
use skep_base::id::NodeId;
use skep_host::peers::{AuthorizedCall, ConnectionError, RESPONSE_TIMEOUT};
use skep_logic::command::Command;
use skep_logic::command::Reply;
use skep_logic::node::COMMAND_TIMEOUT_SECS;
use skep_logic::volume_usage;
use skep_model::data_name::DataName;
use skep_model::protocol::peer::{Call, Message, Refusal};

use super::dial_manager;
use crate::error::{RequestError, Responder, reply};
use crate::rpc::{RpcClient, RpcEvent, Shared};

/// The most queries that a manager serves at once. It refuses further ones as busy.
pub(crate) const SERVED_MAX: usize = 8;

impl RpcClient {
    /// Asks the leader, or any manager if none is known, which of `names` services refer to.
    pub(crate) fn query_volumes(
        &self,
        names: BTreeSet<DataName>,
        reply_tx: Responder<BTreeSet<DataName>>,
    ) {
        self.spawn(async move |shared: Arc<Shared>| {
            reply(&reply_tx, request(&shared, names).await.map_err(RequestError::Host));
        });
    }
}

async fn request(shared: &Shared, names: BTreeSet<DataName>) -> Result<BTreeSet<DataName>, String> {
    let mut connection = dial_manager(shared, Call::Volumes).await?;
    match connection.request(&Message::VolumeNames(names), RESPONSE_TIMEOUT).await {
        Ok(Message::VolumeNames(referenced)) => Ok(referenced),
        Ok(other) => Err(ConnectionError::Unexpected(other.kind()).to_string()),
        Err(error) => Err(error_chain::format(&error)),
    }
}

/// Responds with a subset of the names in the request. A worker can thus confirm a name that it
/// guesses, but cannot list names.
pub(super) async fn serve(
    shared: &Shared,
    accepted: AuthorizedCall,
    node: NodeId,
) -> Result<(), ConnectionError> {
    let Some(_permit) = shared.volume_queries.try_acquire() else {
        accepted.refuse(Refusal::Busy("it is serving other volume queries".to_owned())).await;
        return Ok(());
    };
    let mut call = accepted.welcome().await?;
    let Message::VolumeNames(names) = call.receive_request().await? else { return Ok(()) };
    let (reply_tx, read) = sync_channel(1);
    shared.send_event(RpcEvent::Submit { command: Box::new(Command::Read), reply_tx }).await;
    let response =
        smol::unblock(move || match read.recv_timeout(Duration::from_secs(COMMAND_TIMEOUT_SECS)) {
            Ok(Ok(Reply::View(view))) => {
                Message::VolumeNames(volume_usage::referenced(&view, node, names))
            }
            Ok(_) | Err(_) => Message::Refused(Refusal::Busy("it has no leader".to_owned())),
        });
    call.respond(&response.await).await
}
