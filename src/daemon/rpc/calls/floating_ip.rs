//! Both ends of [`Call::ProbeAddress`]: a manager asks nodes who uses an address on their subnet.

use std::net::Ipv4Addr;
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};

use skep_base::error_chain;
use skep_base::id::NodeId;
use skep_host::floating_ip;
use skep_host::peers::{AuthorizedCall, ConnectionError};
use skep_model::floating_ip::ProbeReport;
use skep_model::protocol::peer::{Call, Message, Refusal};

use super::dial;
use crate::rpc::{RpcClient, Shared};

/// ARP probes per node. Together they take a second, which lets a sleeping Wi-Fi client respond.
const REQUESTS: u8 = 5;

/// How long a manager waits for the reports.
const TIMEOUT: Duration = Duration::from_secs(4);

/// Responds to one request.
pub(super) async fn serve(accepted: AuthorizedCall) -> Result<(), ConnectionError> {
    let mut call = accepted.welcome().await?;
    let Message::ProbeAddress(address) = call.receive_request().await? else { return Ok(()) };
    let response = match probe_locally(address).await {
        Ok(report) => Message::AddressProbed(report),
        Err(text) => Message::Refused(Refusal::Other(text)),
    };
    call.respond(&response).await
}

impl RpcClient {
    /// Has `nodes` probe for `address`. Blocks. Yields the report of each node that responds in
    /// time: `None` if it is not on the subnet.
    pub fn probe_address(
        &self,
        nodes: &[NodeId],
        address: Ipv4Addr,
    ) -> Vec<(NodeId, Option<ProbeReport>)> {
        let deadline = Instant::now() + TIMEOUT;
        let (reply, replies) = sync_channel(nodes.len());
        for node in nodes.iter().copied() {
            let reply = reply.clone();
            self.spawn(move |shared| async move {
                match request(&shared, node, address).await {
                    Ok(report) if reply.try_send((node, report)).is_ok() => {}
                    Ok(_) => log::debug!("node {node} probed for {address} too late"),
                    Err(reason) => log::warn!("node {node} cannot probe for {address}: {reason}"),
                }
            });
        }
        drop(reply);
        let next = || replies.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok();
        std::iter::from_fn(next).collect()
    }
}

async fn request(
    shared: &Shared,
    node: NodeId,
    address: Ipv4Addr,
) -> Result<Option<ProbeReport>, String> {
    if node == shared.node {
        return probe_locally(address).await;
    }
    let text = |err: ConnectionError| error_chain::format(&err);
    let mut connection = dial(shared, node, Call::ProbeAddress).await?;
    connection.sender.send(&Message::ProbeAddress(address)).await.map_err(text)?;
    match connection.receiver.receive().await.map_err(text)? {
        Message::AddressProbed(report) => Ok(report),
        other => Err(text(ConnectionError::Unexpected(other.kind()))),
    }
}

async fn probe_locally(address: Ipv4Addr) -> Result<Option<ProbeReport>, String> {
    let report = smol::unblock(move || floating_ip::probe(address, REQUESTS)).await;
    report.map_err(|errno| format!("cannot send an ARP probe: {errno}"))
}
