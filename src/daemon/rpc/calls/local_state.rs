//! The RPC with which a leader whose store may be older than a node reads that node's tasks.
//!
//! After a restore, the caller is a new manager that the node does not know yet. As in a session,
//! the node refuses it if it has followed a later epoch.
//!
//! An outbound-only worker opens the connection itself after its session was refused. The exchange
//! is the same.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_base::error_chain;
use skep_base::id::NodeId;
use skep_base::sync::Mutex;
use skep_host::peers::{
    AuthorizedCall, Connection, ConnectionError, ExpectedPeer, RESPONSE_TIMEOUT, resolve,
};
use skep_logic::restore::{LOCAL_STATE_BYTES_MAX, LocalState, ReturningNode};
use skep_model::protocol::peer::{Call, Message, Refusal};

use crate::rpc::directory::SessionLeader;
use crate::rpc::{RpcClient, RpcEvent, Shared};

/// The size of each part of the response.
const PART_BYTES: usize = 1 << 20;

/// The outbound-only workers whose offer this leader awaits, each with the cluster's epoch.
pub(crate) type AwaitedStates = Mutex<BTreeMap<NodeId, (Box<ReturningNode>, u64)>>;

/// Maximum size of [`AwaitedStates`]. A further worker evicts one, which retries.
const AWAITED_MAX: usize = 256;

impl RpcClient {
    /// Reads a node's state. The result arrives as [`RpcEvent::NodeReturned`]. After a failure, the
    /// node's next request for a session starts another attempt.
    pub(crate) fn fetch_local_state(&self, mut node: Box<ReturningNode>, epoch: u64) {
        if node.description.outbound_only.is_some() {
            self.spawn(async move |shared: Arc<Shared>| {
                let mut awaited = shared.awaited_states.lock();
                if awaited.len() >= AWAITED_MAX {
                    awaited.pop_first();
                }
                awaited.insert(node.id, (node, epoch));
            });
            return;
        }
        self.spawn(async move |shared: Arc<Shared>| match fetch(&shared, &node, epoch).await {
            Ok(state) => {
                node.state = Some(state);
                shared.send_event(RpcEvent::NodeReturned(node)).await;
            }
            Err(err) => {
                log::warn!("cannot read the tasks of node {} at {}: {err}", node.id, node.address);
            }
        });
    }
}

async fn fetch(shared: &Shared, node: &ReturningNode, epoch: u64) -> Result<LocalState, String> {
    let addresses = resolve(&node.address).await.map_err(|err| error_chain::format(&err))?;
    let address = *addresses.first().ok_or("it has no address")?;
    let dial = shared.endpoint.dial(address, ExpectedPeer::Member(node.id), Call::LocalState);
    let mut dialled = Box::pin(dial).await.map_err(|err| error_chain::format(&err))?;
    read_state(&mut dialled.connection, epoch).await
}

async fn read_state(connection: &mut Connection, epoch: u64) -> Result<LocalState, String> {
    let text = |err: ConnectionError| error_chain::format(&err);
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
    LocalState::decode(&bytes).map_err(|err| error_chain::format(&err))
}

/// Reads the state of an outbound-only worker, if this leader awaits it.
pub(super) async fn accept_offer(
    shared: &Shared,
    accepted: AuthorizedCall,
    caller: NodeId,
) -> Result<(), ConnectionError> {
    let Some((mut node, epoch)) = shared.awaited_states.lock().remove(&caller) else {
        accepted.refuse(Refusal::Other("it does not need this node's tasks".to_owned())).await;
        return Ok(());
    };
    let mut call = accepted.welcome().await?;
    match read_state(&mut call.connection, epoch).await {
        Ok(state) => {
            node.state = Some(state);
            shared.send_event(RpcEvent::NodeReturned(node)).await;
        }
        Err(err) => log::warn!("cannot read the tasks of node {caller}: {err}"),
    }
    Ok(())
}

/// Lets `leader` read this node's state over a connection that this node opens.
pub(crate) async fn offer(shared: &Shared, leader: SessionLeader) -> Result<(), String> {
    let expected = ExpectedPeer::Node(leader.node);
    let dial = shared.endpoint.dial(leader.address, expected, Call::OfferLocalState);
    let connection = Box::pin(dial).await.map_err(|err| error_chain::format(&err))?.connection;
    send_state(shared, connection).await.map_err(|err| error_chain::format(&err))
}

pub(super) async fn serve(
    shared: &Shared,
    accepted: AuthorizedCall,
) -> Result<(), ConnectionError> {
    let call = accepted.welcome().await?;
    send_state(shared, call.connection).await
}

/// Responds to a request with the encoded state in parts, the last of which is empty.
async fn send_state(shared: &Shared, mut connection: Connection) -> Result<(), ConnectionError> {
    let Message::LocalStateRequest(epoch) = connection.receiver.receive().await? else {
        return Ok(());
    };
    let request = |responder| RpcEvent::LocalStateRequest { epoch, responder };
    let Ok(state) = shared.ask(request).await else { return Ok(()) };
    let node = shared.node;
    let data_store = Arc::clone(&shared.data_store);
    let standby_copies = smol::unblock(move || data_store.standbys().standby_copies(node)).await;
    let data_store = Arc::clone(&shared.data_store);
    let moved_copies = smol::unblock(move || data_store.moves().moved_copies()).await;
    let encode = |state: LocalState| {
        let encoded =
            LocalState { standby_copies, moved_copies, ..state }.encode(connection.level());
        encoded.map_err(|err| Refusal::Other(error_chain::format(&err)))
    };
    match state.and_then(encode) {
        Ok(bytes) => {
            for part in bytes.chunks(PART_BYTES).chain([&[][..]]) {
                connection.sender.send(&Message::Part(part.to_vec())).await?;
            }
        }
        Err(refusal) => connection.sender.send(&Message::Refused(refusal)).await?,
    }
    connection.sender.close().await;
    Ok(())
}
