//! Takes this node into a swarm and out of it.

use std::net::SocketAddr;

use skep_base::id::NodeId;
use skep_host::dns::mdns;
use skep_host::net::address;
use skep_model::node::Role;
use skep_model::protocol::peer::ManagerAddress;
use skep_model::security::unlock_key::UnlockKey;

use crate::error::RequestError;
use crate::handle::{Handle, SwarmState};
use crate::requests::{InitRequest, JoinRequest, Request};
use crate::storage::identity::Identity;
use crate::storage::node_files;

/// Timeout for `leave`, which first stops and removes this node's tasks. The CLI's timeout is
/// longer.
const LEAVE_TIMEOUT_SECS: u64 = 240;

/// Timeout for host shutdown.
const SHUTDOWN_TIMEOUT_SECS: u64 = 125;

/// The addresses that a worker shows to its user. A manager lists all nodes instead.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeAddresses {
    /// The address that other nodes use; empty if there is no route to a manager.
    pub address: String,
    pub managers: Vec<ManagerAddress>,
}

/// This node's membership of a swarm.
pub trait Membership {
    /// Whether this node is in a swarm.
    fn swarm(&self) -> SwarmState;

    /// Bootstraps a single-node cluster.
    ///
    /// # Errors
    /// If the node is already in a cluster, or the addresses are unusable.
    fn init(&self, request: InitRequest) -> Result<NodeId, RequestError>;

    /// Joins a cluster.
    ///
    /// # Errors
    /// If the node is already in a cluster, or no manager admits it.
    fn join(&self, request: JoinRequest) -> Result<Role, RequestError>;

    /// Whether this node is in the cluster of this join token, and that cluster does not refuse it.
    fn is_member(&self, _token: &str) -> bool {
        false
    }

    /// Unlocks this manager.
    ///
    /// # Errors
    /// If the manager is not locked, or the key is wrong.
    fn unlock(&self, key: UnlockKey) -> Result<(), RequestError>;

    /// Leaves the cluster.
    ///
    /// # Errors
    /// If the node is not in a cluster, or is the last manager and `force` is false.
    fn leave(&self, force: bool) -> Result<(), RequestError>;

    /// Stops this node's tasks because the host is shutting down.
    ///
    /// # Errors
    /// If the daemon is already stopping.
    fn prepare_for_shutdown(&self) -> Result<(), RequestError>;

    /// A worker's own address and the addresses of its managers.
    fn worker_addresses(&self) -> Result<NodeAddresses, RequestError>;
}

impl Membership for Handle {
    fn swarm(&self) -> SwarmState {
        self.shared.swarm.read().0
    }

    fn init(&self, mut request: InitRequest) -> Result<NodeId, RequestError> {
        request.advertise = mdns::resolve_advertise_address(&request.advertise)
            .map_err(|reason| RequestError::Invalid(reason.into()))?;
        self.send_request(|reply_tx| Request::Init { request, reply_tx })
    }

    fn join(&self, mut request: JoinRequest) -> Result<Role, RequestError> {
        // The error is retryable, because avahi-daemon may not have started yet.
        request.advertise = mdns::resolve_advertise_address(&request.advertise)
            .map_err(|reason| RequestError::Join(reason.into()))?;
        self.send_request(|reply_tx| Request::Join { request, reply_tx })
    }

    fn is_member(&self, token: &str) -> bool {
        self.swarm() != SwarmState::Inactive
            && self.shared.session_rejection.read().is_none()
            && self.shared.host.is_own_token(token)
    }

    fn unlock(&self, key: UnlockKey) -> Result<(), RequestError> {
        self.send_request(|reply_tx| Request::Unlock { key, reply_tx })
    }

    fn leave(&self, force: bool) -> Result<(), RequestError> {
        self.send_request_with_timeout(LEAVE_TIMEOUT_SECS, |reply_tx| Request::Leave {
            force,
            reply_tx,
        })
    }

    fn prepare_for_shutdown(&self) -> Result<(), RequestError> {
        self.send_request_with_timeout(SHUTDOWN_TIMEOUT_SECS, |reply_tx| Request::HostShutdown {
            reply_tx,
        })
    }

    fn worker_addresses(&self) -> Result<NodeAddresses, RequestError> {
        let data = &self.shared.host.data;
        let managers = node_files::read_managers(data).map_err(RequestError::host)?;
        let identity = Identity::read(data.path()).map_err(RequestError::host)?;
        let advertise = identity.map(|it| it.advertise).unwrap_or_default();
        let mut address = advertise.rsplit_once(':').map_or("", |(host, _)| host).to_owned();
        if address.is_empty() {
            // Without an advertise address, use the source address that managers see.
            let ips = managers.iter().filter_map(|it| it.address.parse::<SocketAddr>().ok());
            let source = address::source_ip_for(ips.map(|it| it.ip()));
            address = source.map(|ip| ip.to_string()).unwrap_or_default();
        }
        Ok(NodeAddresses { address, managers })
    }
}
