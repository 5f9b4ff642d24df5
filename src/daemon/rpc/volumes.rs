//! The RPC with which a worker asks a manager which of its volumes services refer to.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use super::{Order, Rpc, Shared, peer};
use crate::base::error_chain;
use crate::base::id::NodeId;
use crate::daemon::event_loop::reply;
use crate::daemon::handle::{COMMAND_TIMEOUT_SECS, Command, Event, Reply, RequestError};
use crate::host::peers::{AuthorizedCall, ConnectionError, DialError, RESPONSE_TIMEOUT};
use crate::logic::volume_usage;
use crate::model::protocol::peer::{Call, ManagerAddress, Message, Refusal};

/// The most queries that a manager serves at once. It refuses further ones as busy.
pub(super) const SERVED_MAX: usize = 8;

/// A worker's request for those of `names` that services refer to.
#[derive(Debug)]
pub(in crate::daemon) struct VolumeQuery {
    pub(in crate::daemon) names: BTreeSet<String>,
    pub(in crate::daemon) answer: SyncSender<Result<BTreeSet<String>, RequestError>>,
}

impl Rpc {
    /// Sends the query to a manager.
    pub(in crate::daemon) fn query_volumes(&self, query: VolumeQuery) {
        self.order(Order::Volumes(query));
    }
}

/// Sends the query to the leader, or to any manager if no leader is known.
pub(super) async fn query(shared: Arc<Shared>, query: VolumeQuery) {
    let result = request(&shared, query.names).await;
    reply(&query.answer, result.map_err(RequestError::Host));
}

async fn request(shared: &Shared, names: BTreeSet<String>) -> Result<BTreeSet<String>, String> {
    let book = shared.directory().clone();
    let any = book.managers.first_key_value();
    let any = any.map(|(node, address)| ManagerAddress { node: *node, address: address.clone() });
    let manager = book.leader().or(any).ok_or("this node knows no manager")?;
    let mut connection = match peer::dial(shared, &manager, Call::Volumes).await {
        Ok(dialled) => dialled.connection,
        Err(peer::CallError::Dial(DialError::Refused { refusal: Refusal::NoSuchCall, .. })) => {
            return Err(format!("the manager at {} runs an older release", manager.address));
        }
        Err(error) => return Err(error_chain::format(&error)),
    };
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
    let mut welcomed = accepted.welcome().await?;
    let Message::VolumeNames(names) = welcomed.receive_request().await? else { return Ok(()) };
    let (answer, read) = sync_channel(1);
    if shared
        .events
        .send(Event::Command { command: Command::Read, reply_tx: answer })
        .await
        .is_err()
    {
        return Ok(());
    }
    let response =
        smol::unblock(move || match read.recv_timeout(Duration::from_secs(COMMAND_TIMEOUT_SECS)) {
            Ok(Ok(Reply::View(view))) => {
                Message::VolumeNames(volume_usage::referenced(&view, node, names))
            }
            Ok(_) | Err(_) => Message::Refused(Refusal::Busy("it has no leader".to_owned())),
        });
    welcomed.respond(&response.await).await
}
