//! The RPC with which a worker finds out whether managers can connect to it.
//!
//! A worker that they cannot connect to, because of NAT or a firewall, marks its description as
//! outbound-only. The managers then relay for it. Only a failed TCP connection, or an answer from
//! another host, counts as unreachable: a slow handshake changes nothing.

use std::net::SocketAddr;
use std::time::Duration;

use async_io::Timer;

use crate::base::error_chain;
use crate::base::id::NodeId;
use crate::daemon::rpc::directory::SessionLeader;
use crate::daemon::rpc::{RpcEvent, Shared};
use crate::host::net::address;
use crate::host::peers::{
    AuthorizedCall, ConnectionError, DialError, ExpectedPeer, RESPONSE_TIMEOUT, resolve,
};
use crate::model::address::advertised_or_source;
use crate::model::protocol::peer::{Call, Message, Refusal};

/// The first feature level with this call.
pub(crate) const LEVEL: u32 = 6;

/// Delay of the probe in a later session. It keeps the handshakes out of a leader's failover.
const REPEAT_DELAY: Duration = Duration::from_secs(3);

/// An outbound-only worker probes at this interval, to notice that its port has been opened.
const RETRY_INTERVAL: Duration = Duration::from_secs(600);

/// Probes once during a session, and periodically while this worker is outbound-only. Never returns.
pub(crate) async fn monitor<T>(shared: &Shared, leader: SessionLeader, has_probed: bool) -> T {
    let mut delay = if has_probed { None } else { Some(REPEAT_DELAY) };
    loop {
        delay = delay.or(shared.directory().outbound_only.map(|_| RETRY_INTERVAL));
        let Some(wait) = delay.take() else { return std::future::pending().await };
        Timer::after(wait).await;
        if probe(shared, leader).await == Some(true) {
            shared.send_event(RpcEvent::HostChanged).await;
        }
    }
}

/// Asks `leader` to connect to this worker and records the result. Returns whether the result has
/// changed, or `None` if there is none.
pub(crate) async fn probe(shared: &Shared, leader: SessionLeader) -> Option<bool> {
    let outbound_only = match Box::pin(request(shared, leader)).await {
        Ok(outbound_only) => outbound_only,
        Err(err) => {
            log::debug!("cannot test whether managers can connect to this node: {err}");
            return None;
        }
    };
    let before = std::mem::replace(&mut shared.directory().outbound_only, outbound_only);
    match (before, outbound_only) {
        (None, Some(_)) => {
            log::info!("the leader cannot connect to this node; the managers relay its traffic");
        }
        (Some(_), None) => log::info!("the leader can connect to this node again"),
        (None, None) | (Some(_), Some(_)) => {}
    }
    Some(before != outbound_only)
}

/// Returns this node's RPC address on its LAN if the leader cannot connect to it.
async fn request(shared: &Shared, leader: SessionLeader) -> Result<Option<SocketAddr>, String> {
    let advertise = shared.directory().advertise.clone();
    let dial =
        shared.endpoint.dial(leader.address, ExpectedPeer::Node(leader.node), Call::Reachability);
    let dialled = Box::pin(dial).await;
    let mut connection = dialled.map_err(|err| error_chain::format(&err))?.connection;
    match connection.request(&Message::DialBack(advertise), RESPONSE_TIMEOUT).await {
        Ok(Message::DialBackResult(true)) => return Ok(None),
        Ok(Message::DialBackResult(false)) => {}
        Ok(other) => return Err(ConnectionError::Unexpected(other.kind()).to_string()),
        Err(err) => return Err(error_chain::format(&err)),
    }
    if !shared.listen.ip().is_unspecified() {
        return Ok(Some(shared.listen));
    }
    let ip = address::source_ip_for([leader.address.ip()]);
    Ok(Some(SocketAddr::new(ip.ok_or("this node has no address")?, shared.listen.port())))
}

/// Connects to the caller at the address that the leader stores for it.
pub(super) async fn serve(
    shared: &Shared,
    accepted: AuthorizedCall,
    caller: NodeId,
) -> Result<(), ConnectionError> {
    if !shared.directory().is_manager {
        // This is also the response that proves to a manager that it has reached the worker.
        accepted.refuse(Refusal::Other("this node is not a manager".to_owned())).await;
        return Ok(());
    }
    let source = accepted.address;
    let mut call = accepted.welcome().await?;
    let Message::DialBack(advertise) = call.receive_request().await? else { return Ok(()) };
    let response =
        match is_reachable(shared, caller, &advertised_or_source(&advertise, source)).await {
            Ok(is_reachable) => Message::DialBackResult(is_reachable),
            Err(err) => Message::Refused(Refusal::Busy(err)),
        };
    call.respond(&response).await
}

async fn is_reachable(shared: &Shared, node: NodeId, address: &str) -> Result<bool, String> {
    let addresses = resolve(address).await.map_err(|err| error_chain::format(&err))?;
    let address = *addresses.first().ok_or("it has no address")?;
    let dial = shared.endpoint.dial(address, ExpectedPeer::Member(node), Call::Reachability);
    match Box::pin(dial).await {
        Ok(_) | Err(DialError::Refused { .. }) => Ok(true),
        Err(
            DialError::ConnectTimeout { .. }
            | DialError::Connect { .. }
            | DialError::NotANode { .. }
            | DialError::OtherCluster { .. }
            | DialError::OtherNode { .. },
        ) => Ok(false),
        Err(err) => Err(error_chain::format(&err)),
    }
}
