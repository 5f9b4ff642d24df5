//! RPCs for user requests. Each module has both ends of one call: a `serve` function, and a
//! method of [`RpcClient`](super::RpcClient).
//!
//! They run on the RPC thread and exchange their data directly with the API thread that waits for
//! it. The event loop only supplies the other node's address.

mod api;
mod blobs;
mod exec;
mod image_uses;
mod images;
pub(super) mod inventory;
mod local_state;
mod locate;
mod logs;
mod relay;
mod volumes;
mod window;

use std::sync::Arc;

pub(super) use self::blobs::{Offers, SERVED_MAX as BLOBS_SERVED_MAX};
pub(super) use self::image_uses::SERVED_MAX as IMAGE_USE_QUERIES_MAX;
pub(super) use self::locate::SERVED_MAX as IMAGE_REQUESTS_MAX;
pub(super) use self::volumes::SERVED_MAX as VOLUME_QUERIES_MAX;
use super::thread::Tasks;
use super::{RpcEvent, Shared, managers};
use crate::base::error_chain;
use crate::base::id::NodeId;
use crate::host::peers::{
    AuthorizedCall, Connection, ConnectionError, DialError, ExpectedPeer, resolve,
};
use crate::model::protocol::peer::{Call, ManagerAddress, Refusal};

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
        Call::Locate => Box::pin(locate::serve(&shared, accepted, caller)).await,
        Call::Blob => Box::pin(blobs::serve(&shared, accepted, caller)).await,
        Call::Inventory if is_manager => Box::pin(inventory::serve(&shared, accepted)).await,
        Call::ImageUses => Box::pin(image_uses::serve(&shared, accepted, caller)).await,
        Call::LocalState => Box::pin(local_state::serve(&shared, accepted)).await,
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

/// Connects to the leader, or to any manager if no leader is known.
async fn dial_manager(shared: &Shared, call: Call) -> Result<Connection, String> {
    let directory = shared.directory().clone();
    let any = directory.managers.first_key_value();
    let any = any.map(|(node, address)| ManagerAddress { node: *node, address: address.clone() });
    let manager = directory.last_leader().or(any).ok_or("this node knows no manager")?;
    match managers::dial(shared, &manager, call).await {
        Ok(dialled) => Ok(dialled.connection),
        Err(managers::CallError::Dial(DialError::Refused {
            refusal: Refusal::NoSuchCall, ..
        })) => Err(format!("the manager at {} runs an older release", manager.address)),
        Err(error) => Err(error_chain::format(&error)),
    }
}

/// A node's best known `host:port`.
pub(super) async fn address_of(shared: &Shared, node: NodeId) -> Option<String> {
    let (responder, response) = async_channel::bounded(1);
    shared.send_event(RpcEvent::NodeAddress { node, responder }).await;
    response.recv().await.ok()
}

/// Connects to a node at its best known address.
async fn dial(shared: &Shared, node: NodeId, call: Call) -> Result<Connection, String> {
    dial_at(shared, node, &address_of(shared, node).await.ok_or(NO_ADDRESS)?, call).await
}

const NO_ADDRESS: &str = "it has no address";

/// Connects to a node, trying each IP that `address` resolves to.
async fn dial_at(
    shared: &Shared,
    node: NodeId,
    address: &str,
    call: Call,
) -> Result<Connection, String> {
    let mut failure = NO_ADDRESS.to_owned();
    for address in resolve(address).await.map_err(|err| error_chain::format(&err))? {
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
