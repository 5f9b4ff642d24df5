//! RPCs for user requests. Each module has both ends of one call: a `serve` function, and a
//! method of [`RpcClient`](super::RpcClient).
//!
//! They run on the RPC thread and exchange their data directly with the API thread that waits for
//! it. The event loop only supplies the other node's address.

mod api;
mod exec;
mod images;
mod logs;
mod relay;
mod volumes;

use std::sync::Arc;

pub(super) use self::volumes::SERVED_MAX as VOLUME_QUERIES_MAX;
use super::thread::Tasks;
use super::{RpcEvent, Shared};
use crate::base::error_chain;
use crate::base::id::NodeId;
use crate::host::peers::{
    AuthorizedCall, Connection, ConnectionError, DialError, ExpectedPeer, resolve,
};
use crate::model::protocol::peer::{Call, Refusal};

/// Serves a call from the node `caller`.
pub(super) async fn serve(
    shared: Arc<Shared>,
    accepted: AuthorizedCall,
    caller: NodeId,
    tasks: &Tasks,
) -> Result<(), ConnectionError> {
    let is_manager = shared.directory().is_known(caller);
    match accepted.call {
        Call::Volumes => volumes::serve(&shared, accepted, caller).await,
        Call::Logs if is_manager => logs::serve(shared, accepted).await,
        Call::Images if is_manager => images::serve(&shared, accepted).await,
        Call::Exec if is_manager => exec::serve(shared, accepted, tasks).await,
        Call::Api if is_manager => api::serve(&shared, accepted).await,
        _ => {
            accepted.refuse(Refusal::ManagerNeeded).await;
            Ok(())
        }
    }
}

/// Connects to a node, trying each IP that its best known address resolves to.
async fn dial(shared: &Shared, node: NodeId, call: Call) -> Result<Connection, String> {
    let mut failure = "it has no address".to_owned();
    let (responder, response) = async_channel::bounded(1);
    shared.send_event(RpcEvent::NodeAddress { node, responder }).await;
    let Ok(address) = response.recv().await else { return Err(failure) };
    for address in resolve(&address).await.map_err(|err| error_chain::format(&err))? {
        match Box::pin(shared.endpoint.dial(address, ExpectedPeer::Member(node), call)).await {
            Ok(dialled) => return Ok(dialled.connection),
            Err(DialError::Refused { refusal: Refusal::NoSuchCall, .. }) => {
                return Err("it runs an older release; upgrade it".to_owned());
            }
            // The errors' own texts are meant for a call to a manager.
            Err(DialError::ConnectTimeout { .. }) => {
                failure = format!("{address} does not respond")
            }
            Err(DialError::Connect { source, .. }) => {
                failure = format!("cannot connect to {address}: {source}");
            }
            Err(err) => failure = error_chain::format(&err),
        }
    }
    Err(failure)
}
