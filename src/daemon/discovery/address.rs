//! Determines the address at which other nodes can reach this one.
//!
//! The route to the other nodes uses their last known addresses, so after a change of subnet a node
//! with several interfaces advertises the address on its default route.

use std::net::{IpAddr, SocketAddr};

use skep_host::net::address;
use skep_model::address::{host_of, port_of};

use crate::storage::identity::Identity;
use crate::storage::writer::StateWriter;

/// This node's best guess at its own address.
#[derive(Clone, Copy, Debug)]
pub(super) struct LocalAddress {
    pub(super) address: SocketAddr,
    /// The advertise address that was configured before this detection.
    pub(super) configured: Option<IpAddr>,
}

/// Uses the advertise address while it belongs to this host, or if it never did (a router's).
/// Without one, uses the address in the store while that is local. Otherwise uses the source address
/// of the route to `peers`.
pub(super) fn detect(
    identity: &mut Identity,
    writer: &StateWriter,
    stored: Option<IpAddr>,
    peers: impl Iterator<Item = IpAddr>,
) -> Option<LocalAddress> {
    let configured: Option<IpAddr> = host_of(&identity.advertise).parse().ok();
    let usable = match configured {
        Some(ip) => Some(ip).filter(|ip| identity.external_address || address::is_local(*ip)),
        None => stored.filter(|ip| address::is_local(*ip)),
    };
    // A node initialized without a network uses loopback until it has one.
    let is_provisional = configured.is_none() && usable.is_some_and(|ip| ip.is_loopback());
    let ip = match usable {
        Some(loopback) if is_provisional => address::detect_advertise_ip().unwrap_or(loopback),
        Some(ip) => ip,
        None => address::source_ip_for(peers)?,
    };
    let address = SocketAddr::new(ip, port_of(&identity.advertise));
    if is_provisional && !ip.is_loopback() {
        // Persist it as if the user had configured it.
        identity.advertise = address.to_string();
        writer.queue_identity(identity.clone());
    }
    Some(LocalAddress { address, configured })
}
