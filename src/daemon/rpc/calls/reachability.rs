//! The RPC with which a node finds out whether managers can connect to it.
//!
//! A worker that they cannot connect to, because of NAT or a firewall, marks its description as
//! outbound-only. The managers then relay for it. Only a failed TCP connection, or an answer from
//! another host, counts as unreachable: a slow handshake changes nothing.

use std::net::SocketAddr;
use std::time::Duration;

use async_io::Timer;
use nix::libc;
use skep_base::error_chain;
use skep_base::id::NodeId;
use skep_host::net::address;
use skep_host::peers::{
    AuthorizedCall, ConnectionError, DialError, Endpoint, ExpectedPeer, RESPONSE_TIMEOUT, resolve,
};
use skep_model::address::advertised_or_source;
use skep_model::protocol::peer::{Call, Message, Refusal};

use crate::rpc::directory::SessionLeader;
use crate::rpc::{RpcEvent, Shared};

/// Delay of a session's first probe. It keeps the handshakes out of a leader's failover.
const DELAY_MIN: Duration = Duration::from_secs(3);

/// The delay grows by this factor, up to [`DELAY_MAX`], until the leader has reached the worker.
const DELAY_FACTOR: u32 = 4;
const DELAY_MAX: Duration = Duration::from_secs(600);

/// Probes during a session until the leader has reached this worker. Repeats correct a result from
/// a moment of packet loss, and notice that a port has been opened. Never returns.
pub(crate) async fn monitor<T>(shared: &Shared, leader: SessionLeader, mut has_result: bool) -> T {
    let mut delay = DELAY_MIN;
    while !has_result || shared.directory.lock().outbound_only.is_some() {
        Timer::after(delay).await;
        delay = (delay * DELAY_FACTOR).min(DELAY_MAX);
        let has_changed = probe(shared, leader).await;
        has_result = has_changed.is_some();
        if has_changed == Some(true) {
            shared.send_event(RpcEvent::HostChanged).await;
        }
    }
    std::future::pending().await
}

/// Updates the LAN address of an outbound-only worker, which DHCP may have changed. Returns whether
/// the worker is outbound-only.
pub(crate) fn refresh_lan_address(shared: &Shared, leader: SessionLeader) -> bool {
    let Some(known) = shared.directory.lock().outbound_only else { return false };
    let current = lan_address(shared, leader).unwrap_or(known);
    shared.directory.lock().outbound_only = Some(current);
    true
}

fn lan_address(shared: &Shared, leader: SessionLeader) -> Option<SocketAddr> {
    if !shared.listen.ip().is_unspecified() {
        return Some(shared.listen);
    }
    Some(SocketAddr::new(address::source_ip_for([leader.address.ip()])?, shared.listen.port()))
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
    let before = std::mem::replace(&mut shared.directory.lock().outbound_only, outbound_only);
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
    let advertise = shared.directory.lock().advertise.clone();
    if dial_back(&shared.endpoint, (leader.node, leader.address), advertise).await? {
        return Ok(None);
    }
    Ok(Some(lan_address(shared, leader).ok_or("this node has no address")?))
}

/// Returns whether a manager can connect to this node, which advertises `advertise`.
pub(crate) async fn dial_back(
    endpoint: &Endpoint,
    (manager, address): (NodeId, SocketAddr),
    advertise: String,
) -> Result<bool, String> {
    let dial = endpoint.dial(address, ExpectedPeer::Node(manager), Call::Reachability);
    let dialled = Box::pin(dial).await;
    let mut connection = dialled.map_err(|err| error_chain::format(&err))?.connection;
    match connection.request(&Message::DialBack(advertise), RESPONSE_TIMEOUT).await {
        Ok(Message::DialBackResult(is_reachable)) => Ok(is_reachable),
        Ok(other) => Err(ConnectionError::Unexpected(other.kind()).to_string()),
        Err(err) => Err(error_chain::format(&err)),
    }
}

/// Connects to the caller at the address that the leader stores for it.
pub(super) async fn serve(
    shared: &Shared,
    accepted: AuthorizedCall,
    caller: NodeId,
) -> Result<(), ConnectionError> {
    if !shared.directory.lock().is_manager {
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
        // The failure is this manager's own.
        Err(DialError::Connect { source, .. })
            if matches!(
                source.raw_os_error(),
                Some(libc::EMFILE | libc::ENFILE | libc::ENOBUFS)
            ) =>
        {
            Err(source.to_string())
        }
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
