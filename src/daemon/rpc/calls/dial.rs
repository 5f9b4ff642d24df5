//! Opens the connections of calls: finds the other node's address, and a relay if one is needed.

use std::net::SocketAddr;
use std::time::Duration;

use async_io::Timer;
use skep_base::error_chain;
use skep_base::id::NodeId;
use skep_host::peers::{Connection, DialError, ExpectedPeer, resolve};
use skep_logic::mesh::RpcPaths;
use skep_model::error_code::{CodedError, ErrorCode};
use skep_model::protocol::peer::{Call, ManagerAddress, Refusal};
use smol::future::or;

use crate::rpc::{RpcEvent, Shared, managers};

/// How long a direct connection is tried alone, if a relay could also reach the node.
const DIRECT_HEAD_START: Duration = Duration::from_millis(300);

/// Connects to the leader, or to any manager if no leader is known.
pub(super) async fn dial_manager(shared: &Shared, call: Call) -> Result<Connection, String> {
    let directory = shared.directory.lock().clone();
    let any = directory.managers.first_key_value();
    let any = any.map(|(node, address)| ManagerAddress { node: *node, address: address.clone() });
    let manager = directory.last_leader().or(any).ok_or("this node knows no manager")?;
    let dialled = managers::dial(shared, &manager, call).await;
    dialled.map(|it| it.connection).map_err(|error| error_chain::format(&error))
}

/// A node's best known `host:port`.
pub(crate) async fn address_of(shared: &Shared, node: NodeId) -> Option<String> {
    shared.ask(|responder| RpcEvent::NodeAddress { node, responder }).await.ok()
}

/// Connects to a node at its best known address.
pub(super) async fn dial(
    shared: &Shared,
    node: NodeId,
    call: Call,
) -> Result<Connection, CodedError> {
    dial_at(shared, node, &address_of(shared, node).await.ok_or(NO_ADDRESS)?, call).await
}

const NO_ADDRESS: &str = "it has no address";

/// Connects to a node at `address`, or through a relay if one of the two is outbound-only.
pub(super) async fn dial_at(
    shared: &Shared,
    node: NodeId,
    address: &str,
    call: Call,
) -> Result<Connection, CodedError> {
    let request = |responder| RpcEvent::RelayPaths { node, address: address.to_owned(), responder };
    let Ok(RpcPaths { direct, mut relays }) = shared.ask(request).await else {
        return Box::pin(dial_direct(shared, node, address, call)).await;
    };
    // This node and the leader are known to be up, while a dead relay would cost a timeout.
    let leader = shared.directory.lock().last_leader().map(|it| it.node);
    relays.sort_by_key(|(relay, _)| (*relay != shared.node, Some(*relay) != leader));
    let Some(direct) = direct else {
        return Box::pin(dial_relayed(shared, node, &relays, call)).await;
    };
    let mut direct = Box::pin(dial_direct(shared, node, &direct, call));
    let mut relayed = Box::pin(async {
        Timer::after(DIRECT_HEAD_START).await;
        dial_relayed(shared, node, &relays, call).await
    });
    let first = or(async { (true, (&mut direct).await) }, async { (false, (&mut relayed).await) });
    match first.await {
        (_, Ok(connection)) => Ok(connection),
        (true, Err(_direct)) => relayed.await,
        (false, Err(err)) => direct.await.map_err(|_direct| err),
    }
}

/// Connects to a node through the first relay that reaches it.
async fn dial_relayed(
    shared: &Shared,
    node: NodeId,
    relays: &[(NodeId, SocketAddr)],
    call: Call,
) -> Result<Connection, CodedError> {
    let mut failure = None;
    for (relay, address) in relays {
        match Box::pin(shared.endpoint.dial_relayed(*address, *relay, node, call)).await {
            Ok(dialled) => return Ok(dialled.connection),
            Err(err @ DialError::Refused { .. }) => return Err(error_chain::format(&err).into()),
            Err(err) => failure = failure.or_else(|| Some(error_chain::format(&err))),
        }
    }
    Err(failure.unwrap_or_else(|| "no manager relays for it".to_owned()).into())
}

/// Connects to a node, trying each IP that `address` resolves to.
async fn dial_direct(
    shared: &Shared,
    node: NodeId,
    address: &str,
    call: Call,
) -> Result<Connection, CodedError> {
    let mut failure = CodedError::from(NO_ADDRESS);
    for address in resolve(address).await.map_err(|err| error_chain::format(&err))? {
        match Box::pin(shared.endpoint.dial(address, ExpectedPeer::Member(node), call)).await {
            Ok(dialled) => return Ok(dialled.connection),
            Err(DialError::Refused { refusal: Refusal::NoSuchCall, .. }) => {
                return Err(ErrorCode::UnknownRoute.error("it runs an older release; upgrade it"));
            }
            // The errors' own texts are meant for a call to a manager.
            Err(DialError::ConnectTimeout { .. }) => {
                failure = ErrorCode::NodeTimeout.error(format!("{address} does not respond"));
            }
            Err(DialError::Connect { source, .. }) => {
                failure = ErrorCode::NodeUnreachable
                    .error(format!("cannot connect to {address}: {source}"));
            }
            Err(err) => failure = error_chain::format(&err).into(),
        }
    }
    Err(failure)
}
