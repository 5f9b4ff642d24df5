//! RPCs for user requests. Each module has both ends of one call: a `serve` function, and a
//! method of [`RpcClient`](super::RpcClient).
//!
//! They run on the RPC thread and exchange their data directly with the API thread that waits for
//! it. The event loop only supplies the other node's address.

mod api;
mod blobs;
mod dial;
mod exec;
mod floating_ip;
pub(super) mod http;
mod image_uses;
mod images;
pub(super) mod inventory;
mod last_rounds;
pub(super) mod local_state;
mod locate;
mod logs;
pub(super) mod reachability;
mod relay;
mod volumes;
mod window;

use std::sync::Arc;

use skep_base::id::NodeId;
use skep_host::peers::{AuthorizedCall, ConnectionError};
use skep_model::protocol::peer::{Call, Refusal};

pub(super) use self::blobs::{Offers, SERVED_MAX as BLOBS_SERVED_MAX};
pub(super) use self::dial::address_of;
use self::dial::{dial, dial_at, dial_manager};
pub(super) use self::exec::{DETACHED_MAX as EXECS_DETACHED_MAX, SERVED_MAX as EXECS_SERVED_MAX};
pub(super) use self::image_uses::SERVED_MAX as IMAGE_USE_QUERIES_MAX;
pub(super) use self::locate::SERVED_MAX as IMAGE_REQUESTS_MAX;
pub(super) use self::logs::SERVED_MAX as LOGS_SERVED_MAX;
pub(super) use self::volumes::SERVED_MAX as VOLUME_QUERIES_MAX;
use super::Shared;
use super::thread::Tasks;

/// Serves a call from the node `caller`.
pub(super) async fn serve(
    shared: Arc<Shared>,
    accepted: AuthorizedCall,
    caller: NodeId,
    tasks: &Tasks,
) -> Result<(), ConnectionError> {
    let is_manager = shared.directory.lock().is_known(caller);
    match accepted.call {
        Call::Volumes => volumes::serve(&shared, accepted, caller).await,
        Call::Locate => Box::pin(locate::serve(&shared, accepted, caller)).await,
        Call::Blob => Box::pin(blobs::serve(&shared, accepted, caller)).await,
        Call::Inventory if is_manager => Box::pin(inventory::serve(&shared, accepted)).await,
        Call::ImageUses => Box::pin(image_uses::serve(&shared, accepted, caller)).await,
        Call::LocalState => Box::pin(local_state::serve(&shared, accepted)).await,
        Call::OfferLocalState => {
            Box::pin(local_state::accept_offer(&shared, accepted, caller)).await
        }
        Call::Reachability => Box::pin(reachability::serve(&shared, accepted, caller)).await,
        Call::LastRounds => Box::pin(last_rounds::serve(&shared, accepted, caller)).await,
        Call::Logs if is_manager => logs::serve(shared, accepted).await,
        Call::Images if is_manager => images::serve(&shared, accepted).await,
        Call::ProbeAddress if is_manager => Box::pin(floating_ip::serve(accepted)).await,
        Call::Exec if is_manager => exec::serve(shared, accepted, tasks).await,
        Call::Api if is_manager => api::serve(&shared, accepted).await,
        _ => {
            accepted.refuse(Refusal::ManagerNeeded).await;
            Ok(())
        }
    }
}
