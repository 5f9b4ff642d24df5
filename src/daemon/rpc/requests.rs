//! One-off outgoing requests: forwarded commands, host probes and hostname lookups.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use skep_base::error_chain;
use skep_base::id::{NodeId, RequestId};
use skep_host::peers::{is_host_up, resolve, with_timeout};
use skep_model::protocol::peer::ManagerAddress;
use skep_model::protocol::tunnel;
use smol::future::or;

use super::{RpcEvent, Shared, managers};

/// Timeout for a forwarded command. The event loop retries it.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for a host probe.
const PROBE_TIMEOUT: Duration = Duration::from_millis(400);

/// Forwards a command to the leader.
pub(super) async fn forward(
    shared: Arc<Shared>,
    request: RequestId,
    leader: NodeId,
    bytes: Vec<u8>,
) {
    let address = shared.directory.lock().managers.get(&leader).cloned();
    let mut response = None;
    if let Some(address) = address {
        let manager = ManagerAddress { node: leader, address };
        match managers::addresses(&shared, &manager).await {
            Ok(addresses) => {
                for address in addresses {
                    let call =
                        shared.forwarder.call(leader, address, bytes.clone(), FORWARD_TIMEOUT);
                    match shared
                        .unless_obsolete(
                            |directory| directory.has_other_leader(leader),
                            Box::pin(call),
                        )
                        .await
                    {
                        Some(Ok(bytes)) => {
                            response = Some(bytes);
                            break;
                        }
                        Some(Err(err)) => {
                            log_chain!(debug, err, "cannot forward a command")
                        }
                        // The event loop sends the command again, to the new leader.
                        None => break,
                    }
                }
            }
            Err(err) => log_chain!(debug, err, "cannot forward a command"),
        }
    }
    shared.send_event(RpcEvent::ForwardResponse { request, response }).await;
}

/// Checks whether a node's host responds. Tries both the control port and the mesh port, since a
/// firewall may drop packets to one of them.
pub(super) async fn probe(shared: Arc<Shared>, node: NodeId, address: String) {
    let Ok(addresses) = resolve(&address).await else { return };
    let Some(control) = addresses.first() else { return };
    let mesh = SocketAddr::new(control.ip(), tunnel::PORT);
    let responds = async |address| {
        if !is_host_up(address, PROBE_TIMEOUT).await {
            std::future::pending::<()>().await;
        }
    };
    if with_timeout(PROBE_TIMEOUT, or(responds(*control), responds(mesh))).await.is_some() {
        shared.send_event(RpcEvent::ProbeAnswered { node }).await;
    }
}

/// Connects to each address without sending anything. A node without a session treats the source as
/// a possible manager and connects back. Gossip cannot help a node that was offline during a gossip
/// key rotation.
pub(super) async fn announce(addresses: Vec<String>) {
    for address in addresses {
        let Ok(found) = resolve(&address).await else { continue };
        if let Some(address) = found.first()
            && is_host_up(*address, PROBE_TIMEOUT).await
        {
            log::trace!("announced this node to {address}");
        }
    }
}

/// Resolves these hostnames, reports the addresses and announces this node to them.
pub(super) async fn resolve_hostnames(shared: Arc<Shared>, names: Vec<String>) {
    let mut addresses = Vec::new();
    for name in names {
        match resolve(&name).await {
            Ok(found) => addresses.extend(found.iter().map(SocketAddr::ip)),
            Err(err) => log::debug!("{}", error_chain::format(&err)),
        }
    }
    let all = addresses.iter().map(ToString::to_string).collect();
    shared.send_event(RpcEvent::Resolved { addresses }).await;
    announce(all).await;
}
